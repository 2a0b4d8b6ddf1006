//! The commands that begin a restore or a clone. They only register a job: see
//! [`super::restore_job`].

use std::collections::BTreeSet;
use std::path::Path;

use brickd_options::{Access, Options};
use mortar_admin_common::snapshots::{HAS_OTHER_CONTENT, IS_DAMAGED};
use mortar_common::events::{self, Kind};
use mortar_common::name::{PRIVATE_DIR, QUARANTINE_DIR, SPLIT_BRAIN_DIR, is_reserved};
use mortar_common::{FsError, Gfid, history};
use mortar_proto::control::{RestoreRequest, SnapshotCloneRequest, VolumeCreateRequest};
use mortar_proto::data::SnapshotAction::SnapshotHolders;
use mortar_proto::registry::RestoreKind::{
    RestoreBeside, RestoreClaim, RestoreClone, RestoreInPlace,
};
use mortar_proto::registry::change_snapshots::What;
use mortar_proto::registry::{
    Quota, QuotaState, RestoreJob, SetOptions, Snapshot, Volume, VolumeStatus, command,
};

use super::create::scope_of;
use crate::commands::quota::normalize;
use crate::commands::{AdminService, ProposeError, Refusal};
use brickd_jobs::volume_tree::snapshot::SnapshotTree;
use brickd_jobs::volume_tree::{Node, Tree};

/// Returns the snapshot that `request` names, and the draft of a job that copies all of it to a
/// volume's root. Fails if the snapshot is deleted or damaged.
fn draft<'a>(
    volume: &'a Volume,
    request: &RestoreRequest,
) -> Result<(&'a Snapshot, RestoreJob), Refusal> {
    let snapshot = volume
        .ready_snapshots()
        .find(|it| it.id == request.snapshot)
        .ok_or_else(|| Refusal::new("the snapshot has been deleted: see 'mortar snapshot list'"))?;
    if !snapshot.damaged_sets.is_empty() {
        return Err(Refusal(format!(
            "{} {IS_DAMAGED}: choose another snapshot, or copy what is readable from .snaps",
            snapshot.name
        )));
    }
    let job = RestoreJob {
        id: request.job,
        source_volume: volume.name.clone(),
        source_id: snapshot.id,
        source_name: snapshot.name.clone(),
        from: snapshot.root().to_string(),
        to: Gfid::ROOT.to_string(),
        path: "/".to_owned(),
        ..RestoreJob::default()
    };
    Ok((snapshot, job))
}

fn quotas(volume: &Volume) -> impl Iterator<Item = &Quota> {
    volume.quotas.iter().flat_map(|it| it.projects.values())
}

impl AdminService {
    async fn plan_restore(
        &self,
        name: &str,
        request: &RestoreRequest,
    ) -> Result<(Volume, RestoreJob), Refusal> {
        let volume = self.current_volume(name).await?;
        let (snapshot, mut job) = draft(&volume, request)?;
        brickd_registry::check_primary(&volume).map_err(Refusal)?;
        let options = Options::of(&volume);
        if options.access == Access::ReadOnly {
            return Err(Refusal(format!(
                "Volume {name} is read-only: reset features.read-only"
            )));
        }
        let top = if snapshot.projects.is_empty() {
            "/"
        } else {
            &snapshot.path
        };
        job.path = if request.path.is_empty() {
            top.to_owned()
        } else {
            normalize(&request.path)?
        };
        let below = Path::new(&job.path)
            .strip_prefix(top)
            .map_err(|_| {
                Refusal(format!(
                    "{} covers only {top}: give a directory below that",
                    snapshot.name
                ))
            })?
            .display()
            .to_string();
        job.set_kind(RestoreInPlace);
        if job.path != "/" {
            let below = Some(below).filter(|_| !request.path.is_empty());
            self.plan_directory(&volume, snapshot, below, &mut job)
                .await?;
        } else if volume.status() == VolumeStatus::VolumeStarted
            && volume.running_restores().next().is_none()
        {
            return Err(Refusal(format!(
                "Volume ({name}) has been started. Volume needs to be stopped before restoring a \
                 snapshot. To restore one directory while it runs, name a subdirectory with \
                 --directory"
            )));
        }
        job.stops_volume = job.path == "/";
        if let Some(busy) = quotas(&volume).find(|it| it.needs_walk() && it.overlaps(&job.path)) {
            return Err(Refusal(format!(
                "{} is being scanned or deleted: let the volume run until 'mortar volume quota \
                 {name} list' no longer says so",
                busy.path
            )));
        }
        Ok((volume, job))
    }

    /// Fills in the source, the target and the kind of `job`, which restores one directory. The
    /// source is at the path `below` in `snapshot`. If `below` is `None`, the source is the
    /// snapshot's top directory, and the target is that directory at its current path.
    async fn plan_directory(
        &self,
        volume: &Volume,
        snapshot: &Snapshot,
        below: Option<String>,
        job: &mut RestoreJob,
    ) -> Result<(), Refusal> {
        let snapshot = snapshot.clone();
        let hint = job.path.clone();
        let (from, moved_to) = self
            .with_tree(volume, &job.path, move |tree| {
                let moved_to = if below.is_none() {
                    tree.path_of(snapshot.root(), &hint)?
                } else {
                    None
                };
                Ok((
                    if_directory(
                        SnapshotTree::new(tree.clone(), &snapshot)
                            .resolve(&below.unwrap_or_default()),
                    )?,
                    moved_to,
                ))
            })
            .await?;
        job.from = from
            .ok_or_else(|| {
                Refusal(format!(
                    "{} has no directory {}: give its path at that time from the volume's root, \
                     and copy single files from .snaps",
                    job.source_name, job.path
                ))
            })?
            .gfid
            .to_string();
        job.path = normalize(moved_to.as_ref().unwrap_or(&job.path)).map_err(|_| {
            Refusal::new("the directory's path is no longer known: use 'mortar snapshot clone'")
        })?;
        let path = job.path.clone();
        let (parent, present) = self
            .with_tree(volume, &job.path, move |tree| {
                Ok((
                    if_directory(tree.resolve(path.rsplit_once('/').unwrap_or_default().0))?,
                    if_directory(tree.resolve(&path))?,
                ))
            })
            .await?;
        job.parent = parent
            .ok_or_else(|| {
                Refusal(format!(
                    "the parent of {} no longer exists: create or restore it first",
                    job.path
                ))
            })?
            .gfid
            .to_string();
        if let Some(quota) =
            quotas(volume).find(|it| present.is_some_and(|present| present.gfid == it.root()))
        {
            (job.to, (job.projects, job.outer_projects)) =
                (quota.root().to_string(), scope_of(volume, Some(quota.id))?);
            return Ok(());
        }
        job.set_kind(RestoreBeside);
        let current = if volume.enabled_quotas().is_some() {
            self.refresh_all(&volume.name).await?
        } else {
            Vec::new()
        };
        match current.iter().find(|it| {
            it.state() != QuotaState::QuotaMissing && Path::new(&it.path).starts_with(&job.path)
        }) {
            Some(inner) => Err(Refusal(format!(
                "{} would lose its quota: restore it by itself, or first give {} a quota too",
                inner.path, job.path
            ))),
            None => Ok(()),
        }
    }

    /// Returns the consequences of a restore, for the administrator to confirm.
    pub(super) async fn describe_restore(
        &self,
        name: &str,
        request: &RestoreRequest,
    ) -> Result<String, Refusal> {
        let (volume, job) = self.plan_restore(name, request).await?;
        let path = &job.path;
        let kept = job.safety_name();
        let mut text = format!(
            "{path} of volume {name} returns to the state of {}. ",
            job.source_name
        );
        if job.kind() == RestoreBeside {
            text += &format!(
                "What is there now, if anything, moves to {path}.{kept}. It keeps its open \
                 files, and counts in the quotas above until you remove it. "
            );
            text += "The files are replaced one by one, so stop the programs that use them.";
            return Ok(text);
        }
        text += &format!(
            "The snapshot {kept} keeps what is there now. Mounts cannot use it meanwhile, and \
             files that are open there return EIO for good."
        );
        if !job.stops_volume {
            let holders = BTreeSet::from_iter(
                self.order_for(&volume, job.fence(), SnapshotHolders)
                    .await?
                    .into_iter()
                    .flat_map(|it| it.holders),
            );
            text.extend(
                holders
                    .iter()
                    .map(|it| format!(" The mount {it} has open files.")),
            );
        }
        Ok(text)
    }

    pub(super) async fn begin_restore(
        &self,
        name: &str,
        request: &RestoreRequest,
    ) -> Result<(), Refusal> {
        let (volume, mut job) = self.plan_restore(name, request).await?;
        if job.kind() == RestoreInPlace {
            return Ok(self.register_job(name, job).await?);
        }
        let parent = Node::new(job.parent.parse().unwrap_or_default());
        let id = job.id;
        let path = job.path.clone();
        let target = path.clone();
        let copy = self
            .with_tree(&volume, &path, move |tree| {
                let name = Tree::transient_name(id);
                let live = if_directory(tree.resolve(&target))?;
                tree.attributes(tree.ensure_directory_near(parent, &name, 0o700, live)?)
            })
            .await?;
        // A user who may write to the parent could have put a directory of their own there.
        if (copy.uid, copy.mode & 0o077) != (0, 0) {
            return Err(Refusal(format!(
                "the new directory beside {path} has been replaced: try again"
            )));
        }
        job.to = copy.gfid.unwrap_or_default().to_string();
        let begun = self.register_job(name, job).await;
        if matches!(begun, Err(ProposeError::NotApplied(_))) {
            self.with_tree(&volume, &path, move |tree| {
                tree.remove(parent, &Tree::transient_name(id).into(), &copy)
            })
            .await?;
        }
        Ok(begun?)
    }

    /// Starts the job that copies a snapshot into the empty Kubernetes volume (claim) at the path
    /// in `request`. Does nothing if that copy is already running or complete.
    pub(super) async fn begin_claim(
        &self,
        name: &str,
        request: &RestoreRequest,
    ) -> Result<(), Refusal> {
        let volume = self.current_volume(name).await?;
        let RestoreRequest { path, origin, .. } = request.clone();
        let quota = quotas(&volume)
            .find(|it| it.path == path && it.is_provisioned)
            .ok_or_else(|| Refusal(format!("{path} is no claim")))?;
        if quota.origin == origin
            || volume
                .running_restores()
                .any(|it| it.path == path && it.origin == origin)
        {
            return Ok(());
        }
        let root = Node::new(quota.root());
        if quota.origin != 0
            || !self
                .with_tree(&volume, &path, move |tree| tree.is_empty(root))
                .await?
        {
            return Err(Refusal(format!(
                "{path} {HAS_OTHER_CONTENT}: create the claim under another name"
            )));
        }
        let job = RestoreJob {
            kind: RestoreClaim.into(),
            to: root.gfid.to_string(),
            projects: vec![quota.id],
            path,
            origin,
            ..draft(&volume, request)?.1
        };
        Ok(self.register_job(name, job).await?)
    }

    /// Creates the volume of a clone, with a brick beside each of the original's unless that is managed, and starts the
    /// job that copies the snapshot into it.
    pub(in crate::commands) async fn begin_clone(
        &self,
        request: SnapshotCloneRequest,
    ) -> Result<(), Refusal> {
        let volume = self.current_volume(&request.volume).await?;
        let name = request.clone;
        let view = self.registry.view();
        let (snapshot, job) = draft(&volume, &request.source.unwrap_or_default())?;
        let snapshot = snapshot.clone();
        let job = RestoreJob {
            kind: RestoreClone.into(),
            stops_volume: true,
            ..job
        };
        if let Some(taken) = self
            .with_tree(&volume, "/", move |tree| {
                reserved_name(&SnapshotTree::new(tree.clone(), &snapshot))
            })
            .await?
        {
            return Err(Refusal(format!(
                "the root of a volume cannot have the name {taken}: mount the snapshot, and copy \
                 its files"
            )));
        }
        let ids = volume
            .sets
            .iter()
            .flat_map(|it| it.bricks.iter().take(volume.replica as usize));
        let bricks = ids
            .filter(|_| !brickd_options::is_managed(&volume))
            .filter_map(|id| volume.brick(*id))
            .filter_map(|it| {
                Some(format!(
                    "{}:{}-{name}",
                    view.peers.get(&it.peer)?.host,
                    it.path
                ))
            });
        self.create_volume(VolumeCreateRequest {
            volume: name.clone(),
            replica: volume.replica,
            bricks: bricks.collect(),
            sets: volume.sets.len() as u32,
            force: request.force,
            ..VolumeCreateRequest::default()
        })
        .await?;
        let begun = async {
            self.propose(command::What::SetOptions(SetOptions {
                volume: name.clone(),
                options: volume.options.clone(),
            }))
            .await?;
            self.register_job(&name, job).await
        };
        begun.await.map_err(|why| {
            Refusal(format!(
                "{}; unless 'mortar snapshot jobs' lists the clone, delete the empty volume {name}",
                Refusal::from(why)
            ))
        })
    }

    async fn register_job(&self, name: &str, job: RestoreJob) -> Result<(), ProposeError> {
        let event = format!("{name}: {} begins", job.title());
        self.change_snapshots(name, What::BeginMirror(job))
            .await
            .inspect(|()| events::record(Kind::Command, &event))
    }
}

/// Returns a name in the top directory of `source` that Mortar reserves in the root of a volume, if
/// there is one.
fn reserved_name(source: &SnapshotTree) -> Result<Option<String>, FsError> {
    let mut found = None;
    source.each_entry(Node::new(source.root), |entry, _| {
        let name = entry.name.escape_ascii().to_string();
        if [PRIVATE_DIR, SPLIT_BRAIN_DIR, history::DIRECTORY].contains(&&*name)
            || is_reserved(&entry.name) && !name.starts_with(QUARANTINE_DIR)
        {
            found = Some(name);
        }
        Ok(())
    })?;
    Ok(found)
}

pub(super) fn if_directory(found: Result<Node, FsError>) -> Result<Option<Node>, FsError> {
    match found {
        Err(FsError::NotFound | FsError::NotDirectory) => Ok(None),
        found => found.map(Some),
    }
}
