//! Snapshots of all observable state of a directory tree, and their comparison.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fmt;
use std::fs::{self, Metadata};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{lgetxattr, llistxattr};
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_64;

/// Unix time that separates explicitly set timestamps (earlier) from those taken from the clock
/// (later).
pub const SET_BEFORE: i64 = 1_000_000_000;
const XATTR_BYTES_MAX: usize = 64 << 10;

/// The state of an object, as seen under one of its paths.
#[derive(Clone, PartialEq, Eq)]
pub struct Object {
    /// File type and permission bits.
    pub mode: u32,
    /// Owner uid and gid.
    pub owner: (u32, u32),
    /// Size in bytes; 0 for a directory, whose size depends on the file system.
    pub size: u64,
    /// Hard link count.
    pub nlink: u64,
    /// Device number, for a device node.
    pub rdev: u64,
    /// The first path under which the inode was found. It identifies hard links.
    pub first_path: PathBuf,
    /// Target of a symlink.
    pub target: PathBuf,
    /// Hash of a regular file's content.
    pub content_hash: u64,
    /// Extended attributes, including ACLs.
    pub xattrs: BTreeMap<String, Vec<u8>>,
    /// The mtime, if it was set explicitly.
    pub mtime: Option<(i64, i64)>,
}

impl fmt::Debug for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:o} {:?} {} bytes {} links",
            self.mode, self.owner, self.size, self.nlink
        )?;
        if self.rdev != 0 {
            write!(f, " device {:x}", self.rdev)?;
        }
        if !self.target.as_os_str().is_empty() {
            write!(f, " -> {}", self.target.display())?;
        }
        if let Some(mtime) = self.mtime {
            write!(f, " mtime {mtime:?}")?;
        }
        write!(
            f,
            " first {:?} content {:016x}",
            self.first_path, self.content_hash
        )?;
        for (name, value) in &self.xattrs {
            write!(f, " {name}={:02x?}", &value[..value.len().min(64)])?;
        }
        Ok(())
    }
}

/// A snapshot of a directory tree.
#[derive(Debug, Default)]
pub struct Snapshot {
    /// The objects by relative path. The root has the empty path.
    pub objects: BTreeMap<PathBuf, Object>,
    times: BTreeMap<PathBuf, Times>,
}

/// The inode number and timestamps of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Times {
    ino: u64,
    /// Last change of the content.
    mtime: (i64, i64),
    /// Last change of the attributes. It cannot be set explicitly.
    ctime: (i64, i64),
}

/// Selects one of an object's timestamps.
type TimeSelector = fn(&Times) -> (i64, i64);

impl Snapshot {
    /// Takes a snapshot of the metadata and content of everything under `root`.
    ///
    /// # Errors
    /// Returns the path that could not be read, and the cause.
    pub fn capture(root: &Path) -> Result<Snapshot, String> {
        let mut snapshot = Snapshot::default();
        let mut first_names = HashMap::new();
        let mut directories = vec![PathBuf::new()];
        snapshot.add_object(root, PathBuf::new(), &mut first_names)?;
        while let Some(directory) = directories.pop() {
            let full = root.join(&directory);
            let entries = fs::read_dir(&full).and_then(Iterator::collect::<Result<Vec<_>, _>>);
            let mut entries = entries.map_err(|error| format!("{}: {error}", full.display()))?;
            entries.sort_by_key(fs::DirEntry::file_name);
            for entry in entries {
                let path = directory.join(entry.file_name());
                let meta = snapshot.add_object(root, path.clone(), &mut first_names)?;
                let listed = entry.file_type().map_err(|error| error.to_string())?;
                if listed != meta.file_type() {
                    return Err(format!("{}: listed as {listed:?}", path.display()));
                }
                if meta.is_dir() {
                    directories.push(path);
                }
            }
        }
        Ok(snapshot)
    }

    fn add_object(
        &mut self,
        root: &Path,
        path: PathBuf,
        first_names: &mut HashMap<u64, PathBuf>,
    ) -> Result<Metadata, String> {
        let full = root.join(&path);
        let failed = |error: std::io::Error| format!("{}: {error}", full.display());
        let meta = fs::symlink_metadata(&full).map_err(failed)?;
        let kind = meta.file_type();
        let content = if kind.is_file() {
            xxh3_64(&fs::read(&full).map_err(failed)?)
        } else {
            0
        };
        let first = first_names
            .entry(meta.ino())
            .or_insert_with(|| path.clone());
        let object = Object {
            mode: meta.mode(),
            owner: (meta.uid(), meta.gid()),
            size: if kind.is_dir() { 0 } else { meta.size() },
            nlink: meta.nlink(),
            rdev: meta.rdev(),
            first_path: first.clone(),
            target: if kind.is_symlink() {
                fs::read_link(&full).map_err(failed)?
            } else {
                PathBuf::new()
            },
            content_hash: content,
            xattrs: xattrs_of(&full).map_err(|errno| format!("{}: {errno}", full.display()))?,
            mtime: explicit_mtime(&meta),
        };
        let times = Times {
            ino: meta.ino(),
            mtime: (meta.mtime(), meta.mtime_nsec()),
            ctime: (meta.ctime(), meta.ctime_nsec()),
        };
        self.times.insert(path.clone(), times);
        self.objects.insert(path, object);
        Ok(meta)
    }

    /// Returns the paths whose timestamp `time` has changed since the snapshot `before`, among
    /// those that still refer to the same inode.
    fn touched_since(&self, before: &Snapshot, time: TimeSelector) -> Vec<&Path> {
        let same = self.times.iter().filter(|(path, now)| {
            let earlier = before.times.get(*path);
            earlier.is_some_and(|was| was.ino == now.ino && time(was) != time(now))
        });
        same.map(|(path, _)| path.as_path()).collect()
    }
}

/// Compares the snapshots of the disk and the mount, and returns one message per differing path.
pub fn differences(disk: &Snapshot, mount: &Snapshot) -> Vec<String> {
    let mut lines = Vec::new();
    for (path, object) in &disk.objects {
        match mount.objects.get(path) {
            Some(other) if other == object => {}
            Some(other) => lines.push(format!(
                "{path:?}:\n      disk  {object:?}\n      mount {other:?}"
            )),
            None => lines.push(format!("{path:?} is missing in the mount: {object:?}")),
        }
    }
    for (path, object) in &mount.objects {
        if !disk.objects.contains_key(path) {
            lines.push(format!("{path:?} exists only in the mount: {object:?}"));
        }
    }
    lines
}

/// Returns one message per mtime or ctime that a step updated on the disk but not in the mount.
/// Each argument holds the snapshots before and after the step.
///
/// The reverse is harmless and allowed: the mount may update a timestamp where ext4 detects a
/// no-op, such as setting an xattr to its current value.
pub fn missed_time_updates(disk: [&Snapshot; 2], mount: [&Snapshot; 2]) -> Vec<String> {
    let kinds: [(&str, TimeSelector); 2] = [
        ("mtime", |times| times.mtime),
        ("ctime", |times| times.ctime),
    ];
    let mut lines = Vec::new();
    for (kind, time) in kinds {
        let in_mount = mount[1].touched_since(mount[0], time);
        let on_disk = disk[1].touched_since(disk[0], time);
        let kept = on_disk.iter().filter(|path| !in_mount.contains(path));
        lines.extend(
            kept.map(|path| format!("the {kind} of {path:?} was not updated in the mount")),
        );
    }
    lines
}

/// Returns the mtime as seconds and nanoseconds if it was set by utimensat(2), or `None` if it came
/// from the clock.
pub fn explicit_mtime(meta: &Metadata) -> Option<(i64, i64)> {
    (meta.mtime() < SET_BEFORE).then(|| (meta.mtime(), meta.mtime_nsec()))
}

fn xattrs_of(path: &Path) -> Result<BTreeMap<String, Vec<u8>>, Errno> {
    let mut list = vec![0u8; XATTR_BYTES_MAX];
    let len = llistxattr(path, &mut list[..])?;
    let names = list[..len].split(|byte| *byte == 0);
    names
        .filter(|name| !name.is_empty())
        .map(|name| {
            let mut value = vec![0u8; XATTR_BYTES_MAX];
            let len = lgetxattr(path, OsStr::from_bytes(name), &mut value[..])?;
            value.truncate(len);
            Ok((String::from_utf8_lossy(name).into_owned(), value))
        })
        .collect()
}
