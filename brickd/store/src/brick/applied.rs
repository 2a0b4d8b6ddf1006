//! `.mortar/applied`: the highest change number that this brick has applied.
//!
//! After all replicas have stopped, the one with the highest number becomes primary. A brick
//! restored from a recent snapshot therefore does not overwrite a newer replica in a heal.
//!
//! The file holds the number and its xxh3_64, both little-endian. It is overwritten after every
//! change and never synced on its own, so it is exact after a process kill and may lag after a
//! power failure. Errors are ignored: a low number only makes this brick yield to another in-sync
//! replica.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{Mode, OFlags};
use xxhash_rust::xxh3::xxh3_64;

use super::durable::OPEN;

pub(super) struct AppliedFile {
    file: Option<OwnedFd>,
    number: AtomicU64,
}

impl AppliedFile {
    pub fn open(private: BorrowedFd<'_>) -> Self {
        let flags = OPEN | OFlags::RDWR | OFlags::CREATE;
        let file = rustix::fs::openat(private, c"applied", flags, Mode::from_raw_mode(0o600)).ok();
        let number = file.as_ref().and_then(read).unwrap_or(0);
        let applied = AppliedFile {
            file,
            number: AtomicU64::new(number),
        };
        // Allocates the block now: the disk may be full later.
        applied.write(number);
        applied
    }

    pub fn number(&self) -> u64 {
        self.number.load(Ordering::Acquire)
    }

    pub fn advance(&self, number: u64) {
        if self.number.fetch_max(number, Ordering::AcqRel) >= number {
            return;
        }
        // Another thread may have written a higher number just before this write.
        let mut written = 0;
        while written != self.number() {
            written = self.number();
            self.write(written);
        }
    }

    fn write(&self, number: u64) {
        let number = number.to_le_bytes();
        if let Some(file) = &self.file {
            let bytes = [number, xxh3_64(&number).to_le_bytes()];
            let _ = rustix::io::pwrite(file, bytes.as_flattened(), 0);
        }
    }
}

fn read(file: &OwnedFd) -> Option<u64> {
    let mut bytes = [[0; 8]; 2];
    rustix::io::pread(file, bytes.as_flattened_mut(), 0).ok()?;
    let [number, sum] = bytes;
    (xxh3_64(&number) == u64::from_le_bytes(sum)).then_some(u64::from_le_bytes(number))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn the_highest_number_is_read_back_unless_the_file_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let fd = std::fs::File::open(dir.path()).unwrap();
        let applied = AppliedFile::open(fd.as_fd());
        applied.advance(9);
        applied.advance(7);
        assert_eq!(AppliedFile::open(fd.as_fd()).number(), 9);
        std::fs::write(dir.path().join("applied"), [1; 16]).unwrap();
        assert_eq!(AppliedFile::open(fd.as_fd()).number(), 0);
    }
}
