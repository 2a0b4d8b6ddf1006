//! How two epochs are related, determined from their lists of ancestors alone.

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::EpochRef;
use mortar_proto::registry::{Copy, Epoch};

/// Maximum number of ancestors in an epoch ancestry. The registry uses the same limit.
pub const ANCESTRY_MAX: usize = 64;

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
pub fn epoch_ref(epoch: &Epoch) -> EpochRef {
    EpochRef {
        number: epoch.number,
        id: epoch.id,
    }
}

/// Returns the brick id and the incarnation (id of one run of that brick) of an epoch member.
pub fn member_ids(member: &Copy) -> (BrickId, Incarnation) {
    (BrickId(member.brick), Incarnation(member.incarnation))
}

/// Returns the incarnation (id of one run) with which `brick` is listed as in sync in `epoch`, or
/// `None` if it is not listed.
pub fn member_incarnation(epoch: &Epoch, brick: BrickId) -> Option<Incarnation> {
    epoch
        .in_sync
        .iter()
        .map(member_ids)
        .find(|(listed, _)| *listed == brick)
        .map(|(_, incarnation)| incarnation)
}

/// An epoch and its ancestors, as held by a replica or by the registry.
#[derive(Clone, Copy, Debug)]
pub struct EpochLineage<'a> {
    /// The newest epoch.
    pub epoch: EpochRef,
    /// Its ancestors, newest last.
    pub ancestry: &'a [EpochRef],
    /// The epoch was created standalone, and the registry has not confirmed it.
    pub standalone: bool,
}

impl EpochLineage<'_> {
    /// Returns whether this epoch is, or descends from, the epoch of `older`. Every epoch descends
    /// from epoch 0.
    ///
    /// An epoch too old to appear in a truncated ancestry is assumed to be an ancestor, unless it
    /// was created without quorum and so may hold changes that exist nowhere else.
    fn descends_from(&self, older: &EpochLineage<'_>) -> bool {
        let past = older.epoch;
        if past.number == 0 || self.epoch == past || self.ancestry.contains(&past) {
            return true;
        }
        let is_truncated = self.ancestry.len() >= ANCESTRY_MAX;
        is_truncated
            && !older.standalone
            && self.ancestry.iter().all(|epoch| epoch.number > past.number)
    }
}

/// Returns whether `epoch` is, or descends from, the epoch `past`. `ancestry` lists the ancestors of
/// `epoch`. Epoch 0, and any epoch too old to appear in a truncated ancestry, count as ancestors.
pub fn descends_from(epoch: EpochRef, ancestry: &[EpochRef], past: EpochRef) -> bool {
    let lineage = |epoch, ancestry| EpochLineage {
        epoch,
        ancestry,
        standalone: false,
    };
    lineage(epoch, ancestry).descends_from(&lineage(past, &[]))
}

/// Returns whether the epoch of `theirs` is the same as, an ancestor of, a descendant of, or
/// diverged from the epoch of `mine`.
pub fn relation(mine: &EpochLineage<'_>, theirs: &EpochLineage<'_>) -> Relation {
    let (here, there) = (mine.epoch, theirs.epoch);
    if here == there
        || here.number == there.number && mortar_sys::is_planted("equate-epochs-by-number")
    {
        Relation::Same
    } else if here.number > there.number && mine.descends_from(theirs) {
        Relation::Older
    } else if there.number > here.number && theirs.descends_from(mine) {
        Relation::Newer
    } else {
        Relation::Diverged
    }
}

/// Returns the ancestry `before` with `more` appended, skipping duplicates and epoch 0, and
/// truncated to the newest `ANCESTRY_MAX` entries.
pub fn extended(before: &[EpochRef], more: impl IntoIterator<Item = EpochRef>) -> Vec<EpochRef> {
    let mut all = before.to_vec();
    for epoch in more {
        if epoch.number > 0 && !all.contains(&epoch) {
            all.push(epoch);
        }
    }
    let surplus = all.len().saturating_sub(ANCESTRY_MAX);
    all.drain(..surplus);
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(number: u64, id: u64) -> EpochRef {
        EpochRef { number, id }
    }

    fn lineage(epoch: EpochRef, ancestry: &[EpochRef]) -> EpochLineage<'_> {
        EpochLineage {
            epoch,
            ancestry,
            standalone: false,
        }
    }

    #[test]
    fn equal_numbers_with_different_ids_have_diverged() {
        let before = [at(1, 1)];
        let [one, other] = [7, 8].map(|id| lineage(at(2, id), &before));
        assert_eq!(relation(&one, &other), Relation::Diverged);
        assert_eq!(relation(&one, &one), Relation::Same);
    }

    #[test]
    fn an_ancestor_is_found_in_the_ancestry() {
        let before = [at(1, 1), at(2, 2)];
        let mine = lineage(at(3, 3), &before);
        let past = lineage(at(2, 2), &before[..1]);
        assert_eq!(relation(&mine, &past), Relation::Older);
        assert_eq!(relation(&past, &mine), Relation::Newer);
        let diverged = lineage(at(2, 9), &before[..1]);
        assert_eq!(relation(&mine, &diverged), Relation::Diverged);
        assert_eq!(relation(&lineage(at(0, 0), &[]), &mine), Relation::Newer);
    }

    #[test]
    fn truncated_ancestry_includes_older_epochs_unless_standalone() {
        let long = extended(&[], (1..=70).map(|number| at(number, number)));
        assert_eq!(long.len(), ANCESTRY_MAX);
        let mine = lineage(at(71, 71), &long);
        let old = lineage(at(3, 3), &[]);
        assert_eq!(relation(&mine, &old), Relation::Older);
        assert_eq!(relation(&old, &mine), Relation::Newer);
        let alone = EpochLineage {
            standalone: true,
            ..old
        };
        assert_eq!(relation(&mine, &alone), Relation::Diverged);
        assert_eq!(relation(&alone, &mine), Relation::Diverged);
        for diverged in [at(50, 51), at(7, 8)] {
            assert_eq!(relation(&mine, &lineage(diverged, &[])), Relation::Diverged);
        }
    }

    #[test]
    fn ancestry_has_no_duplicates() {
        let more = [at(0, 0), at(1, 1), at(2, 2)];
        assert_eq!(extended(&[at(1, 1)], more), [at(1, 1), at(2, 2)]);
    }
}
