//! Validates, initializes, deinitializes and opens brick directories. Every error is one sentence
//! for the administrator.

mod limits;
mod probe;
mod teardown;

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Component, Path, PathBuf};

use mortar_common::Gfid;
use mortar_common::name::PRIVATE_DIR;
use mortar_proto::registry::Limits;
use rustix::fs::{AtFlags, FlockOperation, Mode, OFlags};
use rustix::io::Errno;

use super::disk_format::{self, ObjectXattr};
use super::durable::{self, OPEN, OPEN_DIR};
use super::handle::{KernelHandle, each_entry};
use super::open_brick::{OpenBrick, disk_clock_ms, is_full};
use super::store::BrickError;
use super::volume_file::VolumeFile;
use super::xattr::{self, XattrTarget};
use super::{BrickIdentity, Reserve, dirty_spans, inheritance};
use teardown::remove_metadata;

pub(super) use probe::supports_acls;
pub(super) use teardown::{deinitialize, identity_if_unused};

/// Attempts to lock a brick that is in use.
const LOCK_TRIES: u32 = 20;
/// Pause between lock attempts.
const LOCK_PAUSE: std::time::Duration = std::time::Duration::from_millis(10);
/// Free space that a new brick needs in addition to the reserve.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// Free inodes that a new brick needs in addition to the reserve.
const FREE_OBJECTS_MIN: u64 = 64;
/// The xattr that identifies a GlusterFS brick.
const FOREIGN_XATTR: &str = "trusted.glusterfs.volume-id";
/// Subdirectories of `.mortar`.
pub(super) const PRIVATE_SUBDIRS: [&str; 5] = ["handle", "heal", "txn", "orphan", "stray"];

const EXT4_MAGIC: i64 = 0xef53;
const XFS_MAGIC: i64 = 0x5846_5342;
const BTRFS_MAGIC: i64 = 0x9123_683e;

type SetupError = BrickError;

fn refuse<T>(message: String) -> Result<T, SetupError> {
    Err(BrickError::NotThisBrick(message))
}

fn setup_error(path: &Path, what: &str, error: Errno) -> SetupError {
    BrickError::NotThisBrick(format!("brick {}: {what}: {error}", path.display()))
}

/// Validates that `path` can become a brick and returns the limits of its file system. `force`
/// allows the root partition, a mount point, and a non-empty directory.
pub(super) fn check(path: &Path, force: bool) -> Result<Limits, SetupError> {
    let shown = path.display();
    if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
        return refuse(format!(
            "brick path {shown} is not an absolute path or contains '..': specify the full path \
             from the root directory, without '..'"
        ));
    }
    let Some(parent) = path.parent() else {
        return refuse(format!(
            "brick path {shown} is the root directory: use a subdirectory"
        ));
    };
    let exists = match std::fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => true,
        Ok(_) => return refuse(format!("brick path {shown} exists and is not a directory")),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => false,
        Err(error) => return refuse(format!("cannot access brick path {shown}: {error}")),
    };
    if !parent.is_dir() {
        return refuse(format!(
            "parent directory {} of brick path {shown} does not exist: mount the disk there or \
             create the directory first",
            parent.display()
        ));
    }
    let existing_dir = if exists { path } else { parent };
    check_unused(path, existing_dir, force)?;
    if !force {
        check_mount_location(path, existing_dir, exists)?;
    }
    let dir = rustix::fs::open(existing_dir, OPEN_DIR, Mode::empty())
        .map_err(|error| setup_error(path, "cannot open the directory", error))?;
    probe::check_disk(path, &dir)?;
    check_space(path, &dir)?;
    // A full disk would pass for one with low limits, so this comes last.
    probe::in_scratch_dir(path, &dir, |scratch| {
        limits::measure(scratch)
            .map_err(|error| ("cannot measure the limits of the file system", error))
    })
}

/// Verifies that there is no Mortar brick at, above or below `path`, and no GlusterFS brick at or
/// above it. Unless `force` is set, `path` must also be empty apart from `lost+found`.
/// `existing_dir` is `path` if it exists, otherwise its parent.
fn check_unused(path: &Path, existing_dir: &Path, force: bool) -> Result<(), SetupError> {
    let shown = path.display();
    let real = existing_dir
        .canonicalize()
        .map_err(|error| BrickError::NotThisBrick(format!("brick path {shown}: {error}")))?;
    for above in real.ancestors() {
        if above.join(PRIVATE_DIR).exists() || has_xattr(above, "trusted.mortar") {
            return refuse(if existing_dir == path && above == real {
                format!(
                    "{shown} is already part of a volume; if 'mortar volume info' does not list \
                     it, it is a leftover (the brick was removed while this host was down or its \
                     volume is lost): copy any files you still need into another volume, then \
                     remove this directory"
                )
            } else {
                format!(
                    "parent directory {} is already part of a volume",
                    above.display()
                )
            });
        }
        if has_xattr(above, FOREIGN_XATTR) {
            return refuse(format!(
                "{} is a brick of a GlusterFS volume and cannot hold a Mortar brick: choose \
                 another directory, and copy the files through a mount of that volume",
                above.display()
            ));
        }
    }
    if existing_dir != path {
        return Ok(());
    }
    let mut pending = vec![real];
    while let Some(dir) = pending.pop() {
        let entries = std::fs::read_dir(&dir)
            .map_err(|error| BrickError::NotThisBrick(format!("brick path {shown}: {error}")))?;
        for entry in entries.flatten() {
            if entry.file_name() == "lost+found" {
                continue;
            }
            if !force {
                return refuse(format!(
                    "brick path {shown} is not empty: its existing files would not be visible in \
                     the volume; use an empty directory, or add 'force' at the end of the command"
                ));
            }
            if entry.file_name() == PRIVATE_DIR {
                return refuse(format!(
                    "brick path {shown} contains another brick: {}",
                    dir.display()
                ));
            }
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                pending.push(entry.path());
            }
        }
    }
    Ok(())
}

/// Rejects a brick path that is on the root partition or is a mount point, as GlusterFS does
/// without 'force'. `existing_dir` is `path` if it `exists`, otherwise its parent.
fn check_mount_location(path: &Path, existing_dir: &Path, exists: bool) -> Result<(), SetupError> {
    let disk_of = |path: &Path| rustix::fs::stat(path).map(|stat| stat.st_dev);
    let here = disk_of(existing_dir)
        .map_err(|error| setup_error(path, "cannot stat the directory", error))?;
    if disk_of(Path::new("/")) == Ok(here) {
        return refuse(format!(
            "The brick {} is being created in the root partition. It is recommended that you don't use the system's root partition for storage backend. Or use 'force' at the end of the command if you want to override this behavior.",
            path.display()
        ));
    }
    let above = path.parent().map_or(Ok(here), disk_of);
    if exists && above != Ok(here) {
        return refuse(format!(
            "The brick {} is a mount point. Please create a sub-directory under the mount point and use that as the brick directory. Or use 'force' at the end of the command if you want to override this behavior.",
            path.display()
        ));
    }
    Ok(())
}

/// Verifies that a new brick at `path` would be on the same file system as `beside`, an existing
/// brick in the same parent directory. Fails if `beside` is a mount point.
pub(super) fn check_same_file_system(path: &Path, beside: &Path) -> Result<(), SetupError> {
    let disk_of = |path: &Path| {
        let stat = rustix::fs::stat(path);
        stat.map(|stat| stat.st_dev)
            .map_err(|error| setup_error(path, "cannot stat the directory", error))
    };
    let parent = path.parent().unwrap_or(path);
    match disk_of(parent)? == disk_of(beside)? {
        true => Ok(()),
        false => refuse(format!(
            "brick {} is a mount point, so a new brick next to it would be on a different file \
             system",
            beside.display()
        )),
    }
}

fn check_space(path: &Path, dir: &OwnedFd) -> Result<(), SetupError> {
    let stat = rustix::fs::fstatvfs(dir)
        .map_err(|error| setup_error(path, "cannot query free space", error))?;
    let free = stat.f_bavail * stat.f_frsize;
    let needed = Reserve::default().bytes_of(stat.f_blocks * stat.f_frsize) + FREE_BYTES_MIN;
    if free < needed {
        return refuse(format!(
            "brick {}: its file system has {} MiB free but needs {} MiB: free some space or use \
             another disk",
            path.display(),
            free >> 20,
            needed >> 20
        ));
    }
    let needed = Reserve::default().objects_of(stat.f_files) + FREE_OBJECTS_MIN;
    // A total of 0 means that the file system (btrfs) does not count inodes.
    if stat.f_files != 0 && stat.f_ffree < needed {
        return refuse(format!(
            "brick {}: its file system has {} free inodes but needs {needed}: remove some files \
             or use another disk",
            path.display(),
            stat.f_ffree
        ));
    }
    Ok(())
}

/// Returns whether `dir` is on ext4 or XFS, where the fsync of an object also commits its creation
/// and directory entries.
pub(super) fn has_ordered_journal(dir: &OwnedFd) -> Result<bool, Errno> {
    Ok(matches!(file_system(dir)?, EXT4_MAGIC | XFS_MAGIC))
}

pub(super) fn is_xfs(fd: &OwnedFd) -> Result<bool, Errno> {
    Ok(file_system(fd)? == XFS_MAGIC)
}

pub(super) fn is_btrfs(fd: &OwnedFd) -> Result<bool, Errno> {
    Ok(file_system(fd)? == BTRFS_MAGIC)
}

fn file_system(dir: &OwnedFd) -> Result<i64, Errno> {
    #[allow(clippy::unnecessary_cast)] // The type's width differs between architectures.
    rustix::fs::fstatfs(dir).map(|stat| stat.f_type as i64)
}

fn has_xattr(path: &Path, name: &str) -> bool {
    rustix::fs::lgetxattr(path, name, &mut [0u8; 256][..]).is_ok()
}

/// Validates `path` and initializes it as a brick, creating the directory if needed. Rolls back on
/// failure. `force` allows the root partition, a mount point, and a non-empty directory, whose
/// files lose any old gfids.
pub(super) fn initialize(
    path: &Path,
    identity: &BrickIdentity,
    force: bool,
) -> Result<(), SetupError> {
    check(path, force)?;
    let created_dir = match rustix::fs::mkdir(path, Mode::from_raw_mode(0o755)) {
        Ok(()) => true,
        Err(Errno::EXIST) => false,
        Err(error) => return Err(setup_error(path, "cannot create the directory", error)),
    };
    let file = VolumeFile::new(identity, created_dir, disk_clock_ms());
    match write_initial_metadata(path, &file) {
        Ok(()) => Ok(()),
        Err(error) => {
            // Report the original error, not that of the rollback.
            let _ = remove_metadata(path, created_dir);
            Err(setup_error(path, "cannot initialize the brick", error))
        }
    }
}

fn write_initial_metadata(path: &Path, file: &VolumeFile) -> Result<(), Errno> {
    let root = rustix::fs::open(path, OPEN_DIR, Mode::empty())?;
    let private_mode = Mode::from_raw_mode(0o700);
    rustix::fs::mkdirat(&root, PRIVATE_DIR, private_mode)?;
    // With 'force', the directory may contain files of a former volume. Their gfids must not stay
    // valid.
    strip_gfids(&root)?;
    let private = rustix::fs::openat(&root, PRIVATE_DIR, OPEN_DIR, Mode::empty())?;
    for dir in PRIVATE_SUBDIRS {
        rustix::fs::mkdirat(&private, dir, private_mode)?;
    }
    if file.made_folder {
        inheritance::reset(root.as_fd(), Mode::from_raw_mode(0o755))?;
    }
    let root_handle = KernelHandle::of(root.as_fd())?.to_text();
    VolumeFile {
        root_handle,
        ..file.clone()
    }
    .write(private.as_fd())?;
    dirty_spans::replace(private.as_fd(), &[])?;
    let stored = ObjectXattr {
        project: mortar_common::ProjectId::NONE,
        born: 0,
        gfid: Gfid::ROOT,
        written: None,
        rdev: None,
        atime: None,
        digest: None,
    };
    xattr::set(
        XattrTarget::Fd(root.as_fd()),
        disk_format::XATTR,
        stored.encode().bytes(),
    )?;
    durable::sync_file(private.as_fd())?;
    durable::sync_file(root.as_fd())?;
    let parent = rustix::fs::openat(&root, "..", OPEN_DIR, Mode::empty())?;
    durable::sync_file(parent.as_fd())
}

fn strip_gfids(root: &OwnedFd) -> Result<(), Errno> {
    let mut pending = vec![KernelHandle::of(root.as_fd())?];
    while let Some(handle) = pending.pop() {
        let dir = handle.open_dir(root.as_fd())?;
        each_entry(&dir, &mut |name, _| {
            xattr::remove(XattrTarget::Entry(dir.as_fd(), name), disk_format::XATTR)?;
            match rustix::fs::openat(&dir, name, OPEN_DIR, Mode::empty()) {
                Ok(below) => pending.push(KernelHandle::of(below.as_fd())?),
                Err(Errno::NOTDIR | Errno::LOOP) => {}
                Err(error) => return Err(error),
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// The open directories of a brick and the content of `.mortar/volume`.
pub(super) struct OpenedBrick {
    pub path: PathBuf,
    pub root: OwnedFd,
    pub private: OwnedFd,
    pub subdirs: [OwnedFd; 5],
    pub file: VolumeFile,
    /// The current kernel file handle of the brick's root directory.
    pub root_handle: String,
    /// `handle/` was missing or came from another file system, so all handles must be rebuilt.
    pub handles_lost: bool,
}

/// Opens and locks the brick directory `path`, after verifying that it matches `identity`. Fails if
/// it is in use or not writable. Recreates missing subdirectories of `.mortar`, and reports in the
/// result whether the gfid handles must be rebuilt.
pub(super) fn open(path: &Path, identity: &BrickIdentity) -> Result<OpenedBrick, SetupError> {
    let shown = path.display();
    let not_here = |why: &str| {
        BrickError::NotThisBrick(format!(
            "cannot open {shown} as a brick of volume '{}': {why}; is its disk mounted?",
            identity.volume_name
        ))
    };
    let root = match rustix::fs::open(path, OPEN_DIR, Mode::empty()) {
        Ok(root) => root,
        Err(Errno::NOENT) => return Err(not_here("the directory does not exist")),
        Err(error) => return Err(setup_error(path, "cannot open the directory", error)),
    };
    let private = match rustix::fs::openat(&root, PRIVATE_DIR, OPEN_DIR, Mode::empty()) {
        Ok(private) => private,
        Err(Errno::NOENT) => return Err(not_here("it has no .mortar")),
        Err(error) => return Err(setup_error(path, "cannot open .mortar", error)),
    };
    let file = VolumeFile::read(private.as_fd()).map_err(|why| not_here(&why))?;
    if !file.matches_identity(identity) && file.volume == identity.volume.0 {
        return refuse(format!(
            "{shown} contains a different brick of volume '{}' (another brick's disk, or a copy \
             of another brick): mount the right disk there, or rebuild the brick with 'mortar \
             volume reset-brick'",
            identity.volume_name
        ));
    }
    if !file.matches_identity(identity) {
        return refuse(format!(
            "{shown} is brick {:016x} of volume '{}', not brick {} of volume '{}': mount the right disk there",
            file.brick, file.volume_name, identity.brick, identity.volume_name
        ));
    }
    if !OpenBrick::is_root(&root) {
        return Err(not_here(
            "the directory lacks the xattr trusted.mortar, or its value is invalid, as in a copy \
             that was made without xattrs",
        ));
    }
    lock_brick(path, &private)?;
    check_writable(path, &private)?;
    let root_handle = KernelHandle::of(root.as_fd())
        .map_err(|error| setup_error(path, "the file system returned no file handle for the brick directory (name_to_handle_at)", error))?
        .to_text();
    let mut handles_lost = file.root_handle != root_handle;
    let mut dir = |name: &str| {
        match rustix::fs::mkdirat(&private, name, Mode::from_raw_mode(0o700)) {
            Ok(()) => handles_lost |= name == "handle",
            Err(Errno::EXIST) => {}
            Err(error) => return Err(setup_error(path, "cannot write to .mortar", error)),
        }
        rustix::fs::openat(&private, name, OPEN_DIR, Mode::empty())
            .map_err(|error| setup_error(path, "cannot open .mortar", error))
    };
    let [handle, heal, txn, orphan, stray] = PRIVATE_SUBDIRS;
    let subdirs = [
        dir(handle)?,
        dir(heal)?,
        dir(txn)?,
        dir(orphan)?,
        dir(stray)?,
    ];
    Ok(OpenedBrick {
        path: path.to_owned(),
        root,
        private,
        subdirs,
        file,
        root_handle,
        handles_lost,
    })
}

/// Takes an exclusive flock on `.mortar`, so that only one process uses the brick. Retries briefly,
/// because a forked child keeps a just-released lock alive until it calls exec.
pub(super) fn lock_brick(path: &Path, private: &OwnedFd) -> Result<(), SetupError> {
    for _ in 0..LOCK_TRIES {
        match rustix::fs::flock(private, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(()),
            Err(Errno::WOULDBLOCK) => mortar_sys::sleep(LOCK_PAUSE),
            Err(error) => return Err(setup_error(path, "cannot lock .mortar", error)),
        }
    }
    refuse(format!(
        "brick {} is in use by another brickd on this host: stop that one first",
        path.display()
    ))
}

fn check_writable(path: &Path, private: &OwnedFd) -> Result<(), SetupError> {
    let flags = OPEN | OFlags::WRONLY | OFlags::CREATE;
    let tried = rustix::fs::openat(private, "writable", flags, Mode::from_raw_mode(0o600))
        .and_then(|_| rustix::fs::unlinkat(private, "writable", AtFlags::empty()));
    match tried {
        // A full disk is acceptable: its files can still be read and removed.
        Err(error) if !is_full(error) => Err(setup_error(
            path,
            "cannot create and remove a test file in .mortar, so the directory is not writable",
            error,
        )),
        _ => Ok(()),
    }
}
