//! Counts the locks, allocations and copied bytes of each simulated process.
//!
//! A copy is a call of `memcpy` or `memmove`. The compiler inlines those of up to about 128 bytes, so
//! they are not counted. Neither is the work of the simulated operating system.

use std::alloc::{GlobalAlloc, Layout, System};
use std::backtrace::Backtrace;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use super::scheduler::Process;

/// If set, a measurement also finds the functions that cause the costs.
const LISTS_CALLERS: &str = "MORTAR_SIM_COSTS";
/// How many functions of a call stack name the cause of a cost.
const CALLERS_SHOWN: usize = 3;
const PRODUCT_CRATES: [&str; 4] = ["brickd", "mortar_c", "mortar_proto", "fuse_client"];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Cost {
    Locks,
    Allocations,
    BytesCopied,
}

/// The costs of all processes during one [`measure`].
#[derive(Default)]
pub struct Measurement {
    totals: BTreeMap<(Process, Cost), u64>,
    stacks: Option<Vec<(Process, Cost, u64, Backtrace)>>,
}

static MEASUREMENT: Mutex<Option<Measurement>> = Mutex::new(None);
/// Spares every copy a lock of [`MEASUREMENT`].
static IS_MEASURING: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// The process that pays for what this thread does. The scheduler knows it too, but a thread may
    /// copy under the scheduler's lock.
    static PAYER: Cell<Option<Process>> = const { Cell::new(None) };
}

/// Restores the former payer of this thread when it is dropped.
pub struct FormerPayer(Option<Process>);

impl Drop for FormerPayer {
    fn drop(&mut self) {
        PAYER.set(self.0);
    }
}

/// Makes `process` pay for the calling thread, until the result is dropped.
pub fn charge_to(process: Process) -> FormerPayer {
    FormerPayer(PAYER.replace(Some(process)))
}

/// Counts nothing on the calling thread, until the result is dropped.
pub fn exempt() -> FormerPayer {
    FormerPayer(PAYER.take())
}

#[inline]
pub(super) fn record(cost: Cost, amount: usize) {
    if IS_MEASURING.load(Ordering::Relaxed) {
        add(cost, amount as u64);
    }
}

#[cold]
fn add(cost: Cost, amount: u64) {
    let payer = exempt();
    let Some(process) = payer.0 else {
        return;
    };
    if let Some(measurement) = &mut *MEASUREMENT.lock().unwrap() {
        *measurement.totals.entry((process, cost)).or_default() += amount;
        if let Some(stacks) = &mut measurement.stacks {
            stacks.push((process, cost, amount, Backtrace::force_capture()));
        }
    }
}

/// Returns the costs of all processes while `work` runs.
pub fn measure(work: impl FnOnce()) -> Measurement {
    let _exempt = exempt();
    *MEASUREMENT.lock().unwrap() = Some(Measurement {
        totals: BTreeMap::new(),
        stacks: std::env::var_os(LISTS_CALLERS).map(|_| Vec::new()),
    });
    IS_MEASURING.store(true, Ordering::Relaxed);
    work();
    IS_MEASURING.store(false, Ordering::Relaxed);
    MEASUREMENT.lock().unwrap().take().expect("it has begun")
}

impl Measurement {
    pub fn total(&self, process: Process, cost: Cost) -> u64 {
        self.totals.get(&(process, cost)).copied().unwrap_or(0)
    }

    /// Returns the callers that have caused `cost` in `process`, each with its total, the largest first.
    /// The list is empty unless [`LISTS_CALLERS`] is set.
    pub fn callers(&self, process: Process, cost: Cost) -> Vec<(String, u64)> {
        let mut totals = BTreeMap::<String, u64>::new();
        for (payer, kind, amount, stack) in self.stacks.iter().flatten() {
            if (*payer, *kind) == (process, cost) {
                let callers = match cost {
                    Cost::BytesCopied => format!("{amount} bytes in {}", callers_in(stack)),
                    Cost::Locks | Cost::Allocations => callers_in(stack),
                };
                *totals.entry(callers).or_default() += amount;
            }
        }
        let mut totals = Vec::from_iter(totals);
        totals.sort_by_key(|(_, total)| std::cmp::Reverse(*total));
        totals
    }
}

/// Returns the innermost functions of the product in `stack`.
fn callers_in(stack: &Backtrace) -> String {
    let text = stack.to_string();
    let functions = text.lines().filter_map(|line| line.split_once(": "));
    let own = functions
        .map(|(_, function)| function)
        .filter(|function| PRODUCT_CRATES.iter().any(|it| function.contains(it)));
    Vec::from_iter(own.take(CALLERS_SHOWN)).join(" < ")
}

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

// SAFETY: each method passes its arguments on to the system's allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record(Cost::Allocations, 1);
        // SAFETY: see above.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        record(Cost::Allocations, 1);
        // SAFETY: see above.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        record(Cost::Allocations, 1);
        // SAFETY: see above.
        unsafe { System.realloc(memory, layout, size) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: see above.
        unsafe { System.dealloc(memory, layout) }
    }
}
