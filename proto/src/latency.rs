//! Conversions and statistics for the wire form of latency histograms.

use mortar_common::latency::{BOUNDS_US, Latencies, LatencySnapshot};

use crate::data::OperationTimes;

impl From<LatencySnapshot> for OperationTimes {
    fn from(times: LatencySnapshot) -> Self {
        OperationTimes {
            operation: times.kind.name().to_owned(),
            buckets: times.buckets,
            total_us: times.total_us,
            longest_us: times.longest_us,
        }
    }
}

impl OperationTimes {
    /// Converts `latencies` to wire histograms, one for each operation kind that has occurred.
    pub fn of(latencies: &Latencies) -> Vec<Self> {
        latencies.snapshot().into_iter().map(Self::from).collect()
    }

    /// Returns the number of operations in the histogram.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Returns the mean latency in µs, or 0 if the histogram is empty.
    pub fn mean_us(&self) -> u64 {
        self.total_us.checked_div(self.count()).unwrap_or(0)
    }

    /// Returns an upper bound in µs for the latency percentile `percent`: the bound of its bucket,
    /// capped at the maximum latency.
    pub fn percentile_us(&self, percent: u64) -> u64 {
        let wanted = (self.count() * percent).div_ceil(100);
        let mut counted = 0;
        for (count, bound) in self.buckets.iter().zip(BOUNDS_US) {
            counted += count;
            if counted >= wanted {
                return bound.min(self.longest_us);
            }
        }
        self.longest_us
    }

    /// Merges `other`, a histogram of the same operation kind, into this histogram.
    pub fn add(&mut self, other: &Self) {
        self.buckets
            .resize(self.buckets.len().max(other.buckets.len()), 0);
        for (count, more) in self.buckets.iter_mut().zip(&other.buckets) {
            *count += more;
        }
        self.total_us += other.total_us;
        self.longest_us = self.longest_us.max(other.longest_us);
    }

    /// Returns the histogram of the operations recorded since the earlier snapshot `before`. Its
    /// maximum latency is only an upper bound. Returns the whole current histogram if the counters
    /// were reset in between or the number of buckets differs.
    pub fn since(&self, before: &Self) -> Self {
        let is_newer = self.count() >= before.count() && self.total_us >= before.total_us;
        if !is_newer || self.buckets.len() != before.buckets.len() {
            return self.clone();
        }
        let buckets = self.buckets.iter().zip(&before.buckets);
        let buckets: Vec<u64> = buckets
            .map(|(now, then)| now.saturating_sub(*then))
            .collect();
        // The all-time maximum may predate `before`; for the interval, only its bucket is known.
        let last = buckets.iter().rposition(|count| *count > 0);
        let bound_us = last.and_then(|last| BOUNDS_US.get(last).copied());
        OperationTimes {
            operation: self.operation.clone(),
            buckets,
            total_us: self.total_us - before.total_us,
            longest_us: bound_us.unwrap_or(u64::MAX).min(self.longest_us),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(buckets: &[u64], total_us: u64, longest_us: u64) -> OperationTimes {
        let mut buckets = buckets.to_vec();
        buckets.resize(BOUNDS_US.len() + 1, 0);
        OperationTimes {
            operation: "read".to_owned(),
            buckets,
            total_us,
            longest_us,
        }
    }

    #[test]
    fn percentiles_are_bucket_bounds_capped_at_the_maximum() {
        let read = times(&[98, 0, 1, 1], 20_000, 700);
        assert_eq!((read.count(), read.mean_us()), (100, 200));
        assert_eq!(read.percentile_us(50), 100);
        assert_eq!(read.percentile_us(99), 500);
        assert_eq!(read.percentile_us(100), 700);
        assert_eq!(times(&[], 0, 0).percentile_us(99), 0);
    }

    #[test]
    fn since_handles_a_counter_reset() {
        let before = times(&[5, 1], 900, 200);
        assert_eq!(
            times(&[7, 1], 1000, 200).since(&before),
            times(&[2, 0], 100, 100)
        );
        let after_reset = times(&[1], 40, 40);
        assert_eq!(after_reset.since(&before), after_reset);
    }
}
