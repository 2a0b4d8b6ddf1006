//! Replication streams, heals, and the join of a healed replica into the epoch.
//!
//! A join begins when no dirty records remain for the replica:
//!
//! 1. Ordering pauses until all changes in flight are acknowledged.
//! 2. The replica receives the session state: sessions, locks and the reply cache.
//! 3. Its acks are required from the next change on.
//! 4. An epoch that includes it is proposed.

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::EpochRef;

use super::ancestry::{self, Relation};
use super::{
    Command, Core, IncomingStream, InheritedTail, JoinStage, Link, PendingChange, PendingJoin,
    Role, Syncing,
};

/// Timeout for draining and sending the session state. A slower join is aborted and retried later,
/// because ordering is paused meanwhile.
const JOIN_DRAIN_MS: u64 = 2_000;
/// Interval between attempts to open a stream that is down.
pub(super) const OPEN_RETRY_MS: u64 = 250;
/// Maximum age of a replica's reported state for opening a heal stream to it.
const STATE_FRESH_MS: u64 = 3_000;

impl Core {
    /// Handles a newly connected replication stream to `brick`. Starts the heal if that replica is
    /// out of sync, and closes the stream if it is no longer needed.
    ///
    /// `last_number` is the highest change number that the replica has received. The caller
    /// retransmits unacknowledged changes.
    pub fn stream_up(
        &mut self,
        brick: BrickId,
        incarnation: Incarnation,
        last_number: u64,
        now_ms: u64,
    ) -> Vec<Command> {
        let mut out = Vec::new();
        if let Some(link) = self
            .links
            .get_mut(&brick)
            .filter(|link| link.incarnation == incarnation)
        {
            link.up = true;
            link.received = link.received.max(last_number);
            link.record_reply(now_ms);
            // A replica that lacks part of the previous primary's tail is sent that part first.
            if let Some(behind) = &mut link.unacked_tail
                && last_number >= behind.number
            {
                link.unacked_tail = None;
            }
        } else if let Some(replica) = self
            .syncing
            .get_mut(&brick)
            .filter(|replica| replica.incarnation == incarnation)
        {
            replica.up = true;
            replica.unacked.clear();
            out.push(Command::StartHeal(brick));
        } else {
            out.push(Command::CloseStream(brick));
        }
        self.advance_pending(now_ms, &mut out);
        out
    }

    /// Returns whether the replication stream requested by a [`Command::OpenStream`] with these
    /// arguments is still needed. `joined` is whether the request was for an in-sync backup rather
    /// than a heal target.
    pub fn wants_stream(&self, brick: BrickId, incarnation: Incarnation, joined: bool) -> bool {
        let required = self.links.get(&brick).map(|link| link.incarnation);
        let healed = self.syncing.get(&brick).map(|replica| replica.incarnation);
        required.or(healed.filter(|_| !joined)) == Some(incarnation)
    }

    /// Handles the loss of the outgoing replication stream to `brick`. For an in-sync backup,
    /// starts the timeout after which it is evicted. For a heal target, suspends the heal.
    pub fn stream_down(&mut self, brick: BrickId, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        if let Some(link) = self.links.get_mut(&brick) {
            if link.up {
                link.up = false;
                link.down_ms = now_ms;
            }
        } else if self.syncing.get(&brick).is_some_and(|replica| replica.up) {
            self.pause_syncing(brick, now_ms, &mut out);
        }
        self.reconcile(now_ms, &mut out);
        out
    }

    /// Accepts a replication stream from the primary `from`, and makes this replica a backup or a
    /// heal target. `joined` is whether the sender considers this replica in sync.
    ///
    /// # Errors
    /// The reason for refusing the stream, for example that the two replicas disagree on the epoch.
    /// The primary then retries. If the sender's `epoch` is newer, this replica also stops serving
    /// until it has read the new epoch from the registry.
    pub fn accept_stream(
        &mut self,
        from: BrickId,
        incarnation: Incarnation,
        epoch: EpochRef,
        joined: bool,
        now_ms: u64,
    ) -> Result<Vec<Command>, String> {
        let mine = self.epoch_ref();
        match self.role {
            Role::Stopped(ref reason) => {
                return Err(format!(
                    "replication stream refused: this replica is stopped: {reason}"
                ));
            }
            Role::SplitBrain => {
                return Err(
                    "replication stream refused: this replica is fenced after a split-brain"
                        .to_owned(),
                );
            }
            Role::Primary
            | Role::Recovering
            | Role::Starting
            | Role::Waiting(_)
            | Role::Out
            | Role::Syncing
            | Role::Backup => {}
        }
        if epoch != mine || self.storing.is_some() {
            if epoch.number > mine.number.max(self.newer.map_or(0, |newer| newer.number)) {
                // Stop serving now. The next tick steps down and reads the registry.
                self.newer = Some(epoch);
                self.next_read_ms = now_ms;
            }
            return Err(format!(
                "replication stream refused: it is for epoch {}, but this replica is in epoch {} \
                 or is just leaving that epoch",
                epoch.number, mine.number
            ));
        }
        if self.newer.is_some() {
            return Err(
                "replication stream refused: its epoch is stale, because this replica has \
                 learned of a newer epoch"
                    .to_owned(),
            );
        }
        if self.is_primary() {
            return Err(format!(
                "replication stream refused: this replica is itself the primary in epoch {}",
                mine.number
            ));
        }
        if self.epoch.primary != from.0
            || ancestry::member_incarnation(&self.epoch, from) != Some(incarnation)
        {
            return Err(format!(
                "replication stream refused: the sending instance of brick {from} is not the \
                 primary in epoch {}",
                mine.number
            ));
        }
        let listed = self.is_member();
        if listed != joined {
            let word = if listed { "is" } else { "is not" };
            return Err(format!(
                "replication stream refused: this replica {word} in sync in epoch {}, but the \
                 primary assumes the opposite",
                mine.number
            ));
        }
        let mut out = Vec::new();
        self.incoming = Some(IncomingStream { from, incarnation });
        let role = if listed { Role::Backup } else { Role::Syncing };
        self.become_role(role, &mut out);
        Ok(out)
    }

    /// Validates and records change `number`, received on the primary's replication stream.
    /// `complete` is the number up to which all in-sync replicas have applied every change. A
    /// change from an unknown newer `epoch` is accepted and triggers a registry read.
    ///
    /// # Errors
    /// The reason for rejecting the change. The caller must not apply it, and closes the stream.
    pub fn received(
        &mut self,
        from: BrickId,
        number: u64,
        epoch: EpochRef,
        complete: u64,
        now_ms: u64,
    ) -> Result<Vec<Command>, String> {
        let mut out = Vec::new();
        if !matches!(self.role, Role::Backup | Role::Syncing) {
            return Err(format!(
                "this replica does not accept replicated changes in role {:?}",
                self.role
            ));
        }
        if self.incoming.is_none_or(|stream| stream.from != from) {
            return Err(format!(
                "replicated change rejected: its sender, brick {from}, is not the source of this \
                 replica's current replication stream"
            ));
        }
        if epoch.number > self.epoch.number {
            // The primary has moved to a newer epoch, which has not reached this replica yet.
            if self
                .storing
                .as_ref()
                .is_none_or(|storing| storing.epoch.primary != from.0)
            {
                self.note_newer_epoch(epoch, now_ms, &mut out);
            }
        } else if !self.knows_epoch(epoch) {
            return Err(format!(
                "replicated change rejected: its epoch {} is not in this replica's epoch history",
                epoch.number
            ));
        }
        if epoch.number >= self.epoch.number {
            let sender = self
                .incoming
                .map(|stream| (stream.from, stream.incarnation));
            self.tail_received_from = sender.filter(|_| self.epoch.primary == from.0);
        }
        self.last_number = self.last_number.max(number);
        if number > self.complete {
            self.received.insert(number);
        }
        if complete > self.complete {
            self.complete = complete;
            self.received = self.received.split_off(&complete.saturating_add(1));
        }
        Ok(out)
    }

    /// Records that the heal log of replica `brick` is empty, and starts adding the replica to the
    /// in-sync set if possible. Ignored unless `brick` is a connected heal target.
    pub fn on_heal_complete(&mut self, brick: BrickId, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        if let Some(replica) = self.syncing.get_mut(&brick) {
            replica.clean = replica.up;
        }
        self.reconcile(now_ms, &mut out);
        out
    }

    /// Aborts the failed heal of `brick` and schedules a retry after a delay.
    pub fn heal_failed(&mut self, brick: BrickId, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        self.abort_heal(brick, now_ms, &mut out);
        out
    }

    /// Picks a fully healed replica and starts adding it to the in-sync set, which blocks new
    /// changes. Does nothing unless this replica is the primary, no other join is in progress and
    /// no change is waiting for free space.
    pub(super) fn begin_join(&mut self, now_ms: u64) {
        // A change that waits for free space could keep ordering paused for a long time.
        let waits = |pending: &PendingChange| pending.waits_for_space && !pending.applied_here;
        if self.role != Role::Primary || self.join.is_some() || self.pending.values().any(waits) {
            return;
        }
        let healed = self
            .syncing
            .iter()
            .find(|(_, replica)| replica.up && replica.clean);
        self.join = healed.map(|(brick, _)| PendingJoin {
            brick: *brick,
            since_ms: now_ms,
            stage: JoinStage::Draining,
        });
    }

    /// Returns whether the healed replica `brick` is at the stage of rejoining the in-sync set at
    /// which it receives the session state (sessions, locks and reply cache).
    pub fn awaits_session_state(&self, brick: BrickId) -> bool {
        self.join
            .is_some_and(|join| join.brick == brick && join.stage == JoinStage::SendingSessionState)
    }

    /// Handles the ack with which the healed replica `brick` confirms that it has the sessions,
    /// locks and reply cache. From now on changes wait for its acks, and an epoch that includes it
    /// can be proposed. Ignored if its join has been aborted.
    pub fn on_session_state_acked(&mut self, brick: BrickId, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        if let Some(join) = &mut self.join
            && join.brick == brick
            && join.stage == JoinStage::SendingSessionState
            && let Some(replica) = self.syncing.remove(&brick)
        {
            join.stage = JoinStage::Proposed;
            let link = Link {
                incarnation: replica.incarnation,
                up: true,
                down_ms: now_ms,
                heard_ms: now_ms,
                replied_ms: now_ms,
                // The replica cannot have entered the new epoch, or proposed itself as primary,
                // before now.
                lease_ms: Some(now_ms),
                unacked_tail: None,
                received: self.last_number,
                failed: false,
            };
            self.links.insert(brick, link);
        }
        self.reconcile(now_ms, &mut out);
        out
    }

    /// Advances a healed replica's join into the in-sync set: sends it the session state once all
    /// changes in flight are acknowledged. Aborts a join that takes too long, because new changes
    /// are blocked meanwhile.
    pub(super) fn advance_join(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        let Some(join) = self.join else { return };
        if join.stage == JoinStage::Proposed {
            return;
        }
        let drained = self.pending.is_empty()
            && self
                .links
                .values()
                .all(|link| link.up && link.unacked_tail.is_none())
            && self
                .syncing
                .get(&join.brick)
                .is_some_and(|replica| replica.unacked.is_empty());
        let free = self.proposal.is_none() && !self.unregistered;
        if join.stage == JoinStage::Draining && drained && free {
            self.join = Some(PendingJoin {
                stage: JoinStage::SendingSessionState,
                ..join
            });
            out.push(Command::SendSessionState(join.brick));
        } else if now_ms >= join.since_ms + JOIN_DRAIN_MS {
            self.join = None;
            if join.stage == JoinStage::SendingSessionState {
                // A late ack of this session state must not be mistaken for an ack of the next
                // attempt.
                return self.abort_heal(join.brick, now_ms, out);
            }
            if let Some(replica) = self.syncing.get_mut(&join.brick) {
                replica.clean = false;
            }
            out.push(Command::StartHeal(join.brick));
        }
    }

    /// Updates the set of replicas to heal, and requests a replication stream to each backup or
    /// heal target whose stream is down. Runs only on the primary, at most once per retry interval.
    pub(super) fn open_streams(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        if self.role != Role::Primary || now_ms < self.next_open_ms {
            return;
        }
        self.next_open_ms = now_ms + OPEN_RETRY_MS;
        for (to, link) in self.links.iter().filter(|(_, link)| !link.up) {
            let joined = ancestry::member_incarnation(&self.epoch, *to) == Some(link.incarnation);
            out.push(Command::OpenStream {
                to: *to,
                incarnation: link.incarnation,
                joined,
            });
        }
        self.find_heal_targets(now_ms);
        for (to, replica) in &mut self.syncing {
            if !replica.up && now_ms >= replica.not_before_ms {
                let incarnation = replica.incarnation;
                out.push(Command::OpenStream {
                    to: *to,
                    incarnation,
                    joined: false,
                });
            }
        }
    }

    /// Decides which replicas this primary should heal: those that are out of sync, have replied
    /// recently and have not diverged (split-brain). Also advances the change counter, so that new
    /// changes are numbered above any that those replicas have used.
    fn find_heal_targets(&mut self, now_ms: u64) {
        let bricks = self
            .view
            .as_ref()
            .map_or(Vec::new(), |view| view.bricks.clone());
        for brick in bricks {
            if brick == self.me || self.links.contains_key(&brick) {
                continue;
            }
            let Some(seen) = self.states.get(&brick) else {
                continue;
            };
            let incarnation = Incarnation(seen.state.incarnation);
            let relation = self.relation_to(&seen.state);
            let heals = now_ms < seen.at_ms + STATE_FRESH_MS
                && matches!(relation, Relation::Same | Relation::Older)
                && !self.is_dead(brick, incarnation)
                && ancestry::member_incarnation(&self.epoch, brick) != Some(incarnation);
            match self.syncing.get(&brick) {
                Some(replica) if replica.up || replica.incarnation == incarnation && heals => {}
                _ if heals => {
                    // After a crash, a replica treats its recently changed objects as being as new
                    // as any number it could have used. Changes sent from now on must have higher
                    // numbers.
                    self.last_number = self.last_number.max(seen.state.last_number);
                    let replica = Syncing {
                        incarnation,
                        up: false,
                        unacked: Default::default(),
                        not_before_ms: now_ms,
                        clean: false,
                    };
                    self.syncing.insert(brick, replica);
                }
                _ => {
                    self.syncing.remove(&brick);
                }
            }
        }
    }

    /// Prevents a new primary from serving data that its backups lack: blocks reads until every
    /// backup has acknowledged the previous primary's changes up to `number`. Also marks all
    /// replication streams as down, so that they are reopened.
    pub(super) fn expect_tail(&mut self, number: u64, now_ms: u64) {
        for link in self.links.values_mut() {
            link.unacked_tail = Some(InheritedTail {
                number,
                since_ms: now_ms,
            });
            link.up = false;
            link.down_ms = now_ms;
        }
    }

    /// Returns whether the current epoch lists this replica as in sync, and the replica has not
    /// restarted since it was listed.
    pub(super) fn is_member(&self) -> bool {
        ancestry::member_incarnation(&self.epoch, self.me) == Some(self.incarnation)
    }
}
