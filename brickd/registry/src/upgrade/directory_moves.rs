//! Lets directories migrate in the volumes that still make room for clients of release 0.2.0.
//!
//! In such a volume every rename of a directory takes the root's lock, or only files migrate. The
//! leader proposes `AllowDirectoryMoves` for it. Other volumes are spared, because a search for a
//! missing object then asks every replica set.
//!
//! The command is a revision of the volume's definition. A registry that was rolled back must first
//! adopt the later definitions of the bricks, which it could not afterwards. So all bricks must run.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::control::{BrickState, VolumeName};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{AllowDirectoryMoves, Command, Volume, VolumeStatus};
use mortar_sys::task::join_all;
use tracing::{debug, info};

use crate::{LocalBricks, Registry};

/// Pause before each attempt. A volume's layout must stay the same for this long, because the new
/// layout version would make an `add-brick` in progress fail.
const PAUSE: Duration = Duration::from_secs(3);
/// Timeout for the states of a peer's bricks.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Migrates the volumes that need it, whenever this peer is the leader. Runs until it is dropped.
pub fn allow_directory_moves(
    registry: Registry,
    local: Arc<dyn LocalBricks>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut views = registry.subscribe();
        loop {
            let due = views.wait_for(|view| view.volumes.values().any(is_due));
            let Ok(view) = due.await.map(|it| Arc::clone(&it)) else {
                return;
            };
            tokio::time::sleep(PAUSE).await;
            for volume in view.volumes.values().filter(|it| is_due(it)) {
                if registry.leader().is_some_and(|it| it.0 == registry.id()) {
                    migrate(&registry, &local, volume).await;
                }
            }
        }
    })
}

fn is_due(volume: &Volume) -> bool {
    let is_old = !volume.has_no_old_clients || volume.rebalance.is_some();
    is_old
        && volume.is_distributed()
        && !volume.moves_directories
        && !volume.layout_fenced
        && volume.status() == VolumeStatus::VolumeStarted
}

async fn migrate(registry: &Registry, local: &Arc<dyn LocalBricks>, volume: &Volume) {
    let name = &volume.name;
    let peers = BTreeSet::from_iter(volume.bricks.iter().map(|it| it.peer));
    let queries = peers
        .into_iter()
        .map(|it| brick_states(registry, local, it, name));
    let states = join_all(queries).await;
    let states = Vec::from_iter(states.into_iter().flatten().flatten());
    let is_same = |it: &Volume| (&it.id, it.layout_version) == (&volume.id, volume.layout_version);
    let view = registry.view();
    let current = view.volumes.get(name).filter(|it| is_same(it));
    if !current.is_some_and(|it| all_bricks_agree(it, &states)) {
        return;
    }
    let what = Some(What::AllowDirectoryMoves(AllowDirectoryMoves {
        volume: name.clone(),
    }));
    match registry.propose(Command { what }).await {
        Ok(outcome) if outcome.refusal.is_empty() => {
            info!(
                volume = name,
                "directories may now migrate between the volume's replica sets"
            );
        }
        outcome => debug!(
            volume = name,
            ?outcome,
            "cannot let directories migrate yet"
        ),
    }
}

/// Returns whether every brick of `volume` runs, and has no later definition than the registry.
fn all_bricks_agree(volume: &Volume, states: &[BrickState]) -> bool {
    let agrees = |state: &&BrickState| state.online && !state.has_later_quotas;
    let agreeing = BTreeSet::from_iter(states.iter().filter(agrees).map(|it| it.id));
    volume.bricks.iter().all(|it| agreeing.contains(&it.id))
}

async fn brick_states(
    registry: &Registry,
    local: &Arc<dyn LocalBricks>,
    peer: u64,
    volume: &str,
) -> Option<Vec<BrickState>> {
    let volume = volume.to_owned();
    if peer == registry.id().0 {
        // Without a timeout, so that a hung disk blocks only one thread.
        let local = Arc::clone(local);
        return mortar_sys::task::run_blocking(move || local.states(&volume))
            .await
            .ok();
    }
    let channel = registry
        .connections()
        .channel(registry.view().peers.get(&peer)?);
    let mut client = PoolClient::new(channel.ok()?);
    let reply = tokio::time::timeout(QUERY_TIMEOUT, client.local_bricks(VolumeName { volume }));
    Some(reply.await.ok()?.ok()?.into_inner().bricks)
}

#[cfg(test)]
mod tests {
    use mortar_proto::registry::{Brick, Rebalance, ReplicaSet};

    use super::*;

    #[test]
    fn only_started_volumes_with_several_sets_and_an_old_state_are_due() {
        let after = |change: fn(&mut Volume)| {
            let mut volume = Volume {
                sets: vec![ReplicaSet::default(); 2],
                status: VolumeStatus::VolumeStarted.into(),
                ..Volume::default()
            };
            change(&mut volume);
            is_due(&volume)
        };
        assert!(after(|_| {}));
        assert!(after(
            |it| (it.has_no_old_clients, it.rebalance) = (true, Some(Rebalance::default()))
        ));
        assert!(!after(|it| it.has_no_old_clients = true));
        assert!(!after(|it| it.moves_directories = true));
        assert!(!after(|it| it.sets.truncate(1)));
        assert!(!after(|it| it.layout_fenced = true));
        assert!(!after(|it| it.set_status(VolumeStatus::VolumeCreated)));
    }

    #[test]
    fn a_brick_that_may_have_a_later_definition_defers_the_migration() {
        let brick = |id| Brick {
            id,
            ..Brick::default()
        };
        let volume = Volume {
            bricks: vec![brick(1), brick(2)],
            ..Volume::default()
        };
        let state = |id, online, has_later_quotas| BrickState {
            id,
            online,
            has_later_quotas,
            ..BrickState::default()
        };
        let with = |second| all_bricks_agree(&volume, &[state(1, true, false), second]);
        assert!(with(state(2, true, false)));
        assert!(!with(state(2, false, false)));
        assert!(!with(state(2, true, true)));
        assert!(!with(state(3, true, false)));
    }
}
