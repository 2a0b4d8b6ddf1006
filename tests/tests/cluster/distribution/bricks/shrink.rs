//! `remove-brick` moves a replica set to other disks and frees the old ones while the set's files
//! are in use.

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
fn a_set_moves_to_other_disks_under_load() {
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

    // Start the move, cancel it, and start it again.
    let started = remove("start").ok();
    assert!(started.contains("is being moved to gfs0"), "{started}");
    remove("stop").ok();
    let info = mortar(&format!("info {VOLUME}")).ok();
    assert!(info.contains("Number of Bricks: 2 x 2 = 4\n"), "{info}");
    remove("start").ok();
    let refused = remove("start").refused();
    assert!(refused.contains("is already being moved"), "{refused}");
    // During the move, kill the primary and then a host with a new replica.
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
    // An interrupted commit leaves an old brick stopped. 'stop' must not drop the new replicas in
    // favor of it.
    let stopped = cluster.mortar("gfs04", &format!("brick stop {}", bricks[0]));
    stopped.ok();
    writer.wait_for_progress();
    let status = remove("status").ok();
    assert!(status.contains("run 'commit' again"), "{status}");
    let refused = remove("stop").refused();
    assert!(
        refused.contains("is out of sync and being healed"),
        "{refused}"
    );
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
    for (host, brick) in [("gfs03", &bricks[2]), ("gfs04", &bricks[3])] {
        assert!(info.contains(&format!("{brick}.set0-")), "{host}: {info}");
    }
    // Two sets now share a disk, whose capacity must be counted only once.
    let sizes = rustix::fs::statvfs(one).unwrap();
    let mib = (sizes.f_blocks * sizes.f_frsize) >> 20;
    assert!(mib <= u64::from(DISK_MIB), "{mib} MiB");
    mounts.into_iter().for_each(|mount| mount.unmount());
    cluster.assert_logs_clean(&[]);
}
