//! A copy that starts: what it may do, and for whom it waits.
//!
//! Two copies that both went alone find it out when they meet: their epochs have one number and different ids.
//! One side goes on, the *base*. That is the one that has the registry's word, as a rule the old primary's. The
//! other one closes ([`Role::Split`]) and is not written to. Until it has closed, both answer clients as
//! primary. A client stays with the one that serves it.
//!
//! A copy that was put back to an older state does not take over. Each copy keeps how far the *others* had
//! synced, in `.mortar/volume`. So its partner finds it out, also when both were restarted since.
//! The registry keeps the same for a replica whose partners are all out.
//! A rollback by less than one sync is not detected, so the replica with the newest change takes over.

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

/// Listed bricks that restarted take over one after the other, this far apart.
const TAKEOVER_TURN_MS: u64 = 500;
/// A copy that cannot decide for this long says what it waits for.
const SAY_WAITING_MS: u64 = 1_000;
/// A copy that the operator chose waits this long for the others to say which way they went.
const STATES_WITHIN_MS: u64 = 2_000;

impl Core {
    /// A brick starts, with what its `.mortar/volume` holds. `seed` makes the ids of the epochs it
    /// proposes: random, new at each start.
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
            // Where there is no other copy, what is left is all there is.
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

    /// Another copy said what it is. Pass only the answer to the newest query.
    pub fn copy_state(&mut self, state: PartnerState, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        let brick = BrickId(state.brick);
        let life = Incarnation(state.incarnation);
        let theirs = state.epoch.unwrap_or_default();
        // It answers in another life than the one an epoch in use lists: that one is over.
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
            // Both went alone. A copy that has the registry's word behind it goes on, or else the
            // one that was primary before; the other is closed, with its version.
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

    /// Another copy remembers of this one's former lives how far it had synced. Syncs of this life
    /// say nothing of that.
    fn compare_with_my_past(&mut self, state: &PartnerState) {
        let mine = |synced: &&CopySynced| synced.brick == self.me.0;
        let known = state.recorded.iter().find(mine);
        if let (Some(known), Some(mine)) = (known, self.synced_at_start) {
            self.rolled_back |= known.number > mine;
        }
    }

    /// The operator says that this brick's copy is the one to go on with (`volume start V force
    /// BRICK`). On a primary: that what another copy did alone is given up.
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

    /// What this copy did alone, up to the epoch named, is merged here. `false`: it has gone on
    /// since, or this copy does not serve any more.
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

    /// Whether another copy has not said yet which way it went. The registry may not show it, and a
    /// way that is not named as an ancestor stays closed.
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

    /// Proposes to go on with this copy, as soon as nothing else is on its way.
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
            // One that was made before the other side was heard does not decide about its way.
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
        // Whatever way another copy went is named as an ancestor: so it knows that it is decided. That
        // the registry knows an epoch does not say so: it may have passed its copies over.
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

    /// What a copy does that is not in sync and not being healed.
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

    /// Whether this replica's disk is known to have lost changes that it had synced.
    pub fn is_rolled_back(&self) -> bool {
        self.rolled_back
    }

    /// The value of `CopyState.applied_at_start`.
    pub fn candidacy(&self) -> u64 {
        match self.role {
            Role::Starting | Role::Waiting(_) | Role::Out if !self.rolled_back => {
                self.applied_at_start
            }
            _ => 0,
        }
    }

    /// The value of `CopyState.copied`.
    pub fn was_copied(&self) -> bool {
        self.copied_at_start
    }

    /// A listed replica that has restarted too, can take over, and ranks higher than this one: an
    /// original before a file-level copy, then the one with newer changes.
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

    /// Not a copy of the newest epoch: whoever is primary heals it.
    fn settle_out(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        let primary = BrickId(self.epoch.primary);
        if self.is_known_alive(primary, now_ms) {
            return self.become_role(Role::Out, out);
        }
        self.say_waiting(now_ms, Awaited::Newer(primary), out);
    }

    /// Listed copies, other than this one, that are not proven to be over; with two voters also
    /// those whose own history is not known.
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

    /// Whether the life after this one has said that nobody went another way in it.
    fn is_compared(&self, brick: BrickId, life: Incarnation) -> bool {
        self.states.get(&brick).is_some_and(|seen| {
            let relation = self.relation_to(&seen.state);
            Incarnation(seen.state.incarnation) != life
                && matches!(relation, Relation::Same | Relation::Older)
        })
    }

    /// Two voters: whether a copy that is dead can have gone alone before, as this one, which stood
    /// still or was cut off, had not heard it for so long. Its next life tells, if there is one.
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

    /// It answered lately, in the life that the epoch lists.
    fn is_known_alive(&self, brick: BrickId, now_ms: u64) -> bool {
        self.states.get(&brick).is_some_and(|seen| {
            let life = Incarnation(seen.state.incarnation);
            history::listed(&self.epoch, brick) == Some(life)
                && !self.is_dead(brick, life)
                && now_ms < seen.at_ms + self.timing.ping_timeout_ms
        })
    }

    /// Two voters, no registry: only a copy that had gone alone before it restarted may go on.
    fn serves_alone_again(&self, now_ms: u64) -> bool {
        let lead_is_alone = self.siblings == Siblings::Follow(Pairing::Alone);
        self.votes() == Votes::Two
            && (self.alone || lead_is_alone)
            && self.view.is_some()
            && !self.fresh
            && history::listed(&self.epoch, self.me).is_some()
            && now_ms >= self.started_ms + self.timing.ping_timeout_ms
    }

    /// No listed incarnation lives and this is a listed brick: it takes over, after those that
    /// should rather.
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

    /// The set was never started: the first brick makes epoch 1 with all whose state is known.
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

    /// Another copy went its own way, and this one is the registry's: what was thought to be a
    /// newer epoch is none.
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

    /// A newer epoch is heard of, which the registry may not know: its maker is waited for.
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
