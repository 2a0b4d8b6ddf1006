//! Two mounts of one volume: each sees the other's changes, and locks are enforced between them.
//! The rules are in docs/reference/caching-and-locks.md.

mod immediate_visibility;
mod kernel_caches;
mod leases;
mod listings;
mod lock_release;
mod locked_counter;
mod races;
mod random_operations;
mod removed_directories;
mod renames;
mod visibility_cases;
mod write_behind;

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::fs::{FlockOperation, fcntl_lock, flock};
use rustix::io::Errno;
use tests::cluster::{Cluster, Mount, wait_until};

/// Timeout for work that takes seconds on an idle machine.
const END_WITHIN: Duration = Duration::from_secs(120);

/// A volume mounted twice.
struct Pair {
    cluster: Cluster,
    one: Mount,
    two: Mount,
}

impl Pair {
    fn new() -> Self {
        let cluster = Cluster::two_hosts();
        let one = cluster.mount("client", "gfs01:/v01", "");
        let two = cluster.mount("client", "gfs02:/v01", "");
        Pair { cluster, one, two }
    }

    fn paths(&self, name: impl AsRef<Path>) -> [PathBuf; 2] {
        [self.one.join(&name), self.two.join(&name)]
    }

    #[track_caller]
    fn verify_and_unmount(self) {
        self.cluster.assert_healed_and_equal();
        self.one.unmount();
        self.two.unmount();
        self.cluster.assert_logs_clean(&[]);
    }
}

fn ignore_enoent(outcome: std::io::Result<()>) -> std::io::Result<()> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

/// Joins the threads with a timeout, because they would block forever if the volume hung.
#[track_caller]
fn join_all(threads: Vec<JoinHandle<()>>) {
    wait_until(END_WITHIN, "all threads finish", || {
        threads.iter().all(JoinHandle::is_finished)
    });
    threads
        .into_iter()
        .for_each(|thread| thread.join().unwrap());
}

/// A function that locks or unlocks a whole file.
type LockFn = fn(&File, FlockOperation) -> rustix::io::Result<()>;

const BY_FLOCK: LockFn = |file, how| flock(file, how);
const BY_FCNTL: LockFn = |file, how| fcntl_lock(file, how);

/// An unlinked file cannot be opened by name, even if another kernel has a fresh dentry for it or a
/// process still has it open. Otherwise a deleted rollback journal could be replayed.
#[test(guarantee)]
fn a_name_that_the_other_mount_removed_is_not_opened() {
    const ROUNDS: usize = 20;
    let cluster = Cluster::two_hosts();
    let (one, two) = (
        cluster.mount("client", "gfs01:/v01", ""),
        cluster.mount("client", "gfs02:/v01", ""),
    );
    for round in 0..ROUNDS {
        let name = format!("journal-{round}");
        fs::write(one.join(&name), "old").unwrap();
        let here = File::open(one.join(&name)).unwrap();
        let there = (round % 2 == 1).then(|| File::open(two.join(&name)).unwrap());
        assert_eq!(fs::metadata(two.join(&name)).unwrap().len(), 3);
        if round % 4 < 2 {
            fs::remove_file(one.join(&name)).unwrap();
            let error = File::open(two.join(&name)).unwrap_err();
            assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "round {round}");
        } else {
            fs::write(one.join("new"), "new").unwrap();
            fs::rename(one.join("new"), one.join(&name)).unwrap();
            assert_eq!(fs::read_to_string(two.join(&name)).unwrap(), "new");
        }
        let mut text = String::new();
        // Open descriptors keep working, and the mount that unlinked the file can reopen it via
        // /proc.
        let again = format!("/proc/self/fd/{}", here.as_raw_fd());
        (&here).read_to_string(&mut text).unwrap();
        assert_eq!(text, "old");
        assert_eq!(fs::read_to_string(again).unwrap(), "old");
        if let Some(mut there) = there {
            text.clear();
            there.read_to_string(&mut text).unwrap();
            assert_eq!(text, "old");
        }
    }
}
