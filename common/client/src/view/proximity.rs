//! Finds the replicas that are nearest to this client: those on its host, or else in its zone.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, ToSocketAddrs};

use mortar_common::values;
use mortar_proto::registry::{View, Volume};

use super::{BrickAddress, Host, SetView, ViewWatch};

/// Maximum number of hosts for which it is remembered whether they are this one.
const HOSTS_MAX: usize = 4_096;

/// Which of the nearest replicas serves a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadSpread {
    /// The primary, if it is among them. Each file is then cached only once.
    PreferPrimary,
    /// One that a hash of the client and the file selects. A hot file gets the bandwidth of all.
    ByClient,
}

/// The options and zones that decide which replica serves a read.
#[derive(Clone, PartialEq, Debug)]
pub struct ReadPolicy {
    /// `cluster.choose-local`. Without it, all replicas are equally near.
    prefers_near: bool,
    /// `cluster.read-hash-mode`.
    pub spread: ReadSpread,
    /// The peers that are in a zone.
    zones: BTreeMap<Host, String>,
}

impl ReadPolicy {
    /// Returns the policy of `volume`. `hosts` has the address of each peer in `view`.
    pub(super) fn of(view: &View, volume: &Volume, hosts: &HashMap<u64, Host>) -> Self {
        let option = |key: &str| volume.options.get(key).map(|it| it.trim());
        let zone = |(peer, host): (&u64, &Host)| Some((host.clone(), view.zone_of(*peer)?.into()));
        ReadPolicy {
            prefers_near: option("cluster.choose-local").and_then(values::switch) != Some(false),
            spread: match option("cluster.read-hash-mode") {
                Some("2") => ReadSpread::ByClient,
                Some(_) | None => ReadSpread::PreferPrimary,
            },
            zones: hosts.iter().filter_map(zone).collect(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Distance {
    SameHost,
    SameZone,
    Far,
}

impl Host {
    /// Returns whether this is the host of the calling process. Blocks to resolve the name.
    pub(super) fn is_this_host(&self) -> bool {
        let own = mortar_sys::net::own_addresses();
        let is_own = |it: IpAddr| it.is_loopback() || own.contains(&it.to_canonical());
        let addresses = (self.name.as_str(), self.port).to_socket_addrs();
        addresses.is_ok_and(|mut all| all.any(|it| is_own(it.ip())))
    }
}

impl ViewWatch {
    /// Returns the in-sync replicas of `set` that are nearest to this client. Its `zone` defaults to
    /// that of its host, if that is a peer. Blocks to resolve each host name once.
    pub(crate) fn nearest_replicas(
        &self,
        set: &SetView,
        policy: &ReadPolicy,
        zone: Option<&str>,
    ) -> Vec<BrickAddress> {
        let in_sync = set
            .bricks
            .iter()
            .filter(|it| set.in_sync.contains(&it.brick));
        if !policy.prefers_near {
            return in_sync.cloned().collect();
        }
        let zone = zone.or_else(|| {
            let own = policy.zones.iter().filter(|it| self.is_own_host(it.0));
            own.map(|it| it.1.as_str()).min()
        });
        let distance = |host: Host| match policy.zones.get(&host) {
            _ if self.is_own_host(&host) => Distance::SameHost,
            Some(its) if Some(its.as_str()) == zone => Distance::SameZone,
            Some(_) | None => Distance::Far,
        };
        let all = Vec::from_iter(in_sync.map(|it| (distance(it.peer()), it)));
        let least = all.iter().map(|it| it.0).min();
        let nearest = all.into_iter().filter(|it| Some(it.0) == least);
        nearest.map(|it| it.1.clone()).collect()
    }

    fn is_own_host(&self, host: &Host) -> bool {
        if let Some(is_own) = self.own_hosts.lock().get(host) {
            return *is_own;
        }
        let is_own = host.is_this_host();
        let mut known = self.own_hosts.lock();
        if known.len() >= HOSTS_MAX {
            known.clear();
        }
        known.insert(host.clone(), is_own);
        is_own
    }
}
