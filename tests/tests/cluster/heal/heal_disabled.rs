//! `volume heal V disable` and `enable`: a stale replica is not healed until healing is enabled.

use std::fs;
use std::time::{Duration, Instant};

use tests::cluster::{Cluster, VOLUME};

const OBSERVATION_PERIOD: Duration = Duration::from_secs(5);

#[test]
fn replica_is_not_healed_until_healing_is_enabled() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("gfs03", "gfs01,gfs02:/v01", "");
    cluster
        .mortar("gfs01", &format!("volume heal {VOLUME} disable"))
        .ok();
    let victim = cluster.backup(VOLUME);
    victim.kill_brickd();
    for number in 0..20 {
        fs::write(mount.join(format!("file{number}")), "text").unwrap();
    }
    victim.start_brickd();
    let entries = || {
        let info = cluster
            .mortar("gfs03", &format!("volume heal {VOLUME} info"))
            .ok();
        info.matches("/file").count()
    };
    let began = Instant::now();
    while began.elapsed() < OBSERVATION_PERIOD {
        assert!(
            entries() >= 20,
            "the replica was healed although healing is disabled"
        );
    }
    cluster
        .mortar("gfs03", &format!("volume heal {VOLUME} enable"))
        .ok();
    cluster.wait_in_sync(VOLUME);
    cluster.wait_healed(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}
