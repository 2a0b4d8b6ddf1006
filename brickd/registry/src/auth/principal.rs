//! Who a caller is, and what follows from that. Pure.

use std::sync::Arc;

use brickd_options::READ_ONLY;
use mortar_common::ProjectId;
use mortar_net::Fingerprint;
use mortar_proto::registry::{Client, Right, Security, View};
use mortar_proto::security::ALL_VOLUMES;

/// The denial of a caller whose key is not registered.
pub const UNKNOWN_KEY: &str = "this host's key is not registered in the pool: run 'mortar token' \
                               here, and 'mortar client add' on a peer";
const NO_KEY: &str = "this pool requires TLS: run 'mortar token' on this host, and \
                      'mortar client add' on a peer; or run 'mortar enroll'";

/// The identity of a caller.
#[derive(Clone, PartialEq, Debug)]
pub enum Principal {
    /// It has no registered key, and the pool requires none. Only its address is checked.
    Unchecked,
    /// A peer, or a program on a peer that can read its key.
    Peer,
    /// A registered client.
    Client(Arc<Client>),
    /// A detached peer, which may not know that yet.
    FormerPeer,
    /// Its key is not registered.
    Unknown,
    /// It has presented no key.
    Anonymous,
}

impl Principal {
    /// Returns the identity, such as peer or client, of a caller that presented `key`, according to
    /// the pool's `security` settings. Without settings, every caller is `Unchecked`.
    pub fn of(key: Option<Fingerprint>, security: Option<&Security>) -> Self {
        let Some(security) = security else {
            return Principal::Unchecked;
        };
        match key.map(|it| it.to_string()) {
            Some(key) if security.is_peer(&key) => Principal::Peer,
            Some(key) if let Some(client) = security.clients.get(&key) => {
                Principal::Client(Arc::new(client.clone()))
            }
            _ if !security.required => Principal::Unchecked,
            Some(key) if security.former_peer_keys.contains(&key) => Principal::FormerPeer,
            Some(_) => Principal::Unknown,
            None => Principal::Anonymous,
        }
    }

    /// Returns the caller identity that the TCP server has attached to `request`. A request on the
    /// admin socket has none and is `Unchecked`, because only root can use that socket.
    pub fn of_request<T>(request: &tonic::Request<T>) -> Self {
        request
            .extensions()
            .get()
            .cloned()
            .unwrap_or(Principal::Unchecked)
    }

    /// Returns whether the caller may act as a peer.
    pub fn is_trusted(&self) -> bool {
        matches!(self, Principal::Unchecked | Principal::Peer)
    }

    /// Returns whether the caller has proved that it is a peer or a client.
    pub fn is_registered(&self) -> bool {
        matches!(self, Principal::Peer | Principal::Client(_))
    }

    /// Returns the caller's right on the volume with this name.
    pub fn right_on(&self, volume: &str) -> Right {
        match self {
            Principal::Unchecked | Principal::Peer => Right::Admin,
            Principal::Client(client) => client.right_on(volume),
            Principal::FormerPeer | Principal::Unknown | Principal::Anonymous => Right::None,
        }
    }

    /// Returns the quota (project) id of the directory to which the caller is confined in `volume`,
    /// or [`ProjectId::NONE`] if the caller is not confined.
    pub fn confinement(&self, volume: &str) -> ProjectId {
        let Principal::Client(client) = self else {
            return ProjectId::NONE;
        };
        client.confinement(volume)
    }

    /// Returns the highest right that the caller has on any volume.
    pub fn highest_right(&self) -> Right {
        let all = self.right_on(ALL_VOLUMES);
        let Principal::Client(client) = self else {
            return all;
        };
        client
            .rights
            .keys()
            .map(|it| client.right_on(it))
            .fold(all, Right::max)
    }

    /// Checks that the caller has at least the access right `right` on `volume`. The error is the
    /// denial message for the caller.
    pub fn require(&self, right: Right, volume: &str) -> Result<(), String> {
        let volume = if volume.is_empty() {
            ALL_VOLUMES
        } else {
            volume
        };
        match self.right_on(volume) >= right {
            true => Ok(()),
            false => Err(self.denial(&format!("the right {volume}={}", right.name()))),
        }
    }

    /// Checks that the caller may mount the volume with the given `id`. The error is the denial
    /// message for the caller.
    pub fn may_mount(&self, id: &[u8], view: &View) -> Result<Right, String> {
        let name = view
            .volumes
            .values()
            .find(|it| it.id == id)
            .map_or(ALL_VOLUMES, |it| &it.name);
        self.require(Right::ReadOnly, name)
            .map(|()| self.right_on(name))
    }

    /// Returns the error message for this caller when it lacks the key or right that `needed`
    /// describes.
    pub fn denial(&self, needed: &str) -> String {
        match self {
            Principal::Client(client) => format!(
                "client {} lacks {needed}: see 'mortar client list' and 'mortar client set' on a \
                 peer",
                client.name
            ),
            Principal::Unchecked | Principal::Peer => {
                format!("this command needs {needed}: run it on a peer, without --host")
            }
            Principal::FormerPeer | Principal::Unknown => UNKNOWN_KEY.to_owned(),
            Principal::Anonymous => NO_KEY.to_owned(),
        }
    }

    /// Returns the part of the registry state `view` that the caller may see. Volumes on which the
    /// caller has only read access are marked read-only, so that a mount refuses writes before they
    /// reach its page cache.
    pub fn restrict(&self, mut view: View) -> View {
        if self.right_on(ALL_VOLUMES) == Right::Admin {
            return view;
        }
        view.volumes.retain(|name, volume| {
            if self.right_on(name) == Right::ReadOnly {
                volume
                    .options
                    .insert(READ_ONLY.key.to_owned(), "on".to_owned());
            }
            if let Some(quotas) = &mut volume.quotas
                && self.right_on(name) < Right::Admin
            {
                quotas.confined_to = self.confinement(name).0;
                quotas.projects.retain(|id, _| *id == quotas.confined_to);
            }
            if let (Some(snapshots), project @ 1..) =
                (&mut volume.snapshots, self.confinement(name).0)
            {
                snapshots
                    .list
                    .retain(|it| it.contains(project) || it.outer_projects.contains(&project));
                snapshots.schedules.clear();
                snapshots.mirrors.clear();
            }
            if let Some(snapshots) = &mut volume.snapshots
                && self.right_on(name) < Right::Admin
            {
                snapshots.sessions.clear();
            }
            self.right_on(name) != Right::None
        });
        View {
            security: view.security.map(|it| it.public_part()),
            admin_allow: Vec::new(),
            ..view
        }
    }

    /// Returns whether a connection must be closed because a policy change has turned its caller's
    /// identity from `self` into `next`. True if a caller may no longer act as a peer, or if a
    /// client's record has changed.
    pub fn is_ended_by(&self, next: &Principal) -> bool {
        match self {
            Principal::Unchecked | Principal::Peer => !next.is_trusted(),
            Principal::Client(_) => self != next,
            Principal::FormerPeer | Principal::Unknown | Principal::Anonymous => false,
        }
    }
}
