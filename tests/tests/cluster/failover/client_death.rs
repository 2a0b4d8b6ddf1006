//! A client and its keeper are killed while they hold locks, open files and partly written files. Its
//! locks must be released, its orphans freed on the bricks, and its mount point must be reusable.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, fcntl_lock, flock};
use rustix::io::Errno;
use tests::cluster::{Cluster, Mount, VOLUME, run, wait_until};
use tests::report;

/// Deadline for releasing the locks of a killed client.
const LOCKS_RELEASED_WITHIN: Duration = Duration::from_secs(10);
const WITHIN: Duration = Duration::from_secs(60);
const RECORD: &[u8; 16] = b"a whole record.\n";

/// The files that the victim mount has open. The descriptors stay open in this process after the
/// client has died.
struct OpenFiles(Vec<File>);

/// Opens files on `mount` and returns them: one with a flock, one with an fcntl lock, a partly
/// written one, an unlinked one, an `O_TMPFILE`, and one that a rename has replaced.
fn open_and_lock_files(mount: &Mount) -> OpenFiles {
    let open = |name: &str| {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(true);
        options.open(mount.join(name)).unwrap()
    };
    let (flocked, locked) = (open("flocked"), open("locked"));
    flock(&flocked, FlockOperation::LockExclusive).unwrap();
    fcntl_lock(&locked, FlockOperation::LockExclusive).unwrap();
    let half = open("half");
    half.write_all_at(&[b'x'; 1 << 20], 0).unwrap();
    let orphan = open("orphan");
    orphan.write_all_at(&[b'y'; 1 << 20], 0).unwrap();
    fs::remove_file(mount.join("orphan")).unwrap();
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_TMPFILE);
    let unnamed = options.open(mount.path()).unwrap();
    unnamed.write_all_at(&[b'z'; 1 << 20], 0).unwrap();
    let replaced = open("replaced");
    fs::write(mount.join("new"), "new").unwrap();
    fs::rename(mount.join("new"), mount.join("replaced")).unwrap();
    OpenFiles(vec![flocked, locked, half, orphan, unnamed, replaced])
}

/// Returns the paths of the unlinked objects that `brick` still stores: its orphans, and handles
/// without a directory entry.
fn unlinked_objects(brick: &Path) -> Vec<PathBuf> {
    let below = |dir: PathBuf| {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).collect::<Vec<_>>()
    };
    let own = brick.join(".mortar");
    let mut found = below(own.join("orphan"));
    for bucket in below(own.join("handle")) {
        for handle in below(bucket) {
            let meta = fs::symlink_metadata(&handle);
            if meta.is_ok_and(|meta| !meta.is_symlink() && meta.nlink() == 1) {
                found.push(handle);
            }
        }
    }
    found
}

/// Blocks on the flock and the fcntl lock from the mount `other`, and returns how long after
/// `since` each was granted.
fn wait_for_locks(other: &Mount, since: Instant) -> [Duration; 2] {
    type Take = fn(&File) -> rustix::io::Result<()>;
    let takes: [(&str, Take); 2] = [
        ("flocked", |file| flock(file, FlockOperation::LockExclusive)),
        ("locked", |file| {
            fcntl_lock(file, FlockOperation::LockExclusive)
        }),
    ];
    std::thread::scope(|scope| {
        let waiters = takes.map(|(name, take)| {
            let open = File::options()
                .read(true)
                .write(true)
                .open(other.join(name));
            let file = open.unwrap();
            scope.spawn(move || {
                take(&file).unwrap();
                since.elapsed()
            })
        });
        waiters.map(|waiter| waiter.join().unwrap())
    })
}

fn assert_locks_conflict(other: &Mount) {
    let file = File::options()
        .read(true)
        .write(true)
        .open(other.join("flocked"))
        .unwrap();
    let refused = flock(&file, FlockOperation::NonBlockingLockExclusive);
    assert_eq!(refused, Err(Errno::WOULDBLOCK));
    let file = File::options()
        .read(true)
        .write(true)
        .open(other.join("locked"))
        .unwrap();
    let refused = fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive);
    assert_eq!(refused, Err(Errno::AGAIN));
}

/// A takeover of its locks leaves the rest of a silent session.
fn shorten_silences(cluster: &Cluster) {
    let command = format!("volume set {VOLUME} client.silence-timeout 2");
    cluster.mortar("gfs01", &command).ok();
}

#[test]
fn killed_clients_locks_are_released_and_its_orphans_freed() {
    let cluster = Cluster::two_hosts();
    let victim = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let other = cluster.mount("client", "gfs02,gfs01:/v01", "");
    let held = open_and_lock_files(&victim);
    assert_locks_conflict(&other);
    for brick in ["gfs01", "gfs02"] {
        assert!(
            !unlinked_objects(&cluster.brick(brick)).is_empty(),
            "no orphan on {brick}"
        );
    }

    let victim_pid = victim.pid();
    victim.kill_client();
    let took = wait_for_locks(&other, Instant::now());
    report::measurement(&format!(
        "locks of a killed client were released after {took:?}"
    ));
    assert!(
        took.iter().all(|took| *took < LOCKS_RELEASED_WITHIN),
        "{took:?}"
    );
    let dead = held.0[0].write_all_at(b"x", 0).unwrap_err();
    assert_eq!(Errno::from_io_error(&dead), Some(Errno::NOTCONN));
    assert!(fs::read(other.join("half")).unwrap() == [b'x'; 1 << 20]);
    assert_eq!(fs::read(other.join("replaced")).unwrap(), b"new");
    assert!(!unlinked_objects(&cluster.brick("gfs01")).is_empty());
    shorten_silences(&cluster);
    for brick in ["gfs01", "gfs02"] {
        let brick = cluster.brick(brick);
        wait_until(WITHIN, "the dead client's orphans are freed", || {
            unlinked_objects(&brick).is_empty()
        });
    }
    let clients = cluster.mortar("gfs01", "volume status v01 clients").ok();
    assert!(clients.contains(&format!(":{} ", other.pid())), "{clients}");
    assert!(!clients.contains(&format!(":{victim_pid} ")), "{clients}");
    drop(held);
    victim.kill();
    cluster.assert_healed_and_equal();
    other.unmount();
    cluster.assert_logs_clean(&[]);
}

/// The primary is killed together with the client. The new primary takes the session, its open
/// files and its locks from the replicated session state, and releases them.
#[test]
fn new_primary_releases_the_state_of_a_client_killed_with_the_old_one() {
    let cluster = Cluster::two_hosts();
    let victim = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let other = cluster.mount("client", "gfs02,gfs01:/v01", "");
    let held = open_and_lock_files(&victim);
    assert_locks_conflict(&other);
    shorten_silences(&cluster);
    let lost = cluster.primary(VOLUME).name.clone();
    let survivor = cluster.backup(VOLUME).name.clone();
    cluster.host(&lost).kill_brickd();
    victim.kill_client();
    let took = wait_for_locks(&other, Instant::now());
    report::measurement(&format!(
        "locks of a client killed together with the primary were released after {took:?}"
    ));
    assert!(
        took.iter().all(|took| *took < LOCKS_RELEASED_WITHIN),
        "{took:?}"
    );
    let brick = cluster.brick(&survivor);
    wait_until(WITHIN, "the dead client's orphans are freed", || {
        unlinked_objects(&brick).is_empty()
    });
    drop(held);
    victim.kill();
    cluster.host(&lost).start_brickd();
    cluster.assert_healed_and_equal();
    let brick = cluster.brick(&lost);
    wait_until(
        WITHIN,
        "the orphans are freed on the healed replica",
        || unlinked_objects(&brick).is_empty(),
    );
    other.unmount();
    cluster.assert_logs_clean(&[]);
}

#[test]
fn mounting_again_replaces_a_dead_mount() {
    let cluster = Cluster::two_hosts();
    let host = cluster.host("client");
    let dead = cluster.mount("client", "gfs01:/v01", "");
    let path = dead.join("log");
    let mut log = File::options()
        .create(true)
        .append(true)
        .open(&path)
        .unwrap();
    let mut writes = 0;
    let pid = dead.pid();
    let kill = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(300));
        tests::client_processes::kill_for_good(pid);
    });
    while log.write_all(RECORD).is_ok() {
        writes += 1;
    }
    kill.join().unwrap();
    wait_until(WITHIN, "the client has exited", || {
        dead.find_pid().is_none()
    });
    assert!(writes > 0);
    // A request that is in flight while the client exits gets ECONNABORTED instead.
    wait_until(WITHIN, "the mount returns ENOTCONN", || {
        let gone = fs::metadata(dead.path()).unwrap_err();
        Errno::from_io_error(&gone) == Some(Errno::NOTCONN)
    });

    // Repeat the mount command, as an administrator would. The old descriptors are still open.
    let log_file = host.dir.join("log/again.log");
    let mut mount = host.command(tests::cluster::program("mount-mortar"));
    mount.arg("gfs01:/v01").arg(dead.path());
    mount.args(["-o", &format!("log-file={}", log_file.display())]);
    run(mount, WITHIN).ok();
    let mounts = fs::read_to_string("/proc/mounts").unwrap();
    let at_place = |line: &&str| line.split(' ').nth(1) == dead.path().to_str();
    assert_eq!(mounts.lines().filter(at_place).count(), 1, "{mounts}");
    let text = fs::read(&path).unwrap();
    // One more record may have been in flight.
    assert!(
        [writes, writes + 1].contains(&(text.len() / RECORD.len())),
        "{}",
        text.len()
    );
    assert!(text.chunks(RECORD.len()).all(|record| record == RECORD));
    drop(log);

    // Repeating a live mount changes nothing.
    let live_pid = dead.pid();
    let mut mount = host.command(tests::cluster::program("mount-mortar"));
    mount.arg("gfs01:/v01").arg(dead.path());
    mount.args(["-o", &format!("log-file={}", log_file.display())]);
    run(mount, WITHIN).ok();
    let mounts = fs::read_to_string("/proc/mounts").unwrap();
    assert_eq!(mounts.lines().filter(at_place).count(), 1, "{mounts}");
    assert!(host.processes().contains(&live_pid));
    dead.unmount();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[]);
}
