//! Live migration of one file to another replica set, even while applications have it open.
//! `replica/primary/plan/migration.rs` handles its directory entry.
//!
//! Each client that has the file open is first asked for its session with the target set. From then
//! on the client knows that the file may be in either set. During the migration, anything that
//! either set loses counts as lost.
//!
//! The file is copied while applications write to it. The dirty ranges are then copied repeatedly
//! until few are left. The rest is copied in the cutover, which blocks access to the file for a few
//! milliseconds. The file's opens and locks are transferred to the target set, so that no other
//! client can take a lock in between. The cutover commits the migration, and [`super::handover`]
//! finishes it.

mod copy;

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, SessionId, pointer};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Lock, Relocate, TakeOver};
use tracing::info;

pub use self::copy::PIECE_BYTES;
use self::copy::{Copier, CopyMode};
use super::operation::execute_internal;
use super::recovery::{Intent, IntentKind};
use super::{LocalSet, fsync_op, handover, inspect, location, op};
use crate::brick::BrickError;
use crate::replica::clients::session_state::Holders;
use crate::replica::keys::{Keys, keys_of_op};
use crate::replica::primary::plan::{self, CopyState, Plan};
use crate::replica::write_tracker::DirtyRanges;

/// Timeout of a request to another replica set.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for which the cutover blocks a file. After that, the migration is aborted and
/// retried later.
const CUTOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of locks transferred with a file. A file with more is not migrated.
const LOCKS_MAX: usize = 256;
/// Maximum number of cutover attempts for a file that new clients keep opening.
const CUTOVER_ATTEMPTS_MAX: u32 = 5;

/// A request to migrate a local file.
pub struct Migration<'a> {
    /// The file.
    pub file: Gfid,
    /// The directory that holds the file's only link. [`Gfid::REMOTE`] if its entry is in another set.
    pub parent: Gfid,
    /// The name of that link.
    pub name: Bytes,
    /// The target replica set.
    pub to: SetIndex,
    /// A random number that distinguishes this attempt from all others.
    pub attempt: u64,
    /// Called with the duration of each piece of work outside the cutover. It may pause, or fail to
    /// abort the migration.
    pub throttle: &'a dyn Fn(Duration) -> Result<(), SkipReason>,
}

/// Why a file was not migrated.
#[derive(Debug, thiserror::Error)]
pub enum SkipReason {
    /// The file is in use or has changed. It may be migrated later.
    #[error("{0}")]
    Transient(FsError),
    /// A client opened the file just before the cutover.
    #[error("the file was opened during its migration")]
    OpenedMeanwhile,
    /// The target set cannot accept any file at present.
    #[error("a replica set that the migration needs is full or unavailable: {0}")]
    TargetUnavailable(FsError),
    /// The local brick failed.
    #[error(transparent)]
    Brick(#[from] BrickError),
}

impl From<FsError> for SkipReason {
    fn from(error: FsError) -> Self {
        SkipReason::Transient(error)
    }
}

/// Maps each local session that has the file open to the same client's session with the target set,
/// or to `None` if the client did not report one.
type TargetSessions = HashMap<SessionId, Option<SessionId>>;

/// Migrates a file. The caller must not run two migrations of one file at the same time, nor any
/// below the pool level `LEVEL_HANDOVER`.
///
/// # Errors
/// The reason why the file has stayed here. If this replica is no longer primary, or the target set
/// has stopped replying, the file may migrate nevertheless.
pub async fn migrate(set: &impl LocalSet, migration: &Migration<'_>) -> Result<(), SkipReason> {
    let (file, has_remote_entry) = (migration.file, migration.parent == Gfid::REMOTE);
    if has_remote_entry {
        match location::pointer_resolves_here(set, file, &migration.name, REMOTE_TIMEOUT).await {
            Some(true) => {}
            Some(false) => return Err(FsError::Again.into()),
            None => return Err(SkipReason::TargetUnavailable(FsError::SetDown)),
        }
    }
    let mut target_sessions = TargetSessions::new();
    set.writes().track(file);
    let result = copy_and_cut_over(set, migration, &mut target_sessions).await;
    set.writes().untrack(file);
    let pending = inspect(set, &Keys::none(), |context| context.handover(file));
    if !matches!(pending, Ok(None)) {
        set.recovery().request(IntentKind::Handover);
    } else if result.is_err() && set.is_primary() && set.store().object(file).is_ok() {
        // If it is uncertain that the file stayed here, clients find out by themselves.
        for session in target_sessions.into_keys() {
            set.announce_migration(session, file, set.index()).await;
        }
    }
    if has_remote_entry {
        // Update the remote pointer or, after a failure, unlink the partial copy.
        set.recovery().request(IntentKind::Forward);
    } else if result.is_err() {
        // Deleting the pointer also unlinks the partial copy.
        let (directory, name) = (migration.parent, migration.name.clone());
        let hidden = Intent::HiddenPointer { directory, name };
        if hidden.advance(set).await.is_err() {
            set.recovery().request(IntentKind::HiddenPointer);
        }
    }
    result
}

async fn copy_and_cut_over(
    set: &impl LocalSet,
    migration: &Migration<'_>,
    target_sessions: &mut TargetSessions,
) -> Result<(), SkipReason> {
    let mut relocate = migration.relocate(set.index());
    let copy_name = relocate.away.clone();
    let copier = Copier {
        set,
        migration,
        copy_name,
    };
    collect_target_sessions(set, migration, target_sessions).await?;
    // Durably record the future location. It takes effect when the local file is unlinked.
    let prepared = execute_internal(set, &op(OpKind::Relocate(relocate.clone()))).await;
    prepared.unwrap_or(Err(FsError::Again))?;
    copier.copy_whole_file().await?;
    relocate.goes = true;
    for _ in 0..CUTOVER_ATTEMPTS_MAX {
        let mut left = copier.catch_up().await?;
        collect_target_sessions(set, migration, target_sessions).await?;
        match cut_over(&copier, &relocate, &mut left, target_sessions).await {
            Err(SkipReason::OpenedMeanwhile) => set.writes().put_back(migration.file, left),
            outcome => return outcome,
        }
    }
    Err(FsError::Busy.into())
}

impl Migration<'_> {
    /// Returns the operation that records the file's future location. `source` is this replica set.
    fn relocate(&self, source: SetIndex) -> Relocate {
        let pointer_id = self.file.pointer(self.attempt);
        let away = match self.parent {
            Gfid::REMOTE => pointer::next_remote_name(&self.name, self.attempt as u16),
            _ => pointer::build_remote_name(&self.name, pointer_id, source.0),
        };
        Relocate {
            parent: Some(self.parent),
            name: self.name.clone(),
            gfid: Some(self.file),
            pointer: Some(pointer_id),
            away: away.into(),
            home: SetIndex::to_home(Some(self.to)),
            goes: false,
        }
    }
}

/// Announces the migration to each client that has the file open, and stores that client's session
/// with the target set in `target_sessions`. Fails with `Busy` if a client reports no session.
async fn collect_target_sessions(
    set: &impl LocalSet,
    migration: &Migration<'_>,
    target_sessions: &mut TargetSessions,
) -> Result<(), SkipReason> {
    for session in holders_of(set, migration.file)?.sessions {
        let known = match target_sessions.get(&session) {
            Some(known) => *known,
            None => (set.announce_migration(session, migration.file, migration.to)).await,
        };
        target_sessions.insert(session, known);
        known.ok_or(FsError::Busy)?;
    }
    Ok(())
}

/// Returns the opens and locks of `file`. Fails while clients are still reclaiming them.
fn holders_of(set: &impl LocalSet, file: Gfid) -> Result<Holders, FsError> {
    let holders = set.sessions(|sessions| sessions.holders(file));
    holders.ok_or(FsError::Again)
}

/// Completes the target set's copy, then commits the migration and hands the file over. `left` holds
/// ranges that are still to be copied.
async fn cut_over<S: LocalSet>(
    copier: &Copier<'_, S>,
    relocate: &Relocate,
    left: &mut DirtyRanges,
    target_sessions: &TargetSessions,
) -> Result<(), SkipReason> {
    let (set, file) = (copier.set, copier.migration.file);
    let _lock = handover::lock(set, file).await;
    commit(copier, relocate, left, target_sessions).await?;
    match handover::finish(set, file).await {
        Ok(Some(CopyState::Active)) => Ok(()),
        Ok(Some(CopyState::Missing) | None) => Err(FsError::Again.into()),
        Err(_) => {
            let to = copier.migration.to.0;
            info!(gfid = %file, to, "access to a migrating file is blocked until its target replica set replies");
            Err(SkipReason::TargetUnavailable(FsError::SetDown))
        }
    }
}

/// Blocks all changes, opens, locks and renames of the file until its handover record is written.
/// Calling the target set meanwhile cannot deadlock, because it hides the copy from clients.
async fn commit<S: LocalSet>(
    copier: &Copier<'_, S>,
    relocate: &Relocate,
    left: &mut DirtyRanges,
    target_sessions: &TargetSessions,
) -> Result<(), SkipReason> {
    let (set, commit) = (copier.set, op(OpKind::Relocate(relocate.clone())));
    let mut held = keys_of_op(&commit, SessionId(0), None);
    loop {
        let _guard = set.lock_keys(held.clone()).await;
        let plan = inspect(set, &held, |context| plan::plan(&commit, context));
        match plan.map_err(|error| error.fs_error())? {
            Plan::MoreKeys(keys) => held = keys,
            Plan::Prerequisite(_) => return Err(FsError::Again.into()),
            Plan::Ready(planned) => {
                let record = planned.step().cloned().ok_or(FsError::Again)?;
                send_final_state(copier, left, target_sessions).await?;
                let ordered = set.order(record, None).await;
                return ordered.map_err(|_| FsError::Again.into());
            }
        }
    }
}

/// Sends the uncopied ranges, the attributes, opens and locks to the target set, and fsyncs the
/// copy. Fails after `CUTOVER_TIMEOUT`, because applications are blocked meanwhile.
async fn send_final_state<S: LocalSet>(
    copier: &Copier<'_, S>,
    left: &mut DirtyRanges,
    target_sessions: &TargetSessions,
) -> Result<(), SkipReason> {
    let (set, file) = (copier.set, copier.migration.file);
    let deadline = set.now() + CUTOVER_TIMEOUT;
    let mode = CopyMode::Deadline(deadline);
    let (sessions, locks) = translate_holders(holders_of(set, file)?, target_sessions)?;
    left.append(set.writes().take(file));
    let copied = copier.copy_dirty_ranges(left, mode).await;
    if set.now() >= deadline {
        // Skip only this file: others may be smaller.
        return Err(FsError::Busy.into());
    }
    copied?;
    let mut whole = set.store().heal_object(file)?;
    whole.reserved = set.store().preallocated_ranges(file)?;
    let take_over = op(OpKind::TakeOver(TakeOver {
        object: Some(whole),
        sessions,
        locks,
        away: copier.copy_name.clone(),
    }));
    copier
        .send(vec![take_over, fsync_op(file)], &[], mode)
        .await
}

/// Rewrites a migrating file's opens and locks (`holders`) to use each client's session with the
/// target replica set. Fails if `target_sessions` lacks a session, or if there are more than
/// `LOCKS_MAX` locks.
fn translate_holders(
    holders: Holders,
    target_sessions: &TargetSessions,
) -> Result<(Vec<u64>, Vec<Lock>), SkipReason> {
    if holders.locks.len() > LOCKS_MAX {
        return Err(FsError::NoLocks.into());
    }
    let translate = |session: u64| {
        let known = target_sessions.get(&SessionId(session)).copied().flatten();
        known.map(|it| it.0).ok_or(SkipReason::OpenedMeanwhile)
    };
    let sessions = holders.sessions.iter().map(|session| translate(session.0));
    let locks = holders.locks.into_iter().map(|lock| {
        let session = translate(lock.session)?;
        Ok(Lock { session, ..lock })
    });
    Ok((
        sessions.collect::<Result<Vec<u64>, SkipReason>>()?,
        locks.collect::<Result<Vec<Lock>, SkipReason>>()?,
    ))
}
