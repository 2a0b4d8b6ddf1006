//! Makes the registry's list of snapshots agree with the snapshot folders in the replica sets.
//!
//! The folder of a completed snapshot is deleted only on the registry's explicit order. One that
//! the registry lacks is listed again, because the registry may have been restored from a backup.

use mortar_common::FsError;
use mortar_proto::data::FolderState::{
    FolderCut, FolderDamaged, FolderDead, FolderPending, FolderReady,
};
use mortar_proto::data::SnapshotAction::{
    SnapshotAbort, SnapshotAdopt, SnapshotDelete, SnapshotList,
};
use mortar_proto::data::{Folder, FolderList, SnapshotOrder};
use mortar_proto::registry::SnapshotState::{SnapshotDeleting, SnapshotPending, SnapshotReady};
use mortar_proto::registry::change_snapshots::What;
use mortar_proto::registry::{Snapshot, Snapshots, View, Volume};
use mortar_sys::task::join_all;

use super::{Replies, order};
use crate::commands::{AdminService, Refusal};

/// Returns the snapshot directory that stores `snapshot`, from a replica set's `list` of such
/// directories. Returns `None` if the directory is missing or deleted.
fn folder_of<'a>(list: &'a FolderList, snapshot: &Snapshot) -> Option<&'a Folder> {
    // The deletion of an alias leaves the folder alone.
    let snapshot =
        (snapshot.is_ready() || snapshot.alias_of.is_none()).then(|| snapshot.folder())?;
    let at = list
        .folders
        .binary_search_by_key(&snapshot.number, Folder::number)
        .ok()?;
    Some(&list.folders[at])
        .filter(|it| [0, snapshot.id].contains(&it.id()) && it.state() != FolderDead)
}

/// Returns the snapshot commands that make a replica set match the registry's `volume`. `list` has
/// the set's snapshot directories, and must have been read before `volume`.
fn orders_for(list: &FolderList, volume: &Volume) -> Vec<SnapshotOrder> {
    let all = volume.all_snapshots();
    let mut orders = Vec::new();
    orders.extend(
        all.iter()
            .filter(|it| it.state() == SnapshotDeleting && folder_of(list, it).is_some())
            .map(|it| order(SnapshotDelete, Some(it))),
    );
    let is_stray = |it: &&Folder| {
        [FolderPending, FolderCut].contains(&it.state())
            && all.iter().all(|known| known.number != it.number())
    };
    orders.extend(
        list.folders
            .iter()
            .filter(is_stray)
            .map(|it| order(SnapshotAbort, it.snapshot.as_ref())),
    );
    if let Some(newest) = volume
        .stored_snapshots()
        .next_back()
        .filter(|it| it.number > list.highest)
    {
        let folders = volume
            .stored_snapshots()
            .map(|it| Folder {
                snapshot: Some(it.abridged()),
                state: FolderReady.into(),
                ..Folder::default()
            })
            .collect();
        orders.push(SnapshotOrder {
            folders: Some(FolderList {
                highest: newest.number,
                folders,
                ..FolderList::default()
            }),
            ..order(SnapshotAdopt, None)
        });
    }
    orders
}

/// Returns the snapshot list of `volume`, corrected by what the replica sets report in `replies`.
/// `volume` must have been read before the replies. `abandoned` has the ids of unfinished snapshots
/// that no task is creating any more.
fn corrected(view: &View, volume: &Volume, replies: &Replies, abandoned: &[u64]) -> Vec<Snapshot> {
    let lists = Vec::from_iter(replies.iter().flat_map(|it| &it.1));
    let mut all = volume.all_snapshots().to_vec();
    let sealed = lists
        .iter()
        .flat_map(|it| &it.folders)
        .filter(|it| [FolderReady, FolderDamaged].contains(&it.state()));
    for found in sealed.flat_map(|it| &it.snapshot) {
        if all
            .iter()
            .any(|it| it.number == found.number && [0, it.id].contains(&found.id))
        {
            continue;
        }
        let is_taken = found.name.is_empty()
            || view
                .volumes
                .values()
                .flat_map(Volume::all_snapshots)
                .chain(&all)
                .any(|it| it.name == found.name);
        let name = if is_taken {
            format!("unknown-{}-{:08x}", found.number, found.id as u32)
        } else {
            found.name.clone()
        };
        let quota = found
            .projects
            .first()
            .map(|id| volume.quotas.as_ref().and_then(|it| it.projects.get(id)));
        let path = quota
            .map_or("", |it| it.map_or("(a removed quota)", |it| &it.path))
            .to_owned();
        let listed = Snapshot {
            name,
            path,
            state: SnapshotReady.into(),
            ..found.clone()
        };
        // The registry may also have lost a user's name for this round. A new one keeps it from
        // expiring.
        if found.round.is_some() {
            let name = format!("unknown-{}", listed.name);
            all.push(Snapshot {
                name,
                id: mortar_common::ids::random_id(),
                round: None,
                alias_of: Some(listed.folder()),
                ..listed.clone()
            });
        }
        all.push(listed);
    }
    all.sort_by_key(|it| it.number);
    let is_complete = lists.len() == replies.len();
    all.retain_mut(|snapshot| {
        let states = Vec::from_iter(
            lists
                .iter()
                .filter_map(|it| folder_of(it, snapshot))
                .map(Folder::state),
        );
        if snapshot.state() == SnapshotPending && is_complete && abandoned.contains(&snapshot.id) {
            let is_sealed = snapshot.round.is_none()
                && !states.is_empty()
                && states
                    .iter()
                    .all(|it| [FolderReady, FolderDamaged].contains(it));
            snapshot.set_state(if is_sealed {
                SnapshotReady
            } else {
                SnapshotDeleting
            });
        }
        for list in lists
            .iter()
            .filter(|_| snapshot.is_ready())
            .collect::<Vec<_>>()
        {
            let is_new = list.highest == 0 && !snapshot.sets.contains(&list.set);
            let is_sound =
                is_new || folder_of(list, snapshot).is_some_and(|it| it.state() == FolderReady);
            if !is_sound && !snapshot.damaged_sets.contains(&list.set) {
                snapshot.damaged_sets.push(list.set);
            }
            // An intact replica has replaced a forced one. With several sets, history may have
            // migrated to the forced one.
            if is_sound && !volume.is_distributed() {
                snapshot.damaged_sets.clear();
            }
        }
        !(snapshot.state() == SnapshotDeleting && is_complete && states.is_empty())
    });
    all
}

impl AdminService {
    /// Makes the registry and the replica sets agree on the snapshots of the volume `name`:
    /// completes deletions, tells added sets about the snapshots, and records damage. Returns each
    /// set's snapshot folders. `abandoned` has the ids of pending snapshots on which nobody is
    /// working any more.
    pub(in crate::commands) async fn reconcile_snapshots(
        &self,
        name: &str,
        abandoned: &[u64],
    ) -> Result<Replies, Refusal> {
        let before = self.current_volume(name).await?;
        let lists = self.order_all(&before, order(SnapshotList, None)).await;
        let after = self.current_volume(name).await?;
        let replies = join_all(lists.into_iter().map(|(set, list)| {
            let after = &after;
            async move { (set, self.update_set(after, list).await) }
        }))
        .await;
        let list = corrected(&self.registry.view(), &before, &replies, abandoned);
        if list != before.all_snapshots() {
            let seen = Snapshots {
                version: before.snapshots.map_or(0, |it| it.version),
                list,
                ..Snapshots::default()
            };
            // If this fails, the next pass repeats it.
            let _ = self.change_snapshots(name, What::Correct(seen)).await;
        }
        self.adopt_fences(&after, &replies).await;
        Ok(replies)
    }

    async fn update_set(
        &self,
        volume: &Volume,
        list: Result<FolderList, FsError>,
    ) -> Result<FolderList, FsError> {
        let list = list?;
        let orders = orders_for(&list, volume);
        if orders.is_empty() {
            return Ok(list);
        }
        for order in orders {
            self.order_set(volume, list.set, order).await?;
        }
        self.order_set(volume, list.set, order(SnapshotList, None))
            .await
    }
}
