//! Primaries are spread over the hosts, and return there after a failover.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mortar_proto::control::CopyRole;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use tests::cluster::{Cluster, VOLUME, wait_until};
use tests::outage::StopWhenDropped;

const TIMEOUT: Duration = Duration::from_secs(60);
const SPREAD: [usize; 4] = [0, 1, 0, 1];

/// Waits until the primary of each replica set is the brick at its position in `positions`.
#[track_caller]
fn wait_for_primaries(cluster: &Cluster, positions: [usize; 4]) {
    wait_until(TIMEOUT, &format!("the primaries are {positions:?}"), || {
        let states = cluster.any_peer().brick_states(VOLUME).unwrap_or_default();
        let is_primary =
            |id| (states.iter()).any(|it| it.id == id && it.role() == CopyRole::CopyPrimary);
        let sets = cluster.volume(VOLUME).sets;
        let mut sets = sets.iter().zip(positions);
        sets.all(|(set, at)| is_primary(set.bricks[at]))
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

fn check_failback(peers: &[&str]) {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    cluster.bootstrap_sets(peers, 2, SPREAD.len());
    wait_for_primaries(&cluster, SPREAD);
    let (one, two) = (cluster.host("gfs01"), cluster.host("gfs02"));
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
        two.stop_brickd();
        wait_for_primaries(&cluster, [0; 4]);
        two.start_brickd();
        wait_for_primaries(&cluster, SPREAD);
        set("cluster.primary-placement first");
        wait_for_primaries(&cluster, [0; 4]);
        set("cluster.primary-placement spread");
        wait_for_primaries(&cluster, SPREAD);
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
    check_failback(&["gfs01", "gfs02", "gfs03"]);
}

#[test(busy)]
fn primaries_return_under_load_with_two_peers() {
    check_failback(&["gfs01", "gfs02"]);
}
