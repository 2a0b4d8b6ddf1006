//! The in-memory state that every replica of a set updates in the same order: sessions, their reply
//! caches, opens, locks and orphans.
//!
//! This is plain data without synchronization, clock or disk access. The replicated part changes
//! only through [`SessionTable::apply`]; a joining replica receives it through [`SessionTable::export`] and
//! [`SessionTable::import`]. The rest (each session's last activity, the requests seen, lock waiters) is
//! local to the primary and starts empty on the next one.

mod deferred_unlinks;
mod delegations;
mod locks;
mod opens;
mod owners;
mod reply_cache;
mod sessions;
mod silence;
#[cfg(test)]
mod tests;
mod transfer;
mod unsynced_pointers;

use std::collections::BTreeSet;

use brickd_store::steps::{Effect, for_each_effect};
use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, SessionId};
use mortar_proto::INTER_SET_MOUNT_POINT;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, FreeStep, KeepStep, Lock, Recorded, SessionOpen, SessionState};
use mortar_sys::Mutex;

use super::lease_table::LeaseTable;

pub use deferred_unlinks::PendingUnlink;
pub(crate) use locks::normalize_lock;
pub use locks::{Deadlock, LOCKS_PER_OBJECT_MAX, LockOwner, LockScope};
pub use opens::OPENS_PER_SESSION_MAX;
pub use reply_cache::{CacheLookup, OPS_PER_REQUEST_MAX, RequestDisposition, cache_entry_of};
pub use sessions::{JOB_FENCES_MAX, SESSIONS_MAX, SessionStatus};
pub use silence::Need;

/// State of the grace period in which sessions reclaim their opens on a new primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Reclaim {
    /// Any object may be open, so nothing is freed and every removed object becomes an orphan.
    Running,
    /// All opens are known: an object that is not recorded as open is not open.
    #[default]
    Over,
}

/// The sessions that have an object open, and their locks on it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Holders {
    /// The sessions that have the object open.
    pub sessions: Vec<SessionId>,
    /// The locks held on the object.
    pub locks: Vec<Lock>,
}

/// One replica's view of the replicated session state: sessions, reply caches, opens, locks and
/// orphans.
#[derive(Debug, Default)]
pub struct SessionTable {
    /// What the sessions cache. Only the primary uses it.
    pub leases: LeaseTable,
    /// The directories that only one session may use.
    pub delegations: delegations::Delegations,
    sessions: sessions::Sessions,
    opens: opens::Opens,
    locks: locks::Locks,
    orphans: BTreeSet<Gfid>,
    unlinks: deferred_unlinks::DeferredUnlinks,
    unsynced: unsynced_pointers::UnsyncedPointers,
    reclaim: Reclaim,
}

impl SessionTable {
    /// Creates an empty session state.
    pub fn new() -> Self {
        Self::default()
    }

    /// Updates the sessions, opens, locks, orphans (unlinked but open files) and records of
    /// cross-set directory entries from a replicated change. Also caches the change's result for
    /// retried requests. Called for every change, after it is applied to the disk.
    ///
    /// Opens, locks and results for an unknown or ended session are ignored.
    pub fn apply(&mut self, change: &Change) {
        let session = SessionId(change.session);
        match &change.step {
            Some(Step::SessionOpen(step)) => self.sessions.open(step),
            Some(Step::Delegate(step)) => self.change_delegations(step),
            Some(Step::Silence(step)) => self.set_silence(step),
            Some(Step::SessionEnd(step)) => self.end(SessionId(step.session)),
            Some(Step::Open(step)) => self.open(SessionId(step.session), step.gfid),
            Some(Step::Release(step)) => {
                if let Some(gfid) = step.gfid {
                    self.opens.remove(SessionId(step.session), gfid);
                    self.leases.release_write(gfid, SessionId(step.session));
                    // The session has no handle left, so any remaining lock is one whose unlock was
                    // lost.
                    self.locks.release_all(SessionId(step.session), gfid);
                }
            }
            Some(Step::Create(step)) => {
                if step.open {
                    self.open(session, step.gfid);
                }
                if step.opened_by != 0 {
                    self.open(SessionId(step.opened_by), step.gfid);
                }
                if let Some((stamp, gfid)) = change.logged.zip(step.gfid)
                    && step.mode & libc::S_IFMT == libc::S_IFDIR
                    && !crate::plan::is_internal(gfid)
                {
                    self.delegate(SessionId(stamp.session), gfid);
                }
                if step.name.is_empty() {
                    self.orphans.extend(step.gfid);
                }
            }
            Some(Step::Link(step)) if step.orphan => {
                if let Some(gfid) = step.gfid {
                    self.orphans.remove(&gfid);
                }
            }
            Some(Step::Setattr(step)) if step.open => self.open(session, step.gfid),
            Some(Step::Lock(step)) => {
                if let (Some(gfid), Some(lock)) = (step.gfid, &step.lock)
                    && self.session_status(SessionId(lock.session)) == SessionStatus::Known
                {
                    let scope = LockScope::of(step);
                    self.locks.apply(gfid, lock, scope);
                    self.leases.suspend_write(gfid);
                    if step.is_broken {
                        self.record_broken_lock(gfid, *lock);
                    }
                }
            }
            Some(Step::Unlink(step)) if step.orphan => self.orphans.extend(step.gfid),
            Some(Step::Rename(step)) if step.replaced_orphan => self.orphans.extend(step.replaced),
            Some(Step::Free(FreeStep { gfid, .. }) | Step::Keep(KeepStep { gfid, .. })) => {
                if let Some(gfid) = *gfid {
                    self.orphans.remove(&gfid);
                    self.locks.forget(gfid);
                }
            }
            Some(
                Step::Link(_)
                | Step::Unlink(_)
                | Step::Rmdir(_)
                | Step::Rename(_)
                | Step::Setattr(_)
                | Step::Write(_)
                | Step::Fallocate(_)
                | Step::CopyRange(_)
                | Step::Setxattr(_)
                | Step::Removexattr(_)
                | Step::Fsync(_)
                | Step::Settled(_)
                | Step::TakeOver(_)
                | Step::HealObject(_)
                | Step::HealData(_)
                | Step::HealName(_)
                | Step::HealFile(_)
                | Step::Sync(_),
            )
            | None => {}
        }
        if let Some(step) = change.step.as_ref().filter(|_| change.session != 0) {
            for_each_effect(step, |effect| {
                if let Effect::Creates(gfid) | Effect::Changes(gfid) = effect {
                    self.opens.record_write(session, *gfid);
                }
            });
        }
        self.unlinks.apply(change);
        self.unsynced.apply(change);
        if let Some(recorded) = cache_entry_of(change) {
            self.cache_result(recorded);
        }
    }

    fn open(&mut self, session: SessionId, gfid: Option<Gfid>) {
        if let Some(gfid) = gfid
            && self.session_status(session) == SessionStatus::Known
        {
            self.opens.insert(session, gfid);
        }
    }

    fn end(&mut self, session: SessionId) {
        self.sessions.end(session);
        self.leases.end_session(session);
        self.opens.end_session(session);
        self.delegations.end_session(session);
        self.locks.end_session(session);
    }

    // ------------------------------------------------------------ reply cache

    /// Stores an operation's result in the reply cache, until the next request arrives on the same
    /// request slot (as in NFSv4.1 sessions). Idempotent. Ignores a result with an outdated
    /// sequence number, an out-of-range slot or index, or an unknown session.
    pub fn cache_result(&mut self, recorded: Recorded) {
        if let Some(session) = self.sessions.get_mut(SessionId(recorded.session)) {
            session.reply_cache.record(recorded);
        }
    }

    /// Registers the arrival of request `seq` on a session's request `slot` (as in NFSv4.1).
    /// Returns whether to execute the request, replay its earlier failure or drop it as stale. A
    /// higher `seq` discards the slot's cached results. An unknown session or out-of-range slot
    /// yields `Proceed`.
    pub fn begin_request(&mut self, session: SessionId, slot: u32, seq: u64) -> RequestDisposition {
        match self.sessions.get_mut(session) {
            Some(session) => session.reply_cache.begin(slot, seq),
            None => RequestDisposition::Proceed,
        }
    }

    /// Looks up operation `index` of request `seq` in the reply cache of a session's request `slot`
    /// (as in NFSv4.1). Returns the cached result, `Stale` if the slot has seen a later request, or
    /// else `New`, also for an unknown session.
    pub fn cached_result(
        &self,
        session: SessionId,
        slot: u32,
        seq: u64,
        index: u32,
    ) -> CacheLookup {
        let session = self.sessions.get(session);
        match session.filter(|_| !mortar_sys::is_planted("forget-replies")) {
            Some(session) => session.reply_cache.find(slot, seq, index),
            None => CacheLookup::New,
        }
    }

    // ------------------------------------------------------------ sessions

    /// Returns whether `session` is open (`Known`), has expired or was closed (`Ended`), or is not
    /// on record (`Unknown`).
    pub fn session_status(&self, session: SessionId) -> SessionStatus {
        self.sessions.status(session)
    }

    /// Returns whether the number of open sessions is below the limit.
    pub fn can_add_session(&self) -> bool {
        self.sessions.len() < SESSIONS_MAX
    }

    /// Returns the ids of all open sessions.
    pub fn sessions(&self) -> Vec<SessionId> {
        self.sessions.ids()
    }

    /// Returns whether exactly one client has a session with this replica set. Replies use the
    /// result to tell that client that it is the only one.
    ///
    /// Sessions that other replica sets open for cross-set operations are ignored. Such a session
    /// either acts for a client that is already counted, or changes directories more slowly than a
    /// client lists them.
    pub fn has_single_client(&self) -> bool {
        let clients = self.sessions.active();
        let clients = clients.filter(|(_, session)| session.mount_point != INTER_SET_MOUNT_POINT);
        clients.take(2).count() == 1
    }

    /// Returns whether `session` was opened by another replica set rather than by a client.
    pub fn is_inter_set_session(&self, session: SessionId) -> bool {
        let known = self.sessions.get(session);
        known.is_some_and(|known| known.mount_point == INTER_SET_MOUNT_POINT)
    }

    /// Returns a snapshot of `session`, or `None` if it is not open. It holds the host, pid, mount
    /// point, opens and locks, and the sequence numbers of the request slots that have no cached
    /// result.
    pub fn session_state(&self, session: SessionId) -> Option<SessionState> {
        let known = self.sessions.get(session)?;
        Some(self.state_of(session, known))
    }

    /// Records activity of `session` at `now_ms`, which postpones its expiry. Does nothing if the
    /// session is not open.
    pub fn record_activity(&mut self, session: SessionId, now_ms: u64) {
        if let Some(session) = self.sessions.get_mut(session) {
            session.last_activity_ms = Some(session.last_activity_ms.unwrap_or(0).max(now_ms));
        }
    }

    /// Starts the expiry timers of all sessions at `now_ms`. Called when this replica becomes
    /// primary.
    pub fn start_expiry_timers(&mut self, now_ms: u64) {
        self.sessions.start_expiry_timers(now_ms);
    }

    /// Excludes the time before `now_ms` from every session's idle time, because this replica was
    /// unable to serve requests until then.
    pub fn reset_idle_time(&mut self, now_ms: u64) {
        self.sessions.reset_idle_time(now_ms);
    }

    /// Returns the time of the latest activity of any open session, or `None` if none is recorded.
    pub fn last_activity_ms(&self) -> Option<u64> {
        self.sessions.last_activity_ms()
    }

    /// Returns the sessions that have been idle for longer than `limit_ms`. Time before the last
    /// [`SessionTable::reset_idle_time`] does not count. A session without recorded activity is
    /// omitted until [`SessionTable::start_expiry_timers`] starts its timer.
    pub fn idle_sessions(&self, now_ms: u64, limit_ms: u64) -> Vec<SessionId> {
        self.sessions.idle(now_ms, limit_ms)
    }

    // ------------------------------------------------------------ opens and orphans

    /// Returns whether a session may have object `gfid` open. Always `true` during the grace period
    /// after a failover, in which sessions reclaim their opens.
    pub fn is_open(&self, gfid: Gfid) -> bool {
        self.reclaim == Reclaim::Running
            || self.opens.is_open(gfid)
            || self.leases.is_unsettled(gfid)
            || self.leases.is_presumed_open(gfid)
    }

    /// Returns whether `session` has object `gfid` open. There is at most one open per session and
    /// object: a client counts its own handles, opens with the first and releases with the last.
    pub fn has_open(&self, session: SessionId, gfid: Gfid) -> bool {
        self.opens.has(session, gfid)
    }

    /// Returns the sessions that have object `gfid` open and the locks on it, or `None` while
    /// sessions have yet to report their opens.
    pub fn holders(&self, gfid: Gfid) -> Option<Holders> {
        (self.reclaim == Reclaim::Over && !self.leases.is_unsettled(gfid)).then(|| Holders {
            sessions: self.opens.sessions_of(gfid),
            locks: self.locks.on(gfid).to_vec(),
        })
    }

    /// Returns the sessions that are recorded as having `file` open, even during the grace period.
    pub fn openers(&self, file: Gfid) -> Vec<SessionId> {
        self.opens.sessions_of(file)
    }

    /// Returns the session that last changed `file`, if it has had the file open since.
    pub fn last_writer(&self, file: Gfid) -> Option<SessionId> {
        self.opens.last_writers.get(&file).copied()
    }

    /// Returns every file that has a [`SessionTable::last_writer`], with that session.
    pub fn last_writers(&self) -> Vec<(Gfid, SessionId)> {
        self.opens
            .last_writers
            .iter()
            .map(|it| (*it.0, *it.1))
            .collect()
    }

    /// Returns whether `session` is the last writer and the only user of `file`, and takes no locks.
    pub fn is_sole_writer(&self, session: SessionId, file: Gfid) -> bool {
        self.last_writer(file) == Some(session)
            && self.locks.count(file) == 0
            && self.openers(file) == [session]
    }

    /// Returns whether `session` is below its limit of open objects.
    pub fn can_add_open(&self, session: SessionId) -> bool {
        self.opens.count(session) < OPENS_PER_SESSION_MAX
    }

    /// Returns the state of the grace period in which sessions report their open files to a new
    /// primary: whether it is running.
    pub fn reclaim(&self) -> Reclaim {
        self.reclaim
    }

    /// Starts or ends the grace period in which sessions reclaim their opens on a new primary.
    pub fn set_reclaim(&mut self, reclaim: Reclaim) {
        self.reclaim = reclaim;
    }

    /// Registers orphans (unlinked objects not yet freed) that were found on disk at startup or
    /// created by a heal.
    pub fn add_orphans(&mut self, orphans: impl IntoIterator<Item = Gfid>) {
        self.orphans.extend(orphans);
    }

    /// Returns the number of orphans (unlinked objects not yet freed), including removed entries
    /// whose object in another replica set is still to be unlinked.
    pub fn orphan_count(&self) -> usize {
        self.orphans.len()
    }

    /// Returns whether object `gfid` has no directory entry left and is waiting to be freed.
    pub fn is_orphan(&self, gfid: Gfid) -> bool {
        self.orphans.contains(&gfid)
    }

    /// Returns the host, pid and mount point with which `session` was opened, or `None` if it is
    /// not open.
    pub fn mount_of(&self, session: SessionId) -> Option<SessionOpen> {
        self.sessions.mount_of(session)
    }

    /// Returns the open session with the same host, pid and mount point as `mount`. A client has
    /// one session per replica set, so other sets identify it by its mount.
    pub fn session_of(&self, mount: &SessionOpen) -> Option<SessionId> {
        self.sessions.session_of(mount)
    }

    /// Hides one link of the local file `gfid` from the link count that clients see. Called when
    /// the file's directory entry in another replica set has been removed, but the matching local
    /// link, `name`, has not been unlinked yet.
    pub fn add_pending_unlink(&mut self, gfid: Gfid, name: &[u8], now_ms: u64) {
        self.unlinks.add_pending_unlink(gfid, name, now_ms);
    }

    /// Returns the number of deferred unlinks that are pending for `object`, to subtract from the
    /// link count shown to clients. An unlink is pending if another replica set has removed the
    /// directory entry, but the link on this brick still exists. Unlinks pending for over two
    /// minutes are left out.
    pub fn pending_unlink_count(&self, object: Gfid, now_ms: u64) -> u32 {
        self.unlinks.pending_unlinks(object, now_ms)
    }

    /// Returns whether the link `name` of the local `object` is still to be unlinked, after another
    /// replica set has removed its directory entry.
    pub fn has_pending_unlink(&self, object: Gfid, name: &[u8]) -> bool {
        self.unlinks.has_pending_unlink(object, name)
    }

    /// Returns the pending unlinks of the local `object`: its links whose directory entry another
    /// replica set has already removed.
    pub fn pending_unlinks_of(&self, object: Gfid) -> Vec<PendingUnlink> {
        self.unlinks.of(object)
    }

    /// Returns the oldest pending unlinks that are due for a check at `now_ms`. They have waited so
    /// long that their removed directory entry, in another replica set, may have reappeared.
    pub fn overdue_unlinks(&self, now_ms: u64) -> Vec<PendingUnlink> {
        self.unlinks.overdue(now_ms)
    }

    /// Records that a check at `now_ms` found the removed directory entry of the pending `unlink`
    /// still absent from its replica set.
    pub fn record_check_of(&mut self, unlink: &PendingUnlink, now_ms: u64) {
        self.unlinks.record_check(unlink, now_ms);
    }

    /// Returns how many deferred unlinks have completed in this replica set. A deferred unlink
    /// removes a link on this brick after another set has removed its directory entry.
    ///
    /// To detect a stale link count, call this before reading the link count, and pass the result
    /// to [`Self::unlink_completed_since`] afterwards.
    pub fn completed_unlink_count(&self) -> u64 {
        self.unlinks.completed_count()
    }

    /// Returns whether a deferred unlink of `object` has completed since
    /// [`Self::completed_unlink_count`] returned `count`. If so, a link count read in the meantime
    /// may be stale. Also returns `true` if `count` is too old to check.
    pub fn unlink_completed_since(&self, object: Gfid, count: u64) -> bool {
        self.unlinks.completed_since(object, count)
    }

    /// Returns the directory entries in other replica sets that an fsync of the local file `gfid`
    /// must also sync, because they were created recently. Each is returned as the entry's own gfid
    /// and its replica set.
    pub fn unsynced_pointers(&self, gfid: Gfid) -> Vec<(Gfid, SetIndex)> {
        let pointers = self.unsynced.of(gfid);
        Vec::from_iter(pointers.map(|(pointer, it)| (pointer, SetIndex(it.set))))
    }

    /// Returns the gfids of the recent entries in `directory` whose objects, in other replica sets,
    /// may not be durable yet.
    pub fn pointers_to_unsynced(&self, directory: Gfid) -> Vec<Gfid> {
        Vec::from_iter(self.unsynced.of(directory.pointer_dir()).map(|it| it.0))
    }

    /// Returns whether `directory` has new entries whose objects, in other replica sets, may not be
    /// durable yet.
    pub fn has_pointers_to_unsynced(&self, directory: Gfid) -> bool {
        self.unsynced.of(directory.pointer_dir()).next().is_some()
    }

    /// Returns whether `pointer`, a new directory entry for an object in another replica set, may
    /// still need a sync in the other set.
    pub fn is_unsynced(&self, pointer: Gfid) -> bool {
        self.unsynced.contains(pointer)
    }

    /// Records that these `pointers` (directory entries whose objects are in another replica set)
    /// and their objects are durable.
    pub fn mark_synced(&mut self, pointers: impl IntoIterator<Item = Gfid>) {
        pointers.into_iter().for_each(|it| self.unsynced.forget(it));
    }

    /// Returns whether a restart may have made this replica forget that the local `object` depends
    /// on an unsynced directory entry or child in the replica set `set`.
    pub fn may_have_forgotten_pointers(&self, object: Gfid, set: SetIndex) -> bool {
        self.unsynced.may_lack(object, set)
    }

    /// Records that the other replica set `set` has made all its changes durable.
    pub fn mark_set_synced(&mut self, set: SetIndex) {
        self.unsynced.record_sync_of(set);
    }

    /// Stops tracking the new cross-set directory entries that a periodic sync has made durable by
    /// `now_ms`. Must be called before [`Self::apply`].
    pub fn expire_unsynced_pointers(&mut self, now_ms: u64) {
        self.unsynced.expire(now_ms);
    }

    /// Returns the unlinks that this replica set still has to send to other sets. Each arises from
    /// removing a directory entry whose object is stored in another set, and is identified by that
    /// entry's own gfid.
    pub fn deferred_unlinks(&self) -> Vec<Gfid> {
        let orphans = self.orphans.iter().copied();
        orphans.filter(|gfid| gfid.is_pointer()).collect()
    }

    /// Returns the local objects that can be freed because they are unlinked and no session has
    /// them open. The list is empty while sessions are reclaiming their opens after a failover. The
    /// primary must lock each object and recheck [`SessionTable::may_free`] before freeing it.
    pub fn freeable(&self) -> Vec<Gfid> {
        self.orphans
            .iter()
            .copied()
            .filter(|gfid| !gfid.is_pointer() && !self.is_open(*gfid))
            .collect()
    }

    /// Returns whether any orphan (unlinked object) will be freed without waiting for a client to
    /// close it. During the grace period after a failover, when opens are not known yet, every
    /// orphan counts.
    pub fn frees_soon(&self) -> bool {
        self.pending_frees()
            .any(|it| !self.leases.is_presumed_open(it))
    }

    /// Returns the local objects that have been removed and will soon be freed, and those with a
    /// link still to be unlinked because another replica set has removed its directory entry.
    pub fn removed_objects(&self, now_ms: u64) -> impl Iterator<Item = Gfid> {
        let freed = self.pending_frees().filter(|it| !it.is_pointer());
        freed.chain(self.unlinks.unlinking(now_ms))
    }

    /// Returns the orphans (unlinked objects not yet freed) that a session still has open.
    pub fn open_orphans(&self) -> impl Iterator<Item = Gfid> {
        self.orphans
            .iter()
            .copied()
            .filter(|it| self.opens.is_open(*it))
    }

    /// Returns the orphans (unlinked objects not yet freed) that no session has open.
    pub fn closed_orphans(&self) -> impl Iterator<Item = Gfid> {
        let orphans = self.orphans.iter().copied();
        orphans.filter(|it| !self.opens.is_open(*it))
    }

    /// Returns the orphans (unlinked objects) that will be freed without waiting for a client's
    /// close, including the removed entries whose target in another replica set is still to be
    /// unlinked. During the grace period after a failover, every orphan counts.
    pub fn pending_frees(&self) -> impl Iterator<Item = Gfid> {
        let orphans = self.orphans.iter().copied();
        orphans.filter(|gfid| self.reclaim == Reclaim::Running || !self.opens.is_open(*gfid))
    }

    /// Returns whether object `gfid` has no directory entry left and is known not to be open in any
    /// session.
    pub fn may_free(&self, gfid: Gfid) -> bool {
        self.is_orphan(gfid) && !self.is_open(gfid)
    }

    // ------------------------------------------------------------ locks

    /// Returns the first lock on object `gfid`, by start offset, that conflicts with `lock`, or
    /// `None` if `lock` can be granted.
    pub fn conflicting_lock(&self, gfid: Gfid, lock: &Lock) -> Option<Lock> {
        self.locks.conflicting(gfid, lock)
    }

    /// Returns whether the owner of `lock` already holds its whole range on object `gfid`, with the
    /// same lock type and through the same handle.
    pub fn holds_lock(&self, gfid: Gfid, lock: &Lock) -> bool {
        self.locks.holds(gfid, lock)
    }

    /// Returns whether the owner of `lock` holds a lock of the same kind (POSIX or flock) on object
    /// `gfid` that overlaps its range.
    pub fn holds_overlapping_lock(&self, gfid: Gfid, lock: &Lock) -> bool {
        self.locks.holds_overlapping(gfid, lock)
    }

    /// Returns whether an unlock would release any lock on object `gfid`. `scope` selects whether
    /// the unlock covers the range, the owner or the handle of `lock`.
    pub fn holds_any(&self, gfid: Gfid, lock: &Lock, scope: LockScope) -> bool {
        self.locks.holds_any(gfid, lock, scope)
    }

    /// Returns whether object `gfid` has room for two more lock ranges within the per-object limit.
    /// One request adds at most two, by splitting a range into three.
    pub fn can_add_lock(&self, gfid: Gfid) -> bool {
        self.locks.count(gfid) + 2 <= LOCKS_PER_OBJECT_MAX
    }

    /// Returns whether waiting for `lock` on object `gfid` would create a cycle of waiters. Always
    /// `false` for flock locks.
    pub fn would_deadlock(&self, gfid: Gfid, lock: &Lock) -> bool {
        self.locks.would_deadlock(gfid, lock)
    }

    /// Registers the owner of `lock` as waiting for it on object `gfid`, for POSIX deadlock
    /// detection. Does nothing for a flock lock.
    ///
    /// # Errors
    /// [`Deadlock`] if waiting would create a cycle; the waiter is not registered then.
    pub fn wait_begin(&mut self, gfid: Gfid, lock: &Lock) -> Result<(), Deadlock> {
        self.locks.wait_begin(gfid, lock)
    }

    /// Unregisters the waiter for `lock` after its request was granted, refused, interrupted or
    /// timed out.
    pub fn wait_end(&mut self, lock: &Lock) {
        self.locks.wait_end(lock);
    }
}

/// Gives the planner short-lived access to the [`SessionTable`], so that it need not stay locked during
/// disk reads.
pub trait SessionAccess {
    /// Calls `f` exactly once with the session state.
    fn with_state(&self, f: &mut dyn FnMut(&SessionTable));
}

impl SessionAccess for SessionTable {
    fn with_state(&self, f: &mut dyn FnMut(&SessionTable)) {
        f(self);
    }
}

impl SessionAccess for Mutex<SessionTable> {
    fn with_state(&self, f: &mut dyn FnMut(&SessionTable)) {
        f(&self.lock());
    }
}
