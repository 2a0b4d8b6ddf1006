//! `remove-brick` empties a replica set and removes it while its files are in use.

use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{FlockOperation, flock};
use tests::cluster::{Cluster, VOLUME, wait_until};

use super::writer::{TIMEOUT, Writer, brick_dir, create_dir_per_set, populate};

/// Size of each brick's disk.
const DISK_MIB: u32 = 600;
const FILES: usize = 300;
const PEERS: [&str; 4] = ["gfs01", "gfs02", "gfs03", "gfs04"];

/// Files that stay open during the move: a hard-linked log, a locked file and an unlinked file.
struct OpenFiles {
    log: File,
    _locked: File,
    unlinked: File,
}

impl OpenFiles {
    fn open(dir: &Path) -> Self {
        fs::create_dir(dir).unwrap();
        let open = |name: &str| {
            let mut options = File::options();
            options.read(true).append(true).create(true);
            options.open(dir.join(name)).unwrap()
        };
        let (log, locked, mut unlinked) = (open("log"), open("locked"), open("unnamed"));
        flock(locked.as_fd(), FlockOperation::NonBlockingLockExclusive).unwrap();
        unlinked.write_all(b"kept").unwrap();
        fs::remove_file(dir.join("unnamed")).unwrap();
        fs::hard_link(dir.join("log"), dir.join("link")).unwrap();
        OpenFiles {
            log,
            _locked: locked,
            unlinked,
        }
    }

    /// Asserts that the descriptors, the hard link and the lock still work. `dir` is their
    /// directory on another mount, and `line` is appended to the log.
    fn assert_still_valid(&mut self, dir: &Path, line: &str) {
        self.log.write_all(line.as_bytes()).unwrap();
        let link = fs::read_to_string(dir.join("link")).unwrap();
        assert!(link.ends_with(line), "{link:?}");
        let other = File::open(dir.join("locked")).unwrap();
        let taken = flock(other.as_fd(), FlockOperation::NonBlockingLockExclusive);
        assert_eq!(taken, Err(rustix::io::Errno::WOULDBLOCK));
        let mut text = String::new();
        self.unlinked.rewind().unwrap();
        self.unlinked.read_to_string(&mut text).unwrap();
        assert_eq!(text, "kept");
    }
}

#[test(busy)]
fn the_set_with_the_root_is_removed_under_load() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "gfs04", "client", "other"]);
    let bricks = PEERS.map(|host| cluster.host(host).small_disk(DISK_MIB, "noatime"));
    cluster.bootstrap_with_bricks(&PEERS, &bricks, 2);
    let mounts = ["client", "other"].map(|host| cluster.mount(host, "gfs03,gfs04:/v01", ""));
    let [one, two] = [mounts[0].path(), mounts[1].path()];
    populate(one, FILES);
    let dirs = create_dir_per_set(one, &brick_dir(&bricks[0]));
    let mut held = dirs
        .each_ref()
        .map(|name| OpenFiles::open(&one.join(name).join("held")));
    let writer = Writer::start(one);
    let mortar = |words: &str| cluster.mortar("gfs04", &format!("volume {words}"));
    let old = bricks[..2].join(" ");
    let remove = |what: &str| mortar(&format!("remove-brick {VOLUME} {old} {what}"));

    let refused = remove("commit").refused();
    assert!(refused.contains("is not being moved"), "{refused}");
    let refused = mortar(&format!("remove-brick {VOLUME} {} start", bricks[0])).refused();
    assert!(refused.contains(&old), "{refused}");
    let refused = remove("force").refused();
    assert!(refused.contains("would lose the files"), "{refused}");

    // Start the drain, cancel it, and start it again.
    let started = remove("start").ok();
    assert!(started.contains("are being migrated"), "{started}");
    remove("stop").ok();
    let info = mortar(&format!("info {VOLUME}")).ok();
    assert!(info.contains("Number of Bricks: 2 x 2 = 4\n"), "{info}");
    remove("start").ok();
    let refused = remove("start").refused();
    assert!(refused.contains("is already being removed"), "{refused}");
    // Meanwhile, kill the primary of each set.
    for host in ["gfs01", "gfs03"] {
        cluster.host(host).kill_brickd();
        writer.wait_for_progress();
        cluster.host(host).start_brickd();
    }
    for (held, name) in held.iter_mut().zip(&dirs) {
        held.assert_still_valid(&two.join(name).join("held"), "while it moves\n");
    }
    wait_until(TIMEOUT, "all files have been migrated", || {
        let status = remove("status").ok();
        status.contains("run 'commit' to remove the old bricks")
    });
    let committed = remove("commit").ok();
    assert!(committed.contains("are no longer in use"), "{committed}");

    // The old disks are no longer needed.
    for host in ["gfs01", "gfs02"] {
        cluster.host(host).kill_brickd();
    }
    for brick in &bricks[..2] {
        assert!(!brick_dir(brick).join(".mortar").exists(), "{brick}");
    }
    writer.wait_for_progress();
    for (held, name) in held.iter_mut().zip(&dirs) {
        held.assert_still_valid(&two.join(name).join("held"), "after it moved\n");
    }
    drop(held);
    for host in ["gfs01", "gfs02"] {
        cluster.host(host).start_brickd();
    }
    writer.finish();
    cluster.wait_in_sync(VOLUME);
    cluster.wait_healed(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
    let info = mortar(&format!("info {VOLUME}")).ok();
    assert!(info.contains("Number of Bricks: 1 x 2 = 2\n"), "{info}");
    let pointers = fs::read_dir(brick_dir(&bricks[2]).join(".mortar-pointers")).unwrap();
    let directories: Vec<_> = pointers.map(|it| it.unwrap().path()).collect();
    wait_until(TIMEOUT, "no pointer is left", || {
        directories
            .iter()
            .all(|it| fs::read_dir(it).into_iter().flatten().next().is_none())
    });
    assert!(brick_dir(&bricks[2]).join("writer/log").exists());
    let late = cluster.mount("client", &format!("gfs03:/v01/{}", dirs[0]), "");
    assert!(late.join("held/link").exists());
    mounts
        .into_iter()
        .chain([late])
        .for_each(|mount| mount.unmount());
    cluster.assert_logs_clean(&[]);
}
