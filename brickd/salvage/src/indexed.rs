//! Finds the objects of a stopped brick by gfid, for the salvage of a snapshot.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, CString};
use std::io::{self, Read, Seek};

use bytes::Bytes;
use mortar_common::history::HistoryName;
use mortar_common::placement::name_hash;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{DirEntry, Object, ReadDir, ReadDirPage};
use rustix::fs::SeekFrom;

use crate::copy::object_of;
use brickd_store::brick::offline::{Dir, OfflineBrick};
use brickd_store::brick::{BrickError, ErrorContext, Objects};

const PAGE_ENTRIES: usize = 1024;
/// Maximum number of sorted listings that are kept.
const LISTINGS_MAX: usize = 8;

pub struct IndexedBrick<'a> {
    brick: &'a OfflineBrick,
    /// The parent and the name of each directory. Their handles are not valid in a copy of the brick.
    directories: BTreeMap<Gfid, (Gfid, CString)>,
    /// The objects whose copy or history may be incomplete here.
    pub migrating: BTreeSet<Gfid>,
    listings: RefCell<BTreeMap<Gfid, Vec<DirEntry>>>,
}

impl<'a> IndexedBrick<'a> {
    /// Indexes the directories of the stopped `brick` by gfid, by walking its whole tree. Fails on
    /// an unreadable directory, because it may hold snapshot data.
    pub fn new(brick: &'a OfflineBrick) -> io::Result<Self> {
        let mut this = IndexedBrick {
            brick,
            directories: BTreeMap::new(),
            migrating: BTreeSet::from([Gfid::MIGRATIONS]),
            listings: RefCell::default(),
        };
        let mut pending = vec![Gfid::ROOT];
        while let Some(parent) = pending.pop() {
            let dir = this.open(parent)?;
            for name in dir.names()? {
                let object = object_of(&dir.node(&name)?);
                let Some(gfid) = object.gfid.filter(|it| *it != Gfid::ROOT) else {
                    continue;
                };
                if this.migrating.contains(&parent) {
                    this.migrating.insert(
                        HistoryName::from_link(name.as_bytes()).map_or(gfid, |it| it.owner),
                    );
                }
                if object.is_dir() && !this.directories.contains_key(&gfid) {
                    this.directories.insert(gfid, (parent, name));
                    pending.push(gfid);
                }
            }
        }
        Ok(this)
    }

    fn open(&self, directory: Gfid) -> io::Result<Dir> {
        let path = Vec::from_iter(std::iter::successors(
            self.directories.get(&directory),
            |it| self.directories.get(&it.0),
        ));
        path.iter()
            .rev()
            .try_fold(self.brick.root.open_dir(c".")?, |dir, it| {
                dir.open_dir(&it.1)
            })
    }

    /// Calls `read` with an open directory and a name in it that together locate the object `gfid`,
    /// and returns the result.
    fn at<T>(
        &self,
        gfid: Gfid,
        read: impl FnOnce(&Dir, &CStr) -> io::Result<T>,
    ) -> Result<T, BrickError> {
        let outcome = match gfid == Gfid::ROOT || self.directories.contains_key(&gfid) {
            true => self.open(gfid).and_then(|it| read(&it, c".")),
            false => self.brick.handle_of(gfid).and_then(|it| read(&it.0, &it.1)),
        };
        outcome.map_err(|it| BrickError::Refused {
            what: ErrorContext::Object("salvage", gfid),
            error: it.raw_os_error().map_or(FsError::Io, FsError::from_errno),
        })
    }

    fn list(&self, directory: Gfid, named_as: Gfid) -> Result<Vec<DirEntry>, BrickError> {
        self.at(directory, |dir, name| {
            let (dir, mut entries) = (dir.open_dir(name)?, Vec::new());
            for name in dir.names()? {
                let (object, name) = (object_of(&dir.node(&name)?), Bytes::from(name.into_bytes()));
                entries.extend(object.gfid.map(|_| DirEntry {
                    hash: name_hash(named_as, &name),
                    name,
                    gfid: object.gfid,
                    r#type: object.mode >> 12,
                    ..DirEntry::default()
                }));
            }
            entries.sort_by_key(|it| it.hash);
            Ok(entries)
        })
    }
}

impl Objects for IndexedBrick<'_> {
    fn object(&self, gfid: Gfid) -> Result<Object, BrickError> {
        self.at(gfid, |dir, name| Ok(object_of(&dir.node(name)?)))
    }

    fn lookup(&self, parent: Gfid, entry: &[u8]) -> Result<Object, BrickError> {
        self.at(parent, |dir, name| {
            Ok(object_of(&dir.open_dir(name)?.node(&CString::new(entry)?)?))
        })
    }

    fn read_link(&self, gfid: Gfid) -> Result<Bytes, BrickError> {
        self.at(gfid, |dir, name| {
            Ok(dir.read_link(name)?.into_bytes().into())
        })
    }

    fn read(
        &self,
        gfid: Gfid,
        offset: u64,
        len: u32,
        into: &mut Vec<u8>,
    ) -> Result<(), BrickError> {
        self.at(gfid, |dir, name| {
            if dir
                .lost_ranges(name)?
                .iter()
                .any(|it| it.start < offset + u64::from(len) && offset < it.end)
            {
                return Err(io::ErrorKind::InvalidData.into());
            }
            let mut file = dir.open_file(name)?;
            file.seek(io::SeekFrom::Start(offset))?;
            file.take(len.into()).read_to_end(into).map(drop)
        })
    }

    fn read_dir(&self, page: &ReadDir) -> Result<ReadDirPage, BrickError> {
        let (gfid, mut listings) = (page.gfid.unwrap_or_default(), self.listings.borrow_mut());
        let all = listings
            .remove(&gfid)
            .map_or_else(|| self.list(gfid, page.named_as.unwrap_or(gfid)), Ok)?;
        let rest = &all[all
            .partition_point(|it| (it.hash, &it.name) <= (page.after_hash, &page.after_name))..];
        let page = ReadDirPage {
            entries: rest.iter().take(PAGE_ENTRIES).cloned().collect(),
            end: rest.len() <= PAGE_ENTRIES,
        };
        if listings.len() >= LISTINGS_MAX {
            listings.clear();
        }
        listings.insert(gfid, all);
        Ok(page)
    }

    fn get_xattr(&self, gfid: Gfid, key: &[u8]) -> Result<Bytes, BrickError> {
        self.at(gfid, |dir, name| {
            Ok(dir
                .xattr(name, &CString::new(key)?)?
                .ok_or(rustix::io::Errno::NODATA)?
                .into())
        })
    }

    fn list_xattr(&self, gfid: Gfid) -> Result<Bytes, BrickError> {
        self.at(gfid, |dir, name| {
            Ok(dir
                .client_xattrs(name)?
                .into_iter()
                .flat_map(|it| it.0.into_bytes_with_nul())
                .collect())
        })
    }

    fn seek(&self, gfid: Gfid, offset: u64, hole: bool) -> Result<u64, BrickError> {
        self.at(gfid, |dir, name| match hole {
            // A lost range may look like a hole.
            false if !dir.lost_ranges(name)?.is_empty() => Ok(offset),
            false => Ok(rustix::fs::seek(
                dir.open_file(name)?,
                SeekFrom::Data(offset),
            )?),
            true => Ok(rustix::fs::seek(
                dir.open_file(name)?,
                SeekFrom::Hole(offset),
            )?),
        })
    }
}
