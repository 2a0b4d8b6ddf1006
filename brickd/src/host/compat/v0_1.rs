//! Keeps clients that ignore `server.root-squash` away from a volume that has it set.
//!
//! Old clients: those of release 0.1.0 do not enforce that option.
//!
//! No test is known to run this.

use std::net::IpAddr;

use brickd_options::squashes_root;
use mortar_proto::data::{Hello, Role};
use mortar_proto::registry::View;
use mortar_proto::wire::LEVEL_SERVICES;

use crate::host::BrickHost;
use crate::host::admission::AccessDenied;

/// Rejects a client that is too old to enforce `server.root-squash` if the volume has that
/// option set. Clients on hosts of the pool are exempt.
pub fn check_root_squash_support(
    host: &BrickHost,
    hello: &Hello,
    (address, local_address): (IpAddr, IpAddr),
    view: &View,
) -> Result<(), AccessDenied> {
    if hello.role() != Role::Client || hello.version_support().level >= LEVEL_SERVICES {
        return Ok(());
    }
    let volume = view.volumes.values().find(|it| it.id == hello.volume);
    let squashes = volume.is_some_and(squashes_root);
    if !squashes || address == local_address || host.peer_addresses.is_peer_address(address, view) {
        return Ok(());
    }
    Err(AccessDenied::Unrecognized(
        "this volume has server.root-squash enabled, which this client does not support: \
         upgrade Mortar on the client"
            .to_owned(),
    ))
}
