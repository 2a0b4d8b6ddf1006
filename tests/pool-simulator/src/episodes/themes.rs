//! What the episodes of one seed concentrate on. Few kinds of activity and fault meet each other more often than all would.

use super::activities::Kind;
use super::strikes::Strike;
use crate::os::steps::Step;

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Theme {
    /// Power losses right after a sync.
    Durability,
    Refusals,
    Takeovers,
    /// A mount logs its changes while the layout changes.
    Logs,
    Snapshots,
    Space,
    Geo,
}

impl Theme {
    pub const ALL: [Theme; 7] = [
        Theme::Durability,
        Theme::Refusals,
        Theme::Takeovers,
        Theme::Logs,
        Theme::Snapshots,
        Theme::Space,
        Theme::Geo,
    ];

    /// Consecutive seeds take the themes in turn.
    pub fn of(seed: u64) -> Theme {
        Theme::ALL[seed as usize % Theme::ALL.len()]
    }

    pub(super) fn kinds(self) -> &'static [Kind] {
        match self {
            Theme::Durability => &[
                Kind::Calls,
                Kind::Calls,
                Kind::Heal,
                Kind::NameRace,
                Kind::RangeLocks,
            ],
            Theme::Refusals => &[Kind::Refusals],
            Theme::Takeovers => &[
                Kind::Takeover,
                Kind::Takeover,
                Kind::Takeover,
                Kind::Outage,
                Kind::StalledWrite,
                Kind::StalledWrite,
            ],
            Theme::Logs => &[
                Kind::Migration,
                Kind::Migration,
                Kind::NewQuota,
                Kind::Refusals,
            ],
            Theme::Snapshots => &[Kind::Snapshot, Kind::SnapshotDeletion, Kind::Restore],
            Theme::Space => &[Kind::LargeFiles, Kind::LargeFiles, Kind::FullVolume],
            Theme::Geo => &[
                Kind::Round,
                Kind::Round,
                Kind::Round,
                Kind::Round,
                Kind::Round,
                Kind::Demotion,
            ],
        }
    }

    /// Returns the kind of step at which most faults strike.
    pub(super) fn step(self) -> Option<Step> {
        match self {
            Theme::Durability => Some(Step::SyncReply),
            Theme::Geo => Some(Step::DiskAccess),
            Theme::Refusals | Theme::Takeovers | Theme::Logs | Theme::Snapshots | Theme::Space => {
                None
            }
        }
    }

    pub(super) fn strikes(self) -> &'static [Strike] {
        match self {
            Theme::Durability => &[Strike::Blackout],
            Theme::Refusals => &[Strike::Kill],
            Theme::Takeovers => &[Strike::Nothing, Strike::KillAll],
            Theme::Logs | Theme::Space => &[Strike::Nothing],
            Theme::Snapshots => &[Strike::Kill, Strike::Blackout, Strike::Exhaustion],
            Theme::Geo => &[
                Strike::PowerLoss,
                Strike::PowerLoss,
                Strike::PowerLoss,
                Strike::PowerLoss,
                Strike::BlackoutOfOthers,
                Strike::Exhaustion,
            ],
        }
    }
}
