//! Tracks which sessions have which objects open, with at most one open per session and object.

use std::collections::BTreeSet;

use mortar_common::{Gfid, SessionId};
use mortar_sys::HashMap;

/// Maximum number of objects that one session can have open.
pub const OPENS_PER_SESSION_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Opens {
    sessions: HashMap<SessionId, BTreeSet<Gfid>>,
    /// The number of sessions that have each object open.
    counts: HashMap<Gfid, usize>,
    /// The session that last changed each file, as long as it has the file open.
    pub(super) last_writers: HashMap<Gfid, SessionId>,
}

impl Opens {
    pub(super) fn insert(&mut self, session: SessionId, gfid: Gfid) {
        if self.sessions.entry(session).or_default().insert(gfid) {
            *self.counts.entry(gfid).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, session: SessionId, gfid: Gfid) {
        let Some(open) = self.sessions.get_mut(&session) else {
            return;
        };
        if open.remove(&gfid) {
            self.close(session, gfid);
        }
    }

    pub(super) fn end_session(&mut self, session: SessionId) {
        for gfid in self.sessions.remove(&session).unwrap_or_default() {
            self.close(session, gfid);
        }
    }

    pub(super) fn is_open(&self, gfid: Gfid) -> bool {
        self.counts.contains_key(&gfid)
    }

    pub(super) fn has(&self, session: SessionId, gfid: Gfid) -> bool {
        self.sessions
            .get(&session)
            .is_some_and(|open| open.contains(&gfid))
    }

    pub(super) fn sessions_of(&self, gfid: Gfid) -> Vec<SessionId> {
        if !self.is_open(gfid) {
            return Vec::new();
        }
        let sessions = self.sessions.iter();
        let sessions = sessions.filter(|(_, open)| open.contains(&gfid));
        sessions.map(|(session, _)| *session).collect()
    }

    pub(super) fn count(&self, session: SessionId) -> usize {
        self.sessions.get(&session).map_or(0, BTreeSet::len)
    }

    pub(super) fn of_session(&self, session: SessionId) -> Vec<Gfid> {
        self.sessions
            .get(&session)
            .map_or_else(Vec::new, |open| open.iter().copied().collect())
    }

    pub(super) fn record_write(&mut self, session: SessionId, gfid: Gfid) {
        match self.has(session, gfid) {
            true => self.last_writers.insert(gfid, session),
            false => self.last_writers.remove(&gfid),
        };
    }

    fn close(&mut self, session: SessionId, gfid: Gfid) {
        if self.last_writers.get(&gfid) == Some(&session) {
            self.last_writers.remove(&gfid);
        }
        if let Some(count) = self.counts.get_mut(&gfid) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&gfid);
            }
        }
    }
}
