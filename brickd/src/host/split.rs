//! Host side of split-brain recovery: merges fenced local replicas and executes the administrator's
//! resolutions.
//!
//! A volume with several replica sets is not merged file by file: the administrator chooses one
//! host. The fenced host's bricks are healed automatically only if it changed nothing while
//! standalone (`alone_work`).

use std::sync::Arc;
use std::time::Duration;

use mortar_client::session::{Mounted, Session};
use mortar_client::view::{Host, ViewWatch};
use mortar_common::placement::SetIndex;
use mortar_common::{BrickId, FsError, Gfid};
use mortar_proto::control::{Done, HealAction, VolumeHealReply, VolumeHealRequest};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{EpochRef, MergeEnd, SplitWork};
use mortar_proto::registry::Volume;
use tracing::{info, warn};

use super::{BrickHost, lock};
use crate::heal::Marks;
use crate::heal::record::MarkRecord;
use crate::options::{Options, merges_splits};
use crate::replica::Replica;
use crate::replica::core::{AloneWork, Pairing};
use crate::split::base::{Base, SessionBase};
use crate::split::merge::{MergeError, Merger, Report, Side};
use crate::split::resolve::{Choice, resolve, resolve_all};

/// I/O timeout for the requests of a merge or a conflict resolution.
const PATIENCE: Duration = Duration::from_secs(30);

/// Reason why a split-brain merge did not complete.
#[derive(Debug, thiserror::Error)]
enum NotMerged {
    #[error("{0}")]
    NoVolume(String),
    #[error("brick {0} did not answer the incarnation query")]
    NoAnswer(BrickId),
    #[error(transparent)]
    Merge(#[from] MergeError),
}

impl NotMerged {
    /// Returns the `volume status` note that explains why the split-brain merge is stalled and, if
    /// the volume is full, how to fix that.
    fn advice(&self) -> String {
        match self {
            NotMerged::Merge(MergeError::Base(FsError::NoSpace | FsError::Quota)) => {
                "the volume has too little free space to merge this replica's changes: remove \
                 files or enlarge the disks, and the merge resumes automatically"
                    .to_owned()
            }
            NotMerged::Merge(_) | NotMerged::NoVolume(_) | NotMerged::NoAnswer(_) => {
                format!("the merge will be retried: {self}")
            }
        }
    }
}

impl BrickHost {
    /// Returns a `volume status` note on why the split-brain of the fenced `brick` is unresolved:
    /// the last merge error, or the command to run if the volume is not merged automatically.
    /// Returns `None` if no merge has failed.
    pub(super) fn why_unmerged(&self, volume: &Volume, brick: BrickId) -> Option<String> {
        if merges_splits(volume) {
            return lock(&self.unmerged).get(&brick).cloned();
        }
        let all = match volume.sets.len() {
            0 | 1 => "",
            _ => "; all replica sets then keep the bricks on that brick's host",
        };
        Some(format!(
            "run 'mortar volume heal {} split-brain source-brick HOST:BRICK' to keep that brick \
             and discard the changes on the other bricks{all}",
            volume.name
        ))
    }

    /// Spawns a thread that merges the standalone changes of `replica` into the surviving replica,
    /// if `replica` is fenced after a split-brain, can be merged automatically, and no merge is
    /// already running.
    pub(super) fn look_after_split(self: &Arc<Self>, volume: &Volume, replica: &Arc<Replica>) {
        let me = replica.setting().me;
        let Some(partner) = partner_of(volume, me) else {
            return;
        };
        let merges = replica.is_closed_by_a_split()
            && (merges_splits(volume) || self.is_closed_in_vain(volume));
        if !merges || !lock(&self.merging).insert(me) {
            return;
        }
        let (host, replica) = (Arc::clone(self), Arc::clone(replica));
        let volume = volume.clone();
        let spawned = std::thread::Builder::new()
            .name("split-merge".to_owned())
            .spawn(move || {
                match host.merge(&volume, &replica, partner) {
                    Ok(report) => {
                        info!(
                            volume = volume.name,
                            report.brought,
                            report.removed,
                            report.conflicts,
                            "split-brain merge complete: this brick's standalone changes were \
                             applied to the surviving replica"
                        );
                        lock(&host.unmerged).remove(&me);
                    }
                    Err(error) => {
                        info!(volume = volume.name, %error, "split-brain merge failed and will be retried");
                        lock(&host.unmerged).insert(me, error.advice());
                    }
                }
                lock(&host.merging).remove(&me);
            });
        if let Err(error) = spawned {
            warn!(%error, "cannot spawn the split-brain merge thread");
            lock(&self.merging).remove(&me);
        }
    }

    /// Returns whether the split-brain of a volume with several replica sets can be resolved
    /// without the administrator: no local replica is still standalone or starting, and none has
    /// changes that the other host lacks.
    fn is_closed_in_vain(&self, volume: &Volume) -> bool {
        let on_their_way = |copy: &Arc<Replica>| {
            let pairing = copy.pairing();
            matches!(pairing, Pairing::Alone | Pairing::Starting)
        };
        volume.sets.len() > 1
            && !self.copies_of(volume).iter().any(on_their_way)
            && self.alone_work(volume) == AloneWork::None
    }

    /// Reports whether any standalone or fenced local replica of `volume` has changes that the
    /// other host lacks.
    pub(super) fn alone_work(&self, volume: &Volume) -> AloneWork {
        let changed_nothing = |copy: &Arc<Replica>| {
            let partner = partner_of(volume, copy.setting().me);
            let alone = partner.map(|partner| copy.changed_alone(partner));
            // Without a heal log, assume that everything changed.
            let alone = alone.and_then(Result::ok).flatten();
            alone.is_some_and(|alone| alone.has_nothing())
        };
        let copies = self.copies_of(volume).into_iter();
        let mut apart = copies.filter(|copy| match copy.pairing() {
            Pairing::Closed | Pairing::Alone => true,
            Pairing::Paired | Pairing::Sole | Pairing::Starting | Pairing::Away => false,
        });
        match apart.all(|copy| changed_nothing(&copy)) {
            true => AloneWork::None,
            false => AloneWork::Some,
        }
    }

    /// Returns all running replicas of `volume` on this host.
    fn copies_of(&self, volume: &Volume) -> Vec<Arc<Replica>> {
        let running = self.lock_running();
        let ids = volume.bricks.iter().map(|brick| BrickId(brick.id));
        ids.filter_map(|id| running.get(&id).cloned()).collect()
    }

    fn merge(
        &self,
        volume: &Volume,
        replica: &Replica,
        partner: BrickId,
    ) -> Result<Report, NotMerged> {
        let Some(life) = replica.meet(partner).map_err(MergeError::from)? else {
            return Err(NotMerged::NoAnswer(partner));
        };
        replica.begins_to_merge();
        let alone = match replica.changed_alone(partner).map_err(MergeError::from)? {
            Some(alone) => alone.look(Marks::clone),
            None => {
                let mut all = Marks::new();
                all.mark_everything(crate::heal::Scope::All, &mut MarkRecord::default());
                all
            }
        };
        let epoch = replica.role().1;
        let side = Side {
            brick: replica.setting().me,
            epoch: EpochRef {
                number: epoch.number,
                id: epoch.id,
            },
            favorite: Options::of(volume).favorite_child,
        };
        let set = SetIndex(replica.setting().set);
        let session = self.session_of(&volume.name, set);
        let session = session.map_err(NotMerged::NoVolume)?;
        let base = SessionBase(Arc::clone(&session));
        let is_open = |gfid| replica.may_be_open(gfid);
        let merged = Merger::new(&**replica.store(), alone, &base, side)
            .with_open(&is_open)
            .run()
            .and_then(|report| {
                let end = MergeEnd {
                    brick: side.brick.0,
                    epoch: Some(side.epoch),
                    incarnation: life.0,
                };
                base.call(SplitWork::SplitMerge, OpKind::MergeEnd(end), &[])?;
                Ok(report)
            });
        session.close();
        Ok(merged?)
    }

    /// Opens an ordinary client session to the first replica set of `volume`.
    pub(super) fn session(&self, volume: &str) -> Result<Arc<Session>, String> {
        self.session_of(volume, SetIndex::default())
    }

    fn session_of(&self, volume: &str, set: SetIndex) -> Result<Arc<Session>, String> {
        let local = self.registry.local();
        let own = Host {
            name: local.host.clone(),
            port: local.port as u16,
        };
        let view = ViewWatch::start(volume, vec![own]).map_err(|error| error.to_string())?;
        view.first()?;
        let mounted = Mounted {
            host: local.host,
            mount_point: "split-brain".to_owned(),
            io_timeout: Some(PATIENCE),
            held: Arc::default(),
            latencies: Arc::default(),
        };
        Session::open(Arc::new(view), set, mounted)
    }

    /// Executes `volume heal V split-brain …`: resolves the conflict of the named file, or of all
    /// files if none is named, by the policy in `request`.
    pub(super) fn decide(&self, request: &VolumeHealRequest) -> VolumeHealReply {
        let done = match self.try_decide(request) {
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

    fn try_decide(&self, request: &VolumeHealRequest) -> Result<String, String> {
        let (file, brick) = (&request.argument, BrickId(request.brick_id));
        let choice = match request.action() {
            HealAction::HealSplitLatestMtime => Choice::LatestMtime,
            HealAction::HealSplitBiggerFile => Choice::BiggerFile,
            _ => Choice::Brick(brick),
        };
        let view = self.registry.view();
        let copies = view.volumes.get(&request.volume);
        let copies = copies.map(|volume| self.copies_of(volume));
        let where_is = |gfid: Gfid| {
            let mut copies = copies.iter().flatten();
            copies.find_map(|copy| copy.store().paths_of(&[gfid]).remove(&gfid))
        };
        let session = self.session(&request.volume)?;
        let base = SessionBase(Arc::clone(&session));
        let decided = if file.is_empty() {
            resolve_all(&base, &where_is, brick)
                .map(|healed| format!("Number of healed entries: {healed}"))
        } else {
            resolve(&base, &where_is, file, choice).map(|()| format!("Healed {file}."))
        };
        session.close();
        decided.map_err(|error| match file.is_empty() {
            true => error.to_string(),
            false => format!("Healing {file} failed: {error}."),
        })
    }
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
