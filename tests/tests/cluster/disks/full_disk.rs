//! A full disk causes ENOSPC, not a brick failure: acknowledged files stay intact, both replicas
//! stay in sync, and deleting files soon frees space. The same holds for a replica that is being
//! healed.

mod external_causes;
mod merge;
mod shared_disk;

use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use rustix::fs::statvfs;
use tests::cluster::{Cluster, Host, Mount, VOLUME, assert_bricks_equal, wait_until};

const DISK_MIB: u32 = 512;
const SPACE_FREED_TIMEOUT: Duration = Duration::from_secs(10);
static BLOCK: [u8; 1 << 20] = [b'x'; 1 << 20];

/// Writes 1 MiB files until a write fails with ENOSPC. Returns the number of files written.
#[track_caller]
fn fill(mount: &Mount) -> usize {
    let refused = (0..2 * DISK_MIB as usize).find_map(|number| {
        let done = fs::write(mount.join(format!("f{number}")), BLOCK);
        done.err().map(|error| (number, error))
    });
    let (written, error) = refused.expect("the disk fills up before twice its size is written");
    assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
    assert!(written > 0, "the first write already failed with ENOSPC");
    written
}

#[track_caller]
fn assert_intact_then_delete_and_write_again(mount: &Mount, written: usize) {
    for number in 0..written {
        let path = mount.join(format!("f{number}"));
        assert!(
            fs::read(&path).unwrap() == BLOCK,
            "{} was acknowledged but is not intact",
            path.display()
        );
    }
    // The file whose write failed may exist, empty.
    (0..=written).for_each(|number| drop(fs::remove_file(mount.join(format!("f{number}")))));
    // In about one run in thirty the space is freed with a short delay (docs/reference/limits.md).
    wait_until(SPACE_FREED_TIMEOUT, "space is available again", || {
        fs::write(mount.join("again"), "there is room again").is_ok()
    });
}

#[test(guarantee)]
fn full_volume_returns_enospc_and_stays_intact() {
    let cluster = Cluster::new(&["gfs01", "client"]);
    let host = cluster.host("gfs01");
    host.start_brickd();
    let brick = host.small_disk(DISK_MIB, "rw");
    host.mortar(&format!("volume create v02 {brick} force"))
        .ok();
    host.mortar("volume start v02").ok();
    let mount = cluster.mount("client", "gfs01:/v02", "");
    let written = fill(&mount);
    assert_intact_then_delete_and_write_again(&mount, written);
    cluster.assert_volume_check_clean("v02");
    cluster.assert_logs_clean(&[]);
}

/// The fuller disk sets the limit, whether it is the primary's or the backup's, so a user cannot
/// get a replica evicted by writing.
#[test(busy)]
fn replica_with_a_full_disk_stays_in_sync() {
    for small in ["gfs01", "gfs02"] {
        let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
        let bricks = ["gfs01", "gfs02"].map(|name| {
            let host = cluster.host(name);
            host.start_brickd();
            match name == small {
                true => host.small_disk(DISK_MIB, "rw"),
                false => host.brick_spec("disk/brick"),
            }
        });
        let first = cluster.host("gfs01");
        first.mortar("peer probe gfs02").ok();
        first
            .mortar(&format!(
                "volume create v02 replica 2 {} force",
                bricks.join(" ")
            ))
            .ok();
        first.mortar("volume start v02").ok();
        cluster.wait_in_sync("v02");
        let mount = cluster.mount("client", "gfs01:/v02", "");
        let epoch = cluster.volume("v02").sets[0].epoch.clone();
        let written = fill(&mount);
        assert_intact_then_delete_and_write_again(&mount, written);
        assert_eq!(
            cluster.volume("v02").sets[0].epoch,
            epoch,
            "a full disk changed the epoch"
        );
        let [one, other] = ["gfs01", "gfs02"].map(|name| cluster.host(name).brick("disk/brick"));
        assert_bricks_equal(&one, &other);
        cluster.assert_volume_check_clean("v02");
        mount.unmount();
        cluster.assert_logs_clean(&[]);
    }
}

const MKFS_FEW_INODES: &str = "mkfs.ext4 -q -F -N 2048";
/// Number of inodes that are freed again for files with content.
const FREED_INODES: usize = 600;
const HEAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Creates and mounts a volume with replicas on gfs01 and gfs02. `mkfs` holds each disk's mkfs
/// command and `mib` its size.
fn volume_on_small_disks(mkfs: [&str; 2], mib: [u32; 2]) -> (Cluster, Mount) {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    let names = ["gfs01", "gfs02"];
    let bricks = [0, 1].map(|at| {
        let host = cluster.host(names[at]);
        host.small_disk_with_mkfs(mkfs[at], mib[at], "rw")
    });
    cluster.bootstrap_single_set(&names, &bricks);
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    (cluster, mount)
}

#[track_caller]
fn assert_replicas_equal(cluster: &Cluster) {
    cluster.wait_healed(VOLUME);
    let [one, other] = ["gfs01", "gfs02"].map(|name| cluster.host(name).brick("disk/brick"));
    assert_bricks_equal(&one, &other);
    cluster.assert_volume_check_clean(VOLUME);
}

/// Writes `count` files of 1 MiB.
#[track_caller]
fn write_files(mount: &Mount, count: usize) {
    for number in 0..count {
        fs::write(mount.join(format!("f{number}")), BLOCK).unwrap();
    }
}

/// Creates empty files until the inodes are exhausted. Returns the number of files created.
#[track_caller]
fn exhaust_inodes(mount: &Mount) -> usize {
    fs::create_dir(mount.join("many")).unwrap();
    let refused = (0..10_000).find_map(|number| {
        let created = File::create(mount.join(format!("many/{number}")));
        created.err().map(|error| (number, error))
    });
    let (created, error) = refused.expect("the disk runs out of inodes");
    assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
    assert!(created > 1_000, "only {created} files were created");
    created
}

/// With no inodes left for users, creates fail while all other operations keep working on both
/// replicas.
#[test]
fn inode_exhaustion_on_one_disk_fails_only_creates() {
    let (cluster, mount) =
        volume_on_small_disks(["mkfs.ext4 -q -F", MKFS_FEW_INODES], [DISK_MIB; 2]);
    let epoch = cluster.volume(VOLUME).sets[0].epoch.clone();
    let created = exhaust_inodes(&mount);
    let sizes = statvfs(mount.path()).unwrap();
    assert_eq!(sizes.f_files, 2048, "df -i shows the smaller disk");
    assert!(sizes.f_ffree < 2, "{} inodes are free", sizes.f_ffree);
    let refused = fs::create_dir(mount.join("directory")).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::StorageFull, "{refused}");

    fs::write(mount.join("many/0"), "an existing file is written").unwrap();
    fs::rename(mount.join("many/1"), mount.join("many/renamed")).unwrap();
    // Unlink more open files than there are free inodes.
    let held: Vec<File> = (2..600)
        .map(|number| {
            let path = mount.join(format!("many/{number}"));
            let file = File::open(&path).unwrap();
            fs::remove_file(path).unwrap();
            file
        })
        .collect();
    drop(held);
    for number in 600..created {
        fs::remove_file(mount.join(format!("many/{number}"))).unwrap();
    }
    wait_until(SPACE_FREED_TIMEOUT, "inodes are available again", || {
        fs::write(mount.join("again"), "there is an inode again").is_ok()
    });
    assert_eq!(
        cluster.volume(VOLUME).sets[0].epoch,
        epoch,
        "a full disk changed the epoch"
    );
    assert_replicas_equal(&cluster);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// All files of a full volume are replaced while a replica is offline, so the heal must delete the
/// old files before it copies the new ones.
#[test(busy, long)]
fn full_replica_is_healed_without_extra_space() {
    let (cluster, mount) = volume_on_small_disks([MKFS_FEW_INODES; 2], [DISK_MIB; 2]);
    let created = exhaust_inodes(&mount);
    for number in 0..FREED_INODES {
        fs::remove_file(mount.join(format!("many/{number}"))).unwrap();
    }
    let written = fill(&mount);
    cluster.host("gfs02").kill_brickd();
    for number in 0..written {
        fs::remove_file(mount.join(format!("f{number}"))).unwrap();
        // Leave some free space for the small files.
        if number % 10 > 0 {
            wait_until(
                SPACE_FREED_TIMEOUT,
                "the deleted file's space is freed",
                || fs::write(mount.join(format!("new-{number}")), BLOCK).is_ok(),
            );
        }
    }
    for number in FREED_INODES..created {
        let (old, new) = (format!("many/{number}"), format!("many/new-{number}"));
        fs::remove_file(mount.join(old)).unwrap();
        fs::write(mount.join(new), number.to_string()).unwrap();
    }
    cluster.host("gfs02").start_brickd();
    assert_replicas_equal(&cluster);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// Another application uses all but one inode on an offline replica's disk. The heal pauses, and
/// resumes when files are deleted from the volume.
#[test]
fn heal_waits_for_inodes_and_resumes_automatically() {
    let (cluster, mount) =
        volume_on_small_disks(["mkfs.ext4 -q -F", MKFS_FEW_INODES], [DISK_MIB; 2]);
    let old = |number: usize| mount.join(format!("old-{number}"));
    for number in 0..=FREED_INODES {
        fs::write(old(number), "old").unwrap();
    }
    let (online, offline) = (cluster.host("gfs01"), cluster.host("gfs02"));
    offline.kill_brickd();
    fs::write(mount.join("new"), "new").unwrap();
    fs::set_permissions(old(FREED_INODES), Permissions::from_mode(0o600)).unwrap();
    let others = offline.brick("disk").join("of-another-program");
    fs::create_dir(&others).unwrap();
    let other = |number: usize| others.join(number.to_string());
    let created = (0..10_000).take_while(|number| File::create(other(*number)).is_ok());
    fs::remove_file(other(created.count() - 1)).unwrap();
    offline.start_brickd();
    wait_until(HEAL_TIMEOUT, "the heal pauses for lack of inodes", || {
        gfs02_status_note(&cluster, online).contains("heal is waiting for inodes")
    });
    for number in 0..FREED_INODES {
        fs::remove_file(old(number)).unwrap();
    }
    assert_replicas_equal(&cluster);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

fn gfs02_status_note(cluster: &Cluster, host: &Host) -> String {
    let output = host.mortar(&format!("volume status {VOLUME}")).ok();
    let of_gfs02 = |line: &&str| line.starts_with("Note: gfs02:");
    let note = output.lines().find(of_gfs02).unwrap_or_default();
    assert!(cluster.volume(VOLUME).bricks.len() == 2, "{output}");
    note.to_owned()
}

/// More data is written than fits on the offline replica's disk.
#[test]
fn heal_reports_lack_of_space_and_resumes_automatically() {
    let (cluster, mount) =
        volume_on_small_disks(["mkfs.ext4 -q -F -m 0"; 2], [2 * DISK_MIB, DISK_MIB]);
    let (online, offline) = (cluster.host("gfs01"), cluster.host("gfs02"));
    offline.kill_brickd();
    write_files(&mount, 400);
    offline.start_brickd();
    wait_until(HEAL_TIMEOUT, "the heal pauses for lack of space", || {
        gfs02_status_note(&cluster, online).contains("heal is waiting for free space")
    });
    let free = || {
        let disk = statvfs(offline.brick("disk")).unwrap();
        (disk.f_bavail * disk.f_frsize) >> 20
    };
    assert!(
        free() > 150,
        "only {} MiB are free: the heal used the reserved space",
        free()
    );
    fs::write(mount.join("meanwhile"), "work goes on").unwrap();

    for number in 0..250 {
        fs::remove_file(mount.join(format!("f{number}"))).unwrap();
    }
    assert_replicas_equal(&cluster);
    assert_eq!(gfs02_status_note(&cluster, online), "");
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// `replace-brick` keeps the old replica if the new disk cannot hold the volume.
#[test]
fn replace_brick_rejects_a_disk_that_is_too_small() {
    let (cluster, mount) = volume_on_small_disks(["mkfs.ext4 -q -F"; 2], [2 * DISK_MIB; 2]);
    write_files(&mount, 250);
    let third = cluster.host("client");
    let old = format!(
        "gfs02:{}",
        cluster.host("gfs02").brick("disk/brick").display()
    );
    let small = third.small_disk(DISK_MIB, "rw");
    third.start_brickd();
    let first = cluster.host("gfs01");
    first.mortar("peer probe client").ok();
    let before = cluster.volume(VOLUME);
    let replace = format!("volume replace-brick {VOLUME} {old} {small} commit force");
    let output = first.mortar(&replace).refused();
    assert!(
        output.contains("volume v01 holds ") && output.contains("MiB, but only "),
        "{output}"
    );
    assert!(
        !third.brick("disk/brick").exists(),
        "a rejected command must not leave a brick directory"
    );
    let now = cluster.volume(VOLUME);
    assert_eq!((now.bricks, now.sets), (before.bricks, before.sets));
    fs::remove_file(mount.join("f0")).unwrap();
    assert_replicas_equal(&cluster);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

#[test]
fn quota_scan_waits_for_space() {
    let (cluster, mount) = volume_on_small_disks(["mkfs.ext4 -q -F"; 2], [DISK_MIB; 2]);
    fs::create_dir(mount.join("tenant")).unwrap();
    let fillers = ["gfs01", "gfs02"].map(|it| cluster.host(it).brick("disk/filler"));
    for filler in &fillers {
        std::io::copy(
            &mut std::io::repeat(1),
            &mut fs::File::create(filler).unwrap(),
        )
        .unwrap_err();
    }
    let probe = mount.join("probe");
    tests::cluster::wait_until(
        std::time::Duration::from_secs(60),
        "the volume is full",
        || {
            fs::create_dir(&probe)
                .and_then(|()| fs::remove_dir(&probe))
                .is_err()
        },
    );
    for words in ["enable", "limit-usage /tenant 1GB"] {
        crate::quota::quota(&cluster, words).ok();
    }
    assert!(
        crate::quota::quota(&cluster, "list")
            .ok()
            .contains("scanning")
    );
    fillers.iter().for_each(|it| fs::remove_file(it).unwrap());
    crate::quota::wait_for_usage(&cluster, "/tenant", [0, 0, 1]);
}
