//! Exports the session state for a joining replica, and imports it there.

use mortar_common::SessionId;
use mortar_proto::data::{HeldLock, Ordered, Recorded, SessionOpenStep, SessionState};

use super::unsynced_pointers::UnsyncedPointers;
use super::{LockScope, SessionTable, sessions};

impl SessionTable {
    /// Exports the cached replies and the sessions for a joining replica. Open sessions come with
    /// their opens and locks; ended ones are included so that they stay fenced. Orphans (unlinked
    /// objects) are left out because they are on disk.
    pub fn export(&self) -> (Vec<Recorded>, Vec<SessionState>) {
        let mut table = Vec::new();
        let mut states = Vec::new();
        for (id, session) in self.sessions.iter() {
            table.extend(session.reply_cache.all());
            states.push(self.state_of(id, session));
        }
        states.extend(self.sessions.ended().map(|id| SessionState {
            session: id.0,
            ended: true,
            ..Default::default()
        }));
        (table, states)
    }

    /// Exports what is known about directory entries in other replica sets.
    pub fn export_pointers(&self, now_ms: u64) -> Ordered {
        Ordered {
            pending_unlinks: self.unlinks.lost_names(now_ms),
            unsynced_pointers: self.unsynced.export(),
            ..Ordered::default()
        }
    }

    /// Merges `part` of another replica's [`SessionTable::export_pointers`] into this state.
    pub fn import_pointers(&mut self, part: &Ordered, now_ms: u64) {
        for lost in &part.pending_unlinks {
            self.add_pending_unlink(lost.gfid.unwrap_or_default(), &lost.away, now_ms);
        }
        self.unsynced.expire(now_ms);
        for pointer in &part.unsynced_pointers {
            self.unsynced.add(*pointer);
        }
    }

    /// Merges cached results (`table`) and sessions (`states`) exported by another replica into
    /// this state. The export may arrive in parts, provided that no result precedes its session.
    pub fn import(&mut self, table: &[Recorded], states: &[SessionState]) {
        for state in states {
            let session = SessionId(state.session);
            if state.ended {
                self.end(session);
                continue;
            }
            self.sessions.open(&SessionOpenStep {
                session: state.session,
                host: state.host.clone(),
                pid: state.pid,
                mount_point: state.mount_point.clone(),
                mount: state.mount,
            });
            state.silence.iter().for_each(|it| self.set_silence(it));
            state
                .delegations
                .iter()
                .for_each(|it| self.delegate(session, *it));
            for gfid in &state.opens {
                self.opens.insert(session, *gfid);
            }
            state
                .written
                .iter()
                .for_each(|it| self.opens.record_write(session, *it));
            for HeldLock { gfid, lock } in &state.locks {
                if let (Some(gfid), Some(lock)) = (gfid, lock) {
                    self.locks.apply(*gfid, lock, LockScope::Range);
                }
            }
            for slot in &state.slots {
                self.begin_request(session, slot.slot, slot.seq);
            }
        }
        for recorded in table {
            self.cache_result(*recorded);
        }
    }

    /// Discards all sessions, opens, locks, cached replies and records of cross-set directory
    /// entries, in preparation for [`SessionTable::import`]. Keeps the list of orphans (unlinked
    /// objects) and whether the failover grace period is running.
    pub fn clear(&mut self) {
        let orphans = std::mem::take(&mut self.orphans);
        *self = SessionTable {
            orphans,
            reclaim: self.reclaim,
            unsynced: UnsyncedPointers::for_import(),
            leases: std::mem::take(&mut self.leases),
            ..SessionTable::default()
        };
    }

    pub(super) fn state_of(&self, id: SessionId, session: &sessions::Session) -> SessionState {
        SessionState {
            session: id.0,
            host: session.host.clone(),
            pid: session.pid,
            mount_point: session.mount_point.clone(),
            opens: self.opens.of_session(id),
            written: self
                .opens
                .of_session(id)
                .into_iter()
                .filter(|it| self.last_writer(*it) == Some(id))
                .collect(),
            locks: self
                .locks
                .of_session(id)
                .into_iter()
                .map(|(gfid, lock)| HeldLock {
                    gfid: Some(gfid),
                    lock: Some(lock),
                })
                .collect(),
            ended: false,
            delegations: self.delegations.of(id).collect(),
            mount: session.mount,
            silence: self.silence_of(id).filter(|it| it.silences > 0),
            slots: session.reply_cache.without_results().collect(),
        }
    }
}
