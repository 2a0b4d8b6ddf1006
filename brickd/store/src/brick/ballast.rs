//! Ballast files: a part of the reserve that the brick actually allocates, as 32 MiB of dummy files
//! in `.mortar/spare`.
//!
//! They are deleted one at a time, freeing blocks and inodes, when a change or a metadata update
//! unexpectedly hits a full disk: other programs may write to the same file system, and quotas are
//! not visible in advance. The last 8 are released only for metadata. While any is missing, users
//! see no free space. They are recreated as soon as space is available.

use std::os::fd::BorrowedFd;

use mortar_proto::data::DiskSpace;
use mortar_sys::Mutex;
use rustix::fs::{AtFlags, FallocateFlags, Mode, OFlags};
use rustix::io::Errno;

use super::durable::OPEN;
use super::open_brick::is_full;

/// Number of ballast files, and thus of inodes held.
const FILES: u64 = 32;
const FILE_BYTES: u64 = 1 << 20;
/// Number of ballast files that are never released for user data.
const FILES_FOR_METADATA: u64 = 8;

/// The purpose for which a ballast file is released.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum BallastUse {
    /// A change that adds data and was ordered while there appeared to be free space.
    UserData,
    /// The brick's own metadata and changes that free space. Without these nothing could be
    /// deleted.
    Metadata,
}

/// The state of the ballast files. The lock is held while they are created or released.
#[derive(Default)]
pub(super) struct Ballast(Mutex<State>);

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum State {
    /// Some files are or may be missing.
    #[default]
    Incomplete,
    Complete,
    /// The files cannot be created for a reason other than a full disk.
    Unsupported,
}

impl Ballast {
    /// Recreates the missing ballast files (preallocated emergency space) under `private`, the
    /// `.mortar` directory. Returns the space that they hold, or `None` if the disk is too full to
    /// create them all. After any other error, this and all later calls report zero space.
    pub fn restore(&self, private: BorrowedFd<'_>) -> Option<DiskSpace> {
        let mut state = self.0.lock();
        if *state == State::Incomplete {
            *state = match create_files(private) {
                Ok(()) => State::Complete,
                Err(error) if is_full(error) => State::Incomplete,
                Err(error) => {
                    tracing::info!(%error, "cannot preallocate emergency space in .mortar/spare: the brick runs \
                         without it, so deletions and metadata updates may fail if the disk fills \
                         up");
                    State::Unsupported
                }
            };
        }
        match *state {
            State::Incomplete => None,
            State::Complete => Some(DiskSpace {
                bytes: FILES * FILE_BYTES,
                objects: FILES,
            }),
            State::Unsupported => Some(DiskSpace::default()),
        }
    }

    /// Deletes one ballast file (preallocated emergency space) to make room on a full disk. Returns
    /// false if none is left for `purpose`; the last 8 files are reserved for metadata.
    pub fn release_one(&self, private: BorrowedFd<'_>, purpose: BallastUse) -> bool {
        let files = match purpose {
            BallastUse::UserData => FILES - FILES_FOR_METADATA,
            BallastUse::Metadata => FILES,
        };
        let mut state = self.0.lock();
        let released = (0..files).any(|number| release_file(private, number));
        if released && *state == State::Complete {
            tracing::info!(
                "the brick's disk or quota is full: releasing emergency space from .mortar/spare"
            );
            *state = State::Incomplete;
        }
        released
    }
}

fn name(number: u64) -> String {
    format!("spare/{number}")
}

fn create_files(private: BorrowedFd<'_>) -> Result<(), Errno> {
    match rustix::fs::mkdirat(private, "spare", Mode::from_raw_mode(0o700)) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error),
    }
    // Create the files reserved for metadata first.
    for number in (0..FILES).rev() {
        let flags = OPEN | OFlags::WRONLY | OFlags::CREATE;
        let file = rustix::fs::openat(private, name(number), flags, Mode::from_raw_mode(0o600))?;
        if let Err(error) = rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, FILE_BYTES) {
            rustix::fs::unlinkat(private, name(number), AtFlags::empty())?;
            return Err(error);
        }
    }
    Ok(())
}

fn release_file(private: BorrowedFd<'_>, number: u64) -> bool {
    let flags = OPEN | OFlags::WRONLY;
    let Ok(file) = rustix::fs::openat(private, name(number), flags, Mode::empty()) else {
        return false;
    };
    // Truncate to free the blocks now; the inode may be freed later. If that fails, the next file
    // may help.
    let _ = rustix::fs::ftruncate(&file, 0);
    rustix::fs::unlinkat(private, name(number), AtFlags::empty()).is_ok()
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn released_files_are_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let private = File::open(dir.path()).unwrap();
        let private = private.as_fd();
        let spare = Ballast::default();
        let files = || {
            let files = std::fs::read_dir(dir.path().join("spare")).unwrap();
            files.count() as u64
        };
        let give = |purpose| spare.release_one(private, purpose);
        let held = || spare.restore(private).map(|held| held.bytes);
        assert!(!give(BallastUse::Metadata), "no ballast file exists yet");
        assert_eq!(held(), Some(FILES * FILE_BYTES));
        assert_eq!(files(), FILES);
        while give(BallastUse::UserData) {}
        assert_eq!(files(), FILES_FOR_METADATA);
        while give(BallastUse::Metadata) {}
        assert_eq!(files(), 0);
        for _ in 0..2 {
            assert_eq!(held(), Some(FILES * FILE_BYTES));
            assert_eq!(files(), FILES);
        }
    }
}
