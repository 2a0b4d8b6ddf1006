//! Three peers, two bricks: the volume tolerates the loss of any one host, and loses no data when
//! all restart.

use std::fs::{self};
use std::time::Duration;

use tests::cluster::{Cluster, VOLUME, wait_until};

/// Deadline for management commands to work again, which needs a new registry leader.
const MANAGED_WITHIN: Duration = Duration::from_secs(10);
const BACK_WITHIN: Duration = Duration::from_secs(60);

#[test]
fn any_one_host_may_be_down() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    for (round, down) in ["gfs01", "gfs02", "gfs03"].into_iter().enumerate() {
        fs::write(mount.join(format!("before-{round}")), down).unwrap();
        cluster.host(down).shut_down();
        let text = format!("while {down} is down");
        fs::write(mount.join(format!("during-{round}")), &text).unwrap();
        assert_eq!(
            fs::read_to_string(mount.join(format!("during-{round}"))).unwrap(),
            text
        );
        assert_eq!(
            fs::read_to_string(mount.join(format!("before-{round}"))).unwrap(),
            down
        );

        let live_peer = if down == "gfs01" { "gfs02" } else { "gfs01" };
        let set = format!("volume set {VOLUME} network.ping-timeout {}", 5 + round % 2);
        wait_until(MANAGED_WITHIN, "a volume option can be set", || {
            cluster.mortar(live_peer, &set).status.success()
        });
        let status = cluster.mortar(live_peer, "peer status").ok();
        assert!(status.contains("(Disconnected)"), "{status}");

        cluster.host(down).start_brickd();
        cluster.assert_healed_and_equal();
    }
    assert_eq!(fs::read_dir(mount.path()).unwrap().count(), 6);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

#[test]
fn all_hosts_restart_at_once_and_nothing_is_lost() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    for number in 0..50 {
        fs::write(mount.join(format!("f{number}")), format!("{number}")).unwrap();
    }
    for host in ["gfs01", "gfs02", "gfs03"] {
        cluster.host(host).kill_brickd();
    }
    let reader = std::thread::spawn({
        let file = mount.join("f7");
        move || fs::read_to_string(file)
    });
    for host in ["gfs03", "gfs02", "gfs01"] {
        cluster.host(host).start_brickd();
    }
    wait_until(BACK_WITHIN, "the blocked read completes", || {
        reader.is_finished()
    });
    assert_eq!(reader.join().unwrap().unwrap(), "7");
    for number in 0..50 {
        assert_eq!(
            fs::read_to_string(mount.join(format!("f{number}"))).unwrap(),
            number.to_string()
        );
    }
    cluster.assert_healed_and_equal();
}
