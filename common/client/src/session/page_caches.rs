//! Detects the possible loss of unsynced writes.
//!
//! Each brick reports an id for its page cache, which changes when its host or disk goes down.
//! Nothing is lost while any replica remembers the session. After all replicas have restarted, the
//! primary must still have its previous page cache; otherwise an fsync would report lost data as
//! durable.
//!
//! Changes can also be lost with their epoch, as in a forced start. So each request names the epoch
//! of the client's last change, and the primary replies whether it has the changes of that epoch.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use mortar_proto::data::{EpochRef, PageCache, Reply, Request};
use mortar_sys::{Mutex, MutexGuard};

use super::{Idempotency, IncarnationNumber};
use crate::records::Kept;
use mortar_proto::mount;

/// The page cache ids of the bricks that have served this session, and of their in-sync replicas.
#[derive(Debug, Default)]
pub struct PageCaches {
    state: Mutex<State>,
    /// Set for good before the first loss is counted. Lets readers skip the lock.
    has_losses: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    kept: Kept<mount::PageCaches>,
    last_loss: Option<Instant>,
    /// When a primary last renewed the session.
    last_renewal: Option<Instant>,
}

impl PageCaches {
    /// Creates the tracker of the bricks' page cache ids from `kept`, its stored state.
    pub fn new(kept: Kept<mount::PageCaches>) -> Self {
        PageCaches {
            has_losses: AtomicBool::new(kept.losses > 0),
            state: Mutex::new(State {
                kept,
                last_loss: None,
                last_renewal: None,
            }),
        }
    }

    /// Checks the reply to a served request for a possible loss of unsynced writes.
    ///
    /// Each brick has a page cache id, which changes when its host or disk goes down. `caches`
    /// holds the primary's id, followed by the ids of its backups. Flags a possible loss if this
    /// session has never seen the primary's id. Then remembers all the ids.
    pub fn record_served(&self, caches: &[PageCache]) {
        self.lock().kept.update(|state| {
            // The backups' ids are recorded for a later failover. Any known id counts: another
            // brick of a host that stayed up has all writes, or it would not be serving.
            state.saw_new_cache |= caches.first().is_some_and(|primary| {
                let is_known_boot = state.seen.values().any(|it| it.name == primary.name);
                let last = state.seen.get(&primary.brick);
                !is_known_boot || last.is_some_and(|it| !is_same_cache(it, primary))
            });
            let named = caches.iter().map(|it| (it.brick, it.clone()));
            state.seen.extend(named);
        });
    }

    /// Remembers the page cache ids of the backups, to avoid a false report of lost writes after a
    /// failover. A brick's page cache id changes when its host or disk goes down, so an unknown id
    /// suggests that unsynced writes were lost.
    ///
    /// `caches` holds the primary's id, followed by the ids of its backups. Does nothing if the
    /// primary's id differs from the id last recorded for that brick.
    pub fn record_joined(&self, caches: &[PageCache]) {
        let mut state = self.lock();
        state.last_renewal = Some(mortar_sys::now());
        let [primary, others @ ..] = caches else {
            return;
        };
        let last = state.kept.seen.get(&primary.brick);
        if !last.is_some_and(|it| is_same_cache(it, primary)) {
            return;
        }
        let others = others.iter().map(|it| (it.brick, it.clone()));
        state.kept.update(|it| it.seen.extend(others));
    }

    /// Returns when a primary last renewed the session, or `None` if none has yet. That primary
    /// still knew the session, so the loss count includes all losses before that time.
    pub fn last_renewal(&self) -> Option<Instant> {
        self.lock().last_renewal
    }

    /// Clears the flag that unsynced writes may have been lost. Called when no replica knows the
    /// session any more, so that [`PageCaches::check_for_loss`] considers only requests served from
    /// now on. Does nothing if an earlier attempt to replace the session `ended` has done so,
    /// because that attempt may have seen the new page cache.
    pub fn reset_loss_check(&self, ended: IncarnationNumber) {
        self.lock()
            .kept
            .update(|it| it.saw_new_cache &= it.checked_since.replace(ended.0) == Some(ended.0));
    }

    /// Returns whether unsynced writes may have been lost, and increments the loss count if so.
    /// That is the case if, since the last [`PageCaches::reset_loss_check`], a serving brick has
    /// reported an unknown page cache id, as after a reboot. Call it after the new primary has
    /// served a request.
    pub fn check_for_loss(&self) -> bool {
        let saw_new_cache = self.lock().kept.saw_new_cache;
        if saw_new_cache {
            self.record_loss(&mut self.lock());
        }
        saw_new_cache
    }

    /// Returns the epoch of the last acknowledged modification, unless its loss has been recorded.
    pub fn changed_in(&self) -> Option<EpochRef> {
        self.lock().kept.changed_in
    }

    /// Checks a primary's successful `reply` for lost changes, and notes the epoch of a
    /// modification.
    pub fn record_reply(&self, request: &Request, reply: &Reply, effect: Option<Idempotency>) {
        let mut state = self.lock();
        if reply.lost_changes && state.kept.changed_in == request.changed_in {
            self.record_loss(&mut state);
            state.kept.update(|it| it.changed_in = None);
            tracing::info!(
                "the primary lacks changes that were acknowledged, after a forced start, a restore or \
                 a split-brain; the next fsync of each open file or directory returns EIO"
            );
        }
        match effect {
            Some(Idempotency::Overwrites | Idempotency::NonIdempotent) => {
                if state.kept.changed_in != reply.epoch {
                    state.kept.update(|it| it.changed_in = reply.epoch);
                }
            }
            Some(Idempotency::Read | Idempotency::Repeatable) | None => {}
        }
    }

    /// Returns how many times writes may have been lost, and when that was last noticed.
    pub fn losses(&self) -> (u64, Option<Instant>) {
        if !self.has_losses.load(Ordering::SeqCst) {
            return (0, None);
        }
        let state = self.lock();
        (state.kept.losses, state.last_loss)
    }

    fn record_loss(&self, state: &mut State) {
        self.has_losses.store(true, Ordering::SeqCst);
        state.kept.update(|it| it.losses += 1);
        state.last_loss = Some(mortar_sys::now());
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Returns whether two reports of one brick describe the same page cache.
fn is_same_cache(one: &PageCache, other: &PageCache) -> bool {
    one.name == other.name && one.mount == other.mount
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end_session(caches: &PageCaches) {
        let ended = IncarnationNumber(caches.lock().kept.checked_since()).next();
        caches.reset_loss_check(ended);
    }

    fn of(brick: u64, name: &'static str) -> PageCache {
        PageCache {
            brick,
            name: name.into(),
            mount: 0,
        }
    }

    #[test]
    fn loss_is_reported_although_the_session_is_reopened_at_the_second_attempt() {
        let caches = PageCaches::default();
        caches.record_served(&[of(1, "before")]);
        for _ in 0..2 {
            caches.reset_loss_check(IncarnationNumber::default());
            caches.record_served(&[of(1, "after")]);
        }
        assert!(caches.check_for_loss());
    }

    #[test]
    fn loss_is_reported_unless_the_page_cache_is_known() {
        let caches = PageCaches::default();
        caches.record_served(&[of(1, "before"), of(2, "beside")]);
        let loss_after_restart = |cache: PageCache| {
            end_session(&caches);
            caches.record_served(&[cache]);
            caches.check_for_loss()
        };
        assert!(
            !loss_after_restart(of(1, "before")),
            "only its process restarted"
        );
        assert!(
            !loss_after_restart(of(2, "beside")),
            "it was in sync with the primary"
        );
        assert!(loss_after_restart(of(1, "after")), "its host rebooted");
        assert!(!loss_after_restart(of(1, "after")));
        assert!(
            loss_after_restart(of(3, "elsewhere")),
            "the brick was never seen before"
        );
        assert!(
            !loss_after_restart(of(4, "elsewhere")),
            "its host stayed up"
        );
        assert_eq!(caches.losses().0, 2);
    }

    #[test]
    fn failover_to_a_replica_that_joined_later_is_no_loss() {
        let caches = PageCaches::default();
        caches.record_served(&[of(1, "old")]);
        end_session(&caches);
        // The report of a brick whose host has rebooted is ignored.
        caches.record_joined(&[of(1, "new"), of(2, "beside the new")]);
        caches.record_joined(&[of(1, "old"), of(3, "beside the old")]);
        end_session(&caches);
        caches.record_served(&[of(3, "beside the old")]);
        assert!(!caches.check_for_loss());
        caches.record_served(&[of(2, "beside the new")]);
        assert!(caches.check_for_loss());
    }
}
