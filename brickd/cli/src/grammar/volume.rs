//! The subcommands of `mortar volume`.

use clap::Subcommand;

/// Subcommands of `mortar volume`.
#[derive(Clone, Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create a volume on the pool's disks, or from listed bricks, which are directories on its hosts
    #[command(
        override_usage = "mortar volume create <NAME> replica <COUNT> [sets <COUNT>] [--dry-run]
       mortar volume create <NAME> [replica <COUNT> [arbiter 1|thin-arbiter 1]] [transport tcp] <HOST:/PATH>... [force]"
    )]
    Create {
        /// Volume name: letters, digits, '-' and '_'
        name: String,
        /// Replica count, number of replica sets, transport (tcp), bricks as HOST:/PATH, and 'force' to skip checks
        #[arg(value_name = "WORDS", required = true)]
        words: Vec<String>,
        /// Without bricks: only show where they would be placed
        #[arg(long)]
        dry_run: bool,
    },
    /// Spread a managed volume over all disks, after 'mortar disk add'; 'stop' cancels that
    #[command(override_usage = "mortar volume grow <NAME> [stop] [--dry-run]")]
    Grow {
        /// Volume name
        name: String,
        /// 'stop': begin no more moves
        #[arg(value_parser = ["stop"], conflicts_with = "dry_run")]
        stop: Option<String>,
        /// Only show what would be added or moved
        #[arg(long)]
        dry_run: bool,
    },
    /// Start a volume; 'force' also starts stopped bricks, and 'force HOST:/PATH' treats that
    /// brick's data as authoritative
    #[command(override_usage = "mortar volume start <NAME> [force [HOST:/PATH]]")]
    Start {
        /// Volume name
        name: String,
        /// 'force', optionally followed by the authoritative brick
        #[arg(value_name = "WORDS")]
        words: Vec<String>,
    },
    /// Stop a volume: its data is inaccessible until it is started again
    #[command(override_usage = "mortar volume stop <NAME> [force]")]
    Stop {
        /// Volume name
        name: String,
        /// 'force': skip the confirmation prompt
        #[arg(value_name = "force")]
        words: Vec<String>,
    },
    /// Delete a stopped volume; its files remain in the brick directories
    #[command(override_usage = "mortar volume delete <NAME> [force]")]
    Delete {
        /// Volume name
        name: String,
        /// 'force': skip the confirmation prompt
        #[arg(value_name = "force")]
        words: Vec<String>,
    },
    /// Show the type, bricks and options of volumes
    Info {
        /// Volume name, or 'all'
        name: Option<String>,
    },
    /// List the volume names
    List,
    /// Show which bricks are online
    #[command(
        override_usage = "mortar volume status [<NAME>|all] [HOST:/PATH] [detail|clients|tasks|locks|--check]"
    )]
    Status {
        /// Report only problems; the exit status is 0 if there are none
        #[arg(long)]
        check: bool,
        /// Volume name or 'all', optionally followed by a brick, and by 'detail', 'clients', 'tasks' or 'locks'
        #[arg(value_name = "WORDS")]
        words: Vec<String>,
    },
    /// Set volume options, or list the available ones ('volume set help')
    #[command(
        override_usage = "mortar volume set <NAME> <KEY> <VALUE>...\n       mortar volume set help"
    )]
    Set {
        /// Volume name, or 'help'
        name: String,
        /// One or more options, each followed by its value
        #[arg(value_name = "KEY VALUE", allow_negative_numbers = true)]
        pairs: Vec<String>,
    },
    /// Show the value of a volume option
    Get {
        /// Volume name
        name: String,
        /// Option name, or 'all'
        key: String,
    },
    /// Reset one or all volume options to their defaults
    #[command(override_usage = "mortar volume reset <NAME> [KEY] [force]")]
    Reset {
        /// Volume name
        name: String,
        /// Option name [default: all]
        #[arg(value_name = "WORDS")]
        words: Vec<String>,
    },
    /// Limit the size of directories and the number of files in them
    #[command(
        override_usage = "mortar volume quota <NAME> enable | disable | default-soft-limit <PERCENT>
       mortar volume quota <NAME> limit-usage <PATH> <SIZE> [PERCENT]
       mortar volume quota <NAME> limit-objects <PATH> <COUNT> [PERCENT]
       mortar volume quota <NAME> {list | list-objects} [PATH]...
       mortar volume quota <NAME> {remove | remove-objects | rescan} <PATH>"
    )]
    Quota {
        /// Volume name
        name: String,
        /// The action and its arguments; a path starts at the volume's root
        #[arg(value_name = "WORDS", required = true, allow_negative_numbers = true)]
        words: Vec<String>,
    },
    /// Keep a consistent copy of a volume in another pool
    #[command(
        override_usage = "mortar volume geo-replication [<NAME> [<HOST::VOLUME>]] status [detail]
       mortar volume geo-replication <NAME> accept <HOST::VOLUME> [force]
       mortar volume geo-replication <NAME> <HOST::VOLUME> create --token <TOKEN> [force]
       mortar volume geo-replication <NAME> [<HOST::VOLUME>] {start | stop | pause | resume | delete} [force]
       mortar volume geo-replication <NAME> [<HOST::VOLUME>] config [[!]<KEY> [<VALUE>]]
       mortar volume geo-replication <NAME> [<HOST::VOLUME>] {demote [force] | promote [force | as-is]}",
        after_help = "'accept' makes a volume a read-only secondary, and prints the token for 'create' on the \
             primary. 'demote' makes a primary read-only. 'promote' makes a secondary writable once the other \
             site is demoted; with 'force' at once, in its last complete round; with 'as-is' even in \
             the middle of one. The keys of 'config' are 'interval DURATION', 'bandwidth-limit RATE' \
             and 'checkpoint now'."
    )]
    GeoReplication {
        /// The volume in this pool, the volume at the other site, the action and its arguments
        #[arg(value_name = "WORDS", required = true, allow_negative_numbers = true)]
        words: Vec<String>,
        /// For 'create': what 'accept' has printed on the secondary, or - to read it from standard input
        #[arg(long)]
        token: Option<String>,
        /// For 'config checkpoint now': return once the secondary has all earlier changes
        #[arg(long)]
        wait: bool,
    },
    /// Replace a brick with a new, empty one, which is healed from the in-sync replicas
    #[command(
        override_usage = "mortar volume replace-brick <NAME> <HOST:/PATH> <NEW-HOST:/PATH> commit force"
    )]
    ReplaceBrick {
        /// Volume name
        name: String,
        /// The old brick, the new brick, and 'commit force'
        #[arg(value_name = "WORDS", required = true)]
        words: Vec<String>,
    },
    /// Rebuild a brick at the same path: run 'start', empty the brick or replace its disk, then run
    /// 'commit'
    #[command(
        override_usage = "mortar volume reset-brick <NAME> <HOST:/PATH> {start | <HOST:/PATH> commit [force]}"
    )]
    ResetBrick {
        /// Volume name
        name: String,
        /// The brick and 'start'; or the brick twice and 'commit', with 'force' to discard its old
        /// contents
        #[arg(value_name = "WORDS", required = true)]
        words: Vec<String>,
    },
    /// Add bricks to expand a volume or to raise its replica count, while it is in use
    #[command(
        override_usage = "mortar volume add-brick <NAME> [replica <COUNT>] <HOST:/PATH>... [force]"
    )]
    AddBrick {
        /// Volume name
        name: String,
        /// 'replica' and the new count, if raising it; then the new bricks in replica set order,
        /// and optionally 'force'
        #[arg(value_name = "WORDS", required = true)]
        words: Vec<String>,
    },
    /// Remove the bricks of a replica set by migrating its files to other disks online, or lower
    /// the replica count
    #[command(
        override_usage = "mortar volume remove-brick <NAME> <HOST:/PATH>... {start|status [--watch]|stop|commit|force}\n       mortar volume remove-brick <NAME> replica <COUNT> <HOST:/PATH>... force"
    )]
    RemoveBrick {
        /// Volume name
        name: String,
        /// The bricks to remove and the action; 'force' abandons a lost replica set. To lower the
        /// replica count: 'replica', the new count, the bricks and 'force'
        #[arg(value_name = "WORDS", required = true)]
        words: Vec<String>,
        /// With 'status': refresh every 2 seconds until the migration completes
        #[arg(long)]
        watch: bool,
    },
    /// Migrate files from full replica sets to those with more free space, while the volume is in
    /// use
    #[command(
        override_usage = "mortar volume rebalance <NAME> {start [force]|fix-layout start|status [--watch]|pause|stop}"
    )]
    Rebalance {
        /// Volume name
        name: String,
        /// start [force], fix-layout start, status, pause or stop
        #[arg(value_name = "WORDS", required = true)]
        words: Vec<String>,
        /// With 'status': refresh every 2 seconds until the rebalance completes
        #[arg(long)]
        watch: bool,
    },
    /// Heal replicas that have missed changes, or show pending heals
    #[command(
        override_usage = "mortar volume heal <NAME> [full|enable|disable|accept PATH|info [summary|split-brain]|split-brain {latest-mtime FILE|bigger-file FILE|source-brick HOST:BRICK [FILE]}|statistics heal-count]"
    )]
    Heal {
        /// Volume name
        name: String,
        /// The action; without one, heal the entries in the heal log
        #[arg(value_name = "WORDS")]
        words: Vec<String>,
    },
    /// Turn the checksums of files on or off, start a scrub, or show what was repaired
    #[command(
        override_usage = "mortar volume bitrot <NAME> {enable|disable|scrub {status|ondemand}|scrub-frequency <INTERVAL>}"
    )]
    Bitrot {
        /// Volume name
        name: String,
        /// The action
        #[arg(value_name = "WORDS", required = true)]
        words: Vec<String>,
    },
    /// End the sessions of one mount, which frees its file locks; it reconnects by itself
    Evict {
        /// Volume name
        name: String,
        /// The mount, as in 'volume status NAME locks' or 'clients'
        #[arg(value_name = "HOST:PID|HOST:/MOUNTPOINT")]
        mount: String,
    },
    /// Show each brick's latency per operation type
    #[command(
        override_usage = "mortar volume profile <NAME> {info [cumulative|incremental]|start|stop}"
    )]
    Profile {
        /// Volume name
        name: String,
        /// 'info': totals since the bricks started; 'info incremental': measure the next 5 seconds
        #[arg(value_name = "WORDS", required = true)]
        words: Vec<String>,
    },
    /// Compare all bricks of a volume while it is in use, and report inconsistencies and leftovers
    #[command(
        long_about = "Compares all bricks of a volume, which may be in use: names, types, modes, owners, \
             sizes, modification times, extended attributes, links and file contents. Reports \
             differences between replicas, orphan handles, wrong link counts, directory entries \
             that are not Mortar objects, entries whose object is missing from another replica \
             set, and stale heal log records. A problem is reported only after it has persisted \
             for a few seconds. The exit status is 0 if there are no findings. --timeout limits \
             the wait for each progress message, not the whole check."
    )]
    Check {
        /// Volume name
        name: String,
    },
}
