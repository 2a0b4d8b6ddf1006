//! The simulator's data types: registers, changes, messages and events.

use brickd_replica::core::{ChangeAck, ProposalOutcome, RegistryView};
use mortar_proto::data::{CopyState, CopySynced, EpochRef, Recorded, SessionState, Time};
use mortar_proto::registry::Epoch;

/// Index of a host. Hosts with a replica come first.
pub type HostNo = usize;
/// Index of a client.
pub type ClientNo = usize;
/// Identifies a register: a directory entry or block with an optional value, or a lock, whose value
/// is its owner's session.
pub type Key = u8;

/// The value of a register, and the number of the change that wrote it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Cell {
    pub version: u64,
    /// The [`Change::id`] of that change.
    pub change_id: u64,
    pub value: Option<u64>,
}

/// An operation that a client requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientOp {
    Read(Key),
    /// Sets the value unconditionally.
    Write(Key, u64),
    /// Sets the value if the register is empty.
    Create(Key, u64),
    /// Removes the value.
    Unlink(Key),
    /// Makes the acknowledged changes to the register durable.
    Fsync(Key),
    /// Opens the session.
    Open,
    /// Takes a lock for the given session, unless another session holds it.
    Lock(Key, u64),
    /// Releases a lock if the given session holds it.
    Unlock(Key, u64),
    /// Releases a lock because the given session ended. Clients never send this.
    Expire(Key, u64),
}

impl ClientOp {
    pub fn is_fsync(self) -> bool {
        matches!(self, ClientOp::Fsync(_))
    }

    /// Returns this operation with its lock owner replaced by `session`. Operations other than lock
    /// and unlock are unchanged.
    pub fn in_session(self, session: u64) -> Self {
        match self {
            ClientOp::Lock(key, _) => ClientOp::Lock(key, session),
            ClientOp::Unlock(key, _) => ClientOp::Unlock(key, session),
            other => other,
        }
    }

    pub fn key(self) -> Key {
        match self {
            ClientOp::Read(key)
            | ClientOp::Write(key, _)
            | ClientOp::Create(key, _)
            | ClientOp::Unlink(key)
            | ClientOp::Fsync(key)
            | ClientOp::Lock(key, _)
            | ClientOp::Unlock(key, _)
            | ClientOp::Expire(key, _) => key,
            ClientOp::Open => Key::MAX,
        }
    }
}

/// The result of a client operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Outcome {
    Done,
    Exists,
    NotFound,
    NoSpace,
    /// Another session holds the lock.
    WouldBlock,
    Value(Option<u64>),
}

impl Outcome {
    /// Returns the errno that the product's reply cache stores for this outcome; 0 for success.
    pub fn errno(self) -> i32 {
        match self {
            Outcome::Done | Outcome::Value(_) => 0,
            Outcome::Exists => libc::EEXIST,
            Outcome::NotFound => libc::ENOENT,
            Outcome::NoSpace => libc::ENOSPC,
            Outcome::WouldBlock => libc::EAGAIN,
        }
    }

    /// Converts an errno from the reply cache back to an outcome. Any unknown value maps to
    /// success.
    pub fn from_errno(errno: i32) -> Self {
        let refusals = [
            Outcome::Exists,
            Outcome::NotFound,
            Outcome::NoSpace,
            Outcome::WouldBlock,
        ];
        let found = refusals.into_iter().find(|it| it.errno() == errno);
        found.unwrap_or(Outcome::Done)
    }
}

/// The content of a reply to a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplyBody {
    Outcome(Outcome),
    Redirect(Option<HostNo>),
    RetryLater,
    /// The session is unknown or has ended.
    SessionEnded,
}

/// The effect of an ordered change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    Set {
        before: Option<u64>,
        value: Option<u64>,
    },
    Fsync,
    /// Opens a session.
    Begin,
    /// Ends the given session.
    End(u64),
    /// Takes or releases a lock for the change's session.
    Lock {
        unlock: bool,
    },
    /// Records the outcome of a retried request that changed nothing.
    Settled(Outcome),
    /// Heals the register to the primary's value; `None` heals the object's attributes instead.
    Heal(Option<Cell>),
    /// Makes all changes sent so far durable, and confirms that.
    Sync,
}

impl Step {
    /// Returns whether this step belongs to a heal, and so goes to one replica only.
    pub fn is_heal(self) -> bool {
        matches!(self, Step::Heal(_) | Step::Sync)
    }

    /// Returns whether this step changes only session state and never touches the disk.
    pub fn is_memory_only(self) -> bool {
        matches!(
            self,
            Step::Begin | Step::End(_) | Step::Lock { .. } | Step::Settled(_)
        )
    }
}

/// One ordered change.
#[derive(Clone, Copy, Debug)]
pub struct Change {
    pub number: u64,
    /// A globally unique id. Numbers may repeat across the two sides of a split-brain.
    pub id: u64,
    pub epoch: EpochRef,
    pub time: Time,
    pub key: Key,
    pub step: Step,
    /// The session of the originating request; 0 if there is none.
    pub session: u64,
    pub seq: u64,
}

/// A message on a replication stream, in either direction.
#[derive(Clone, Debug)]
pub enum StreamMessage {
    Change {
        change: Change,
        complete: u64,
        /// The change number up to which each replica has confirmed durability.
        synced: Vec<CopySynced>,
    },
    /// Acknowledges a change. All changes up to `synced` are durable; 0 reports nothing.
    Ack {
        number: u64,
        answer: ChangeAck,
        synced: u64,
    },
    /// The reply cache, sessions and locks for a joining replica.
    SessionSnapshot(Vec<Recorded>, Vec<SessionState>),
    SessionSnapshotAck,
    /// Confirms that the sender has synced all changes up to this number, and recorded that.
    Confirm(u64),
}

/// A message between two processes outside a replication stream.
#[derive(Clone, Debug)]
pub enum PeerMessage {
    Heartbeat {
        epoch: EpochRef,
        sent: u64,
    },
    HeartbeatReply {
        epoch: EpochRef,
        sent: u64,
        /// Whether the sender's disk is full.
        full: bool,
    },
    Query(u64),
    Goodbye {
        incarnation: u64,
        process: bool,
    },
    State(u64, Box<CopyState>),
    Open {
        conn: usize,
        incarnation: u64,
        from_incarnation: u64,
        epoch: EpochRef,
        joined: bool,
    },
    Opened {
        conn: usize,
        last_number: u64,
        /// The change number up to which the sender has recorded durability.
        synced: u64,
    },
    OpenRejected {
        conn: usize,
    },
    TailRequest {
        epoch: EpochRef,
    },
    Tail {
        epoch: EpochRef,
        changes: Vec<Change>,
    },
}

/// The epoch state that a replica writes to its `.mortar/volume`.
#[derive(Clone, Debug)]
pub struct Stored {
    pub epoch: Epoch,
    pub ancestry: Vec<EpochRef>,
    pub standalone: bool,
}

/// An epoch proposal in flight to the registry.
#[derive(Clone, Debug)]
pub struct EpochProposal {
    pub host: HostNo,
    pub incarnation: u64,
    pub expect: EpochRef,
    pub next: Epoch,
    pub standalone_epochs: Vec<Epoch>,
    /// Whether the proposer was already told that there is no quorum. The proposal may still
    /// commit.
    pub late: bool,
}

/// A request from a client.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    pub client: ClientNo,
    pub session: u64,
    pub seq: u64,
    pub op: ClientOp,
    /// Number of earlier attempts to send this request.
    pub attempt: u32,
}

/// A reply to a client.
#[derive(Clone, Copy, Debug)]
pub struct Reply {
    pub client: ClientNo,
    pub host: HostNo,
    pub session: u64,
    pub seq: u64,
    pub attempt: u32,
    pub body: ReplyBody,
    pub by_primary: bool,
}

/// An event in the simulator's time-ordered queue.
#[derive(Clone, Debug)]
pub enum Event {
    Tick {
        host: HostNo,
        incarnation: u64,
    },
    Stream {
        conn: usize,
        to: HostNo,
        message: StreamMessage,
    },
    StreamDown {
        conn: usize,
        at: HostNo,
    },
    Note {
        from: HostNo,
        to: HostNo,
        note: PeerMessage,
    },
    Apply {
        host: HostNo,
        incarnation: u64,
        number: u64,
    },
    Stored {
        host: HostNo,
        incarnation: u64,
        stored: Stored,
    },
    Gone {
        at: HostNo,
        incarnation: u64,
        of: HostNo,
        dead_incarnation: u64,
    },
    Sync {
        host: HostNo,
        incarnation: u64,
    },
    Heal {
        host: HostNo,
        incarnation: u64,
    },
    /// A fenced replica merges the next part of its standalone changes.
    Merge {
        host: HostNo,
        incarnation: u64,
    },
    Decide(EpochProposal),
    Decided {
        host: HostNo,
        incarnation: u64,
        expect: EpochRef,
        what: ProposalOutcome,
    },
    Read {
        host: HostNo,
        incarnation: u64,
    },
    View {
        host: HostNo,
        incarnation: u64,
        view: Box<RegistryView>,
    },
    ClientRequest(HostNo, Request),
    ClientReply(Reply),
    PrimaryReachable {
        host: HostNo,
    },
    Client {
        client: ClientNo,
        turn: u64,
    },
    Fault(usize),
    ClearFault(usize),
    Start(HostNo),
    /// The process of a gracefully stopped brick exits.
    End {
        host: HostNo,
        incarnation: u64,
    },
    /// A paused process resumes.
    Resume(HostNo),

    /// The administrator checks and advances the migration of the replica set.
    Migrate,
    CheckConvergence,
}
