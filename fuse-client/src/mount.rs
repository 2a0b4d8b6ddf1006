//! The mount helper's lifecycle: parses the command line, mounts, serves and shuts down.

mod daemon;
mod remount;

use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use mortar_client::router::Router;
use mortar_client::session::MountInfo;
use mortar_client::view::{FIRST_VIEW_TIMEOUT, Host, ViewWatch, Volume, VolumeView};
use mortar_common::{cpu_latency, nss};
use mortar_net::{Dialer, KeyDir};
use mortar_proto::registry::VolumeStatus;

use crate::fs::{Fs, Settings};
use crate::kernel::{self, Unmounter};
use crate::mounts;
use crate::namespace::Namespace;
use crate::options::{Action, CommandLine, FuseLoop, INODE_LIMIT, KernelFlag, MountOptions};

/// Exit status for an invalid command line, as in mount(8).
const EXIT_USAGE: u8 = 1;
/// Exit status for a failed mount.
const EXIT_FAILED: u8 = 32;
/// Grace period for open files between SIGTERM or SIGINT and process exit.
const SIGNAL_GRACE: Duration = Duration::from_secs(3);
/// Default log directory of a daemonized mount.
const LOG_DIR: &str = "/var/log/mortar";
/// The default OOM score adjustment. Killing the client would break every process that uses the
/// mount. At -1000, even a leaking client could not be killed.
const OOM_SCORE: i16 = -999;

/// Runs `mount.mortar` with this process's command-line arguments and returns its exit status.
pub fn main() -> ExitCode {
    main_from(std::env::args_os())
}

/// Runs `mount.mortar` with `arguments`, the first of which is the program name. Mounts, remounts
/// or (`--fake`) only validates. Before a mount, removes dead Mortar mounts from the mount point.
/// Returns 0, 1 for invalid arguments, or 32 for a failed mount. May fork, so it must be called
/// before any thread is spawned.
pub fn main_from(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    nss::disable_modules_if_static();
    let arguments = Vec::from_iter(arguments);
    let is_gluster = arguments
        .first()
        .is_some_and(|it| Path::new(it).extension() == Some("glusterfs".as_ref()));
    let fs_type = if is_gluster {
        mounts::GLUSTER_FS_TYPE
    } else {
        mounts::FS_TYPE
    };
    let line = match CommandLine::try_parse_from(arguments) {
        Ok(line) => line,
        Err(error) => {
            // A failure to print the usage text cannot be reported.
            let _ = error.print();
            return if error.use_stderr() {
                EXIT_USAGE.into()
            } else {
                ExitCode::SUCCESS
            };
        }
    };
    let options = MountOptions::from_command_line(&line)
        .map(|it| MountOptions { fs_type, ..it })
        .map_err(|error| error.to_string());
    let cleared = |options: MountOptions| match options.action {
        _ if line.fake => Ok(options),
        Action::Remount => Ok(options),
        Action::Mount => mounts::clear_dead(&options.mount_point).map(|()| options),
    };
    let options = options.and_then(|options| {
        Namespace::open(options.namespace.as_deref())?
            .within(|| cleared(options).and_then(canonicalize_mount_point))
            .flatten()
    });
    let options = match options {
        Ok(options) => options,
        Err(message) => {
            eprintln!("mount.mortar: {message}");
            return EXIT_USAGE.into();
        }
    };
    options.warnings.iter().for_each(|it| print_notice(it));
    let outcome = if line.fake {
        Ok(())
    } else if options.action == Action::Remount {
        Namespace::open(options.namespace.as_deref())
            .and_then(|namespace| namespace.within(|| remount::remount(&options)).flatten())
    } else if let Some(outcome) = repeat_of_live_mount(&options) {
        outcome
    } else if options.foreground {
        run(&options, || Ok(()))
    } else {
        daemon::start(|mounted| run(&options, mounted))
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("mount.mortar: {message}");
            EXIT_FAILED.into()
        }
    }
}

/// Returns the command's outcome if the requested volume is mounted on the mount point already.
fn repeat_of_live_mount(options: &MountOptions) -> Option<Result<(), String>> {
    let found = Namespace::open(options.namespace.as_deref())
        .and_then(|it| it.within(|| mounts::at(&options.mount_point)));
    let live = found.ok()?.ok()?.filter(mounts::Mount::is_mortar)?;
    let (source, at) = (&live.source, options.mount_point.display());
    if !options.has_source(source) {
        print_notice(&format!("the new mount on {at} hides that of {source}"));
        return None;
    }
    if options.flags.contains(&KernelFlag::ReadOnly) && !live.options.iter().any(|it| it == "ro") {
        return Some(Err(format!(
            "{source} is mounted writable on {at}: use '-o remount,ro', or unmount it"
        )));
    }
    print_notice(&format!(
        "{source} is already mounted on {at}; nothing was changed, not even its options"
    ));
    Some(Ok(()))
}

/// Starts logging, mounts the volume, and serves FUSE requests until it is unmounted. SIGTERM and
/// SIGINT unmount it. Calls `mounted` just before serving begins; if that fails, unmounts again and
/// returns the error.
fn run(options: &MountOptions, mounted: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    start_log(options)?;
    cpu_latency::set_policy(options.cpu_latency);
    adjust_oom_score(options.oom_score);
    let fs = connect(options)?;
    let router = fs.router().clone();
    if router.is_read_only() && !options.flags.contains(&KernelFlag::ReadOnly) {
        print_notice("the volume is read-only for this host: changes fail with EROFS");
    }
    let serving = kernel::mount(options)
        .and_then(|mount| kernel::init_loop(mount, fs.clone(), options))
        .map_err(|error| error.to_string())
        .inspect_err(|_| router.close())?;
    let unmounter = serving.unmounter();
    let started = unmount_on_signal(unmounter.clone(), fs).and_then(|()| mounted());
    if let Err(message) = started {
        unmounter.unmount();
        router.close();
        return Err(message);
    }
    warn_about_request_timeouts();
    tracing::info!(
        "mount.mortar {}: {} is mounted on {}",
        env!("CARGO_PKG_VERSION"),
        options.source,
        options.mount_point.display()
    );
    let outcome = serving
        .run()
        .map_err(|error| format!("the FUSE loop failed: {error}"));
    tracing::info!("{} is unmounted", options.mount_point.display());
    outcome
}

/// Opens sessions with the volume, and returns the file system that the kernel's requests go to.
pub fn connect(options: &MountOptions) -> Result<Arc<Fs>, String> {
    let (router, volume) = open_volume(options)?;
    let names_timeout = match options.fuse_loop {
        FuseLoop::Own => options.entry_timeout.min(options.attribute_timeout),
        // fuser cannot return READDIRPLUS entries without attributes.
        FuseLoop::Fuser => Duration::ZERO,
    };
    let settings = Settings {
        attribute_timeout: options.attribute_timeout,
        entry_timeout: options.entry_timeout,
        listing_timeout: names_timeout,
        negative_timeout: options.negative_timeout,
        page_cache: options.page_cache,
        listing: options.listing,
        inode_limit: options
            .inode_limit
            .or(volume.inode_limit)
            .unwrap_or(INODE_LIMIT),
        root_squash: options.root_squash,
        write_behind: options.write_behind,
    };
    Fs::new(router.clone(), settings, &options.subdir).inspect_err(|_| router.close())
}

/// Prints a line that does not end the mount.
fn print_notice(text: &str) {
    // The terminal may be gone.
    let _ = writeln!(std::io::stderr(), "mount.mortar: {text}");
}

/// Lowering the score needs CAP_SYS_RESOURCE, which containers usually lack.
fn adjust_oom_score(given: Option<i16>) {
    let score = given.unwrap_or(OOM_SCORE);
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", score.to_string()) {
        let problem = format!("cannot set oom-score-adj={score} without CAP_SYS_RESOURCE: {error}");
        tracing::info!("{problem}");
        if given.is_some() {
            print_notice(&problem);
        }
    }
}

/// Waits for the first registry view. After a power failure, a client may boot before its servers.
fn wait_for_pool(view: &ViewWatch, timeout: Duration) -> Result<Volume, String> {
    // With a timeout of 0, a healthy pool could not be mounted.
    let timeout = timeout.max(Duration::from_secs(1));
    let left = timeout.saturating_sub(FIRST_VIEW_TIMEOUT);
    view.wait_first(timeout - left).or_else(|problem| {
        if !left.is_zero() && !view.is_denied() {
            let seconds = timeout.as_secs();
            let notice = format!("{problem}; retrying for up to {seconds} s (mount-timeout)");
            tracing::info!("{notice}");
            print_notice(&notice);
        }
        view.wait_first(left)
    })
}

fn open_volume(options: &MountOptions) -> Result<(Arc<Router>, Arc<VolumeView>), String> {
    let name = &options.volume;
    let hosts = options
        .hosts
        .iter()
        .map(|host| Host {
            name: host.clone(),
            port: options.port,
        })
        .collect();
    let dialer = Dialer::for_client(KeyDir::new(&options.key_dir)).map_err(|it| it.to_string())?;
    let view = ViewWatch::start(name, hosts, dialer).map_err(|error| {
        format!("cannot spawn the thread that watches the cluster configuration: {error}")
    })?;
    let volume = match wait_for_pool(&view, options.mount_timeout)? {
        Volume::Absent => {
            return Err(format!(
                "Volume {name} does not exist in the pool of {}; list the volumes with 'mortar \
                 volume list'",
                options.hosts[0]
            ));
        }
        Volume::Present(volume) if volume.status != VolumeStatus::VolumeStarted => {
            return Err(format!(
                "the volume '{name}' is not started; start it with 'mortar volume start {name}'"
            ));
        }
        Volume::Present(volume) => volume,
    };
    let mounted = MountInfo {
        host: rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned(),
        mount_point: options.mount_point.to_string_lossy().into_owned(),
        io_timeout: options.io_timeout,
        open_table: Arc::default(),
        latencies: Arc::default(),
        caching: options.caching,
    };
    let router = Router::open(Arc::new(view), mounted)
        .map_err(|problem| format!("no brick of the volume '{name}' is available: {problem}"))?;
    Ok((router, volume))
}

/// Spawns a thread that unmounts the volume on SIGTERM or SIGINT. Three seconds later it exits the
/// process with status 0, even if files are still open.
fn unmount_on_signal(unmounter: Unmounter, fs: Arc<Fs>) -> Result<(), String> {
    use signal_hook::consts::{SIGINT, SIGTERM};
    let describe =
        |error: std::io::Error| format!("cannot install the SIGTERM and SIGINT handler: {error}");
    let mut signals = signal_hook::iterator::Signals::new([SIGINT, SIGTERM]).map_err(describe)?;
    let fs = Arc::downgrade(&fs);
    let spawned = mortar_sys::spawn("signals", move || {
        if let Some(signal) = signals.forever().next() {
            tracing::info!("received signal {signal}; unmounting");
            unmounter.unmount();
            mortar_sys::sleep(SIGNAL_GRACE);
            if let Some(fs) = fs.upgrade() {
                tracing::info!(
                    "files are still open after the unmount grace period; exiting anyway"
                );
                fs.stop();
            }
            std::process::exit(0);
        }
    });
    spawned.map(|_| ()).map_err(describe)
}

fn canonicalize_mount_point(options: MountOptions) -> Result<MountOptions, String> {
    // stat(2) of a live mount would block while its volume is down.
    if let Some(mount_point) = mounts::canonical_mount_point(&options.mount_point)
        && mounts::at(&mount_point).is_ok_and(|found| found.is_some_and(|it| it.is_mortar()))
    {
        return Ok(MountOptions {
            mount_point,
            ..options
        });
    }
    let at = options.mount_point.display();
    let real = std::fs::canonicalize(&options.mount_point).map_err(|error| {
        match error.raw_os_error() {
            Some(libc::ENOENT) => format!("the mount point {at} does not exist"),
            _ => format!("cannot access the mount point {at}: {error}"),
        }
    })?;
    if !real.is_dir() {
        return Err(format!("the mount point {at} is not a directory"));
    }
    Ok(MountOptions {
        mount_point: real,
        ..options
    })
}

fn start_log(options: &MountOptions) -> Result<(), String> {
    // Silence fuser, which logs errors that are irrelevant to an administrator.
    let level = format!("{},fuser=off", options.log_level);
    let file = match &options.log_file {
        Some(file) => Some(file.clone()),
        None if options.foreground => None,
        None => Some(default_log_file(&options.mount_point)?),
    };
    mortar_common::logging::start(&level, file.as_deref())
}

/// Returns the default log path for `mount_point`, such as `/var/log/mortar/mnt-data.log` for
/// `/mnt/data`, and creates the log directory if needed. An ordinary user's is `~/.local/state/mortar`.
fn default_log_file(mount_point: &Path) -> Result<PathBuf, String> {
    let prepare = |directory: PathBuf| {
        std::fs::create_dir_all(&directory)?;
        rustix::fs::access(&directory, rustix::fs::Access::WRITE_OK)?;
        Ok::<_, std::io::Error>(directory)
    };
    let state_home = std::env::var_os("XDG_STATE_HOME")
        .map(PathBuf::from)
        .filter(|it| it.is_absolute())
        .or_else(|| Some(std::env::home_dir()?.join(".local/state")));
    let directory =
        prepare(LOG_DIR.into()).or_else(|error| prepare(state_home.ok_or(error)?.join("mortar")));
    let directory = directory.map_err(|error| {
        format!(
            "cannot create the log directory {LOG_DIR} or ~/.local/state/mortar: {error}; choose another log file with \
             -o log-file=…"
        )
    })?;
    let path = mount_point.to_string_lossy();
    let name = path.trim_matches('/').replace('/', "-");
    Ok(directory.join(format!("{name}.log")))
}

/// Logs a warning if a FUSE request timeout sysctl is set, because the kernel would then abort the
/// mount during a failover that exceeds it.
fn warn_about_request_timeouts() {
    for name in ["default_request_timeout", "max_request_timeout"] {
        let value = std::fs::read_to_string(format!("/proc/sys/fs/fuse/{name}"));
        if let Ok(value) = value
            && value
                .trim()
                .parse::<u64>()
                .is_ok_and(|seconds| seconds != 0)
        {
            tracing::warn!(
                "sysctl fs.fuse.{name} is {} s: the kernel aborts this mount if a failover takes \
                 longer; set it to 0",
                value.trim()
            );
        }
    }
}
