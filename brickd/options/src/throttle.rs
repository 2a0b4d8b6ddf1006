//! `cluster.rebal-throttle`: how much a rebalance yields to client I/O.

use std::time::Duration;

/// The throttle level of a rebalance or a replica set move: how much of the time it pauses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RebalanceThrottle {
    /// Pauses most of the time.
    Lazy,
    /// Pauses half of the time, and more while clients are active.
    Normal,
    /// Never pauses.
    Aggressive,
}

/// Whether applications are using a replica set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientActivity {
    /// Applications have sent requests recently.
    Active,
    /// No application has sent a request for a while.
    Idle,
}

impl RebalanceThrottle {
    /// Returns the number of small files that a rebalance migrates concurrently at this throttle
    /// level.
    pub fn concurrent_files(self) -> usize {
        match self {
            RebalanceThrottle::Lazy => 1,
            RebalanceThrottle::Normal => 2,
            RebalanceThrottle::Aggressive => 8,
        }
    }

    /// Returns how long a rebalance pauses after working for `work`, to leave the disks and the
    /// network to applications.
    pub fn pause_after(self, work: Duration, activity: ClientActivity) -> Duration {
        match (self, activity) {
            (RebalanceThrottle::Lazy, _) => work * 4,
            (RebalanceThrottle::Normal, ClientActivity::Active) => work * 2,
            (RebalanceThrottle::Normal, ClientActivity::Idle) => work,
            (RebalanceThrottle::Aggressive, _) => Duration::ZERO,
        }
    }
}
