//! Epoch proposals, re-evaluated after each event: evict lost replicas, add healed ones, replace a
//! lost primary, and bring the registry up to date.
//!
//! With two voters, a replica goes standalone at once if its partner is proven dead and was heard
//! from recently. The new epoch and the standalone flag are durable before any reply.
//! Without proof of death, a timeout is not enough:
//! - A primary needs an active client, so an isolated one neither proposes nor goes standalone.
//! - A backup goes standalone only if no client hears from the primary either.
//! - A primary that has just handed over its role lets its successor go first.
//! - A process that was paused restarts its timeouts.
//!
//! A network partition therefore causes a split-brain only if both sides have clients. The replicas
//! detect it when they reconnect (`core/start.rs`).

mod standalone;

use mortar_common::BrickId;
use mortar_proto::data::EpochRef;
use mortar_proto::registry::{Copy, Epoch};

use super::ancestry::{self, epoch_ref};
use super::{Command, Core, JoinStage, Proposal, Role, VotingMode};

/// Stagger between the backups' attempts to replace the primary.
const TURN_MS: u64 = 200;
/// Interval between state queries to other replicas.
const QUERY_MS: u64 = 500;
/// Minimum interval between them.
const QUERY_MIN_MS: u64 = 20;
/// A gap between ticks of at least this long means that the process was paused.
const PAUSE_MS: u64 = 1_000;

impl Core {
    /// Runs the timers and returns the commands that are due: heartbeats, evictions, failover,
    /// state queries and retries. Stops a primary whose own disk has stalled. Call it about every
    /// 50 ms.
    pub fn tick(&mut self, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        self.compensate_for_pause(now_ms);
        self.step_down(&mut out);
        if self.is_primary() && self.is_local_disk_stalled(now_ms) {
            let secs = self.timing.stall_timeout_ms / 1000;
            self.fail(
                format!(
                    "disk stalled: applying a change to this brick has taken at least {secs} s"
                ),
                &mut out,
            );
        }
        self.abort_stalled_heals(now_ms, &mut out);
        if self.is_primary() && now_ms >= self.next_heartbeat_ms {
            self.next_heartbeat_ms = now_ms + self.timing.heartbeat_ms;
            for to in self.links.keys() {
                out.push(Command::Heartbeat {
                    to: *to,
                    sent: now_ms,
                });
            }
        }
        if self.is_registry_read_due(now_ms) {
            self.read_registry(now_ms, &mut out);
        }
        if now_ms >= self.next_query_ms {
            self.next_query_ms = now_ms + QUERY_MS;
            self.query_others(&mut out);
        }
        self.reconcile(now_ms, &mut out);
        out
    }

    /// Detects a pause of this process (suspended machine, SIGSTOP) and adjusts the timers, so that
    /// messages queued during the pause are read before any replica times out.
    fn compensate_for_pause(&mut self, now_ms: u64) {
        if now_ms >= self.ticked_ms + PAUSE_MS {
            let paused_ms = now_ms - self.ticked_ms;
            // An overloaded host pauses again and again, and would never finish a restarted timeout.
            let is_short = paused_ms < self.timing.ping_timeout_ms
                && !mortar_sys::is_planted("restart-timeouts-after-any-pause");
            match is_short && !self.is_two_voter_pair() {
                true => self.postpone_liveness_timeouts(paused_ms, now_ms),
                false => self.restart_liveness_timeouts(now_ms),
            }
            self.extend_deadlines(paused_ms);
        }
        self.ticked_ms = now_ms;
    }

    /// Extends the deadlines of all operations in flight by `paused_ms`, so that a pause of this
    /// process is not mistaken for a hung local or remote disk.
    fn extend_deadlines(&mut self, paused_ms: u64) {
        for pending in self.pending.values_mut() {
            pending.ordered_ms += paused_ms;
            if let Some(since_ms) = &mut pending.apply_ms {
                *since_ms += paused_ms;
            }
        }
        for link in self.links.values_mut() {
            if let Some(behind) = &mut link.unacked_tail {
                behind.since_ms += paused_ms;
            }
        }
        for replica in self.syncing.values_mut() {
            replica
                .unacked
                .values_mut()
                .for_each(|since_ms| *since_ms += paused_ms);
        }
        if let Some(join) = &mut self.join {
            join.since_ms += paused_ms;
        }
    }

    /// Restarts the liveness timeouts of all other replicas, and marks their reported states as
    /// stale.
    pub(super) fn restart_liveness_timeouts(&mut self, now_ms: u64) {
        self.postpone_liveness_timeouts(now_ms, now_ms);
    }

    /// Extends the liveness timeouts of all other replicas by `delay_ms`, but by no more than
    /// restarting them at `now_ms` would. Also marks the states that those replicas reported as
    /// stale.
    fn postpone_liveness_timeouts(&mut self, delay_ms: u64, now_ms: u64) {
        let postpone = |since_ms: &mut u64| *since_ms = (*since_ms + delay_ms).min(now_ms);
        postpone(&mut self.last_heartbeat_ms);
        for link in self.links.values_mut() {
            postpone(&mut link.heard_ms);
            postpone(&mut link.down_ms);
        }
        for reported in self.states.values_mut() {
            reported.at_ms = 0;
        }
    }

    /// Re-evaluates the replica set's membership after an event, and appends the resulting commands
    /// to `out`. Depending on its role, this replica may evict or add a replica, take over as
    /// primary, or continue without quorum. Takes no action while an epoch is being stored.
    pub(super) fn reconcile(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        // Any event can be the first after a pause; none may act on timeouts caused by it.
        self.compensate_for_pause(now_ms);
        if self.storing.is_some() {
            return;
        }
        if self.must_follow_lead_standalone() {
            self.newer = None;
            self.go_standalone(out);
            return;
        }
        if self.may_go_standalone(now_ms) {
            self.go_standalone(out);
            return;
        }
        if let Some(choice) = self.survivor_choice {
            self.reconcile_survivor_choice(choice, now_ms, out);
        }
        self.retry_proposal(now_ms, out);
        if self.newer.is_some() {
            self.await_newer(now_ms, out);
            return;
        }
        match self.role {
            Role::Primary | Role::Recovering => self.reconcile_primary(now_ms, out),
            Role::Backup => self.reconcile_backup(now_ms, out),
            Role::Starting | Role::Waiting(_) | Role::Out => self.reconcile_startup(now_ms, out),
            Role::Stopped(_) => self.reconcile_stopped(now_ms, out),
            Role::Syncing | Role::SplitBrain => {}
        }
    }

    fn reconcile_primary(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        if self.proposal.is_none() {
            self.register_current_epoch(now_ms, out);
        }
        self.advance_handover(now_ms, out);
        self.begin_join(now_ms);
        self.advance_join(now_ms, out);
        if self.proposal.is_none() {
            let lost = self.lost_replicas(now_ms);
            if lost.is_empty() {
                let waiting = self.links.iter().any(|(brick, link)| {
                    ancestry::member_incarnation(&self.epoch, *brick) != Some(link.incarnation)
                });
                if waiting {
                    let mut in_sync = self.epoch.in_sync.clone();
                    in_sync.retain(|replica| !self.links.contains_key(&BrickId(replica.brick)));
                    in_sync.extend(self.links.iter().map(|(brick, link)| Copy {
                        brick: brick.0,
                        incarnation: link.incarnation.0,
                    }));
                    self.propose_members(in_sync, self.me, now_ms, out);
                }
            } else {
                self.evict(&lost, now_ms, out);
            }
        } else {
            self.resume_without_quorum();
        }
        self.open_streams(now_ms, out);
    }

    /// Unblocks writes if the registry has no quorum to commit the rejoin of a healed replica.
    ///
    /// Writes normally pause until the rejoin is committed. Resuming earlier is safe, because every
    /// write already needs the healed replica's ack.
    fn resume_without_quorum(&mut self) {
        let no_quorum = self
            .proposal
            .as_ref()
            .is_some_and(|proposal| proposal.no_quorum);
        if no_quorum
            && self
                .join
                .is_some_and(|join| join.stage == JoinStage::Proposed)
        {
            self.join = None;
        }
    }

    fn evict(&mut self, lost: &[BrickId], now_ms: u64, out: &mut Vec<Command>) {
        // A joining replica that is in no epoch and no proposal can simply be dropped.
        for brick in lost {
            self.abort_join(*brick, out);
        }
        let mut in_sync = self.epoch.in_sync.clone();
        in_sync.retain(|replica| !lost.contains(&BrickId(replica.brick)));
        if in_sync.len() < self.epoch.in_sync.len() {
            self.propose_members(in_sync, self.me, now_ms, out);
        } else {
            self.advance_pending(now_ms, out);
        }
    }

    /// Cancels the attempt to add the healed replica `brick` back to the in-sync set. Stops its
    /// heal, closes its stream, and puts its unacknowledged changes back in its heal log. Does
    /// nothing if it has already joined, or has not reached the stage at which changes wait for its
    /// acks.
    pub(super) fn abort_join(&mut self, brick: BrickId, out: &mut Vec<Command>) {
        if ancestry::member_incarnation(&self.epoch, brick).is_none()
            && let Some(link) = self.links.remove(&brick)
        {
            let unacked = self.stop_waiting_for(brick);
            if self.join.is_some_and(|join| join.brick == brick) {
                self.join = None;
            }
            out.push(Command::MarkDirty {
                brick,
                incarnation: link.incarnation,
                epoch: self.epoch_ref(),
                unacked,
            });
            out.push(Command::StopHeal(brick));
            out.push(Command::CloseStream(brick));
        }
    }

    fn lost_replicas(&self, now_ms: u64) -> Vec<BrickId> {
        // With two voters, a proposal made while this host is the isolated one could be committed
        // when the partition ends, after the other replica has continued standalone.
        let may_evict_on_timeout =
            self.votes() != VotingMode::Two || self.may_evict_on_timeout(now_ms);
        let lost = self.links.iter().filter(|(brick, link)| {
            let incarnation = link.incarnation;
            let unclear = self.is_only_silent(**brick, link, now_ms)
                || self.may_have_gone_standalone(**brick, incarnation, link.replied_ms);
            match unclear {
                true => may_evict_on_timeout && self.is_silent(link, now_ms),
                false => self.is_lost(**brick, link, now_ms),
            }
        });
        lost.map(|(brick, _)| *brick).collect()
    }

    fn reconcile_backup(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        if self.proposal.is_some() || !self.primary_is_lost(now_ms) {
            return;
        }
        let primary = BrickId(self.epoch.primary);
        let mut in_sync = self.epoch.in_sync.clone();
        in_sync.retain(|replica| {
            let (brick, incarnation) = ancestry::member_ids(replica);
            brick != primary && !self.is_dead(brick, incarnation)
        });
        self.propose_members(in_sync, self.me, now_ms, out);
    }

    /// Returns whether this backup should start a failover through the registry now, because the
    /// primary is dead or has timed out. Backups wait for staggered delays to avoid competing.
    ///
    /// With exactly two in-sync replicas and two registry voters, a silent primary may still be
    /// serving without quorum. The failover then requires proof that the primary has died, and either a
    /// recent last heartbeat or a recent report that it has restarted in this epoch.
    pub(super) fn primary_is_lost(&self, now_ms: u64) -> bool {
        let primary = BrickId(self.epoch.primary);
        let Some(incarnation) = ancestry::member_incarnation(&self.epoch, primary) else {
            return true;
        };
        let turn = self
            .epoch
            .in_sync
            .iter()
            .filter(|replica| replica.brick != primary.0)
            .position(|replica| replica.brick == self.me.0)
            .unwrap_or(0) as u64;
        let recent = now_ms < self.last_heartbeat_ms + self.timing.ping_timeout_ms;
        if let Some(death) = self.death_of(primary, incarnation) {
            let clear = !self.may_have_gone_standalone(primary, incarnation, self.primary_heard_ms);
            let is_back = self.restarted_without_diverging(primary, incarnation)
                && self.recent_state(primary, now_ms).is_some();
            let proven = recent && clear || is_back || !self.is_two_voter_pair();
            return proven && now_ms >= death.at_ms.max(self.entered_ms) + turn * TURN_MS;
        }
        // The extra delay lets the primary, which clients may still reach, propose first. With two
        // voters a silent primary is never replaced through the registry: a quorum implies that its
        // host is back, and it may have gone standalone meanwhile.
        let silent_ms = self.primary_timeout_ms() + (turn + 1) * TURN_MS;
        now_ms >= self.last_heartbeat_ms + silent_ms && !self.is_two_voter_pair()
    }

    /// Returns whether the registry has exactly two voters and the epoch has exactly two in-sync
    /// replicas. Only then may a backup take over without quorum.
    pub(super) fn is_two_voter_pair(&self) -> bool {
        self.votes() == VotingMode::Two && self.epoch.in_sync.len() == 2
    }

    /// Returns whether a client sent a request recently. A primary that is cut off from its backup
    /// continues without quorum only if it has such a client.
    pub(super) fn has_active_client(&self, now_ms: u64) -> bool {
        self.client_request_ms
            .is_some_and(|here| now_ms < here + self.timing.client_activity_ms)
    }

    fn reconcile_stopped(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        if !self.needs_successor || self.proposal.is_some() {
            return;
        }
        let mut in_sync = self.epoch.in_sync.clone();
        in_sync.retain(|replica| {
            let (brick, incarnation) = ancestry::member_ids(replica);
            brick != self.me && !self.is_dead(brick, incarnation)
        });
        match in_sync.first() {
            Some(next) => {
                let primary = BrickId(next.brick);
                self.propose_members(in_sync, primary, now_ms, out);
            }
            None => self.needs_successor = false,
        }
    }

    /// Proposes this replica's current epoch to the registry if the registry still holds an older
    /// one, as after running without quorum.
    ///
    /// After a split-brain, does nothing until it can be decided which host's data the volume
    /// keeps. If this replica is on the losing side, fences it instead of proposing.
    fn register_current_epoch(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        let Some(expect) = self.stale_registry_epoch() else {
            return;
        };
        if !self.may_resolve_split_brain(now_ms) {
            return;
        }
        if self.loses_split_brain() {
            return self.fence_on_split_brain(out);
        }
        let ancestors = self.unregistered_after(expect);
        let next = self.epoch.clone();
        self.propose(
            Proposal {
                expect,
                next,
                unregistered_ancestors: ancestors,
                sent_ms: now_ms,
                no_quorum: false,
                chosen_by: None,
            },
            out,
        );
    }

    /// Returns the registry's epoch if the registry lags behind: it has not recorded the current
    /// epoch and still holds an ancestor of it.
    pub(super) fn stale_registry_epoch(&self) -> Option<EpochRef> {
        let theirs = self.view.as_ref().map(|view| epoch_ref(&view.epoch))?;
        let older = theirs != self.epoch_ref() && self.descends_from(theirs);
        (self.unregistered && older).then_some(theirs)
    }

    /// Returns whether `epoch` is this replica's current epoch or one of its predecessors. Epoch 0
    /// precedes every epoch; a registry restored from a backup may still hold it.
    pub(super) fn descends_from(&self, epoch: EpochRef) -> bool {
        epoch.number == 0 || self.knows_epoch(epoch)
    }

    fn unregistered_after(&self, expect: EpochRef) -> Vec<Epoch> {
        let ancestors = self.unregistered_ancestors.iter();
        let ancestors =
            ancestors.filter(|epoch| epoch.number >= expect.number && epoch_ref(epoch) != expect);
        self.ancestors_after(expect)
            .chain(ancestors.cloned())
            .collect()
    }

    /// Returns the past epochs of this replica that are newer than `expect`, the epoch that the
    /// registry holds. A registry restored from a backup must learn these epochs again. Otherwise a
    /// replica that is still in one of them would wrongly detect a split-brain.
    ///
    /// Skips the epochs that `unregistered_ancestors` already lists. Each result carries only the
    /// epoch's number and id.
    pub(super) fn ancestors_after(&self, expect: EpochRef) -> impl Iterator<Item = Epoch> + '_ {
        let is_unregistered = |past: &EpochRef| {
            self.unregistered_ancestors
                .iter()
                .any(|it| epoch_ref(it) == *past)
        };
        let lacking = move |past: &&EpochRef| past.number > expect.number && !is_unregistered(past);
        self.ancestry.iter().filter(lacking).map(|past| Epoch {
            number: past.number,
            id: past.id,
            ..Epoch::default()
        })
    }

    /// Proposes the next epoch to the registry, with members `in_sync` and the given `primary`.
    pub(super) fn propose_members(
        &mut self,
        in_sync: Vec<Copy>,
        primary: BrickId,
        now_ms: u64,
        out: &mut Vec<Command>,
    ) {
        let next = self.next_epoch(self.epoch.number, in_sync, primary);
        self.propose_epoch(next, now_ms, out);
    }

    /// Proposes `next` to the registry as the successor of the current epoch. If the registry lags
    /// behind, the proposal also carries the epochs that the registry has missed.
    pub(super) fn propose_epoch(&mut self, next: Epoch, now_ms: u64, out: &mut Vec<Command>) {
        let (expect, mut ancestors) = match self.stale_registry_epoch() {
            Some(expect) => {
                let mut ancestors = self.unregistered_after(expect);
                ancestors.push(self.epoch.clone());
                (expect, ancestors)
            }
            None => (self.epoch_ref(), Vec::new()),
        };
        ancestors.extend(self.mark_of_restore(&next));
        let proposal = Proposal {
            expect,
            next,
            unregistered_ancestors: ancestors,
            sent_ms: now_ms,
            no_quorum: false,
            chosen_by: None,
        };
        self.propose(proposal, out);
    }

    pub(super) fn next_epoch(&mut self, after: u64, in_sync: Vec<Copy>, primary: BrickId) -> Epoch {
        Epoch {
            number: after + 1,
            id: self.random_id(),
            in_sync,
            primary: primary.0,
        }
    }

    pub(super) fn propose(&mut self, proposal: Proposal, out: &mut Vec<Command>) {
        out.push(Command::Propose {
            expect: proposal.expect,
            next: proposal.next.clone(),
            unregistered_ancestors: proposal.unregistered_ancestors.clone(),
        });
        self.proposal = Some(proposal);
    }

    fn retry_proposal(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        let retry_ms = self.timing.propose_retry_ms;
        // Do not retry a proposal whose expected epoch has already been replaced.
        if let Some(proposal) = &mut self.proposal
            && self.newer.is_none()
            && now_ms >= proposal.sent_ms + retry_ms
        {
            proposal.sent_ms = now_ms;
            out.push(Command::Propose {
                expect: proposal.expect,
                next: proposal.next.clone(),
                unregistered_ancestors: proposal.unregistered_ancestors.clone(),
            });
        }
    }

    fn abort_stalled_heals(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        let stall_ms = self.timing.stall_timeout_ms;
        let stalled: Vec<BrickId> = self
            .syncing
            .iter()
            .filter(|(_, replica)| {
                replica
                    .unacked
                    .values()
                    .next()
                    .is_some_and(|since| now_ms >= since + stall_ms)
            })
            .map(|(brick, _)| *brick)
            .collect();
        for brick in stalled {
            self.abort_heal(brick, now_ms, out);
        }
    }

    fn is_registry_read_due(&self, now_ms: u64) -> bool {
        // A syncing replica may have joined the epoch just before its primary died.
        let seldom =
            self.role == Role::Syncing && now_ms >= self.next_read_ms + self.timing.ping_timeout_ms;
        let often = !self.registry_read_done
            || self.newer.is_some()
            || self.unregistered
            || matches!(
                self.role,
                Role::Starting | Role::Waiting(_) | Role::Out | Role::SplitBrain
            );
        seldom || often && now_ms >= self.next_read_ms
    }

    pub(super) fn read_registry(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        self.next_read_ms = now_ms + self.timing.propose_retry_ms;
        if !out.contains(&Command::ReadRegistry) {
            out.push(Command::ReadRegistry);
        }
    }

    fn is_primary_dead(&self) -> bool {
        let primary = BrickId(self.epoch.primary);
        let incarnation = ancestry::member_incarnation(&self.epoch, primary);
        incarnation.is_some_and(|incarnation| self.is_dead(primary, incarnation))
    }

    /// Handles a state query from replica `from`. If `from` has not reported its own state
    /// recently, it has just started or become reachable, so the other replicas are queried at once
    /// (subject to a rate limit). Returns the commands to execute.
    pub fn on_query(&mut self, from: BrickId, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        let is_recent = |it: &super::ReportedState| now_ms < it.at_ms + QUERY_MS;
        let is_due = now_ms + QUERY_MS >= self.next_query_ms + QUERY_MIN_MS;
        if is_due && !self.states.get(&from).is_some_and(is_recent) {
            self.next_query_ms = now_ms + QUERY_MS;
            self.query_others(&mut out);
        }
        out
    }

    fn query_others(&self, out: &mut Vec<Command>) {
        let should_query = match self.role {
            Role::Syncing | Role::Stopped(_) => return,
            Role::Backup => self.newer.is_some() || self.is_primary_dead(),
            _ => true,
        };
        let bricks = self.view.as_ref().map_or(&[][..], |view| &view.bricks);
        for brick in bricks
            .iter()
            .filter(|brick| should_query && **brick != self.me)
        {
            let served = self.links.get(brick).is_some_and(|link| link.up)
                || self.syncing.get(brick).is_some_and(|replica| replica.up);
            if !served {
                out.push(Command::Query(*brick));
            }
        }
    }
}
