//! Decides whether root is mapped to `nobody` on this mount: `server.root-squash` applies to all
//! hosts except the pool's peers.

use std::net::{IpAddr, ToSocketAddrs};
use std::sync::atomic::Ordering;

use super::{Host, ViewWatch};

impl ViewWatch {
    /// Returns whether root squashing applies: `server.root-squash` is on and this host is not a
    /// peer of the pool. The first call with the option on blocks to resolve the peers' host names.
    /// Whether this host is a peer is then cached and never checked again.
    pub fn squashes_root(&self) -> bool {
        self.shared.root_squash.load(Ordering::Relaxed)
            && !*self.is_pool_member.get_or_init(|| {
                let hosts = self.shared.lock().hosts.clone();
                hosts.iter().any(is_this_host)
            })
    }
}

fn is_this_host(host: &Host) -> bool {
    let own = interface_addresses();
    let is_own = |address: IpAddr| address.is_loopback() || own.contains(&address.to_canonical());
    let addresses = (host.name.as_str(), host.port).to_socket_addrs();
    addresses.is_ok_and(|mut all| all.any(|it| is_own(it.ip())))
}

/// Returns the IP addresses of this host's interfaces, or an empty list if they cannot be read.
/// Testing an address with bind(2) would not work, because `ip_nonlocal_bind` allows binding any
/// address.
fn interface_addresses() -> Vec<IpAddr> {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    interfaces.iter().map(if_addrs::Interface::ip).collect()
}
