//! Invalid input, one test per kind. Each must produce one clear error and leave no partial state.

mod bricks;
mod command_line;
mod port;
mod requests;
mod volumes;

use tests::cluster::Cluster;

/// Returns a cluster with a single running brickd and no volume.
fn alone() -> Cluster {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    cluster.host("gfs01").start_brickd();
    cluster
}

/// Asserts that `volume create v02` with the given arguments fails, that its lowercased output
/// contains the expected reason, and that no volume is created.
fn create_is_refused(cluster: &Cluster, words: &str, because: &str) {
    let host = cluster.host("gfs01");
    let said = host.mortar(&format!("volume create v02 {words}")).refused();
    let lower = said.to_lowercase();
    assert!(lower.contains(because), "expected '{because}' in: {said}");
    let volumes = host.mortar("volume list").said();
    assert!(
        !volumes.contains("v02"),
        "the volume is listed although its creation failed: {volumes}"
    );
}
