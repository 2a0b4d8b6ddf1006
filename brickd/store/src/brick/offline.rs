//! Read-only access to the directory tree of a brick that no brickd is using. It runs no recovery,
//! and needs no handles.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use mortar_common::Gfid;
use mortar_common::name::PRIVATE_DIR;
use mortar_common::placement::SetIndex;
use mortar_proto::data::Time;
use rustix::fs::{AtFlags, FileType, FlockOperation, Mode, OFlags, Stat};
use rustix::io::Errno;

use super::digests::{Doubt, matches_digest, raise_doubt};
use super::dirty_spans::DirtySpanFile;
use super::disk_format::{self, HandleName, ObjectXattr};
use super::durable::{OPEN, OPEN_DIR};
use super::handle::each_entry;
use super::lost_ranges::{self, LostRanges};
use super::store::handle_bucket;
use super::volume_file::VolumeFile;
use super::xattr::{self, XattrTarget};

/// An opened brick. No brickd can start it until this is dropped.
pub struct OfflineBrick {
    /// The brick's top directory.
    pub root: Dir,
    /// `.mortar`, with a shared flock.
    private: OwnedFd,
    /// The id of the brick's volume.
    pub volume: Vec<u8>,
    /// The brick's replica set.
    pub set: SetIndex,
    /// The number of the latest epoch that the brick has recorded.
    pub epoch: u64,
    /// Whether that epoch lists the brick as in sync.
    pub was_in_sync: bool,
    /// The files whose checksums an unclean stop may have left outdated.
    doubt: Option<Doubt>,
}

/// An open directory of a brick.
pub struct Dir(OwnedFd);

/// The attributes of a directory entry.
pub struct Node {
    /// The attributes on disk.
    pub stat: Stat,
    /// `None` for a file that Mortar did not create.
    pub gfid: Option<Gfid>,
    /// The number of a device. The node on disk is inert.
    pub rdev: u64,
    /// The atime of a symlink.
    pub atime: Option<Time>,
    /// Its quota tag.
    pub project: u32,
    /// The newest snapshot at its creation.
    pub born: u32,
}

impl Node {
    /// Returns the type of the file.
    pub fn file_type(&self) -> FileType {
        FileType::from_raw_mode(self.stat.st_mode)
    }
}

impl OfflineBrick {
    /// Opens the stopped brick at `path` for reading.
    ///
    /// # Errors
    /// Fails if `path` is not a readable brick or brickd is using it. The error is a message for
    /// the administrator, and does not include the path.
    pub fn open(path: &Path) -> Result<Self, String> {
        let root = rustix::fs::open(path, OPEN_DIR - OFlags::NOFOLLOW, Mode::empty());
        let root = Dir(root.map_err(|error| format!("{error}; name a local directory"))?);
        let private = rustix::fs::openat(&root.0, PRIVATE_DIR, OPEN_DIR, Mode::empty());
        let private = private.map_err(|error| {
            format!("cannot open {PRIVATE_DIR}: {error}; name the top directory of a brick")
        })?;
        if rustix::fs::flock(&private, FlockOperation::NonBlockingLockShared)
            == Err(Errno::WOULDBLOCK)
        {
            return Err("brickd is using it: stop the volume, or brickd, first".to_owned());
        }
        let mut state = VolumeFile::read(private.as_fd())?;
        if root.node(c".").ok().and_then(|it| it.gfid) != Some(Gfid::ROOT) {
            let cure = "copy it as root with 'cp -a', or with tar's option --xattrs-include='*'";
            return Err(format!("it lacks Mortar's trusted xattrs: {cure}"));
        }
        let spans = DirtySpanFile::default()
            .read(private.as_fd())
            .ok()
            .flatten();
        let spans = spans.map(|it| it.into_iter().map(|(_, code)| code).collect());
        raise_doubt(&mut state, path, spans, false);
        let epoch = state.epoch.unwrap_or_default();
        Ok(OfflineBrick {
            root,
            private,
            volume: state.volume,
            set: SetIndex(state.set),
            epoch: epoch.number,
            doubt: state.doubt,
            was_in_sync: epoch.in_sync.iter().any(|it| it.brick == state.brick),
        })
    }

    /// Returns whether `gfid` has an entry in the gfid index `.mortar/handle`. For a file, that
    /// entry is a hard link and is included in the link count.
    pub fn has_handle(&self, gfid: Gfid) -> bool {
        let path = [b"handle/", HandleName::of(gfid).c_str().to_bytes()].concat();
        rustix::fs::statat(&self.private, path, AtFlags::SYMLINK_NOFOLLOW).is_ok()
    }

    /// Opens the gfid index `.mortar/handle`, whose subdirectories hold one entry per object.
    ///
    /// # Errors
    /// Fails on a disk I/O error.
    pub fn handles(&self) -> io::Result<Dir> {
        Ok(Dir(rustix::fs::openat(
            &self.private,
            c"handle",
            OPEN_DIR,
            Mode::empty(),
        )?))
    }

    /// Locates `gfid` in the gfid index `.mortar/handle`. Returns the open subdirectory and the
    /// name of the object's entry in it.
    ///
    /// # Errors
    /// Fails on a disk I/O error.
    pub fn handle_of(&self, gfid: Gfid) -> io::Result<(Dir, CString)> {
        let path = HandleName::of(gfid).c_str().to_string_lossy().into_owned();
        let (bucket, name) = path.rsplit_once('/').ok_or(io::ErrorKind::NotFound)?;
        Ok((
            self.handles()?.open_dir(&CString::new(bucket)?)?,
            CString::new(name)?,
        ))
    }

    /// Returns whether the regular file `name` in `dir` matches its checksums, or has none.
    ///
    /// # Errors
    /// Any error from the disk.
    pub fn verifies(&self, dir: &Dir, name: &CStr) -> io::Result<bool> {
        let stored = dir.xattr(name, disk_format::XATTR)?;
        match stored.and_then(|it| ObjectXattr::decode(&it, 0)) {
            Some(stored) => Ok(matches_digest(
                self.private.as_fd(),
                &dir.open_file(name)?.into(),
                &stored,
            )?),
            None => Ok(true),
        }
    }

    /// Returns whether the checksums of `gfid` may be older than its data, because the brick was not
    /// stopped cleanly. A mismatch then proves no damage.
    pub fn may_have_outdated_checksums(&self, gfid: Gfid) -> bool {
        let bucket = handle_bucket(gfid);
        self.doubt.as_ref().is_some_and(|it| it.contains(bucket))
    }

    /// Returns whether `gfid` was deleted while it was open.
    pub fn is_orphan(&self, gfid: Gfid) -> bool {
        let marker = format!("orphan/{gfid}");
        rustix::fs::statat(&self.private, marker, AtFlags::SYMLINK_NOFOLLOW).is_ok()
    }
}

/// Returns the path, within a brick, of the entry for `gfid` in the gfid index `.mortar/handle`.
/// For a file, that entry is a hard link.
pub fn handle_path(gfid: Gfid) -> String {
    let name = HandleName::of(gfid);
    format!("/{PRIVATE_DIR}/handle/{}", name.c_str().to_string_lossy())
}

#[expect(clippy::missing_errors_doc, reason = "all errors are the disk's")]
impl Dir {
    /// Returns the sorted names of all entries in this directory.
    pub fn names(&self) -> io::Result<Vec<CString>> {
        let mut names = Vec::new();
        each_entry(&self.0, &mut |name, _| {
            names.push(name.to_owned());
            Ok(())
        })?;
        names.sort_unstable();
        Ok(names)
    }

    /// Returns the attributes of the entry `name`.
    pub fn node(&self, name: &CStr) -> io::Result<Node> {
        let stat = rustix::fs::statat(&self.0, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let stored = self.xattr(name, disk_format::XATTR)?;
        let stored = stored.and_then(|bytes| ObjectXattr::decode(&bytes, 0));
        Ok(Node {
            stat,
            gfid: stored.map(|it| it.gfid),
            rdev: stored.and_then(|it| it.rdev).unwrap_or_default(),
            atime: stored.and_then(|it| it.atime),
            project: stored.map_or(0, |it| it.project.0),
            born: stored.map_or(0, |it| it.born),
        })
    }

    /// Opens the subdirectory `name`.
    pub fn open_dir(&self, name: &CStr) -> io::Result<Dir> {
        Ok(Dir(rustix::fs::openat(
            &self.0,
            name,
            OPEN_DIR,
            Mode::empty(),
        )?))
    }

    /// Opens the regular file `name` for reading.
    pub fn open_file(&self, name: &CStr) -> io::Result<File> {
        Ok(rustix::fs::openat(&self.0, name, OPEN, Mode::empty())?.into())
    }

    /// Returns the target of the symlink `name`.
    pub fn read_link(&self, name: &CStr) -> io::Result<CString> {
        Ok(rustix::fs::readlinkat(&self.0, name, Vec::new())?)
    }

    /// Returns the xattr `key` of the entry `name`, if it is set.
    pub fn xattr(&self, name: &CStr, key: &CStr) -> io::Result<Option<Vec<u8>>> {
        match xattr::get_all(XattrTarget::Entry(self.0.as_fd(), name), key) {
            Err(Errno::NODATA) => Ok(None),
            value => Ok(Some(value?)),
        }
    }

    /// Returns the xattrs of the entry `name` that clients see, including ACLs.
    pub fn client_xattrs(&self, name: &CStr) -> io::Result<Vec<(CString, Vec<u8>)>> {
        let target = XattrTarget::Entry(self.0.as_fd(), name);
        let read = |key| {
            let key = xattr::client_name(key)?;
            let value = xattr::get_all(target, &key)?;
            Ok((key, value))
        };
        xattr::names(&xattr::list(target)?).map(read).collect()
    }

    /// Returns the byte ranges of the file `name` that this replica has recorded as lost.
    pub fn lost_ranges(&self, name: &CStr) -> io::Result<Vec<Range<u64>>> {
        let bytes = self.xattr(name, lost_ranges::XATTR)?.unwrap_or_default();
        Ok(LostRanges::decode(&bytes).0)
    }
}
