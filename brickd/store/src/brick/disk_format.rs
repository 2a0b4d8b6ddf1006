//! On-disk format of a brick: handle names in `.mortar`, and the encoding of `trusted.mortar`.
//!
//! `trusted.mortar` is the only xattr that Mortar sets on every object. It fits inline in a
//! 256-byte inode, which has space for a 64-byte value; a second xattr would cost a 4 KiB block per
//! file. All fields except the gfid are little-endian:
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 1 | format version: 2; 3 with a project; 4 with flag 16; 5 with a digest; 1 if written by release 0.1.0 |
//! | 1 | 16 | gfid, big-endian as in its text form |
//! | 17 | 1 | flags: which of the following parts are present, in this order |
//! | | 30 | flag 1, write-back fields: ctime (8, packed as below), data counter (8), attribute counter (8), time of the write-back in ms since 1970 (6) |
//! | | 8 | flag 2: device number, as returned by makedev |
//! | | 8 | flag 4: atime of a symlink, packed; the on-disk atime changes on every readlink |
//! | | 4 | flag 8: quota project |
//! | | 4 | flag 16: the newest snapshot at the object's creation |
//! | | 8 | flags 32 to 128, which give its kind: the digest of a regular file or directory ([`super::digests`]) |
//!
//! A packed time is (seconds since 1970 + 2^31) << 30 | nanoseconds.
//!
//! The value has 17 bytes (gfid only), normally 48, or 56 for a device or symlink, plus the last three.
//! The change counters are included because they must survive a clean restart of the brick; otherwise a client
//! would keep stale cached pages.
//!
//! Version 1 has 6-byte counters and so normally 44 bytes. Counters are change numbers, which start
//! at epoch << 40, so version 1 loses their upper bits from epoch 256 on. They are decoded as the
//! highest number that has the stored low bits and that the brick can have used: the original
//! counter or a later change number. A client may then invalidate pages needlessly, but never keeps
//! stale ones. The next write-back upgrades the object to version 2.

use std::ffi::CStr;

use mortar_common::Gfid;
use mortar_common::ProjectId;
use mortar_common::name::{PRIVATE_DIR, check_entry_name};
use mortar_proto::data::Time;
use rustix::io::Errno;

use super::digests::Digest;
use super::store::handle_bucket;

/// The xattr that marks a file as an object of a volume and holds its gfid.
pub(super) const XATTR: &CStr = c"trusted.mortar";
/// Maximum size of `trusted.mortar` in any version.
pub(super) const XATTR_BYTES_MAX: usize = 64;
/// Device number stored on disk for users' device nodes, so that a brick never contains a working
/// device.
pub(super) const INERT_DEVICE: u64 = 0;

const VERSION: u8 = 2;
/// Format version of an object with a project.
const VERSION_PROJECT: u8 = 3;
/// Format version of an object that was created after a snapshot.
const VERSION_BORN: u8 = 4;
/// Format version of an object with a digest.
const VERSION_DIGEST: u8 = 5;
/// Format version with counters of [`SHORT_COUNTER_BITS`] bits.
const VERSION_SHORT: u8 = 1;
const SHORT_COUNTER_BITS: u32 = 48;
const GFID_END: usize = 17;
const FLAG_WRITTEN: u8 = 1;
const FLAG_RDEV: u8 = 2;
const FLAG_ATIME: u8 = 4;
const FLAG_PROJECT: u8 = 8;
const FLAG_BORN: u8 = 16;
/// The flags from this bit on are the kind of the digest.
const DIGEST_KIND_SHIFT: u32 = 5;
const NANOS_BITS: u32 = 30;

/// Range of timestamps that every replica's file system can store. All replicas clamp times to it
/// identically.
const TIME_SECS_MIN: i64 = -(1 << 31);
const TIME_SECS_MAX: i64 = 0x3_7fff_ffff;

/// The decoded value of `trusted.mortar`.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct ObjectXattr {
    pub gfid: Gfid,
    pub written: Option<WriteBackFields>,
    pub rdev: Option<u64>,
    pub atime: Option<Time>,
    pub project: ProjectId,
    pub born: u32,
    pub digest: Option<Digest>,
}

/// The fields of `trusted.mortar` that are written back from the inode cache.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct WriteBackFields {
    pub ctime: Time,
    pub data_counter: u64,
    pub attr_counter: u64,
    /// Time of the write-back, by the file system's clock.
    pub at_ms: u64,
}

/// An encoded `trusted.mortar`.
pub(super) struct EncodedXattr {
    bytes: [u8; XATTR_BYTES_MAX],
    len: usize,
}

impl EncodedXattr {
    pub fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    fn put(&mut self, part: &[u8]) {
        self.bytes[self.len..self.len + part.len()].copy_from_slice(part);
        self.len += part.len();
    }
}

impl ObjectXattr {
    /// Returns a `trusted.mortar` xattr value that holds only `gfid`, with all other fields unset.
    pub fn bare(gfid: Gfid) -> Self {
        ObjectXattr {
            gfid,
            written: None,
            rdev: None,
            atime: None,
            project: ProjectId::NONE,
            born: 0,
            digest: None,
        }
    }

    pub fn encode(&self) -> EncodedXattr {
        let mut out = EncodedXattr {
            bytes: [0; XATTR_BYTES_MAX],
            len: 0,
        };
        let has_project = self.project != ProjectId::NONE;
        let digest = self.digest.map(Digest::encode);
        out.put(&[if digest.is_some() {
            VERSION_DIGEST
        } else if self.born != 0 {
            VERSION_BORN
        } else if has_project {
            VERSION_PROJECT
        } else {
            VERSION
        }]);
        out.put(&self.gfid.to_bytes());
        let flag = |there: bool, flag: u8| if there { flag } else { 0 };
        let flags = flag(self.written.is_some(), FLAG_WRITTEN)
            | flag(self.rdev.is_some(), FLAG_RDEV)
            | flag(self.atime.is_some(), FLAG_ATIME)
            | flag(has_project, FLAG_PROJECT)
            | flag(self.born != 0, FLAG_BORN)
            | digest.map_or(0, |(kind, _)| kind << DIGEST_KIND_SHIFT);
        if flags == 0 {
            return out;
        }
        out.put(&[flags]);
        if let Some(written) = &self.written {
            out.put(&pack_time(written.ctime).to_le_bytes());
            out.put(&written.data_counter.to_le_bytes());
            out.put(&written.attr_counter.to_le_bytes());
            out.put(&written.at_ms.to_le_bytes()[..6]);
        }
        if let Some(rdev) = self.rdev {
            out.put(&rdev.to_le_bytes());
        }
        if let Some(atime) = self.atime {
            out.put(&pack_time(atime).to_le_bytes());
        }
        if has_project {
            out.put(&self.project.0.to_le_bytes());
        }
        if self.born != 0 {
            out.put(&self.born.to_le_bytes());
        }
        if let Some((_, value)) = digest {
            out.put(&value.to_le_bytes());
        }
        out
    }

    /// Decodes a `trusted.mortar` xattr. Returns `None` if it is malformed or of an unknown format
    /// version, in which case the file is not treated as part of the volume.
    ///
    /// Format version 1 stores only the low 48 bits of the change counters. Their upper bits are
    /// inferred from `number_max`, the highest change number that the brick can have used.
    pub fn decode(bytes: &[u8], number_max: u64) -> Option<ObjectXattr> {
        let counter = match *bytes.first()? {
            VERSION | VERSION_PROJECT | VERSION_BORN | VERSION_DIGEST => {
                |rest: &mut &[u8], _| take(rest, 8)
            }
            VERSION_SHORT => |rest: &mut &[u8], number_max| {
                let short = take(rest, SHORT_COUNTER_BITS as usize / 8)?;
                Some(widen_counter(short, number_max))
            },
            _ => return None,
        };
        let gfid = Gfid::from_slice(bytes.get(1..GFID_END)?)?;
        let mut rest = &bytes[GFID_END..];
        let mut stored = ObjectXattr {
            gfid,
            written: None,
            rdev: None,
            atime: None,
            project: ProjectId::NONE,
            born: 0,
            digest: None,
        };
        let Some(flags) = take(&mut rest, 1) else {
            return Some(stored);
        };
        if flags & u64::from(FLAG_WRITTEN) != 0 {
            stored.written = Some(WriteBackFields {
                ctime: unpack_time(take(&mut rest, 8)?),
                data_counter: counter(&mut rest, number_max)?,
                attr_counter: counter(&mut rest, number_max)?,
                at_ms: take(&mut rest, 6)?,
            });
        }
        if flags & u64::from(FLAG_RDEV) != 0 {
            stored.rdev = Some(take(&mut rest, 8)?);
        }
        if flags & u64::from(FLAG_ATIME) != 0 {
            stored.atime = Some(unpack_time(take(&mut rest, 8)?));
        }
        if flags & u64::from(FLAG_PROJECT) != 0 {
            stored.project = ProjectId(take(&mut rest, 4)? as u32);
        }
        if flags & u64::from(FLAG_BORN) != 0 {
            stored.born = take(&mut rest, 4)? as u32;
        }
        if let kind @ 1.. = (flags >> DIGEST_KIND_SHIFT) as u8 {
            // A file whose digest is invalid still belongs to the volume.
            stored.digest = Digest::decode(kind, take(&mut rest, 8)?);
        }
        rest.is_empty().then_some(stored)
    }

    /// Extracts the gfid from a `trusted.mortar` value of any supported version; `None` if the
    /// value is invalid.
    pub fn gfid_in(bytes: &[u8]) -> Option<Gfid> {
        Self::decode(bytes, 0).map(|stored| stored.gfid)
    }
}

/// Reconstructs a 64-bit version counter from `short`, the low 48 bits that on-disk format 1
/// stores. `number_max` is the highest value that the counter can have. Returns the highest number
/// up to `number_max` with those low bits, or `short` if there is none.
fn widen_counter(short: u64, number_max: u64) -> u64 {
    let upper = number_max >> SHORT_COUNTER_BITS;
    let at = |upper: u64| upper << SHORT_COUNTER_BITS | short;
    match at(upper) {
        whole if whole <= number_max => whole,
        _too_high => at(upper.saturating_sub(1)),
    }
}

fn take(rest: &mut &[u8], len: usize) -> Option<u64> {
    let (part, after) = rest.split_at_checked(len)?;
    *rest = after;
    let mut bytes = [0; 8];
    bytes[..len].copy_from_slice(part);
    Some(u64::from_le_bytes(bytes))
}

/// Packs a timestamp into 34 bits of seconds, exactly the range of [`clamp_time`], and 30 bits of
/// nanoseconds.
fn pack_time(time: Time) -> u64 {
    let time = clamp_time(time);
    ((time.secs - TIME_SECS_MIN).cast_unsigned() << NANOS_BITS) | u64::from(time.nanos)
}

fn unpack_time(packed: u64) -> Time {
    let nanos = packed & ((1 << NANOS_BITS) - 1);
    Time {
        secs: (packed >> NANOS_BITS).cast_signed() + TIME_SECS_MIN,
        nanos: nanos as u32,
    }
}

/// Clamps a timestamp to the range that every replica's file system can store.
pub(super) fn clamp_time(time: Time) -> Time {
    if time.secs <= TIME_SECS_MIN {
        Time {
            secs: TIME_SECS_MIN,
            nanos: 0,
        }
    } else if time.secs >= TIME_SECS_MAX {
        Time {
            secs: TIME_SECS_MAX,
            nanos: 0,
        }
    } else {
        Time {
            secs: time.secs,
            nanos: time.nanos.min(999_999_999),
        }
    }
}

/// A validated, NUL-terminated directory entry name.
pub(super) struct EntryName {
    bytes: [u8; 256],
    len: usize,
}

impl EntryName {
    /// Validates `name` as an entry of the directory `parent`. Fails with EPERM for `.mortar` in
    /// the root directory.
    pub fn new(parent: Gfid, name: &[u8]) -> Result<Self, Errno> {
        check_entry_name(name).map_err(|error| Errno::from_raw_os_error(error.errno()))?;
        if parent == Gfid::ROOT && name == PRIVATE_DIR.as_bytes() {
            return Err(Errno::PERM);
        }
        Ok(Self::unchecked(name))
    }

    /// Wraps a name read from disk without validating it. The name must have at most 255 bytes and
    /// no NUL.
    pub fn unchecked(name: &[u8]) -> Self {
        let len = name.len().min(255);
        let mut bytes = [0; 256];
        bytes[..len].copy_from_slice(&name[..len]);
        EntryName { bytes, len }
    }

    pub fn c_str(&self) -> &CStr {
        CStr::from_bytes_until_nul(&self.bytes[..=self.len]).unwrap_or(c"")
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

const HANDLE_NAME_LEN: usize = 6 + 1 + 36;

/// The path of an object's handle relative to `.mortar/handle`: `<clock >> 28>/<gfid>`.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct HandleName([u8; HANDLE_NAME_LEN + 1]);

impl HandleName {
    pub fn of(gfid: Gfid) -> Self {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        let mut bytes = [0; HANDLE_NAME_LEN + 1];
        let bucket = handle_bucket(gfid);
        for (at, byte) in bytes[..6].iter_mut().enumerate() {
            *byte = DIGITS[(bucket >> (20 - 4 * at) & 15) as usize];
        }
        bytes[6] = b'/';
        let mut at = 7;
        for (index, byte) in gfid.to_bytes().into_iter().enumerate() {
            if matches!(index, 4 | 6 | 8 | 10) {
                bytes[at] = b'-';
                at += 1;
            }
            bytes[at] = DIGITS[usize::from(byte >> 4)];
            bytes[at + 1] = DIGITS[usize::from(byte & 15)];
            at += 2;
        }
        HandleName(bytes)
    }

    pub fn c_str(&self) -> &CStr {
        CStr::from_bytes_until_nul(&self.0).unwrap_or(c"")
    }

    /// Returns the name of the subdirectory of `.mortar/handle` that holds this gfid handle.
    /// Handles are grouped by the creation time of their objects, with one subdirectory per 268
    /// seconds.
    pub fn bucket(&self) -> &[u8] {
        &self.0[..6]
    }

    /// Returns the gfid as text, which is the object's name in `.mortar/txn` and `.mortar/orphan`.
    pub fn gfid_c_str(&self) -> &CStr {
        CStr::from_bytes_until_nul(&self.0[7..]).unwrap_or(c"")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_common::placement::Slot;

    #[test]
    fn xattr_round_trips_and_stays_small() {
        let gfid = Gfid::new(Slot::new(77), 1_700_000_000_000_000, 5);
        let written = WriteBackFields {
            ctime: Time {
                secs: -5,
                nanos: 999_999_999,
            },
            data_counter: 300 << 40,
            attr_counter: u64::MAX,
            at_ms: 1_700_000_000_000,
        };
        let bare = ObjectXattr {
            born: 0,
            digest: None,
            project: Default::default(),
            gfid,
            written: None,
            rdev: None,
            atime: None,
        };
        let atime = Some(Time {
            secs: TIME_SECS_MAX,
            nanos: 0,
        });
        for (stored, len) in [
            (bare, 17),
            (
                ObjectXattr {
                    written: Some(written),
                    ..bare
                },
                48,
            ),
            (
                ObjectXattr {
                    written: Some(written),
                    rdev: Some(0x103),
                    ..bare
                },
                56,
            ),
            (
                ObjectXattr {
                    written: Some(written),
                    atime,
                    ..bare
                },
                56,
            ),
            (
                ObjectXattr {
                    rdev: Some(0x103),
                    ..bare
                },
                26,
            ),
        ] {
            let encoded = stored.encode();
            assert_eq!(encoded.bytes().len(), len);
            assert_eq!(ObjectXattr::decode(encoded.bytes(), 0), Some(stored));
            for cut in 0..len {
                let cut_short = ObjectXattr::decode(&encoded.bytes()[..cut], 0);
                assert!(cut_short.is_none() || cut == 17, "{cut}");
            }
        }
        assert_eq!(ObjectXattr::decode(&[6; 17], 0), None);
        assert_eq!(ObjectXattr::decode(&[], 0), None);
    }

    /// The xattr of a symlink as release 0.1.0 wrote it, spelled out byte by byte.
    const VERSION_1_XATTR: [u8; 52] = [
        1, // version
        0x00, 0x11, 0x22, 0x33, 0x44, 0x55, 0x66, 0x77, // gfid
        0x88, 0x99, 0xaa, 0xbb, 0xcc, 0xdd, 0xee, 0xff, //
        5,    // flags: write-back fields, atime
        0x07, 0, 0, 0x40, 0, 0, 0, 0x20, // ctime: 1 s and 7 ns after 1970
        0x05, 0, 0, 0, 0, 0x2c, // data counter: change 5 of epoch 0x2c, or 300
        0x06, 0, 0, 0, 0, 0x2c, // attribute counter
        0x80, 0x90, 0xe5, 0xcf, 0x8b, 0x01, // 1,700,000,010,368 ms
        0x00, 0, 0, 0x80, 0, 0, 0, 0x20, // atime: 2 s
    ];

    fn counters_of(bytes: &[u8], number_max: u64) -> (u64, u64) {
        let stored = ObjectXattr::decode(bytes, number_max).unwrap();
        let written = stored.written.unwrap();
        (written.data_counter, written.attr_counter)
    }

    #[test]
    fn version_1_is_read() {
        let read = ObjectXattr::decode(&VERSION_1_XATTR, 0x2c << 40 | 6).unwrap();
        let written = WriteBackFields {
            ctime: Time { secs: 1, nanos: 7 },
            data_counter: 0x2c << 40 | 5,
            attr_counter: 0x2c << 40 | 6,
            at_ms: 1_700_000_010_368,
        };
        let expected = ObjectXattr {
            born: 0,
            digest: None,
            project: Default::default(),
            gfid: Gfid {
                hi: 0x0011_2233_4455_6677,
                lo: 0x8899_aabb_ccdd_eeff,
            },
            written: Some(written),
            rdev: None,
            atime: Some(Time { secs: 2, nanos: 0 }),
        };
        assert_eq!(read, expected);
        assert_eq!(ObjectXattr::gfid_in(&VERSION_1_XATTR), Some(expected.gfid));
        assert_eq!(
            ObjectXattr::decode(read.encode().bytes(), 0),
            Some(expected)
        );
        assert_eq!(read.encode().bytes()[0], 2);
    }

    #[test]
    fn a_counter_that_wrapped_is_never_read_as_a_lower_one() {
        let counters = |number_max| counters_of(&VERSION_1_XATTR, number_max);
        let at = |epoch: u64, number: u64| epoch << 40 | number;
        assert_eq!(counters(at(299, 0)), (at(44, 5), at(44, 6)));
        assert_eq!(counters(at(300, 5)), (at(300, 5), at(44, 6)));
        assert_eq!(counters(at(300, 6)), (at(300, 5), at(300, 6)));
        assert_eq!(counters(at(555, u64::MAX >> 24)), (at(300, 5), at(300, 6)));
        assert_eq!(counters(at(556, 9)), (at(556, 5), at(556, 6)));
        // The stored value exceeds the brick's highest used number: it is returned unchanged.
        assert_eq!(counters(0), (at(44, 5), at(44, 6)));
        for epoch in [1, 255, 256, 257, 300, 511, 512, 5000] {
            for used in [at(epoch, 1), at(epoch, 77)] {
                for max in [used, at(epoch, 78), at(epoch + 100, 0), at(epoch + 300, 3)] {
                    let whole = widen_counter(used & (u64::MAX >> 16), max);
                    assert!((used..=max).contains(&whole), "{used:x} {max:x}: {whole:x}");
                }
            }
        }
    }

    #[test]
    fn handle_path_is_derived_from_timestamp_and_gfid() {
        let gfid = Gfid::new(Slot::new(1), 0x3_ffff_f000_0000, 0xabc);
        let name = HandleName::of(gfid);
        assert_eq!(name.c_str().to_str().unwrap(), format!("3fffff/{gfid}"));
        assert_eq!(name.gfid_c_str().to_str().unwrap(), gfid.to_string());
        assert_eq!(name.bucket(), b"3fffff");
    }

    #[test]
    fn client_cannot_address_the_private_directory() {
        assert_eq!(
            EntryName::new(Gfid::ROOT, b".mortar").err(),
            Some(Errno::PERM)
        );
        assert!(EntryName::new(Gfid { hi: 1, lo: 7 }, b".mortar").is_ok());
        assert_eq!(EntryName::new(Gfid::ROOT, b"..").err(), Some(Errno::INVAL));
    }

    #[test]
    fn out_of_range_times_are_clamped() {
        let cut = clamp_time(Time {
            secs: i64::MIN,
            nanos: 1,
        });
        assert_eq!(
            cut,
            Time {
                secs: TIME_SECS_MIN,
                nanos: 0
            }
        );
        assert_eq!(
            clamp_time(Time {
                secs: i64::MAX,
                nanos: 1
            })
            .secs,
            TIME_SECS_MAX
        );
    }

    #[test]
    fn project_and_birth_extend_the_longest_value_to_the_maximum() {
        let untagged = ObjectXattr::decode(&VERSION_1_XATTR, 0).unwrap();
        let tagged = ObjectXattr {
            project: ProjectId(0x0403_0201),
            ..untagged
        };
        let mut expected = [untagged.encode().bytes(), &[1, 2, 3, 4]].concat();
        assert_eq!((expected[0], expected.len()), (2, 60));
        (expected[0], expected[17]) = (3, expected[17] | 8);
        assert_eq!(tagged.encode().bytes(), expected);
        assert_eq!(ObjectXattr::decode(&expected, 0), Some(tagged));
        let newer = ObjectXattr { born: 7, ..tagged };
        (expected[0], expected[17]) = (4, expected[17] | 16);
        expected.extend([7, 0, 0, 0]);
        assert_eq!(
            (newer.encode().bytes(), expected.len()),
            (&expected[..], XATTR_BYTES_MAX)
        );
        assert_eq!(ObjectXattr::decode(&expected, 0), Some(newer));
    }
}
