//! Derives the reason why a brick is not serving from the text that describes its state.
//!
//! Old peers: a peer of release 0.1.0 sends no reason code. It also recognizes the states of newer
//! peers by the same prefixes, so those texts must not change.
//!
//! Test: `reason_is_derived_from_the_detail_of_release_0_1_0`.

use mortar_proto::control::CopyReason;

const DETAIL_PREFIXES: [(&str, CopyReason); 3] = [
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

/// Derives the reason code for a brick's state from the prefix of its status text `detail`. Returns
/// `ReasonOther` if no known prefix matches.
pub fn reason_from_detail(detail: &str) -> CopyReason {
    let has_prefix = |(prefix, _): &&(&str, CopyReason)| detail.starts_with(prefix);
    DETAIL_PREFIXES
        .iter()
        .find(has_prefix)
        .map_or(CopyReason::ReasonOther, |(_, reason)| *reason)
}

#[cfg(test)]
mod tests {
    use mortar_proto::control::BrickState;

    use super::*;
    use crate::commands::state_reason::reason_of;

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
