//! Derives the symlink limit and the time limit of volumes that a release up to 0.4.0 has created.
//!
//! Only the published view gets them. The replicated state must stay equal to that of other releases.

use mortar_proto::registry::View;

/// Returns `view` with the limits of all volumes completed.
pub fn with_complete_limits(mut view: View) -> View {
    for limits in view.volumes.values_mut().flat_map(|it| &mut it.limits) {
        *limits = limits.completed();
    }
    view
}

#[cfg(test)]
mod tests {
    use mortar_proto::registry::{Limits, Volume};

    use crate::state::State;
    use crate::state_machine::AppliedState;

    use super::*;

    #[test]
    fn the_view_gets_the_unmeasured_limits_and_the_state_does_not() {
        let limits = |xattr_bytes, symlink_bytes, time_secs| Limits {
            xattr_bytes,
            symlink_bytes,
            time_secs,
            ..Limits::default()
        };
        for (stored, shown) in [
            (
                limits(2048, 0, 0),
                limits(2048, 4095, Limits::TIME_SECS_MAX),
            ),
            (
                limits(65536, 0, 0),
                limits(65536, 1023, Limits::TIME_SECS_MAX),
            ),
            (limits(2048, 100, 200), limits(2048, 100, 200)),
        ] {
            let volume = Volume {
                limits: Some(stored),
                ..Volume::default()
            };
            let view = View {
                volumes: [("v01".to_owned(), volume)].into(),
                ..View::default()
            };
            let applied = AppliedState::default().successor(State::from_view(view));
            assert_eq!(applied.view().volumes["v01"].limits, Some(shown));
            assert_eq!(applied.state().view.volumes["v01"].limits, Some(stored));
        }
    }
}
