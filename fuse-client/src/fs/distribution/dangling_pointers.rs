//! Directory entries whose object was lost with a replica set that the administrator has abandoned.
//!
//! The kernel removes only entries that it can look up, so such an entry gets a placeholder inode.
//! It has the object's type, belongs to root, and returns EIO for everything but stat(2).

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};

use mortar_client::session::CallReply;
use mortar_common::Gfid;
use mortar_common::placement::SetIndex;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Object, Op, Time};
use mortar_sys::{Mutex, MutexGuard};

use crate::cache::NodeId;
use crate::fs::Fs;

/// The placeholder inodes. Each is kept until the kernel forgets it.
#[derive(Debug, Default)]
pub struct Placeholders {
    is_used: AtomicBool,
    objects: Mutex<HashMap<NodeId, Object>>,
}

impl Placeholders {
    pub fn forget(&self, node: NodeId) {
        if self.is_used.load(Ordering::Relaxed) {
            self.lock().remove(&node);
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<NodeId, Object>> {
        self.objects.lock()
    }
}

/// Substitutes placeholder inodes for the objects of an abandoned replica set.
#[derive(Clone, Copy)]
pub(in crate::fs) struct DanglingPointers<'a> {
    fs: &'a Fs,
}

impl Fs {
    /// Returns the accessor that handles dangling directory entries, whose objects were lost with
    /// another replica set.
    pub(in crate::fs) fn dangling_pointers(&self) -> DanglingPointers<'_> {
        DanglingPointers { fs: self }
    }
}

impl DanglingPointers<'_> {
    /// Returns whether the administrator has abandoned the replica set `set` as lost, so that
    /// directory entries may point to objects that no longer exist.
    fn is_set_abandoned(self, set: SetIndex) -> bool {
        self.fs.router.layout().is_some_and(|it| it.was_lost(set))
    }

    /// Creates a placeholder inode for `target` and returns its attributes. `target` is an object
    /// whose replica set was lost, while its directory entry survives in another set. The
    /// placeholder lets the kernel look up and remove the entry. Returns `None` unless the
    /// administrator has abandoned the object's set as lost.
    pub(in crate::fs) fn create_placeholder(self, target: &Object) -> Option<Object> {
        let gfid = target
            .gfid
            .filter(|it| self.is_set_abandoned(self.fs.homes().home_of(*it)))?;
        let time = Some(Time::default());
        let object = Object {
            nlink: 1,
            elsewhere: false,
            atime: time,
            mtime: time,
            ctime: time,
            ..*target
        };
        self.fs.placeholders.is_used.store(true, Ordering::Relaxed);
        self.fs
            .placeholders
            .lock()
            .insert(self.fs.inodes.node(gfid), object);
        Some(object)
    }

    /// Replaces the ESTALE in `reply` if the object `gfid` was lost with its replica set and the
    /// client has a placeholder inode for it. A stat (`is_stat`) then returns the placeholder's
    /// attributes, and any other request fails with EIO. This lets users look up and remove the
    /// lost object's directory entry.
    pub(in crate::fs) fn rewrite_reply(self, gfid: Gfid, is_stat: bool, reply: &mut CallReply) {
        let first = reply.results.first_mut();
        let Some(result) = first.filter(|result| result.errno == libc::ESTALE) else {
            return;
        };
        match self.fs.placeholders.lock().get(&self.fs.inodes.node(gfid)) {
            Some(object) if is_stat => (result.errno, result.objects) = (0, vec![*object]),
            Some(_) => result.errno = libc::EIO,
            None => {}
        }
    }
}

/// Returns whether all `ops` are GETATTR operations that are not part of an open.
pub(in crate::fs) fn is_stat(ops: &[Op]) -> bool {
    let is_plain = |op: &Op| matches!(&op.op, Some(OpKind::Getattr(get)) if !get.for_open);
    ops.iter().all(is_plain)
}
