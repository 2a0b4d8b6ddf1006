//! Protects server-side range changes (hole punching, zeroing and copying) from page writeback.
//!
//! An application may dirty an affected page through a mapping during the change. The kernel then
//! writes the whole page back, including the old bytes. So the changed range is excluded from
//! writeback until the kernel has invalidated those pages.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use mortar_client::session::caller_is_dying;
use mortar_common::FsError;
use mortar_sys::{Mutex, MutexGuard, Signal};

use super::range_set::overlap;
use crate::fs::FsResult;
use crate::fs::coherence::invalidations::PageRange;

/// Interval at which a blocked range change checks whether its caller was killed.
const KILL_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The in-flight server-side range changes and writebacks of one file.
#[derive(Debug, Default)]
pub struct RangeChanges {
    state: Mutex<State>,
    written_back: Signal,
}

/// Ranges with their sequence numbers. The lists are bounded by the requests in flight.
#[derive(Debug, Default)]
struct State {
    last: u64,
    changing: Vec<(u64, Range<u64>)>,
    writing_back: Vec<(u64, Range<u64>)>,
}

/// Guard that excludes a range from writeback. Drop it after the kernel has invalidated the range's
/// pages.
#[derive(Debug)]
pub struct RangeChangeGuard {
    changes: Arc<RangeChanges>,
    number: u64,
    range: Range<u64>,
}

/// Guard for a writeback in flight.
#[derive(Debug)]
pub struct WritebackGuard<'a> {
    changes: &'a RangeChanges,
    number: u64,
    /// Ranges that are being changed server-side and must be omitted from this writeback.
    pub changing: Vec<Range<u64>>,
}

impl RangeChanges {
    /// Protects `range` during a server-side hole punch, zeroing or copy, so that page writeback
    /// cannot restore the old bytes. Writeback skips the range until the returned guard is dropped.
    /// Waits for overlapping writebacks that are already in flight.
    ///
    /// # Errors
    /// [`FsError::Interrupted`] if the calling process `pid` is killed while waiting.
    pub fn begin(self: &Arc<Self>, range: Range<u64>, pid: u32) -> FsResult<RangeChangeGuard> {
        let mut state = self.lock();
        let number = state.next();
        state.changing.push((number, range.clone()));
        let change = RangeChangeGuard {
            changes: self.clone(),
            number,
            range,
        };
        let is_before = |(one, of): &(u64, Range<u64>)| *one < number && overlap(of, &change.range);
        while state.writing_back.iter().any(is_before) {
            let is_blocked = |state: &mut State| state.writing_back.iter().any(is_before);
            state = self
                .written_back
                .wait_timeout_while(state, KILL_POLL_INTERVAL, is_blocked);
            if is_blocked(&mut state) {
                drop(state);
                if caller_is_dying(pid) {
                    return Err(FsError::Interrupted);
                }
                state = self.lock();
            }
        }
        drop(state);
        Ok(change)
    }

    /// Registers a page writeback of `range`. The returned guard lists the overlapping ranges that
    /// are being changed server-side, which the writeback must skip.
    pub fn begin_writeback(&self, range: Range<u64>) -> WritebackGuard<'_> {
        let mut state = self.lock();
        let number = state.next();
        let changing = state.changing.iter().map(|(_, of)| of);
        let changing = changing.filter(|of| overlap(of, &range)).cloned().collect();
        state.writing_back.push((number, range));
        WritebackGuard {
            changes: self,
            number,
            changing,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn next(&mut self) -> u64 {
        self.last += 1;
        self.last
    }
}

impl RangeChangeGuard {
    /// Returns the byte range that this guard excludes from writeback. Its cached pages must be
    /// invalidated before the guard is dropped.
    pub fn pages(&self) -> PageRange {
        PageRange {
            offset: self.range.start,
            len: self.range.end - self.range.start,
        }
    }
}

impl Drop for RangeChangeGuard {
    fn drop(&mut self) {
        let mut state = self.changes.lock();
        state.changing.retain(|(number, _)| *number != self.number);
    }
}

impl Drop for WritebackGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.changes.lock();
        state
            .writing_back
            .retain(|(number, _)| *number != self.number);
        drop(state);
        self.changes.written_back.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn range_change_waits_for_earlier_overlapping_writeback() {
        let changes = Arc::new(RangeChanges::default());
        let early = changes.begin_writeback(0..4_096);
        let disjoint = changes.begin_writeback(8_192..12_288);
        assert!(early.changing.is_empty());
        let (send, begun) = channel();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let change = changes.begin(100..200, 0).unwrap();
                send.send(()).unwrap();
                assert_eq!(change.pages().offset, 100);
                assert_eq!(change.pages().len, 100);
            });
            // A later writeback skips the range, and the change does not wait for it.
            let late = loop {
                let late = changes.begin_writeback(0..4_096);
                if late.changing.len() == 1 {
                    break late;
                }
            };
            assert_eq!(late.changing[0], 100..200);
            assert!(begun.recv_timeout(Duration::from_millis(20)).is_err());
            drop(early);
            begun.recv_timeout(Duration::from_secs(30)).unwrap();
            drop(late);
        });
        drop(disjoint);
        assert!(changes.begin_writeback(0..4_096).changing.is_empty());
        let state = changes.lock();
        assert!(state.changing.is_empty() && state.writing_back.is_empty());
    }
}
