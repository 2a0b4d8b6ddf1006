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
    /// Returns whether a replica in this state can be one side of a split-brain, because it serves
    /// alone or is fenced. An administrator's choice of which host's data to keep applies to all
    /// such replicas of that host.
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
            Role::Split => Pairing::Fenced,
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
                // history.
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

    /// Returns whether this replica, a primary fenced after a split-brain, can resume serving. It
    /// can if the registry has not committed the other side's epoch, and still holds an ancestor of
    /// this replica's.
    fn can_unfence(&self) -> bool {
        let serves = self.is_member() && self.epoch.primary == self.me.0;
        self.role == Role::Split && serves && self.stale_registry_epoch().is_some()
    }

    /// Returns whether this replica may continue without quorum after the other replica has timed
    /// out, with no proof of its death. A client must be active, and the volume's other replica
    /// sets must be able to continue on this host too.
    pub(super) fn may_evict_on_timeout(&self, now_ms: u64) -> bool {
        self.siblings_allow_timeout(now_ms) && self.has_active_client(now_ms)
    }

    /// Returns whether this replica may continue without quorum after a timeout, given that all
    /// replica sets of the volume must continue on the same host. Always `true` for a set that
    /// decides independently; any other needs an active client.
    ///
    /// One set, the lead, decides first, and needs every set to have an in-sync replica on this
    /// host. The others may follow once the registry lists this host as the lead set's only in-sync
    /// replica.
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
            && !matches!(self.role, Role::Split | Role::Stopped(_))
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

    /// Returns whether the wait for another replica's state, which is needed to judge a
    /// split-brain, is over. It ends when a replica reports its state during the current epoch, or
    /// one ping timeout after the registry was first read with quorum in this epoch.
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

    /// Returns whether this replica wins a split-brain under the rule that all replica sets of a
    /// volume keep the same host's data, or `None` if the registry must decide.
    ///
    /// One set, the lead, picks the host, and the others follow it. If only one host made changes
    /// during the partition, that host wins. `theirs` is whether the other host made any.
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

    /// Returns whether this host made changes while running without quorum; a host that made none
    /// loses a split-brain to one that did. Only the lead replica set, which picks the winner for
    /// the whole volume, tracks this. Other sets always report changes.
    pub fn standalone_changes(&self) -> StandaloneChanges {
        match self.siblings {
            Siblings::Lead { changed, .. } => changed,
            Siblings::Follow(_) | Siblings::None => StandaloneChanges::Some,
        }
    }
}
