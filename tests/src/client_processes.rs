//! Finds and kills the processes of a mount: its worker and its keepers.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;

use crate::cluster::{AllowedLogLine, signal_process, wait_until};

const WITHIN: Duration = Duration::from_secs(60);

/// What a worker or a keeper logs when the other has been killed.
pub const RESTARTED: AllowedLogLine<'static> = AllowedLogLine {
    text: "process has died; restarting it",
    why: "the test has killed it",
};

fn processes_with(word: &str) -> impl Iterator<Item = u32> {
    let all = fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .filter_map(|it| it.file_name().to_str()?.parse().ok());
    all.filter(move |pid| {
        fs::read_to_string(format!("/proc/{pid}/cmdline"))
            .is_ok_and(|it| it.split('\0').any(|it| it == word))
    })
}

/// Returns the inode number of the shared memory that `pid` has open.
fn memory_of(pid: u32) -> Option<u64> {
    let mut open = fs::read_dir(format!("/proc/{pid}/fd"))
        .ok()?
        .flatten()
        .map(|it| it.path());
    let memfd = open.find(|it| {
        fs::read_link(it).is_ok_and(|it| it.to_string_lossy().starts_with("/memfd:mortar-mount"))
    })?;
    Some(memfd.metadata().ok()?.ino())
}

/// Returns the keepers of the mount that `worker` serves.
pub fn keepers_of(worker: u32) -> Vec<u32> {
    let memory = memory_of(worker);
    processes_with("mortar-keeper")
        .filter(|it| memory.is_some() && memory_of(*it) == memory)
        .collect()
}

/// Kills `worker` and its keepers at once, which ends their mount.
pub fn kill_for_good(worker: u32) {
    signal_process(worker, Signal::STOP);
    keepers_of(worker)
        .into_iter()
        .chain([worker])
        .for_each(|it| signal_process(it, Signal::KILL));
}

/// Returns whether the name of a thread of `pid` begins with `name`.
pub fn has_thread(pid: u32, name: &str) -> bool {
    count_threads(pid, name) > 0
}

/// Returns the number of threads of `pid` whose names begin with `name`.
pub fn count_threads(pid: u32, name: &str) -> usize {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    let names = threads.flat_map(|it| fs::read_to_string(it.path().join("comm")));
    names.filter(|it| it.starts_with(name)).count()
}

/// Waits until the worker of `mount_point` has a thread whose name begins with `thread`. Kills it after `delay`.
pub fn kill_worker(mount_point: &Path, thread: &str, delay: Duration) {
    let mut worker = None;
    wait_until(WITHIN, "a worker runs", || {
        worker = processes_with(mount_point.to_str().unwrap()).find(|it| has_thread(*it, thread));
        worker.is_some()
    });
    std::thread::sleep(delay);
    signal_process(worker.unwrap(), Signal::KILL);
    wait_until(WITHIN, "the worker is dead", || {
        !has_thread(worker.unwrap(), "view") && !has_thread(worker.unwrap(), "fuse-")
    });
}
