//! Behaviour that needs a FUSE loop that passes on every detail of the kernel's requests:
//! independent flock and fcntl locks, interruptible lock waits, and timestamps of any value.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, CWD, FlockOperation, Timespec, Timestamps, flock, utimensat};
use rustix::io::Errno;
use tests::cluster::{Cluster, wait_until};
use tests::locks;
use tests::users::User;

const TIMEOUT: Duration = Duration::from_secs(30);
/// Deadline for an interrupted waiter to exit. It normally takes 0.1 s; the rest is a margin for a
/// loaded machine.
const INTERRUPTED_WITHIN: Duration = Duration::from_secs(5);

/// Runs the fcntl lock `command` on the first `len` bytes of `file` (0 means the whole file).
fn lock(file: &File, command: i32, kind: i32, len: i64) -> Result<libc::flock, Errno> {
    locks::range(file, command, kind, 0, len)
}

fn open(path: impl AsRef<Path>) -> File {
    File::options().read(true).write(true).open(path).unwrap()
}

/// Spawns a process that blocks on a lock of `path`; `wait` is "flock" or "fcntl". It exits with 0
/// when granted the lock and with 42 on SIGUSR1.
fn spawn_lock_waiter(path: &Path, wait: &str) -> Child {
    let script = "\
import fcntl, os, signal, sys
class Signalled(Exception): pass
def signalled(*_): raise Signalled
signal.signal(signal.SIGUSR1, signalled)
f = open(sys.argv[1], 'r+')
try:
    {'flock': fcntl.flock, 'fcntl': fcntl.lockf}[sys.argv[2]](f, fcntl.LOCK_EX)
except Signalled:
    sys.exit(42)
sys.exit(0)
";
    let mut command = Command::new("python3");
    command.args(["-c", script]).arg(path).arg(wait);
    command.stdout(Stdio::null()).spawn().unwrap()
}

/// Returns whether `child` is blocked in flock(2) or fcntl(2).
fn is_waiting(child: &Child) -> bool {
    let wchan = format!("/proc/{}/syscall", child.id());
    fs::read_to_string(wchan).is_ok_and(|line| {
        let call = line.split(' ').next().and_then(|n| n.parse::<i64>().ok());
        call == Some(libc::SYS_flock) || call == Some(libc::SYS_fcntl)
    })
}

#[test(requires("python3"))]
fn flock_and_fcntl_locks_are_independent_and_waits_are_interruptible() {
    let cluster = Cluster::two_hosts();
    let mounts = [
        cluster.mount("client", "gfs01:/v01", ""),
        cluster.mount("client", "gfs02:/v01", ""),
    ];
    let path = mounts[0].join("f");
    fs::write(&path, "content").unwrap();

    // One process takes both kinds of lock on one file, through one descriptor and through two.
    let (one, two) = (open(&path), open(&path));
    flock(&one, FlockOperation::NonBlockingLockExclusive).unwrap();
    lock(&one, libc::F_SETLK, libc::F_WRLCK, 0).unwrap();
    lock(&two, libc::F_SETLK, libc::F_WRLCK, 0).unwrap();
    let refused = flock(&two, FlockOperation::NonBlockingLockExclusive);
    assert_eq!(refused, Err(Errno::WOULDBLOCK));
    // Each kind conflicts only with the same kind on the other mount, and is released
    // independently.
    let far = open(mounts[1].join("f"));
    assert_eq!(
        flock(&far, FlockOperation::NonBlockingLockShared),
        Err(Errno::WOULDBLOCK)
    );
    lock(&one, libc::F_SETLK, libc::F_UNLCK, 0).unwrap();
    lock(&far, libc::F_SETLK, libc::F_WRLCK, 0).unwrap();
    assert_eq!(
        flock(&far, FlockOperation::NonBlockingLockShared),
        Err(Errno::WOULDBLOCK)
    );
    flock(&one, FlockOperation::Unlock).unwrap();
    flock(&far, FlockOperation::NonBlockingLockExclusive).unwrap();
    assert_eq!(
        lock(&one, libc::F_SETLK, libc::F_WRLCK, 0).unwrap_err(),
        Errno::AGAIN
    );
    drop((one, two, far));

    // An OFD lock survives the close of another descriptor, and is released with its own open file
    // description.
    let (holder, other) = (open(&path), open(&path));
    lock(&holder, libc::F_OFD_SETLK, libc::F_WRLCK, 10).unwrap();
    assert_eq!(
        lock(&other, libc::F_OFD_SETLK, libc::F_WRLCK, 10).unwrap_err(),
        Errno::AGAIN
    );
    drop(other);
    let far = open(mounts[1].join("f"));
    let seen = lock(&far, libc::F_OFD_GETLK, libc::F_RDLCK, 5).unwrap();
    assert_eq!(i32::from(seen.l_type), libc::F_WRLCK);
    let duplicate = holder.try_clone().unwrap();
    drop(holder);
    assert!(lock(&far, libc::F_OFD_SETLK, libc::F_WRLCK, 10).is_err());
    drop(duplicate);
    wait_until(
        TIMEOUT,
        "the OFD lock is released with its open file description",
        || lock(&far, libc::F_OFD_SETLK, libc::F_WRLCK, 10).is_ok(),
    );
    drop(far);

    assert_waiters_are_interruptible(&mounts[0].join("f"), &mounts[1].join("f"));
    assert_deadlock_is_detected(&mounts[0].join(""), &mounts[1].join(""));
    cluster.assert_healed_and_equal();
    let [one, two] = mounts;
    one.unmount();
    two.unmount();
    cluster.assert_logs_clean(&[]);
}

/// Asserts that lock waiters that are killed, signalled or time out exit promptly and are not
/// granted the lock later. `near` and `far` are the same file on two mounts.
fn assert_waiters_are_interruptible(near: &Path, far: &Path) {
    let holder = open(near);
    for how in ["flock", "fcntl"] {
        let take = |file: &File, operation: FlockOperation, kind: i32| match how {
            "flock" => flock(file, operation),
            _ => lock(file, libc::F_SETLK, kind, 0).map(|_| ()),
        };
        take(
            &holder,
            FlockOperation::NonBlockingLockExclusive,
            libc::F_WRLCK,
        )
        .unwrap();
        for signal in [libc::SIGUSR1, libc::SIGKILL] {
            let mut child = spawn_lock_waiter(far, how);
            wait_until(TIMEOUT, "the waiter blocks", || is_waiting(&child));
            let began = Instant::now();
            // SAFETY: kill(2) of a child that has not been waited for.
            assert_eq!(unsafe { libc::kill(child.id() as i32, signal) }, 0);
            let status = child.wait().unwrap();
            let took = began.elapsed();
            assert!(
                took < INTERRUPTED_WITHIN,
                "{how}, signal {signal}: {took:?}"
            );
            match signal {
                libc::SIGKILL => assert_eq!(status.code(), None),
                _ => assert_eq!(status.code(), Some(42), "{how} was not interrupted"),
            }
        }
        take(&holder, FlockOperation::Unlock, libc::F_UNLCK).unwrap();
        // No exited waiter holds the lock, so it is free immediately.
        let next = open(far);
        let free = take(
            &next,
            FlockOperation::NonBlockingLockExclusive,
            libc::F_WRLCK,
        );
        assert_eq!(free, Ok(()), "{how}: an exited waiter holds the lock");
    }
    flock(&holder, FlockOperation::LockExclusive).unwrap();
    let began = Instant::now();
    let status = Command::new("flock")
        .args(["-w", "1"])
        .arg(far)
        .arg("true")
        .status();
    assert_eq!(status.unwrap().code(), Some(1));
    assert!(began.elapsed() < Duration::from_secs(1) + INTERRUPTED_WITHIN);
    drop(holder);
}

/// Asserts that of two lock owners that wait for each other, the one that closes the cycle gets
/// EDEADLK and the other gets the lock. `near` and `far` are two mount points.
fn assert_deadlock_is_detected(near: &Path, far: &Path) {
    fs::write(near.join("first"), "").unwrap();
    fs::write(near.join("second"), "").unwrap();
    let wait = |file: &File| lock(file, libc::F_SETLKW, libc::F_WRLCK, 0).map(|_| ());
    let near_files = (open(near.join("first")), open(near.join("second")));
    let far_files = (open(far.join("first")), open(far.join("second")));
    wait(&near_files.0).unwrap();
    wait(&far_files.1).unwrap();
    std::thread::scope(|scope| {
        let near_waits = scope.spawn(|| {
            let outcome = wait(&near_files.1);
            lock(&near_files.0, libc::F_SETLK, libc::F_UNLCK, 0).unwrap();
            outcome
        });
        let far_waits = scope.spawn(|| {
            let outcome = wait(&far_files.0);
            lock(&far_files.1, libc::F_SETLK, libc::F_UNLCK, 0).unwrap();
            outcome
        });
        let outcomes = [near_waits.join().unwrap(), far_waits.join().unwrap()];
        let refused = outcomes.iter().filter(|it| **it == Err(Errno::DEADLK));
        let granted = outcomes.iter().filter(|it| it.is_ok());
        assert_eq!((refused.count(), granted.count()), (1, 1), "{outcomes:?}");
    });
}

#[test]
fn extreme_timestamps_do_not_crash_the_mount() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let disk = cluster.scratch_dir("disk");
    let user = User::ordinary(65534, 65534);
    let seen = |dir: &Path| {
        let file = dir.join("file");
        fs::set_permissions(dir, fs::Permissions::from_mode(0o777)).unwrap();
        user.run(|| fs::write(&file, "x")).unwrap();
        let mut seen = Vec::new();
        for secs in [
            i64::MIN,
            i64::MIN + 1,
            -2,
            -1,
            0,
            1 << 33,
            i64::MAX - 1,
            i64::MAX,
        ] {
            let time = Timespec {
                tv_sec: secs,
                tv_nsec: 1,
            };
            let times = Timestamps {
                last_access: time,
                last_modification: time,
            };
            // More calls than the FUSE loop has threads.
            for _ in 0..20 {
                user.run(|| utimensat(CWD, &file, &times, AtFlags::empty()))
                    .unwrap();
            }
            let stat = fs::metadata(&file).unwrap();
            seen.push((secs, stat.mtime(), stat.mtime_nsec(), stat.atime()));
        }
        seen
    };
    fs::create_dir_all(mount.join("d")).unwrap();
    assert_eq!(seen(&mount.join("d")), seen(&disk));
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}
