//! Stops a server at one exact step of its work, so that a fault can strike there.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::scheduler::{self, Event, Process};

/// Something that a server or an application does, and that a trap can count.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Step {
    Packet,
    Lock,
    /// It reads or writes file data.
    DiskAccess,
    /// It changes or syncs a simulated disk.
    DiskChange,
    /// It has synced a file of a brick's own state on a simulated disk, and will put that in the place of the old one.
    Replacement,
    /// It has removed a directory from a simulated disk.
    DirectoryRemoval,
    /// A simulated disk has refused it a name.
    Refusal,
    /// It frees or overwrites data on its own.
    Destruction,
    /// An application is told that a change is durable.
    SyncReply,
}

/// How a wait for a step has ended.
#[derive(Clone, Copy, Debug)]
pub enum Sprung {
    /// This server has taken the step, and is stopped.
    By(Process),
    ByApplication,
    /// The servers have taken only this many steps.
    Never {
        taken: u64,
    },
}

struct Trap {
    step: Step,
    servers: Vec<Process>,
    taken: u64,
    wanted: u64,
    caught: Option<Process>,
}

static TRAP: Mutex<Option<Trap>> = Mutex::new(None);
/// Spares every lock of the product a lock of [`TRAP`].
static IS_SET: AtomicBool = AtomicBool::new(false);

fn sprung_event() -> Event {
    Event::Futex(std::ptr::from_ref(&TRAP) as usize)
}

pub(super) fn is_counting(step: Step) -> bool {
    IS_SET.load(Ordering::Relaxed)
        && TRAP
            .lock()
            .unwrap()
            .as_ref()
            .is_some_and(|it| it.step == step)
}

/// Counts a step of the calling thread. If that springs the trap, its process stops at the next lock.
pub(super) fn record(step: Step) {
    if !IS_SET.load(Ordering::Relaxed) {
        return;
    }
    let mut trap = TRAP.lock().unwrap();
    let Some(trap) = trap.as_mut().filter(|it| it.step == step) else {
        return;
    };
    let process = Process::current();
    trap.taken += u64::from(trap.servers.contains(&process));
    if trap.taken == trap.wanted {
        trap.caught = Some(process);
        scheduler::stop_own_process();
        end_wait();
    }
}

/// Counts a [`Step::SyncReply`]. The application continues.
pub fn record_sync_reply() {
    if let Some(trap) = TRAP
        .lock()
        .unwrap()
        .as_mut()
        .filter(|it| it.step == Step::SyncReply)
    {
        trap.taken += 1;
        if trap.taken == trap.wanted {
            end_wait();
        }
    }
}

/// Blocks until `servers` have taken `count` steps together, until [`end_wait`], or for `timeout`.
pub fn wait_for(step: Step, count: u64, servers: Vec<Process>, timeout: Duration) -> Sprung {
    *TRAP.lock().unwrap() = Some(Trap {
        step,
        servers,
        taken: 0,
        wanted: count.max(1),
        caught: None,
    });
    IS_SET.store(true, Ordering::Relaxed);
    scheduler::wait(sprung_event(), Some(scheduler::now() + timeout));
    IS_SET.store(false, Ordering::Relaxed);
    let Trap {
        caught,
        taken,
        wanted,
        ..
    } = TRAP.lock().unwrap().take().expect("the trap is set");
    match caught {
        Some(server) => Sprung::By(server),
        None if taken >= wanted => Sprung::ByApplication,
        None => Sprung::Never { taken },
    }
}

/// Makes [`wait_for`] return.
pub fn end_wait() {
    IS_SET.store(false, Ordering::Relaxed);
    scheduler::wake(sprung_event(), 1);
}
