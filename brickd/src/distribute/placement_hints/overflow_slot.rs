//! The overflow slot of a replica set: new objects that do not fit in their full slot are all
//! placed there.

use mortar_common::placement::policy::SLOT_BYTES;
use mortar_common::placement::{Layout, SetIndex, Slot};

/// The current overflow slot, and the byte count at which it is considered full.
#[derive(Default)]
pub struct OverflowSlot(Option<(Slot, u64)>);

impl OverflowSlot {
    /// Chooses a hash slot for new objects whose usual slot is full. Hash slots are the buckets of
    /// objects that `layout` assigns to replica sets. `bytes_of` returns the bytes stored in a
    /// slot.
    ///
    /// Picks the emptiest slot of `set`. Later calls return the same slot until it has grown by
    /// `SLOT_BYTES` or is assigned to another set.
    pub fn slot(&mut self, layout: &Layout, set: SetIndex, bytes_of: impl Fn(Slot) -> u64) -> Slot {
        if let Some((slot, limit)) = self.0
            && bytes_of(slot) < limit
            && layout.set_of(slot) == set
        {
            return slot;
        }
        let emptiest = layout.slots_of(set).min_by_key(|slot| bytes_of(*slot));
        let slot = emptiest.unwrap_or_default();
        self.0 = Some((slot, bytes_of(slot).saturating_add(SLOT_BYTES)));
        slot
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn a_slot_is_filled_before_the_next_one() {
        let layout = Layout::even(2);
        let set = SetIndex(1);
        let first = layout.slots_of(set).next().unwrap();
        let mut bytes = HashMap::from([(first, 5)]);
        let mut overflow = OverflowSlot::default();
        let mut slot = |bytes: &HashMap<Slot, u64>| {
            let slot = overflow.slot(&layout, set, |slot| bytes.get(&slot).copied().unwrap_or(0));
            assert_eq!(layout.set_of(slot), set);
            slot
        };
        let chosen = slot(&bytes);
        assert_ne!(chosen, first);
        bytes.insert(chosen, SLOT_BYTES - 1);
        assert_eq!(slot(&bytes), chosen);
        bytes.insert(chosen, SLOT_BYTES);
        assert!(![first, chosen].contains(&slot(&bytes)));
    }

    #[test]
    fn overflow_slot_is_chosen_even_if_all_slots_are_full() {
        let layout = Layout::even(2);
        let mut overflow = OverflowSlot::default();
        let slot = overflow.slot(&layout, SetIndex(0), |_| 3 * SLOT_BYTES);
        assert_eq!(layout.set_of(slot), SetIndex(0));
        let again = overflow.slot(&layout, SetIndex(0), |_| 3 * SLOT_BYTES + 1);
        assert_eq!(slot, again);
    }
}
