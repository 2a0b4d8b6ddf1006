//! Invalid command arguments, option values and data directories.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use tests::cluster::{PORT, run};

use super::*;

const SOON: Duration = Duration::from_secs(20);

#[test]
fn invalid_peer_probes_and_detaches_are_reported() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "other01", "other02"]);
    for host in ["gfs01", "other01", "other02"] {
        cluster.host(host).start_brickd();
    }
    let probe = |from: &str, host: &str| cluster.mortar(from, &format!("peer probe {host}"));
    probe("gfs01", "nowhere.invalid").refused();
    // The host name resolves, but nothing listens on the port.
    assert!(
        probe("gfs01", "gfs02")
            .refused()
            .contains("peer probe: failed")
    );
    let local = probe("gfs01", "gfs01").ok();
    assert!(local.contains("Probe on localhost not needed"), "{local}");
    probe("other01", "other02").ok();
    let foreign = probe("gfs01", "other01").refused();
    assert!(foreign.contains("part of another cluster"), "{foreign}");
    let again = probe("other01", "other02").ok();
    assert!(again.contains("already in peer list"), "{again}");
    let itself = cluster.mortar("gfs01", "peer detach gfs01").refused();
    assert!(itself.contains("localhost"), "{itself}");
    let stranger = cluster.mortar("gfs01", "peer detach gfs02").refused();
    assert!(stranger.contains("not part of cluster"), "{stranger}");
}

#[test]
fn unknown_or_incomplete_commands_are_rejected() {
    let cluster = single_peer_cluster();
    for args in [
        "volume",
        "volume frobnicate v01",
        "peer probe",
        "volume set v01",
        "--mode=wild volume list",
    ] {
        cluster.mortar("gfs01", args).refused();
    }
    let nobody = cluster.mortar("gfs02", "volume list").refused();
    assert!(nobody.contains("Connection failed"), "{nobody}");
}

#[test]
fn unknown_options_and_invalid_values_are_rejected() {
    let cluster = Cluster::one_host();
    let unknown = cluster
        .mortar("gfs01", "volume set v01 network.pong-timeout 5")
        .refused();
    assert!(unknown.contains("does not exist"), "{unknown}");
    for value in ["soon", "-1", "99999999999999999999", ""] {
        let args = ["volume", "set", "v01", "network.ping-timeout", value];
        cluster.host("gfs01").mortar_args(&args).refused();
    }
}

#[test]
fn unusable_data_directory_or_port_is_reported() {
    let cluster = Cluster::new(&["gfs01"]);
    let host = cluster.host("gfs01");
    fs::write(host.data_dir(), "a file").unwrap();
    let output = run(host.brickd_command(), SOON).refused();
    assert!(
        output.contains(host.data_dir().to_str().unwrap()),
        "{output}"
    );
    fs::remove_file(host.data_dir()).unwrap();

    let taken = host
        .in_network(|| TcpListener::bind(SocketAddr::from((host.address, PORT))))
        .unwrap();
    let output = run(host.brickd_command(), SOON).refused();
    assert!(
        output.contains(&PORT.to_string()),
        "the error does not name the port that is in use: {output}"
    );
    drop(taken);
}
