//! A client is frozen until it is evicted, and its open files without a name are freed. I/O on them
//! must fail with EIO, not ESTALE, while other descriptors and path operations keep working.
//!
//! Keep this the only test of its binary: a process that is spawned during the freeze inherits
//! descriptors of the frozen mount and blocks when it closes them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::Duration;

use rustix::fs::{FallocateFlags, FlockOperation, fallocate, flock};
use rustix::io::Errno;
use rustix::process::Signal;
use tests::cluster::{Allowed, Cluster, Mount, signal_process, wait_until};

const WITHIN: Duration = Duration::from_secs(60);

/// Stops a process until it is dropped, so that a failed assertion does not hang on close(2).
struct Frozen(u32);

impl Frozen {
    fn new(pid: u32) -> Self {
        signal_process(pid, Signal::STOP);
        Frozen(pid)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        signal_process(self.0, Signal::CONT);
    }
}

/// The file stays empty, so that no read is served from the page cache.
fn create(mount: &Mount, name: &str) -> File {
    let mut options = File::options();
    options.read(true).write(true).create_new(true);
    options.open(mount.join(name)).unwrap()
}

fn errno<T>(result: io::Result<T>) -> Option<Errno> {
    result.err().and_then(|error| Errno::from_io_error(&error))
}

fn assert_io_fails(name: &str, file: &File) {
    let results = [
        ("read", errno(file.read_at(&mut [0; 8], 0))),
        ("write", errno(file.write_at(b"x", 0))),
        ("fsync", errno(file.sync_all())),
        ("ftruncate", errno(file.set_len(1))),
        (
            "fallocate",
            fallocate(file, FallocateFlags::empty(), 0, 8).err(),
        ),
        ("flock", flock(file, FlockOperation::LockExclusive).err()),
    ];
    for (call, result) in results {
        assert_eq!(result, Some(Errno::IO), "{call} on the {name} file");
    }
}

#[test]
fn io_on_files_that_were_freed_during_an_eviction_fails_with_eio() {
    let cluster = Cluster::two_hosts();
    // The dentries outlive the freeze, so path operations depend on the kernel's ESTALE retry.
    let victim = cluster.mount("client", "gfs01,gfs02:/v01", "entry-timeout=600");
    let other = cluster.mount("client", "gfs02,gfs01:/v01", "");
    let kept = create(&victim, "kept");
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_TMPFILE);
    let freed = [
        ("locked", create(&victim, "locked")),
        ("removed", create(&victim, "removed")),
        ("replaced", create(&victim, "replaced")),
        ("unlinked", create(&victim, "unlinked")),
        ("unnamed", options.open(victim.path()).unwrap()),
    ];
    flock(&freed[0].1, FlockOperation::LockExclusive).unwrap();
    fs::remove_file(victim.join("unlinked")).unwrap();
    fs::remove_file(other.join("locked")).unwrap();
    fs::remove_file(other.join("removed")).unwrap();
    fs::write(other.join("new"), "new").unwrap();
    fs::rename(other.join("new"), other.join("replaced")).unwrap();
    let orphans = || {
        ["gfs01", "gfs02"].map(|host| {
            let bricks = cluster.bricks(host).into_iter();
            bricks
                .map(|brick| fs::read_dir(brick.join(".mortar/orphan")).unwrap().count())
                .sum::<usize>()
        })
    };
    wait_until(WITHIN, "the open files are kept as orphans", || {
        orphans().iter().all(|count| *count >= freed.len())
    });

    let frozen = Frozen::new(victim.pid());
    wait_until(WITHIN, "the evicted client's orphans are freed", || {
        orphans() == [0; 2]
    });
    drop(frozen);

    for (name, file) in &freed {
        assert_io_fails(name, file);
    }
    kept.write_all_at(b"kept", 0).unwrap();
    kept.sync_all().unwrap();
    assert_eq!(fs::read(other.join("kept")).unwrap(), b"kept");
    assert_eq!(fs::read(victim.join("replaced")).unwrap(), b"new");
    let removed = fs::metadata(victim.join("removed"));
    assert_eq!(errno(removed), Some(Errno::NOENT));

    drop((kept, freed));
    victim.unmount();
    other.unmount();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[Allowed {
        text: "locks are lost",
        why: "the evicted client held a lock",
    }]);
}
