//! Holds a history to `docs/reference/guarantees.md` and `docs/reference/caching-and-locks.md`.
//!
//! The workloads expect a local disk, and report each difference. It is a violation unless a fault was
//! active for which those pages allow it.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use mortar_common::FsError;

use crate::kernel::Failed;
use crate::os::Host;
use crate::os::scheduler::now;
use crate::pauses::Pauses;

/// A documented exception to the guarantees.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Excuse {
    /// A replica may be out of sync. That alone excuses nothing.
    Degraded,
    /// The client may lose its sessions or its buffered writes. Its calls may fail, and may have an effect.
    Eviction(Host),
    /// The same, but only if a session has ended or a lock was broken, because somebody needed it.
    Outage(Host),
    /// The client was killed while the kernel retried a call after ESTALE. That call may fail.
    BrokenRetry(Host),
    /// A client is killed again and again, so its calls may wait.
    CrashLoop,
    /// Some client may not answer, so the others wait for its lease and its buffers.
    SilentClient,
    /// The client may see old names and attributes.
    Stall(Host),
    /// Changes that were not synced may be lost.
    UnsyncedLoss,
    /// A brick is being replaced, and so leaves its set.
    Replacement,
    /// A replica set is being removed.
    SetRemoval,
    NoSpace,
    WrongTimes,
}

impl Excuse {
    /// How long the exception outlasts its fault.
    fn aftermath(self) -> Duration {
        Duration::from_secs(match self {
            Excuse::CrashLoop | Excuse::Degraded | Excuse::UnsyncedLoss => 0,
            Excuse::BrokenRetry(_) | Excuse::SilentClient | Excuse::Stall(_) => 1,
            Excuse::Eviction(_)
            | Excuse::Outage(_)
            | Excuse::Replacement
            | Excuse::SetRemoval
            | Excuse::NoSpace
            | Excuse::WrongTimes => 5,
        })
    }
}

/// A difference from a local disk.
#[derive(Debug)]
pub enum Anomaly {
    Failed(Failed),
    /// A call has returned something that contradicts earlier calls.
    Wrong(String),
}

impl From<Failed> for Anomaly {
    fn from(failed: Failed) -> Self {
        Anomaly::Failed(failed)
    }
}

/// Returns [`Anomaly::Wrong`] from the function, unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err($crate::checker::Anomaly::Wrong(format!($($message)+)));
        }
    };
}
pub(crate) use ensure;

#[derive(Default)]
pub struct Checker {
    /// For each excuse, the number of its active faults and the time at which it last ran out.
    excuses: Mutex<BTreeMap<Excuse, (usize, Duration)>>,
    pub pauses: Pauses,
}

/// Keeps an excuse in force.
pub struct ExcuseGuard<'a>(&'a Checker, Excuse);

impl Drop for ExcuseGuard<'_> {
    fn drop(&mut self) {
        let mut excuses = self.0.excuses.lock().unwrap();
        let (active, until) = excuses.entry(self.1).or_default();
        (*active, *until) = (*active - 1, now() + self.1.aftermath());
    }
}

impl Checker {
    pub fn excuse(&self, excuse: Excuse) -> ExcuseGuard<'_> {
        self.excuses.lock().unwrap().entry(excuse).or_default().0 += 1;
        ExcuseGuard(self, excuse)
    }

    pub fn applies(&self, excuse: Excuse) -> bool {
        self.applied_since(excuse, now())
    }

    /// Returns whether `excuse` was in force at any time since `since`.
    pub fn applied_since(&self, excuse: Excuse, since: Duration) -> bool {
        let excuses = self.excuses.lock().unwrap();
        excuses
            .get(&excuse)
            .is_some_and(|(active, until)| *active > 0 || since < *until)
    }

    /// Returns whether a fault that may have lost unsynced changes since `since` is over.
    pub fn has_loss_ended_since(&self, since: Duration) -> bool {
        self.applied_since(Excuse::UnsyncedLoss, since) && !self.applies(Excuse::UnsyncedLoss)
    }

    /// Panics unless `anomaly` is allowed for data that has been synced.
    pub fn judge_durable(&self, anomaly: &Anomaly) {
        let is_allowed = match anomaly {
            Anomaly::Failed(Failed {
                call,
                error,
                host,
                since,
            }) => match error {
                // The client cannot know whether the removed set had synced its changes.
                FsError::Io
                    if call.starts_with("fsync")
                        && [Excuse::Outage(*host), Excuse::SetRemoval]
                            .iter()
                            .all(|it| self.applied_since(*it, *since)) =>
                {
                    true
                }
                FsError::Stale if self.applied_since(Excuse::BrokenRetry(*host), *since) => true,
                FsError::Io | FsError::Stale
                    if self.applied_since(Excuse::Outage(*host), *since)
                        && crate::os::incidents::has_session_ended_since(*since) =>
                {
                    true
                }
                FsError::Io
                    if self.applied_since(Excuse::Outage(*host), *since)
                        && crate::os::log::has_broken_lock_since(*since) =>
                {
                    true
                }
                FsError::Io | FsError::Stale => self.applied_since(Excuse::Eviction(*host), *since),
                FsError::NoSpace => self.applied_since(Excuse::NoSpace, *since),
                _ => false,
            },
            Anomaly::Wrong(_) => false,
        };
        match anomaly {
            _ if is_allowed => tracing::info!("allowed: {anomaly:?}"),
            Anomaly::Failed(Failed {
                call, error, host, ..
            }) => panic!("{call} on {host:?} failed: {error:?}"),
            Anomaly::Wrong(what) => panic!("{what}"),
        }
    }

    /// Panics unless `anomaly` is allowed for data that was written since `since` without fsync.
    pub fn judge(&self, anomaly: &Anomaly, since: Duration) {
        if !self.applied_since(Excuse::UnsyncedLoss, since) {
            self.judge_durable(anomaly);
        }
    }
}
