//! The format of a *version*, the file that holds the saved parts of one object for one snapshot.
//! All numbers are little-endian.
//!
//! | part | content |
//! |---|---|
//! | commit mark, 16 bytes | the end of the records, and its xxh3. The top bit says that they include a whole listing. Zeros: the save was interrupted. An end of 0: the version was given up. |
//! | first record | a `HealObjectStep`: attributes, xattrs and symlink target |
//! | of a directory: more records | `ReadDirPage`s. An entry without a gfid was absent. The first entry of a name counts. |
//! | of a file: the table, aligned to 8 bytes | 8 bytes per block: see [`crate::blocks`] |
//! | of a file: the blocks, aligned to 4 KiB | sparse, each at its own offset |
//!
//! A record has its length (4 bytes), its xxh3 (8 bytes) and a message.
//!
//! Once the mark is durable, the file is *sealed*: its mode changes from 0600 to 0700. The mode is
//! not in the data blocks, so it tells a file that has lost its content from an interrupted save.

use std::ops::{Range, RangeBounds};

use brickd_namespace::keys::{Key, Keys, Mode};
use brickd_store::brick::store::bucket_start_us;
use bytes::Bytes;
use mortar_common::Gfid;
use mortar_common::destruction::Site;
use mortar_common::history::{FileKind, HistoryName};
use mortar_common::ids::GfidGenerator;
use mortar_proto::data::change::Step;
use mortar_proto::data::{
    CreateStep, FsyncStep, HealObjectStep, Object, SetAttrStep, WriteStep, Xattr,
};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use crate::{History, HistoryError, Reader, Result, Round};

pub(crate) const PAGE_BYTES: u64 = 4096;
const MARK_BYTES: u64 = 16;
const FRAME_BYTES: u64 = 12;
/// The size of the first read of a version file. It gets the commit mark and most headers, and
/// stays within the mark's disk block.
const HEAD_BYTES: u64 = 512;
const COMPLETE: u64 = 1 << 63;
const GIVEN_UP: u64 = 0;
const UNSEALED_MODE: u32 = 0o600;
const SEAL_BIT: u32 = 0o100;

/// An opened version file, which holds the saved parts of one object for one snapshot.
pub(crate) struct Version {
    pub name: HistoryName,
    pub gfid: Gfid,
    /// The version file's content counter, which changes with each write.
    pub counter: u64,
    pub header: HealObjectStep,
    /// The byte range of the records after the header.
    pub records: Range<u64>,
    /// Whether the records hold a directory's whole listing, so that any other name was absent.
    pub is_complete: bool,
    is_sealed: bool,
}

/// Plans additions to a version file.
pub(crate) struct Writer {
    pub version: Version,
    /// The steps that write content.
    pub round: Round,
    /// The writes that commit the content, each with its offset. They follow once the content is
    /// durable.
    pub marks: Vec<(u64, Vec<u8>)>,
    committed: u64,
}

impl Version {
    pub fn object(&self) -> Object {
        self.header.object.unwrap_or_default()
    }

    pub fn corrupt(&self) -> HistoryError {
        HistoryError::Corrupt(self.name)
    }
}

fn mark_of(word: u64) -> Vec<u8> {
    [
        word.to_le_bytes(),
        xxh3_64(&word.to_le_bytes()).to_le_bytes(),
    ]
    .concat()
}

impl Reader<'_> {
    /// Opens the version file that holds the old state of the object `owner` for snapshot `number`.
    /// Returns `None` if there is none, or if it was never completely written (committed).
    pub(crate) fn version(&self, owner: Gfid, number: u32) -> Result<Option<Version>> {
        let name = HistoryName {
            owner,
            number,
            kind: FileKind::Version,
        };
        self.file(name)?.map_or(Ok(None), |it| self.open(name, it))
    }

    /// Returns the error for invalid metadata at `range` of the version file `name`, which holds an
    /// object's old state. The error is `Corrupt` if a repair has already failed, and otherwise
    /// `Mismatch`, which asks for a repair.
    fn invalid(&self, name: HistoryName, file: Gfid, range: Range<u64>) -> HistoryError {
        match self.lost.contains(&(file, range.clone())) {
            true => HistoryError::Corrupt(name),
            false => HistoryError::Mismatch(name, file, vec![range]),
        }
    }

    /// Opens the version file `name`, which holds an object's old state for a snapshot, and reads
    /// its header. Returns `None` if the file lacks the commit mark that shows it to be completely
    /// written.
    pub(crate) fn open(&self, name: HistoryName, file: Object) -> Result<Option<Version>> {
        let gfid = file.gfid.unwrap_or_default();
        let corrupt = || self.invalid(name, gfid, 0..HEAD_BYTES);
        let head = self.bytes(gfid, 0..HEAD_BYTES)?.ok_or_else(corrupt)?;
        let mark = head.get(..MARK_BYTES as usize).unwrap_or(&head);
        let is_sealed = file.mode & SEAL_BIT != 0;
        if !is_sealed && mark.iter().all(|it| *it == 0) {
            return Ok(None);
        }
        let word = mark
            .first_chunk()
            .map(|it| u64::from_le_bytes(*it))
            .filter(|it| mark_of(*it) == mark)
            .ok_or_else(corrupt)?;
        if word == GIVEN_UP {
            return Err(HistoryError::GivenUp(name));
        }
        let mut records = MARK_BYTES..word & !COMPLETE;
        let header = self.next_record((name, gfid, &head), &mut records)?;
        Ok(Some(Version {
            name,
            gfid,
            counter: file.data_counter,
            header,
            records,
            is_complete: word & COMPLETE != 0,
            is_sealed,
        }))
    }

    /// Opens the version files of the object `owner` in the snapshot folders with numbers in
    /// `range`, oldest first.
    pub(crate) fn versions(
        &self,
        owner: Gfid,
        range: impl RangeBounds<u32>,
    ) -> impl DoubleEndedIterator<Item = Result<Version>> {
        self.catalog
            .numbers(range)
            .filter_map(move |it| self.version(owner, it).transpose())
    }

    /// Verifies and decodes the first record in the byte range `records` of a version file, and
    /// advances the range past it. `head` is the start of `file`, as far as it has been read.
    pub(crate) fn next_record<M: Message + Default>(
        &self,
        (name, file, head): (HistoryName, Gfid, &[u8]),
        records: &mut Range<u64>,
    ) -> Result<M> {
        let read = |range: Range<u64>| match range.end <= head.len() as u64 {
            true => Ok(Some(
                head[range.start as usize..range.end as usize].to_vec(),
            )),
            false => self.bytes(file, range),
        };
        // The record's own length cannot be trusted.
        let rest = records.clone();
        let corrupt = || self.invalid(name, file, rest.clone());
        let start = records.start + FRAME_BYTES;
        let frame = read(records.start..start)?.unwrap_or_default();
        let (len, sum) = frame.split_first_chunk().ok_or_else(corrupt)?;
        records.start = start + u64::from(u32::from_le_bytes(*len));
        if records.start > records.end {
            return Err(corrupt());
        }
        let bytes = read(start..records.start)?.filter(|it| xxh3_64(it).to_le_bytes() == sum);
        bytes
            .and_then(|it| M::decode(Bytes::from(it)).ok())
            .ok_or_else(corrupt)
    }

    /// Reads the current attributes, xattrs and symlink target of `object`, in the form of a
    /// version file's header.
    pub(crate) fn header_of(&self, object: Object) -> Result<HealObjectStep> {
        let store = self.store;
        let gfid = object.gfid.unwrap_or_default();
        let mut header = HealObjectStep {
            object: Some(object),
            ..HealObjectStep::default()
        };
        if object.is_symlink() {
            header.target = store.read_link(gfid)?;
        }
        let names = if object.presence == 0 {
            Bytes::new()
        } else {
            store.list_xattr(gfid)?
        };
        for name in names.split(|it| *it == 0).filter(|it| !it.is_empty()) {
            header.xattrs.push(Xattr {
                name: names.slice_ref(name),
                value: store.get_xattr(gfid, name)?,
            });
        }
        Ok(header)
    }
}

impl History<'_> {
    /// Returns a writer that adds to `version`, an object's existing saved state. Fails with
    /// `MoreKeys` unless the caller holds the conflict keys (request locks) of its file.
    pub(crate) fn extend(&self, version: Version) -> Result<Writer> {
        let mut keys = Keys::for_entry(version.name.folder(), version.name.entry().as_bytes());
        keys.add(Key::Object(version.gfid), Mode::Change);
        self.require(keys)?;
        Ok(Writer {
            committed: version.records.end,
            version,
            round: Round::default(),
            marks: Vec::new(),
        })
    }

    /// Plans to durably mark the corrupt version file `name` as lost, so that its readers fail.
    /// Changes to the object then no longer save old state in that file. Without the mark, a repair
    /// could revive a version file that has missed some of those saves.
    pub fn give_up(&self, name: HistoryName) -> Result<Round> {
        self.lock(name.owner, Mode::Change)?;
        let mut round = Round::default();
        let Some(gfid) = self.file(name)?.and_then(|it| it.gfid) else {
            return Ok(round);
        };
        Site::CorruptVersion.record(name.owner);
        // A sealed file is corrupt without its mark.
        for (mode, size) in [(Some(UNSEALED_MODE | SEAL_BIT), None), (None, Some(0))] {
            round.push(Step::Setattr(SetAttrStep {
                gfid: Some(gfid),
                mode,
                size,
                ..SetAttrStep::default()
            }));
        }
        let write = WriteStep {
            gfid: Some(gfid),
            len: MARK_BYTES as u32,
            sync: true,
            ..WriteStep::default()
        };
        round
            .steps
            .push((Step::Write(write), mark_of(GIVEN_UP).into()));
        Ok(round)
    }

    /// Returns a writer that creates the version file (saved state) of the object `owner` for
    /// snapshot `number`. No committed version file may exist yet. `object` holds the attributes to
    /// save, from the live object or its deleted inode.
    pub(crate) fn begin(&self, owner: Gfid, object: Object, number: u32) -> Result<Writer> {
        let name = HistoryName {
            owner,
            number,
            kind: FileKind::Version,
        };
        let torn = self.file(name)?.and_then(|it| it.gfid);
        let mut header = self.header_of(object)?;
        let removed_links = self.cache.notes.removed_links(owner, number);
        header.object = Some(Object {
            gfid: Some(owner),
            nlink: object.nlink.saturating_sub(removed_links),
            ..object
        });
        // In the owner's bucket, the versions of all snapshots would add up. The gfid is a conflict
        // key, so it must rarely change between two plans.
        let clock_us = bucket_start_us(GfidGenerator::clock_us());
        let gfid = torn.unwrap_or(name.new_gfid_at(clock_us));
        let mut writer = self.extend(Version {
            name,
            gfid,
            counter: 0,
            header: header.clone(),
            records: MARK_BYTES..MARK_BYTES,
            is_complete: false,
            is_sealed: false,
        })?;
        let first = match torn {
            Some(_) => Step::Setattr(SetAttrStep {
                gfid: torn,
                size: Some(0),
                ..SetAttrStep::default()
            }),
            None => {
                let place = self.place(name)?.checked()?;
                // The version may only have lost its name here. The other replicas would overwrite
                // theirs.
                if let Some(digests) = self.context.store.digests()
                    && self.live(gfid)?.is_some()
                    && !mortar_sys::is_planted("save-over-nameless-version")
                {
                    digests.recheck_directory(name.group())?;
                    digests.recheck_directory(name.folder())?;
                }
                place.steps.into_iter().for_each(|it| writer.round.push(it));
                Step::Create(CreateStep {
                    parent: Some(place.directory),
                    name: name.entry().into(),
                    gfid: Some(gfid),
                    mode: libc::S_IFREG | UNSEALED_MODE,
                    ..CreateStep::default()
                })
            }
        };
        writer.round.push(first);
        writer.append(&header);
        writer.version.records.start = writer.version.records.end;
        Ok(writer)
    }
}

impl Writer {
    /// Plans to append `record` to the version file, with its length and checksum.
    pub fn append(&mut self, record: &impl Message) {
        let message = record.encode_to_vec();
        let offset = self.version.records.end;
        let bytes = [
            &(message.len() as u32).to_le_bytes()[..],
            &xxh3_64(&message).to_le_bytes(),
            &message,
        ]
        .concat();
        self.version.records.end += bytes.len() as u64;
        self.write(offset, bytes);
    }

    fn write(&mut self, offset: u64, bytes: Vec<u8>) {
        let step = WriteStep {
            gfid: Some(self.version.gfid),
            offset,
            len: bytes.len() as u32,
            ..WriteStep::default()
        };
        self.round.steps.push((Step::Write(step), bytes.into()));
    }

    fn sync(&mut self) {
        match self.round.steps.last_mut() {
            Some((Step::Write(last), _)) => last.sync = true,
            Some(_) => self.round.push(Step::Fsync(FsyncStep {
                gfid: Some(self.version.gfid),
                ..FsyncStep::default()
            })),
            None => {}
        }
    }

    /// Returns the steps that durably write the version file (an object's saved state), and then
    /// the commit marks that declare it complete. The last mark is written and synced in one step,
    /// because later changes trust any mark that they see. A final chmod flags the file as
    /// finished; it needs no sync, because the file is valid without it.
    pub fn commit(mut self) -> Round {
        let Version {
            records,
            is_complete,
            ..
        } = &self.version;
        if records.end != self.committed {
            self.marks.push((
                0,
                mark_of(records.end | if *is_complete { COMPLETE } else { 0 }),
            ));
        }
        self.sync();
        std::mem::take(&mut self.marks)
            .into_iter()
            .for_each(|(offset, bytes)| self.write(offset, bytes));
        self.sync();
        if !self.version.is_sealed {
            self.round.push(Step::Setattr(SetAttrStep {
                gfid: Some(self.version.gfid),
                mode: Some(UNSEALED_MODE | SEAL_BIT),
                ..SetAttrStep::default()
            }));
        }
        self.round
    }
}
