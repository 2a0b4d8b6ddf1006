//! GETATTR and SETATTR.

use std::sync::Arc;
use std::time::Duration;

use mortar_common::FsError;
use mortar_proto::data::{Caller, SetAttr, SetTime, op, set_time};

use crate::cache::{Attrs, NodeId, Timestamp, WriteOrigin};
use crate::fs::InFlight;
use crate::fs::credentials::with_ids;
use crate::fs::file_io::handles::File;
use crate::fs::{Fs, FsResult, KillSetId, is_unprivileged, target_object};
use mortar_client::session::is_unmounting;

/// The new value of a timestamp in SETATTR.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TimeChange {
    /// The current time on the primary.
    Now,
    /// An explicit time.
    To(Timestamp),
}

/// The attributes that a SETATTR changes. An empty change clears file capabilities and, unless the
/// caller is root, setuid and setgid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[allow(missing_docs)] // The fields are named as in stat(2).
pub struct AttrChange {
    /// The file handle, if the change is made through an open file.
    pub handle: Option<u64>,
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub size: Option<u64>,
    pub atime: Option<TimeChange>,
    pub mtime: Option<TimeChange>,
    pub kill: KillSetId,
}

impl Fs {
    /// Returns an inode's attributes and their remaining TTL, from the cache if unexpired and
    /// otherwise from the primary. Records them as reported to the kernel. Two cases get the last
    /// known attributes with a zero TTL: a directory that this mount removed, and umount(8)'s stat
    /// of the mount point, which must not block.
    pub fn getattr(&self, caller: Caller, node: NodeId) -> FsResult<(Attrs, Duration)> {
        if node.is_in_snapshots() {
            return self.snapshots().getattr(caller, node);
        }
        let gfid = self.inodes.gfid(node)?;
        self.write_buffers.flush_file(caller, gfid)?;
        let report = |attrs: Attrs, sent_at| {
            self.inodes.record_getattr(node, &attrs);
            Ok((attrs, self.attr_timeout(gfid, &attrs, sent_at)?))
        };
        if let Some((attrs, sent_at)) = self.cached_attrs(node, gfid) {
            return report(attrs, sent_at);
        }
        // umount(8) stats the mount point, and must not block on an unreachable volume.
        if node == NodeId::ROOT
            && is_unmounting(caller.pid)
            && let Some(last) = self.inodes.last_dir_attrs(node)
        {
            return Ok((last, Duration::ZERO));
        }
        let answer = self.read_op(caller, op::Op::getattr(gfid));
        if let (Err(FsError::Stale), Some(removed)) = (&answer, self.inodes.removed_dir_attrs(node))
        {
            return Ok((removed, Duration::ZERO));
        }
        self.record_if_estale(caller, &answer);
        let (result, _, sent_at) = answer?;
        let attrs = self
            .inodes
            .update_attrs(target_object(&result)?, sent_at)
            .ok_or(FsError::Io)?;
        report(attrs, sent_at)
    }

    /// Changes the attributes of an inode (FUSE SETATTR), and returns the new attributes and their
    /// TTL. Also clears setuid, setgid and file capabilities where Linux requires it, as on chown
    /// or before an unprivileged write.
    ///
    /// After a failed direct write, the kernel may try to truncate the file back to its old size.
    /// That truncate is not applied, because it could destroy data appended by another mount.
    pub fn setattr(
        self: &Arc<Self>,
        caller: Caller,
        node: NodeId,
        change: AttrChange,
    ) -> FsResult<(Attrs, Duration)> {
        let gfid = self.inodes.gfid(node)?;
        let chowns = change.uid.is_some() || change.gid.is_some();
        let clears_only = AttrChange {
            kill: KillSetId::default(),
            handle: None,
            ..change
        } == AttrChange::default();
        // A chown(2) that changes nothing also clears setuid and setgid, which only the owner may
        // do. Before a write, any user may.
        if clears_only
            && is_unprivileged(&caller)
            && !self.handles.is_open(gfid)
            && let Some(attrs) = self.inodes.last_attrs(node)
            && attrs.uid != with_ids(caller).uid
            && has_set_id(attrs.mode)
        {
            return Err(FsError::NotPermitted);
        }
        let through = change.handle.map(|handle| self.handles.file(handle));
        let through = through.transpose()?;
        let sizes_only = AttrChange {
            size: change.size,
            handle: change.handle,
            kill: change.kill,
            ..AttrChange::default()
        } == change;
        if let (Some(size), Some(file), true) = (change.size, &through, sizes_only)
            && InFlight::replayed_change().is_none()
            && let Some(unchanged) = self
                .cached_pages()
                .intercept_rollback_truncate(caller, node, file, size)?
        {
            return Ok(unchanged);
        }
        let kills = change
            .kill
            .resolve(|| (change.size.is_some() || clears_only) && is_unprivileged(&caller));
        // The kernel passes a file handle only for ftruncate(2).
        let by_name = through.is_none()
            && !self.retries.take_retry_of(caller.pid, node)
            && (change.size.is_some() || !self.handles.is_open(gfid));
        let setattr = SetAttr {
            gfid: Some(gfid),
            mode: change.mode,
            uid: change.uid,
            gid: change.gid,
            size: change.size,
            atime: change.atime.map(set_time),
            mtime: change.mtime.map(set_time),
            kill_suidgid: chowns || kills,
            drop_capability: clears_only,
            by_name,
            kill_sgid_of: None,
        };
        if let Some(attrs) = self.buffer_writer().add_attributes(caller, node, setattr)? {
            return Ok((attrs, Duration::ZERO));
        }
        let files: Vec<&File> = through.iter().map(|file| &**file).collect();
        let changed = self.change_op_for_files(&files, caller, op::Op::Setattr(setattr));
        // Not only if `by_name`: another thread may have closed the file meanwhile.
        if through.is_none() {
            self.record_if_estale(caller, &changed);
        }
        let (result, sent_at) = changed?;
        let attrs = self
            .inodes
            .update_attrs(target_object(&result)?, sent_at)
            .ok_or(FsError::Io)?;
        if let Some(size) = change.size {
            self.cached_pages().wait_for_raised_size(gfid);
            self.handles.record_truncate(gfid, size);
            self.inodes
                .record_write(node, attrs.data_counter, WriteOrigin::Syscall);
        }
        self.inodes.record_reported(node, &attrs);
        // No recall can overtake the reply to a logged change.
        if InFlight::current().is_some_and(|it| it.delegation.get().is_some()) {
            return Ok((attrs, self.attr_timeout(gfid, &attrs, sent_at)?));
        }
        Ok((attrs, self.changed_attr_timeout(gfid, sent_at)))
    }
}

fn has_set_id(mode: u32) -> bool {
    let runs_as_group = libc::S_ISGID | libc::S_IXGRP;
    mode & libc::S_ISUID != 0 || mode & runs_as_group == runs_as_group
}

fn set_time(change: TimeChange) -> SetTime {
    let when = match change {
        TimeChange::Now => set_time::When::Now(true),
        TimeChange::To(time) => set_time::When::At(time.into()),
    };
    SetTime { when: Some(when) }
}
