//! Invalid input, one test per kind. Each must produce one clear error and leave no partial state.

mod bricks;
mod command_line;
mod fuzzing;
mod port;
mod requests;
mod volumes;

use tests::cluster::Cluster;

/// Returns a cluster with a single running brickd and no volume.
fn single_peer_cluster() -> Cluster {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    cluster.host("gfs01").start_brickd();
    cluster
}

/// Asserts that `volume create v02` with the given arguments fails, that its lowercased output
/// contains the expected reason, and that no volume is created.
fn assert_create_fails(cluster: &Cluster, args: &str, reason: &str) {
    let host = cluster.host("gfs01");
    let output = host.mortar(&format!("volume create v02 {args}")).refused();
    let lower = output.to_lowercase();
    assert!(lower.contains(reason), "expected '{reason}' in: {output}");
    let volumes = host.mortar("volume list").combined_output();
    assert!(
        !volumes.contains("v02"),
        "the volume is listed although its creation failed: {volumes}"
    );
}
