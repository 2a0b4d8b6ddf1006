//! What all members of a pool can do, so that no peer meets what its release does not know.
//!
//! Every release has a level ([`wire::LEVEL`]) and says it wherever it greets. A command of the registry
//! needs the level of the release that brought it ([`level_of`]): it is proposed only when every member
//! has that level, and from then on the pool has it (`View.level`), so that nobody below it joins.
//! What is not a command, such as a format that peers give each other, asks
//! [`Registry::require_level`] first.
//!
//! A member that is away has the level that it last said. A new member comes with its level (`Peer.level`), so
//! that all know it as soon as they know the member. Each peer asks those whose level is below its own: they may
//! have been upgraded. Members that joined through an older release are asked too.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use mortar_proto::control::Empty;
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::registry::{Command, Peer, SetOptions, command::What};
use mortar_proto::wire::{self, Speaks};

use super::disk::{Disk, Key, Put, Stored, Then, to_json};
use super::error::RegistryError;
use super::network::address;
use super::node::Node;
use super::{Inner, Registry};
use crate::options;

/// Longest wait for a peer to say what it can do, in milliseconds.
const ASK_MS: u64 = 500;
/// How often those that cannot do as much as this peer are asked again, in milliseconds.
const AGAIN_MS: u64 = 5000;
/// The same while one of them has never said what it can do.
const FIRST_AGAIN_MS: u64 = 500;
/// Peers remembered; a pool has fewer.
const KNOWN_MAX: usize = 256;

/// The level of the first release that knows this command.
///
/// A command with a new field that changes what it means is a new command here. Whoever adds one gives
/// it the level that [`wire::LEVEL`] has then grown to.
pub fn level_of(command: &Command) -> u32 {
    match &command.what {
        Some(What::SetOptions(command))
            if command.options.contains_key(options::ROOT_SQUASH_KEY) =>
        {
            wire::LEVEL_SERVICES
        }
        Some(What::SetOptions(command)) if sets_access(command) => wire::LEVEL_ACCESS,
        None
        | Some(
            What::PutPeer(_)
            | What::RemovePeer(_)
            | What::CreateVolume(_)
            | What::SetVolumeStatus(_)
            | What::DeleteVolume(_)
            | What::SetOptions(_)
            | What::ResetOptions(_)
            | What::ChangeEpoch(_)
            | What::SetBrickStatus(_)
            | What::FoundPool(_)
            | What::NewGeneration(_)
            | What::ReplaceBrick(_),
        ) => 0,
        Some(What::ChangeCopies(_)) => wire::LEVEL_COPIES,
        Some(What::AddSets(_) | What::SetRebalance(_)) => wire::LEVEL_SETS,
        Some(What::MoveSet(_)) => wire::LEVEL_MOVES,
        Some(What::SetAdminAllow(_)) => wire::LEVEL_ACCESS,
        Some(What::TakeClaim(_) | What::EndClaim(_)) => wire::LEVEL_SERVICES,
        Some(What::FenceLayout(_) | What::GiveUpSet(_) | What::AdoptDefinition(_)) => {
            wire::LEVEL_RECOVERY
        }
        Some(What::AddMisplaced(_) | What::SetSoleSync(_)) => wire::LEVEL_INTEGRITY,
    }
}

fn sets_access(command: &SetOptions) -> bool {
    options::OF_ACCESS
        .iter()
        .any(|key| command.options.contains_key(*key))
}

/// The levels that the other peers last said. Written down with the next write of the registry's file.
#[derive(Clone)]
pub struct Levels {
    disk: Disk,
    /// Taken before the lock of the disk's queue.
    known: Arc<Mutex<BTreeMap<u64, u32>>>,
}

impl Levels {
    /// As they were written down.
    pub fn new(disk: Disk, stored: &mut Stored) -> Self {
        Levels {
            disk,
            known: Arc::new(Mutex::new(std::mem::take(&mut stored.levels))),
        }
    }

    fn note(&self, peer: u64, level: u32) {
        let mut known = self.known();
        let old = known.get(&peer).copied();
        if old == Some(level) || old.is_none() && known.len() >= KNOWN_MAX {
            return;
        }
        known.insert(peer, level);
        // Plain numbers are always fit for JSON. Handed over under the lock: an older map must not
        // be written after a newer one.
        if let Ok(written) = to_json(&*known) {
            self.disk
                .write(vec![Put::Meta(Key::Levels, written)], Then::Lazy);
        }
    }

    /// What a member can do, as it last said or else when it joined. `None` = nobody has told.
    fn of(&self, peer: &Peer) -> Option<u32> {
        let said = self.known().get(&peer.id).copied();
        said.or((peer.level > 0).then_some(peer.level))
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<u64, u32>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Registry {
    /// What every other member of the pool is known to be able to do.
    pub fn level_of_others(&self) -> u32 {
        let others = self.inner.node().map(|node| {
            let others = self.inner.others(&node).into_iter();
            others.map(|peer| node.levels.of(&peer).unwrap_or(0)).min()
        });
        others.flatten().unwrap_or(wire::LEVEL)
    }

    /// Passes when every member of the pool has at least this level, also those that are away.
    ///
    /// # Errors
    /// [`RegistryError::Refused`] with the hosts that lack it, or that never said what they can do.
    pub async fn require_level(&self, level: u32) -> Result<(), RegistryError> {
        self.run(move |inner| async move { inner.require_level(level).await })
            .await
    }

    /// As [`Registry::require_level`], for a thread that is not async.
    ///
    /// # Errors
    /// As [`Registry::require_level`].
    pub fn require_level_blocking(&self, level: u32) -> Result<(), RegistryError> {
        self.run_blocking(move |inner| async move { inner.require_level(level).await })
    }
}

impl Inner {
    pub(super) async fn require_level(&self, level: u32) -> Result<(), RegistryError> {
        let Some(node) = self.node() else {
            return Ok(());
        };
        if level <= self.life().applied.state().view.level {
            return Ok(());
        }
        let others = self.others(&node);
        self.ask_levels(&node, &others).await;
        match refusal(level, &others, |peer| node.levels.of(peer)) {
            Some(sentence) => Err(RegistryError::Refused(sentence)),
            None => Ok(()),
        }
    }

    /// Why a host cannot join this pool: it would meet what it does not know.
    pub(super) fn refusal_of_level(&self, host: &str, speaks: &Speaks) -> Option<String> {
        let used = self.life().applied.state().view.level;
        (speaks.level < used).then(|| {
            format!(
                "{host} runs Mortar {}, which does not know all that this pool uses: upgrade Mortar \
                 on {host}, then probe it again",
                speaks.release
            )
        })
    }

    /// A peer of this pool with what it can do as far as this one knows, for a host that joins.
    pub(super) fn with_level(&self, peer: Peer) -> Peer {
        let level = match self.node() {
            Some(node) if node.pool.peer != peer.id => node.levels.of(&peer).unwrap_or(0),
            _ => wire::LEVEL,
        };
        Peer { level, ..peer }
    }

    /// This peer has joined a pool, whose members it was told.
    pub(super) fn note_levels(&self, members: &[Peer]) {
        let Some(node) = self.node() else { return };
        let told = members.iter().filter(|peer| peer.level > 0);
        told.for_each(|peer| node.levels.note(peer.id, peer.level));
    }

    /// The members but this one, as the view has them.
    fn others(&self, node: &Node) -> Vec<Peer> {
        let life = self.life();
        let state = life.applied.state();
        let others = state.members.iter().filter(|id| **id != node.pool.peer);
        let others = others.filter_map(|id| state.view.peers.get(id));
        others.cloned().collect()
    }

    async fn ask_levels(&self, node: &Node, peers: &[Peer]) {
        let asks = peers.iter().map(|peer| async move {
            let channel = self.connections.channel(peer).ok()?;
            let limit = Duration::from_millis(ASK_MS);
            let mut client = PoolClient::new(channel);
            let answer = tokio::time::timeout(limit, client.identify(Empty {})).await;
            let greeting = answer.ok()?.ok()?.into_inner();
            if greeting.peer != peer.id {
                self.connections.is_wrong(&address(peer));
            }
            (greeting.peer == peer.id).then(|| node.levels.note(peer.id, greeting.speaks().level))
        });
        futures::future::join_all(asks).await;
    }
}

/// Asks those that are not known to do as much as this peer, until the registry ends.
pub async fn run(inner: Weak<Inner>) {
    loop {
        let mut pause_ms = AGAIN_MS;
        {
            let Some(inner) = inner.upgrade() else { return };
            if *inner.stopping.borrow() {
                return;
            }
            if let Some(node) = inner.node() {
                let mut others = inner.others(&node);
                others.retain(|peer| node.levels.of(peer) < Some(wire::LEVEL));
                inner.ask_levels(&node, &others).await;
                let is_unknown = |peer: &Peer| node.levels.of(peer).is_none();
                if others.iter().any(is_unknown) {
                    pause_ms = FIRST_AGAIN_MS;
                }
            } else {
                pause_ms = FIRST_AGAIN_MS;
            }
        }
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }
}

fn refusal(level: u32, others: &[Peer], level_of: impl Fn(&Peer) -> Option<u32>) -> Option<String> {
    let hosts = |lacks: &dyn Fn(Option<u32>) -> bool| {
        let lacking = others.iter().filter(|peer| lacks(level_of(peer)));
        let hosts: Vec<&str> = lacking.map(|peer| peer.host.as_str()).collect();
        hosts.join(", ")
    };
    let old = hosts(&|known| known.is_some_and(|known| known < level));
    if !old.is_empty() {
        return Some(format!(
            "not all peers know this yet: upgrade Mortar on {old}"
        ));
    }
    let unknown = hosts(&|known| known.is_none());
    (!unknown.is_empty()).then(|| {
        format!(
            "it is not known whether {unknown} can do this, as it does not answer: start brickd there, \
             or detach the peer"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_member_has_to_have_the_level() {
        let peer = |id, host: &str| Peer {
            id,
            host: host.to_owned(),
            ..Peer::default()
        };
        let others = [peer(1, "gfs01"), peer(2, "gfs02"), peer(3, "gfs03")];
        let told = |levels: [Option<u32>; 3]| {
            refusal(2, &others, |peer| levels[peer.id as usize - 1]).unwrap_or_default()
        };
        assert_eq!(told([Some(2), Some(3), Some(2)]), "");
        let old = told([Some(1), Some(2), Some(0)]);
        assert!(old.ends_with("upgrade Mortar on gfs01, gfs03"), "{old}");
        let unknown = told([Some(2), None, Some(2)]);
        assert!(unknown.contains("gfs02 can do this"), "{unknown}");
        assert_eq!(refusal(2, &[], |_| None), None);
    }
}
