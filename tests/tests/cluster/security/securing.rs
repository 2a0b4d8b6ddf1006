//! `pool secure` on a pool in use.

use std::fs::{self, File};

use tests::cluster::{Cluster, FAKETIME, RunningCommand, VOLUME, program, wait_until};
use tests::stall::StallMeter;

use super::{SOON, SOURCE, assert_contains, mount_refusal};

#[test(also(Rebalance), long)]
fn running_mounts_switch_to_tls_and_the_others_are_named() {
    let cluster = Cluster::three_peers_and(2, &["client", "left"]);
    let [mount, left, on_peer] =
        ["client", "left", "gfs03"].map(|it| cluster.mount(it, SOURCE, ""));
    let locked = File::create(mount.join("locked")).unwrap();
    locked.lock().unwrap();
    assert!(
        cluster
            .hosts()
            .iter()
            .all(|it| !it.key_dir().path().exists())
    );
    let meter = StallMeter::start(mount.path());
    let named_in = |text: String| {
        let hosts = cluster
            .hosts()
            .iter()
            .filter(|it| text.contains(&format!("{} (volume v01)", it.address)));
        Vec::from_iter(hosts.map(|it| it.name.as_str()))
    };

    assert_eq!(
        named_in(cluster.mortar("gfs01", "pool secure").refused()),
        ["client", "left"]
    );
    fs::write(left.join("before"), "x").unwrap();
    cluster.add_client("client", "v01=read-write");
    assert_eq!(
        named_in(cluster.mortar("gfs02", "pool secure --force").ok()),
        ["left"]
    );

    assert_eq!(
        fs::write(left.join("after"), "x")
            .unwrap_err()
            .raw_os_error(),
        Some(libc::EACCES)
    );
    assert_contains(mount_refusal(&cluster, "left"), "requires TLS");
    meter.wait_for_progress();
    meter.stop().assert_below(SOON, "pool secure");
    assert!(
        File::open(on_peer.join("locked"))
            .unwrap()
            .try_lock()
            .is_err()
    );
    cluster.add_client("left", "v01=read-write");
    wait_until(SOON, "the mount resumes", || {
        fs::write(left.join("after"), "x").is_ok()
    });
}

#[test]
fn command_resumes_after_its_host_was_killed() {
    let cluster = Cluster::three_peers();
    let [first, other] = ["gfs01", "gfs03"].map(|it| cluster.host(it));
    let mount = cluster.mount("client", SOURCE, "");
    other.kill_brickd();
    assert_contains(first.mortar("pool secure").refused(), "gfs03");
    assert_contains(first.mortar("client list").refused(), "not secured");
    other.start_brickd();

    let mut command = first.command(program("mortar"));
    command.args(["pool", "secure"]);
    let command = RunningCommand::start(command);
    wait_until(SOON, "the first step", || {
        first.key_dir().trust().unwrap().is_some()
    });
    first.kill_brickd();
    command.finish(SOON).refused();
    fs::write(mount.join("file"), "between").unwrap();
    first.start_brickd();
    cluster.wait_in_sync(VOLUME);
    cluster.add_client("client", "v01=read-write");
    other.mortar("pool secure").ok();
    assert_contains(first.mortar("pool secure").ok(), "requires TLS");
    assert_eq!(fs::read(mount.join("file")).unwrap(), b"between");
}

#[test(requires(FAKETIME))]
fn clocks_that_differ_by_decades_stop_nothing() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    for (host, offset) in cluster.hosts().iter().zip(["-30y", "+30y", "", "+10y"]) {
        host.set_clock(offset);
    }
    cluster.bootstrap(&["gfs01", "gfs02", "gfs03"], 2);
    cluster.secure();
    fs::write(cluster.mount("client", "gfs01:/v01", "").join("file"), "x").unwrap();
    cluster.wait_in_sync(VOLUME);
    cluster.host("gfs01").kill_brickd();
    assert_eq!(
        fs::read(cluster.mount("client", "gfs02:/v01", "").join("file")).unwrap(),
        b"x"
    );
}
