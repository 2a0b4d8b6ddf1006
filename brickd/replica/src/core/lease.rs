//! Heartbeats, the primary's read lease, and failure detection.

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::EpochRef;

use mortar_proto::registry::Epoch;
use mortar_sys::is_planted;

use super::ancestry::{self, EpochLineage, Relation};
use super::{Command, Core, Link, NotServing, PartnerState, Role, VotingMode};

impl Core {
    /// Checks that this replica is the primary and holds a valid read lease from every backup. Call
    /// it just before sending a read reply.
    ///
    /// # Errors
    /// [`NotServing`] if this replica is not the primary, knows of a newer epoch or lacks a lease,
    /// or if a backup still lacks changes of the previous primary.
    pub fn may_read(&self, now_ms: u64) -> Result<(), NotServing> {
        if self.role != Role::Primary || self.newer.is_some() {
            return match self.role {
                Role::Syncing if is_planted("serve-while-syncing") => Ok(()),
                _ => Err(self.not_serving_reason()),
            };
        }
        if self.has_proposed_handover() {
            return Err(NotServing::Wait);
        }
        let grants_lease = |link: &Link| {
            let fresh = |sent: u64| now_ms < sent.saturating_add(self.timing.lease_ms);
            link.unacked_tail.is_none() && link.lease_ms.is_some_and(fresh)
        };
        if self.links.values().all(grants_lease) || is_planted("read-without-lease") {
            Ok(())
        } else {
            Err(NotServing::Wait)
        }
    }

    /// Returns whether this replica is a primary that may be unreachable for its clients. True if a
    /// backup has missed a heartbeat, or a proposed transfer of the primary role is undecided. Both
    /// show long before the primary's read lease expires.
    pub fn may_be_cut_off(&self, now_ms: u64) -> bool {
        let is_late = |link: &Link| now_ms >= link.heard_ms + 2 * self.timing.heartbeat_ms;
        self.role == Role::Primary
            && (self.has_proposed_handover() || self.links.values().any(is_late))
    }

    /// Returns whether another replica may be serving as primary. True if this replica is a backup
    /// that has heard from its primary within three heartbeat intervals. Always true with two
    /// registry voters, because the other replica may then be serving without quorum.
    pub fn may_have_primary(&self, now_ms: u64) -> bool {
        let is_heard = now_ms < self.primary_heard_ms + 3 * self.timing.heartbeat_ms;
        self.votes() == VotingMode::Two || self.role == Role::Backup && is_heard
    }

    /// Records a client's report that the primary has just replied to it. In a two-voter pool, this
    /// keeps a backup that has lost contact with the primary from taking over without quorum.
    /// A client that is cut off reports an older time, which must not hide the others' reports.
    pub fn note_client_reached_primary(&mut self, heard_ms: u64) {
        self.client_heard_ms = self.client_heard_ms.max(Some(heard_ms));
    }

    /// Records that a client is active, because it sent a request or a keepalive.
    ///
    /// In a pool with two Raft voters, the first request after an idle period also restarts the
    /// timeouts that detect failed replicas. Their silence may have been caused by an outage of
    /// this host's own network.
    pub fn note_client_request(&mut self, now_ms: u64) {
        let recent = self
            .client_request_ms
            .is_some_and(|here| now_ms < here + self.timing.client_activity_ms);
        if !recent && self.votes() == VotingMode::Two {
            self.restart_liveness_timeouts(now_ms);
        }
        self.client_request_ms = Some(now_ms);
    }

    /// Records the read lease duration that a primary announced, so that a takeover waits for that
    /// lease to expire. It can exceed the local duration if the primary started with a longer
    /// `network.ping-timeout`.
    pub fn note_primary_lease(&mut self, lease_ms: u64) {
        self.longest_lease_ms = self.longest_lease_ms.max(lease_ms);
    }

    /// Returns how long a primary must be silent before its read lease has certainly expired.
    pub(super) fn primary_timeout_ms(&self) -> u64 {
        self.timing
            .ping_timeout_ms
            .max(self.longest_lease_ms * 5 / 3)
    }

    /// Handles a heartbeat that replica `from` sent at time `sent` while in `epoch`, and usually
    /// replies to it. If `epoch` is newer than the local one, this replica gives up any primary
    /// role and reads the registry.
    ///
    /// If `epoch` is the current one, a reply grants a read lease. In that case this replica
    /// replies only if `from` is the primary and no epoch change is pending. A stopped replica
    /// never replies.
    pub fn on_heartbeat(
        &mut self,
        from: BrickId,
        epoch: EpochRef,
        sent: u64,
        now_ms: u64,
    ) -> Vec<Command> {
        let mut out = Vec::new();
        if matches!(self.role, Role::Stopped(_)) {
            return out;
        }
        let mine = self.epoch_ref();
        // A reply carries no incarnation, so only an incarnation that the sender is addressing may
        // reply.
        let is_addressed = self.is_member() || self.role == Role::Syncing;
        if epoch == mine {
            // A replica that has proposed itself as primary, or knows of a newer epoch, grants no
            // lease.
            let settled = self.proposal.is_none() && self.storing.is_none();
            if BrickId(self.epoch.primary) == from
                && is_addressed
                && settled
                && self.newer.is_none()
            {
                self.last_heartbeat_ms = now_ms;
                self.primary_heard_ms = now_ms;
                out.push(Command::HeartbeatReply { to: from, sent });
            }
        } else if epoch.number > mine.number {
            // The reply shows that this replica is alive, but grants no lease in an epoch that is
            // unknown here.
            self.note_newer_epoch(epoch, now_ms, &mut out);
            if is_addressed {
                out.push(Command::HeartbeatReply { to: from, sent });
            }
        } else if epoch.number == mine.number {
            out.push(Command::Query(from));
            out.push(Command::HeartbeatReply { to: from, sent });
        } else {
            // The reply tells a stale primary that it has been replaced.
            out.push(Command::HeartbeatReply { to: from, sent });
        }
        out
    }

    /// Handles the heartbeat reply of replica `from`, which is in `epoch`. If that is the current
    /// epoch, or the one that this primary is switching to, renews the primary's read lease. The
    /// lease runs from `sent`, the heartbeat's send time.
    ///
    /// An unexpected newer epoch makes this replica step down and read the registry.
    pub fn on_heartbeat_reply(
        &mut self,
        from: BrickId,
        epoch: EpochRef,
        sent: u64,
        now_ms: u64,
    ) -> Vec<Command> {
        let mut out = Vec::new();
        let mine = self.epoch_ref();
        let is_upcoming = |next: &Epoch| ancestry::epoch_ref(next) == epoch;
        let expected = epoch == mine
            || self
                .proposal
                .as_ref()
                .is_some_and(|proposal| is_upcoming(&proposal.next))
            || self
                .storing
                .as_ref()
                .is_some_and(|storing| is_upcoming(&storing.epoch));
        if self.is_primary()
            && let Some(link) = self.links.get_mut(&from)
        {
            link.record_reply(now_ms);
            if expected {
                link.lease_ms = link.lease_ms.max(Some(sent));
            }
        }
        if expected {
            return out;
        }
        if epoch.number > mine.number {
            self.note_newer_epoch(epoch, now_ms, &mut out);
        } else if epoch.number == mine.number {
            out.push(Command::Query(from));
        }
        out
    }

    /// Handles evidence that the newer `epoch` exists: steps down as primary and reads the
    /// registry. Does nothing if an epoch at least as new is already known, or if this primary
    /// itself proposed `epoch`.
    pub(super) fn note_newer_epoch(
        &mut self,
        epoch: EpochRef,
        now_ms: u64,
        out: &mut Vec<Command>,
    ) {
        let known = self
            .storing
            .as_ref()
            .map_or(self.epoch.number, |storing| storing.epoch.number);
        if epoch.number <= known.max(self.newer.map_or(0, |newer| newer.number)) {
            return;
        }
        let proposed = self
            .proposal
            .as_ref()
            .map(|proposal| ancestry::epoch_ref(&proposal.next));
        if proposed == Some(epoch) && self.is_primary() {
            // The registry has committed this primary's own proposal; its reply is still in flight.
            return;
        }
        self.newer = Some(epoch);
        self.step_down(out);
        self.read_registry(now_ms, out);
    }

    /// Gives up the primary role if a newer epoch is known to exist.
    pub(super) fn step_down(&mut self, out: &mut Vec<Command>) {
        if self.newer.is_some() && self.is_primary() {
            self.lose_primaryship(out);
            self.become_role(Role::Out, out);
        }
    }

    /// Returns how the epoch in another replica's `state` relates to this replica's epoch.
    pub(super) fn relation_to(&self, state: &PartnerState) -> Relation {
        self.relation_to_lineage(&EpochLineage {
            epoch: state.epoch.unwrap_or_default(),
            ancestry: &state.ancestry,
            standalone: state.alone,
        })
    }

    /// Returns how the epoch of `theirs` relates to this replica's epoch, judging by both
    /// ancestries.
    pub(super) fn relation_to_lineage(&self, theirs: &EpochLineage<'_>) -> Relation {
        let mine = EpochLineage {
            epoch: self.epoch_ref(),
            ancestry: &self.ancestry,
            standalone: self.standalone,
        };
        ancestry::relation(&mine, theirs)
    }

    /// Returns whether the primary should evict `brick`: it has failed, died, left the replica set,
    /// timed out or stalled.
    pub(super) fn is_lost(&self, brick: BrickId, link: &Link, now_ms: u64) -> bool {
        link.failed
            || self.is_dead(brick, link.incarnation)
            || self.is_removed(brick)
            || self.is_silent(link, now_ms)
            || self.is_stalled(brick, link, now_ms)
    }

    /// Returns whether `brick` has timed out but is not known to have failed, died or left the
    /// replica set.
    pub(super) fn is_only_silent(&self, brick: BrickId, link: &Link, now_ms: u64) -> bool {
        let known = link.failed || self.is_dead(brick, link.incarnation) || self.is_removed(brick);
        self.is_silent(link, now_ms) && !known
    }

    /// Returns whether the backup described by `link` has timed out: for a whole ping timeout, it
    /// has not replied or its replication stream has been down.
    ///
    /// With two in-sync replicas and two Raft voters, a stream that is down is given the stall
    /// timeout instead. This avoids evicting a backup that has meanwhile taken over without quorum.
    pub(super) fn is_silent(&self, link: &Link, now_ms: u64) -> bool {
        let timeout_ms = self.timing.ping_timeout_ms;
        let stream_ms = if self.is_two_voter_pair() {
            self.timing.stall_timeout_ms
        } else {
            timeout_ms
        };
        now_ms >= link.heard_ms + timeout_ms
            || self.role == Role::Primary && !link.up && now_ms >= link.down_ms + stream_ms
    }

    /// Returns whether `brick` has left a change unapplied for the stall timeout.
    fn is_stalled(&self, brick: BrickId, link: &Link, now_ms: u64) -> bool {
        let stalled = |since_ms: u64| now_ms >= since_ms + self.timing.stall_timeout_ms;
        link.unacked_tail
            .is_some_and(|behind| stalled(behind.since_ms))
            || self
                .pending
                .values()
                .take_while(|pending| stalled(pending.ordered_ms))
                .any(|pending| pending.to_apply.contains(&brick))
    }

    /// Returns whether a local apply has been outstanding for the stall timeout, which means that
    /// this replica's disk hangs.
    pub(super) fn is_local_disk_stalled(&self, now_ms: u64) -> bool {
        self.pending.values().any(|pending| {
            !pending.applied_here
                && pending
                    .apply_ms
                    .is_some_and(|since_ms| now_ms >= since_ms + self.timing.stall_timeout_ms)
        })
    }
}

impl Link {
    pub(super) fn new(incarnation: Incarnation, now_ms: u64) -> Self {
        Link {
            incarnation,
            up: false,
            down_ms: now_ms,
            heard_ms: now_ms,
            replied_ms: now_ms,
            lease_ms: None,
            unacked_tail: None,
            received: 0,
            failed: false,
        }
    }

    pub(super) fn record_reply(&mut self, now_ms: u64) {
        self.heard_ms = self.heard_ms.max(now_ms);
        self.replied_ms = self.replied_ms.max(now_ms);
    }
}
