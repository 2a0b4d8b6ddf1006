//! Parses and validates the command line and the `-o` mount options.

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use mortar_client::session::Caching;
use mortar_common::CpuLatency;
use mortar_common::name::volume_name_error;
use rustix::mount::MountFlags;

/// Default TCP port of brickd.
pub const DEFAULT_PORT: u16 = 24017;
/// Upper bound for all timeout options: one day.
const TIMEOUT_SECS_MAX: f64 = 86_400.0;
/// Default number of inodes that the kernel may cache before the client evicts some.
pub const INODE_LIMIT: usize = 500_000;

const OPTIONS_HELP: &str = "\
Mount options (-o), in addition to the generic ones (ro, noatime, nosuid, …):
  backup-volfile-servers=H2:H3  fallback hosts if the first is unreachable
  port=N                        TCP port of brickd [24017]
  attribute-timeout=SECONDS     cache attributes for a fixed time, without leases
  entry-timeout=SECONDS         the same for directory entries
  negative-timeout=SECONDS      how long negative lookups are cached [0]
  io-timeout=SECONDS            fail I/O after waiting this long for an unavailable
                                volume [0: wait forever]
  inode-limit=N                 maximum number of inodes in the kernel's cache [500000]
  write-behind=off              buffer no writes, even with performance.write-behind
  direct-io-mode=enable         bypass the kernel's page cache
  use-readdirp=no               list directories without attributes (no READDIRPLUS)
  fuse-loop=own|fuser           FUSE request loop: built-in, or the fuser library [own]
  cpu-latency=low|any           low: keep this host's CPUs out of deep idle states while
                                the mount is busy, which uses more power [low]
  root-squash                   map root on this host to the user nobody (65534)
  log-level=LEVEL               error, warn, info, debug, trace [info]
  log-file=FILE                 [/var/log/mortar/MOUNTPOINT.log]
  remount                       change ro, noatime, nosuid, nodev, noexec, sync, dirsync of a mount
GlusterFS's other mount options are accepted and have no effect.";

/// The command line that mount(8) passes to a helper: `mount.mortar SPEC DIR [-fnsv] [-o OPTIONS]`.
#[derive(Parser, Debug)]
#[command(
    name = "mount.mortar",
    version,
    about = "Mounts a Mortar volume",
    after_help = OPTIONS_HELP
)]
pub struct CommandLine {
    /// Volume to mount: HOST[,HOST…]:/VOLUME[/SUBDIR]
    pub spec: String,
    /// Directory to mount the volume on
    pub mount_point: PathBuf,
    /// Mount options, comma separated; may be given more than once
    #[arg(short = 'o', value_name = "OPTIONS")]
    pub options: Vec<String>,
    /// Stay in the foreground and log to standard error
    #[arg(short = 'F', long)]
    pub foreground: bool,
    /// Validate the arguments, but do not mount (mount(8) --fake)
    #[arg(short = 'f', long)]
    pub fake: bool,
    /// Do not write /etc/mtab (accepted for mount(8) compatibility; no effect)
    #[arg(short = 'n')]
    pub no_mtab: bool,
    /// Ignore unknown mount options
    #[arg(short = 's')]
    pub sloppy: bool,
    /// Log at debug level
    #[arg(short = 'v', long)]
    pub verbose: bool,
    /// File system type (accepted for mount(8) compatibility; no effect)
    #[arg(short = 't', value_name = "TYPE")]
    pub fs_type: Option<String>,
    /// Mount in another mount namespace, given as a process ID or a file like /proc/PID/ns/mnt
    #[arg(short = 'N', value_name = "NAMESPACE")]
    pub namespace: Option<String>,
}

/// An invalid command line or mount option, as a message for the user.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct OptionError(String);

/// Whether reads and writes go through the kernel's page cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PageCache {
    /// I/O uses the page cache, except on files opened with O_APPEND.
    Used,
    /// All I/O bypasses the page cache (`direct-io-mode=enable`).
    Bypassed,
}

/// Whether directory listings include attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ListingAttributes {
    /// Use READDIRPLUS if the kernel supports it.
    Auto,
    /// Plain READDIR only (`use-readdirp=no`).
    Never,
}

/// The action to perform on the mount point.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// Mount the volume.
    Mount,
    /// Change the mount(2) flags of the existing mount (`remount`).
    Remount,
}

/// The implementation of the FUSE request loop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FuseLoop {
    /// The built-in loop (`fuse-loop=own`).
    Own,
    /// The fuser crate (`fuse-loop=fuser`).
    Fuser,
}

/// A mount(2) flag that a mount option sets or clears.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)] // Named after the mount options.
pub enum KernelFlag {
    ReadOnly,
    NoSuid,
    NoDev,
    NoExec,
    Synchronous,
    DirSync,
    NoAtime,
    NoDirAtime,
}

/// Whether root on this client is mapped to `nobody`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RootSquash {
    /// Follow the volume's `server.root-squash` option.
    VolumeDefault,
    /// Always squash root (`root-squash`).
    Always,
}

/// Whether the mount buffers writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteBehind {
    /// The volume option `performance.write-behind` decides.
    VolumeDefault,
    /// Every write is on all in-sync replicas when it returns.
    Never,
}

/// The validated configuration of a mount.
#[derive(Clone, PartialEq, Debug)]
pub struct MountOptions {
    /// Hosts to query for the registry view, in order. Afterwards every peer in the view is used.
    pub hosts: Vec<String>,
    /// The brickd port on these hosts.
    pub port: u16,
    /// The volume name.
    pub volume: String,
    /// Path components of the subdirectory to mount; empty for the volume's root.
    pub subdir: Vec<Vec<u8>>,
    /// The mount source shown in `/proc/mounts`: `HOST:/VOLUME[/SUBDIR]`.
    pub source: String,
    /// The directory to mount on.
    pub mount_point: PathBuf,
    /// The mount namespace file for the mount point; `None` for this process's own namespace.
    pub namespace: Option<PathBuf>,
    /// Whether to mount or to remount.
    pub action: Action,
    /// Stay in the foreground instead of daemonizing.
    pub foreground: bool,
    /// Flags for mount(2).
    pub flags: Vec<KernelFlag>,
    /// Leases, unless one of the next two timeouts is given.
    pub caching: Caching,
    /// Whether writes may be buffered.
    pub write_behind: WriteBehind,
    /// TTL of cached attributes.
    pub attribute_timeout: Duration,
    /// TTL of cached dentries.
    pub entry_timeout: Duration,
    /// TTL of cached negative dentries.
    pub negative_timeout: Duration,
    /// How long a request waits for an unavailable brick before it fails; `None` waits forever.
    pub io_timeout: Option<Duration>,
    /// The log level: `error` to `trace`, or `off`.
    pub log_level: String,
    /// The log file. `None` means stderr in the foreground, and otherwise a file named after the
    /// mount point.
    pub log_file: Option<PathBuf>,
    /// Number of inodes that the kernel may cache before the oldest are evicted; `None` uses the
    /// volume's setting.
    pub inode_limit: Option<usize>,
    /// Whether I/O uses the page cache (`direct-io-mode`).
    pub page_cache: PageCache,
    /// Whether to use READDIRPLUS (`use-readdirp`).
    pub listing: ListingAttributes,
    /// The FUSE loop implementation (`fuse-loop`).
    pub fuse_loop: FuseLoop,
    /// Whether to keep CPUs out of deep idle states while the mount is busy (`cpu-latency`).
    pub cpu_latency: CpuLatency,
    /// Whether to map root to `nobody` (`root-squash`).
    pub root_squash: RootSquash,
}

impl MountOptions {
    /// Returns the flags to pass to mount(2), such as MS_RDONLY and MS_NOSUID.
    pub fn mount_flags(&self) -> MountFlags {
        let bit = |flag: &KernelFlag| match flag {
            KernelFlag::ReadOnly => MountFlags::RDONLY,
            KernelFlag::NoSuid => MountFlags::NOSUID,
            KernelFlag::NoDev => MountFlags::NODEV,
            KernelFlag::NoExec => MountFlags::NOEXEC,
            KernelFlag::Synchronous => MountFlags::SYNCHRONOUS,
            KernelFlag::DirSync => MountFlags::DIRSYNC,
            KernelFlag::NoAtime => MountFlags::NOATIME,
            KernelFlag::NoDirAtime => MountFlags::NODIRATIME,
        };
        self.flags.iter().map(bit).collect()
    }

    /// Parses and validates the volume specification and the `-o` options of the command line.
    ///
    /// # Errors
    /// Fails on an invalid specification or option value, or on an unknown option unless `-s` is
    /// set.
    pub fn from_command_line(line: &CommandLine) -> Result<MountOptions, OptionError> {
        let (hosts, volume, subdir) = parse_spec(&line.spec)?;
        let mut options = MountOptions {
            hosts,
            port: DEFAULT_PORT,
            volume,
            subdir,
            source: line.spec.clone(),
            mount_point: line.mount_point.clone(),
            namespace: line.namespace.as_deref().map(namespace_file),
            action: Action::Mount,
            foreground: line.foreground,
            flags: Vec::new(),
            caching: Caching::Leases,
            write_behind: WriteBehind::VolumeDefault,
            attribute_timeout: Duration::from_secs(1),
            entry_timeout: Duration::from_secs(1),
            negative_timeout: Duration::ZERO,
            io_timeout: None,
            log_level: if line.verbose { "debug" } else { "info" }.to_owned(),
            log_file: None,
            inode_limit: None,
            page_cache: PageCache::Used,
            listing: ListingAttributes::Auto,
            fuse_loop: FuseLoop::Own,
            cpu_latency: CpuLatency::Low,
            root_squash: RootSquash::VolumeDefault,
        };
        for option in line.options.iter().flat_map(|list| list.split(',')) {
            match options.apply(option) {
                Ok(()) => {}
                Err(ParseError::Unknown) if line.sloppy => {}
                Err(ParseError::Unknown) => {
                    return Err(OptionError(format!(
                        "the mount option '{option}' is not known; remove it, or see \
                         mount.mortar --help"
                    )));
                }
                Err(ParseError::Value(message)) => return Err(OptionError(message)),
            }
        }
        Ok(options)
    }

    fn apply(&mut self, option: &str) -> Result<(), ParseError> {
        let (key, value) = match option.split_once('=') {
            Some((key, value)) => (key, Some(value)),
            None => (option, None),
        };
        if self.apply_flag(key) || is_ignored(key) {
            return Ok(());
        }
        let required_value = || {
            value.filter(|value| !value.is_empty()).ok_or_else(|| {
                ParseError::Value(format!("the mount option '{key}' needs a value: {key}=…"))
            })
        };
        match key {
            "backup-volfile-servers" | "backupvolfile-server" | "backup-volfile-server" => {
                let more = required_value()?
                    .split([':', ' '])
                    .filter(|host| !host.is_empty());
                self.hosts.extend(more.map(str::to_owned));
            }
            "port" | "server-port" => self.port = parse_number(key, required_value()?)?,
            "transport" | "transport-type" => check_transport(required_value()?)?,
            "attribute-timeout" => {
                self.attribute_timeout = parse_seconds(key, required_value()?)?;
                self.caching = Caching::Timeouts;
            }
            "entry-timeout" => {
                self.entry_timeout = parse_seconds(key, required_value()?)?;
                self.caching = Caching::Timeouts;
            }
            "negative-timeout" => self.negative_timeout = parse_seconds(key, required_value()?)?,
            "io-timeout" => {
                let timeout = parse_seconds(key, required_value()?)?;
                self.io_timeout = (!timeout.is_zero()).then_some(timeout);
            }
            "log-level" => self.log_level = parse_log_level(required_value()?)?,
            "log-file" => self.log_file = Some(PathBuf::from(required_value()?)),
            "inode-limit" | "lru-limit" => {
                let limit: usize = parse_number(key, required_value()?)?;
                self.inode_limit = Some(if limit == 0 { usize::MAX } else { limit });
            }
            "subdir-mount" => self.subdir = parse_subdir(required_value()?)?,
            "direct-io-mode" => {
                self.page_cache = match required_value()? {
                    "enable" | "on" | "yes" | "true" => PageCache::Bypassed,
                    _ => PageCache::Used,
                };
            }
            "use-readdirp" => {
                self.listing = match required_value()? {
                    "no" | "off" | "false" | "disable" | "0" => ListingAttributes::Never,
                    _ => ListingAttributes::Auto,
                };
            }
            "fuse-loop" => self.fuse_loop = parse_fuse_loop(required_value()?)?,
            "cpu-latency" => {
                let message = |what| {
                    ParseError::Value(format!(
                        "invalid value for the mount option '{key}': {what}"
                    ))
                };
                self.cpu_latency = required_value()?.parse().map_err(message)?;
            }
            "root-squash" => {
                self.root_squash = match parse_switch(key, value)? {
                    true => RootSquash::Always,
                    false => RootSquash::VolumeDefault,
                }
            }
            "write-behind" => {
                self.write_behind = match parse_switch(key, value)? {
                    true => WriteBehind::VolumeDefault,
                    false => WriteBehind::Never,
                }
            }
            "foreground" => self.foreground = true,
            "remount" => self.action = Action::Remount,
            _ => return Err(ParseError::Unknown),
        }
        Ok(())
    }

    /// Sets or clears, in these options, the mount(2) flag that the mount option `key` names (such
    /// as `ro` or `rw`). Returns `false` if `key` is not such an option.
    fn apply_flag(&mut self, key: &str) -> bool {
        let (flag, set) = match key {
            "ro" => (KernelFlag::ReadOnly, true),
            "rw" => (KernelFlag::ReadOnly, false),
            "nosuid" => (KernelFlag::NoSuid, true),
            "suid" => (KernelFlag::NoSuid, false),
            "nodev" => (KernelFlag::NoDev, true),
            "dev" => (KernelFlag::NoDev, false),
            "noexec" => (KernelFlag::NoExec, true),
            "exec" => (KernelFlag::NoExec, false),
            "sync" => (KernelFlag::Synchronous, true),
            "async" => (KernelFlag::Synchronous, false),
            "dirsync" => (KernelFlag::DirSync, true),
            "noatime" => (KernelFlag::NoAtime, true),
            "atime" => (KernelFlag::NoAtime, false),
            "nodiratime" => (KernelFlag::NoDirAtime, true),
            "diratime" => (KernelFlag::NoDirAtime, false),
            _ => return false,
        };
        self.flags.retain(|have| *have != flag);
        if set {
            self.flags.push(flag);
        }
        true
    }
}

/// Returns the mount namespace file for a `-N` argument: `/proc/PID/ns/mnt` if the argument is a
/// process ID, otherwise the argument itself as a path.
fn namespace_file(argument: &str) -> PathBuf {
    match argument.parse::<u32>() {
        Ok(pid) => PathBuf::from(format!("/proc/{pid}/ns/mnt")),
        Err(_) => PathBuf::from(argument),
    }
}

enum ParseError {
    Unknown,
    Value(String),
}

/// Returns whether the mount option `key` is accepted but ignored. Such options are meant for
/// mount(8), systemd or GlusterFS, or are always in effect: the kernel always checks permissions
/// for every user, and ACLs are always enabled.
fn is_ignored(key: &str) -> bool {
    const IGNORED: &str = "defaults auto noauto user nouser users owner group _netdev nofail \
        comment relatime norelatime strictatime nostrictatime lazytime nolazytime silent loud \
        mand nomand iversion noiversion allow_other default_permissions user_id group_id max_read acl noacl \
        fetch-attempts fopen-keep-cache gid-timeout background-qlen congestion-threshold \
        kernel-writeback-cache auto-invalidation reader-thread-count event-history selinux \
        resolve-gids process-name volume-name volfile-max-fetch-attempts inode-table-size \
        invalidate-limit attr-times-granularity oom-score-adj global-threading thin-client \
        enable-ino32 mem-accounting fuse-mountopts xlator-option no-root-squash dump-fuse \
        volume-id worm aux-gfid-mount";
    key.is_empty()
        || IGNORED.split_whitespace().any(|ignored| ignored == key)
        || ["x-", "X-", "halo-"]
            .iter()
            .any(|prefix| key.starts_with(prefix))
}

type Spec = (Vec<String>, String, Vec<Vec<u8>>);

fn parse_spec(spec: &str) -> Result<Spec, OptionError> {
    let wrong = || {
        OptionError(format!(
            "invalid volume specification '{spec}': expected HOST[,HOST]:/VOLUME[/SUBDIR]"
        ))
    };
    let (hosts, path) = match spec.split_once(":/") {
        Some(parts) => parts,
        None => spec.rsplit_once(':').ok_or_else(wrong)?,
    };
    let hosts: Vec<String> = hosts
        .split(',')
        .map(|host| host.trim().trim_matches(['[', ']']).to_owned())
        .collect();
    if hosts
        .iter()
        .any(|host| host.is_empty() || host.contains(['/', ' ']))
    {
        return Err(wrong());
    }
    let (volume, subdir) = path.split_once('/').unwrap_or((path, ""));
    if let Some(refusal) = volume_name_error(volume) {
        return Err(OptionError(format!("{refusal} (in '{spec}')")));
    }
    let subdir = parse_subdir(subdir).map_err(|refused| match refused {
        ParseError::Value(message) => OptionError(message),
        ParseError::Unknown => wrong(),
    })?;
    Ok((hosts, volume.to_owned(), subdir))
}

fn parse_subdir(text: &str) -> Result<Vec<Vec<u8>>, ParseError> {
    let mut components = Vec::new();
    for component in text
        .split('/')
        .filter(|part| !part.is_empty() && *part != ".")
    {
        mortar_common::name::check_entry_name(component.as_bytes()).map_err(|_| {
            ParseError::Value(format!(
                "invalid subdirectory '{text}': every path component must be a valid file name \
                 other than '..'"
            ))
        })?;
        components.push(component.as_bytes().to_vec());
    }
    Ok(components)
}

fn parse_number<T: std::str::FromStr>(key: &str, value: &str) -> Result<T, ParseError> {
    value.parse().map_err(|_| {
        ParseError::Value(format!(
            "'{value}' is not a number in the valid range of the mount option {key}"
        ))
    })
}

fn parse_seconds(key: &str, value: &str) -> Result<Duration, ParseError> {
    let seconds: f64 = parse_number(key, value)?;
    if !(0.0..=TIMEOUT_SECS_MAX).contains(&seconds) {
        return Err(ParseError::Value(format!(
            "the mount option {key} is {value} s; it must be between 0 and {TIMEOUT_SECS_MAX} s"
        )));
    }
    Ok(Duration::from_secs_f64(seconds))
}

fn check_transport(value: &str) -> Result<(), ParseError> {
    match value {
        "tcp" | "socket" => Ok(()),
        _ => Err(ParseError::Value(format!(
            "the transport '{value}' is not supported; use tcp"
        ))),
    }
}

fn parse_fuse_loop(value: &str) -> Result<FuseLoop, ParseError> {
    match value {
        "own" => Ok(FuseLoop::Own),
        "fuser" => Ok(FuseLoop::Fuser),
        _ => Err(ParseError::Value(format!(
            "invalid value '{value}' for the mount option fuse-loop; use own or fuser"
        ))),
    }
}

fn parse_log_level(value: &str) -> Result<String, ParseError> {
    let level = value.to_ascii_lowercase();
    Ok(match level.as_str() {
        "error" | "warn" | "info" | "debug" | "trace" | "off" => level,
        "warning" => "warn".to_owned(),
        "critical" => "error".to_owned(),
        "none" => "off".to_owned(),
        _ => {
            return Err(ParseError::Value(format!(
                "'{value}' is not a log level; use error, warn, info, debug or trace"
            )));
        }
    })
}

fn parse_switch(key: &str, value: Option<&str>) -> Result<bool, ParseError> {
    let is_on = value.map_or(Some(true), mortar_common::boolean::parse);
    is_on.ok_or_else(|| ParseError::Value(format!("the mount option '{key}' must be on or off")))
}

#[cfg(test)]
mod tests;
