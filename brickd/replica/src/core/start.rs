//! Replica startup: when a restarted replica may take over, and which replica it must wait for.
//!
//! Two replicas that both went standalone detect the split-brain when they reconnect: their epochs
//! have the same number but different ids. One of them, the *survivor*, continues. It is the one
//! backed by the registry, usually the old primary. The other is fenced ([`Role::SplitBrain`]) and
//! accepts no writes. Until then both serve clients as primary, and a client stays with the one
//! that serves it.

use std::collections::{BTreeMap, BTreeSet};

use brickd_store::brick::store::StoredState;
use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::EpochRef;
use mortar_proto::registry::Copy;

use super::ancestry::{self, Relation, epoch_ref};
use super::rollback::Ranking;
use super::{
    Awaited, Command, Core, Death, DeathCause, Pairing, PartnerState, ReportedState, Role,
    Siblings, Timing, VotingMode,
};

/// Stagger between the takeover attempts of restarted epoch members.
const TAKEOVER_TURN_MS: u64 = 500;
/// Time after startup before a blocked replica reports what it is waiting for.
const REPORT_WAITING_MS: u64 = 1_000;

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
        let standalone = stored.alone == Some(epoch_ref(&epoch));
        let core = Core {
            me,
            incarnation,
            timing,
            random: seed,
            role: Role::Starting,
            ancestry: ancestry::extended(&stored.ancestry, []),
            lost_epochs: ancestry::extended(&stored.lost_epochs, []),
            merged_epochs: Vec::new(),
            standalone,
            unregistered: standalone,
            unregistered_ancestors: Vec::new(),
            newer: None,
            storing: None,
            proposal: None,
            view: None,
            siblings: Siblings::None,
            synced_at_start: Some(stored.synced),
            applied_at_start: stored.applied,
            copied_at_start: stored.copied,
            copy_of_stop_at_start: stored.is_copy_of_stop,
            healed_in: stored.healed_in,
            emptied_at_start: stored.emptied,
            rolled_back: stored.emptied && epoch.in_sync.len() > 1,
            epoch,
            entered: stored.last_entered(),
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
            last_replicated: 0,
            handover: None,
            needs_successor: false,
            survivor_choice: None,
            last_heartbeat_ms: now_ms,
            longest_lease_ms: timing.lease_ms,
            succession: Default::default(),
            primary_death: None,
            primary_heard_ms: now_ms,
            client_heard_ms: None,
            successor_due_ms: 0,
            client_request_ms: None,
            incoming: None,
            received: BTreeSet::new(),
            tail_received_from: None,
        };
        (core, vec![Command::ReadRegistry])
    }

    /// Records `state`, another replica's reply to a state query. From it, detects that replica's
    /// restart, a rollback of the local disk, a newer epoch or a split-brain. This replica may step
    /// down or be fenced as a result. Pass only the reply to the most recent query.
    pub fn on_partner_state(&mut self, state: PartnerState, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        let brick = BrickId(state.brick);
        let partner_incarnation = Incarnation(state.incarnation);
        let theirs = state.epoch.unwrap_or_default();
        // A reply from a different incarnation proves that the one in the epoch has ended.
        let incarnations = [
            ancestry::member_incarnation(&self.epoch, brick),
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
        self.adopt_lost_epochs(&state);
        if self
            .states
            .get(&brick)
            .is_none_or(|it| it.state.incarnation != state.incarnation)
        {
            // Its heal can start at once.
            self.next_open_ms = now_ms;
        }
        let reported = ReportedState {
            state: state.clone(),
            at_ms: now_ms,
        };
        self.states.insert(brick, reported);
        match self.relation_to(&state) {
            Relation::Newer => self.note_newer_epoch(theirs, now_ms, &mut out),
            Relation::Diverged if self.has_missed_handover(theirs) => {}
            // Split-brain. The replica backed by the registry survives, or else the former primary.
            // The other is fenced and keeps its data.
            Relation::Diverged if self.unregistered || self.standalone => {
                let known = self.storing.is_some() || self.role == Role::SplitBrain;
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

    /// Decides the next step of a replica that is neither in sync nor being healed: wait, continue
    /// without quorum, or propose itself as primary.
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
        if ancestry::member_incarnation(&self.epoch, self.me).is_none() && self.registry_read_done {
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
        match self.rank(now_ms) {
            Ranking::First => self.take_over(now_ms, out),
            Ranking::Wait(awaited) => self.report_waiting(now_ms, awaited, out),
            Ranking::RolledBack => self.rolled_back = true,
            Ranking::YieldTo(better) => self.yield_to(better, now_ms, out),
        }
    }

    /// Sets the role of an evicted replica, which must wait for the primary to heal it. The role is
    /// `Out` (evicted) if the primary is alive, and otherwise `Waiting` for the primary. `Waiting`
    /// is not set in the first second after startup.
    fn reconcile_evicted(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        let primary = BrickId(self.epoch.primary);
        if self.is_known_alive(primary, now_ms) {
            return self.become_role(Role::Out, out);
        }
        let awaited = match self.recent_state(primary, now_ms) {
            Some(state) if state.rolled_back || state.copied => Awaited::RolledBack(primary),
            Some(_) | None => Awaited::Newer(primary),
        };
        self.report_waiting(now_ms, awaited, out);
    }

    /// Returns the other members of the epoch that may hold newer data than this replica. These are
    /// the members that are not known to be dead.
    ///
    /// With two registry voters, a dead member is included too, because it may have served alone
    /// before dying. It is excluded once it restarts and reports this replica's epoch or an
    /// ancestor.
    fn members_not_known_dead(&self) -> Vec<BrickId> {
        let others = self
            .epoch
            .in_sync
            .iter()
            .map(ancestry::member_ids)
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

    /// Returns whether `brick` has restarted and is known not to have served alone before that: it
    /// reports this replica's epoch or an ancestor. `partner_incarnation` identifies its run before
    /// the restart.
    pub(super) fn restarted_without_diverging(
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

    /// Returns whether the dead replica `brick` may have served alone before it died, and so may
    /// hold newer data. Only a pair of in-sync replicas with two registry voters is at risk.
    ///
    /// True if `brick` died at least a ping timeout after its last message, at `heard_ms`, unless
    /// `brick` has since restarted and reported this replica's epoch or an ancestor.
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

    /// Returns whether `brick` is a live member of the epoch: it reported its state within the ping
    /// timeout, has not restarted since it joined, and is not known to be dead.
    fn is_known_alive(&self, brick: BrickId, now_ms: u64) -> bool {
        self.recent_state(brick, now_ms).is_some_and(|state| {
            ancestry::member_incarnation(&self.epoch, brick) == Some(Incarnation(state.incarnation))
        })
    }

    /// Returns whether this restarted replica may serve alone, without registry quorum. This
    /// requires a two-voter registry that has had no quorum for a ping timeout since startup.
    ///
    /// In addition, either this replica served alone before the restart, or this host's replica of
    /// the lead set serves alone now. The lead set decides for all replica sets of the volume.
    fn may_resume_standalone(&self, now_ms: u64) -> bool {
        let lead_is_standalone = self.siblings == Siblings::Follow(Pairing::Standalone);
        self.votes() == VotingMode::Two
            && (self.standalone || lead_is_standalone)
            && self.view.is_some()
            && !self.registry_read_done
            && ancestry::member_incarnation(&self.epoch, self.me).is_some()
            && now_ms >= self.started_ms + self.timing.ping_timeout_ms
    }

    /// Proposes an epoch with this restarted replica as its only member, after all members of the
    /// current epoch have died or restarted. Does nothing until this replica's turn (the former
    /// primary goes first), or while it must wait for the volume's other replica sets.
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

    /// Proposes epoch 1 of a new replica set, with this brick as primary. The other members are the
    /// bricks that recently reported having no epoch yet. The set's first brick proposes as soon as
    /// all have reported; otherwise each brick proposes after a staggered timeout.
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

    /// Stops waiting for another replica's epoch `theirs`, which seemed newer but has lost a
    /// split-brain. If this replica stepped down and is the only member of its own epoch, it
    /// resumes as primary.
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

    /// Sets the role to `Waiting` if this replica has heard of a newer epoch but does not know its
    /// members. The role names the replica that reported the epoch, if known. Applies only to a
    /// replica that is starting or waiting, or to a backup whose primary has timed out.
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
