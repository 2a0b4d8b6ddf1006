//! A client that cannot reach the primary is relayed through another brick of the replica set:
//! there is no failover, and no state is lost.

use std::fs::{self, File};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use tests::cluster::{Cluster, VOLUME, wait_until};
use tests::stall::StallMeter;

/// The guaranteed maximum I/O stall when a host is partitioned.
const LIMIT: Duration = Duration::from_secs(10);
/// Longer than the session timeout.
const SILENCE: Duration = Duration::from_secs(9);
const SOON: Duration = Duration::from_secs(60);

#[test]
fn client_partitioned_from_the_primary_is_relayed_through_the_backup() {
    let cluster = Cluster::three_peers();
    let client = cluster.host("client");
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let other = cluster.mount("gfs03", "gfs01,gfs02:/v01", "");
    let locked = File::create(mount.join("locked")).unwrap();
    flock(&locked, FlockOperation::LockExclusive).unwrap();
    let primary = cluster.primary(VOLUME);
    let epoch = || cluster.volume(VOLUME).sets[0].epoch.clone().unwrap();
    let before = epoch();
    let meter = StallMeter::start(mount.path());
    meter.wait_for_progress();

    client.drop_between(primary);
    meter.wait_for_progress();
    let log = client.dir.join("log/mount-1.log");
    let log_contains = |words: &str| fs::read_to_string(&log).unwrap().contains(words);
    let is_relayed = log_contains("relaying requests through");
    assert!(is_relayed, "the client does not use a relay");
    // A mount created during the partition is relayed through the backup too.
    let third = cluster.mount("client", "gfs01,gfs02:/v01", "");
    fs::write(third.join("third"), "x").unwrap();
    third.unmount();
    std::thread::sleep(SILENCE);
    let of_other = File::open(other.join("locked")).unwrap();
    let refused = flock(&of_other, FlockOperation::NonBlockingLockExclusive);
    drop(of_other);
    assert_eq!(refused, Err(Errno::WOULDBLOCK), "the lock was lost");
    assert_eq!(epoch(), before, "the replica set failed over");

    client.clear_packet_filters();
    wait_until(
        SOON,
        "the client reaches the primary directly again",
        || log_contains("is directly reachable again"),
    );
    meter.wait_for_progress();
    let stalls = meter.stop();
    stalls.assert_below(
        LIMIT,
        "three peers, client partitioned from the primary only",
    );
    flock(&locked, FlockOperation::Unlock).unwrap();
    drop(locked);
    cluster.assert_healed_and_equal();
    other.unmount();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}
