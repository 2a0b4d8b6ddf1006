//! Simulates the placement of typical trees in volumes of 2 to 1,000 replica sets. Measures the
//! balance, the share of changes that span two sets, the data moved when a set is added, and the
//! cost of a decision.

use std::collections::HashMap;
use std::time::Instant;

use mortar_common::placement::begin::{Begin, Depth, Directory, New, Room, Rooms, Wish, begin};
use mortar_common::placement::even_out::{even_out, moved};
use mortar_common::placement::{Layout, SLOTS, Slot};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

const GIB: u64 = 1 << 30;
/// Clients refresh the sets' free space after this many independent placements.
const TOLD_EVERY: u32 = 8;
const SET_BYTES: u64 = 4096 * GIB;

/// A model of a volume for placement. Similar files in the same slot are added as one batch.
struct Volume {
    layout: Layout,
    rooms: Vec<Room>,
    /// The sets' space as last reported to clients.
    told: Rooms,
    told_ago: u32,
    slot_bytes: Vec<u64>,
    filling: Vec<Slot>,
    random: StdRng,
    names: u64,
    /// The number of entries whose object is in a different set than their directory.
    pointers: u64,
    /// The number of entries renamed to another directory, and of those that crossed sets.
    renamed: u64,
    renamed_far: u64,
}

/// A simulated directory.
#[derive(Clone, Copy)]
struct Folder {
    slot: Slot,
    depth: Depth,
    wish: Wish,
}

impl Volume {
    fn new(sets: u32, seed: u64) -> (Volume, Folder) {
        let layout = Layout::even(sets);
        let mut random = StdRng::seed_from_u64(seed);
        let filling = (0..sets).map(|set| {
            let hash = random.next_u64();
            let set = mortar_common::placement::SetIndex(set);
            layout.slot_in(set, hash).expect("every set has slots")
        });
        let filling = filling.collect();
        let room = Room {
            free_bytes: SET_BYTES,
            used_bytes: 0,
        };
        let volume = Volume {
            rooms: vec![room; sets as usize],
            told: Rooms::new(vec![room; sets as usize]),
            told_ago: 0,
            slot_bytes: vec![0; usize::from(SLOTS)],
            filling,
            layout,
            random,
            names: 0,
            pointers: 0,
            renamed: 0,
            renamed_far: 0,
        };
        let root = Folder {
            slot: Slot::default(),
            depth: Depth::Root,
            wish: Wish::None,
        };
        (volume, root)
    }

    fn set_of(&self, slot: Slot) -> usize {
        self.layout.set_of(slot).0 as usize
    }

    fn slot_for(&mut self, parent: &Folder, new: New, recent_file_bytes: u64) -> Slot {
        let set = self.set_of(parent.slot);
        let bytes = |volume: &Volume, slot: Slot| volume.slot_bytes[usize::from(slot.get())];
        if bytes(self, self.filling[set]) >= 64 * GIB {
            let hash = self.random.next_u64();
            let set_index = mortar_common::placement::SetIndex(set as u32);
            self.filling[set] = self.layout.slot_in(set_index, hash).expect("a slot");
        }
        let directory = Directory {
            depth: parent.depth,
            wish: parent.wish,
            refuge: None,
            slot: parent.slot,
            slot_bytes: bytes(self, parent.slot),
            filling: self.filling[set],
            recent_file_bytes,
        };
        match begin(&directory, new) {
            Begin::In(slot) => slot,
            Begin::Apart => {
                self.told_ago += 1;
                if self.told_ago == TOLD_EVERY {
                    self.told = Rooms::new(self.rooms.clone());
                    self.told_ago = 0;
                }
                let hash = self.random.next_u64();
                self.told.draw(hash, &self.layout).expect("a set has free space")
            }
        }
    }

    fn put(&mut self, parent: &Folder, slot: Slot, names: u64, bytes: u64) {
        let set = self.set_of(slot);
        self.slot_bytes[usize::from(slot.get())] += bytes;
        self.rooms[set].used_bytes += bytes;
        self.rooms[set].free_bytes = self.rooms[set].free_bytes.saturating_sub(bytes);
        self.names += names;
        if set != self.set_of(parent.slot) {
            self.pointers += names;
        }
    }

    fn folder(&mut self, parent: &Folder) -> Folder {
        let slot = self.slot_for(parent, New::Folder, 0);
        self.put(parent, slot, 1, 4096);
        Folder {
            slot,
            depth: match parent.depth {
                Depth::Root => Depth::Top,
                Depth::Top | Depth::Deeper => Depth::Deeper,
            },
            wish: parent.wish,
        }
    }

    /// Creates `count` files of `file_bytes` each in `parent`, one after the other.
    fn files(&mut self, parent: &Folder, count: u64, file_bytes: u64) {
        // Small files are added in batches, small enough not to skip a change in placement.
        let at_once = (GIB / file_bytes.max(1)).clamp(1, 100_000);
        let mut made = 0;
        while made < count {
            let recent = if made < 8 { 0 } else { file_bytes };
            let names = match parent.depth {
                Depth::Root => 1,
                Depth::Top | Depth::Deeper if made < 8 => 1,
                Depth::Top | Depth::Deeper => at_once.min(count - made),
            };
            let slot = self.slot_for(parent, New::File, recent);
            self.put(parent, slot, names, names * file_bytes);
            made += names;
        }
    }

    fn rename(&mut self, from: &Folder, to: &Folder, names: u64) {
        self.renamed += names;
        if self.set_of(from.slot) != self.set_of(to.slot) {
            self.renamed_far += names;
        }
    }

    /// Returns the used bytes of the fullest replica set divided by the mean.
    fn unevenness(&self) -> f64 {
        let used = || self.rooms.iter().map(|room| room.used_bytes as f64);
        let mean = used().sum::<f64>() / self.rooms.len() as f64;
        used().fold(0.0, f64::max) / mean
    }

    /// Adds a replica set and rebalances. Returns the bytes moved divided by the new set's fair
    /// share.
    fn grow(&mut self) -> f64 {
        let sets = self.rooms.len() + 1;
        let moves = even_out(&self.layout, &self.slot_bytes, &vec![SET_BYTES; sets]);
        let bytes = moves
            .iter()
            .map(|one| self.slot_bytes[usize::from(one.slot.get())]);
        let fair = self.slot_bytes.iter().sum::<u64>() as f64 / sets as f64;
        let share = bytes.sum::<u64>() as f64 / fair;
        self.layout = moved(&self.layout, &moves);
        self.rooms = vec![
            Room {
                free_bytes: SET_BYTES,
                used_bytes: 0,
            };
            sets
        ];
        for slot in 0..SLOTS {
            let set = self.set_of(Slot::new(slot));
            self.rooms[set].used_bytes += self.slot_bytes[usize::from(slot)];
        }
        share
    }
}

type Tree = fn(&mut Volume, &Folder);

const TREES: &[(&str, Tree)] = &[
    ("200 home directories in the root", |volume, root| {
        for _ in 0..200 {
            let home = volume.folder(root);
            let below: Vec<Folder> = (0..8).map(|_| volume.folder(&home)).collect();
            let file_bytes = 1 << (17 + volume.random.next_u64() % 7);
            for folder in &below {
                volume.files(folder, 1_000, file_bytes);
            }
            volume.rename(&below[0], &below[1], 50);
        }
    }),
    ("100,000 upload directories in /uploads", |volume, root| {
        let uploads = volume.folder(root);
        for _ in 0..100_000 {
            let folder = volume.folder(&uploads);
            volume.files(&folder, 5, 200_000);
        }
    }),
    (
        "10,000 maildirs, each message renamed twice",
        |volume, root| {
            for _ in 0..10_000 {
                let user = volume.folder(root);
                let [tmp, new, cur] = [(); 3].map(|()| volume.folder(&user));
                volume.files(&tmp, 500, 60_000);
                volume.rename(&tmp, &new, 500);
                volume.rename(&new, &cur, 500);
            }
        },
    ),
    (
        "40 images of 50 GiB in a directory with the spread policy",
        |volume, root| {
            let images = Folder {
                wish: Wish::Spread,
                ..volume.folder(root)
            };
            volume.files(&images, 40, 50 * GIB);
        },
    ),
    (
        "30 hard-linked snapshots with the together policy",
        |volume, root| {
            let backup = Folder {
                wish: Wish::Together,
                ..volume.folder(root)
            };
            let mut last = volume.folder(&backup);
            volume.files(&last, 200_000, 1_000_000);
            for _ in 1..30 {
                let next = volume.folder(&backup);
                volume.rename(&last, &next, 200_000);
                last = next;
            }
        },
    ),
    ("one deep source tree", |volume, root| {
        let mut folder = volume.folder(root);
        for _ in 0..20 {
            folder = volume.folder(&folder);
            volume.files(&folder, 4_000, 16_000);
        }
    }),
    (
        "100 million small files in 2,000 projects",
        |volume, root| {
            for _ in 0..2_000 {
                let mut folder = volume.folder(root);
                for _ in 0..10 {
                    folder = volume.folder(&folder);
                    volume.files(&folder, 5_000, 4_000);
                }
            }
        },
    ),
];

struct Row {
    unevenness: f64,
    pointers: f64,
    renamed_far: f64,
    moved: f64,
    names: u64,
}

fn place(tree: Tree, sets: u32) -> Row {
    let (mut volume, root) = Volume::new(sets, 7 * u64::from(sets));
    tree(&mut volume, &root);
    Row {
        unevenness: volume.unevenness(),
        pointers: volume.pointers as f64 / volume.names as f64,
        renamed_far: volume.renamed_far as f64 / volume.renamed.max(1) as f64,
        names: volume.names,
        moved: volume.grow(),
    }
}

#[test]
fn typical_trees_are_spread_and_stay_whole() {
    println!("tree | sets | fullest | names elsewhere | moves far | moved by one more set");
    let mut rows = HashMap::new();
    for (name, tree) in TREES {
        for sets in [2, 3, 10, 100, 1_000] {
            let row = place(*tree, sets);
            println!(
                "{name} | {sets} | {:.2} | {:.1} % | {:.0} % | {:.2}",
                row.unevenness,
                row.pointers * 100.0,
                row.renamed_far * 100.0,
                row.moved
            );
            rows.insert((*name, sets), row);
        }
    }
    let row = |tree: usize, sets| &rows[&(TREES[tree].0, sets)];
    for sets in [2, 3, 10] {
        // Many trees are spread evenly, and work within a tree stays in one set.
        assert!(row(0, sets).unevenness < 1.5);
        assert!(row(1, sets).unevenness < 1.1);
        assert!(row(2, sets).unevenness < 1.1);
        assert!(row(6, sets).unevenness < 1.2);
        for tree in [0, 2, 5, 6] {
            assert!(row(tree, sets).pointers < 0.01, "{}", TREES[tree].0);
        }
        assert_eq!(row(2, sets).renamed_far, 0.0, "a maildir rename crossed sets");
        assert_eq!(row(4, sets).renamed_far, 0.0, "a hard link crossed sets");
        // A new set takes its share and no more.
        for tree in [0, 1, 2, 6] {
            assert!(
                (0.7..1.1).contains(&row(tree, sets).moved),
                "{}",
                TREES[tree].0
            );
        }
    }
    assert!(row(6, 2).names > 100_000_000);
}

#[test]
fn deciding_costs_less_than_a_request() {
    const NAMES: u64 = 200_000;
    for sets in [2_u32, 20, 1_000] {
        let (volume, _) = Volume::new(sets, 1);
        let began = Instant::now();
        let mut random = StdRng::seed_from_u64(5);
        let drawn = (0..NAMES).filter_map(|_| volume.told.draw(random.next_u64(), &volume.layout));
        assert_eq!(drawn.count() as u64, NAMES);
        let each = began.elapsed() / NAMES as u32;
        println!("{sets} sets: {each:?} per placement");
        assert!(each.as_micros() < 100, "{each:?}");
    }
}
