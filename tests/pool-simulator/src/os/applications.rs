//! What `/proc` shows of the applications. Each is one thread, and gets no other signal than SIGKILL.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fuse_client::fs::Interrupt;
use mortar_proto::service_locks::SUPERVISOR_NAME;

use super::scheduler::{FIRST_PID, now};

/// The precision of a start time.
const TICK_MS: u64 = 10;

#[derive(Clone, Default)]
pub struct Application {
    pub started: Duration,
    pub parent: u32,
    /// The first word of its command line, if it supervises a service.
    pub title: Option<String>,
    pub is_in_container: bool,
    /// Set by SIGKILL, for which the kernel interrupts a request that waits.
    pub killed: Arc<Interrupt>,
}

/// By PID.
static ALL: Mutex<BTreeMap<u32, Application>> = Mutex::new(BTreeMap::new());

/// Returns the PID of the new `application`.
pub fn start(application: Application) -> u32 {
    let (ticks, mut all) = (now().as_millis() as u64 / TICK_MS, ALL.lock().unwrap());
    let started = Duration::from_millis(ticks * TICK_MS);
    let pid = 2 * FIRST_PID + all.len() as u32;
    all.insert(
        pid,
        Application {
            started,
            ..application
        },
    );
    pid
}

pub fn get(pid: u32) -> Application {
    ALL.lock().unwrap().get(&pid).cloned().unwrap_or_default()
}

/// Sends SIGKILL.
pub fn kill(pid: u32) {
    ALL.lock().unwrap().entry(pid).or_default().killed.set();
}

/// Sends SIGKILL to the application that has started last.
pub fn kill_youngest() {
    let mut all = ALL.lock().unwrap();
    all.values_mut()
        .rev()
        .take(1)
        .for_each(|it| it.killed.set());
}

impl Application {
    /// Returns the content of `/proc/PID/status`.
    pub(super) fn status(&self, pid: u32) -> String {
        let pending = u32::from(self.killed.is_set()) << (libc::SIGKILL - 1);
        let name = self
            .title
            .as_ref()
            .map_or("application", |_| SUPERVISOR_NAME);
        let inner_pid = if self.is_in_container { "1" } else { "" };
        format!(
            "Name:\t{name}\nTgid:\t{pid}\nPPid:\t{}\nGroups:\t0\nNSpid:\t{pid}\t{inner_pid}\n\
             SigPnd:\t{pending:x}\nShdPnd:\t0\nSigBlk:\t0\n",
            self.parent
        )
    }
}
