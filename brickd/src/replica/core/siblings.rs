//! Coordinates standalone mode across the replica sets of a volume on two hosts without a witness:
//! either all replicas of a host go standalone, or none does.
//!
//! A directory entry in one set can point to an object in another. After a split-brain, all sets
//! must therefore continue with the replicas of the same host. The *lead set*, the first set with a
//! replica on both hosts, decides:
//! - Its replica goes standalone on a timeout only if a client is active and every set has an
//!   in-sync replica on this host.
//! - The other sets then follow, even if their partner has become reachable again.
//! - Only after that does the lead set resolve the split-brain: one replica is fenced, and the
//!   other's epoch is registered.
//! - The other replicas on each host do the same as its lead replica.
//!
//! If one host changed nothing while standalone, the other host survives.
//!
//! The cost: until a heal completes, the volume blocks on a host that disappears without proof of
//! death.
//!
//! With three voters, every epoch is committed before any replica acts in it, so the sets need no
//! coordination.

use super::history::Relation;
use super::{Command, Core, PartnerState, Role, Votes};

/// A replica's replication state, as seen by its siblings (the same host's replicas of the volume's
/// other replica sets).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pairing {
    /// In sync with another replica.
    Paired,
    /// Standalone, in an epoch that the registry has not committed yet.
    Alone,
    /// The only in-sync replica, in an epoch that the registry has committed.
    Sole,
    /// Fenced after a split-brain.
    Closed,
    /// Starting; its role is not determined yet.
    Starting,
    /// Out of sync, failed or missing.
    Away,
}

impl Pairing {
    /// Returns whether a replica in this state can be one side of a split-brain. The
    /// administrator's choice of a survivor applies to all such replicas of a host.
    pub fn is_a_side(self) -> bool {
        match self {
            Pairing::Alone | Pairing::Sole | Pairing::Closed => true,
            Pairing::Paired | Pairing::Starting | Pairing::Away => false,
        }
    }
}

/// Whether a host made changes while it was standalone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AloneWork {
    /// No changes, so discarding its history loses nothing.
    None,
    /// Changes were made, or it is unknown.
    Some,
}

/// The input that a replica receives from its host's replicas of the volume's other replica sets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Siblings {
    /// There are no other sets, or this set decides independently.
    #[default]
    None,
    /// This replica belongs to the lead set, which decides for the volume.
    Lead {
        /// Every other set has an in-sync replica on this host.
        all_in_sync: bool,
        /// No other set is still paired, so none can go standalone later.
        all_followed: bool,
        /// Whether any replica on this host has changes that the other host lacks.
        changed: AloneWork,
    },
    /// Another set leads. Holds the state of the lead set's replica on this host.
    Follow(Pairing),
}

impl Siblings {
    /// Builds the input for the lead set's replica from the states of the host's `others` replicas,
    /// and from whether the host made changes while standalone.
    pub fn to_lead(others: impl Iterator<Item = Pairing>, changed: AloneWork) -> Self {
        let (mut all_in_sync, mut all_followed) = (true, true);
        for pairing in others {
            all_in_sync &= matches!(pairing, Pairing::Paired | Pairing::Alone | Pairing::Sole);
            all_followed &= pairing != Pairing::Paired;
        }
        Siblings::Lead {
            all_in_sync,
            all_followed,
            changed,
        }
    }
}

impl Core {
    /// Returns this replica's replication state for its siblings, the same host's replicas of the
    /// volume's other replica sets.
    pub fn pairing(&self) -> Pairing {
        match &self.role {
            Role::Primary | Role::Recovering | Role::Backup => match self.epoch.in_sync.len() {
                2.. => Pairing::Paired,
                _ if self.unseen => Pairing::Alone,
                _ => Pairing::Sole,
            },
            Role::Split => Pairing::Closed,
            Role::Starting | Role::Waiting(_) => Pairing::Starting,
            Role::Out | Role::Syncing | Role::Stopped(_) => Pairing::Away,
        }
    }

    /// Handles a state update from this host's replicas of the volume's other replica sets.
    /// Following the lead set may fence this replica, unfence it or make it standalone.
    pub fn siblings(&mut self, siblings: Siblings, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        if self.siblings != siblings {
            self.siblings = siblings;
            match siblings {
                Siblings::Follow(Pairing::Closed) if self.unseen => self.split(&mut out),
                // Both replicas were fenced, and the registry turned out to hold this host's
                // history.
                Siblings::Follow(Pairing::Sole) if self.was_closed_in_vain() => {
                    let same = self.epoch.clone();
                    self.begin_recovery(&same, now_ms, &mut out);
                }
                Siblings::Follow(_) | Siblings::Lead { .. } | Siblings::None => {}
            }
            self.settle(now_ms, &mut out);
        }
        out
    }

    /// Returns whether this replica is a fenced primary that can resume, because the registry still
    /// holds an ancestor of its epoch.
    fn was_closed_in_vain(&self) -> bool {
        let serves = self.is_listed() && self.epoch.primary == self.me.0;
        self.role == Role::Split && serves && self.unseen_expect().is_some()
    }

    /// Returns whether, with two voters, this replica may continue without a partner that has
    /// merely timed out. This requires an active client and the consent of the sibling sets.
    pub(super) fn may_judge_silence(&self, now_ms: u64) -> bool {
        self.silence_counts(now_ms) && self.a_client_is_here(now_ms)
    }

    /// Returns whether the sibling sets allow this replica to act on its partner's timeout, with
    /// two voters.
    ///
    /// Coordinated sets also require an active client: where split-brains are not merged, diverging
    /// without one benefits nobody.
    pub(super) fn silence_counts(&self, now_ms: u64) -> bool {
        match self.siblings {
            Siblings::None => true,
            Siblings::Lead { all_in_sync, .. } => all_in_sync && self.a_client_is_here(now_ms),
            Siblings::Follow(lead) => lead == Pairing::Sole && self.a_client_is_here(now_ms),
        }
    }

    /// Returns whether this replica must go standalone because the lead set's replica on this host
    /// has done so.
    pub(super) fn follows_alone(&self) -> bool {
        self.siblings == Siblings::Follow(Pairing::Alone)
            && self.votes() == Votes::Two
            && self.epoch.in_sync.len() == 2
            && self.is_listed()
            && !matches!(self.role, Role::Split | Role::Stopped(_))
    }

    /// Returns whether the sibling sets allow this replica to resolve a possible split-brain now,
    /// by fencing itself or by registering its standalone epoch.
    pub(super) fn may_meet_the_other_side(&self, now_ms: u64) -> bool {
        match self.siblings {
            Siblings::None => true,
            // This replica has not diverged. The other sets may have been back in sync with their
            // partners for a long time.
            Siblings::Lead { .. } if !self.alone && !self.unseen => true,
            Siblings::Lead { all_followed, .. } => {
                all_followed && self.knows_the_other_side(now_ms)
            }
            Siblings::Follow(lead) => !matches!(lead, Pairing::Alone | Pairing::Starting),
        }
    }

    /// Returns whether the partner has reported its state since this replica went standalone, or
    /// has failed to for the ping timeout although the registry has quorum.
    fn knows_the_other_side(&self, now_ms: u64) -> bool {
        let mut others = self.states.values();
        let since_ms = self.entered_ms;
        others.any(|seen| seen.at_ms > since_ms)
            || (self.quorum_ms).is_some_and(|met| now_ms >= met + self.timing.ping_timeout_ms)
    }

    /// Returns whether this replica is in the lead set and a diverged partner is known to be the
    /// survivor of the split-brain.
    pub(super) fn loses_to_the_other_side(&self) -> bool {
        let is_apart = |state: &PartnerState| self.relation_to(state) == Relation::Diverged;
        let mut others = self.states.values().map(|seen| &seen.state);
        matches!(self.siblings, Siblings::Lead { .. })
            && others.any(|state| is_apart(state) && !self.is_base(state))
    }

    /// Returns whether this replica survives a split-brain, if the lead set has decided or only one
    /// host made changes (`theirs` is the other host's). `None` leaves the decision to the
    /// registry.
    pub(super) fn is_base_by_siblings(&self, theirs: AloneWork) -> Option<bool> {
        match self.siblings {
            Siblings::Follow(Pairing::Sole) => Some(true),
            Siblings::Follow(Pairing::Closed) => Some(false),
            Siblings::Lead { changed, .. } if changed != theirs => Some(changed == AloneWork::Some),
            Siblings::Follow(_) | Siblings::Lead { .. } | Siblings::None => None,
        }
    }

    /// Returns whether this host made changes while standalone, for reporting to the partner. A
    /// replica outside the lead set always reports that it did.
    pub fn alone_work(&self) -> AloneWork {
        match self.siblings {
            Siblings::Lead { changed, .. } => changed,
            Siblings::Follow(_) | Siblings::None => AloneWork::Some,
        }
    }
}
