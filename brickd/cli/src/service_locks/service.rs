//! The lock holder's handle on a service: the command of `mortar lock` and all its descendants.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, PipeWriter, Write};
use std::os::fd::AsRawFd;
use std::process::ExitCode;
use std::time::Duration;

use mortar_proto::data::ServiceLockRef;
use rustix::io::{FdFlags, fcntl_setfd, ioctl_fionbio};
use rustix::process::{Signal, WaitOptions, getpid, set_child_subreaper, wait};
use tokio::process::{Child, Command};

use super::child::{Signals, wait_exit_code};
use super::descendants::Descendants;
use super::renewal::LockRenewer;
use super::supervisor::{self, HEARTBEAT};

/// Interval between heartbeats, and between lease checks.
const TICK: Duration = Duration::from_millis(100);
/// The supervisor kills the service after the TTL divided by this value passes without a heartbeat.
const HEARTBEAT_TIMEOUT_DIVISOR: u32 = 4;
/// Percentage of the TTL without a renewal at which the service gets SIGTERM.
pub const STOP_PERCENT: u128 = 60;
/// Percentage of the TTL without a renewal at which the service gets SIGKILL.
const KILL_PERCENT: u128 = 85;

/// Why the last process of a service ended.
pub enum ServiceExit {
    Exited(ExitCode),
    /// The service was stopped because the lock was lost or about to expire; contains the reason.
    LockLost(String),
}

/// A running service.
pub struct Service {
    supervisor: Child,
    pipe: PipeWriter,
    /// Children that predate the service and must not be killed, as after `daemon & exec mortar
    /// lock`.
    unrelated: BTreeSet<i32>,
}

impl Service {
    /// Starts the command `argv` of `mortar lock` under a supervisor process. The supervisor kills
    /// the command if this process sends no heartbeat for a quarter of the lock's `ttl`. Also makes
    /// this process a subreaper, so that it adopts the command if the supervisor dies.
    ///
    /// The supervisor's title shows `service_lock`, so that mounts tie the command's changes to it.
    pub fn start(
        argv: &[OsString],
        ttl: Duration,
        service_lock: Option<ServiceLockRef>,
    ) -> io::Result<Self> {
        // If the supervisor is killed, this process inherits its children.
        set_child_subreaper(Some(getpid()))?;
        let before = Descendants::find()?;
        let unrelated = before.children().iter().map(|child| child.pid).collect();
        let (reader, pipe) = io::pipe()?;
        // A stopped supervisor must not block the renewals.
        ioctl_fionbio(&pipe, true)?;
        fcntl_setfd(&reader, FdFlags::empty())?;
        let mut command = Command::new("/proc/self/exe");
        if let Some(service_lock) = service_lock {
            command.arg0(service_lock.to_title());
        }
        command.arg(supervisor::COMMAND);
        command.arg(reader.as_raw_fd().to_string());
        command.arg((ttl / HEARTBEAT_TIMEOUT_DIVISOR).as_millis().to_string());
        // Use a separate process group: the supervisor must keep running when this group is stopped
        // or killed.
        let supervisor = command.arg("--").args(argv).process_group(0).spawn()?;
        Ok(Service {
            supervisor,
            pipe,
            unrelated,
        })
    }

    /// Supervises the command of `mortar lock`, forwarding signals, and returns why it ended.
    /// Normally waits until the command and all its descendants exit. If the lock is lost, kills
    /// them at once. If the lock is about to expire, sends SIGTERM first and SIGKILL later.
    pub async fn run(mut self, signals: &mut Signals, renewer: &mut LockRenewer) -> ServiceExit {
        let ended = self.run_while_held(signals, renewer).await;
        self.send(Signal::KILL.as_raw() as u8);
        let status = self.supervisor.wait().await;
        if !status.is_ok_and(|status| status.code().is_some()) {
            while Descendants::find().map_or(1, |all| all.kill(&self.unrelated)) > 0 {
                tokio::time::sleep(TICK).await;
            }
            while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
        }
        ended
    }

    async fn run_while_held(
        &mut self,
        signals: &mut Signals,
        renewer: &mut LockRenewer,
    ) -> ServiceExit {
        while renewer.ttl_elapsed_percent() < STOP_PERCENT {
            self.send(HEARTBEAT);
            tokio::select! {
                status = self.supervisor.wait() => return ServiceExit::Exited(wait_exit_code(status)),
                signal = signals.next() => self.send(signal.as_raw() as u8),
                why = renewer.lost() => return ServiceExit::LockLost(why),
                () = tokio::time::sleep(TICK) => {}
            }
        }
        self.send(Signal::TERM.as_raw() as u8);
        while renewer.ttl_elapsed_percent() < KILL_PERCENT {
            if tokio::time::timeout(TICK, self.supervisor.wait())
                .await
                .is_ok()
            {
                break;
            }
        }
        let why = "the lock could not be renewed in time (the pool is unreachable or has no quorum) \
             and is about to expire";
        ServiceExit::LockLost(why.to_owned())
    }

    /// Sends a heartbeat or a signal number to the supervisor. Errors are ignored, since the
    /// supervisor may have exited.
    fn send(&mut self, byte: u8) {
        let _ = self.pipe.write(&[byte]);
    }
}
