//! Lets a deleted snapshot *linger* while programs read it. Otherwise `rsync --delete` would remove
//! from a backup what it can no longer list.
//!
//! The replica sets know which snapshots have been read in the last seconds, and a mount keeps
//! reading those that its programs use.

use mortar_admin_common::health::{bytes_usable, listed};
use mortar_admin_common::wall_clock::now_secs;
use mortar_proto::data::SnapshotAction::SnapshotList;
use mortar_proto::registry::change_snapshots::What;
use mortar_proto::registry::{LingerSnapshots, Snapshot, Volume};
use mortar_proto::snapshots::READ_WINDOW_MS;
use mortar_sys::{HashMap, is_planted, now_ms};

use super::{Replies, order};
use crate::commands::{AdminService, Refusal};

/// A snapshot lingers for at most this long.
const LINGER_SECS_MAX: u64 = 86_400;
/// Nothing lingers while a disk has less than one part in this many of its space or inodes free.
const FULL_DISK_PARTS: u64 = 50;

fn is_being_read(snapshot: &Snapshot, replies: &Replies) -> bool {
    let mut lists = replies.iter().flat_map(|it| &it.1);
    lists.any(|it| it.being_read.contains(&snapshot.folder().id))
}

/// Since when the replica sets could have noticed the readers of each lingering snapshot, by its id.
/// A new primary knows of no earlier reads.
#[derive(Default)]
pub(super) struct Watch {
    since_ms: HashMap<u64, u64>,
    epochs: Vec<Option<u64>>,
}

impl AdminService {
    /// Deletes the snapshots `ids` of the volume `name` for users. Those that are being read keep
    /// their data for a while. Returns a note for the user, which may be empty.
    pub(super) async fn delete_after_readers(
        &self,
        name: &str,
        mut ids: Vec<u64>,
    ) -> Result<String, Refusal> {
        if ids.is_empty() {
            return Ok(String::new());
        }
        let volume = self.current_volume(name).await?;
        let replies = self.order_all(&volume, order(SnapshotList, None)).await;
        let named = volume.ready_snapshots().filter(|it| ids.contains(&it.id));
        let read = Vec::from_iter(named.filter(|it| it.is_active && is_being_read(it, &replies)));
        if read.is_empty() || self.has_full_disk(name).await || is_planted("delete-under-readers") {
            return self.delete_snapshots(name, ids).await;
        }
        // One command, so that a refusal changes nothing.
        let order = LingerSnapshots {
            ids: ids.clone(),
            deleted_secs: now_secs(),
        };
        self.change_snapshots(name, What::Linger(order)).await?;
        ids.retain(|id| read.iter().all(|it| it.id != *id));
        let note = self.delete_snapshots(name, ids).await?;
        let names = listed(read.iter().map(|it| it.name.clone()));
        let first = read[0].lingering_name();
        Ok(format!(
            "Programs have just read {names}. The space is freed once they are done, after a day, or \
             when a disk is full. 'mortar snapshot delete {first} --now' ends the wait.\n{note}"
        ))
    }

    /// Frees the lingering snapshots of `volume` that have no readers left, or that may linger no
    /// longer.
    pub(super) async fn end_lingering(
        &self,
        volume: &Volume,
        watch: &mut Watch,
    ) -> Result<(), Refusal> {
        let mut known = std::mem::take(&mut watch.since_ms);
        if volume.lingering_snapshots().next().is_none() {
            return Ok(());
        }
        let replies = self.order_all(volume, order(SnapshotList, None)).await;
        let epochs = Vec::from_iter(replies.iter().map(|it| Some(it.1.as_ref().ok()?.epoch)));
        if epochs != watch.epochs || epochs.contains(&None) {
            known.clear();
        }
        watch.epochs = epochs;
        let is_full = self.has_full_disk(&volume.name).await;
        let mut ended = Vec::new();
        for snapshot in volume.lingering_snapshots() {
            let since_ms = known.get(&snapshot.id).copied().unwrap_or_else(now_ms);
            watch.since_ms.insert(snapshot.id, since_ms);
            let is_unread =
                now_ms() >= since_ms + READ_WINDOW_MS && !is_being_read(snapshot, &replies);
            let is_overdue = now_secs().abs_diff(snapshot.deleted_secs) > LINGER_SECS_MAX;
            ended.extend((is_unread || is_overdue || is_full).then_some(snapshot.id));
        }
        self.delete_snapshots(&volume.name, ended).await.map(drop)
    }

    /// Returns whether a disk of the volume `name` is too full for any snapshot to linger.
    pub(super) async fn has_full_disk(&self, name: &str) -> bool {
        self.volume_status(name).await.bricks.iter().any(|it| {
            bytes_usable(it) < it.bytes_total / FULL_DISK_PARTS
                || it.inodes_free < it.inodes / FULL_DISK_PARTS
        })
    }
}
