//! Makes a write that extends a file appear to readers at once.
//!
//! ext4 and tmpfs raise a file's size page by page. A reader could otherwise see half of an appended
//! record, and its kernel would cache that size.

use mortar_sys::{Mutex, MutexGuard};

/// Maximum number of attempts at a read that extending writes keep overtaking.
const READ_ATTEMPTS_MAX: u32 = 16;

/// The last extending write to a file. Writes to one file are applied in sequence.
#[derive(Default)]
pub(super) struct Growth(Mutex<State>);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct State {
    count: u64,
    old_size: u64,
    is_in_flight: bool,
}

impl Growth {
    /// Runs `write`, which extends the file from `old_size`.
    pub fn extend<T>(&self, old_size: u64, write: impl FnOnce() -> T) -> T {
        let count = self.lock().count + 1;
        *self.lock() = State {
            count,
            old_size,
            is_in_flight: true,
        };
        let result = write();
        self.lock().is_in_flight = false;
        result
    }

    /// Runs `read`, which returns a value and the end of the data that it saw. Returns the value, and
    /// that end without any write in flight. Never waits for a write.
    pub fn observe<T, E>(
        &self,
        mut read: impl FnMut() -> Result<(T, u64), E>,
    ) -> Result<(T, u64), E> {
        let mut retries = 1..READ_ATTEMPTS_MAX;
        loop {
            let before = *self.lock();
            let (value, end) = read()?;
            if before.is_in_flight {
                return Ok((value, end.min(before.old_size)));
            }
            if end <= before.old_size || *self.lock() == before || retries.next().is_none() {
                return Ok((value, end));
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}
