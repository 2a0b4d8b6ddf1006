//! Restores sets from snapshots that were taken at any step, and checks the result.

use std::collections::BTreeMap;

use brickd::brick::Store;
use brickd::replica::primary::plan::fake_store::FakeStore;
use brickd::replica::primary::plan::is_internal;
use mortar_common::Gfid;
use mortar_common::placement::SetIndex;

use super::ledger::Ledger;
use super::model::Kind;
use super::{Bug, Scheduler, World};

#[derive(Default)]
pub(super) struct Backups {
    /// The snapshot of each set, and the highest generation that it may contain.
    snapshots: BTreeMap<SetIndex, (FakeStore, u64)>,
    /// The length of each file that an intact set had at the restore.
    survivors: BTreeMap<Gfid, u64>,
}

impl Backups {
    pub fn take(&mut self, world: &World, set: SetIndex) {
        let store = world.set(set).store.snapshot();
        let text = store
            .get_xattr(Gfid::POINTERS, b"trusted.mortar-generation")
            .unwrap_or_default();
        let generation = String::from_utf8_lossy(&text).parse().unwrap_or(0);
        if !self.snapshots.contains_key(&set) || world.one_in(3) {
            world.trace(|| format!("{set:?} is backed up"));
            self.snapshots.insert(set, (store, generation));
        }
    }

    /// Restores one or more of the sets that `is_eligible` accepts, given their snapshot's generation.
    pub fn restore(
        &mut self,
        scheduler: &mut Scheduler,
        is_eligible: impl Fn(SetIndex, u64) -> bool,
    ) {
        let world = scheduler.world.clone();
        let (before, mut restored) = (world.walk(), Vec::new());
        for (set, (store, generation)) in std::mem::take(&mut self.snapshots) {
            if is_eligible(set, generation) && (restored.is_empty() || world.one_in(4)) {
                world.trace(|| format!("{set:?} is restored"));
                scheduler.kill_primary(set);
                restored.extend(world.set(set).store.gfids());
                world.set(set).restore(store);
                if world.bug == Some(Bug::NoGeneration) {
                    world.set(set).generation.set(generation);
                }
            }
        }
        for node in before
            .tree
            .0
            .values()
            .filter(|it| !restored.contains(&it.gfid))
        {
            if let Kind::File(len @ 1..) = node.kind {
                self.survivors.insert(node.gfid, len);
            }
        }
    }

    /// Checks a settled volume whose quarantine has run.
    pub fn check(&self, world: &World, ledger: &Ledger) {
        let (walk, mut owners) = (world.walk(), BTreeMap::new());
        for set in world.indexes() {
            let store = &world.set(set).store;
            for gfid in store
                .gfids()
                .into_iter()
                .filter(|it| !is_internal(*it) && *it != Gfid::ROOT)
            {
                let object = store.object(gfid).unwrap();
                assert_eq!(owners.insert(gfid, set), None, "{gfid} is also in {set:?}");
                let links = if object.mode & libc::S_IFMT == libc::S_IFDIR {
                    1
                } else {
                    object.nlink
                };
                assert!(
                    walk.names_of(gfid) <= links,
                    "{gfid} has more names than links"
                );
                let has_data = object.mode & libc::S_IFMT == libc::S_IFREG && object.size > 0;
                assert!(
                    !has_data || walk.homes.contains_key(&gfid),
                    "{gfid} in {set:?} is unreachable"
                );
            }
            for directory in [Gfid::MIGRATIONS, Gfid::RENAME_INTENTS, Gfid::SUPERSEDED] {
                assert_eq!(world.entries(set, directory), [], "{directory} of {set:?}");
            }
        }
        assert_eq!(walk.unlinked.first(), None, "a pointer lacks its link");
        for gfid in &walk.dangling {
            assert_eq!(
                owners.get(gfid),
                None,
                "a pointer to {gfid} leads to another set"
            );
        }
        for (gfid, len) in self
            .survivors
            .iter()
            .filter(|(it, _)| !ledger.files[it].may_be_removed)
        {
            let size = owners
                .get(gfid)
                .map(|set| world.set(*set).store.object(*gfid).unwrap().size);
            assert!(
                size >= Some(*len),
                "{gfid} had {len} bytes, and now has {size:?}"
            );
        }
    }
}
