//! Cross-set operations: objects that are stored in one replica set and have their directory entry
//! in another.

mod durability;
mod parity;
mod renames;

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tests::cluster::{Cluster, VOLUME, links_in, wait_until};
use tests::outage::StopWhenDropped;

const SETS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Number of times each of the two mounts takes the mkdir lock.
const LOCKS_TAKEN: u32 = 100;

fn cluster() -> Cluster {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client", "other"]);
    cluster.bootstrap_sets(&["gfs01", "gfs02"], 2, SETS);
    cluster
}

/// Returns the sorted entry names of `dir`.
fn sorted_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let mut names: Vec<String> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

#[test]
fn top_level_entries_are_spread_and_survive_a_host_failure() {
    let cluster = cluster();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let root = mount.path();
    for number in 0..30 {
        let dir = root.join(format!("folder{number}"));
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("inside"), format!("{number}")).unwrap();
        fs::write(root.join(format!("file{number}")), format!("{number}")).unwrap();
    }
    assert_eq!(sorted_names(root).len(), 60);
    // Each set stores some of the objects.
    for set in 1..SETS {
        let brick = cluster.brick("gfs01");
        let brick = format!("{}-{set}/.mortar-set-{set}", brick.display());
        let there = links_in(&brick).count();
        assert!(there > 3, "{there} objects in {brick}");
    }
    cluster.host("gfs01").kill_brickd();
    for number in 0..30 {
        let inside = root.join(format!("folder{number}/inside"));
        assert_eq!(fs::read_to_string(inside).unwrap(), format!("{number}"));
        let (old, new) = (format!("file{number}"), format!("renamed{number}"));
        fs::rename(root.join(old), root.join(new)).unwrap();
    }
    cluster.host("gfs01").start_brickd();
    cluster.wait_healed(VOLUME);
    let other = cluster.mount("other", "gfs01,gfs02:/v01", "");
    assert_eq!(sorted_names(other.path()), sorted_names(root));
    for number in 0..30 {
        let file = other.path().join(format!("renamed{number}"));
        assert_eq!(fs::read_to_string(file).unwrap(), format!("{number}"));
    }
    cluster.assert_volume_check_clean(VOLUME);
}

#[test]
fn remote_file_is_freed_when_its_last_link_is_removed() {
    let cluster = cluster();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let root = mount.path();
    let content = vec![7; 1 << 20];
    for number in 0..12 {
        fs::write(root.join(format!("file{number}")), &content).unwrap();
        fs::hard_link(
            root.join(format!("file{number}")),
            root.join(format!("link{number}")),
        )
        .unwrap();
        fs::remove_file(root.join(format!("file{number}"))).unwrap();
    }
    for number in 0..12 {
        let left = fs::metadata(root.join(format!("link{number}"))).unwrap();
        assert_eq!(left.size(), 1 << 20);
        if number % 2 == 0 {
            fs::remove_file(root.join(format!("link{number}"))).unwrap();
        } else {
            fs::write(root.join("new"), "new").unwrap();
            fs::rename(root.join("new"), root.join(format!("link{number}"))).unwrap();
        }
    }
    wait_until(
        TIMEOUT,
        "the unlinked files are freed in their own sets",
        || {
            (1..SETS).all(|set| {
                let brick = cluster.brick("gfs01");
                let remote_dir = format!("{}-{set}/.mortar-set-{set}", brick.display());
                let entries = links_in(remote_dir);
                let big = entries.filter(|it| it.metadata().is_ok_and(|it| it.size() == 1 << 20));
                big.count() == 0
            })
        },
    );
    for number in (1..12).step_by(2) {
        let there = fs::read_to_string(root.join(format!("link{number}"))).unwrap();
        assert_eq!(there, "new");
    }
}

/// Applications use mkdir(2) as a lock. The mount that created the directory can also remove it,
/// even though the entry and the directory are in different sets.
#[test]
fn mkdir_works_as_a_lock_between_two_mounts() {
    let cluster = cluster();
    let mounts = ["client", "other"].map(|host| cluster.mount(host, "gfs01,gfs02:/v01", ""));
    let is_held = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for mount in &mounts {
            scope.spawn(|| {
                let (lock, mut acquired) = (mount.join("lock"), 0);
                let deadline = Instant::now() + TIMEOUT;
                while acquired < LOCKS_TAKEN {
                    assert!(
                        Instant::now() < deadline,
                        "the lock was taken only {acquired} times"
                    );
                    match fs::create_dir(&lock) {
                        Err(error) if error.kind() == ErrorKind::AlreadyExists => continue,
                        other => other.unwrap(),
                    }
                    assert!(
                        !is_held.swap(true, Ordering::SeqCst),
                        "mkdir succeeded on both mounts"
                    );
                    is_held.store(false, Ordering::SeqCst);
                    fs::remove_dir(&lock).unwrap();
                    acquired += 1;
                }
            });
        }
    });
    cluster.assert_volume_check_clean(VOLUME);
}

/// Applications rely on the link count: backup tools search for the other links of a file that has
/// several.
#[test]
fn links_are_counted_over_all_sets() {
    let cluster = cluster();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let root = mount.path();
    let links = |path: &Path| fs::metadata(path).unwrap().nlink();
    let dirs: Vec<PathBuf> = (0..6)
        .map(|number| root.join(format!("folder{number}")))
        .collect();
    dirs.iter().for_each(|dir| fs::create_dir(dir).unwrap());
    for from in &dirs {
        for to in &dirs {
            let (old, new) = (from.join("old"), to.join("new"));
            fs::write(&old, "text").unwrap();
            fs::rename(&old, &new).unwrap();
            assert_eq!(links(&new), 1, "{} to {}", old.display(), new.display());
            fs::hard_link(&new, &old).unwrap();
            assert_eq!((links(&new), links(&old)), (2, 2));
            fs::remove_file(&new).unwrap();
            // Query the link count the way `find -links` and `ls -l` do.
            let listed = fs::read_dir(from).unwrap().map(|entry| entry.unwrap());
            let listed: Vec<u64> = listed
                .map(|entry| entry.metadata().unwrap().nlink())
                .collect();
            assert_eq!((listed, links(&old)), (vec![1], 1));
            fs::remove_file(&old).unwrap();
        }
    }
    // Subdirectories stay in their parent's set, where they are counted as on a local file system.
    fs::create_dir_all(dirs[0].join("one/two")).unwrap();
    assert_eq!(links(&dirs[0].join("one")), 3);
    // A directory with remote subdirectories reports a link count of 1, which means unknown.
    for dir in &dirs[1..] {
        let moved = dirs[0].join(dir.file_name().unwrap());
        fs::rename(dir, moved).unwrap();
    }
    assert_eq!([links(root), links(&dirs[0])], [1, 1]);
}

/// Mail readers, make and backup tools rely on a directory's mtime and ctime.
#[test]
fn directory_times_advance_when_its_entries_change() {
    let cluster = cluster();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let root = mount.path();
    let times = || {
        let dir = fs::metadata(root).unwrap();
        let changed = (dir.ctime(), dir.ctime_nsec());
        ((dir.mtime(), dir.mtime_nsec()), changed)
    };
    let mut last = times();
    let mut has_changed = |what: &str| {
        let now = times();
        assert!(
            now.0 > last.0 && now.1 > last.1,
            "{what}: {now:?}, {last:?}"
        );
        last = now;
    };
    for number in 0..12 {
        let [file, other, dir] = ["file", "other", "folder"].map(|it| format!("{it}{number}"));
        let [file, other, dir] = [file, other, dir].map(|name| root.join(name));
        fs::write(&file, b"something").unwrap();
        has_changed("create");
        fs::create_dir(&dir).unwrap();
        has_changed("mkdir");
        fs::hard_link(&file, &other).unwrap();
        has_changed("link");
        fs::remove_file(&other).unwrap();
        has_changed("unlink of a hard link");
        fs::rename(&file, &other).unwrap();
        has_changed("rename within the directory");
        fs::rename(&other, dir.join("file")).unwrap();
        has_changed("rename out of the directory");
        fs::rename(dir.join("file"), &file).unwrap();
        has_changed("rename into the directory");
        fs::remove_file(&file).unwrap();
        has_changed("unlink");
        fs::remove_dir(&dir).unwrap();
        has_changed("rmdir");
    }
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// The file's directory entry and the file itself are in different replica sets, and a third set
/// replied to the rename.
#[test]
fn file_can_be_linked_right_after_it_replaced_another() {
    let cluster = cluster();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    for number in 0..24 {
        let dir = |which: &str| {
            let dir = mount.join(format!("{which}{number}"));
            fs::create_dir(&dir).unwrap();
            dir
        };
        let [old, new, links] = ["old", "new", "links"].map(dir);
        fs::write(old.join("file"), "old").unwrap();
        fs::write(new.join("file"), "new").unwrap();
        fs::rename(new.join("file"), old.join("file")).unwrap();
        fs::hard_link(old.join("file"), links.join("link")).unwrap();
        assert_eq!(fs::read_to_string(links.join("link")).unwrap(), "new");
    }
    cluster.assert_volume_check_clean(VOLUME);
}

/// Each replica set learns at a different time that migration is now enabled.
#[test]
fn files_are_created_and_written_while_the_first_rebalance_starts() {
    let cluster = cluster();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for writer in 0..6 {
            let (root, is_over) = (mount.path(), &is_over);
            scope.spawn(move || {
                let _stop = StopWhenDropped(is_over);
                for number in 0.. {
                    if is_over.load(Ordering::Relaxed) {
                        break;
                    }
                    fs::write(root.join(format!("{writer}-{number}")), "text").unwrap();
                }
            });
        }
        let files = || fs::read_dir(mount.path()).unwrap().count();
        wait_until(TIMEOUT, "the writers have started", || files() > 50);
        let start = cluster.host("gfs01").mortar("volume rebalance v01 start");
        let then = files();
        wait_until(TIMEOUT, "the writers make progress", || {
            files() > then + 100 || is_over.load(Ordering::Relaxed)
        });
        is_over.store(true, Ordering::Relaxed);
        start.ok();
    });
    cluster.assert_volume_check_clean(VOLUME);
}
