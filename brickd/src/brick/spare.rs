//! Ballast files: a part of the reserve that the brick actually allocates, as 32 MiB of dummy files
//! in `.mortar/spare`.
//!
//! They are deleted one at a time, freeing blocks and inodes, when a change or a metadata update
//! unexpectedly hits a full disk: other programs may write to the same file system, and quotas are
//! not visible in advance. The last 8 are released only for metadata. While any is missing, users
//! see no free space. They are recreated as soon as space is available.

use std::os::fd::BorrowedFd;
use std::sync::Mutex;

use mortar_proto::data::DiskSpace;
use rustix::fs::{AtFlags, FallocateFlags, Mode, OFlags};
use rustix::io::Errno;

use super::durable::OPEN;
use super::hot::lock;
use super::inner::is_full;

/// Number of ballast files, and thus of inodes held.
const FILES: u64 = 32;
const FILE_BYTES: u64 = 1 << 20;
/// Number of ballast files that are never released for user data.
const FILES_FOR_NOTES: u64 = 8;

/// The purpose for which a ballast file is released.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SpareFor {
    /// A change that adds data and was ordered while there appeared to be free space.
    Additions,
    /// The brick's own metadata and changes that free space. Without these nothing could be
    /// deleted.
    Notes,
}

/// The state of the ballast files. The lock is held while they are created or released.
#[derive(Default)]
pub(super) struct Spare(Mutex<State>);

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum State {
    /// Some files are or may be missing.
    #[default]
    Lacking,
    Whole,
    /// The files cannot be created for a reason other than a full disk.
    Impossible,
}

impl Spare {
    /// Recreates the missing ballast files in the `.mortar` directory `private`. Returns the space
    /// that they hold, or `None` if the disk is too full to create them all.
    pub fn restore(&self, private: BorrowedFd<'_>) -> Option<DiskSpace> {
        let mut state = lock(&self.0);
        if *state == State::Lacking {
            *state = match fill(private) {
                Ok(()) => State::Whole,
                Err(error) if is_full(error) => State::Lacking,
                Err(error) => {
                    tracing::info!(%error, "cannot create the ballast files in .mortar/spare: no emergency space is \
                         held for a full disk");
                    State::Impossible
                }
            };
        }
        match *state {
            State::Lacking => None,
            State::Whole => Some(DiskSpace {
                bytes: FILES * FILE_BYTES,
                objects: FILES,
            }),
            State::Impossible => Some(DiskSpace::default()),
        }
    }

    /// Deletes one ballast file to free space. Returns false if none is left that may be used for
    /// `what_for`.
    pub fn give(&self, private: BorrowedFd<'_>, what_for: SpareFor) -> bool {
        let files = match what_for {
            SpareFor::Additions => FILES - FILES_FOR_NOTES,
            SpareFor::Notes => FILES,
        };
        let mut state = lock(&self.0);
        let given = (0..files).any(|number| give(private, number));
        if given && *state == State::Whole {
            tracing::info!("the disk is full: releasing emergency space from .mortar/spare");
            *state = State::Lacking;
        }
        given
    }
}

fn name(number: u64) -> String {
    format!("spare/{number}")
}

fn fill(private: BorrowedFd<'_>) -> Result<(), Errno> {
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

fn give(private: BorrowedFd<'_>, number: u64) -> bool {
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
    fn what_is_given_up_is_made_again() {
        let folder = tempfile::tempdir().unwrap();
        let private = File::open(folder.path()).unwrap();
        let private = private.as_fd();
        let spare = Spare::default();
        let files = || {
            let files = std::fs::read_dir(folder.path().join("spare")).unwrap();
            files.count() as u64
        };
        let give = |what_for| spare.give(private, what_for);
        let held = || spare.restore(private).map(|held| held.bytes);
        assert!(!give(SpareFor::Notes), "no ballast file exists yet");
        assert_eq!(held(), Some(FILES * FILE_BYTES));
        assert_eq!(files(), FILES);
        while give(SpareFor::Additions) {}
        assert_eq!(files(), FILES_FOR_NOTES);
        while give(SpareFor::Notes) {}
        assert_eq!(files(), 0);
        for _ in 0..2 {
            assert_eq!(held(), Some(FILES * FILE_BYTES));
            assert_eq!(files(), FILES);
        }
    }
}
