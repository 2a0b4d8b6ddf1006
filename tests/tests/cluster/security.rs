//! Secured pools: TLS, identities and rights.

mod capture;
mod clients;
mod confinement;
mod enrollment;
mod fuzzing;
mod recovery;
mod revocations;
mod rights;
mod securing;
mod web;

use std::time::Duration;

use tests::cluster::Cluster;

const SOON: Duration = Duration::from_secs(30);
const SOURCE: &str = "gfs01,gfs02:/v01";

/// Three peers with a volume of two replicas, which `clients` may write.
fn secured(clients: &[&str]) -> Cluster {
    let cluster = Cluster::three_peers_and(2, clients);
    cluster.secure();
    cluster.wait_in_sync("v01");
    cluster
}

#[track_caller]
fn assert_contains(text: String, part: &str) {
    assert!(text.contains(part), "no '{part}' in: {text}");
}

#[track_caller]
fn mount_refusal(cluster: &Cluster, host: &str) -> String {
    let mounted = cluster.host(host).try_mount(SOURCE, "mount-timeout=3");
    mounted.err().expect("the mount should fail").refused()
}
