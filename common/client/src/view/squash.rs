//! Whether root of this host is nobody on the mount: where the volume has `server.root-squash`, but for hosts of the
//! pool.

use std::net::{IpAddr, ToSocketAddrs};
use std::sync::atomic::Ordering;

use super::{Host, ViewWatch};

impl ViewWatch {
    /// As the volume's option says now. Waits at the first time for the names of the pool's hosts to be looked up.
    pub fn squashes_root(&self) -> bool {
        self.shared.root_squash.load(Ordering::Relaxed)
            && !*self.is_of_pool.get_or_init(|| {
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

/// A successful bind(2) would prove nothing: with `ip_nonlocal_bind` every address can be bound.
fn interface_addresses() -> Vec<IpAddr> {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    interfaces.iter().map(if_addrs::Interface::ip).collect()
}
