//! A file is closed while its brick is unreachable for longer than `io-timeout`.

use std::fs::{self, File};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use tests::cluster::{Cluster, wait_until};

#[test]
fn a_lock_whose_release_timed_out_is_released_after_the_partition() {
    let cluster = Cluster::new(&["gfs01", "client"]);
    cluster.bootstrap(&["gfs01"], 1);
    let mount = cluster.mount("client", "gfs01:/v01", "io-timeout=2");
    fs::write(mount.join("file"), "").unwrap();
    let [holder, _still_open] = [(); 2].map(|()| File::open(mount.join("file")).unwrap());
    flock(&holder, FlockOperation::LockExclusive).unwrap();
    cluster.host("client").drop_between(cluster.host("gfs01"));
    drop(holder);
    // Each of these takes as long as the release does to time out.
    for name in ["one", "two"] {
        fs::create_dir(mount.join(name)).unwrap_err();
    }
    cluster.host("client").clear_packet_filters();
    let other = cluster.mount("client", "gfs01:/v01", "");
    let file = File::open(other.join("file")).unwrap();
    wait_until(Duration::from_secs(20), "the lock is free", || {
        flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok()
    });
}
