//! Timeouts and cancellation of blocked requests.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use mortar_common::FsError;
use mortar_proto::data::Caller;

/// Minimum interval between checks of the calling process in `/proc`.
const LOOK_EVERY: Duration = Duration::from_millis(500);
const SIGKILL_BIT: u64 = 1 << (libc::SIGKILL - 1);

/// Decides how long one request may block: until a deadline, until its caller is killed, or until
/// the replica set is down.
#[derive(Debug)]
pub struct Waiting {
    deadline: Option<Instant>,
    ends_when_down: bool,
    pid: u32,
    caller: Mutex<Look>,
    problem: Mutex<Option<String>>,
}

/// The cached result of checking whether the caller is being killed. A positive result is final.
#[derive(Debug)]
struct Look {
    at: Instant,
    is_dying: bool,
}

impl Look {
    /// Returns whether the calling process is being killed. Refreshes the cached result with `look`
    /// at most once per [`LOOK_EVERY`].
    fn is_dying(&mut self, now: Instant, look: impl FnOnce() -> bool) -> bool {
        if !self.is_dying && now.duration_since(self.at) >= LOOK_EVERY {
            *self = Look {
                at: now,
                is_dying: look(),
            };
        }
        self.is_dying
    }
}

impl Waiting {
    /// Creates a policy that waits until `timeout` elapses (forever if `None`) or the process
    /// `caller` is killed.
    pub fn of(caller: &Caller, timeout: Option<Duration>) -> Self {
        let now = Instant::now();
        Waiting {
            deadline: timeout.map(|timeout| now + timeout),
            ends_when_down: false,
            pid: caller.pid,
            caller: Mutex::new(Look {
                at: now,
                is_dying: false,
            }),
            problem: Mutex::default(),
        }
    }

    /// Creates a policy that waits until `deadline` and watches no calling process.
    pub fn until(deadline: Instant) -> Self {
        Waiting {
            deadline: Some(deadline),
            ..Waiting::of(&Caller::default(), None)
        }
    }

    /// Makes the wait also end when the replica set is down.
    #[must_use]
    pub fn while_it_is_up(self) -> Self {
        Waiting {
            ends_when_down: true,
            ..self
        }
    }

    /// Returns whether the wait ends when the replica set is down.
    pub(super) fn ends_when_down(&self) -> bool {
        self.ends_when_down
    }

    /// Records why the request has no reply yet, for the error message after a timeout. Does
    /// nothing if there is no deadline.
    pub fn note(&self, problem: Option<&str>) {
        if self.deadline.is_some() {
            let problem = problem.map(str::to_owned);
            *self.problem.lock().unwrap_or_else(PoisonError::into_inner) = problem;
        }
    }

    /// Returns the last recorded reason why the request got no reply.
    pub fn problem(&self) -> Option<String> {
        self.problem
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Checks whether the request may keep waiting.
    ///
    /// # Errors
    /// [`FsError::TimedOut`] after the deadline; [`FsError::Interrupted`] if the caller is being
    /// killed.
    pub fn check(&self) -> Result<(), FsError> {
        let now = Instant::now();
        if self.deadline.is_some_and(|deadline| now >= deadline) {
            return Err(FsError::TimedOut);
        }
        let mut caller = self.caller.lock().unwrap_or_else(PoisonError::into_inner);
        match caller.is_dying(now, || caller_is_dying(self.pid)) {
            true => Err(FsError::Interrupted),
            false => Ok(()),
        }
    }
}

/// Returns whether SIGKILL is pending for thread `pid`, which will then never see the reply.
///
/// This must be polled: FUSE reports an interrupt only once and without the signal number, and the
/// fatal signal may come later.
pub fn caller_is_dying(pid: u32) -> bool {
    pending_signals(pid).is_some_and(|pending| pending.all & SIGKILL_BIT != 0)
}

/// Returns whether an unblocked signal is pending for thread `pid`.
pub fn signal_waits(pid: u32) -> bool {
    pending_signals(pid).is_some_and(|pending| pending.all & !pending.blocked != 0)
}

/// Programs that access a mount point only to unmount it.
const UNMOUNTERS: [&str; 3] = ["umount", "fusermount", "fusermount3"];

/// Returns whether thread `pid` belongs to `umount` or `fusermount`, judging by its command name.
pub fn is_unmounting(pid: u32) -> bool {
    pid != 0
        && std::fs::read_to_string(format!("/proc/{pid}/comm"))
            .is_ok_and(|name| UNMOUNTERS.contains(&name.trim_end()))
}

struct Pending {
    all: u64,
    blocked: u64,
}

/// Reads the pending and blocked signal masks of thread `pid` from `/proc`. Returns `None` if the
/// thread has exited or is in another PID namespace.
fn pending_signals(pid: u32) -> Option<Pending> {
    if pid == 0 {
        return None;
    }
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let mask = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        u64::from_str_radix(line.trim(), 16).ok()
    };
    Some(Pending {
        all: mask("SigPnd:")? | mask("ShdPnd:")?,
        blocked: mask("SigBlk:")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The connection attempt checks first and its request checks next. Both must see the kill, or
    /// the request keeps waiting.
    #[test]
    fn everybody_who_asks_hears_that_the_caller_is_dying() {
        let start = Instant::now();
        let mut caller = Look {
            at: start,
            is_dying: false,
        };
        assert!(!caller.is_dying(start, || true), "checked before the interval elapsed");
        assert!(caller.is_dying(start + LOOK_EVERY, || true));
        assert!(caller.is_dying(start + LOOK_EVERY, || false));
    }

    #[test]
    fn umount_is_known_by_its_name() {
        assert!(!is_unmounting(std::process::id()) && !is_unmounting(0));
    }

    #[test]
    fn nobody_is_dying_here() {
        assert!(!caller_is_dying(std::process::id()));
        assert!(!signal_waits(0));
        assert!(Waiting::of(&Caller::default(), None).check().is_ok());
        assert_eq!(
            Waiting::until(Instant::now()).check(),
            Err(FsError::TimedOut)
        );
    }
}
