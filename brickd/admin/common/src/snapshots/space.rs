//! The space of snapshots, and what their deletion would free.

use std::collections::BTreeSet;

use mortar_proto::data::{Folder, FolderList};
use mortar_proto::registry::{Snapshot, Volume};

/// One measurement of a volume's snapshots. A result is `None` if a replica set has not supplied its
/// part.
pub struct Space<'a> {
    volume: &'a Volume,
    lists: &'a [FolderList],
    /// The snapshots whose deletion the measurement has considered.
    doomed: &'a [u64],
}

/// Returns whether deleting the snapshots `ids` of `volume` deletes the folder of `snapshot`. That
/// of a round of geo-replication stays for its other names, and while the session needs it.
pub fn releases_folder(volume: &Volume, snapshot: &Snapshot, ids: &[u64]) -> bool {
    let folder = snapshot.folder().id;
    let is_needed = volume.geo_sessions().iter().any(|session| {
        let from_newest_copy = volume.rounds(session.id).rev();
        let mut needed = from_newest_copy.scan(false, |has_passed_copy, it| {
            let is_copy = it.round.is_some_and(|it| it.is_copy);
            (!std::mem::replace(has_passed_copy, is_copy)).then_some(it.id)
        });
        needed.any(|it| it == folder)
    });
    ids.contains(&snapshot.id)
        && !is_needed
        && volume.aliases_of(folder).all(|it| ids.contains(&it.id))
}

impl<'a> Space<'a> {
    /// Interprets `lists`, the result of measuring `volume` with the snapshots `doomed`.
    pub fn new(volume: &'a Volume, lists: &'a [FolderList], doomed: &'a [u64]) -> Self {
        Space {
            volume,
            lists,
            doomed,
        }
    }

    /// Returns the space of `snapshot` on one replica of `set`.
    pub fn in_set(&self, snapshot: &Snapshot, set: u32) -> Option<u64> {
        let folders = self.lists.iter().find(|it| it.set == set)?.folders.iter();
        let own = folders.filter(|it| it.id() == snapshot.folder().id);
        Some(own.map(|it| it.bytes).sum())
    }

    /// Returns the total space of `snapshots`.
    pub fn of_all<'s>(&self, snapshots: impl IntoIterator<Item = &'s Snapshot>) -> Option<u64> {
        self.sum(snapshots, |it| Some(it.bytes))
    }

    /// Returns the space that is freed by deleting only `snapshot`, which must be a doomed one.
    pub fn freed_alone(&self, snapshot: &Snapshot) -> Option<u64> {
        let released = releases_folder(self.volume, snapshot, &[snapshot.id]);
        self.sum(released.then_some(snapshot), |it| it.freed_alone)
    }

    /// Returns the space that is freed by deleting `oldest`: the doomed snapshots up to some age.
    pub fn freed_by(&self, oldest: &[&Snapshot]) -> Option<u64> {
        let ids = Vec::from_iter(
            oldest
                .iter()
                .map(|it| it.id)
                .filter(|it| self.doomed.contains(it)),
        );
        let released = oldest.iter().copied();
        let released = released.filter(|it| releases_folder(self.volume, it, &ids));
        self.sum(released, |it| it.freed_together)
    }

    fn sum<'s>(
        &self,
        snapshots: impl IntoIterator<Item = &'s Snapshot>,
        part: fn(&Folder) -> Option<u64>,
    ) -> Option<u64> {
        let ids = BTreeSet::from_iter(snapshots.into_iter().map(|it| it.folder().id));
        let in_set = |set| {
            let folders = self.lists.iter().find(|it| it.set == set)?.folders.iter();
            folders
                .filter(|it| ids.contains(&it.id()))
                .map(part)
                .sum::<Option<u64>>()
        };
        self.volume.sets.iter().map(|it| in_set(it.index)).sum()
    }
}
