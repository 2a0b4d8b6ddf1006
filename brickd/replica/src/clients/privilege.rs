//! The requests that a connection may send. Pure.

use mortar_common::FsError;
use mortar_proto::data::Request;
use mortar_proto::data::op::Op;
use mortar_proto::{INTER_SET_MOUNT_POINT, OpClass};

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
    /// Checks that this privilege level allows every operation of `request`. If not, none of them
    /// may run. Fails with EPERM if only a peer may send the request, and with EROFS (EIO for a
    /// retransmission) if it needs write access.
    pub fn check(self, request: &Request) -> Result<(), FsError> {
        if self == Privilege::Peer {
            return Ok(());
        }
        let is_internal = request.for_set || request.split_brain_work != 0;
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
    if matches!(op, Op::SessionOpen(open) if open.mount_point == INTER_SET_MOUNT_POINT) {
        return Privilege::Peer;
    }
    match OpClass::of(op) {
        OpClass::Read | OpClass::Session => Privilege::Read,
        OpClass::Change | OpClass::BufferedChange => Privilege::Write,
        OpClass::PeerRead | OpClass::Peer => Privilege::Peer,
    }
}
