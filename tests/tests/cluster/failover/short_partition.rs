//! A partition shorter than `network.ping-timeout` has no effect: no replica is evicted, during or
//! after it.

use std::fs;
use std::time::{Duration, Instant};

use tests::cluster::{Cluster, Host, VOLUME};

/// Duration of the partition: long enough for the watch between two peers to time out, too short to
/// break their other connections.
const PARTITION_DURATION: Duration = Duration::from_millis(3_000);
/// On a slow machine the partition may last this long, which can legitimately evict a replica. The
/// test then tries again.
const TOO_LONG: Duration = Duration::from_millis(4_500);
const TRIES: usize = 10;
/// Twice the timeout: any eviction caused by the partition has happened by then.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(10);

/// Briefly partitions two hosts from each other. Returns whether the partition ended before
/// `TOO_LONG`.
fn partition_briefly(one: &Host, other: &Host) -> bool {
    let start = Instant::now();
    one.drop_between(other);
    std::thread::sleep(PARTITION_DURATION);
    one.clear_packet_filters();
    start.elapsed() < TOO_LONG
}

fn epoch(cluster: &Cluster) -> u64 {
    let volume = cluster.volume(VOLUME);
    volume.sets[0]
        .epoch
        .as_ref()
        .map_or(0, |epoch| epoch.number)
}

#[test]
fn short_partition_evicts_no_replica() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    fs::write(mount.join("before"), "before").unwrap();
    for _ in 0..TRIES {
        let before = epoch(&cluster);
        let was_short = partition_briefly(cluster.primary(VOLUME), cluster.backup(VOLUME));
        let since = Instant::now();
        let mut writes = 0;
        while since.elapsed() < OBSERVATION_PERIOD {
            fs::write(mount.join("after"), writes.to_string()).unwrap();
            writes += 1;
            std::thread::sleep(Duration::from_millis(20));
        }
        if was_short {
            assert_eq!(
                epoch(&cluster),
                before,
                "a replica was evicted after a partition of 3 s"
            );
            mount.unmount();
            cluster.assert_healed_and_equal();
            return cluster.assert_logs_clean(&[]);
        }
        cluster.wait_in_sync(VOLUME);
    }
    panic!("this machine is too slow: every partition lasted too long");
}
