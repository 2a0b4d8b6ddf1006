//! The saved entries of a directory.
//!
//! A directory is saved as clients see it, with its pointers resolved, so a migration changes
//! nothing. A small one is saved whole at its first change, so that `rm -r` needs no sync per name.
//! A large one saves single names at first, so that a mail spool does not stall after each
//! snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use brickd_namespace::plan::is_internal;
use bytes::Bytes;
use mortar_common::placement::{SetIndex, name_hash};
use mortar_common::pointer::HOME_XATTR;
use mortar_common::{FsError, Gfid, Pointer};
use mortar_proto::data::{DirEntry, ReadDir, ReadDirPage};

use crate::version::{Version, Writer};
use crate::{History, Reader, Result, if_exists};

/// A directory with up to this many entries is saved whole at its first change.
const SMALL_ENTRIES: usize = 1024;
/// A larger directory is saved whole once it has at most this many entries for each name that has
/// been saved singly.
const ENTRIES_PER_SAVED_NAME: usize = 64;
/// Maximum number of directory entries in one record of a version file, and that one page of a
/// listing takes from one version file.
const PAGE_ENTRIES: usize = 256;
/// The approximate size of the names that a page takes from the live directory.
const LIVE_PAGE_BYTES: u32 = 16 << 10;

/// The hash and the name of an entry, by which listings are sorted.
pub(crate) type Position = (u64, Bytes);
/// The saved entries of a directory, in the order of a listing. An entry without a gfid was absent.
pub(crate) type Names = BTreeMap<Position, DirEntry>;

pub(crate) fn position(directory: Gfid, name: &Bytes) -> Position {
    (name_hash(directory, name), name.clone())
}

fn position_of(entry: &DirEntry) -> Position {
    (entry.hash, entry.name.clone())
}

/// Returns whether snapshots include the object `gfid`. They exclude the directory that holds the
/// conflict copies from a split-brain.
pub(crate) fn is_included(gfid: Gfid) -> bool {
    !is_internal(gfid) && gfid != Gfid::SPLIT
}

impl Writer {
    /// Plans to append the directory `entries` to the version file, which holds a directory's old
    /// state for a snapshot.
    pub fn append_names(&mut self, entries: &[DirEntry]) {
        // An empty record still makes the commit mark change.
        for part in entries
            .chunks(PAGE_ENTRIES)
            .chain(entries.is_empty().then_some(entries))
        {
            self.append(&ReadDirPage {
                entries: part.to_vec(),
                end: false,
            });
        }
    }
}

impl Reader<'_> {
    /// Returns the directory entries that `version` has saved.
    pub(crate) fn names(&self, version: &Version) -> Result<Arc<Names>> {
        let key = (version.gfid, version.counter);
        let mut records = version.records.clone();
        let mut names = Names::new();
        if records.is_empty() {
            return Ok(Arc::default());
        }
        if let Some(known) = self.cache.listing(key) {
            return Ok(known);
        }
        while !records.is_empty() {
            let page: ReadDirPage =
                self.next_record((version.name, version.gfid, &[]), &mut records)?;
            page.entries
                .into_iter()
                .for_each(|it| _ = names.entry(position_of(&it)).or_insert(it));
        }
        Ok(self.cache.add_listing(key, names))
    }

    /// Returns the current entry `name` of `directory`. A pointer, the entry that stands for an
    /// object in another replica set, is resolved to its target. If the name does not exist, the
    /// result has no gfid.
    pub(crate) fn live_entry(&self, directory: Gfid, name: &Bytes) -> Result<DirEntry> {
        let find = |parent| if_exists(self.store.lookup(parent, name));
        let entry = DirEntry {
            name: name.clone(),
            hash: name_hash(directory, name),
            ..DirEntry::default()
        };
        if let Some(local) = find(directory)?.filter(|it| it.gfid.is_some_and(is_included)) {
            return Ok(DirEntry {
                gfid: local.gfid,
                r#type: local.mode >> 12,
                ..entry
            });
        }
        self.resolve(DirEntry {
            gfid: find(directory.pointer_dir())?.and_then(|it| it.gfid),
            ..entry
        })
    }

    fn resolve(&self, pointer: DirEntry) -> Result<DirEntry> {
        let Some(id) = pointer.gfid else {
            return Ok(pointer);
        };
        let target = Pointer::from_text(&self.store.read_link(id)?);
        let target = match if_exists(self.store.get_xattr(id, HOME_XATTR))? {
            Some(home) => target.and_then(|it| it.with_home_xattr(&home)),
            None => target,
        }
        .ok_or(FsError::Io)?;
        Ok(DirEntry {
            gfid: Some(target.object),
            r#type: target.file_type >> 12,
            home: SetIndex::to_home(target.home),
            ..pointer
        })
    }

    /// Appends to `into` the next page of a directory's entries in a snapshot, from the position
    /// `after` on. Each name is taken from the first of `saved` that has it, or else from the
    /// `live` directory. Returns where to continue, or `None` at the end.
    pub(crate) fn page(
        &self,
        saved: &[Arc<Names>],
        live: Option<Gfid>,
        after: &Position,
        into: &mut Vec<DirEntry>,
    ) -> Result<Option<Position>> {
        let mut merged = Names::new();
        let mut ends = Vec::new();
        for names in saved {
            let mut rest = names.range(after..).filter(|it| it.0 != after);
            let last = rest
                .by_ref()
                .take(PAGE_ENTRIES)
                .fold(None, |_, (at, entry)| {
                    merged.entry(at.clone()).or_insert_with(|| entry.clone());
                    Some(at)
                });
            ends.extend(rest.next().and(last.cloned()));
        }
        for directory in live.into_iter().flat_map(|it| [it, it.pointer_dir()]) {
            let request = ReadDir {
                gfid: Some(directory),
                named_as: live,
                after_hash: after.0,
                after_name: after.1.clone(),
                max_bytes: LIVE_PAGE_BYTES,
                plus: false,
            };
            let Some(page) = if_exists(self.store.read_dir(&request))? else {
                continue;
            };
            ends.extend(page.entries.last().filter(|_| !page.end).map(position_of));
            for entry in page.entries {
                if merged.contains_key(&position_of(&entry)) {
                    continue;
                }
                let entry = if Some(directory) == live {
                    entry
                } else {
                    self.resolve(entry)?
                };
                if entry.gfid.is_some_and(is_included) {
                    merged.insert(position_of(&entry), entry);
                }
            }
        }
        // Beyond the source that ends first, a name could be taken from the wrong one.
        let end = ends
            .into_iter()
            .chain(merged.keys().nth(4 * PAGE_ENTRIES).cloned())
            .min();
        into.extend(
            merged
                .into_iter()
                .filter(|(at, entry)| {
                    entry.gfid.is_some() && end.as_ref().is_none_or(|end| at <= end)
                })
                .map(|it| it.1),
        );
        Ok(end)
    }
}

impl History<'_> {
    /// Plans to save the current entry `name` of a directory in the version file of `writer`. All
    /// entries are saved if `name` is `None`, or if the directory is small enough.
    pub(crate) fn save_names(&self, writer: &mut Writer, name: Option<&Bytes>) -> Result<()> {
        let directory = writer.version.name.owner;
        let saved = self.names(&writer.version)?.len();
        // Counting the entries takes a listing, so it is repeated only when the limit has doubled.
        let limit = match saved * ENTRIES_PER_SAVED_NAME {
            0 => SMALL_ENTRIES,
            limit if limit > SMALL_ENTRIES && saved.is_power_of_two() => limit,
            _ => 0,
        };
        let mut all = Vec::new();
        let mut cursor = Some(Position::default());
        while let Some(after) = cursor.take_if(|_| name.is_none() || all.len() < limit) {
            cursor = self.page(&[], Some(directory), &after, &mut all)?;
        }
        writer.version.is_complete = cursor.is_none();
        match name.filter(|_| cursor.is_some()) {
            Some(name) => writer.append_names(&[self.live_entry(directory, name)?]),
            None => writer.append_names(&all),
        }
        Ok(())
    }
}
