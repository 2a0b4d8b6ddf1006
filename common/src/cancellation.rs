//! Cancellation of registry proposals that are waiting for a Raft leader.

use std::sync::Arc;

/// Callback checked before each attempt to submit a registry proposal. Returning `false` cancels
/// the proposal.
pub type StillWanted = Arc<dyn Fn() -> bool + Send + Sync>;

/// Returns a cancellation callback that never cancels. It always returns `true`, which means that
/// the Raft proposal is still wanted.
pub fn always() -> StillWanted {
    Arc::new(|| true)
}
