//! Asks the replica sets for the space of their snapshots.

use mortar_admin_common::snapshots::space::releases_folder;
use mortar_proto::data::{FolderList, SnapshotAction, SnapshotOrder};
use mortar_proto::registry::Volume;

use super::order;
use crate::commands::AdminService;

impl AdminService {
    /// Measures the snapshots of `volume`, and what deleting those with the ids `doomed` would free.
    /// Returns the results of the replica sets that have replied.
    pub(super) async fn measure_snapshots(
        &self,
        volume: &Volume,
        doomed: &[u64],
    ) -> Vec<FolderList> {
        let released = volume
            .ready_snapshots()
            .filter(|it| releases_folder(volume, it, doomed));
        let order = SnapshotOrder {
            doomed: released.map(|it| it.folder().id).collect(),
            ..order(SnapshotAction::SnapshotMeasure, None)
        };
        let replies = self.order_all(volume, order).await;
        replies.into_iter().flat_map(|it| it.1).collect()
    }
}
