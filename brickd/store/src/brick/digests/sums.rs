//! The checksum of a block (its *sum*), and the *digest* that `trusted.mortar` holds for a file.

use std::ops::Range;

use crate::steps::BLOCK_BYTES;

/// Maximum size of a file whose only stored checksum is in its xattr. A larger one has a checksum
/// file (array) in `.mortar/digest`.
pub(in crate::brick) const SMALL_BYTES_MAX: u64 = 128 << 10;
pub(super) const BLOCK: usize = BLOCK_BYTES as usize;
pub(super) const ZEROS: [u8; BLOCK] = [0; BLOCK];
const CRC_OF_ZEROS: u32 = 0xc71c_0011;

const KIND_SMALL: u8 = 1;
const KIND_LARGE: u8 = 2;
const KIND_PREFIX: u8 = 3;
const KIND_DIRECTORY: u8 = 4;
const KIND_CHANGING_DIRECTORY: u8 = 5;
const KIND_ADOPTED_DIRECTORY: u8 = 6;
const KIND_CHANGING_ADOPTED_DIRECTORY: u8 = 7;
const DAMAGED_BIT: u64 = 1 << 63;

/// The checksum of one block: the CRC-32 of the block padded with zeros, xor that of a block of
/// zeros. So a hole has the checksum 0, and the checksum of `a` xor `b` is the xor of their
/// checksums.
pub(super) type Sum = u32;

pub(super) fn sum_of(block: &[u8]) -> Sum {
    let mut crc = crc32fast::Hasher::new();
    crc.update(block);
    crc.update(&ZEROS[block.len()..]);
    crc.finalize() ^ CRC_OF_ZEROS
}

pub(super) fn sums_of(bytes: &[u8]) -> impl Iterator<Item = Sum> {
    bytes.chunks(BLOCK).map(sum_of)
}

/// Returns the checksum of a whole small file, from its `size` and its block checksums.
pub(super) fn crc_of(size: u64, sums: &[Sum]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&size.to_le_bytes());
    sums.iter().for_each(|it| crc.update(&it.to_le_bytes()));
    crc.finalize()
}

/// Returns the indexes of the blocks that `bytes` touches.
pub(super) fn blocks_of(bytes: &Range<u64>) -> Range<u64> {
    match bytes.is_empty() {
        true => 0..0,
        false => bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES),
    }
}

/// Returns the byte range of `blocks` in a file of `size` bytes.
pub(super) fn bytes_of(blocks: &Range<u64>, size: u64) -> Range<u64> {
    let offset = |index: u64| index.saturating_mul(BLOCK_BYTES).min(size);
    offset(blocks.start)..offset(blocks.end)
}

/// Splits `blocks` into pieces of at most `len` blocks.
pub(super) fn pieces(blocks: Range<u64>, len: u64) -> impl Iterator<Item = Range<u64>> {
    let starts = blocks.clone().step_by(len as usize);
    starts.map(move |start| start..(start + len).min(blocks.end))
}

/// What is known about a small file whose content does not match its digest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::brick) enum Condition {
    Unknown,
    /// The mismatch was found when no unclean stop could explain it, so the content is never
    /// accepted as it is.
    Damaged,
}

/// Whether a directory's checksum proves that no name was lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::brick) enum Listing {
    Complete,
    /// The checksum was recomputed after an unclean stop, so a name may have been lost unnoticed.
    /// A replica that has not been healed since may still have it.
    Adopted,
}

/// The checksum data in the xattr `trusted.mortar`, with which a file's data or a directory's names
/// are verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::brick) enum Digest {
    /// A small file. The first access computes its block checksums, and compares them with `crc`.
    Small {
        size: u64,
        crc: u32,
        condition: Condition,
    },
    /// A large file, whose block checksums are in a checksum file.
    Large { size: u64 },
    /// A large file whose checksum file covers only the first `len` bytes, a multiple of the block
    /// size. The file is longer.
    Prefix { len: u64 },
    /// A directory, with the checksum of its names: see [`super::directories`].
    Directory {
        total: u64,
        is_changing: bool,
        listing: Listing,
    },
}

impl Digest {
    /// Returns a placeholder checksum record for a file of `size` bytes whose checksums are
    /// unknown. Use it only for a file whose checksums the brick would recompute after an unclean
    /// stop.
    pub fn of_size(size: u64) -> Self {
        match size {
            ..=SMALL_BYTES_MAX => Digest::Small {
                size,
                crc: crc_of(size, &[]),
                condition: Condition::Unknown,
            },
            _ => Digest::Large { size },
        }
    }

    /// Encodes this checksum record for storage, as a nonzero 3-bit type tag and a 64-bit value.
    pub fn encode(self) -> (u8, u64) {
        match self {
            Digest::Small {
                size,
                crc,
                condition,
            } => {
                let flag = match condition {
                    Condition::Unknown => 0,
                    Condition::Damaged => DAMAGED_BIT,
                };
                (KIND_SMALL, flag | size << 32 | u64::from(crc))
            }
            Digest::Large { size } => (KIND_LARGE, size),
            Digest::Prefix { len } => (KIND_PREFIX, len),
            Digest::Directory {
                total,
                is_changing,
                listing,
            } => match (listing, is_changing) {
                (Listing::Complete, false) => (KIND_DIRECTORY, total),
                (Listing::Complete, true) => (KIND_CHANGING_DIRECTORY, total),
                (Listing::Adopted, false) => (KIND_ADOPTED_DIRECTORY, total),
                (Listing::Adopted, true) => (KIND_CHANGING_ADOPTED_DIRECTORY, total),
            },
        }
    }

    /// Decodes a stored checksum record from the type tag `kind` and the `value` that
    /// [`Digest::encode`] returned. Returns `None` if they are invalid.
    pub fn decode(kind: u8, value: u64) -> Option<Self> {
        let is_offset = i64::try_from(value).is_ok();
        let small_size = (value & !DAMAGED_BIT) >> 32;
        match kind {
            KIND_SMALL if small_size <= SMALL_BYTES_MAX => Some(Digest::Small {
                size: small_size,
                crc: value as u32,
                condition: match value & DAMAGED_BIT {
                    0 => Condition::Unknown,
                    _ => Condition::Damaged,
                },
            }),
            KIND_LARGE if is_offset && value > SMALL_BYTES_MAX => {
                Some(Digest::Large { size: value })
            }
            KIND_PREFIX
                if is_offset && value > SMALL_BYTES_MAX && value.is_multiple_of(BLOCK_BYTES) =>
            {
                Some(Digest::Prefix { len: value })
            }
            KIND_DIRECTORY | KIND_CHANGING_DIRECTORY => Some(Digest::Directory {
                total: value,
                is_changing: kind == KIND_CHANGING_DIRECTORY,
                listing: Listing::Complete,
            }),
            KIND_ADOPTED_DIRECTORY | KIND_CHANGING_ADOPTED_DIRECTORY => Some(Digest::Directory {
                total: value,
                is_changing: kind == KIND_CHANGING_ADOPTED_DIRECTORY,
                listing: Listing::Adopted,
            }),
            _ => None,
        }
    }

    pub fn has_array(self) -> bool {
        matches!(self, Digest::Large { .. } | Digest::Prefix { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hole_has_the_sum_zero_and_sums_are_linear() {
        assert_eq!((sum_of(&[]), sum_of(&ZEROS)), (0, 0));
        assert_eq!(sum_of(b"ab") ^ sum_of(b"\0\0cd"), sum_of(b"abcd"));
    }

    #[test]
    fn the_stored_values_do_not_change() {
        let sums = [sum_of(b"mortar")];
        assert_eq!((sums[0], crc_of(6, &sums)), (0x7b87_4fb6, 0x6422_1e0c));
    }

    proptest::proptest! {
        #[test]
        fn a_decoded_digest_encodes_to_the_same_value(kind in 0..8u8, value: u64, shift in 0..64u32) {
            if let Some(digest) = Digest::decode(kind, value >> shift) {
                assert_eq!(digest.encode(), (kind, value >> shift));
            }
        }
    }
}
