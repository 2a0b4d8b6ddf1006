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

use super::ancestry::Relation;
use super::{Command, Core, PartnerState, Role, VotingMode};

/// A replica's replication state, as seen by its siblings (the same host's replicas of the volume's
/// other replica sets).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pairing {
    /// In sync with another replica.
    Paired,
    /// Standalone, in an epoch that the registry has not committed yet.
    Standalone,
    /// The only in-sync replica, in an epoch that the registry has committed.
    Sole,
    /// Fenced after a split-brain.
    Fenced,
    /// Starting; its role is not determined yet.
    Starting,
    /// Out of sync, failed or missing.
    Unavailable,
}

impl Pairing {
    /// Returns whether a replica in this state may be in split-brain: it is fenced, or it is the
    /// only in-sync replica of its set.
    pub fn is_split_brain_candidate(self) -> bool {
        match self {
            Pairing::Standalone | Pairing::Sole | Pairing::Fenced => true,
            Pairing::Paired | Pairing::Starting | Pairing::Unavailable => false,
        }
    }
}

/// Whether a host made changes while it was standalone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StandaloneChanges {
    /// No changes, so discarding its epochs loses nothing.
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
        changed: StandaloneChanges,
    },
    /// Another set leads. Holds the state of the lead set's replica on this host.
    Follow(Pairing),
}

impl Siblings {
    /// Builds the summary from which a volume's lead replica set decides, for all sets, which host
    /// keeps serving in a network partition. `others` are the states of this host's replicas in the
    /// other sets. `changed` is whether this host made changes without quorum.
    pub fn for_lead(others: impl Iterator<Item = Pairing>, changed: StandaloneChanges) -> Self {
        let (mut all_in_sync, mut all_followed) = (true, true);
        for pairing in others {
            all_in_sync &= matches!(
                pairing,
                Pairing::Paired | Pairing::Standalone | Pairing::Sole
            );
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
    /// Returns this replica's replication state, such as in sync with another replica, serving
    /// without quorum, or fenced. The volume's other replicas on this host use it to pick the same
    /// side of a network partition.
    pub fn pairing(&self) -> Pairing {
        match &self.role {
            Role::Primary | Role::Recovering | Role::Backup => match self.epoch.in_sync.len() {
                2.. => Pairing::Paired,
                _ if self.unregistered => Pairing::Standalone,
                _ => Pairing::Sole,
            },
            Role::SplitBrain => Pairing::Fenced,
            Role::Starting | Role::Waiting(_) => Pairing::Starting,
            Role::Out | Role::Syncing | Role::Stopped(_) => Pairing::Unavailable,
        }
    }

    /// Handles a state update from the volume's other replicas on this host. All replica sets must
    /// pick the same side of a network partition, so this replica may be fenced, be unfenced, or
    /// continue without quorum as a result.
    pub fn siblings(&mut self, siblings: Siblings, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        if self.siblings != siblings {
            self.siblings = siblings;
            match siblings {
                Siblings::Follow(Pairing::Fenced) if self.unregistered => {
                    self.fence_on_split_brain(&mut out)
                }
                // Both replicas were fenced, and the registry turned out to hold this host's
                // ancestry.
                Siblings::Follow(Pairing::Sole) if self.can_unfence() => {
                    let same = self.epoch.clone();
                    self.begin_recovery(&same, now_ms, &mut out);
                }
                Siblings::Follow(_) | Siblings::Lead { .. } | Siblings::None => {}
            }
            self.reconcile(now_ms, &mut out);
        }
        out
    }

    /// Returns whether this primary, which was fenced after a split-brain, may resume serving. It
    /// may if the registry's epoch is an ancestor of this replica's epoch, which shows that the
    /// registry has not accepted the other side's ancestry.
    fn can_unfence(&self) -> bool {
        let serves = self.is_member() && self.epoch.primary == self.me.0;
        self.role == Role::SplitBrain && serves && self.stale_registry_epoch().is_some()
    }

    /// Returns whether this replica may continue without quorum after the other replica has timed
    /// out, with no proof of its death. A client must be active, and the volume's other replica
    /// sets must be able to continue on this host too.
    pub(super) fn may_evict_on_timeout(&self, now_ms: u64) -> bool {
        self.siblings_allow_timeout(now_ms) && self.has_active_client(now_ms)
    }

    /// Returns whether the volume's other replica sets allow this replica to continue without
    /// quorum when its partner times out. All sets must continue on the same host, so one of them,
    /// the lead set, decides:
    /// - A replica of the lead set needs every set to have an in-sync replica on this host.
    /// - A replica of another set needs the registry to list this host as the lead set's only
    ///   in-sync replica.
    ///
    /// Both cases also require an active client. A set that does not coordinate with others is
    /// always allowed.
    pub(super) fn siblings_allow_timeout(&self, now_ms: u64) -> bool {
        match self.siblings {
            Siblings::None => true,
            Siblings::Lead { all_in_sync, .. } => all_in_sync && self.has_active_client(now_ms),
            Siblings::Follow(lead) => lead == Pairing::Sole && self.has_active_client(now_ms),
        }
    }

    /// Returns whether this replica must drop its partner and continue without quorum, to keep all
    /// replica sets of the volume on the same host. It must once this host's replica of the lead
    /// set, which decides for the volume, has done so. Always `false` for a fenced or stopped
    /// replica.
    pub(super) fn must_follow_lead_standalone(&self) -> bool {
        self.siblings == Siblings::Follow(Pairing::Standalone)
            && self.votes() == VotingMode::Two
            && self.epoch.in_sync.len() == 2
            && self.is_member()
            && !matches!(self.role, Role::SplitBrain | Role::Stopped(_))
    }

    /// Returns whether this replica may resolve a possible split-brain now, by fencing itself or by
    /// registering the epoch that it created without quorum. It may have to wait for the volume's
    /// other replica sets, because all must keep the same host's data.
    pub(super) fn may_resolve_split_brain(&self, now_ms: u64) -> bool {
        match self.siblings {
            Siblings::None => true,
            // This replica has not diverged. The other sets may have been back in sync with their
            // partners for a long time.
            Siblings::Lead { .. } if !self.standalone && !self.unregistered => true,
            Siblings::Lead { all_followed, .. } => {
                all_followed && self.partner_reported_or_timed_out(now_ms)
            }
            Siblings::Follow(lead) => !matches!(lead, Pairing::Standalone | Pairing::Starting),
        }
    }

    /// Returns whether this replica can stop waiting for its partner's state, which it needs to
    /// pick the winner of a split-brain. True once the partner has reported its state in the
    /// current epoch, or the wait has timed out. The timeout is the ping timeout, counted from this
    /// epoch's first linearizable registry read.
    fn partner_reported_or_timed_out(&self, now_ms: u64) -> bool {
        let mut others = self.states.values();
        let since_ms = self.entered_ms;
        others.any(|reported| reported.at_ms > since_ms)
            || (self.quorum_ms)
                .is_some_and(|quorum_ms| now_ms >= quorum_ms + self.timing.ping_timeout_ms)
    }

    /// Returns whether another replica has diverged from this one and wins the resulting
    /// split-brain. Only the volume's lead replica set, which picks the winning host for all sets,
    /// makes this judgement; in other sets the result is `false`.
    pub(super) fn loses_split_brain(&self) -> bool {
        let has_diverged = |state: &PartnerState| self.relation_to(state) == Relation::Diverged;
        let mut others = self.states.values().map(|reported| &reported.state);
        matches!(self.siblings, Siblings::Lead { .. })
            && others.any(|state| has_diverged(state) && !self.is_survivor(state))
    }

    /// Returns whether this replica wins a split-brain, given that all replica sets of a volume
    /// must keep the same host's data. Returns `None` if the sets have not picked a host.
    ///
    /// One set, the lead set, picks the host for all. If only one host made changes during the
    /// partition, the lead set picks that host. `theirs` says whether the other host made changes.
    pub(super) fn is_survivor_by_siblings(&self, theirs: StandaloneChanges) -> Option<bool> {
        match self.siblings {
            Siblings::Follow(Pairing::Sole) => Some(true),
            Siblings::Follow(Pairing::Fenced) => Some(false),
            Siblings::Lead { changed, .. } if changed != theirs => {
                Some(changed == StandaloneChanges::Some)
            }
            Siblings::Follow(_) | Siblings::Lead { .. } | Siblings::None => None,
        }
    }

    /// Returns whether this host made changes while running without quorum. In a split-brain, a
    /// host without changes loses to a host with changes.
    ///
    /// Only the lead replica set, which picks the winning host for the whole volume, has this
    /// information. A replica of any other set conservatively returns `Some`.
    pub fn standalone_changes(&self) -> StandaloneChanges {
        match self.siblings {
            Siblings::Lead { changed, .. } => changed,
            Siblings::Follow(_) | Siblings::None => StandaloneChanges::Some,
        }
    }
}
