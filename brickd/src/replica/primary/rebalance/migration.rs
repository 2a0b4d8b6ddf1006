//! Live migration of one file to another replica set, even while applications have it open.
//! `plan/migration.rs` handles its directory entry.
//!
//! Each client that has the file open is first asked for its session with the target set
//! (`serve/callbacks.rs`). From then on the client knows that the file may be in either set. During
//! the migration, anything that either set loses counts as lost.
//!
//! The file is copied while applications write to it. The dirty ranges (`dirty_ranges.rs`) are then
//! copied repeatedly until few are left. The rest is copied in the cutover, which blocks access to
//! the file for a few milliseconds. The file's opens and locks are transferred to the target set,
//! so that no other client can take a lock in between.

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, SessionId, ids, pointer};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{
    CreateStep, Fallocate, Fsync, GetAttr, Lock, MakeAway, Object, Op, Relocate, SetAttr, TakeOver,
    Write, result,
};
use mortar_proto::wire::LEVEL_OPEN_FILES;

use super::dirty_ranges::DirtyRanges;
use super::{Candidate, SkipReason, lock};
use crate::replica::Replica;
use crate::replica::clients::session_state::Holders;
use crate::replica::core::Role;
use crate::replica::primary::scrub::{ScrubError, Verifier};
use crate::steps::END_OF_FILE;

/// Maximum payload of one write request.
const PIECE_BYTES: u64 = 1 << 20;
/// Timeout of a request to another replica set.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(30);
/// Cap on the work time from which a throttling pause is computed. Any excess was spent waiting.
const WORK_MAX: Duration = Duration::from_secs(1);
/// Maximum time for which the cutover blocks a file. After that, the migration is aborted and
/// retried later.
const CUTOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The cutover starts when no more than this many bytes are dirty.
const CUTOVER_BYTES: u64 = 4 << 20;
/// The migration is aborted if more than this many bytes are still dirty after the last catch-up
/// pass.
const CUTOVER_BYTES_MAX: u64 = 32 << 20;
/// A file up to this size is fsynced only once, during the cutover.
const SINGLE_FSYNC_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of catch-up passes before the cutover.
const CATCH_UPS_MAX: u32 = 12;
/// Maximum number of locks transferred with a file. A file with more is not migrated.
const LOCKS_MAX: usize = 256;
/// Maximum number of cutover attempts for a file that new clients keep opening.
const CUTOVER_ATTEMPTS_MAX: u32 = 5;

/// The mode of the target copy until it replaces the original.
const INCOMPLETE_MODE: u32 = libc::S_IFREG | libc::S_ISVTX;

/// A file migration in progress.
struct Migration {
    gfid: Gfid,
    to: SetIndex,
    /// Time already accounted for by throttling: the pauses and the work that they followed.
    paced: Cell<Duration>,
}

impl Migration {
    fn new(gfid: Gfid, to: SetIndex) -> Self {
        Migration {
            gfid,
            to,
            paced: Cell::default(),
        }
    }
}

/// Whether copying is throttled or must meet a deadline.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CopyMode {
    Throttled,
    /// The cutover: applications are blocked, so copy unthrottled and finish by this deadline.
    Deadline(Instant),
}

impl CopyMode {
    /// Returns the timeout for a file migration's next request to the target replica set. During
    /// the cutover, which blocks applications, this is the time left until the deadline; otherwise
    /// it is `REMOTE_TIMEOUT`.
    fn timeout(self) -> Duration {
        match self {
            CopyMode::Throttled => REMOTE_TIMEOUT,
            CopyMode::Deadline(end) => end.saturating_duration_since(Instant::now()),
        }
    }
}

/// Maps each local session that has the file open to the same client's session with the target set,
/// or to `None` if the client did not report one.
type TargetSessions = HashMap<SessionId, Option<SessionId>>;

impl Replica {
    fn migrate_file(
        self: &Arc<Self>,
        file: &Candidate,
        migration: &Migration,
        verifier: &mut Verifier,
    ) -> Result<(), SkipReason> {
        let pointer_id = file.gfid.pointer(ids::random_id());
        let has_remote_dentry = file.parent == Gfid::REMOTE;
        let internal_name: Bytes = match has_remote_dentry {
            true => pointer::next_remote_name(&file.name, ids::random_id() as u16).into(),
            false => pointer::build_remote_name(&file.name, pointer_id, self.setting().set).into(),
        };
        let step = |goes| Relocate {
            parent: Some(file.parent),
            name: file.name.clone(),
            gfid: Some(file.gfid),
            pointer: Some(pointer_id),
            away: internal_name.clone(),
            home: SetIndex::to_home(Some(migration.to)),
            goes,
        };
        if self.conflicts.contains(&*self.store, file.gfid)? {
            return Err(SkipReason::Transient(FsError::Io));
        }
        if has_remote_dentry && !self.pointer_resolves_here(file)? {
            return Err(SkipReason::Transient(FsError::Again));
        }
        self.verify_before_migration(migration, verifier)?;
        let mut target_sessions = TargetSessions::new();
        self.relocations.dirty.track(file.gfid);
        let result = self
            .collect_target_sessions(migration, &mut target_sessions)
            .and_then(|()| Ok(self.prepare_migration(step(false))?))
            .and_then(|()| self.copy_whole_file(migration, &internal_name, !has_remote_dentry))
            .and_then(|()| {
                self.catch_up_and_cut_over(migration, &step(true), &mut target_sessions)
            });
        self.relocations.dirty.untrack(file.gfid);
        if has_remote_dentry {
            // Update the remote pointer or, after a failure, unlink the partial copy.
            self.schedule_forwarding();
        } else if result.is_err() {
            // Removing the pointer also unlinks the partial copy.
            self.remove_hidden_pointer(file.parent, &file.name);
        }
        if result.is_err() {
            let stays_in = SetIndex(self.setting().set);
            // If it is uncertain that the file stayed here, clients find out by themselves.
            let is_here = self.role().0 == Role::Primary && self.store.object(file.gfid).is_ok();
            for session in target_sessions.into_keys().filter(|_| is_here) {
                self.notify_client_of_migration(session, file.gfid, stays_in);
            }
        }
        result
    }

    /// Verifies and repairs the primary's data of a file before it is migrated, and fails if the
    /// file is damaged. The migration frees all replicas in this set, so it must not copy corrupt
    /// data.
    fn verify_before_migration(
        self: &Arc<Self>,
        file: &Migration,
        verifier: &mut Verifier,
    ) -> Result<(), SkipReason> {
        let is_sound = || match self.is_damaged(file.gfid) {
            true => Err(SkipReason::Transient(FsError::Io)),
            false => Ok(()),
        };
        is_sound()?;
        // Data appended from now on is not verified, because the file may grow indefinitely.
        let (mut at, size) = (0, self.store.object(file.gfid)?.size);
        while at < size
            && let Some((start, len, is_hole)) = self.store.next_extent(file.gfid, at)?
        {
            at = start.saturating_add(if is_hole { len } else { len.min(PIECE_BYTES) });
            if !is_hole {
                let began = Instant::now();
                match verifier.verify(self, file.gfid, start..at, None) {
                    Ok(()) => self.throttle_migration(began.elapsed(), &file.paced)?,
                    Err(ScrubError::Brick(failure)) => return Err(failure.into()),
                    Err(_) => return Err(SkipReason::Transient(FsError::Again)),
                }
            }
        }
        is_sound()
    }

    /// Returns whether the directory entry of `file` points to the copy in this replica set, as a
    /// check before migrating the file. The entry may be stored in another replica set, and the
    /// call fails if that set does not reply. Also returns `false` while an earlier migration of
    /// the file to this set is unfinished.
    fn pointer_resolves_here(&self, file: &Candidate) -> Result<bool, SkipReason> {
        let internal_name = pointer::pointer_to(file.gfid, &file.name);
        let (pointer_id, set) = internal_name.ok_or(SkipReason::Transient(FsError::Stale))?;
        let this = SetIndex(self.setting().set);
        let layout = self.layout().ok_or(SkipReason::Transient(FsError::Stale))?;
        let ops = [pointer_id, file.gfid].map(|gfid| Op {
            op: Some(OpKind::Getattr(GetAttr {
                gfid: Some(gfid),
                ..GetAttr::default()
            })),
        });
        let results = self
            .ports
            .request_set(SetIndex(set), ops.to_vec(), REMOTE_TIMEOUT);
        let results = results.ok_or(SkipReason::TargetUnavailable(FsError::SetDown))?;
        let [pointer, object] = &results[..] else {
            return Ok(false);
        };
        let Some(leads_to) = pointer.objects.first() else {
            return Ok(false);
        };
        let home = SetIndex::from_home(leads_to.home);
        let is_here = home.unwrap_or_else(|| layout.home_of(file.gfid)) == this;
        // If the pointer's set still stores the file itself, its migration is not finished.
        let has_left = SetIndex(set) == this || object.errno == libc::ESTALE;
        let name_matches = pointer.ok == Some(result::Ok::Bytes(file.name.clone()));
        Ok(is_here && name_matches && has_left)
    }

    /// Prepares to transfer a migrating file's opens and locks to the target replica set. Notifies
    /// each client that has the file open, and stores that client's session id with the target set
    /// in `target_sessions`. Fails with `Busy` if a client reports no session, or if the file is
    /// open and a peer is too old to migrate open files.
    fn collect_target_sessions(
        &self,
        file: &Migration,
        target_sessions: &mut TargetSessions,
    ) -> Result<(), SkipReason> {
        let holders = self.lock_session_state().holders(file.gfid);
        let holders = holders.ok_or(SkipReason::Transient(FsError::Again))?;
        if !holders.sessions.is_empty() && self.ports.min_peer_level() < LEVEL_OPEN_FILES {
            return Err(SkipReason::Transient(FsError::Busy));
        }
        for session in holders.sessions {
            let ask = || self.notify_client_of_migration(session, file.gfid, file.to);
            if target_sessions.entry(session).or_insert_with(ask).is_none() {
                return Err(SkipReason::Transient(FsError::Busy));
            }
        }
        Ok(())
    }

    /// Performs the initial bulk copy of a migrating file to the target replica set, while
    /// applications may still write to the file. `internal_name` is the new copy's name on the
    /// target's bricks. `named_durably` means that the directory entry for the copy is already
    /// durable, so the target set need not request an fsync of that entry.
    fn copy_whole_file(
        &self,
        file: &Migration,
        internal_name: &[u8],
        named_durably: bool,
    ) -> Result<(), SkipReason> {
        let whole = self.store.heal_object(file.gfid)?;
        let object = whole.object.ok_or(SkipReason::Transient(FsError::Stale))?;
        let make = MakeAway {
            step: Some(CreateStep {
                name: Bytes::copy_from_slice(internal_name),
                gfid: Some(file.gfid),
                mode: INCOMPLETE_MODE,
                uid: object.uid,
                gid: object.gid,
                ..CreateStep::default()
            }),
            session: 0,
            relocated: true,
            named_durably,
        };
        self.run_on_target_set(file.to, vec![OpKind::MakeAway(make)], &[], REMOTE_TIMEOUT)?;
        let is_new = true;
        self.copy_range(file, 0..END_OF_FILE, CopyMode::Throttled, is_new)
    }

    /// Copies the ranges written during the migration until few are left, then switches the file
    /// over to the target replica set. Retries if a new client opens the file meanwhile, and fails
    /// with `Busy` after `CUTOVER_ATTEMPTS_MAX` attempts.
    fn catch_up_and_cut_over(
        self: &Arc<Self>,
        file: &Migration,
        step: &Relocate,
        target_sessions: &mut TargetSessions,
    ) -> Result<(), SkipReason> {
        for _ in 0..CUTOVER_ATTEMPTS_MAX {
            let mut left = self.catch_up(file)?;
            self.collect_target_sessions(file, target_sessions)?;
            let known = &*target_sessions;
            match self.cut_over_file(step, || self.send_final_state(file, &mut left, known)) {
                Err(SkipReason::OpenedMeanwhile) => {
                    self.relocations.dirty.put_back(file.gfid, left)
                }
                outcome => return outcome,
            }
        }
        Err(SkipReason::Transient(FsError::Busy))
    }

    /// Copies the ranges written during the migration, in repeated passes, until few are left.
    /// Returns the ranges left for the cutover, or fails with `Busy` if applications write faster
    /// than the passes copy.
    fn catch_up(&self, file: &Migration) -> Result<DirtyRanges, SkipReason> {
        for _ in 0..CATCH_UPS_MAX {
            let is_small = self.store.object(file.gfid)?.size <= SINGLE_FSYNC_BYTES_MAX;
            if !is_small {
                // Leave little data for the fsync of the cutover.
                self.run_on_target_set(file.to, vec![fsync_of(file.gfid)], &[], REMOTE_TIMEOUT)?;
            }
            let changed = self.relocations.dirty.take(file.gfid);
            if changed.bytes(self.store.object(file.gfid)?.size) <= CUTOVER_BYTES {
                return Ok(changed);
            }
            self.copy_dirty_ranges(file, &changed, CopyMode::Throttled)?;
        }
        let changed = self.relocations.dirty.take(file.gfid);
        match changed.bytes(self.store.object(file.gfid)?.size) <= CUTOVER_BYTES_MAX {
            true => Ok(changed),
            false => Err(SkipReason::Transient(FsError::Busy)),
        }
    }

    /// Completes the target replica set's copy of a migrating file just before clients switch to
    /// it. Sends the uncopied ranges (`left` and any written since), the attributes, opens and
    /// locks, and then fsyncs the copy. Fails after `CUTOVER_TIMEOUT`, because applications are
    /// blocked meanwhile.
    fn send_final_state(
        &self,
        file: &Migration,
        left: &mut DirtyRanges,
        target_sessions: &TargetSessions,
    ) -> Result<(), SkipReason> {
        let mode = CopyMode::Deadline(Instant::now() + CUTOVER_TIMEOUT);
        let holders = self.lock_session_state().holders(file.gfid);
        let holders = holders.ok_or(SkipReason::Transient(FsError::Again))?;
        let (sessions, locks) = translate_holders(holders, target_sessions)?;
        left.append(self.relocations.dirty.take(file.gfid));
        let copied = self.copy_dirty_ranges(file, left, mode);
        if mode.timeout().is_zero() {
            // Skip only this file: others may be smaller.
            return Err(SkipReason::Transient(FsError::Busy));
        }
        copied?;
        let mut whole = self.store.heal_object(file.gfid)?;
        whole.reserved = self.store.preallocated_ranges(file.gfid)?;
        let take_over = OpKind::TakeOver(TakeOver {
            object: Some(whole),
            sessions,
            locks,
        });
        let ops = vec![take_over, fsync_of(file.gfid)];
        self.run_on_target_set(file.to, ops, &[], mode.timeout())
    }

    fn copy_dirty_ranges(
        &self,
        file: &Migration,
        changed: &DirtyRanges,
        mode: CopyMode,
    ) -> Result<(), SkipReason> {
        let size = self.store.object(file.gfid)?.size;
        let is_new = false;
        if changed.extends_past(size) {
            // Truncate the copy, or its stale data past EOF would reappear when the file grows.
            let cut = SetAttr {
                gfid: Some(file.gfid),
                size: Some(size),
                ..SetAttr::default()
            };
            self.run_on_target_set(file.to, vec![OpKind::Setattr(cut)], &[], mode.timeout())?;
        }
        let mut ranges = changed.clipped_to(size);
        ranges.try_for_each(|range| self.copy_range(file, range, mode, is_new))
    }

    /// Copies a byte range of a migrating file to the target replica set, preserving holes. `mode`
    /// selects throttling or a deadline. `is_new` means that the target file is still empty, so
    /// holes need not be punched.
    fn copy_range(
        &self,
        file: &Migration,
        range: Range<u64>,
        mode: CopyMode,
        is_new: bool,
    ) -> Result<(), SkipReason> {
        let (gfid, mut offset) = (file.gfid, range.start);
        while let Some((start, len, is_hole)) = self.store.next_extent(gfid, offset)? {
            if start >= range.end {
                break;
            }
            offset = start.saturating_add(len).min(range.end);
            if is_hole {
                let clear = Fallocate {
                    gfid: Some(gfid),
                    mode: (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u32,
                    offset: start,
                    len: offset - start,
                    kill_suidgid: false,
                };
                if !is_new {
                    self.run_on_target_set(
                        file.to,
                        vec![OpKind::Fallocate(clear)],
                        &[],
                        mode.timeout(),
                    )?;
                }
                continue;
            }
            for at in (start..offset).step_by(PIECE_BYTES as usize) {
                let began = Instant::now();
                let mut bytes = Vec::new();
                let wanted = PIECE_BYTES.min(offset - at) as u32;
                self.store.read(gfid, at, wanted, &mut bytes)?;
                let write = Write {
                    gfid: Some(gfid),
                    offset: at,
                    len: bytes.len() as u32,
                    ..Write::default()
                };
                self.run_on_target_set(
                    file.to,
                    vec![OpKind::Write(write)],
                    &bytes,
                    mode.timeout(),
                )?;
                if mode == CopyMode::Throttled {
                    self.throttle_migration(began.elapsed(), &file.paced)?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether the migrated copy of a file in replica set `home` must be kept: that copy is
    /// complete and has a newer ctime than the local file `original`. Returns `None` if `home` does
    /// not reply.
    ///
    /// The migrated copy can be the newer one if `original` was restored from a backup after a
    /// successful migration.
    pub(in crate::replica::primary) fn copy_is_newer(
        &self,
        original: &Object,
        home: SetIndex,
    ) -> Option<bool> {
        let get = OpKind::Getattr(GetAttr {
            gfid: original.gfid,
            ..GetAttr::default()
        });
        let results = self
            .ports
            .request_set(home, vec![Op { op: Some(get) }], REMOTE_TIMEOUT)?;
        let result = results.first()?;
        let changed = |object: &Object| object.ctime.map(|time| (time.secs, time.nanos));
        Some(result.objects.first().is_some_and(|copy| {
            result.errno == 0
                && ![copy.mode, original.mode].contains(&INCOMPLETE_MODE)
                && changed(copy) > changed(original)
        }))
    }

    /// Clears the opens and locks of the copy that an aborted migration of `gfid` left in set
    /// `home`, so that the copy can be freed. Best effort.
    pub(in crate::replica::primary) fn release_aborted_copy(&self, gfid: Gfid, home: SetIndex) {
        let Ok(whole) = self.store.heal_object(gfid) else {
            return;
        };
        if whole.object.is_none() {
            return;
        }
        let take_over = OpKind::TakeOver(TakeOver {
            object: Some(whole),
            ..TakeOver::default()
        });
        // Ignore errors: a copy that is already gone has no opens.
        let _ = self.run_on_target_set(home, vec![take_over], &[], REMOTE_TIMEOUT);
    }

    fn run_on_target_set(
        &self,
        set: SetIndex,
        ops: Vec<OpKind>,
        payload: &[u8],
        timeout: Duration,
    ) -> Result<(), SkipReason> {
        let count = ops.len();
        let ops = ops.into_iter().map(|op| Op { op: Some(op) }).collect();
        let results = self
            .ports
            .request_set_with_payload(set, ops, payload, timeout);
        let results = results.ok_or(SkipReason::TargetUnavailable(FsError::SetDown))?;
        match results.last() {
            Some(last) if last.errno != 0 => {
                let error = FsError::from_errno(last.errno);
                Err(match error {
                    FsError::NoSpace | FsError::Quota => SkipReason::TargetUnavailable(error),
                    _ => SkipReason::Transient(error),
                })
            }
            _ if results.len() == count => Ok(()),
            _ => Err(SkipReason::TargetUnavailable(FsError::Io)),
        }
    }

    /// Migrates `file` to replica set `to`, then pauses in proportion to the time taken, as the
    /// rebalance throttle requires.
    pub(super) fn migrate_file_throttled(
        self: &Arc<Self>,
        file: &Candidate,
        to: SetIndex,
        verifier: &mut Verifier,
    ) -> Result<(), SkipReason> {
        let began = Instant::now();
        let migration = Migration::new(file.gfid, to);
        let result = self.migrate_file(file, &migration, verifier);
        // The copying of a large file has already been throttled.
        let paced = &migration.paced;
        let work = began.elapsed().saturating_sub(paced.get());
        match self.throttle_migration(work.min(WORK_MAX), paced) {
            // The cause of an interrupted pause is detected before the next file.
            Ok(()) | Err(_) => result,
        }
    }

    /// Throttles a file migration by sleeping in proportion to `work`, the time just spent
    /// migrating. Fails if rebalancing is disabled or the replica stops.
    ///
    /// `paced` totals the time that needs no further throttling; this call adds `work` and the
    /// sleep.
    fn throttle_migration(&self, work: Duration, paced: &Cell<Duration>) -> Result<(), SkipReason> {
        let wanted = *lock(&self.relocations.settings);
        let wanted = wanted.ok_or(SkipReason::Transient(FsError::Interrupted))?;
        let rest = wanted.pace.pause_after(work, self.usage.activity());
        paced.set(paced.get() + work + rest);
        match !rest.is_zero() && self.stop.sleep(rest) {
            true => Err(SkipReason::Transient(FsError::Interrupted)),
            false => Ok(()),
        }
    }
}

/// Rewrites a migrating file's opens and locks (`holders`) to use each client's session with the
/// target replica set. Returns those sessions and the locks. Fails if `target_sessions` lacks a
/// session, or if there are more than `LOCKS_MAX` locks.
fn translate_holders(
    holders: Holders,
    target_sessions: &TargetSessions,
) -> Result<(Vec<u64>, Vec<Lock>), SkipReason> {
    if holders.locks.len() > LOCKS_MAX {
        return Err(SkipReason::Transient(FsError::NoLocks));
    }
    let of = |session: u64| {
        let known = target_sessions.get(&SessionId(session)).copied().flatten();
        known
            .map(|target_sessions| target_sessions.0)
            .ok_or(SkipReason::OpenedMeanwhile)
    };
    let sessions = holders.sessions.iter().map(|session| of(session.0));
    let locks = holders.locks.into_iter().map(|lock| {
        let session = of(lock.session)?;
        Ok(Lock { session, ..lock })
    });
    Ok((
        sessions.collect::<Result<Vec<u64>, SkipReason>>()?,
        locks.collect::<Result<Vec<Lock>, SkipReason>>()?,
    ))
}

fn fsync_of(gfid: Gfid) -> OpKind {
    OpKind::Fsync(Fsync {
        gfid: Some(gfid),
        data_only: false,
    })
}
