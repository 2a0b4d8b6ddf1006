//! Volume definitions as stored on bricks: a view that contains only that volume.
//!
//! A registry that was restored from an old backup, or whose data directories were all rolled back,
//! may lack replica sets and bricks. The first brick that holds a later definition rolls it forward.
//!
//! [`super::revisions`] decides that where it can. The rules here compare and merge the fields one
//! by one, and cover only some of them. They apply to definitions that have diverged, lack
//! revisions, or are of another generation.

use std::collections::HashMap;

use mortar_proto::registry::{Epoch, Peer, ReplicaSet, Restored, View, Volume};

use super::super::host_names::has_host_name;

/// Builds the volume definition that each brick of `volume` stores: a copy of the registry `view`
/// without other volumes, locks and group memberships. The result is also a valid registry backup.
pub fn of(view: &View, volume: &Volume) -> View {
    View {
        index: view.index,
        pool: view.pool,
        generation: view.generation,
        peers: view.peers.clone(),
        volumes: HashMap::from([(volume.name.clone(), volume.clone())]),
        level: view.level,
        snapshot_settings: view.snapshot_settings,
        admin_allow: view.admin_allow.clone(),
        claims: Vec::new(),
        security: view.security.clone(),
        inventory: super::inventory::of_volume(view, volume),
    }
}

/// Returns whether two definitions describe the same volume configuration, so that the copy stored
/// on a brick need not be rewritten. Ignores frequently changing fields: the registry version, and
/// each replica set's epoch, epoch ancestry, generation and last flushed change. Also ignores the
/// pool's feature level (op-version).
pub fn is_same(one: &View, other: &View) -> bool {
    let lasting = |view: &View| {
        let mut view = View {
            index: 0,
            level: 0,
            ..view.clone()
        };
        for set in view.volumes.values_mut().flat_map(|it| &mut it.sets) {
            (set.epoch, set.history, set.sole_sync) = (None, Vec::new(), None);
            set.generation = 0;
            set.skipped.clear();
        }
        view
    };
    lasting(one) == lasting(other)
}

/// Returns whether `stored`, the definition in a brick, describes the same pool and `volume` as the
/// registry `view`, but with different options, quotas or security settings.
pub fn has_other_settings(stored: &View, view: &View, volume: &Volume) -> bool {
    stored.volumes.get(&volume.name).is_some_and(|theirs| {
        (stored.pool, &theirs.id) == (view.pool, &volume.id)
            && (&theirs.options, &theirs.quotas, &stored.security)
                != (&volume.options, &volume.quotas, &view.security)
    })
}

/// Tags every volume in the registry backup `backup` as restored, so that a newer definition found
/// later on one of its bricks can update it. The tag holds `id`, which identifies this restore, and
/// the volume's version, bricks and options in the backup.
pub fn mark_restored(backup: &mut View, id: u64) {
    let mut volumes = std::mem::take(&mut backup.volumes);
    for volume in volumes.values_mut() {
        let mut origin = Restored {
            id,
            ..Restored::default()
        };
        record_bricks(&mut origin, backup, volume);
        record_options(&mut origin, backup, volume);
        volume.restored = Some(origin);
    }
    backup.volumes = volumes;
}

/// Returns whether a brick's definition `stored` is newer than `volume` in the registry `view`.
pub fn is_later(stored: &View, view: &View, volume: &Volume) -> bool {
    is_later_than_backup(stored, volume)
        || has_later_layout(stored, view, volume)
        || has_lost_quotas(stored, view, volume)
}

/// Returns whether `stored`, the volume definition in a brick, is newer than the registry's
/// `volume` only in its quotas. That brick can run while the registry catches up.
pub fn has_lost_quotas(stored: &View, view: &View, volume: &Volume) -> bool {
    stored.generation == view.generation
        && has_later_quotas(stored, volume)
        && !is_later_than_backup(stored, volume)
        && !has_later_layout(stored, view, volume)
}

fn has_later_quotas(stored: &View, volume: &Volume) -> bool {
    let version = |it: &Volume| it.quotas.as_ref().map(|it| it.version);
    stored
        .volumes
        .get(&volume.name)
        .is_some_and(|theirs| theirs.id == volume.id && version(theirs) > version(volume))
}

/// Returns whether `stored`, the volume definition in a brick, has a later layout than `volume` in
/// the registry `view`. This detects a rollback of all peers' data directories, which the registry
/// cannot detect itself: its index simply continues from the old value. Layout versions are
/// comparable only if no `registry recover` lies between them.
fn has_later_layout(stored: &View, view: &View, volume: &Volume) -> bool {
    stored.volumes.get(&volume.name).is_some_and(|theirs| {
        theirs.id == volume.id
            && (theirs.next_set_index() > volume.next_set_index()
                || theirs.retired_sets.len() > volume.retired_sets.len()
                || stored.generation == view.generation
                    && theirs.layout_version > volume.layout_version)
    })
}

/// Returns whether a brick holds a newer definition of `volume` than the registry backup from which
/// the volume was restored. The brick's definition, `stored`, is newer if it has a later version or
/// records a rebalance, options or quotas that `volume` lacks.
///
/// Returns `false` if `volume` was never restored. A definition that was written after the restore,
/// or for another volume, is ignored.
fn is_later_than_backup(stored: &View, volume: &Volume) -> bool {
    let (Some(restored), Some(theirs)) = (&volume.restored, stored.volumes.get(&volume.name))
    else {
        return false;
    };
    theirs.id == volume.id
        && theirs.restored.as_ref().map(|it| it.id) != Some(restored.id)
        && (version_of(stored, theirs) > (restored.generation, restored.index)
            || has_later_options(stored, theirs, restored)
            || theirs.rebalance.is_some() && volume.rebalance.is_none()
            || has_later_quotas(stored, volume)
            || theirs.moves_directories && !volume.moves_directories)
}

/// Returns the version of `volume`'s definition in the registry copy `stored`, for deciding which
/// of two definitions is newer. The version is the pair (number of registry recoveries, registry
/// version).
///
/// A volume restored from a backup keeps the backup's version until its list of bricks changes.
/// Otherwise the restore would look newer than the definitions stored on the bricks.
fn version_of(stored: &View, volume: &Volume) -> (u64, u64) {
    match &volume.restored {
        Some(from) if from.bricks == brick_ids(volume) => (from.generation, from.index),
        Some(_) | None => (stored.generation, stored.index),
    }
}

/// Returns the version of the options of `volume` in the registry copy `stored`, as (number of
/// registry recoveries, counter). It is separate from [`version_of`], because a changed option must
/// not make a stale list of bricks look current.
fn options_version_of(stored: &View, volume: &Volume) -> (u64, u64) {
    volume
        .restored
        .as_ref()
        .map_or((stored.generation, stored.index), options_version)
}

fn options_version(origin: &Restored) -> (u64, u64) {
    match (origin.options_generation, origin.options_index) {
        (0, 0) => (origin.generation, origin.index),
        recorded => recorded,
    }
}

/// Raises the version of a restored volume's options in `origin`, after they have changed. The
/// registry's index cannot serve as that version, because each restore sets it back.
pub(super) fn raise_options_version(origin: &mut Restored, generation: u64) {
    let old = options_version(origin);
    origin.options_generation = old.0.max(generation);
    origin.options_index = old.1.saturating_add(1);
}

fn has_later_options(stored: &View, theirs: &Volume, restored: &Restored) -> bool {
    options_version_of(stored, theirs) > options_version(restored)
}

/// Brings a volume that was restored from an outdated registry backup up to date in `view`. Takes
/// the bricks, their peers and the options from `stored`, the newer volume definition found on a
/// brick. If options were changed since the restore, the current options are kept. Does nothing
/// unless `stored` is newer than the backup, or has a later layout or later quotas.
///
/// Fails on a conflict: `stored` and the current volume both list other bricks than the backup.
pub(super) fn adopt(view: &mut View, stored: &View) -> Result<(), String> {
    let theirs = only_volume(stored)?;
    let mut volume = super::volume_mut(view, &theirs.name)?.clone();
    if has_later_quotas(stored, &volume) {
        volume.quotas.clone_from(&theirs.quotas);
        super::quotas::cancel_deletions(&mut volume);
        view.level = view.level.max(stored.level);
        view.volumes.insert(volume.name.clone(), volume.clone());
    }
    let Some(mut restored) = volume
        .restored
        .clone()
        .filter(|_| is_later_than_backup(stored, &volume))
    else {
        return adopt_after_rollback(view, stored, theirs, volume);
    };
    let is_newer = version_of(stored, theirs) > (restored.generation, restored.index);
    if is_newer && brick_ids(theirs) != restored.bricks {
        if brick_ids(&volume) != restored.bricks {
            return Err(format!(
                "the bricks of volume {} changed after the registry backup was taken, and again \
                 after it was restored, so the two definitions conflict: restore again, and probe \
                 all hosts before you change the volume",
                volume.name
            ));
        }
        super::check_sets(theirs)?;
        let peers = peers_of(view, stored, theirs)?;
        adopt_bricks(&mut volume, theirs, &peers);
        view.peers.extend(peers.into_values().map(|it| (it.id, it)));
    }
    if has_later_options(stored, theirs, &restored) {
        let are_unchanged = volume.options == restored.options;
        record_options(&mut restored, stored, theirs);
        match are_unchanged {
            true => volume.options.clone_from(&theirs.options),
            false => raise_options_version(&mut restored, view.generation),
        }
    }
    if theirs.moves_directories && (is_newer || !volume.moves_directories) {
        adopt_migration_state(&mut volume, theirs);
    }
    volume.rebalance = volume.rebalance.or(theirs.rebalance);
    volume.layout_version = volume.layout_version.max(theirs.layout_version);
    super::snapshots::adopt_eras(&mut volume, theirs);
    if is_newer {
        super::snapshots::adopt_holds(&mut volume, theirs);
        record_bricks(&mut restored, stored, theirs);
    }
    volume.restored = Some(restored);
    view.level = view.level.max(stored.level);
    view.volumes.insert(volume.name.clone(), volume);
    Ok(())
}

fn only_volume(stored: &View) -> Result<&Volume, String> {
    let mut volumes = stored.volumes.values();
    match (volumes.next(), volumes.next()) {
        (Some(volume), None) => Ok(volume),
        _ => Err("a volume definition must contain exactly one volume".to_owned()),
    }
}

/// Replaces a volume in the registry `view` with `stored`, the definition found in a brick. Keeps
/// the volume's current status and any newer replica set epochs.
pub(super) fn replace(view: &mut View, stored: &View) -> Result<(), String> {
    let theirs = only_volume(stored)?;
    let ours = super::volume_mut(view, &theirs.name)?.clone();
    super::check_sets(theirs)?;
    let peers = peers_of(view, stored, theirs)?;
    let mut volume = with_state_of(&ours, theirs, &peers);
    for set in &mut volume.sets {
        let Some(ours) = ours.set(set.index) else {
            continue;
        };
        set.generation = set.generation.max(ours.generation);
        if set.epoch == ours.epoch {
            set.sole_sync = ours.sole_sync.or(set.sole_sync);
        }
    }
    super::quotas::cancel_deletions(&mut volume);
    volume.restored = ours.restored.map(|mut origin| {
        record_bricks(&mut origin, stored, theirs);
        record_options(&mut origin, stored, theirs);
        origin
    });
    view.peers.extend(peers.into_values().map(|it| (it.id, it)));
    view.level = view.level.max(stored.level);
    view.volumes.insert(volume.name.clone(), volume);
    Ok(())
}

/// Copies the migration state from the definition `theirs` to `volume`: the replica set that holds
/// the root, the sets being drained, and `exact_layouts`. Also enables directory moves. Does not
/// change the list of bricks.
fn adopt_migration_state(volume: &mut Volume, theirs: &Volume) {
    (volume.moves_directories, volume.exact_layouts) = (true, theirs.exact_layouts);
    volume.root_set = theirs.root_set;
    for set in &mut volume.sets {
        set.drain = theirs.set(set.index).map_or(set.drain, |it| it.drain);
    }
}

/// Updates `volume` in the registry `view` from `theirs`, its definition in a brick's copy
/// `stored`, if `theirs` has a later layout. Fails if `volume` has a brick that `theirs` never had,
/// because both definitions have then changed.
fn adopt_after_rollback(
    view: &mut View,
    stored: &View,
    theirs: &Volume,
    mut volume: Volume,
) -> Result<(), String> {
    if !has_later_layout(stored, view, &volume) {
        return Ok(());
    }
    let epochs = || theirs.sets.iter().flat_map(|set| &set.history);
    let is_known = |id: &u64| brick_ids(theirs).contains(id) || epochs().any(|it| it.lists(*id));
    let is_retired = |id: &u64| theirs.retired_sets.contains(&volume.set_of(*id));
    if !brick_ids(&volume)
        .iter()
        .all(|id| is_known(id) || is_retired(id))
    {
        return Err(format!(
            "the registry lists a brick of volume {} that this definition never had: give all \
             hosts an empty data directory, and run 'mortar registry restore' with the brick's \
             .mortar/definition.json",
            volume.name
        ));
    }
    super::check_sets(theirs)?;
    let peers = peers_of(view, stored, theirs)?;
    let layout_version = volume.layout_version.max(theirs.layout_version);
    adopt_bricks(&mut volume, theirs, &peers);
    volume.layout_version = layout_version;
    super::snapshots::adopt_eras(&mut volume, theirs);
    volume.options.clone_from(&theirs.options);
    volume.rebalance = volume.rebalance.or(theirs.rebalance);
    view.peers.extend(peers.into_values().map(|it| (it.id, it)));
    view.level = view.level.max(stored.level);
    view.volumes.insert(volume.name.clone(), volume);
    Ok(())
}

/// Maps the peer id of each brick of `volume`, as listed in the definition `stored`, to that host's
/// current peer record in `view`. Matches by id or by host and port, because hosts get new ids
/// after a registry restore. A host that is not in `view` maps to its stored record.
fn peers_of(view: &View, stored: &View, volume: &Volume) -> Result<HashMap<u64, Peer>, String> {
    let mut peers = HashMap::new();
    for brick in &volume.bricks {
        let old = stored.peers.get(&brick.peer);
        let old = old.ok_or(
            "a brick in the stored volume definition refers to a peer that the definition does \
             not list",
        )?;
        let is_it = |peer: &&Peer| {
            peer.id == old.id || (peer.port == old.port && has_host_name(peer, &old.host))
        };
        let known = view.peers.values().filter(is_it).min_by_key(|peer| peer.id);
        peers.insert(old.id, known.unwrap_or(old).clone());
    }
    Ok(peers)
}

fn adopt_bricks(volume: &mut Volume, theirs: &Volume, peers: &HashMap<u64, Peer>) {
    *volume = Volume {
        options: volume.options.clone(),
        quotas: volume.quotas.clone(),
        rebalance: volume.rebalance,
        revisions: volume.revisions.clone(),
        ..with_state_of(volume, theirs, peers)
    };
}

/// Returns the volume definition `theirs`, combined with the state that changes independently of a
/// definition: the status and any newer epochs of `volume`, and the current peer ids in `peers`.
fn with_state_of(volume: &Volume, theirs: &Volume, peers: &HashMap<u64, Peer>) -> Volume {
    let mut next = Volume {
        status: volume.status,
        ..theirs.clone()
    };
    for brick in &mut next.bricks {
        brick.peer = peers.get(&brick.peer).map_or(brick.peer, |peer| peer.id);
    }
    // A replica set may have moved to a newer epoch since the restore.
    let number = |set: &ReplicaSet| set.epoch.as_ref().map(|epoch| epoch.number);
    for set in &mut next.sets {
        let Some(ours) = volume.set(set.index) else {
            continue;
        };
        let fits = |epoch: &Epoch| {
            epoch
                .in_sync
                .iter()
                .all(|it| set.bricks.contains(&it.brick))
        };
        if number(ours) > number(set) && ours.epoch.as_ref().is_some_and(fits) {
            (set.epoch, set.history) = (ours.epoch.clone(), ours.history.clone());
        }
        // The definition may be older than the end of a copy.
        set.filling.clear();
    }
    next
}

fn record_bricks(origin: &mut Restored, stored: &View, volume: &Volume) {
    (origin.generation, origin.index) = version_of(stored, volume);
    origin.bricks = brick_ids(volume);
}

fn record_options(origin: &mut Restored, stored: &View, volume: &Volume) {
    (origin.options_generation, origin.options_index) = options_version_of(stored, volume);
    origin.options.clone_from(&volume.options);
}

fn brick_ids(volume: &Volume) -> Vec<u64> {
    volume.bricks.iter().map(|brick| brick.id).collect()
}

#[cfg(test)]
mod tests {
    use mortar_common::placement::Layout;
    use mortar_proto::layout::to_ranges;
    use mortar_proto::registry::command::What;
    use mortar_proto::registry::{Brick, Command, RollForward, SetOptions};

    use super::super::{Change, State, revisions};
    use super::*;

    /// Returns a view at `index` with a volume that has one replica set per brick. Brick N is on
    /// host `hN`.
    fn view(index: u64, bricks: &[u64]) -> View {
        let peer = |id: u64| Peer {
            id,
            host: format!("h{id}"),
            ..Peer::default()
        };
        let brick = |id: u64| Brick {
            id,
            peer: id,
            ..Brick::default()
        };
        let set = |(index, id): (u32, &u64)| ReplicaSet {
            index,
            bricks: vec![*id],
            ..ReplicaSet::default()
        };
        let volume = Volume {
            name: "v".to_owned(),
            bricks: bricks.iter().copied().map(brick).collect(),
            sets: (0..).zip(bricks).map(set).collect(),
            layout: to_ranges(&Layout::even(bricks.len() as u32)),
            options: HashMap::from([("index".to_owned(), index.to_string())]),
            ..Volume::default()
        };
        View {
            index,
            peers: bricks.iter().map(|id| (*id, peer(*id))).collect(),
            volumes: HashMap::from([("v".to_owned(), volume)]),
            ..View::default()
        }
    }

    fn restored(index: u64, bricks: &[u64]) -> View {
        let mut backup = view(index, bricks);
        mark_restored(&mut backup, 7);
        backup
    }

    fn volume(view: &mut View) -> &mut Volume {
        view.volumes.get_mut("v").unwrap()
    }

    #[test]
    fn the_latest_definition_wins_in_any_order() {
        let stored = [view(5, &[1]), view(20, &[1, 2]), view(30, &[1, 2, 3])];
        for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
            let mut now = restored(10, &[1]);
            for at in order {
                adopt(&mut now, &stored[at]).unwrap();
            }
            assert_eq!(brick_ids(volume(&mut now)), [1, 2, 3]);
            assert_eq!(volume(&mut now).options["index"], "30");
            assert_eq!(now.peers.len(), 3);
        }
    }

    #[test]
    fn an_abandoned_restore_does_not_hide_a_later_definition() {
        let mut abandoned = view(10, &[1]);
        mark_restored(&mut abandoned, 6);
        abandoned.generation += 1;
        let mut now = restored(10, &[1]);
        for stored in [abandoned, view(20, &[1, 2])] {
            adopt(&mut now, &stored).unwrap();
        }
        assert_eq!(brick_ids(volume(&mut now)), [1, 2]);
    }

    #[test]
    fn a_second_restore_adopts_the_options_that_were_set_after_the_first() {
        let mut first = view(10, &[1]);
        mark_restored(&mut first, 6);
        first.generation += 1;
        let mut set = |value: &str| {
            super::super::change_options(&mut first, "v", |it| {
                it.extend([("index".to_owned(), value.to_owned())])
            })
            .unwrap();
            first.clone()
        };
        // The last change returns to the value in the backup.
        let stored = [set("3"), set("10"), view(20, &[1, 2])];
        for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
            let mut now = restored(10, &[1]);
            for at in order {
                adopt(&mut now, &stored[at]).unwrap();
            }
            assert_eq!(brick_ids(volume(&mut now)), [1, 2]);
            assert_eq!(volume(&mut now).options["index"], "10");
            assert!(
                !stored
                    .iter()
                    .any(|it| is_later(it, &now, &now.volumes["v"]))
            );
        }
    }

    #[test]
    fn changes_since_the_restore_are_never_undone() {
        let mut now = restored(10, &[1]);
        volume(&mut now).options.clear();
        volume(&mut now).bricks[0].id = 9;
        let written_since = View {
            index: 99,
            ..now.clone()
        };
        assert!(!is_later(&written_since, &now, &now.volumes["v"]));
        adopt(&mut now, &view(20, &[1])).unwrap();
        assert_eq!(brick_ids(volume(&mut now)), [9]);
        assert!(volume(&mut now).options.is_empty());
        let before = now.clone();
        assert!(adopt(&mut now, &view(30, &[1, 2])).is_err());
        assert_eq!(now, before);
    }

    #[test]
    fn a_registry_rolls_forward_unless_it_has_changed_since() {
        let apply = |state: &mut State, id, what| {
            let command = Command { what: Some(what) };
            state.apply(0, &Change { id, command }).refusal
        };
        let set = |old: &State, id: u64| {
            let options = HashMap::from([("index".to_owned(), id.to_string())]);
            let (mut state, volume) = (old.clone(), "v".to_owned());
            assert_eq!(
                apply(
                    &mut state,
                    id,
                    What::SetOptions(SetOptions { volume, options })
                ),
                ""
            );
            state
        };
        let mut old = set(&State::from_view(view(10, &[1])), 1);
        let (stored, diverged) = (set(&set(&old, 2), 3), set(&old, 4));
        let is_behind = |it: &State| revisions::continues(&stored.view, &it.view.volumes["v"]);
        assert!(is_behind(&old) && !is_behind(&stored) && !is_behind(&diverged));
        let roll = |expect_index| {
            let stored = Some(stored.view.clone());
            What::RollForward(RollForward {
                stored,
                expect_index,
            })
        };
        assert_ne!(apply(&mut old, 5, roll(10)), "");
        assert_eq!(apply(&mut old, 6, roll(11)), "");
        assert_eq!(old.view.volumes, stored.view.volumes);
    }

    #[test]
    fn a_rolled_back_registry_adopts_a_later_layout_unless_both_have_changed() {
        let mut now = view(50, &[1]);
        for stored in [view(20, &[1, 2]), view(15, &[1])] {
            adopt(&mut now, &stored).unwrap();
            assert_eq!(brick_ids(volume(&mut now)), [1, 2]);
        }
        let mut replaced = view(50, &[9]);
        assert!(adopt(&mut replaced, &view(20, &[1, 2])).is_err());
        assert_eq!(replaced, view(50, &[9]));
    }
}
