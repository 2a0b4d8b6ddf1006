//! Looks for peers and clients that are too old for this release, before the registry starts.
//!
//! Nothing is written, so the previous release can still take the data directory back.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use futures::future::BoxFuture;
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::control::{ClientState, VolumeName};
use mortar_proto::registry::Peer;
use mortar_proto::{INTER_SET_MOUNT_POINT, wire};
use mortar_sys::net::connect_async;
use mortar_sys::task::join_all;
use openraft::EntryPayload;
use tokio::runtime::Handle;

use super::auth::Authenticator;
use super::disk::{self, Stored, from_json};
use super::levels::identify;
use super::network::address;
use super::state::State;
use super::transport::MESSAGE_BYTES_MAX;
use super::{Connections, FILE, RegistryError};

/// Timeout for the identity of a member that is known to be recent. A member that is down delays
/// every start by up to this time.
const SHORT_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the identity of any other member, and for the list of a member's clients.
const LONG_TIMEOUT: Duration = Duration::from_secs(2);

/// The other members of the pool, as the data directory lists them.
pub struct StoredMembers {
    members: Vec<Member>,
    connections: Connections,
}

struct Member {
    peer: Peer,
    timeout: Duration,
    /// What was too old there at its last reply, or by its stored level.
    too_old: Vec<String>,
}

impl Member {
    fn new(peer: &Peer, stored_level: u32) -> Self {
        let (timeout, too_old) = match stored_level {
            wire::OLDEST_LEVEL.. => (SHORT_TIMEOUT, Vec::new()),
            _ => (LONG_TIMEOUT, vec![describe_stalled(peer)]),
        };
        Member {
            peer: peer.clone(),
            timeout,
            too_old,
        }
    }
}

impl StoredMembers {
    /// Reads the members from `data_dir`, which no registry may be using. Connections to them run on
    /// `runtime`.
    ///
    /// # Errors
    /// [`RegistryError::Storage`] if the data directory is unusable.
    pub fn read(data_dir: &Path, runtime: Handle) -> Result<Self, RegistryError> {
        let path = data_dir.join(FILE);
        let stored = disk::read_only(&path).map_err(|it| RegistryError::storage(&path, it))?;
        let state = latest_state(&stored).map_err(|error| {
            let why = format!("the registry's Raft snapshot is corrupt: {error}");
            RegistryError::storage(&path, why)
        })?;
        let me = stored.pool.as_ref().map(|it| it.peer);
        let others = state.members.iter().filter(|id| Some(**id) != me);
        let member =
            |peer: &Peer| Member::new(peer, *stored.levels.get(&peer.id).unwrap_or(&peer.level));
        let members = others.filter_map(|id| state.view.peers.get(id)).map(member);
        let dialer = Authenticator::open(data_dir)?.dialer().clone();
        Ok(StoredMembers {
            members: members.collect(),
            connections: Connections::new(runtime, dialer),
        })
    }

    /// Asks all members. Returns a sentence, with the cure, for each member that is too old, and for
    /// each such client of the other members. A member that does not reply yields what it last did
    /// if its port is still open, because a stalled brickd can resume. Otherwise it yields none.
    pub fn find_too_old(&mut self) -> BoxFuture<'_, BTreeSet<String>> {
        Box::pin(async move {
            let replies = join_all(self.members.iter().map(|it| self.ask(it))).await;
            let members = self.members.iter_mut().zip(replies);
            let found = join_all(members.map(|(member, reply)| async move {
                match reply {
                    Some(too_old) => (member.timeout, member.too_old) = (LONG_TIMEOUT, too_old),
                    None if member.too_old.is_empty() || is_listening(&member.peer).await => {}
                    None => return Vec::new(),
                }
                member.too_old.clone()
            }));
            found.await.into_iter().flatten().collect()
        })
    }

    async fn ask(&self, Member { peer, timeout, .. }: &Member) -> Option<Vec<String>> {
        let channel = self.connections.open_uncached(peer).ok()?;
        let identity = identify(channel.clone(), *timeout).await?;
        if identity.peer != peer.id {
            return Some(Vec::new());
        }
        let support = identity.version_support();
        if support.is_too_old() {
            return Some(vec![format!(
                "the peer {0} runs Mortar {1}: upgrade Mortar on {0}, or stop its brickd",
                peer.host, support.release
            )]);
        }
        let mut client = PoolClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let reply = tokio::time::timeout(LONG_TIMEOUT, client.local_bricks(VolumeName::default()));
        let bricks = reply.await.ok()?.ok()?.into_inner().bricks;
        let clients = bricks.iter().flat_map(|it| &it.clients);
        Some(clients.filter_map(describe_if_too_old).collect())
    }
}

/// Returns whether the port of `peer` accepts a connection.
async fn is_listening(peer: &Peer) -> bool {
    let Ok(uri) = format!("http://{}", address(peer)).parse() else {
        return false;
    };
    let connected = tokio::time::timeout(SHORT_TIMEOUT, connect_async(uri, None)).await;
    connected.is_ok_and(|it| it.is_ok())
}

fn describe_stalled(peer: &Peer) -> String {
    format!(
        "the peer {0} last ran an older release, and its brickd does not answer: upgrade Mortar \
         on {0}, or stop its brickd",
        peer.host
    )
}

/// Returns the state after all entries of the log. Some may be committed without this peer's knowledge.
fn latest_state(stored: &Stored) -> std::io::Result<State> {
    let (mut state, last) = match &stored.snapshot {
        Some((meta, bytes)) => (from_json(bytes)?, meta.last_log_id),
        None => (State::default(), None),
    };
    for (index, entry) in stored.entries.range(last.map_or(0, |it| it.index + 1)..) {
        if let EntryPayload::Normal(change) = &entry.payload {
            state.apply(*index, change);
        }
    }
    Ok(state)
}

fn describe_if_too_old(client: &ClientState) -> Option<String> {
    // A replica that a client has never connected to does not know its release. The primary does.
    let is_known = client.mount_point != INTER_SET_MOUNT_POINT && !client.release.is_empty();
    (is_known && client.level < wire::OLDEST_LEVEL).then(|| {
        format!(
            "{0}:{1} is mounted with Mortar {2}: unmount it, and upgrade Mortar on {0}",
            client.host, client.mount_point, client.release
        )
    })
}
