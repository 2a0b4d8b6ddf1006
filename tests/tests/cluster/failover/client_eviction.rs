//! A client is frozen until it is evicted, which frees its unlinked open files and releases its
//! locks. I/O on those files then fails with EIO, and a process that has lost a lock is fenced.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt, symlink};
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use rustix::fs::{
    CWD, FallocateFlags, FileType, FlockOperation, Mode, OFlags, XattrFlags, fallocate, fcntl_lock,
    flock, mknodat, setxattr,
};
use rustix::io::Errno;
use rustix::process::Signal;
use tests::cluster::{
    AllowedLogLine, Cluster, Mount, shorten_sessions, signal_process, wait_until,
};
use tests::counted::CountedVolume;

const WITHIN: Duration = Duration::from_secs(60);
const NO_SILENCE: &str = "volume set v01 client.silence-timeout 0";

/// Keeps a process stopped with SIGSTOP. Dropping the guard resumes it, so that a failed assertion
/// does not hang in close(2).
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

/// Creates and opens the file `name`. It stays empty, so that no read is served from the page
/// cache.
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
    shorten_sessions();
    let cluster = Cluster::two_hosts();
    cluster.mortar("gfs01", NO_SILENCE).ok();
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
    // Closing the files lifts the fence caused by the lost lock.
    drop(freed);
    kept.write_all_at(b"kept", 0).unwrap();
    kept.sync_all().unwrap();
    assert_eq!(fs::read(other.join("kept")).unwrap(), b"kept");
    assert_eq!(fs::read(victim.join("replaced")).unwrap(), b"new");
    let removed = fs::metadata(victim.join("removed"));
    assert_eq!(errno(removed), Some(Errno::NOENT));

    drop(kept);
    victim.unmount();
    other.unmount();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[AllowedLogLine {
        text: "locks are lost",
        why: "the evicted client held a lock",
    }]);
}

/// Several mounts take part, because each may notice its eviction before it handles the reply.
#[test]
fn a_create_whose_file_is_freed_during_an_eviction_is_not_repeated() {
    shorten_sessions();
    let counted = CountedVolume::new(1);
    counted.server().mortar(NO_SILENCE).ok();
    let victims = ["a", "b", "c"].map(|name| (name, counted.client().mount("gfs01:/v01", "")));
    let orphans = counted.server().brick("brick0/.mortar/orphan");
    std::thread::scope(|scope| {
        let _frozen = victims.each_ref().map(|(name, victim)| {
            let (frozen, path) = (Frozen(victim.pid()), victim.join(name));
            counted.counter.freeze_at("Create", frozen.0);
            scope.spawn(|| File::create_new(path).map(drop));
            wait_until(WITHIN, "another mount removes the new file", || {
                fs::remove_file(counted.mount.join(name)).is_ok()
            });
            frozen
        });
        wait_until(WITHIN, "the evicted clients' orphans are freed", || {
            names(&orphans).is_empty()
        });
    });
    assert_eq!(names(counted.mount.path()), [""; 0]);
}

#[derive(Clone, Copy)]
enum LockKind {
    Posix,
    Flock,
}

impl LockKind {
    fn try_lock(self, file: &File) -> Result<(), Errno> {
        let exclusive = FlockOperation::NonBlockingLockExclusive;
        match self {
            LockKind::Posix => fcntl_lock(file, exclusive),
            LockKind::Flock => flock(file, exclusive),
        }
    }
}

fn names(directory: &Path) -> Vec<OsString> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    names
}

fn assert_changes_by_path_fail(mount: &Mount) {
    let [journal, new, directory] = ["journal", "new", "directory"].map(|name| mount.join(name));
    let open = |path: &Path, flags| rustix::fs::open(path, flags, Mode::RWXU).err();
    let chmod = rustix::fs::chmod(&journal, Mode::RUSR);
    let mknod = mknodat(CWD, &new, FileType::Fifo, Mode::RWXU, 0);
    let setxattr = setxattr(&journal, "user.a", b"1", XattrFlags::empty());
    let results = [
        ("unlink", errno(fs::remove_file(&journal))),
        ("rmdir", errno(fs::remove_dir(&directory))),
        ("rename", errno(fs::rename(&journal, &new))),
        ("link", errno(fs::hard_link(&journal, &new))),
        ("symlink", errno(symlink("journal", &new))),
        ("mkdir", errno(fs::create_dir(&new))),
        ("mknod", mknod.err()),
        ("create", open(&new, OFlags::CREATE)),
        ("O_WRONLY", open(&journal, OFlags::WRONLY)),
        ("O_RDWR", open(&journal, OFlags::RDWR)),
        ("O_TRUNC", open(&journal, OFlags::TRUNC)),
        ("chmod", chmod.err()),
        ("setxattr", setxattr.err()),
    ];
    for (call, result) in results {
        assert_eq!(result, Some(Errno::IO), "{call}");
    }
}

fn a_lost_lock_fences_its_process(fuse_loop: &str, kind: LockKind) {
    shorten_sessions();
    let cluster = Cluster::two_hosts();
    cluster.mortar("gfs01", NO_SILENCE).ok();
    // Dentries and attributes outlive the freeze, so the queued request is the UNLINK itself.
    let cached = format!("{fuse_loop},entry-timeout=600,attribute-timeout=600");
    let victim = cluster.mount("client", "gfs01,gfs02:/v01", &cached);
    let other = cluster.mount("client", "gfs02,gfs01:/v01", fuse_loop);
    let journal = victim.join("journal");
    fs::create_dir(victim.join("directory")).unwrap();
    fs::write(victim.join("unrelated"), "").unwrap();
    fs::write(&journal, "live").unwrap();
    let open_journal = File::options().write(true).open(&journal).unwrap();
    let locked = create(&victim, "db");
    kind.try_lock(&locked).unwrap();
    let successor = File::options().write(true).open(other.join("db")).unwrap();
    let before = names(other.path());
    for path in [victim.path(), journal.as_path()] {
        fs::metadata(path).unwrap();
    }

    // The unlink runs on a different thread than the one that took the lock: the fence covers the
    // whole thread group.
    let queued = std::thread::scope(|scope| {
        let frozen = Frozen::new(victim.pid());
        wait_until(WITHIN, "the evicted client's lock is free", || {
            kind.try_lock(&successor).is_ok()
        });
        let (send, receive) = mpsc::channel();
        let journal = &journal;
        let unlink = scope.spawn(move || {
            send.send(rustix::thread::gettid()).unwrap();
            fs::remove_file(journal)
        });
        let thread = receive.recv().unwrap().as_raw_nonzero();
        wait_until(WITHIN, "the unlink blocks in the kernel", || {
            let stat = fs::read_to_string(format!("/proc/self/task/{thread}/stat")).unwrap();
            stat.contains(") S ") || stat.contains(") D ")
        });
        drop(frozen);
        unlink.join().unwrap()
    });
    assert_eq!(errno(queued), Some(Errno::IO), "the queued unlink");
    assert_changes_by_path_fail(&victim);
    assert_eq!(errno(open_journal.write_at(b"dead", 0)), Some(Errno::IO));
    assert_eq!(errno(open_journal.set_len(0)), Some(Errno::IO));
    assert_eq!(names(other.path()), before);
    for mount in [&victim, &other] {
        assert_eq!(fs::read(mount.join("journal")).unwrap(), b"live");
    }

    let rm = Command::new("rm").arg(victim.join("unrelated")).status();
    assert!(rm.unwrap().success(), "an unrelated process is fenced");
    // Neither the child's close of the inherited descriptor nor a close of a new one lifts the fence.
    drop(File::open(victim.join("db")).unwrap());
    assert_eq!(errno(fs::remove_file(&journal)), Some(Errno::IO));

    drop(locked);
    open_journal.write_all_at(b"next", 0).unwrap();
    drop(open_journal);
    fs::remove_file(&journal).unwrap();
    fs::write(victim.join("new"), "new").unwrap();

    drop(successor);
    victim.unmount();
    other.unmount();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[
        AllowedLogLine {
            text: "locks are lost",
            why: "the evicted client held a lock",
        },
        AllowedLogLine {
            text: "its outcome is unknown",
            why: "the queued unlink may use a connection that the eviction closed",
        },
    ]);
}

#[test(guarantee)]
fn a_lost_posix_lock_fences_its_process() {
    a_lost_lock_fences_its_process("fuse-loop=own", LockKind::Posix);
}

#[test]
fn a_lost_flock_fences_its_process() {
    a_lost_lock_fences_its_process("fuse-loop=own", LockKind::Flock);
}

#[test]
fn a_lost_lock_fences_its_process_with_the_fuser_loop() {
    a_lost_lock_fences_its_process("fuse-loop=fuser", LockKind::Posix);
}
