//! The directories that are delegated to sessions. Like a lock, a delegation is replicated, and lasts until
//! it is returned or its session ends.

use mortar_common::{Gfid, SessionId};
use mortar_proto::data::{Delegate, DelegateStep};
use mortar_sys::{HashMap, HashSet};

use super::{SessionStatus, SessionTable};

/// The delegations of one replica set.
#[derive(Debug, Default)]
pub struct Delegations {
    holders: HashMap<Gfid, SessionId>,
    by_session: HashMap<SessionId, HashSet<Gfid>>,
    ended: u64,
}

impl Delegations {
    /// Returns the session to which `directory` is delegated.
    pub fn holder(&self, directory: Gfid) -> Option<SessionId> {
        self.holders.get(&directory).copied()
    }

    /// Returns the sessions that have a directory delegation: the right to change a directory
    /// locally and send the changes later.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.by_session.keys().copied()
    }

    /// Returns the directories that are delegated to `session`, which may change them locally.
    pub fn of(&self, session: SessionId) -> impl Iterator<Item = Gfid> {
        self.by_session.get(&session).into_iter().flatten().copied()
    }

    /// Returns how many directories are delegated to `session`, which may change them locally.
    pub fn count(&self, session: SessionId) -> usize {
        self.by_session.get(&session).map_or(0, HashSet::len)
    }

    /// Returns how many directory delegations (a client's right to change a directory locally) have
    /// ended.
    pub fn ended(&self) -> u64 {
        self.ended
    }

    fn remove(&mut self, session: SessionId, directory: Gfid) {
        if self
            .by_session
            .get_mut(&session)
            .is_some_and(|it| it.remove(&directory))
        {
            self.holders.remove(&directory);
            self.ended += 1;
        }
        if self.count(session) == 0 {
            self.by_session.remove(&session);
        }
    }

    pub(super) fn end_session(&mut self, session: SessionId) {
        for directory in Vec::from_iter(self.of(session)) {
            self.remove(session, directory);
        }
    }
}

impl SessionTable {
    pub(super) fn delegate(&mut self, session: SessionId, directory: Gfid) {
        if self.session_status(session) != SessionStatus::Known {
            return;
        }
        let all = &mut self.delegations;
        // A backup may apply the return by the last holder later.
        if let Some(last) = all.holder(directory) {
            all.remove(last, directory);
        }
        all.holders.insert(directory, session);
        all.by_session.entry(session).or_default().insert(directory);
    }

    pub(super) fn change_delegations(&mut self, step: &DelegateStep) {
        let session = SessionId(step.session);
        match &step.op {
            Some(Delegate {
                directory: Some(directory),
                ..
            }) => self.delegate(session, *directory),
            Some(Delegate {
                returns_all: true, ..
            }) => self.delegations.end_session(session),
            Some(op) => op
                .returned
                .iter()
                .for_each(|it| self.delegations.remove(session, *it)),
            None => {}
        }
    }
}
