//! A multi-host cluster on one machine. Each host is a network namespace with its own address; all
//! brickd instances use the same port, and all data directories and bricks are under one temporary
//! directory. Clusters are isolated from each other, so tests can run concurrently. Dropping a
//! cluster removes everything, also after a panic. Leftovers of a killed test run are removed by
//! the next run.
//!
//! Needs root, util-linux, iproute2 and e2fsprogs.

mod check;
mod churn;
mod cleanup;
mod disk;
mod disk_faults;
mod docker;
mod host;
mod mount;
mod net;
mod pool;
mod power;
mod process;
mod security;
mod usage;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};

pub use check::{AllowedLogLine, assert_bricks_equal, brick_differences, links_in};
pub use disk::DiskFault;
pub use docker::{Container, Docker, RunOptions};
pub use host::{CLI_TIMEOUT, FAKETIME, Host, PORT, shorten_sessions};
pub use mount::Mount;
pub use net::{Cable, NetNamespace};
pub use pool::VOLUME;
pub use power::{FileSystem, PowerCutSymptom, cut_power};
pub use process::{
    CommandOutput, Process, RunningCommand, program, run, signal_process, wait_until,
};
pub use usage::Usage;

use churn::Churn;
use net::{Switch, processes_in};

/// A cluster that exceeds this lifetime is considered hung. Its processes are killed, so that a
/// test blocked in the kernel on an unresponsive file system fails instead of hanging.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const WATCHDOG_TIMEOUT_FULL: Duration = Duration::from_secs(60 * 60);

/// A set of hosts connected by a private virtual switch.
pub struct Cluster {
    /// Declared first so that it stops before the hosts are dropped.
    churn: OnceLock<Churn>,
    hosts: Vec<Host>,
    switch: Switch,
    base: PathBuf,
    /// Sending a message resets the watchdog; dropping the sender stops it.
    watchdog: Sender<()>,
    /// Must be the last field: removes whatever is left after the other fields are dropped.
    _cleanup: CleanupGuard,
}

impl Cluster {
    /// Creates idle hosts with the given names. Every host can resolve all of the names.
    ///
    /// # Panics
    /// If this process may not create network namespaces.
    pub fn new(names: &[&str]) -> Self {
        static CLUSTERS: AtomicU32 = AtomicU32::new(0);
        let number = CLUSTERS.fetch_add(1, Ordering::Relaxed);
        let id = cleanup::id_of(std::process::id(), number);
        // Serialized: `ip netns` sets up its directory without locking, and a sweep must not see a
        // partially created cluster.
        let _only_one = cleanup::lock();
        cleanup::sweep();
        let base = cleanup::base_of(&id);
        fs::create_dir(&base).unwrap_or_else(|error| panic!("{}: {error}", base.display()));
        // The guard cleans up from here on, even if a later step panics.
        let _cleanup = CleanupGuard(id.clone());
        make_shared_mount(&base);
        let switch = Switch::new(&id);
        let hosts: Vec<Host> = names
            .iter()
            .map(|name| Host::new(&id, name, &base, &switch))
            .collect();
        let lines = hosts
            .iter()
            .map(|host| format!("{} {}\n", host.address, host.name));
        let text = std::iter::once("127.0.0.1 localhost\n".to_owned()).chain(lines);
        fs::write(base.join("hosts"), text.collect::<String>()).expect("write the hosts file");
        let watchdog = start_watchdog(&id, names);
        Cluster {
            churn: OnceLock::new(),
            hosts,
            switch,
            base,
            watchdog,
            _cleanup,
        }
    }

    /// Returns the host called `name`.
    ///
    /// # Panics
    /// If there is no such host.
    #[track_caller]
    pub fn host(&self, name: &str) -> &Host {
        let found = self.hosts.iter().find(|host| host.name == name);
        found.unwrap_or_else(|| panic!("the cluster has no host {name}"))
    }

    /// Returns all hosts in creation order.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Resets the hang watchdog to its full timeout, to signal that the test is making progress.
    pub fn reset_watchdog(&self) {
        // If the watchdog has exited, it has already killed all processes.
        let _ = self.watchdog.send(());
    }

    /// Creates and returns a scratch directory, which is removed with the cluster.
    pub fn scratch_dir(&self, name: &str) -> PathBuf {
        let dir = self.base.join("test").join(name);
        fs::create_dir_all(&dir).expect("create the scratch directory");
        dir
    }

    /// Connects another network namespace, such as a container's, to the cluster's switch.
    pub fn plug(&self, place: &NetNamespace) -> Cable {
        self.switch.plug(place)
    }

    /// Runs `mortar` in script mode on `host`, with `words` split at whitespace as its arguments.
    #[track_caller]
    pub fn mortar(&self, host: &str, words: &str) -> CommandOutput {
        self.host(host).mortar(words)
    }

    /// Mounts the volume `source` on `host`. `options` are appended to the harness's default mount
    /// options.
    #[track_caller]
    pub fn mount(&self, host: &str, source: &str, options: &str) -> Mount {
        self.host(host).mount(source, options)
    }

    /// Asserts that the logs contain no WARN or ERROR line and no panic, except for lines matching
    /// `allowed`.
    #[track_caller]
    pub fn assert_logs_clean(&self, allowed: &[AllowedLogLine<'_>]) {
        check::assert_logs_clean(&self.hosts, allowed);
    }

    fn print_logs(&self) {
        for log in self.hosts.iter().flat_map(Host::logs) {
            eprintln!("=== end of {}\n{}", log.display(), process::tail(&log));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.print_rebalance_status();
        if std::thread::panicking() {
            self.print_logs();
        }
    }
}

/// Removes a fully or partially created cluster when dropped.
struct CleanupGuard(String);

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        cleanup::remove(&self.0);
    }
}

/// Turns `base` into a mount point whose submounts propagate to and from the hosts' mount
/// namespaces, and nowhere else.
fn make_shared_mount(base: &Path) {
    let bound = mount_bind(base, base)
        .and_then(|()| mount_change(base, MountPropagationFlags::PRIVATE))
        .and_then(|()| mount_change(base, MountPropagationFlags::SHARED));
    bound.unwrap_or_else(|error| {
        panic!(
            "cannot make {} a shared mount (are you root?): {error}",
            base.display()
        )
    });
}

fn start_watchdog(id: &str, hosts: &[&str]) -> Sender<()> {
    let (alive, ended) = channel();
    let namespaces: Vec<String> = hosts.iter().map(|host| format!("{id}-{host}")).collect();
    std::thread::spawn(move || {
        let timeout = crate::scale::pick(WATCHDOG_TIMEOUT, WATCHDOG_TIMEOUT_FULL);
        let mut received = Ok(());
        while received.is_ok() {
            received = ended.recv_timeout(timeout);
        }
        if received == Err(RecvTimeoutError::Timeout) {
            eprintln!(
                "cluster watchdog expired after {timeout:?}: killing the cluster's processes"
            );
            for pid in processes_in(&namespaces) {
                signal_process(pid, rustix::process::Signal::KILL);
            }
        }
    });
    alive
}
