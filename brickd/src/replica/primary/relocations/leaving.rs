//! One file goes to another replica set, also while programs have it open. What happens to its name is in
//! `plan/relocate.rs`.
//!
//! Each client that has the file open is asked first for its session with the other set (`serve/holders.rs`).
//! From then on it knows that the file may be in either set. What either set loses while the file is between
//! them counts as lost.
//!
//! The file is copied while programs write to it, and then what they have changed meanwhile (`changed.rs`),
//! until little is left. The rest goes while nobody can use the file: who waits then waits for some
//! milliseconds. The other set is told who has the file open and locked, so that nobody else gets a lock in
//! between.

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

/// Bytes that are sent in one request.
const PIECE_BYTES: u64 = 1 << 20;
/// The other set has so long to take one.
const PATIENCE: Duration = Duration::from_secs(30);
/// What took longer was spent with waiting: it is followed by no longer rest.
const WORK_MAX: Duration = Duration::from_secs(1);
/// Nobody can use a file for longer than this. Then it stays, and is tried again later.
const HELD_MAX: Duration = Duration::from_secs(2);
/// When no more than this has changed since the last time, the file goes.
const LAST_BYTES: u64 = 4 << 20;
/// A file in which more changes each time stays.
const LAST_BYTES_MAX: u64 = 32 << 20;
/// A file up to this long is made durable only once, while nobody can use it.
const SYNCED_AT_THE_END_BYTES: u64 = 1 << 20;
/// What has changed is copied so often at most before the file goes.
const CATCH_UPS_MAX: u32 = 12;
/// Locks that are handed over with a file. One with more stays.
const LOCKS_MAX: usize = 256;
/// A file that others open again and again in the moment when it is to go stays after so many tries.
const TRIES_MAX: u32 = 5;

/// The mode of a copy until it takes the place of its original.
const INCOMPLETE_MODE: u32 = libc::S_IFREG | libc::S_ISVTX;

/// A copy on its way.
struct Copying {
    gfid: Gfid,
    to: SetIndex,
    /// Of the time that it takes, what was rest, or work that was followed by its rest.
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

/// Whether programs have their part of the time while bytes are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Haste {
    None,
    /// They wait for the end, but no longer than this.
    Until(Instant),
}

impl Haste {
    /// How long the other set may take for one request.
    fn patience(self) -> Duration {
        match self {
            Haste::None => PATIENCE,
            Haste::Until(end) => end.saturating_duration_since(Instant::now()),
        }
    }
}

/// With which session of the other set each one of this set has the file. `None`: its client does not say.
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
            // That set learns where the file is, or this one lets go of what the other has.
            self.settle_given_soon();
        } else if gone.is_err() {
            // What the other set has of it is let go with the pointer.
            self.take_hidden_pointer(file.parent, &file.name);
        }
        if gone.is_err() {
            let stays_in = SetIndex(self.setting().set);
            // Where that is not certain, clients find out by themselves.
            let is_here = self.role().0 == Role::Primary && self.store.object(file.gfid).is_ok();
            for session in there.into_keys().filter(|_| is_here) {
                self.ask_to_move(session, file.gfid, stays_in);
            }
        }
        gone
    }

    /// A migration frees all replicas here, so the primary's content must be right. A damaged file stays.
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
        // What is appended from now on is not verified: the file may grow for ever.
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

    /// Whether the set that has a file's name finds it here. Else this is a copy that is not complete yet, or the
    /// other set has not heard that the file has come.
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
        // Where that set has the file itself, it is only about to leave.
        let has_left = SetIndex(set) == this || object.errno == libc::ESTALE;
        let is_called_so = pointer.ok == Some(result::Ok::Bytes(file.name.clone()));
        Ok(is_here && is_called_so && has_left)
    }

    /// Has every client that has the file open say with which session it will have it there.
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

    /// Copies all of a file as it is now, which may be changed meanwhile. `named_durably`: the pointer that is to
    /// lead to the copy is durable.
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

    /// Copies what changes until little does, and has the file leave then.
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

    /// Copies what has changed, again and again. Returns what is left.
    fn catch_up(&self, file: &Copying) -> Result<Changed, Stays> {
        for _ in 0..CATCH_UPS_MAX {
            let is_small = self.store.object(file.gfid)?.size <= SYNCED_AT_THE_END_BYTES;
            if !is_small {
                // The last part is to find little that is not durable.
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

    /// While nobody can use the file: the other set gets what it lacks, and who holds the file.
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
            // Others may be smaller.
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
            // What the copy has behind the end would come back when the file grows.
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

    /// Copies a range, with its holes. `is_new`: the copy has only holes yet.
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

    /// Whether clients have changed the copy of a file that seems to have stayed here. Then it did
    /// migrate, and this set was restored from a backup of that moment. `None`: no answer.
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

    /// The copy of a file that has stayed here is let go: nobody holds it there.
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
        // One that is gone is held by nobody.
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

    /// Gives a file away, and rests for what it took.
    pub(super) fn give_away_and_rest(
        self: &Arc<Self>,
        file: &Found,
        to: SetIndex,
        verifier: &mut Verifier,
    ) -> Result<(), Stays> {
        let began = Instant::now();
        let copying = Copying::new(file.gfid, to);
        let gone = self.give_away(file, &copying, verifier);
        // While a large file was copied there were rests already.
        let paced = &copying.paced;
        let work = began.elapsed().saturating_sub(paced.get());
        match self.rest_after(work.min(WORK_MAX), paced) {
            // Who ended the rest is seen before the next file.
            Ok(()) | Err(_) => gone,
        }
    }

    /// Programs have the disks and the network for a part of the time.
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

/// Who holds a file, by the sessions of the other set.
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
