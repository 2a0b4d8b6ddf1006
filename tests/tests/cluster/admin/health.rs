//! Checks that `volume status --check`, `doctor` and the metrics report a degraded pool.

use std::fs;
use std::io::{Read, Write};
use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, prlimit};
use tests::cluster::{Cluster, Host, wait_until};

const WITHIN: Duration = Duration::from_secs(60);

#[track_caller]
fn wait_for_report(host: &Host, command: &str, expected: &str) {
    wait_until(
        WITHIN,
        &format!("'{command}' fails with '{expected}'"),
        || {
            let ran = host.mortar(command);
            !ran.status.success() && ran.combined_output().contains(expected)
        },
    );
}

#[track_caller]
fn wait_for_metric(host: &Host, line: &str) {
    wait_until(WITHIN, &format!("the metrics contain '{line}'"), || {
        let (mut page, mut text) = (host.connect(WITHIN).unwrap(), String::new());
        let sent = page.write_all(b"GET /metrics HTTP/1.0\r\n\r\n");
        sent.and_then(|()| page.read_to_string(&mut text)).is_ok() && text.contains(line)
    });
}

#[test]
fn a_dead_witness_a_lost_quorum_and_an_unserved_set_are_reported() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03"]);
    let bricks = ["gfs01", "gfs02"].map(|host| cluster.host(host).brick_spec("brick"));
    cluster.bootstrap_with_bricks(&["gfs01", "gfs02", "gfs03"], &bricks, 1);
    let host = cluster.host("gfs01");
    wait_for_metric(host, "mortar_peers_up 3\n");
    wait_for_metric(host, "mortar_registry_quorum 1\n");

    cluster.host("gfs03").kill_brickd();
    wait_for_report(host, "volume status --check", "gfs03 does not respond");
    wait_for_report(host, "doctor", "gfs03");
    wait_for_metric(host, "mortar_peers_up 2\n");

    cluster.host("gfs02").kill_brickd();
    for command in ["volume status --check", "doctor"] {
        wait_for_report(host, command, "replica set 1 has no primary");
    }
    wait_for_report(host, "doctor", "the registry has no quorum");
    wait_for_metric(host, "mortar_registry_quorum 0\n");
}

#[test]
fn a_brick_serves_again_after_its_process_ran_out_of_descriptors() {
    let cluster = Cluster::one_host();
    let (host, mount) = (
        cluster.host("gfs01"),
        cluster.mount("client", "gfs01:/v01", ""),
    );
    fs::write(mount.join("before"), "").unwrap();
    let brickd = Pid::from_raw(host.brickd_pid().unwrap() as i32);
    let limit = |descriptors| {
        let maximum = rustix::process::getrlimit(Resource::Nofile).maximum;
        let current = Some(descriptors);
        prlimit(brickd, Resource::Nofile, Rlimit { current, maximum }).unwrap();
    };
    limit(400);
    // On a loaded machine, the first connections would time out before the last are made.
    host.freeze_brickd();
    // They send nothing. Hundreds of threads that poll for the rest of a request would starve the listener.
    let idle = Vec::from_iter((0..450).map(|_| host.connect(WITHIN).unwrap()));
    host.thaw_brickd();
    fs::write(mount.join("beside-idle-connections"), "kept").unwrap();
    for command in ["volume status --check", "doctor"] {
        wait_for_report(host, command, "gfs01 has refused connections");
    }
    drop(idle);

    limit(3);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| fs::write(mount.join("without-descriptors"), "kept"));
        wait_until(WITHIN, "the brick hits EMFILE", || {
            fs::read_to_string(host.log())
                .unwrap()
                .contains("Too many open files")
                || writer.is_finished()
        });
        limit(400);
        writer.join().unwrap().unwrap();
    });
    let stored = fs::read_to_string(mount.join("without-descriptors"));
    assert_eq!(stored.unwrap(), "kept");
}
