//! What the episodes of one seed concentrate on. Few kinds of activity and fault meet each other more often than all would.

use super::activities::Kind;
use super::strikes::Strike;
use crate::os::steps::Step;

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Theme {
    /// Power losses right after a sync.
    Durability,
    /// Servers die between two calls on their disks.
    Crashes,
    /// A second fault strikes a failover.
    Failovers,
    Refusals,
    /// Names move between replica sets.
    Directories,
    Takeovers,
    /// A write is held up while its lock changes hands.
    Stalls,
    /// A mount logs its changes while the layout changes.
    Logs,
    Snapshots,
    /// Restores and clones.
    Jobs,
    Space,
    Geo,
    /// The sites of geo-replication change their roles.
    Sites,
    /// Bricks are damaged silently.
    Damage,
    /// Crashes part the data of files from their checksums.
    Checksums,
    /// The disks and hosts of a managed volume come and go.
    Disks,
}

impl Theme {
    pub const ALL: [Theme; 16] = [
        Theme::Durability,
        Theme::Crashes,
        Theme::Failovers,
        Theme::Refusals,
        Theme::Directories,
        Theme::Takeovers,
        Theme::Stalls,
        Theme::Logs,
        Theme::Snapshots,
        Theme::Jobs,
        Theme::Space,
        Theme::Geo,
        Theme::Sites,
        Theme::Damage,
        Theme::Checksums,
        Theme::Disks,
    ];

    /// Consecutive seeds take the themes in turn.
    pub fn of(seed: u64) -> Theme {
        Theme::ALL[seed as usize % Theme::ALL.len()]
    }

    /// Returns the number of episodes of one seed. Expensive themes have fewer.
    pub(super) fn episodes(self) -> usize {
        match self {
            Theme::Jobs => 10,
            Theme::Sites => 4,
            Theme::Disks => 5,
            Theme::Space | Theme::Stalls | Theme::Failovers | Theme::Damage | Theme::Checksums => {
                14
            }
            Theme::Durability
            | Theme::Crashes
            | Theme::Refusals
            | Theme::Directories
            | Theme::Takeovers
            | Theme::Logs
            | Theme::Snapshots
            | Theme::Geo => 20,
        }
    }

    /// Returns the activities, each with its weight.
    pub(super) fn kinds(self) -> &'static [(Kind, usize)] {
        match self {
            Theme::Durability => &[
                (Kind::Calls, 2),
                (Kind::Heal, 1),
                (Kind::NameRace, 1),
                (Kind::RangeLocks, 1),
            ],
            Theme::Crashes => &[(Kind::Calls, 3), (Kind::Migration, 6), (Kind::Restart, 1)],
            Theme::Failovers => &[(Kind::Calls, 4), (Kind::Snapshot, 1)],
            Theme::Refusals => &[
                (Kind::Refusals, 9),
                (Kind::RefusingBackup, 6),
                (Kind::AlteredBrick, 4),
                (Kind::OwnerQuota, 2),
            ],
            Theme::Directories => &[
                (Kind::FullDirectories, 7),
                (Kind::FullLoggedDirectories, 2),
                (Kind::DirectoryRace, 4),
                (Kind::NameRace, 5),
            ],
            Theme::Takeovers => &[(Kind::Takeover, 1), (Kind::Outage, 1)],
            Theme::Stalls => &[(Kind::StalledWrite, 1)],
            Theme::Logs => &[
                (Kind::Migration, 6),
                (Kind::NewQuota, 3),
                (Kind::Refusals, 4),
                (Kind::StalledLog, 1),
                (Kind::RefusedLog, 2),
            ],
            Theme::Snapshots => &[
                (Kind::Snapshot, 6),
                (Kind::SnapshotDeletion, 4),
                (Kind::Restore, 6),
                (Kind::RemovedLinks, 2),
                (Kind::ManyFiles, 2),
            ],
            Theme::Jobs => &[(Kind::BusyRestore, 7), (Kind::Clone, 2)],
            Theme::Space => &[
                (Kind::LargeFiles, 4),
                (Kind::FullVolume, 1),
                (Kind::Failback, 1),
                (Kind::LongTruncation, 4),
            ],
            Theme::Geo => &[
                (Kind::Round, 12),
                (Kind::RoundWithoutRoom, 1),
                (Kind::Demotion, 1),
            ],
            Theme::Sites => &[(Kind::SiteSwitch, 1)],
            Theme::Damage => &[(Kind::Damage, 1)],
            Theme::Checksums => &[(Kind::DiskImages, 1)],
            Theme::Disks => &[
                (Kind::DiskTrouble, 5),
                (Kind::DiskTroubleWithDamage, 3),
                (Kind::Snapshot, 1),
            ],
        }
    }

    /// Returns the kinds of step at which most faults strike.
    pub(super) fn steps(self) -> &'static [Step] {
        match self {
            Theme::Durability => &[Step::SyncReply],
            Theme::Crashes => &[
                Step::DiskChange,
                Step::DirectoryRemoval,
                Step::DirectoryRemoval,
            ],
            Theme::Refusals => &[Step::Refusal],
            Theme::Checksums => &[Step::DiskChange, Step::SyncReply],
            Theme::Geo => &[Step::DiskAccess, Step::Destruction],
            Theme::Failovers
            | Theme::Directories
            | Theme::Takeovers
            | Theme::Stalls
            | Theme::Logs
            | Theme::Snapshots
            | Theme::Jobs
            | Theme::Space
            | Theme::Damage
            | Theme::Disks
            | Theme::Sites => &[],
        }
    }

    pub(super) fn strikes(self) -> &'static [Strike] {
        match self {
            Theme::Durability => &[Strike::Blackout],
            Theme::Crashes => &[Strike::Kill, Strike::KillWithCaller],
            Theme::Refusals => &[Strike::Kill],
            Theme::Disks => &[
                Strike::Nothing,
                Strike::Kill,
                Strike::PowerLoss,
                Strike::Blackout,
            ],
            Theme::Damage => &[
                Strike::Nothing,
                Strike::Nothing,
                Strike::Kill,
                Strike::KillAll,
                Strike::Blackout,
            ],
            Theme::Checksums => &[
                Strike::Kill,
                Strike::PowerLoss,
                Strike::KillAll,
                Strike::Blackout,
                Strike::Blackout,
                Strike::BlackoutOfOthers,
            ],
            Theme::Failovers => &[
                Strike::KillThenBlackout,
                Strike::KillThenBlackout,
                Strike::IsolateAndOverload,
            ],
            Theme::Directories => &[Strike::Kill, Strike::CutFromPeers],
            Theme::Takeovers => &[Strike::Nothing, Strike::Nothing, Strike::KillAll],
            Theme::Stalls | Theme::Logs | Theme::Jobs | Theme::Space | Theme::Sites => {
                &[Strike::Nothing]
            }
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
