//! A mount still holds locks or directories of a replica set that has been removed.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use rustix::fs::{Dir, FlockOperation, XattrFlags, flock};
use tests::cluster::{VOLUME, shorten_sessions, wait_until};

use super::fixture::{SOURCE, cluster, create_dir_in_set, drain, write_synced};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The length of an outage after which a mount considers the set down.
const OUTAGE: Duration = Duration::from_secs(6);

/// Cuts off a client that has locked a file in set 1, until another has the lock. Then removes set 1.
#[test(long)]
fn a_lock_holder_that_a_removed_set_had_evicted_is_fenced() {
    shorten_sessions();
    let cluster = &cluster();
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
    cluster.host("client").restore_link();
    for file in [&locked, &journal] {
        let refused = file.write_at(b"late", 0).unwrap_err();
        assert_eq!(refused.raw_os_error(), Some(libc::EIO));
    }
    assert_eq!(fs::read(other.join("moves/lock")).unwrap(), b"");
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
