//! Parses and validates the command line and the `-o` mount options.

mod ignored;
mod syntax;

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use mortar_client::session::Caching;
use mortar_common::{CpuLatency, values};
use mortar_net::KeyDir;
use rustix::mount::MountFlags;

use syntax::{
    ParseError, check_transport, parse_fuse_loop, parse_log_level, parse_number, parse_oom_score,
    parse_seconds, parse_spec, parse_subdir, parse_switch, split_options,
};

/// Default TCP port of brickd.
pub const DEFAULT_PORT: u16 = 24017;
/// How long a mount waits by default for a host that is still booting.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(30);
/// Default number of inodes that the kernel may cache before the client evicts some.
pub const INODE_LIMIT: usize = 500_000;

const OPTIONS_HELP: &str = "\
Mount options (-o), in addition to the generic ones (ro, noatime, nosuid, …):
  backup-volfile-servers=H2:H3  fallback hosts if the first is unreachable
  port=N                        TCP port of brickd [24017]
  key-dir=DIR                   this host's keys for a secured pool [/var/lib/mortar/tls]
  mount-timeout=SECONDS         how long to wait for the first host to respond [30]
  attribute-timeout=SECONDS     cache attributes for a fixed time, without leases
  entry-timeout=SECONDS         the same for directory entries
  negative-timeout=SECONDS      how long negative lookups are cached [0]
  io-timeout=SECONDS            fail I/O after waiting this long for an unavailable
                                volume [0: wait forever]
  x-mortar.takeover-after=SECS  after being cut off for this long, fail all changes of the
                                programs that are running [0: never]
  zone=NAME                     read from the replicas in this zone [that of this host]
  inode-limit=N                 maximum number of inodes in the kernel's cache [500000]
  write-behind=off              buffer no writes, even with performance.write-behind
  write-behind=full             with it, also buffer creates, renames and removals until fsync
  direct-io-mode=enable         bypass the kernel's page cache
  use-readdirp=no               list directories without attributes (no READDIRPLUS)
  fuse-loop=own|fuser           FUSE request loop: built-in, or the fuser library [own]
  cpu-latency=low|any           low: keep this host's CPUs out of deep idle states while
                                the mount is busy, and poll briefly; uses more power [low]
  root-squash                   map root on this host to the user nobody (65534)
  worm                          create files, but overwrite, rename and remove nothing
  enable-ino32                  report 32-bit inode numbers, which are not unique
  owners=host|namespace         in a user namespace: whose ids the volume stores
  idmap=on|off                  allow idmapped bind mounts (Linux 6.12)
  allow_other                   let other users into an ordinary user's mount
  context=LABEL                 SELinux label of all files; also fs-, def- and rootcontext
  oom-score-adj=N               OOM score adjustment of the client, -1000 to 1000 [-999]
  log-level=LEVEL               error, warn, info, debug, trace [info]
  log-file=FILE                 [/var/log/mortar/MOUNTPOINT.log]
  dirsync                       sync each change of a name before it returns
  sync                          sync each change before it returns
  remount                       change ro, noatime, nosuid, nodev, noexec of a mount
GlusterFS's other mount options are accepted and have no effect; a warning names those that matter.

'mount.mortar --restart DIR|--all' moves live mounts to this release. Their programs see a pause.
'mount.mortar --acknowledge-loss DIR' shows what a mount with write-behind=full has lost, and lets it continue.";

/// The command line that mount(8) passes to a helper: `mount.mortar SPEC DIR [-fnsv] [-o OPTIONS]`.
#[derive(Parser, Debug)]
#[command(
    name = "mount.mortar",
    version,
    about = "Mounts a Mortar volume",
    override_usage = "mount.mortar [OPTIONS] <SPEC> <MOUNT_POINT>\n       mount.mortar --restart <DIR|--all>\n       mount.mortar --acknowledge-loss <DIR>",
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
    /// With that option, also changes of names in the directories that only this mount uses.
    Full,
}

/// Which changes a mount allows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WritePolicy {
    /// All changes.
    Any,
    /// Write once, read many (`worm`): a file is written only by the open that creates it.
    Once,
}

/// The width of the inode numbers that applications see.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InodeWidth {
    /// Unique numbers.
    Bits64,
    /// For programs without large file support (`enable-ino32`).
    Bits32,
}

/// Whose user and group ids the volume stores, if the mount is in a user namespace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Owners {
    /// Those outside the namespace.
    Host,
    /// Those inside.
    Namespace,
}

/// Whether the mount can be the source of idmapped mounts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Idmap {
    /// It can. The kernel then passes a caller's ids only when it creates an object.
    Allowed,
    /// It cannot.
    Refused,
}

/// Who may enter the mount of an ordinary user.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Audience {
    /// Only that user.
    Owner,
    /// Everybody (`allow_other`).
    AllUsers,
}

/// The validated configuration of a mount.
#[derive(Clone, PartialEq, Debug)]
pub struct MountOptions {
    /// Hosts to query for the registry view, in order. Afterwards every peer in the view is used.
    pub hosts: Vec<String>,
    /// The brickd port on these hosts.
    pub port: u16,
    /// This host's keys for a secured pool (`key-dir`).
    pub key_dir: PathBuf,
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
    /// The outage after which another host may have replaced this mount's programs.
    pub takeover_after: Option<Duration>,
    /// The zone whose replicas serve the reads.
    pub zone: Option<String>,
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
    /// How long to wait for the first host to respond (`mount-timeout`).
    pub mount_timeout: Duration,
    /// Which changes are allowed (`worm`).
    pub write_policy: WritePolicy,
    /// The width of inode numbers (`enable-ino32`).
    pub inode_width: InodeWidth,
    /// The type in `/proc/mounts`.
    pub fs_type: &'static str,
    /// The option `owners`, if it is given.
    pub owners: Option<Owners>,
    /// The option `idmap`, if it is given.
    pub idmap: Option<Idmap>,
    /// The option `allow_other`.
    pub audience: Audience,
    /// The SELinux options for mount(2), such as `context="…"`.
    pub contexts: Vec<String>,
    /// The client's OOM score adjustment, if one is given (`oom-score-adj`).
    pub oom_score: Option<i16>,
    /// One sentence for each option that is ignored although it would change behaviour.
    pub warnings: Vec<String>,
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

    /// Returns whether the mount options rule out write-behind of directory changes. True if
    /// write-behind is off, or `sync` or `dirsync` is set.
    pub fn excludes_logging(&self) -> bool {
        self.write_behind == WriteBehind::Never
            || self
                .mount_flags()
                .intersects(MountFlags::SYNCHRONOUS | MountFlags::DIRSYNC)
    }

    /// Returns whether `source`, from the mount table, names the same directory on one of the same hosts.
    pub fn has_source(&self, source: &str) -> bool {
        parse_spec(source).is_ok_and(|(hosts, volume, subdir)| {
            (&volume, &subdir) == (&self.volume, &self.subdir)
                && hosts.iter().any(|it| self.hosts.contains(it))
        })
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
            key_dir: std::env::var_os(KeyDir::VARIABLE)
                .unwrap_or(KeyDir::DEFAULT.into())
                .into(),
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
            takeover_after: None,
            zone: None,
            log_level: if line.verbose { "debug" } else { "info" }.to_owned(),
            log_file: None,
            inode_limit: None,
            page_cache: PageCache::Used,
            listing: ListingAttributes::Auto,
            fuse_loop: FuseLoop::Own,
            cpu_latency: CpuLatency::Low,
            root_squash: RootSquash::VolumeDefault,
            mount_timeout: MOUNT_TIMEOUT,
            write_policy: WritePolicy::Any,
            inode_width: InodeWidth::Bits64,
            contexts: Vec::new(),
            fs_type: crate::mounts::FS_TYPE,
            owners: None,
            idmap: None,
            audience: Audience::Owner,
            oom_score: None,
            warnings: Vec::new(),
        };
        for option in line.options.iter().flat_map(|list| split_options(list)) {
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
        if (options.write_behind, options.caching) == (WriteBehind::Full, Caching::Timeouts) {
            return Err(OptionError(
                "write-behind=full needs leases: remove attribute-timeout and entry-timeout"
                    .to_owned(),
            ));
        }
        if options.write_behind == WriteBehind::Full && options.excludes_logging() {
            return Err(OptionError(
                "write-behind=full contradicts sync and dirsync: remove one of them".to_owned(),
            ));
        }
        if (options.inode_width, options.fuse_loop) == (InodeWidth::Bits32, FuseLoop::Fuser) {
            // fuser uses the inode number as the node ID.
            options.inode_width = InodeWidth::Bits64;
            let warning = "the mount option 'enable-ino32' is ignored: it needs fuse-loop=own";
            options.warnings.push(warning.to_owned());
        }
        Ok(options)
    }

    fn apply(&mut self, option: &str) -> Result<(), ParseError> {
        let (key, value) = match option.split_once('=') {
            Some((key, value)) => (key, Some(value)),
            None => (option, None),
        };
        // This comes first, because other options with this prefix are ignored.
        if key == "x-mortar.takeover-after" {
            let outage = parse_seconds(key, value.unwrap_or_default())?;
            self.takeover_after = (!outage.is_zero()).then_some(outage);
            return Ok(());
        }
        if self.apply_flag(key) || ignored::is_harmless(key) {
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
            "zone" => self.zone = Some(required_value()?.to_owned()),
            "log-level" => self.log_level = parse_log_level(required_value()?)?,
            "key-dir" => self.key_dir = PathBuf::from(required_value()?),
            "log-file" => self.log_file = Some(PathBuf::from(required_value()?)),
            "inode-limit" | "lru-limit" => {
                let limit: usize = parse_number(key, required_value()?)?;
                self.inode_limit = Some(if limit == 0 { usize::MAX } else { limit });
            }
            "subdir-mount" => self.subdir = parse_subdir(required_value()?)?,
            "direct-io-mode" => {
                // GlusterFS also knows `auto`.
                self.page_cache = match values::switch(required_value()?) {
                    Some(true) => PageCache::Bypassed,
                    Some(false) | None => PageCache::Used,
                };
            }
            "use-readdirp" => {
                self.listing = match values::switch(required_value()?) {
                    Some(false) => ListingAttributes::Never,
                    Some(true) | None => ListingAttributes::Auto,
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
            "write-behind" if value == Some("full") => self.write_behind = WriteBehind::Full,
            "write-behind" => {
                let invalid = |_| {
                    ParseError::Value(
                        "the mount option 'write-behind' must be on, off or full".to_owned(),
                    )
                };
                self.write_behind = match parse_switch(key, value).map_err(invalid)? {
                    true => WriteBehind::VolumeDefault,
                    false => WriteBehind::Never,
                }
            }
            "mount-timeout" => self.mount_timeout = parse_seconds(key, required_value()?)?,
            "worm" => {
                self.write_policy = match parse_switch(key, value)? {
                    true => WritePolicy::Once,
                    false => WritePolicy::Any,
                }
            }
            "enable-ino32" => {
                self.inode_width = match parse_switch(key, value)? {
                    true => InodeWidth::Bits32,
                    false => InodeWidth::Bits64,
                }
            }
            "context" | "fscontext" | "defcontext" | "rootcontext" => {
                let label = required_value()?.trim_matches('"');
                self.contexts.push(format!("{key}=\"{label}\""));
            }
            "oom-score-adj" => self.oom_score = Some(parse_oom_score(key, required_value()?)?),
            "owners" => {
                self.owners = Some(match values::keyword(required_value()?).as_str() {
                    "host" => Owners::Host,
                    "namespace" => Owners::Namespace,
                    _ => {
                        return Err(ParseError::Value(
                            "the mount option 'owners' takes host or namespace".to_owned(),
                        ));
                    }
                })
            }
            "idmap" => {
                self.idmap = Some(match parse_switch(key, value)? {
                    true => Idmap::Allowed,
                    false => Idmap::Refused,
                })
            }
            "allow_other" => self.audience = Audience::AllUsers,
            "foreground" => self.foreground = true,
            "remount" => self.action = Action::Remount,
            _ => self
                .warnings
                .push(ignored::warning_for(key).ok_or(ParseError::Unknown)?),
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

#[cfg(test)]
mod tests;
