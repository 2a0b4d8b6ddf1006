//! The table of incoming connections. A change of the policy closes those that it demotes.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use mortar_net::Fingerprint;
use mortar_proto::control::ConnectedClient;
use mortar_proto::data::Hello;

use super::{Authenticator, Principal, State};

/// Ends a connection, without blocking.
type Closer = Box<dyn FnOnce() + Send>;

/// How a caller has connected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transport {
    /// Without TLS.
    Plaintext,
    /// With TLS, and with this key unless it is an HTTPS client.
    Tls(Option<Fingerprint>),
}

impl Transport {
    /// Returns the fingerprint of the key that the caller presented in the TLS handshake, or `None`
    /// if it presented none or uses plaintext.
    pub fn key(self) -> Option<Fingerprint> {
        match self {
            Transport::Plaintext => None,
            Transport::Tls(key) => key,
        }
    }
}

/// The listener's connection limits bound its size.
#[derive(Default)]
pub(super) struct Table {
    last: u64,
    open: HashMap<u64, Entry>,
}

struct Entry {
    key: Option<Fingerprint>,
    principal: Principal,
    client: Option<ConnectedClient>,
    close: Closer,
}

/// Keeps a connection in the table until it is dropped.
pub struct Registration {
    authenticator: Arc<Authenticator>,
    number: u64,
    /// How the caller has connected.
    pub transport: Transport,
}

impl Authenticator {
    /// Registers an incoming connection, so that a change of the security policy can close it
    /// through `close`. Call this before any of its requests is authorized.
    pub fn register(
        self: &Arc<Self>,
        transport: Transport,
        close: impl FnOnce() + Send + 'static,
    ) -> Registration {
        let (mut state, key) = (self.lock(), transport.key());
        let entry = Entry {
            key,
            principal: state.principal(key),
            client: None,
            close: Box::new(close),
        };
        let table = &mut state.connections;
        table.last += 1;
        table.open.insert(table.last, entry);
        Registration {
            authenticator: Arc::clone(self),
            number: table.last,
            transport,
        }
    }

    /// Returns the clients that are connected to this host: mounts, and processes that hold a
    /// `mortar lock` or a group membership.
    pub fn connected_clients(&self) -> HashSet<ConnectedClient> {
        let describe = |it: &Entry| {
            Some(ConnectedClient {
                has_key: it.principal.is_registered(),
                ..it.client.clone()?
            })
        };
        self.lock()
            .connections
            .open
            .values()
            .filter_map(describe)
            .collect()
    }
}

impl State {
    pub(super) fn take_demoted(&mut self) -> Vec<Closer> {
        let mut open = std::mem::take(&mut self.connections.open);
        let demoted = open.extract_if(|_, entry| {
            std::mem::replace(&mut entry.principal, self.principal(entry.key))
                .is_ended_by(&entry.principal)
        });
        let demoted = demoted.map(|(_, entry)| entry.close).collect();
        self.connections.open = open;
        demoted
    }
}

impl Registration {
    /// Returns the identity that the key of this connection has under the current security policy.
    pub fn principal(&self) -> Principal {
        self.authenticator.principal(self.transport.key())
    }

    /// Records that this connection belongs to the mount at `address` that sent the handshake
    /// `hello`. An empty `hello` stands for a `mortar lock` or `mortar member` process.
    pub fn set_client(&self, address: IpAddr, hello: &Hello) {
        let client = ConnectedClient {
            address: address.to_canonical().to_string(),
            process: hello.from_incarnation,
            volume: mortar_common::VolumeId::from_slice(&hello.volume)
                .map_or(Vec::new(), |it| it.0.to_vec()),
            has_key: false,
        };
        if let Some(entry) = self
            .authenticator
            .lock()
            .connections
            .open
            .get_mut(&self.number)
        {
            entry.client = Some(client);
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // The entry may hold the last reference to the socket, so it outlives the lock.
        let _entry = self
            .authenticator
            .lock()
            .connections
            .open
            .remove(&self.number);
    }
}
