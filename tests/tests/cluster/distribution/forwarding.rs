//! A remote file migrates to a third replica set, and the source fails before the pointer is updated.

use std::fs;
use std::time::{Duration, Instant};

use tests::cluster::{Cluster, VOLUME, links_in};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The host of each set.
const HOSTS: [&str; 3] = ["gfs01", "gfs02", "gfs03"];
const FILES: usize = 4;
const FILE_BYTES: usize = 4 << 20;

#[test(long)]
fn volume_check_follows_the_forwarding_record_of_a_migrated_file() {
    let cluster = Cluster::new(&[&HOSTS[..], &["client"]].concat());
    let [root, source, target] = HOSTS.map(|host| cluster.host(host));
    let bricks = [root.disk_of_set(0, 700), source.disk_of_set(1, 700)];
    cluster.bootstrap_with_bricks(&HOSTS, &bricks, 1);
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let is_remote = |name: &String| {
        fs::write(mount.join(name), "").unwrap();
        !root.brick("disk-0/brick").join(name).exists()
    };
    let names = (0..200).map(|number| number.to_string());
    let names: Vec<String> = names.filter(is_remote).take(FILES).collect();
    assert_eq!(names.len(), FILES);
    for name in &names {
        fs::write(mount.join(name), vec![1; FILE_BYTES]).unwrap();
    }
    mount.unmount();
    let mortar = |words: &str| target.mortar(&format!("volume {words}")).ok();
    mortar(&format!(
        "add-brick v01 {} force",
        target.disk_of_set(2, 1_500)
    ));
    mortar("set v01 cluster.rebal-throttle lazy");
    mortar("rebalance v01 start");
    let remote = source.brick("disk-1/brick/.mortar-set-1");
    let began = Instant::now();
    // Poll without sleeping: the pointer is updated a fraction of a second after the migration.
    while links_in(&remote).count() == FILES {
        assert!(began.elapsed() < TIMEOUT, "no file migrates");
        std::thread::yield_now();
    }
    // A new primary does not update the pointer until its reclaim period has ended.
    source.kill_brickd();
    source.start_brickd();
    cluster.wait_in_sync(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
}
