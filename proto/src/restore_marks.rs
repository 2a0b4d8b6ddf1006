//! Marks in the epoch ancestry of a replica set, at which the set has continued from other disks.
//!
//! A mark is stored as an epoch with a primary but no members.

use crate::data::EpochRef;
use crate::registry::{Epoch, ReplicaSet};

/// The replica set has continued from a restored backup, or from the original again.
#[derive(Clone, PartialEq, Debug)]
pub struct RestoreMark {
    /// The number of the first epoch on the other disk.
    pub epoch: u64,
    /// That disk may lack the changes from this number on.
    pub first_missing_change: u64,
    /// The epochs that were recorded after the mark. An earlier one among them is that of an original for or
    /// against which the administrator has decided.
    pub later_records: Vec<EpochRef>,
}

impl RestoreMark {
    /// Returns a restore mark in its stored form, an epoch without in-sync bricks, to be proposed
    /// together with the epoch `next`. The mark records in the replica set's epoch history that the
    /// set has continued from other disks, which may lack changes from `first_missing_change` on.
    pub fn entry(next: &Epoch, first_missing_change: u64) -> Epoch {
        Epoch {
            number: next.number,
            id: first_missing_change,
            in_sync: Vec::new(),
            primary: next.primary,
        }
    }
}

impl ReplicaSet {
    /// Returns the restore marks in the replica set's epoch history, oldest first. Each records
    /// that the set has continued from other disks, which may have lacked its latest changes.
    pub fn restore_marks(&self) -> Vec<RestoreMark> {
        let entries = self.history.iter().enumerate();
        let marks = entries.filter(|(_, it)| it.in_sync.is_empty() && it.primary != 0);
        let reference = |it: &Epoch| EpochRef {
            number: it.number,
            id: it.id,
        };
        Vec::from_iter(marks.map(|(index, it)| RestoreMark {
            epoch: it.number,
            first_missing_change: it.id,
            later_records: self.history[index + 1..].iter().map(reference).collect(),
        }))
    }
}
