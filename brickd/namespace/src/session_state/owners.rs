//! Binds each session to the first key that uses it, so that no other client can act in it.
//!
//! The binding is not replicated, because a session may predate its client's key. Backups learn it
//! from the client's heartbeats.

use mortar_common::{Fingerprint, SessionId};

use super::SessionTable;

/// A session resumes after this time if its eviction is interrupted.
const SUSPENSION_MS: u64 = 7_000;

/// Who may use a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Owner {
    #[default]
    Unknown,
    Key(Fingerprint),
    /// Nobody: the key has lost its rights, and the session is about to end.
    Revoked,
}

impl SessionTable {
    /// Returns whether the client with the key fingerprint `key` may use `session`: the session
    /// belongs to that key, or is unknown. A session without an owner is first bound to `key`.
    pub fn bind_owner(&mut self, session: SessionId, key: Fingerprint) -> bool {
        self.sessions.get_mut(session).is_none_or(|it| {
            if it.owner == Owner::Unknown {
                it.owner = Owner::Key(key);
            }
            it.owner == Owner::Key(key)
        })
    }

    /// Returns the sessions that are bound to a client's key, which alone may use them.
    pub fn owners(&self) -> Vec<(SessionId, Fingerprint)> {
        let bound = self.sessions.iter().filter_map(|(id, it)| match it.owner {
            Owner::Key(key) => Some((id, key)),
            Owner::Unknown | Owner::Revoked => None,
        });
        bound.collect()
    }

    /// Makes the requests of `session` wait, for a limited time.
    pub fn suspend(&mut self, session: SessionId, now_ms: u64) {
        if let Some(session) = self.sessions.get_mut(session) {
            session.suspended_ms = Some(now_ms);
        }
    }

    /// Returns for how long `session` has been suspended, if it still is.
    pub fn suspended_for_ms(&self, session: SessionId, now_ms: u64) -> Option<u64> {
        Some(now_ms.saturating_sub(self.sessions.get(session)?.suspended_ms?))
            .filter(|it| *it < SUSPENSION_MS)
    }

    /// Revokes `session`, so that no client key is accepted for it any more.
    pub fn revoke(&mut self, session: SessionId) {
        if let Some(session) = self.sessions.get_mut(session) {
            session.owner = Owner::Revoked;
        }
    }
}
