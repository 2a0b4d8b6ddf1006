//! Commands say what they will do, and do only that.

use std::fs::{self, File};
use std::time::Duration;

use tests::cluster::{Cluster, wait_until};

const WITHIN: Duration = Duration::from_secs(60);

#[test]
fn unanswered_question_names_the_mount_and_changes_nothing() {
    let cluster = Cluster::one_host();
    let (mount, peer) = (
        cluster.mount("client", "gfs01:/v01", ""),
        cluster.host("gfs01"),
    );
    let file = File::create(mount.join("locked")).unwrap();
    file.lock().unwrap();
    let locks = || peer.mortar("volume status v01 locks").ok();
    let listed = locks();
    let row = Vec::from_iter(listed.lines().last().unwrap().split_whitespace());
    assert_eq!(row[..3], ["v01:/locked", "flock", "write"]);
    let (evict, before) = (
        format!("volume evict v01 {}", row[4]),
        peer.mortar("registry backup - --json").ok(),
    );
    for words in [
        "pool secure",
        "volume stop v01",
        "volume set v01 features.read-only on",
        &evict,
    ] {
        let asked = peer
            .mortar(&format!("{words} --mode=interactive"))
            .refused();
        assert!(
            asked.contains("(y/n)") && asked.contains(mount.path().to_str().unwrap()),
            "{asked}"
        );
    }
    assert_eq!(
        (peer.mortar("registry backup - --json").ok(), &locks()),
        (before, &listed)
    );
    assert!(peer.mortar(&evict).stderr.starts_with("Warning: The mount"));
    assert!(!locks().contains("/locked"));
    file.set_len(1).unwrap_err();
}

#[test]
fn add_brick_ends_a_completed_rebalance() {
    let cluster = Cluster::new(&["gfs01"]);
    cluster.bootstrap_sets(&["gfs01"], 1, 2);
    let peer = cluster.host("gfs01");
    peer.mortar("volume rebalance v01 start").ok();
    peer.mortar("volume rebalance v01 status --watch").ok();
    assert!(
        peer.mortar(&format!(
            "volume add-brick v01 {} force",
            peer.brick_spec("glusterfs/added")
        ))
        .ok()
        .contains("not moved")
    );
    assert!(
        peer.mortar("volume status v01 tasks")
            .ok()
            .contains("no active volume tasks")
    );
}

#[test]
fn lost_limit_and_blocked_request_are_reported() {
    let cluster = Cluster::one_host();
    let (mount, peer) = (
        cluster.mount("client", "gfs01:/v01", ""),
        cluster.host("gfs01"),
    );
    fs::create_dir(mount.join("home")).unwrap();
    peer.mortar("volume quota v01 enable").ok();
    peer.mortar("volume quota v01 limit-objects /home 10k").ok();
    fs::remove_dir(mount.join("home")).unwrap();
    assert!(
        peer.mortar("volume status --check")
            .refused()
            .contains("not enforced")
    );
    let status: serde_json::Value =
        serde_json::from_str(&peer.mortar("status --json").ok()).unwrap();
    assert!(
        status["troubles"].to_string().contains("/home") && status["volumes"][0]["mounts"] == 1,
        "{status}"
    );

    peer.freeze_brickd();
    std::thread::scope(|scope| {
        scope.spawn(|| fs::write(mount.join("file"), "").unwrap());
        wait_until(WITHIN, "the mount logs why it blocks", || {
            cluster.host("client").logs().iter().any(|it| {
                fs::read_to_string(it)
                    .unwrap()
                    .contains("requests to a replica set block")
            })
        });
        peer.thaw_brickd();
    });
}

#[test]
fn other_spellings_have_the_same_consequences() {
    let cluster = Cluster::three_peers();
    let peer = cluster.host("gfs01");
    let brick = peer.brick_spec("glusterfs/new");
    peer.mortar(&format!("volume create one {brick} force"))
        .ok();
    peer.mortar("volume start one").ok();
    cluster.wait_in_sync("one");
    let brick = brick.replacen("gfs01:/", "GFS01://", 1);
    let asked = peer.mortar(&format!("brick stop {brick} --mode=interactive"));
    assert!(asked.refused().contains("last in-sync replica"));
}
