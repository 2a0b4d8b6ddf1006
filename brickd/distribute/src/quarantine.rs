//! Runs the passes of [`super::core::quarantine`] in the background, and counts what they find.

mod schedule;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use brickd_namespace::plan::pointer_dir_of;
use brickd_store::brick::BrickError;
use bytes::Bytes;
use mortar_common::Gfid;
use mortar_common::ids::GfidGenerator;
use mortar_common::placement::Layout;
use mortar_sys::{Mutex, now_ms};
use tracing::debug;

use crate::Distributor;
use crate::core::list_entries;
use crate::core::quarantine::{self, Coverage};
use schedule::{QuarantinePass, Schedule};

/// The primary's in-memory state for the quarantine of its replica set.
#[derive(Default)]
pub struct Quarantine {
    schedule: Mutex<Schedule>,
    is_busy: AtomicBool,
    directories: Mutex<Vec<Gfid>>,
    /// Number of entries in the quarantine directories.
    visible_count: AtomicU64,
    /// Number of objects that the last pass failed to move there.
    postponed_count: AtomicU64,
    /// Names of the objects that have no pointer but must stay in [`Gfid::REMOTE`].
    stranded: Mutex<BTreeSet<Bytes>>,
}

impl Distributor {
    /// Triggers an early scan for local objects that have lost their directory entry, if any
    /// replica set of the volume has a new epoch. An object's entry can be stored in another set,
    /// and a new epoch may mean that the other set was lost or restored from a backup.
    ///
    /// `sum` is the sum of all sets' epoch numbers. A change since the previous call reveals a new
    /// epoch.
    pub fn set_epochs_of_volume(&self, sum: u64) {
        self.quarantine.schedule.lock().epochs(sum);
    }

    /// Schedules an early scan, because an object seems to have lost its directory entry.
    pub fn request_quarantine_scan(&self) {
        self.quarantine.schedule.lock().request_scan();
    }

    /// Returns the number of local objects known to have lost their directory entry in another
    /// replica set. Counts the entries of the quarantine directory as of the last pass, plus the
    /// objects that could not be moved there.
    pub fn quarantined_count(&self) -> u64 {
        let stranded = self.quarantine.stranded.lock().len() as u64;
        self.quarantine.visible_count.load(Ordering::Relaxed)
            + self.quarantine.postponed_count.load(Ordering::Relaxed)
            + stranded
    }

    /// Spawns the background task that quarantines local objects whose directory entry in another
    /// replica set is gone, much as fsck moves files to `lost+found`. Each run does one step: scan,
    /// recheck and quarantine, or recount. Does nothing if the volume has only one set, no step is
    /// due, or the task is running.
    pub(crate) fn spawn_quarantine_pass(&self) {
        let (state, began_ms) = (&self.quarantine, now_ms());
        let Some(layout) = self
            .layout()
            .filter(|_| !state.is_busy.load(Ordering::Acquire))
        else {
            return;
        };
        let quarantined = self.quarantined_count();
        let Some(pass) = state.schedule.lock().next_pass(began_ms, quarantined) else {
            return;
        };
        state.is_busy.store(true, Ordering::Release);
        self.in_background(move |this| {
            let state = &this.quarantine;
            let done = match pass {
                QuarantinePass::Scan => {
                    let scanned = this.scan_for_missing_pointers(&layout);
                    let (suspects, coverage) = scanned.unwrap_or_else(|failure| {
                        debug!(%failure, "quarantine: cannot read the brick to scan for objects that have \
                             lost their directory entry; will retry");
                        (BTreeSet::new(), Coverage::Partial)
                    });
                    state.schedule.lock().scan_finished((began_ms, now_ms()), suspects, coverage);
                    Ok(())
                }
                QuarantinePass::Confirm(names) => this.quarantine_confirmed(&layout, &names),
                QuarantinePass::Count => Ok(()),
            };
            let counting_ms = now_ms();
            if let Err(failure) = done.and_then(|()| this.count_quarantined()) {
                debug!(%failure, "quarantine: cannot list the objects that have lost their directory entry; \
                     will retry");
            }
            state.schedule.lock().count_finished((counting_ms, now_ms()));
            state.is_busy.store(false, Ordering::Release);
        });
    }

    /// Scans for objects to quarantine: non-empty local objects whose directory entry, stored in
    /// another replica set, is gone. Returns the on-brick names of the objects found, and whether
    /// the scan was complete. Omits objects that are already known to be impossible to quarantine.
    ///
    /// The scan also restores quarantined objects whose entry has reappeared.
    fn scan_for_missing_pointers(
        &self,
        layout: &Layout,
    ) -> Result<(BTreeSet<Bytes>, Coverage), BrickError> {
        let (mut suspects, coverage) = quarantine::scan(self, layout)?;
        self.locate_quarantine_dirs()?;
        if coverage == Coverage::Complete {
            self.quarantine
                .stranded
                .lock()
                .retain(|name| suspects.contains(name));
        }
        // Stranded objects have been reported already.
        let stranded = self.quarantine.stranded.lock();
        suspects.retain(|name| !stranded.contains(name));
        self.quarantine
            .postponed_count
            .fetch_min(suspects.len() as u64, Ordering::Relaxed);
        Ok((suspects, coverage))
    }

    fn quarantine_confirmed(
        &self,
        layout: &Layout,
        names: &BTreeSet<Bytes>,
    ) -> Result<(), BrickError> {
        let Some(slot) = layout.slot_in(self.index(), 0) else {
            return Ok(());
        };
        let new_gfid = GfidGenerator::default().generate_in(layout, slot);
        let left = quarantine::confirm(self, layout, names, new_gfid)?;
        self.quarantine.stranded.lock().extend(left.stranded);
        self.quarantine
            .postponed_count
            .store(left.postponed, Ordering::Relaxed);
        self.locate_quarantine_dirs()?;
        Ok(())
    }

    fn locate_quarantine_dirs(&self) -> Result<(), BrickError> {
        let found = quarantine::quarantine_dirs(self)?;
        *self.quarantine.directories.lock() = found;
        Ok(())
    }

    fn count_quarantined(&self) -> Result<(), BrickError> {
        let (directories, mut count) = (self.quarantine.directories.lock().clone(), 0);
        for directory in directories {
            count += list_entries(self, directory, directory)?.len() as u64;
            count += list_entries(self, pointer_dir_of(directory), directory)?.len() as u64;
        }
        self.quarantine
            .visible_count
            .store(count, Ordering::Relaxed);
        Ok(())
    }
}
