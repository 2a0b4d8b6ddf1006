//! openraft type configuration and the types stored with the log. Only the registry module uses
//! openraft.

use std::fmt;

use mortar_proto::registry::{Command, Outcome};
use serde::{Deserialize, Serialize};

/// One proposal, as stored in the Raft log.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Change {
    /// Random id used to deduplicate retries; 0 disables deduplication.
    pub id: u64,
    /// The command to apply.
    pub command: Command,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "change {:016x}", self.id)
    }
}

openraft::declare_raft_types!(
    /// Mortar's openraft type configuration.
    pub Types:
        D = Change,
        R = Outcome,
        NodeId = u64,
        Node = openraft::BasicNode,
);

pub type LogId = openraft::type_config::alias::LogIdOf<Types>;
pub type Vote = openraft::type_config::alias::VoteOf<Types>;
pub type Entry = openraft::type_config::alias::EntryOf<Types>;
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;
pub type Snapshot = openraft::type_config::alias::SnapshotOf<Types, Vec<u8>>;
pub type IoFlushed = openraft::storage::IOFlushed<Types>;
pub type Metrics = openraft::RaftMetrics<Types>;
pub type Raft = openraft::Raft<Types, super::state_machine::StateMachine>;

/// Identifies the pool and generation that a Raft log belongs to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PoolMeta {
    /// Id of the peer that owns the log. A log found under another identity is discarded.
    pub peer: u64,
    /// Random id of the pool; unchanged by `registry recover`.
    pub pool: u64,
    /// Human-readable generation number, raised by each recovery.
    pub generation: u64,
    /// Random id of the generation. Distinguishes generations that were started independently.
    pub generation_id: u64,
    /// The inviter's log index when this peer was invited, or 0 if it bootstrapped the generation.
    /// Older messages about this peer's membership refer to an earlier membership.
    pub joined_at: u64,
    /// Bootstrap commands still to be proposed. Persisted until applied, so that they survive a
    /// crash.
    pub founding: Vec<Command>,
}
