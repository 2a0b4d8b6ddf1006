//! The reasons why a replica cannot serve yet.

use mortar_common::BrickId;

/// The condition that a replica waits for before it can serve or be healed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Awaited {
    /// The first reply from the registry.
    Registry,
    /// A reply from a quorum of the registry's voters.
    Quorum,
    /// The second of the registry's two voters.
    OtherVoter,
    /// The epoch with this number to appear in the registry.
    Epoch(u64),
    /// A replica that has newer data.
    Newer(BrickId),
    /// A replica that may have newer data.
    PerhapsNewer(BrickId),
    /// The last in-sync replica, whose disk may have lost changes.
    RolledBack(BrickId),
    /// Any replica that has the changes which this replica's disk has lost.
    LostState,
}

impl Awaited {
    /// Returns the brick being waited for, or `None` if the wait is not for a specific brick.
    pub fn brick(self) -> Option<BrickId> {
        match self {
            Awaited::Newer(brick) | Awaited::PerhapsNewer(brick) | Awaited::RolledBack(brick) => {
                Some(brick)
            }
            Awaited::Registry
            | Awaited::Quorum
            | Awaited::OtherVoter
            | Awaited::Epoch(_)
            | Awaited::LostState => None,
        }
    }

    /// Returns whether the replica waits only for the registry.
    pub fn is_registry(self) -> bool {
        matches!(
            self,
            Awaited::Registry | Awaited::Quorum | Awaited::OtherVoter | Awaited::Epoch(_)
        )
    }

    /// Describes the wait for status output and logs. `name` is the display name of the brick being
    /// waited for, if there is one.
    pub fn describe(self, name: &str) -> String {
        match self {
            Awaited::Registry => "waiting for the registry to reply".to_owned(),
            Awaited::Quorum => {
                "waiting for registry quorum: no majority of the voters has replied".to_owned()
            }
            Awaited::OtherVoter => {
                "waiting for registry quorum: both voters must be online".to_owned()
            }
            Awaited::Epoch(number) => {
                format!(
                    "waiting for the registry to report epoch {number}, which another replica \
                     has already entered"
                )
            }
            Awaited::Newer(_) => format!("waiting for {name}: it holds newer data"),
            Awaited::PerhapsNewer(_) => format!("waiting for {name}: it may hold newer data"),
            Awaited::RolledBack(_) => format!(
                "waiting for {name}: it was in sync last, but was restored or has lost \
                 files, so this brick may be more complete"
            ),
            Awaited::LostState => {
                "this brick's disk was rolled back to an older state, is a copy, or has lost files: \
                 waiting for a replica that has the newer data. If none is in sync, force the most \
                 complete one, because the others are healed from it"
                    .to_owned()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_names_the_awaited_brick() {
        let awaited = Awaited::Newer(BrickId(7));
        assert_eq!(awaited.brick(), Some(BrickId(7)));
        let description = awaited.describe("gfs02:/b");
        assert_eq!(description, "waiting for gfs02:/b: it holds newer data");
        assert_eq!(Awaited::Quorum.brick(), None);
    }
}
