//! Names whose object was lost with a replica set that the administrator has given up.
//!
//! The kernel removes only names that it can look up. So such a name gets a placeholder inode: it
//! has the object's type, belongs to root, and returns EIO for everything but stat(2).

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use mortar_common::Gfid;
use mortar_common::placement::SetIndex;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Object, Op, Time};

use super::Fs;
use crate::cache::NodeId;
use mortar_client::session::Answer;

/// The placeholders. Each lives as long as the kernel's inode.
#[derive(Debug, Default)]
pub struct Dangling {
    is_used: AtomicBool,
    objects: Mutex<HashMap<NodeId, Object>>,
}

impl Dangling {
    pub fn forget(&self, node: NodeId) {
        if self.is_used.load(Ordering::Relaxed) {
            self.lock().remove(&node);
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<NodeId, Object>> {
        self.objects.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Fs {
    /// Whether names may point to objects that this set has lost.
    pub(super) fn was_given_up(&self, set: SetIndex) -> bool {
        self.router.layout().is_some_and(|it| it.was_given_up(set))
    }

    /// The placeholder for a pointer whose object is missing, if its set was given up.
    pub(super) fn placeholder(&self, pointed_to: &Object) -> Option<Object> {
        let gfid = pointed_to
            .gfid
            .filter(|it| self.was_given_up(self.home_of(*it)))?;
        let time = Some(Time::default());
        let object = Object {
            nlink: 1,
            elsewhere: false,
            atime: time,
            mtime: time,
            ctime: time,
            ..*pointed_to
        };
        self.dangling.is_used.store(true, Ordering::Relaxed);
        self.dangling.lock().insert(self.inodes.node(gfid), object);
        Some(object)
    }

    /// Rewrites the ESTALE that a set answers for a placeholder.
    pub(super) fn answer_for_dangling(&self, gfid: Gfid, is_stat: bool, answer: &mut Answer) {
        let first = answer.results.first_mut();
        let Some(result) = first.filter(|result| result.errno == libc::ESTALE) else {
            return;
        };
        match self.dangling.lock().get(&self.inodes.node(gfid)) {
            Some(object) if is_stat => (result.errno, result.objects) = (0, vec![*object]),
            Some(_) => result.errno = libc::EIO,
            None => {}
        }
    }
}

/// Whether a request asks for attributes and nothing else.
pub(super) fn is_stat(ops: &[Op]) -> bool {
    let is_plain = |op: &Op| matches!(&op.op, Some(OpKind::Getattr(get)) if !get.for_open);
    ops.iter().all(is_plain)
}
