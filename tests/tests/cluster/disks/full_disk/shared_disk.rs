//! Bricks of several brickd processes and volumes share one disk. A change that does not fit on it
//! fails with ENOSPC, and the replicas stay in sync.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::thread;

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;
use tests::cluster::{Cluster, Mount, VOLUME, assert_bricks_equal, wait_until};

use super::{DISK_MIB, HEAL_TIMEOUT, SPACE_FREED_TIMEOUT};

const MIB: u64 = 1 << 20;
const HOSTS: [&str; 2] = ["gfs01", "gfs02"];

/// Creates a volume whose two replicas are on one disk. Returns that disk's mount point too.
fn volume_on_one_disk() -> (Cluster, Mount, PathBuf) {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    cluster.host("gfs01").small_disk(2 * DISK_MIB, "rw");
    let disk = cluster.host("gfs01").brick("disk");
    let bricks = HOSTS.map(|host| format!("{host}:{}/{host}", disk.display()));
    cluster.bootstrap_single_set(&HOSTS, &bricks);
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    (cluster, mount, disk)
}

fn available(path: &Path) -> u64 {
    let disk = statvfs(path).unwrap();
    disk.f_bavail * disk.f_frsize
}

/// Runs fallocate(2) from offset 0, with a deadline.
#[track_caller]
fn allocate(file: &File, bytes: u64) -> Result<(), Errno> {
    let file = file.try_clone().unwrap();
    let call = thread::spawn(move || fallocate(file, FallocateFlags::empty(), 0, bytes));
    wait_until(3 * SPACE_FREED_TIMEOUT, "fallocate returns", || {
        call.is_finished()
    });
    call.join().unwrap()
}

#[track_caller]
fn assert_never_evicted(cluster: &Cluster, mount: Mount, disk: &Path) {
    assert_bricks_equal(&disk.join(HOSTS[0]), &disk.join(HOSTS[1]));
    cluster.assert_volume_check_clean(VOLUME);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

#[test]
fn a_fallocate_that_fits_only_one_replica_fails_and_changes_nothing() {
    let (cluster, mount, disk) = volume_on_one_disk();
    // The file has data, a hole, and preallocated space before and past its end.
    let file = File::create_new(mount.join("image")).unwrap();
    file.write_all_at(b"data", 100 * MIB).unwrap();
    file.set_len(200 * MIB).unwrap();
    for offset in [10 * MIB, 210 * MIB] {
        fallocate(&file, FallocateFlags::KEEP_SIZE, offset, 4 * MIB).unwrap();
    }
    let state = |path: &Path| {
        let it = fs::metadata(path.join("image")).unwrap();
        (it.len(), it.blocks() * 512 / MIB)
    };
    let mtime = file.metadata().unwrap().modified().unwrap();

    let free = available(mount.path());
    assert_eq!(allocate(&file, free / 100 * 95), Err(Errno::NOSPC));
    for host in HOSTS {
        assert_eq!(state(&disk.join(host)), (200 * MIB, 8), "{host}");
    }
    assert_eq!(file.metadata().unwrap().modified().unwrap(), mtime);
    let mut data = [0; 4];
    file.read_exact_at(&mut data, 100 * MIB).unwrap();
    assert_eq!(&data, b"data");

    let fits = free / 100 * 45 / MIB;
    assert_eq!(allocate(&file, fits * MIB), Ok(()));
    for host in HOSTS {
        assert_eq!(state(&disk.join(host)), (fits * MIB, fits), "{host}");
    }
    assert_eq!(
        allocate(&file, fits * MIB),
        Ok(()),
        "it needs no more space"
    );
    drop(file);
    fs::remove_file(mount.join("image")).unwrap();
    assert_never_evicted(&cluster, mount, &disk);
}

#[test]
fn concurrent_fallocates_of_two_volumes_do_not_overfill_their_disk() {
    let (cluster, mount, disk) = volume_on_one_disk();
    let bricks = HOSTS.map(|host| format!("{host}:{}/other-{host}", disk.display()));
    let create = format!("volume create v02 replica 2 {} force", bricks.join(" "));
    cluster.mortar("gfs01", &create).ok();
    cluster.mortar("gfs01", "volume start v02").ok();
    cluster.wait_in_sync("v02");
    let other = cluster.mount("client", "gfs01,gfs02:/v02", "");
    let paths = [&mount, &other]
        .map(|it| ["a", "b"].map(|name| it.join(name)))
        .concat();
    let files = Vec::from_iter(paths.iter().map(|it| File::create(it).unwrap()));
    // Any one of them fits twice, but no two do.
    let bytes = available(other.path()) / 100 * 40;
    let results: Vec<_> = thread::scope(|scope| {
        let calls = Vec::from_iter(files.iter().map(|it| scope.spawn(|| allocate(it, bytes))));
        calls.into_iter().map(|it| it.join().unwrap()).collect()
    });
    let refused = results.iter().filter(|it| **it == Err(Errno::NOSPC));
    assert!(refused.count() >= 3, "{results:?}");
    drop(files);
    paths.iter().for_each(|it| fs::remove_file(it).unwrap());
    let file = File::create(other.join("again")).unwrap();
    wait_until(SPACE_FREED_TIMEOUT, "the space is free again", || {
        allocate(&file, bytes).is_ok()
    });
    drop(file);
    other.unmount();
    assert_never_evicted(&cluster, mount, &disk);
}

/// Each primary sees enough free space on the disk for its own heal.
#[test]
fn heals_of_two_volumes_leave_the_reserve_of_their_disk() {
    const VOLUMES: [&str; 2] = [VOLUME, "v02"];
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    let [large, small] = HOSTS.map(|name| cluster.host(name));
    large.small_disk(4 * DISK_MIB, "rw");
    small.small_disk(2 * DISK_MIB, "rw");
    let bricks = |volume| [large, small].map(|it| it.brick_spec(&format!("disk/{volume}")));
    cluster.bootstrap_single_set(&HOSTS, &bricks(VOLUME));
    let create = format!(
        "volume create v02 replica 2 {} force",
        bricks("v02").join(" ")
    );
    large.mortar(&create).ok();
    large.mortar("volume start v02").ok();
    cluster.wait_in_sync("v02");
    let mounts = VOLUMES.map(|it| cluster.mount("client", &format!("gfs01,gfs02:/{it}"), ""));
    let bytes = available(mounts[0].path()) / 100 * 95;
    small.stop_brickd();
    for mount in &mounts {
        assert_eq!(
            allocate(&File::create(mount.join("image")).unwrap(), bytes),
            Ok(())
        );
    }
    small.start_brickd();
    let disk = small.brick("disk");
    wait_until(HEAL_TIMEOUT, "one of the heals ends", || {
        assert!(
            available(&disk) > 64 * MIB,
            "the heals have filled the disk"
        );
        let log = fs::read_to_string(large.log()).unwrap();
        log.contains("heal ended")
    });
    assert!(
        available(&disk) > 64 * MIB,
        "the heals have filled the disk"
    );
    // The other heal must resume when the first has given up its space.
    let allocated =
        |volume| fs::metadata(disk.join(volume).join("image")).map_or(0, |it| it.blocks());
    let healed = usize::from(allocated(VOLUMES[1]) > allocated(VOLUMES[0]));
    fs::remove_file(mounts[healed].join("image")).unwrap();
    for volume in VOLUMES {
        cluster.wait_healed(volume);
        let [one, other] = [large, small].map(|it| it.brick(&format!("disk/{volume}")));
        assert_bricks_equal(&one, &other);
    }
}
