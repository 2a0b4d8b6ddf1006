//! Tracks the source addresses of the pool's peers.
//!
//! A multi-homed peer may connect from an address that its name does not resolve to, so the source
//! addresses of its links count too.

use std::collections::HashMap;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mortar_common::PeerId;
use mortar_proto::registry::View;
use mortar_sys::Mutex;
use tracing::warn;

/// Maximum number of cached link source addresses. The cache is cleared when it is full.
const OBSERVED_MAX: usize = 1024;
/// Maximum number of cached host names. The cache is cleared when it is full.
const NAMES_MAX: usize = 4096;
/// TTL of a cached DNS result.
const DNS_TTL: Duration = Duration::from_secs(10);

/// Cache of the peers' source addresses, and of DNS results for peers and for hosts in access
/// lists.
#[derive(Clone, Default)]
pub struct PeerAddresses {
    observed: Arc<Mutex<HashMap<IpAddr, PeerId>>>,
    resolved: Arc<Mutex<HashMap<String, Resolved>>>,
}

struct Resolved {
    at: Instant,
    addresses: Vec<IpAddr>,
}

impl PeerAddresses {
    /// Records that `peer` has connected from `address`, so that access control recognizes the
    /// address as a pool member's. If the table is full, all earlier addresses are forgotten.
    pub fn record_link_source(&self, peer: PeerId, address: IpAddr) {
        let mut observed = self.observed.lock();
        if observed.len() >= OBSERVED_MAX {
            observed.clear();
        }
        observed.insert(address.to_canonical(), peer);
    }

    /// Returns whether a peer in the registry `view` has connected from `address`.
    pub fn is_link_source(&self, address: IpAddr, view: &View) -> bool {
        let observed = self.observed.lock().get(&address.to_canonical()).copied();
        observed.is_some_and(|peer| view.peers.contains_key(&peer.0))
    }

    /// Returns whether `address` belongs to a peer in the registry `view`: the peer has connected
    /// from it, or one of the peer's names resolves to it. May block on DNS.
    pub fn is_peer_address(&self, address: IpAddr, view: &View) -> bool {
        let address = address.to_canonical();
        if self.is_link_source(address, view) {
            return true;
        }
        let peers = view.peers.values();
        let mut names = peers.flat_map(|peer| std::iter::once(&peer.host).chain(&peer.other_names));
        names.any(|name| self.resolve_cached(name).contains(&address))
    }

    /// Resolves the host `name` through a cache; the result is empty if it does not resolve. Blocks
    /// only on a cache miss. An expired entry is returned as is and refreshed in the background, so
    /// clients can connect during a DNS outage.
    pub fn resolve_cached(&self, name: &str) -> Vec<IpAddr> {
        if let Some(known) = self.resolved.lock().get_mut(name) {
            if known.at.elapsed() >= DNS_TTL {
                known.at = mortar_sys::now();
                let (names, name) = (self.clone(), name.to_owned());
                if let Err(error) =
                    mortar_sys::spawn("names", move || names.resolve_and_cache(&name))
                {
                    warn!(
                        %error,
                        "cannot spawn the DNS refresh thread; the cached addresses of the host \
                         name stay in use"
                    );
                }
            }
            return known.addresses.clone();
        }
        self.resolve_and_cache(name)
    }

    fn resolve_and_cache(&self, name: &str) -> Vec<IpAddr> {
        let found = (name, 0).to_socket_addrs().into_iter().flatten();
        let mut addresses: Vec<IpAddr> = found.map(|it| it.ip().to_canonical()).collect();
        let mut resolved = self.resolved.lock();
        if resolved.len() >= NAMES_MAX {
            resolved.clear();
        }
        // Keep the cached addresses if the lookup fails.
        if addresses.is_empty()
            && let Some(known) = resolved.get(name)
        {
            addresses.clone_from(&known.addresses);
        }
        let known = Resolved {
            at: mortar_sys::now(),
            addresses: addresses.clone(),
        };
        resolved.insert(name.to_owned(), known);
        addresses
    }
}

#[cfg(test)]
mod tests {
    use mortar_proto::registry::Peer;

    use super::*;

    #[test]
    fn peers_are_recognized_by_dns_and_by_link_source_address() {
        let [named, linked, other] =
            ["10.0.0.1", "10.9.0.1", "10.0.0.3"].map(|it| it.parse().unwrap());
        let peer = Peer {
            host: "10.0.0.1".to_owned(),
            ..Peer::default()
        };
        let mut view = View {
            peers: [(1, peer)].into(),
            ..View::default()
        };
        let known = PeerAddresses::default();
        assert!(known.is_peer_address(named, &view) && !known.is_peer_address(linked, &view));
        known.record_link_source(PeerId(1), linked);
        assert!(known.is_peer_address(linked, &view) && !known.is_peer_address(other, &view));
        view.peers.clear();
        assert!(!known.is_peer_address(linked, &view) && !known.is_peer_address(named, &view));
    }

    /// A host that was admitted before a DNS outage is still admitted during it.
    #[test]
    fn failed_dns_lookup_keeps_the_cached_addresses() {
        // A name with a space is invalid, so the lookup fails immediately.
        let (name, address) = ("gfs 01", "10.0.0.1".parse().unwrap());
        let known = PeerAddresses::default();
        assert_eq!(known.resolve_cached(name), Vec::<IpAddr>::new());
        let before = Resolved {
            at: Instant::now().checked_sub(DNS_TTL * 2).unwrap(),
            addresses: vec![address],
        };
        known.resolved.lock().insert(name.to_owned(), before);
        assert_eq!(known.resolve_cached(name), [address]);
        assert_eq!(known.resolve_and_cache(name), [address]);
    }
}
