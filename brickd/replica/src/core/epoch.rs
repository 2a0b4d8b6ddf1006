//! Epoch transitions: learning of an epoch, storing it and entering it.

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::EpochRef;
use mortar_proto::registry::{Copy, Epoch};

use super::ancestry::{self, EpochLineage, Relation, epoch_ref, extended};
use super::{
    ChosenBy, Command, Core, Link, PartnerState, ProposalOutcome, RegistryView, Role,
    StandaloneChanges, StoringEpoch, SurvivorChoice, TAKEOVER_GAP,
};

/// Each epoch numbered below this has its own range of 2^40 change numbers, so that no number is
/// reused even by a replica that has lost track of the highest one.
const RANGED_EPOCHS: u64 = 1 << 23;
const RANGE_BITS: u32 = 40;

impl Core {
    /// Updates this replica from `view`, the registry's record of the replica set, and returns the
    /// commands to execute. Adopts a newer epoch, and stops healing removed bricks.
    ///
    /// Fences this replica if its epoch conflicts with the registry's (split-brain). A conflict is
    /// not a split-brain if `view` is outdated, or if only this replica can have served in either
    /// epoch.
    pub fn view(&mut self, view: RegistryView, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        self.registry_read_done |= view.linearizable;
        // Without another brick, the files that remain on an emptied one are the best state.
        let lost_files = self.emptied_at_start && view.bricks.len() > 1;
        let is_behind = |mine| lost_files || mine < view.synced;
        self.rolled_back |=
            self.synced_at_start.is_some_and(is_behind) || self.has_yielded_in(&view);
        if view.linearizable {
            self.quorum_ms.get_or_insert(now_ms);
        }
        if self.view.is_none() {
            self.next_query_ms = now_ms;
        }
        let theirs = epoch_ref(&view.epoch);
        let relation = self.relation_to_lineage(&EpochLineage {
            epoch: theirs,
            ancestry: &view.ancestry,
            standalone: false,
        });
        match relation {
            Relation::Same => self.on_epoch_confirmed(now_ms, &mut out),
            Relation::Newer if self.is_ahead_of_restore_in(&view) => {
                self.fence_on_split_brain(&mut out);
            }
            Relation::Newer => {
                self.adopt(view.epoch.clone(), view.ancestry.clone(), &mut out);
            }
            // A peer's locally applied state may be stale; a linearizable read is not.
            Relation::Older => self.unregistered |= view.linearizable,
            Relation::Diverged if self.is_rolled_back_to_ancestor_of(&view) => {
                self.adopt(view.epoch.clone(), view.ancestry.clone(), &mut out);
            }
            Relation::Diverged => {
                let lags = !view.linearizable && theirs.number < self.epoch.number;
                if self.standalone && self.is_sole_member_of(&view.epoch)
                    || self.has_missed_handover(theirs)
                {
                    self.supersede(&view, &mut out);
                } else if !lags {
                    self.fence_on_split_brain(&mut out);
                }
            }
        }
        let lags = !view.linearizable
            && self
                .view
                .as_ref()
                .is_some_and(|known| known.epoch.number > theirs.number);
        match &mut self.view {
            Some(known) if lags => {
                known.bricks = view.bricks;
                known.votes = view.votes;
            }
            known => *known = Some(view),
        }
        self.forget_removed_bricks(&mut out);
        self.reconcile(now_ms, &mut out);
        out
    }

    /// Handles the registry's reply to this replica's proposal to replace epoch `expect`. A
    /// committed epoch is stored and then entered; after a refusal, the registry is read again.
    /// Ignores the reply if that proposal is no longer in flight.
    pub fn on_proposal_outcome(
        &mut self,
        expect: EpochRef,
        outcome: ProposalOutcome,
        now_ms: u64,
    ) -> Vec<Command> {
        let mut out = Vec::new();
        let current = self
            .proposal
            .as_ref()
            .is_some_and(|proposal| proposal.expect == expect);
        if current {
            match outcome {
                ProposalOutcome::Committed => self.on_committed(&mut out),
                ProposalOutcome::Refused(epoch) => self.on_refused(epoch, now_ms, &mut out),
                ProposalOutcome::NoQuorum => {
                    if let Some(proposal) = &mut self.proposal {
                        proposal.no_quorum = true;
                    }
                }
            }
        }
        self.reconcile(now_ms, &mut out);
        out
    }

    /// Enters `epoch`, which the caller has made durable in `.mortar/volume`, and assumes the role
    /// that it assigns to this replica. The epoch is ignored unless it is the latest one requested
    /// by a [`Command::Store`].
    pub fn on_epoch_stored(&mut self, epoch: EpochRef, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        let ours = |storing: &mut StoringEpoch| epoch_ref(&storing.epoch) == epoch;
        if let Some(storing) = self.storing.take_if(ours) {
            self.enter(storing, now_ms, &mut out);
        }
        self.reconcile(now_ms, &mut out);
        out
    }

    /// Completes a new primary's recovery and starts serving. Does nothing if this replica is no
    /// longer recovering or knows of a newer epoch.
    ///
    /// Call it after applying all changes that any in-sync replica received from the old primary.
    /// `last_number` is the highest change number among them; numbering resumes after a gap.
    pub fn on_recovered(&mut self, last_number: u64, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        if self.role != Role::Recovering || self.newer.is_some() {
            return out;
        }
        let fetched = (last_number > self.last_number).then_some(last_number);
        let tail = fetched.max(self.received.last().copied());
        let known = self.last_number.max(last_number);
        self.last_number = known + TAKEOVER_GAP;
        if self.epoch.number < RANGED_EPOCHS {
            // Both sides of a split-brain can have an epoch of this number. Clients take equal change
            // numbers for equal content, so each side starts at a random point in the first half.
            let offset = self.epoch.id % (1 << (RANGE_BITS - 1));
            self.last_number = self
                .last_number
                .max(self.epoch.number << RANGE_BITS | offset);
        }
        self.received.clear();
        if let Some(number) = tail {
            self.expect_tail(number, now_ms);
        }
        for link in self.links.values_mut() {
            link.down_ms = now_ms;
        }
        self.become_role(Role::Primary, &mut out);
        self.next_open_ms = now_ms;
        self.advance_pending(now_ms, &mut out);
        self.reconcile(now_ms, &mut out);
        out
    }

    /// Switches this replica to `epoch`, read from the registry, unless its own epoch is at least
    /// as new. The switch takes effect once the epoch is on disk, but a replaced primary steps down
    /// at once.
    ///
    /// Fences this replica instead if another replica is known to be in a conflicting epoch
    /// (split-brain).
    pub(super) fn adopt(&mut self, epoch: Epoch, ancestry: Vec<EpochRef>, out: &mut Vec<Command>) {
        let newest = self
            .storing
            .as_ref()
            .map_or(&self.epoch, |storing| &storing.epoch);
        if epoch.number <= newest.number {
            return;
        }
        if self.diverges_from_newer(&epoch, &ancestry) {
            return self.fence_on_split_brain(out);
        }
        let mine = self
            .proposal
            .as_ref()
            .is_some_and(|proposal| proposal.next == epoch);
        if mine {
            return self.on_committed(out);
        }
        let serves = epoch.primary == self.me.0
            && ancestry::member_incarnation(&epoch, self.me) == Some(self.incarnation);
        if self.is_primary() && !serves {
            self.lose_primaryship(out);
            self.become_role(Role::Out, out);
        }
        // Any proposal in flight is obsolete: the epoch it expects has been replaced.
        self.record_adoption(&epoch, &ancestry);
        self.proposal = None;
        if self.view.is_some() {
            // Another replica continued after the administrator chose this one. Its changes must
            // not be discarded.
            self.survivor_choice = None;
        }
        let ancestry = extended(&ancestry, []);
        self.store(
            StoringEpoch {
                epoch,
                ancestry,
                standalone: false,
                unregistered: false,
                unregistered_ancestors: Vec::new(),
            },
            out,
        );
    }

    /// Returns whether entering `epoch` would mean a split-brain, because another replica is known
    /// to be in a conflicting epoch. `ancestry` lists the ancestors of `epoch`. This happens if that
    /// replica continued without quorum before the registry committed a delayed proposal.
    fn diverges_from_newer(&self, epoch: &Epoch, ancestry: &[EpochRef]) -> bool {
        let diverges = |newer: EpochRef| {
            newer.number <= epoch.number && newer != epoch_ref(epoch) && !ancestry.contains(&newer)
        };
        // The successor supersedes a handover that it has missed.
        self.newer.is_some_and(diverges) && !self.is_handover(epoch)
    }

    /// Switches to the epoch that this replica proposed, now that the registry has committed it.
    /// The switch takes effect once the epoch is on disk. If this replica is already in that epoch,
    /// only rereads the registry.
    ///
    /// Fences this replica instead if another replica is known to be in a conflicting epoch
    /// (split-brain).
    fn on_committed(&mut self, out: &mut Vec<Command>) {
        let Some(proposal) = self.proposal.take() else {
            return;
        };
        if self.diverges_from_newer(
            &proposal.next,
            &proposal
                .unregistered_ancestors
                .iter()
                .map(epoch_ref)
                .collect::<Vec<_>>(),
        ) {
            return self.fence_on_split_brain(out);
        }
        if epoch_ref(&proposal.next) == self.epoch_ref() {
            // The proposal only registered the current epoch. Standalone mode ends when a registry
            // view shows it.
            self.unregistered = false;
            out.push(Command::ReadRegistry);
            return;
        }
        let before = [proposal.expect]
            .into_iter()
            .chain(proposal.unregistered_ancestors.iter().map(epoch_ref));
        let ancestry = extended(&self.ancestry, before.chain([self.epoch_ref()]));
        // A replica that yields is healed before it serves, and so lacks only what its successor lacks.
        if proposal.next.primary == self.me.0 {
            self.record_lost_epochs(&ancestry, proposal.chosen_by);
        }
        let storing = StoringEpoch {
            epoch: proposal.next,
            ancestry,
            standalone: false,
            unregistered: false,
            unregistered_ancestors: Vec::new(),
        };
        self.store(storing, out);
    }

    /// Returns whether this replica is the primary and only member of `epoch`, and has not
    /// restarted since it became a member.
    pub(super) fn is_sole_member_of(&self, epoch: &Epoch) -> bool {
        let me = Copy {
            brick: self.me.0,
            incarnation: self.incarnation.0,
        };
        epoch.in_sync == [me] && epoch.primary == self.me.0
    }

    /// Resolves a false split-brain, in which this replica's epoch conflicts with the registry's
    /// epoch in `view`, but no other replica can have served in either. Stores a new epoch that
    /// descends from both, without waiting for quorum. Does nothing while another epoch is being
    /// stored.
    ///
    /// The conflict arises if the old primary hands over to this replica while this replica is
    /// already taking over. The registry's epoch has no writes, so none are lost.
    fn supersede(&mut self, view: &RegistryView, out: &mut Vec<Command>) {
        if self.storing.is_some() || !self.is_sole_member_of(&self.epoch) {
            return;
        }
        self.proposal = None;
        let theirs = epoch_ref(&view.epoch);
        let (in_sync, mine) = (self.epoch.in_sync.clone(), self.epoch.clone());
        let epoch = self.next_epoch(mine.number.max(theirs.number), in_sync, self.me);
        let ancestry = extended(&self.ancestry, [epoch_ref(&mine), theirs]);
        let mut ancestors = self.unregistered_ancestors.clone();
        ancestors.push(mine);
        self.store(
            StoringEpoch {
                epoch,
                ancestry,
                standalone: true,
                unregistered: true,
                unregistered_ancestors: ancestors,
            },
            out,
        );
    }

    fn on_refused(&mut self, current: Epoch, now_ms: u64, out: &mut Vec<Command>) {
        let Some(proposal) = &self.proposal else {
            return;
        };
        if epoch_ref(&proposal.next) == epoch_ref(&current) {
            return self.on_committed(out);
        }
        let is_chosen = proposal.chosen_by == Some(ChosenBy::Operator);
        self.proposal = None;
        // The registry had already committed this replica's own epoch when the administrator's
        // choice was proposed.
        let is_mine = epoch_ref(&current) == self.epoch_ref();
        if current.number > self.epoch.number {
            self.note_newer_epoch(epoch_ref(&current), now_ms, out);
        } else {
            if !is_mine && self.descends_from(epoch_ref(&current)) {
                self.unregistered = true;
            } else if !is_mine && !self.has_missed_handover(epoch_ref(&current)) {
                self.fence_on_split_brain(out);
            }
            if let Some(view) = &mut self.view {
                view.epoch = current;
            }
        }
        if is_chosen && (is_mine || self.role == Role::SplitBrain) {
            // The administrator chose between two diverged ancestries. The choice stands even if the
            // other one has advanced.
            self.survivor_choice = Some(SurvivorChoice {
                by: ChosenBy::Operator,
                since_ms: now_ms,
            });
        }
        self.read_registry(now_ms, out);
    }

    /// Ends operation without quorum, now that the registry has recorded this replica's current
    /// epoch. If this replica is that epoch's primary and was fenced by a split-brain, it has won
    /// and starts recovering as primary.
    fn on_epoch_confirmed(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        self.unregistered = false;
        self.unregistered_ancestors.clear();
        if self.standalone {
            self.standalone = false;
            out.push(Command::Store {
                epoch: self.epoch.clone(),
                ancestry: self.ancestry.clone(),
                standalone: false,
            });
        }
        if self.role == Role::SplitBrain && self.is_member() && self.epoch.primary == self.me.0 {
            let same = self.epoch.clone();
            self.begin_recovery(&same, now_ms, out);
        }
    }

    /// Returns whether this replica, rather than `other`, wins a split-brain and keeps serving.
    ///
    /// If the volume's replica sets have jointly picked a host, the replica on that host wins.
    /// Otherwise the registry's epoch must be an ancestor of this replica's epoch. If `other`
    /// descends from the registry's epoch too, this replica must also have been that epoch's
    /// primary.
    pub(super) fn is_survivor(&self, other: &PartnerState) -> bool {
        let theirs = match other.changed_nothing {
            true => StandaloneChanges::None,
            false => StandaloneChanges::Some,
        };
        if let Some(decided) = self.is_survivor_by_siblings(theirs) {
            return decided;
        }
        self.view.as_ref().is_some_and(|view| {
            let common = epoch_ref(&view.epoch);
            let is_shared =
                ancestry::descends_from(other.epoch.unwrap_or_default(), &other.ancestry, common);
            (view.epoch.primary == self.me.0 || !is_shared)
                && common != self.epoch_ref()
                && self.knows_epoch(common)
        })
    }

    /// Fences this replica after a split-brain: it steps down if primary, drops its epoch proposal
    /// and stops accepting replicated changes. Does nothing if it is already fenced or stopped.
    pub(super) fn fence_on_split_brain(&mut self, out: &mut Vec<Command>) {
        if matches!(self.role, Role::SplitBrain | Role::Stopped(_)) {
            return;
        }
        if self.is_primary() {
            self.lose_primaryship(out);
        }
        self.proposal = None;
        self.incoming = None;
        self.become_role(Role::SplitBrain, out);
    }

    pub(super) fn store(&mut self, storing: StoringEpoch, out: &mut Vec<Command>) {
        out.push(Command::Store {
            epoch: storing.epoch.clone(),
            ancestry: storing.ancestry.clone(),
            standalone: storing.standalone,
        });
        self.storing = Some(storing);
    }

    /// Makes a durably stored epoch the current one, and assumes the role that it assigns to this
    /// replica. An in-sync replica also starts heal logs for the replicas that the epoch evicts. A
    /// stopped replica stays stopped.
    fn enter(&mut self, storing: StoringEpoch, now_ms: u64, out: &mut Vec<Command>) {
        let old = std::mem::replace(&mut self.epoch, storing.epoch);
        if self.is_member() {
            self.entered = self.epoch_ref();
        }
        self.ancestry = storing.ancestry;
        self.standalone = storing.standalone;
        self.unregistered = storing.unregistered;
        self.unregistered_ancestors = storing.unregistered_ancestors;
        self.entered_ms = now_ms;
        self.quorum_ms = None;
        self.next_query_ms = now_ms;
        self.eligible_ms = None;
        if self
            .newer
            .is_some_and(|newer| newer.number <= self.epoch.number)
        {
            self.newer = None;
        }
        if matches!(self.role, Role::Stopped(_)) {
            self.needs_successor &= self.is_member() && self.epoch.primary == self.me.0;
            return;
        }
        let was_serving = self.is_primary();
        if self.is_member() && self.epoch.primary == self.me.0 {
            if was_serving {
                self.change_members(&old, now_ms, out);
            } else {
                self.begin_recovery(&old, now_ms, out);
            }
            return;
        }
        if was_serving {
            self.lose_primaryship(out);
        }
        if self.is_member() {
            self.mark_evicted(&old, out);
            self.last_heartbeat_ms = now_ms;
            self.primary_heard_ms = now_ms;
            self.drop_stale_stream();
            let stays = self.role == Role::Backup;
            self.become_role(Role::Backup, out);
            // Notify the driver of a rejoined replica even though the role is unchanged.
            let is_new = |replica: &Copy| !old.in_sync.contains(replica);
            if stays && self.epoch.in_sync.iter().any(is_new) {
                out.push(Command::RoleChanged(Role::Backup));
            }
        } else {
            let healing = self.role == Role::Syncing;
            self.drop_stale_stream();
            let role = if healing && self.incoming.is_some() {
                Role::Syncing
            } else {
                Role::Out
            };
            self.become_role(role, out);
        }
    }

    /// Drops the incoming replication stream unless its sender is the primary of the current epoch.
    fn drop_stale_stream(&mut self) {
        let epoch = &self.epoch;
        self.incoming = self.incoming.filter(|stream| {
            epoch.primary == stream.from.0
                && ancestry::member_incarnation(epoch, stream.from) == Some(stream.incarnation)
        });
    }

    /// Updates a continuing primary for the replicas that left or joined since epoch `old`. Starts
    /// a heal log for each evicted replica and stops waiting for its acks. Ends the heals of the
    /// replicas that joined, and restarts an unfinished failover recovery.
    fn change_members(&mut self, old: &Epoch, now_ms: u64, out: &mut Vec<Command>) {
        for (brick, incarnation) in old.in_sync.iter().map(ancestry::member_ids) {
            let stays = ancestry::member_incarnation(&self.epoch, brick) == Some(incarnation);
            if stays || brick == self.me {
                continue;
            }
            self.links.remove(&brick);
            let unacked = self.stop_waiting_for(brick);
            out.push(Command::MarkDirty {
                brick,
                incarnation,
                epoch: epoch_ref(old),
                unacked,
            });
            if self.role == Role::Recovering {
                // Its tail was never fetched, and may be longer than that of any other replica.
                out.push(Command::SuspectDivergence {
                    brick,
                    epoch: epoch_ref(old),
                    cleared_by: None,
                });
            }
            out.push(Command::CloseStream(brick));
        }
        if self.standalone {
            // Also drop a replica that was still joining.
            for brick in self.required_replicas() {
                self.abort_join(brick, out);
            }
        }
        let joined: Vec<_> = self
            .epoch
            .in_sync
            .iter()
            .map(ancestry::member_ids)
            .filter(|(brick, incarnation)| {
                ancestry::member_incarnation(old, *brick) != Some(*incarnation)
            })
            .collect();
        for (brick, incarnation) in joined {
            if self.join.is_some_and(|switch| switch.brick == brick) {
                self.join = None;
            }
            if brick != self.me && self.links.contains_key(&brick) {
                out.push(Command::StopHeal(brick));
            } else if brick != self.me {
                // Unreachable as long as only the primary adds replicas. If it does happen, the
                // usual timeout applies.
                self.links.insert(brick, Link::new(incarnation, now_ms));
            }
        }
        self.advance_pending(now_ms, out);
        if self.role == Role::Recovering {
            out.push(Command::Recover);
        }
    }

    pub(super) fn begin_recovery(&mut self, old: &Epoch, now_ms: u64, out: &mut Vec<Command>) {
        self.mark_evicted(old, out);
        self.incoming = None;
        self.needs_successor = false;
        self.last_replicated = 0;
        self.links = self
            .epoch
            .in_sync
            .iter()
            .map(ancestry::member_ids)
            .filter(|(brick, _)| *brick != self.me)
            .map(|(brick, incarnation)| (brick, Link::new(incarnation, now_ms)))
            .collect();
        self.next_heartbeat_ms = now_ms;
        self.become_role(Role::Recovering, out);
        out.push(Command::Recover);
    }

    /// Starts a heal log (a record of missed changes) for each replica that was in sync in epoch
    /// `old` and is not in the current epoch. Backups keep these logs too, not only the primary.
    fn mark_evicted(&self, old: &Epoch, out: &mut Vec<Command>) {
        for (brick, incarnation) in old.in_sync.iter().map(ancestry::member_ids) {
            if brick != self.me
                && ancestry::member_incarnation(&self.epoch, brick) != Some(incarnation)
            {
                out.push(Command::MarkDirty {
                    brick,
                    incarnation,
                    epoch: epoch_ref(old),
                    unacked: self.tail(),
                });
                self.suspect_divergence(brick, incarnation, old, out);
            }
        }
    }

    /// Schedules a heal scan of the evicted `brick`. It may have applied changes in epoch `old`
    /// that never reached this replica, and no heal log lists those.
    ///
    /// Skips the scan if `brick` was the primary of `old` and had already forwarded the previous
    /// primary's pending changes. Such a brick cannot be ahead, because a primary applies a new
    /// change only after all replicas have received it.
    fn suspect_divergence(
        &self,
        brick: BrickId,
        incarnation: Incarnation,
        old: &Epoch,
        out: &mut Vec<Command>,
    ) {
        let was_primary = old.primary == brick.0;
        let shared = self.tail_received_from == Some((brick, incarnation)) || old.number == 1;
        if was_primary && shared {
            return;
        }
        let primary_unchanged =
            self.epoch.primary == old.primary && self.epoch.primary != self.me.0;
        let cleared_by = BrickId(old.primary);
        out.push(Command::SuspectDivergence {
            brick,
            epoch: epoch_ref(old),
            cleared_by: (primary_unchanged && !was_primary).then_some(cleared_by),
        });
    }
}
