//! The syntax of `mortar snapshot`.

use clap::Subcommand;

/// The subcommands of `mortar snapshot`.
#[derive(Clone, Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Take a snapshot of a volume. Users find it in .snaps in every directory
    Create {
        /// Name of the snapshot; the time is appended
        name: String,
        /// Volume name
        volume: String,
        /// [no-timestamp] [description TEXT] [force]
        words: Vec<String>,
        /// Cover only this directory, which must have a quota
        #[arg(long, value_name = "PATH", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        directory: Option<String>,
    },
    /// List the names of snapshots
    List {
        /// [VOLUME]
        #[arg(num_args = 0..=2)]
        words: Vec<String>,
    },
    /// Show the time, scope and state of snapshots
    Info {
        /// [SNAPSHOT | volume VOLUME]
        words: Vec<String>,
    },
    /// Show the space that snapshots take, and what deleting them would free
    Status {
        /// [SNAPSHOT | volume VOLUME]
        words: Vec<String>,
    },
    /// Delete snapshots. Their space is freed in the background, once no program reads them
    Delete {
        /// SNAPSHOT... | volume VOLUME | all
        #[arg(required = true)]
        words: Vec<String>,
        /// Free the space at once; programs that are reading get errors
        #[arg(long)]
        now: bool,
    },
    /// List what was added, changed, renamed and removed since a snapshot
    Diff {
        /// The older snapshot
        older: String,
        /// The newer snapshot [default: the present state]
        newer: Option<String>,
    },
    /// Protect a snapshot from every deletion, also by its schedule
    Hold {
        /// Name of the snapshot
        name: String,
    },
    /// End the hold on a snapshot
    Release {
        /// Name of the snapshot
        name: String,
    },
    /// Show a snapshot in .snaps
    Activate {
        /// Name of the snapshot
        name: String,
        /// Accepted for compatibility
        #[arg(value_parser = ["force"])]
        force: Option<String>,
    },
    /// Hide a snapshot from mounts, without deleting it
    Deactivate {
        /// Name of the snapshot
        name: String,
    },
    /// Return a stopped volume, or a directory, to the state of a snapshot. What it replaces is kept
    Restore {
        /// Name of the snapshot
        name: String,
        /// Restore only this directory, while the volume runs
        #[arg(long, value_name = "PATH", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        directory: Option<String>,
        /// Return at once; 'snapshot jobs' shows the progress
        #[arg(long)]
        no_wait: bool,
    },
    /// Create a volume that is a full copy of a snapshot, with a brick beside each of the original's
    Clone {
        /// Name of the new volume
        clone: String,
        /// Name of the snapshot
        name: String,
        /// Accept the bricks as 'volume create force' does
        #[arg(value_parser = ["force"])]
        force: Option<String>,
        /// Return at once; 'snapshot jobs' shows the progress
        #[arg(long)]
        no_wait: bool,
    },
    /// Show the progress of restores and clones
    Jobs {
        /// Volume name [default: all]
        volume: Option<String>,
    },
    /// Abort a restore or clone, and undo its changes
    Abort {
        /// The volume that it writes to
        volume: String,
        /// Leave its changes as they are
        #[arg(value_parser = ["force"])]
        force: Option<String>,
        /// Its number, if the volume has several jobs
        #[arg(long, value_name = "N")]
        job: Option<u32>,
    },
    /// Show or change the limits
    Config {
        /// [VOLUME] [snap-max-hard-limit N] [snap-max-soft-limit PERCENT] [auto-delete enable|disable] [activate-on-create enable|disable]
        words: Vec<String>,
    },
    /// Take snapshots at fixed times, and keep the newest
    #[command(subcommand, infer_subcommands = true)]
    Schedule(ScheduleCommand),
}

/// The subcommands of `mortar snapshot schedule`.
#[derive(Clone, Debug, Subcommand)]
pub enum ScheduleCommand {
    /// Add a schedule
    Add {
        /// Name of the schedule
        job: String,
        /// The five fields of crontab(5) in quotes; or @hourly, @daily, @weekly, @monthly
        cron: String,
        /// Volume name
        volume: String,
        /// How many of its snapshots to keep, or for how long, such as 14d
        #[arg(long, value_name = "N|DURATION")]
        keep: String,
        /// The time zone of CRON, such as Europe/Paris [default: UTC]
        #[arg(long, value_name = "ZONE", alias = "timezone")]
        time_zone: Option<String>,
        /// Above this space, delete its oldest snapshots, but none that is held or younger than a day
        #[arg(long, value_name = "SIZE")]
        max_space: Option<String>,
        /// Cover only this directory, which must have a quota
        #[arg(long, value_name = "PATH", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        directory: Option<String>,
    },
    /// Add the schedules 'hourly' and 'daily', which keep 24 and 7 snapshots
    Standard {
        /// Volume name
        volume: String,
    },
    /// List the schedules, with their last and next runs
    List {
        /// Volume name [default: all]
        volume: Option<String>,
    },
    /// Delete a schedule. Its snapshots stay
    Delete {
        /// Name of the schedule
        job: String,
        /// Volume name
        volume: String,
    },
}
