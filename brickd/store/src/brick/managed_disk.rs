//! A file system on which the pool places bricks by itself.
//!
//! They are in its directory `mortar-bricks`, beside a marker with the disk's id. The marker tells the disk from
//! the empty mount point that is left when it is not mounted, and from any other disk at that path.

use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::Instant;

use mortar_common::ids::random_id;
use mortar_common::name::PRIVATE_DIR;
use mortar_proto::control::{Deletion, DiskState};
use mortar_proto::data::DiskSpace;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;

use super::apply::LOST_AND_FOUND;
use super::durable::{self, OPEN, OPEN_DIR};
use super::handle::each_entry;
use super::volume_file::VolumeFile;
use super::{BrickError, BrickIdentity, prepare};

/// The directory of a disk that holds its bricks.
pub const BRICKS_DIR: &str = "mortar-bricks";
/// In that directory: the marker, and the directories that are being deleted.
const MARKER: &CStr = c".disk";
const NEW_MARKER: &CStr = c".disk.new";
const TRASH: &CStr = c".trash";
/// A marker has these words, with its format version, and then the id.
const MARKER_PREFIX: &str = "mortar disk 1 ";
const MARKER_BYTES_MAX: usize = 64;

/// Who has decided to delete a brick.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Decider {
    /// It knows only about the replica, so a directory that holds more must stay.
    Planner,
    /// The administrator has confirmed `disk purge`.
    Administrator,
    /// The administrator has added `force`, which also deletes `.mortar/stray/lost+found`.
    AdministratorWithForce,
}

/// An open disk whose marker has been verified. It cannot be unmounted meanwhile.
pub struct ManagedDisk {
    bricks: OwnedFd,
}

fn refusal(message: String) -> BrickError {
    BrickError::NotThisBrick(message)
}

fn failure(what: &str) -> impl Fn(Errno) -> BrickError {
    move |error| refusal(format!("cannot {what}: {error}"))
}

/// Opens `mortar-bricks` below `path`, and reads the id in its marker. Returns `None` if there is none.
fn read_marker(path: &Path) -> Result<Option<(OwnedFd, u64)>, BrickError> {
    let read = || {
        let bricks = rustix::fs::open(path.join(BRICKS_DIR), OPEN_DIR, Mode::empty())?;
        let marker = rustix::fs::openat(&bricks, MARKER, OPEN | OFlags::RDONLY, Mode::empty())?;
        let mut bytes = [0; MARKER_BYTES_MAX];
        let len = rustix::io::pread(marker, &mut bytes[..], 0)?;
        Ok((bricks, String::from_utf8_lossy(&bytes[..len]).into_owned()))
    };
    match read() {
        Err(Errno::NOENT) => Ok(None),
        Err(error) => Err(failure("read the marker of the disk")(error)),
        Ok((bricks, text)) => {
            let id = text.trim_end().strip_prefix(MARKER_PREFIX);
            let id = id.and_then(|it| u64::from_str_radix(it, 16).ok());
            let damaged = || format!("the marker {BRICKS_DIR}/.disk is damaged: check the disk");
            Ok(Some((bricks, id.ok_or_else(|| refusal(damaged()))?)))
        }
    }
}

fn state_of(directory: &OwnedFd) -> Result<DiskState, Errno> {
    let disk = rustix::fs::fstatvfs(directory)?;
    Ok(DiskState {
        device: rustix::fs::fstat(directory)?.st_dev,
        total: Some(DiskSpace {
            bytes: disk.f_blocks * disk.f_frsize,
            objects: disk.f_files,
        }),
        free: Some(DiskSpace {
            bytes: disk.f_bavail * disk.f_frsize,
            objects: disk.f_ffree,
        }),
        ..DiskState::default()
    })
}

fn names_in(directory: &OwnedFd) -> Result<Vec<CString>, Errno> {
    let mut names = Vec::new();
    each_entry(directory, &mut |name, _| {
        names.push(name.to_owned());
        Ok(())
    })?;
    Ok(names)
}

fn make_directory(parent: &OwnedFd, name: &CStr) -> Result<OwnedFd, Errno> {
    match rustix::fs::mkdirat(parent, name, Mode::from_raw_mode(0o700)) {
        Ok(()) | Err(Errno::EXIST) => rustix::fs::openat(parent, name, OPEN_DIR, Mode::empty()),
        Err(error) => Err(error),
    }
}

impl ManagedDisk {
    /// Checks that the directory `path` can become a disk, and describes it. `force` allows the root
    /// partition, and ext4 without a journal.
    pub fn inspect(path: &Path, force: bool) -> Result<DiskState, BrickError> {
        let top = rustix::fs::open(path, OPEN_DIR, Mode::empty()).map_err(failure(
            "open the directory, on which the disk must be mounted",
        ))?;
        let state = state_of(&top).map_err(failure("query the free space"))?;
        let id = read_marker(path)?.map_or(0, |it| it.1);
        let is_root = rustix::fs::stat("/").is_ok_and(|it| it.st_dev == state.device);
        if is_root && id == 0 && !force {
            return Err(refusal(
                "it is on the root partition: mount the disk there, or add 'force'".to_owned(),
            ));
        }
        let is_ext4 =
            prepare::has_ordered_journal(&top) == Ok(true) && prepare::is_xfs(&top) == Ok(false);
        if is_ext4 && !durable::has_ext4_journal(&top) && id == 0 && !force {
            return Err(refusal(
                "its ext4 has no journal, so a power loss can damage it: run 'tune2fs -O has_journal', \
                 or add 'force'"
                    .to_owned(),
            ));
        }
        let unused = path.join(format!("{BRICKS_DIR}-{:016x}", random_id()));
        Ok(DiskState {
            id,
            limits: Some(prepare::check(&unused, true)?),
            ..state
        })
    }

    /// Writes the marker of the disk `id` at `path`. Fails if another one is there.
    pub fn mark(path: &Path, id: u64) -> Result<(), BrickError> {
        match read_marker(path)? {
            Some((_, found)) if found == id => return Ok(()),
            Some(_) => {
                return Err(refusal(
                    "it has the marker of another disk: do two hosts share it?".to_owned(),
                ));
            }
            None => {}
        }
        let write = || {
            let top = rustix::fs::open(path, OPEN_DIR, Mode::empty())?;
            let name = CString::new(BRICKS_DIR).map_err(|_| Errno::INVAL)?;
            let bricks = make_directory(&top, &name)?;
            make_directory(&bricks, TRASH)?;
            let text = format!("{MARKER_PREFIX}{id:016x}\n");
            durable::replace_file(bricks.as_fd(), MARKER, NEW_MARKER, text.as_bytes())?;
            durable::sync_file(top.as_fd())
        };
        write().map_err(failure("write the marker of the disk"))
    }

    /// Opens the disk `id`, which must be mounted at `path`.
    pub fn open(path: &Path, id: u64) -> Result<Self, BrickError> {
        match read_marker(path)? {
            Some((bricks, found)) if found == id => Ok(ManagedDisk { bricks }),
            Some(_) => Err(refusal("another disk is mounted there".to_owned())),
            None => Err(refusal("it is not mounted, or has been erased".to_owned())),
        }
    }

    /// Removes the marker, and `mortar-bricks` below `path` if nothing else is in it.
    pub fn unmark(self, path: &Path) -> Result<(), BrickError> {
        durable::remove_file(self.bricks.as_fd(), MARKER).map_err(failure("remove the marker"))?;
        // Unknown directories stay.
        let _ = rustix::fs::unlinkat(&self.bricks, TRASH, AtFlags::REMOVEDIR);
        let _ = rustix::fs::rmdir(path.join(BRICKS_DIR));
        Ok(())
    }

    /// Returns the size and the free space of the disk. `unknown` lists the directories of all its bricks.
    pub fn state(&self) -> Result<DiskState, BrickError> {
        let names = names_in(&self.bricks).map_err(failure("list the bricks"))?;
        let names = names.iter().map(|it| it.to_string_lossy().into_owned());
        Ok(DiskState {
            unknown: names.filter(|it| !it.starts_with('.')).collect(),
            ..state_of(&self.bricks).map_err(failure("query the free space"))?
        })
    }

    /// Deletes the brick `identity` in the directory `name`, for as long as `deadline` allows. The brick
    /// first moves to the trash, so no part of it is ever taken for a replica.
    pub fn delete_brick(
        &self,
        (name, identity): (&str, &BrickIdentity),
        decider: Decider,
        deadline: Instant,
    ) -> Result<Deletion, BrickError> {
        let trash = make_directory(&self.bricks, TRASH).map_err(failure("open the trash"))?;
        match rustix::fs::openat(&self.bricks, name, OPEN_DIR, Mode::empty()) {
            Err(Errno::NOENT) => {}
            Err(error) => return Err(failure("open the brick")(error)),
            Ok(root) => {
                let private = rustix::fs::openat(&root, PRIVATE_DIR, OPEN_DIR, Mode::empty()).ok();
                let file = private
                    .as_ref()
                    .and_then(|it| VolumeFile::read(it.as_fd()).ok());
                if file
                    .as_ref()
                    .is_some_and(|it| !it.matches_identity(identity))
                {
                    return match decider {
                        Decider::Planner => Ok(Deletion::NeedsPurge),
                        // The brick is gone, and its directory belongs to another.
                        Decider::Administrator | Decider::AdministratorWithForce => {
                            Ok(Deletion::Done)
                        }
                    };
                }
                if let Some(private) = &private {
                    prepare::lock_brick(Path::new(name), private)?;
                }
                let lacks = |path: &str| {
                    let open = |it| rustix::fs::openat(it, path, OPEN_DIR, Mode::empty());
                    let names = private.as_ref().ok_or(Errno::NOENT).and_then(open);
                    names.and_then(|it| names_in(&it)).map(|it| it.is_empty())
                };
                let may_go = match decider {
                    Decider::Planner => file.is_some() && lacks("stray") == Ok(true),
                    Decider::Administrator => {
                        matches!(
                            lacks(&format!("stray/{LOST_AND_FOUND}")),
                            Ok(true) | Err(Errno::NOENT)
                        )
                    }
                    Decider::AdministratorWithForce => true,
                };
                if !may_go {
                    return Ok(Deletion::NeedsPurge);
                }
                rustix::fs::renameat(&self.bricks, name, &trash, trash_name())
                    .and_then(|()| durable::sync_file(self.bricks.as_fd()))
                    .map_err(failure("move the brick to the trash"))?;
            }
        }
        match empty_trash(&trash, deadline).and_then(|()| durable::sync_file(trash.as_fd())) {
            Ok(()) => Ok(Deletion::Done),
            Err(Errno::TIMEDOUT) => Ok(Deletion::Unfinished),
            Err(error) => Err(failure("delete the files of the brick")(error)),
        }
    }
}

fn trash_name() -> String {
    format!("{:016x}", random_id())
}

/// Removes the directories in `trash`. Fails with ETIMEDOUT at `deadline`.
///
/// A subdirectory moves to `trash` before it is entered. So the depth of a tree does not matter, and a
/// mount point is never entered, because it cannot be renamed.
fn empty_trash(trash: &OwnedFd, deadline: Instant) -> Result<(), Errno> {
    // Another deletion may be at work in the same trash.
    let unless_gone = |outcome| match outcome {
        Err(Errno::NOENT) => Ok(()),
        outcome => outcome,
    };
    let remove = |name: &CStr| {
        let directory = rustix::fs::openat(trash, name, OPEN_DIR, Mode::empty())?;
        each_entry(&directory, &mut |entry, _| {
            if mortar_sys::now() >= deadline {
                return Err(Errno::TIMEDOUT);
            }
            unless_gone(
                match rustix::fs::unlinkat(&directory, entry, AtFlags::empty()) {
                    Err(Errno::ISDIR) => {
                        rustix::fs::renameat(&directory, entry, trash, trash_name())
                    }
                    outcome => outcome,
                },
            )
        })?;
        match rustix::fs::unlinkat(trash, name, AtFlags::REMOVEDIR) {
            Err(Errno::NOTEMPTY) => Ok(()),
            outcome => outcome,
        }
    };
    loop {
        let names = names_in(trash)?;
        if names.is_empty() {
            return Ok(());
        }
        if mortar_sys::now() >= deadline {
            return Err(Errno::TIMEDOUT);
        }
        names.iter().try_for_each(|it| unless_gone(remove(it)))?;
    }
}
