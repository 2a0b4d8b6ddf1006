//! Selects the spill-over target: another replica set with free space, in which new objects are
//! placed while this set is nearly full.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mortar_common::placement::{Layout, SetIndex, Slot};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Op, StatFs, StatFsOp, result};

use crate::brick::room_on;
use crate::replica::primary::space::lacks_room;
use crate::replica::{Replica, lock, now_ms};

/// Interval between checks of this set's free space.
const LOOKED_EVERY_MS: u64 = 100;
/// Interval between free space queries to the other sets, while this set is nearly full.
const ASKED_EVERY_MS: u64 = 5_000;
/// Timeout of a free space query.
const PATIENCE: Duration = Duration::from_secs(1);
/// Interval at which the target slot rotates, so that no slot grows too large.
const SLOT_USED_MS: u64 = 3_600_000;

/// The cached spill-over target and the state of its refresh.
#[derive(Default)]
pub struct Refuge {
    slot: Mutex<Option<Slot>>,
    is_nearly_full: AtomicBool,
    looked_ms: AtomicU64,
    asked_ms: AtomicU64,
    is_busy: AtomicBool,
}

impl Replica {
    /// Returns a slot of another replica set in which to place new objects while this set is nearly
    /// full. Returns `None` if this set has enough space or no target is known. The cached target
    /// is refreshed in the background.
    pub(super) fn refuge(self: &Arc<Self>, layout: &Layout) -> Option<Slot> {
        let (known, now) = (&self.begins.refuge, now_ms());
        if now >= known.looked_ms.load(Ordering::Relaxed) + LOOKED_EVERY_MS {
            known.looked_ms.store(now, Ordering::Relaxed);
            let is_nearly_full = self.is_nearly_full();
            known
                .is_nearly_full
                .store(is_nearly_full, Ordering::Relaxed);
        }
        if !known.is_nearly_full.load(Ordering::Relaxed) {
            return None;
        }
        let is_due = now >= known.asked_ms.load(Ordering::Relaxed) + ASKED_EVERY_MS;
        if is_due && !known.is_busy.swap(true, Ordering::AcqRel) {
            let layout = layout.clone();
            self.in_background("room", move |replica| {
                let found = replica.look_for_refuge(&layout);
                let known = &replica.begins.refuge;
                *lock(&known.slot) = found;
                known.asked_ms.store(now_ms(), Ordering::Relaxed);
                known.is_busy.store(false, Ordering::Release);
            });
        }
        *lock(&known.slot)
    }

    /// Queries the other replica sets and returns a slot of the one with the most free space, or
    /// `None` if all are nearly full or unreachable.
    fn look_for_refuge(&self, layout: &Layout) -> Option<Slot> {
        let this = self.setting().set;
        let others = layout.sets().filter(|set| *set != SetIndex(this));
        let rooms = others.filter_map(|set| {
            let disk = self.sizes_of(set)?;
            let room = room_on(&disk);
            (!lacks_room(room, &disk)).then_some((room.bytes, set))
        });
        let (_, set) = rooms.max()?;
        // All objects that spill over from this set in one interval share a slot.
        layout.slot_in(set, now_ms() / SLOT_USED_MS + u64::from(this))
    }

    /// Queries the capacity and free space of replica set `set`. Returns `None` if it does not
    /// reply.
    pub(in crate::replica::primary) fn sizes_of(&self, set: SetIndex) -> Option<StatFs> {
        let ops = vec![Op {
            op: Some(OpKind::Statfs(StatFsOp {})),
        }];
        let results = self.ports.ask(set, ops, PATIENCE)?;
        match results.into_iter().next()?.ok {
            Some(result::Ok::Statfs(disk)) => Some(disk),
            _ => None,
        }
    }
}
