//! Sends a small file that the target lacks in one step, together with its directory entry. Separate
//! steps would cost the target more than the file's creation did.

use brickd_store::brick::BrickError;
use brickd_store::steps::{BLOCK_BYTES, INODES_PER_OBJECT};
use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::{HealFileStep, HealNameStep, Object};

use super::super::dirty::DirtyState;
use super::super::footprint::END_OF_FILE;
use super::super::port::{HealError, Key};
use super::super::query::{file_type, if_exists};
use super::entries::PendingEntry;
use super::{Healer, TargetObject, with_keys};

/// Maximum size of a file that is sent, or compared, as a whole.
pub(super) const SMALL_FILE_BYTES_MAX: u64 = 64 << 10;

/// Returns whether `object` is a small regular file without holes or preallocated space.
fn is_small_and_dense(object: &Object) -> bool {
    file_type(object) == libc::S_IFREG
        && object.size <= SMALL_FILE_BYTES_MAX
        && object.blocks.saturating_mul(512) == object.size.next_multiple_of(BLOCK_BYTES)
}

impl Healer<'_> {
    /// Heals each of the directory `entries` that refers to a small file which the heal target
    /// lacks, and returns the remaining entries. The caller must first have cached which of the
    /// entries' files exist on the target.
    pub(super) fn send_small_files(
        &mut self,
        entries: Vec<PendingEntry>,
    ) -> Result<Vec<PendingEntry>, HealError> {
        let mut others = Vec::new();
        for entry in entries {
            if !self.try_send_small_file(&entry)? {
                others.push(entry);
            }
        }
        Ok(others)
    }

    /// Returns whether the heal log marks the attributes and all `size` bytes of the file `gfid`
    /// dirty, so that the whole file must be sent even if the heal target already has it.
    pub(super) fn is_wholly_dirty(&self, gfid: Gfid, size: u64) -> bool {
        self.heal_log().with_records(|dirty| {
            let first = dirty.pending_range(gfid, 0).unwrap_or_default();
            dirty.is_blocked(gfid) && first.start == 0 && first.end >= size
        })
    }

    /// Tries to heal the directory entry `entry` and its file in a single message, and returns
    /// whether it did. That requires a small file that the target is not known to have, and a
    /// target that has the space.
    pub(super) fn try_send_small_file(&mut self, entry: &PendingEntry) -> Result<bool, HealError> {
        let object = entry.object.filter(is_small_and_dense).unwrap_or_default();
        let Some(gfid) = object.gfid.filter(|it| !self.target_cache.contains_key(it)) else {
            return Ok(false);
        };
        let bytes = object.size.next_multiple_of(BLOCK_BYTES);
        if self.short_of_space || !self.port.try_reserve_space(bytes, INODES_PER_OBJECT) {
            return Ok(false);
        }
        if self.verifies && object.size > 0 {
            self.port.verify(gfid, 0..object.size)?;
        }
        self.port.wait_for_window(object.size)?;
        let keys = [
            Key::Name(entry.parent, entry.name.clone()),
            Key::Object(gfid),
        ];
        let Some((number, object)) = with_keys(self.port, &keys, || self.send_file(entry, gfid))?
        else {
            return Ok(false);
        };
        self.count_sent(number, object.size);
        self.cache_target_object(gfid, TargetObject::from_stat(&object));
        if let Some(parent) = self.target_cache.get_mut(&entry.parent) {
            parent.origin = super::Origin::Existing;
        }
        Ok(true)
    }

    /// Sends the small file `gfid` and its directory `entry` to the heal target in one change.
    /// Returns the change's number and the file's attributes, or `None` if the entry has changed or
    /// the file is gone, unreadable, or no longer small and dense. The caller must have locked out
    /// client changes to the file and the entry.
    fn send_file(
        &self,
        entry: &PendingEntry,
        gfid: Gfid,
    ) -> Result<Option<(u64, Object)>, HealError> {
        let (source, log) = (self.port.source(), self.heal_log());
        let version = log.with_records(|it| it.pending_entry_version(entry.parent, &entry.name));
        let file = if_exists(source.heal_object(gfid))?;
        let Some((object, file)) = file.and_then(|it| Some((it.object?, it))) else {
            return Ok(None);
        };
        let named = if_exists(source.lookup(entry.parent, &entry.name))?.and_then(|it| it.gfid);
        if version != Some(entry.counter) || named != Some(gfid) || !is_small_and_dense(&object) {
            return Ok(None);
        }
        let mut content = Vec::with_capacity(object.size as usize);
        match source.read(gfid, 0, object.size as u32, &mut content) {
            Err(BrickError::Unreadable(_)) => return Ok(None),
            read => read?,
        }
        if content.len() as u64 != object.size {
            return Ok(None);
        }
        // The target may keep only a part of the step if it crashes.
        if !self.is_wholly_dirty(gfid, object.size) {
            self.mark_fully_dirty(gfid, &object)?;
        }
        let step = HealFileStep {
            file: Some(file),
            entry: Some(HealNameStep {
                parent: Some(entry.parent),
                name: entry.name.clone(),
                gfid: Some(gfid),
                directory: false,
            }),
        };
        let number = self.port.send(Step::HealFile(step), content)?;
        log.record_progress(self.attempt, |dirty| {
            dirty.set_attributes_sent(gfid, DirtyState::Sent(number));
            dirty.set_range_sent(gfid, 0..END_OF_FILE, number);
            dirty.set_entry_sent(entry.parent, &entry.name, number);
        });
        Ok(Some((number, object)))
    }
}
