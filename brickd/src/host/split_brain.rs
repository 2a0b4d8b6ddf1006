//! Host side of split-brain recovery: merges fenced local replicas and executes the administrator's
//! resolutions.
//!
//! A volume with several replica sets is not merged file by file: the administrator chooses one
//! host. The fenced host's bricks are healed automatically only if it changed nothing while
//! standalone (`standalone_changes`).

mod quotas;

use std::sync::Arc;
use std::time::Duration;

use brickd_options::{Options, merges_split_brain};
use brickd_repair::heal::query::if_exists;
use brickd_repair::heal::record::DirtyBatch;
use brickd_repair::heal::{DirtyRecords, HealLog};
use brickd_repair::split_brain::merge::{MergeError, MergeParams, MergeStats, Merger};
use brickd_repair::split_brain::resolve::{
    ResolutionPolicy, refuse_foreign_brick, refuse_versions_of_former_bricks, resolve, resolve_all,
};
use brickd_repair::split_brain::routed::RoutedSurvivor;
use brickd_repair::split_brain::survivor::{RemoteSurvivor, Survivor};
use brickd_replica::Replica;
use brickd_replica::core::{Pairing, StandaloneChanges};
use mortar_client::router::Router;
use mortar_client::session::{MountInfo, Session};
use mortar_client::view::{FIRST_VIEW_TIMEOUT, Host, ViewWatch};
use mortar_common::placement::SetIndex;
use mortar_common::{BrickId, FsError, Gfid};
use mortar_proto::control::{Done, HealAction, VolumeHealReply, VolumeHealRequest};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{EpochRef, MergeEnd, SplitBrainWork};
use mortar_proto::registry::Volume;
use tracing::{info, warn};

use super::BrickHost;
use super::volume_paths::VolumePaths;

/// I/O timeout for the requests of a merge or a conflict resolution.
const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// Reason why a split-brain merge did not complete.
#[derive(Debug, thiserror::Error)]
enum MergeFailure {
    #[error("{0}")]
    VolumeUnavailable(String),
    #[error(
        "brick {0}, the surviving replica and target of the split-brain merge, did not confirm \
         in time that it is ready"
    )]
    NoReply(BrickId),
    #[error(
        "the split-brain merge combined two directories, but cannot move the quota to the merged \
         directory: {0}"
    )]
    Quota(String),
    #[error(transparent)]
    Merge(#[from] MergeError),
}

impl MergeFailure {
    /// Returns the `volume status` note that explains why the split-brain merge is stalled and, if
    /// the volume is full, how to fix that.
    fn status_note(&self) -> String {
        match self {
            MergeFailure::Merge(MergeError::Survivor(FsError::NoSpace | FsError::Quota)) => {
                "the volume is out of free space or quota, so this replica's split-brain changes \
                 cannot be merged: remove files or enlarge the disks, and the merge resumes \
                 automatically"
                    .to_owned()
            }
            MergeFailure::Merge(_)
            | MergeFailure::VolumeUnavailable(_)
            | MergeFailure::Quota(_)
            | MergeFailure::NoReply(_) => {
                format!("the split-brain merge will be retried: {self}")
            }
        }
    }
}

impl BrickHost {
    /// Returns a `volume status` note on why the fenced `brick` is still in split-brain. If the
    /// volume merges split-brains automatically, the note is the last merge error, or `None` if
    /// there is none. Otherwise it is the command that the administrator must run.
    pub(super) fn split_brain_status_note(
        &self,
        volume: &Volume,
        brick: BrickId,
    ) -> Option<String> {
        if merges_split_brain(volume) {
            return self.merge_failures.lock().get(&brick).cloned();
        }
        let all = match volume.sets.len() {
            0 | 1 => "",
            _ => "; every other replica set then also keeps its brick on that HOST",
        };
        Some(format!(
            "compare both sides with 'mortar volume heal {0} info split-brain', then run 'mortar \
             volume heal {0} split-brain source-brick HOST:BRICK' to keep that brick and discard \
             the changes on the other bricks{all}",
            volume.name
        ))
    }

    /// Spawns a thread that resolves a split-brain by merging the changes of the fenced `replica`
    /// into the other replica of its two-brick set. Does nothing unless `replica` is fenced and no
    /// such thread is running for it.
    ///
    /// Requires automatic merging to be enabled, with one exception: in a volume with several
    /// replica sets, a host that has no changes to lose always recovers.
    pub(super) fn spawn_split_brain_merge(
        self: &Arc<Self>,
        volume: &Volume,
        replica: &Arc<Replica>,
    ) {
        let me = replica.setting().me;
        let Some(partner) = partner_of(volume, me) else {
            return;
        };
        let merges = replica.split_brain().is_fenced()
            && !replica.split_brain().is_ahead_of_restore()
            && (merges_split_brain(volume) || self.is_fenced_without_changes(volume));
        if !merges || !self.merging.lock().insert(me) {
            return;
        }
        let (host, replica) = (Arc::clone(self), Arc::clone(replica));
        let volume = volume.clone();
        let spawned = mortar_sys::spawn("split-merge", move || {
            match host.merge(&volume, &replica, partner) {
                Ok(report) => {
                    info!(
                        volume = volume.name,
                        report.brought,
                        report.removed,
                        report.conflicts,
                        "split-brain merge complete: the changes that this brick made while \
                             partitioned were applied to the serving replica"
                    );
                    host.merge_failures.lock().remove(&me);
                    host.rescan_quotas(&volume.name);
                }
                Err(error) => {
                    info!(volume = volume.name, %error, "split-brain merge failed and will be retried");
                    host.merge_failures.lock().insert(me, error.status_note());
                }
            }
            host.merging.lock().remove(&me);
        });
        if let Err(error) = spawned {
            warn!(%error, "cannot spawn the split-brain merge thread");
            self.merging.lock().remove(&me);
        }
    }

    /// Returns whether this host's side of a split-brain can be dropped without data loss, for a
    /// volume with several replica sets. True if no local replica is starting or still serving
    /// without quorum, and none has changes that the other host lacks.
    fn is_fenced_without_changes(&self, volume: &Volume) -> bool {
        let is_unsettled = |replica: &Arc<Replica>| {
            let pairing = replica.pairing();
            matches!(pairing, Pairing::Standalone | Pairing::Starting)
        };
        volume.is_distributed()
            && !self.local_replicas_of(volume).iter().any(is_unsettled)
            && self.standalone_changes(volume) == StandaloneChanges::None
    }

    /// Reports whether this host may have changes to `volume` that the other host lacks. Considers
    /// only running replicas that serve without quorum or were fenced after a split-brain. A
    /// missing or unreadable heal log counts as changes.
    pub(super) fn standalone_changes(&self, volume: &Volume) -> StandaloneChanges {
        let changed_nothing = |replica: &Arc<Replica>| {
            let partner = partner_of(volume, replica.setting().me);
            let changes = partner.map(|partner| replica.split_brain().standalone_log(partner));
            // Without a heal log, assume that everything changed.
            let changes = changes.and_then(Result::ok).flatten();
            changes.is_some_and(|changes| has_nothing_to_keep(replica, &changes))
        };
        let replicas = self.local_replicas_of(volume).into_iter();
        let mut diverged = replicas.filter(|replica| match replica.pairing() {
            Pairing::Fenced | Pairing::Standalone => true,
            Pairing::Paired | Pairing::Sole | Pairing::Starting | Pairing::Unavailable => false,
        });
        match diverged.all(|replica| changed_nothing(&replica)) {
            true => StandaloneChanges::None,
            false => StandaloneChanges::Some,
        }
    }

    /// Returns all running replicas of `volume` on this host.
    fn local_replicas_of(&self, volume: &Volume) -> Vec<Arc<Replica>> {
        let ids = volume.bricks.iter().map(|brick| BrickId(brick.id));
        ids.filter_map(|id| self.running_replica(id)).collect()
    }

    fn merge(
        &self,
        volume: &Volume,
        replica: &Replica,
        partner: BrickId,
    ) -> Result<MergeStats, MergeFailure> {
        let Some(incarnation) = replica
            .split_brain()
            .query_partner_before_merge(partner)
            .map_err(MergeError::from)?
        else {
            return Err(MergeFailure::NoReply(partner));
        };
        replica.split_brain().on_merge_read_started();
        let changes = match replica
            .split_brain()
            .standalone_log(partner)
            .map_err(MergeError::from)?
        {
            Some(changes) if has_nothing_to_keep(replica, &changes) => DirtyRecords::new(),
            Some(changes) => changes.with_records(DirtyRecords::clone),
            None => {
                let mut all = DirtyRecords::new();
                all.require_comparison(
                    brickd_repair::heal::CompareScope::All,
                    &mut DirtyBatch::default(),
                );
                all
            }
        };
        let epoch = replica.role().1;
        let side = MergeParams {
            brick: replica.setting().me,
            epoch: EpochRef {
                number: epoch.number,
                id: epoch.id,
            },
            policy: Options::of(volume).favorite_child,
        };
        let set = SetIndex(replica.setting().set);
        let session = self.open_session_to_set(&volume.name, set);
        let session = session.map_err(MergeFailure::VolumeUnavailable)?;
        let survivor = RemoteSurvivor(Arc::clone(&session));
        let is_open = |gfid| replica.split_brain().may_be_open(gfid);
        let mut merger =
            Merger::new(&**replica.store(), changes, &survivor, side).with_open_files(&is_open);
        let merged = merger.run().map_err(MergeFailure::from).and_then(|report| {
            self.adjust_quotas(&volume.name, &merger)?;
            let end = OpKind::MergeEnd(MergeEnd {
                brick: side.brick.0,
                epoch: Some(side.epoch),
                incarnation: incarnation.0,
            });
            let ended = survivor.call(SplitBrainWork::Merge, end, &[]);
            Ok(ended.map(|_| report).map_err(MergeError::from)?)
        });
        session.close();
        merged
    }

    /// Opens an ordinary client session to one replica set of `volume`.
    pub(super) fn open_session_to_set(
        &self,
        volume: &str,
        set: SetIndex,
    ) -> Result<Arc<Session>, String> {
        let (view, mounted) = self.client_of(volume)?;
        Session::open(view, set, mounted)
    }

    /// Returns the connection parameters that an ordinary client needs to open sessions with
    /// `volume`.
    fn client_of(&self, volume: &str) -> Result<(Arc<ViewWatch>, MountInfo), String> {
        let local = self.registry.local();
        let own = Host {
            name: local.host.clone(),
            port: local.port as u16,
        };
        let view = ViewWatch::start(volume, vec![own], self.dialer())
            .map_err(|error| error.to_string())?;
        view.wait_first(FIRST_VIEW_TIMEOUT)?;
        let mounted = MountInfo {
            lineage: Default::default(),
            caching: mortar_client::session::Caching::Timeouts,
            zone: None,
            host: local.host,
            mount_point: "split-brain".to_owned(),
            io_timeout: Some(IO_TIMEOUT),
            open_table: Arc::default(),
            latencies: Arc::default(),
        };
        Ok((Arc::new(view), mounted))
    }

    /// Executes `volume heal V split-brain …` and returns the outcome as a reply. Resolves the
    /// conflict of the named file by the policy in `request`. If no file is named, resolves all
    /// conflicts in favor of the brick in `request`.
    pub(super) fn resolve_split_brain(&self, request: &VolumeHealRequest) -> VolumeHealReply {
        let done = match self.try_resolve_split_brain(request) {
            Ok(message) => Done {
                failed: false,
                message,
            },
            Err(message) => Done {
                failed: true,
                message,
            },
        };
        VolumeHealReply {
            done: Some(done),
            bricks: Vec::new(),
        }
    }

    fn try_resolve_split_brain(&self, request: &VolumeHealRequest) -> Result<String, String> {
        let (file, brick) = (&request.argument, BrickId(request.brick_id));
        let choice = match request.action() {
            HealAction::HealSplitLatestMtime => ResolutionPolicy::LatestMtime,
            HealAction::HealSplitBiggerFile => ResolutionPolicy::BiggerFile,
            _ => ResolutionPolicy::Brick(brick),
        };
        let view = self.registry.view();
        let volume = view.volumes.get(&request.volume);
        let volume = volume.ok_or_else(|| format!("Volume {} does not exist", request.volume))?;
        // Only the root's set has conflicts.
        let set = SetIndex(volume.root_set);
        let mut replicas = self.local_replicas_of(volume);
        replicas.retain(|it| it.setting().set == set.0);
        let paths = || VolumePaths::new(self, volume, IO_TIMEOUT);
        let path_resolver = |gfid: Gfid| {
            // A local brick searches further than a primary does for a request.
            let local = replicas
                .iter()
                .find_map(|it| it.store().paths_of(&[gfid]).remove(&gfid));
            paths().convert(set, &local.or_else(|| paths().brick_path(set, gfid))?)
        };
        let (watch, mounted) = self.client_of(&request.volume)?;
        let router = Router::open(watch, mounted)?;
        let survivor = RoutedSurvivor::new(&router);
        let is_foreign =
            choice == ResolutionPolicy::Brick(brick) && volume.set_of(brick.0) != set.0;
        // `heal info` lists a brick path if it cannot convert it in time.
        let path = match file.is_empty() {
            true => String::new(),
            false => paths().convert(set, file).unwrap_or_else(|| file.clone()),
        };
        let bricks = Vec::from_iter(volume.bricks.iter().map(|it| BrickId(it.id)));
        let decided = if choice == ResolutionPolicy::Brick(brick)
            && let Err(why) =
                refuse_versions_of_former_bricks(&survivor, &path_resolver, &path, &bricks)
        {
            Err(why)
        } else if is_foreign {
            refuse_foreign_brick(&survivor, file, set)
                .map(|()| "Number of healed entries: 0".to_owned())
        } else if file.is_empty() {
            resolve_all(&survivor, &path_resolver, brick)
                .map(|healed| format!("Number of healed entries: {healed}"))
        } else {
            resolve(&survivor, &path_resolver, &path, choice).map(|()| format!("Healed {file}."))
        };
        router.close();
        decided
            .inspect(|_| self.rescan_quotas(&request.volume))
            .map_err(|error| match file.is_empty() {
                true => error.to_string(),
                false => format!("Healing {file} failed: {error}."),
            })
    }
}

/// Returns whether `replica` has changed nothing worth merging while it served without quorum: its
/// heal `log` lists only unlinked files that `replica` has freed, or nothing. Those are files that
/// were open on the other side of the split-brain, and were freed when that side's sessions
/// expired. The heal restores them.
fn has_nothing_to_keep(replica: &Replica, log: &HealLog) -> bool {
    let is_freed = |gfid| matches!(if_exists(replica.store().object(gfid)), Ok(None));
    let objects = log.objects_if_unmodified();
    objects.is_some_and(|objects| objects.into_iter().all(is_freed))
}

/// Returns the other brick in the replica set of `brick`, or `None` unless the set has exactly two
/// bricks.
fn partner_of(volume: &Volume, brick: BrickId) -> Option<BrickId> {
    let mut sets = volume.sets.iter();
    let set = sets.find(|set| set.bricks.contains(&brick.0))?;
    match set.bricks[..] {
        [one, two] if two == brick.0 => Some(BrickId(one)),
        [_, two] => Some(BrickId(two)),
        _ => None,
    }
}
