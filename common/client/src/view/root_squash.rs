//! Decides whether root is mapped to `nobody` on this mount: `server.root-squash` applies to all
//! hosts except the pool's peers.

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
                hosts.iter().any(Host::is_this_host)
            })
    }
}
