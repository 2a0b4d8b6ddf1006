//! Simulates the placement of new objects for typical trees in volumes of 2 to 1,000 replica sets.
//! Measures the balance, the share of changes that span two sets, and the cost of a decision.

use std::collections::HashMap;
use std::time::Instant;

use mortar_common::placement::policy::{
    Depth, NewKind, ParentInfo, Placement, PlacementPolicy, SetSelector, SetSpace, place_new,
};
use mortar_common::placement::{Layout, SLOTS, Slot};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

const GIB: u64 = 1 << 30;
/// Clients refresh the sets' free space after this many independent placements.
const REFRESH_INTERVAL: u32 = 8;
const SET_BYTES: u64 = 4096 * GIB;

/// A model of a volume for placement. Similar files in the same slot are added as one batch.
struct Volume {
    layout: Layout,
    spaces: Vec<SetSpace>,
    /// The sets' space as last reported to clients.
    selector: SetSelector,
    since_refresh: u32,
    slot_bytes: Vec<u64>,
    overflow_slots: Vec<Slot>,
    random: StdRng,
    names: u64,
    /// The number of entries whose object is in a different set than their directory.
    pointers: u64,
    /// The number of entries renamed to another directory, and of those that crossed sets.
    renamed: u64,
    cross_set_renames: u64,
}

/// A simulated directory.
#[derive(Clone, Copy)]
struct SimDirectory {
    slot: Slot,
    depth: Depth,
    policy: PlacementPolicy,
}

impl Volume {
    fn new(sets: u32, seed: u64) -> (Volume, SimDirectory) {
        let layout = Layout::even(sets);
        let mut random = StdRng::seed_from_u64(seed);
        let overflow_slots = (0..sets).map(|set| {
            let hash = random.next_u64();
            let set = mortar_common::placement::SetIndex(set);
            layout.slot_in(set, hash).expect("every set has slots")
        });
        let overflow_slots = overflow_slots.collect();
        let space = SetSpace {
            free_bytes: SET_BYTES,
            used_bytes: 0,
        };
        let volume = Volume {
            spaces: vec![space; sets as usize],
            selector: SetSelector::new(vec![space; sets as usize]),
            since_refresh: 0,
            slot_bytes: vec![0; usize::from(SLOTS)],
            overflow_slots,
            layout,
            random,
            names: 0,
            pointers: 0,
            renamed: 0,
            cross_set_renames: 0,
        };
        let root = SimDirectory {
            slot: Slot::default(),
            depth: Depth::Root,
            policy: PlacementPolicy::None,
        };
        (volume, root)
    }

    fn set_of(&self, slot: Slot) -> usize {
        self.layout.set_of(slot).0 as usize
    }

    fn slot_for(&mut self, parent: &SimDirectory, new: NewKind, recent_file_bytes: u64) -> Slot {
        let set = self.set_of(parent.slot);
        let bytes = |volume: &Volume, slot: Slot| volume.slot_bytes[usize::from(slot.get())];
        if bytes(self, self.overflow_slots[set]) >= 64 * GIB {
            let hash = self.random.next_u64();
            let set_index = mortar_common::placement::SetIndex(set as u32);
            self.overflow_slots[set] = self.layout.slot_in(set_index, hash).expect("a slot");
        }
        let directory = ParentInfo {
            depth: parent.depth,
            policy: parent.policy,
            spill_over: None,
            slot: parent.slot,
            slot_bytes: bytes(self, parent.slot),
            overflow_slot: self.overflow_slots[set],
            recent_file_bytes,
        };
        match place_new(&directory, new) {
            Placement::In(slot) => slot,
            Placement::Independent => {
                self.since_refresh += 1;
                if self.since_refresh == REFRESH_INTERVAL {
                    self.selector = SetSelector::new(self.spaces.clone());
                    self.since_refresh = 0;
                }
                let hash = self.random.next_u64();
                self.selector
                    .choose_slot(hash, &self.layout)
                    .expect("a set has free space")
            }
        }
    }

    fn put(&mut self, parent: &SimDirectory, slot: Slot, names: u64, bytes: u64) {
        let set = self.set_of(slot);
        self.slot_bytes[usize::from(slot.get())] += bytes;
        self.spaces[set].used_bytes += bytes;
        self.spaces[set].free_bytes = self.spaces[set].free_bytes.saturating_sub(bytes);
        self.names += names;
        if set != self.set_of(parent.slot) {
            self.pointers += names;
        }
    }

    fn mkdir(&mut self, parent: &SimDirectory) -> SimDirectory {
        let slot = self.slot_for(parent, NewKind::Directory, 0);
        self.put(parent, slot, 1, 4096);
        SimDirectory {
            slot,
            depth: match parent.depth {
                Depth::Root => Depth::Top,
                Depth::Top | Depth::Deeper => Depth::Deeper,
            },
            policy: parent.policy,
        }
    }

    /// Creates `count` files of `file_bytes` each in `parent`, one after the other.
    fn files(&mut self, parent: &SimDirectory, count: u64, file_bytes: u64) {
        // Small files are added in batches, small enough not to skip a change in placement.
        let at_once = (GIB / file_bytes.max(1)).clamp(1, 100_000);
        let mut created = 0;
        while created < count {
            let recent = if created < 8 { 0 } else { file_bytes };
            let names = match parent.depth {
                Depth::Root => 1,
                Depth::Top | Depth::Deeper if created < 8 => 1,
                Depth::Top | Depth::Deeper => at_once.min(count - created),
            };
            let slot = self.slot_for(parent, NewKind::File, recent);
            self.put(parent, slot, names, names * file_bytes);
            created += names;
        }
    }

    fn rename(&mut self, from: &SimDirectory, to: &SimDirectory, names: u64) {
        self.renamed += names;
        if self.set_of(from.slot) != self.set_of(to.slot) {
            self.cross_set_renames += names;
        }
    }

    /// Returns the used bytes of the fullest replica set divided by the mean.
    fn imbalance(&self) -> f64 {
        let used = || self.spaces.iter().map(|space| space.used_bytes as f64);
        let mean = used().sum::<f64>() / self.spaces.len() as f64;
        used().fold(0.0, f64::max) / mean
    }
}

type Tree = fn(&mut Volume, &SimDirectory);

const TREES: &[(&str, Tree)] = &[
    ("200 home directories in the root", |volume, root| {
        for _ in 0..200 {
            let home = volume.mkdir(root);
            let below: Vec<SimDirectory> = (0..8).map(|_| volume.mkdir(&home)).collect();
            let file_bytes = 1 << (17 + volume.random.next_u64() % 7);
            for folder in &below {
                volume.files(folder, 1_000, file_bytes);
            }
            volume.rename(&below[0], &below[1], 50);
        }
    }),
    ("100,000 upload directories in /uploads", |volume, root| {
        let uploads = volume.mkdir(root);
        for _ in 0..100_000 {
            let folder = volume.mkdir(&uploads);
            volume.files(&folder, 5, 200_000);
        }
    }),
    (
        "10,000 maildirs, each message renamed twice",
        |volume, root| {
            for _ in 0..10_000 {
                let user = volume.mkdir(root);
                let [tmp, new, cur] = [(); 3].map(|()| volume.mkdir(&user));
                volume.files(&tmp, 500, 60_000);
                volume.rename(&tmp, &new, 500);
                volume.rename(&new, &cur, 500);
            }
        },
    ),
    (
        "40 images of 50 GiB in a directory with the spread policy",
        |volume, root| {
            let images = SimDirectory {
                policy: PlacementPolicy::Spread,
                ..volume.mkdir(root)
            };
            volume.files(&images, 40, 50 * GIB);
        },
    ),
    (
        "30 hard-linked snapshots with the together policy",
        |volume, root| {
            let backup = SimDirectory {
                policy: PlacementPolicy::Together,
                ..volume.mkdir(root)
            };
            let mut last = volume.mkdir(&backup);
            volume.files(&last, 200_000, 1_000_000);
            for _ in 1..30 {
                let next = volume.mkdir(&backup);
                volume.rename(&last, &next, 200_000);
                last = next;
            }
        },
    ),
    ("one deep source tree", |volume, root| {
        let mut folder = volume.mkdir(root);
        for _ in 0..20 {
            folder = volume.mkdir(&folder);
            volume.files(&folder, 4_000, 16_000);
        }
    }),
    (
        "100 million small files in 2,000 projects",
        |volume, root| {
            for _ in 0..2_000 {
                let mut folder = volume.mkdir(root);
                for _ in 0..10 {
                    folder = volume.mkdir(&folder);
                    volume.files(&folder, 5_000, 4_000);
                }
            }
        },
    ),
];

struct Row {
    imbalance: f64,
    pointers: f64,
    cross_set_renames: f64,
    names: u64,
}

fn place(tree: Tree, sets: u32) -> Row {
    let (mut volume, root) = Volume::new(sets, 7 * u64::from(sets));
    tree(&mut volume, &root);
    Row {
        imbalance: volume.imbalance(),
        pointers: volume.pointers as f64 / volume.names as f64,
        cross_set_renames: volume.cross_set_renames as f64 / volume.renamed.max(1) as f64,
        names: volume.names,
    }
}

#[test]
fn typical_trees_are_balanced_and_kept_together() {
    println!("tree | sets | fullest | pointers | cross-set renames");
    let mut rows = HashMap::new();
    for (name, tree) in TREES {
        for sets in [2, 3, 10, 100, 1_000] {
            let row = place(*tree, sets);
            println!(
                "{name} | {sets} | {:.2} | {:.1} % | {:.0} %",
                row.imbalance,
                row.pointers * 100.0,
                row.cross_set_renames * 100.0,
            );
            rows.insert((*name, sets), row);
        }
    }
    let row = |tree: usize, sets| &rows[&(TREES[tree].0, sets)];
    for sets in [2, 3, 10] {
        // Many trees are spread evenly, and work within a tree stays in one set.
        assert!(row(0, sets).imbalance < 1.5);
        assert!(row(1, sets).imbalance < 1.1);
        assert!(row(2, sets).imbalance < 1.1);
        assert!(row(6, sets).imbalance < 1.2);
        for tree in [0, 2, 5, 6] {
            assert!(row(tree, sets).pointers < 0.01, "{}", TREES[tree].0);
        }
        assert_eq!(
            row(2, sets).cross_set_renames,
            0.0,
            "a maildir rename crossed sets"
        );
        assert_eq!(
            row(4, sets).cross_set_renames,
            0.0,
            "a hard link crossed sets"
        );
    }
    assert!(row(6, 2).names > 100_000_000);
}

#[test]
fn placement_costs_less_than_a_request() {
    const NAMES: u64 = 200_000;
    for sets in [2_u32, 20, 1_000] {
        let (volume, _) = Volume::new(sets, 1);
        let began = Instant::now();
        let mut random = StdRng::seed_from_u64(5);
        let drawn = (0..NAMES).filter_map(|_| {
            volume
                .selector
                .choose_slot(random.next_u64(), &volume.layout)
        });
        assert_eq!(drawn.count() as u64, NAMES);
        let each = began.elapsed() / NAMES as u32;
        println!("{sets} sets: {each:?} per placement");
        assert!(each.as_micros() < 100, "{each:?}");
    }
}
