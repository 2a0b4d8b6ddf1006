//! Latency histograms of file operations, for the CLI and for monitoring.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Inclusive upper bound of each histogram bucket, in microseconds. One more bucket counts longer
/// operations.
pub const BOUNDS_US: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000,
];

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal,)*) => {
        /// The category of a file operation in latency statistics.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum OperationKind { $($(#[$doc])* $kind,)* }

        impl OperationKind {
            /// All operation kinds.
            pub const ALL: [OperationKind; [$($name),*].len()] = [$(OperationKind::$kind),*];

            /// Returns the operation kind's name, as shown in CLI output and metrics.
            pub fn name(self) -> &'static str {
                match self { $(OperationKind::$kind => $name,)* }
            }
        }
    };
}

kinds! {
    /// Looking up a directory entry.
    Lookup = "lookup",
    /// Reading attributes.
    GetAttr = "getattr",
    /// Changing attributes or the size.
    SetAttr = "setattr",
    /// Creating an object of any type.
    Create = "create",
    /// Opening a file.
    Open = "open",
    /// Closing a file.
    Close = "close",
    /// Reading file data or a symlink target.
    Read = "read",
    /// Writing file data or allocating space.
    Write = "write",
    /// fsync(2).
    Sync = "sync",
    /// Removing a directory entry or an empty directory.
    Unlink = "unlink",
    /// Renaming a directory entry.
    Rename = "rename",
    /// Creating a hard link.
    Link = "link",
    /// Listing a directory.
    List = "list",
    /// Any operation on extended attributes.
    Xattr = "xattr",
    /// Lock operations that do not block.
    Lock = "lock",
    /// statfs(2).
    StatFs = "statfs",
    /// Everything else.
    Other = "other",
}

/// Cumulative latency histograms, one per operation kind.
#[derive(Debug, Default)]
pub struct Latencies([Histogram; OperationKind::ALL.len()]);

#[derive(Debug, Default)]
struct Histogram {
    buckets: [AtomicU64; BOUNDS_US.len() + 1],
    total_us: AtomicU64,
    longest_us: AtomicU64,
}

/// A snapshot of the latency histogram of one operation kind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LatencySnapshot {
    /// The operation kind.
    pub kind: OperationKind,
    /// The number of operations per bucket; see [`BOUNDS_US`].
    pub buckets: Vec<u64>,
    /// The sum of all latencies.
    pub total_us: u64,
    /// The maximum latency.
    pub longest_us: u64,
}

impl Latencies {
    /// Adds one operation that lasted `took` to the histogram of `kind`.
    pub fn record(&self, kind: OperationKind, took: Duration) {
        let took_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let histogram = &self.0[kind as usize];
        let bucket = BOUNDS_US.partition_point(|bound| *bound < took_us);
        histogram.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        histogram.total_us.fetch_add(took_us, Ordering::Relaxed);
        histogram.longest_us.fetch_max(took_us, Ordering::Relaxed);
    }

    /// Returns a snapshot of the histogram of each operation kind that has occurred at least once.
    pub fn snapshot(&self) -> Vec<LatencySnapshot> {
        let of = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let times = OperationKind::ALL.iter().zip(&self.0);
        let times = times.map(|(kind, histogram)| LatencySnapshot {
            kind: *kind,
            buckets: histogram.buckets.iter().map(of).collect(),
            total_us: of(&histogram.total_us),
            longest_us: of(&histogram.longest_us),
        });
        times
            .filter(|times| times.buckets.iter().any(|count| *count > 0))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_are_counted_in_the_bucket_of_their_latency() {
        let latencies = Latencies::default();
        for took_us in [0, 100, 101, 250, 20_000_000] {
            latencies.record(OperationKind::Read, Duration::from_micros(took_us));
        }
        let [read] = &latencies.snapshot()[..] else {
            panic!("expected exactly one operation kind")
        };
        assert_eq!(
            (read.kind, read.longest_us),
            (OperationKind::Read, 20_000_000)
        );
        assert_eq!(read.total_us, 20_000_451);
        assert_eq!(read.buckets[..3], [2, 2, 0]);
        assert_eq!(read.buckets[BOUNDS_US.len()], 1);
    }
}
