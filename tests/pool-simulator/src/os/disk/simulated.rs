//! Disks in memory, below the system calls. They need no root, and replay exactly.
//!
//! Each call can be delayed, fail, or be the last of its process. `journal` says what a power loss keeps.

mod acl;
mod file_system;
mod image;
mod journal;
mod ranges;
mod replacements;
mod syscall;
mod trap;
mod vfs;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{LazyLock, Mutex, MutexGuard};
use std::time::Duration;

use rustix::io::Errno;

use super::{Format, Refusal};
use crate::os::Host;
use crate::os::scheduler::{self, Process};
use crate::os::steps::{self, Step};
use crate::random::Random;
use file_system::FileSystem;
use syscall::Call;
pub use syscall::Effect;
use vfs::{Last, Location, Node, Vfs};

/// Reserved for experiments, so no real disk has it.
const DEVICE_MAJOR: u32 = 240;
const LARGE_DIRECTORY_BYTES: u64 = 5 << 20;

struct State {
    vfs: Vfs,
    random: Random,
    replacements: replacements::Replacements,
    /// By mount, the kind of call that fails next.
    failures: BTreeMap<usize, Effect>,
}

/// Only the running thread takes this lock, so it is never contended.
static STATE: LazyLock<Mutex<State>> = LazyLock::new(|| {
    Mutex::new(State {
        vfs: Vfs::default(),
        random: Random::new(0),
        replacements: Default::default(),
        failures: BTreeMap::new(),
    })
});

fn lock() -> MutexGuard<'static, State> {
    STATE.lock().unwrap()
}

fn node_at(path: &Path) -> Node {
    let location = Location(libc::AT_FDCWD, path.as_os_str().as_bytes());
    lock().vfs.resolve(location, Last::Follow).unwrap()
}

/// Creates the root file system, and diverts the system calls.
pub fn start(random: Random) {
    let mut state = lock();
    state.random = random;
    state.vfs.mounts.push(FileSystem::new(Format::Xfs, Host(0)));
    let directories = "run proc proc/self proc/sys proc/sys/kernel proc/sys/kernel/random \
                       sys sys/dev sys/dev/block sys/fs sys/fs/ext4 sys/fs/xfs";
    for path in directories.split(' ').map(|it| format!("/{it}")) {
        let location = Location(libc::AT_FDCWD, path.as_bytes());
        state
            .vfs
            .create(location, libc::S_IFDIR | 0o755, 0, b"")
            .unwrap();
    }
    drop(state);
    trap::install();
    fs::write("/proc/sys/kernel/random/boot_id", "simulated\n").unwrap();
    fs::write("/proc/self/mounts", "").unwrap();
}

/// Mounts a new file system of `host` on the directory `path`.
pub fn mount(path: &Path, format: Format, host: Host) {
    let point = node_at(path);
    lock().vfs.mount(point, FileSystem::new(format, host));
    let mount = node_at(path).mount;
    std::os::unix::fs::symlink(
        device_name(mount),
        format!("/sys/dev/block/{DEVICE_MAJOR}:{mount}"),
    )
    .unwrap();
    announce(mount);
}

fn device_name(mount: usize) -> String {
    format!("disk{mount}")
}

/// Lists a file system in sysfs. As on Linux, its directory there has a new inode number after each mount.
fn announce(mount: usize) {
    let driver = match lock().vfs.mounts[mount].format {
        Format::Ext4 => "ext4",
        Format::Xfs => "xfs",
    };
    let settings = format!("/sys/fs/{driver}/{}", device_name(mount));
    // The old directory stays, so that its number is not reused.
    let retired = format!("{settings}-{}", lock().random.next());
    let _ = fs::rename(&settings, retired);
    fs::create_dir(&settings).unwrap();
    fs::write(format!("{settings}/journal_task"), "1\n").unwrap();
}

/// Returns the file systems of `host`, also those that are not mounted. The root belongs to no host.
fn mounts_of(host: Host) -> Vec<usize> {
    let mounts = &lock().vfs.mounts;
    (1..mounts.len())
        .filter(|it| mounts[*it].host == host)
        .collect()
}

/// Closes all descriptors of the file systems of `host`.
pub fn close_all(host: Host) {
    mounts_of(host)
        .into_iter()
        .for_each(|it| lock().vfs.close_all(it));
}

/// Keeps a random legal subset of what is not synced on each file system of `host`. No file may be open.
pub fn lose_power(host: Host) {
    for mount in mounts_of(host) {
        {
            let State { vfs, random, .. } = &mut *lock();
            vfs.mounts[mount].lose_power(random);
        }
        announce(mount);
    }
}

/// Unmounts the file system at `path`, on which no file may be open. Returns the function that mounts it again.
pub fn unmount(path: &Path) -> impl FnOnce() + use<> {
    let mount = node_at(path).mount;
    let point = lock().vfs.unmount(mount);
    move || lock().vfs.remount(point, mount)
}

/// Makes all calls on the file system at `path` fail with EIO. Returns the function that ends this.
pub fn break_down(path: &Path) -> impl FnOnce() + use<> {
    let mount = node_at(path).mount;
    lock().vfs.mounts[mount].is_dead = true;
    move || lock().vfs.mounts[mount].is_dead = false
}

/// Copies the file system at `path`, block by block. Returns the function that copies it back. No file may be open at either time.
pub fn copy(path: &Path) -> impl FnOnce() + use<> {
    let mount = node_at(path).mount;
    let image = lock().vfs.mounts[mount].live.clone();
    move || {
        lock().vfs.mounts[mount].roll_back(image);
        announce(mount);
    }
}

/// Keeps the directories of the file system at `path` from growing beyond `bytes`.
pub fn limit_directories(path: &Path, bytes: u64) {
    let mount = node_at(path).mount;
    lock().vfs.mounts[mount].directory_bytes_max = bytes;
}

pub fn refuse(path: &Path, refusal: Option<Refusal>) {
    let mount = node_at(path).mount;
    let file_system = &mut lock().vfs.mounts[mount];
    file_system.refusal = refusal;
    file_system
        .full_directories
        .retain(|_, _| refusal.is_some());
}

/// Gives the directory `path` the size that it would keep after it has had very many names.
pub fn enlarge_directory(path: &Path) {
    let node = node_at(path);
    let change = (node.id, image::Change::Size(LARGE_DIRECTORY_BYTES));
    lock().vfs.mounts[node.mount].commit(vec![change]);
}

/// Leaves the directory `path` only the room that its present names take.
pub fn fill_directory(path: &Path) {
    let node = node_at(path);
    let file_system = &mut lock().vfs.mounts[node.mount];
    let names = file_system.inode(node.id).entries.values();
    let names = names.map(|it| it.0.clone()).collect();
    file_system.full_directories.insert(node.id, names);
}

/// Makes each stat of `path` fail with EACCES during `work`, as a wrong security label would.
pub fn while_denied<T>(path: &Path, work: impl FnOnce() -> T) -> T {
    let location = Location(libc::AT_FDCWD, path.as_os_str().as_bytes());
    let node = lock().vfs.resolve(location, Last::NoFollow).unwrap();
    lock().vfs.mounts[node.mount].denied = Some(node.id);
    let outcome = work();
    lock().vfs.mounts[node.mount].denied = None;
    outcome
}

/// Makes the next call with this effect on the file system at `path` fail with EIO, or none.
pub fn fail_next(path: &Path, effect: Option<Effect>) {
    let (mount, mut state) = (node_at(path).mount, lock());
    state.failures.remove(&mount);
    state.failures.extend(effect.map(|it| (mount, it)));
}

/// Returns the time with which the calling process's kernel stamps files.
pub fn file_clock() -> Duration {
    let (secs, nanos) = file_system::file_clock(Process::current().host());
    Duration::new(secs as u64, nanos)
}

/// Runs a diverted system call. Other threads may run before and after it.
fn run(call: &Call) -> Result<usize, Errno> {
    if call.effect == Effect::None || !scheduler::is_preemptible() {
        return call.run(&mut lock().vfs);
    }
    if call.effect != Effect::Read {
        steps::record(Step::DiskChange);
    }
    scheduler::preempt();
    let outcome = run_or_fail(call);
    if call.effect == Effect::Change && std::mem::take(&mut lock().vfs.has_refused) {
        steps::record(Step::Refusal);
        scheduler::maybe_slow_down();
    }
    if steps::is_counting(Step::Replacement) && replacements::syncs_new_state(call, &lock().vfs) {
        steps::record(Step::Replacement);
    }
    if outcome.is_ok() && call.removes_directory() {
        steps::record(Step::DirectoryRemoval);
    }
    if outcome.is_err() && call.effect != Effect::Read {
        lock().replacements.forget();
    }
    outcome
}

fn run_or_fail(call: &Call) -> Result<usize, Errno> {
    let State {
        vfs,
        failures,
        replacements,
        ..
    } = &mut *lock();
    if call.effect != Effect::Read {
        replacements.check(call, vfs);
    }
    if vfs
        .file(call.subject().0)
        .is_ok_and(|it| vfs.mounts[it.node.mount].is_dead)
    {
        return Err(Errno::IO);
    }
    if !failures.is_empty()
        && let Ok(node) = vfs.resolve(Location(call.subject().0, b""), Last::Follow)
        && failures.get(&node.mount) == Some(&call.effect)
    {
        failures.remove(&node.mount);
        if call.effect == Effect::Sync {
            vfs.mounts[node.mount].journal.fail_writeback(node.id);
        }
        return Err(Errno::IO);
    }
    call.run(vfs)
}
