//! Chooses the regular files that leave a nearly full replica set.

use std::cmp::Reverse;
use std::collections::HashSet;

use brickd_store::brick::BrickError;
use mortar_common::Gfid;

use super::{Amount, File, Goal, Selection, Selector, Survey, Target, continue_survey};
use crate::Distributor;

/// The space that a nearly full set should free.
#[derive(Debug, PartialEq, Eq)]
pub struct Relief {
    /// How much.
    pub bytes: u64,
    /// The sets that may receive files, each up to its [`Target::room`].
    pub targets: Vec<Target>,
}

/// The files that may leave.
pub struct Candidates<'a> {
    /// These leave first, whatever their size, and even if they have no name.
    pub growing: HashSet<Gfid>,
    /// Any other file must have this many allocated bytes.
    pub file_bytes_min: u64,
    /// These stay.
    pub stuck: &'a HashSet<Gfid>,
}

/// Walks this nearly full replica set, and chooses files among `candidates` to migrate so that
/// `relief.bytes` are freed. Chooses none once `is_wanted` is false.
///
/// # Errors
/// Any error from the brick.
pub fn select(
    set: &Distributor,
    relief: Relief,
    candidates: Candidates<'_>,
    is_wanted: impl Fn() -> bool,
) -> Result<Selection, BrickError> {
    let empty = Survey {
        watched: candidates.growing,
        ..Survey::default()
    };
    let goal = Goal::Files(candidates.file_bytes_min);
    let survey = continue_survey(empty, set, goal, is_wanted)?.unwrap_or_default();
    let history_of = |file| {
        let mut amount = Amount::default();
        // After an error the migration fails too.
        for (_, saved) in set.history_of(file).unwrap_or_default() {
            amount.add(Amount::of(&saved));
        }
        amount
    };
    Ok(choose(survey, relief, candidates.stuck, history_of))
}

/// Chooses files from `survey` to free `relief.bytes` in a nearly full replica set, and assigns
/// each to the target set with the most room. Takes growing files first, then large ones, and none
/// in `stuck`. `history_of` returns the space that snapshots use for a file, which migrates with
/// it.
fn choose(
    survey: Survey,
    relief: Relief,
    stuck: &HashSet<Gfid>,
    history_of: impl Fn(Gfid) -> Amount,
) -> Selection {
    let mut selector = Selector {
        targets: relief.targets,
        links: survey.links,
        taken: stuck.clone(),
        selection: Selection::default(),
    };
    // Returns the bytes that it frees.
    let mut assign = |mut file: File| {
        if selector.taken.contains(&file.unit.object) {
            return 0;
        }
        let roomiest = (0..selector.targets.len()).max_by_key(|at| selector.targets[*at].room);
        let fitting =
            |amount: Amount| roomiest.filter(|at| amount.fits_in(selector.targets[*at].room));
        if fitting(file.amount).is_none() {
            return 0;
        }
        file.amount.add(history_of(file.unit.object));
        let (bytes, Some(at)) = (file.amount.bytes, fitting(file.amount)) else {
            return 0;
        };
        selector.assign_file(at, file);
        bytes
    };
    let (mut missing, mut growing) = (relief.bytes, survey.watched_files);
    growing.sort_by_key(|it| Reverse(it.amount));
    for file in growing {
        if missing > 0 {
            missing = missing.saturating_sub(assign(file));
        }
    }
    let mut oversized = Vec::new();
    for Reverse(file) in survey.largest.into_sorted_vec() {
        match file.amount.bytes {
            0 => {}
            bytes if bytes <= missing => missing = missing.saturating_sub(assign(file)),
            _ => oversized.push(file),
        }
    }
    // The smallest of them is enough.
    while missing > 0
        && let Some(file) = oversized.pop()
    {
        missing = missing.saturating_sub(assign(file));
    }
    selector.selection
}

#[cfg(test)]
mod tests {
    use mortar_common::placement::SetIndex;

    use super::*;
    use crate::core::migration::Unit;

    /// Returns the sizes of the files that are chosen to free `bytes`. The file of size 7 has a large history.
    fn chosen(growing: &[u64], others: &[u64], bytes: u64, room: u64) -> Vec<u64> {
        let amount = |bytes| Amount { bytes, objects: 0 };
        let file = |&size: &u64| File {
            amount: amount(size),
            size,
            links: 1,
            unit: Unit {
                object: Gfid { hi: 1, lo: size },
                links: Vec::new(),
            },
        };
        let survey = Survey {
            watched_files: growing.iter().map(file).collect(),
            largest: others.iter().map(file).map(Reverse).collect(),
            ..Survey::default()
        };
        let targets = vec![Target {
            set: SetIndex(1),
            wanted: Amount::default(),
            slack: Amount::default(),
            gap_bytes: 0,
            room: amount(room),
        }];
        let history_of = |file: Gfid| amount(if file.lo == 7 { 1000 } else { 0 });
        let selection = choose(
            survey,
            Relief { bytes, targets },
            &HashSet::new(),
            history_of,
        );
        let units = selection.files.iter().flat_map(|it| &it.units);
        units.map(|it| it.object.lo).collect()
    }

    #[test]
    fn growing_files_leave_first_and_then_no_more_than_necessary() {
        assert_eq!(chosen(&[5, 80], &[20, 90], 30, 100), [80]);
        assert_eq!(chosen(&[5], &[20, 40, 90], 30, 100), [5, 20, 40]);
        assert_eq!(chosen(&[200], &[20, 10, 90], 30, 100), [20, 10]);
        assert_eq!(chosen(&[7], &[90], 30, 100), [90]);
        assert_eq!(chosen(&[200], &[101], 30, 100), [0; 0]);
    }
}
