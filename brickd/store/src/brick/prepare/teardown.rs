//! Turns a brick back into a plain directory.

use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

use mortar_common::name::{POINTERS_DIR, PRIVATE_DIR, REMOTE_DIR};
use mortar_common::{BrickId, VolumeId};
use rustix::fs::Mode;
use rustix::io::Errno;

use super::{PRIVATE_SUBDIRS, SetupError, lock_brick, refuse, setup_error};
use crate::brick::durable::{self, OPEN_DIR};
use crate::brick::open_brick::{OpenBrick, disk_clock_ms};
use crate::brick::store::BrickError;
use crate::brick::volume_file::VolumeFile;
use crate::brick::xattr::{self, XattrTarget};
use crate::brick::{BrickIdentity, disk_format};

/// Removes the brick metadata from `path` and keeps user files. Also removes the directory if
/// Mortar created it and it was never used. Succeeds if `path` is not a brick.
///
/// Fails if the brick is open or does not match `identity`. With `force`, only the volume must
/// match.
pub(in crate::brick) fn deinitialize(
    path: &Path,
    identity: &BrickIdentity,
    force: bool,
) -> Result<(), SetupError> {
    let root = match rustix::fs::open(path, OPEN_DIR, Mode::empty()) {
        Ok(root) => root,
        Err(Errno::NOENT) => return Ok(()),
        Err(error) => return Err(setup_error(path, "cannot open the directory", error)),
    };
    let private = match rustix::fs::openat(&root, PRIVATE_DIR, OPEN_DIR, Mode::empty()) {
        Ok(private) => private,
        // The brick directory was emptied externally, which leaves the root's xattr behind.
        Err(Errno::NOENT) if OpenBrick::is_root(&root) => {
            return xattr::remove(XattrTarget::Fd(root.as_fd()), disk_format::XATTR).map_err(
                |error| setup_error(path, "cannot remove the xattr trusted.mortar", error),
            );
        }
        Err(Errno::NOENT) => return Ok(()),
        Err(error) => return Err(setup_error(path, "cannot open .mortar", error)),
    };
    let file = VolumeFile::read(private.as_fd()).map_err(|why| {
        BrickError::NotThisBrick(format!(
            "cannot remove the metadata of brick {}: {why}; the directory was left unchanged",
            path.display()
        ))
    })?;
    let is_copied = force && file.volume == identity.volume.0;
    if !file.matches_identity(identity) && !is_copied {
        return refuse(format!(
            "{} is a brick of volume '{}', but not the brick to be removed from volume '{}': the \
             directory was left unchanged",
            path.display(),
            file.volume_name,
            identity.volume_name
        ));
    }
    lock_brick(path, &private)?;
    let unused = file.last_number == 0 && file.number_ceiling == 0;
    remove_metadata(path, file.made_folder && unused)
        .map_err(|error| setup_error(path, "cannot remove .mortar", error))
}

/// Returns the identity of the brick at `path` if it is at least `age` old and was never used: it
/// has stored no epoch (replica set membership) and applied no change. Returns `None` otherwise, or
/// if `.mortar/volume` cannot be read.
pub(in crate::brick) fn identity_if_unused(path: &Path, age: Duration) -> Option<BrickIdentity> {
    let root = rustix::fs::open(path, OPEN_DIR, Mode::empty()).ok()?;
    let private = rustix::fs::openat(&root, PRIVATE_DIR, OPEN_DIR, Mode::empty()).ok()?;
    let file = VolumeFile::read(private.as_fd()).ok()?;
    let is_old = disk_clock_ms() >= file.synced_at_ms + age.as_millis() as u64;
    let is_unused = file.last_number == 0 && file.number_ceiling == 0 && file.epoch.is_none();
    (is_old && is_unused && !file.running).then_some(BrickIdentity {
        volume: VolumeId::from_slice(&file.volume)?,
        volume_name: file.volume_name,
        brick: BrickId(file.brick),
        set: file.set,
    })
}

/// Removes `.mortar`, the root's gfid xattr and empty internal directories from `path`. Files in
/// `.mortar/stray` are first moved to `mortar-stray-<id>`. With `remove_dir`, also removes `path`
/// itself if it is then empty.
///
/// `.mortar/volume`, which identifies the brick, is removed after the handles and the xattr, so
/// that an interrupted removal can be repeated.
pub(super) fn remove_metadata(path: &Path, remove_dir: bool) -> Result<(), Errno> {
    let plain = |error: std::io::Error| Errno::from_io_error(&error).unwrap_or(Errno::IO);
    let private = path.join(PRIVATE_DIR);
    preserve_strays(path, &private).map_err(plain)?;
    remove_empty_internal_dirs(path).map_err(plain)?;
    for subdir in PRIVATE_SUBDIRS {
        match std::fs::remove_dir_all(private.join(subdir)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(plain(error)),
            _ => {}
        }
    }
    let root = rustix::fs::open(path, OPEN_DIR, Mode::empty())?;
    crate::brick::stop_seal::remove(&root, 0)?;
    xattr::remove(XattrTarget::Fd(root.as_fd()), disk_format::XATTR)?;
    match std::fs::remove_dir_all(&private) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(plain(error)),
        _ => {}
    }
    durable::sync_file(root.as_fd())?;
    if remove_dir {
        // Keep the directory if it contains files.
        match rustix::fs::rmdir(path) {
            Ok(()) | Err(Errno::NOTEMPTY | Errno::EXIST) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Removes Mortar's hidden directories from the former brick `path`,
/// together with their immediate subdirectories. Keeps any directory that is not empty.
fn remove_empty_internal_dirs(path: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.as_encoded_bytes();
        if name.starts_with(REMOTE_DIR.as_bytes())
            || name == POINTERS_DIR.as_bytes()
            || name == mortar_common::history::DIRECTORY.as_bytes() && entry.file_type()?.is_dir()
        {
            for below in std::fs::read_dir(entry.path())? {
                remove_if_empty(&below?.path())?;
            }
            remove_if_empty(&entry.path())?;
        }
    }
    Ok(())
}

fn remove_if_empty(path: &Path) -> std::io::Result<()> {
    match std::fs::remove_dir(path) {
        Err(error)
            if !matches!(
                error.kind(),
                ErrorKind::DirectoryNotEmpty | ErrorKind::NotADirectory
            ) =>
        {
            Err(error)
        }
        _ => Ok(()),
    }
}

/// Moves a non-empty `.mortar/stray` to `mortar-stray-<id>` in the brick root, so that it survives
/// the removal of `.mortar`. It holds the only copy of files that were found on the brick but did
/// not belong to the volume.
fn preserve_strays(path: &Path, private: &Path) -> std::io::Result<()> {
    let strays = private.join("stray");
    let is_empty = match std::fs::read_dir(&strays) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => true,
        Err(error) => return Err(error),
    };
    if is_empty {
        return Ok(());
    }
    let place = path.join(format!(
        "mortar-stray-{:016x}",
        mortar_common::ids::random_id()
    ));
    std::fs::rename(&strays, &place)?;
    tracing::warn!(
        "removing the brick's metadata: files in .mortar/stray, which did not belong to the \
         volume, were saved in {}",
        place.display()
    );
    Ok(())
}
