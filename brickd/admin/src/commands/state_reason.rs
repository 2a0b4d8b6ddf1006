//! The machine-readable reason why a replica is not serving.

use mortar_proto::control::{BrickState, CopyReason};

use super::compat;

/// Returns the reason why a brick is not serving.
pub(super) fn reason_of(state: &BrickState) -> CopyReason {
    match state.reason() {
        CopyReason::ReasonInDetail => compat::v0_1::reason_from_detail(&state.detail),
        reported => reported,
    }
}
