//! Runs the placement code on typical trees in volumes of 2 to 1,000 replica sets. Measures the
//! balance, the share of pointers, and the share of objects that a new set takes over.

use mortar_common::placement::policy::{
    Depth, LocalEntries, NewKind, ParentInfo, Placement, PlacementPolicy, SetSelector, SetSpace,
    place_new,
};
use mortar_common::placement::{SetIndex, Slot};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// A model of a volume. The number of a directory's slot is the index of its set.
struct Volume {
    selector: SetSelector,
    random: StdRng,
    names: Vec<u64>,
    pointers: u64,
}

fn selector(sets: u32) -> SetSelector {
    let space = |set| SetSpace {
        set: SetIndex(set),
        total_bytes: 1 << 42,
        free_bytes: 1 << 42,
        total_inodes: 0,
        free_inodes: 0,
    };
    SetSelector::new((0..sets).map(space).collect())
}

fn directory(depth: Depth, slot: Slot) -> ParentInfo {
    ParentInfo {
        depth,
        policy: PlacementPolicy::None,
        spill_over: None,
        slot,
        entries: LocalEntries::default(),
        recent_file_bytes: 0,
    }
}

impl Volume {
    fn create(&mut self, parent: &mut ParentInfo, kind: NewKind) -> Slot {
        let slot = match place_new(parent, kind) {
            Placement::In(slot) => slot,
            Placement::Independent => {
                Slot::new(self.selector.choose(self.random.next_u64()).unwrap().0 as u16)
            }
        };
        self.names[usize::from(slot.get())] += 1;
        match slot == parent.slot {
            true => parent.entries.add(kind),
            false => self.pointers += 1,
        }
        slot
    }

    /// Creates `widths[0]` subdirectories, each with `widths[1]` of its own, and so on. Each leaf
    /// gets `files` files.
    fn tree(&mut self, parent: &mut ParentInfo, widths: &[u32], files: u32) {
        let Some((width, below)) = widths.split_first() else {
            return (0..files).for_each(|_| _ = self.create(parent, NewKind::File));
        };
        for _ in 0..*width {
            let slot = self.create(parent, NewKind::Directory);
            self.tree(&mut directory(Depth::Deeper, slot), below, files);
        }
    }
}

/// Returns the fullest set's names divided by the mean, and the share of pointers among all names.
fn place(widths: &[u32], files: u32, sets: u32) -> (f64, f64) {
    let mut volume = Volume {
        selector: selector(sets),
        random: StdRng::seed_from_u64(u64::from(sets)),
        names: vec![0; sets as usize],
        pointers: 0,
    };
    volume.tree(&mut directory(Depth::Root, Slot::new(0)), widths, files);
    let total = volume.names.iter().sum::<u64>() as f64;
    let fullest = *volume.names.iter().max().unwrap() as f64;
    (
        fullest * f64::from(sets) / total,
        volume.pointers as f64 / total,
    )
}

#[test]
fn trees_in_one_directory_spread_with_few_pointers() {
    println!("tree | sets | fullest / mean | pointers");
    for (name, widths, files, pointers_max) in [
        ("20,000 upload directories", &[1, 20_000][..], 5, 0.17),
        ("20,000 Maildirs", &[1, 20_000, 3], 10, 0.03),
        ("60 projects of 400 directories", &[1, 60, 20, 20], 12, 0.07),
    ] {
        for (sets, fullest_max) in [(2, 1.1), (4, 1.1), (8, 1.15), (100, 1.6), (1_000, 4.0)] {
            let (fullest, pointers) = place(widths, files, sets);
            println!("{name} | {sets} | {fullest:.2} | {:.1} %", pointers * 100.0);
            assert!(fullest <= fullest_max && pointers <= pointers_max);
        }
    }
    assert!(place(&[1], 20_000, 4).0 < 1.1, "a flat directory");
    assert_eq!(
        place(&[1, 3], 256, 1_000).0.round(),
        1_000.0,
        "a small tree"
    );
}

#[test]
fn a_new_set_takes_only_its_share_of_the_hashes() {
    for (sets, more) in [(2, 1), (10, 1), (1_000, 100)] {
        let (before, after, hashes) = (selector(sets), selector(sets + more), 10_000);
        let chosen = (0..hashes).map(|hash| (before.choose(hash), after.choose(hash)));
        let moved: Vec<_> = chosen.filter(|(old, new)| old != new).collect();
        assert!(moved.iter().all(|(_, new)| *new >= Some(SetIndex(sets))));
        let share = moved.len() as f64 / hashes as f64;
        let ideal = f64::from(more) / f64::from(sets + more);
        println!("{sets} + {more} sets: {share:.3} of the hashes move, ideally {ideal:.3}");
        assert!((share / ideal - 1.0).abs() < 0.1);
    }
}
