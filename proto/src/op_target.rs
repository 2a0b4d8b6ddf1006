//! Maps an operation to its target object, whose home set serves the operation.

use mortar_common::Gfid;

use crate::data::op::Op;

/// Returns the object by which `op` is routed: `op` goes to the replica set that stores this
/// object. For an operation on a directory entry, that is the parent directory. Returns `None` if
/// any replica set can serve `op`, or if it is a session operation.
pub fn routing_target(op: &Op) -> Option<Gfid> {
    match op {
        Op::Lookup(op) => op.parent,
        Op::Getattr(op) => op.gfid,
        Op::Readlink(op) => op.gfid,
        Op::Read(op) => op.gfid,
        Op::Readdir(op) => op.gfid,
        Op::Getxattr(op) => op.gfid,
        Op::Listxattr(op) => op.gfid,
        Op::Seek(op) => op.gfid,
        Op::Getlock(op) => op.gfid,
        Op::SumRange(op) => op.gfid,
        Op::HealStat(op) => op.gfid,
        Op::LeaveAway(op) => op.gfid,
        Op::Create(op) => op.parent,
        Op::Link(op) => op.parent,
        Op::Unlink(op) => op.parent,
        Op::Rmdir(op) => op.parent,
        Op::Rename(op) => op.from_parent,
        Op::Setattr(op) => op.gfid,
        Op::Write(op) => op.gfid,
        Op::Update(op) => op.gfid,
        Op::Fallocate(op) => op.gfid,
        Op::CopyRange(op) => op.to,
        Op::Setxattr(op) => op.gfid,
        Op::Removexattr(op) => op.gfid,
        Op::Fsync(op) => op.gfid,
        Op::Open(op) => op.gfid,
        Op::Release(op) => op.gfid,
        Op::Setlock(op) => op.gfid,
        Op::ReleaseOwner(op) => op.gfid,
        Op::GetQuota(op) => op.gfid,
        Op::SnapshotRead(op) => op.gfid,
        Op::SetProject(op) => op.gfid,
        Op::Delegate(op) => op.directory,
        Op::Statfs(_)
        | Op::ListUsage(_)
        | Op::SyncBricks(_)
        | Op::Orphans(_)
        | Op::AloneMarks(_)
        | Op::Touched(_)
        | Op::StoreSums(_)
        | Op::FetchBlocks(_)
        | Op::Cover(_)
        | Op::SessionOpen(_)
        | Op::SessionClose(_)
        | Op::Keepalive(_)
        | Op::Migrate(_)
        | Op::SnapshotOrder(_)
        | Op::MergeEnd(_) => None,
        Op::Arrive(op) => op.parent,
        Op::EndMove(op) => op.gfid,
        Op::Repoint(op) => op.pointer,
        Op::TakeOver(op) => op.object.as_ref()?.object.as_ref()?.gfid,
        Op::MakeAway(op) => op.step.as_ref().and_then(|step| step.gfid),
    }
}

/// Returns the file that `op` targets, if the kernel may have found that file through a cached and
/// possibly stale dentry. This applies to an open, getattr, setattr, setxattr, removexattr or link
/// that was made by path. Returns `None` for all other operations.
pub fn cached_dentry_target(op: &Op) -> Option<Gfid> {
    match op {
        Op::Open(open) if !open.unnamed => open.gfid,
        Op::Getattr(get) if get.by_name => get.gfid,
        Op::Setattr(set) if set.by_name => set.gfid,
        Op::Setxattr(set) if set.by_name => set.gfid,
        Op::Removexattr(remove) if remove.by_name => remove.gfid,
        Op::Link(link) if link.by_name => link.gfid,
        _ => None,
    }
}
