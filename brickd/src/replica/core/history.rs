//! Ancestry of epochs, determined from epoch histories alone.

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::EpochRef;
use mortar_proto::registry::{Copy, Epoch};

/// Maximum number of ancestors in an epoch history. The registry uses the same limit.
pub const HISTORY_MAX: usize = 64;

/// The relation of another epoch to the local one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Relation {
    /// Both are the same epoch.
    Same,
    /// The other epoch is an ancestor of the local one.
    Older,
    /// The local epoch is an ancestor of the other one.
    Newer,
    /// Neither epoch is an ancestor of the other.
    Diverged,
}

/// Returns the number and id of `epoch`.
pub fn reference(epoch: &Epoch) -> EpochRef {
    EpochRef {
        number: epoch.number,
        id: epoch.id,
    }
}

/// Returns the brick id and incarnation of an epoch member.
pub fn pair(copy: &Copy) -> (BrickId, Incarnation) {
    (BrickId(copy.brick), Incarnation(copy.incarnation))
}

/// Returns the incarnation in which `brick` is a member of `epoch`, or `None` if it is not a
/// member.
pub fn listed(epoch: &Epoch, brick: BrickId) -> Option<Incarnation> {
    epoch
        .in_sync
        .iter()
        .map(pair)
        .find(|(listed, _)| *listed == brick)
        .map(|(_, life)| life)
}

/// An epoch and its ancestors, as held by a replica or by the registry.
#[derive(Clone, Copy, Debug)]
pub struct Way<'a> {
    /// The newest epoch.
    pub epoch: EpochRef,
    /// Its ancestors, newest last.
    pub history: &'a [EpochRef],
    /// The epoch was created standalone, and the registry has not confirmed it.
    pub alone: bool,
}

impl Way<'_> {
    /// Returns whether the epoch of `older` is this epoch or one of its ancestors.
    ///
    /// A truncated history is assumed to include any epoch older than its oldest entry, except a
    /// standalone epoch, which may hold changes that exist nowhere else.
    fn came_by(&self, older: &Way<'_>) -> bool {
        let past = older.epoch;
        if past.number == 0 || self.epoch == past || self.history.contains(&past) {
            return true;
        }
        let is_cut = self.history.len() >= HISTORY_MAX;
        is_cut && !older.alone && self.history.iter().all(|epoch| epoch.number > past.number)
    }
}

/// Returns whether `past` is `epoch` itself or one of its ancestors. `history` is the history of
/// `epoch`; if truncated, it is assumed to include all older epochs.
pub fn came_by(epoch: EpochRef, history: &[EpochRef], past: EpochRef) -> bool {
    let way = |epoch, history| Way {
        epoch,
        history,
        alone: false,
    };
    way(epoch, history).came_by(&way(past, &[]))
}

/// Returns whether the epoch of `theirs` is the same as, an ancestor of, a descendant of, or
/// diverged from the epoch of `mine`.
pub fn relation(mine: &Way<'_>, theirs: &Way<'_>) -> Relation {
    let (here, there) = (mine.epoch, theirs.epoch);
    if here == there {
        Relation::Same
    } else if here.number > there.number && mine.came_by(theirs) {
        Relation::Older
    } else if there.number > here.number && theirs.came_by(mine) {
        Relation::Newer
    } else {
        Relation::Diverged
    }
}

/// Returns the history `before` with `more` appended, skipping duplicates and epoch 0, and
/// truncated to the newest `HISTORY_MAX` entries.
pub fn extended(before: &[EpochRef], more: impl IntoIterator<Item = EpochRef>) -> Vec<EpochRef> {
    let mut all = before.to_vec();
    for epoch in more {
        if epoch.number > 0 && !all.contains(&epoch) {
            all.push(epoch);
        }
    }
    let surplus = all.len().saturating_sub(HISTORY_MAX);
    all.drain(..surplus);
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(number: u64, id: u64) -> EpochRef {
        EpochRef { number, id }
    }

    fn way(epoch: EpochRef, history: &[EpochRef]) -> Way<'_> {
        Way {
            epoch,
            history,
            alone: false,
        }
    }

    #[test]
    fn equal_numbers_with_different_ids_are_two_ways() {
        let before = [at(1, 1)];
        let [one, other] = [7, 8].map(|id| way(at(2, id), &before));
        assert_eq!(relation(&one, &other), Relation::Diverged);
        assert_eq!(relation(&one, &one), Relation::Same);
    }

    #[test]
    fn an_ancestor_is_found_in_the_history() {
        let before = [at(1, 1), at(2, 2)];
        let mine = way(at(3, 3), &before);
        let past = way(at(2, 2), &before[..1]);
        assert_eq!(relation(&mine, &past), Relation::Older);
        assert_eq!(relation(&past, &mine), Relation::Newer);
        let beside = way(at(2, 9), &before[..1]);
        assert_eq!(relation(&mine, &beside), Relation::Diverged);
        assert_eq!(relation(&way(at(0, 0), &[]), &mine), Relation::Newer);
    }

    #[test]
    fn a_cut_history_is_thought_to_hold_what_is_older_and_was_not_made_alone() {
        let long = extended(&[], (1..=70).map(|number| at(number, number)));
        assert_eq!(long.len(), HISTORY_MAX);
        let mine = way(at(71, 71), &long);
        let old = way(at(3, 3), &[]);
        assert_eq!(relation(&mine, &old), Relation::Older);
        assert_eq!(relation(&old, &mine), Relation::Newer);
        let alone = Way { alone: true, ..old };
        assert_eq!(relation(&mine, &alone), Relation::Diverged);
        assert_eq!(relation(&alone, &mine), Relation::Diverged);
        for beside in [at(50, 51), at(7, 8)] {
            assert_eq!(relation(&mine, &way(beside, &[])), Relation::Diverged);
        }
    }

    #[test]
    fn a_history_names_each_epoch_once() {
        let more = [at(0, 0), at(1, 1), at(2, 2)];
        assert_eq!(extended(&[at(1, 1)], more), [at(1, 1), at(2, 2)]);
    }
}
