//! Peers reconnect as soon as a long network partition ends. They must not wait for TCP's
//! exponential retransmission backoff, whose interval has by then grown to half a minute.

use std::fs;
use std::time::{Duration, Instant};

use tests::cluster::{Cluster, VOLUME, wait_until};
use tests::report::measurement;

/// Duration of the partition. A TCP connection that stays open retransmits 25 and 51 seconds after
/// its first loss.
const PARTITION_DURATION: Duration = Duration::from_secs(28);
/// Shorter than the wait for that next retransmission, with a margin for a loaded machine.
const HEALED_WITHIN: Duration = Duration::from_secs(15);
const NOTICED_WITHIN: Duration = Duration::from_secs(25);

#[test(guarantee)]
fn replica_is_healed_promptly_after_a_long_partition() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    fs::write(mount.join("before"), "before").unwrap();
    let (primary, backup) = (cluster.primary(VOLUME), cluster.backup(VOLUME));
    let partitioned_at = Instant::now();
    // Drop packets at the receiver: packets dropped at the sender are retransmitted sooner.
    primary.drop_from(backup);
    backup.drop_from(primary);
    wait_until(NOTICED_WITHIN, "the backup is evicted", || {
        let volume = cluster.volume(VOLUME);
        let epoch = volume.sets[0].epoch.as_ref();
        epoch.is_some_and(|epoch| epoch.in_sync.len() == 1)
    });
    fs::write(mount.join("meanwhile"), "meanwhile").unwrap();
    std::thread::sleep(PARTITION_DURATION.saturating_sub(partitioned_at.elapsed()));
    assert!(primary.dropped_packets() > 0 && backup.dropped_packets() > 0);
    primary.clear_packet_filters();
    backup.clear_packet_filters();
    let reconnected_at = Instant::now();
    cluster.wait_in_sync(VOLUME);
    let took = reconnected_at.elapsed();
    measurement(&format!("in sync {took:.1?} after the partition ended"));
    assert!(took < HEALED_WITHIN, "in sync only after {took:.1?}");
    mount.unmount();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[]);
}
