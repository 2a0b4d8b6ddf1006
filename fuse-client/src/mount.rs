//! The mount helper's lifecycle: parses the command line, mounts, serves and shuts down.

mod connect;
mod daemon;
mod losses;
mod remount;
mod restart;
pub(crate) mod succession;

pub use connect::{connect, inherit};

use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use mortar_common::{cpu_latency, nss};
use signal_hook::iterator::Signals;

use crate::fs::Fs;
use crate::keeper::{self, memory::Memory};
use crate::kernel::{self, Unmounter};
use crate::mounts;
use crate::namespace::Namespace;
use crate::options::{Action, CommandLine, FuseLoop, KernelFlag, MountOptions};

/// Exit status for an invalid command line, as in mount(8).
const EXIT_USAGE: u8 = 1;
/// Exit status for a failed mount.
const EXIT_FAILED: u8 = 32;
/// Grace period for open files between SIGTERM or SIGINT and process exit.
const SIGNAL_GRACE: Duration = Duration::from_secs(3);
/// Default log directory of a daemonized mount.
const LOG_DIR: &str = "/var/log/mortar";
/// The default OOM score adjustment. Killing the client stalls every process that uses the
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
    if let Some(status) = keeper::run_role()
        .or_else(|| restart::run_if_asked(&arguments))
        .or_else(|| losses::run_if_asked(&arguments))
    {
        return status;
    }
    let is_gluster = arguments
        .first()
        .is_some_and(|it| Path::new(it).extension() == Some("glusterfs".as_ref()));
    let fs_type = if is_gluster {
        mounts::GLUSTER_FS_TYPE
    } else {
        mounts::FS_TYPE
    };
    let line = match CommandLine::try_parse_from(&arguments) {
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
        run(&options, &arguments, || Ok(()))
    } else {
        daemon::start(|mounted| run(&options, &arguments, mounted))
            .inspect(|()| losses::register_unmount_helper(&options))
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("mount.mortar: {message}");
            EXIT_FAILED.into()
        }
    }
}

/// Returns the outcome of the mount command if the requested volume is already mounted on the mount
/// point, and otherwise `None`. The outcome is an error if the existing mount lacks a requested
/// `ro`, `nosuid`, `nodev` or `noexec`.
fn repeat_of_live_mount(options: &MountOptions) -> Option<Result<(), String>> {
    let found = Namespace::open(options.namespace.as_deref())
        .and_then(|it| it.within(|| mounts::at(&options.mount_point)));
    let live = found.ok()?.ok()?.filter(mounts::Mount::is_mortar)?;
    let (source, at) = (&live.source, options.mount_point.display());
    if !options.has_source(source) {
        print_notice(&format!("the new mount on {at} hides that of {source}"));
        return None;
    }
    let protections = [
        (KernelFlag::ReadOnly, "ro"),
        (KernelFlag::NoSuid, "nosuid"),
        (KernelFlag::NoDev, "nodev"),
        (KernelFlag::NoExec, "noexec"),
    ];
    if let Some((_, word)) = protections.iter().find(|(flag, word)| {
        options.flags.contains(flag) && !live.options.iter().any(|it| it == word)
    }) {
        return Some(Err(format!(
            "{source} is mounted on {at} without '{word}': use '-o remount,{word}', or unmount it"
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
fn run(
    options: &MountOptions,
    arguments: &[OsString],
    mounted: impl FnOnce() -> Result<(), String>,
) -> Result<(), String> {
    let log_file = match &options.log_file {
        Some(file) => Some(file.clone()),
        None if options.foreground => None,
        None => Some(default_log_file(&options.mount_point)?),
    };
    start_log(options, log_file.as_deref())?;
    cpu_latency::set_policy(options.cpu_latency);
    adjust_oom_score(options.oom_score);
    let warn = |error: std::io::Error| {
        let notice = format!("this mount will not survive a crash of its client: {error}");
        tracing::info!("{notice}");
        print_notice(&notice);
    };
    let memory = (options.fuse_loop == FuseLoop::Own)
        .then(|| succession::prepare(options))
        .and_then(|it| it.map_err(warn).ok());
    let fs = connect(
        options,
        memory.and_then(|it| it.store().ok()).unwrap_or_default(),
    )?;
    let router = fs.router().clone();
    if router.is_read_only() && !options.flags.contains(&KernelFlag::ReadOnly) {
        print_notice("the volume is read-only for this host: changes fail with EROFS");
    }
    // A script may send a signal as soon as it sees the mount.
    let signals = catch_signals().inspect_err(|_| router.close())?;
    let serving = kernel::mount(options)
        .and_then(|mount| kernel::init_loop(mount, fs.clone(), options, memory))
        .map_err(|error| error.to_string())
        .inspect_err(|_| router.close())?;
    let unmounter = serving.unmounter();
    if let Some(memory) = memory {
        succession::describe(options, arguments, log_file.as_deref())
            .and_then(|it| keeper::worker::start_first(&serving, memory, it))
            .unwrap_or_else(warn);
    }
    let started =
        unmount_on_signal(signals, unmounter.clone(), fs, memory).and_then(|()| mounted());
    if let Err(message) = started {
        memory.inspect(|it| it.end());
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

/// Prints the non-fatal notice `text` to standard error, prefixed with `mount.mortar:`.
fn print_notice(text: &str) {
    // The terminal may be gone.
    let _ = writeln!(std::io::stderr(), "mount.mortar: {text}");
}

/// Sets this process's `oom_score_adj` to `given`, or to the default. A failure is only reported:
/// lowering the score needs CAP_SYS_RESOURCE, which containers usually lack.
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

/// Queues SIGTERM and SIGINT from now on, for [`unmount_on_signal`].
fn catch_signals() -> Result<Signals, String> {
    use signal_hook::consts::{SIGINT, SIGTERM};
    Signals::new([SIGINT, SIGTERM]).map_err(describe_signal_error)
}

fn describe_signal_error(error: std::io::Error) -> String {
    format!("cannot install the SIGTERM and SIGINT handler: {error}")
}

/// Spawns a thread that unmounts the volume on one of `signals`. Three seconds later it exits the
/// process with status 0, even if files are still open.
fn unmount_on_signal(
    mut signals: Signals,
    unmounter: Unmounter,
    fs: Arc<Fs>,
    memory: Option<&'static Memory>,
) -> Result<(), String> {
    let fs = Arc::downgrade(&fs);
    let spawned = mortar_sys::spawn("signals", move || {
        if let Some(signal) = signals.forever().next() {
            tracing::info!("received signal {signal}; unmounting");
            memory.inspect(|it| it.end());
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
    spawned.map(|_| ()).map_err(describe_signal_error)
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

fn start_log(options: &MountOptions, file: Option<&Path>) -> Result<(), String> {
    // Silence fuser, which logs errors that are irrelevant to an administrator.
    mortar_common::logging::start(&format!("{},fuser=off", options.log_level), file)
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
