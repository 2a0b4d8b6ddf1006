//! Identifiers. Each has its own type, so that they cannot be mixed up.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use crate::placement::{Layout, Slot};

/// Number of bits in a [`Gfid`] that hold the creation timestamp.
const CLOCK_BITS: u32 = 50;
/// Mask for the timestamp returned by [`Gfid::clock_us`].
pub(crate) const CLOCK_MASK: u64 = (1 << CLOCK_BITS) - 1;

/// Returns whether the gfid timestamp `one_us` is earlier than `other_us`, allowing for wraparound
/// every 35 years.
pub fn is_before(one_us: u64, other_us: u64) -> bool {
    let ahead_us = other_us.wrapping_sub(one_us) & CLOCK_MASK;
    ahead_us != 0 && ahead_us <= CLOCK_MASK / 2
}

/// Returns the later of two gfid timestamps, allowing for wraparound.
pub fn later(one_us: u64, other_us: u64) -> u64 {
    if is_before(one_us, other_us) {
        other_us
    } else {
        one_us
    }
}

/// The bits of a gfid's random half that encode its kind.
const KIND_MASK: u64 = 3;
/// Kind bit of a pointer.
const KIND_POINTER: u64 = 1;
/// Kind bit of an object whose slot does not determine its replica set.
const KIND_UNPLACED: u64 = 2;

/// The id of a file system object: a 14-bit slot, a 50-bit timestamp in µs, and 64 random bits.
///
/// Objects created together have adjacent ids, so their handles share a directory on the brick. The
/// slot determines the object's home set.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Message)]
pub struct Gfid {
    /// Slot and timestamp.
    #[prost(fixed64, tag = "1")]
    pub hi: u64,
    /// Random bits, also reported as `st_ino`.
    #[prost(fixed64, tag = "2")]
    pub lo: u64,
}

impl Gfid {
    /// The root directory of every volume.
    pub const ROOT: Gfid = Gfid { hi: 0, lo: 1 };
    /// The directory [`crate::name::SPLIT_BRAIN_DIR`], in volumes that have one.
    pub const SPLIT: Gfid = Gfid { hi: 0, lo: 2 };

    /// A replica set's directory [`crate::name::REMOTE_DIR`], which holds the objects whose directory
    /// entry is in another set.
    pub const REMOTE: Gfid = Gfid { hi: 0, lo: 3 };
    /// A replica set's directory [`crate::name::POINTERS_DIR`], with one subdirectory for each
    /// directory that contains pointers.
    pub const POINTERS: Gfid = Gfid { hi: 0, lo: 4 };

    /// The subdirectory of [`Gfid::POINTERS`] that holds the intents of renames to another replica
    /// set.
    pub const RENAME_INTENTS: Gfid = Gfid { hi: 1, lo: 9 };
    /// The subdirectory of [`Gfid::POINTERS`] that stages pointers about to replace an existing
    /// entry.
    pub const STAGED_POINTERS: Gfid = Gfid { hi: 1, lo: 13 };

    /// The subdirectory of [`Gfid::POINTERS`] in which release 0.2.0 kept forwarding records, for
    /// migrated files whose directory entry is in another replica set.
    pub const FORWARDING: Gfid = Gfid { hi: 1, lo: 17 };
    /// The subdirectory of [`Gfid::POINTERS`] that holds the records of migrations into and out of
    /// this set.
    pub const MIGRATIONS: Gfid = Gfid { hi: 1, lo: 25 };
    /// The subdirectory of [`Gfid::POINTERS`] that holds this set's decisions on renames that other
    /// sets have requested.
    pub const DECISIONS: Gfid = Gfid { hi: 1, lo: 29 };
    /// The subdirectory of [`Gfid::POINTERS`] that holds the superseded files of a restored set, until
    /// their data is in the quarantine.
    pub const SUPERSEDED: Gfid = Gfid { hi: 1, lo: 33 };

    /// Returns whether this gfid names a directory of which every replica set has its own instance:
    /// the root, or an internal directory in the root. Clients see the instance of the root's set.
    pub fn is_in_every_set(self) -> bool {
        self.hi == 0
    }

    /// Returns whether the hash slot in this gfid determines the object's replica set. Returns
    /// `false` for objects created while the volume had a single set. Those are all in the first
    /// set, and their slot is only a hash of the original name.
    pub fn is_placed(self) -> bool {
        self.lo & KIND_UNPLACED == 0
    }

    /// Returns whether the gfid identifies a cross-set pointer (a directory entry for an object in
    /// another replica set) or a directory of such pointers. The files and directories of
    /// [`crate::history`] have the same kind of gfid. Only a primary generates such ids.
    pub fn is_pointer(self) -> bool {
        self.hi != 0 && self.lo & KIND_MASK == KIND_POINTER
    }

    /// Derives the gfid of a pointer to this object. A pointer is a directory entry that is stored
    /// in one replica set while its object is in another. `request` identifies the creating request
    /// and is mixed in, so that pointers to the same object get different gfids.
    pub fn pointer(self, request: u64) -> Gfid {
        let mixed = request.rotate_left(32) ^ self.lo;
        Gfid {
            hi: self.hi.max(1),
            lo: mixed & !KIND_MASK | KIND_POINTER,
        }
    }

    /// Derives the gfid of the directory that holds this directory's pointers, the entries whose
    /// objects are in other replica sets.
    ///
    /// [`Gfid::pointer`] drops the two low bits, which are all that tell the reserved directories
    /// apart. Of these only the root has pointers, so the others get ids that no brick stores.
    pub fn pointer_dir(self) -> Gfid {
        match self.is_in_every_set() && self != Gfid::ROOT {
            true => Gfid {
                hi: 2,
                lo: self.lo << 2 | KIND_POINTER,
            },
            false => self.pointer(0),
        }
    }

    /// Builds a gfid from a hash slot, a creation timestamp and random bits. `clock_us` is
    /// truncated to 50 bits.
    pub fn new(slot: Slot, clock_us: u64, random: u64) -> Self {
        Gfid {
            hi: u64::from(slot.get()) << CLOCK_BITS | clock_us & CLOCK_MASK,
            lo: random,
        }
    }

    /// Returns the gfid's hash slot, which the volume's layout maps to a replica set.
    pub fn slot(self) -> Slot {
        Slot::new((self.hi >> CLOCK_BITS) as u16)
    }

    /// Returns the gfid's creation timestamp, in µs since 1970 modulo 2^50, by the creating host's
    /// clock.
    pub fn clock_us(self) -> u64 {
        self.hi & CLOCK_MASK
    }

    /// Returns the gfid as big-endian bytes, the form used in a brick's xattrs and file names.
    pub fn to_bytes(self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.hi.to_be_bytes());
        bytes[8..].copy_from_slice(&self.lo.to_be_bytes());
        bytes
    }

    /// Decodes a gfid from the big-endian bytes produced by [`Gfid::to_bytes`].
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        let value = u128::from_be_bytes(bytes);
        Gfid {
            hi: (value >> 64) as u64,
            lo: value as u64,
        }
    }

    /// Decodes a gfid from big-endian bytes. Returns `None` unless the slice has exactly 16 bytes.
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self::from_bytes)
    }

    /// Returns the inode number that `stat` reports. It is never 0, and is 1 only for the root.
    pub fn ino(self) -> u64 {
        self.lo
    }
}

impl fmt::Display for Gfid {
    /// Formats the gfid like a UUID: 8-4-4-4-12 hex digits.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_uuid(f, &self.to_bytes())
    }
}

impl std::str::FromStr for Gfid {
    type Err = ParseIdError;
    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        parse_uuid(text)
            .map(Gfid::from_bytes)
            .ok_or_else(|| ParseIdError(text.to_owned()))
    }
}

/// The error for a string that is not a valid id.
#[derive(Debug, thiserror::Error)]
#[error("'{0}' is not a valid id: expected 32 hex digits")]
pub struct ParseIdError(String);

/// Generates gfids with strictly increasing timestamps.
#[derive(Debug, Default)]
pub struct GfidGenerator {
    last_clock_us: AtomicU64,
    /// Added to the wall clock so that timestamps are not earlier than the latest layout's
    /// cut-over.
    offset_us: AtomicU64,
}

impl GfidGenerator {
    /// Returns the current wall-clock time as a gfid timestamp: µs since 1970, truncated to 50
    /// bits.
    pub fn clock_us() -> u64 {
        let now = mortar_sys::wall_clock().duration_since(UNIX_EPOCH);
        now.map_or(1, |since| since.as_micros() as u64 & CLOCK_MASK)
    }

    /// Generates a gfid with the hash slot `slot` and a strictly increasing timestamp, for an
    /// object in a volume with a single replica set. The gfid is flagged so that the object stays
    /// in that first set, even if a set added later owns the slot.
    pub fn generate(&self, slot: Slot) -> Gfid {
        let now_us = Self::clock_us() + self.offset_us.load(Ordering::Relaxed);
        let clock_us = self
            .last_clock_us
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |last| {
                Some(now_us.max(last + 1))
            })
            .map_or(now_us, |last| now_us.max(last + 1));
        Gfid::new(slot, clock_us, random_id() | KIND_UNPLACED)
    }

    /// Generates a gfid for a new object in the replica set to which `layout` assigns the hash slot
    /// `slot`.
    ///
    /// A gfid is routed by the layout that was in effect at the gfid's timestamp. If this host's
    /// clock is earlier than the start of `layout`, the generator therefore adds an offset to its
    /// timestamps from now on.
    pub fn generate_in(&self, layout: &Layout, slot: Slot) -> Gfid {
        if let Some(cut_over_us) = layout.cut_over_us() {
            let now_us = Self::clock_us();
            if is_before(now_us, cut_over_us) {
                let behind_us = cut_over_us.wrapping_sub(now_us) & CLOCK_MASK;
                self.offset_us.fetch_max(behind_us, Ordering::Relaxed);
            }
        }
        self.generate_placed(slot)
    }

    /// Generates a gfid with the hash slot `slot`, flagged so that the slot determines the object's
    /// replica set.
    pub fn generate_placed(&self, slot: Slot) -> Gfid {
        let gfid = self.generate(slot);
        Gfid {
            lo: (gfid.lo & !KIND_MASK).max(KIND_MASK + 1),
            ..gfid
        }
    }
}

macro_rules! id64 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);

        impl $name {
            /// Generates a random id. It is never 0, which means "none" on the wire.
            pub fn random() -> Self {
                Self(random_id())
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:016x}", self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({:016x})", stringify!($name), self.0)
            }
        }
    };
}

id64!(
    /// The id of a host running brickd, and its Raft node id. Generated randomly with the data
    /// directory.
    PeerId
);
id64!(
    /// The id of a brick.
    BrickId
);
id64!(
    /// The id of one run of a brick or of a brickd process. It changes at each start.
    Incarnation
);
/// Number of low bits in a brick's incarnation that count the brick starts within its process.
const STARTS_BITS: u32 = 24;

impl Incarnation {
    /// Returns the incarnation (instance id) for the `nth` brick start, counted from 1, in the
    /// brickd process whose instance id is `process`.
    ///
    /// The low 24 bits hold `nth`, and the rest is copied from `process`. A late report that a
    /// process has died therefore matches only the bricks that it started, never those of its
    /// successor.
    pub fn for_brick_start(process: Incarnation, nth: u32) -> Incarnation {
        let count = u64::from(nth) & ((1 << STARTS_BITS) - 1);
        Incarnation(process.0 >> STARTS_BITS << STARTS_BITS | count)
    }

    /// Returns whether this brick instance was started by the brickd process whose instance id is
    /// `process`.
    pub fn belongs_to(self, process: Incarnation) -> bool {
        self.0 >> STARTS_BITS == process.0 >> STARTS_BITS
    }
}

id64!(
    /// The id of a client's session, valid until it expires or the client unmounts.
    SessionId
);

impl SessionId {
    /// Decodes the session field of a message. It is 0 for work that no client has requested.
    pub fn from_wire(session: u64) -> Option<SessionId> {
        (session != 0).then_some(SessionId(session))
    }
}

id64!(
    /// The id of a pool of peers.
    PoolId
);

/// The id of a volume: 128 random bits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct VolumeId(pub [u8; 16]);

impl VolumeId {
    /// Generates a random volume id.
    pub fn random() -> Self {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&random_id().to_be_bytes());
        bytes[8..].copy_from_slice(&random_id().to_be_bytes());
        VolumeId(bytes)
    }

    /// Builds a volume id from bytes. Returns `None` unless the slice has exactly 16 bytes.
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(VolumeId)
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_uuid(f, &self.0)
    }
}

/// Tags the objects that count towards one quota. It is random, so that a registry that was restored
/// from a backup does not reuse one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ProjectId(pub u32);

impl ProjectId {
    /// The tag of an object that was never under a quota.
    pub const NONE: ProjectId = ProjectId(0);

    /// Returns a new id.
    pub fn random() -> Self {
        ProjectId((random_id() as u32).max(1))
    }
}

/// Returns a random nonzero 64-bit id.
pub fn random_id() -> u64 {
    mortar_sys::random().max(1)
}

fn write_uuid(f: &mut fmt::Formatter<'_>, bytes: &[u8; 16]) -> fmt::Result {
    for (at, byte) in bytes.iter().enumerate() {
        if matches!(at, 4 | 6 | 8 | 10) {
            f.write_str("-")?;
        }
        write!(f, "{byte:02x}")?;
    }
    Ok(())
}

fn parse_uuid(text: &str) -> Option<[u8; 16]> {
    let digits: Vec<u8> = text.bytes().filter(|byte| *byte != b'-').collect();
    if digits.len() != 32 || !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    let value = u128::from_str_radix(std::str::from_utf8(&digits).ok()?, 16).ok()?;
    Some(value.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gfid_round_trips_through_bytes_and_text() {
        let gfid = Gfid::new(Slot::new(16383), 1_700_000_000_000_000, 0xdead_beef);
        assert_eq!(gfid.slot().get(), 16383);
        assert_eq!(gfid.clock_us(), 1_700_000_000_000_000 & CLOCK_MASK);
        assert_eq!(Gfid::from_bytes(gfid.to_bytes()), gfid);
        assert_eq!(gfid.to_string().parse::<Gfid>().unwrap(), gfid);
        assert!("nonsense".parse::<Gfid>().is_err());
    }

    #[test]
    fn generator_never_repeats_a_timestamp() {
        let generator = GfidGenerator::default();
        let mut last = 0;
        for _ in 0..1000 {
            let clock = generator.generate(Slot::new(5)).clock_us();
            assert!(clock > last);
            last = clock;
        }
    }
}
