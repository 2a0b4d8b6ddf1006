//! Two administrators run conflicting commands concurrently.

use std::time::{Duration, Instant};

use tests::cluster::{Cluster, VOLUME, wait_until};

use super::writer::TIMEOUT;

const PEERS: [&str; 4] = ["gfs01", "gfs02", "gfs03", "gfs04"];
/// The longest I/O stall allowed for an unresponsive host, plus a margin for the commands
/// themselves.
const LATENCY_MAX: Duration = Duration::from_secs(15);

#[test]
fn concurrent_remove_brick_commit_and_stop_do_not_block_io() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "gfs04", "client"]);
    let bricks = PEERS.map(|host| cluster.host(host).brick_spec("brick"));
    cluster.bootstrap_with_bricks(&PEERS, &bricks, 2);
    let mount = cluster.mount("client", "gfs03,gfs04:/v01", "");
    std::fs::create_dir(mount.join("folder")).unwrap();
    std::fs::write(mount.join("folder/before"), "before").unwrap();
    let old = bricks[..2].join(" ");
    let remove = |host: &str, what: &str| {
        cluster.mortar(host, &format!("volume remove-brick {VOLUME} {old} {what}"))
    };
    remove("gfs04", "start").ok();
    wait_until(TIMEOUT, "all files have been migrated", || {
        let status = remove("gfs04", "status").ok();
        status.contains("run 'commit' to remove the old bricks")
    });
    let began = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| remove("gfs03", "commit"));
        scope.spawn(|| remove("gfs04", "stop"));
    });
    let took = began.elapsed();
    assert!(took < LATENCY_MAX, "the commands took {took:?}");
    std::fs::write(mount.join("folder/after"), "after").unwrap();
    assert_eq!(
        std::fs::read(mount.join("folder/before")).unwrap(),
        b"before"
    );
    assert!(
        began.elapsed() < LATENCY_MAX,
        "I/O was blocked for {:?}",
        began.elapsed()
    );
    cluster.wait_in_sync(VOLUME);
    cluster.wait_healed(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
    mount.unmount();
}
