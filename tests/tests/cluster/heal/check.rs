//! `mortar volume check` reports nothing on a healthy volume, even under concurrent writes, and
//! describes every change that was made to a brick outside of Mortar.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use rustix::fs::{XattrFlags, lgetxattr, setxattr};
use serde_json::Value;
use tests::cluster::{Cluster, Mount, VOLUME, run, wait_until};
use tests::outage::StopWhenDropped;

const WITHIN: Duration = Duration::from_secs(60);
/// Number of checks to run under concurrent writes.
const CHECKS: usize = 2;

/// Runs `volume check` and returns its JSON report and whether it exited with status 0.
fn check(cluster: &Cluster) -> (Value, bool) {
    let ran = cluster.mortar("gfs02", "--json volume check v01");
    let json = serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran}"));
    (json, ran.status.success())
}

/// Formats each finding of `report` as one line.
fn findings(report: &Value) -> Vec<String> {
    let one = |finding: &Value| {
        let word = |key: &str| finding[key].as_str().unwrap_or_default().to_owned();
        format!("{} [{}] {}", word("path"), word("brick"), word("what"))
    };
    report["findings"]
        .as_array()
        .expect("findings")
        .iter()
        .map(one)
        .collect()
}

fn mounted() -> (Cluster, Mount) {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    (cluster, mount)
}

/// Populates `root` with directories, files, a hard link, a symlink and an xattr.
fn populate(root: &Path) {
    fs::create_dir_all(root.join("dir/below")).unwrap();
    for number in 0..60 {
        let file = root.join(format!("dir/file-{number}"));
        fs::write(&file, vec![number as u8; 1000 * number]).unwrap();
    }
    fs::hard_link(root.join("dir/file-1"), root.join("dir/below/linked")).unwrap();
    symlink("dir/file-2", root.join("symlink")).unwrap();
    setxattr(root.join("dir"), "user.x", b"1", XattrFlags::empty()).unwrap();
}

/// Waits until the volume is healed, and asserts that both bricks are identical.
fn settle(cluster: &Cluster) {
    cluster.assert_healed_and_equal();
}

#[test(guarantee)]
fn check_reports_all_brick_damage_and_nothing_else() {
    let (cluster, mount) = mounted();
    // The brick would repair most of the damage.
    cluster.disable_checksums();
    populate(mount.path());
    // An unlinked file that is still open.
    let unlinked = File::create(mount.join("unlinked")).unwrap();
    fs::remove_file(mount.join("unlinked")).unwrap();
    settle(&cluster);
    // A sparse file of 1 TiB, which is checked quickly because it is almost all hole.
    let sparse = File::create(mount.join("sparse")).unwrap();
    sparse.write_all_at(b"end", 1 << 40).unwrap();
    sparse.sync_all().unwrap();
    drop(sparse);
    let (report, is_clean) = check(&cluster);
    assert!(is_clean && report["ok"] == true, "{report:#}");
    let objects = |brick: usize| report["bricks"][brick]["objects"].as_u64().unwrap();
    // The root, two directories, 60 files, a symlink, a sparse file and an unlinked file.
    assert_eq!((objects(0), objects(1)), (66, 66), "{report:#}");
    let text = cluster.mortar("gfs01", "volume check v01").ok();
    assert!(
        text.ends_with("volume check: v01: success: nothing is wrong\n"),
        "{text}"
    );

    let brick = cluster.brick(&cluster.backup(VOLUME).name);
    let primary = cluster.volume(VOLUME).sets[0]
        .epoch
        .as_ref()
        .unwrap()
        .primary;
    let expected = damage_brick(&brick, primary);
    let (report, is_clean) = check(&cluster);
    let found = findings(&report);
    assert!(!is_clean && report["ok"] == false, "{report:#}");
    for (path, what) in &expected {
        let is_match = |line: &&String| line.starts_with(path) && line.contains(what);
        assert!(
            found.iter().any(|line| is_match(&line)),
            "{path} {what}:\n{}",
            found.join("\n")
        );
    }
    // There must be no findings for undamaged objects.
    let is_expected = |line: &&String| expected.iter().any(|(path, _)| line.starts_with(path));
    let others: Vec<_> = found.iter().filter(|line| !is_expected(line)).collect();
    assert!(others.is_empty(), "{others:#?}");
    drop(unlinked);
}

/// Damages `brick` in many ways. Returns the expected findings as (path prefix, message fragment).
fn damage_brick(brick: &Path, partner: u64) -> Vec<(&'static str, &'static str)> {
    let file = |number: usize| brick.join(format!("dir/file-{number}"));
    let keeping_mtime = |path: &Path, change: &dyn Fn()| {
        let mtime = fs::metadata(path).unwrap().modified().unwrap();
        change();
        File::open(path).unwrap().set_modified(mtime).unwrap();
    };
    keeping_mtime(&file(40), &|| {
        let flipped = File::options().write(true).open(file(40)).unwrap();
        flipped.write_all_at(&[0], 20_000).unwrap();
    });
    keeping_mtime(&brick.join("sparse"), &|| {
        let flipped = File::options()
            .write(true)
            .open(brick.join("sparse"))
            .unwrap();
        flipped.write_all_at(b"x", 1 << 39).unwrap();
    });
    fs::set_permissions(file(3), Permissions::from_mode(0o600)).unwrap();
    chown(file(4), Some(7), None).unwrap();
    setxattr(file(5), "user.y", b"2", XattrFlags::empty()).unwrap();
    let touched = File::open(file(6)).unwrap();
    touched.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    File::options()
        .write(true)
        .open(file(7))
        .unwrap()
        .set_len(5)
        .unwrap();
    keeping_mtime(&brick.join("dir/below"), &|| {
        fs::remove_file(brick.join("dir/below/linked")).unwrap();
    });
    keeping_mtime(&brick.join("dir"), &|| fs::remove_file(file(8)).unwrap());
    fs::remove_file(handle_of(brick, &file(9))).unwrap();
    keeping_mtime(brick, &|| fs::write(brick.join("stray"), "").unwrap());
    fs::hard_link(file(10), brick.join(".mortar/stray/more")).unwrap();
    fs::write(brick.join(".mortar/txn/left"), "").unwrap();
    // The log of an unknown brick would be deleted a second after the start.
    fs::write(brick.join(format!(".mortar/heal/{partner:016x}")), "").unwrap();
    vec![
        ("/dir/file-40 ", "the contents differ"),
        ("/sparse ", "the contents differ"),
        ("/dir/file-3 ", "mode: 100644 on"),
        ("/dir/file-4 ", "owner: 0:0 on"),
        ("/dir/file-5 ", "the extended attributes differ"),
        ("/dir/file-6 ", "mtime: "),
        ("/dir/file-7 ", "size: 7000 on"),
        ("/dir/below ", "the directory entries ('linked') differ"),
        // The file whose second hard link was removed.
        ("/dir/", "link count: 2 on"),
        (
            "/dir/file-8 ",
            "orphan handle: has no directory entry and is not marked as an orphan",
        ),
        ("/dir ", "the directory entries ('file-8') differ"),
        (
            "/dir/file-9 ",
            "orphan handle: has no directory entry and is not marked as an orphan",
        ),
        (
            "/dir/file-9 ",
            "wrong link count: 1 directory entries refer to a missing object",
        ),
        ("/ ", "stray directory entry 'stray' (not an object"),
        (
            "/dir/file-10 ",
            "wrong link count: 2 links, but 1 directory entries",
        ),
        (
            " [",
            "stale internal record: unfinished operation: .mortar/txn/left",
        ),
        (" [", "stale internal record: heal log for another replica"),
    ]
}

/// The directory entry is in one replica set and the file in another. The replicas within each set
/// are identical, so only a check across sets finds the damage.
#[test]
fn check_reports_inconsistencies_between_replica_sets() {
    let hosts = ["gfs01", "gfs02"];
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    cluster.bootstrap_sets(&hosts, 2, 2);
    cluster.disable_checksums();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    for number in 0..30 {
        fs::write(mount.join(format!("file{number}")), "some text").unwrap();
    }
    settle(&cluster);
    assert!(check(&cluster).1);
    mount.unmount();
    cluster.mortar("gfs01", "volume stop v01").ok();
    let bricks = hosts.map(|host| PathBuf::from(format!("{}-1", cluster.brick(host).display())));
    let remote_dir = bricks[0].join(".mortar-set-1");
    let names = fs::read_dir(&remote_dir).unwrap();
    let mut names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let [lost, stray] = [(); 2].map(|()| {
        names
            .next()
            .expect("the second replica set holds at least two files")
    });
    for brick in &bricks {
        let at = |name: &str| brick.join(".mortar-set-1").join(name);
        fs::remove_file(handle_of(brick, &at(&lost))).unwrap();
        fs::remove_file(at(&lost)).unwrap();
        fs::rename(at(&stray), brick.join("stray")).unwrap();
        for dir in [brick.clone(), at("")] {
            let dir = File::open(dir).unwrap();
            dir.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
    }
    cluster.mortar("gfs01", "volume start v01").ok();
    wait_until(WITHIN, "all replicas are in sync", || {
        let (report, _) = check(&cluster);
        !findings(&report)
            .iter()
            .any(|line| line.contains("not in sync"))
    });
    let (report, is_clean) = check(&cluster);
    assert!(!is_clean);
    let found = findings(&report);
    let called = |name: &str| format!("/{} ", name.split_once('~').unwrap().0);
    let no_object =
        "dangling directory entry: it points to replica set 1, which does not have the object";
    let unseen = "this entry is not visible on any mount: ";
    let expected = [
        (called(&lost), no_object),
        ("/stray ".to_owned(), unseen),
        (
            called(&stray),
            "the link count in replica set 1 omits this name",
        ),
    ];
    for (path, what) in &expected {
        let is_match = |line: &&String| line.starts_with(path) && line.contains(what);
        let times = found.iter().filter(is_match).count();
        assert_eq!(times, 1, "{path} {what}:\n{}", found.join("\n"));
    }
    assert_eq!(found.len(), expected.len(), "{}", found.join("\n"));
}

/// Returns the handle of the object at `path`: the link in `.mortar/handle` named after the gfid in
/// the object's xattr.
fn handle_of(brick: &Path, path: &Path) -> PathBuf {
    let mut xattr = [0u8; 64];
    let len = lgetxattr(path, "trusted.mortar", &mut xattr[..]).unwrap();
    assert!(len >= 17);
    let hex: String = xattr[1..17]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let parts = [
        &hex[..8],
        &hex[8..12],
        &hex[12..16],
        &hex[16..20],
        &hex[20..],
    ];
    let gfid = parts.join("-");
    let dirs = fs::read_dir(brick.join(".mortar/handle")).unwrap();
    let handles = dirs.map(|dir| dir.unwrap().path().join(&gfid));
    handles
        .into_iter()
        .find(|handle| handle.symlink_metadata().is_ok())
        .expect("the object has a handle")
}

/// Files are continuously written, linked, renamed and removed while the replicas are healthy.
#[test]
fn check_has_no_false_positives_under_concurrent_writes() {
    let (cluster, mount) = mounted();
    populate(mount.path());
    let (stop, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for writer in 0..2 {
            let (root, stop, rounds) = (mount.join(format!("w{writer}")), &stop, &rounds);
            scope.spawn(move || {
                fs::create_dir_all(root.join("a")).unwrap();
                fs::create_dir_all(root.join("b")).unwrap();
                for number in 0..u64::MAX {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let (here, there) =
                        (root.join("a/file"), root.join(format!("b/{}", number % 9)));
                    fs::write(&here, vec![7; (number % 50) as usize * 500]).unwrap();
                    fs::hard_link(&here, root.join("a/link")).unwrap();
                    fs::rename(&here, &there).unwrap();
                    fs::remove_file(root.join("a/link")).unwrap();
                    // Also rename a non-empty directory.
                    fs::rename(root.join("b"), root.join("a/b")).unwrap();
                    fs::rename(root.join("a/b"), root.join("b")).unwrap();
                    rounds.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let _stopping = StopWhenDropped(&stop);
        wait_until(WITHIN, "the writers make progress", || {
            rounds.load(Ordering::Relaxed) > 3
        });
        // Every check must be clean, but one that is quicker than a round of writes does not count.
        for _ in 0..CHECKS {
            wait_until(WITHIN, "a check overlaps a round of writes", || {
                let before = rounds.load(Ordering::Relaxed);
                let (report, is_clean) = check(&cluster);
                assert!(is_clean, "{report:#}");
                rounds.load(Ordering::Relaxed) > before
            });
        }
    });
    settle(&cluster);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// After a kill, a brick knows only an upper bound on the change numbers that it has used. Changes
/// that the primary sends afterwards must still count as newer.
#[test]
fn repeatedly_killed_brick_applies_later_changes() {
    const FILES: u64 = 20;
    const KILLS: usize = 3;
    let (cluster, mount) = mounted();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 0.. {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                let path = mount.join(format!("file{}", round % FILES));
                let mut file = File::options()
                    .create(true)
                    .append(true)
                    .open(path)
                    .unwrap();
                file.write_all(b"a line\n").unwrap();
                file.sync_all().unwrap();
            }
        });
        let _stopping = StopWhenDropped(&stop);
        for kill in 0..KILLS {
            std::thread::sleep(Duration::from_secs(1));
            cluster.host("gfs01").kill_brickd();
            cluster.host("gfs01").start_brickd();
            cluster.wait_healed(VOLUME);
            let (report, is_clean) = check(&cluster);
            assert!(is_clean, "after kill {kill}: {report:#}");
        }
    });
    settle(&cluster);
    mount.unmount();
}

#[test]
fn check_reports_an_offline_brick() {
    let (cluster, mount) = mounted();
    populate(mount.path());
    cluster.host("gfs01").kill_brickd();
    // Make sure that the failover has completed before the check.
    fs::write(mount.join("later"), "x").unwrap();
    let (report, is_clean) = check(&cluster);
    assert!(!is_clean, "{report:#}");
    let found = findings(&report).join("\n");
    assert!(
        found.contains("the brick is not in sync, so it was not checked"),
        "{found}"
    );
    cluster.host("gfs01").start_brickd();
    settle(&cluster);
    assert!(check(&cluster).1);

    let refused = cluster.mortar("gfs01", "volume check none").refused();
    assert!(
        refused.contains("volume check: none: failed: Volume none does not exist"),
        "{refused}"
    );
    mount.unmount();
    cluster.mortar("gfs01", "volume stop v01").ok();
    let refused = cluster.mortar("gfs01", "volume check v01").refused();
    assert!(refused.contains("Volume v01 is not started"), "{refused}");

    // `--help` needs no brickd.
    let mut help = std::process::Command::new(tests::cluster::program("mortar"));
    help.args(["volume", "check", "--help"]);
    assert!(run(help, WITHIN).ok().contains("file contents"));
}
