//! Tracks whether the kernel has cached the last page of a file, and which threads may be reading it.
//!
//! read(2) takes a reference to a page, and only then looks at the file size. A thread that is
//! preempted in between keeps the page even if it is invalidated. If the size grows meanwhile, the
//! thread returns the page's zero padding as data. So a size may grow only when such threads have run.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use mortar_sys::{Mutex, MutexGuard, Signal};

use super::reader_progress::{Progress, Sample};

/// Maximum number of threads that are remembered for one file. The least recent one is forgotten.
const READERS_MAX: usize = 256;
/// A thread that has run is forgotten this long after its last request.
const READER_MEMORY: Duration = Duration::from_secs(1);
/// Maximum wait for threads that get no CPU time. A pause of the whole machine does not count.
const READER_WAIT_MAX: Duration = Duration::from_secs(30);
/// Each poll may preempt the thread that it waits for, so the interval doubles within these limits.
const READER_POLL_INTERVAL_MIN: Duration = Duration::from_micros(20);
const READER_POLL_INTERVAL_MAX: Duration = Duration::from_millis(4);

/// Maximum wait for a notification that raises the size. The waiter may hold a page that it needs.
const RAISE_WAIT_MAX: Duration = Duration::from_secs(1);
const GATE_POLL_INTERVAL: Duration = Duration::from_micros(100);

/// The state of one open file, shared by its handles.
#[derive(Debug, Default)]
pub struct LastPage {
    state: Mutex<State>,
    size_raised: Signal,
}

#[derive(Debug, Default)]
struct State {
    may_be_cached: bool,
    /// Whether a thread may hold the page. That outlasts an invalidation which raises no size.
    may_be_held: bool,
    /// Number of READs so far.
    reads: u64,
    has_appends: bool,
    is_gate_closed: bool,
    /// The size that is being passed to the kernel.
    raising_to: Option<u64>,
    /// The kernel's offset of each append in flight.
    appending: Vec<u64>,
    /// Each thread with the time of its last request, oldest first.
    readers: VecDeque<(u32, Instant)>,
}

/// Delays READs and size queries until the size is raised, or until it is dropped.
#[derive(Debug)]
pub struct ReadGate<'a>(&'a LastPage);

impl Drop for ReadGate<'_> {
    fn drop(&mut self) {
        self.0.lock().is_gate_closed = false;
        self.0.size_raised.notify_all();
    }
}

impl LastPage {
    /// Records that the kernel may now cache the file's last page, padded with zeros after EOF.
    pub fn mark_cached(&self) {
        self.lock().may_be_cached = true;
    }

    /// Records that the kernel may cache the file's zero-padded last page, like
    /// [`Self::mark_cached`], while no other thread can access the file.
    pub fn mark_cached_unshared(&mut self) {
        self.state.get_mut().may_be_cached = true;
    }

    /// Records a READ of `thread` before its data is fetched. First blocks while READs are held
    /// back for a raise of the kernel's file size, unless `is_raise_blocked` reports that the raise
    /// itself waits for a page.
    pub fn record_read(&self, thread: u32, is_raise_blocked: impl Fn() -> bool) {
        let mut state = self.lock_after_gate(is_raise_blocked);
        state.reads += 1;
        state.record_reader(thread);
    }

    /// Returns how many FUSE READ requests for this file have been recorded.
    pub fn reads(&self) -> u64 {
        self.lock().reads
    }

    /// Holds back new READs of the file, so that its size can be raised in the kernel, and returns
    /// the guard that does so. Returns `None` if the count of READs is no longer `reads`.
    pub fn close_gate(&self, reads: u64) -> Option<ReadGate<'_>> {
        let mut state = self.lock();
        state.is_gate_closed = state.reads == reads;
        state.is_gate_closed.then(|| ReadGate(self))
    }

    /// Blocks while READs are held back for a raise of the file's size, and the kernel still has
    /// the old size. Stops waiting if `is_raise_blocked` reports that the raise waits for a page,
    /// which a delayed READ may have locked.
    pub fn pass_gate(&self, is_raise_blocked: impl Fn() -> bool) {
        drop(self.lock_after_gate(is_raise_blocked));
    }

    fn lock_after_gate(&self, is_raise_blocked: impl Fn() -> bool) -> MutexGuard<'_, State> {
        let (mut state, mut waited) = (self.lock(), Duration::ZERO);
        while state.is_gate_closed && waited < RAISE_WAIT_MAX {
            let raising_to = state.raising_to;
            // Until then, the wait for the readers has its own bound.
            if raising_to.is_some() {
                waited += GATE_POLL_INTERVAL;
            }
            drop(state);
            let is_raised = raising_to.is_some() && is_raise_blocked();
            state = self.lock();
            if is_raised && state.raising_to == raising_to {
                break;
            }
            let is_closed = |it: &mut State| it.is_gate_closed;
            state = self
                .size_raised
                .wait_timeout_while(state, GATE_POLL_INTERVAL, is_closed);
        }
        state
    }

    /// Records that `thread` is given the file's size. It may go on to read, or to pad the last page.
    pub fn record_size_query(&self, thread: u32) {
        self.lock().record_reader(thread);
    }

    /// Marks an append as in flight until [`LastPage::end_append`]. `offset` is the offset that the
    /// kernel has given the write.
    pub fn begin_append(&self, offset: u64) {
        self.lock().appending.push(offset);
    }

    /// Records that this mount has written to the open file with `O_APPEND`.
    pub fn mark_appended(&self) {
        self.lock().has_appends = true;
    }

    /// Records that the append at `offset`, registered by [`LastPage::begin_append`], is no longer
    /// in flight.
    pub fn end_append(&self, offset: u64) {
        let appending = &mut self.lock().appending;
        if let Some(at) = appending.iter().position(|it| *it == offset) {
            appending.swap_remove(at);
        }
    }

    /// Returns whether this mount has appended to the file while it has been open.
    pub fn has_appends(&self) -> bool {
        self.lock().has_appends
    }

    /// Returns the file size that the kernel had before the appends in flight, or the size that is
    /// being passed to the kernel if that is larger. Returns `None` if no append is in flight.
    pub fn size_before_appends(&self) -> Option<u64> {
        let state = self.lock();
        let size = state.appending.iter().copied().min()?;
        Some(size.max(state.raising_to.unwrap_or(0)))
    }

    /// Runs `raise`, which reads the file's size and passes it to the kernel, and marks that raise
    /// as in progress meanwhile. `size` is an upper bound on the size that is passed.
    pub fn while_raising_size(&self, size: u64, raise: impl FnOnce()) {
        self.lock().raising_to = Some(size);
        raise();
        self.lock().raising_to = None;
        self.size_raised.notify_all();
    }

    /// Returns whether a notification that raises the kernel's cached size of the file is in
    /// progress.
    pub fn is_raising_size(&self) -> bool {
        self.lock().raising_to.is_some()
    }

    /// Blocks until no notification that raises the kernel's file size is in progress, so that none
    /// can undo a truncation. The wait is bounded, because the notification may need a page whose
    /// writeback the truncation holds up.
    pub fn wait_for_raised_size(&self) {
        let is_raising = |it: &mut State| it.raising_to.is_some();
        drop(
            self.size_raised
                .wait_timeout_while(self.lock(), RAISE_WAIT_MAX, is_raising),
        );
    }

    /// Returns whether the file's zero-padded last page may have been cached since the previous
    /// call, or may still be held by a reader. If so, the caller must invalidate the page, and wait
    /// for its readers before the file size grows.
    pub fn take_cached(&self) -> bool {
        let mut state = self.lock();
        std::mem::take(&mut state.may_be_cached) || state.may_be_held
    }

    /// Blocks until no reading thread can still return the zeros after the old EOF from the file's
    /// last page, which has just been invalidated.
    pub fn wait_for_readers(&self) {
        self.wait_for_readers_by(Sample::if_runnable);
    }

    fn wait_for_readers_by(&self, sample_of: impl Fn(u32) -> Option<Sample>) {
        let (began, mut waited) = (mortar_sys::now(), Duration::ZERO);
        let readers = {
            let mut state = self.lock();
            state.may_be_held = false;
            state.readers.clone()
        };
        for (thread, asked_at) in readers {
            let has_asked_again = || !self.lock().readers.contains(&(thread, asked_at));
            let mut progress = Progress::default();
            let mut interval = READER_POLL_INTERVAL_MIN;
            while sample_of(thread).is_some_and(|it| !progress.is_proved_by(it))
                && !has_asked_again()
                && waited < READER_WAIT_MAX
            {
                mortar_sys::sleep(interval);
                waited += interval;
                interval = READER_POLL_INTERVAL_MAX.min(2 * interval);
            }
        }
        self.lock()
            .readers
            .retain(|it| began < it.1 + READER_MEMORY);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn record_reader(&mut self, thread: u32) {
        self.may_be_cached |= self.reads > 0;
        self.may_be_held |= self.reads > 0;
        self.readers.retain(|it| it.0 != thread);
        if self.readers.len() == READERS_MAX {
            self.readers.pop_front();
        }
        self.readers.push_back((thread, mortar_sys::now()));
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// An append raises no size if a reply has already reported another mount's later append.
    #[test]
    fn appends_wait_for_a_reader_until_one_has_raised_the_size() {
        let page = LastPage::default();
        page.record_read(7, || false);
        assert!(page.take_cached());
        assert!(page.take_cached(), "nobody has waited for the reader");
        page.wait_for_readers_by(|_| None);
        assert!(!page.take_cached());
    }

    #[test]
    fn a_pause_of_the_machine_does_not_end_the_wait_for_a_reader() {
        let (page, samples) = (LastPage::default(), Cell::new(0));
        page.record_size_query(7);
        let preempted = Sample::if_runnable(rustix::thread::gettid().as_raw_pid() as u32);
        page.wait_for_readers_by(|_| {
            if samples.replace(samples.get() + 1) == 0 {
                std::thread::sleep(READER_MEMORY);
            }
            preempted.filter(|_| samples.get() < 3)
        });
        assert_eq!(samples.get(), 3);
    }
}
