//! Has a client evicted while its processes hold locks and open files. Each step waits for its
//! effect, so the eviction happens however slow the machine is.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::roles::Roles;
use super::{LEARNING_TIME, Nemesis, PROGRESS_TIMEOUT};
use crate::faults::holds::{PARTICIPANTS, Stage};
use crate::faults::maintenance::DRAIN_TIMEOUT;
use crate::faults::plan::{Absence, AfterGroup, Eviction};

impl Nemesis<'_> {
    pub(super) fn evict(&mut self, eviction: Eviction) {
        let holds = &self.clients[eviction.client].holds;
        let from = self.begin_group();
        holds.set_stage(Stage::Away);
        let is_ready = || holds.kept() == PARTICIPANTS;
        if self.expect(PROGRESS_TIMEOUT, "a client did not get its locks", is_ready) {
            self.silence_and_return(eviction);
        }
        let label = format!("evict: {}", eviction.silence());
        self.end_group(label, from, vec![eviction.client], AfterGroup::WaitForHeal);
        // From then on, the checker excuses no write by the former holders.
        std::thread::sleep(LEARNING_TIME);
        holds.set_stage(Stage::Recovered);
        let what = "an evicted client did not close its files";
        self.expect(PROGRESS_TIMEOUT, what, || holds.kept() == 0);
        holds.set_stage(Stage::Normal);
    }

    fn silence_and_return(&mut self, eviction: Eviction) {
        let (clients, drains) = (self.clients, self.drains);
        let roles = Roles::find(self.cluster);
        let Some(silence) = self.inject(eviction.silence(), &roles) else {
            return;
        };
        let other = &clients[(eviction.client + 1) % clients.len()].holds;
        let (writes, started) = (other.writes(), drains.started.load(Ordering::Relaxed));
        let is_taken = || {
            other
                .writes()
                .iter()
                .zip(writes)
                .all(|(now, then)| *now > then)
        };
        if self.expect(PROGRESS_TIMEOUT, "a silent client kept its locks", is_taken) {
            self.report.counts.add("evictions with locks held", 1);
        }
        // A drain that had already started may have migrated the locked files before the silence.
        let is_removed = || drains.completed.load(Ordering::Relaxed) > started;
        if eviction.absence == Absence::UntilSetRemoved {
            self.expect(DRAIN_TIMEOUT, "a silent client blocked a drain", is_removed);
        }
        self.report
            .counts
            .add("evictions across a drain", u64::from(is_removed()));

        let roles = Roles::find(self.cluster);
        let host_fault = eviction
            .at_return
            .and_then(|it| Some((self.inject(it.fault, &roles)?, it.for_ms)));
        self.clear(silence, &roles);
        clients[eviction.client].holds.set_stage(Stage::Returned);
        if let Some((fault, for_ms)) = host_fault {
            std::thread::sleep(Duration::from_millis(for_ms));
            self.clear(fault, &roles);
        }
    }

    /// Waits until `holds` returns true. On timeout, records the violation `what` and returns `false`.
    fn expect(&mut self, within: Duration, what: &str, holds: impl FnMut() -> bool) -> bool {
        let has_held = self.wait(within, holds);
        if !has_held {
            self.report
                .violations
                .push(format!("{what} (waited for {within:?})"));
        }
        has_held
    }
}
