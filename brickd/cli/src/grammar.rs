//! The grammar of the command line, as clap reads it. Where gluster uses keywords instead of flags
//! (`replica 2 transport tcp … force`) the words are taken as they come and read by `keywords`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};

use brickd::admin::{DATA_DIR, PORT, SOCKET_NAME};

/// The group of those who name none.
const DEFAULT_GROUP: &str = "all";
/// Less, and the death of one peer would cost a lock: the others are asked, and they choose who leads them.
const TTL_MIN: Duration = Duration::from_secs(5);
const TTL_MAX: Duration = Duration::from_secs(86_400);

/// Administers a pool of Mortar peers and its volumes.
#[derive(Clone, Debug, Parser)]
#[command(
    name = "mortar",
    version,
    infer_subcommands = true,
    arg_required_else_help = true
)]
#[command(
    after_help = "Unambiguous beginnings of commands are accepted: 'mortar v i' is 'mortar volume info'."
)]
pub struct Cli {
    /// What holds for every command.
    #[command(flatten)]
    pub global: Global,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// What holds for every command.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Print one JSON object instead of text
    #[arg(long, global = true)]
    pub json: bool,
    /// Answer yes to every question (script), or ask even when standard input is no terminal
    #[arg(long, global = true, value_enum)]
    pub mode: Option<Mode>,
    /// Ask the brickd of this host over the network instead of the local one
    #[arg(
        long,
        global = true,
        value_name = "HOST[:PORT]",
        visible_alias = "remote-host"
    )]
    pub host: Option<String>,
    /// The local brickd's admin socket
    #[arg(long, global = true, value_name = "PATH", env = "MORTAR_SOCKET")]
    #[arg(default_value_os_t = default_socket())]
    pub socket: PathBuf,
    /// Give up after so many seconds
    #[arg(long, global = true, value_name = "SECONDS", default_value_t = 120)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub timeout: u64,
}

/// Whether questions are asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Every question is answered yes.
    Script,
    /// Questions are asked on whatever standard input is.
    Interactive,
}

/// The commands.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Peers: the hosts of the pool
    #[command(subcommand, infer_subcommands = true)]
    Peer(PeerCommand),
    /// The pool as a whole
    #[command(subcommand, infer_subcommands = true)]
    Pool(PoolCommand),
    /// Volumes
    #[command(subcommand, infer_subcommands = true)]
    Volume(VolumeCommand),
    /// Single bricks
    #[command(subcommand, infer_subcommands = true)]
    Brick(BrickCommand),
    /// The registry that the peers keep together
    #[command(subcommand, infer_subcommands = true)]
    Registry(RegistryCommand),
    /// Mount a volume (as 'mount -t mortar' does)
    Mount(Mount),
    /// Find the usual mistakes, and say what cures each
    Doctor,
    /// Show what programs do with the volumes, and how long it takes; goes on until Ctrl-C
    Top {
        /// A volume's name [default: all]
        name: Option<String>,
        /// Show it once
        #[arg(long)]
        once: bool,
    },
    /// Compare a mounted volume with a disk: small files, syncs and streams, for some seconds each
    Bench {
        /// A folder in a mounted volume
        folder: PathBuf,
        /// Folders on what it is compared with [default: the disk of this host's brick of the volume]
        others: Vec<PathBuf>,
        /// How long each kind of work is measured
        #[arg(long, value_name = "TIME", default_value = "2s", value_parser = time)]
        each: Duration,
    },
    /// Copy a mounted GlusterFS volume, or any folder, into a Mortar volume while programs use it
    #[command(
        after_help = "Each pass copies what changed since the last one, until a pass is short. Then stop the programs, and \
        add --last: that pass also finds out whether both are equal. Needs rsync."
    )]
    Migrate {
        /// The old folder: a mount of the old volume
        from: PathBuf,
        /// An empty folder in the mounted Mortar volume
        to: PathBuf,
        /// Programs are stopped: copy the rest, and compare
        #[arg(long)]
        last: bool,
    },
    /// Run a command on one host of several, the one that holds a lock; without a command, say who holds it
    #[command(
        override_usage = "mortar lock <NAME> [--ttl <TIME>] [--wait <TIME>] -- <COMMAND>...\n       mortar lock <NAME> [--free]",
        after_help = "Start the same line on several hosts: one runs the command, and the others wait. When it ends, \
        or its host is not heard of for the time of --ttl, another one runs it. A holder that cannot reach the pool \
        stops its command before that time is over. The exit status is the command's."
    )]
    Lock(Lock),
    /// Groups of services: who is alive
    #[command(subcommand, infer_subcommands = true)]
    Member(MemberCommand),
    /// Show it all on this machine: three peers, a mount, a killed brick, a heal
    Demo(super::demo::DemoArgs),
    /// Run a brickd in this process, with its own options
    #[command(hide = true, disable_help_flag = true)]
    Daemon {
        /// The options of brickd
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<OsString>,
    },
    /// Run the command of 'mortar lock', and kill it if the holder dies
    #[command(hide = true)]
    Supervise {
        /// The descriptor that carries heartbeats and signals
        pipe: i32,
        /// The longest silence on it
        silence_ms: u64,
        /// The command
        #[arg(last = true)]
        command: Vec<OsString>,
    },
    /// Print completions for a shell
    Completions {
        /// The shell
        shell: Shell,
    },
    /// Write the manual pages into a directory
    #[command(hide = true)]
    Man {
        /// The directory
        dir: PathBuf,
    },
}

/// `mortar peer …`
#[derive(Clone, Debug, Subcommand)]
pub enum PeerCommand {
    /// Bring a host into the pool
    Probe {
        /// Its name or address, with :PORT if brickd does not listen on the usual one
        #[arg(value_name = "HOST[:PORT]")]
        peer: String,
    },
    /// Take a host out of the pool
    Detach {
        /// Its name or address
        #[arg(value_name = "HOST")]
        peer: String,
        /// 'force': also if it does not answer
        #[arg(value_name = "force")]
        words: Vec<String>,
    },
    /// Show the other peers and whether they are connected
    Status,
}

/// `mortar pool …`
#[derive(Clone, Debug, Subcommand)]
pub enum PoolCommand {
    /// List all peers, this one too
    List,
    /// Say who may administer the pool over the network; without words, show it
    #[command(override_usage = "mortar pool admin-allow [all | peers | <HOST>...]")]
    AdminAllow {
        /// all, peers, or addresses (10.0.0.7), networks (10.0.0.0/24) and names of hosts beside the peers
        #[arg(value_name = "HOST")]
        hosts: Vec<String>,
    },
}

/// `mortar volume …`
#[derive(Clone, Debug, Subcommand)]
pub enum VolumeCommand {
    /// Make a volume of bricks: folders on the pool's hosts
    #[command(
        override_usage = "mortar volume create <NAME> [replica <COUNT>] [transport tcp] <HOST:/PATH>... [force]"
    )]
    Create {
        /// Its name: letters, digits, '-' and '_'
        name: String,
        /// How many copies, the transport (tcp), the bricks as HOST:/PATH, and force to skip checks
        #[arg(value_name = "WORDS", required = true)]
        words: Vec<String>,
    },
    /// Start a volume; 'force' also starts stopped bricks, 'force HOST:/PATH' trusts that brick
    #[command(override_usage = "mortar volume start <NAME> [force [HOST:/PATH]]")]
    Start {
        /// Its name
        name: String,
        /// force, and the brick to trust
        #[arg(value_name = "WORDS")]
        words: Vec<String>,
    },
    /// Stop a volume: its data is inaccessible until it is started again
    #[command(override_usage = "mortar volume stop <NAME> [force]")]
    Stop {
        /// Its name
        name: String,
        /// 'force': do not ask
        #[arg(value_name = "force")]
        words: Vec<String>,
    },
    /// Delete a stopped volume; the files stay in the brick folders
    #[command(override_usage = "mortar volume delete <NAME> [force]")]
    Delete {
        /// Its name
        name: String,
        /// 'force': do not ask
        #[arg(value_name = "force")]
        words: Vec<String>,
    },
    /// Show how volumes are made up
    Info {
        /// A volume's name, or all
        name: Option<String>,
    },
    /// List the volumes' names
    List,
    /// Show which bricks are online
    #[command(override_usage = "mortar volume status [<NAME>|all] [detail|clients|--check]")]
    Status {
        /// Say only what is wrong; the exit status is 0 when nothing is
        #[arg(long)]
        check: bool,
        /// A volume's name or all; detail or clients
        #[arg(value_name = "WORDS")]
        words: Vec<String>,
    },
    /// Set options, or show which there are ('volume set help')
    #[command(
        override_usage = "mortar volume set <NAME> <KEY> <VALUE>...\n       mortar volume set help"
    )]
    Set {
        /// The volume's name, or help
        name: String,
        /// One or more options, each with its value
        #[arg(value_name = "KEY VALUE", allow_negative_numbers = true)]
        pairs: Vec<String>,
    },
    /// Show the value of an option
    Get {
        /// The volume's name
        name: String,
        /// The option, or all
        key: String,
    },
    /// Set options back to their defaults: one, or all
    #[command(override_usage = "mortar volume reset <NAME> [KEY] [force]")]
    Reset {
        /// The volume's name
        name: String,
        /// The option; none = all
        #[arg(value_name = "WORDS")]
        words: Vec<String>,
    },
    /// Give a brick's place to a new, empty one, which is filled from the copies in sync
    #[command(
        override_usage = "mortar volume replace-brick <NAME> <HOST:/PATH> <NEW-HOST:/PATH> commit force"
    )]
    ReplaceBrick {
        /// The volume's name
        name: String,
        /// The brick that goes, the one that comes, and commit force
        #[arg(value_name = "WORDS", required = true)]
        words: Vec<String>,
    },
    /// Fill a brick anew in the same folder: after 'start' empty it or change its disk, then 'commit'
    #[command(
        override_usage = "mortar volume reset-brick <NAME> <HOST:/PATH> {start | <HOST:/PATH> commit [force]}"
    )]
    ResetBrick {
        /// The volume's name
        name: String,
        /// The brick, and start; or the brick twice and commit, with force to give up its old content
        #[arg(value_name = "WORDS", required = true)]
        words: Vec<String>,
    },
    /// Give a volume more room, or keep more copies of each file, while it is used
    #[command(
        override_usage = "mortar volume add-brick <NAME> [replica <COUNT>] <HOST:/PATH>... [force]"
    )]
    AddBrick {
        /// The volume's name
        name: String,
        /// For more copies: replica and how many from now on. Then the new bricks, set by set, and force
        #[arg(value_name = "WORDS", required = true)]
        words: Vec<String>,
    },
    /// Free the bricks of a replica set: its files move to other disks while they are used. Or keep fewer copies
    #[command(
        override_usage = "mortar volume remove-brick <NAME> <HOST:/PATH>... {start|status [--watch]|stop|commit|force}\n       mortar volume remove-brick <NAME> replica <COUNT> <HOST:/PATH>... force"
    )]
    RemoveBrick {
        /// The volume's name
        name: String,
        /// The bricks that go, and what to do; force gives up a replica set that is lost. For fewer copies: replica and how many from now on, bricks, force
        #[arg(value_name = "WORDS", required = true)]
        words: Vec<String>,
        /// With status: show it every 2 seconds until it is done
        #[arg(long)]
        watch: bool,
    },
    /// Move files from full replica sets to those with more room, while the volume is used
    #[command(
        override_usage = "mortar volume rebalance <NAME> {start|status [--watch]|pause|stop}"
    )]
    Rebalance {
        /// The volume's name
        name: String,
        /// start, status, pause or stop
        #[arg(value_name = "WORDS", required = true)]
        words: Vec<String>,
        /// With status: show it every 2 seconds until it is done
        #[arg(long)]
        watch: bool,
    },
    /// Heal copies that lack changes, or show what is pending
    #[command(
        override_usage = "mortar volume heal <NAME> [full|enable|disable|info [summary|split-brain]|split-brain {latest-mtime FILE|bigger-file FILE|source-brick HOST:BRICK [FILE]}|statistics heal-count]"
    )]
    Heal {
        /// The volume's name
        name: String,
        /// What to do; nothing = heal what is marked
        #[arg(value_name = "WORDS")]
        words: Vec<String>,
    },
    /// Show how long each kind of operation takes in the bricks
    #[command(
        override_usage = "mortar volume profile <NAME> {info [cumulative|incremental]|start|stop}"
    )]
    Profile {
        /// The volume's name
        name: String,
        /// info: since the bricks run; info incremental: of the next 5 seconds
        #[arg(value_name = "WORDS", required = true)]
        words: Vec<String>,
    },
    /// Compare all bricks of a volume that is in use, and report whatever is unequal or left over
    #[command(
        long_about = "Compares all bricks of a volume, which may be in use: names, types, modes, owners, sizes, times of \
        modification, extended attributes, links and every byte. Reports what is unequal, orphan handles, wrong link \
        counts, names that are no objects, names whose object another replica set has lost, and stale marks, each once \
        it has stayed so for some seconds. The exit status \
        is 0 when there is nothing to report. With --timeout the check may be silent for so long; it may take longer."
    )]
    Check {
        /// The volume's name
        name: String,
    },
}

/// `mortar brick …`
#[derive(Clone, Debug, Subcommand)]
pub enum BrickCommand {
    /// Take one brick down while its host lives
    Stop {
        /// HOST:/PATH
        brick: String,
    },
    /// Bring it up again
    Start {
        /// HOST:/PATH
        brick: String,
    },
}

/// `mortar registry …`
#[derive(Clone, Debug, Subcommand)]
pub enum RegistryCommand {
    /// Show leader, term, applied index, voters, and who lags
    Status,
    /// Write what the pool knows of its hosts, volumes and options into a file
    Backup {
        /// The file; - is standard output
        file: PathBuf,
    },
    /// Begin the pool anew from such a file, when the data directories of all hosts are lost and the bricks are not
    Restore {
        /// The file
        file: PathBuf,
    },
    /// Begin a new pool from this peer's state alone, when the other voters are lost for good
    Recover {
        /// Needed: what only the others know is forgotten
        #[arg(long)]
        force: bool,
    },
}

/// `mortar mount …`
#[derive(Clone, Debug, Args)]
pub struct Mount {
    /// Hosts to ask first, the volume, and perhaps a folder in it
    #[arg(value_name = "HOST[,HOST...]:/VOLUME[/SUBDIR]")]
    pub source: String,
    /// Where to mount it
    #[arg(value_name = "MOUNTPOINT")]
    pub mount_point: PathBuf,
    /// Mount options, separated by commas
    #[arg(short = 'o', value_name = "OPTIONS")]
    pub options: Vec<String>,
}

/// `mortar lock …`
#[derive(Clone, Debug, Args)]
pub struct Lock {
    /// The lock's name
    pub name: String,
    /// Give up when the lock is not free within this time; 0 = at once [default: wait]
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub wait: Option<Duration>,
    /// Take the lock from who holds it; his command is ended, if his host can be reached
    #[arg(long, conflicts_with = "command")]
    pub free: bool,
    /// How the holder is run and named
    #[command(flatten)]
    pub holder: Holder,
}

/// Who holds a lock or is a member.
#[derive(Clone, Debug, Args)]
pub struct Holder {
    /// After so long without a sign of life another one may take over (20s, 5m)
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = ttl)]
    pub ttl: Duration,
    /// How others see this one [default: the name of this host]
    #[arg(long = "name", value_name = "NAME", id = "holder")]
    pub name: Option<String>,
    /// The command and its arguments
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

/// `mortar member …`
#[derive(Clone, Debug, Subcommand)]
pub enum MemberCommand {
    /// Be a member until this command is ended, or the one that it runs
    #[command(
        override_usage = "mortar member join [GROUP] [--name <NAME>] [--ttl <TIME>] [-- <COMMAND>...]"
    )]
    Join {
        /// The group
        #[arg(default_value = DEFAULT_GROUP)]
        group: String,
        /// How the member is run and named
        #[command(flatten)]
        holder: Holder,
    },
    /// List the members that are alive, one a line: who joined first comes first
    List {
        /// The group
        #[arg(default_value = DEFAULT_GROUP)]
        group: String,
    },
}

/// Shells that completions are made for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Shell {
    /// bash
    Bash,
    /// zsh
    Zsh,
    /// fish
    Fish,
}

/// `HOST[:PORT]` as an address to connect to, the usual port when none is given.
pub fn host_and_port(host: &str) -> String {
    let port_of = |text: &str| text.parse::<u16>().is_ok();
    match host.rsplit_once(':') {
        Some((name, port)) if port_of(port) && (!name.contains(':') || name.ends_with(']')) => {
            host.to_owned()
        }
        Some(_) if !host.starts_with('[') => format!("[{host}]:{PORT}"),
        _ => format!("{host}:{PORT}"),
    }
}

/// `20s`, `5m`, `2h`, or seconds.
fn time(text: &str) -> Result<Duration, String> {
    let (digits, seconds) = match text.chars().last() {
        Some('s') => (&text[..text.len() - 1], 1),
        Some('m') => (&text[..text.len() - 1], 60),
        Some('h') => (&text[..text.len() - 1], 3600),
        _ => (text, 1),
    };
    let number = digits.parse::<u32>().ok();
    let number = number.filter(|_| digits.bytes().all(|byte| byte.is_ascii_digit()));
    let number = number.ok_or("a time is a number with s, m or h: 20s")?;
    Ok(Duration::from_secs(u64::from(number) * seconds))
}

fn ttl(text: &str) -> Result<Duration, String> {
    let ttl = time(text)?;
    match (TTL_MIN..=TTL_MAX).contains(&ttl) {
        true => Ok(ttl),
        false => Err("it takes 5s to 24h".to_owned()),
    }
}

fn default_socket() -> PathBuf {
    PathBuf::from(DATA_DIR).join(SOCKET_NAME)
}
