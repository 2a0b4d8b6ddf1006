//! How commands show the peers that a `registry recover` has left in another generation of the pool.

use std::collections::{BTreeSet, HashMap};

use mortar_proto::control::{BrickState, CopyRole};
use mortar_proto::registry::View;

/// Returns the status message for a peer whose registry has been separate from this peer's since a
/// forced `registry recover`.
pub(super) fn other_generation_message(host: &str) -> String {
    format!(
        "{host} and this peer have had separate registries since 'registry recover': run 'mortar \
         peer probe {host}' to reunite them"
    )
}

/// Marks the bricks of the peers in `other_generation` as offline and evicted, and returns the
/// updated `states`. Those peers have had a separate registry since a `registry recover`, so their
/// own reports do not apply here.
pub(super) fn mask_other_generations(
    view: &View,
    mut states: HashMap<u64, BrickState>,
    other_generation: &BTreeSet<u64>,
) -> HashMap<u64, BrickState> {
    let bricks = view.volumes.values().flat_map(|volume| &volume.bricks);
    for brick in bricks.filter(|brick| other_generation.contains(&brick.peer)) {
        let Some(state) = states.get_mut(&brick.id) else {
            continue;
        };
        let host = view.peers.get(&brick.peer).map_or("?", |peer| &peer.host);
        state.online = false;
        state.set_role(CopyRole::CopyOut);
        state.detail = other_generation_message(host);
    }
    states
}
