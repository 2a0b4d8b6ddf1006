//! Tracks the zero padding after EOF in cached pages, so that writeback does not overwrite appended
//! data with it.
//!
//! The kernel pads a file's last page with zeros. When the file grows without going through the
//! page cache, by an append or on another mount, the padding stays until the page is read again. If
//! an application dirties the page through a mapping in the meantime, the kernel writes it back up
//! to the new EOF. Zeros in the padding are therefore not treated as changes and are not written.

use std::ops::Range;

use mortar_sys::{Mutex, MutexGuard};

use super::direct_mapping::DirectMapping;
use super::last_page::LastPage;
use super::range_set::RangeSet;
use crate::fs::file_io::range_ops::page_bytes;
use mortar_client::records::{Kept, Store};
use mortar_common::Gfid;
use mortar_proto::mount;

/// A shorter run of zeros between modified bytes is treated as part of the stored value and is
/// written.
const GAP_BYTES_MIN: u64 = 16;

/// The byte ranges of one file where cached pages hold zero padding, because the file ended there
/// when the kernel read them.
#[derive(Debug, Default)]
pub struct EofZeroRanges {
    state: Mutex<State>,
    /// What keeps readers from seeing the padding.
    pub last_page: LastPage,
    /// The pages that a handle for direct I/O has cached.
    pub direct_mapping: DirectMapping,
}

#[derive(Debug, Default)]
struct State {
    ranges: RangeSet,
    /// The former size of each growth during which the kernel may zero a cached page from there.
    growing_from: Vec<u64>,
    /// A writeback has shown that the file is mapped for writing.
    is_mapped: bool,
    /// A READ or a writeback has shown that the padded last page is cached.
    has_padded_page: bool,
    /// Exists once the file has been open for reading and writing.
    kept: Option<Kept<mount::Padding>>,
}

impl State {
    fn save(&mut self) {
        let all = self
            .ranges
            .0
            .iter()
            .cloned()
            .chain(self.growing_from.iter().copied().map(eof_padding));
        let bounds = all.flat_map(|it| [it.start, it.end]);
        if let Some(kept) = &mut self.kept
            && (kept.is_mapped != self.is_mapped || !bounds.clone().eq(kept.bounds.iter().copied()))
        {
            kept.update(|it| (it.bounds, it.is_mapped) = (bounds.collect(), self.is_mapped));
        }
    }
}

impl EofZeroRanges {
    /// Keeps the zero-padded ranges of `file` in `store` from now on, because a restarted client
    /// process may receive the writeback of these pages.
    pub fn keep_in(&self, store: Store, file: Gfid) {
        self.update(|it| {
            it.kept.get_or_insert_with(|| {
                store.keep(mount::Padding {
                    file: Some(file),
                    ..Default::default()
                })
            });
        });
    }

    /// Restores the zero-padded ranges of a file from `kept`, the record of the previous client
    /// process.
    pub fn inherit(&self, kept: Kept<mount::Padding>) {
        let mut state = self.lock();
        kept.bounds
            .as_chunks()
            .0
            .iter()
            .for_each(|[start, end]| state.ranges.add(*start..*end));
        (state.is_mapped, state.has_padded_page) = (kept.is_mapped, true);
        state.kept = Some(kept);
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.lock();
        change(&mut state);
        state.save();
    }

    /// Records that the file's last cached page is padded with zeros from `size` (EOF), so that
    /// page writeback does not store those zeros over data appended later.
    pub fn record_eof(&self, size: u64) {
        self.last_page.mark_cached();
        self.update(|it| it.ranges.add(eof_padding(size)));
    }

    /// Records the EOF `size`, after which the kernel pads the last cached page with zeros. For a
    /// file that is just being opened, and has no padding recorded yet.
    pub fn record_first_eof(&mut self, size: u64) {
        self.last_page.mark_cached_unshared();
        self.state.get_mut().ranges.add(eof_padding(size));
    }

    /// Records a read of `range` into the page cache. The first `bytes_read` bytes are file data.
    /// The rest is the kernel's zero padding after EOF, which page writeback must skip.
    pub fn record_read(&self, range: Range<u64>, bytes_read: u64) {
        let end = range.start.saturating_add(bytes_read).min(range.end);
        let mut state = self.lock();
        state.has_padded_page |= end < range.end;
        state.ranges.remove(range.clone());
        state.ranges.add(end..range.end);
        state.save();
    }

    /// Returns whether the file's last page, which the kernel has padded with zeros after EOF, is
    /// probably cached and memory-mapped.
    pub fn is_padded_page_mapped(&self) -> bool {
        let state = self.lock();
        state.is_mapped && state.has_padded_page
    }

    /// Records that the padded last page has been invalidated.
    pub fn forget_padded_page(&self) {
        self.lock().has_padded_page = false;
    }

    /// Marks the bytes from the old EOF `size` to the end of its page as the kernel's zero padding
    /// while the file grows. The mark holds until [`Self::end_growth`], whatever READs return.
    pub fn begin_growth(&self, size: u64) {
        self.update(|it| it.growing_from.push(size));
    }

    /// Ends the period, begun by [`Self::begin_growth`], in which the rest of the page at the old
    /// EOF `size` counts as zero padding. The page must have been invalidated since the file size
    /// was raised.
    pub fn end_growth(&self, size: u64) {
        self.update(|state| {
            if let Some(at) = state.growing_from.iter().position(|it| *it == size) {
                state.growing_from.swap_remove(at);
            }
        });
    }

    /// Records a buffered write to `range`, which therefore no longer holds zero padding.
    pub fn record_buffered_write(&self, range: Range<u64>) {
        self.last_page.mark_cached();
        self.update(|it| it.ranges.remove(range));
    }

    /// Returns the file ranges that a page writeback of `bytes` at `offset` may store without
    /// destroying appended data. The kernel pads a cached page with zeros after EOF, and the file
    /// may have grown since, so those zeros are left out. Also updates the record of which cached
    /// bytes are padding.
    pub fn filter_writeback(&self, offset: u64, bytes: &[u8]) -> Vec<Range<u64>> {
        let end = offset.saturating_add(bytes.len() as u64);
        let mut state = self.lock();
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
        state.save();
        stored.0
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Returns the byte range from the EOF `size` to the next page boundary, which the kernel pads with
/// zeros.
pub fn eof_padding(size: u64) -> Range<u64> {
    size..size.next_multiple_of(page_bytes() as u64)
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
