//! The clap definition of the command line. Where gluster uses keywords instead of flags (`replica
//! 2 transport tcp … force`), the arguments are collected as is and parsed by `keywords`.

mod disk;
mod examples;
mod pool;
mod snapshot;
mod volume;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, CommandFactory, Parser, Subcommand, ValueEnum};
use mortar_admin_common::{DATA_DIR, SOCKET_NAME};
use mortar_net::KeyDir;

pub use disk::DiskCommand;
pub use pool::{ClientCommand, Enroll, MaintenanceAction, PeerCommand, PoolCommand, TokenCommand};
pub use snapshot::{ScheduleCommand, SnapshotCommand};
pub use volume::VolumeCommand;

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

impl Cli {
    /// Returns the definition of the command line, with an example in the help of each command.
    pub fn with_examples() -> clap::Command {
        let mut command = Cli::command();
        command.build();
        examples::add(command, "mortar")
    }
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
    /// Add and retire the disks on which the pool places and rebuilds bricks by itself
    #[command(subcommand, infer_subcommands = true)]
    Disk(DiskCommand),
    /// Create, configure and inspect volumes
    #[command(subcommand, infer_subcommands = true)]
    Volume(VolumeCommand),
    /// Take, list and delete snapshots, and schedule them
    #[command(subcommand, infer_subcommands = true)]
    Snapshot(SnapshotCommand),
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
        /// Copy this snapshot instead of the current files
        #[arg(long, value_name = "NAME")]
        snapshot: Option<String>,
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

    /// GlusterFS's 'system:: uuid get'
    #[command(hide = true, name = "system::")]
    System {
        /// 'uuid get'
        #[arg(value_parser = ["uuid", "get"], num_args = 2, required = true)]
        words: Vec<String>,
    },
    /// Print a shell completion script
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
