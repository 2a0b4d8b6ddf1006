//! The lease keys that a step breaks.

use brickd_store::steps::{Effect, for_each_effect, has_effect};
use mortar_common::Gfid;
use mortar_proto::data::RecallCause;
use mortar_proto::data::change::Step;
use mortar_proto::lease::LeaseKey;

/// A key to recall, and why.
pub type BrokenKey = (LeaseKey, RecallCause);

/// Returns the lease keys (cached objects, names and listings) that must be recalled from clients
/// before `steps` are applied.
pub fn broken_by<'a>(steps: impl IntoIterator<Item = &'a Step>) -> Vec<BrokenKey> {
    let mut keys = Vec::new();
    steps.into_iter().for_each(|step| add_keys(step, &mut keys));
    // The most specific cause of each key stays.
    keys.sort_unstable_by(|one, other| other.cmp(one));
    keys.dedup_by_key(|it| it.0);
    keys
}

/// Returns the lease keys (cached objects, names and listings) that must be recalled from clients
/// before `objects` migrate out of this replica set.
pub fn broken_by_migration(objects: &[Gfid]) -> Vec<BrokenKey> {
    let keys = objects.iter().flat_map(|it| {
        [
            LeaseKey::object,
            LeaseKey::entries,
            LeaseKey::names,
            LeaseKey::write,
        ]
        .map(|key| key(*it))
    });
    keys.map(|key| (key, RecallCause::RecallRevoked)).collect()
}

fn add_keys(step: &Step, keys: &mut Vec<BrokenKey>) {
    let is_hidden =
        |gfid: Gfid| gfid.is_link_dir() || gfid == Gfid::POINTERS || gfid.is_history_dir();
    let is_unseen = matches!(step, Step::Rename(it) if it.unseen)
        || matches!(step, Step::Unlink(it) if it.unseen);
    let shows_pointers = has_effect(step, |it| matches!(it, Effect::TouchesVisibleParent(_)));
    let changed = |key| (key, RecallCause::RecallChanged);
    if let Step::Delegate(step) = step
        && let Some(directory) = step.op.as_ref().and_then(|it| it.directory)
    {
        keys.extend(
            [LeaseKey::object, LeaseKey::entries, LeaseKey::names]
                .map(|key| changed(key(directory))),
        );
    }
    for_each_effect(step, |effect| {
        match *effect {
            Effect::Name { parent, .. } if is_hidden(parent) => {}
            Effect::Name { parent, name, .. } => {
                let cause = if is_unseen || parent.is_pointer() && !shows_pointers {
                    RecallCause::RecallRevoked
                } else if matches!(step, Step::Rmdir(_)) {
                    RecallCause::RecallRmdir
                } else {
                    RecallCause::RecallChanged
                };
                keys.extend([
                    (LeaseKey::name(parent, name), cause),
                    changed(LeaseKey::entries(parent)),
                ]);
                // An entry of this directory puts some other file in conflict.
                keys.extend(
                    (parent == Gfid::SPLIT).then_some((LeaseKey::ALL, RecallCause::RecallRevoked)),
                );
            }
            Effect::Creates(gfid)
            | Effect::Changes(gfid)
            | Effect::Renames(gfid)
            | Effect::Unlinks(gfid)
            | Effect::Removes(gfid) => {
                keys.extend(
                    (!is_hidden(gfid) && !gfid.is_pointer())
                        .then(|| changed(LeaseKey::object(gfid))),
                );
            }
            // The file has lost a link in another replica set.
            Effect::Needs(gfid) if matches!(step, Step::Settled(_)) => {
                keys.push(changed(LeaseKey::object(gfid)))
            }
            Effect::TouchesVisibleParent(parent) => keys.push(changed(LeaseKey::entries(parent))),
            // No client can reach an object that is freed.
            Effect::Frees(_) => {}
            Effect::Writes(..)
            | Effect::Reads(..)
            | Effect::Syncs(_)
            | Effect::Needs(_)
            | Effect::MovesDirectory
            | Effect::Opens(..)
            | Effect::OpensForRequester
            | Effect::Closes(..)
            | Effect::Locks(..)
            | Effect::Session(_) => {}
        }
    });
}
