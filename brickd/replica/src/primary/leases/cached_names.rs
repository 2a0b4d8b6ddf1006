//! Finds the requests from which a mount without leases gets dentries. Their directories are not
//! delegated.
//!
//! They are recorded twice. Before the execution, so that a concurrent grant is recalled by its own
//! reply; and after it, because the dentry's timeout may begin only then.

use brickd_namespace::session_state::SessionTable;
use mortar_common::Gfid;
use mortar_proto::data::Request;
use mortar_proto::data::op::Op;
use mortar_sys::now_ms;

use super::Leases;
use crate::clients::invalidated_dentries::DENTRY_TTL_MS;

/// Returns the directories whose entries the sender of `request` may cache as a result of it, for
/// the dentry TTL. Returns none if the sender caches under leases instead.
pub(super) fn directories_of(request: &Request) -> impl Iterator<Item = Gfid> {
    let ops = request.ops.iter().filter(|_| request.lease.is_none());
    ops.flat_map(|it| &it.op)
        .flat_map(|op| match op {
            // A dentry keeps its timeout in a rename between sets, whichever mount has made it.
            Op::Arrive(it) => [it.parent, None],
            _ if request.for_set => [None; 2],
            Op::Rename(it) => [it.from_parent, it.to_parent],
            Op::Lookup(_) | Op::Readdir(_) | Op::Create(_) | Op::Link(_) => {
                [mortar_proto::routing_target(op), None]
            }
            _ => [None; 2],
        })
        .flatten()
}

pub(super) fn record(state: &mut SessionTable, request: &Request) {
    for directory in directories_of(request) {
        state
            .leases
            .record_cached_names(directory, now_ms() + DENTRY_TTL_MS);
    }
}

impl Leases<'_> {
    /// Records that mounts may hold cached entries of `directory` for one more dentry TTL, without
    /// a lease that could be recalled. They may have looked the entries up while another replica
    /// set stored the directory.
    pub fn expect_cached_names(self, directory: Gfid) {
        let mut state = self.replica.lock_session_state();
        state
            .leases
            .record_cached_names(directory, now_ms() + DENTRY_TTL_MS);
    }
}
