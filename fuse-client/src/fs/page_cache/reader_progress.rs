//! Tells from `/proc` that a thread has passed the point in read(2) where it holds a page and has not
//! yet looked at the file size. It does not sleep there.
//!
//! CPU time alone is weak evidence. The kernel adds it at the next tick, so the first increase may stem
//! from before. It also includes interrupts, and the time for which a hypervisor has stopped the CPU.

/// A thread that has been charged for this many separate slices has run.
const SLICES_MIN: u32 = 8;
/// This is far more than a context switch takes, even on an emulated CPU.
const SLICE_NS_MIN: u64 = 2_000_000;

/// The counters of a thread that is running or waits for a CPU.
#[derive(Clone, Copy)]
pub struct Sample {
    run_ns: u64,
    /// The completed read calls. The kernel may hide them.
    reads: Option<u64>,
}

impl Sample {
    /// Reads from `/proc` how much CPU time `thread` has used and how many reads it has made.
    /// Returns `None` if the thread sleeps or is gone.
    pub fn if_runnable(thread: u32) -> Option<Sample> {
        let task = format!("/proc/{thread}/task/{thread}");
        let number_after = |file: &str, label: &str| {
            let text = std::fs::read_to_string(format!("{task}/{file}")).ok()?;
            text.split_once(label)?
                .1
                .split_whitespace()
                .next()?
                .parse()
                .ok()
        };
        let run_ns = is_runnable(&task).then(|| number_after("schedstat", ""))??;
        Some(Sample {
            run_ns,
            reads: number_after("io", "syscr:"),
        })
    }
}

/// The samples of one thread so far.
#[derive(Default)]
pub struct Progress {
    last: Option<Sample>,
    slices: u32,
}

impl Progress {
    /// Adds `sample`, and returns whether the samples prove that the thread has made progress since
    /// the first: it has completed a read, or has run for several time slices.
    pub fn is_proved_by(&mut self, sample: Sample) -> bool {
        let last = self.last.get_or_insert(sample);
        if sample.run_ns >= last.run_ns + SLICE_NS_MIN {
            last.run_ns = sample.run_ns;
            self.slices += 1;
        }
        self.slices >= SLICES_MIN || last.reads.is_some() && sample.reads > last.reads
    }
}

/// Returns whether the thread with the `/proc` directory `task` is running or waits for a CPU.
pub fn is_runnable(task: &str) -> bool {
    let stat = std::fs::read(format!("{task}/stat")).unwrap_or_default();
    // The state follows the command name, which may contain any byte.
    let name_end = stat.iter().rposition(|it| *it == b')');
    name_end.is_some_and(|it| stat.get(it + 2) == Some(&b'R'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proved_at(samples: &[(u64, Option<u64>)]) -> Option<usize> {
        let mut progress = Progress::default();
        samples.iter().position(|&(ms, reads)| {
            progress.is_proved_by(Sample {
                run_ns: ms * 1_000_000,
                reads,
            })
        })
    }

    #[test]
    fn stolen_time_is_no_progress() {
        assert_eq!(
            proved_at(&[(0, Some(7)), (900, Some(7)), (900, Some(7)), (900, Some(8))]),
            Some(3)
        );
        let ticks = Vec::from_iter((0..20).map(|it| (4 * it, (it == 1).then_some(1))));
        assert_eq!(proved_at(&ticks), Some(8));
    }

    #[test]
    fn a_few_slow_context_switches_are_no_progress() {
        let switches = Vec::from_iter((0..12).map(|it| (it, Some(7))));
        assert_eq!(proved_at(&switches), None);
    }

    #[test]
    fn the_reads_of_a_running_thread_are_counted() {
        let sample = || Sample::if_runnable(rustix::thread::gettid().as_raw_pid() as u32).unwrap();
        assert!(sample().reads < sample().reads);
    }
}
