//! The machine-readable reason why a replica is not serving.

use mortar_proto::control::{BrickState, CopyReason};

/// Returns the reason why a brick is not serving. A peer of release 0.1.0 sends no reason code, so
/// the reason is then derived from the prefix of its `detail` text.
pub(super) fn reason_of(state: &BrickState) -> CopyReason {
    const DETAIL_PREFIXES_0_1_0: [(&str, CopyReason); 3] = [
        ("split-brain", CopyReason::ReasonSplitBrain),
        (
            "waiting for a brick that the registry does not know (any more)",
            CopyReason::ReasonUnknownBrick,
        ),
        (
            "writes back what it has before it ends",
            CopyReason::ReasonStopping,
        ),
    ];
    let reported = state.reason();
    if reported != CopyReason::ReasonInDetail {
        return reported;
    }
    let has_prefix = |(prefix, _): &&(&str, CopyReason)| state.detail.starts_with(prefix);
    DETAIL_PREFIXES_0_1_0
        .iter()
        .find(has_prefix)
        .map_or(CopyReason::ReasonOther, |(_, reason)| *reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_is_derived_from_the_detail_of_release_0_1_0() {
        let old = |detail: &str| BrickState {
            detail: detail.to_owned(),
            ..BrickState::default()
        };
        let split = old("split-brain: both sides went on alone; this copy is kept as it is");
        assert_eq!(reason_of(&split), CopyReason::ReasonSplitBrain);
        assert_eq!(reason_of(&old("")), CopyReason::ReasonOther);
        let mut new = split;
        new.set_reason(CopyReason::ReasonStopping);
        assert_eq!(reason_of(&new), CopyReason::ReasonStopping);
    }
}
