//! A heal or a migration must not overwrite an intact replica with data from a corrupt primary, even in
//! files without block checksums.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use tests::cluster::{CLI_TIMEOUT, Cluster, Host, Mount, VOLUME, run, wait_until};
use tests::pattern;

const WITHIN: Duration = Duration::from_secs(60);
const SOURCE: &str = "gfs01,gfs02:/v01";
/// A brick considers a crash to have ended this long after its restart.
const CRASH_SLACK: Duration = Duration::from_secs(3);
const MIB: usize = 1 << 20;
/// Three checksum chunks long.
const FILE_BYTES: usize = 2 * MIB + 1000;
/// Offsets to corrupt, in the first and in the last chunk.
const CORRUPT: [u64; 2] = [MIB as u64 / 2, 2 * MIB as u64 + 7];

fn content() -> Vec<u8> {
    pattern::bytes(0, FILE_BYTES)
}

/// Simulates bit rot in the brick file `stored`: changes bytes but preserves the file's version.
fn corrupt(stored: &Path) {
    let file = File::options().write(true).open(stored).unwrap();
    let written = file.metadata().unwrap().modified().unwrap();
    for at in CORRUPT {
        file.write_all_at(&[0xff], at).unwrap();
    }
    file.set_modified(written).unwrap();
}

#[track_caller]
fn scrub(primary: &Host) {
    let ends = || {
        let log = fs::read_to_string(primary.log()).unwrap();
        log.matches("scrub finished").count()
    };
    let before = ends();
    primary.mortar("volume heal v01 full").ok();
    wait_until(WITHIN, "the scrub finishes", || ends() > before);
}

fn has_expected_content(path: &Path) -> bool {
    fs::read(path).is_ok_and(|read| read == content())
}

/// Returns a new mount, whose cache is empty.
fn reader(cluster: &Cluster) -> Mount {
    cluster.mount("gfs03", SOURCE, "")
}

#[track_caller]
fn assert_only_the_corrupt_ranges_fail(path: &Path) {
    let (file, mut byte) = (File::open(path).unwrap(), [0]);
    for at in CORRUPT {
        let failed = file.read_at(&mut byte, at).unwrap_err();
        assert_eq!(failed.raw_os_error(), Some(libc::EIO));
    }
    file.read_exact_at(&mut byte, MIB as u64 + 5).unwrap();
    assert_eq!(byte[0], content()[MIB + 5]);
}

/// Creates a cluster and a mount with the files `summed`, which has checksums, and `new`, which has
/// none.
fn with_two_files() -> (Cluster, Mount) {
    let cluster = Cluster::three_peers();
    cluster.disable_checksums();
    let mount = cluster.mount("client", SOURCE, "");
    fs::write(mount.join("summed"), content()).unwrap();
    scrub(cluster.primary(VOLUME));
    fs::write(mount.join("new"), content()).unwrap();
    (cluster, mount)
}

#[test]
fn a_third_replica_does_not_outvote_the_intact_one() {
    let (cluster, mount) = with_two_files();
    let (primary, backup) = (cluster.primary(VOLUME), cluster.backup(VOLUME));
    for name in ["summed", "new"] {
        corrupt(&cluster.brick(&primary.name).join(name));
    }
    let third = cluster.host("gfs03");
    let add = format!(
        "volume add-brick v01 replica 3 {} force",
        third.brick_spec("third")
    );
    primary.mortar(&add).ok();
    cluster.wait_in_sync(VOLUME);
    scrub(primary);

    let reader = reader(&cluster);
    for root in [
        reader.path(),
        &third.brick("third"),
        &cluster.brick(&backup.name),
    ] {
        assert!(
            has_expected_content(&root.join("summed")),
            "{}",
            root.display()
        );
    }
    assert_only_the_corrupt_ranges_fail(&reader.join("new"));
    let listed = primary.mortar("volume heal v01 info").ok();
    assert!(
        listed.contains("/new") && !listed.contains("/summed"),
        "{listed}"
    );
    let saved = fs::read(cluster.brick(&backup.name).join("new")).unwrap();
    fs::write(mount.join("new"), saved).unwrap();
    cluster.wait_healed(VOLUME);
    assert!(has_expected_content(&third.brick("third").join("new")));
}

#[test]
fn the_target_of_a_full_heal_repairs_its_source() {
    let (cluster, mount) = with_two_files();
    let (primary, backup) = (cluster.primary(VOLUME), cluster.backup(VOLUME));
    backup.stop_brickd();
    corrupt(&cluster.brick(&primary.name).join("summed"));
    wait_until(WITHIN, "the backup is evicted", || {
        let volume = cluster.volume(VOLUME);
        volume.sets[0].epoch.as_ref().unwrap().in_sync.len() == 1
    });
    // This write blocks until the primary has started the heal log for the backup.
    fs::write(mount.join("later"), "").unwrap();
    primary.mortar("volume heal v01 full").ok();
    backup.start_brickd();
    cluster.assert_healed_and_equal();
    assert!(has_expected_content(&reader(&cluster).join("summed")));
}

/// A power loss can lose the timestamps of a write that fdatasync has persisted. The checksum from
/// before the write must not become valid again.
#[test]
fn the_target_of_a_heal_does_not_revert_a_write() {
    let (cluster, mount) = with_two_files();
    let (primary, backup) = (cluster.primary(VOLUME), cluster.backup(VOLUME));
    mount.unmount();
    backup.stop_brickd();
    let mount = cluster.mount("client", SOURCE, "");
    fs::write(mount.join("later"), "").unwrap();
    // A clean restart writes back all counters.
    primary.stop_brickd();
    primary.start_brickd();
    let file = File::options()
        .write(true)
        .open(mount.join("summed"))
        .unwrap();
    // The first sync of an open file would write back the counter.
    file.sync_all().unwrap();
    let mtime = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"new", 0).unwrap();
    file.sync_data().unwrap();
    primary.kill_brickd();
    let stored = File::open(cluster.brick(&primary.name).join("summed")).unwrap();
    stored.set_modified(mtime).unwrap();
    drop(file);
    // Copying a brick gives its files new ctimes, which hide the crash. Copied bricks are compared
    // in full.
    let copy = |host: &Host| {
        let brick = cluster.brick(&host.name);
        let script = format!("b={}; mv $b $b.old; cp -a $b.old $b", brick.display());
        run(host.script(&host.dir, &script), CLI_TIMEOUT).ok();
    };
    primary.start_brickd();
    fs::write(mount.join("later"), "").unwrap();
    primary.stop_brickd();
    let crash = Instant::now();
    wait_until(WITHIN, "the crash window has passed", || {
        crash.elapsed() > CRASH_SLACK
    });
    [primary, backup].into_iter().for_each(copy);
    [primary, backup].into_iter().for_each(Host::start_brickd);
    cluster.assert_healed_and_equal();
    assert!(
        fs::read(reader(&cluster).join("summed"))
            .unwrap()
            .starts_with(b"new")
    );
}

/// Corrupts the primary's file `summed`, then replaces the backup's brick with one on gfs03.
fn corrupt_primary_and_replace(cluster: &Cluster, primary: &Host, backup: &Host) {
    corrupt(&cluster.brick(&primary.name).join("summed"));
    let replace = format!(
        "volume replace-brick v01 {}:{} {} commit force",
        backup.name,
        cluster.brick(&backup.name).display(),
        cluster.host("gfs03").brick_spec("new")
    );
    primary.mortar(&replace).ok();
}

#[test]
fn a_healthy_brick_repairs_the_source_before_it_is_replaced() {
    let (cluster, _mount) = with_two_files();
    let (primary, backup) = (cluster.primary(VOLUME), cluster.backup(VOLUME));
    corrupt_primary_and_replace(&cluster, primary, backup);
    cluster.wait_healed(VOLUME);
    for brick in [
        cluster.brick(&primary.name),
        cluster.host("gfs03").brick("new"),
    ] {
        assert!(has_expected_content(&brick.join("summed")));
    }
}

#[test]
fn a_corrupt_only_source_is_reported_until_the_file_is_replaced() {
    let (cluster, mount) = with_two_files();
    let (primary, backup) = (cluster.primary(VOLUME), cluster.backup(VOLUME));
    let old = cluster.brick(&backup.name);
    backup.stop_brickd();
    corrupt_primary_and_replace(&cluster, primary, backup);
    backup.start_brickd();
    cluster.wait_in_sync(VOLUME);
    for _ in 0..2 {
        let listed = primary.mortar("volume heal v01 info").ok();
        assert!(listed.contains("does not match its checksum"), "{listed}");
        primary.mortar("volume status --check").refused();
        scrub(primary);
    }
    // After a failover, the new brick must list the damaged file too.
    wait_until(
        WITHIN,
        "the new brick has the list of damaged files",
        || {
            let list = cluster.host("gfs03").brick("new/.mortar/sums/fffffffe");
            list.exists()
        },
    );
    primary.kill_brickd();
    fs::write(mount.join("later"), "").unwrap();
    primary.start_brickd();
    cluster.wait_in_sync(VOLUME);
    let found = primary.mortar("volume check v01").refused();
    assert!(
        found.contains("/summed - the file's content does not match"),
        "{found}"
    );
    fs::copy(old.join("summed"), mount.join("summed")).unwrap();
    cluster.wait_healed(VOLUME);
    assert!(has_expected_content(&reader(&cluster).join("summed")));
}

#[test]
fn a_rebalance_repairs_or_skips_a_corrupt_file() {
    const FILES: usize = 24;
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let hosts = ["gfs01", "gfs02"].map(|name| cluster.host(name));
    let disks = |set| hosts.map(|host| host.disk_of_set(set, 600));
    let bricks = disks(0);
    cluster.bootstrap_with_bricks(&["gfs01", "gfs02", "gfs03"], &bricks, 2);
    cluster.disable_checksums();
    let mount = cluster.mount("client", SOURCE, "");
    let primary = cluster.primary(VOLUME);
    let stored = |host: &Host, name: &str| {
        let spec = bricks.iter().find(|spec| spec.starts_with(&host.name));
        Path::new(spec.unwrap().split_once(':').unwrap().1).join(name)
    };
    let names: Vec<String> = (0..FILES).map(|number| format!("f{number}")).collect();
    for name in &names {
        fs::write(mount.join(name), content()).unwrap();
    }
    scrub(primary);
    // This file has no checksum. It is the largest, so the rebalance picks it first.
    fs::write(mount.join("new"), content().repeat(2)).unwrap();
    for name in names.iter().map(String::as_str).chain(["new"]) {
        corrupt(&stored(primary, name));
    }
    let add = format!("volume add-brick v01 {} force", disks(1).join(" "));
    primary.mortar(&add).ok();
    primary.mortar("volume rebalance v01 start").ok();
    let backup = hosts
        .into_iter()
        .find(|it| it.name != primary.name)
        .unwrap();
    let has_moved = |name: &&String| {
        !fs::metadata(stored(backup, name)).is_ok_and(|it| it.len() == FILE_BYTES as u64)
    };
    wait_until(WITHIN, "files migrate", || {
        names.iter().filter(has_moved).count() >= 3
    });
    let reader = reader(&cluster);
    for name in names.iter().filter(has_moved) {
        assert!(has_expected_content(&reader.join(name)), "{name}");
    }
    assert_only_the_corrupt_ranges_fail(&reader.join("new"));
    assert!(fs::read(stored(backup, "new")).unwrap() == content().repeat(2));
}

#[test]
fn old_bricks_are_not_removed_while_they_hold_the_only_intact_version() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let hosts = ["gfs01", "gfs02"].map(|name| cluster.host(name));
    let set = |dir: &str| hosts.map(|host| host.brick_spec(dir));
    cluster.bootstrap_with_bricks(&["gfs01", "gfs02", "gfs03"], &set("a"), 2);
    cluster.disable_checksums();
    let mount = cluster.mount("client", SOURCE, "");
    fs::write(mount.join("file"), content()).unwrap();
    let mortar = |words: &str, dir: &str, step: &str| {
        hosts[0].mortar(&format!("volume {words} v01 {} {step}", set(dir).join(" ")))
    };
    mortar("add-brick", "b", "force").ok();
    cluster.wait_in_sync(VOLUME);
    corrupt(&hosts[0].brick("a/file"));
    mortar("remove-brick", "a", "start").ok();
    let status = || mortar("remove-brick", "a", "status").ok();
    wait_until(WITHIN, "the status reports the damaged file", || {
        status().contains("is damaged")
    });
    mortar("remove-brick", "a", "commit").refused();
    fs::write(mount.join("file"), content()).unwrap();
    wait_until(WITHIN, "the set is empty", || {
        status().contains("run 'commit'")
    });
    mortar("remove-brick", "a", "commit").ok();
    assert!(has_expected_content(&reader(&cluster).join("file")));
}

/// Restarts the brickd of `host`, and runs `script` in between, with the brick's path in `$b`.
fn with_brick_stopped(cluster: &Cluster, host: &Host, script: &str) {
    host.stop_brickd();
    let script = format!("b={}; {script}", cluster.brick(&host.name).display());
    run(host.script(&host.dir, &script), CLI_TIMEOUT).ok();
    host.start_brickd();
    cluster.wait_in_sync(VOLUME);
}

#[test]
fn the_checksums_of_a_repaired_file_do_not_revert_a_write_that_keeps_the_mtime() {
    let (cluster, mount) = with_two_files();
    let (primary, backup) = (cluster.primary(VOLUME), cluster.backup(VOLUME));
    with_brick_stopped(&cluster, backup, "cp -a $b $b.old");
    let stored = cluster.brick(&backup.name).join("summed");
    corrupt(&stored);
    scrub(primary);
    assert!(has_expected_content(&stored), "the scrub repairs the file");

    let file = File::options()
        .write(true)
        .open(mount.join("summed"))
        .unwrap();
    let mtime = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"new", 0).unwrap();
    file.set_modified(mtime).unwrap();
    file.sync_all().unwrap();
    with_brick_stopped(&cluster, backup, "rm -r $b; mv $b.old $b");
    cluster.assert_healed_and_equal();
    assert!(
        fs::read(&stored).unwrap().starts_with(b"new"),
        "the heal reverted a synced write"
    );
}
