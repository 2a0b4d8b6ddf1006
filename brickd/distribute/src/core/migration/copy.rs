//! Copies the objects of a migration to the target replica set.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::time::Duration;

use brickd_namespace::plan::{pointer_dir_of, read_pointer};
use brickd_namespace::write_tracker::DirtyRanges;
use brickd_store::brick::BrickError;
use brickd_store::steps::END_OF_FILE;
use bytes::Bytes;
use mortar_common::migration::Record;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::migrate::Action;
use mortar_proto::data::staged_item::Item;
use mortar_proto::data::{
    CreateStep, Fallocate, FallocateStep, LinkStep, Object, SetAttr, StagedItem, StagedItems,
    TakeOver, UnlinkStep, Write,
};
use prost::Message;

use super::super::recovery::IntentKind;
use super::super::{list_entries, remote_rmdir};
use super::{Batch, REMOTE_TIMEOUT, Root, SkipReason, messages, record};
use crate::Distributor;

/// Maximum data of one write, and the size at which a message is sent.
pub const PIECE_BYTES: u64 = 1 << 20;
/// The unit in which unreadable data is recorded as lost.
const LOST_BYTES: u64 = 4096;
/// Maximum number of items in one message.
const ITEMS_MAX: usize = 256;
/// The cutover starts when no more than this many bytes of a file are dirty.
const CUTOVER_BYTES: u64 = 4 << 20;
/// The migration is aborted if more than this many bytes are still dirty after the last catch-up
/// pass.
const CUTOVER_BYTES_MAX: u64 = 32 << 20;
/// The cutover starts when a catch-up pass has copied no more than this many pointers of a directory.
const CUTOVER_POINTERS: usize = 64;
/// A file up to this size is synced only once, during the cutover.
const SINGLE_FSYNC_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of catch-up passes before the cutover.
const CATCH_UPS_MAX: u32 = 12;

/// What the target's copy holds in a range that is about to be copied.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TargetRange {
    /// Nothing, so holes need not be punched.
    Empty,
    Stale,
}

/// The pointers of one directory that the target has.
#[derive(Default)]
struct CopiedPointers {
    ids: HashMap<Bytes, Gfid>,
    /// The name and the object of each pointer.
    entries: HashMap<Gfid, (Bytes, Gfid)>,
}

/// The data transfer of one migration. Small items share a message.
pub(super) struct Copier<'a> {
    set: &'a Distributor,
    batch: &'a Batch<'a>,
    record: Record,
    /// The end of the cutover. Until it begins, copying is throttled.
    deadline: Option<Duration>,
    items: StagedItems,
    payload: Vec<u8>,
    queued_bytes: usize,
    queued_since: Duration,
    pointers: BTreeMap<Gfid, CopiedPointers>,
}

impl<'a> Copier<'a> {
    pub fn new(set: &'a Distributor, batch: &'a Batch<'a>, record: Record) -> Self {
        Copier {
            set,
            batch,
            record,
            deadline: None,
            items: StagedItems::default(),
            payload: Vec::new(),
            queued_bytes: 0,
            queued_since: set.now(),
            pointers: BTreeMap::new(),
        }
    }

    pub fn set_deadline(&mut self, deadline: Duration) {
        self.deadline = Some(deadline);
    }

    /// Extends the time limit of the migration's cutover (the final phase, in which clients wait)
    /// for one more link, which is expected to take `time`.
    pub fn allow_for_link(&mut self, time: Duration) {
        self.deadline = self
            .deadline
            .map(|it| it + time.max(super::cutover::TIME_PER_LINK));
    }

    /// Fsyncs the target set's copy of `file` now if the file is large, so that the final fsync,
    /// during which clients wait, has little to flush.
    pub fn sync_if_large(&mut self, file: &Object) -> Result<(), SkipReason> {
        if file.size > SINGLE_FSYNC_BYTES_MAX {
            self.push(Item::Sync(file.gfid.unwrap_or_default()))?;
            self.flush()?;
        }
        Ok(())
    }

    /// Returns the timeout of the migration's next request to the target set. Fails with EBUSY once
    /// the cutover, during which clients wait, has taken too long.
    pub fn timeout(&self) -> Result<Duration, FsError> {
        match self.deadline {
            Some(deadline) => deadline.checked_sub(self.set.now()).ok_or(FsError::Busy),
            None => Ok(REMOTE_TIMEOUT),
        }
    }

    /// Copies the migrating object `root` to the target replica set while clients still use it,
    /// then repeatedly copies what has changed, until little is left. Fails with EBUSY if
    /// applications write faster than it can copy.
    pub fn precopy(&mut self, root: &Root) -> Result<(), SkipReason> {
        let (writes, gfid) = (self.set.writes(), root.gfid);
        self.copy_root(root)?;
        for _ in 0..CATCH_UPS_MAX {
            self.flush()?;
            if root.object.is_dir() {
                match self.copy_dirty_pointers(gfid)? <= CUTOVER_POINTERS {
                    true => break,
                    false => continue,
                }
            }
            self.sync_if_large(&self.set.store().object(gfid)?)?;
            let dirty = writes.take(gfid);
            if dirty.bytes(self.size(gfid)?) <= CUTOVER_BYTES {
                writes.put_back(gfid, dirty);
                break;
            }
            self.copy_dirty_ranges(gfid, &dirty)?;
        }
        self.flush()?;
        let dirty = writes.take(gfid);
        let is_small = dirty.bytes(self.size(gfid)?) <= CUTOVER_BYTES_MAX;
        writes.put_back(gfid, dirty);
        Ok(is_small.then_some(()).ok_or(FsError::Busy)?)
    }

    /// Copies the remaining changes of the migrating object `root` and its children to the target
    /// replica set, while client access is blocked. Does not copy their attributes.
    pub fn complete(&mut self, root: &Root) -> Result<(), SkipReason> {
        let gfid = root.gfid;
        if !root.is_precopied {
            self.copy_root(root)?;
        } else if root.object.is_dir() {
            self.copy_dirty_pointers(gfid)?;
        } else {
            self.copy_dirty_ranges(gfid, &self.set.writes().take(gfid))?;
        }
        for (name, child) in &root.children {
            self.copy_object(*child, gfid, name.clone())?;
        }
        Ok(())
    }

    pub fn take_over(&mut self, take_over: TakeOver) -> Result<(), SkipReason> {
        self.push(Item::TakeOver(take_over))
    }

    /// Returns the gfids of the objects that the copied pointers (cross-set directory entries)
    /// refer to.
    pub fn pointer_targets(&self) -> impl Iterator<Item = Gfid> {
        let entries = self.pointers.values().flat_map(|it| it.entries.values());
        entries.map(|(_, object)| *object)
    }

    /// Fails with EAGAIN if a pointer (a directory entry for an object in another replica set) has
    /// changed since the migration copied it.
    pub fn check_pointers_unchanged(&self) -> Result<(), FsError> {
        for directory in self.pointers.keys() {
            if !self.take_dirty_names(*directory)?.is_empty() {
                return Err(FsError::Again);
            }
        }
        Ok(())
    }

    fn copy_root(&mut self, root: &Root) -> Result<(), SkipReason> {
        let (id, gfid) = (self.record.id, root.gfid);
        for (at, link) in root.record_links().iter().enumerate() {
            let name = record::name_in_target(id, gfid, link);
            if at == 0 {
                self.copy_object(gfid, id, name)?;
                continue;
            }
            let link = LinkStep {
                gfid: Some(gfid),
                name,
                ..LinkStep::default()
            };
            self.push(Item::Link(link))?;
        }
        if root.object.is_dir() {
            self.set.writes().take_pointers(gfid);
            let entries = list_entries(self.set, pointer_dir_of(gfid), gfid)?;
            let names = entries.into_iter().map(|it| it.name).collect();
            self.copy_pointers(gfid, names)?;
        }
        Ok(())
    }

    /// Creates the target replica set's copy of the migrating object `gfid`, as `name` in `parent`.
    /// Also copies the data of a regular file.
    pub fn copy_object(&mut self, gfid: Gfid, parent: Gfid, name: Bytes) -> Result<(), SkipReason> {
        let object = self.set.store().object(gfid)?;
        let file_type = object.mode & libc::S_IFMT;
        let create = CreateStep {
            parent: Some(parent),
            name,
            gfid: Some(gfid),
            mode: file_type
                | if file_type == libc::S_IFLNK {
                    0o777
                } else {
                    0o700
                },
            rdev: object.rdev,
            target: match file_type {
                libc::S_IFLNK => self.set.store().read_link(gfid)?,
                _ => Bytes::new(),
            },
            ..CreateStep::default()
        };
        self.push(Item::Create(create))?;
        match file_type {
            libc::S_IFREG => self.copy_range(gfid, 0..END_OF_FILE, TargetRange::Empty),
            _ => Ok(()),
        }
    }

    fn take_dirty_names(&self, directory: Gfid) -> Result<BTreeSet<Bytes>, FsError> {
        let dirty = self.set.writes().take_pointers(directory);
        if dirty.is_partial() {
            return Err(FsError::Busy);
        }
        let (copied, mut names) = (self.pointers.get(&directory), dirty.names);
        let changed = dirty
            .changed
            .iter()
            .filter_map(|id| copied?.entries.get(id));
        names.extend(changed.map(|(name, _)| name.clone()));
        Ok(names)
    }

    /// Copies the changed pointers (entries for objects in other replica sets) of the migrating
    /// `directory` to the target set, and returns their number.
    fn copy_dirty_pointers(&mut self, directory: Gfid) -> Result<usize, SkipReason> {
        let names = self.take_dirty_names(directory)?;
        let count = names.len();
        self.copy_pointers(directory, names).map(|()| count)
    }

    /// Makes the entries `names` in the target set's copy of the migrating `directory` match the
    /// local pointers (entries for objects in other replica sets).
    fn copy_pointers(&mut self, directory: Gfid, names: BTreeSet<Bytes>) -> Result<(), SkipReason> {
        let (store, shown_in) = (self.set.store(), Some(directory));
        let mut copied = self.pointers.remove(&directory).unwrap_or_default();
        for name in &names {
            if let Some(id) = copied.ids.remove(name) {
                copied.entries.remove(&id);
                let (name, gfid) = (name.clone(), Some(id));
                let unlink = UnlinkStep {
                    name,
                    gfid,
                    shown_in,
                    ..UnlinkStep::default()
                };
                self.push(Item::Unlink(unlink))?;
            }
        }
        let is_frozen = self.deadline.is_some();
        for name in names {
            let found = match store.lookup(pointer_dir_of(directory), &name) {
                Err(error) if error.fs_error() == FsError::NotFound => continue,
                other => other?,
            };
            let id = found.gfid.unwrap_or_default();
            // Removing the other link would later unlink the pointer's target. A copy would lack the mark.
            if found.nlink > 1 || remote_rmdir::is_marked(&found) {
                self.set.recovery.request(IntentKind::Pointer);
                return Err(FsError::Again.into());
            }
            let pointer = match read_pointer(store, id) {
                // It was removed or renamed meanwhile, so its name is dirty again.
                _ if !is_frozen && copied.entries.contains_key(&id) => continue,
                Err(error) if !is_frozen && error.fs_error() == FsError::NotFound => continue,
                other => other?.ok_or(FsError::Io)?,
            };
            copied.ids.insert(name.clone(), id);
            copied.entries.insert(id, (name.clone(), pointer.object));
            let create = CreateStep {
                name,
                gfid: Some(id),
                mode: libc::S_IFLNK | 0o777,
                target: pointer.to_text().into(),
                shown_in,
                ..CreateStep::default()
            };
            self.push(Item::Create(create))?;
        }
        self.pointers.insert(directory, copied);
        Ok(())
    }

    pub fn copy_dirty_ranges(&mut self, file: Gfid, dirty: &DirtyRanges) -> Result<(), SkipReason> {
        let size = self.size(file)?;
        if dirty.extends_past(size) {
            // Truncate the copy, or its stale data past EOF would reappear when the file grows.
            let truncate = SetAttr {
                gfid: Some(file),
                size: Some(size),
                ..SetAttr::default()
            };
            self.push(Item::Truncate(truncate))?;
        }
        for range in dirty.clipped_to(size) {
            self.copy_range(file, range, TargetRange::Stale)?;
        }
        Ok(())
    }

    /// Copies a byte range, preserving holes.
    fn copy_range(
        &mut self,
        file: Gfid,
        range: Range<u64>,
        target: TargetRange,
    ) -> Result<(), SkipReason> {
        let mut offset = range.start;
        while let Some((start, len, is_hole)) = self.set.store().next_extent(file, offset)?
            && start < range.end
        {
            offset = start.saturating_add(len).min(range.end);
            match (is_hole, target) {
                (false, _) => self.copy_data(file, start..offset)?,
                (true, TargetRange::Empty) => {}
                (true, TargetRange::Stale) => {
                    let punch = Fallocate {
                        gfid: Some(file),
                        mode: (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u32,
                        offset: start,
                        len: offset - start,
                        kill_suidgid: false,
                        lose: false,
                    };
                    self.push(Item::Punch(punch))?;
                }
            }
        }
        Ok(())
    }

    fn copy_data(&mut self, file: Gfid, range: Range<u64>) -> Result<(), SkipReason> {
        for offset in range.clone().step_by(PIECE_BYTES as usize) {
            let (before, wanted) = (
                self.payload.len(),
                PIECE_BYTES.min(range.end - offset) as u32,
            );
            match self
                .set
                .store()
                .read(file, offset, wanted, &mut self.payload)
            {
                // No user could remove this file, so it must not hold up a drain.
                Err(BrickError::Unreadable(_)) if file.is_pointer() => {
                    self.payload.truncate(before);
                    self.copy_damaged(file, offset, wanted)?;
                    continue;
                }
                read => read?,
            }
            let write = Write {
                gfid: Some(file),
                offset,
                len: (self.payload.len() - before) as u32,
                ..Write::default()
            };
            self.push(Item::Write(write))?;
        }
        Ok(())
    }

    /// Copies the readable parts of a damaged range of the migrating `file`. The target replica set
    /// records the other parts as lost.
    fn copy_damaged(&mut self, file: Gfid, offset: u64, len: u32) -> Result<(), SkipReason> {
        let (gfid, end) = (Some(file), offset + u64::from(len));
        if u64::from(len) > LOST_BYTES {
            return (offset..end)
                .step_by(LOST_BYTES as usize)
                .try_for_each(|it| self.copy_data(file, it..end.min(it + LOST_BYTES)));
        }
        // The migration frees the replicas that are offline too.
        if !self
            .set
            .replica
            .integrity()
            .is_lost_everywhere(file, offset)
        {
            return Err(SkipReason::Damaged);
        }
        self.payload.resize(self.payload.len() + len as usize, 0);
        self.push(Item::Write(Write {
            gfid,
            offset,
            len,
            ..Write::default()
        }))?;
        self.push(Item::Lose(FallocateStep {
            gfid,
            mode: libc::FALLOC_FL_KEEP_SIZE.cast_unsigned(),
            offset,
            len: len.into(),
            lose: true,
            ..FallocateStep::default()
        }))
    }

    fn push(&mut self, item: Item) -> Result<(), SkipReason> {
        let item = StagedItem { item: Some(item) };
        self.queued_bytes += item.encoded_len();
        self.items.items.push(item);
        let bytes = (self.queued_bytes + self.payload.len()) as u64;
        match bytes >= PIECE_BYTES || self.items.items.len() >= ITEMS_MAX {
            true => self.flush(),
            false => Ok(()),
        }
    }

    /// Sends the migration's queued changes to the target replica set.
    pub fn flush(&mut self) -> Result<(), SkipReason> {
        if self.items.items.is_empty() {
            return Ok(());
        }
        let next = StagedItems {
            items: Vec::new(),
            number: self.items.number + 1,
        };
        let items = std::mem::replace(&mut self.items, next);
        self.send(Action::Stage(items))?;
        self.payload.clear();
        if self.deadline.is_none() {
            (self.batch.throttle)(self.set.now().saturating_sub(self.queued_since))?;
        }
        (self.queued_bytes, self.queued_since) = (0, self.set.now());
        Ok(())
    }

    /// Sends the migration message `action` to the target replica set, with the queued file data as
    /// its payload.
    pub fn send(&self, action: Action) -> Result<(), SkipReason> {
        let (to, message) = (
            (self.record.peer, self.record.id),
            (action, &self.payload[..]),
        );
        let sent = messages::send(self.set, to, message, self.timeout()?);
        // After a slow cutover, skip only this batch: others may be smaller.
        sent.map(drop)
            .map_err(|reason| self.timeout().map_or_else(SkipReason::from, |_| reason))
    }

    fn size(&self, file: Gfid) -> Result<u64, SkipReason> {
        Ok(self.set.store().object(file)?.size)
    }
}
