//! Classifies the operations of the data plane. Access control, the read-only option and the primary's
//! dispatch all read this one table.

use crate::data::op::Op;

/// What an operation does, and who sends it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpClass {
    /// A mount reads. It takes no conflict keys.
    Read,
    /// A mount manages its session, opens and locks, or syncs. No file changes.
    Session,
    /// A mount changes a file or a directory.
    Change,
    /// A mount flushes writes that it has acknowledged under a write lease.
    BufferedChange,
    /// Another replica set reads. It takes no conflict keys.
    PeerRead,
    /// Any other operation between replicas or between replica sets.
    Peer,
}

impl OpClass {
    /// Returns the class of `op`.
    pub fn of(op: &Op) -> OpClass {
        match op {
            Op::Open(open) if open.truncate => OpClass::Change,
            Op::Delegate(it) if it.directory.is_some() => OpClass::Change,
            Op::Lookup(_)
            | Op::Getattr(_)
            | Op::Readlink(_)
            | Op::Read(_)
            | Op::Readdir(_)
            | Op::Statfs(_)
            | Op::GetQuota(_)
            | Op::Getxattr(_)
            | Op::Listxattr(_)
            | Op::Seek(_)
            | Op::Getlock(_)
            | Op::SnapshotRead(_) => OpClass::Read,
            Op::Fsync(_)
            | Op::SessionOpen(_)
            | Op::SessionClose(_)
            | Op::Open(_)
            | Op::Release(_)
            | Op::Setlock(_)
            | Op::ReleaseOwner(_)
            | Op::Delegate(_)
            | Op::Keepalive(_) => OpClass::Session,
            Op::Create(_)
            | Op::Link(_)
            | Op::Unlink(_)
            | Op::Rmdir(_)
            | Op::Rename(_)
            | Op::Setattr(_)
            | Op::Write(_)
            | Op::Fallocate(_)
            | Op::CopyRange(_)
            | Op::Setxattr(_)
            | Op::Removexattr(_) => OpClass::Change,
            Op::Update(_) => OpClass::BufferedChange,
            Op::LeaveAway(_) | Op::ListUsage(_) => OpClass::PeerRead,
            Op::SumRange(_)
            | Op::HealStat(_)
            | Op::Orphans(_)
            | Op::AloneMarks(_)
            | Op::Touched(_)
            | Op::StoreSums(_)
            | Op::FetchBlocks(_)
            | Op::Cover(_)
            | Op::MergeEnd(_)
            | Op::MakeAway(_)
            | Op::Arrive(_)
            | Op::EndMove(_)
            | Op::TakeOver(_)
            | Op::Repoint(_)
            | Op::SetProject(_)
            | Op::SyncBricks(_)
            | Op::SnapshotOrder(_)
            | Op::Migrate(_) => OpClass::Peer,
        }
    }
}
