//! Processes forwarding records: when a file migrates on to a third replica set, tells the set that
//! holds its pointer about the new home. See `plan/forwarding.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mortar_common::Gfid;
use mortar_common::placement::SetIndex;
use mortar_proto::data::Repoint;
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use tracing::debug;

use crate::replica::Replica;
use crate::replica::primary::plan::ForwardingAction;

/// A request to update a pointer in another set, and the local steps to run if it succeeds (first)
/// or if the pointer no longer exists (second).
type PointerUpdate = (Repoint, [Box<Step>; 2]);

/// Number of pointer updates batched under one fsync.
const REPOINT_BATCH: usize = 64;

impl Replica {
    /// Schedules a background update of the directory entries that other replica sets hold for
    /// files that have migrated out of this set. Only sets a flag;
    /// [`Self::process_forwarding_records`] does the work.
    pub(in crate::replica::primary) fn schedule_forwarding(&self) {
        self.relocations
            .has_forwarding_records
            .store(true, Ordering::Release);
    }

    /// Returns whether other replica sets may still need to be told the new location of files that
    /// have migrated out of this set. A forwarding record keeps that location until the set that
    /// holds the file's directory entry has updated the entry.
    pub(in crate::replica::primary) fn has_forwarding_records(&self) -> bool {
        self.relocations
            .has_forwarding_records
            .load(Ordering::Acquire)
    }

    /// Tells other replica sets the new location of migrated files whose directory entries they
    /// hold, and cleans up aborted migrations. Does nothing unless `schedule_forwarding` was called
    /// since the last run. Reschedules itself if a file is still migrating or an update fails. Only
    /// one thread at a time runs this.
    pub(in crate::replica::primary) fn process_forwarding_records(self: &Arc<Self>) {
        if !self
            .relocations
            .has_forwarding_records
            .swap(false, Ordering::AcqRel)
        {
            return;
        }
        let records = match self.list_all_entries(Gfid::FORWARDING) {
            Ok(records) => records,
            Err(failure) => {
                self.schedule_forwarding();
                return debug!(%failure, "rebalance: cannot list the migrated files whose directory entries in other \
                     replica sets need updating; will retry");
            }
        };
        let objects = records.iter().filter_map(|record| {
            let name = std::str::from_utf8(&record.name).ok()?;
            name.parse().ok()
        });
        // Skip files that are still being migrated: their outcome is not known yet.
        let (migrating, settled): (Vec<Gfid>, Vec<Gfid>) =
            objects.partition(|object| self.relocations.dirty.is_tracked(*object));
        let is_unresolved = |part: &&[Gfid]| !self.resolve_forwarding_records(part);
        let unresolved = settled.chunks(REPOINT_BATCH).filter(is_unresolved).count();
        if unresolved > 0 || !migrating.is_empty() {
            self.schedule_forwarding();
        }
    }

    /// Finishes the migrations of `objects`: updates each file's directory entry in another replica
    /// set, or cleans up if the migration was aborted. Then removes the file's forwarding record,
    /// which held its new location. Returns whether all the records were removed.
    fn resolve_forwarding_records(self: &Arc<Self>, objects: &[Gfid]) -> bool {
        let mut steps = Vec::new();
        let mut updates: BTreeMap<SetIndex, Vec<PointerUpdate>> = BTreeMap::new();
        let mut all_removed = true;
        for object in objects {
            match self.with_internal_context(|context| context.forwarding_action(*object)) {
                Ok(None) => {}
                Ok(Some(ForwardingAction::Abort(step))) => steps.push(step),
                Ok(Some(ForwardingAction::Redirect {
                    entry_set: entry_set_index,
                    repoint,
                    on_redirected: done,
                    on_pointer_missing: unnamed,
                })) => {
                    let of_set = updates.entry(entry_set_index).or_default();
                    of_set.push((repoint, [done, unnamed]));
                }
                Err(error) => {
                    debug!(%error, %object, "rebalance: cannot read the record of a file's migration to another \
                         replica set; will retry");
                    all_removed = false;
                }
            }
        }
        for (set, updates) in updates {
            let pointer = |at: usize| updates[at].0.pointer.unwrap_or_default();
            let ops = updates.iter().map(|(op, _)| OpKind::Repoint(op.clone()));
            let results = self.run_remote_ops_durably(set, ops.collect(), &pointer);
            all_removed &= results.len() == updates.len();
            for (result, (_, [done, unnamed])) in results.iter().zip(&updates) {
                match result.errno {
                    0 => steps.push(done.clone()),
                    libc::ESTALE => steps.push(unnamed.clone()),
                    errno => {
                        debug!(
                            errno,
                            set = set.0,
                            "rebalance: another replica set failed to update a directory entry \
                             with the new location of a migrated file; will retry"
                        );
                        all_removed = false;
                    }
                }
            }
        }
        for step in steps {
            if let Err(reason) = self.run_internal_step(&step) {
                debug!(
                    ?reason,
                    "rebalance: cannot remove the record of a finished or aborted file \
                     migration; will retry"
                );
                all_removed = false;
            }
        }
        all_removed
    }
}
