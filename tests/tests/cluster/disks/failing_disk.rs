//! A brick's disk fails under a running brickd: reads or writes return EIO, or the kernel remounts
//! it read-only. Applications see no error, the replica is evicted, `volume status` gives the
//! reason, and the replica is healed once the disk is repaired or replaced.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use tests::cluster::{AllowedLogLine, Cluster, DiskFault, FileSystem, Host, VOLUME, wait_until};
use tests::cluster::{Mount, assert_bricks_equal};
use tests::stall::StallMeter;

const DETECTION_TIMEOUT: Duration = Duration::from_secs(60);
const SOURCE: &str = "gfs01,gfs02:/v01";
/// Size of the file that is read back from disk, bypassing all caches.
const FILE_BYTES: usize = 4 << 20;

/// Log lines that brickd is expected to emit when a disk fails.
const DISK_FAILURE_LOGS: [AllowedLogLine<'static>; 5] = [
    AllowedLogLine {
        text: "disk failure",
        why: "the test injects a disk fault",
    },
    AllowedLogLine {
        text: "brick failed",
        why: "its disk failed",
    },
    AllowedLogLine {
        text: "replica does not serve clients",
        why: "its disk failed",
    },
    AllowedLogLine {
        text: "cannot store the change numbers up to which the other replicas have synced",
        why: "its disk failed",
    },
    AllowedLogLine {
        text: "shutdown: cannot flush the brick's file system to disk",
        why: "its disk failed",
    },
];

struct Pool {
    cluster: Cluster,
    mount: Mount,
}

impl Pool {
    fn new() -> Self {
        let cluster = Cluster::with_brick_disks(FileSystem::Ext4);
        let mount = cluster.mount("client", SOURCE, "");
        Pool { cluster, mount }
    }

    fn brick(&self, host: &Host) -> PathBuf {
        host.brick("disk/brick")
    }

    /// Waits until the replica on `host` is evicted, and asserts that its `volume status` note
    /// contains `words` and the command that restarts it.
    #[track_caller]
    fn assert_evicted(&self, host: &Host, words: &str) {
        wait_until(DETECTION_TIMEOUT, "the replica is evicted", || {
            let volume = self.cluster.volume(VOLUME);
            let epoch = volume.sets[0]
                .epoch
                .as_ref()
                .expect("the replica set has an epoch");
            epoch.in_sync.len() == 1 && self.cluster.primary(VOLUME).name != host.name
        });
        let status = self.cluster.mortar("gfs03", "volume status v01").ok();
        let note = status.lines().find(|line| line.starts_with("Note: "));
        let note = note.unwrap_or_else(|| panic!("no note: {status}"));
        assert!(
            note.contains(&host.name) && note.contains(words),
            "{status}"
        );
        assert!(note.contains("volume start v01 force"), "{status}");
    }

    /// Waits until `volume heal info` lists `file` as pending heal.
    #[track_caller]
    fn assert_pending_heal(&self, file: &str) {
        wait_until(
            DETECTION_TIMEOUT,
            "heal info lists the missed change",
            || {
                let info = self.cluster.mortar("gfs03", "volume heal v01 info").ok();
                info.contains(file)
            },
        );
    }

    #[track_caller]
    fn restart_bricks(&self) {
        self.cluster.mortar("gfs03", "volume start v01 force").ok();
        self.assert_replicas_equal();
    }

    #[track_caller]
    fn assert_replicas_equal(&self) {
        self.cluster.wait_healed(VOLUME);
        let [one, two] = ["gfs01", "gfs02"].map(|name| self.brick(self.cluster.host(name)));
        assert_bricks_equal(&one, &two);
    }

    fn finish(self, allowed: &[AllowedLogLine<'_>]) {
        self.mount.unmount();
        self.cluster.assert_logs_clean(allowed);
    }
}

/// The file is written and synced first, then read while the primary's disk fails all reads.
#[test]
fn read_errors_evict_the_replica_and_the_other_one_serves() {
    let pool = Pool::new();
    let content: Vec<u8> = (0..FILE_BYTES).map(|at| (at / 512) as u8).collect();
    let mut file = File::create(pool.mount.join("file")).unwrap();
    file.write_all(&content).unwrap();
    file.sync_all().unwrap();
    drop(file);
    let bad = pool.cluster.primary(VOLUME);
    bad.drop_caches_of(&pool.brick(bad).join("file"));
    bad.set_disk_fault(DiskFault::ReadsFail);
    // A new mount has none of the file cached.
    let other = pool.cluster.mount("client", SOURCE, "");
    let read = fs::read(other.join("file")).expect("the other replica serves the read");
    assert!(
        read == content,
        "the data read differs from the data written"
    );
    assert!(bad.disk_failures() > 0, "no I/O reached the failing disk");
    pool.assert_evicted(bad, "Input/output error");
    fs::write(other.join("missed"), "written while the disk is bad").unwrap();
    pool.assert_pending_heal("/missed");

    bad.set_disk_fault(DiskFault::Healthy);
    pool.restart_bricks();
    // The recovered disk also serves reads of uncached data again.
    bad.drop_caches_of(&pool.brick(bad).join("file"));
    pool.assert_replicas_equal();
    other.unmount();
    pool.finish(
        &[
            &DISK_FAILURE_LOGS[..],
            &[
                AllowedLogLine {
                    text: "brick I/O failed while serving a request",
                    why: "the test injects read errors",
                },
                AllowedLogLine {
                    text: "blocks of a file were repaired",
                    why: "the first errors are treated as bad blocks",
                },
            ],
        ]
        .concat(),
    );
}

/// A disk is never trusted after a failed fsync: its replica stays evicted until the brick is
/// rebuilt on a new disk.
#[test(guarantee)]
fn write_errors_evict_the_replica_until_its_disk_is_replaced() {
    let pool = Pool::new();
    let meter = StallMeter::start(pool.mount.path());
    for bad in [
        pool.cluster.backup(VOLUME).name.clone(),
        pool.cluster.primary(VOLUME).name.clone(),
    ] {
        let bad = pool.cluster.host(&bad);
        bad.set_disk_fault(DiskFault::WritesFail);
        pool.assert_evicted(bad, "error");
        assert!(bad.disk_failures() > 0, "no I/O reached the failing disk");
        meter.wait_for_progress();
        // The replica does not rejoin automatically, even if the disk works again.
        bad.set_disk_fault(DiskFault::Healthy);
        pool.assert_evicted(bad, "error");
        let spec = format!("{}:{}", bad.name, pool.brick(bad).display());
        let reset = |step: &str| {
            let command = format!("volume reset-brick {VOLUME} {spec} {step}");
            pool.cluster.mortar("gfs03", &command).ok()
        };
        reset("start");
        bad.replace_disk();
        reset(&format!("{spec} commit force"));
        meter.wait_for_progress();
        pool.cluster.wait_in_sync(VOLUME);
    }
    let stalls = meter.stop();
    assert!(stalls.errors.is_empty(), "{stalls:?}");
    pool.assert_replicas_equal();
    pool.finish(
        &[
            &DISK_FAILURE_LOGS[..],
            &[
                AllowedLogLine {
                    text: "cannot apply a replicated change to the local brick",
                    why: "the disk failed",
                },
                AllowedLogLine {
                    text: "brick I/O failed while serving a request",
                    why: "ext4 also fails reads after a write error",
                },
                AllowedLogLine {
                    text: "cannot write the heal log for an evicted replica",
                    why: "the disk failed",
                },
            ],
        ]
        .concat(),
    );
}

/// ext4 remounts a disk read-only when it detects corruption. The replica is evicted even though no
/// write is in flight.
#[test]
fn read_only_remount_evicts_the_replica() {
    let pool = Pool::new();
    fs::write(pool.mount.join("before"), "on both copies").unwrap();
    File::open(pool.mount.join("before"))
        .unwrap()
        .sync_all()
        .unwrap();
    for bad in [
        pool.cluster.primary(VOLUME).name.clone(),
        pool.cluster.backup(VOLUME).name.clone(),
    ] {
        let bad = pool.cluster.host(&bad);
        pool.cluster.wait_healed(VOLUME);
        bad.make_disk_read_only();
        pool.assert_evicted(bad, "the disk is mounted read-only");
        let name = format!("while-{}-is-read-only", bad.name);
        fs::write(pool.mount.join(&name), "one copy").unwrap();
        File::open(pool.mount.join(&name))
            .unwrap()
            .sync_all()
            .unwrap();
        pool.assert_pending_heal(&name);
        let spec = format!("{}:{}", bad.name, pool.brick(bad).display());
        pool.cluster
            .mortar("gfs03", &format!("brick stop {spec}"))
            .ok();
        bad.repair_disk();
        pool.cluster
            .mortar("gfs03", &format!("brick start {spec}"))
            .ok();
        pool.assert_replicas_equal();
    }
    assert_eq!(
        fs::read(pool.mount.join("before")).unwrap(),
        b"on both copies"
    );
    pool.finish(&DISK_FAILURE_LOGS);
}

/// With no replica to fail over to, writes block instead of returning a wrong result, and all
/// acknowledged data is present once the disk is repaired.
#[test]
fn last_replica_blocks_writes_while_its_disk_is_read_only() {
    let pool = Pool::new();
    let last = pool.cluster.primary(VOLUME);
    let backup = pool.cluster.backup(VOLUME);
    backup.kill_brickd();
    let mut file = File::create(pool.mount.join("alone")).unwrap();
    file.write_all(b"on the last copy").unwrap();
    file.sync_all().unwrap();
    drop(file);
    last.make_disk_read_only();
    let late = std::thread::scope(|scope| {
        let late = scope.spawn(|| fs::write(pool.mount.join("late"), "when it can be written"));
        wait_until(
            DETECTION_TIMEOUT,
            "volume status reports the read-only disk",
            || {
                let status = pool.cluster.mortar("gfs03", "volume status v01").ok();
                status.contains("the disk is mounted read-only")
            },
        );
        assert!(!late.is_finished(), "{:?}", late.join());
        last.kill_brickd();
        last.repair_disk();
        last.start_brickd();
        // All replicas restarted, so the outcome of the write may be unknown, which is reported as
        // EIO.
        late.join().unwrap()
    });
    let read = |name: &str| fs::read_to_string(pool.mount.join(name)).unwrap();
    assert_eq!(read("alone"), "on the last copy");
    match late {
        Ok(()) => assert_eq!(read("late"), "when it can be written"),
        Err(error) => assert_eq!(error.raw_os_error(), Some(libc::EIO), "{error}"),
    }
    backup.start_brickd();
    pool.assert_replicas_equal();
    let unknown = AllowedLogLine {
        text: "its outcome is unknown",
        why: "all replicas restarted while the write was blocked",
    };
    let remounted = AllowedLogLine {
        text: "the primary's page cache did not survive",
        why: "the disk of the last replica was mounted again",
    };
    pool.finish(&[&DISK_FAILURE_LOGS[..], &[unknown, remounted]].concat());
}
