//! The placement policy for new objects. No other module encodes policy, and existing objects are
//! unaffected by it, so the rules may change in any release.
//!
//! Nearly all work happens within one directory, so a small directory stays in one replica set. The
//! entries of a wide directory are hashed, which spreads a large tree at every depth.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{SLOTS, SetIndex, Slot};

/// A directory keeps this many subdirectories in its own replica set.
pub const LOCAL_DIRECTORIES: u32 = 4;
/// A directory keeps this many other entries in its own replica set.
pub const LOCAL_FILES: u32 = 256;
/// New files are placed independently if the recent files in their directory average at least this
/// size.
const BIG_FILE_BYTES: u64 = 16 << 20;

/// A replica set is nearly full when less than 1/N of its capacity is free. It then gets no new
/// objects while another set has more free space.
const NEARLY_FULL_DIVISOR: u64 = 10;

/// Returns whether `free` is less than a tenth of `total`. Both are in bytes, or both in inodes.
pub fn is_nearly_full(free: u64, total: u64) -> bool {
    free < total / NEARLY_FULL_DIVISOR
}

/// The depth of a directory in the volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Depth {
    /// The root directory.
    Root,
    /// Any other directory.
    Deeper,
}

/// The approximate number of a directory's entries whose objects are in its own replica set.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LocalEntries {
    /// Subdirectories.
    pub directories: u32,
    /// All other entries.
    pub files: u32,
}

impl LocalEntries {
    /// Counts one more directory entry of `kind`.
    pub fn add(&mut self, kind: NewKind) {
        let count = match kind {
            NewKind::Directory => &mut self.directories,
            NewKind::File => &mut self.files,
        };
        *count = count.saturating_add(1);
    }

    /// Returns whether the directory has reached its limit of local entries of `kind`, so that
    /// further ones are spread over the replica sets by hash.
    pub fn is_full(self, kind: NewKind) -> bool {
        match kind {
            NewKind::Directory => self.directories >= LOCAL_DIRECTORIES,
            NewKind::File => self.files >= LOCAL_FILES,
        }
    }
}

/// The placement policy that a user has set on a directory with the xattr
/// [`PlacementPolicy::XATTR`], or on the volume with `cluster.placement`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PlacementPolicy {
    /// No policy is set.
    #[default]
    None,
    /// All new objects stay in the directory's replica set.
    Together,
    /// Each new file is placed independently of the directory.
    Spread,
}

impl PlacementPolicy {
    /// The name of the xattr that holds the policy.
    pub const XATTR: &str = "user.mortar.placement";

    /// Parses the value of the placement xattr. Returns `None` unless it is `together` or `spread`.
    pub fn parse(value: &[u8]) -> Option<PlacementPolicy> {
        match value.trim_ascii() {
            b"together" => Some(PlacementPolicy::Together),
            b"spread" => Some(PlacementPolicy::Spread),
            _ => None,
        }
    }
}

/// The kind of object being created.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NewKind {
    /// A directory.
    Directory,
    /// Any object other than a directory.
    File,
}

/// The inputs for placing a new object, as known to the parent directory's home set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ParentInfo {
    /// Whether the directory is the root.
    pub depth: Depth,
    /// The placement policy set on the directory.
    pub policy: PlacementPolicy,
    /// The spill-over target if the directory's set is nearly full: a slot of a set that is not.
    pub spill_over: Option<Slot>,
    /// The directory's slot.
    pub slot: Slot,
    /// Its entries in its own set.
    pub entries: LocalEntries,
    /// The mean size of the files recently created in the directory; 0 = too few samples.
    pub recent_file_bytes: u64,
}

/// The placement decision for a new object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Placement {
    /// Place the object in this slot.
    In(Slot),
    /// Choose a replica set independently of the parent directory; see [`SetSelector::choose`].
    Independent,
}

/// Wire codes of a placement. A code from `CODE_SLOTS` up is a slot number plus `CODE_SLOTS`.
const CODE_HERE: u32 = 0;
const CODE_INDEPENDENT: u32 = 1;
const CODE_SLOTS: u32 = 2;

impl Placement {
    /// Encodes the placement decision for a new object as the wire code that is sent to clients: 0
    /// for `parent_slot` (the parent directory's hash slot), 1 for placement independent of the
    /// parent, and otherwise the slot number plus 2.
    pub fn code(self, parent_slot: Slot) -> u32 {
        match self {
            Placement::In(slot) if slot == parent_slot => CODE_HERE,
            Placement::In(slot) => CODE_SLOTS + u32::from(slot.get()),
            Placement::Independent => CODE_INDEPENDENT,
        }
    }

    /// Decodes a wire code produced by [`Placement::code`]. An invalid code yields placement in
    /// `parent_slot`, the parent directory's hash slot.
    pub fn from_code(code: u32, parent_slot: Slot) -> Placement {
        match code {
            CODE_INDEPENDENT => Placement::Independent,
            CODE_HERE => Placement::In(parent_slot),
            slot => match u16::try_from(slot - CODE_SLOTS) {
                Ok(slot) if slot < SLOTS => Placement::In(Slot::new(slot)),
                _ => Placement::In(parent_slot),
            },
        }
    }
}

/// Decides whether a new file or subdirectory is stored with its parent `directory` or placed
/// independently, in any replica set. A placement policy set by the user overrides the defaults.
///
/// By default, the object stays with its parent, or spills over if space is short. These objects are
/// placed independently instead:
/// - entries of the root directory;
/// - subdirectories after the first [`LOCAL_DIRECTORIES`], and files after the first [`LOCAL_FILES`];
/// - files in a directory whose recent files were large.
pub fn place_new(directory: &ParentInfo, kind: NewKind) -> Placement {
    let is_wide = directory.depth == Depth::Root
        || directory.entries.is_full(kind) && directory.spill_over.is_none();
    let is_independent = match (directory.policy, kind) {
        (PlacementPolicy::Together, _) => false,
        (PlacementPolicy::Spread, NewKind::File) => true,
        (PlacementPolicy::None, NewKind::File) => {
            is_wide || directory.recent_file_bytes >= BIG_FILE_BYTES
        }
        (PlacementPolicy::Spread | PlacementPolicy::None, NewKind::Directory) => is_wide,
    };
    match is_independent {
        true => Placement::Independent,
        false => Placement::In(directory.spill_over.unwrap_or(directory.slot)),
    }
}

/// The space of a replica set that is available for new objects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SetSpace {
    /// The set.
    pub set: SetIndex,
    /// Its capacity.
    pub total_bytes: u64,
    /// Its free bytes.
    pub free_bytes: u64,
    /// Its inodes; 0 = unlimited.
    pub total_inodes: u64,
    /// Its free inodes.
    pub free_inodes: u64,
}

impl SetSpace {
    fn is_full(&self) -> bool {
        self.free_bytes == 0 || self.total_inodes > 0 && self.free_inodes == 0
    }

    fn is_nearly_full(&self) -> bool {
        is_nearly_full(self.free_bytes, self.total_bytes)
            || is_nearly_full(self.free_inodes, self.total_inodes)
    }
}

/// Maps hashes to replica sets by weighted rendezvous hashing.
#[derive(Clone, Debug)]
pub struct SetSelector {
    /// The eligible sets and their weights.
    weights: Vec<(SetIndex, f64)>,
    valid_for_bytes: u64,
}

impl SetSelector {
    /// Creates a selector that weights `sets` by capacity, and leaves out the nearly full ones. If all
    /// are nearly full, it weights them by free space.
    pub fn new(mut sets: Vec<SetSpace>) -> Self {
        sets.retain(|it| !it.is_full());
        let roomy = sets.iter().filter(|it| !it.is_nearly_full());
        let mut weights: Vec<_> = roomy.map(|it| (it.set, it.total_bytes as f64)).collect();
        if weights.is_empty() {
            weights.extend(sets.iter().map(|it| (it.set, it.free_bytes as f64)));
        }
        let eligible = sets
            .iter()
            .filter(|it| weights.iter().any(|(set, _)| *set == it.set));
        let valid_for_bytes = eligible
            .map(|it| it.free_bytes / 4)
            .min()
            .unwrap_or(u64::MAX);
        SetSelector {
            weights,
            valid_for_bytes,
        }
    }

    /// Returns how many bytes may be written before the selector should be created again, because a
    /// set may have become nearly full.
    pub fn valid_for_bytes(&self) -> u64 {
        self.valid_for_bytes
    }

    /// Returns the set for an object with the name hash `hash`, or `None` if no set has free space.
    pub fn choose(&self, hash: u64) -> Option<SetIndex> {
        let score = |&(set, weight): &(SetIndex, f64)| {
            let draw = xxh3_64_with_seed(&hash.to_le_bytes(), u64::from(set.0));
            // The least of exponentially distributed scores wins in proportion to its rate.
            let uniform = (draw as f64 + 1.0) / 2f64.powi(64);
            (-uniform.ln() / weight, set)
        };
        let scores = self.weights.iter().map(score);
        let least = scores.min_by(|one, other| one.0.total_cmp(&other.0));
        least.map(|(_, set)| set)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: Slot = Slot(7);

    fn directory(directories: u32, files: u32) -> ParentInfo {
        ParentInfo {
            depth: Depth::Deeper,
            policy: PlacementPolicy::None,
            spill_over: None,
            slot: HERE,
            entries: LocalEntries { directories, files },
            recent_file_bytes: 0,
        }
    }

    #[test]
    fn wide_directories_are_hashed_unless_a_policy_says_otherwise() {
        use Placement::{In, Independent};
        use PlacementPolicy::{Spread, Together};
        let (small, wide) = (directory(3, 255), directory(4, 256));
        let (depth, recent_file_bytes, spill_over) = (Depth::Root, BIG_FILE_BYTES, Some(Slot(9)));
        for (directory, file, subdirectory) in [
            (small, In(HERE), In(HERE)),
            (directory(4, 0), In(HERE), Independent),
            (directory(0, 256), Independent, In(HERE)),
            (ParentInfo { depth, ..small }, Independent, Independent),
            (
                ParentInfo {
                    recent_file_bytes,
                    ..small
                },
                Independent,
                In(HERE),
            ),
            (
                ParentInfo {
                    spill_over,
                    ..small
                },
                In(Slot(9)),
                In(Slot(9)),
            ),
            (
                ParentInfo {
                    policy: Spread,
                    ..small
                },
                Independent,
                In(HERE),
            ),
            (
                ParentInfo {
                    policy: Together,
                    depth,
                    recent_file_bytes,
                    ..wide
                },
                In(HERE),
                In(HERE),
            ),
            (
                ParentInfo {
                    policy: Together,
                    spill_over,
                    ..wide
                },
                In(Slot(9)),
                In(Slot(9)),
            ),
        ] {
            let placed = [NewKind::File, NewKind::Directory].map(|it| place_new(&directory, it));
            assert_eq!(placed, [file, subdirectory], "{directory:?}");
        }
        assert_eq!(PlacementPolicy::parse(b"together\n"), Some(Together));
        assert_eq!(PlacementPolicy::parse(b"spread"), Some(Spread));
        assert_eq!(PlacementPolicy::parse(b"Spread it"), None);
    }

    #[test]
    fn placement_round_trips_through_its_wire_code() {
        let last = Slot::new(SLOTS - 1);
        for placement in [
            Placement::Independent,
            Placement::In(HERE),
            Placement::In(Slot(8)),
            Placement::In(Slot::new(0)),
            Placement::In(last),
        ] {
            assert_eq!(Placement::from_code(placement.code(HERE), HERE), placement);
        }
        assert_eq!(Placement::In(HERE).code(HERE), 0);
        let beyond = Placement::In(last).code(HERE) + 1;
        for invalid in [beyond, u32::MAX] {
            assert_eq!(Placement::from_code(invalid, HERE), Placement::In(HERE));
        }
    }

    #[test]
    fn sets_with_room_are_chosen_in_proportion_to_capacity() {
        let percent = |sets: [(u64, u64, u64); 2]| {
            let space = |(set, (total_bytes, free_bytes, free_inodes))| SetSpace {
                set: SetIndex(set),
                total_bytes,
                free_bytes,
                total_inodes: 1000,
                free_inodes,
            };
            let selector = SetSelector::new((0..).zip(sets).map(space).collect());
            let chosen: Option<Vec<_>> = (0..40_000).map(|hash| selector.choose(hash)).collect();
            Some((chosen?.iter().filter(|it| it.0 == 1).count() + 1000) / 2000 * 5)
        };
        assert_eq!(percent([(1000, 900, 500), (3000, 400, 500)]), Some(75));
        assert_eq!(percent([(1000, 99, 500), (1000, 100, 500)]), Some(100));
        assert_eq!(percent([(1000, 900, 500), (1000, 900, 99)]), Some(0));
        assert_eq!(percent([(1000, 60, 500), (1000, 20, 500)]), Some(25));
        assert_eq!(percent([(1000, 0, 500), (1000, 900, 0)]), None);
    }
}
