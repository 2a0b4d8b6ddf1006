//! Makes a write that extends a file appear to readers at once.
//!
//! ext4 and tmpfs raise a file's size page by page. A reader could otherwise see half of an appended
//! record, and its kernel would cache that size.

use mortar_sys::{MayBeEmpty, OftenEmpty, OftenEmptyGuard};

/// Maximum number of attempts at a read that extending writes keep overtaking.
const READ_ATTEMPTS_MAX: u32 = 16;

/// The last extending write to a file. Writes to one file are applied in sequence.
#[derive(Default)]
pub(super) struct Growth(OftenEmpty<State>);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct State {
    count: u64,
    old_size: u64,
    is_in_flight: bool,
}

impl MayBeEmpty for State {
    fn is_empty(&self) -> bool {
        self.count == 0
    }
}

impl Growth {
    /// Runs `write`, which extends the file beyond `old_size`. Until it returns, readers that use
    /// `observe` see the file end at `old_size`.
    pub fn extend<T>(&self, old_size: u64, write: impl FnOnce() -> T) -> T {
        let mut state = self.lock();
        *state = State {
            count: state.count + 1,
            old_size,
            is_in_flight: true,
        };
        drop(state);
        let result = write();
        self.lock().is_in_flight = false;
        result
    }

    /// Runs `read`, a read or stat of the file, so that a half-done append stays hidden. `read`
    /// returns a value and the offset at which the data that it saw ends. Returns both, with the
    /// offset capped at the old file size if an append is in flight. May repeat `read`, but never
    /// waits for a write.
    pub fn observe<T, E>(
        &self,
        mut read: impl FnMut() -> Result<(T, u64), E>,
    ) -> Result<(T, u64), E> {
        let mut retries = 1..READ_ATTEMPTS_MAX;
        loop {
            let before = self.current();
            let (value, end) = read()?;
            if before.is_in_flight {
                return Ok((value, end.min(before.old_size)));
            }
            if end <= before.old_size || self.current() == before || retries.next().is_none() {
                return Ok((value, end));
            }
        }
    }

    fn current(&self) -> State {
        self.0
            .lock_unless_empty()
            .map_or_else(State::default, |state| *state)
    }

    fn lock(&self) -> OftenEmptyGuard<'_, State> {
        self.0.lock()
    }
}
