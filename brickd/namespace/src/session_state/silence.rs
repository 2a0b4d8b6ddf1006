//! Silent sessions. A session that times out keeps its file locks, opens and reply cache, until its
//! client resumes it or somebody needs what it holds. A lock that is needed is broken alone. The session
//! then lists it, and resumes only when its client confirms that it has fenced the holder.
//!
//! Each request carries the number of silences that its client knows of. So a request that was
//! delayed in the network stays refused after the resume.

use std::cmp::Reverse;

use mortar_common::{Gfid, SessionId};
use mortar_proto::data::{HeldLock, Lock, SilenceStep};
use mortar_sys::HashSet;

use super::locks::conflict;
use super::owners::Owner;
use super::{LockScope, SessionTable};

/// A session that would lose the locks of more owners or files ends instead.
const BROKEN_LOCKS_MAX: usize = 1_024;

/// Why a silent session ends.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe them")]
pub enum Need {
    #[error("another client needs a file lock that the unresponsive client holds")]
    Lock,
    #[error(
        "a directory is needed that the unresponsive client has the exclusive right to \
        change (a delegation)"
    )]
    Delegation,
    #[error("the unresponsive client keeps unlinked files open, and their disk space is needed")]
    Space,
    #[error(
        "a file that the unresponsive client has open must migrate off a brick that is \
        being removed"
    )]
    Drain,
    #[error("the session table is full, so an unresponsive client's session must make room")]
    Table,
    #[error(
        "the client has been unresponsive for longer than client.silence-timeout, or its \
        session has been replaced or revoked"
    )]
    Expiry,
}

impl SessionTable {
    pub(super) fn set_silence(&mut self, step: &SilenceStep) {
        let id = SessionId(step.session);
        let Some(session) = self.sessions.get_mut(id) else {
            return;
        };
        (session.silences, session.lasted_ms) = (step.silences, step.lasted_ms);
        session.broken_locks.clone_from(&step.broken_locks);
        if let (Owner::Unknown, Ok(key)) = (session.owner, step.key.parse()) {
            session.owner = Owner::Key(key);
        }
        let Some(silent_ms) = step.silent_ms else {
            self.sessions.silent.remove(&id);
            self.leases.resume(id);
            return;
        };
        self.sessions.silent.insert(id, silent_ms);
        self.leases.silence(id);
        // Rename locks have no handle. They protect a move only together with those in other sets.
        for (directory, lock) in self
            .locks
            .of_session(id)
            .iter()
            .filter(|it| it.1.handle == 0)
        {
            self.locks.apply(*directory, lock, LockScope::Handle);
        }
    }

    /// Returns the step that replicates the timeout state of the session `id`: whether and how
    /// often it has timed out, and which locks it has lost. Returns `None` if the session is not
    /// open, or no client could resume it.
    pub fn silence_of(&self, id: SessionId) -> Option<SilenceStep> {
        let session = self.sessions.get(id).filter(|it| it.mount != 0)?;
        let key = match session.owner {
            Owner::Key(key) => key.to_string(),
            Owner::Unknown | Owner::Revoked => String::new(),
        };
        Some(SilenceStep {
            session: id.0,
            silences: session.silences,
            silent_ms: self.sessions.silent.get(&id).copied(),
            key,
            broken_locks: session.broken_locks.clone(),
            lasted_ms: session.lasted_ms,
        })
    }

    pub(super) fn record_broken_lock(&mut self, file: Gfid, lock: Lock) {
        let broken = HeldLock {
            gfid: Some(file),
            lock: Some(lock),
        };
        if let Some(session) = self.sessions.get_mut(SessionId(lock.session))
            && !session.broken_locks.contains(&broken)
        {
            session.broken_locks.push(broken);
        }
    }

    /// Returns the file locks that were taken from `session` during its present timeout, because
    /// others needed them.
    pub fn broken_locks(&self, session: SessionId) -> &[HeldLock] {
        self.sessions
            .get(session)
            .map_or(&[], |it| &it.broken_locks)
    }

    /// Returns whether another lock may be taken from the timed-out `session`. The list of its lost
    /// locks has a size limit.
    pub fn can_break_lock(&self, session: SessionId) -> bool {
        self.broken_locks(session).len() < BROKEN_LOCKS_MAX
    }

    /// Returns for how long `session` has been timed out or, if it has resumed, how long its last
    /// timeout lasted. Returns 0 if it has never timed out.
    pub fn silence_ms(&self, session: SessionId) -> u64 {
        let present = self.sessions.silent.get(&session).copied();
        present.unwrap_or_else(|| self.sessions.get(session).map_or(0, |it| it.lasted_ms))
    }

    /// Returns whether `session` is silent: it has timed out, but keeps its locks, opens and reply
    /// cache so that its client can resume it.
    pub fn is_silent(&self, session: SessionId) -> bool {
        self.sessions.silent.contains_key(&session)
    }

    /// Returns how many times `session` has timed out, or 0 if it is not open.
    pub fn silences(&self, session: SessionId) -> u64 {
        self.sessions.get(session).map_or(0, |it| it.silences)
    }

    /// Adds the time since the previous call to the age of every timed-out session. Every replica
    /// does so, so that a new primary knows the ages after a failover.
    pub fn age_silences(&mut self, now_ms: u64) {
        let passed_ms =
            now_ms.saturating_sub(self.sessions.aged_ms.replace(now_ms).unwrap_or(now_ms));
        self.sessions
            .silent
            .values_mut()
            .for_each(|it| *it = it.saturating_add(passed_ms));
    }

    /// Returns the sessions that have timed out but may still resume, in the order of their
    /// timeouts.
    pub fn silent_sessions(&self) -> Vec<SessionId> {
        let mut sessions = Vec::from_iter(self.sessions.silent.keys().copied());
        sessions.sort_by_key(|it| Reverse(self.sessions.silent[it]));
        sessions
    }

    /// Returns the timed-out sessions that should be ended: those that timed out at least
    /// `limit_ms` ago, and those that no client will resume.
    pub fn expired_silences(&self, limit_ms: u64) -> Vec<SessionId> {
        // A mount abandons a session whose setup has failed, and opens another.
        let active = std::cell::LazyCell::new(|| {
            HashSet::from_iter(self.sessions.active().map(|it| it.1.mount))
        });
        let is_abandoned = |id| {
            self.sessions
                .get(id)
                .is_some_and(|it| it.owner == Owner::Revoked || active.contains(&it.mount))
        };
        self.sessions
            .silent
            .iter()
            .filter(|(id, ms)| **ms >= limit_ms || is_abandoned(**id))
            .map(|it| *it.0)
            .collect()
    }

    /// Returns a lock on `file` that conflicts with `lock` and is held by a timed-out session, if
    /// there is one.
    pub fn silent_rival(&self, file: Gfid, lock: &Lock) -> Option<Lock> {
        self.locks
            .on(file)
            .iter()
            .find(|held| conflict(held, lock) && self.is_silent(SessionId(held.session)))
            .copied()
    }

    /// Returns the unlinked files that only timed-out sessions have open, each paired with such a
    /// session. The session that timed out first comes first.
    pub fn silent_orphans(&self) -> Vec<(SessionId, Gfid)> {
        let is_unused = |file: &Gfid| self.openers(*file).iter().all(|it| self.is_silent(*it));
        let of_session = |id| {
            self.open_orphans()
                .filter(move |it| self.has_open(id, *it))
                .filter(is_unused)
                .map(move |it| (id, it))
        };
        self.silent_sessions()
            .into_iter()
            .flat_map(of_session)
            .collect()
    }
}
