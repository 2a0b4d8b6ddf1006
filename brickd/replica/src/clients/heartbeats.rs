//! Renews a session from its client's heartbeat, which has the effect of a keepalive request. Nothing
//! here waits for a disk or a socket, because heartbeats are served by the control plane's threads.

use std::sync::{Arc, Weak};

use brickd_namespace::session_state::SessionStatus;
use mortar_common::SessionId;
use mortar_net::Fingerprint;
use mortar_proto::control::{SessionHeartbeat, SessionReport, Standing};
use mortar_proto::data::{EpochRef, Hello};

use crate::core::{Awaited, Role, VotingMode};
use crate::{Replica, Summons};

/// What applies to all sessions in one heartbeat.
pub struct HeartbeatContext<'a> {
    /// The client's first message.
    pub hello: &'a Hello,
    /// The client's key, if it has connected with TLS.
    pub key: Option<Fingerprint>,
    /// When the heartbeat arrived.
    pub now_ms: u64,
    /// When the host replied to the previous heartbeat, or 0. The client built this one later.
    pub previous_reply_ms: u64,
    /// How much later than after one second the next heartbeat is due.
    pub extra_delay_ms: u64,
}

/// The state that a heartbeat stream keeps for one session with one replica.
pub struct CoveredSession {
    replica: Weak<Replica>,
    summons: Arc<dyn Summons>,
    /// The epoch in which the replica was told of the stream, and the client of the page caches.
    announced: Option<EpochRef>,
}

impl CoveredSession {
    /// Creates the state through which a client's heartbeats keep its session with `replica` alive.
    /// `summons` sends the message that makes the idle client poll for callbacks.
    pub fn new(replica: &Arc<Replica>, summons: Arc<dyn Summons>) -> Self {
        CoveredSession {
            replica: Arc::downgrade(replica),
            summons,
            announced: None,
        }
    }

    /// Handles a client's heartbeat `beat` for one session, and renews the session if this replica
    /// is the serving primary. Returns the session's status for the reply, and the pool's voting
    /// mode. Returns `None` if the replica has stopped, or the session is another client's.
    pub fn renew(
        &mut self,
        beat: &SessionHeartbeat,
        context: &HeartbeatContext<'_>,
    ) -> Option<(SessionReport, VotingMode)> {
        let replica = self.replica.upgrade().filter(|it| !it.is_stopped())?;
        let (session, now_ms) = (SessionId(beat.session), context.now_ms);
        if context
            .key
            .is_some_and(|key| !replica.lock_session_state().bind_owner(session, key))
        {
            return None;
        }
        let core = replica.lock_core();
        let (epoch, votes, in_sync) = (core.epoch_ref(), core.votes(), core.epoch().in_sync.len());
        let locked_in = beat.alive.as_ref().and_then(|it| it.locked_in);
        let lacks_locks = locked_in.is_some_and(|it| core.lacks_locks_of(it));
        let standing = match core.role() {
            // The client then sends a keepalive, which ends the session.
            Role::Primary if lacks_locks && core.may_read(now_ms).is_ok() => Standing::Lost,
            Role::Primary if core.may_read(now_ms).is_ok() => Standing::Renewed,
            _ if core.may_have_primary(now_ms) => Standing::Elsewhere,
            Role::Primary | Role::Recovering | Role::Backup => Standing::Paused,
            Role::Out | Role::Syncing => Standing::Elsewhere,
            // The newer replica may serve behind a partition. It may also be dead, so only the clients
            // that can lose locks are sent to look for a relay.
            Role::Waiting(Awaited::Newer(_)) if locked_in.is_some() => Standing::Elsewhere,
            Role::Starting | Role::Waiting(_) | Role::SplitBrain | Role::Stopped(_) => {
                Standing::Unknown
            }
        };
        drop(core);
        if votes == VotingMode::Two {
            replica.note_heartbeat_of_client(beat, now_ms);
        }
        let standing = match standing {
            Standing::Renewed => replica.renew_session(beat, context),
            other => other,
        };
        let mut report = SessionReport {
            standing: standing.into(),
            epoch: Some(epoch),
            page_caches: Vec::new(),
        };
        if self.announced != Some(epoch) {
            replica
                .usage
                .connect(session, context.hello.version_support());
            replica
                .callbacks
                .set_summons(session, Arc::downgrade(&self.summons));
            let is_complete = match standing {
                Standing::Renewed => {
                    report.page_caches = replica.try_page_caches().unwrap_or_default();
                    report.page_caches.len() >= in_sync
                }
                // This replica may start to serve in the same epoch.
                Standing::Paused | Standing::Unknown | Standing::Lost => false,
                Standing::Elsewhere => replica.role().0 == Role::Backup,
            };
            self.announced = is_complete.then_some(epoch);
        }
        if let Some(alive) = &beat.alive {
            replica.usage.store_report(session, alive);
        }
        Some((report, votes))
    }
}

impl Replica {
    /// Records from the client heartbeat `beat` when the client last reached the primary, and that
    /// a client is active (unless the sender is another replica set). In a pool with two voters,
    /// these facts decide whether this replica may serve without quorum.
    fn note_heartbeat_of_client(&self, beat: &SessionHeartbeat, now_ms: u64) {
        beat.alive
            .iter()
            .for_each(|it| self.record_primary_contact(it));
        if !self
            .lock_session_state()
            .is_inter_set_session(SessionId(beat.session))
        {
            self.lock_core().note_client_request(now_ms);
        }
    }

    fn renew_session(&self, beat: &SessionHeartbeat, context: &HeartbeatContext<'_>) -> Standing {
        let (session, mut state) = (SessionId(beat.session), self.lock_session_state());
        if state.session_status(session) != SessionStatus::Known || state.is_silent(session) {
            return Standing::Lost;
        }
        // An idle client survives as long an outage as a busy one.
        state.record_activity(session, context.now_ms + context.extra_delay_ms);
        if beat.is_settled {
            state
                .leases
                .record_settled(session, context.previous_reply_ms);
        }
        Standing::Renewed
    }
}
