//! Copies of bricks and data directories, as `cp -a` makes them.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, SeekFrom, Timespec, Timestamps, XattrFlags};

use super::TOP;
use crate::os::scheduler::observe;

const XATTR_BYTES_MAX: usize = 65_536;

/// A copy of a brick, with its xattrs and hard links.
pub struct Backup {
    brick: PathBuf,
    copy: PathBuf,
}

impl Backup {
    /// Copies `brick`, or a data directory. It must not be in use.
    pub fn of(brick: PathBuf) -> Backup {
        let copy = Path::new(TOP).join(brick.to_str().unwrap().replace('/', "-"));
        copy_tree(&brick, &copy);
        Backup { brick, copy }
    }

    /// Replaces the brick by the copy, unless it has left the volume.
    pub fn restore(self) {
        let Backup { brick, copy } = self;
        if brick.join(".mortar").exists() || !copy.join(".mortar").exists() {
            fs::remove_dir_all(&brick).unwrap();
            copy_tree(&copy, &brick);
            // A power loss would otherwise leave a part of the copy.
            rustix::fs::syncfs(File::open(&brick).unwrap()).unwrap();
        }
        fs::remove_dir_all(copy).unwrap();
    }
}

/// A brick that was moved aside on its disk.
pub struct Original {
    brick: PathBuf,
    aside: PathBuf,
}

impl Original {
    /// Leaves a copy in the place of `brick`, which must not be in use.
    pub fn of(brick: &Path) -> Original {
        let (brick, aside) = (brick.to_owned(), brick.with_extension("original"));
        if aside.exists() {
            fs::remove_dir_all(&aside).unwrap();
        }
        fs::rename(&brick, &aside).unwrap();
        copy_tree(&aside, &brick);
        Original { brick, aside }
    }

    pub fn put_back(self) {
        fs::remove_dir_all(&self.brick).unwrap();
        fs::rename(self.aside, self.brick).unwrap();
    }
}

/// Takes no simulated time. Preallocated files become sparse: their space may be taken when they are copied back.
fn copy_tree(from: &Path, to: &Path) {
    observe(|| copy(from, to, &mut BTreeMap::new())).unwrap();
}

/// `copies` has the first copy of each inode.
fn copy(from: &Path, to: &Path, copies: &mut BTreeMap<u64, PathBuf>) -> std::io::Result<()> {
    let metadata = from.symlink_metadata()?;
    if let Some(first) = copies.get(&metadata.ino()) {
        return fs::hard_link(first, to);
    }
    copies.insert(metadata.ino(), to.to_owned());
    match FileType::from_raw_mode(metadata.mode()) {
        FileType::Directory => {
            fs::create_dir(to)?;
            for entry in fs::read_dir(from)? {
                let name = entry?.file_name();
                copy(&from.join(&name), &to.join(&name), copies)?;
            }
        }
        FileType::Symlink => std::os::unix::fs::symlink(from.read_link()?, to)?,
        FileType::RegularFile => copy_data(&File::open(from)?, &File::create(to)?)?,
        kind => rustix::fs::mknodat(CWD, to, kind, Mode::empty(), metadata.rdev())?,
    }
    copy_attributes(from, &metadata, to)
}

fn copy_data(from: &File, to: &File) -> std::io::Result<()> {
    let mut end = 0;
    while let Ok(start) = rustix::fs::seek(from, SeekFrom::Data(end)) {
        end = rustix::fs::seek(from, SeekFrom::Hole(start))?;
        let mut bytes = vec![0; (end - start) as usize];
        from.read_exact_at(&mut bytes, start)?;
        to.write_all_at(&bytes, start)?;
    }
    to.set_len(from.metadata()?.len())
}

fn copy_attributes(from: &Path, metadata: &Metadata, to: &Path) -> std::io::Result<()> {
    std::os::unix::fs::lchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    let (mut names, mut value) = (vec![0; XATTR_BYTES_MAX], vec![0; XATTR_BYTES_MAX]);
    let len = rustix::fs::llistxattr(from, &mut names[..])?;
    for name in names[..len]
        .split(|it| *it == 0)
        .filter(|it| !it.is_empty())
    {
        let len = rustix::fs::lgetxattr(from, name, &mut value[..])?;
        rustix::fs::lsetxattr(to, name, &value[..len], XattrFlags::empty())?;
    }
    if !metadata.is_symlink() {
        fs::set_permissions(to, fs::Permissions::from_mode(metadata.mode()))?;
    }
    let time = |tv_sec, tv_nsec| Timespec { tv_sec, tv_nsec };
    let times = Timestamps {
        last_access: time(metadata.atime(), metadata.atime_nsec()),
        last_modification: time(metadata.mtime(), metadata.mtime_nsec()),
    };
    Ok(rustix::fs::utimensat(
        CWD,
        to,
        &times,
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}
