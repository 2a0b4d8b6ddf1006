//! Snapshots on plain disks: decides what one replica set saves, and reads it back.
//!
//! Before an object first changes after a snapshot, the primary saves its old state in a *version*,
//! a file in that snapshot's *folder* ([`mortar_common::history`]). Replication, heal and scrub
//! treat these as ordinary files. A read takes each part from the first version in the folders from
//! its snapshot on, and otherwise from the object itself. So a snapshot depends on the newer
//! folders, even on deleted ones.
//!
//! | rule | the failure that it prevents |
//! |---|---|
//! | Sync the content, then its commit mark, then make the change. | After a power loss, the mark and the change exist without the copy. |
//! | Add to the newest version, even in a dead folder. | S1, S2, write A, delete S2, write B: S1 shows A. |
//! | History is read and changed only under the conflict key of its object. | A write lands between the test for a version and the read. |
//! | History migrates with its object. | The new replica set saves a block again, with newer bytes. |
//!
//! This crate reads the brick and returns steps. No decision depends on a clock, and it changes
//! nothing itself.

mod blocks;
mod cache;
mod catalog;
mod cost;
mod cut;
mod folders;
mod gain;
mod listing;
mod read;
mod reclaim;
mod save;
mod trim;
mod trim_queue;
mod undo;
mod version;

use std::ops::Range;

use brickd_namespace::keys::{Key, Keys, Mode};
use brickd_namespace::plan::{Context, PlanError};
use brickd_store::brick::{BrickError, Objects};
use brickd_store::steps::step_info;
use bytes::Bytes;
use mortar_common::history::{FileKind, HistoryName};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{DiskSpace, FallocateStep, Object};

pub use cache::Cache;
pub use catalog::Catalog;
pub use cut::CutNotes;
pub use folders::{Place, files_in, folder_counter, read_folder};
pub use save::{Need, Part};
pub use trim_queue::TrimQueue;

/// Why saved snapshot data could not be read, or a change of it could not be planned.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    /// An error that any operation may meet, such as a full disk or a migrating object.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The caller must also acquire these conflict keys, and call again.
    #[error(
        "the snapshot operation needs more conflict keys (request locks); acquire them and retry"
    )]
    MoreKeys(Keys),
    /// This range of this file is unreadable. The caller must repair it or add it to
    /// [`Reader::lost`], and call again.
    #[error("cannot read the byte range {1:?} of file {0}, which a snapshot needs")]
    Unreadable(Gfid, Range<u64>),
    /// These ranges of a version file fail their checksum. The caller must repair them or add the
    /// last to [`Reader::lost`], and call again.
    #[error(
        "checksum mismatch in byte ranges {2:?} of the saved state of object {owner} in snapshot \
         {number}",
        owner = .0.owner,
        number = .0.number
    )]
    Mismatch(HistoryName, Gfid, Vec<Range<u64>>),
    /// This version file is corrupt beyond repair, so it is unknown what it has saved. Before its
    /// object may change, the caller must [mark it as lost](History::give_up).
    #[error(
        "the saved state of object {} in snapshot {} is corrupt beyond repair",
        .0.owner,
        .0.number
    )]
    Corrupt(HistoryName),
    /// This version file has been marked as lost, so the snapshots that need it cannot show its
    /// object.
    #[error(
        "the saved state of object {} in snapshot {} is lost, so the snapshot cannot show that \
         object",
        .0.owner,
        .0.number
    )]
    GivenUp(HistoryName),
    /// The snapshot folder with this number has no room for another directory entry.
    #[error("the directory that stores the data of snapshot {0} cannot take more files")]
    FolderFull(u32),
}

impl From<BrickError> for HistoryError {
    fn from(error: BrickError) -> Self {
        PlanError::from(error).into()
    }
}

impl From<FsError> for HistoryError {
    fn from(error: FsError) -> Self {
        PlanError::from(error).into()
    }
}

/// The result of reading saved snapshot data, or of planning a change of it.
pub type Result<T> = std::result::Result<T, HistoryError>;

/// Reads the saved snapshot data of a running replica set, and plans changes of it. It is created
/// for one decision, under that decision's conflict keys.
pub struct History<'a> {
    /// The brick, its free space, the migrations and the conflict keys that are held.
    pub context: &'a Context<'a>,
    reader: Reader<'a>,
}

impl<'a> History<'a> {
    /// Creates a view of the saved snapshot data on the brick of `context`, for reading and for
    /// planning changes. `catalog` lists the snapshots, and `lost` the file ranges that could not
    /// be repaired.
    pub fn new(
        context: &'a Context<'a>,
        catalog: &'a Catalog,
        cache: &'a Cache,
        lost: &'a [(Gfid, Range<u64>)],
    ) -> Self {
        History {
            context,
            reader: Reader {
                lost,
                ..Reader::new(&context.store, catalog, cache)
            },
        }
    }
}

impl<'a> std::ops::Deref for History<'a> {
    type Target = Reader<'a>;

    fn deref(&self) -> &Reader<'a> {
        &self.reader
    }
}

/// Reads saved snapshot data from a brick. It needs no running replica, so it also works on a
/// stopped brick.
pub struct Reader<'a> {
    store: &'a dyn Objects,
    /// The replica set's snapshots. The catalog must have been fetched under the conflict keys.
    pub catalog: &'a Catalog,
    /// The results of earlier reads.
    pub cache: &'a Cache,
    /// The file ranges that no replica can read.
    pub lost: &'a [(Gfid, Range<u64>)],
}

/// One bounded batch of steps that change saved snapshot data; it is unrelated to a round of
/// geo-replication. Each step must be applied on all replicas before the next is ordered.
#[derive(Default)]
pub struct Round {
    /// The steps, each with its payload.
    pub steps: Vec<(Step, Bytes)>,
    /// The cursor with which the next batch must be planned, or `None` if the work is complete.
    pub next: Option<u64>,
    /// The data that must be compared with the other replicas before the steps are ordered.
    pub unchecked: Unchecked,
}

/// The block table entries on which a batch of steps relies although they have no checksum. They
/// must be compared between the replicas: one flipped bit turns an unsaved block into a hole, and
/// the steps would make that error permanent on all of them.
#[derive(Default)]
pub struct Unchecked {
    /// The byte ranges of those entries, by version file. All in-sync replicas must agree on them.
    pub ranges: Vec<(Gfid, Range<u64>)>,
    /// Whether the steps must wait while the other replicas are all out of sync.
    pub needs_second_replica: bool,
}

impl Round {
    /// Returns an upper bound on the bytes and inodes that this batch of steps needs on each
    /// replica.
    pub fn space(&self) -> DiskSpace {
        self.steps
            .iter()
            .map(|it| step_info(&it.0).space_needed)
            .fold(DiskSpace::default(), |sum, it| DiskSpace {
                bytes: sum.bytes + it.bytes.next_multiple_of(version::PAGE_BYTES),
                objects: sum.objects + it.objects,
            })
    }

    fn push(&mut self, step: Step) {
        self.steps.push((step, Bytes::new()));
    }

    /// Adds a step that punches a hole at `range` of `file`, or extends the last one.
    fn punch(&mut self, file: Gfid, range: Range<u64>) {
        let len = range.end - range.start;
        match self.steps.last_mut() {
            Some((Step::Fallocate(last), _))
                if last.gfid == Some(file) && last.offset + last.len == range.start =>
            {
                last.len += len
            }
            Some(_) | None => self.push(Step::Fallocate(FallocateStep {
                gfid: Some(file),
                mode: (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u32,
                offset: range.start,
                len,
                ..FallocateStep::default()
            })),
        }
    }
}

impl<'a> Reader<'a> {
    /// Creates a reader of the snapshot data in `store`, whose snapshots `catalog` lists. The
    /// reader treats no file range as lost (unrepairable).
    pub fn new(store: &'a dyn Objects, catalog: &'a Catalog, cache: &'a Cache) -> Self {
        Reader {
            store,
            catalog,
            cache,
            lost: &[],
        }
    }

    /// Returns the current attributes of `gfid`, or `None` if the brick lacks it.
    fn live(&self, gfid: Gfid) -> Result<Option<Object>> {
        Ok(if_exists(self.store.object(gfid))?)
    }

    /// Returns the attributes of the saved file `name`, or `None` if it does not exist.
    fn file(&self, name: HistoryName) -> Result<Option<Object>> {
        Ok(self.find(name)?.map(|it| it.1))
    }

    /// Reads `range` of the file `gfid`, or less at the end of the file. Returns `None` if the
    /// range is listed in [`Reader::lost`].
    fn bytes(&self, gfid: Gfid, range: Range<u64>) -> Result<Option<Vec<u8>>> {
        if self.lost.contains(&(gfid, range.clone())) {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        match self.store.read(
            gfid,
            range.start,
            (range.end - range.start) as u32,
            &mut bytes,
        ) {
            Err(BrickError::Unreadable(_)) => Err(HistoryError::Unreadable(gfid, range)),
            other => Ok(other.map(|()| Some(bytes))?),
        }
    }
}

impl History<'_> {
    /// Checks that the caller holds the conflict keys (request locks) `keys`. Fails with `MoreKeys`
    /// otherwise, so that the caller acquires them and retries.
    pub fn require(&self, keys: Keys) -> Result<()> {
        match self.context.held_keys.covers(&keys) {
            true => Ok(()),
            false => Err(HistoryError::MoreKeys(keys)),
        }
    }

    /// Checks that the caller has locked the object `owner` in `mode`, and that the object is not
    /// migrating; fails otherwise. On success, all files saved for that object are in this replica
    /// set's snapshot folders.
    fn lock(&self, owner: Gfid, mode: Mode) -> Result<()> {
        let mut keys = Keys::none();
        keys.add(Key::Object(owner), mode);
        self.require(keys)?;
        Ok(self.context.check_not_migrating(owner)?)
    }

    /// Returns all files that the snapshot folders hold for the object `owner`, with their
    /// attributes.
    pub fn files_of(&self, owner: Gfid) -> Result<Vec<(HistoryName, Object)>> {
        let names = self.catalog.numbers(..).flat_map(|number| {
            [FileKind::Version, FileKind::Kept].map(|kind| HistoryName {
                owner,
                number,
                kind,
            })
        });
        names
            .filter_map(|name| Some(self.file(name).transpose()?.map(|it| (name, it))))
            .collect()
    }
}

fn if_exists<T>(
    found: std::result::Result<T, BrickError>,
) -> std::result::Result<Option<T>, BrickError> {
    match found {
        Err(BrickError::Refused {
            error: FsError::NotFound | FsError::NoAttribute,
            ..
        }) => Ok(None),
        other => other.map(Some),
    }
}
