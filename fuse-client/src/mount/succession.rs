//! The lifecycle of a client process that continues the mount of a dead one.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;

use clap::Parser;
use mortar_client::session::{Exit, Lineage};
use mortar_common::cpu_latency;
use mortar_proto::mount::Launch;

use super::{adjust_oom_score, catch_signals, connect, unmount_on_signal};
use crate::keeper::memory::{Memory, Stage};
use crate::keeper::{Estate, log_relay, path_of, worker};
use crate::kernel::{Inbox, Loop, Mounted, Unmounter};
use crate::options::{CommandLine, MountOptions};

/// Creates the shared memory that lets a mount survive a restart of its client. Call it before
/// mounting. Fails if the mount would hide the key directory, because a restarted client could not
/// read the keys.
pub fn prepare(options: &MountOptions) -> io::Result<&'static Memory> {
    let keys = std::path::absolute(&options.key_dir)?;
    let is_hidden = keys
        .ancestors()
        .flat_map(Path::canonicalize)
        .any(|it| it.starts_with(&options.mount_point));
    match is_hidden && options.namespace.is_none() {
        true => Err(io::Error::other(
            "it hides the key directory; choose another key-dir",
        )),
        false => Memory::create(options.write_behind),
    }
}

/// Returns the launch parameters of a new mount, such as its `arguments` and absolute paths, from
/// which its supervising process and restarted clients start.
pub fn describe(
    options: &MountOptions,
    arguments: &[OsString],
    log_file: Option<&Path>,
) -> io::Result<Launch> {
    let bytes = |it: &OsStr| it.as_bytes().to_vec();
    let absolute = |it: &Path| std::path::absolute(it).map(|it| bytes(it.as_os_str()));
    Ok(Launch {
        arguments: arguments.iter().map(|it| bytes(it)).collect(),
        command_line: std::env::args_os().map(|it| bytes(&it)).collect(),
        process_name: rustix::thread::name()?.into_bytes(),
        mount_point: absolute(&options.mount_point)?,
        log_file: log_file.map(absolute).transpose()?,
        key_dir: absolute(&options.key_dir)?,
        ..Launch::default()
    })
}

fn options_of(launch: &Launch) -> Result<MountOptions, String> {
    let line = CommandLine::try_parse_from(launch.arguments.iter().map(|it| path_of(it)))
        .map_err(|it| it.to_string())?;
    let options = MountOptions::from_command_line(&line).map_err(|it| it.to_string())?;
    Ok(MountOptions {
        mount_point: path_of(&launch.mount_point).into(),
        key_dir: path_of(&launch.key_dir).into(),
        ..options
    })
}

/// Checks that this executable could take over the running mount that `estate` describes.
pub fn check(estate: &Estate) -> Result<(), String> {
    estate.memory.check().map_err(|it| it.to_string())?;
    let options = options_of(&estate.launch)?;
    match connect::dialer(&options)?.is_plaintext()
        && estate.memory.header().uses_tls.load(SeqCst) != 0
    {
        true => Err(mortar_client::view::KEYS_MISSING.to_owned()),
        false => connect::check_pool(&options, estate.memory.followed_peer()),
    }
}

/// Resumes logging to the mount's log file in a restarted process, and returns the mount's options.
pub fn start_log(estate: &Estate) -> Result<MountOptions, String> {
    let options = options_of(&estate.launch)?;
    if let Some(log) = &estate.launch.log_file {
        log_relay::start(path_of(log).into()).map_err(|it| it.to_string())?;
    }
    super::start_log(&options, None)?;
    Ok(options)
}

/// Serves the mount until it is unmounted.
pub fn serve(estate: &Estate, options: &MountOptions) -> io::Result<()> {
    cpu_latency::set_policy(options.cpu_latency);
    adjust_oom_score(options.oom_score);
    let (memory, header) = (estate.memory, estate.memory.header());
    let restarts = Lineage {
        planned_restarts: header.planned_restarts.load(SeqCst) as u32,
        crashes: header.crashes.load(SeqCst) as u32,
        crashed_ms: header.crashed_ms.load(SeqCst),
        last_exit: match header.has_crashed.swap(0, SeqCst) {
            0 => Exit::Imposed,
            _ => Exit::Crash,
        },
        ..Lineage::default()
    };
    let mut inbox = Inbox::open(memory, &estate.device, restarts.last_exit)?;
    let (store, unanswered) = (
        memory.store().map_err(io::Error::other)?,
        inbox.unanswered(),
    );
    let succession =
        connect::inherit(options, store, restarts, &unanswered).map_err(io::Error::other)?;
    let (fs, mounted) = (
        succession.fs.clone(),
        Mounted {
            device: estate.device.try_clone()?,
            unmounter: Unmounter::inherit(&estate.launch.device, options),
        },
    );
    catch_signals()
        .and_then(|it| unmount_on_signal(it, mounted.unmounter.clone(), fs.clone(), Some(memory)))
        .map_err(io::Error::other)?;
    inbox
        .take_over(succession, header.died_ms.load(SeqCst))
        .map_err(io::Error::other)?;
    let serving = Loop::own(mounted, fs, options, estate.launch.init_flags, inbox)?;
    worker::obey_orders(&serving, memory)?;
    let (release, at) = (env!("CARGO_PKG_VERSION"), options.mount_point.display());

    memory.enter(Stage::Serving);
    tracing::info!(
        replayed = unanswered.len(),
        "mount.mortar {release} has taken over the mount on {at} from the previous client process"
    );
    serving.run()?;
    tracing::info!("{at} is unmounted");
    Ok(())
}
