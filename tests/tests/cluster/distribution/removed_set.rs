//! A mount still holds locks or directories of a replica set that has been removed.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use mortar_common::FsError;
use rustix::fs::{Dir, FlockOperation, Mode, OFlags, XattrFlags, flock};
use tests::cluster::{Cluster, Mount, VOLUME, wait_until};

use super::fixture::{SOURCE, cluster, create_dir_in_set, drain, write_synced};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The length of an outage after which a mount considers the set down.
const OUTAGE: Duration = Duration::from_secs(6);

/// A client that holds a lock, as far as it knows, and a second file that the lock protects.
struct EvictedHolder {
    mount: Mount,
    other: Mount,
    locked: File,
    journal: File,
}

/// Cuts off a client that has locked a file in set 1, until another has the lock. Then removes set 1.
fn evict_holder_and_remove_its_set(cluster: &Cluster) -> EvictedHolder {
    cluster
        .mortar(
            "gfs03",
            &format!("volume set {VOLUME} network.ping-timeout 3"),
        )
        .ok();
    let [mount, other] = ["client", "gfs03"].map(|host| cluster.mount(host, SOURCE, ""));
    let journal =
        File::create(create_dir_in_set(cluster, &mount, 0, "stays").join("journal")).unwrap();
    let locked = File::create(create_dir_in_set(cluster, &mount, 1, "moves").join("lock")).unwrap();
    flock(&locked, FlockOperation::LockExclusive).unwrap();

    cluster.host("client").cut_link();
    let rival = File::open(other.join("moves/lock")).unwrap();
    wait_until(TIMEOUT, "the holder is evicted", || {
        flock(&rival, FlockOperation::NonBlockingLockExclusive).is_ok()
    });
    drain(
        cluster,
        &cluster.host("gfs02").brick_spec("brick"),
        "commit",
    );
    EvictedHolder {
        mount,
        other,
        locked,
        journal,
    }
}

#[track_caller]
fn assert_eio<T: std::fmt::Debug>(outcome: std::io::Result<T>) {
    assert_eq!(outcome.unwrap_err().raw_os_error(), Some(libc::EIO));
}

impl EvictedHolder {
    #[track_caller]
    fn assert_fenced(&self) {
        assert_eio(self.locked.write_at(b"late", 0));
        assert_eio(self.journal.write_at(b"late", 0));
        assert_eq!(fs::read(self.other.join("moves/lock")).unwrap(), b"");
    }
}

#[test(long)]
fn a_lock_holder_that_a_removed_set_had_evicted_is_fenced() {
    let cluster = cluster();
    let holder = evict_holder_and_remove_its_set(&cluster);
    cluster.host("client").restore_link();
    holder.assert_fenced();
}

#[test(long)]
fn an_evicted_lock_holder_is_fenced_although_a_lookup_finds_the_file_first() {
    let cluster = cluster();
    let holder = evict_holder_and_remove_its_set(&cluster);
    cluster.host("client").restore_link();
    fs::metadata(holder.mount.join("moves/lock")).unwrap();
    holder.assert_fenced();
}

#[test(long)]
fn an_evicted_lock_holder_is_fenced_although_no_set_has_the_file() {
    let cluster = cluster();
    let holder = evict_holder_and_remove_its_set(&cluster);
    fs::remove_file(holder.other.join("moves/lock")).unwrap();
    cluster.host("client").restore_link();
    assert_eio(holder.journal.write_at(b"late", 0));
}

#[test]
fn a_migrated_directory_does_not_look_empty_while_its_new_set_is_down() {
    let cluster = cluster();
    let mount = cluster.mount("client", SOURCE, "");
    let path = create_dir_in_set(&cluster, &mount, 1, "moves");
    write_synced(&path.join("file"), "kept");
    let directory = Dir::new(File::open(path).unwrap()).unwrap();
    drain(
        &cluster,
        &cluster.host("gfs02").brick_spec("brick"),
        "commit",
    );

    cluster.host("gfs01").kill_brickd();
    let listing = std::thread::spawn(|| directory.flatten().any(|it| it.file_name() == c"file"));
    std::thread::sleep(OUTAGE);
    assert!(!listing.is_finished());
    cluster.host("gfs01").start_brickd();
    assert!(listing.join().unwrap());
}

#[test]
fn a_migrated_file_is_not_reported_missing_while_its_new_set_is_down() {
    let cluster = cluster();
    let mount = cluster.mount("client", SOURCE, "io-timeout=7");
    let path = create_dir_in_set(&cluster, &mount, 1, "moves").join("file");
    write_synced(&path, "kept");
    // The primary knows of no open, so it announces no migration.
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(&path, flags, Mode::empty()).unwrap());
    drain(
        &cluster,
        &cluster.host("gfs02").brick_spec("brick"),
        "commit",
    );

    cluster.host("gfs01").kill_brickd();
    let error = file.metadata().unwrap_err();
    assert_eq!(error.raw_os_error(), Some(FsError::TimedOut.errno()));
    cluster.host("gfs01").start_brickd();
    cluster.wait_in_sync(VOLUME);
    assert_eq!(file.metadata().unwrap().len(), 4);
}

#[test]
fn requests_to_a_removed_set_do_not_use_up_the_slots_of_its_session() {
    let cluster = cluster();
    let mount = cluster.mount("client", SOURCE, "io-timeout=10");
    let top = create_dir_in_set(&cluster, &mount, 1, "moves");
    rustix::fs::setxattr(
        &top,
        "user.mortar.placement",
        b"together",
        XattrFlags::empty(),
    )
    .unwrap();
    let files = Vec::from_iter(
        (0..mortar_proto::SLOTS_PER_SESSION + 8)
            .map(|it| File::create(top.join(it.to_string())).unwrap()),
    );
    drain(
        &cluster,
        &cluster.host("gfs02").brick_spec("brick"),
        "commit",
    );
    for file in files {
        file.sync_all().unwrap();
    }
}
