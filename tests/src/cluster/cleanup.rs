//! Removes a cluster's processes, mounts, namespaces and files: when the cluster is dropped, or in
//! a later test run if the owning process was killed.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::mount::{UnmountFlags, unmount};
use rustix::process::Signal;

use super::net::{NAMESPACES, all_processes, ip, processes_in};
use super::process::signal_process;

const DIR_PREFIX: &str = "mortar-";
const ID_PREFIX: &str = "mt";
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the id of cluster `number` of the test process `pid`.
pub(super) fn id_of(pid: u32, number: u32) -> String {
    format!("{ID_PREFIX}{pid}x{number}")
}

/// Returns the base directory of cluster `id`.
pub(super) fn base_of(id: &str) -> PathBuf {
    std::env::temp_dir().join(format!("{DIR_PREFIX}{id}"))
}

/// Takes the machine-wide lock that serializes cluster creation. Dropping the file releases it.
pub(super) fn lock() -> File {
    let path = std::env::temp_dir().join("mortar-tests.lock");
    let file = File::options().create(true).append(true).open(&path);
    let file = file.unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    file.lock()
        .unwrap_or_else(|error| panic!("cannot lock {}: {error}", path.display()));
    file
}

/// Removes the clusters left behind by dead test processes. The caller must hold [`lock`].
pub(super) fn sweep() {
    let mut ids: Vec<String> = names_in(&std::env::temp_dir())
        .filter_map(|name| name.strip_prefix(DIR_PREFIX).map(str::to_owned))
        .chain(
            names_in(Path::new(NAMESPACES))
                .filter_map(|name| name.split_once('-').map(|(id, _host)| id.to_owned())),
        )
        .filter(|id| owner_pid(id).is_some_and(|pid| !is_alive(pid)))
        .collect();
    ids.sort();
    ids.dedup();
    ids.iter().for_each(|id| remove(id));
}

/// Kills all processes of cluster `id`, and removes its mounts, namespaces and directory.
pub(super) fn remove(id: &str) {
    let base = base_of(id);
    let prefix = format!("{id}-");
    let namespaces: Vec<String> = names_in(Path::new(NAMESPACES))
        .filter(|name| name.starts_with(&prefix))
        .collect();
    let start = Instant::now();
    loop {
        let mut left = processes_in(&namespaces);
        left.extend(all_processes().filter(|pid| belongs_to(*pid, &base)));
        if left.is_empty() {
            break;
        }
        if start.elapsed() > KILL_TIMEOUT {
            eprintln!(
                "processes {left:?} of cluster {} did not exit after SIGKILL",
                base.display()
            );
            break;
        }
        left.iter()
            .for_each(|pid| signal_process(*pid, Signal::KILL));
        unmount_below(&base);
        std::thread::sleep(Duration::from_millis(20));
    }
    unmount_below(&base);
    for name in &namespaces {
        // Use a thread, so that a panic over an already deleted namespace does not abort the
        // cleanup.
        let name = name.clone();
        let _ = std::thread::spawn(move || ip(&format!("netns del {name}"))).join();
    }
    if mounts_below(&base).is_empty() {
        let _ = fs::remove_dir_all(&base);
    }
}

/// Returns the pid of the test process that created cluster `id`, or `None` if `id` is not a
/// cluster id.
fn owner_pid(id: &str) -> Option<u32> {
    let (pid, _number) = id.strip_prefix(ID_PREFIX)?.split_once('x')?;
    pid.parse().ok()
}

/// Returns whether process `pid` exists and is not a zombie.
fn is_alive(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"));
    stat.is_ok_and(|stat| !stat.contains(") Z "))
}

/// Returns whether process `pid` belongs to the cluster in `base` although it runs outside the
/// hosts: its command line mentions `base` (dockerd and its helpers), or its root is under `base`
/// (a container).
fn belongs_to(pid: u32, base: &Path) -> bool {
    if pid == std::process::id() {
        return false;
    }
    let base = base.to_str().expect("cluster directory is not UTF-8");
    let mentions_base = |text: &[u8]| String::from_utf8_lossy(text).contains(&format!("{base}/"));
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    if mentions_base(&line) {
        return true;
    }
    let mounts = fs::read_to_string(format!("/proc/{pid}/mountinfo")).unwrap_or_default();
    let root = mounts
        .lines()
        .find(|line| line.split(' ').nth(4) == Some("/"));
    root.is_some_and(|line| mentions_base(line.as_bytes()))
}

fn unmount_below(base: &Path) {
    for mount in mounts_below(base).iter().rev() {
        let _ = unmount(mount, UnmountFlags::DETACH);
    }
}

/// Returns the mount points at or below `base`, in mount order.
fn mounts_below(base: &Path) -> Vec<PathBuf> {
    let table = fs::read_to_string("/proc/self/mountinfo").expect("read the mount table");
    let points = table
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .map(PathBuf::from);
    points.filter(|point| point.starts_with(base)).collect()
}

fn names_in(dir: &Path) -> impl Iterator<Item = String> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok())
}
