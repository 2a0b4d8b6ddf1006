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

use super::history::{self, Relation, epoch_ref};
use super::{
    Awaited, ChosenBy, Command, Core, Death, DeathCause, Pairing, PartnerState, Proposal,
    ReportedState, Role, Siblings, SurvivorChoice, Timing, VotingMode,
};
use crate::brick::store::StoredState;

/// Stagger between the takeover attempts of restarted epoch members.
const TAKEOVER_TURN_MS: u64 = 500;
/// Time after startup before a blocked replica reports what it is waiting for.
const REPORT_WAITING_MS: u64 = 1_000;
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
        let alone = stored.alone == Some(epoch_ref(&epoch));
        let core = Core {
            me,
            incarnation,
            timing,
            random: seed,
            role: Role::Starting,
            history: history::extended(&stored.history, []),
            standalone: alone,
            unregistered: alone,
            unregistered_ancestors: Vec::new(),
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
            registry_read_done: false,
            started_ms: now_ms,
            ticked_ms: now_ms,
            entered_ms: now_ms,
            quorum_ms: None,
            next_read_ms: now_ms + timing.propose_retry_ms,
            next_query_ms: now_ms,
            next_heartbeat_ms: now_ms,
            next_open_ms: now_ms,
            dead: BTreeMap::new(),
            ended_processes: BTreeMap::new(),
            states: BTreeMap::new(),
            eligible_ms: None,
            last_number: stored.last_number,
            complete: 0,
            pending: BTreeMap::new(),
            links: BTreeMap::new(),
            syncing: BTreeMap::new(),
            join: None,
            hand_over: false,
            survivor_choice: None,
            last_heartbeat_ms: now_ms,
            longest_lease_ms: timing.lease_ms,
            primary_heard_ms: now_ms,
            client_heard_ms: None,
            client_request_ms: None,
            incoming: None,
            received: BTreeSet::new(),
            tail_received_from: None,
        };
        (core, vec![Command::ReadRegistry])
    }

    /// Handles another replica's reply to a state query, detecting restarts, rollbacks, newer
    /// epochs and split-brain. Pass only the reply to the most recent query.
    pub fn on_partner_state(&mut self, state: PartnerState, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        let brick = BrickId(state.brick);
        let partner_incarnation = Incarnation(state.incarnation);
        let theirs = state.epoch.unwrap_or_default();
        // A reply from a different incarnation proves that the one in the epoch has ended.
        let incarnations = [
            history::member_incarnation(&self.epoch, brick),
            self.links.get(&brick).map(|link| link.incarnation),
        ];
        for old in incarnations
            .into_iter()
            .flatten()
            .filter(|old| *old != partner_incarnation)
        {
            let how = DeathCause::Goodbye { process: false };
            self.remember_dead(brick, old, Death { how, at_ms: now_ms });
        }
        self.detect_rollback(&state);
        let reported = ReportedState {
            state: state.clone(),
            at_ms: now_ms,
        };
        self.states.insert(brick, reported);
        match self.relation_to(&state) {
            Relation::Newer => self.note_newer_epoch(theirs, now_ms, &mut out),
            // Split-brain. The replica backed by the registry survives, or else the former primary.
            // The other is fenced and keeps its data.
            Relation::Diverged if self.unregistered || self.standalone => {
                let known = self.storing.is_some() || self.role == Role::Split;
                if !known && self.may_resolve_split_brain(now_ms) && !self.is_survivor(&state) {
                    self.fence_on_split_brain(&mut out);
                }
            }
            Relation::Diverged => self.dismiss_diverged_epoch(theirs, now_ms, &mut out),
            Relation::Same | Relation::Older => {}
        }
        self.reconcile(now_ms, &mut out);
        out
    }

    /// Flags this replica as rolled back if the other replica's `state` records a higher synced
    /// change number for it than its disk had at startup. Syncs of the current incarnation do not
    /// count.
    fn detect_rollback(&mut self, state: &PartnerState) {
        let mine = |synced: &&CopySynced| synced.brick == self.me.0;
        let known = state.recorded.iter().find(mine);
        if let (Some(known), Some(mine)) = (known, self.synced_at_start) {
            self.rolled_back |= known.number > mine;
        }
    }

    /// Handles the administrator's choice of this replica as the survivor (`volume start V force
    /// BRICK`). On a primary, this discards the standalone changes of other replicas.
    pub fn choose_as_survivor(&mut self, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        if !matches!(self.role, Role::Stopped(_)) {
            self.survivor_choice = Some(SurvivorChoice {
                by: ChosenBy::Operator,
                since_ms: now_ms,
            });
            self.next_query_ms = now_ms;
        }
        self.reconcile(now_ms, &mut out);
        out
    }

    /// Records that the standalone changes of `brick`, up to `epoch`, are merged into this replica,
    /// which then resolves the split-brain as the survivor.
    ///
    /// Returns `false` if `brick` has since moved to another epoch or this replica is no longer
    /// primary.
    pub fn on_merged(&mut self, brick: BrickId, epoch: EpochRef) -> bool {
        let at_this_epoch = |reported: &&ReportedState| reported.state.epoch == Some(epoch);
        let known = self.states.get(&brick).filter(at_this_epoch);
        let Some(known) = known.filter(|_| self.role == Role::Primary) else {
            return false;
        };
        self.survivor_choice = Some(SurvivorChoice {
            by: ChosenBy::Merge,
            since_ms: known.at_ms,
        });
        true
    }

    /// Returns whether to keep waiting, up to `STATES_WITHIN_MS`, for a replica that has not
    /// reported its epoch since `since_ms`.
    ///
    /// The registry may not know that epoch, and the replica stays fenced unless the new epoch
    /// lists it as an ancestor.
    fn awaits_partner_epochs(&self, since_ms: u64, now_ms: u64) -> bool {
        let has_reported = |brick: &BrickId| {
            let is_recent = |reported: &ReportedState| reported.at_ms >= since_ms;
            *brick == self.me
                || self.links.contains_key(brick)
                || self.states.get(brick).is_some_and(is_recent)
        };
        let mut bricks = self.view.iter().flat_map(|view| &view.bricks);
        now_ms < since_ms + STATES_WITHIN_MS && !bricks.all(has_reported)
    }

    /// Proposes an epoch with this replica, the chosen survivor, as primary and all known diverged
    /// epochs as ancestors. Waits until no other proposal is in flight.
    pub(super) fn reconcile_survivor_choice(
        &mut self,
        choice: SurvivorChoice,
        now_ms: u64,
        out: &mut Vec<Command>,
    ) {
        let me = Copy {
            brick: self.me.0,
            incarnation: self.incarnation.0,
        };
        let awaits = self.awaits_partner_epochs(choice.since_ms, now_ms);
        if let Some(proposal) = &mut self.proposal {
            let keeps_only_me = proposal.next.in_sync == [me];
            if keeps_only_me {
                proposal.chosen_by = Some(choice.by);
            }
            // A proposal created before the other replica reported its epoch does not resolve that
            // epoch.
            let other_epochs = self
                .states
                .values()
                .filter_map(|reported| reported.state.epoch);
            let is_ancestor = |other: EpochRef| {
                other.number == 0
                    || other == epoch_ref(&self.epoch)
                    || self.history.contains(&other)
                    || proposal
                        .unregistered_ancestors
                        .iter()
                        .any(|ancestors| epoch_ref(ancestors) == other)
            };
            if keeps_only_me && !awaits && other_epochs.into_iter().all(is_ancestor) {
                self.survivor_choice = None;
            }
            return;
        }
        if self.view.is_none() || awaits {
            return;
        }
        self.survivor_choice = None;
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
        let expect = epoch_ref(&registry);
        let mut ancestors = self.unregistered_ancestors.clone();
        ancestors.push(self.epoch.clone());
        ancestors.retain(|epoch| {
            let named = epoch_ref(epoch);
            let known = self.history.contains(&named) && named.number < registry.number;
            epoch.number > 0 && named != expect && !known
        });
        // List every other replica's epoch as an ancestor, so that it sees the split-brain as
        // resolved. Do so even if the registry knows the epoch: its members may have been bypassed.
        let others = self
            .states
            .values()
            .filter_map(|reported| reported.state.epoch);
        let others = others.chain(self.newer).filter(|epoch| epoch.number > 0);
        ancestors.extend(others.map(|epoch| Epoch {
            number: epoch.number,
            id: epoch.id,
            ..Epoch::default()
        }));
        ancestors.extend(self.ancestors_after(expect));
        ancestors.sort_by_key(|epoch| (epoch.number, epoch.id));
        ancestors.dedup_by_key(|epoch| epoch_ref(epoch));
        let newest = ancestors
            .iter()
            .map(|epoch| epoch.number)
            .max()
            .unwrap_or(0);
        let next = self.next_epoch(newest.max(registry.number), in_sync, self.me);
        self.newer = None;
        let proposal = Proposal {
            expect,
            next,
            unregistered_ancestors: ancestors,
            sent_ms: now_ms,
            no_quorum: false,
            chosen_by: Some(choice.by),
        };
        self.propose(proposal, out);
    }

    /// Decides the next step of a replica that is neither in sync nor being healed: wait, go
    /// standalone or propose a takeover.
    pub(super) fn reconcile_startup(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        if self.proposal.is_some() {
            return;
        }
        if self.registry_read_done && self.epoch.number == 0 {
            return self.reconcile_first_start(now_ms, out);
        }
        let Some(view) = &self.view else {
            return self.report_waiting(now_ms, Awaited::Registry, out);
        };
        if view.votes == VotingMode::Quorum && !self.registry_read_done {
            return self.report_waiting(now_ms, Awaited::Quorum, out);
        }
        if history::member_incarnation(&self.epoch, self.me).is_none() && self.registry_read_done {
            return self.reconcile_evicted(now_ms, out);
        }
        let unknown = self.members_not_known_dead();
        if let Some(brick) = unknown.first() {
            self.eligible_ms = None;
            if self.may_resume_standalone(now_ms) {
                return self.go_standalone(out);
            }
            if unknown
                .iter()
                .any(|brick| self.is_known_alive(*brick, now_ms))
            {
                return self.become_role(Role::Out, out);
            }
            return self.report_waiting(now_ms, Awaited::PerhapsNewer(*brick), out);
        }
        if self.rolled_back {
            return self.report_waiting(now_ms, Awaited::LostState, out);
        }
        if !self.registry_read_done {
            if self.may_resume_standalone(now_ms) {
                return self.go_standalone(out);
            }
            return self.report_waiting(now_ms, Awaited::OtherVoter, out);
        }
        if let Some(brick) = self.better_candidate(now_ms) {
            return self.report_waiting(now_ms, Awaited::Newer(brick), out);
        }
        self.take_over(now_ms, out);
    }

    /// Returns whether this replica's disk is known to have lost changes that it had synced.
    pub fn is_rolled_back(&self) -> bool {
        self.rolled_back
    }

    /// Returns the number of the newest change on disk at startup, which ranks this replica for a
    /// takeover, or 0 if it is not a candidate. Reported as `CopyState.applied_at_start`.
    pub fn takeover_rank(&self) -> u64 {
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
        let is_better = |(brick, reported): &(&BrickId, &ReportedState)| {
            history::member_incarnation(&self.epoch, **brick).is_some()
                && reported.state.applied_at_start > 0
                && (!reported.state.copied, reported.state.applied_at_start) > rank
                && now_ms < reported.at_ms + self.timing.ping_timeout_ms
                && !self.is_dead(**brick, Incarnation(reported.state.incarnation))
        };
        self.states.iter().find(is_better).map(|(brick, _)| *brick)
    }

    /// Sets the role of a replica that is not in the newest epoch: `Out` if the primary is alive to
    /// heal it, otherwise waiting for that primary.
    fn reconcile_evicted(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        let primary = BrickId(self.epoch.primary);
        if self.is_known_alive(primary, now_ms) {
            return self.become_role(Role::Out, out);
        }
        self.report_waiting(now_ms, Awaited::Newer(primary), out);
    }

    /// Returns the other epoch members that are not proven dead. With two voters, also returns dead
    /// members that are not yet known to have a compatible epoch history.
    fn members_not_known_dead(&self) -> Vec<BrickId> {
        let others = self
            .epoch
            .in_sync
            .iter()
            .map(history::member_ids)
            .filter(|(b, _)| *b != self.me);
        others
            .filter(|(brick, partner_incarnation)| {
                let dead = self.is_dead(*brick, *partner_incarnation);
                !dead
                    || self.votes() == VotingMode::Two
                        && !self.restarted_without_diverging(*brick, *partner_incarnation)
            })
            .map(|(brick, _)| brick)
            .collect()
    }

    /// Returns whether `brick` has restarted since the given incarnation and reported this
    /// replica's epoch or an ancestor, which proves that it did not go standalone.
    fn restarted_without_diverging(
        &self,
        brick: BrickId,
        partner_incarnation: Incarnation,
    ) -> bool {
        self.states.get(&brick).is_some_and(|reported| {
            let relation = self.relation_to(&reported.state);
            Incarnation(reported.state.incarnation) != partner_incarnation
                && matches!(relation, Relation::Same | Relation::Older)
        })
    }

    /// Returns whether, with two voters, the dead replica `brick` may have gone standalone before
    /// it died.
    ///
    /// That is possible if this replica, paused or partitioned, last heard from it (`heard_ms`) at
    /// least a ping timeout before its death. A report from its next incarnation settles the
    /// question.
    pub(super) fn may_have_gone_standalone(
        &self,
        brick: BrickId,
        partner_incarnation: Incarnation,
        heard_ms: u64,
    ) -> bool {
        let standalone_ms = heard_ms + self.timing.ping_timeout_ms;
        let late = |death: &Death| death.at_ms >= standalone_ms;
        self.is_two_voter_pair()
            && self.death_of(brick, partner_incarnation).is_some_and(late)
            && !self.restarted_without_diverging(brick, partner_incarnation)
    }

    /// Returns whether `brick` reported its state within the ping timeout, in the incarnation that
    /// the epoch lists, and has not died since.
    fn is_known_alive(&self, brick: BrickId, now_ms: u64) -> bool {
        self.states.get(&brick).is_some_and(|reported| {
            let partner_incarnation = Incarnation(reported.state.incarnation);
            history::member_incarnation(&self.epoch, brick) == Some(partner_incarnation)
                && !self.is_dead(brick, partner_incarnation)
                && now_ms < reported.at_ms + self.timing.ping_timeout_ms
        })
    }

    /// Returns whether this restarted replica may go standalone while a two-voter registry has no
    /// quorum. It must have been standalone before the restart, or be following a standalone lead
    /// set.
    fn may_resume_standalone(&self, now_ms: u64) -> bool {
        let lead_is_standalone = self.siblings == Siblings::Follow(Pairing::Standalone);
        self.votes() == VotingMode::Two
            && (self.standalone || lead_is_standalone)
            && self.view.is_some()
            && !self.registry_read_done
            && history::member_incarnation(&self.epoch, self.me).is_some()
            && now_ms >= self.started_ms + self.timing.ping_timeout_ms
    }

    /// Proposes an epoch with only this restarted replica, after all incarnations in the current
    /// epoch have died. Attempts are staggered, with the former primary first.
    fn take_over(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        let listed: Vec<u64> = self
            .epoch
            .in_sync
            .iter()
            .map(|member| member.brick)
            .collect();
        let before = |brick: &&u64| **brick != self.epoch.primary;
        let turn = if self.standalone || self.epoch.primary == self.me.0 {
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
        if now_ms < since_ms + turn * TAKEOVER_TURN_MS || !self.may_resolve_split_brain(now_ms) {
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
    fn reconcile_first_start(&mut self, now_ms: u64, out: &mut Vec<Command>) {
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
            } else if let Some(reported) = self.states.get(brick)
                && now_ms < reported.at_ms + self.timing.ping_timeout_ms
                && reported.state.epoch.unwrap_or_default().number == 0
            {
                in_sync.push(Copy {
                    brick: brick.0,
                    incarnation: reported.state.incarnation,
                });
            }
        }
        let complete = in_sync.len() == view.bricks.len();
        let timeout_ms = self.timing.first_start_ms * (turn as u64 + 1);
        if complete && turn == 0 || now_ms >= self.started_ms + timeout_ms {
            self.propose_members(in_sync, self.me, now_ms, out);
        }
    }

    fn report_waiting(&mut self, now_ms: u64, awaited: Awaited, out: &mut Vec<Command>) {
        if now_ms >= self.started_ms + REPORT_WAITING_MS {
            self.become_role(Role::Waiting(awaited), out);
        }
    }

    /// Stops treating `theirs` as a newer epoch once it turns out to have diverged from this
    /// replica's registered epoch. Resumes as primary if this replica had stepped down and is the
    /// only member.
    fn dismiss_diverged_epoch(&mut self, theirs: EpochRef, now_ms: u64, out: &mut Vec<Command>) {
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
        let silent_ms = self.timing.ping_timeout_ms + self.timing.client_activity_ms;
        let orphaned = self.role == Role::Backup && now_ms >= self.last_heartbeat_ms + silent_ms;
        if orphaned || matches!(self.role, Role::Starting | Role::Waiting(_)) {
            let holder = self
                .states
                .iter()
                .find(|(_, reported)| reported.state.epoch == Some(newer));
            let awaited = match holder {
                Some((brick, _)) => Awaited::Newer(*brick),
                None => Awaited::Epoch(newer.number),
            };
            self.report_waiting(now_ms, awaited, out);
        }
    }
}
