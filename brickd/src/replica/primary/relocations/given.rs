//! Processes forwarding records: when a file migrates on to a third replica set, tells the set that
//! holds its pointer about the new home. See `plan/given.rs`.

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
use crate::replica::primary::plan::Given;

/// A request to update a pointer in another set, and the local steps to run if it succeeds (first)
/// or if the pointer no longer exists (second).
type Told = (Repoint, [Box<Step>; 2]);

/// Number of pointer updates batched under one fsync.
const TOLD_AT_ONCE: usize = 64;

impl Replica {
    /// Schedules a background pass over all forwarding records.
    pub(in crate::replica::primary) fn settle_given_soon(&self) {
        self.relocations.has_given.store(true, Ordering::Release);
    }

    /// Returns whether there may be unprocessed forwarding records of migrated files.
    pub(in crate::replica::primary) fn has_given(&self) -> bool {
        self.relocations.has_given.load(Ordering::Acquire)
    }

    /// Processes the forwarding records of migrated files: updates their pointers in other replica
    /// sets to the new home. Records that cannot be resolved yet are retried later. Only one thread
    /// at a time runs this.
    pub(in crate::replica::primary) fn settle_given(self: &Arc<Self>) {
        if !self.relocations.has_given.swap(false, Ordering::AcqRel) {
            return;
        }
        let notes = match self.entries_of(Gfid::GIVEN) {
            Ok(notes) => notes,
            Err(failure) => {
                self.settle_given_soon();
                return debug!(%failure, "cannot list the forwarding records of migrated files");
            }
        };
        let objects = notes.iter().filter_map(|note| {
            let name = std::str::from_utf8(&note.name).ok()?;
            name.parse().ok()
        });
        // Skip files that are still being migrated: their outcome is not known yet.
        let (copied, settled): (Vec<Gfid>, Vec<Gfid>) =
            objects.partition(|object| self.relocations.watched.is_of(*object));
        let stay = |part: &&[Gfid]| !self.settle_notes(part);
        let staying = settled.chunks(TOLD_AT_ONCE).filter(stay).count();
        if staying > 0 || !copied.is_empty() {
            self.settle_given_soon();
        }
    }

    /// Resolves the forwarding records of `objects`: updates the remote pointer of each migrated
    /// file, or cleans up an aborted migration. Returns whether all the records were removed.
    fn settle_notes(self: &Arc<Self>, objects: &[Gfid]) -> bool {
        let mut steps = Vec::new();
        let mut told: BTreeMap<SetIndex, Vec<Told>> = BTreeMap::new();
        let mut are_gone = true;
        for object in objects {
            match self.with_context(|context| context.judge_given(*object)) {
                Ok(None) => {}
                Ok(Some(Given::Stayed(step))) => steps.push(step),
                Ok(Some(Given::Gone {
                    named_by,
                    repoint,
                    done,
                    unnamed,
                })) => {
                    let of_set = told.entry(named_by).or_default();
                    of_set.push((repoint, [done, unnamed]));
                }
                Err(error) => {
                    debug!(%error, %object, "cannot evaluate the forwarding record of a migrated file");
                    are_gone = false;
                }
            }
        }
        for (set, told) in told {
            let pointer = |at: usize| told[at].0.pointer.unwrap_or_default();
            let ops = told.iter().map(|(op, _)| OpKind::Repoint(op.clone()));
            let results = self.have_each_done(set, ops.collect(), &pointer);
            are_gone &= results.len() == told.len();
            for (result, (_, [done, unnamed])) in results.iter().zip(&told) {
                match result.errno {
                    0 => steps.push(done.clone()),
                    libc::ESTALE => steps.push(unnamed.clone()),
                    errno => {
                        debug!(
                            errno,
                            set = set.0,
                            "another replica set failed to update its pointer to a migrated file"
                        );
                        are_gone = false;
                    }
                }
            }
        }
        for step in steps {
            if let Err(reason) = self.housekeeping(&step) {
                debug!(?reason, "removal of a forwarding record postponed");
                are_gone = false;
            }
        }
        are_gone
    }
}
