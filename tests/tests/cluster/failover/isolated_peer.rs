//! A mount gets its registry view from the witness, which is then partitioned from the other peers.
//! The client still reaches every host.

use std::fs;
use std::time::Duration;

use tests::cluster::{Cluster, Mount, VOLUME, wait_until};

const WITHIN: Duration = Duration::from_secs(30);

/// Returns a mount that follows the isolated witness, and one that follows a connected peer.
fn mounts_with_isolated_witness(cluster: &Cluster) -> [Mount; 2] {
    let mounts = ["gfs03:/v01", "gfs01:/v01"].map(|source| cluster.mount("client", source, ""));
    for peer in ["gfs01", "gfs02"] {
        cluster.host("gfs03").drop_between(cluster.host(peer));
    }
    mounts
}

/// Runs `volume WORDS` on a connected peer, which may first have to elect a leader.
fn change_volume(cluster: &Cluster, words: &str) {
    wait_until(WITHIN, "the connected peers have a leader", || {
        let set = format!("volume set {VOLUME} network.ping-timeout 6");
        cluster.mortar("gfs01", &set).status.success()
    });
    cluster.mortar("gfs01", &format!("volume {words}")).ok();
}

#[test(guarantee)]
fn files_in_a_new_replica_set_are_never_reported_missing() {
    let cluster = Cluster::three_peers();
    let [follower, other] = mounts_with_isolated_witness(&cluster);
    let bricks = ["gfs01", "gfs02"].map(|host| cluster.host(host).brick_spec("added"));
    let add = format!("add-brick {VOLUME} {} force", bricks.join(" "));
    change_volume(&cluster, &add);
    let mut directories = (0..200).map(|number| format!("dir{number}"));
    let in_new_set = directories.find(|name| {
        fs::create_dir(other.join(name)).unwrap();
        !cluster.brick("gfs01").join(name).exists()
    });
    let file = in_new_set.expect("no directory is placed in the new set") + "/file";
    fs::write(other.join(&file), "new").unwrap();
    assert_eq!(fs::read_to_string(follower.join(&file)).unwrap(), "new");
}

#[test]
fn volume_options_still_reach_the_mount() {
    let cluster = Cluster::three_peers();
    let [follower, _other] = mounts_with_isolated_witness(&cluster);
    let secret = follower.join("secret");
    fs::write(&secret, "text").unwrap();
    rustix::fs::chmod(&secret, rustix::fs::Mode::RUSR).unwrap();
    change_volume(&cluster, &format!("set {VOLUME} server.root-squash on"));
    wait_until(WITHIN, "the mount squashes root", || {
        fs::read(&secret).is_err_and(|it| it.raw_os_error() == Some(libc::EACCES))
    });
}
