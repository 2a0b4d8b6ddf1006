//! Runs real threads one at a time, in an order that a seed chooses.
//!
//! A thread runs until it blocks or is preempted at a lock. It then passes the baton to the next thread.
//! When all threads are blocked, the clock jumps to the next timeout.

mod baton;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use super::{Host, costs};
use crate::random::Random;
use baton::Baton;

/// The monotonic clock at the start.
const UPTIME: Duration = Duration::from_secs(1_000);
/// The time of day when the monotonic clock was 0.
const BOOT_TIME: Duration = Duration::from_secs(1_500_000_000);
/// Reading the clock takes time, so that a polling loop ends.
const CLOCK_READ_TIME: Duration = Duration::from_nanos(100);
const SWITCH_TIME: Duration = Duration::from_micros(2);
/// The longest time for which a preempted thread gets no CPU.
const DELAY_MAX_US: u64 = 20_000;
/// How often [`maybe_slow_down`] has an effect, and how many locks it then delays by how much.
const SLOW_PERCENT: u64 = 10;
const SLOW_LOCKS: u32 = 30;
const SLOW_DELAY: Duration = Duration::from_millis(1);
/// Above every real process id, so that `/proc` shows no simulated process.
pub const FIRST_PID: u32 = 5_000_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Thread(usize);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Process(usize);

/// What a blocked thread waits for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    Futex(usize),
    Exit(Thread),
    Timeout,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Wakeup {
    Signalled,
    TimedOut,
}

struct ThreadState {
    baton: &'static Baton,
    process: Process,
    awaits: Option<(Event, Option<Duration>)>,
    wakeup: Wakeup,
    has_exited: bool,
}

struct ProcessState {
    has_trap: bool,
    /// It stops when its threads have together taken this many locks.
    locks_left: Option<u64>,
    host: Host,
    /// While the process is stopped, its threads that could otherwise run.
    stopped: Option<Vec<Thread>>,
}

struct Scheduler {
    now: Duration,
    random: Random,
    entropy: Random,
    /// Out of 1,000 locks, how many switch threads.
    switches_per_mille: u64,
    /// Out of 1,000,000 locks, how many delay their thread.
    delays_per_million: u64,
    threads: Vec<ThreadState>,
    processes: Vec<ProcessState>,
    runnable: Vec<Thread>,
    waiters: BTreeMap<Event, Vec<Thread>>,
    timeouts: BTreeSet<(Duration, Thread)>,
    boot_times: BTreeMap<Host, Duration>,
    digest: u64,
}

/// Only the running thread takes this lock, so it is never contended.
static SCHEDULER: Mutex<Scheduler> = Mutex::new(Scheduler {
    now: UPTIME,
    random: Random::new(0),
    entropy: Random::new(0),
    switches_per_mille: 0,
    delays_per_million: 0,
    threads: Vec::new(),
    processes: Vec::new(),
    runnable: Vec::new(),
    waiters: BTreeMap::new(),
    timeouts: BTreeSet::new(),
    boot_times: BTreeMap::new(),
    digest: 0,
});

thread_local! {
    static CURRENT: Cell<Option<Thread>> = const { Cell::new(None) };
    static LOCKS_LEFT: Cell<Option<u64>> = const { Cell::new(None) };
    static SLOW_LOCKS_LEFT: Cell<u32> = const { Cell::new(0) };
    static HAS_STOPPED_ITSELF: Cell<bool> = const { Cell::new(false) };
    static IS_OBSERVING: Cell<bool> = const { Cell::new(false) };
}

fn lock() -> MutexGuard<'static, Scheduler> {
    SCHEDULER.lock().unwrap()
}

/// Returns the calling thread, unless it is outside the simulation.
pub fn current() -> Option<Thread> {
    CURRENT.get()
}

fn me() -> Thread {
    current().expect("a thread outside the simulation has called into it")
}

pub fn start(mut random: Random) {
    // A switch is fastest on one CPU, and if the woken thread does not preempt its waker.
    let mut cpus = rustix::thread::CpuSet::new();
    let allowed = rustix::thread::sched_getaffinity(None).unwrap();
    let allowed = (0..rustix::thread::CpuSet::MAX_CPU).filter(|it| allowed.is_set(*it));
    let allowed = Vec::from_iter(allowed);
    let lane: usize = std::env::var("MORTAR_SIM_LANE").map_or(0, |it| it.parse().unwrap());
    cpus.set(allowed[lane % allowed.len()]);
    rustix::thread::sched_setaffinity(None, &cpus).unwrap();
    // SAFETY: all zeros is a valid `sched_param`, and the pointer outlives the call.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &std::mem::zeroed()) };
    let process = Process::new(Host(0));
    let mut scheduler = lock();
    scheduler.switches_per_mille = random.pick(&[0, 10, 100]);
    scheduler.delays_per_million = random.pick(&[0, 100, 1_000]);
    (scheduler.entropy, scheduler.random) = (random.fork(), random);
    CURRENT.set(Some(
        scheduler.add_thread(process, Baton::of_first_thread()),
    ));
}

impl Scheduler {
    fn add_thread(&mut self, process: Process, baton: Baton) -> Thread {
        self.threads.push(ThreadState {
            baton: Box::leak(Box::new(baton)),
            process,
            awaits: None,
            wakeup: Wakeup::Signalled,
            has_exited: false,
        });
        Thread(self.threads.len() - 1)
    }

    fn process_of(&mut self, thread: Thread) -> &mut ProcessState {
        &mut self.processes[self.threads[thread.0].process.0]
    }

    fn unblock(&mut self, thread: Thread, wakeup: Wakeup) {
        let state = &mut self.threads[thread.0];
        let (event, deadline) = state.awaits.take().expect("the thread is blocked");
        state.wakeup = wakeup;
        if let Some(deadline) = deadline {
            self.timeouts.remove(&(deadline, thread));
        }
        let waiters = self.waiters.get_mut(&event).expect("the thread is listed");
        waiters.retain(|it| *it != thread);
        if waiters.is_empty() {
            self.waiters.remove(&event);
        }
        self.runnable.push(thread);
    }

    fn wake(&mut self, event: Event, count: usize) -> usize {
        let mut woken = 0;
        while woken < count
            && let Some(&thread) = self.waiters.get(&event).and_then(|it| it.first())
        {
            self.unblock(thread, Wakeup::Signalled);
            // A stopped thread must not use up a wakeup on a lock that all processes share.
            woken += usize::from(self.process_of(thread).stopped.is_none());
        }
        woken
    }

    fn choose(&mut self) -> Thread {
        self.now += SWITCH_TIME;
        loop {
            while let Some(&(deadline, thread)) = self.timeouts.first()
                && (deadline <= self.now || self.runnable.is_empty())
            {
                self.now = self.now.max(deadline);
                self.unblock(thread, Wakeup::TimedOut);
            }
            assert!(!self.runnable.is_empty(), "all threads wait forever");
            let at = self.random.below(self.runnable.len());
            let thread = self.runnable.swap_remove(at);
            match &mut self.process_of(thread).stopped {
                Some(stopped) => stopped.push(thread),
                None => {
                    let step = self.now.as_nanos() as u64 ^ (thread.0 as u64) << 48;
                    self.digest = Random::new(self.digest ^ step).next();
                    return thread;
                }
            }
        }
    }
}

/// Runs other threads until the calling one is chosen again.
fn switch(mut scheduler: MutexGuard<'_, Scheduler>) {
    let next = scheduler.choose();
    let [own, other] = [me(), next].map(|it| scheduler.threads[it.0].baton);
    drop(scheduler);
    if next != me() {
        own.pass_to(other);
    }
}

/// Blocks until `event` is signalled, or the monotonic clock reaches `deadline`.
pub fn wait(event: Event, deadline: Option<Duration>) -> Wakeup {
    let _exempt = costs::exempt();
    let mut scheduler = lock();
    scheduler.threads[me().0].awaits = Some((event, deadline));
    scheduler.waiters.entry(event).or_default().push(me());
    scheduler.timeouts.extend(deadline.map(|it| (it, me())));
    switch(scheduler);
    lock().threads[me().0].wakeup
}

/// Wakes up to `count` threads, and returns how many it woke.
pub fn wake(event: Event, count: usize) -> usize {
    let _exempt = costs::exempt();
    lock().wake(event, count)
}

pub fn sleep(duration: Duration) {
    wait(Event::Timeout, Some(now().saturating_add(duration)));
}

pub fn yield_now() {
    let _exempt = costs::exempt();
    let mut scheduler = lock();
    scheduler.runnable.push(me());
    switch(scheduler);
}

/// Returns whether the calling thread is part of the schedule, and may be switched out.
pub fn is_preemptible() -> bool {
    current().is_some() && !IS_OBSERVING.get()
}

/// Stops the process of the calling thread, which itself runs on until [`yield_if_stopped`], a lock or a wait.
pub fn stop_own_process() {
    Process::current().stop();
    HAS_STOPPED_ITSELF.set(true);
}

/// Completes [`stop_own_process`].
pub fn yield_if_stopped() {
    if HAS_STOPPED_ITSELF.take() {
        yield_now();
    }
}

/// May run other threads, or delay the calling one.
pub fn preempt() {
    if !is_preemptible() {
        return;
    }
    yield_if_stopped();
    let is_thread_trapped = LOCKS_LEFT.replace(LOCKS_LEFT.get().and_then(|it| it.checked_sub(1)))
        == Some(0)
        && lock().process_of(me()).has_trap;
    if is_thread_trapped || Process::current().count_lock() {
        Process::current().stop();
        yield_now();
    }
    if let Some(left) = SLOW_LOCKS_LEFT.get().checked_sub(1) {
        SLOW_LOCKS_LEFT.set(left);
        return sleep(SLOW_DELAY);
    }
    let mut scheduler = lock();
    let draw = scheduler.random.within(0..1_000_000);
    if draw < scheduler.delays_per_million {
        let delay = DELAY_MAX_US >> scheduler.random.within(0..8);
        drop(scheduler);
        sleep(Duration::from_micros(delay));
    } else if draw % 1_000 < scheduler.switches_per_mille {
        drop(scheduler);
        yield_now();
    }
}

/// Makes all threads run until they block, from now on.
pub fn end_preemption() {
    let mut scheduler = lock();
    scheduler.switches_per_mille = 0;
    scheduler.delays_per_million = 0;
}

/// Now and then slows the calling thread down for its next locks, so that others overtake it.
pub fn maybe_slow_down() {
    if lock().random.percent(SLOW_PERCENT) {
        SLOW_LOCKS_LEFT.set(SLOW_LOCKS);
    }
}

/// Stops the process of the calling thread when that has taken `count` more locks.
pub fn stop_after_locks(count: Option<u64>) {
    LOCKS_LEFT.set(count);
}

/// Runs `look`, which must not block, without any effect on the schedule.
pub fn observe<T>(look: impl FnOnce() -> T) -> T {
    let was_observing = IS_OBSERVING.replace(true);
    let seen = look();
    IS_OBSERVING.set(was_observing);
    seen
}

/// A thread that exists in the simulation, but has not run yet.
pub struct NewThread(pub Thread, &'static Baton);

impl NewThread {
    /// Adds a runnable thread to the calling thread's process.
    pub fn add() -> Self {
        let mut scheduler = lock();
        let process = scheduler.threads[me().0].process;
        let thread = scheduler.add_thread(process, Baton::default());
        scheduler.runnable.push(thread);
        NewThread(thread, scheduler.threads[thread.0].baton)
    }

    /// Makes the calling real thread this thread, and blocks until it is chosen.
    pub fn enter(self) {
        self.1.wait();
        CURRENT.set(Some(self.0));
        std::mem::forget(costs::charge_to(Process::current()));
    }
}

/// Takes the calling thread out of the simulation.
pub fn exit() {
    std::mem::forget(costs::exempt());
    let mut scheduler = lock();
    scheduler.threads[me().0].has_exited = true;
    scheduler.wake(Event::Exit(me()), usize::MAX);
    let next = scheduler.choose();
    let [own, other] = [me(), next].map(|it| scheduler.threads[it.0].baton);
    drop(scheduler);
    CURRENT.set(None);
    own.leave_to(other);
}

pub fn join(thread: Thread) {
    while !lock().threads[thread.0].has_exited {
        wait(Event::Exit(thread), None);
    }
}

/// Returns the monotonic clock, without advancing it.
pub fn now() -> Duration {
    lock().now
}

/// Returns the time since the simulation began.
pub fn elapsed() -> Duration {
    now() - UPTIME
}

pub fn read_clock() -> Duration {
    let mut scheduler = lock();
    if !IS_OBSERVING.get() {
        scheduler.now += CLOCK_READ_TIME;
    }
    scheduler.now
}

/// Returns the correct time of day.
pub fn true_time() -> Duration {
    BOOT_TIME + now()
}

/// Returns the time of day on the calling thread's host.
pub fn read_wall_clock() -> Duration {
    read_clock();
    wall_clock_of(Process::current().host())
}

/// Returns the time of day on `host`, without advancing it.
pub fn wall_clock_of(host: Host) -> Duration {
    let scheduler = lock();
    let boot_time = scheduler.boot_times.get(&host);
    boot_time.copied().unwrap_or(BOOT_TIME) + scheduler.now
}

/// Steps the time of day on `host` to the correct time plus `error_secs`.
pub fn set_clock_error(host: Host, error_secs: i64) {
    let boot_time = BOOT_TIME.as_secs().saturating_add_signed(error_secs);
    lock()
        .boot_times
        .insert(host, Duration::from_secs(boot_time));
}

pub fn entropy() -> u64 {
    lock().entropy.next()
}

/// Returns a hash of the schedule so far.
pub fn digest() -> u64 {
    lock().digest
}

impl Process {
    pub fn new(host: Host) -> Self {
        let mut scheduler = lock();
        scheduler.processes.push(ProcessState {
            host,
            stopped: None,
            has_trap: false,
            locks_left: None,
        });
        Process(scheduler.processes.len() - 1)
    }

    pub fn current() -> Self {
        lock().threads[me().0].process
    }

    pub fn host(self) -> Host {
        lock().processes[self.0].host
    }

    pub fn id(self) -> u32 {
        FIRST_PID + self.0 as u32
    }

    /// Runs `work` as a thread of this process. The threads that it spawns stay there.
    pub fn run<T>(self, work: impl FnOnce() -> T) -> T {
        self.enter(|| {
            yield_now();
            work()
        })
    }

    /// Enables or disables [`stop_after_locks`].
    pub fn set_trap(self, is_set: bool) {
        lock().processes[self.0].has_trap = is_set;
    }

    /// Stops this process when its threads have together taken `count` more locks.
    pub fn stop_after_locks(self, count: Option<u64>) {
        lock().processes[self.0].locks_left = count;
    }

    /// Returns whether this lock is the last that [`Process::stop_after_locks`] allows.
    fn count_lock(self) -> bool {
        let left = &mut lock().processes[self.0].locks_left;
        std::mem::replace(left, left.and_then(|it| it.checked_sub(1))) == Some(0)
    }

    pub fn is_stopped(self) -> bool {
        lock().processes[self.0].stopped.is_some()
    }

    /// Like [`Process::run`], but begins even if the process is stopped.
    pub fn enter<T>(self, work: impl FnOnce() -> T) -> T {
        let outer = std::mem::replace(&mut lock().threads[me().0].process, self);
        let _charged = costs::charge_to(self);
        let result = work();
        lock().threads[me().0].process = outer;
        result
    }

    /// Like SIGSTOP. A killed process is one that never continues.
    pub fn stop(self) {
        lock().processes[self.0].stopped.get_or_insert_default();
    }

    /// Like SIGCONT.
    pub fn resume(self) {
        let mut scheduler = lock();
        let stopped = scheduler.processes[self.0].stopped.take();
        scheduler.runnable.extend(stopped.unwrap_or_default());
    }
}
