//! Reads an object as it was in a snapshot.

use std::ops::Range;

use brickd_namespace::keys::Mode;
use brickd_namespace::plan::READ_BYTES_MAX;
use brickd_store::brick::{BrickError, Prospect};
use bytes::Bytes;
use mortar_common::history::{FileKind, HistoryName};
use mortar_common::name::check_entry_name;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::snapshot_read::What;
use mortar_proto::data::{Extent, Object, ReadDirPage, Seek, SnapshotRead, Time, Whence};
use mortar_proto::snapshots::SEARCH_BYTES;
use prost::Message;

use crate::blocks::{BLOCK_BYTES, Content, Entry, blocks_of, bytes_of};
use crate::listing::{is_included, position};
use crate::version::{PAGE_BYTES, Version};
use crate::{History, Reader, Result};

/// Minimum number of entries in a page of a listing, except the last. A client lists from a rounded
/// hash, and skips up to 16 entries that it already has.
const PAGE_ENTRIES_MIN: usize = 32;
/// Maximum number of changed names that are reported for a directory. More would not fit into a
/// reply.
const CHANGED_NAMES_MAX: usize = 2048;

/// The files from which one object is read as it was in the snapshot `number`: its version files
/// from that snapshot on, and then the live or removed object itself.
struct Chain<'a> {
    history: &'a Reader<'a>,
    owner: Gfid,
    number: u32,
    first: Option<Version>,
}

impl History<'_> {
    /// Returns the file and byte range that the snapshot read `request` takes from the original
    /// file (live, or deleted and kept), rather than from saved blocks. The range includes holes
    /// that the read skips. Returns `None` if it uses no regular file in this way.
    pub fn base_of(&self, request: &SnapshotRead) -> Result<Option<(Gfid, Range<u64>)>> {
        let owner = request.gfid.ok_or(FsError::Invalid)?;
        self.lock(owner, Mode::Use)?;
        let mut chain = Chain {
            history: self,
            owner,
            number: request.number,
            first: None,
        };
        let Some(base) = chain.base()?.filter(Object::is_file) else {
            return Ok(None);
        };
        let first = chain.versions_from(request.number).next().transpose()?;
        let size = first.as_ref().map_or(base.size, |it| it.object().size);
        chain.first = first;
        let range = match request.what {
            Some(What::Data(Extent { offset, len })) => {
                offset..offset.saturating_add(len.min(READ_BYTES_MAX.into()))
            }
            Some(What::Seek(seek)) => match chain.seek(&seek, size) {
                Ok(Answer::Offset(end)) => seek.offset..end,
                // The read itself reports an error.
                Ok(_) | Err(_) => seek.offset..seek.offset.saturating_add(SEARCH_BYTES),
            },
            Some(_) | None => return Ok(base.gfid.map(|it| (it, 0..0))),
        };
        let unsaved = chain.each_saved(blocks_of(&range, size), |_, _, _| Ok(()))?;
        Ok(base.gfid.filter(|_| !unsaved.is_empty()).zip(Some(range)))
    }

    /// Returns the current attributes of `gfid`, or `None` unless this replica set stores that
    /// object.
    pub fn locate(&self, gfid: Gfid) -> Result<Option<Object>> {
        match self.lock(gfid, Mode::Use) {
            Err(crate::HistoryError::Plan(brickd_namespace::plan::PlanError::Refused(
                FsError::Stale,
            ))) => Ok(None),
            locked => locked.and_then(|()| self.live(gfid)),
        }
    }

    /// Reads from an object as it was in a snapshot, and appends any file data to `output`.
    pub fn read(&self, request: &SnapshotRead, output: &mut Vec<u8>) -> Result<Answer> {
        let (owner, what) = request
            .gfid
            .filter(|it| is_included(*it))
            .zip(request.what.as_ref())
            .ok_or(FsError::Invalid)?;
        // Changes of entries hold their directory's key shared, but first save under the exclusive
        // key. A detach or a collapse saves nothing, so the entries need the exclusive key.
        self.lock(
            owner,
            if matches!(what, What::Name(_) | What::List(_)) {
                Mode::Change
            } else {
                Mode::Use
            },
        )?;
        if matches!(what, What::Name(_) | What::List(_)) {
            self.check_live_names(owner)?;
        }
        if owner == Gfid::ROOT
            && self
                .context
                .others
                .is_some_and(|it| it.layout.home_of(owner).0 != it.this)
        {
            return Err(FsError::Stale.into());
        }
        let confined_to = self.context.confined_to.0;
        let quotas = &self.context.quotas;
        self.answer(request, output, |project| {
            confined_to == 0
                || quotas
                    .as_ref()
                    .is_some_and(|it| it.covers(confined_to, project))
        })
    }

    /// Fails if the current `directory` is damaged on this brick and may still be repaired. A
    /// snapshot read must wait for that repair even if it uses saved directory entries, because the
    /// unchanged objects that they name depend on it.
    fn check_live_names(&self, directory: Gfid) -> Result<()> {
        let digests = self.context.store.digests();
        match digests.map(|it| it.check_directory(directory)) {
            Some(Err(error @ BrickError::DamagedDirectory(_, Prospect::Unknown)))
                if !mortar_sys::is_planted("trust-saved-names") =>
            {
                Err(error.into())
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl Reader<'_> {
    /// Executes the snapshot read `request`, and appends any file data to `output`. Fails with
    /// EACCES if the object's quota is outside the snapshot, or `is_allowed` rejects it.
    pub fn answer(
        &self,
        request: &SnapshotRead,
        output: &mut Vec<u8>,
        is_allowed: impl Fn(u32) -> bool,
    ) -> Result<Answer> {
        let (owner, what) = request
            .gfid
            .zip(request.what.as_ref())
            .ok_or(FsError::Invalid)?;
        let snapshot = self
            .catalog
            .readable(request.number, request.id)
            .ok_or(FsError::Io)?;
        let mut chain = Chain {
            history: self,
            owner,
            number: request.number,
            first: None,
        };
        // The search takes a lookup in each newer folder.
        let since = self
            .live(owner)?
            .map(|it| (request.number, it.attr_counter));
        if !since.is_some_and(|it| self.cache.is_unchanged(owner, it)) {
            let first = chain.versions_from(request.number).next().transpose()?;
            if let (None, Some(since)) = (&first, since) {
                self.cache.mark_unchanged(owner, since);
            }
            chain.first = first;
        }
        let object = match &chain.first {
            Some(first) => first.object(),
            None => chain.base()?.ok_or(FsError::Stale)?,
        };
        if !(is_allowed(object.project) && snapshot.contains(object.project)) {
            return Err(FsError::Access.into());
        }
        match what {
            What::Header(_) => {
                let mut header = chain
                    .first
                    .map_or_else(|| self.header_of(object), |it| Ok(it.header))?;
                header.object = Some(presented(object, owner, snapshot.created_secs));
                Ok(Answer::Bytes(header.encode_to_vec().into()))
            }
            What::Changes(_) if chain.first.is_none() => Err(FsError::NoAttribute.into()),
            What::Changes(offset) => {
                let size = if object.is_file() { object.size } else { 0 };
                let mut offsets = Vec::new();
                chain.each_saved(
                    blocks_of(&(*offset..offset.saturating_add(SEARCH_BYTES)), size),
                    |_, block, _| {
                        offsets.push(block * BLOCK_BYTES);
                        Ok(())
                    },
                )?;
                offsets.sort_unstable();
                Ok(Answer::Bytes(
                    offsets.into_iter().flat_map(u64::to_le_bytes).collect(),
                ))
            }
            What::Name(_) | What::List(_) | What::ChangedNames(_) if !object.is_dir() => {
                Err(FsError::NotDirectory.into())
            }
            What::ChangedNames(_) => chain.changed_names().map(Answer::Readdir),
            What::Name(name) => chain.lookup(name).map(Answer::Readdir),
            What::List(hash) => chain.list(*hash).map(Answer::Readdir),
            What::Data(_) | What::Seek(_) if !object.is_file() => Err(FsError::Invalid.into()),
            What::Data(extent) => {
                let end = extent
                    .offset
                    .saturating_add(extent.len.min(READ_BYTES_MAX.into()))
                    .min(object.size);
                let bytes = chain.data(extent.offset.min(end)..end)?;
                output.extend_from_slice(&bytes);
                Ok(Answer::PayloadLen(bytes.len() as u32))
            }
            What::Seek(seek) => chain.seek(seek, object.size),
        }
    }
}

/// Returns the attributes that a snapshot taken at `created_secs` shows for `object`, under the
/// gfid `owner`. Normalizes ctime, link count and directory size, because a rename, a last unlink
/// or a migration changes them without saving the old values.
fn presented(object: Object, owner: Gfid, created_secs: i64) -> Object {
    // `created_secs` is read shortly before the snapshot's actual point in time.
    let limit = Time {
        secs: created_secs
            .max(object.mtime.unwrap_or_default().secs)
            .saturating_add(1),
        nanos: 0,
    };
    let ctime = object
        .ctime
        .map(|it| if it.secs < limit.secs { it } else { limit });
    let (nlink, size) = if object.is_dir() {
        (1, PAGE_BYTES)
    } else {
        (object.nlink.max(1), object.size)
    };
    Object {
        gfid: Some(owner),
        ctime,
        nlink,
        size,
        ..object
    }
}

impl Chain<'_> {
    /// Returns whether `object` was created before the snapshot. A gfid can be created again after
    /// its removal, and such a later object must be ignored.
    fn has_existed(&self, object: &Object) -> bool {
        object.born < self.number
    }

    fn versions_from(&self, number: u32) -> impl Iterator<Item = Result<Version>> {
        self.history.versions(self.owner, number..).filter(|it| {
            it.as_ref()
                .map_or(true, |it| self.has_existed(&it.object()))
        })
    }

    fn versions(&self) -> impl Iterator<Item = Result<Version>> {
        self.first
            .iter()
            .flat_map(|it| self.versions_from(it.name.number))
    }

    /// Returns the object from which a snapshot read takes everything that has not changed since
    /// the snapshot: the live object or, if that was deleted, its inode kept in a snapshot folder.
    /// Returns `None` if neither exists.
    fn base(&self) -> Result<Option<Object>> {
        let kept = self.history.catalog.numbers(self.number..).map(|number| {
            self.history.file(HistoryName {
                owner: self.owner,
                number,
                kind: FileKind::Kept,
            })
        });
        let mut all = std::iter::once(self.history.live(self.owner))
            .chain(kept)
            .filter_map(Result::transpose);
        all.find(|it| it.as_ref().map_or(true, |it| self.has_existed(it)))
            .transpose()
    }

    fn needed_base(&self) -> Result<Gfid> {
        Ok(self.base()?.and_then(|it| it.gfid).ok_or(FsError::Io)?)
    }

    fn lookup(&self, name: &Bytes) -> Result<ReadDirPage> {
        check_entry_name(name)?;
        let mut versions = self.versions();
        let entry = loop {
            let Some(version) = versions.next().transpose()? else {
                break Some(self.history.live_entry(self.needed_base()?, name)?);
            };
            let saved = self
                .history
                .names(&version)?
                .get(&position(self.owner, name))
                .cloned();
            if saved.is_some() || version.is_complete {
                break saved;
            }
        };
        Ok(ReadDirPage {
            entries: vec![
                entry
                    .filter(|it| it.gfid.is_some())
                    .ok_or(FsError::NotFound)?,
            ],
            end: true,
        })
    }

    /// Returns one page with the entries of this directory that have changed since the snapshot.
    /// The page's `end` flag is set if the list is complete. If there are too many changes, or they
    /// are unknown, the page is empty and the flag is clear.
    fn changed_names(&self) -> Result<ReadDirPage> {
        let mut entries = Vec::new();
        for version in self.versions() {
            let version = version?;
            if !version.is_complete {
                entries.extend(self.history.names(&version)?.values().cloned());
            }
            if version.is_complete || entries.len() > CHANGED_NAMES_MAX {
                return Ok(ReadDirPage::default());
            }
        }
        Ok(ReadDirPage { entries, end: true })
    }

    fn list(&self, hash: u64) -> Result<ReadDirPage> {
        let mut versions = self.versions();
        let mut saved = Vec::new();
        let live = loop {
            let Some(version) = versions.next().transpose()? else {
                break Some(self.needed_base()?);
            };
            saved.push(self.history.names(&version)?);
            if version.is_complete {
                break None;
            }
        };
        let mut entries = Vec::new();
        let mut cursor = Some((hash, Bytes::new()));
        while let Some(after) = cursor.take_if(|_| entries.len() < PAGE_ENTRIES_MIN) {
            cursor = self.history.page(&saved, live, &after, &mut entries)?;
        }
        Ok(ReadDirPage {
            entries,
            end: cursor.is_none(),
        })
    }

    /// Calls `found` for each saved block of `window`, with the oldest version file that has it.
    /// Returns the blocks that no version file has.
    fn each_saved(
        &self,
        window: Range<u64>,
        mut found: impl FnMut(&Version, u64, Entry) -> Result<()>,
    ) -> Result<Vec<u64>> {
        let mut versions = self.versions();
        let mut missing = Vec::from_iter(window.clone());
        while !missing.is_empty()
            && let Some(version) = versions.next().transpose()?
        {
            let entries = self.history.entries(&version, &window)?;
            let entry = |block: u64| entries[(block - window.start) as usize];
            missing
                .extract_if(.., |it| entry(*it) != Entry::Unsaved)
                .try_for_each(|it| found(&version, it, entry(it)))?;
        }
        Ok(missing)
    }

    fn data(&self, range: Range<u64>) -> Result<Vec<u8>> {
        let mut data = vec![0; (range.end - range.start) as usize];
        let part_of = |block| range.start.max(block * BLOCK_BYTES)..bytes_of(block, range.end).end;
        let within = |part: &Range<u64>, origin| {
            (part.start - origin) as usize..(part.end - origin) as usize
        };
        let mut fill = |part: Range<u64>, bytes: &[u8], origin| {
            data[within(&part, range.start)]
                .copy_from_slice(bytes.get(within(&part, origin)).ok_or(FsError::Io)?);
            Result::Ok(())
        };
        let unsaved =
            self.each_saved(
                blocks_of(&range, range.end),
                |version, block, entry| match self.history.saved_block(version, block, entry)? {
                    Some(Content::Data(bytes, ..)) => {
                        fill(part_of(block), &bytes, block * BLOCK_BYTES)
                    }
                    Some(Content::Hole) => Ok(()),
                    Some(Content::Lost) | None => Err(FsError::Io.into()),
                },
            )?;
        if !unsaved.is_empty() {
            let base = self.needed_base()?;
            for part in unsaved.into_iter().map(part_of) {
                fill(
                    part.clone(),
                    &self.history.bytes(base, part.clone())?.ok_or(FsError::Io)?,
                    part.start,
                )?;
            }
        }
        Ok(data)
    }

    fn seek(&self, seek: &Seek, size: u64) -> Result<Answer> {
        if seek.offset >= size {
            return Err(FsError::NoDevice.into());
        }
        let end = size.min(seek.offset.saturating_add(SEARCH_BYTES));
        let wants_hole = seek.whence() == Whence::Hole;
        let mut first = u64::MAX;
        let unsaved =
            self.each_saved(blocks_of(&(seek.offset..end), size), |_, block, entry| {
                if (entry == Entry::Hole) == wants_hole {
                    first = first.min(block);
                }
                Ok(())
            })?;
        if !unsaved.is_empty() {
            let mut is_hole = self.history.holes_of(self.needed_base()?);
            for block in unsaved {
                if block < first && is_hole(&bytes_of(block, size))? == wants_hole {
                    first = block;
                }
            }
        }
        match first {
            u64::MAX if end < size => Ok(Answer::Count(end)),
            u64::MAX if wants_hole => Ok(Answer::Offset(size)),
            u64::MAX => Err(FsError::NoDevice.into()),
            block => Ok(Answer::Offset(seek.offset.max(block * BLOCK_BYTES))),
        }
    }
}
