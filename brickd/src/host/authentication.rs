//! Connects this host's bricks and listener to its [`Authenticator`].

use std::io;
use std::sync::Arc;

use brickd_registry::auth::{Authenticator, Principal, Registration};
use brickd_replica::clients::privilege::Privilege;
use mortar_net::Dialer;
use mortar_net::authority::Day;
use mortar_net::tls::ServerConfigs;
use mortar_proto::data::{Hello, Role};
use mortar_proto::registry::Right;

use super::{AccessDenied, BrickHost};

impl BrickHost {
    /// Returns the authenticator, which holds this host's keys and the pool's security policy.
    pub fn authenticator(&self) -> &Arc<Authenticator> {
        self.registry.authenticator()
    }

    pub(super) fn dialer(&self) -> Dialer {
        self.authenticator().dialer().clone()
    }

    /// Returns the TLS configurations for a new incoming connection.
    ///
    /// # Errors
    /// If this host has no usable key.
    pub fn server_configs(&self) -> io::Result<Arc<ServerConfigs>> {
        let me = self.registry.local();
        let names = [vec![me.host], me.other_names].concat();
        let configs = self.authenticator().server_configs(names, Day::today());
        configs
            .map_err(io::Error::other)?
            .ok_or_else(|| io::Error::other("this host has no TLS key"))
    }

    /// Returns the identity of the caller of a gRPC method. A key that this host does not know is
    /// also looked up in a newer registry copy from other peers: after being offline, this host may
    /// not know a Raft leader that joined in the meantime.
    pub fn identify(&self, caller: &Registration) -> Principal {
        let is_new_peer = || {
            self.registry.newer_view().is_some_and(|it| {
                Principal::of(caller.transport.key(), it.security.as_ref()) == Principal::Peer
            })
        };
        match caller.principal() {
            Principal::Unknown | Principal::FormerPeer if is_new_peer() => Principal::Peer,
            known => known,
        }
    }

    /// Returns the access privilege of `caller` for the connection role and the volume that the
    /// handshake `hello` names.
    ///
    /// # Errors
    /// Returns the reason for the denial.
    pub fn privilege(&self, caller: &Principal, hello: &Hello) -> Result<Privilege, AccessDenied> {
        if caller.is_trusted() {
            return Ok(Privilege::Peer);
        }
        if hello.role() != Role::Client {
            return Err(AccessDenied::Unrecognized(
                "this pool is secured, and the caller has no peer's key".to_owned(),
            ));
        }
        let view = self.registry.view();
        // The rights are by name, and a host that has just started may not know the volume's name yet.
        if caller.is_registered() && !view.volumes.values().any(|it| it.id == hello.volume) {
            return Err(AccessDenied::Unrecognized(
                "this host does not know the volume".to_owned(),
            ));
        }
        let right = caller
            .may_mount(&hello.volume, &view)
            .map_err(AccessDenied::NotAllowed)?;
        Ok(if right >= Right::ReadWrite {
            Privilege::Write
        } else {
            Privilege::Read
        })
    }

    /// After each change of the security policy, ends the client sessions whose key no longer has
    /// any right on the session's volume.
    pub(super) async fn end_revoked_sessions(self: Arc<Self>) {
        let mut changes = self.authenticator().subscribe();
        while changes.changed().await.is_ok() {
            for replica in self.running_replicas() {
                let volume = &replica.setting().volume_name;
                replica.sessions().revoke(|key| {
                    self.authenticator().principal(Some(key)).right_on(volume) == Right::None
                });
            }
        }
    }
}
