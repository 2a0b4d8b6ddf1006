//! Registry failures on real hosts: bricks keep serving, and `mortar` reports the problem and its
//! fix.

use std::fs::{self, File};
use std::time::Duration;

use tests::cluster::{CLI_TIMEOUT, Cluster, Host, VOLUME, wait_until};
use tests::stall::StallMeter;

const WITHIN: Duration = Duration::from_secs(60);
/// Smaller than the registry's usual reserve.
const DISK_MIB: u32 = 24;
const CHANGES_ON_A_FULL_DISK: usize = 20;

/// Asserts that `volume set` eventually succeeds on `host`, allowing time for a leader election.
#[track_caller]
fn assert_volume_set_succeeds(host: &Host, value: usize) {
    let set = format!("volume set {VOLUME} network.ping-timeout {value}");
    wait_until(WITHIN, "volume set succeeds", || {
        host.mortar(&set).status.success()
    });
}

/// A host that lost its data directory rejoins under the same name. The registry treats it as a new
/// peer that inherits the old peer's brick, which is healed incrementally instead of rebuilt.
#[test(guarantee)]
fn host_that_lost_its_data_directory_regains_its_brick_after_a_probe() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    fs::write(mount.join("before"), "on both").unwrap();
    File::open(mount.join("before"))
        .unwrap()
        .sync_all()
        .unwrap();
    let wiped = cluster.host("gfs02");
    wiped.stop_brickd();
    fs::remove_dir_all(wiped.data_dir()).unwrap();
    wiped.start_brickd();
    fs::write(mount.join("meanwhile"), "on one").unwrap();
    let status = cluster.mortar("gfs01", "peer status").ok();
    assert!(status.contains("(Disconnected)"), "{status}");
    let volume = cluster.mortar("gfs01", "volume status v01").ok();
    assert!(volume.contains("Note: gfs02"), "{volume}");
    let output = cluster.mortar("gfs01", "peer probe gfs02").ok();
    assert!(output.contains("had lost its data directory"), "{output}");
    assert!(
        output.contains("takes over the bricks of the old one"),
        "{output}"
    );
    cluster.assert_healed_and_equal();
    let log = fs::read_to_string(wiped.log()).unwrap();
    assert!(
        !log.contains("comparing everything"),
        "the brick needed a full heal"
    );
    let status = cluster.mortar("gfs01", "peer status").ok();
    assert!(!status.contains("(Disconnected)"), "{status}");
    // Until the new peer votes, the registry would lose quorum without gfs01.
    let what = "the new peer replaces the old one as a voter";
    wait_until(Duration::from_secs(20), what, || {
        let status = cluster.host("gfs01").registry_status();
        let members = status.map_or(Vec::new(), |status| status.members);
        members.iter().filter(|it| it.voter && it.reachable).count() == 3
    });
    cluster.host("gfs01").kill_brickd();
    assert_eq!(
        fs::read_to_string(mount.join("meanwhile")).unwrap(),
        "on one"
    );
    cluster.host("gfs01").start_brickd();
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// Creates a pool of two hosts. The data directory of gfs01 is on a small disk of its own.
fn pool_with_a_small_data_disk() -> Cluster {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    let host = cluster.host("gfs01");
    host.small_disk(DISK_MIB, "rw");
    fs::create_dir(host.dir.join("disk/data")).unwrap();
    std::os::unix::fs::symlink(host.dir.join("disk/data"), host.data_dir()).unwrap();
    cluster.bootstrap(&["gfs01", "gfs02"], 2);
    cluster
}

/// Appends to the file `disk/filler` of `host` until its disk is full.
#[track_caller]
fn fill_disk(host: &Host) {
    let disk = host.dir.join("disk");
    // The sync makes freed blocks reusable.
    rustix::fs::syncfs(File::open(&disk).unwrap()).unwrap();
    let dd = "dd if=/dev/zero bs=1k oflag=append conv=notrunc";
    let ran = host.run(&format!("{dd} of={}/filler", disk.display()), CLI_TIMEOUT);
    assert!(ran.to_string().contains("No space left"), "{ran}");
}

/// Tries a change that is large enough to make the database grow. Returns whether it succeeded.
fn large_change(host: &Host, round: usize) -> bool {
    let address = |at: usize| format!("198.18.{}.{}", round % 250 + at / 250, at % 250);
    let rejected: Vec<String> = (0..1000).map(address).collect();
    let set = format!("volume set {VOLUME} auth.reject {}", rejected.join(","));
    host.mortar(&set).status.success()
}

/// Another process fills the data directory's disk. The registry keeps working on its reserved
/// space.
#[test]
fn registry_works_when_the_disk_of_the_data_directory_is_full() {
    let cluster = pool_with_a_small_data_disk();
    let full = cluster.host("gfs01");
    let disk = rustix::fs::statvfs(full.dir.join("disk")).unwrap();
    assert!(
        disk.f_bavail * disk.f_frsize > 4 << 20,
        "the reserve has filled the disk"
    );
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let meter = StallMeter::start(mount.path());
    fill_disk(full);
    for round in 0..CHANGES_ON_A_FULL_DISK {
        assert_volume_set_succeeds(cluster.host(["gfs01", "gfs02"][round % 2]), 5 + round % 2);
    }
    meter.wait_for_progress();
    // The space must stay reserved while brickd is stopped.
    full.stop_brickd();
    fill_disk(full);
    full.start_brickd();
    for round in 0..CHANGES_ON_A_FULL_DISK {
        wait_until(WITHIN, "a large change succeeds", || {
            large_change(full, round)
        });
    }
    fs::remove_file(full.dir.join("disk/filler")).unwrap();
    assert_volume_set_succeeds(full, 6);
    let stalls = meter.stop();
    assert!(stalls.errors.is_empty(), "{stalls:?}");
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// A data directory that was copied onto a full disk has no reserve. brickd still starts. When its
/// registry runs out of space, `doctor` names the host and a fix that works.
#[test]
fn doctor_reports_a_registry_that_ran_out_of_space() {
    let cluster = pool_with_a_small_data_disk();
    let full = cluster.host("gfs01");
    full.stop_brickd();
    let database = full.data_dir().join("registry.redb");
    fs::write(&database, fs::read(&database).unwrap()).unwrap();
    fs::write(full.data_dir().join("brickd.lock"), "").unwrap();
    fill_disk(full);
    full.start_brickd();
    let mut rounds = 0..;
    wait_until(WITHIN, "the registry runs out of space", || {
        large_change(full, rounds.next().unwrap());
        let status = full.registry_status();
        status.is_ok_and(|status| status.state.starts_with("failed"))
    });
    for host in ["gfs01", "gfs02"] {
        wait_until(WITHIN, "doctor names the host and the fix", || {
            let report = cluster.mortar(host, "doctor").combined_output();
            report.contains("the registry has stopped on gfs01")
                && report.contains("No space left")
                && report.contains("restart brickd")
                && !report.contains("recover --force")
        });
    }
    fs::remove_file(full.dir.join("disk/filler")).unwrap();
    full.stop_brickd();
    full.start_brickd();
    assert_volume_set_succeeds(full, 6);
}

/// A healthy replica set needs no epoch change, so it keeps serving whichever peer leads the
/// registry.
#[test]
fn bricks_serve_while_the_registry_leader_is_partitioned() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    // Restart the other peers until the witness becomes the leader.
    let witness = cluster.host("gfs03");
    wait_until(WITHIN, "the witness is the leader", || {
        let leader = cluster.leader();
        if leader.name != witness.name {
            leader.stop_brickd();
            // If restarted immediately, the old leader would be re-elected.
            wait_until(WITHIN, "another peer is the leader", || {
                cluster.leader().name != leader.name
            });
            leader.start_brickd();
            cluster.wait_in_sync(VOLUME);
        }
        cluster.leader().name == witness.name
    });
    cluster.wait_healed(VOLUME);
    let epoch = cluster.volume(VOLUME).sets[0].epoch.clone();
    let meter = StallMeter::start(mount.path());
    witness.cut_link();
    meter.wait_for_progress();
    assert_volume_set_succeeds(cluster.host("gfs01"), 6);
    meter.wait_for_progress();
    assert_eq!(
        cluster.volume(VOLUME).sets[0].epoch,
        epoch,
        "the replica set's epoch changed"
    );
    witness.restore_link();
    assert_volume_set_succeeds(witness, 7);
    meter.stop().assert_below(
        Duration::from_secs(10),
        "the registry leader is partitioned",
    );
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// When only the witness is left, it still serves queries and rejects changes with the reason. The
/// pool resumes when the other peers return.
#[test]
fn lone_witness_reports_the_lost_quorum() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    fs::write(mount.join("kept"), "acknowledged").unwrap();
    for name in ["gfs01", "gfs02"] {
        cluster.host(name).kill_brickd();
    }
    let info = cluster.mortar("gfs03", "volume info v01").ok();
    assert!(info.contains("Status: Started"), "{info}");
    // The reason appears once the witness notices that the registry leader is gone.
    wait_until(WITHIN, "a change is rejected for lack of quorum", || {
        let set = "volume set v01 network.ping-timeout 6";
        let refused = cluster.mortar("gfs03", set).refused();
        refused.contains("no quorum: 1 of 3 voters reachable")
    });
    let status = cluster.mortar("gfs03", "volume status v01").ok();
    for name in ["gfs01", "gfs02"] {
        assert!(status.contains(&format!("Note: {name}")), "{status}");
        cluster.host(name).start_brickd();
    }
    assert_volume_set_succeeds(cluster.host("gfs03"), 6);
    assert_eq!(
        fs::read_to_string(mount.join("kept")).unwrap(),
        "acknowledged"
    );
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

#[test]
fn a_cloned_host_is_refused_until_it_has_an_identity_of_its_own() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "clone"]);
    let [first, second, clone] = ["gfs01", "gfs02", "clone"].map(|it| cluster.host(it));
    for host in [first, second] {
        host.start_brickd();
        host.stop_brickd();
        let image = host.data_dir().with_extension("image");
        let copy = format!("cp -a {} {}", host.data_dir().display(), image.display());
        host.run(&copy, CLI_TIMEOUT).ok();
        host.start_brickd();
    }
    first.mortar("peer probe gfs02").ok();
    for original in [first, second] {
        let image = original.data_dir().with_extension("image");
        fs::rename(image, clone.data_dir()).unwrap();
        clone.start_brickd();
        let refused = first.mortar("peer probe clone").refused();
        let cause = format!("clone of {}", original.name);
        assert!(
            refused.contains(&cause) && refused.contains("data directory"),
            "{refused}"
        );
        clone.stop_brickd();
        fs::remove_dir_all(clone.data_dir()).unwrap();
    }
    clone.start_brickd();
    first.mortar("peer probe clone").ok();
    assert_eq!(first.view().unwrap().peers.len(), 3);
}

#[test]
fn a_pool_of_four_survives_the_loss_of_two_voters_one_after_the_other() {
    let peers = ["gfs01", "gfs02", "gfs03", "gfs04"];
    let cluster = Cluster::new(&peers);
    cluster.bootstrap(&peers, 2);
    let voters = || -> Vec<String> {
        let members = cluster
            .any_peer()
            .registry_status()
            .unwrap()
            .members
            .into_iter();
        members.filter(|it| it.voter).map(|it| it.host).collect()
    };
    let first_voters = voters();
    assert_eq!(first_voters.len(), 3);
    cluster.host(&first_voters[0]).kill_brickd();
    wait_until(WITHIN, "the learner is promoted to voter", || {
        !voters().contains(&first_voters[0])
    });
    // The leader reports the new voters before it has replicated them. A later commit covers them.
    assert_volume_set_succeeds(cluster.any_peer(), 6);
    cluster.host(&first_voters[1]).kill_brickd();
    assert_volume_set_succeeds(cluster.any_peer(), 7);
    // The former voter rejoins.
    let returned = cluster.host(&first_voters[0]);
    returned.start_brickd();
    assert_volume_set_succeeds(returned, 8);
}
