//! Decides how much a replica set migrates, and to which sets.

use mortar_common::placement::SetIndex;
use mortar_proto::data::StatFs;

use crate::core::selection::spill::Relief;
use crate::core::selection::{Amount, Demand, Target};

/// A set may exceed its share by this fraction of the share,
const SHARE_TOLERANCE: f64 = 0.05;
/// but by no more than this fraction of its capacity.
const CAPACITY_TOLERANCE: f64 = 0.02;
/// The last directory may exceed a quota by the quota divided by this.
const SLACK_DIVISOR: u64 = 8;
/// A nearly full set frees this percentage of its disk, and leaves as much free in the sets that it gives
/// files to. So a set has room for other files only above the level to which it empties itself.
const SPILL_FREE_PERCENT: u64 = 15;

/// What a rebalance evens out.
#[derive(Clone, Copy)]
enum Resource {
    Bytes,
    Inodes,
}

impl Resource {
    /// Returns how much of this resource (bytes or inodes) is in use on `disk`, and how much is
    /// available.
    fn of(self, disk: &StatFs) -> (f64, f64) {
        let bytes = |blocks: u64| blocks.saturating_mul(disk.block_size) as f64;
        match self {
            Resource::Bytes => (
                bytes(disk.blocks.saturating_sub(disk.blocks_free)),
                bytes(disk.blocks_available),
            ),
            Resource::Inodes => (
                disk.files.saturating_sub(disk.files_free) as f64,
                disk.files_free as f64,
            ),
        }
    }

    fn capacity(self, disk: &StatFs) -> f64 {
        let (used, available) = self.of(disk);
        used + available
    }

    /// Returns the amount of this resource (bytes or inodes) by which a replica set may exceed its
    /// fair share without being worth a rebalance.
    fn negligible(self) -> f64 {
        match self {
            Resource::Bytes => f64::from(16 << 20),
            Resource::Inodes => 1000.0,
        }
    }

    /// Returns, for each replica set in `sizes`, how much of this resource it uses beyond its fair
    /// share (negative if less). The shares divide the total usage plus `more` in proportion to
    /// capacity.
    fn surpluses(self, sizes: &[(SetIndex, StatFs)], more: u64) -> Vec<f64> {
        let used: f64 = sizes.iter().map(|(_, disk)| self.of(disk).0).sum();
        let capacity: f64 = sizes.iter().map(|(_, disk)| self.capacity(disk)).sum();
        let fill = (used + more as f64) / capacity.max(1.0);
        let surplus = |disk| self.of(disk).0 - self.capacity(disk) * fill;
        sizes.iter().map(|(_, disk)| surplus(disk)).collect()
    }

    /// Returns, for each replica set in `sizes`, how much of this resource the set at index `own`
    /// should migrate to it. All amounts are 0 if the surplus of `own` is within the tolerance.
    fn quotas(self, own: usize, sizes: &[(SetIndex, StatFs)]) -> Vec<u64> {
        let (surpluses, disk) = (self.surpluses(sizes, 0), &sizes[own].1);
        let share = self.of(disk).0 - surpluses[own];
        let tolerance = (share * SHARE_TOLERANCE).max(self.negligible());
        let tolerance = tolerance.min(self.capacity(disk) * CAPACITY_TOLERANCE);
        divide(
            if surpluses[own] > tolerance {
                surpluses[own]
            } else {
                0.0
            },
            &surpluses,
        )
    }
}

/// Divides `amount` among the replica sets that are below their fair share of usage (a negative
/// entry in `surpluses`), in proportion to their deficit.
fn divide(amount: f64, surpluses: &[f64]) -> Vec<u64> {
    let deficits = surpluses.iter().map(|surplus| (-surplus).max(0.0));
    let all = deficits.clone().sum::<f64>().max(1.0);
    deficits
        .map(|deficit| (amount * deficit / all).round() as u64)
        .collect()
}

/// Returns how much the replica set `this` should migrate to each other set to balance usage, given
/// the disk usage of all sets in `sizes`. The result has no targets if `this` is within its share.
pub fn of_rebalance(this: SetIndex, sizes: &[(SetIndex, StatFs)]) -> Demand {
    let Some(own) = sizes.iter().position(|(set, _)| *set == this) else {
        return Demand::default();
    };
    let [bytes, inodes] = [Resource::Bytes, Resource::Inodes].map(|it| it.quotas(own, sizes));
    let mut demand = demand(sizes, &bytes, &inodes);
    for (target, (_, disk)) in demand.targets.iter_mut().zip(sizes) {
        target.gap_bytes = gap_bytes(&sizes[own].1, disk);
    }
    demand.targets.retain(|it| it.wanted != Amount::default());
    demand
}

/// Returns [`Target::gap_bytes`] for a migration between two disks.
fn gap_bytes(from: &StatFs, to: &StatFs) -> u64 {
    let capacity = |disk| Resource::Bytes.capacity(disk).max(1.0);
    let fill = |disk| Resource::Bytes.of(disk).0 / capacity(disk);
    ((fill(from) - fill(to)).max(0.0) * capacity(from).min(capacity(to))).round() as u64
}

/// Returns how much of its `content` a replica set that is being emptied should migrate to each
/// remaining set, given their disk usage in `sizes`.
pub fn of_drain(content: Amount, sizes: &[(SetIndex, StatFs)]) -> Demand {
    let bytes = divide(
        content.bytes as f64,
        &Resource::Bytes.surpluses(sizes, content.bytes),
    );
    demand(sizes, &bytes, &vec![0; sizes.len()])
}

/// Returns how many bytes a nearly full replica set, with the disk usage `own`, should migrate
/// away, and which of the sets `others` have free space for them.
pub fn of_spill(own: &StatFs, others: &[(SetIndex, StatFs)]) -> Relief {
    let kept = |total: u64| total / 100 * SPILL_FREE_PERCENT;
    let kept_bytes = |disk: &StatFs| kept(disk.blocks.saturating_mul(disk.block_size));
    let nothing = vec![0; others.len()];
    let mut targets = demand(others, &nothing, &nothing).targets;
    for (Target { room, .. }, (_, disk)) in targets.iter_mut().zip(others) {
        room.bytes = room.bytes.saturating_sub(kept_bytes(disk));
        room.objects = room.objects.saturating_sub(kept(disk.files));
    }
    targets.retain(|it| it.room.bytes > 0 && it.room.objects > 0);
    let free_bytes = own.blocks_available.saturating_mul(own.block_size);
    Relief {
        bytes: kept_bytes(own).saturating_sub(free_bytes),
        targets,
    }
}

fn demand(sizes: &[(SetIndex, StatFs)], bytes: &[u64], inodes: &[u64]) -> Demand {
    let target = |at: usize| {
        let (set, disk) = &sizes[at];
        Target {
            set: *set,
            wanted: Amount {
                bytes: bytes[at],
                objects: inodes[at],
            },
            slack: Amount {
                bytes: bytes[at] / SLACK_DIVISOR,
                objects: inodes[at] / SLACK_DIVISOR,
            },
            gap_bytes: 0,
            room: Amount {
                bytes: Resource::Bytes.of(disk).1 as u64,
                // Some file systems have no inode limit.
                objects: if disk.files == 0 {
                    u64::MAX
                } else {
                    disk.files_free
                },
            },
        }
    };
    let all = |resource: Resource| {
        sizes
            .iter()
            .map(|(_, disk)| resource.capacity(disk) as u64)
            .fold(0, u64::saturating_add)
    };
    Demand {
        targets: (0..sizes.len()).map(target).collect(),
        bytes_per_inode: all(Resource::Bytes)
            .checked_div(all(Resource::Inodes))
            .unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns sets with the given used and total bytes, and used inodes out of 1000.
    fn sizes(disks: &[(u64, u64, u64)]) -> Vec<(SetIndex, StatFs)> {
        let disk = |&(used, total, inodes): &(u64, u64, u64)| StatFs {
            block_size: 1,
            blocks: total,
            blocks_free: total - used,
            blocks_available: total - used,
            files: 1000,
            files_free: 1000 - inodes,
            sharers: 0,
        };
        (0..).map(SetIndex).zip(disks.iter().map(disk)).collect()
    }

    fn wanted(demand: &Demand) -> Vec<(u32, u64, u64)> {
        let targets = demand.targets.iter();
        targets
            .map(|it| (it.set.0, it.wanted.bytes, it.wanted.objects))
            .collect()
    }

    #[test]
    fn surplus_of_bytes_or_inodes_is_divided_among_the_emptier_sets() {
        let gives = |disks: &[_]| wanted(&of_rebalance(SetIndex(0), &sizes(disks)));
        assert_eq!(
            gives(&[(600, 1000, 0), (600, 1000, 0), (0, 1000, 0)]),
            [(2, 200, 0)]
        );
        assert_eq!(
            gives(&[(900, 1000, 300), (0, 1000, 0), (0, 1000, 0)]),
            [(1, 300, 100), (2, 300, 100)]
        );
        assert_eq!(gives(&[(10, 1000, 900), (10, 1000, 100)]), [(1, 0, 400)]);
        assert_eq!(gives(&[(300, 1000, 0), (900, 3000, 0)]), []);
        assert_eq!(gives(&[(310, 1000, 0), (290, 1000, 0)]), []);
        assert_eq!(gives(&[(5, 10, 0)]), []);
    }

    #[test]
    fn the_gap_is_measured_on_the_smaller_disk() {
        let gap = |disks: &[_]| of_rebalance(SetIndex(0), &sizes(disks)).targets[0].gap_bytes;
        assert_eq!(gap(&[(600, 1000, 0), (100, 1000, 0)]), 500);
        assert_eq!(gap(&[(6000, 10_000, 0), (100, 1000, 0)]), 500);
        assert_eq!(gap(&[(600, 1000, 0), (1000, 10_000, 0)]), 500);
    }

    #[test]
    fn a_spill_leaves_its_targets_as_empty_as_its_source_becomes() {
        let disks = sizes(&[
            (950, 1000, 0),
            (850, 1000, 0),
            (0, 1000, 900),
            (1000, 2000, 0),
        ]);
        let relief = of_spill(&disks[0].1, &disks[1..]);
        let rooms = Vec::from_iter(relief.targets.iter().map(|it| (it.set.0, it.room.bytes)));
        assert_eq!((relief.bytes, rooms), (100, vec![(3, 700)]));
        assert_eq!(of_spill(&disks[1].1, &[]).bytes, 0);
    }

    #[test]
    fn drain_fills_the_emptier_sets_first() {
        let gives =
            |bytes, disks: &[_]| wanted(&of_drain(Amount { bytes, objects: 1 }, &sizes(disks)));
        assert_eq!(
            gives(600, &[(100, 1000, 0), (300, 1000, 0)]),
            [(0, 400, 0), (1, 200, 0)]
        );
        assert_eq!(
            gives(100, &[(100, 1000, 0), (900, 1000, 0)]),
            [(0, 100, 0), (1, 0, 0)]
        );
    }
}
