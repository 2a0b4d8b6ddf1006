//! Decides how many bytes a replica set migrates, and to which set.

use mortar_common::placement::SetIndex;
use mortar_proto::data::StatFs;

/// A set migrates nothing unless it exceeds its fair share by this fraction of its capacity.
const TOLERANCE: f64 = 0.02;

/// A set's disk usage compared to its fair share of the volume's.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Share {
    /// The set has no surplus to migrate.
    Fair,
    /// The set should migrate `bytes` to set `to`.
    Surplus { bytes: u64, to: SetIndex },
}

/// Computes how many bytes replica set `this` should migrate, given the disk usage of all sets in
/// `sizes`. The target is the set furthest below its fair share, which is proportional to capacity.
/// Returns `Fair` unless `this` exceeds its share by more than `TOLERANCE`.
pub fn share_of(this: SetIndex, sizes: &[(SetIndex, StatFs)]) -> Share {
    let used = |disk: &StatFs| {
        let blocks = disk.blocks.saturating_sub(disk.blocks_free);
        blocks.saturating_mul(disk.block_size) as f64
    };
    let total =
        |disk: &StatFs| used(disk) + disk.blocks_available.saturating_mul(disk.block_size) as f64;
    let all_used: f64 = sizes.iter().map(|(_, disk)| used(disk)).sum();
    let all: f64 = sizes.iter().map(|(_, disk)| total(disk)).sum();
    // Bytes that a set holds beyond its fair share.
    let surplus = |disk: &StatFs| used(disk) - total(disk) * all_used / all.max(1.0);
    let own = sizes.iter().find(|(set, _)| *set == this);
    let own = own.map_or(0.0, |(_, disk)| {
        match surplus(disk) > total(disk) * TOLERANCE {
            true => surplus(disk),
            false => 0.0,
        }
    });
    let others = sizes.iter().filter(|(set, _)| *set != this);
    let emptiest = others.min_by(|one, other| surplus(&one.1).total_cmp(&surplus(&other.1)));
    let all_surplus: f64 = sizes.iter().map(|(_, disk)| surplus(disk).max(0.0)).sum();
    match emptiest {
        // Other sets may migrate to the same target.
        Some((to, disk)) if own > 0.0 && surplus(disk) < 0.0 => Share::Surplus {
            bytes: (own * (-surplus(disk) / all_surplus).min(1.0)) as u64,
            to: *to,
        },
        _ => Share::Fair,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surplus_migrates_to_the_emptiest_set() {
        let disk = |set, used: u64, total: u64| {
            let free = total - used;
            let disk = StatFs {
                block_size: 1,
                blocks: total,
                blocks_free: free,
                blocks_available: free,
                ..StatFs::default()
            };
            (SetIndex(set), disk)
        };
        let shares = |sizes: &[(SetIndex, StatFs)]| {
            let of = |(set, _): &(SetIndex, StatFs)| share_of(*set, sizes);
            sizes.iter().map(of).collect::<Vec<Share>>()
        };
        let gives = |bytes, to| Share::Surplus {
            bytes,
            to: SetIndex(to),
        };
        let new = [disk(0, 600, 1000), disk(1, 600, 1000), disk(2, 0, 1000)];
        assert_eq!(shares(&new), [gives(200, 2), gives(200, 2), Share::Fair]);
        let two_new = [disk(0, 900, 1000), disk(1, 0, 1000), disk(2, 0, 1000)];
        assert_eq!(shares(&two_new)[0], gives(300, 1));
        let larger = [disk(0, 300, 1000), disk(1, 900, 3000)];
        assert_eq!(shares(&larger), [Share::Fair; 2]);
        let nearly = [disk(0, 310, 1000), disk(1, 290, 1000)];
        assert_eq!(shares(&nearly), [Share::Fair; 2]);
        assert_eq!(shares(&[disk(0, 5, 10)]), [Share::Fair]);
    }
}
