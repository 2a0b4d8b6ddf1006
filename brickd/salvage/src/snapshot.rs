//! Copies the tree of a snapshot out of stopped bricks. The format of saved snapshot data is known
//! only to the layer above, which implements [`OfflineHistory`].

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use mortar_common::name::check_entry_name;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::snapshot_read::What;
use mortar_proto::data::{Extent, HealObjectStep, Seek, SnapshotRead};
use mortar_proto::registry::Snapshot;
use mortar_proto::snapshots::BLOCK_BYTES;
use prost::Message;
use rustix::fs::{AtFlags, FileType, Mode, OFlags};

use crate::copy::{Metadata, Target};
use crate::history::History;
use crate::indexed::IndexedBrick;
use crate::sources::Sources;
use crate::walk::{create_dir, is_fatal};
use crate::{SalvageError, Summary, open_destination, open_sources};

/// Copies the files of the snapshot `name` from the stopped `bricks` to `destination`, as
/// [`super::salvage`] does for the live files. Each problem is passed to `report`.
pub fn salvage_snapshot(
    bricks: &[PathBuf],
    name: &str,
    destination: &Path,
    report: &mut dyn FnMut(&str),
) -> Result<Summary, SalvageError> {
    let sources = open_sources(bricks)?;
    let mut bricks = Vec::new();
    for (set, source) in &sources.by_set {
        let refuse = |why: String| SalvageError::Brick(source.path.clone(), why);
        let indexed = IndexedBrick::new(&source.brick).map_err(|it| refuse(it.to_string()))?;
        bricks.push((
            *set,
            History::load(&indexed).map_err(|it| refuse(it.to_string()))?,
            indexed,
        ));
    }
    let mut all = Vec::from_iter(bricks.iter().flat_map(|it| it.1.snapshots()));
    all.sort_by_key(|it| it.number);
    for alias in sources
        .definition()
        .into_iter()
        .flat_map(|it| it.ready_snapshots())
    {
        let named = all
            .iter()
            .find(|it| alias.alias_of == Some(it.folder()))
            .cloned();
        all.extend(named.map(|it| Snapshot {
            name: alias.name.clone(),
            ..it
        }));
    }
    let mut by_name = BTreeMap::from_iter(all.into_iter().map(|it| (it.name.clone(), it)));
    let snapshot = by_name
        .remove(name)
        .ok_or_else(|| SalvageError::NoSnapshot(by_name.into_keys().collect()))?;
    let top = open_destination(destination)?;
    let mut walk = Walk {
        sources: &sources,
        bricks,
        snapshot,
        top: top.as_fd(),
        report,
        path: PathBuf::new(),
        linked: BTreeMap::new(),
        directories: BTreeSet::new(),
        summary: Summary::default(),
    };
    for source in sources.by_set.values().filter(|it| !it.brick.was_in_sync) {
        walk.summary.problems += 1;
        (walk.report)(&format!(
            "{} was out of sync: prefer another replica. If a heal of it had begun, the copy can \
             have data from after the snapshot",
            source.path.display()
        ));
    }
    let copied = walk.run();
    walk.tolerate(copied)?;
    rustix::fs::syncfs(&top).map_err(io::Error::from)?;
    Ok(walk.summary)
}

/// A directory that is being copied.
struct Level {
    copy: OwnedFd,
    metadata: Metadata,
    pending: BTreeMap<Bytes, Gfid>,
}

struct Walk<'a> {
    sources: &'a Sources,
    bricks: Vec<(SetIndex, History, IndexedBrick<'a>)>,
    snapshot: Snapshot,
    top: BorrowedFd<'a>,
    report: &'a mut dyn FnMut(&str),
    /// The entry that is being copied, relative to the destination.
    path: PathBuf,
    /// The copy of each file with several names.
    linked: BTreeMap<Gfid, PathBuf>,
    directories: BTreeSet<Gfid>,
    summary: Summary,
}

fn unreadable() -> io::Error {
    io::Error::other("it is damaged, was migrating, or is on none of the bricks")
}

impl Walk<'_> {
    /// Reads `what` of the snapshot's object `gfid` from the first brick that can supply it, and
    /// appends any file data to `output`. Returns `None` if a seek finds no more data (ENXIO).
    fn ask(&self, gfid: Gfid, what: What, output: &mut Vec<u8>) -> io::Result<Option<Answer>> {
        let request = SnapshotRead {
            number: self.snapshot.number,
            id: self.snapshot.id,
            gfid: Some(gfid),
            what: Some(what),
        };
        let mut holders = self.bricks.iter().filter(|it| {
            !it.2.migrating.contains(&gfid)
                && (gfid != Gfid::ROOT || it.0 == self.sources.root_set())
        });
        holders
            .find_map(
                |(_, history, brick)| match history.read(brick, &request, output) {
                    Err(FsError::NoDevice) => Some(None),
                    answer => answer.ok().map(Some),
                },
            )
            .ok_or_else(unreadable)
    }

    /// Returns the attributes and xattrs of `gfid` in the snapshot, and its target if it is a
    /// symlink.
    fn metadata(&self, gfid: Gfid) -> io::Result<(Metadata, Bytes)> {
        let Some(Answer::Bytes(bytes)) = self.ask(gfid, What::Header(true), &mut Vec::new())?
        else {
            return Err(unreadable());
        };
        let header = HealObjectStep::decode(bytes)?;
        let xattrs = header
            .xattrs
            .into_iter()
            .map(|it| Ok((CString::new(it.name)?, it.value.into())))
            .collect::<io::Result<_>>()?;
        Ok((
            Metadata {
                object: header.object.ok_or_else(unreadable)?,
                xattrs,
            },
            header.target,
        ))
    }

    fn open_level(&self, gfid: Gfid, metadata: Metadata, copy: OwnedFd) -> io::Result<Level> {
        let mut pending = BTreeMap::new();
        let mut from = Some(0);
        while let Some(hash) = from {
            let Some(Answer::Readdir(page)) = self.ask(gfid, What::List(hash), &mut Vec::new())?
            else {
                return Err(unreadable());
            };
            from = page.entries.last().map(|it| it.hash).filter(|_| !page.end);
            (from != Some(hash)).then_some(()).ok_or_else(unreadable)?;
            pending.extend(
                page.entries
                    .into_iter()
                    .map(|it| (it.name, it.gfid.unwrap_or_default())),
            );
        }
        Ok(Level {
            copy,
            metadata,
            pending,
        })
    }

    fn run(&mut self) -> io::Result<()> {
        let root = self.snapshot.root();
        let mut levels =
            vec![self.open_level(root, self.metadata(root)?.0, self.top.try_clone_to_owned()?)?];
        while let Some(mut level) = levels.pop() {
            let outcome = match level.pending.pop_first() {
                Some((name, gfid)) => {
                    self.path.push(OsStr::from_bytes(&name));
                    let copied = self.copy_object(gfid, level.copy.as_fd(), &name);
                    levels.push(level);
                    copied
                }
                None => level
                    .metadata
                    .apply(Target {
                        dir: level.copy.as_fd(),
                        name: c".",
                    })
                    .map(|()| None),
            };
            match self.tolerate(outcome)?.flatten() {
                Some(below) => levels.push(below),
                None => _ = self.path.pop(),
            }
        }
        Ok(())
    }

    /// Copies the snapshot's object `gfid` to `name` in `dir`. A directory is only created, and
    /// returned for the caller to descend into.
    fn copy_object(
        &mut self,
        gfid: Gfid,
        dir: BorrowedFd<'_>,
        name: &[u8],
    ) -> io::Result<Option<Level>> {
        check_entry_name(name).map_err(|_| unreadable())?;
        let name = &*CString::new(name)?;
        let (metadata, target) = self.metadata(gfid)?;
        let private = Mode::RUSR | Mode::WUSR;
        let object = metadata.object;
        let mut missing = 0;
        match FileType::from_raw_mode(object.mode) {
            FileType::Directory if !self.directories.insert(gfid) => {
                return Err(io::Error::other("it is copied under another name"));
            }
            FileType::Directory => {
                self.summary.directories += 1;
                return self
                    .open_level(gfid, metadata, create_dir(dir, name)?)
                    .map(Some);
            }
            _ if self.linked.get(&gfid).is_some_and(|it| {
                rustix::fs::linkat(self.top, it, dir, name, AtFlags::empty()).is_ok()
            }) => {}
            FileType::RegularFile => {
                let copy = rustix::fs::openat(
                    dir,
                    name,
                    OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC,
                    private,
                )?;
                missing = self.copy_data(gfid, object.size, &copy.into())?;
                self.summary.bytes += object.size;
            }
            FileType::Symlink => rustix::fs::symlinkat(&target[..], dir, name)?,
            special => rustix::fs::mknodat(dir, name, special, private, object.rdev)?,
        }
        self.summary.files += 1;
        let applied = metadata.apply(Target { dir, name });
        if missing > 0 {
            return Err(io::Error::other(format!(
                "{missing} unreadable bytes are replaced by zeros"
            )));
        }
        self.linked
            .extend((object.nlink > 1).then(|| (gfid, self.path.clone())));
        applied.map(|()| None)
    }

    /// Copies the data of the snapshot's file `gfid` to `copy`. Returns the number of unreadable
    /// bytes, which become zeros.
    fn copy_data(&self, gfid: Gfid, size: u64, copy: &File) -> io::Result<u64> {
        let mut offset = 0;
        let mut missing = 0;
        while offset < size {
            let len = BLOCK_BYTES.min(size - offset);
            let mut data = Vec::new();
            missing += self
                .ask(gfid, What::Data(Extent { offset, len }), &mut data)
                .map_or(len, |_| 0);
            offset += len;
            if data.iter().any(|it| *it != 0) {
                copy.write_all_at(&data, offset - len)?;
            } else {
                offset = match self.ask(
                    gfid,
                    What::Seek(Seek {
                        offset,
                        ..Seek::default()
                    }),
                    &mut data,
                ) {
                    Ok(Some(Answer::Offset(next) | Answer::Count(next))) => next,
                    Ok(None) => size,
                    Ok(Some(_)) | Err(_) => offset,
                };
            }
        }
        copy.set_len(size).map(|()| missing)
    }

    /// Converts an error that affects only the entry being copied to `Ok(None)`, after reporting
    /// it. Passes on other errors.
    fn tolerate<T>(&mut self, result: io::Result<T>) -> io::Result<Option<T>> {
        match result {
            Err(error) if !is_fatal(&error) => {
                self.summary.problems += 1;
                (self.report)(&format!(
                    "/{}: missing or incomplete: {error}",
                    self.path.display()
                ));
                Ok(None)
            }
            other => other.map(Some),
        }
    }
}
