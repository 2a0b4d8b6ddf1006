//! Makes a chosen replica the survivor of a split-brain or of a forced start.

use mortar_common::BrickId;
use mortar_proto::data::EpochRef;
use mortar_proto::registry::{Copy, Epoch};

use super::ancestry::epoch_ref;
use super::{ChosenBy, Command, Core, Proposal, ReportedState, Role, SurvivorChoice};

/// How long a replica chosen by the administrator waits for the others to report their epochs.
const STATES_WITHIN_MS: u64 = 2_000;

impl Core {
    /// Handles the administrator's choice of this replica's data as authoritative (`volume start V
    /// force BRICK`). The replica will propose itself as primary, which discards the changes that
    /// other replicas made during a split-brain. Ignored if this replica is stopped.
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

    /// Records that the changes `brick` made during a split-brain, up to `epoch`, are merged into
    /// this replica. At its next event, this replica proposes the epoch that ends the split-brain.
    ///
    /// Returns `false`, recording nothing, unless this replica is primary and `epoch` is the one
    /// that `brick` last reported.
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

    /// Returns whether to delay ending a split-brain because another replica has not reported its
    /// epoch since `since_ms`. The delay lasts at most `STATES_WITHIN_MS`. The report is needed
    /// because a replica stays fenced unless the new epoch lists that replica's epoch as an
    /// ancestor.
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

    /// Ends a split-brain in favour of this replica, after a merge or the administrator's choice.
    /// Proposes an epoch that has this replica as primary and all diverged epochs as ancestors.
    ///
    /// Proposes nothing yet if another proposal is in flight, the registry has not been read, or
    /// the other replicas still have time to report their epochs.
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
                    || self.ancestry.contains(&other)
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
            let known = self.ancestry.contains(&named) && named.number < registry.number;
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
        ancestors.extend(self.mark_of_return(&next));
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
}
