//! Hands the primary role to a backup. Every replica stays in sync.
//!
//! 1. Ordering pauses until all backups have every change.
//! 2. The primary stops serving reads, and proposes the same members with the other primary. That
//!    replica takes over as soon as it learns of the epoch, without waiting for the read lease.
//! 3. The old primary enters the epoch as a backup. It resumes only if the proposal is refused, or if
//!    it goes standalone.
//!
//! With two voters, a link failure can leave either replica unaware of the outcome. The successor then
//! goes standalone first, and the clients' reports keep the old primary from following. The
//! handover's epoch ID is predictable, so both replicas recognize a late commit, which is no
//! split-brain.

use mortar_common::BrickId;
use mortar_proto::data::EpochRef;
use mortar_proto::registry::Epoch;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ancestry::epoch_ref;
use super::{Command, Core, Proposal, Role};

/// A handover is cancelled if the changes in flight take longer than this.
const DRAIN_TIMEOUT_MS: u64 = 1_000;

/// A handover in progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Handover {
    Draining { to: BrickId, since_ms: u64 },
    Proposed,
}

/// Returns the epoch in which `to` succeeds the primary of `parent` by a handover.
fn handover_epoch(parent: EpochRef, to: BrickId) -> EpochRef {
    EpochRef {
        number: parent.number + 1,
        id: xxh3_64_with_seed(&to.0.to_le_bytes(), parent.id).max(1),
    }
}

impl Core {
    /// Returns whether this primary can hand its role to the backup `to`: all bricks are in sync and
    /// responsive, and have been in this epoch for `stable_ms`.
    pub fn may_hand_over(&self, to: BrickId, stable_ms: u64, now_ms: u64) -> bool {
        self.handover.is_none()
            && now_ms >= self.entered_ms + stable_ms
            && self.is_healthy(to, now_ms)
    }

    /// Starts to hand the primary role to the backup `to`, and returns the commands to execute.
    /// Does nothing unless all bricks are in sync and responsive, and have been in this epoch for
    /// `stable_ms`. The registry should be known to have a quorum, because the set serves nothing
    /// until the proposal is decided.
    pub fn hand_over(&mut self, to: BrickId, stable_ms: u64, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        if self.may_hand_over(to, stable_ms, now_ms) {
            let since_ms = now_ms;
            self.handover = Some(Handover::Draining { to, since_ms });
            self.reconcile(now_ms, &mut out);
        }
        out
    }

    pub(super) fn has_proposed_handover(&self) -> bool {
        self.handover == Some(Handover::Proposed)
    }

    /// Advances a planned transfer of the primary role to a backup. Proposes the new epoch once no
    /// change is in flight, or cancels the transfer if a replica is unhealthy or that takes too
    /// long. Ends the transfer once the proposal is decided. Must not be called while an epoch is
    /// being written to disk.
    pub(super) fn advance_handover(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        match self.handover {
            Some(Handover::Draining { to, since_ms }) => {
                let mut links = self.links.values();
                if !self.is_healthy(to, now_ms) || now_ms >= since_ms + DRAIN_TIMEOUT_MS {
                    self.handover = None;
                } else if self.pending.is_empty()
                    && links.all(|it| it.received >= self.last_replicated)
                {
                    self.handover = Some(Handover::Proposed);
                    self.successor_due_ms = now_ms + 2 * self.takeover_timeout_ms();
                    out.push(Command::SkipOrdered(self.last_number));
                    let EpochRef { number, id } = handover_epoch(self.epoch_ref(), to);
                    let next = Epoch {
                        number,
                        id,
                        in_sync: self.epoch.in_sync.clone(),
                        primary: to.0,
                    };
                    let proposal = Proposal {
                        expect: self.epoch_ref(),
                        next,
                        unregistered_ancestors: Vec::new(),
                        sent_ms: now_ms,
                        no_quorum: false,
                        chosen_by: None,
                    };
                    self.propose(proposal, out);
                }
            }
            Some(Handover::Proposed) if self.proposal.is_none() => self.handover = None,
            Some(Handover::Proposed) | None => {}
        }
    }

    /// Returns whether `epoch` is a planned transfer of the primary role to this replica, which
    /// began to serve alone without quorum before it learned of the transfer. If so, no change can
    /// have been made in `epoch`.
    pub(super) fn has_missed_handover(&self, epoch: EpochRef) -> bool {
        let mut parents = self.ancestry.iter();
        self.standalone
            && self.is_sole_member_of(&self.epoch)
            && parents.any(|parent| handover_epoch(*parent, self.me) == epoch)
    }

    /// Returns whether this replica is the primary of the current epoch, and `epoch` is the next
    /// epoch that a planned transfer of the primary role creates.
    pub(super) fn is_handover(&self, epoch: &Epoch) -> bool {
        self.epoch.primary == self.me.0
            && handover_epoch(self.epoch_ref(), BrickId(epoch.primary)) == epoch_ref(epoch)
    }

    fn is_healthy(&self, successor: BrickId, now_ms: u64) -> bool {
        let is_settled = self.role == Role::Primary
            && self.proposal.is_none()
            && self.storing.is_none()
            && self.newer.is_none()
            && self.join.is_none()
            && !self.unregistered;
        let mut bricks = self.view.iter().flat_map(|view| &view.bricks);
        is_settled
            && self.links.contains_key(&successor)
            && bricks.all(|brick| self.epoch.lists(brick.0))
            && self.links.iter().all(|(brick, link)| {
                link.up
                    && link.unacked_tail.is_none()
                    && now_ms < link.heard_ms + 2 * self.timing.heartbeat_ms
                    && !self.is_lost(*brick, link, now_ms)
            })
    }
}
