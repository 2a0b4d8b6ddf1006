//! The tree walk that selects the files to migrate.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::data::{DirEntry, ReadDir};

use crate::brick::BrickError;
use crate::distribute::core::LocalSet;
use crate::distribute::{Distributor, lock};
use crate::replica::primary::plan::is_internal;

/// Maximum number of candidates collected by one tree walk.
const CANDIDATES_MAX: usize = 1 << 16;
/// Page size for directory listings.
const PAGE_BYTES: u32 = 64 << 10;

/// A candidate for migration, ordered by size.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Candidate {
    pub bytes: u64,
    pub gfid: Gfid,
    pub parent: Gfid,
    pub name: Bytes,
}

impl Distributor {
    /// Walks the brick and returns up to `CANDIDATES_MAX` files to migrate, largest first. Selects
    /// regular files with a single link whose allocated size is between the configured minimum and
    /// `bytes_max`. Returns no files if rebalancing stops meanwhile.
    pub(super) fn largest_files(&self, bytes_max: u64) -> Result<Vec<Candidate>, BrickError> {
        let mut largest: BinaryHeap<Reverse<Candidate>> = BinaryHeap::new();
        let settings = *lock(&self.rebalancer.settings);
        let bytes_min = settings.map_or(u64::MAX, |settings| settings.file_bytes_min);
        // Objects in `REMOTE` have their directory entry in another set.
        let mut directories = vec![Gfid::ROOT, Gfid::REMOTE];
        while let Some(directory) = directories.pop() {
            let mut page = ReadDir {
                gfid: Some(directory),
                max_bytes: PAGE_BYTES,
                plus: true,
                ..ReadDir::default()
            };
            loop {
                if !self.may_rebalance() {
                    return Ok(Vec::new());
                }
                let listed = match self.store().read_dir(&page) {
                    // The directory was removed meanwhile.
                    Err(BrickError::Refused { .. }) => break,
                    other => other?,
                };
                if let Some(last) = listed.entries.last() {
                    (page.after_hash, page.after_name) = (last.hash, last.name.clone());
                }
                for entry in listed.entries {
                    match classify_entry(directory, entry) {
                        EntryKind::Directory(gfid) => directories.push(gfid),
                        EntryKind::File(file) if (bytes_min..=bytes_max).contains(&file.bytes) => {
                            largest.push(Reverse(file));
                            if largest.len() > CANDIDATES_MAX {
                                largest.pop();
                            }
                        }
                        EntryKind::File(_) | EntryKind::Ignored => {}
                    }
                }
                if listed.end {
                    break;
                }
            }
        }
        let sorted = largest.into_sorted_vec().into_iter();
        Ok(sorted.map(|Reverse(file)| file).collect())
    }
}

enum EntryKind {
    Directory(Gfid),
    File(Candidate),
    Ignored,
}

fn classify_entry(parent: Gfid, entry: DirEntry) -> EntryKind {
    let (Some(gfid), Some(object)) = (entry.gfid, entry.object) else {
        return EntryKind::Ignored;
    };
    // Internal objects and split-brain conflicts are never migrated.
    if is_internal(gfid) || gfid == Gfid::SPLIT {
        return EntryKind::Ignored;
    }
    let bytes = object.blocks.saturating_mul(512);
    match object.mode & libc::S_IFMT {
        libc::S_IFDIR => EntryKind::Directory(gfid),
        libc::S_IFREG if object.nlink == 1 => EntryKind::File(Candidate {
            bytes,
            gfid,
            parent,
            name: entry.name,
        }),
        _ => EntryKind::Ignored,
    }
}
