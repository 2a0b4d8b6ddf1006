//! Live migration of one file to another replica set, even while applications have it open.
//! `plan/relocate.rs` handles its directory entry.
//!
//! Each client that has the file open is first asked for its session with the target set
//! (`serve/holders.rs`). From then on the client knows that the file may be in either set. During
//! the migration, anything that either set loses counts as lost.
//!
//! The file is copied while applications write to it. The dirty ranges (`changed.rs`) are then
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

use super::changed::Changed;
use super::{Found, Stays, lock};
use crate::replica::Replica;
use crate::replica::clients::memory::Holders;
use crate::replica::core::Role;
use crate::replica::primary::scrub::{ScrubError, Verifier};
use crate::steps::TO_THE_END;

/// Maximum payload of one write request.
const PIECE_BYTES: u64 = 1 << 20;
/// Timeout of a request to another replica set.
const PATIENCE: Duration = Duration::from_secs(30);
/// Cap on the work time from which a throttling pause is computed. Any excess was spent waiting.
const WORK_MAX: Duration = Duration::from_secs(1);
/// Maximum time for which the cutover blocks a file. After that, the migration is aborted and
/// retried later.
const HELD_MAX: Duration = Duration::from_secs(2);
/// The cutover starts when no more than this many bytes are dirty.
const LAST_BYTES: u64 = 4 << 20;
/// The migration is aborted if more than this many bytes are still dirty after the last catch-up
/// pass.
const LAST_BYTES_MAX: u64 = 32 << 20;
/// A file up to this size is fsynced only once, during the cutover.
const SYNCED_AT_THE_END_BYTES: u64 = 1 << 20;
/// Maximum number of catch-up passes before the cutover.
const CATCH_UPS_MAX: u32 = 12;
/// Maximum number of locks transferred with a file. A file with more is not migrated.
const LOCKS_MAX: usize = 256;
/// Maximum number of cutover attempts for a file that new clients keep opening.
const TRIES_MAX: u32 = 5;

/// The mode of the target copy until it replaces the original.
const INCOMPLETE_MODE: u32 = libc::S_IFREG | libc::S_ISVTX;

/// A file migration in progress.
struct Copying {
    gfid: Gfid,
    to: SetIndex,
    /// Time already accounted for by throttling: the pauses and the work that they followed.
    paced: Cell<Duration>,
}

impl Copying {
    fn new(gfid: Gfid, to: SetIndex) -> Self {
        Copying {
            gfid,
            to,
            paced: Cell::default(),
        }
    }
}

/// Whether copying is throttled or must meet a deadline.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Haste {
    None,
    /// The cutover: applications are blocked, so copy unthrottled and finish by this deadline.
    Until(Instant),
}

impl Haste {
    /// Returns the timeout for the next request to the target set: the default, or the time left
    /// until the cutover deadline.
    fn patience(self) -> Duration {
        match self {
            Haste::None => PATIENCE,
            Haste::Until(end) => end.saturating_duration_since(Instant::now()),
        }
    }
}

/// Maps each local session that has the file open to the same client's session with the target set,
/// or to `None` if the client did not report one.
type SessionsThere = HashMap<SessionId, Option<SessionId>>;

impl Replica {
    fn give_away(
        self: &Arc<Self>,
        file: &Found,
        copying: &Copying,
        verifier: &mut Verifier,
    ) -> Result<(), Stays> {
        let number = file.gfid.pointer(ids::random_id());
        let is_named_elsewhere = file.parent == Gfid::AWAY;
        let away: Bytes = match is_named_elsewhere {
            true => pointer::next_away_name(&file.name, ids::random_id() as u16).into(),
            false => pointer::away_name(&file.name, number, self.setting().set).into(),
        };
        let step = |goes| Relocate {
            parent: Some(file.parent),
            name: file.name.clone(),
            gfid: Some(file.gfid),
            pointer: Some(number),
            away: away.clone(),
            home: SetIndex::to_home(Some(copying.to)),
            goes,
        };
        if self.conflicts.holds(&*self.store, file.gfid)? {
            return Err(Stays::Now(FsError::Io));
        }
        if is_named_elsewhere && !self.is_led_here(file)? {
            return Err(Stays::Now(FsError::Again));
        }
        self.verify_before_migration(copying, verifier)?;
        let mut there = SessionsThere::new();
        self.relocations.watched.begin(file.gfid);
        let gone = self
            .ask_holders(copying, &mut there)
            .and_then(|()| Ok(self.prepare_to_leave(step(false))?))
            .and_then(|()| self.copy_whole(copying, &away, !is_named_elsewhere))
            .and_then(|()| self.leave_when_copied(copying, &step(true), &mut there));
        self.relocations.watched.end(file.gfid);
        if is_named_elsewhere {
            // Update the remote pointer or, after a failure, unlink the partial copy.
            self.settle_given_soon();
        } else if gone.is_err() {
            // Removing the pointer also unlinks the partial copy.
            self.take_hidden_pointer(file.parent, &file.name);
        }
        if gone.is_err() {
            let stays_in = SetIndex(self.setting().set);
            // If it is uncertain that the file stayed here, clients find out by themselves.
            let is_here = self.role().0 == Role::Primary && self.store.object(file.gfid).is_ok();
            for session in there.into_keys().filter(|_| is_here) {
                self.ask_to_move(session, file.gfid, stays_in);
            }
        }
        gone
    }

    /// Verifies and repairs the primary's data of a file before it is migrated, and fails if the
    /// file is damaged. The migration frees all replicas in this set, so it must not copy corrupt
    /// data.
    fn verify_before_migration(
        self: &Arc<Self>,
        file: &Copying,
        verifier: &mut Verifier,
    ) -> Result<(), Stays> {
        let is_sound = || match self.is_damaged(file.gfid) {
            true => Err(Stays::Now(FsError::Io)),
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
                    Ok(()) => self.rest_after(began.elapsed(), &file.paced)?,
                    Err(ScrubError::Brick(failure)) => return Err(failure.into()),
                    Err(_) => return Err(Stays::Now(FsError::Again)),
                }
            }
        }
        is_sound()
    }

    /// Returns whether the remote pointer of `file` resolves to this replica set. If not, the local
    /// file is an incomplete migration copy, or the pointer has not been updated yet.
    fn is_led_here(&self, file: &Found) -> Result<bool, Stays> {
        let away = pointer::pointer_to(file.gfid, &file.name);
        let (number, set) = away.ok_or(Stays::Now(FsError::Stale))?;
        let this = SetIndex(self.setting().set);
        let layout = self.layout().ok_or(Stays::Now(FsError::Stale))?;
        let ops = [number, file.gfid].map(|gfid| Op {
            op: Some(OpKind::Getattr(GetAttr {
                gfid: Some(gfid),
                ..GetAttr::default()
            })),
        });
        let results = self.ports.ask(SetIndex(set), ops.to_vec(), PATIENCE);
        let results = results.ok_or(Stays::NoneGoes(FsError::SetDown))?;
        let [pointer, object] = &results[..] else {
            return Ok(false);
        };
        let Some(leads_to) = pointer.objects.first() else {
            return Ok(false);
        };
        let home = SetIndex::of_home(leads_to.home);
        let is_here = home.unwrap_or_else(|| layout.home_of(file.gfid)) == this;
        // If the pointer's set still stores the file itself, its migration is not finished.
        let has_left = SetIndex(set) == this || object.errno == libc::ESTALE;
        let is_called_so = pointer.ok == Some(result::Ok::Bytes(file.name.clone()));
        Ok(is_here && is_called_so && has_left)
    }

    /// Asks every client that has the file open for its session with the target set, and adds the
    /// replies to `there`. Fails with `Busy` if a client reports none.
    fn ask_holders(&self, file: &Copying, there: &mut SessionsThere) -> Result<(), Stays> {
        let holders = self.lock_memory().holders(file.gfid);
        let holders = holders.ok_or(Stays::Now(FsError::Again))?;
        if !holders.sessions.is_empty() && self.ports.level_of_others() < LEVEL_OPEN_FILES {
            return Err(Stays::Now(FsError::Busy));
        }
        for session in holders.sessions {
            let ask = || self.ask_to_move(session, file.gfid, file.to);
            if there.entry(session).or_insert_with(ask).is_none() {
                return Err(Stays::Now(FsError::Busy));
            }
        }
        Ok(())
    }

    /// Creates the file on the target set under the internal name `away` and copies all its data,
    /// while applications may still write to it. `named_durably` says that the pointer to the new
    /// copy is already durable.
    fn copy_whole(&self, file: &Copying, away: &[u8], named_durably: bool) -> Result<(), Stays> {
        let whole = self.store.heal_object(file.gfid)?;
        let object = whole.object.ok_or(Stays::Now(FsError::Stale))?;
        let make = MakeAway {
            step: Some(CreateStep {
                name: Bytes::copy_from_slice(away),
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
        self.have_done(file.to, vec![OpKind::MakeAway(make)], &[], PATIENCE)?;
        let is_new = true;
        self.copy_range(file, 0..TO_THE_END, Haste::None, is_new)
    }

    /// Copies dirty ranges until few are left, then cuts the file over to the target set. Retries
    /// if a new client opens the file meanwhile.
    fn leave_when_copied(
        self: &Arc<Self>,
        file: &Copying,
        step: &Relocate,
        there: &mut SessionsThere,
    ) -> Result<(), Stays> {
        for _ in 0..TRIES_MAX {
            let mut left = self.catch_up(file)?;
            self.ask_holders(file, there)?;
            let known = &*there;
            match self.leave(step, || self.bring_the_rest(file, &mut left, known)) {
                Err(Stays::OpenedMeanwhile) => self.relocations.watched.put_back(file.gfid, left),
                outcome => return outcome,
            }
        }
        Err(Stays::Now(FsError::Busy))
    }

    /// Copies the ranges written during the migration, in repeated passes, until few are left.
    /// Returns the ranges left for the cutover, or fails with `Busy` if the writers stay ahead.
    fn catch_up(&self, file: &Copying) -> Result<Changed, Stays> {
        for _ in 0..CATCH_UPS_MAX {
            let is_small = self.store.object(file.gfid)?.size <= SYNCED_AT_THE_END_BYTES;
            if !is_small {
                // Leave little data for the fsync of the cutover.
                self.have_done(file.to, vec![fsync_of(file.gfid)], &[], PATIENCE)?;
            }
            let changed = self.relocations.watched.take(file.gfid);
            if changed.bytes(self.store.object(file.gfid)?.size) <= LAST_BYTES {
                return Ok(changed);
            }
            self.copy_changed(file, &changed, Haste::None)?;
        }
        let changed = self.relocations.watched.take(file.gfid);
        match changed.bytes(self.store.object(file.gfid)?.size) <= LAST_BYTES_MAX {
            true => Ok(changed),
            false => Err(Stays::Now(FsError::Busy)),
        }
    }

    /// Sends the target set the last dirty ranges and the file's attributes, opens and locks, and
    /// makes the copy durable. Runs during the cutover, while access to the file is blocked.
    fn bring_the_rest(
        &self,
        file: &Copying,
        left: &mut Changed,
        there: &SessionsThere,
    ) -> Result<(), Stays> {
        let haste = Haste::Until(Instant::now() + HELD_MAX);
        let holders = self.lock_memory().holders(file.gfid);
        let holders = holders.ok_or(Stays::Now(FsError::Again))?;
        let (sessions, locks) = held_there(holders, there)?;
        left.append(self.relocations.watched.take(file.gfid));
        let brought = self.copy_changed(file, left, haste);
        if haste.patience().is_zero() {
            // Skip only this file: others may be smaller.
            return Err(Stays::Now(FsError::Busy));
        }
        brought?;
        let mut whole = self.store.heal_object(file.gfid)?;
        whole.reserved = self.store.reserved(file.gfid)?;
        let take_over = OpKind::TakeOver(TakeOver {
            object: Some(whole),
            sessions,
            locks,
        });
        let ops = vec![take_over, fsync_of(file.gfid)];
        self.have_done(file.to, ops, &[], haste.patience())
    }

    fn copy_changed(&self, file: &Copying, changed: &Changed, haste: Haste) -> Result<(), Stays> {
        let size = self.store.object(file.gfid)?.size;
        let is_new = false;
        if changed.reaches_behind(size) {
            // Truncate the copy, or its stale data past EOF would reappear when the file grows.
            let cut = SetAttr {
                gfid: Some(file.gfid),
                size: Some(size),
                ..SetAttr::default()
            };
            self.have_done(file.to, vec![OpKind::Setattr(cut)], &[], haste.patience())?;
        }
        let mut ranges = changed.in_file(size);
        ranges.try_for_each(|range| self.copy_range(file, range, haste, is_new))
    }

    /// Copies a byte range of the file to the target set, preserving holes. `is_new` says that the
    /// target file is still empty, so holes need not be punched.
    fn copy_range(
        &self,
        file: &Copying,
        range: Range<u64>,
        haste: Haste,
        is_new: bool,
    ) -> Result<(), Stays> {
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
                    self.have_done(
                        file.to,
                        vec![OpKind::Fallocate(clear)],
                        &[],
                        haste.patience(),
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
                self.have_done(
                    file.to,
                    vec![OpKind::Write(write)],
                    &bytes,
                    haste.patience(),
                )?;
                if haste == Haste::None {
                    self.rest_after(began.elapsed(), &file.paced)?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether set `home` holds a complete copy of the local file `original` with a newer
    /// ctime, or `None` if that set does not reply.
    ///
    /// If so, the migration was not aborted: it completed, and this set was later restored from a
    /// backup taken during it.
    pub(in crate::replica::primary) fn copy_is_newer(
        &self,
        original: &Object,
        home: SetIndex,
    ) -> Option<bool> {
        let get = OpKind::Getattr(GetAttr {
            gfid: original.gfid,
            ..GetAttr::default()
        });
        let results = self.ports.ask(home, vec![Op { op: Some(get) }], PATIENCE)?;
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
    pub(in crate::replica::primary) fn nobody_holds_copy(&self, gfid: Gfid, home: SetIndex) {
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
        let _ = self.have_done(home, vec![take_over], &[], PATIENCE);
    }

    fn have_done(
        &self,
        set: SetIndex,
        ops: Vec<OpKind>,
        payload: &[u8],
        patience: Duration,
    ) -> Result<(), Stays> {
        let count = ops.len();
        let ops = ops.into_iter().map(|op| Op { op: Some(op) }).collect();
        let results = self.ports.ask_with(set, ops, payload, patience);
        let results = results.ok_or(Stays::NoneGoes(FsError::SetDown))?;
        match results.last() {
            Some(last) if last.errno != 0 => {
                let error = FsError::from_errno(last.errno);
                Err(match error {
                    FsError::NoSpace | FsError::Quota => Stays::NoneGoes(error),
                    _ => Stays::Now(error),
                })
            }
            _ if results.len() == count => Ok(()),
            _ => Err(Stays::NoneGoes(FsError::Io)),
        }
    }

    /// Migrates `file` to replica set `to`, then pauses in proportion to the time taken, as the
    /// rebalance throttle requires.
    pub(super) fn give_away_and_rest(
        self: &Arc<Self>,
        file: &Found,
        to: SetIndex,
        verifier: &mut Verifier,
    ) -> Result<(), Stays> {
        let began = Instant::now();
        let copying = Copying::new(file.gfid, to);
        let gone = self.give_away(file, &copying, verifier);
        // The copying of a large file has already been throttled.
        let paced = &copying.paced;
        let work = began.elapsed().saturating_sub(paced.get());
        match self.rest_after(work.min(WORK_MAX), paced) {
            // The cause of an interrupted pause is detected before the next file.
            Ok(()) | Err(_) => gone,
        }
    }

    /// Sleeps in proportion to `work`, to leave disk and network time to applications, and adds
    /// both durations to `paced`. Fails if rebalancing is disabled or the replica stops.
    fn rest_after(&self, work: Duration, paced: &Cell<Duration>) -> Result<(), Stays> {
        let wanted = *lock(&self.relocations.wanted);
        let wanted = wanted.ok_or(Stays::Now(FsError::Interrupted))?;
        let rest = wanted.pace.rest_after(work, self.usage.programs());
        paced.set(paced.get() + work + rest);
        match !rest.is_zero() && self.stop.sleep(rest) {
            true => Err(Stays::Now(FsError::Interrupted)),
            false => Ok(()),
        }
    }
}

/// Translates the opens and locks in `holders` to the clients' sessions with the target set. Fails
/// if `there` has no mapping for a session, or if there are too many locks.
fn held_there(holders: Holders, there: &SessionsThere) -> Result<(Vec<u64>, Vec<Lock>), Stays> {
    if holders.locks.len() > LOCKS_MAX {
        return Err(Stays::Now(FsError::NoLocks));
    }
    let of = |session: u64| {
        let known = there.get(&SessionId(session)).copied().flatten();
        known.map(|there| there.0).ok_or(Stays::OpenedMeanwhile)
    };
    let sessions = holders.sessions.iter().map(|session| of(session.0));
    let locks = holders.locks.into_iter().map(|lock| {
        let session = of(lock.session)?;
        Ok(Lock { session, ..lock })
    });
    Ok((
        sessions.collect::<Result<Vec<u64>, Stays>>()?,
        locks.collect::<Result<Vec<Lock>, Stays>>()?,
    ))
}

fn fsync_of(gfid: Gfid) -> OpKind {
    OpKind::Fsync(Fsync {
        gfid: Some(gfid),
        data_only: false,
    })
}
