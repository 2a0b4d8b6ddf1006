//! Blocks of files that the disk cannot read. A block stays bad until it is overwritten as a whole, or freed.
//!
//! Unlike on a real host, the page cache never hides one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Mutex;

use brickd_store::steps::BLOCK_BYTES;
use mortar_sys::DiskAccess;
use rustix::fs::{AtFlags, SeekFrom, StatxFlags};
use rustix::io::Errno;

use super::scheduler::observe;
use super::{Host, Process};

/// An inode number and a time of birth. The number alone is reused.
type FileId = (u64, i64, u32);

/// The offsets of the bad blocks.
static BAD: Mutex<BTreeMap<(Host, FileId), BTreeSet<u64>>> = Mutex::new(BTreeMap::new());

fn id_of(file: impl AsFd) -> FileId {
    let wanted = StatxFlags::INO | StatxFlags::BTIME;
    let stat = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, wanted).unwrap();
    (stat.stx_ino, stat.stx_btime.tv_sec, stat.stx_btime.tv_nsec)
}

/// Makes the block at `offset` of the file `path` on `host` unreadable.
pub fn add(host: Host, path: &Path, offset: u64) {
    tracing::info!("bad block at {offset} of {}", path.display());
    super::damage::expect();
    let key = (host, observe(|| id_of(File::open(path).unwrap())));
    let mut bad = BAD.lock().unwrap();
    bad.entry(key)
        .or_default()
        .insert(offset - offset % BLOCK_BYTES);
}

/// Makes all blocks readable again.
pub fn clear() {
    BAD.lock().unwrap().clear();
}

pub(super) fn access(
    access: DiskAccess,
    file: BorrowedFd<'_>,
    bytes: Range<u64>,
) -> Result<(), Errno> {
    let mut bad = BAD.lock().unwrap();
    if bad.is_empty() || bytes.is_empty() {
        return Ok(());
    }
    let Some(blocks) = bad.get_mut(&(Process::current().host(), id_of(file))) else {
        return Ok(());
    };
    let is_replaced =
        |at: u64| access == DiskAccess::Write && bytes.start <= at && at + BLOCK_BYTES <= bytes.end;
    let is_touched = |at: u64| at < bytes.end && bytes.start < at + BLOCK_BYTES;
    blocks.retain(|at| rustix::fs::seek(file, SeekFrom::Data(*at)) == Ok(*at));
    if blocks.iter().any(|at| is_touched(*at) && !is_replaced(*at)) {
        return Err(Errno::IO);
    }
    blocks.retain(|at| !is_replaced(*at));
    Ok(())
}
