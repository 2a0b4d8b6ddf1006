//! Tracks whether the kernel has cached the last page of a file, and which threads may be reading it.
//!
//! read(2) takes a reference to a page, and only then looks at the file size. A thread that is
//! preempted in between keeps the page even if it is invalidated. If the size grows meanwhile, the
//! thread returns the page's zero padding as data. So a size may grow only when such threads have run.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use mortar_sys::{Mutex, MutexGuard, Signal};

/// Maximum number of threads that are remembered for one file. The least recent one is forgotten.
const READERS_MAX: usize = 256;
/// Maximum wait for threads that get no CPU time, and the time for which a thread is remembered.
const READER_WAIT_MAX: Duration = Duration::from_secs(1);
const READER_POLL_INTERVAL: Duration = Duration::from_micros(20);
/// A thread that has run for this long has looked at the size.
const READER_RUN_NS: u64 = 100_000;

/// The state of one open file, shared by its handles.
#[derive(Debug, Default)]
pub struct LastPage {
    state: Mutex<State>,
    size_raised: Signal,
}

#[derive(Debug, Default)]
struct State {
    may_be_cached: bool,
    has_reads: bool,
    has_appends: bool,
    /// The size that is being passed to the kernel.
    raising_to: Option<u64>,
    /// The kernel's offset of each append in flight.
    appending: Vec<u64>,
    /// Each thread with the time of its last request, oldest first.
    readers: VecDeque<(u32, Instant)>,
}

impl LastPage {
    /// Records a change that can leave a padded page in the cache.
    pub fn mark_cached(&self) {
        self.lock().may_be_cached = true;
    }

    /// Records a READ of `thread`, before its data is fetched.
    pub fn record_read(&self, thread: u32) {
        let mut state = self.lock();
        state.has_reads = true;
        state.record_reader(thread);
    }

    /// Records that `thread` is given the file's size. It may go on to read, or to pad the last page.
    pub fn record_size_query(&self, thread: u32) {
        self.lock().record_reader(thread);
    }

    /// Records an append at the kernel's `offset`, until [`LastPage::end_append`].
    pub fn begin_append(&self, offset: u64) {
        let mut state = self.lock();
        state.has_appends = true;
        state.appending.push(offset);
    }

    /// Ends a [`LastPage::begin_append`].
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

    /// Returns the size that the kernel had before the appends in flight.
    pub fn size_before_appends(&self) -> Option<u64> {
        self.lock().appending.iter().copied().min()
    }

    /// Runs `raise`, which reads the file's size and passes it to the kernel. It is at most `size`.
    pub fn while_raising_size(&self, size: u64, raise: impl FnOnce()) {
        self.lock().raising_to = Some(size);
        raise();
        self.lock().raising_to = None;
        self.size_raised.notify_all();
    }

    /// Blocks until a size from before a truncation can no longer reach the kernel. The wait is bounded,
    /// because that notification may need a page whose writeback the truncation holds up.
    pub fn wait_for_raised_size(&self) {
        let is_raising = |it: &mut State| it.raising_to.is_some();
        drop(
            self.size_raised
                .wait_timeout_while(self.lock(), READER_WAIT_MAX, is_raising),
        );
    }

    /// Returns whether the page may have been cached since the last call. If so, the caller must
    /// invalidate it.
    pub fn take_cached(&self) -> bool {
        std::mem::take(&mut self.lock().may_be_cached)
    }

    /// Blocks until no thread can return the padding of a page that has just been invalidated.
    pub fn wait_for_readers(&self) {
        let began = mortar_sys::now();
        let readers = self.lock().readers.clone();
        for (thread, asked_at) in readers {
            let has_asked_again = || !self.lock().readers.contains(&(thread, asked_at));
            let mut first_ns = None;
            while let Some(run_ns) = run_time_if_runnable(thread)
                && run_ns < *first_ns.get_or_insert(run_ns) + READER_RUN_NS
                && !has_asked_again()
                && began.elapsed() < READER_WAIT_MAX
            {
                mortar_sys::sleep(READER_POLL_INTERVAL);
            }
        }
        self.lock()
            .readers
            .retain(|it| began < it.1 + READER_WAIT_MAX);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn record_reader(&mut self, thread: u32) {
        self.may_be_cached |= self.has_reads;
        self.readers.retain(|it| it.0 != thread);
        if self.readers.len() == READERS_MAX {
            self.readers.pop_front();
        }
        self.readers.push_back((thread, mortar_sys::now()));
    }
}

/// Returns the CPU time of `thread` in nanoseconds, if it is running or waits for a CPU. A reader does
/// not sleep between its lookup of the last page and its look at the size.
fn run_time_if_runnable(thread: u32) -> Option<u64> {
    let read = |name| std::fs::read(format!("/proc/{thread}/task/{thread}/{name}")).ok();
    let stat = read("stat")?;
    // The state follows the command name, which may contain any byte.
    let name_end = stat.iter().rposition(|it| *it == b')')?;
    stat.get(name_end + 2).filter(|it| **it == b'R')?;
    let times = String::from_utf8(read("schedstat")?).ok()?;
    times.split(' ').next()?.parse().ok()
}
