//! Tracks the zero padding after EOF in cached pages, so that writeback does not overwrite appended
//! data with it.
//!
//! The kernel pads a file's last page with zeros. When the file grows without going through the
//! page cache, by an append or on another mount, the padding stays until the page is read again. If
//! an application dirties the page through a mapping in the meantime, the kernel writes it back up
//! to the new EOF. Zeros in the padding are therefore not treated as changes and are not written.
//!
//! When a reply reports a new size, the kernel zeroes the last page from that offset, but not
//! immediately. It may thereby erase the bytes of an append that came in between. Zeros from such a
//! size up to EOF are not written either.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::time::{Duration, Instant};

use mortar_sys::{Mutex, MutexGuard};

use super::last_page::LastPage;
use super::range_set::RangeSet;
use crate::fs::file_io::range_ops::page_bytes;

/// A shorter run of zeros between modified bytes is treated as part of the stored value and is
/// written.
const GAP_BYTES_MIN: u64 = 16;
/// Time within which the kernel is assumed to have finished processing a reply.
const REPLY_PROCESSING_MAX: Duration = Duration::from_secs(1);
/// Maximum number of recent size reports, and of append bursts, that are kept.
const RECENT_MAX: usize = 64;
/// Appends within this interval form one burst: a busy log appends thousands of times per second.
const BURST_INTERVAL: Duration = Duration::from_millis(50);

/// The byte ranges of one file where cached pages hold zero padding, because the file ended there
/// when the kernel read them.
#[derive(Debug, Default)]
pub struct EofZeroRanges {
    state: Mutex<State>,
    /// What keeps readers from seeing the padding.
    pub last_page: LastPage,
}

#[derive(Debug, Default)]
struct State {
    ranges: RangeSet,
    /// Sizes reported to the kernel, each for a thread that has not appended or received another
    /// size since.
    reported_sizes: VecDeque<(u64, u32, Instant)>,
    /// Recent appends by this mount.
    appends: VecDeque<AppendBurst>,
    /// The former size of each growth during which the kernel may zero a cached page from there.
    growing_from: Vec<u64>,
    /// A writeback has shown that the file is mapped for writing.
    is_mapped: bool,
    /// A READ or a writeback has shown that the padded last page is cached.
    has_padded_page: bool,
}

/// A burst of consecutive appends.
#[derive(Debug)]
struct AppendBurst {
    /// The start offsets of the first and the last append.
    offsets: RangeInclusive<u64>,
    began: Instant,
    ended: Instant,
}

impl EofZeroRanges {
    /// Records that the file's last cached page is padded with zeros from `size` (EOF), so that
    /// page writeback does not store those zeros over data appended later.
    pub fn record_eof(&self, size: u64) {
        self.last_page.mark_cached();
        self.lock().ranges.add(eof_padding(size));
    }

    /// Records that `thread` appended at `offset`, bypassing the page cache. Page writeback uses
    /// the record to avoid overwriting the appended data with zeros from a cached page.
    ///
    /// Also forgets the file size last reported to `thread`, because the kernel has finished
    /// processing that reply.
    pub fn record_append(&self, offset: u64, thread: u32) {
        let mut state = self.lock();
        state.reported_sizes.retain(|(_, of, _)| *of != thread);
        state.add_to_burst(offset, mortar_sys::now());
    }

    /// Records that the file size `size` is being reported to the kernel in a reply to `thread`,
    /// replacing that thread's earlier report. The kernel then zeroes its last cached page from
    /// `size`. Writeback uses the record to keep those zeros from overwriting a concurrent append.
    pub fn record_reported_size(&self, size: u64, thread: u32) {
        let reported = &mut self.lock().reported_sizes;
        reported.retain(|(_, of, _)| *of != thread);
        push_bounded(reported, (size, thread, mortar_sys::now()));
    }

    /// Records a read of `range` into the page cache. The first `bytes_read` bytes are file data.
    /// The rest is the kernel's zero padding after EOF, which page writeback must skip.
    pub fn record_read(&self, range: Range<u64>, bytes_read: u64) {
        let end = range.start.saturating_add(bytes_read).min(range.end);
        let mut state = self.lock();
        state.has_padded_page |= end < range.end;
        state.ranges.remove(range.clone());
        state.ranges.add(end..range.end);
    }

    /// Returns whether a mapping probably has the padded last page.
    pub fn is_padded_page_mapped(&self) -> bool {
        let state = self.lock();
        state.is_mapped && state.has_padded_page
    }

    /// Records that the padded last page has been invalidated.
    pub fn forget_padded_page(&self) {
        self.lock().has_padded_page = false;
    }

    /// Treats the rest of the page at `size` as padding, whatever READs return, until [`Self::end_growth`].
    pub fn begin_growth(&self, size: u64) {
        self.lock().growing_from.push(size);
    }

    /// Ends a [`Self::begin_growth`]. The page must have been invalidated since the size was raised.
    pub fn end_growth(&self, size: u64) {
        let sizes = &mut self.lock().growing_from;
        if let Some(at) = sizes.iter().position(|it| *it == size) {
            sizes.swap_remove(at);
        }
    }

    /// Records a buffered write to `range`, which therefore no longer holds zero padding.
    pub fn record_buffered_write(&self, range: Range<u64>) {
        self.last_page.mark_cached();
        self.lock().ranges.remove(range);
    }

    /// Returns the file ranges that a page writeback of `bytes` at `offset` may store without
    /// destroying appended data. The kernel pads a cached page with zeros after EOF, and the file
    /// may have grown since, so those zeros are left out. Also updates the record of which cached
    /// bytes are padding.
    pub fn filter_writeback(&self, offset: u64, bytes: &[u8]) -> Vec<Range<u64>> {
        let end = offset.saturating_add(bytes.len() as u64);
        let mut state = self.lock();
        if let Some(cut) = state.erased_append_offset(end, bytes) {
            state.ranges.add(cut..end);
        }
        state.is_mapped = true;
        state.has_padded_page |= !eof_padding(end).is_empty();
        let mut stored = RangeSet::from_range(offset..end);
        let growing = state.growing_from.iter().copied().map(eof_padding);
        for padding in state.ranges.0.iter().cloned().chain(growing) {
            for zeros in padding_zero_runs(&padding, offset, bytes) {
                stored.remove(zeros);
            }
        }
        let ranges = &mut state.ranges;
        for range in &stored.0 {
            ranges.remove(range.clone());
        }
        // Writeback ends inside a page only at EOF.
        ranges.add(eof_padding(end));
        stored.0
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn add_to_burst(&mut self, offset: u64, now: Instant) {
        let last = self.appends.back_mut();
        if let Some(last) = last.filter(|last| now.duration_since(last.began) < BURST_INTERVAL) {
            let (start, end) = (*last.offsets.start(), *last.offsets.end());
            last.offsets = start.min(offset)..=end.max(offset);
            last.ended = now;
            return;
        }
        let burst = AppendBurst {
            offsets: offset..=offset,
            began: now,
            ended: now,
        };
        push_bounded(&mut self.appends, burst);
    }

    /// Returns the file offset from which the kernel may have zeroed recently appended data in a
    /// cached page, or `None` if there is no sign of that. `bytes` is the data being written back,
    /// and ends at file offset `end`.
    ///
    /// When a reply reports a file size, the kernel zeroes the cached page beyond that size, which
    /// can erase a concurrent append. The sign is that `bytes` has only zeros after a size that was
    /// reported, and appended at, in the last second.
    fn erased_append_offset(&mut self, end: u64, bytes: &[u8]) -> Option<u64> {
        let zeros = bytes.iter().rev().take_while(|byte| **byte == 0);
        let lost = end - zeros.count() as u64..end;
        let is_recent = |at: &Instant| at.elapsed() < REPLY_PROCESSING_MAX;
        self.reported_sizes.retain(|(.., at)| is_recent(at));
        self.appends.retain(|burst| is_recent(&burst.ended));
        let reported = self.reported_sizes.iter().map(|(size, ..)| *size);
        reported
            .filter(|size| lost.contains(size))
            .filter(|size| self.appends.iter().any(|it| it.offsets.contains(size)))
            .min()
    }
}

/// Returns the range from `size` to the next page boundary.
pub fn eof_padding(size: u64) -> Range<u64> {
    size..size.next_multiple_of(page_bytes() as u64)
}

fn push_bounded<T>(recent: &mut VecDeque<T>, one: T) {
    if recent.len() == RECENT_MAX {
        recent.pop_front();
    }
    recent.push_back(one);
}

/// Returns the file ranges that a page writeback must skip because they still hold the kernel's
/// zero padding after EOF. `padding` is the range that was padded, and `bytes` is the writeback
/// data, starting at file offset `offset`. Runs of fewer than 16 zeros between nonzero bytes count
/// as application data and are not skipped.
fn padding_zero_runs(padding: &Range<u64>, offset: u64, bytes: &[u8]) -> Vec<Range<u64>> {
    let end = offset + bytes.len() as u64;
    let (from, to) = (padding.start.max(offset), padding.end.min(end));
    let mut found = Vec::new();
    let mut at = from;
    while at < to {
        let rest = &bytes[(at - offset) as usize..(to - offset) as usize];
        let zeros = rest.iter().take_while(|byte| **byte == 0).count() as u64;
        let is_edge = at == from || at + zeros == to;
        if zeros >= GAP_BYTES_MIN || (is_edge && zeros > 0) {
            found.push(at..at + zeros);
        }
        let others = rest[zeros as usize..].iter();
        at += zeros + others.take_while(|byte| **byte != 0).count() as u64;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(range: Range<u64>) -> Vec<Range<u64>> {
        std::iter::once(range).collect()
    }
    use proptest::prelude::*;

    /// Spacing of stores and appended records, large enough that they are never merged into one
    /// value.
    const STEP_BYTES: usize = 32;

    #[derive(Clone, Debug)]
    enum Event {
        /// An append that bypasses the page cache or happens on another mount.
        Append(usize),
        /// The kernel learns the current size.
        Stat,
        Store(usize, u8),
        WriteBack,
        Drop,
        Write(usize, u8),
        Truncate(usize),
    }

    /// Model of a file whose last page is in the page cache.
    #[derive(Default)]
    struct Model {
        file: Vec<u8>,
        expected: Vec<u8>,
        page: Option<Vec<u8>>,
        kernel_size: usize,
        eof_zeros: EofZeroRanges,
    }

    impl Model {
        fn page(&mut self) -> &mut Vec<u8> {
            let (file, eof_zeros) = (&self.file, &self.eof_zeros);
            self.page.get_or_insert_with(|| {
                eof_zeros.record_read(0..page_bytes() as u64, file.len() as u64);
                let mut page = file.clone();
                page.resize(page_bytes(), 0);
                page
            })
        }

        fn write_back(&mut self) {
            let Some(page) = &mut self.page else {
                return;
            };
            for range in self
                .eof_zeros
                .filter_writeback(0, &page[..self.kernel_size])
            {
                let range = range.start as usize..(range.end as usize).min(self.file.len());
                self.file[range.clone()].copy_from_slice(&page[range]);
            }
            page[self.kernel_size..].fill(0);
        }

        fn apply(&mut self, event: &Event) {
            match *event {
                Event::Append(steps) => {
                    let len = (self.file.len() + steps * STEP_BYTES).min(page_bytes());
                    self.file.resize(len, b'r');
                    self.expected.resize(len, b'r');
                }
                Event::Stat => self.kernel_size = self.file.len(),
                Event::Store(step, value) => {
                    let at = step * STEP_BYTES;
                    // Storing the value that is already there changes nothing.
                    if at < self.kernel_size && self.page()[at] != value {
                        self.page()[at] = value;
                        self.expected[at] = value;
                    }
                }
                Event::WriteBack => self.write_back(),
                Event::Drop => {
                    self.write_back();
                    self.page = None;
                }
                Event::Write(step, value) => {
                    let at = step * STEP_BYTES;
                    if at < self.kernel_size {
                        self.page()[at] = value;
                        self.eof_zeros
                            .record_buffered_write(at as u64..at as u64 + 1);
                        self.file[at] = value;
                        self.expected[at] = value;
                    }
                }
                Event::Truncate(steps) => {
                    // The kernel writes dirty pages back first.
                    self.write_back();
                    let len = steps * STEP_BYTES;
                    // A page that is truncated entirely is dropped.
                    self.page = self.page.take().filter(|_| len > 0);
                    if let Some(page) = &mut self.page {
                        page[len.min(self.kernel_size)..].fill(0);
                    }
                    self.eof_zeros.record_eof(len as u64);
                    self.file.resize(len, 0);
                    self.expected.resize(len, 0);
                    self.kernel_size = len;
                }
            }
        }
    }

    fn event() -> impl Strategy<Value = Event> {
        let step = 0..page_bytes() / STEP_BYTES;
        let value = prop_oneof![Just(0), Just(b's')];
        prop_oneof![
            (1usize..4).prop_map(Event::Append),
            Just(Event::Stat),
            (step.clone(), value.clone()).prop_map(|(step, value)| Event::Store(step, value)),
            Just(Event::WriteBack),
            Just(Event::Drop),
            (step.clone(), value).prop_map(|(step, value)| Event::Write(step, value)),
            step.prop_map(Event::Truncate),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 1000, failure_persistence: None, ..Default::default() })]

        #[test]
        fn neither_an_append_nor_a_store_is_lost(
            events in proptest::collection::vec(event(), 1..40)
        ) {
            let mut model = Model::default();
            events.iter().for_each(|event| model.apply(event));
            model.apply(&Event::Drop);
            prop_assert_eq!(model.file, model.expected);
        }
    }

    #[test]
    fn append_zeroed_late_by_the_kernel_is_not_overwritten() {
        let eof_zeros = EofZeroRanges::default();
        eof_zeros.record_reported_size(100, 1);
        eof_zeros.record_append(100, 2);
        let mut page = vec![b'r'; 132];
        let end = page_bytes() as u64;
        eof_zeros.record_read(0..end, 132);
        assert_eq!(eof_zeros.filter_writeback(0, &page), one(0..132));
        page[101..].fill(0);
        assert_eq!(
            eof_zeros.filter_writeback(0, &page),
            one(0..132),
            "zeroed by an application"
        );
        page[100] = 0;
        assert_eq!(eof_zeros.filter_writeback(0, &page), one(0..100));
        // If one thread stats, appends and zeroes the record, its zeros are written.
        let eof_zeros = EofZeroRanges::default();
        eof_zeros.record_reported_size(100, 1);
        eof_zeros.record_append(100, 1);
        eof_zeros.record_read(0..end, 132);
        assert_eq!(eof_zeros.filter_writeback(0, &page), one(0..132));
    }

    #[test]
    fn append_burst_zeroed_by_the_kernel_is_not_overwritten() {
        const RECORD_BYTES: u64 = 16;
        let eof_zeros = EofZeroRanges::default();
        let end = page_bytes() as u64;
        eof_zeros.record_reported_size(RECORD_BYTES, 1);
        for offset in (RECORD_BYTES..end).step_by(RECORD_BYTES as usize) {
            eof_zeros.record_append(offset, 2);
        }
        eof_zeros.record_read(0..end, end);
        let mut page = vec![0; page_bytes()];
        page[0] = b's';
        assert_eq!(eof_zeros.filter_writeback(0, &page), one(0..RECORD_BYTES));
    }

    #[test]
    fn a_stored_value_is_written_with_the_zeros_in_it() {
        let eof_zeros = EofZeroRanges::default();
        eof_zeros.record_eof(100);
        let mut page = vec![0; page_bytes()];
        page[200..208].copy_from_slice(&[1, 0, 0, 0, 0, 0, 0, 2]);
        let end = page.len() as u64;
        assert_eq!(eof_zeros.filter_writeback(0, &page), [0..100, 200..208]);
        page[200..208].fill(0);
        assert_eq!(eof_zeros.filter_writeback(0, &page), [0..100, 200..208]);
        eof_zeros.record_read(0..end, end);
        assert_eq!(eof_zeros.filter_writeback(0, &page), one(0..end));
    }
}
