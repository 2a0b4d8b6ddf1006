//! Both disks fill up under write load for reasons outside the volume: another application uses all
//! free space, or a quota that statfs does not show is exceeded. Applications see at most ENOSPC,
//! no replica returns wrong data, and I/O resumes automatically once space is available.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use tests::cluster::{AllowedLogLine, Cluster, Host, Mount, VOLUME, wait_until};

use super::{BLOCK, DISK_MIB, assert_replicas_equal, volume_on_small_disks};

const WRITERS: usize = 4;
const FILE_BYTES: usize = 256 << 10;
const LARGE_ALLOCATION_BYTES: u64 = 200 << 20;
/// More than the emergency space that a brick releases for data.
const HOLE_BYTES: u64 = 40 << 20;
/// Minimum time for which the writers keep running on full disks.
const MIN_FULL_TIME: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Log lines that are expected if one replica is evicted while the other keeps serving.
const EVICTION_LOGS: [AllowedLogLine<'static>; 4] = [
    AllowedLogLine {
        text: "cannot store the checksums of a file",
        why: "its disk was full",
    },
    AllowedLogLine {
        text: "another replica failed to apply a replicated change",
        why: "its disk was full",
    },
    AllowedLogLine {
        text: "brick failed",
        why: "its disk was full, and another replica had the change",
    },
    AllowedLogLine {
        text: "replica does not serve clients",
        why: "its disk was full, and another replica had the change",
    },
];

/// Threads that continuously write small files to the volume.
struct Writers {
    dir: PathBuf,
    stop: AtomicBool,
    written: [AtomicUsize; WRITERS],
    refused: AtomicUsize,
}

impl Writers {
    fn new(mount: &Mount) -> Self {
        let dir = mount.join("written");
        fs::create_dir(&dir).unwrap();
        Writers {
            dir,
            stop: AtomicBool::new(false),
            written: Default::default(),
            refused: AtomicUsize::new(0),
        }
    }

    fn path(&self, writer: usize, number: usize) -> PathBuf {
        self.dir.join(format!("{writer}-{number}"))
    }

    fn content(writer: usize, number: usize) -> Vec<u8> {
        let text = format!("{writer}-{number}.");
        text.bytes().cycle().take(FILE_BYTES).collect()
    }

    /// Runs one writer until stopped, retrying writes that fail with ENOSPC.
    fn run(&self, writer: usize) {
        while !self.stop.load(Ordering::Relaxed) {
            let number = self.written[writer].load(Ordering::Relaxed);
            match fs::write(self.path(writer, number), Self::content(writer, number)) {
                Ok(()) => drop(self.written[writer].fetch_add(1, Ordering::Relaxed)),
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
                    self.refused.fetch_add(1, Ordering::Relaxed);
                    thread::sleep(Duration::from_millis(20));
                }
            }
        }
    }

    fn count(&self) -> usize {
        let counts = self.written.iter();
        counts.map(|count| count.load(Ordering::Relaxed)).sum()
    }

    #[track_caller]
    fn wait_for_more(&self, more: usize) {
        let enough = self.count() + more;
        wait_until(TIMEOUT, "the writers make progress", || {
            self.count() >= enough
        });
    }

    /// Asserts that every acknowledged file is intact.
    #[track_caller]
    fn assert_intact(&self) {
        for (writer, count) in self.written.iter().enumerate() {
            for number in 0..count.load(Ordering::Relaxed) {
                let path = self.path(writer, number);
                let whole = fs::read(&path).unwrap() == Self::content(writer, number);
                assert!(whole, "{} differs from what was written", path.display());
            }
        }
    }
}

/// Fills `disk` to the last block with a file outside the brick. Returns the file's path.
fn fill_disk(disk: &Path) -> PathBuf {
    let path = disk.join("of-another-program");
    let mut file = File::create(&path).unwrap();
    let mut piece = 64 << 20;
    while piece >= 4096 {
        let end = file.metadata().unwrap().len();
        if fallocate(&file, FallocateFlags::empty(), end, piece).is_err() {
            piece /= 2;
        }
    }
    while file.write(&[0; 4096]).is_ok_and(|count| count > 0) {}
    path
}

fn free_bytes(disk: &Path) -> u64 {
    let disk = statvfs(disk).unwrap();
    disk.f_bfree * disk.f_frsize
}

/// Runs writers while `fill` fills the disks of both hosts and `free_space` frees them again.
/// Asserts that writing resumes and that no acknowledged data is lost.
#[track_caller]
fn assert_writes_resume_after_enospc(
    (cluster, mount): &(Cluster, Mount),
    fill: impl Fn(&Host),
    free_space: impl Fn(&Host),
) {
    let hosts = ["gfs01", "gfs02"].map(|name| cluster.host(name));
    let writers = Writers::new(mount);
    fs::write(mount.join("to be removed"), [1; 4096]).unwrap();
    thread::scope(|scope| {
        for writer in 0..WRITERS {
            let writers = &writers;
            scope.spawn(move || writers.run(writer));
        }
        writers.wait_for_more(40);
        hosts.iter().for_each(|host| fill(host));
        let filled = Instant::now();
        wait_until(TIMEOUT, "a writer gets ENOSPC", || {
            writers.refused.load(Ordering::Relaxed) > 0
        });
        fs::remove_file(mount.join("to be removed")).unwrap();
        let read = fs::read(writers.path(0, 0)).unwrap();
        assert!(
            read == Writers::content(0, 0),
            "reads must keep working on full disks"
        );
        thread::sleep(MIN_FULL_TIME.saturating_sub(filled.elapsed()));
        hosts.iter().for_each(|host| free_space(host));
        writers.wait_for_more(40);
        writers.stop.store(true, Ordering::Relaxed);
    });
    cluster.wait_in_sync(VOLUME);
    writers.assert_intact();
}

fn fill_both_disks_externally(mkfs: &str) {
    let volume = volume_on_small_disks([mkfs; 2], [2 * DISK_MIB; 2]);
    let disk = |host: &Host| host.brick("disk");
    assert_writes_resume_after_enospc(
        &volume,
        |host| drop(fill_disk(&disk(host))),
        |host| {
            let free = free_bytes(&disk(host));
            assert!(
                free < 64 << 20,
                "{free} bytes are free: the disk was not filled"
            );
            fs::remove_file(disk(host).join("of-another-program")).unwrap();
        },
    );
    finish(volume);
}

#[test]
fn another_application_fills_the_ext4_disks_of_both_replicas() {
    fill_both_disks_externally("mkfs.ext4 -q -F -m 0");
}

#[test(requires("mkfs.xfs"))]
fn another_application_fills_the_xfs_disks_of_both_replicas() {
    fill_both_disks_externally("mkfs.xfs -q -f");
}

/// Creates a volume on btrfs disks with quotas enabled. btrfs applies quotas to root too, and
/// statfs does not show them.
fn volume_with_quotas() -> (Cluster, Mount) {
    let volume = volume_on_small_disks(["mkfs.btrfs -q -f"; 2], [2 * DISK_MIB; 2]);
    for name in ["gfs01", "gfs02"] {
        btrfs(volume.0.host(name), "quota enable");
    }
    volume
}

#[track_caller]
fn btrfs(host: &Host, words: &str) {
    let disk = host.brick("disk");
    let words = format!("btrfs {words} {}", disk.display());
    host.run(&words, TIMEOUT).ok();
}

/// Sets a quota slightly above the size of a new brick.
fn set_quota(host: &Host) {
    btrfs(host, "qgroup limit 64M 0/5");
}

fn lift_quota(host: &Host) {
    btrfs(host, "qgroup limit none 0/5");
}

#[track_caller]
fn finish((cluster, mount): (Cluster, Mount)) {
    assert_replicas_equal(&cluster);
    mount.unmount();
    cluster.assert_logs_clean(&EVICTION_LOGS);
}

#[test(requires("btrfs"))]
fn writes_resume_after_a_quota_is_exceeded_on_both_replicas() {
    let volume = volume_with_quotas();
    assert_writes_resume_after_enospc(&volume, set_quota, lift_quota);
    finish(volume);
}

/// A reservation finds a quota, although statfs does not show it.
#[test(requires("btrfs"))]
fn fallocate_beyond_the_quota_of_either_replica_fails() {
    let (cluster, mount) = volume_with_quotas();
    let file = File::create(mount.join("much")).unwrap();
    let allocate = || fallocate(&file, FallocateFlags::empty(), 0, LARGE_ALLOCATION_BYTES);
    for full in [cluster.primary(VOLUME), cluster.backup(VOLUME)] {
        set_quota(full);
        assert_eq!(allocate(), Err(rustix::io::Errno::NOSPC));
        assert_eq!(file.metadata().unwrap().len(), 0);
        lift_quota(full);
    }
    assert_eq!(allocate(), Ok(()));
    drop(file);
    assert_replicas_equal(&cluster);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// Creates a file with a hole at its start, which the primary takes for a file without holes because
/// it has as many blocks past its end. So writes to the hole are admitted even on a full disk, like
/// overwrites of blocks that a copy shares.
fn file_with_unnoticed_hole(mount: &Mount) -> File {
    let file = File::create_new(mount.join("much")).unwrap();
    file.set_len(HOLE_BYTES).unwrap();
    fallocate(&file, FallocateFlags::KEEP_SIZE, HOLE_BYTES, HOLE_BYTES).unwrap();
    file
}

fn fill_hole(file: &File) -> std::io::Result<()> {
    let mut offsets = (0..HOLE_BYTES).step_by(BLOCK.len());
    offsets.try_for_each(|at| file.write_all_at(&BLOCK, at))
}

#[test]
fn replica_evicted_for_enospc_rejoins_automatically() {
    let volume = volume_on_small_disks(["mkfs.ext4 -q -F -m 0"; 2], [DISK_MIB; 2]);
    let (cluster, mount) = &volume;
    let full = cluster.primary(VOLUME);
    let file = file_with_unnoticed_hole(mount);
    let filler = fill_disk(&full.brick("disk"));
    fill_hole(&file).unwrap();
    drop(file);
    let now = &cluster.primary(VOLUME).name;
    assert_ne!(
        now, &full.name,
        "the replica with the full disk is still primary"
    );
    fs::write(mount.join("missed"), "by the full copy").unwrap();
    fs::remove_file(filler).unwrap();
    finish(volume);
}

/// The backup is evicted, and the primary has nobody to hand over to.
#[test(also(WriteBehind))]
fn admitted_write_that_fits_on_no_disk_fails_and_releases_its_file() {
    let volume = volume_on_small_disks(["mkfs.ext4 -q -F -m 0"; 2], [2 * DISK_MIB; 2]);
    let (cluster, mount) = &volume;
    let file = file_with_unnoticed_hole(mount);
    let fillers = ["gfs01", "gfs02"].map(|name| fill_disk(&cluster.host(name).brick("disk")));
    let writer = thread::spawn(move || fill_hole(&file).and_then(|()| file.sync_all()));
    wait_until(TIMEOUT / 2, "the write returns", || writer.is_finished());
    let error = writer.join().unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
    fs::rename(mount.join("much"), mount.join("partial")).unwrap();
    fillers.iter().for_each(|it| fs::remove_file(it).unwrap());
    assert_replicas_equal(cluster);
    fs::remove_file(mount.join("partial")).unwrap();
    finish(volume);
}
