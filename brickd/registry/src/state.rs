//! The registry's state and the commands that change it. Pure and deterministic, so all peers reach
//! the same state: no clock, randomness or I/O. A rejected command returns a message and changes
//! nothing.

pub mod command_levels;
pub mod definition;
mod drain;
pub mod geo;
mod inventory;
mod maintenance;
mod members;
mod quotas;
mod replace;
mod replicas;
mod restore_jobs;
pub mod revisions;
pub(crate) mod revocations;
mod security;
mod service_locks;
mod sets;
mod snapshots;

use std::collections::{BTreeSet, HashMap, VecDeque};

use mortar_common::name::volume_name_error;
use mortar_proto::registry::{
    Brick, ChangeEpoch, Command, CreateVolume, Epoch, NewGeneration, Outcome, PutPeer, RemovePeer,
    ReplicaSet, SetBrickStatus, SetVolumeStatus, View, Volume, VolumeStatus, command::What,
};
use serde::{Deserialize, Serialize};

use super::host_names::same_host;
use super::types::Change;
pub use command_levels::level_of;
pub use maintenance::obstacle_to_maintenance;
pub use quotas::quotas_disabled;
use replace::SetData;
pub use security::{NOT_SECURED, check_client_name};
pub use snapshots::check_none as check_no_snapshots;

/// Maximum number of past epochs kept per replica set; the oldest is dropped first.
pub const ANCESTRY_MAX: usize = 64;
/// Maximum number of peers in a pool.
pub const PEERS_MAX: usize = 256;
/// Maximum number of volumes in a pool.
pub const VOLUMES_MAX: usize = 1024;
/// Maximum number of bricks in a volume.
pub const BRICKS_MAX: usize = 1024;
/// Maximum number of claims in a pool.
pub const SERVICE_LOCKS_MAX: usize = 1024;
/// Size of the reply cache that deduplicates retried proposals.
const REPLY_CACHE_MAX: usize = 1024;
/// Number of detached peers remembered in order to reject their delayed messages.
const DETACHED_MAX: usize = 1024;

/// The complete replicated state: the public view plus the registry's internal bookkeeping.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    /// The state published to peers and clients.
    pub view: View,
    /// Peers that belong in the Raft membership. After `registry recover`, a peer can remain in the
    /// view because of its bricks, yet not be a member until it is probed again.
    pub members: BTreeSet<u64>,
    /// Detached peers with the log index of their removal, oldest first.
    pub detached: VecDeque<(u64, u64)>,
    answers: VecDeque<(u64, Outcome)>,
}

impl State {
    /// Creates a state with the registry contents `view` and no Raft members, detached peers or
    /// cached replies.
    pub fn from_view(view: View) -> Self {
        State {
            view,
            ..State::default()
        }
    }

    /// Applies the command in `change`, the Raft log entry at `log_index`, and returns its outcome.
    /// A rejected command leaves the registry contents unchanged. A retry of a recent change,
    /// recognized by its non-zero id, returns the cached outcome instead.
    pub fn apply(&mut self, log_index: u64, change: &Change) -> Outcome {
        if change.id != 0
            && let Some((_, outcome)) = self.answers.iter().find(|(id, _)| *id == change.id)
        {
            return outcome.clone();
        }
        let outcome = match self.address_conflict(&change.command) {
            Some(refusal) => Outcome {
                refusal,
                index: self.view.index,
            },
            None => apply(&mut self.view, &change.command),
        };
        if outcome.refusal.is_empty() {
            self.update_membership(log_index, &change.command);
            members::forget_reused_paths(&mut self.view);
            revisions::record(&mut self.view, change);
        }
        if change.id != 0 {
            self.answers.push_back((change.id, outcome.clone()));
            if self.answers.len() > REPLY_CACHE_MAX {
                self.answers.pop_front();
            }
        }
        outcome
    }

    /// Returns the Raft log index at which `peer` was detached from the pool, or `None` if no
    /// detach is on record. Only the last `DETACHED_MAX` detaches are remembered.
    pub fn detached_at(&self, peer: u64) -> Option<u64> {
        self.detached
            .iter()
            .find(|(id, _)| *id == peer)
            .map(|(_, at)| *at)
    }

    /// Updates the pool's member set and the list of detached peers after `command` was applied
    /// successfully.
    fn update_membership(&mut self, log_index: u64, command: &Command) {
        match &command.what {
            Some(What::PutPeer(PutPeer {
                peer: Some(peer),
                replaces,
                ..
            })) => {
                self.members.insert(peer.id);
                self.detached.retain(|(id, _)| *id != peer.id);
                if *replaces != 0 {
                    self.detach(*replaces, log_index);
                }
            }
            Some(What::RemovePeer(RemovePeer { id })) => self.detach(*id, log_index),
            Some(What::NewGeneration(_)) => {
                self.members.clear();
                self.detached.clear();
            }
            _ => {}
        }
    }

    fn detach(&mut self, id: u64, log_index: u64) {
        self.members.remove(&id);
        self.detached.push_back((id, log_index));
        if self.detached.len() > DETACHED_MAX {
            self.detached.pop_front();
        }
    }

    /// Returns an error message if `command` adds a peer at the host and port of another member
    /// without replacing that member. This can happen when a host has lost its data directory and
    /// so has a new peer id.
    fn address_conflict(&self, command: &Command) -> Option<String> {
        let Some(What::PutPeer(PutPeer {
            peer: Some(peer),
            replaces,
            ..
        })) = &command.what
        else {
            return None;
        };
        let old = self.view.peers.values().find(|old| {
            old.id != peer.id
                && old.id != *replaces
                && same_host(&old.host, &peer.host)
                && old.port == peer.port
                && self.members.contains(&old.id)
        })?;
        Some(format!(
            "{} port {} is already in the pool as the peer {}, but now has a different identity, \
             probably because it lost its data directory: probe it again",
            old.host, old.port, old.uuid
        ))
    }
}

/// Applies `command` to the registry contents `view` and returns the outcome. Success increments
/// the version and raises the pool's feature level (op-version) to the one that the command needs.
/// A rejected command leaves `view` unchanged.
pub fn apply(view: &mut View, command: &Command) -> Outcome {
    match apply_command(view, command) {
        Ok(()) => {
            view.index = view.index.saturating_add(1);
            view.level = view.level.max(level_of(command));
            Outcome {
                refusal: String::new(),
                index: view.index,
            }
        }
        Err(refusal) => Outcome {
            refusal,
            index: view.index,
        },
    }
}

fn apply_command(view: &mut View, command: &Command) -> Result<(), String> {
    match command
        .what
        .as_ref()
        .ok_or("empty or unknown registry command: does the sending peer run a newer release?")?
    {
        What::PutPeer(command) => put_peer(view, command),
        What::ChangeQuotas(command) => quotas::change(view, command),
        What::ChangeSnapshots(command) => snapshots::change(view, command),
        What::SetSnapshotSettings(settings) => snapshots::configure(view, *settings),
        What::ChangeSecurity(command) => security::change(view, command),
        What::RemovePeer(RemovePeer { id }) => remove_peer(view, *id),
        What::CreateVolume(CreateVolume { volume }) => create_volume(
            view,
            volume
                .as_ref()
                .ok_or("malformed command: the volume definition is missing")?,
        ),
        What::SetVolumeStatus(command) => set_volume_status(view, command),
        What::DeleteVolume(command) => delete_volume(view, &command.volume),
        What::SetOptions(command) => change_options(view, &command.volume, |options| {
            options.extend(command.options.clone())
        }),
        What::ResetOptions(command) => change_options(view, &command.volume, |options| {
            options.retain(|key, _| !command.keys.is_empty() && !command.keys.contains(key))
        }),
        What::ChangeEpoch(command) => change_epoch(view, command),
        What::SetBrickStatus(command) => set_brick_status(view, command),
        What::ReplaceBrick(command) => replace::replace_brick(view, command, SetData::Kept),
        What::GiveUpSet(command) => replace::replace_brick(view, command, SetData::Lost),
        What::AdoptDefinition(stored) => {
            definition::adopt(view, stored).map(|()| inventory::adopt(view, stored))
        }
        What::RollForward(command) => revisions::roll_forward(view, command),
        What::ChangeCopies(command) => replicas::change_replicas(view, command),
        What::MoveSet(command) => replicas::move_set(view, command),
        What::ChangeInventory(command) => inventory::change(view, command),
        What::ChangeMembers(command) => members::change(view, command),
        What::ForgetBrick(command) => members::forget_brick(view, command),
        What::SetMovable(command) => {
            let volume = volume_mut(view, &command.volume)?;
            volume.movable.clone_from(&command.bricks);
            Ok(())
        }
        What::AddSets(command) => sets::add_sets(view, command),
        What::AddMisplaced(command) => sets::add_misplaced(view, command),
        What::SetSoleSync(command) => sets::set_sole_sync(view, command),
        What::FenceLayout(command) => sets::fence_layout(view, command),
        What::SetRebalance(command) => sets::set_rebalance(view, command),
        What::AllowFileMoves(command) => sets::allow_file_moves(view, command),
        What::AllowDirectoryMoves(command) => drain::allow_directory_moves(view, command),
        What::SetOldClients(command) => drain::set_old_clients(view, command),
        What::DrainSet(command) => drain::drain_set(view, command),
        What::RetireSet(command) => drain::retire_set(view, command),
        What::RaiseGeneration(command) => sets::raise_generation(view, command),
        What::MoveRoot(command) => drain::move_root(view, command),
        What::SetAdminAllow(command) => {
            view.admin_allow.clone_from(&command.hosts);
            Ok(())
        }
        What::TakeClaim(command) => service_locks::take(view, command),
        What::EndClaim(command) => {
            view.claims.retain(|claim| claim.id != command.id);
            Ok(())
        }
        What::FoundPool(command) => {
            if view.pool != 0 {
                return Err("the pool has already been created".to_owned());
            }
            view.pool = command.pool;
            view.generation = 1;
            Ok(())
        }
        What::NewGeneration(command) => new_generation(view, command),
    }
}

fn change_options(
    view: &mut View,
    name: &str,
    change: impl FnOnce(&mut HashMap<String, String>),
) -> Result<(), String> {
    let generation = view.generation;
    let volume = volume_mut(view, name)?;
    change(&mut volume.options);
    if let Some(origin) = &mut volume.restored {
        definition::raise_options_version(origin, generation);
    }
    Ok(())
}

fn new_generation(view: &mut View, command: &NewGeneration) -> Result<(), String> {
    if command.generation <= view.generation {
        return Err(format!(
            "registry recovery rejected: the new pool generation {} is not newer than the \
             current generation {}",
            command.generation, view.generation
        ));
    }
    if let Some(start) = &command.view {
        *view = start.clone();
    }
    view.generation = command.generation;
    view.volumes.values_mut().for_each(quotas::cancel_deletions);
    inventory::pause_after_recovery(view);
    // This state may lack uses and revocations.
    view.security
        .iter_mut()
        .for_each(|it| it.enrollment_tokens.clear());
    Ok(())
}

fn put_peer(view: &mut View, command: &PutPeer) -> Result<(), String> {
    let peer = command
        .peer
        .as_ref()
        .ok_or("malformed command: the peer record is missing")?;
    let replaces = command.replaces;
    security::check_peer(view, peer.id, command)?;
    if peer.id == 0 || peer.host.is_empty() {
        return Err("malformed command: the peer record has no id or no host".to_owned());
    }
    if let Some(old) = view.peers.get(&replaces) {
        let same_address = same_host(&old.host, &peer.host) && old.port == peer.port;
        if !same_address || old.id == peer.id {
            return Err(format!(
                "cannot replace a peer with {}: the new peer must have the same host and port as \
                 the old one, and a different id",
                peer.host
            ));
        }
        view.peers.remove(&replaces);
        security::set_peer_key(view, replaces, None);
        let volumes = view.volumes.values_mut();
        for brick in volumes.flat_map(|volume| &mut volume.bricks) {
            if brick.peer == replaces {
                brick.peer = peer.id;
            }
        }
        inventory::replace_peer(view, replaces, peer.id);
    }
    if !view.peers.contains_key(&peer.id) && view.peers.len() >= PEERS_MAX {
        return Err(format!(
            "the pool has reached the limit of {PEERS_MAX} peers"
        ));
    }
    view.peers.insert(peer.id, peer.clone());
    if !command.key.is_empty() {
        security::set_peer_key(view, peer.id, Some(&command.key));
    }
    Ok(())
}

fn remove_peer(view: &mut View, id: u64) -> Result<(), String> {
    let Some(peer) = view.peers.get(&id) else {
        return Err(format!("peer {id:016x} is not part of cluster"));
    };
    let host = &peer.host;
    if view
        .volumes
        .values()
        .any(|volume| volume.bricks.iter().any(|brick| brick.peer == id))
    {
        return Err(format!(
            "Peer {host} hosts one or more bricks. If the peer is in not recoverable state then \
             use either replace-brick or remove-brick command with force to remove all bricks \
             from the peer and attempt the peer detach again."
        ));
    }
    members::check_detach(view, host)?;
    inventory::remove_peer(view, id);
    view.peers.remove(&id);
    security::set_peer_key(view, id, None);
    Ok(())
}

fn create_volume(view: &mut View, volume: &Volume) -> Result<(), String> {
    let name = &volume.name;
    if let Some(refusal) = volume_name_error(name) {
        return Err(refusal);
    }
    if let Some(old) = view.volumes.get(name) {
        return if old.id == volume.id && !volume.id.is_empty() {
            Ok(())
        } else {
            Err(format!("Volume {name} already exists"))
        };
    }
    if view.volumes.len() >= VOLUMES_MAX {
        return Err(format!(
            "the pool has reached the limit of {VOLUMES_MAX} volumes"
        ));
    }
    check_bricks(view, volume)?;
    check_sets(volume)?;
    view.volumes.insert(name.clone(), volume.clone());
    Ok(())
}

fn check_bricks(view: &View, volume: &Volume) -> Result<(), String> {
    if volume.bricks.is_empty() || volume.bricks.len() > BRICKS_MAX {
        return Err(format!("a volume must have 1 to {BRICKS_MAX} bricks"));
    }
    let mut ids = BTreeSet::new();
    let mut places = BTreeSet::new();
    for brick in &volume.bricks {
        let Some(peer) = view.peers.get(&brick.peer) else {
            return Err(format!(
                "the brick {} is on a host that is not part of the pool; probe it first",
                brick.path
            ));
        };
        let place = format!("{}:{}", peer.host, brick.path);
        if brick.id == 0 || !ids.insert(brick.id) {
            return Err(format!("the id of brick {place} is zero or a duplicate"));
        }
        if !places.insert((brick.peer, &brick.path)) {
            return Err(format!("Found duplicate exports {place}"));
        }
        check_unused(view, brick, None, &place)?;
    }
    Ok(())
}

/// Checks that `brick` can be added to `volume`: its host is in the pool, and its id and path are
/// unused. `volume` may hold changes that are not in `view` yet.
fn check_new_brick(view: &View, volume: &Volume, brick: &Brick) -> Result<(), String> {
    let Some(peer) = view.peers.get(&brick.peer) else {
        return Err(format!(
            "the brick {} is on a host that is not part of the pool; probe it first",
            brick.path
        ));
    };
    let place = format!("{}:{}", peer.host, brick.path);
    let is_same =
        |old: &Brick| old.id == brick.id || (old.peer == brick.peer && old.path == brick.path);
    if brick.id == 0 || volume.bricks.iter().any(is_same) {
        return Err(format!("{place} is already part of volume {}", volume.name));
    }
    check_unused(view, brick, None, &place)
}

/// Checks that no volume already has a brick with the same id, or the same host and path, as
/// `brick`. `replaced` is the id of a brick being replaced, which is ignored. `place` is HOST:PATH
/// for the error message.
fn check_unused(
    view: &View,
    brick: &Brick,
    replaced: Option<u64>,
    place: &str,
) -> Result<(), String> {
    let used = |other: &&Volume| {
        let mut bricks = other.bricks.iter().filter(|old| replaced != Some(old.id));
        bricks.any(|old| old.id == brick.id || (old.peer == brick.peer && old.path == brick.path))
    };
    match view.volumes.values().find(used) {
        Some(other) => Err(format!(
            "{place} is already part of a volume: {}",
            other.name
        )),
        None => Ok(()),
    }
}

fn check_sets(volume: &Volume) -> Result<(), String> {
    let known: BTreeSet<u64> = volume.bricks.iter().map(|brick| brick.id).collect();
    let mut placed = BTreeSet::new();
    for set in &volume.sets {
        for brick in &set.bricks {
            if !known.contains(brick) || !placed.insert(*brick) {
                return Err(format!(
                    "replica set {} of the volume lists an unknown or duplicate brick",
                    set.index
                ));
            }
        }
    }
    if placed != known {
        return Err("every brick of a volume must belong to exactly one replica set".to_owned());
    }
    let sets: BTreeSet<u32> = volume.sets.iter().map(|set| set.index).collect();
    let layout = volume.layout().map_err(|error| error.to_string())?;
    if layout.sets().any(|set| !sets.contains(&set.0)) {
        return Err(
            "the volume's layout assigns hash slots to a replica set that the volume does not have"
                .to_owned(),
        );
    }
    Ok(())
}

fn set_volume_status(view: &mut View, command: &SetVolumeStatus) -> Result<(), String> {
    let wanted = command.status();
    let volume = volume_mut(view, &command.volume)?;
    let name = &volume.name;
    match (volume.status(), wanted) {
        (VolumeStatus::VolumeStarted, VolumeStatus::VolumeStarted) => {
            Err(format!("Volume {name} already started"))
        }
        (VolumeStatus::VolumeStarted, VolumeStatus::VolumeStopped)
        | (_, VolumeStatus::VolumeStarted) => {
            volume.set_status(wanted);
            Ok(())
        }
        (_, VolumeStatus::VolumeStopped) => {
            Err(format!("Volume {name} is not in the started state"))
        }
        (_, VolumeStatus::VolumeCreated) => Err(format!(
            "Volume {name} already exists; it can only be started or stopped"
        )),
    }
}

fn delete_volume(view: &mut View, name: &str) -> Result<(), String> {
    if volume_mut(view, name)?.status() == VolumeStatus::VolumeStarted {
        return Err(format!(
            "Volume {name} has been started.Volume needs to be stopped before deletion."
        ));
    }
    snapshots::check_none(volume_mut(view, name)?)?;
    view.volumes.remove(name);
    security::forget_volume(view, name);
    Ok(())
}

fn set_brick_status(view: &mut View, command: &SetBrickStatus) -> Result<(), String> {
    let wanted = command.status();
    let volume = volume_mut(view, &command.volume)?;
    let brick = volume
        .bricks
        .iter_mut()
        .find(|brick| brick.id == command.brick)
        .ok_or_else(|| {
            format!(
                "brick {:016x} is not part of volume {}",
                command.brick, command.volume
            )
        })?;
    brick.set_status(wanted);
    let sets = volume.sets.iter_mut();
    sets.filter(|it| it.dismissed == command.brick)
        .for_each(|it| it.dismissed = 0);
    Ok(())
}

/// Changes a replica set's epoch (its primary and in-sync replicas) by compare-and-swap. Fails if
/// the current epoch is not the expected one or the new epoch is invalid; repeating an applied
/// change succeeds. The old epoch moves to the set's bounded ancestry, followed by any epochs that
/// the proposer created without quorum.
fn change_epoch(view: &mut View, command: &ChangeEpoch) -> Result<(), String> {
    // A log that is replayed from below this level must give the state that it gave before.
    let tracks_members = view.level >= command_levels::DISKS;
    let volume = volume_mut(view, &command.volume)?;
    let name = volume.name.clone();
    let set = volume
        .sets
        .iter_mut()
        .find(|set| set.index == command.set)
        .ok_or_else(|| format!("volume {name} has no replica set {}", command.set))?;
    let next = command
        .next
        .as_ref()
        .ok_or("malformed command: the next epoch is missing")?;
    let now = set.epoch.clone().unwrap_or_default();
    if now.id == next.id && now.number == next.number
        || set
            .history
            .iter()
            .any(|past| past.id == next.id && past.number == next.number)
    {
        return Ok(());
    }
    if (now.number, now.id) != (command.expect_number, command.expect_id) {
        return Err(format!(
            "epoch change rejected: replica set {} of volume {name} is at epoch {} ({:016x}), \
             not the expected {} ({:016x}); another change came first",
            command.set, now.number, now.id, command.expect_number, command.expect_id
        ));
    }
    check_epoch(set, &now, next)?;
    let is_forced = !command.lone.is_empty()
        || !now.in_sync.is_empty() && !now.in_sync.iter().any(|it| next.lists(it.brick));
    if now.id != 0 {
        set.history.push(now);
    }
    set.history.extend(command.lone.iter().cloned());
    let surplus = set.history.len().saturating_sub(ANCESTRY_MAX);
    set.history.drain(..surplus);
    set.epoch = Some(next.clone());
    members::record_epoch(set);
    if is_forced && tracks_members {
        members::record_forced_start(volume, command.set);
    }
    Ok(())
}

fn check_epoch(set: &ReplicaSet, now: &Epoch, next: &Epoch) -> Result<(), String> {
    if next.id == 0 || next.number <= now.number {
        return Err(format!(
            "epoch change rejected: the new epoch must have a number above {} and a non-zero id",
            now.number
        ));
    }
    if next.in_sync.is_empty() || next.primary != 0 && !next.lists(next.primary) {
        return Err(
            "epoch change rejected: the new epoch's list of in-sync replicas is empty or lacks \
             its primary"
                .to_owned(),
        );
    }
    if let Some(replica) = next
        .in_sync
        .iter()
        .find(|replica| !set.bricks.contains(&replica.brick))
    {
        return Err(format!(
            "epoch change rejected: brick {:016x} is not part of replica set {}",
            replica.brick, set.index
        ));
    }
    Ok(())
}

fn volume_mut<'v>(view: &'v mut View, name: &str) -> Result<&'v mut Volume, String> {
    view.volumes
        .get_mut(name)
        .ok_or_else(|| format!("Volume {name} does not exist"))
}

#[cfg(test)]
mod tests;
