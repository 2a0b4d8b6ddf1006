//! Files migrate to a new replica set while applications read and write them.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{XattrFlags, setxattr};
use tests::cluster::{Cluster, VOLUME, links_in, wait_until};
use tests::outage::StopWhenDropped;
use tests::pattern;

use super::writer::{TIMEOUT, Writer, brick_dir, create_dir_per_set};

/// Size of each brick's disk.
const DISK_MIB: u32 = 600;
const FILES: usize = 60;
const FILE_BYTES: usize = 2 << 20;
/// Number of files that are modified continuously.
const MODIFIED_FILES: usize = 10;

fn content(number: usize) -> Vec<u8> {
    pattern::blocks(number, FILE_BYTES)
}

fn path_of(root: &Path, number: usize) -> std::path::PathBuf {
    root.join(format!("tree/{}/f{number}", number % 5))
}

/// Rewrites the last 8 bytes of each modified file in turn until `stop` is set, checking the
/// previous value first. Returns the last value written to each file.
fn change_files(root: &Path, stop: &AtomicBool) -> Vec<u64> {
    let mut written = vec![0; MODIFIED_FILES];
    for round in 1.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        for (number, last) in written.iter_mut().enumerate() {
            let file = File::options()
                .read(true)
                .write(true)
                .open(path_of(root, number))
                .unwrap();
            let mut actual = [0; 8];
            file.read_exact_at(&mut actual, FILE_BYTES as u64 - 8)
                .unwrap();
            if *last != 0 {
                assert_eq!(u64::from_le_bytes(actual), *last, "file {number}");
            }
            file.write_all_at(&u64::to_le_bytes(round), FILE_BYTES as u64 - 8)
                .unwrap();
            *last = round;
            tests::scale::pace();
        }
    }
    written
}

/// Counts the files that have fully migrated to `brick`, a brick of the new set.
fn count_migrated(brick: &str) -> usize {
    let files = links_in(brick_dir(brick).join(".mortar-set-1"));
    let whole = |it: &fs::DirEntry| it.metadata().is_ok_and(|it| it.len() >= FILE_BYTES as u64);
    files.filter(whole).count()
}

#[test(guarantee, busy, long)]
fn files_migrate_to_a_new_set_while_in_use() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "gfs04", "client", "other"]);
    let disk = |host: &str| cluster.host(host).small_disk(DISK_MIB, "noatime");
    let bricks = [disk("gfs01"), disk("gfs02")];
    cluster.bootstrap_with_bricks(&["gfs01", "gfs02", "gfs03", "gfs04"], &bricks, 2);
    let mounts = ["client", "other"].map(|host| cluster.mount(host, "gfs01,gfs02:/v01", ""));
    let [one, two] = [mounts[0].path(), mounts[1].path()];
    for number in 0..FILES {
        let path = path_of(one, number);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content(number)).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    }
    // Holes must survive the migration.
    let sparse = File::create(one.join("tree/sparse")).unwrap();
    sparse.write_all_at(&content(1), 64 << 20).unwrap();
    sparse.set_len(100 << 20).unwrap();
    drop(sparse);
    let mut held = File::options()
        .append(true)
        .open(path_of(one, FILES - 1))
        .unwrap();
    let writer = Writer::start(one);
    let before: Vec<fs::Metadata> = (0..FILES)
        .map(|number| fs::metadata(path_of(two, number)).unwrap())
        .collect();

    let mortar = |words: &str| cluster.mortar("gfs02", &format!("volume {words}"));
    let refused = mortar(&format!("rebalance {VOLUME} start")).refused();
    assert!(refused.contains("nothing to rebalance"), "{refused}");
    let new = [disk("gfs03"), disk("gfs04")];
    mortar(&format!("add-brick {VOLUME} {} force", new.join(" "))).ok();
    let stop = AtomicBool::new(false);
    let changed = std::thread::scope(|scope| {
        let _stop = StopWhenDropped(&stop);
        let changer = scope.spawn(|| change_files(two, &stop));
        mortar(&format!("set {VOLUME} cluster.rebal-throttle aggressive")).ok();
        mortar(&format!("rebalance {VOLUME} start")).ok();
        wait_until(TIMEOUT, "the rebalance completes", || {
            let status = mortar(&format!("rebalance {VOLUME} status")).ok();
            changer.is_finished() || !status.contains("in progress")
        });
        stop.store(true, Ordering::Relaxed);
        changer.join().unwrap()
    });
    let status = mortar(&format!("rebalance {VOLUME} status")).ok();
    assert!(status.contains("completed"), "{status}");
    held.write_all(b"more").unwrap();
    drop(held);
    for (number, before) in before.iter().enumerate() {
        let mut expected = content(number);
        if let Some(last) = changed.get(number) {
            expected[FILE_BYTES - 8..].copy_from_slice(&last.to_le_bytes());
        }
        if number == FILES - 1 {
            expected.extend(b"more");
        }
        for root in [one, two] {
            let path = path_of(root, number);
            assert!(fs::read(&path).unwrap() == expected, "{}", path.display());
            let now = fs::metadata(&path).unwrap();
            let attributes = |it: &fs::Metadata| (it.ino(), it.mode(), it.uid(), it.nlink());
            assert_eq!(attributes(&now), attributes(before));
            if (MODIFIED_FILES..FILES - 1).contains(&number) {
                let times = |it: &fs::Metadata| (it.mtime(), it.mtime_nsec(), it.ctime_nsec());
                assert_eq!(times(&now), times(before), "{}", path.display());
            }
        }
    }
    let sparse = fs::metadata(two.join("tree/sparse")).unwrap();
    assert_eq!(sparse.len(), 100 << 20);
    assert!(
        sparse.blocks() * 512 < 8 << 20,
        "{} blocks",
        sparse.blocks()
    );
    let moved = count_migrated(&new[0]);
    assert!(
        (FILES / 3..=FILES / 2 + 2).contains(&moved),
        "{moved} files migrated"
    );
    writer.finish();
    fs::remove_dir_all(one.join("tree")).unwrap();
    cluster.assert_volume_check_clean(VOLUME);
    mounts.into_iter().for_each(|mount| mount.unmount());
    cluster.assert_logs_clean(&[]);
}

/// No file can migrate during the grace period of a new primary. If files were skipped meanwhile,
/// smaller ones would migrate in their place.
#[test]
fn a_rebalance_skips_no_file_after_a_failover() {
    let hosts = ["gfs01", "gfs02"];
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    let bricks = hosts.map(|host| cluster.host(host).small_disk(DISK_MIB, "noatime"));
    cluster.bootstrap_with_bricks(&hosts, &bricks[..1], 1);
    let mount = cluster.mount("client", "gfs01:/v01", "");
    for number in 0..FILES / 3 {
        fs::write(mount.join(format!("f{number}")), content(number)).unwrap();
    }
    mount.unmount();
    let mortar = |words: &str| cluster.mortar("gfs02", &format!("volume {words}"));
    mortar(&format!("add-brick {VOLUME} {} force", bricks[1])).ok();
    mortar(&format!("set {VOLUME} cluster.rebal-throttle aggressive")).ok();
    cluster.host("gfs01").kill_brickd();
    cluster.host("gfs01").start_brickd();
    wait_until(TIMEOUT, "the rebalance starts", || {
        mortar(&format!("rebalance {VOLUME} start"))
            .status
            .success()
    });
    wait_until(TIMEOUT, "files migrate", || {
        let status = mortar(&format!("rebalance {VOLUME} status --json")).ok();
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        let sets = status["sets"].as_array().unwrap();
        assert!(sets.iter().all(|set| set["skipped"] == 0), "{status}");
        count_migrated(&bricks[1]) > 0
    });
    cluster.assert_logs_clean(&[]);
}

#[test]
fn a_second_rebalance_is_not_reported_as_completed_before_it_has_run() {
    let hosts = ["gfs01", "gfs02"];
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    let bricks = hosts.map(|host| cluster.host(host).small_disk(DISK_MIB, "noatime"));
    cluster.bootstrap_with_bricks(&hosts, &bricks, 1);
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let mortar = |words: &str| cluster.mortar("gfs02", &format!("volume {words}")).ok();
    mortar(&format!("set {VOLUME} cluster.rebal-throttle aggressive"));
    let rebalance = || {
        mortar(&format!("rebalance {VOLUME} start"));
        let mut status = String::new();
        wait_until(TIMEOUT, "the rebalance completes", || {
            status = mortar(&format!("rebalance {VOLUME} status"));
            !status.contains("in progress")
        });
        mortar(&format!("rebalance {VOLUME} stop"));
        status
    };
    let idle = rebalance();
    let [first, _] = create_dir_per_set(mount.path(), &brick_dir(&bricks[0]));
    for number in 0..FILES / 2 {
        fs::write(mount.join(format!("{first}/f{number}")), content(number)).unwrap();
    }
    let status = rebalance();
    assert!(count_migrated(&bricks[1]) >= FILES / 6, "{status}");
    assert!(idle.contains("not fuller than the others"), "{idle}");
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// The source set is also full, which is the usual reason for adding a set.
#[test]
fn files_also_migrate_from_a_full_set_without_the_root_directory() {
    let hosts = ["gfs01", "gfs02", "gfs03"];
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let bricks = hosts.map(|host| cluster.host(host).small_disk(DISK_MIB, "noatime"));
    cluster.bootstrap_with_bricks(&hosts, &bricks[..2], 1);
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let [_, full] = create_dir_per_set(mount.path(), &brick_dir(&bricks[0]));
    let full = mount.join(full);
    for number in 0..FILES {
        fs::write(full.join(format!("f{number}")), content(number)).unwrap();
    }
    let keep_files = format!("volume set {VOLUME} cluster.spill-files off");
    cluster.mortar("gfs01", &keep_files).ok();
    let mut ballast = File::create(full.join("ballast")).unwrap();
    let mut fill = || (0..).find_map(|_| ballast.write_all(&[7; 1 << 20]).err());
    assert_eq!(fill().unwrap().kind(), ErrorKind::StorageFull);
    drop(ballast);
    let mortar = |words: &str| cluster.mortar("gfs01", &format!("volume {words}"));
    mortar(&format!("add-brick {VOLUME} {} force", bricks[2])).ok();
    mortar(&format!("set {VOLUME} cluster.rebal-throttle aggressive")).ok();
    mortar(&format!("rebalance {VOLUME} start")).ok();
    let arrived = |set: usize| {
        let files = links_in(brick_dir(&bricks[set]).join(format!(".mortar-set-{set}")));
        let whole = |it: &fs::DirEntry| it.metadata().is_ok_and(|it| it.is_file() && it.len() > 0);
        files.filter(whole).count()
    };
    wait_until(TIMEOUT, "both other sets have received files", || {
        arrived(2) > FILES / 5 && arrived(0) > FILES / 5
    });
    wait_until(TIMEOUT, "the rebalance completes", || {
        let status = mortar(&format!("rebalance {VOLUME} status")).ok();
        !status.contains("in progress")
    });
    for number in 0..FILES {
        let actual = fs::read(full.join(format!("f{number}"))).unwrap();
        assert!(actual == content(number), "f{number}");
    }
    fs::create_dir(full.join("new")).unwrap();
    cluster.assert_volume_check_clean(VOLUME);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// With the `spread` policy, a directory's entries are in one set and its files in any set. Remote
/// files then migrate to a third set, and their pointers resolve to it, also on mounts that looked
/// them up earlier.
#[test]
fn remote_files_migrate_to_a_third_set() {
    let hosts = ["gfs01", "gfs02", "gfs03"];
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client", "other"]);
    // The third disk can hold most of the files, so both other sets migrate many, regardless of the
    // initial placement.
    let disks = [DISK_MIB, DISK_MIB, 4 * DISK_MIB];
    let bricks: [String; 3] =
        std::array::from_fn(|at| cluster.host(hosts[at]).small_disk(disks[at], "noatime"));
    cluster.bootstrap_with_bricks(&hosts, &bricks[..2], 1);
    let mounts = ["client", "other"].map(|host| cluster.mount(host, "gfs01,gfs02:/v01", ""));
    let [one, two] = [mounts[0].join("images"), mounts[1].join("images")];
    fs::create_dir(&one).unwrap();
    setxattr(
        &one,
        "user.mortar.placement",
        b"spread",
        XattrFlags::empty(),
    )
    .unwrap();
    for number in 0..FILES {
        fs::write(one.join(format!("f{number}")), content(number)).unwrap();
    }
    let name = |number: usize| format!("f{number}");
    let held: Vec<File> = (0..FILES)
        .map(|number| File::open(two.join(name(number))).unwrap())
        .collect();
    // Count the remote files in a set: those whose directory entry is in another set.
    let remote_files_in = |set: usize| {
        let files = links_in(brick_dir(&bricks[set]).join(format!(".mortar-set-{set}")));
        let is_whole = |it: &fs::DirEntry| it.metadata().is_ok_and(|it| it.is_file());
        files.filter(is_whole).count()
    };
    let before = [remote_files_in(0), remote_files_in(1)];
    let mortar = |words: &str| cluster.mortar("gfs01", &format!("volume {words}"));
    mortar(&format!("add-brick {VOLUME} {} force", bricks[2])).ok();
    mortar(&format!("set {VOLUME} cluster.rebal-throttle aggressive")).ok();
    mortar(&format!("rebalance {VOLUME} start")).ok();
    wait_until(TIMEOUT, "the rebalance completes", || {
        let status = mortar(&format!("rebalance {VOLUME} status")).ok();
        remote_files_in(2) > FILES / 5 && !status.contains("in progress")
    });
    let after = [remote_files_in(0), remote_files_in(1), remote_files_in(2)];
    println!("remote files per set: {before:?}, then {after:?}");
    assert!(after[0] + after[1] < before[0] + before[1], "{after:?}");
    for (number, held) in held.iter().enumerate() {
        for root in [&one, &two] {
            let actual = fs::read(root.join(name(number))).unwrap();
            assert!(actual == content(number), "{}", name(number));
        }
        let mut actual = vec![0; FILE_BYTES];
        held.read_exact_at(&mut actual, 0).unwrap();
        assert!(actual == content(number), "{}", name(number));
    }
    // Migrated files can be unlinked, renamed and linked like any others.
    for number in 0..FILES {
        let path = one.join(name(number));
        match number % 3 {
            0 => fs::remove_file(path).unwrap(),
            1 => fs::rename(path, mounts[0].join(name(number))).unwrap(),
            _ => fs::hard_link(path, one.join(format!("link{number}"))).unwrap(),
        }
    }
    drop(held);
    assert_eq!(fs::read_dir(&two).unwrap().count(), FILES * 2 / 3);
    for number in (1..FILES).step_by(3) {
        let actual = fs::read(mounts[1].join(name(number))).unwrap();
        assert!(actual == content(number), "{}", name(number));
    }
    cluster.assert_volume_check_clean(VOLUME);
    mounts.into_iter().for_each(|mount| mount.unmount());
    cluster.assert_logs_clean(&[]);
}
