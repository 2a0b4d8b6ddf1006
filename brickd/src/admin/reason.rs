//! The machine-readable reason why a replica is not serving.

use mortar_proto::control::{BrickState, CopyReason};

/// Returns the reason why a brick is not serving. A peer of release 0.1.0 sends no reason code, so
/// the reason is then derived from the prefix of its `detail` text.
pub(super) fn reason_of(state: &BrickState) -> CopyReason {
    const OF_0_1_0: [(&str, CopyReason); 3] = [
        ("split-brain", CopyReason::ReasonSplit),
        (
            "waiting for a brick that the registry does not know (any more)",
            CopyReason::ReasonUnknownBrick,
        ),
        (
            "writes back what it has before it ends",
            CopyReason::ReasonStopping,
        ),
    ];
    let told = state.reason();
    if told != CopyReason::ReasonInDetail {
        return told;
    }
    let begins = |(words, _): &&(&str, CopyReason)| state.detail.starts_with(words);
    OF_0_1_0
        .iter()
        .find(begins)
        .map_or(CopyReason::ReasonOther, |(_, reason)| *reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_of_an_older_release_is_understood_too() {
        let old = |detail: &str| BrickState {
            detail: detail.to_owned(),
            ..BrickState::default()
        };
        let split = old("split-brain: both sides went on alone; this copy is kept as it is");
        assert_eq!(reason_of(&split), CopyReason::ReasonSplit);
        assert_eq!(reason_of(&old("")), CopyReason::ReasonOther);
        let mut new = split;
        new.set_reason(CopyReason::ReasonStopping);
        assert_eq!(reason_of(&new), CopyReason::ReasonStopping);
    }
}
