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
    /// Schedules a background pass over all forwarding records.
    pub(in crate::replica::primary) fn schedule_forwarding(&self) {
        self.relocations
            .has_forwarding_records
            .store(true, Ordering::Release);
    }

    /// Returns whether there may be unprocessed forwarding records of migrated files.
    pub(in crate::replica::primary) fn has_forwarding_records(&self) -> bool {
        self.relocations
            .has_forwarding_records
            .load(Ordering::Acquire)
    }

    /// Processes the forwarding records of migrated files: updates their pointers in other replica
    /// sets to the new home. Records that cannot be resolved yet are retried later. Only one thread
    /// at a time runs this.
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
                return debug!(%failure, "cannot list the forwarding records of migrated files");
            }
        };
        let objects = records.iter().filter_map(|record| {
            let name = std::str::from_utf8(&record.name).ok()?;
            name.parse().ok()
        });
        // Skip files that are still being migrated: their outcome is not known yet.
        let (copied, settled): (Vec<Gfid>, Vec<Gfid>) =
            objects.partition(|object| self.relocations.dirty.is_tracked(*object));
        let is_unresolved = |part: &&[Gfid]| !self.resolve_forwarding_records(part);
        let unresolved = settled.chunks(REPOINT_BATCH).filter(is_unresolved).count();
        if unresolved > 0 || !copied.is_empty() {
            self.schedule_forwarding();
        }
    }

    /// Resolves the forwarding records of `objects`: updates the remote pointer of each migrated
    /// file, or cleans up an aborted migration. Returns whether all the records were removed.
    fn resolve_forwarding_records(self: &Arc<Self>, objects: &[Gfid]) -> bool {
        let mut steps = Vec::new();
        let mut updates: BTreeMap<SetIndex, Vec<PointerUpdate>> = BTreeMap::new();
        let mut all_removed = true;
        for object in objects {
            match self.with_internal_context(|context| context.forwarding_action(*object)) {
                Ok(None) => {}
                Ok(Some(ForwardingAction::Abort(step))) => steps.push(step),
                Ok(Some(ForwardingAction::Redirect {
                    entry_set: named_by,
                    repoint,
                    on_redirected: done,
                    on_pointer_missing: unnamed,
                })) => {
                    let of_set = updates.entry(named_by).or_default();
                    of_set.push((repoint, [done, unnamed]));
                }
                Err(error) => {
                    debug!(%error, %object, "cannot evaluate the forwarding record of a migrated file");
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
                            "another replica set failed to update its pointer to a migrated file"
                        );
                        all_removed = false;
                    }
                }
            }
        }
        for step in steps {
            if let Err(reason) = self.run_internal_step(&step) {
                debug!(?reason, "removal of a forwarding record postponed");
                all_removed = false;
            }
        }
        all_removed
    }
}
