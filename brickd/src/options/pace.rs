//! `cluster.rebal-throttle`: how much a rebalance yields to client I/O.

use std::time::Duration;

/// The throttle level of a rebalance or a replica set move: how much of the time it pauses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// Pauses most of the time.
    Lazy,
    /// Pauses half of the time, and more while clients are active.
    Normal,
    /// Never pauses.
    Aggressive,
}

/// Whether applications are using a replica set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Programs {
    /// Applications have sent requests recently.
    Work,
    /// No application has sent a request for a while.
    Rest,
}

impl Pace {
    /// Returns the number of small files that a rebalance migrates concurrently at this throttle
    /// level.
    pub fn files_at_once(self) -> usize {
        match self {
            Pace::Lazy => 1,
            Pace::Normal => 2,
            Pace::Aggressive => 8,
        }
    }

    /// Returns how long a rebalance pauses after working for `work`, to leave the disks and the
    /// network to applications.
    pub fn rest_after(self, work: Duration, programs: Programs) -> Duration {
        match (self, programs) {
            (Pace::Lazy, _) => work * 4,
            (Pace::Normal, Programs::Work) => work * 2,
            (Pace::Normal, Programs::Rest) => work,
            (Pace::Aggressive, _) => Duration::ZERO,
        }
    }
}
