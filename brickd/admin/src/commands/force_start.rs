//! Handles a replica set in which no replica can safely become primary: adds recovery advice to the
//! status, and makes a brick primary on the administrator's command.

use std::time::Duration;

use mortar_admin_common::health::{LISTED_MAX, brick_name, by_cause, listed};
use mortar_common::ids::random_id;
use mortar_proto::control::{BrickState, CopyReason, CopyRole};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{ChangeEpoch, Copy, Epoch, Peer, ReplicaSet, Volume, VolumeStatus};
use mortar_proto::restore_marks::RestoreMark;

use super::POLL_INTERVAL;
use super::generations::mask_other_generations;
use super::{AdminService, Refusal, START_WAIT_MAX};

/// Maximum wait for running bricks to elect a primary. Replicas that started together take over one
/// after another, and the registry may need to elect a leader first.
const SERVE_WAIT_MAX: Duration = Duration::from_secs(10);

/// Whether a majority of the registry's voters is reachable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Quorum {
    Reachable,
    /// The registry has not replied in time, although all peers do.
    Slow,
    Missing,
}

/// Returns the replica sets of `volume` that have no primary among `bricks`.
fn sets_without_primary<'v, 'b>(
    volume: &'v Volume,
    bricks: impl Iterator<Item = &'b BrickState>,
) -> Vec<&'v ReplicaSet> {
    let serves = |brick: &&BrickState| brick.role() == CopyRole::CopyPrimary;
    let serving: Vec<u64> = bricks.filter(serves).map(|brick| brick.id).collect();
    let is_served = |set: &&ReplicaSet| set.bricks.iter().any(|brick| serving.contains(brick));
    let sets = volume.sets.iter();
    sets.filter(|set| !is_served(set)).collect()
}

/// Returns the name of a replica set for messages: "replica set N of volume V", or "volume V" if it
/// is the only set.
fn set_display_name(set: &ReplicaSet, volume: &Volume) -> String {
    match volume.sets.len() {
        0 | 1 => format!("volume {}", volume.name),
        _ => format!("replica set {} of volume {}", set.index, volume.name),
    }
}

/// Appends recovery commands to the status text (`detail`) of the bricks whose replica set has no
/// primary. Applies to bricks that are in split-brain or are waiting for another brick or peer.
/// Without a registry `quorum`, the advice begins with `registry recover`. A brick that only waits for
/// a slow registry gets none. Does nothing unless the volume is started.
pub(super) fn add_advice(volume: &Volume, bricks: &mut [BrickState], quorum: Quorum) {
    if volume.status() != VolumeStatus::VolumeStarted {
        return;
    }
    let awaits_answering_peers = |brick: &BrickState| match quorum {
        Quorum::Reachable => brick.reason() == CopyReason::ReasonRegistry,
        Quorum::Slow => true,
        Quorum::Missing => false,
    };
    let unserved = sets_without_primary(volume, bricks.iter());
    let ids: Vec<u64> = unserved
        .iter()
        .flat_map(|set| &set.bricks)
        .copied()
        .collect();
    let is_unserved = |brick: &&mut BrickState| ids.contains(&brick.id);
    let waits = |brick: &&mut BrickState| {
        brick.role() == CopyRole::CopyWaiting
            && !is_excluded_by_recovery(brick)
            && brick.reason() != CopyReason::ReasonUnknownBrick
            && !awaits_answering_peers(brick)
    };
    let split = bricks.iter_mut().filter(is_unserved);
    for brick in split.filter(|brick| is_split(brick)) {
        let recover = match quorum {
            Quorum::Reachable | Quorum::Slow => String::new(),
            Quorum::Missing => format!(
                "run 'mortar registry recover --force' on {}, then ",
                brick.host
            ),
        };
        let choice = source_brick_advice(&volume.name, &brick.host, &brick.path);
        brick.detail += &format!(". If the other replica is permanently lost, {recover}{choice}");
    }
    for brick in bricks.iter_mut().filter(is_unserved).filter(waits) {
        let (name, host, path) = (&volume.name, &brick.host, &brick.path);
        let force_command = format!("'mortar volume start {name} force {host}:{path}'");
        let advice = match quorum {
            Quorum::Reachable | Quorum::Slow => {
                format!("{force_command} resumes service with this brick's data")
            }
            Quorum::Missing => format!(
                "run 'mortar registry recover --force' on {host}, then {force_command} to resume service \
                 with this host's data"
            ),
        };
        brick.detail += &format!(
            ". If the brick or peer that this brick is waiting for is permanently lost, {advice}. \
             That can discard any changes that only the other replicas have. If a heal of this brick \
             was interrupted, files can mix old and new data, and those that it was renaming are \
             moved to .mortar/stray in the brick"
        );
        if !volume.all_snapshots().is_empty() {
            brick.detail += ". In all snapshots, the files of this set can become unreadable, so first \
                 copy those that you need with 'mortar salvage --snapshot'";
        }
        if was_never_in_sync(volume, brick.id) {
            brick.detail += ". Warning: this brick was never fully healed, so forcing it would lose the \
                 files that were not yet copied to it";
        }
    }
}

/// Returns whether `brick` has never been in sync although other bricks of its replica set have,
/// according to the set's history of epochs in the registry.
fn was_never_in_sync(volume: &Volume, brick: u64) -> bool {
    let set = volume.set_with(brick);
    let mut epochs = set
        .into_iter()
        .flat_map(|set| set.history.iter().chain(&set.epoch));
    let served = set.is_some_and(|set| set.epoch.as_ref().is_some_and(|it| !it.in_sync.is_empty()));
    served && !epochs.any(|epoch| epoch.lists(brick))
}

/// Returns whether the brick is fenced because of a split-brain.
fn is_split(brick: &BrickState) -> bool {
    brick.reason() == CopyReason::ReasonSplitBrain
}

/// Returns the advice on resolving a split-brain in favor of the brick `host:path`: the command,
/// and a warning that the other replica's changes are discarded.
fn source_brick_advice(volume: &str, host: &str, path: &str) -> String {
    format!(
        "'mortar volume heal {volume} split-brain source-brick {host}:{path}' resumes service \
         with this brick and discards the other replica's diverging changes"
    )
}

/// Returns whether the brick is kept from starting because `registry recover` re-formed the pool
/// without its host. Such a brick reports the waiting role but is not running (its incarnation is
/// 0).
pub(super) fn is_excluded_by_recovery(brick: &BrickState) -> bool {
    brick.role() == CopyRole::CopyWaiting && brick.incarnation == 0
}

/// Returns a message that explains why `sets` of `volume` have no primary. For one set, it has the
/// status and the advice of each brick. For several, it states each cause once.
pub(super) fn explain_no_primary(
    sets: &[&ReplicaSet],
    volume: &Volume,
    bricks: &[BrickState],
) -> String {
    let of_sets = bricks
        .iter()
        .filter(|brick| sets.iter().any(|it| it.bricks.contains(&brick.id)));
    let name_of = |brick: &&BrickState| brick_name(&brick.host, &brick.path);
    if let [set] = sets {
        let messages = Vec::from_iter(of_sets.map(|it| format!("{}: {}", name_of(&it), it.detail)));
        let what = match volume.sets.len() {
            0 | 1 => "the volume".to_owned(),
            _ => format!("replica set {}", set.index),
        };
        return format!(
            "no replica of {what} can become primary: {}",
            messages.join("; ")
        );
    }
    let cause = |brick: &&BrickState| {
        brick
            .detail
            .split(". ")
            .next()
            .unwrap_or_default()
            .to_owned()
    };
    let groups = by_cause(of_sets, cause);
    let causes = groups.iter().take(LISTED_MAX);
    let causes = causes.map(|it| format!("{}: {}", listed(it.iter().map(name_of)), cause(&it[0])));
    format!(
        "no replica of the replica sets {} can become primary: {}. 'mortar doctor' has the advice \
         for each brick",
        listed(sets.iter().map(|it| it.index.to_string())),
        Vec::from_iter(causes).join("; ")
    )
}

impl AdminService {
    /// Waits until every replica set of the started volume `name` has a primary. Times out if no
    /// further set gets one in 10 s, or in 3 s if the remaining sets have no running brick. The
    /// timeout error lists the status of each brick in those sets.
    pub(super) async fn wait_for_primaries(&self, name: &str) -> Result<(), Refusal> {
        let (mut began, mut fewest) = (tokio::time::Instant::now(), usize::MAX);
        loop {
            let view = self.registry.view();
            let volume = self.volume(name)?;
            let states = self.brick_states(&view, name).await;
            let states =
                mask_other_generations(&view, states, &self.registry.peers_in_other_generation());
            let unserved = sets_without_primary(&volume, states.values());
            if unserved.is_empty() {
                return Ok(());
            }
            if unserved.len() < fewest {
                (began, fewest) = (tokio::time::Instant::now(), unserved.len());
            }
            let mut bricks = unserved.iter().flat_map(|set| &set.bricks);
            let is_down = |brick: &u64| {
                let state = states.get(brick);
                state.is_none_or(|state| state.role() == CopyRole::CopyDown)
            };
            let timeout = match bricks.all(is_down) {
                true => START_WAIT_MAX,
                false => SERVE_WAIT_MAX,
            };
            if began.elapsed() >= timeout {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let status = self.volume_status(name).await;
        let volume = status.volume.unwrap_or_default();
        match &sets_without_primary(&volume, status.bricks.iter())[..] {
            [] => Ok(()),
            sets => Err(Refusal(format!(
                "the volume is started, but {}",
                explain_no_primary(sets, &volume, &status.bricks)
            ))),
        }
    }

    /// Forces `brick` to become the primary and only in-sync replica of its set, by committing a
    /// new epoch on the administrator's command. Fails if the set already has a primary, if the
    /// registry has no quorum, or if the brick is not running or is in split-brain.
    pub(super) async fn force_primary(&self, volume: &Volume, brick: u64) -> Result<(), Refusal> {
        let name = &volume.name;
        let view = self.registry.view();
        let states = self.brick_states(&view, name).await;
        let states =
            mask_other_generations(&view, states, &self.registry.peers_in_other_generation());
        let set = volume.set_with(brick);
        let unserved = sets_without_primary(volume, states.values());
        if let Some(set) = set.filter(|set| !unserved.contains(set)) {
            return Err(Refusal(format!(
                "{} already has a primary: there is no need to force a brick",
                set_display_name(set, volume)
            )));
        }
        let excluded = states
            .get(&brick)
            .filter(|state| is_excluded_by_recovery(state));
        if let Some(state) = excluded {
            return Err(Refusal(state.detail.clone()));
        }
        let not_running = || {
            Refusal(format!(
                "the specified brick is not running: 'mortar volume status {name}' shows why"
            ))
        };
        let place = volume.bricks.iter().find(|of_volume| of_volume.id == brick);
        let peer = place
            .and_then(|place| view.peers.get(&place.peer))
            .ok_or_else(not_running)?;
        if let Some(place) = place.filter(|_| states.get(&brick).is_some_and(is_split)) {
            // A forced epoch would not descend from this replica's ancestry, so the replica would
            // stay fenced.
            return Err(Refusal(format!(
                "{}:{} is fenced because of a split-brain and cannot be forced to become \
                 primary: start the other replica. If that replica is permanently lost, {}",
                peer.host,
                place.path,
                source_brick_advice(name, &peer.host, &place.path)
            )));
        }
        if let Err(why) = self.registry.current_view().await {
            let host = &peer.host;
            return Err(Refusal(format!(
                "{why}. If the other peers are permanently lost, run 'mortar registry recover \
                 --force' on {host}, then repeat this command"
            )));
        }
        let waited =
            tokio::time::timeout(START_WAIT_MAX, self.wait_incarnation(peer, name, brick)).await;
        let incarnation = waited.map_err(|_| not_running())?;
        let volume = self.volume(name)?;
        let set = volume.set_with(brick);
        let set = set.ok_or_else(|| Refusal(format!("volume {name} has no such brick")))?;
        let epoch = set.epoch.clone().unwrap_or_default();
        let next = Epoch {
            number: epoch.number + 1,
            id: random_id(),
            in_sync: vec![Copy { brick, incarnation }],
            primary: brick,
        };
        let command = ChangeEpoch {
            volume: name.clone(),
            set: set.index,
            expect_number: epoch.number,
            expect_id: epoch.id,
            lone: Vec::from_iter(self.restore_mark(name, set, &next).await),
            next: Some(next),
        };
        self.propose(What::ChangeEpoch(command)).await?;
        tracing::info!(
            volume = name,
            host = peer.host,
            "forced start: the brick chosen by the administrator is now the primary and only \
             in-sync replica of its set"
        );
        Ok(())
    }

    /// Returns a marker for the epoch history if the primary of the forced epoch `next` is a brick
    /// restored from a backup. The marker protects the newer data on the set's original bricks.
    ///
    /// Returns `None` for any other primary, or if an original brick that was last in sync is
    /// running: the administrator has then chosen against its changes, and no other disk has more.
    async fn restore_mark(&self, name: &str, set: &ReplicaSet, next: &Epoch) -> Option<Epoch> {
        let states = self.brick_states(&self.registry.view(), name).await;
        let first_missing = states.get(&next.primary)?.first_change_missing_in_copy;
        let members = set.epoch.iter().flat_map(|it| &it.in_sync);
        let is_original_running = members
            .filter_map(|it| states.get(&it.brick))
            .any(|it| it.incarnation != 0 && it.first_change_missing_in_copy == 0);
        (first_missing != 0 && !is_original_running)
            .then(|| RestoreMark::entry(next, first_missing))
    }

    /// Polls `peer` until its `brick` of volume `name` is running, and returns the id of that
    /// running instance (its incarnation). Never times out by itself. Other hosts are not queried,
    /// because a frozen one would use up the caller's timeout.
    async fn wait_incarnation(&self, peer: &Peer, name: &str, brick: u64) -> u64 {
        loop {
            let states = self.brick_states_on(peer, name).await.unwrap_or_default();
            match states.iter().find(|state| state.id == brick) {
                Some(state) if state.incarnation != 0 => return state.incarnation,
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}
