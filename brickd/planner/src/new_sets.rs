//! Places the bricks of new replica sets.
//!
//! Several small bricks per disk let any number of hosts and uneven disks fill evenly. Each has other
//! partners, so that many disks take part in a rebuild.

use std::collections::BTreeMap;

use mortar_proto::data::DiskSpace;
use mortar_proto::registry::{View, Volume};

use crate::ledger::{Account, Ledger};
use crate::survey::Survey;

/// The number of bricks that a volume has on an average disk.
const BRICKS_PER_DISK: usize = 4;
/// A volume grows by new sets while it has fewer than this.
const BRICKS_PER_DISK_MIN: usize = 2;
/// Leaves room for successors below the registry's limit of bricks.
const BRICKS_MAX: usize = 960;

fn open_disks<'a, 'l>(ledger: &'l Ledger<'a>, volume: &Volume) -> Vec<&'l Account<'a>> {
    let accounts = ledger.accounts();
    let open =
        accounts.filter(|it| it.has_limits_of(volume) && it.fits(volume, DiskSpace::default()));
    open.collect()
}

/// Returns how many replica sets to add to `volume`, which may be new, for the disks of the pool.
pub fn sets_for(view: &View, survey: &Survey, volume: &Volume) -> usize {
    let replica = volume.replica.max(1) as usize;
    let disks = open_disks(&Ledger::new(view, survey, &[]), volume).len();
    let wanted = (BRICKS_PER_DISK * disks)
        .div_ceil(replica)
        .min(BRICKS_MAX / replica);
    match volume.sets.len() * replica < BRICKS_PER_DISK_MIN * disks {
        true => wanted.saturating_sub(volume.sets.len()),
        false => 0,
    }
}

/// Returns the disks of `count` new replica sets of `volume`.
///
/// # Errors
/// Says what the pool lacks.
pub fn place_sets(
    view: &View,
    survey: &Survey,
    volume: &Volume,
    count: usize,
) -> Result<Vec<Vec<u64>>, String> {
    let replica = volume.replica.max(1) as usize;
    if (volume.sets.len() + count) * replica > BRICKS_MAX {
        return Err(format!(
            "a managed volume can have {BRICKS_MAX} bricks: ask for fewer sets"
        ));
    }
    let ledger = Ledger::new(view, survey, &[]);
    let disks = open_disks(&ledger, volume);
    let all_bytes: f64 = disks.iter().map(|it| it.total.bytes as f64).sum();
    let all_bricks: usize = disks.iter().map(|it| it.all_bricks()).sum();
    // Small volumes take turns, by the bricks that each disk has beyond its share.
    let handicap = |it: &Account<'_>| {
        let surplus =
            it.all_bricks() as f64 - all_bricks as f64 * it.total.bytes as f64 / all_bytes;
        (surplus / (2 * BRICKS_PER_DISK) as f64).clamp(-0.5, 0.5)
            * f64::from(volume.sets.is_empty())
    };
    let mut bricks = Vec::from_iter(
        disks
            .iter()
            .map(|it| it.bricks_of(&volume.name) as f64 + handicap(it)),
    );
    let mut pairs = BTreeMap::<(usize, usize), usize>::new();
    let mut sets = Vec::new();
    for index in 0..count as u64 {
        let mut members = Vec::<usize>::new();
        for _ in 0..replica {
            let placed = Vec::from_iter(members.iter().map(|it| disks[*it].disk.peer));
            let load = |at: usize| (bricks[at] + 0.5) / disks[at].total.bytes as f64;
            let familiarity = |at: usize| -> (usize, u64) {
                let shared = members
                    .iter()
                    .filter_map(|it| pairs.get(&(at.min(*it), at.max(*it))));
                // The ids are random, so this breaks ties in another order for each set.
                (shared.sum(), disks[at].disk.id.wrapping_mul(2 * index + 1))
            };
            let allowed = (0..disks.len()).filter(|it| {
                ledger
                    .spread
                    .allows_in_new_set(disks[*it].disk.peer, &placed, replica)
            });
            let best = allowed.min_by(|one, other| {
                let by_load = load(*one).total_cmp(&load(*other));
                by_load.then_with(|| familiarity(*one).cmp(&familiarity(*other)))
            });
            let best = best.ok_or_else(|| {
                format!(
                    "replica {replica} needs disks with free space on {replica} hosts, in different zones \
                     if there are several: see 'mortar disk list', and add some with 'mortar disk add'"
                )
            })?;
            for other in &members {
                *pairs
                    .entry((best.min(*other), best.max(*other)))
                    .or_default() += 1;
            }
            bricks[best] += 1.0;
            members.push(best);
        }
        sets.push(members.iter().map(|it| disks[*it].disk.id).collect());
    }
    Ok(sets)
}
