//! Both disks fill up under write load for reasons outside the volume: another application uses all
//! free space, or a quota that statfs does not show is exceeded. Applications see at most ENOSPC,
//! no replica returns wrong data, and I/O resumes automatically once space is available.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use tests::cluster::{Allowed, Cluster, Host, Mount, VOLUME, wait_until};

use super::{DISK_MIB, assert_equal, volume_on};

const WRITERS: usize = 4;
const FILE_BYTES: usize = 256 << 10;
const MUCH: u64 = 200 << 20;
/// Minimum time for which the writers keep running on full disks.
const FULL_FOR: Duration = Duration::from_secs(5);
const WITHIN: Duration = Duration::from_secs(60);

/// Log lines that are expected if one replica is evicted while the other keeps serving.
const WENT_OUT: [Allowed<'static>; 3] = [
    Allowed {
        text: "a replica failed to apply a change",
        why: "its disk was full",
    },
    Allowed {
        text: "brick failed",
        why: "its disk was full, and another replica had the change",
    },
    Allowed {
        text: "replica is fenced and does not serve clients",
        why: "its disk was full, and another replica had the change",
    },
];

/// Threads that continuously write small files to the volume.
struct Writers {
    folder: PathBuf,
    stops: AtomicBool,
    written: [AtomicUsize; WRITERS],
    refused: AtomicUsize,
}

impl Writers {
    fn new(mount: &Mount) -> Self {
        let folder = mount.join("written");
        fs::create_dir(&folder).unwrap();
        Writers {
            folder,
            stops: AtomicBool::new(false),
            written: Default::default(),
            refused: AtomicUsize::new(0),
        }
    }

    fn path(&self, writer: usize, number: usize) -> PathBuf {
        self.folder.join(format!("{writer}-{number}"))
    }

    fn content(writer: usize, number: usize) -> Vec<u8> {
        let text = format!("{writer}-{number}.");
        text.bytes().cycle().take(FILE_BYTES).collect()
    }

    /// Runs one writer until stopped, retrying writes that fail with ENOSPC.
    fn run(&self, writer: usize) {
        while !self.stops.load(Ordering::Relaxed) {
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
        wait_until(WITHIN, "the writers make progress", || self.count() >= enough);
    }

    /// Asserts that every acknowledged file is intact.
    #[track_caller]
    fn assert_whole(&self) {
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
fn take_all(disk: &Path) -> PathBuf {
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

/// Runs writers while `fill` fills the disks of both hosts and `make_room` frees them again.
/// Asserts that writing resumes and that no acknowledged data is lost.
#[track_caller]
fn go_on_when_there_is_room(
    (cluster, mount): &(Cluster, Mount),
    fill: impl Fn(&Host),
    make_room: impl Fn(&Host),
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
        wait_until(WITHIN, "a writer gets ENOSPC", || {
            writers.refused.load(Ordering::Relaxed) > 0
        });
        fs::remove_file(mount.join("to be removed")).unwrap();
        let read = fs::read(writers.path(0, 0)).unwrap();
        assert!(read == Writers::content(0, 0), "reads must keep working on full disks");
        thread::sleep(FULL_FOR.saturating_sub(filled.elapsed()));
        hosts.iter().for_each(|host| make_room(host));
        writers.wait_for_more(40);
        writers.stops.store(true, Ordering::Relaxed);
    });
    cluster.wait_in_sync(VOLUME);
    writers.assert_whole();
}

fn another_program_fills_both(make: &str) {
    let volume = volume_on([make; 2], [2 * DISK_MIB; 2]);
    let disk = |host: &Host| host.brick("disk");
    go_on_when_there_is_room(
        &volume,
        |host| drop(take_all(&disk(host))),
        |host| {
            let free = free_bytes(&disk(host));
            assert!(free < 64 << 20, "{free} bytes are free: the disk was not filled");
            fs::remove_file(disk(host).join("of-another-program")).unwrap();
        },
    );
    end(volume);
}

#[test]
fn another_program_fills_the_ext4_of_both_copies() {
    another_program_fills_both("mkfs.ext4 -q -F -m 0");
}

#[test(requires("mkfs.xfs"))]
fn another_program_fills_the_xfs_of_both_copies() {
    another_program_fills_both("mkfs.xfs -q -f");
}

/// Creates a volume on btrfs disks with quotas enabled. btrfs applies quotas to root too, and
/// statfs does not show them.
fn volume_with_quotas() -> (Cluster, Mount) {
    let volume = volume_on(["mkfs.btrfs -q -f"; 2], [2 * DISK_MIB; 2]);
    for name in ["gfs01", "gfs02"] {
        btrfs(volume.0.host(name), "quota enable");
    }
    volume
}

#[track_caller]
fn btrfs(host: &Host, words: &str) {
    let disk = host.brick("disk");
    let words = format!("btrfs {words} {}", disk.display());
    host.run(&words, WITHIN).ok();
}

/// Sets a quota slightly above the size of a new brick.
fn set_quota(host: &Host) {
    btrfs(host, "qgroup limit 64M 0/5");
}

fn lift_quota(host: &Host) {
    btrfs(host, "qgroup limit none 0/5");
}

#[track_caller]
fn wait_for_note(cluster: &Cluster, host: &Host, words: &str) {
    wait_until(WITHIN, words, || {
        let said = cluster.any_peer().mortar("volume status v01").ok();
        let of_host = format!("Note: {}:", host.name);
        said.lines()
            .any(|line| line.starts_with(&of_host) && line.contains(words))
    });
}

#[track_caller]
fn end((cluster, mount): (Cluster, Mount)) {
    assert_equal(&cluster);
    mount.unmount();
    cluster.assert_logs_clean(&WENT_OUT);
}

#[test(requires("btrfs"))]
fn a_quota_is_used_up_on_the_disks_of_both_copies() {
    let volume = volume_with_quotas();
    go_on_when_there_is_room(&volume, set_quota, lift_quota);
    end(volume);
}

/// Issues one fallocate that is larger than a brick's emergency reserve.
fn take_much(mount: &Mount) {
    let file = File::create(mount.join("much")).unwrap();
    fallocate(&file, FallocateFlags::empty(), 0, MUCH).unwrap();
}

#[test(requires("btrfs"))]
fn a_change_that_no_disk_has_room_for_waits_with_the_last_copy() {
    let volume = volume_with_quotas();
    let (cluster, mount) = &volume;
    let hosts = ["gfs01", "gfs02"].map(|name| cluster.host(name));
    let primary = cluster.primary(VOLUME);
    fs::write(mount.join("small"), "it is read meanwhile").unwrap();
    hosts.iter().for_each(|host| set_quota(host));
    thread::scope(|scope| {
        let taken = scope.spawn(|| take_much(mount));
        wait_for_note(cluster, primary, "changes are blocked until the disk has free space");
        let other = cluster.mount("client", "gfs01,gfs02:/v01", "");
        let read = fs::read_to_string(other.join("small")).unwrap();
        assert_eq!(read, "it is read meanwhile");
        fs::remove_file(other.join("small")).unwrap();
        other.unmount();
        assert!(!taken.is_finished(), "the fallocate must block while the quota is exceeded");
        hosts.iter().for_each(|host| lift_quota(host));
    });
    assert_eq!(fs::metadata(mount.join("much")).unwrap().len(), MUCH);
    end(volume);
}

#[test(requires("btrfs"))]
fn a_copy_that_had_no_room_comes_back_by_itself() {
    let volume = volume_with_quotas();
    let (cluster, mount) = &volume;
    let full = cluster.primary(VOLUME);
    set_quota(full);
    take_much(mount);
    let now = &cluster.primary(VOLUME).name;
    assert_ne!(now, &full.name, "the replica with the exceeded quota is still primary");
    fs::write(mount.join("missed"), "by the full copy").unwrap();
    lift_quota(full);
    end(volume);
}
