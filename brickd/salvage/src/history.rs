//! Reads the snapshots of a stopped brick, for `mortar salvage --snapshot`.

use brickd_store::brick::{BrickError, Objects};
use mortar_common::FsError;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{FolderState, SnapshotRead};
use mortar_proto::registry::Snapshot;

use brickd_snapshots::{Cache, Catalog, HistoryError, Reader};

/// Read access to the snapshots of a stopped brick.
pub(crate) struct History {
    catalog: Catalog,
    cache: Cache,
}

impl History {
    /// Reads the list of snapshots from `brick`.
    pub fn load(brick: &dyn Objects) -> Result<Self, BrickError> {
        Ok(History {
            catalog: Catalog::load(brick)?,
            cache: Cache::default(),
        })
    }

    /// Returns the snapshots that are complete and undamaged on this brick.
    pub fn snapshots(&self) -> Vec<Snapshot> {
        self.catalog
            .list(0)
            .folders
            .into_iter()
            .filter(|it| it.state() == FolderState::FolderReady)
            .flat_map(|it| it.snapshot)
            .collect()
    }

    /// Reads from an object as it was in a snapshot, and appends any file data to `output`.
    pub fn read(
        &self,
        store: &dyn Objects,
        request: &SnapshotRead,
        output: &mut Vec<u8>,
    ) -> Result<Answer, FsError> {
        Reader::new(store, &self.catalog, &self.cache)
            .answer(request, output, |_| true)
            .map_err(|it| match it {
                HistoryError::Plan(error) => error.fs_error(),
                HistoryError::MoreKeys(_)
                | HistoryError::Unreadable(..)
                | HistoryError::Mismatch(..)
                | HistoryError::Corrupt(_)
                | HistoryError::GivenUp(_)
                | HistoryError::FolderFull(_) => FsError::Io,
            })
    }
}
