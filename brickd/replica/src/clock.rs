//! Runs a replica's [`ChangeClock`](super::primary::times::ChangeClock) on the host's clocks.

use std::time::{SystemTime, UNIX_EPOCH};

use mortar_proto::data::{Change, Time};
use mortar_sys::now_ms;

use super::Replica;
use super::core::Role;
use super::primary::times::{Clocks, Position};

fn read_clocks() -> Clocks {
    Clocks {
        wall_ns: UNIX_EPOCH.elapsed().map_or(0, |it| it.as_nanos() as i128),
        monotonic_ms: now_ms(),
    }
}

impl Replica {
    /// Returns the timestamp for a new change. `position` is that change's epoch and sequence
    /// number.
    pub(super) fn next_time(&self, position: Position) -> Time {
        self.change_clock.lock().next(position, read_clocks())
    }

    /// Returns the timestamp that a change would get now.
    pub(super) fn present_time(&self) -> Time {
        self.change_clock.lock().read(read_clocks())
    }

    /// Records the timestamp of the replicated `change`, so that timestamps continue from there if
    /// this replica becomes primary.
    pub(super) fn observe_change_time(&self, change: &Change) {
        let position = Position {
            epoch: change.epoch.map_or(0, |it| it.number),
            number: change.number,
        };
        if let Some(time) = change.time
            && !mortar_sys::is_planted("forget-change-times")
        {
            self.change_clock.lock().observe(position, time, now_ms());
        }
    }

    /// Resets the clock that timestamps changes to this host's wall clock, if it has run far ahead.
    /// Acts only on the primary, and only if another peer's wall clock agrees or there is no other
    /// peer. Blocks while it queries the peers.
    pub(super) fn follow_corrected_clock(&self) {
        let is_ahead = self.change_clock.lock().lead_ns(read_clocks()).is_some();
        if !is_ahead || self.role().0 != Role::Primary {
            return;
        }
        let others = self.ports.wall_clocks_of_peers();
        let now = read_clocks();
        let agrees = |other: &SystemTime| {
            let since = other.duration_since(UNIX_EPOCH);
            since.is_ok_and(|it| now.agrees_with(it.as_nanos() as i128))
        };
        if others.is_some_and(|others| !others.iter().any(agrees)) {
            return;
        }
        let stepped = self.change_clock.lock().step_back(now);
        if let Some(seconds) = stepped {
            tracing::info!(
                volume = self.setting.volume_name,
                set = self.setting.set,
                "a wrong clock had put file timestamps {seconds} s ahead; new changes follow this \
                 host's clock again"
            );
        }
    }
}
