//! The requests that a connection may send. Pure.

use mortar_common::FsError;
use mortar_proto::INTER_SET_MOUNT_POINT;
use mortar_proto::data::Request;
use mortar_proto::data::op::Op;

/// What the caller of a connection may do. Each level includes the lower ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Privilege {
    /// Reads, opens and locks.
    Read,
    /// The changes that a mount makes.
    Write,
    /// Operations between replicas and between replica sets.
    Peer,
}

impl Privilege {
    /// Checks `request`. If this fails, none of its operations may run.
    pub fn check(self, request: &Request) -> Result<(), FsError> {
        if self == Privilege::Peer {
            return Ok(());
        }
        let is_internal = request.for_set || request.split_work != 0;
        let needed = request.ops.iter().flat_map(|it| &it.op).map(needed_by);
        match needed
            .chain(is_internal.then_some(Privilege::Peer))
            .max()
            .filter(|it| *it > self)
        {
            None | Some(Privilege::Read) => Ok(()),
            // EROFS means "no effect", but the first transmission may have run under a former right.
            Some(Privilege::Write) if request.again => Err(FsError::Io),
            Some(Privilege::Write) => Err(FsError::ReadOnly),
            Some(Privilege::Peer) => Err(FsError::NotPermitted),
        }
    }
}

fn needed_by(op: &Op) -> Privilege {
    match op {
        Op::Open(open) if open.truncate => Privilege::Write,
        Op::SessionOpen(open) if open.mount_point == INTER_SET_MOUNT_POINT => Privilege::Peer,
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
        | Op::Fsync(_)
        | Op::SessionOpen(_)
        | Op::SessionClose(_)
        | Op::Open(_)
        | Op::Release(_)
        | Op::Setlock(_)
        | Op::ReleaseOwner(_)
        | Op::Keepalive(_) => Privilege::Read,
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
        | Op::Removexattr(_)
        | Op::Update(_) => Privilege::Write,
        Op::SumRange(_)
        | Op::HealStat(_)
        | Op::Orphans(_)
        | Op::LeaveAway(_)
        | Op::AloneMarks(_)
        | Op::Touched(_)
        | Op::StoreSums(_)
        | Op::MergeEnd(_)
        | Op::MakeAway(_)
        | Op::Arrive(_)
        | Op::EndMove(_)
        | Op::TakeOver(_)
        | Op::Repoint(_)
        | Op::SetProject(_)
        | Op::SyncBricks(_)
        | Op::ListUsage(_)
        | Op::Migrate(_) => Privilege::Peer,
    }
}
