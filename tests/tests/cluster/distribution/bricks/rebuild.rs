//! A pool that places its own bricks restores their redundancy without a command.

use std::fs;
use std::time::{Duration, Instant};

use tests::cluster::{Cluster, VOLUME, wait_until};

use super::writer::{TIMEOUT, Writer, brick_dir, populate};

const PEERS: [&str; 5] = ["gfs01", "gfs02", "gfs03", "gfs04", "gfs05"];
const FILES: usize = 100;

/// Returns the ids of the volume's bricks, each with its host.
fn bricks(cluster: &Cluster) -> Vec<(u64, String)> {
    let view = cluster.any_peer().view().unwrap();
    let all = view.volumes[VOLUME].bricks.iter();
    Vec::from_iter(all.map(|it| (it.id, view.host_of(it.peer).to_owned())))
}

#[test(guarantee)]
fn two_hosts_that_are_lost_in_turn_are_rebuilt_under_load() {
    let delay = Duration::from_secs(tests::scale::pick(10, 20));
    let cluster = Cluster::new(&[&PEERS[..], &["client"]].concat());
    cluster.form_pool(&PEERS);
    let run = |words: &str| cluster.mortar("gfs05", words).ok();
    let disks = PEERS.map(|it| cluster.host(it).small_disk(2048, "noatime"));
    let disks = disks.each_ref().map(|it| it.trim_end_matches("/brick"));
    run(&format!("disk add {}", disks.join(" ")));
    run("volume create v01 replica 2 sets 5");
    run(&format!(
        "volume set v01 cluster.rebuild-delay {}",
        delay.as_secs()
    ));
    run("volume start v01");
    cluster.wait_in_sync(VOLUME);
    let mount = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    populate(mount.path(), FILES);
    let writer = Writer::start(mount.path());
    let versions = |content: &str| {
        for at in 0..20 {
            fs::write(mount.join(format!("data/{at}/version")), content).unwrap();
        }
    };

    for (victim, disk) in PEERS.into_iter().zip(disks).take(2) {
        versions(victim);
        run(&format!("snapshot create {victim} v01 no-timestamp"));
        versions("live");
        let before = bricks(&cluster);
        let killed = Instant::now();
        cluster.host(victim).kill_brickd();
        fs::remove_dir_all(brick_dir(disk).join("mortar-bricks")).unwrap();
        fs::remove_dir_all(cluster.host(victim).data_dir()).unwrap();
        wait_until(TIMEOUT, "a copy begins", || bricks(&cluster) != before);
        let waited = killed.elapsed();
        assert!(waited >= delay, "{waited:?}");
        wait_until(2 * TIMEOUT, "no brick is left on the lost host", || {
            bricks(&cluster).iter().all(|it| it.1 != victim)
        });
        println!(
            "measured: the copy began after {waited:.1?}, and the rebuild ended after {:.1?}",
            killed.elapsed()
        );
        cluster.wait_in_sync(VOLUME);
        writer.wait_for_progress();
    }

    writer.finish();
    cluster.assert_volume_check_clean(VOLUME);
    for (top, content) in [
        (".", "live"),
        (".snaps/gfs01", "gfs01"),
        (".snaps/gfs02", "gfs02"),
    ] {
        for at in 0..20 {
            let directory = mount.join(format!("{top}/data/{at}"));
            assert_eq!(
                fs::read_to_string(directory.join("version")).unwrap(),
                content
            );
            assert_eq!(fs::read_dir(directory).unwrap().count(), FILES / 20 + 1);
        }
    }
}

/// Follows docs/operate/disks.md. A dead disk usually stays mounted, read-only.
#[test]
fn the_messages_lead_from_a_dead_disk_to_its_removal() {
    let peers = &PEERS[..3];
    let cluster = Cluster::new(peers);
    cluster.form_pool(peers);
    let mortar = |words: &str| cluster.mortar("gfs01", words);
    let disks = Vec::from_iter(
        peers
            .iter()
            .map(|it| cluster.host(it).small_disk(2048, "noatime")),
    );
    let disks = Vec::from_iter(disks.iter().map(|it| it.trim_end_matches("/brick")));
    mortar(&format!("disk add {}", disks.join(" "))).ok();
    mortar("volume create v01 replica 2 sets 3").ok();
    mortar("volume start v01").ok();
    cluster.wait_in_sync(VOLUME);
    let mount = cluster.mount("gfs01", "gfs01:/v01", "");

    let (host, dead) = (cluster.host("gfs02"), disks[1]);
    host.make_disk_read_only();
    let mut files = 0;
    wait_until(TIMEOUT, "doctor names the cure", || {
        fs::write(mount.join(files.to_string()), "data").unwrap();
        files += 1;
        mortar("doctor")
            .stdout
            .contains(&format!("run 'mortar disk retire {dead}'"))
    });
    mortar(&format!("disk retire {dead}")).ok();
    wait_until(2 * TIMEOUT, "the disk is retired", || {
        mortar("disk list").ok().contains("retired")
    });
    wait_until(TIMEOUT, "the purge names its cure", || {
        mortar(&format!("disk purge {dead}"))
            .refused()
            .contains("unmount it on gfs02")
    });
    host.run(&format!("umount -l {}", brick_dir(dead).display()), TIMEOUT)
        .ok();
    mortar(&format!("disk purge {dead}")).ok();
    assert!(!mortar("disk list").ok().contains(dead));
    (0..files).for_each(|it| assert_eq!(fs::read(mount.join(it.to_string())).unwrap(), b"data"));
    cluster.assert_volume_check_clean(VOLUME);
}
