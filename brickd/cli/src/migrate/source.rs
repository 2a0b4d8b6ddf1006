//! The source of a migration: identifies its file system, and verifies that it exposes all its
//! data.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use fuse_client::mounts::{self, Mount};
use rustix::io::Errno;

use super::{Failure, failed};

/// GlusterFS's internal directories in the root of a brick or volume.
pub const GLUSTER_INTERNAL_DIRS: [&str; 2] = [".glusterfs", ".trashcan"];
const GLUSTER_MOUNT: &str = "fuse.glusterfs";
/// The DHT layout xattr of a brick directory. Its value ends with the first and last hash,
/// big-endian.
const HASH_RANGE: &str = "trusted.glusterfs.dht";
const ALL_HASHES: [u8; 8] = [0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff];
/// The mode of a DHT link file: a regular file with only the sticky bit.
const LINK_FILE_MODE: u32 = 0o101_000;

/// An open source directory.
pub struct Source {
    pub path: PathBuf,
    mount: Mount,
    /// The open directory, which also keeps the mount busy.
    directory: fs::File,
}

impl Source {
    /// Opens the migration source at the canonical `path`. Fails if a copy would silently lose
    /// data: the source is empty, is a GlusterFS mount that hides ACLs, or is a GlusterFS brick
    /// that holds only part of its volume.
    pub fn open(path: PathBuf) -> Result<Self, Failure> {
        let unreadable = |error| unreadable(&path, &error);
        let source = Source {
            directory: fs::File::open(&path).map_err(unreadable)?,
            mount: mounts::containing(&path).map_err(unreadable)?,
            path,
        };
        source.check_present()?;
        source.check_acls()?;
        source.check_brick()?;
        Ok(source)
    }

    /// Returns a description of the source's file system that is stable across reboots: type,
    /// network export if any, and mount point. Device and server names are omitted because they can
    /// change.
    pub fn file_system(&self) -> String {
        let Mount { fs_type, point, .. } = &self.mount;
        match self.mount.source.rsplit_once(':') {
            Some((_, export)) => {
                let export = export.trim_start_matches('/');
                format!("{fs_type} '{export}' at {}", point.display())
            }
            None => format!("{fs_type} at {}", point.display()),
        }
    }

    /// Fails if the source directory has been unmounted or replaced, or is empty apart from
    /// GlusterFS's internal directories. rsync would then delete the destination's files.
    pub fn check_present(&self) -> Result<(), Failure> {
        let unreadable = |error| unreadable(&self.path, &error);
        check_same_directory(&self.directory, &self.path)?;
        for entry in fs::read_dir(&self.path).map_err(unreadable)? {
            let name = entry.map_err(unreadable)?.file_name();
            if !GLUSTER_INTERNAL_DIRS
                .iter()
                .any(|internal| name == *internal)
            {
                return Ok(());
            }
        }
        Err(failed(format!(
            "the source {} is empty, so there is nothing to copy: mount the old volume there",
            self.path.display()
        )))
    }

    /// Returns the directories below the source that belong to another file system or btrfs
    /// subvolume. rsync copies them as empty directories.
    pub fn submounts(&self) -> Result<Vec<PathBuf>, Failure> {
        let unreadable = |error| unreadable(&self.path, &error);
        let device = self.directory.metadata().map_err(unreadable)?.dev();
        let mut found = Vec::new();
        for mount in mounts::all().map_err(unreadable)? {
            let is_below = mount.point.starts_with(&self.path) && mount.point != self.path;
            if is_below && mount.device != self.mount.device && mount.point.is_dir() {
                found.push(mount.point);
            }
        }
        // A subvolume has its own device number, but no entry in the mount table.
        if self.mount.fs_type == "btrfs" {
            self.walk(&mut |path, metadata| {
                if metadata.is_dir() && metadata.dev() != device {
                    found.push(path.to_owned());
                }
            })?;
        }
        found.sort();
        found.dedup();
        Ok(found)
    }

    /// Fails if the source is a GlusterFS mount without `-o acl`. Such a mount hides ACLs and shows
    /// their mask as the group permission bits.
    fn check_acls(&self) -> Result<(), Failure> {
        let hides_acls = || xattr(&self.path, "system.posix_acl_access") == Err(Errno::NOTSUP);
        if self.mount.fs_type == GLUSTER_MOUNT && hides_acls() {
            return Err(failed(format!(
                "the GlusterFS mount at {} hides ACLs, so the copied files would have different \
                 permissions: mount it with '-o acl'",
                self.mount.point.display()
            )));
        }
        Ok(())
    }

    /// Fails if the source is inside a GlusterFS brick that does not hold complete files for its
    /// whole volume: a distributed, dispersed, sharded or arbiter brick. May walk the entire source
    /// to find out.
    fn check_brick(&self) -> Result<(), Failure> {
        let is_brick = |path: &&Path| {
            xattr(path, "trusted.glusterfs.volume-id").is_ok()
                || path.join(GLUSTER_INTERNAL_DIRS[0]).is_dir()
        };
        let above = self.path.ancestors();
        let mut on_this_mount = above.take_while(|path| path.starts_with(&self.mount.point));
        let root = on_this_mount.find(is_brick);
        let Some(root) = root.filter(|_| self.mount.fs_type != GLUSTER_MOUNT) else {
            return Ok(());
        };
        match self.partial_brick_reason(root)? {
            None => Ok(()),
            Some(why) => Err(failed(format!(
                "{} is a GlusterFS brick that {why}: mount the volume with '-o acl' and migrate \
                 from the mount",
                root.display()
            ))),
        }
    }

    fn partial_brick_reason(&self, root: &Path) -> Result<Option<&'static str>, Failure> {
        if fs::read_dir(root.join(".shard")).is_ok_and(|mut shards| shards.next().is_some()) {
            return Ok(Some("holds files in shards"));
        }
        if xattr(root, HASH_RANGE).is_ok_and(|range| !range.ends_with(&ALL_HASHES)) {
            return Ok(Some("holds only part of a distributed volume"));
        }
        if xattr(root, "trusted.ec.version").is_ok() {
            return Ok(Some("holds only fragments of a dispersed volume"));
        }
        let (mut link_files, mut replicated, mut bytes) = (0, 0, 0);
        self.walk(&mut |path, metadata| {
            if metadata.is_file() {
                link_files += u64::from(metadata.mode() == LINK_FILE_MODE);
                replicated += u64::from(bytes == 0 && xattr(path, "trusted.afr.dirty").is_ok());
                bytes += metadata.len();
            }
        })?;
        Ok(if link_files > 0 {
            Some("holds link files, whose data is on other bricks")
        } else if replicated > 0 && bytes == 0 {
            Some("holds only empty files, as an arbiter does")
        } else {
            None
        })
    }

    /// Recursively calls `visit` for every entry below the source directory, without descending
    /// into other file systems or GlusterFS's internal directories.
    fn walk(&self, visit: &mut dyn FnMut(&Path, &Metadata)) -> Result<(), Failure> {
        let mut walk = || -> io::Result<()> {
            let device = self.directory.metadata()?.dev();
            let internal = GLUSTER_INTERNAL_DIRS.map(|name| self.path.join(name));
            let mut pending = vec![self.path.clone()];
            while let Some(directory) = pending.pop() {
                for entry in unless_vanished(fs::read_dir(directory))?
                    .into_iter()
                    .flatten()
                {
                    let entry = entry?;
                    let Some(metadata) = unless_vanished(entry.metadata())? else {
                        continue;
                    };
                    let path = entry.path();
                    visit(&path, &metadata);
                    if metadata.is_dir() && metadata.dev() == device && !internal.contains(&path) {
                        pending.push(path);
                    }
                }
            }
            Ok(())
        };
        walk().map_err(|error| unreadable(&self.path, &error))
    }
}

/// Fails if `path` no longer resolves to the open `directory`, as after `umount -l`.
pub fn check_same_directory(directory: &fs::File, path: &Path) -> Result<(), Failure> {
    let identity = |metadata: io::Result<Metadata>| {
        let identity = metadata.map(|it| (it.dev(), it.ino()));
        identity.map_err(|error| unreadable(path, &error))
    };
    if identity(directory.metadata())? == identity(fs::metadata(path))? {
        return Ok(());
    }
    Err(failed(format!(
        "{} was unmounted or replaced during the copy: mount it again and repeat the command",
        path.display()
    )))
}

/// Maps `NotFound` to `Ok(None)`, because applications may delete files while the source is being
/// walked.
fn unless_vanished<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    failed(format!("{}: {error}", path.display()))
}

pub fn xattr(path: &Path, name: &str) -> Result<Vec<u8>, Errno> {
    let mut value = vec![0; 8192];
    let length = rustix::fs::getxattr(path, name, &mut value[..])?;
    value.truncate(length);
    Ok(value)
}
