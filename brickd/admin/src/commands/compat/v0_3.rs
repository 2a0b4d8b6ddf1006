//! Leaves a quota that has been moved into another one recorded as it was.
//!
//! Old peers: release 0.3.0 has no nested quotas, but it let a quota be moved into a tree during
//! the scan of that tree. The nesting cannot be recorded while such a peer is in the pool.
//!
//! No test is known to run this.

use mortar_proto::wire::LEVEL_NESTED_QUOTAS;

use crate::commands::AdminService;

/// Returns whether a quota must keep its recorded parent, because a peer cannot nest quotas.
pub async fn must_keep_quota_parent(admin: &AdminService) -> bool {
    admin.registry.view().level < LEVEL_NESTED_QUOTAS
        && admin.has_peer_below(LEVEL_NESTED_QUOTAS).await
}
