//! Changes what a brick has stored, as a failing disk or a file system check would. No call reports an error.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use brickd_store::brick::offline::handle_path;
use brickd_store::steps::BLOCK_BYTES;
use rustix::fs::FallocateFlags;

use super::scheduler::observe;
use super::{Host, bad_blocks};
use crate::random::Random;
use crate::workload::content;

const XATTR: &str = "trusted.mortar";
/// Where that xattr has the gfid, and the format version that ends with a digest.
const GFID_BYTES: std::ops::Range<usize> = 1..17;
const VERSION_WITH_DIGEST: u8 = 5;
const DIGEST_BYTES: usize = 8;

static IS_EXPECTED: AtomicBool = AtomicBool::new(false);

/// From now on, a brick may report damage.
pub fn expect() {
    IS_EXPECTED.store(true, Ordering::Relaxed);
}

pub fn is_expected() -> bool {
    IS_EXPECTED.load(Ordering::Relaxed)
}

/// What happens to a file.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Damage {
    FlippedBit,
    ZeroedBlock,
    /// A block has other data, as after a lost or misdirected write.
    RevertedBlock,
    FalseHole,
    Truncation,
    BadBlock,
    FlippedChecksum,
    LostChecksums,
}

/// What happens to a directory entry.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum NameDamage {
    Removed,
    LostGfid,
    MovedToLostAndFound,
    /// The handle goes too, as when fsck clears an inode.
    Cleared,
}

impl Damage {
    pub const ALL: [Damage; 8] = [
        Damage::FlippedBit,
        Damage::ZeroedBlock,
        Damage::RevertedBlock,
        Damage::FalseHole,
        Damage::Truncation,
        Damage::BadBlock,
        Damage::FlippedChecksum,
        Damage::LostChecksums,
    ];

    /// Damages the file `path` in `brick` on `host`, and keeps its mtime.
    pub fn inflict(self, (host, brick): (Host, &Path), path: &Path, random: &mut Random) {
        expect();
        let size = observe(|| path.metadata().unwrap().len());
        let offset = random.within(0..size.max(1));
        let (block, other) = (offset - offset % BLOCK_BYTES, random.next());
        let len = BLOCK_BYTES.min(size - block);
        tracing::info!("damage: {self:?} at {offset} of {}", path.display());
        if self == Damage::BadBlock {
            return bad_blocks::add(host, path, offset);
        }
        observe(|| {
            let file = open(path);
            let mtime = file.metadata().unwrap().modified().unwrap();
            let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            match (self, array_of(brick, path)) {
                (Damage::FlippedBit, _) => flip(&file, offset),
                (Damage::ZeroedBlock, _) => {
                    file.write_all_at(&vec![0; len as usize], block).unwrap()
                }
                (Damage::RevertedBlock, _) => file
                    .write_all_at(&content(other, len as usize), block)
                    .unwrap(),
                (Damage::FalseHole, _) => {
                    rustix::fs::fallocate(&file, hole, block, 2 * BLOCK_BYTES).unwrap()
                }
                (Damage::Truncation, _) => file
                    .set_len([0, block, offset][other as usize % 3])
                    .unwrap(),
                (Damage::FlippedChecksum, Some(array)) => {
                    flip(&open(&array), offset / BLOCK_BYTES * 4)
                }
                (Damage::LostChecksums, Some(array)) => open(&array).set_len(0).unwrap(),
                (Damage::FlippedChecksum | Damage::LostChecksums | Damage::BadBlock, _) => {
                    flip_digest(path)
                }
            }
            file.set_modified(mtime).unwrap();
        });
    }
}

impl NameDamage {
    pub const ALL: [NameDamage; 4] = [
        NameDamage::Removed,
        NameDamage::LostGfid,
        NameDamage::MovedToLostAndFound,
        NameDamage::Cleared,
    ];

    /// Damages the entry `path` in `brick`, and keeps the mtime of its directory.
    pub fn inflict(self, brick: &Path, path: &Path) {
        expect();
        tracing::info!("damage: {self:?} {}", path.display());
        observe(|| {
            let (parent, found) = (
                File::open(path.parent().unwrap()).unwrap(),
                path.metadata().unwrap(),
            );
            let mtime = parent.metadata().unwrap().modified().unwrap();
            if self == NameDamage::Cleared {
                fs::remove_file(brick.join(handle_of(path))).unwrap();
            }
            match self {
                NameDamage::LostGfid => rustix::fs::lremovexattr(path, XATTR).unwrap(),
                NameDamage::Removed | NameDamage::MovedToLostAndFound | NameDamage::Cleared
                    if found.is_file() =>
                {
                    fs::remove_file(path).unwrap()
                }
                NameDamage::Removed | NameDamage::Cleared => fs::remove_dir_all(path).unwrap(),
                NameDamage::MovedToLostAndFound => {
                    fs::rename(path, brick.with_file_name(format!("#{}", found.ino()))).unwrap()
                }
            }
            parent.set_modified(mtime).unwrap();
        });
    }
}

/// Returns whether the file `path` of a brick has its gfid.
pub fn has_gfid(path: &Path) -> bool {
    rustix::fs::lgetxattr(path, XATTR, &mut [0; 0][..]).is_ok()
}

fn open(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap()
}

fn flip(file: &File, offset: u64) {
    let mut byte = [0];
    file.read_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 2], offset).unwrap();
}

fn stored_xattr(path: &Path) -> Vec<u8> {
    let mut value = vec![0; 128];
    let len = rustix::fs::lgetxattr(path, XATTR, &mut value[..]).unwrap();
    value.truncate(len);
    value
}

pub fn gfid_of(path: &Path) -> mortar_common::Gfid {
    mortar_common::Gfid::from_slice(&stored_xattr(path)[GFID_BYTES]).unwrap()
}

/// Returns the path within its brick of the handle of the object `path`.
pub fn handle_of(path: &Path) -> String {
    handle_path(gfid_of(path))[1..].to_owned()
}

/// Flips a bit in the checksum of a small file.
fn flip_digest(path: &Path) {
    let mut value = stored_xattr(path);
    if value[0] == VERSION_WITH_DIGEST && path.metadata().unwrap().len() <= 128 << 10 {
        let at = value.len() - DIGEST_BYTES;
        value[at] ^= 1;
        rustix::fs::lsetxattr(path, XATTR, &value, rustix::fs::XattrFlags::empty()).unwrap();
    }
}

/// Returns the file that has the checksums of `path`, if there is one.
fn array_of(brick: &Path, path: &Path) -> Option<PathBuf> {
    let gfid = gfid_of(path);
    let bucket = brickd_store::brick::store::handle_bucket(gfid);
    Some(brick.join(format!(".mortar/digest/{bucket:06x}/{gfid}"))).filter(|it| it.exists())
}
