//! Which slots are to move so that all replica sets are equally full.

use super::{Layout, SetIndex, Slot};

/// A set that is fuller than its share by less than this part gives nothing away.
const TOLERANCE: f64 = 0.05;

/// A slot that is to change its set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    /// The slot.
    pub slot: Slot,
    /// Its new set.
    pub to: SetIndex,
}

/// The moves that even out a volume. `slot_bytes`: what each slot holds; `capacities`: bytes that each
/// set can hold in all, 0 for one that is to be emptied.
///
/// The largest slots that fit go first, so that few move, and no slot moves twice.
pub fn even_out(layout: &Layout, slot_bytes: &[u64], capacities: &[u64]) -> Vec<Move> {
    let total: u64 = slot_bytes.iter().sum();
    let capacity: f64 = capacities.iter().map(|bytes| *bytes as f64).sum();
    if capacity == 0.0 {
        return Vec::new();
    }
    let fair: Vec<f64> = capacities
        .iter()
        .map(|bytes| total as f64 * *bytes as f64 / capacity)
        .collect();
    let mut used = vec![0.0; capacities.len()];
    let mut slots: Vec<(u64, Slot, usize)> = Vec::new();
    for (at, bytes) in slot_bytes.iter().enumerate() {
        let slot = Slot::new(at as u16);
        let set = layout.set_of(slot).0 as usize;
        if let Some(used) = used.get_mut(set) {
            *used += *bytes as f64;
            slots.push((*bytes, slot, set));
        }
    }
    slots.sort_unstable_by_key(|(bytes, slot, _)| (std::cmp::Reverse(*bytes), *slot));
    // A new set takes from all others, though each of them has only a little too much.
    let one_lacks =
        (0..capacities.len()).any(|set| used[set] < fair[set] * (1.0 - 2.0 * TOLERANCE));
    let tolerance = if one_lacks { 0.0 } else { TOLERANCE };
    let gives: Vec<bool> = (0..capacities.len())
        .map(|set| capacities[set] == 0 || used[set] > fair[set] * (1.0 + tolerance))
        .collect();
    let mut moves = Vec::new();
    for (bytes, slot, from) in slots {
        let bytes = bytes as f64;
        let leaves = capacities[from] == 0;
        if !leaves && (bytes == 0.0 || !gives[from] || used[from] <= fair[from]) {
            continue;
        }
        let room = |set: &usize| fair[*set] - used[*set];
        let others = (0..capacities.len()).filter(|set| !gives[*set] && capacities[*set] > 0);
        let Some(to) = others.max_by(|one, other| room(one).total_cmp(&room(other))) else {
            continue;
        };
        // It must not only change places with what is too much.
        let fits =
            room(&to) >= bytes * 0.5 && used[from] - bytes >= fair[from] * (1.0 - 2.0 * TOLERANCE);
        if leaves || fits {
            used[from] -= bytes;
            used[to] += bytes;
            let to = SetIndex(to as u32);
            moves.push(Move { slot, to });
        }
    }
    moves
}

/// The layout after some moves.
pub fn moved(layout: &Layout, moves: &[Move]) -> Layout {
    let mut sets: Vec<SetIndex> = (0..super::SLOTS)
        .map(|slot| layout.set_of(Slot::new(slot)))
        .collect();
    for one in moves {
        sets[usize::from(one.slot.get())] = one.to;
    }
    Layout::from_fn(|slot| sets[usize::from(slot.get())])
}

#[cfg(test)]
mod tests {
    use super::super::SLOTS;
    use super::*;

    fn use_of(layout: &Layout, slot_bytes: &[u64], sets: usize) -> Vec<u64> {
        let mut used = vec![0; sets];
        for (slot, bytes) in (0..).zip(slot_bytes) {
            used[layout.set_of(Slot::new(slot)).0 as usize] += bytes;
        }
        used
    }

    #[test]
    fn a_new_set_gets_its_share_and_no_more() {
        let slot_bytes: Vec<u64> = (0..u64::from(SLOTS))
            .map(|slot| slot % 97 * 1_000)
            .collect();
        let total: u64 = slot_bytes.iter().sum();
        let layout = Layout::even(4);
        let moves = even_out(&layout, &slot_bytes, &[1 << 40; 5]);
        assert!(moves.iter().all(|one| one.to == SetIndex(4)));
        let after = moved(&layout, &moves);
        let used = use_of(&after, &slot_bytes, 5);
        let fair = total / 5;
        assert!(
            used.iter().all(|it| it.abs_diff(fair) < fair / 10),
            "{used:?}"
        );
        assert!(used[4] <= fair + fair / 20);
    }

    #[test]
    fn a_set_that_leaves_is_empty_afterwards_and_even_sets_stay() {
        let slot_bytes = vec![1_000; usize::from(SLOTS)];
        let layout = Layout::even(3);
        assert_eq!(even_out(&layout, &slot_bytes, &[1 << 40; 3]), []);
        let moves = even_out(&layout, &slot_bytes, &[1 << 40, 0, 1 << 40]);
        let after = moved(&layout, &moves);
        assert!(after.sets().all(|set| set != SetIndex(1)));
        let used = use_of(&after, &slot_bytes, 3);
        assert!(used[0].abs_diff(used[2]) < used[0] / 10, "{used:?}");
        assert_eq!(even_out(&layout, &slot_bytes, &[0; 3]), []);
    }
}
