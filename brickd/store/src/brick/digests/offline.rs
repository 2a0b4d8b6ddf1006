//! Verifies a file of a brick that no brickd is using.

use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::io::Errno;

use super::arrays::Arrays;
use super::sums::{Digest, blocks_of, bytes_of, crc_of, pieces, sums_of};
use crate::brick::disk_format::ObjectXattr;
use crate::brick::read::read_into;

/// Number of blocks that are read at a time.
const PIECE_BLOCKS: u64 = 256;

/// Returns whether `file` matches its checksums, or has none. `stored` is its xattr
/// `trusted.mortar`, and `private` is the brick's `.mortar`.
pub(in crate::brick) fn matches_digest(
    private: BorrowedFd<'_>,
    file: &OwnedFd,
    stored: &ObjectXattr,
) -> Result<bool, Errno> {
    let size_on_disk = rustix::fs::fstat(file)?.st_size.cast_unsigned();
    let sums_in = |blocks, len| {
        let range = bytes_of(&blocks, len);
        let mut bytes = Vec::new();
        read_into(
            file,
            range.start,
            (range.end - range.start) as usize,
            &mut bytes,
        )?;
        Ok::<_, Errno>(Vec::from_iter(sums_of(&bytes)))
    };
    let len = match stored.digest {
        None | Some(Digest::Directory { .. }) => return Ok(true),
        Some(Digest::Small { size, crc, .. }) => {
            return Ok(size == size_on_disk
                && (size == 0 || crc_of(size, &sums_in(blocks_of(&(0..size)), size)?) == crc));
        }
        Some(Digest::Large { size }) if size == size_on_disk => size,
        Some(Digest::Prefix { len }) if len <= size_on_disk => len,
        Some(Digest::Large { .. } | Digest::Prefix { .. }) => return Ok(false),
    };
    let array = Arrays::open_read_only(private, stored.gfid)?;
    for blocks in pieces(blocks_of(&(0..len)), PIECE_BLOCKS) {
        let mut expected = vec![0; (blocks.end - blocks.start) as usize];
        array
            .as_ref()
            .map_or(Ok(()), |it| it.read(blocks.start, &mut expected))?;
        let range = bytes_of(&blocks, len);
        let is_hole = match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(range.start)) {
            Err(Errno::NXIO) => true,
            data => data? >= range.end,
        };
        let is_equal = match is_hole {
            true => expected.iter().all(|it| *it == 0),
            false => sums_in(blocks, len)? == expected,
        };
        if !is_equal {
            return Ok(false);
        }
    }
    Ok(true)
}
