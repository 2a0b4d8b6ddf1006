//! The keeper process: replaces the worker when it dies or on request.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use mortar_sys::{now, now_ms};
use rustix::process::{Signal, WaitOptions};
use tracing::{error, info, warn};

use super::control::{self, Listener, Order};
use super::crash_loop::{CrashLoop, Death};
use super::memory::{Seat, Stage};
use super::process::{Process, wait_for_any};
use super::worker::FLUSH_TIMEOUT;
use super::{Estate, Role, fallback};
use crate::kernel::{Inbox, Unmounter, is_unmounted};

/// Interval of the checks for a dead worker that cannot exit. An exit is noticed at once.
const IDLE_INTERVAL: Duration = Duration::from_millis(300);
const BUSY_INTERVAL: Duration = Duration::from_millis(10);
/// A worker needs no network to start. One that takes longer is killed.
const START_TIMEOUT: Duration = Duration::from_secs(12);
/// A planned restart reports success when the new worker has lived this long.
const CONFIRM_AFTER: Duration = Duration::from_millis(1_500);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(60);
/// After a new executable has served this long, the previous one is dropped.
const PROBATION: Duration = Duration::from_secs(60);

struct Keeper {
    estate: Estate,
    previous_program: Option<File>,
    worker: Option<Process>,
    /// When the worker was started, or when the next one is due.
    start: Instant,
    status: Option<ExitStatus>,
    failures: CrashLoop,
}

pub fn run(estate: Estate) -> io::Result<()> {
    let memory = estate.memory;
    if memory.take(Seat::Keeper(control::group())).is_err() {
        return Ok(());
    }
    let options = crate::mount::succession::start_log(&estate).map_err(io::Error::other)?;
    // Containers usually lack the capability.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
    memory.wait_for(Seat::ActiveKeeper)?;
    if is_unmounted(&estate.device) {
        return Ok(());
    }
    let is_terminated = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(libc::SIGTERM, is_terminated.clone())?;
    let mut listener = Listener::bind(&estate.launch.device)
        .inspect_err(|it| {
            info!(
                "'mount.mortar --restart' cannot reach this mount, because its control socket \
                 cannot be bound: {it}"
            )
        })
        .ok();
    let worker = Process::new(memory.header().worker.load(SeqCst) as u32);
    let mut keeper = Keeper {
        estate,
        previous_program: fallback::inherit(),
        worker,
        start: now(),
        status: None,
        failures: CrashLoop::default(),
    };
    while keeper.supervise() {
        let exit = keeper.worker.as_ref().and_then(Process::exit_event);
        wait_for_any(
            exit.into_iter().chain(listener.as_ref().map(AsFd::as_fd)),
            if keeper.worker.is_some() {
                IDLE_INTERVAL
            } else {
                BUSY_INTERVAL
            },
        );
        listener = listener.or_else(|| Listener::bind(&keeper.estate.launch.device).ok());
        listener
            .iter_mut()
            .for_each(|it| it.restore(&keeper.estate.launch.device));
        if is_terminated.load(SeqCst) && !memory.is_ending() {
            memory.end();
            keeper.worker.iter().for_each(|it| it.signal(Signal::TERM));
        }
        if let Some((order, caller)) = listener.as_ref().and_then(Listener::accept) {
            keeper.obey(order, &caller);
        }
        if keeper.has_served_for(PROBATION) {
            keeper.previous_program = None;
        }
    }
    drop(listener);
    // Closing the device ends the connection only after the dead workers have closed it too.
    let Estate { device, launch, .. } = keeper.estate;
    if is_unmounted(&device) {
        return Ok(());
    }
    let unmounter = Unmounter::inherit(&launch.device, &options);
    Inbox::open(memory, &device, mortar_client::session::Exit::Imposed)?
        .refuse_all(device, || memory.holder(Seat::Workers).is_some())?;
    if is_terminated.load(SeqCst) {
        unmounter.unmount();
    }
    Ok(())
}

impl Keeper {
    /// Runs one step of supervision: restarts the mount's client process (worker) if it has died
    /// and the restart is due. Returns `false` once the mount has ended.
    fn supervise(&mut self) -> bool {
        let (memory, is_dead) = (
            self.estate.memory,
            self.worker.as_ref().is_some_and(Process::is_dead),
        );
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            if self.worker.as_ref().is_some_and(|it| it.pid == pid) {
                self.status = Some(ExitStatus::from_raw(status.as_raw()));
            }
        }
        if is_unmounted(&self.estate.device) {
            return false;
        }
        if is_dead {
            self.record_death();
        }
        let is_hopeless = self.failures.is_hopeless(now());
        match &self.worker {
            Some(worker)
                if memory.is_in(Stage::Starting)
                    && (is_hopeless || self.start.elapsed() > START_TIMEOUT) =>
            {
                worker.signal(Signal::KILL)
            }
            Some(_) => {}
            None if memory.is_ending() => return false,
            None if let Err(why) = memory.check() => self.give_up(&why.to_string()),
            None if is_hopeless => self.give_up("no client process keeps running"),
            None if now() >= self.start => self.start_worker(),
            None => {}
        }
        true
    }

    fn give_up(&self, why: &str) {
        error!("giving up the mount, because {why}: programs get ENOTCONN; mount it again");
        self.estate.memory.end();
    }

    fn record_death(&mut self) {
        let (memory, header, status) = (
            self.estate.memory,
            self.estate.memory.header(),
            self.status
                .take()
                .or_else(|| self.worker.as_ref()?.unreaped_status()),
        );
        self.worker = None;
        if memory.is_ending() {
            return;
        }
        header.died_ms.store(now_ms(), SeqCst);
        header.worker.fetch_and(!u64::from(u32::MAX), SeqCst);
        let signal = status.and_then(|it| it.signal());
        let death = if memory.is_in(Stage::Retired) {
            header.planned_restarts.fetch_add(1, SeqCst);
            Death::Imposed
        } else {
            header.crashed_ms.store(now_ms(), SeqCst);
            let (crashes, exit_status) = (
                header.crashes.fetch_add(1, SeqCst) + 1,
                status.and_then(|it| it.code()),
            );
            warn!(
                signal,
                exit_status, crashes, "the client process has died; restarting it"
            );
            let has_crashed = status.is_some() && signal != Some(libc::SIGKILL);
            header.has_crashed.store(has_crashed.into(), SeqCst);
            match has_crashed {
                true if memory.is_in(Stage::Starting) => Death::AtStart,
                false if memory.is_in(Stage::Starting) => Death::KilledAtStart,
                true => Death::Crash(self.start.elapsed()),
                false => Death::Imposed,
            }
        };
        self.schedule_start(death);
    }

    fn schedule_start(&mut self, death: Death) {
        self.estate.memory.enter(Stage::Starting);
        self.start = now() + self.failures.record(death, now());
        if let Some(previous) = self
            .previous_program
            .take_if(|_| self.failures.calls_for_rollback())
        {
            warn!(
                "the new client keeps failing; returning to the previous executable, which served \
                 this mount before the restart"
            );
            self.estate.program = previous;
        }
    }

    fn start_worker(&mut self) {
        // A worker that an earlier keeper has started either has claimed its generation by now, or never will.
        let next = self
            .estate
            .memory
            .header()
            .worker
            .fetch_update(SeqCst, SeqCst, |it| {
                (it as u32 == 0).then(|| it.wrapping_add(1 << 32))
            });
        self.start = now();
        let generation = match next {
            Ok(last) => ((last >> 32) as u32).wrapping_add(1),
            Err(claimed) => {
                self.worker = Process::new(claimed as u32);
                return;
            }
        };
        self.estate.memory.enter(Stage::Starting);
        match self
            .estate
            .command(Role::Worker(generation), &self.estate.program)
            .spawn()
        {
            Ok(child) => self.worker = Process::new(child.id()),
            Err(error) => {
                warn!("cannot start a client process to serve the mount, will retry: {error}");
                self.schedule_start(Death::AtStart);
            }
        }
    }

    fn has_served_for(&self, age: Duration) -> bool {
        self.worker.is_some()
            && !self.estate.memory.is_in(Stage::Starting)
            && self.start.elapsed() >= age
    }

    /// Keeps supervising the mount's client process until `is_done` returns `true`. Returns `false`
    /// if `timeout` elapses or the mount ends first.
    fn wait_until(&mut self, timeout: Duration, is_done: impl Fn(&Self) -> bool) -> bool {
        let began = now();
        while self.supervise() && began.elapsed() < timeout {
            if is_done(self) {
                return true;
            }
            mortar_sys::sleep(BUSY_INTERVAL);
        }
        false
    }

    fn obey(&mut self, order: Order, caller: &control::Caller) {
        let memory = self.estate.memory;
        let has_keeper =
            |group| group == control::group() || memory.holder(Seat::Keeper(group)).is_some();
        match order {
            Order::ConfirmLogging => {
                caller.answer(memory.has_logs().then_some(()).ok_or_else(String::new), &[])
            }
            Order::Restart(program) => {
                let outcome = self.restart(program);
                caller.answer(outcome.clone(), &[]);
                if outcome.is_ok() {
                    self.upgrade();
                }
            }
            Order::Share(group) if has_keeper(group) => caller.answer(Ok(()), &[]),
            Order::Share(_) => caller.answer(Ok(()), &[self.estate.device.as_fd(), memory.as_fd()]),
            Order::HandOver(group) => {
                let flushed = self.flush();
                caller.answer(
                    flushed.and(
                        has_keeper(group)
                            .then_some(())
                            .ok_or("no other keeper stands by".to_owned()),
                    ),
                    &[],
                );
            }
        }
    }

    /// Replaces this keeper with the worker's executable. needrestart would otherwise restart the
    /// service that has mounted, whose SIGTERM ends the mount.
    fn upgrade(&self) {
        let mut command = self.estate.command(Role::Keeper, &self.estate.program);
        let passed = self
            .previous_program
            .iter()
            .try_for_each(|it| fallback::pass(it, &mut command));
        let error = passed.err().unwrap_or_else(|| command.exec());
        warn!(
            "the keeper (the mount's supervising process) stays at its release, because it cannot \
             execute the new binary: {error}"
        );
    }

    fn flush(&mut self) -> Result<(), String> {
        self.command_worker(Stage::Flushing, Stage::Flushed)
            .inspect(|()| self.estate.memory.enter(Stage::Serving))
    }

    /// Gives an order to the worker, the process that serves the mount: sets the shared stage to
    /// `order`, signals the worker, and waits for it to reach the stage `done`. Fails with a
    /// message if the worker is not running or does not get there in time.
    fn command_worker(&mut self, order: Stage, done: Stage) -> Result<(), String> {
        let memory = self.estate.memory;
        let is_ready = self.wait_until(START_TIMEOUT, |it| {
            it.has_served_for(Duration::ZERO) && !memory.is_in(Stage::Retired)
        });
        let worker = self
            .worker
            .as_ref()
            .filter(|_| is_ready)
            .ok_or("its client is not running: see the mount's log")?;
        memory.enter(order);
        worker.signal(Signal::USR1);
        let began = now();
        while memory.is_in(order) && began.elapsed() < FLUSH_TIMEOUT && !worker.is_dead() {
            mortar_sys::sleep(BUSY_INTERVAL / 10);
        }
        memory.advance(order, Stage::Serving);
        let refusal = "its client has not responded or flushed its writes within 5 s, and \
                       continues: try again when the volume responds";
        memory.is_in(done).then_some(()).ok_or(refusal.to_owned())
    }

    fn restart(&mut self, program: File) -> Result<(), String> {
        self.flush()?;
        self.check_candidate(&program)
            .map_err(|why| format!("{why}; its client continues"))?;
        self.command_worker(Stage::Retiring, Stage::Retired)?;
        info!("restarting the client process on request; the volume stays mounted");
        // An executable on probation is nothing to return to.
        self.previous_program
            .get_or_insert(std::mem::replace(&mut self.estate.program, program));
        self.failures = CrashLoop::default();
        let serves = self.wait_until(CONFIRM_TIMEOUT, |it| {
            it.estate.memory.is_in(Stage::Serving) && it.has_served_for(CONFIRM_AFTER)
        });
        match (serves, &self.previous_program) {
            (true, Some(_)) => Ok(()),
            (true, None) => Err(
                "the new client crashes, so the previous one is back: see the mount's log"
                    .to_owned(),
            ),
            (false, _) => Err("no client has come up: see the mount's log".to_owned()),
        }
    }

    fn check_candidate(&self, program: &File) -> io::Result<()> {
        let (mut child, began) = (
            self.estate
                .command(Role::Candidate, program)
                .stderr(Stdio::piped())
                .spawn()?,
            now(),
        );
        while child.try_wait()?.is_none() {
            if began.elapsed() > FLUSH_TIMEOUT {
                child.kill()?;
                return Err(io::ErrorKind::TimedOut.into());
            }
            mortar_sys::sleep(BUSY_INTERVAL);
        }
        let output = child.wait_with_output()?;
        let why = String::from_utf8_lossy(&output.stderr)
            .lines()
            .next()
            .map_or(output.status.to_string(), str::to_owned);
        output
            .status
            .success()
            .then_some(())
            .ok_or(io::Error::other(why))
    }
}
