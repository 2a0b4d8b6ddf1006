//! Tests the guaranteed limits on how long I/O stalls when a host fails. Each test prints the
//! longest stall.

use std::time::Duration;

use tests::cluster::{Cluster, Host, VOLUME};
use tests::stall::StallMeter;

const KILL_LIMIT: Duration = Duration::from_secs(1);
const LEADER_KILL_LIMIT: Duration = Duration::from_secs(2);
const UNRESPONSIVE_LIMIT: Duration = Duration::from_secs(10);
/// Maximum number of leader restarts to move the registry leader away from the primary.
const TRIES: usize = 8;

#[derive(Clone, Copy)]
enum Victim {
    Primary,
    Backup,
}

#[derive(Clone, Copy)]
enum Fault {
    Kill,
    Freeze,
}

impl Victim {
    fn find(self, cluster: &Cluster) -> &Host {
        match self {
            Victim::Primary => cluster.primary(VOLUME),
            Victim::Backup => cluster.backup(VOLUME),
        }
    }
}

/// Injects `fault` on `victim` under I/O, restores the host, and asserts that no stall reached
/// `limit`.
fn measure(cluster: &Cluster, victim: &Host, fault: Fault, limit: Duration, what: &str) {
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let meter = StallMeter::start(mount.path());
    match fault {
        Fault::Kill => victim.kill_brickd(),
        Fault::Freeze => victim.freeze_brickd(),
    }
    meter.wait_for_progress();
    match fault {
        Fault::Kill => victim.start_brickd(),
        Fault::Freeze => victim.thaw_brickd(),
    }
    // The guarantee covers recovery too: the rejoin of the healed replica must not stall I/O
    // either.
    cluster.wait_in_sync(VOLUME);
    meter.wait_for_progress();
    meter.stop().assert_below(limit, what);
    cluster.assert_healed_and_equal();
}

/// Returns the stall limit for killing `victim`, which is longer if it is the registry leader.
fn kill_limit(cluster: &Cluster, victim: &Host) -> Duration {
    if victim.name == cluster.leader().name {
        LEADER_KILL_LIMIT
    } else {
        KILL_LIMIT
    }
}

fn stall_limit(fault: Fault, cluster: &Cluster, victim: &Host) -> Duration {
    match fault {
        Fault::Kill => kill_limit(cluster, victim),
        Fault::Freeze => UNRESPONSIVE_LIMIT,
    }
}

fn on_two_hosts(victim: Victim, fault: Fault, what: &str) {
    let cluster = Cluster::two_hosts();
    let victim = victim.find(&cluster);
    let limit = stall_limit(fault, &cluster, victim);
    measure(
        &cluster,
        victim,
        fault,
        limit,
        &format!("two hosts, {what}"),
    );
}

/// Restarts the registry leader until it is on another host than the primary.
fn move_registry_leader(cluster: &Cluster) {
    for _ in 0..TRIES {
        let leader = cluster.leader();
        if leader.name != cluster.primary(VOLUME).name {
            return;
        }
        leader.kill_brickd();
        leader.start_brickd();
        cluster.wait_in_sync(VOLUME);
    }
    panic!("the registry leader is still on the primary's host after {TRIES} restarts");
}

fn on_three_peers(victim: Victim, fault: Fault, what: &str) {
    let cluster = Cluster::three_peers();
    move_registry_leader(&cluster);
    let victim = victim.find(&cluster);
    let limit = stall_limit(fault, &cluster, victim);
    measure(
        &cluster,
        victim,
        fault,
        limit,
        &format!("three peers, {what}"),
    );
}

#[test(timed)]
fn two_hosts_the_primary_is_killed() {
    on_two_hosts(Victim::Primary, Fault::Kill, "primary killed");
}

#[test(timed)]
fn two_hosts_the_backup_is_killed() {
    on_two_hosts(Victim::Backup, Fault::Kill, "backup killed");
}

#[test(guarantee, also(Secured), timed)]
fn three_peers_the_primary_is_killed() {
    on_three_peers(Victim::Primary, Fault::Kill, "primary killed");
}

#[test(timed)]
fn three_peers_the_backup_is_killed() {
    on_three_peers(Victim::Backup, Fault::Kill, "backup killed");
}

#[test(guarantee, timed)]
fn three_peers_the_primary_freezes() {
    on_three_peers(Victim::Primary, Fault::Freeze, "primary frozen");
}

#[test(timed)]
fn three_peers_the_witness_is_killed() {
    let cluster = Cluster::three_peers();
    let witness = cluster.host("gfs03");
    measure(
        &cluster,
        witness,
        Fault::Kill,
        KILL_LIMIT,
        "three peers, witness killed",
    );
}
