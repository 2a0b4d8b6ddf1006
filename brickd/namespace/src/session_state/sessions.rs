//! Tracks the open client sessions, and the ended ones that remain fenced.

use std::collections::{BTreeMap, VecDeque};

use mortar_common::SessionId;
use mortar_proto::data::{HeldLock, SessionOpen, SessionOpenStep};
use mortar_sys::HashSet;

use super::owners::Owner;
use super::reply_cache::ReplyCache;

/// Maximum number of concurrent sessions per replica set.
pub const SESSIONS_MAX: usize = 10_000;
/// Maximum number of ended sessions remembered. An older one becomes unknown and is refused as
/// such.
pub const JOB_FENCES_MAX: usize = 65_536;

/// Whether a session is open, fenced or unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SessionStatus {
    /// The session is open.
    Known,
    /// The session has expired or was closed; all its requests are refused permanently.
    Ended,
    /// The session is not on record and must start with a `SessionOpen`.
    Unknown,
}

/// The session of one client mount.
#[derive(Debug, Default)]
pub(super) struct Session {
    pub(super) host: String,
    pub(super) pid: u32,
    pub(super) mount_point: String,
    /// See `SessionOpen.mount`.
    pub(super) mount: u64,
    /// How often it has gone silent.
    pub(super) silences: u64,
    /// See `SilenceStep.broken_locks`.
    pub(super) broken_locks: Vec<HeldLock>,
    /// See `SilenceStep.lasted_ms`.
    pub(super) lasted_ms: u64,
    /// Time of the last activity on this replica's clock; `None` if none has been recorded here.
    pub(super) last_activity_ms: Option<u64>,
    pub(super) reply_cache: ReplyCache,
    pub(super) owner: Owner,
    /// When this primary last suspended it for an eviction.
    pub(super) suspended_ms: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Sessions {
    known: BTreeMap<SessionId, Session>,
    ended: HashSet<SessionId>,
    /// The ended sessions, oldest first.
    ended_order: VecDeque<SessionId>,
    /// Idle time before this instant does not count towards expiry.
    idle_from_ms: u64,
    /// For how many milliseconds each silent session has been silent.
    pub(super) silent: BTreeMap<SessionId, u64>,
    /// When those times were last advanced.
    pub(super) aged_ms: Option<u64>,
}

impl Sessions {
    pub(super) fn open(&mut self, step: &SessionOpenStep) {
        let id = SessionId(step.session);
        if self.ended.contains(&id) {
            return;
        }
        let session = self.known.entry(id).or_default();
        session.host.clone_from(&step.host);
        session.mount_point.clone_from(&step.mount_point);
        (session.pid, session.mount) = (step.pid, step.mount);
    }

    pub(super) fn end(&mut self, id: SessionId) {
        self.known.remove(&id);
        self.silent.remove(&id);
        if self.ended.insert(id) {
            self.ended_order.push_back(id);
        }
        while self.ended_order.len() > JOB_FENCES_MAX {
            if let Some(oldest) = self.ended_order.pop_front() {
                self.ended.remove(&oldest);
            }
        }
    }

    pub(super) fn status(&self, id: SessionId) -> SessionStatus {
        if self.known.contains_key(&id) {
            SessionStatus::Known
        } else if self.ended.contains(&id) {
            SessionStatus::Ended
        } else {
            SessionStatus::Unknown
        }
    }

    pub(super) fn get(&self, id: SessionId) -> Option<&Session> {
        self.known.get(&id)
    }

    /// Returns the host, pid and mount point with which session `id` was opened, or `None` if it is
    /// not open.
    pub(super) fn mount_of(&self, id: SessionId) -> Option<SessionOpen> {
        self.known.get(&id).map(|session| SessionOpen {
            host: session.host.clone(),
            pid: session.pid,
            mount_point: session.mount_point.clone(),
            mount: session.mount,
        })
    }

    /// Returns the open session with the same host, pid and mount point as `mount`.
    pub(super) fn session_of(&self, mount: &SessionOpen) -> Option<SessionId> {
        let is_of = |session: &Session| {
            (session.pid, &session.host, &session.mount_point)
                == (mount.pid, &mount.host, &mount.mount_point)
        };
        let mut known = self.active();
        known.find(|(_, session)| is_of(session)).map(|(id, _)| id)
    }

    pub(super) fn get_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        self.known.get_mut(&id)
    }

    pub(super) fn len(&self) -> usize {
        self.known.len()
    }

    pub(super) fn ids(&self) -> Vec<SessionId> {
        self.known.keys().copied().collect()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (SessionId, &Session)> {
        self.known.iter().map(|(id, session)| (*id, session))
    }

    /// Returns the open sessions, except those that have timed out and may still resume.
    pub(super) fn active(&self) -> impl Iterator<Item = (SessionId, &Session)> {
        self.iter().filter(|it| !self.silent.contains_key(&it.0))
    }

    pub(super) fn ended(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.ended_order.iter().copied()
    }

    pub(super) fn start_expiry_timers(&mut self, now_ms: u64) {
        for session in self.known.values_mut() {
            session.last_activity_ms = Some(session.last_activity_ms.unwrap_or(0).max(now_ms));
        }
    }

    pub(super) fn reset_idle_time(&mut self, now_ms: u64) {
        self.idle_from_ms = now_ms;
    }

    pub(super) fn last_activity_ms(&self) -> Option<u64> {
        self.known
            .values()
            .filter_map(|session| session.last_activity_ms)
            .max()
    }

    pub(super) fn idle(&self, now_ms: u64, limit_ms: u64) -> Vec<SessionId> {
        let is_idle = |session: &Session| {
            session.last_activity_ms.is_some_and(|heard_ms| {
                now_ms.saturating_sub(heard_ms.max(self.idle_from_ms)) > limit_ms
            })
        };
        self.active()
            .filter(|(_, session)| is_idle(session))
            .map(|(id, _)| id)
            .collect()
    }
}
