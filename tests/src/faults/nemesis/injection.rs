//! Injects and clears a single fault.

use std::sync::Arc;

use rustix::process::Signal;

use super::roles::{Roles, all_peers};
use crate::cluster::{Cluster, Host, signal_process};
use crate::faults::clients::Client;
use crate::faults::history::Time;
use crate::faults::plan::{Direction, Fault, PeerRole};

/// A fault that has been injected and not yet cleared.
#[derive(Debug)]
pub(super) struct ActiveFault {
    pub fault: Fault,
    pub from: Time,
    /// Comma-separated names of the affected hosts, for the log.
    pub targets: String,
    /// Names of the affected hosts.
    pub hosts: Vec<String>,
}

/// Injects `fault` and returns a handle for clearing it, or `None` if the target is already down.
pub(super) fn inject(
    cluster: &Cluster,
    clients: &[Arc<Client>],
    fault: Fault,
    roles: &Roles,
    from: Time,
) -> Option<ActiveFault> {
    let peer = |peer: PeerRole| cluster.host(roles.host(peer));
    let mut hosts = Vec::new();
    match fault {
        Fault::Kill(target) => {
            peer(target).brickd_pid()?;
            peer(target).kill_brickd();
            hosts.push(peer(target));
        }
        Fault::Stop(target) => {
            peer(target).brickd_pid()?;
            // A frozen process would not handle the signal.
            peer(target).thaw_brickd();
            peer(target).stop_brickd();
            hosts.push(peer(target));
        }
        Fault::Freeze(target) => {
            peer(target).brickd_pid()?;
            peer(target).freeze_brickd();
            hosts.push(peer(target));
        }
        Fault::Cut(target, direction) => {
            cut(peer(target), direction);
            hosts.push(peer(target));
        }
        Fault::Isolate(target) => {
            let others = all_peers(cluster).filter(|host| host.name != peer(target).name);
            others.for_each(|other| peer(target).drop_between(other));
            hosts.push(peer(target));
        }
        Fault::CutPair(one, other, direction) => {
            let one = peer(one);
            let other = distinct_peer(cluster, one, peer(other));
            match direction {
                Direction::Both => one.drop_between(other),
                Direction::In => one.drop_from(other),
                Direction::Out => other.drop_from(one),
            }
            hosts.extend([one, other]);
        }
        Fault::KillAll => {
            for host in all_peers(cluster).filter(|host| host.brickd_pid().is_some()) {
                host.signal_brickd(Signal::KILL);
                hosts.push(host);
            }
            hosts.iter().for_each(|host| host.kill_brickd());
        }
        Fault::FreezeAll => {
            for host in all_peers(cluster).filter(|host| host.brickd_pid().is_some()) {
                host.freeze_brickd();
                hosts.push(host);
            }
        }
        Fault::KillClient(client) => {
            clients[client].pid()?;
            clients[client].kill();
            hosts.push(cluster.host(&clients[client].host));
        }
        Fault::FreezeClient(client) => {
            signal_process(clients[client].pid()?, Signal::STOP);
            hosts.push(cluster.host(&clients[client].host));
        }
        Fault::CutClient(client, direction) => {
            let host = cluster.host(&clients[client].host);
            cut(host, direction);
            hosts.push(host);
        }
        Fault::CutClientFromPrimary(client) => {
            let host = cluster.host(&clients[client].host);
            host.drop_between(peer(PeerRole::Primary));
            hosts.push(host);
        }
    }
    let hosts: Vec<String> = hosts.iter().map(|host| host.name.clone()).collect();
    Some(ActiveFault {
        fault,
        from,
        targets: hosts.join(", "),
        hosts,
    })
}

/// Clears an active fault: restarts, thaws, reconnects or remounts its targets. Skips a target that
/// another fault has already restarted or killed.
///
/// # Errors
/// Returns the mount error if a killed client cannot be mounted again.
pub(super) fn clear(
    cluster: &Cluster,
    clients: &[Arc<Client>],
    hold: &ActiveFault,
) -> Result<(), String> {
    let hosts = || hold.hosts.iter().map(|name| cluster.host(name));
    match hold.fault {
        Fault::Kill(_) | Fault::Stop(_) | Fault::KillAll => {
            hosts()
                .filter(|host| host.brickd_pid().is_none())
                .for_each(Host::start_brickd);
        }
        Fault::Freeze(_) | Fault::FreezeAll => {
            hosts()
                .filter(|host| host.brickd_pid().is_some())
                .for_each(Host::thaw_brickd);
        }
        Fault::Cut(..)
        | Fault::Isolate(_)
        | Fault::CutPair(..)
        | Fault::CutClient(..)
        | Fault::CutClientFromPrimary(_) => hosts().for_each(|host| {
            host.clear_packet_filters();
            host.restore_link();
        }),
        Fault::KillClient(client) => return clients[client].mount(cluster),
        Fault::FreezeClient(client) => {
            if let Some(pid) = clients[client].pid() {
                signal_process(pid, Signal::CONT);
            }
        }
    }
    Ok(())
}

fn cut(host: &Host, direction: Direction) {
    match direction {
        Direction::Both => host.cut_link(),
        Direction::In => host.drop_incoming(),
        Direction::Out => host.drop_outgoing(),
    }
}

/// Returns `wanted`, or any other peer if `wanted` is the same host as `one`.
fn distinct_peer<'a>(cluster: &'a Cluster, one: &Host, wanted: &'a Host) -> &'a Host {
    let different = |host: &&Host| host.name != one.name;
    let mut others = all_peers(cluster).filter(different);
    Some(wanted)
        .filter(different)
        .or_else(|| others.next())
        .unwrap_or(wanted)
}
