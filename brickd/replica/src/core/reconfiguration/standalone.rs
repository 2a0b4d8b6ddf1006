//! Standalone mode: when and how one of two voters continues without quorum.

use mortar_common::{BrickId, Incarnation};
use mortar_proto::registry::Copy;

use crate::core::ancestry::{self, epoch_ref, extended};
use crate::core::{Command, Core, Role, StoringEpoch, VotingMode};

impl Core {
    /// Returns whether this replica may start serving alone, without registry quorum. This is
    /// allowed only if the registry has exactly two voters and this replica's epoch is registered
    /// and not known to be outdated. In addition, one of these must hold:
    ///
    /// - The other replica has died or failed.
    /// - The other replica has timed out while clients are active on this replica.
    /// - This replica was chosen to win a split-brain, but the registry had no quorum to record
    ///   that.
    pub(super) fn may_go_standalone(&self, now_ms: u64) -> bool {
        if self.votes() != VotingMode::Two || self.newer.is_some() || self.unregistered {
            return false;
        }
        let no_quorum = self
            .proposal
            .as_ref()
            .is_some_and(|proposal| proposal.no_quorum);
        if self
            .proposal
            .as_ref()
            .is_some_and(|proposal| proposal.chosen_by.is_some())
        {
            return no_quorum;
        }
        // Proof of death counts at once only if the partner cannot have gone standalone first.
        let recent = |heard_ms: u64| now_ms < heard_ms + self.timing.ping_timeout_ms;
        match self.role {
            Role::Primary | Role::Recovering => {
                let evicts_on_timeout = self.may_evict_on_timeout(now_ms)
                    && !(self.has_proposed_handover() && self.yields_to_partner(now_ms));
                !self.links.is_empty()
                    && self.links.iter().all(|(brick, link)| {
                        let incarnation = link.incarnation;
                        let clear =
                            !self.may_have_gone_standalone(*brick, incarnation, link.replied_ms);
                        clear && self.died_with_its_vote(*brick, incarnation)
                            || !recent(link.heard_ms) && evicts_on_timeout
                            || clear
                                && no_quorum
                                && (link.failed || self.is_dead(*brick, incarnation))
                    })
            }
            Role::Backup if self.epoch.in_sync.len() == 2 => {
                let primary = BrickId(self.epoch.primary);
                let incarnation =
                    ancestry::member_incarnation(&self.epoch, primary).unwrap_or(Incarnation(0));
                let clear =
                    !self.may_have_gone_standalone(primary, incarnation, self.primary_heard_ms);
                let heard = recent(self.last_heartbeat_ms);
                clear && heard && self.died_with_its_vote(primary, incarnation)
                    || clear && no_quorum && self.is_dead(primary, incarnation)
                    || now_ms >= self.last_heartbeat_ms + self.takeover_timeout_ms()
                        && self.siblings_allow_timeout(now_ms)
                        && !self.yields_to_partner(now_ms)
            }
            _ => false,
        }
    }

    /// Returns how long a primary must be silent before its backup takes over without quorum.
    pub(in crate::core) fn takeover_timeout_ms(&self) -> u64 {
        self.primary_timeout_ms() + self.timing.client_activity_ms
    }

    /// Returns whether this replica must not yet take over without quorum, because the unresponsive
    /// other replica may be primary or about to become it.
    ///
    /// A client's report that it reached the primary counts for the whole takeover timeout, because
    /// such reports arrive two heartbeats late, or more under load. This does not delay the
    /// takeover from a primary that has really failed.
    fn yields_to_partner(&self, now_ms: u64) -> bool {
        let is_recent = |since_ms: u64| now_ms < since_ms + self.takeover_timeout_ms();
        now_ms < self.successor_due_ms || self.client_heard_ms.is_some_and(is_recent)
    }

    /// Switches this replica to serving alone, without registry quorum, by storing an epoch with
    /// itself as the only member.
    ///
    /// This replica may have proposed an epoch that the registry will still commit. To keep that
    /// commit from looking like a split-brain, the proposed epoch is added to the new epoch's
    /// ancestry. If the proposed epoch already lists only this replica, it is used as the new epoch
    /// instead.
    pub(in crate::core) fn go_standalone(&mut self, out: &mut Vec<Command>) {
        let me = Copy {
            brick: self.me.0,
            incarnation: self.incarnation.0,
        };
        let proposal = self.proposal.take();
        let mut ancestors = self.unregistered_ancestors.clone();
        if self.unregistered && self.epoch.number > 0 {
            ancestors.push(self.epoch.clone());
        }
        let epoch = match proposal {
            // The proposal may still be committed, so use the very same epoch.
            Some(proposal) if proposal.next.in_sync == [me] => {
                ancestors.extend(proposal.unregistered_ancestors);
                proposal.next
            }
            Some(proposal) => {
                let after = proposal.next.number;
                ancestors.extend(proposal.unregistered_ancestors);
                ancestors.push(proposal.next);
                self.next_epoch(after, vec![me], self.me)
            }
            None => self.next_epoch(self.epoch.number, vec![me], self.me),
        };
        ancestors.sort_by_key(|epoch| epoch.number);
        ancestors.dedup();
        let before = [self.epoch_ref()]
            .into_iter()
            .chain(ancestors.iter().map(epoch_ref));
        let ancestry = extended(&self.ancestry, before);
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
}
