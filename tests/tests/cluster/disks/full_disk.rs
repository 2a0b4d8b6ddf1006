//! A full disk causes ENOSPC, not a brick failure: acknowledged files stay intact, both replicas
//! stay in sync, and deleting files soon frees space. The same holds for a replica that is being
//! healed.

mod merge;
mod others;

use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use rustix::fs::statvfs;
use tests::cluster::{Cluster, Host, Mount, VOLUME, assert_bricks_equal, wait_until};

const DISK_MIB: u32 = 512;
const ROOM_WITHIN: Duration = Duration::from_secs(10);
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
fn assert_whole_then_remove_and_write_again(mount: &Mount, written: usize) {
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
    // In about one run in thirty the space is freed with a short delay (docs/limits.md).
    wait_until(ROOM_WITHIN, "space is available again", || {
        fs::write(mount.join("again"), "there is room again").is_ok()
    });
}

#[test]
fn a_volume_that_fills_its_disk_says_enospc_and_stays_whole() {
    let cluster = Cluster::new(&["gfs01", "client"]);
    let host = cluster.host("gfs01");
    host.start_brickd();
    let brick = host.small_disk(DISK_MIB, "rw");
    host.mortar(&format!("volume create v02 {brick} force"))
        .ok();
    host.mortar("volume start v02").ok();
    let mount = cluster.mount("client", "gfs01:/v02", "");
    let written = fill(&mount);
    assert_whole_then_remove_and_write_again(&mount, written);
    cluster.assert_check_finds_nothing("v02");
    cluster.assert_logs_clean(&[]);
}

/// The fuller disk sets the limit, whether it is the primary's or the backup's, so a user cannot
/// get a replica evicted by writing.
#[test(busy)]
fn a_copy_whose_disk_is_full_stays_in_sync() {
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
        assert_whole_then_remove_and_write_again(&mount, written);
        assert_eq!(
            cluster.volume("v02").sets[0].epoch,
            epoch,
            "a full disk changed the epoch"
        );
        let [one, other] = ["gfs01", "gfs02"].map(|name| cluster.host(name).brick("disk/brick"));
        assert_bricks_equal(&one, &other);
        cluster.assert_check_finds_nothing("v02");
        mount.unmount();
        cluster.assert_logs_clean(&[]);
    }
}

const FEW_INODES: &str = "mkfs.ext4 -q -F -N 2048";
/// Number of inodes that are freed again for files with content.
const FREED: usize = 300;
const HEALED_WITHIN: Duration = Duration::from_secs(60);

/// Creates and mounts a volume with replicas on gfs01 and gfs02. `make` holds each disk's mkfs
/// command and `mib` its size.
fn volume_on(make: [&str; 2], mib: [u32; 2]) -> (Cluster, Mount) {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    let names = ["gfs01", "gfs02"];
    let bricks = [0, 1].map(|at| {
        let host = cluster.host(names[at]);
        host.small_disk_made_by(make[at], mib[at], "rw")
    });
    cluster.found_on(&names, &bricks);
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    (cluster, mount)
}

#[track_caller]
fn assert_equal(cluster: &Cluster) {
    cluster.wait_healed(VOLUME);
    let [one, other] = ["gfs01", "gfs02"].map(|name| cluster.host(name).brick("disk/brick"));
    assert_bricks_equal(&one, &other);
    cluster.assert_check_finds_nothing(VOLUME);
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
fn use_up_inodes(mount: &Mount) -> usize {
    fs::create_dir(mount.join("many")).unwrap();
    let refused = (0..10_000).find_map(|number| {
        let made = File::create(mount.join(format!("many/{number}")));
        made.err().map(|error| (number, error))
    });
    let (made, error) = refused.expect("the disk runs out of inodes");
    assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
    assert!(made > 1_000, "only {made} files were created");
    made
}

/// With no inodes left for users, creates fail while all other operations keep working on both
/// replicas.
#[test]
fn a_volume_that_uses_up_the_inodes_of_one_disk_says_enospc_and_goes_on() {
    let (cluster, mount) = volume_on(["mkfs.ext4 -q -F", FEW_INODES], [DISK_MIB; 2]);
    let epoch = cluster.volume(VOLUME).sets[0].epoch.clone();
    let made = use_up_inodes(&mount);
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
    for number in 600..made {
        fs::remove_file(mount.join(format!("many/{number}"))).unwrap();
    }
    wait_until(ROOM_WITHIN, "inodes are available again", || {
        fs::write(mount.join("again"), "there is an inode again").is_ok()
    });
    assert_eq!(
        cluster.volume(VOLUME).sets[0].epoch,
        epoch,
        "a full disk changed the epoch"
    );
    assert_equal(&cluster);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// All files of a full volume are replaced while a replica is offline, so the heal must delete the
/// old files before it copies the new ones.
#[test(busy, long)]
fn a_full_copy_that_comes_back_is_healed_in_the_room_it_has() {
    let (cluster, mount) = volume_on([FEW_INODES; 2], [DISK_MIB; 2]);
    let made = use_up_inodes(&mount);
    for number in 0..FREED {
        fs::remove_file(mount.join(format!("many/{number}"))).unwrap();
    }
    let written = fill(&mount);
    cluster.host("gfs02").kill_brickd();
    for number in 0..written {
        fs::remove_file(mount.join(format!("f{number}"))).unwrap();
        // Leave some free space for the small files.
        if number % 10 > 0 {
            wait_until(ROOM_WITHIN, "the deleted file's space is freed", || {
                fs::write(mount.join(format!("new-{number}")), BLOCK).is_ok()
            });
        }
    }
    for number in FREED..made {
        let (old, new) = (format!("many/{number}"), format!("many/new-{number}"));
        fs::remove_file(mount.join(old)).unwrap();
        fs::write(mount.join(new), number.to_string()).unwrap();
    }
    cluster.host("gfs02").start_brickd();
    assert_equal(&cluster);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// Another application uses all but one inode on an offline replica's disk. The heal pauses, and
/// resumes when files are deleted from the volume.
#[test]
fn a_heal_waits_for_inodes_and_goes_on_by_itself() {
    let (cluster, mount) = volume_on(["mkfs.ext4 -q -F", FEW_INODES], [DISK_MIB; 2]);
    let old = |number: usize| mount.join(format!("old-{number}"));
    for number in 0..=FREED {
        fs::write(old(number), "old").unwrap();
    }
    let (here, there) = (cluster.host("gfs01"), cluster.host("gfs02"));
    there.kill_brickd();
    fs::write(mount.join("new"), "new").unwrap();
    fs::set_permissions(old(FREED), Permissions::from_mode(0o600)).unwrap();
    let others = there.brick("disk").join("of-another-program");
    fs::create_dir(&others).unwrap();
    let other = |number: usize| others.join(number.to_string());
    let made = (0..10_000).take_while(|number| File::create(other(*number)).is_ok());
    fs::remove_file(other(made.count() - 1)).unwrap();
    there.start_brickd();
    wait_until(HEALED_WITHIN, "the heal pauses for lack of inodes", || {
        note_of(&cluster, here).contains("heal is waiting for inodes")
    });
    for number in 0..FREED {
        fs::remove_file(old(number)).unwrap();
    }
    assert_equal(&cluster);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

fn note_of(cluster: &Cluster, host: &Host) -> String {
    let said = host.mortar(&format!("volume status {VOLUME}")).ok();
    let of_gfs02 = |line: &&str| line.starts_with("Note: gfs02:");
    let note = said.lines().find(of_gfs02).unwrap_or_default();
    assert!(cluster.volume(VOLUME).bricks.len() == 2, "{said}");
    note.to_owned()
}

/// More data is written than fits on the offline replica's disk.
#[test]
fn a_heal_waits_for_room_says_so_and_goes_on_by_itself() {
    let (cluster, mount) = volume_on(["mkfs.ext4 -q -F -m 0"; 2], [2 * DISK_MIB, DISK_MIB]);
    let (here, there) = (cluster.host("gfs01"), cluster.host("gfs02"));
    there.kill_brickd();
    write_files(&mount, 400);
    there.start_brickd();
    wait_until(HEALED_WITHIN, "the heal pauses for lack of space", || {
        note_of(&cluster, here).contains("heal is waiting for free space")
    });
    let free = || {
        let disk = statvfs(there.brick("disk")).unwrap();
        (disk.f_bavail * disk.f_frsize) >> 20
    };
    assert!(free() > 150, "only {} MiB are free: the heal used the reserved space", free());
    fs::write(mount.join("meanwhile"), "work goes on").unwrap();

    for number in 0..250 {
        fs::remove_file(mount.join(format!("f{number}"))).unwrap();
    }
    assert_equal(&cluster);
    assert_eq!(note_of(&cluster, here), "");
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// `replace-brick` keeps the old replica if the new disk cannot hold the volume.
#[test]
fn a_disk_that_is_too_small_does_not_take_a_bricks_place() {
    let (cluster, mount) = volume_on(["mkfs.ext4 -q -F"; 2], [2 * DISK_MIB; 2]);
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
    let said = first.mortar(&replace).refused();
    assert!(
        said.contains("volume v01 holds ") && said.contains("MiB, but the new disk has only "),
        "{said}"
    );
    assert!(
        !third.brick("disk/brick").exists(),
        "a rejected command must not leave a brick directory"
    );
    let now = cluster.volume(VOLUME);
    assert_eq!((now.bricks, now.sets), (before.bricks, before.sets));
    fs::remove_file(mount.join("f0")).unwrap();
    assert_equal(&cluster);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}
