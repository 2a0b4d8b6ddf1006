//! The clap definition of the command line. Where gluster uses keywords instead of flags (`replica
//! 2 transport tcp … force`), the arguments are collected as is and parsed by `keywords`.

mod pool;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use brickd_pool::admin::{DATA_DIR, SOCKET_NAME};
use clap::{Args, Parser, Subcommand, ValueEnum};
use mortar_net::KeyDir;

pub use pool::{ClientCommand, Enroll, PeerCommand, PoolCommand, TokenCommand};

/// The group used when none is given.
const DEFAULT_GROUP: &str = "all";
/// With a shorter TTL, the failure of one peer could cost a lock: the holder must fail over to
/// another peer, and the registry must elect a leader.
const TTL_MIN: Duration = Duration::from_secs(5);
const TTL_MAX: Duration = Duration::from_secs(86_400);
/// A longer duration could overflow a deadline.
const TIME_SECS_MAX: u64 = u32::MAX as u64 * 3600;

/// Administers a pool of Mortar peers and its volumes.
#[derive(Clone, Debug, Parser)]
#[command(
    name = "mortar",
    version,
    infer_subcommands = true,
    arg_required_else_help = true
)]
#[command(
    after_help = "Commands can be abbreviated to any unambiguous prefix: 'mortar v i' is 'mortar volume \
         info'. The manual begins at /usr/share/doc/mortar/README.md."
)]
pub struct Cli {
    /// Options common to all commands.
    #[command(flatten)]
    pub global: Global,
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// Options common to all commands.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Print one JSON object instead of text
    #[arg(long, global = true)]
    pub json: bool,
    /// Print XML in GlusterFS's schema instead of text
    #[arg(long, global = true, conflicts_with = "json")]
    pub xml: bool,
    /// Confirmation prompts: answer yes to all (script), or prompt even if standard input is not a
    /// terminal (interactive)
    #[arg(long, global = true, value_enum, ignore_case = true)]
    pub mode: Option<Mode>,
    /// Connect to the brickd on HOST over the network, instead of to the local one
    #[arg(
        long,
        global = true,
        value_name = "HOST[:PORT]",
        visible_alias = "remote-host"
    )]
    pub host: Option<String>,
    /// Path of the local brickd's admin socket
    #[arg(long, global = true, value_name = "PATH", env = "MORTAR_SOCKET")]
    #[arg(default_value_os_t = default_socket())]
    pub socket: PathBuf,
    /// Directory of this host's keys, for 'token' and for --host in a secured pool
    #[arg(long, global = true, value_name = "DIR", env = KeyDir::VARIABLE, default_value = KeyDir::DEFAULT)]
    pub key_dir: PathBuf,
    /// Timeout for each request to brickd, in seconds
    #[arg(long, global = true, value_name = "SECONDS", default_value_t = 120)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub timeout: u64,
}

/// How confirmation prompts are answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Answer yes to every prompt.
    Script,
    /// Prompt on standard input, even if it is not a terminal.
    Interactive,
}

/// The top-level subcommands.
// The aliases are abbreviations that were unambiguous in an earlier release.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Add, remove and list peers, the hosts of the pool
    #[command(subcommand, infer_subcommands = true)]
    Peer(PeerCommand),
    /// List the pool's peers, turn on TLS and control administrative access
    #[command(subcommand, infer_subcommands = true)]
    Pool(PoolCommand),
    /// Manage the hosts that may use a secured pool
    #[command(subcommand, infer_subcommands = true)]
    Client(ClientCommand),
    /// Print the one-time token with which this host joins a secured pool, as a client or a peer
    Token,
    /// Join a secured pool with an enrollment token: at once with --host, otherwise at the next mount
    Enroll(Enroll),
    /// Create, configure and inspect volumes
    #[command(subcommand, infer_subcommands = true)]
    Volume(VolumeCommand),
    /// Stop and start individual bricks
    #[command(subcommand, infer_subcommands = true)]
    Brick(BrickCommand),
    /// Inspect, back up and recover the registry, the pool's replicated configuration
    #[command(subcommand, infer_subcommands = true)]
    Registry(RegistryCommand),
    /// Mount a volume (same as 'mount -t mortar')
    Mount(Mount),
    /// Show the health, peers, volumes, space and activity of the pool on one screen
    Status,
    /// Diagnose common problems and suggest a fix for each
    Doctor,
    /// Show live throughput and latency of volumes and clients, until Ctrl-C
    #[command(aliases = ["t", "to"])]
    Top {
        /// Volume name [default: all]
        name: Option<String>,
        /// Print one sample and exit
        #[arg(long)]
        once: bool,
    },
    /// Benchmark a mounted volume against a local disk: small files, fsync and sequential I/O, a
    /// few seconds each
    Bench {
        /// A directory in a mounted volume
        directory: PathBuf,
        /// Directories to compare with [default: the disk of this host's brick of the volume]
        others: Vec<PathBuf>,
        /// Duration of each workload
        #[arg(long, value_name = "TIME", default_value = "2s", value_parser = time)]
        each: Duration,
    },
    /// Copy a mounted GlusterFS volume, or any directory, into a Mortar volume while it is in use
    #[command(
        after_help = "Each pass copies the changes since the previous one, until a pass finishes quickly. \
             Then stop the applications and rerun with --last, which also verifies that source \
             and destination are identical. Requires rsync."
    )]
    Migrate {
        /// Source directory, such as a mount of the old volume
        from: PathBuf,
        /// Destination: an empty directory in the mounted Mortar volume
        to: PathBuf,
        /// Final pass, after the applications are stopped: copy the remaining changes and verify
        #[arg(long)]
        last: bool,
    },
    /// Rebuild a volume's tree from its bricks, without brickd or the registry
    Salvage {
        /// One stopped brick of each replica set, as local paths; they are only read
        #[arg(required = true, value_name = "BRICK")]
        bricks: Vec<PathBuf>,
        /// A new or empty directory
        #[arg(value_name = "DEST")]
        destination: PathBuf,
    },
    /// Run a command on only one of several hosts, under a pool-wide lock; without a command, show
    /// the lock's holder
    #[command(
        override_usage = "mortar lock <NAME> [--ttl <TIME>] [--wait <TIME>] -- <COMMAND>...\n       mortar lock <NAME> [--free]",
        after_help = "Run the same command line on several hosts: one runs the command, and the others \
             wait. When the command exits, or its host is unreachable for the --ttl period, \
             another host takes over. A holder that cannot reach the pool stops its command \
             before the TTL expires. The exit status is that of the command."
    )]
    Lock(Lock),
    /// Track the live members of a group of services
    #[command(subcommand, infer_subcommands = true)]
    Member(MemberCommand),
    /// Run a part of the CSI driver for Kubernetes
    Csi(mortar_csi::CsiArgs),
    /// Run a demo on this machine: start three peers, mount a volume, kill a brick and heal it
    Demo(mortar_demo::DemoArgs),
    /// Run brickd in this process
    #[command(hide = true, disable_help_flag = true)]
    Daemon {
        /// Options passed to brickd
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<OsString>,
    },
    /// Run the command of 'mortar lock', and kill it if the lock holder dies
    #[command(hide = true)]
    Supervise {
        /// File descriptor of the pipe that carries heartbeats and signals
        pipe: i32,
        /// Heartbeat timeout, in milliseconds
        silence_ms: u64,
        /// The command and its arguments
        #[arg(last = true)]
        command: Vec<OsString>,
    },
    /// Print a shell completion script
    #[command(alias = "c")]
    Completions {
        /// The shell to generate completions for
        shell: Shell,
    },
    /// Write the manual pages into a directory
    #[command(hide = true)]
    Man {
        /// Output directory
        dir: PathBuf,
    },
}

/// Subcommands of `mortar volume`.
#[derive(Clone, Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create a volume from bricks, which are directories on the pool's hosts
    #[command(
        override_usage = "mortar volume create <NAME> [replica <COUNT>] [transport tcp] <HOST:/PATH>... [force]"
    )]
    Create {
        /// Volume name: letters, digits, '-' and '_'
        name: String,
        /// Replica count, transport (tcp), bricks as HOST:/PATH, and 'force' to skip checks
        #[arg(value_name = "WORDS", required = true)]
        words: Vec<String>,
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
        override_usage = "mortar volume heal <NAME> [full|enable|disable|info [summary|split-brain]|split-brain {latest-mtime FILE|bigger-file FILE|source-brick HOST:BRICK [FILE]}|statistics heal-count]"
    )]
    Heal {
        /// Volume name
        name: String,
        /// The action; without one, heal the entries in the heal log
        #[arg(value_name = "WORDS")]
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

/// Subcommands of `mortar brick`.
#[derive(Clone, Debug, Subcommand)]
pub enum BrickCommand {
    /// Take one brick offline while its host keeps running
    Stop {
        /// The brick, as HOST:/PATH
        brick: String,
    },
    /// Bring a stopped brick back online
    Start {
        /// The brick, as HOST:/PATH
        brick: String,
    },
}

/// Subcommands of `mortar registry`.
#[derive(Clone, Debug, Subcommand)]
pub enum RegistryCommand {
    /// Show the Raft leader, term, applied index, voters, and each member's lag
    Status,
    /// Save the pool's configuration (peers, volumes and options) to a file
    Backup {
        /// Output file, or - for standard output
        file: PathBuf,
    },
    /// Re-create the pool from a backup file, when all hosts have lost their data directories but
    /// the bricks are intact
    Restore {
        /// A file written by 'mortar registry backup'
        file: PathBuf,
    },
    /// Start a new pool from this peer's registry state only, when the other voters are permanently
    /// lost
    Recover {
        /// Required: confirms that changes known only to the other voters are discarded
        #[arg(long)]
        force: bool,
    },
}

/// Arguments of `mortar mount`.
#[derive(Clone, Debug, Args)]
pub struct Mount {
    /// Hosts to contact first, the volume, and optionally a subdirectory of it
    #[arg(value_name = "HOST[,HOST...]:/VOLUME[/SUBDIR]")]
    pub source: String,
    /// Directory to mount the volume on
    #[arg(value_name = "MOUNTPOINT")]
    pub mount_point: PathBuf,
    /// Mount options, separated by commas
    #[arg(short = 'o', value_name = "OPTIONS")]
    pub options: Vec<String>,
}

/// Arguments of `mortar lock`.
#[derive(Clone, Debug, Args)]
pub struct Lock {
    /// Lock name
    pub name: String,
    /// Fail if the lock is not acquired within this time; 0 fails immediately [default: wait
    /// forever]
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub wait: Option<Duration>,
    /// Break the lock; the holder's command is killed if its host is reachable
    #[arg(long, conflicts_with = "command")]
    pub free: bool,
    /// The holder's TTL, name and command
    #[command(flatten)]
    pub holder: Holder,
}

/// Arguments that describe a lock holder or a group member.
#[derive(Clone, Debug, Args)]
pub struct Holder {
    /// Lease time: without a renewal for this long, the lock or membership expires (20s, 5m)
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = ttl)]
    pub ttl: Duration,
    /// Name shown for this holder or member [default: the host name]
    #[arg(long = "name", value_name = "NAME", id = "holder")]
    pub name: Option<String>,
    /// The command and its arguments
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

/// Subcommands of `mortar member`.
#[derive(Clone, Debug, Subcommand)]
pub enum MemberCommand {
    /// Join a group and stay a member until this process is terminated or COMMAND exits
    #[command(
        override_usage = "mortar member join [GROUP] [--name <NAME>] [--ttl <TIME>] [-- <COMMAND>...]"
    )]
    Join {
        /// Group name
        #[arg(default_value = DEFAULT_GROUP)]
        group: String,
        /// The member's TTL, name and command
        #[command(flatten)]
        holder: Holder,
    },
    /// List the live members of a group, one per line, oldest first
    List {
        /// Group name
        #[arg(default_value = DEFAULT_GROUP)]
        group: String,
    },
}

/// Shells for which completions can be generated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Shell {
    /// bash
    Bash,
    /// zsh
    Zsh,
    /// fish
    Fish,
}

fn time(text: &str) -> Result<Duration, String> {
    let time = mortar_common::values::duration(text).filter(|it| it.as_secs() <= TIME_SECS_MAX);
    time.ok_or_else(|| "expected a duration such as 20s, 5m or 1.5h".to_owned())
}

fn ttl(text: &str) -> Result<Duration, String> {
    let ttl = time(text)?;
    match (TTL_MIN..=TTL_MAX).contains(&ttl) {
        true => Ok(ttl),
        false => Err("the TTL must be between 5s and 24h".to_owned()),
    }
}

fn default_socket() -> PathBuf {
    PathBuf::from(DATA_DIR).join(SOCKET_NAME)
}
