//! Selects the spill-over target: another replica set with free space, in which new objects are
//! placed while this set is nearly full.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use brickd_replica::primary::space::is_low_on_space;
use brickd_store::brick::free_space_of;
use mortar_common::placement::{Layout, SetIndex, Slot};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{StatFs, StatFsOp, result};
use mortar_sys::{Mutex, now_ms};

use crate::Distributor;
use crate::core::{op, request_one};

/// Interval between checks of this set's free space.
const CHECK_INTERVAL_MS: u64 = 100;
/// Interval between free space queries to the other sets, while this set is nearly full.
const QUERY_INTERVAL_MS: u64 = 5_000;
/// Timeout of a free space query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The cached spill-over target and the state of its refresh.
#[derive(Default)]
pub struct SpillOver {
    slot: Mutex<Option<Slot>>,
    is_nearly_full: AtomicBool,
    checked_ms: AtomicU64,
    queried_ms: AtomicU64,
    is_busy: AtomicBool,
}

impl Distributor {
    /// Returns whether this replica set was nearly full at a recent check. It is cheap enough for every
    /// request.
    pub(crate) fn was_nearly_full(&self) -> bool {
        let (cache, now) = (&self.placement_hints.spill_over, now_ms());
        if now >= cache.checked_ms.load(Ordering::Relaxed) + CHECK_INTERVAL_MS {
            cache.checked_ms.store(now, Ordering::Relaxed);
            let is_nearly_full = self.replica.space().is_nearly_full();
            cache
                .is_nearly_full
                .store(is_nearly_full, Ordering::Relaxed);
        }
        cache.is_nearly_full.load(Ordering::Relaxed)
    }

    /// Chooses where to create new objects while this replica set is nearly full. Returns a hash
    /// slot (a placement bucket) that belongs to another set, or `None` if this set has enough
    /// space or no other set is known to have any. The choice is cached and refreshed in the
    /// background.
    pub(super) fn spill_over_slot(&self, layout: &Layout) -> Option<Slot> {
        if !self.was_nearly_full() {
            return None;
        }
        let (cache, now) = (&self.placement_hints.spill_over, now_ms());
        let is_due = now >= cache.queried_ms.load(Ordering::Relaxed) + QUERY_INTERVAL_MS;
        if is_due && !cache.is_busy.swap(true, Ordering::AcqRel) {
            let layout = layout.clone();
            self.in_background(move |this| {
                let found = this.find_spill_over_slot(&layout);
                let cache = &this.placement_hints.spill_over;
                *cache.slot.lock() = found;
                cache.queried_ms.store(now_ms(), Ordering::Relaxed);
                cache.is_busy.store(false, Ordering::Release);
            });
        }
        *cache.slot.lock()
    }

    /// Queries the other replica sets and returns one of the hash slots of the set with the most
    /// free space, or `None` if all are nearly full or unreachable.
    fn find_spill_over_slot(&self, layout: &Layout) -> Option<Slot> {
        let this = self.index().0;
        let others = layout
            .sets()
            .filter(|set| *set != SetIndex(this) && layout.accepts_objects(*set));
        let candidates = others.filter_map(|set| {
            let disk = self.statfs_of_set(set)?;
            let free = free_space_of(&disk);
            (!is_low_on_space(free, &disk)).then_some((free.bytes, set))
        });
        let (_, set) = candidates.max()?;
        layout.slot_in(set, u64::from(this))
    }

    /// Queries the capacity and free space of replica set `set`. Returns `None` if it does not
    /// reply.
    pub(crate) fn statfs_of_set(&self, set: SetIndex) -> Option<StatFs> {
        let statfs = op(OpKind::Statfs(StatFsOp::default()));
        match request_one(self, set, statfs, QUERY_TIMEOUT)?.ok {
            Some(result::Ok::Statfs(disk)) => Some(disk),
            _ => None,
        }
    }
}
