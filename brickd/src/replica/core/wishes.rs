//! Epoch proposals, re-evaluated after each event: evict lost replicas, add healed ones, replace a
//! lost primary, and bring the registry up to date.
//!
//! With two voters, a replica goes standalone at once if its partner is proven dead and was heard
//! from recently. The new epoch and the standalone flag are durable before any reply.
//! Without proof of death, a timeout is not enough:
//! - A primary needs an active client, so an isolated one neither proposes nor goes standalone.
//! - A backup goes standalone only if no client hears from the primary either.
//! - A process that was paused restarts its timeouts.
//!
//! A network partition therefore causes a split-brain only if both sides have clients. The replicas
//! detect it when they reconnect (`core/start.rs`).

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::EpochRef;
use mortar_proto::registry::{Copy, Epoch};

use super::history::{self, extended, reference};
use super::{Command, Core, Proposal, Role, Stage, Storing, Votes};

/// Stagger between the backups' attempts to replace the primary.
const TURN_MS: u64 = 200;
/// Interval between state queries to other replicas.
const QUERY_MS: u64 = 500;
/// A gap between ticks of at least this long means that the process was paused.
const PAUSE_MS: u64 = 1_000;

impl Core {
    /// Runs the timers: heartbeats, timeouts, state queries and retries. Call it about every 50 ms.
    pub fn tick(&mut self, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        self.forgive_silence_after_a_pause(now_ms);
        self.step_down(&mut out);
        if self.is_primary() && self.stalls_itself(now_ms) {
            let secs = self.timing.stall_timeout_ms / 1000;
            self.fail(
                format!("disk stalled: a change has not completed for {secs} s"),
                &mut out,
            );
        }
        self.give_up_stalled_heals(now_ms, &mut out);
        if self.is_primary() && now_ms >= self.next_beacon_ms {
            self.next_beacon_ms = now_ms + self.timing.beacon_ms;
            for to in self.links.keys() {
                out.push(Command::Beacon {
                    to: *to,
                    sent: now_ms,
                });
            }
        }
        if self.wants_to_read(now_ms) {
            self.read_registry(now_ms, &mut out);
        }
        if now_ms >= self.next_query_ms {
            self.next_query_ms = now_ms + QUERY_MS;
            self.query_others(&mut out);
        }
        self.settle(now_ms, &mut out);
        out
    }

    /// Detects a pause of this process (suspended machine, SIGSTOP) and adjusts the timers, so that
    /// messages queued during the pause are read before any replica times out.
    fn forgive_silence_after_a_pause(&mut self, now_ms: u64) {
        if now_ms >= self.ticked_ms + PAUSE_MS {
            self.forgive_silence(now_ms);
            self.wait_longer(now_ms - self.ticked_ms);
        }
        self.ticked_ms = now_ms;
    }

    /// Extends the deadlines of all operations in flight by `paused_ms`, so that a pause of this
    /// process is not mistaken for a hung local or remote disk.
    fn wait_longer(&mut self, paused_ms: u64) {
        for pending in self.pending.values_mut() {
            pending.ordered_ms += paused_ms;
            if let Some(since_ms) = &mut pending.apply_ms {
                *since_ms += paused_ms;
            }
        }
        for link in self.links.values_mut() {
            if let Some(behind) = &mut link.behind {
                behind.since_ms += paused_ms;
            }
        }
        for copy in self.syncing.values_mut() {
            copy.unanswered
                .values_mut()
                .for_each(|since_ms| *since_ms += paused_ms);
        }
        if let Some(switch) = &mut self.switch {
            switch.since_ms += paused_ms;
        }
    }

    /// Restarts the liveness timeouts of all other replicas, and marks their reported states as
    /// stale.
    pub(super) fn forgive_silence(&mut self, now_ms: u64) {
        self.last_beacon_ms = now_ms;
        for link in self.links.values_mut() {
            link.heard_ms = now_ms;
            link.down_ms = now_ms;
        }
        for seen in self.states.values_mut() {
            seen.at_ms = 0;
        }
    }

    /// Emits the commands that the current state calls for, such as a new epoch proposal.
    pub(super) fn settle(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        // Any event can be the first after a pause; none may act on timeouts caused by it.
        self.forgive_silence_after_a_pause(now_ms);
        if self.storing.is_some() {
            return;
        }
        if self.follows_alone() {
            self.newer = None;
            self.go_alone(out);
            return;
        }
        if self.may_go_alone(now_ms) {
            self.go_alone(out);
            return;
        }
        if let Some(trust) = self.trust {
            self.settle_trust(trust, now_ms, out);
        }
        self.repeat_proposal(now_ms, out);
        if self.newer.is_some() {
            self.await_newer(now_ms, out);
            return;
        }
        match self.role {
            Role::Primary | Role::Recovering => self.settle_primary(now_ms, out),
            Role::Backup => self.settle_backup(now_ms, out),
            Role::Starting | Role::Waiting(_) | Role::Out => self.settle_start(now_ms, out),
            Role::Stopped(_) => self.settle_stopped(now_ms, out),
            Role::Syncing | Role::Split => {}
        }
    }

    fn settle_primary(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        if self.proposal.is_none() {
            self.correct_registry(now_ms, out);
        }
        self.begin_switch(now_ms);
        self.drain_switch(now_ms, out);
        if self.proposal.is_none() {
            let lost = self.lost_copies(now_ms);
            if lost.is_empty() {
                let waiting = self.links.iter().any(|(brick, link)| {
                    history::listed(&self.epoch, *brick) != Some(link.incarnation)
                });
                if waiting {
                    let mut in_sync = self.epoch.in_sync.clone();
                    in_sync.retain(|copy| !self.links.contains_key(&BrickId(copy.brick)));
                    in_sync.extend(self.links.iter().map(|(brick, link)| Copy {
                        brick: brick.0,
                        incarnation: link.incarnation.0,
                    }));
                    self.propose_members(in_sync, self.me, now_ms, out);
                }
            } else {
                self.put_out(&lost, now_ms, out);
            }
        } else {
            self.resume_without_quorum();
        }
        self.open_streams(now_ms, out);
    }

    /// Resumes ordering if a join's proposal is stuck without quorum. This is safe because the
    /// joining replica's acks are already required.
    fn resume_without_quorum(&mut self) {
        let no_quorum = self
            .proposal
            .as_ref()
            .is_some_and(|proposal| proposal.no_quorum);
        if no_quorum
            && self
                .switch
                .is_some_and(|switch| switch.stage == Stage::Proposed)
        {
            self.switch = None;
        }
    }

    fn put_out(&mut self, lost: &[BrickId], now_ms: u64, out: &mut Vec<Command>) {
        // A joining replica that is in no epoch and no proposal can simply be dropped.
        for brick in lost {
            self.leave_if_unlisted(*brick, out);
        }
        let mut in_sync = self.epoch.in_sync.clone();
        in_sync.retain(|copy| !lost.contains(&BrickId(copy.brick)));
        if in_sync.len() < self.epoch.in_sync.len() {
            self.propose_members(in_sync, self.me, now_ms, out);
        } else {
            self.flush(now_ms, out);
        }
    }

    /// Aborts the join of `brick` unless it is in the epoch, and marks its unacked changes dirty.
    pub(super) fn leave_if_unlisted(&mut self, brick: BrickId, out: &mut Vec<Command>) {
        if history::listed(&self.epoch, brick).is_none()
            && let Some(link) = self.links.remove(&brick)
        {
            let unanswered = self.stop_waiting_for(brick);
            if self.switch.is_some_and(|switch| switch.brick == brick) {
                self.switch = None;
            }
            out.push(Command::Mark {
                brick,
                incarnation: link.incarnation,
                epoch: self.epoch_ref(),
                unanswered,
            });
            out.push(Command::StopHeal(brick));
            out.push(Command::CloseStream(brick));
        }
    }

    fn lost_copies(&self, now_ms: u64) -> Vec<BrickId> {
        // With two voters, a proposal made while this host is the isolated one could be committed
        // when the partition ends, after the other replica has continued standalone.
        let may_judge_silence = self.votes() != Votes::Two || self.may_judge_silence(now_ms);
        let lost = self.links.iter().filter(|(brick, link)| {
            let life = link.incarnation;
            let unclear = self.is_only_silent(**brick, link, now_ms)
                || self.may_have_gone_alone(**brick, life, link.answered_ms);
            match unclear {
                true => may_judge_silence && self.is_silent(link, now_ms),
                false => self.is_lost(**brick, link, now_ms),
            }
        });
        lost.map(|(brick, _)| *brick).collect()
    }

    fn settle_backup(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        if self.proposal.is_some() || !self.primary_is_lost(now_ms) {
            return;
        }
        let primary = BrickId(self.epoch.primary);
        let mut in_sync = self.epoch.in_sync.clone();
        in_sync.retain(|copy| {
            let (brick, life) = history::pair(copy);
            brick != primary && !self.is_dead(brick, life)
        });
        self.propose_members(in_sync, self.me, now_ms, out);
    }

    /// Returns whether the primary is dead or timed out, and it is this backup's turn to take over.
    pub(super) fn primary_is_lost(&self, now_ms: u64) -> bool {
        let primary = BrickId(self.epoch.primary);
        let Some(life) = history::listed(&self.epoch, primary) else {
            return true;
        };
        let turn = self
            .epoch
            .in_sync
            .iter()
            .filter(|copy| copy.brick != primary.0)
            .position(|copy| copy.brick == self.me.0)
            .unwrap_or(0) as u64;
        let lately = now_ms < self.last_beacon_ms + self.timing.ping_timeout_ms;
        if let Some(death) = self.death_of(primary, life) {
            let clear = !self.may_have_gone_alone(primary, life, self.primary_heard_ms);
            let proven = lately && clear || !self.decides_alone();
            return proven && now_ms >= death.at_ms.max(self.entered_ms) + turn * TURN_MS;
        }
        // The extra delay lets the primary, which clients may still reach, propose first. With two
        // voters a silent primary is never replaced through the registry: a quorum implies that its
        // host is back, and it may have gone standalone meanwhile.
        let silent_ms = self.silence_ms() + (turn + 1) * TURN_MS;
        now_ms >= self.last_beacon_ms + silent_ms && !self.decides_alone()
    }

    /// Returns whether there are two voters and two members, so timeouts lead to standalone mode.
    pub(super) fn decides_alone(&self) -> bool {
        self.votes() == Votes::Two && self.epoch.in_sync.len() == 2
    }

    /// Returns whether the primary has timed out and no client hears from it either (two voters).
    fn primary_is_silent(&self, now_ms: u64) -> bool {
        let silent_ms = self.silence_ms() + self.timing.witness_ms;
        now_ms >= self.last_beacon_ms + silent_ms
            && self.silence_counts(now_ms)
            && !self.clients_hear_the_primary(now_ms)
    }

    /// Returns whether a client sent a request recently. Without one, going standalone benefits
    /// nobody: an isolated primary waits, and is healed once it learns that its partner continued.
    pub(super) fn a_client_is_here(&self, now_ms: u64) -> bool {
        self.client_here_ms
            .is_some_and(|here| now_ms < here + self.timing.witness_ms)
    }

    fn clients_hear_the_primary(&self, now_ms: u64) -> bool {
        self.client_heard_ms
            .is_some_and(|heard| now_ms < heard + self.timing.witness_ms)
    }

    fn settle_stopped(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        if !self.hand_over || self.proposal.is_some() {
            return;
        }
        let mut in_sync = self.epoch.in_sync.clone();
        in_sync.retain(|copy| {
            let (brick, life) = history::pair(copy);
            brick != self.me && !self.is_dead(brick, life)
        });
        match in_sync.first() {
            Some(next) => {
                let primary = BrickId(next.brick);
                self.propose_members(in_sync, primary, now_ms, out);
            }
            None => self.hand_over = false,
        }
    }

    /// Proposes the current epoch if the registry holds an ancestor, unless a split-brain was lost.
    fn correct_registry(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        let Some(expect) = self.unseen_expect() else {
            return;
        };
        if !self.may_meet_the_other_side(now_ms) {
            return;
        }
        if self.loses_to_the_other_side() {
            return self.split(out);
        }
        let lone = self.lone_after(expect);
        let next = self.epoch.clone();
        self.propose(
            Proposal {
                expect,
                next,
                lone,
                sent_ms: now_ms,
                no_quorum: false,
                trusted_by: None,
            },
            out,
        );
    }

    /// Returns the registry's epoch if it is an ancestor of the unregistered current epoch.
    pub(super) fn unseen_expect(&self) -> Option<EpochRef> {
        let theirs = self.view.as_ref().map(|view| reference(&view.epoch))?;
        let older = theirs != self.epoch_ref() && self.descends_from(theirs);
        (self.unseen && older).then_some(theirs)
    }

    /// Returns whether `epoch` is the current epoch or an ancestor. Epoch 0 always counts: it is in
    /// no history, but a restored registry may still hold it.
    pub(super) fn descends_from(&self, epoch: EpochRef) -> bool {
        epoch.number == 0 || self.knows(epoch)
    }

    fn lone_after(&self, expect: EpochRef) -> Vec<Epoch> {
        let lone = self.lone.iter();
        let lone = lone.filter(|epoch| epoch.number >= expect.number && reference(epoch) != expect);
        self.ancestors_after(expect).chain(lone.cloned()).collect()
    }

    /// Returns the ancestors newer than `expect` that a restored registry lacks. Without them, a
    /// replica that is still in one of these epochs would assume a split-brain.
    pub(super) fn ancestors_after(&self, expect: EpochRef) -> impl Iterator<Item = Epoch> + '_ {
        let is_lone = |past: &EpochRef| self.lone.iter().any(|it| reference(it) == *past);
        let lacking = move |past: &&EpochRef| past.number > expect.number && !is_lone(past);
        self.history.iter().filter(lacking).map(|past| Epoch {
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
        let (expect, lone) = match self.unseen_expect() {
            Some(expect) => {
                let mut lone = self.lone_after(expect);
                lone.push(self.epoch.clone());
                (expect, lone)
            }
            None => (self.epoch_ref(), Vec::new()),
        };
        let next = self.next_epoch(self.epoch.number, in_sync, primary);
        let proposal = Proposal {
            expect,
            next,
            lone,
            sent_ms: now_ms,
            no_quorum: false,
            trusted_by: None,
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
            lone: proposal.lone.clone(),
        });
        self.proposal = Some(proposal);
    }

    fn repeat_proposal(&mut self, now_ms: u64, out: &mut Vec<Command>) {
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
                lone: proposal.lone.clone(),
            });
        }
    }

    /// Returns whether this replica may act in an epoch that a two-voter registry has not
    /// committed: its partner is dead or has timed out, or it is the chosen survivor and there is
    /// no quorum.
    fn may_go_alone(&self, now_ms: u64) -> bool {
        if self.votes() != Votes::Two || self.newer.is_some() || self.unseen {
            return false;
        }
        let no_quorum = self
            .proposal
            .as_ref()
            .is_some_and(|proposal| proposal.no_quorum);
        if self
            .proposal
            .as_ref()
            .is_some_and(|proposal| proposal.trusted_by.is_some())
        {
            return no_quorum;
        }
        // Proof of death counts at once only if the partner cannot have gone standalone first.
        let lately = |heard_ms: u64| now_ms < heard_ms + self.timing.ping_timeout_ms;
        match self.role {
            Role::Primary | Role::Recovering => {
                !self.links.is_empty()
                    && self.links.iter().all(|(brick, link)| {
                        let life = link.incarnation;
                        let clear = !self.may_have_gone_alone(*brick, life, link.answered_ms);
                        clear && self.died_with_its_vote(*brick, life)
                            || !lately(link.heard_ms) && self.may_judge_silence(now_ms)
                            || clear && no_quorum && (link.failed || self.is_dead(*brick, life))
                    })
            }
            Role::Backup if self.epoch.in_sync.len() == 2 => {
                let primary = BrickId(self.epoch.primary);
                let life = history::listed(&self.epoch, primary).unwrap_or(Incarnation(0));
                let clear = !self.may_have_gone_alone(primary, life, self.primary_heard_ms);
                let heard = lately(self.last_beacon_ms);
                clear && heard && self.died_with_its_vote(primary, life)
                    || clear && no_quorum && self.is_dead(primary, life)
                    || self.primary_is_silent(now_ms)
            }
            _ => false,
        }
    }

    /// Creates and stores a standalone epoch (without quorum) with this replica as its only member.
    pub(super) fn go_alone(&mut self, out: &mut Vec<Command>) {
        let me = Copy {
            brick: self.me.0,
            incarnation: self.incarnation.0,
        };
        let proposal = self.proposal.take();
        let mut lone = self.lone.clone();
        if self.unseen && self.epoch.number > 0 {
            lone.push(self.epoch.clone());
        }
        let epoch = match proposal {
            // The proposal may still be committed, so use the very same epoch.
            Some(proposal) if proposal.next.in_sync == [me] => {
                lone.extend(proposal.lone);
                proposal.next
            }
            Some(proposal) => {
                let after = proposal.next.number;
                lone.extend(proposal.lone);
                lone.push(proposal.next);
                self.next_epoch(after, vec![me], self.me)
            }
            None => self.next_epoch(self.epoch.number, vec![me], self.me),
        };
        lone.sort_by_key(|epoch| epoch.number);
        lone.dedup();
        let before = [self.epoch_ref()]
            .into_iter()
            .chain(lone.iter().map(reference));
        let history = extended(&self.history, before);
        self.store(
            Storing {
                epoch,
                history,
                alone: true,
                unseen: true,
                lone,
            },
            out,
        );
    }

    fn give_up_stalled_heals(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        let stall_ms = self.timing.stall_timeout_ms;
        let stalled: Vec<BrickId> = self
            .syncing
            .iter()
            .filter(|(_, copy)| {
                copy.unanswered
                    .values()
                    .next()
                    .is_some_and(|since| now_ms >= since + stall_ms)
            })
            .map(|(brick, _)| *brick)
            .collect();
        for brick in stalled {
            self.give_up_syncing(brick, now_ms, out);
        }
    }

    fn wants_to_read(&self, now_ms: u64) -> bool {
        // A syncing replica may have joined the epoch just before its primary died.
        let seldom =
            self.role == Role::Syncing && now_ms >= self.next_read_ms + self.timing.ping_timeout_ms;
        let often = !self.fresh
            || self.newer.is_some()
            || self.unseen
            || matches!(
                self.role,
                Role::Starting | Role::Waiting(_) | Role::Out | Role::Split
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
        let life = history::listed(&self.epoch, primary);
        life.is_some_and(|life| self.is_dead(primary, life))
    }

    fn query_others(&self, out: &mut Vec<Command>) {
        let asks = match self.role {
            Role::Syncing | Role::Stopped(_) => return,
            Role::Backup => self.newer.is_some() || self.is_primary_dead(),
            _ => true,
        };
        let bricks = self.view.as_ref().map_or(&[][..], |view| &view.bricks);
        for brick in bricks.iter().filter(|brick| asks && **brick != self.me) {
            let served = self.links.get(brick).is_some_and(|link| link.up)
                || self.syncing.get(brick).is_some_and(|copy| copy.up);
            if !served {
                out.push(Command::Query(*brick));
            }
        }
    }
}
