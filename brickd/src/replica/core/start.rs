//! Replica startup: when a restarted replica may take over, and which replica it must wait for.
//!
//! Two replicas that both went standalone detect the split-brain when they reconnect: their epochs
//! have the same number but different ids. One of them, the *survivor*, continues. It is the one
//! backed by the registry, usually the old primary. The other is fenced ([`Role::Split`]) and
//! accepts no writes. Until then both serve clients as primary, and a client stays with the one
//! that serves it.
//!
//! A replica whose disk was rolled back does not take over. Each replica stores in `.mortar/volume`
//! how far the *others* have synced, so a partner detects the rollback even after both have
//! restarted. The registry stores the same for a replica whose partners are all evicted. A rollback
//! by less than one sync is not detected, so the replica with the newest change takes over.

use std::collections::{BTreeMap, BTreeSet};

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::{CopySynced, EpochRef};
use mortar_proto::registry::{Copy, Epoch};

use super::history::{self, Relation, reference};
use super::{
    Awaited, Command, Core, Death, Gone, Pairing, PartnerState, Proposal, Role, Seen, Siblings,
    Timing, Trust, TrustedBy, Votes,
};
use crate::brick::store::StoredState;

/// Stagger between the takeover attempts of restarted epoch members.
const TAKEOVER_TURN_MS: u64 = 500;
/// Time after startup before a blocked replica reports what it is waiting for.
const SAY_WAITING_MS: u64 = 1_000;
/// How long a replica chosen by the administrator waits for the others to report their epochs.
const STATES_WITHIN_MS: u64 = 2_000;

impl Core {
    /// Creates the state machine for a starting brick from the state stored in its
    /// `.mortar/volume`, and returns it with its initial commands. `seed` generates epoch ids and
    /// must be random and new at each start.
    pub fn start(
        me: BrickId,
        incarnation: Incarnation,
        stored: &StoredState,
        timing: Timing,
        seed: u64,
        now_ms: u64,
    ) -> (Core, Vec<Command>) {
        let epoch = stored.epoch.clone().unwrap_or_default();
        let alone = stored.alone == Some(reference(&epoch));
        let core = Core {
            me,
            incarnation,
            timing,
            random: seed,
            role: Role::Starting,
            history: history::extended(&stored.history, []),
            alone,
            unseen: alone,
            lone: Vec::new(),
            newer: None,
            storing: None,
            proposal: None,
            view: None,
            siblings: Siblings::None,
            synced_at_start: Some(stored.synced),
            applied_at_start: stored.applied,
            copied_at_start: stored.copied,
            // Without another replica, the remaining files are the best state there is.
            rolled_back: stored.emptied && epoch.in_sync.len() > 1,
            epoch,
            fresh: false,
            started_ms: now_ms,
            ticked_ms: now_ms,
            entered_ms: now_ms,
            quorum_ms: None,
            next_read_ms: now_ms + timing.propose_retry_ms,
            next_query_ms: now_ms,
            next_beacon_ms: now_ms,
            next_open_ms: now_ms,
            dead: BTreeMap::new(),
            ended: BTreeMap::new(),
            states: BTreeMap::new(),
            eligible_ms: None,
            last_number: stored.last_number,
            complete: 0,
            pending: BTreeMap::new(),
            links: BTreeMap::new(),
            syncing: BTreeMap::new(),
            switch: None,
            hand_over: false,
            trust: None,
            last_beacon_ms: now_ms,
            longest_lease_ms: timing.lease_ms,
            primary_heard_ms: now_ms,
            client_heard_ms: None,
            client_here_ms: None,
            incoming: None,
            received: BTreeSet::new(),
            heard_order_of: None,
        };
        (core, vec![Command::ReadRegistry])
    }

    /// Handles another replica's reply to a state query, detecting restarts, rollbacks, newer
    /// epochs and split-brain. Pass only the reply to the most recent query.
    pub fn copy_state(&mut self, state: PartnerState, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        let brick = BrickId(state.brick);
        let life = Incarnation(state.incarnation);
        let theirs = state.epoch.unwrap_or_default();
        // A reply from a different incarnation proves that the one in the epoch has ended.
        let lives = [
            history::listed(&self.epoch, brick),
            self.links.get(&brick).map(|link| link.incarnation),
        ];
        for old in lives.into_iter().flatten().filter(|old| *old != life) {
            let how = Gone::Goodbye { process: false };
            self.remember_dead(brick, old, Death { how, at_ms: now_ms });
        }
        self.compare_with_my_past(&state);
        let seen = Seen {
            state: state.clone(),
            at_ms: now_ms,
        };
        self.states.insert(brick, seen);
        match self.relation_to(&state) {
            Relation::Newer => self.heard_of(theirs, now_ms, &mut out),
            // Split-brain. The replica backed by the registry survives, or else the former primary.
            // The other is fenced and keeps its data.
            Relation::Diverged if self.unseen || self.alone => {
                let known = self.storing.is_some() || self.role == Role::Split;
                if !known && self.may_meet_the_other_side(now_ms) && !self.is_base(&state) {
                    self.split(&mut out);
                }
            }
            Relation::Diverged => self.go_on_beside(theirs, now_ms, &mut out),
            Relation::Same | Relation::Older => {}
        }
        self.settle(now_ms, &mut out);
        out
    }

    /// Flags this replica as rolled back if the other replica's `state` records a higher synced
    /// change number for it than its disk had at startup. Syncs of the current incarnation do not
    /// count.
    fn compare_with_my_past(&mut self, state: &PartnerState) {
        let mine = |synced: &&CopySynced| synced.brick == self.me.0;
        let known = state.recorded.iter().find(mine);
        if let (Some(known), Some(mine)) = (known, self.synced_at_start) {
            self.rolled_back |= known.number > mine;
        }
    }

    /// Handles the administrator's choice of this replica as the survivor (`volume start V force
    /// BRICK`). On a primary, this discards the standalone changes of other replicas.
    pub fn operator_trusts_me(&mut self, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        if !matches!(self.role, Role::Stopped(_)) {
            self.trust = Some(Trust {
                by: TrustedBy::Operator,
                since_ms: now_ms,
            });
            self.next_query_ms = now_ms;
        }
        self.settle(now_ms, &mut out);
        out
    }

    /// Records that the standalone changes of `brick`, up to `epoch`, are merged into this replica,
    /// which then resolves the split-brain as the survivor.
    ///
    /// Returns `false` if `brick` has since moved to another epoch or this replica is no longer
    /// primary.
    pub fn merged(&mut self, brick: BrickId, epoch: EpochRef) -> bool {
        let at_this_epoch = |seen: &&Seen| seen.state.epoch == Some(epoch);
        let known = self.states.get(&brick).filter(at_this_epoch);
        let Some(known) = known.filter(|_| self.role == Role::Primary) else {
            return false;
        };
        self.trust = Some(Trust {
            by: TrustedBy::Merge,
            since_ms: known.at_ms,
        });
        true
    }

    /// Returns whether to keep waiting, up to `STATES_WITHIN_MS`, for a replica that has not
    /// reported its epoch since `since_ms`.
    ///
    /// The registry may not know that epoch, and the replica stays fenced unless the new epoch
    /// lists it as an ancestor.
    fn awaits_other_ways(&self, since_ms: u64, now_ms: u64) -> bool {
        let has_said = |brick: &BrickId| {
            let said = |seen: &Seen| seen.at_ms >= since_ms;
            *brick == self.me
                || self.links.contains_key(brick)
                || self.states.get(brick).is_some_and(said)
        };
        let mut bricks = self.view.iter().flat_map(|view| &view.bricks);
        now_ms < since_ms + STATES_WITHIN_MS && !bricks.all(has_said)
    }

    /// Proposes an epoch with this replica, the chosen survivor, as primary and all known diverged
    /// epochs as ancestors. Waits until no other proposal is in flight.
    pub(super) fn settle_trust(&mut self, trust: Trust, now_ms: u64, out: &mut Vec<Command>) {
        let me = Copy {
            brick: self.me.0,
            incarnation: self.incarnation.0,
        };
        let awaits = self.awaits_other_ways(trust.since_ms, now_ms);
        if let Some(proposal) = &mut self.proposal {
            let goes_on_with_me = proposal.next.in_sync == [me];
            if goes_on_with_me {
                proposal.trusted_by = Some(trust.by);
            }
            // A proposal created before the other replica reported its epoch does not resolve that
            // epoch.
            let other_ways = self.states.values().filter_map(|seen| seen.state.epoch);
            let names = |way: EpochRef| {
                way.number == 0
                    || way == reference(&self.epoch)
                    || self.history.contains(&way)
                    || proposal.lone.iter().any(|lone| reference(lone) == way)
            };
            if goes_on_with_me && !awaits && other_ways.into_iter().all(names) {
                self.trust = None;
            }
            return;
        }
        if self.view.is_none() || awaits {
            return;
        }
        self.trust = None;
        let in_sync = if self.is_primary() {
            self.epoch.in_sync.clone()
        } else {
            vec![me]
        };
        let registry = self
            .view
            .as_ref()
            .map(|view| view.epoch.clone())
            .unwrap_or_default();
        let expect = reference(&registry);
        let mut lone = self.lone.clone();
        lone.push(self.epoch.clone());
        lone.retain(|epoch| {
            let named = reference(epoch);
            let known = self.history.contains(&named) && named.number < registry.number;
            epoch.number > 0 && named != expect && !known
        });
        // List every other replica's epoch as an ancestor, so that it sees the split-brain as
        // resolved. Do so even if the registry knows the epoch: its members may have been bypassed.
        let others = self.states.values().filter_map(|seen| seen.state.epoch);
        let others = others.chain(self.newer).filter(|epoch| epoch.number > 0);
        lone.extend(others.map(|epoch| Epoch {
            number: epoch.number,
            id: epoch.id,
            ..Epoch::default()
        }));
        lone.extend(self.ancestors_after(expect));
        lone.sort_by_key(|epoch| (epoch.number, epoch.id));
        lone.dedup_by_key(|epoch| reference(epoch));
        let newest = lone.iter().map(|epoch| epoch.number).max().unwrap_or(0);
        let next = self.next_epoch(newest.max(registry.number), in_sync, self.me);
        self.newer = None;
        let proposal = Proposal {
            expect,
            next,
            lone,
            sent_ms: now_ms,
            no_quorum: false,
            trusted_by: Some(trust.by),
        };
        self.propose(proposal, out);
    }

    /// Decides the next step of a replica that is neither in sync nor being healed: wait, go
    /// standalone or propose a takeover.
    pub(super) fn settle_start(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        if self.proposal.is_some() {
            return;
        }
        if self.fresh && self.epoch.number == 0 {
            return self.settle_first_start(now_ms, out);
        }
        let Some(view) = &self.view else {
            return self.say_waiting(now_ms, Awaited::Registry, out);
        };
        if view.votes == Votes::Quorum && !self.fresh {
            return self.say_waiting(now_ms, Awaited::Quorum, out);
        }
        if history::listed(&self.epoch, self.me).is_none() && self.fresh {
            return self.settle_out(now_ms, out);
        }
        let unknown = self.copies_not_known_dead();
        if let Some(brick) = unknown.first() {
            self.eligible_ms = None;
            if self.serves_alone_again(now_ms) {
                return self.go_alone(out);
            }
            if unknown
                .iter()
                .any(|brick| self.is_known_alive(*brick, now_ms))
            {
                return self.become_role(Role::Out, out);
            }
            return self.say_waiting(now_ms, Awaited::PerhapsNewer(*brick), out);
        }
        if self.rolled_back {
            return self.say_waiting(now_ms, Awaited::LostState, out);
        }
        if !self.fresh {
            if self.serves_alone_again(now_ms) {
                return self.go_alone(out);
            }
            return self.say_waiting(now_ms, Awaited::OtherVoter, out);
        }
        if let Some(brick) = self.better_candidate(now_ms) {
            return self.say_waiting(now_ms, Awaited::Newer(brick), out);
        }
        self.take_over(now_ms, out);
    }

    /// Returns whether this replica's disk is known to have lost changes that it had synced.
    pub fn is_rolled_back(&self) -> bool {
        self.rolled_back
    }

    /// Returns the number of the newest change on disk at startup, which ranks this replica for a
    /// takeover, or 0 if it is not a candidate. Reported as `CopyState.applied_at_start`.
    pub fn candidacy(&self) -> u64 {
        match self.role {
            Role::Starting | Role::Waiting(_) | Role::Out if !self.rolled_back => {
                self.applied_at_start
            }
            _ => 0,
        }
    }

    /// Returns whether the brick was a file-level copy, not yet compared with another replica, when
    /// it started. Reported as `CopyState.copied`.
    pub fn was_copied(&self) -> bool {
        self.copied_at_start
    }

    /// Returns another restarted epoch member that is a better takeover candidate than this
    /// replica, if any. An original brick ranks above a file-level copy; after that, newer changes
    /// rank higher.
    fn better_candidate(&self, now_ms: u64) -> Option<BrickId> {
        let rank = (!self.copied_at_start, self.applied_at_start);
        let is_better = |(brick, seen): &(&BrickId, &Seen)| {
            history::listed(&self.epoch, **brick).is_some()
                && seen.state.applied_at_start > 0
                && (!seen.state.copied, seen.state.applied_at_start) > rank
                && now_ms < seen.at_ms + self.timing.ping_timeout_ms
                && !self.is_dead(**brick, Incarnation(seen.state.incarnation))
        };
        self.states.iter().find(is_better).map(|(brick, _)| *brick)
    }

    /// Sets the role of a replica that is not in the newest epoch: `Out` if the primary is alive to
    /// heal it, otherwise waiting for that primary.
    fn settle_out(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        let primary = BrickId(self.epoch.primary);
        if self.is_known_alive(primary, now_ms) {
            return self.become_role(Role::Out, out);
        }
        self.say_waiting(now_ms, Awaited::Newer(primary), out);
    }

    /// Returns the other epoch members that are not proven dead. With two voters, also returns dead
    /// members that are not yet known to have a compatible epoch history.
    fn copies_not_known_dead(&self) -> Vec<BrickId> {
        let others = self
            .epoch
            .in_sync
            .iter()
            .map(history::pair)
            .filter(|(b, _)| *b != self.me);
        others
            .filter(|(brick, life)| {
                let dead = self.is_dead(*brick, *life);
                !dead || self.votes() == Votes::Two && !self.is_compared(*brick, *life)
            })
            .map(|(brick, _)| brick)
            .collect()
    }

    /// Returns whether `brick` has restarted since the given incarnation and reported this
    /// replica's epoch or an ancestor, which proves that it did not go standalone.
    fn is_compared(&self, brick: BrickId, life: Incarnation) -> bool {
        self.states.get(&brick).is_some_and(|seen| {
            let relation = self.relation_to(&seen.state);
            Incarnation(seen.state.incarnation) != life
                && matches!(relation, Relation::Same | Relation::Older)
        })
    }

    /// Returns whether, with two voters, the dead replica `brick` may have gone standalone before
    /// it died.
    ///
    /// That is possible if this replica, paused or partitioned, last heard from it (`heard_ms`) at
    /// least a ping timeout before its death. A report from its next incarnation settles the
    /// question.
    pub(super) fn may_have_gone_alone(
        &self,
        brick: BrickId,
        life: Incarnation,
        heard_ms: u64,
    ) -> bool {
        let alone_ms = heard_ms + self.timing.ping_timeout_ms;
        let late = |death: &Death| death.at_ms >= alone_ms;
        self.decides_alone()
            && self.death_of(brick, life).is_some_and(late)
            && !self.is_compared(brick, life)
    }

    /// Returns whether `brick` reported its state within the ping timeout, in the incarnation that
    /// the epoch lists, and has not died since.
    fn is_known_alive(&self, brick: BrickId, now_ms: u64) -> bool {
        self.states.get(&brick).is_some_and(|seen| {
            let life = Incarnation(seen.state.incarnation);
            history::listed(&self.epoch, brick) == Some(life)
                && !self.is_dead(brick, life)
                && now_ms < seen.at_ms + self.timing.ping_timeout_ms
        })
    }

    /// Returns whether this restarted replica may go standalone while a two-voter registry has no
    /// quorum. It must have been standalone before the restart, or be following a standalone lead
    /// set.
    fn serves_alone_again(&self, now_ms: u64) -> bool {
        let lead_is_alone = self.siblings == Siblings::Follow(Pairing::Alone);
        self.votes() == Votes::Two
            && (self.alone || lead_is_alone)
            && self.view.is_some()
            && !self.fresh
            && history::listed(&self.epoch, self.me).is_some()
            && now_ms >= self.started_ms + self.timing.ping_timeout_ms
    }

    /// Proposes an epoch with only this restarted replica, after all incarnations in the current
    /// epoch have died. Attempts are staggered, with the former primary first.
    fn take_over(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        let listed: Vec<u64> = self.epoch.in_sync.iter().map(|copy| copy.brick).collect();
        let before = |brick: &&u64| **brick != self.epoch.primary;
        let turn = if self.alone || self.epoch.primary == self.me.0 {
            0
        } else {
            listed
                .iter()
                .filter(before)
                .position(|brick| *brick == self.me.0)
                .unwrap_or(0)
                + 1
        } as u64;
        let since_ms = *self.eligible_ms.get_or_insert(now_ms);
        if now_ms < since_ms + turn * TAKEOVER_TURN_MS || !self.may_meet_the_other_side(now_ms) {
            return;
        }
        let me = Copy {
            brick: self.me.0,
            incarnation: self.incarnation.0,
        };
        self.propose_members(vec![me], self.me, now_ms, out);
    }

    /// Proposes epoch 1 of a new replica set with all bricks that have reported. The first brick
    /// proposes as soon as all have; otherwise each brick waits for a staggered timeout.
    fn settle_first_start(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        let Some(view) = &self.view else { return };
        let Some(turn) = view.bricks.iter().position(|brick| *brick == self.me) else {
            return;
        };
        let mut in_sync = Vec::new();
        for brick in &view.bricks {
            if *brick == self.me {
                in_sync.push(Copy {
                    brick: self.me.0,
                    incarnation: self.incarnation.0,
                });
            } else if let Some(seen) = self.states.get(brick)
                && now_ms < seen.at_ms + self.timing.ping_timeout_ms
                && seen.state.epoch.unwrap_or_default().number == 0
            {
                in_sync.push(Copy {
                    brick: brick.0,
                    incarnation: seen.state.incarnation,
                });
            }
        }
        let complete = in_sync.len() == view.bricks.len();
        let patience_ms = self.timing.first_start_ms * (turn as u64 + 1);
        if complete && turn == 0 || now_ms >= self.started_ms + patience_ms {
            self.propose_members(in_sync, self.me, now_ms, out);
        }
    }

    fn say_waiting(&mut self, now_ms: u64, awaited: Awaited, out: &mut Vec<Command>) {
        if now_ms >= self.started_ms + SAY_WAITING_MS {
            self.become_role(Role::Waiting(awaited), out);
        }
    }

    /// Stops treating `theirs` as a newer epoch once it turns out to have diverged from this
    /// replica's registered epoch. Resumes as primary if this replica had stepped down and is the
    /// only member.
    fn go_on_beside(&mut self, theirs: EpochRef, now_ms: u64, out: &mut Vec<Command>) {
        if self.newer != Some(theirs) {
            return;
        }
        self.newer = None;
        let me = Copy {
            brick: self.me.0,
            incarnation: self.incarnation.0,
        };
        if self.role == Role::Out && self.epoch.in_sync == [me] {
            let same = self.epoch.clone();
            self.begin_recovery(&same, now_ms, out);
        }
    }

    /// Sets the `Waiting` role while a newer epoch is known only by number and id. The registry may
    /// not have that epoch, so the role names the replica that is in it, if known.
    pub(super) fn await_newer(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        let Some(newer) = self.newer else { return };
        let silent_ms = self.timing.ping_timeout_ms + self.timing.witness_ms;
        let orphaned = self.role == Role::Backup && now_ms >= self.last_beacon_ms + silent_ms;
        if orphaned || matches!(self.role, Role::Starting | Role::Waiting(_)) {
            let holder = self
                .states
                .iter()
                .find(|(_, seen)| seen.state.epoch == Some(newer));
            let awaited = match holder {
                Some((brick, _)) => Awaited::Newer(*brick),
                None => Awaited::Epoch(newer.number),
            };
            self.say_waiting(now_ms, awaited, out);
        }
    }
}
