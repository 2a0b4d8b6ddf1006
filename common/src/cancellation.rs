//! Cancellation of registry proposals that are waiting for a Raft leader.

use std::sync::Arc;

/// Callback checked before each attempt to submit a registry proposal. Returning `false` cancels
/// the proposal.
pub type StillWanted = Arc<dyn Fn() -> bool + Send + Sync>;

/// Returns a "still wanted" callback that always returns `true`, for a Raft proposal that is never
/// cancelled.
pub fn always() -> StillWanted {
    Arc::new(|| true)
}
