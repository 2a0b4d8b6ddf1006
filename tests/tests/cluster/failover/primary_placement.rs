//! Primaries are spread over the hosts, and return there after a failover.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mortar_proto::control::CopyRole;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use tests::cluster::{Cluster, Mount, VOLUME, wait_until};
use tests::outage::StopWhenDropped;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until the primary of each replica set is the brick at its position in `positions`.
#[track_caller]
fn wait_for_primaries(cluster: &Cluster, positions: &[usize]) {
    wait_until(TIMEOUT, &format!("the primaries are {positions:?}"), || {
        let states = cluster.any_peer().brick_states(VOLUME).unwrap_or_default();
        let is_primary =
            |id| (states.iter()).any(|it| it.id == id && it.role() == CopyRole::CopyPrimary);
        let sets = cluster.volume(VOLUME).sets;
        let mut sets = sets.iter().zip(positions);
        sets.all(|(set, at)| is_primary(set.bricks[*at]))
    });
}

/// Appends numbered lines to files in all replica sets until `stop`. Returns the expected content.
fn append_until(stop: &AtomicBool, files: &[std::path::PathBuf]) -> String {
    let mut content = String::new();
    while !stop.load(Ordering::Relaxed) {
        let line = format!("{}\n", content.len());
        for path in files {
            let mut file = OpenOptions::new().append(true).open(path).unwrap();
            file.write_all(line.as_bytes()).unwrap();
        }
        content.push_str(&line);
    }
    content
}

/// Stops the host of the last primary in `spread`, and checks that it gets its primaries back.
fn check_failback(peers: &[&str], spread: &[usize]) {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    cluster.bootstrap_sets(peers, 2, spread.len());
    wait_for_primaries(&cluster, spread);
    let last = spread[spread.len() - 1];
    let (one, stopped) = (cluster.host("gfs01"), cluster.host(peers[last]));
    let set = |option: &str| one.mortar(&format!("volume set v01 {option}")).ok();
    set("cluster.failback-delay 1");
    let [mount, other] = [(); 2].map(|()| cluster.mount("client", "gfs01,gfs02:/v01", ""));
    let files = Vec::from_iter((0..24).map(|it| mount.join(format!("{it}/file"))));
    let mut holders = Vec::new();
    for path in &files {
        fs::create_dir(path.parent().unwrap()).unwrap();
        holders.push(File::create(path).unwrap());
        flock(holders.last().unwrap(), FlockOperation::LockExclusive).unwrap();
    }

    let stop = AtomicBool::new(false);
    let expected = std::thread::scope(|scope| {
        let writer = scope.spawn(|| append_until(&stop, &files));
        let stopper = StopWhenDropped(&stop);
        stopped.stop_brickd();
        wait_for_primaries(&cluster, &vec![1 - last; spread.len()]);
        stopped.start_brickd();
        wait_for_primaries(&cluster, spread);
        set("cluster.primary-placement first");
        wait_for_primaries(&cluster, &vec![0; spread.len()]);
        set("cluster.primary-placement spread");
        wait_for_primaries(&cluster, spread);
        drop(stopper);
        writer.join().unwrap()
    });

    assert!(!expected.is_empty());
    for number in 0..files.len() {
        let path = other.join(format!("{number}/file"));
        assert_eq!(fs::read_to_string(&path).unwrap(), expected);
        let locked = flock(
            File::open(path).unwrap(),
            FlockOperation::NonBlockingLockExclusive,
        );
        assert_eq!(locked, Err(Errno::WOULDBLOCK));
    }
    cluster.wait_healed(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
}

#[test(busy)]
fn primaries_return_under_load_with_a_witness() {
    check_failback(&["gfs01", "gfs02", "gfs03"], &[0, 1, 0, 1]);
}

#[test(guarantee, busy)]
fn primaries_return_under_load_with_two_peers() {
    check_failback(&["gfs01", "gfs02"], &[0]);
}

/// Only the link between the hosts fails. Their own clients, which serve operations between replica
/// sets, then report a silent primary, while the mounts reach it.
#[test(long)]
fn two_peers_keep_one_side_while_mounts_reach_both() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    cluster.bootstrap_sets(&["gfs01", "gfs02"], 2, 2);
    let (one, two) = (cluster.host("gfs01"), cluster.host("gfs02"));
    one.mortar("volume set v01 cluster.placement file").ok();
    let first = cluster.mount("client", "gfs01:/v01", "");
    let cut_off = cluster.mount("gfs02", "gfs02:/v01", "io-timeout=9");
    let write_all = |mount: &Mount, prefix: &str, text: &str| {
        for number in 0..8 {
            let mut file = File::create(mount.join(format!("{prefix}{number}"))).unwrap();
            file.write_all(text.as_bytes()).unwrap();
            file.sync_all().unwrap();
        }
    };
    write_all(&first, "x", "old");
    write_all(&first, "y", "old");
    wait_for_primaries(&cluster, &[0, 0]);

    one.drop_between(two);
    // Its own host must not serve this mount.
    fs::create_dir(cut_off.join("refused")).unwrap_err();
    let second = cluster.mount("client", "gfs01:/v01", "");
    write_all(&first, "x", "new");
    write_all(&second, "y", "new");
    one.clear_packet_filters();
    two.clear_packet_filters();

    cluster.wait_healed(VOLUME);
    for name in (0..8).flat_map(|it| [format!("x{it}"), format!("y{it}")]) {
        assert_eq!(fs::read_to_string(first.join(name)).unwrap(), "new");
    }
    cluster.assert_volume_check_clean(VOLUME);
}

/// Each primary evicts the other host's replica, so each mount needs both hosts.
#[test]
fn a_witness_relays_between_two_primaries_but_not_for_outside_clients() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    cluster.bootstrap_sets(&["gfs01", "gfs02", "gfs03"], 2, 2);
    wait_for_primaries(&cluster, &[0, 1]);
    let [one, two, client] = ["gfs01", "gfs02", "client"].map(|it| cluster.host(it));
    let [first, second] =
        ["gfs01", "gfs02"].map(|it| cluster.mount(it, "gfs03:/v01", "io-timeout=30"));
    let outside = cluster.mount("client", "gfs03:/v01", "io-timeout=10");
    for (from, to) in [(one, two), (client, one), (client, two)] {
        from.drop_between(to);
    }
    std::thread::scope(|scope| {
        scope.spawn(|| fs::create_dir(outside.join("refused")).unwrap_err());
        for number in 0..16 {
            let [from, to] = [format!("{number}/file"), format!("moved{number}")];
            fs::create_dir(first.join(number.to_string())).unwrap();
            fs::write(first.join(&from), &from).unwrap();
            fs::rename(second.join(&from), second.join(&to)).unwrap();
            assert_eq!(fs::read_to_string(first.join(&to)).unwrap(), from);
        }
    });
    for host in [one, two, client] {
        host.clear_packet_filters();
    }
    cluster.wait_healed(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
}
