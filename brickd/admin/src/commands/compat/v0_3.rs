//! Leaves a quota that has been moved into another one recorded as it was.
//!
//! Old peers: release 0.3.0 has no nested quotas, but it let a quota be moved into a tree during
//! the scan of that tree. The nesting cannot be recorded while such a peer is in the pool.
//!
//! No test is known to run this.

use mortar_proto::wire::LEVEL_NESTED_QUOTAS;

use crate::commands::AdminService;

/// Returns whether a quota must keep the enclosing (parent) quota that the registry records for it.
/// True if the pool does not use nested quotas yet and a reachable peer is too old for them.
pub async fn must_keep_quota_parent(admin: &AdminService) -> bool {
    admin.registry.view().level < LEVEL_NESTED_QUOTAS
        && admin.has_peer_below(LEVEL_NESTED_QUOTAS).await
}
