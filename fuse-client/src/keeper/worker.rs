//! The worker's side: keeps a keeper running, and carries out its orders.

use std::io;
use std::process::Child;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use mortar_proto::mount::Launch;

use super::memory::{Memory, Seat, Stage};
use super::process::{Process, pid_namespace, wait_for_any};
use super::{Estate, Role, control, own_program};
use crate::fs::Fs;
use crate::kernel::{Loop, ReaderRole, abort_on_other_panics};

/// How long the worker may take to flush its buffered writes.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// After such a flush, it buffers nothing for this long. That exceeds the grace period of a pod.
const UNBUFFERED_FOR: Duration = Duration::from_secs(60);
/// Minimum interval between the starts of two keepers.
const RESPAWN_INTERVAL: Duration = Duration::from_millis(200);
const WATCH_INTERVAL: Duration = Duration::from_secs(5);
/// How often a retirement is postponed because the kernel is retrying a system call, and by how
/// much.
const POSTPONEMENTS_MAX: u32 = 20;
const POSTPONEMENT: Duration = Duration::from_millis(30);

/// Registers this process as the one that serves a new mount, and starts the keeper, the process
/// that holds `/dev/fuse` and restarts the client if it dies.
pub fn start_first(serving: &Loop, memory: &'static Memory, launch: Launch) -> io::Result<()> {
    let launch = Launch {
        pid_namespace: pid_namespace()?,
        init_flags: serving.init_flags,
        device: serving.unmounter().number,
        ..launch
    };
    memory.set_launch(&launch)?;
    memory
        .header()
        .worker
        .store(std::process::id().into(), SeqCst);
    memory.take(Seat::Workers)?;
    obey_orders(serving, memory)?;
    memory.enter(Stage::Serving);
    let estate = Estate {
        device: serving.device.try_clone()?,
        memory,
        launch,
        program: own_program()?,
    };
    let keeper = start_keeper(&estate)?;
    abort_on_other_panics();
    watch_keeper(Arc::new(estate), Some(keeper))
}

/// Takes over and serves a mount whose client process (worker) has died. Returns at once if the
/// supervising process (keeper) has moved on from the start attempt `generation`.
pub(super) fn succeed(estate: Estate, generation: u32) -> io::Result<()> {
    let estate = Arc::new(estate);
    let vacant = u64::from(generation) << 32;
    let memory = estate.memory;
    if memory
        .header()
        .worker
        .compare_exchange(
            vacant,
            vacant | u64::from(std::process::id()),
            SeqCst,
            SeqCst,
        )
        .is_err()
    {
        return Ok(());
    }
    memory.take(Seat::Workers)?;
    let options = crate::mount::succession::start_log(&estate).map_err(io::Error::other)?;
    abort_on_other_panics();
    watch_keeper(estate.clone(), None)?;
    crate::mount::succession::serve(&estate, &options)
}

fn start_keeper(estate: &Estate) -> io::Result<Child> {
    estate.command(Role::Keeper, &estate.program).spawn()
}

fn watch_keeper(estate: Arc<Estate>, mut child: Option<Child>) -> io::Result<()> {
    let watch = move || {
        let mut started = mortar_sys::now();
        let mut pause = Duration::ZERO;
        loop {
            // Any exit is handled alike.
            let _ = child.take().map(|mut it| it.wait());
            while let Some(keeper) = estate
                .memory
                .holder(Seat::Keeper(control::group()))
                .and_then(Process::new)
            {
                wait_for_any(keeper.exit_event(), WATCH_INTERVAL);
            }
            pause = match started.elapsed() < RESPAWN_INTERVAL {
                true => WATCH_INTERVAL.min(pause + RESPAWN_INTERVAL),
                false => Duration::ZERO,
            };
            mortar_sys::sleep(pause);
            if estate.is_over() {
                return;
            }
            tracing::warn!(
                "the keeper process has died; restarting it (the keeper supervises the mount and \
                 restarts its client after a crash)"
            );
            started = mortar_sys::now();
            child = start_keeper(&estate)
                .inspect_err(|it| tracing::warn!("cannot start a keeper: {it}"))
                .ok();
        }
    };
    mortar_sys::spawn("keeper-watch", watch).map(drop)
}

pub fn obey_orders(serving: &Loop, memory: &'static Memory) -> io::Result<()> {
    let fs = serving.fs.clone();
    let reader = serving.reader_role().ok_or(io::ErrorKind::Unsupported)?;
    let mut signals = signal_hook::iterator::Signals::new([libc::SIGUSR1])?;
    mortar_sys::spawn("orders", move || {
        signals.forever().for_each(|_| obey(&fs, &reader, memory))
    })
    .map(drop)
}

fn obey(fs: &Fs, reader: &ReaderRole, memory: &Memory) {
    memory
        .header()
        .uses_tls
        .store(fs.router().uses_tls().into(), SeqCst);
    memory.set_followed_peer(fs.router().followed_peer());
    let is_ordered = memory.is_in(Stage::Flushing) || memory.is_in(Stage::Retiring);
    if !is_ordered
        || fs
            .buffer_flusher()
            .drain(UNBUFFERED_FOR, FLUSH_TIMEOUT)
            .is_err()
        || memory.advance(Stage::Flushing, Stage::Flushed)
    {
        return;
    }
    for left in (0..POSTPONEMENTS_MAX)
        .rev()
        .take_while(|_| memory.is_in(Stage::Retiring))
    {
        reader.while_paused(|| {
            if (left == 0 || !fs.retries().is_any_retrying())
                && memory.check().is_ok()
                && memory.advance(Stage::Retiring, Stage::Retired)
            {
                std::process::exit(0);
            }
        });
        mortar_sys::sleep(POSTPONEMENT);
    }
}
