//! Takes a snapshot: registers it as pending, leads all replica sets through the barrier
//! (`brickd/replica/src/primary/snapshots/barrier.rs`), and marks it ready.

use std::time::Duration;

use mortar_admin_common::wall_clock::now_secs;
use mortar_common::FsError;
use mortar_common::ids::random_id;
use mortar_proto::data::SnapshotAction::{
    SnapshotAbort, SnapshotCut, SnapshotHold, SnapshotPrepare, SnapshotQuiesce, SnapshotSeal,
};
use mortar_proto::registry::change_snapshots::What;
use mortar_proto::registry::{QuotaState, Snapshot, SnapshotIds, SnapshotState, Volume};

use super::{Replies, order};
use crate::commands::{AdminService, ProposeError, Refusal};
use brickd_jobs::volume_tree::components;

const ATTEMPTS_MAX: u32 = 6;
/// Doubles with each attempt, so that applications run between two holds.
const BACKOFF_MS: u64 = 100;
/// How often the reply to a seal is awaited. It takes as long as a sync of the disks.
const SEAL_REQUESTS_MAX: u32 = 9;
/// More would not fit into the xattr of a folder.
const PROJECTS_MAX: usize = 256;
const DESCRIPTION_BYTES_MAX: usize = 1024;
/// Part of the refusal for a lack of space.
pub(super) const IS_FULL: &str = "is full";

/// Returns two lists of quota ids for a snapshot of the directory with quota `id`: `id` followed by
/// the quotas nested in it, and the enclosing quotas. Both are empty if `id` is `None`. Fails if
/// there are too many, or if one of the first list is being scanned or removed.
pub(super) fn scope_of(volume: &Volume, id: Option<u32>) -> Result<(Vec<u32>, Vec<u32>), Refusal> {
    let (Some(id), quotas) = (id, volume.quotas.clone().unwrap_or_default()) else {
        return Ok(Default::default());
    };
    let inner = quotas
        .projects
        .keys()
        .chain(quotas.heirs.keys())
        .filter(|it| **it != id && quotas.covers(id, **it));
    let (tags, outer) = (
        Vec::from_iter([id].into_iter().chain(inner.copied())),
        Vec::from_iter(quotas.chain(id).skip(1).map(|it| it.id)),
    );
    if quotas
        .projects
        .get(&id)
        .is_none_or(|it| it.state() != QuotaState::QuotaActive)
        || tags
            .iter()
            .any(|it| quotas.projects.get(it).is_some_and(|it| it.needs_walk()))
    {
        return Err(Refusal(format!(
            "a quota of the directory is being scanned or removed: try again when 'mortar volume quota {} list' no longer says so",
            volume.name
        )));
    }
    match tags.len() + outer.len() <= PROJECTS_MAX {
        true => Ok((tags, outer)),
        false => Err(Refusal(format!(
            "the directory has more than {PROJECTS_MAX} quotas: take a snapshot of the volume"
        ))),
    }
}

/// Returns whether all replica sets have succeeded in their `replies` to a snapshot command;
/// `false` means that the attempt should be repeated. Fails if another attempt would not help,
/// because a set is full or unavailable.
fn check(volume: &str, replies: &Replies) -> Result<bool, Refusal> {
    // ESTALE: the set has been removed.
    match replies.iter().find_map(|(set, it)| {
        Some((
            set,
            *it.as_ref()
                .err()
                .filter(|it| ![FsError::Busy, FsError::Stale].contains(it))?,
        ))
    }) {
        None => Ok(replies.iter().all(|it| it.1.is_ok())),
        Some((set, FsError::NoSpace)) => Err(Refusal(format!(
            "replica set {set} {IS_FULL}: make room on its disks, or delete snapshots if 'mortar snapshot list {volume}' shows any"
        ))),

        Some((set, _)) => Err(Refusal(format!(
            "replica set {set} is unavailable, and a snapshot needs every set: see 'mortar volume status {volume}'"
        ))),
    }
}

impl AdminService {
    /// Returns the id of the quota on the directory at `path`, or `None` if `path` is the volume's
    /// root. Fails for any other directory without a quota, which cannot have snapshots of its own.
    pub(super) async fn snapshot_quota(
        &self,
        volume: &Volume,
        path: &str,
    ) -> Result<Option<u32>, Refusal> {
        let owned = if path.is_empty() {
            String::new()
        } else {
            crate::commands::quota::normalize(path)?
        };
        let directory = self
            .with_tree(volume, path, move |tree| tree.resolve(&owned))
            .await?
            .gfid;
        if components(path).next().is_none() {
            return Ok(None);
        }
        let quota = volume
            .enabled_quotas()
            .and_then(|all| all.projects.values().find(|it| it.root() == directory));
        quota.map(|it| Some(it.id)).ok_or_else(|| Refusal(format!("only a directory with a quota can have snapshots of its own: run 'mortar volume quota {} limit-usage {path} SIZE' first", volume.name)))
    }

    /// Checks that the volume `name` can take its first snapshot: without `force`, no brick is on an
    /// ext4 without a journal. Succeeds at once if the volume has had a snapshot before.
    pub(in crate::commands) async fn check_first_snapshot(
        &self,
        name: &str,
        force: bool,
    ) -> Result<(), Refusal> {
        let volume = self.current_volume(name).await?;
        if volume.snapshots.is_some_and(|it| it.highest > 0) {
            return Ok(());
        }
        let bricks = self.volume_status(name).await.bricks;
        match bricks.iter().find(|it| it.lacks_journal && !force) {
            Some(brick) => Err(Refusal(format!(
                "no journal was found for the ext4 of {}:{}, so a power loss could change a snapshot: add one with 'tune2fs -j', or take the first snapshot with 'force'",
                brick.host, brick.path
            ))),
            None => Ok(()),
        }
    }

    /// Takes a snapshot with the name, path, description and schedule of `wanted`. Returns a note for the user.
    pub(super) async fn create_snapshot(
        &self,
        name: &str,
        wanted: &Snapshot,
    ) -> Result<String, Refusal> {
        if wanted.description.len() > DESCRIPTION_BYTES_MAX {
            return Err(Refusal(format!(
                "the description is too long: use up to {DESCRIPTION_BYTES_MAX} bytes"
            )));
        }
        let volume = self.current_volume(name).await?;
        let quota = self.snapshot_quota(&volume, &wanted.path).await?;

        let taken = match volume.shown_round() {
            Some(_)
                if volume
                    .as_secondary()
                    .is_some_and(|it| it.report().content == 0) =>
            {
                return Err(Refusal(format!(
                    "the first copy to volume {name} is incomplete: see 'mortar volume geo-replication status'"
                )));
            }
            Some(round) => self.add_alias(name, round, wanted).await?,
            None => self.take_snapshot(name, wanted, quota).await?,
        };
        self.apply_soft_limit(name, &taken).await
    }

    /// Registers and returns a regular snapshot (an alias) that shares the data of the internal
    /// geo-replication snapshot `round`. It gets the name, description and schedule of `wanted`.
    pub(in crate::commands) async fn add_alias(
        &self,
        name: &str,
        round: &Snapshot,
        wanted: &Snapshot,
    ) -> Result<Snapshot, Refusal> {
        let alias = Snapshot {
            id: random_id(),
            name: wanted.name.clone(),
            description: wanted.description.clone(),
            schedule: wanted.schedule.clone(),
            is_claimed: wanted.is_claimed,
            due_secs: wanted.due_secs,
            is_active: !self
                .registry
                .view()
                .snapshot_settings
                .unwrap_or_default()
                .starts_inactive,
            state: SnapshotState::SnapshotReady.into(),
            round: None,
            alias_of: Some(round.folder()),
            ..round.clone()
        };
        self.change_snapshots(name, What::Begin(alias.clone()))
            .await?;
        Ok(self
            .volume(name)?
            .ready_snapshots()
            .find(|it| it.id == alias.id)
            .cloned()
            .unwrap_or(alias))
    }

    /// Takes and returns the snapshot that `wanted` describes in the volume `name`. It covers the
    /// directory with the quota id `quota`, or the whole volume if that is `None`. Retries with
    /// backoff if changes in flight do not finish in time.
    pub(in crate::commands) async fn take_snapshot(
        &self,
        name: &str,
        wanted: &Snapshot,
        quota: Option<u32>,
    ) -> Result<Snapshot, Refusal> {
        for attempt in 0..ATTEMPTS_MAX {
            if let Some(taken) = self.attempt_snapshot(name, wanted, quota).await? {
                return Ok(taken);
            }
            tokio::time::sleep(Duration::from_millis(
                (BACKOFF_MS + mortar_sys::random_below(BACKOFF_MS)) << attempt,
            ))
            .await;
        }
        Err(Refusal(format!(
            "the changes in flight did not end in time in {ATTEMPTS_MAX} attempts: let a long truncation finish, or look for a slow disk or a failover in 'mortar doctor', and try again"
        )))
    }

    async fn attempt_snapshot(
        &self,
        name: &str,
        wanted: &Snapshot,
        quota: Option<u32>,
    ) -> Result<Option<Snapshot>, Refusal> {
        let lists = self.reconcile_snapshots(name, &[]).await?;
        let volume = self.volume(name)?;
        if !check(name, &lists)?
            || !lists
                .iter()
                .map(|it| it.0)
                .eq(volume.sets.iter().map(|it| it.index))
        {
            return Ok(None);
        }
        let (id, (projects, outer_projects)) = (random_id(), scope_of(&volume, quota)?);
        let directory = quota.and_then(|id| volume.quotas.as_ref()?.projects.get(&id));
        let pending = Snapshot {
            root: directory
                .map(|it| it.root().to_string())
                .unwrap_or_default(),
            bytes_limit: directory.and_then(|it| it.bytes).map_or(0, |it| it.hard),
            // A registry that was rolled back may know a lower one.
            number: lists
                .iter()
                .flat_map(|it| &it.1)
                .map(|it| it.highest)
                .fold(0, u32::max)
                .saturating_add(1),
            id,
            created_secs: now_secs(),
            state: Default::default(),
            sets: lists.iter().map(|it| it.0).collect(),
            projects,
            outer_projects,
            damaged_sets: Vec::new(),
            divides_folders: true,
            is_active: wanted.round.is_some()
                || wanted.deleted_secs == 0
                    && !self
                        .registry
                        .view()
                        .snapshot_settings
                        .unwrap_or_default()
                        .starts_inactive,
            path: components(&wanted.path).flat_map(|it| ["/", it]).collect(),
            ..wanted.clone()
        };
        self.change_snapshots(name, What::Begin(pending)).await?;
        let Some(snapshot) = self
            .current_volume(name)
            .await?
            .all_snapshots()
            .iter()
            .find(|it| it.id == id)
            .cloned()
        else {
            return Ok(None);
        };
        let outcome = self.pass_barrier(&volume, &snapshot).await;
        if outcome == Ok(true)
            && scope_of(&self.current_volume(name).await?, quota)
                .is_ok_and(|it| it.0 == snapshot.projects)
        {
            match self.change_snapshots(name, What::Commit(id)).await {
                Ok(()) => return Ok(Some(snapshot)),
                Err(ProposeError::NotApplied(_)) => {}
                Err(unknown @ ProposeError::Unknown(_)) => return Err(unknown.into()),
            }
        }
        // The abort ends the pause at once. Only the registry's order deletes a sealed folder.
        let abort = self.order_all(&volume, order(SnapshotAbort, Some(&snapshot)));
        tokio::join!(
            abort,
            self.change_snapshots(name, What::Delete(SnapshotIds { ids: vec![id] }))
        )
        .1?;
        outcome.map(|_| None)
    }

    async fn pass_barrier(&self, volume: &Volume, snapshot: &Snapshot) -> Result<bool, Refusal> {
        for action in [
            SnapshotPrepare,
            SnapshotQuiesce,
            SnapshotHold,
            SnapshotCut,
            SnapshotSeal,
        ] {
            let mut requests = 1..if action == SnapshotSeal {
                SEAL_REQUESTS_MAX
            } else {
                1
            };
            let replies = loop {
                let replies = self.order_all(volume, order(action, Some(snapshot))).await;
                if replies.iter().all(|it| it.1 != Err(FsError::TimedOut))
                    || requests.next().is_none()
                {
                    break replies;
                }
            };
            if !check(&volume.name, &replies)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Applies `snap-max-soft-limit` after the snapshot `taken` was created in the volume `name`.
    /// Above the limit, returns a warning or, with `auto-delete`, deletes the oldest snapshot of
    /// the same directory or volume and returns a note. Returns "" within the limit.
    async fn apply_soft_limit(&self, name: &str, taken: &Snapshot) -> Result<String, Refusal> {
        let (volume, settings) = (
            self.volume(name)?,
            self.registry.view().snapshot_settings.unwrap_or_default(),
        );
        let others = Vec::from_iter(
            volume
                .ready_snapshots()
                .filter(|it| it.has_scope_of(taken) && it.number < taken.number),
        );
        Ok(
            match others
                .iter()
                .min_by_key(|it| it.is_claimed || !self.registry.view().may_delete(it))
                .filter(|_| others.len() >= settings.soft_limit_of(&volume))
            {
                None => String::new(),
                Some(oldest)
                    if settings.auto_delete
                        && !oldest.is_claimed
                        && self
                            .delete_after_readers(name, vec![oldest.id])
                            .await
                            .is_ok() =>
                {
                    format!(
                        "auto-delete has deleted the oldest snapshot, {}.",
                        oldest.name
                    )
                }
                Some(_) => format!(
                    "Warning: volume {name} is above its soft limit of snapshots. At {}, new ones are refused.",
                    settings.hard_limit_of(&volume)
                ),
            },
        )
    }
}
