//! Timeouts and cancellation of blocked requests.

use std::time::{Duration, Instant};

use mortar_common::FsError;
use mortar_proto::data::Caller;
use mortar_sys::Mutex;

/// Minimum interval between checks of the calling process in `/proc`.
const CALLER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const SIGKILL_BIT: u64 = 1 << (libc::SIGKILL - 1);

/// Decides how long one request may block: until a deadline, until its caller is killed, or until
/// the replica set is down.
#[derive(Debug)]
pub struct WaitPolicy {
    deadline: Option<Instant>,
    ends_when_down: bool,
    pub(super) ends_at_close: bool,
    pid: u32,
    began: Instant,
    caller: Mutex<CallerCheck>,
    last_error: Mutex<Option<String>>,
}

/// The cached result of checking whether the caller is being killed. A positive result is final.
#[derive(Debug)]
struct CallerCheck {
    at: Instant,
    is_dying: bool,
}

impl CallerCheck {
    /// Returns whether the calling process is being killed. Refreshes the cached result with
    /// `check` at most once per [`CALLER_CHECK_INTERVAL`]. Once `true`, the result stays `true`.
    fn is_dying(&mut self, now: Instant, check: impl FnOnce() -> bool) -> bool {
        if !self.is_dying && now.duration_since(self.at) >= CALLER_CHECK_INTERVAL {
            *self = CallerCheck {
                at: now,
                is_dying: check(),
            };
        }
        self.is_dying
    }
}

impl WaitPolicy {
    /// Creates a policy that waits until `timeout` elapses (forever if `None`) or the process
    /// `caller` is killed.
    pub fn of(caller: &Caller, timeout: Option<Duration>) -> Self {
        let now = mortar_sys::now();
        WaitPolicy {
            deadline: timeout.map(|timeout| now + timeout),
            ends_when_down: false,
            ends_at_close: false,
            pid: caller.pid,
            began: now,
            caller: Mutex::new(CallerCheck {
                at: now,
                is_dying: false,
            }),
            last_error: Mutex::default(),
        }
    }

    /// Creates a policy that waits until `deadline` and watches no calling process.
    pub fn until(deadline: Instant) -> Self {
        WaitPolicy {
            deadline: Some(deadline),
            ..WaitPolicy::of(&Caller::default(), None)
        }
    }

    /// Makes the wait end as soon as the session begins to close.
    pub fn or_closing(mut self) -> Self {
        self.ends_at_close = true;
        self
    }

    /// Makes the wait also end when the replica set is down.
    #[must_use]
    pub fn unless_set_down(self) -> Self {
        WaitPolicy {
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
    pub fn set_last_error(&self, problem: Option<&str>) {
        if self.deadline.is_some() {
            let problem = problem.map(str::to_owned);
            *self.last_error.lock() = problem;
        }
    }

    /// Returns the last recorded reason why the request got no reply.
    pub fn last_error(&self) -> Option<String> {
        self.last_error.lock().clone()
    }

    /// Checks whether the request may keep waiting.
    ///
    /// # Errors
    /// [`FsError::TimedOut`] after the deadline; [`FsError::Interrupted`] if the caller is being
    /// killed.
    pub fn check(&self) -> Result<(), FsError> {
        let now = mortar_sys::now();
        if self.deadline.is_some_and(|deadline| now >= deadline) {
            return Err(FsError::TimedOut);
        }
        if now < self.began + CALLER_CHECK_INTERVAL {
            return Ok(());
        }
        let mut caller = self.caller.lock();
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
pub fn has_pending_signal(pid: u32) -> bool {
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

struct SignalMasks {
    all: u64,
    blocked: u64,
}

/// Reads the pending and blocked signal masks of thread `pid` from `/proc`. Returns `None` if they
/// cannot be read, or if `pid` is 0, which FUSE reports for a caller outside the mount's PID
/// namespace.
fn pending_signals(pid: u32) -> Option<SignalMasks> {
    if pid == 0 {
        return None;
    }
    let status = mortar_sys::status_of_thread(pid).ok()?;
    let mask = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        u64::from_str_radix(line.trim(), 16).ok()
    };
    Some(SignalMasks {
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
    fn dying_caller_is_reported_to_every_check() {
        let start = Instant::now();
        let mut caller = CallerCheck {
            at: start,
            is_dying: false,
        };
        assert!(
            !caller.is_dying(start, || true),
            "checked before the interval elapsed"
        );
        assert!(caller.is_dying(start + CALLER_CHECK_INTERVAL, || true));
        assert!(caller.is_dying(start + CALLER_CHECK_INTERVAL, || false));
    }

    #[test]
    fn other_processes_are_not_taken_for_umount() {
        assert!(!is_unmounting(std::process::id()) && !is_unmounting(0));
    }

    #[test]
    fn live_caller_waits_until_the_deadline() {
        assert!(!caller_is_dying(std::process::id()));
        assert!(!has_pending_signal(0));
        assert!(WaitPolicy::of(&Caller::default(), None).check().is_ok());
        assert_eq!(
            WaitPolicy::until(Instant::now()).check(),
            Err(FsError::TimedOut)
        );
    }
}
