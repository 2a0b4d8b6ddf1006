//! The list of damaged files that could not be repaired.
//!
//! The primary keeps the list in memory and stores it on all in-sync replicas, as the bucket
//! [`DAMAGED_BUCKET`] of `.mortar/sums`. It therefore survives failovers and brick replacement.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use brickd_repair::heal::query::if_exists;
use brickd_store::brick::{BrickError, Prospect};
use mortar_common::Gfid;
use mortar_proto::control::HealEntry;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{FileSums, Object, Op, StoreSums};
use mortar_sys::Mutex;
use tracing::warn;

use crate::Replica;
use crate::primary::replica_client::ReplicaClient;

/// The checksum bucket that stores the list. No handle directory has this number.
pub(super) const DAMAGED_BUCKET: u32 = u32::MAX - 1;
/// Maximum number of listed files. Further ones are only logged.
const LISTED_MAX: usize = 1000;

const DIRECTORY_REMEDY: &str = "the directory has lost an entry, and no replica in sync is intact: start the bricks that \
     are offline. If none is, save this directory from every brick, and look in lost+found and in the result of \
     'mortar salvage'. Then run \
     'mortar volume heal VOLUME accept PATH', and copy back what is missing";

/// The kind of damage in a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Damage {
    /// The file has a bad block or a lost range.
    Unreadable,
    /// No replica matches the stored checksum. The file is still served, because after a power
    /// failure its data can be newer than its version.
    Mismatch,
}

impl Damage {
    fn remedy(self, file: Gfid) -> &'static str {
        match self {
            Damage::Unreadable if is_history(file) => {
                "the file holds data of snapshots, and has an unreadable block or a range in which \
                 the replicas differ: one file or directory of those snapshots returns EIO, and a \
                 restore ends as incomplete. This report ends when they are deleted"
            }
            Damage::Unreadable => {
                "the file has an unreadable block, or a range in which the replicas differ: \
                 start the bricks that are offline. If none is, restore it from a backup, or copy the correct version from a brick to a \
                 temporary location and from there over the file. Do not copy from a brick that \
                 was rebuilt after the damage was found: it has only zeros in that range. 'mortar \
                 volume heal VOLUME accept PATH' keeps the bytes as they are, also in snapshots"
            }
            Damage::Mismatch if is_history(file) => {
                "the file holds data of snapshots, and does not match its checksum on any in-sync \
                 replica: one file of those snapshots may be wrong, so check what you copy from \
                 them. This report ends when they are deleted"
            }
            Damage::Mismatch => {
                "the file's content does not match its checksum on any in-sync replica: restore \
                 it from a backup or from a replaced brick; if the content is correct, replace \
                 the file with a copy of itself to clear this report"
            }
        }
    }
}

/// A primary's in-memory list of damaged files.
#[derive(Default)]
pub(in crate::primary) struct DamageList {
    /// The state of each file when its damage was found. `None` until it is loaded.
    files: Mutex<Option<BTreeMap<Gfid, FileSums>>>,
    /// The list as last stored on the replicas, with the ID of the epoch in which it was stored.
    stored: Mutex<(u64, Vec<FileSums>)>,
    is_storing: AtomicBool,
}

/// Returns whether the regular file `gfid` holds snapshot data in `.mortar-history`. Decides by the
/// form of the gfid, which no other regular file shares.
fn is_history(gfid: Gfid) -> bool {
    gfid.is_pointer()
}

fn record_of(object: &Object, damage: Damage) -> FileSums {
    FileSums {
        gfid: object.gfid,
        size: object.size,
        mtime: object.mtime,
        unreadable: damage == Damage::Unreadable,
        data_counter: object.data_counter,
        ..FileSums::default()
    }
}

/// The part of a replica that lists the files and directories that could not be repaired.
#[derive(Clone, Copy)]
pub struct DamagedFiles<'a> {
    replica: &'a Replica,
}

impl Replica {
    /// Returns the part of this replica that lists the files and directories that could not be
    /// repaired.
    pub fn damaged_files(&self) -> DamagedFiles<'_> {
        DamagedFiles { replica: self }
    }
}

impl DamagedFiles<'_> {
    /// Returns an entry for `volume heal V info` for each file that could not be repaired, with its
    /// path and the remedy.
    pub(in crate::primary) fn heal_entries(self) -> Vec<HealEntry> {
        let damaged = self.still_damaged();
        let directories = self.directories();
        if damaged.is_empty() && directories.is_empty() {
            return Vec::new();
        }
        let files: Vec<Gfid> = damaged.iter().filter_map(|record| record.gfid).collect();
        let for_volume = |text: &str| text.replace("VOLUME", &self.replica.setting().volume_name);
        let mut paths = self
            .replica
            .store
            .paths_of(&[&files[..], &directories].concat());
        let directories = Vec::from_iter(directories.into_iter().map(|gfid| HealEntry {
            path: paths.remove(&gfid).unwrap_or_default(),
            gfid: gfid.to_string(),
            why: for_volume(DIRECTORY_REMEDY),
            damaged: true,
            ..HealEntry::default()
        }));
        let entry = |(gfid, record): (Gfid, FileSums)| {
            let damage = match record.unreadable {
                true => Damage::Unreadable,
                false => Damage::Mismatch,
            };
            HealEntry {
                path: paths.remove(&gfid).unwrap_or_default(),
                gfid: gfid.to_string(),
                why: for_volume(damage.remedy(gfid)),
                damaged: true,
                ..HealEntry::default()
            }
        };
        files
            .into_iter()
            .zip(damaged)
            .map(entry)
            .chain(directories)
            .collect()
    }

    /// Returns whether a damaged directory may be blocking a heal: this primary has a directory
    /// that could not be repaired, and another replica is out of sync.
    pub fn may_block_heal(self) -> bool {
        !self.directories().is_empty() && !self.replica.is_fully_replicated()
    }

    /// Returns the directories that could not be repaired. Only the primary reports them.
    fn directories(self) -> Vec<Gfid> {
        let digests = self
            .replica
            .store
            .digests()
            .filter(|_| self.replica.tenure().is_some());
        let all = digests
            .map(|it| it.damaged_directories())
            .unwrap_or_default();
        Vec::from_iter(
            all.into_iter()
                .filter(|it| it.1 == Prospect::Unrepairable)
                .map(|it| it.0),
        )
    }

    /// Returns the number of files and directories that could not be repaired.
    pub(crate) fn count(self) -> u64 {
        (self.still_damaged().len() + self.directories().len()) as u64
    }

    /// Removes the file `gfid` from the list of damaged files.
    pub(super) fn forget(self, gfid: Gfid) {
        self.with_list(|files| files.remove(&gfid));
    }

    /// Returns whether the file `gfid` is recorded as damaged and still is. A recorded file is
    /// still damaged if it has a range marked as lost (reads return EIO), or if it had none and its
    /// data is unchanged. Otherwise its record is removed.
    pub fn contains(self, gfid: Gfid) -> bool {
        let Some(record) = self.with_list(|files| files.get(&gfid).cloned()) else {
            return false;
        };
        let is_unchanged =
            |it: Object| record.mtime.is_some() && it.data_counter == record.data_counter;
        let is_damaged = self.replica.store.object(gfid).is_ok_and(is_unchanged)
            || self.replica.store.has_lost_range(gfid, 0..u64::MAX);
        if !is_damaged {
            self.with_list(|files| files.remove(&gfid));
        }
        is_damaged
    }

    /// Adds the file `gfid` and its `damage` to the list of damaged files, and logs the file if it
    /// was not listed before. Does nothing if the file no longer exists.
    pub(super) fn record(self, gfid: Gfid, damage: Damage) -> Result<(), BrickError> {
        let Some(object) = if_exists(self.replica.store.object(gfid))? else {
            return Ok(());
        };
        let mut record = record_of(&object, damage);
        // The brick may regain a lost range without a change of the file.
        record
            .mtime
            .take_if(|_| self.replica.store.has_lost_range(gfid, 0..u64::MAX));
        let is_new = self
            .with_list(|files| files.len() >= LISTED_MAX || files.insert(gfid, record).is_none());
        match damage {
            _ if !is_new => {}
            Damage::Unreadable => {
                warn!(%gfid, "file damaged: a range is unreadable or differs between replicas, and cannot \
                     be repaired");
            }
            Damage::Mismatch => {
                warn!(%gfid, "file damaged: its data does not match the stored checksum on any in-sync replica")
            }
        }
        Ok(())
    }

    /// Persists the list of damaged files on all in-sync replicas, in the background, if the list
    /// or the epoch has changed. Called every second, but acts only on the primary and only when
    /// the previous write has finished.
    pub(crate) fn persist(self) {
        let Some(damaged) = self.replica.tenure().map(|it| Arc::clone(&it.damaged)) else {
            return;
        };
        let list = (self.replica.role().1.id, self.still_damaged());
        let is_stored = {
            let stored = damaged.stored.lock();
            *stored == list || stored.1.is_empty() && list.1.is_empty()
        };
        if is_stored || damaged.is_storing.swap(true, Ordering::AcqRel) {
            return;
        }
        self.replica.in_background(move |replica| {
            let sums = StoreSums {
                bucket: DAMAGED_BUCKET,
                files: list.1.clone(),
                replace: true,
            };
            replica.store.store_checksums(&sums);
            let mut others = replica.others_in_sync().1.into_iter();
            let op = Some(OpKind::StoreSums(sums));
            if others.all(|other| {
                ReplicaClient::new(replica, other)
                    .query(vec![Op { op: op.clone() }])
                    .is_ok()
            }) {
                *damaged.stored.lock() = list;
            }
            damaged.is_storing.store(false, Ordering::Release);
        });
    }

    /// Returns the files that could not be repaired, except for those that hold data of snapshots.
    pub fn live_files(self) -> Vec<Gfid> {
        let all = self.still_damaged().into_iter().filter_map(|it| it.gfid);
        all.filter(|it| !is_history(*it)).collect()
    }

    /// Returns the records of the files that could not be repaired and are still damaged. Only
    /// the primary reports them.
    fn still_damaged(self) -> Vec<FileSums> {
        if self.replica.tenure().is_none() {
            return Vec::new();
        }
        let mut records: Vec<FileSums> = self.with_list(|files| files.values().cloned().collect());
        records.retain(|record| record.gfid.is_some_and(|gfid| self.contains(gfid)));
        records
    }

    /// Runs `edit` on the list of damaged files, under its lock, and returns the result. The first
    /// call in each term as primary loads the list from disk.
    fn with_list<T>(self, edit: impl FnOnce(&mut BTreeMap<Gfid, FileSums>) -> T) -> T {
        // A request that has outlived its tenure gets the stored list.
        let damaged = self
            .replica
            .tenure()
            .map(|it| Arc::clone(&it.damaged))
            .unwrap_or_default();
        let is_loaded = damaged.files.lock().is_some();
        let loaded = (!is_loaded).then(|| self.load(&damaged));
        let mut files = damaged.files.lock();
        edit(files.get_or_insert_with(|| loaded.unwrap_or_default()))
    }

    /// Loads from disk the list of files that could not be repaired, omitting deleted files.
    /// Schedules the list to be stored again.
    ///
    /// If a file's size and mtime are unchanged, updates its record to the file's current data
    /// version. Otherwise a crash, which raises that version, would make the file look rewritten
    /// and no longer damaged.
    fn load(self, damaged: &DamageList) -> BTreeMap<Gfid, FileSums> {
        let records = self.replica.store.load_checksums(DAMAGED_BUCKET);
        // Epoch 0 makes the next round store the list again, or remove it.
        *damaged.stored.lock() = (0, records.clone());
        let load = |mut record: FileSums| {
            let object = self.replica.store.object(record.gfid?).ok()?;
            if (object.size, object.mtime) == (record.size, record.mtime) {
                record.data_counter = object.data_counter;
            }
            Some((record.gfid?, record))
        };
        records.into_iter().filter_map(load).collect()
    }
}
