//! Resolves roles such as primary or registry leader to the hosts that currently hold them.

use mortar_proto::control::CopyRole;
use mortar_proto::registry::Epoch;

use crate::cluster::{Cluster, Host, VOLUME};
use crate::faults::plan::PeerRole;

const PEERS: [&str; 3] = ["gfs01", "gfs02", "gfs03"];

/// The name of the host that holds each role.
#[derive(Clone, Debug)]
pub(in crate::faults) struct Roles {
    pub primary: String,
    pub backup: String,
    pub leader: String,
    pub healing: String,
}

impl Roles {
    /// Queries the running peers for the current roles. An unknown backup or healing replica
    /// defaults to a peer other than the primary, and an unknown leader to the primary.
    pub fn find(cluster: &Cluster) -> Self {
        let newest = running_peers(cluster)
            .filter_map(epoch_of)
            .max_by_key(|(epoch, _)| epoch.number);
        let (primary, replicas) = newest.map_or_else(
            || (PEERS[0].to_owned(), Vec::new()),
            |(_, (primary, in_sync))| (primary, in_sync),
        );
        let other = |wanted: Option<String>| {
            let some_other = || {
                PEERS
                    .iter()
                    .find(|peer| **peer != primary)
                    .map(|p| (*p).to_owned())
            };
            wanted
                .or_else(some_other)
                .unwrap_or_else(|| PEERS[1].to_owned())
        };
        let backup = other(replicas.into_iter().find(|host| *host != primary));
        let healed = other(out_of_sync_host(cluster));
        let leader = leader(cluster).unwrap_or_else(|| primary.clone());
        Roles {
            primary,
            backup,
            leader,
            healing: healed,
        }
    }

    /// Returns the name of the host that holds the role `peer`.
    pub fn host(&self, peer: PeerRole) -> &str {
        match peer {
            PeerRole::Primary => &self.primary,
            PeerRole::Backup => &self.backup,
            PeerRole::Leader => &self.leader,
            PeerRole::Healing => &self.healing,
            PeerRole::Third => PEERS[2],
        }
    }
}

pub(super) fn running_peers(cluster: &Cluster) -> impl Iterator<Item = &Host> {
    PEERS
        .iter()
        .map(|name| cluster.host(name))
        .filter(|host| host.brickd_pid().is_some())
}

/// Returns all peers, whether or not their brickd is running.
pub(super) fn all_peers(cluster: &Cluster) -> impl Iterator<Item = &Host> {
    PEERS.iter().map(|name| cluster.host(name))
}

/// Returns the first replica set's epoch in the registry view of `host`, with the host names of its
/// primary and its in-sync replicas. Returns `None` if the view is unavailable or incomplete.
fn epoch_of(host: &Host) -> Option<(Epoch, (String, Vec<String>))> {
    let view = host.view().ok()?;
    let volume = view.volumes.get(VOLUME)?;
    let host_of = |brick: u64| {
        let brick = volume.bricks.iter().find(|one| one.id == brick)?;
        let host = &view.peers.get(&brick.peer)?.host;
        Some(host.split(':').next().unwrap_or(host).to_owned())
    };
    let epoch = volume.sets.first()?.epoch.clone()?;
    let in_sync = epoch
        .in_sync
        .iter()
        .filter_map(|replica| host_of(replica.brick))
        .collect();
    let primary = host_of(epoch.primary)?;
    Some((epoch, (primary, in_sync)))
}

/// Returns the host of a replica that is neither primary nor backup, if there is one.
fn out_of_sync_host(cluster: &Cluster) -> Option<String> {
    states(cluster).into_iter().find_map(|(host, role)| {
        let serves = matches!(role, CopyRole::CopyPrimary | CopyRole::CopyBackup);
        (!serves).then_some(host)
    })
}

fn states(cluster: &Cluster) -> Vec<(String, CopyRole)> {
    let reply = running_peers(cluster).find_map(|host| host.brick_states(VOLUME).ok());
    let states = reply.unwrap_or_default();
    states
        .into_iter()
        .map(|state| (state.host.clone(), state.role()))
        .collect()
}

/// Returns whether any replica is being healed right now.
pub(super) fn is_healing(cluster: &Cluster) -> bool {
    states(cluster)
        .iter()
        .any(|(_, role)| *role == CopyRole::CopySyncing)
}

fn leader(cluster: &Cluster) -> Option<String> {
    running_peers(cluster)
        .filter_map(|host| host.registry_status().ok())
        .find_map(|status| {
            let member = status
                .members
                .iter()
                .find(|member| member.id == status.leader)?;
            let host = member.host.split(':').next()?;
            PEERS.contains(&host).then(|| host.to_owned())
        })
}
