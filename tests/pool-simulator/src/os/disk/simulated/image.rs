//! The state of a file system, and the changes from which system calls are composed.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::ops::Range;
use std::sync::Arc;

use super::ranges::Ranges;

pub const BLOCK_BYTES: u64 = 4096;
/// A shorter symlink, and smaller xattrs, fit in the inode.
const INLINE_TARGET_BYTES: usize = 60;
const INLINE_XATTR_BYTES: usize = 92;
/// The positions of `.` and `..` in a listing precede this one.
const FIRST_POSITION: u64 = 2;

pub type Block = Arc<[u8; BLOCK_BYTES as usize]>;
/// Seconds since 1970, and nanoseconds.
pub type Time = (i64, u32);
pub type Xattrs = BTreeMap<Vec<u8>, Vec<u8>>;

/// Unlike an inode number, it is never reused.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct InodeId(pub u64);

pub const ROOT: InodeId = InodeId(0);

#[derive(Clone, Default)]
pub struct Attributes {
    pub number: u64,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub links: u32,
    pub rdev: u64,
    pub atime: Time,
    pub mtime: Time,
    pub ctime: Time,
    pub xattrs: Arc<Xattrs>,
    /// Of a directory.
    pub parent: InodeId,
    /// Of a symlink.
    pub target: Arc<[u8]>,
    /// Whether fallocate has ever been called.
    pub is_preallocated: bool,
}

#[derive(Clone, Default)]
pub struct Inode {
    pub attributes: Attributes,
    pub size: u64,
    pub allocated: Ranges,
    /// The allocated blocks that have been written. All bytes beyond the size are 0.
    pub blocks: BTreeMap<u64, Block>,
    /// By their position in a listing.
    pub entries: BTreeMap<u64, (Vec<u8>, InodeId)>,
    pub entry_bytes: u64,
}

/// A change of one inode's metadata. Ranges count blocks.
#[derive(Clone)]
pub enum Change {
    /// Creates the inode if it does not exist.
    Attributes(Attributes),
    Entry(Vec<u8>, Option<InodeId>),
    Size(u64),
    Allocate(Range<u64>),
    Deallocate(Range<u64>),
    Free,
}

/// New content for one block of a file.
#[derive(Clone)]
pub struct Page {
    pub index: u64,
    pub block: Block,
    /// The size of the file, up to the end of this block.
    pub end: u64,
}

#[derive(Clone, Default)]
pub struct Image {
    pub inodes: BTreeMap<InodeId, Inode>,
    pub used_blocks: u64,
}

/// Returns the position of `name` in a listing. Like those of ext4, it is a hash.
pub fn position_of(name: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(name);
    FIRST_POSITION + (hasher.finish() >> 2)
}

/// Returns the space that `name` takes in a directory, whose blocks are three quarters full.
pub fn entry_bytes(name: &[u8]) -> u64 {
    (8 + name.len().next_multiple_of(4) as u64) * 4 / 3
}

/// Returns the space that `xattrs` take on ext4.
pub fn xattr_bytes(xattrs: &Xattrs) -> usize {
    let sizes = xattrs.iter().map(|(name, value)| {
        let suffix = name.splitn(2, |it| *it == b'.').last().unwrap_or_default();
        match super::acl::is_acl(name) {
            // Entries without an id are shorter on the disk.
            true => value.len(),
            false => 16 + suffix.len().next_multiple_of(4) + value.len().next_multiple_of(4),
        }
    });
    sizes.sum()
}

impl Attributes {
    pub fn kind(&self) -> u32 {
        self.mode & libc::S_IFMT
    }

    pub fn is_dir(&self) -> bool {
        self.kind() == libc::S_IFDIR
    }

    /// Returns the number of blocks that hold what does not fit in the inode.
    pub fn blocks(&self) -> u64 {
        let outside = xattr_bytes(&self.xattrs).saturating_sub(INLINE_XATTR_BYTES) as u64;
        outside.div_ceil(BLOCK_BYTES) + u64::from(self.target.len() >= INLINE_TARGET_BYTES)
    }
}

impl Page {
    /// Returns what is left of the page in a file that is cut to `size`.
    pub fn cut(mut self, size: u64) -> Option<Page> {
        let kept = size.checked_sub(self.index * BLOCK_BYTES);
        let kept = kept.filter(|it| *it > 0)?;
        if kept < BLOCK_BYTES {
            Arc::make_mut(&mut self.block)[kept as usize..].fill(0);
        }
        self.end = self.end.min(size);
        Some(self)
    }
}

impl Inode {
    pub fn used_blocks(&self) -> u64 {
        self.allocated.count() + self.attributes.blocks()
    }

    pub fn entry(&self, name: &[u8]) -> Option<InodeId> {
        self.entries.get(&position_of(name)).map(|it| it.1)
    }

    fn apply(&mut self, change: &Change) {
        match change {
            Change::Attributes(attributes) => self.attributes = attributes.clone(),
            Change::Entry(name, target) => {
                let position = position_of(name);
                if self.entries.remove(&position).is_some() {
                    self.entry_bytes -= entry_bytes(name);
                }
                if let Some(target) = target {
                    self.entries.insert(position, (name.clone(), *target));
                    self.entry_bytes += entry_bytes(name);
                }
            }
            Change::Size(size) => {
                if *size < self.size
                    && let Some(last) = self.blocks.get_mut(&(size / BLOCK_BYTES))
                {
                    Arc::make_mut(last)[(size % BLOCK_BYTES) as usize..].fill(0);
                }
                self.size = *size;
            }
            Change::Allocate(blocks) => self.allocated.insert(blocks.clone()),
            Change::Deallocate(blocks) => {
                self.allocated.remove(blocks.clone());
                self.blocks.extract_if(blocks.clone(), |_, _| true).count();
            }
            Change::Free => *self = Inode::default(),
        }
    }
}

impl Image {
    pub fn apply(&mut self, id: InodeId, change: &Change) {
        self.update(id, |inode| inode.apply(change));
        if matches!(change, Change::Free) {
            self.inodes.remove(&id);
        }
    }

    pub fn write(&mut self, id: InodeId, page: Page) {
        self.update(id, |inode| {
            inode.allocated.insert(page.index..page.index + 1);
            inode.blocks.insert(page.index, page.block);
            inode.size = inode.size.max(page.end);
        });
    }

    fn update(&mut self, id: InodeId, change: impl FnOnce(&mut Inode)) {
        let inode = self.inodes.entry(id).or_default();
        self.used_blocks -= inode.used_blocks();
        change(inode);
        self.used_blocks += inode.used_blocks();
    }
}
