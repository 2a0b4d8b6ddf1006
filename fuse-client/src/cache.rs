//! Client-side caches: inodes and their attributes, directory entries, and extended attributes.
//!
//! The kernel caches dentries and attributes for a second, and pages from open to close. An open, a
//! lock grant or a reply with attributes may reveal a newer counter than the kernel has seen. The
//! kernel's cache of the file is then invalidated first.

mod attrs;
mod inodes;
mod kernel_names;
mod xattrs;

pub use attrs::{Attrs, Timestamp};
pub use inodes::{AttrPurpose, ForgetOutcome, Inodes, KernelAcls, PageCacheState, WriteOrigin};
pub use kernel_names::{DirLocation, KernelNames, Place};
pub use xattrs::XattrCache;

/// A FUSE node ID, by which the kernel identifies an inode.
///
/// `st_ino` must be stable across remounts, so it is the low half of the gfid, which the creator
/// draws at random. The node ID is the same number, so no second table is needed (and fuser
/// has one field for both); 1 is the root of the mount. If two objects share a low half, the
/// collision is detected and the second is refused with EIO.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NodeId(pub u64);

impl NodeId {
    /// The root directory of the mount.
    pub const ROOT: NodeId = NodeId(1);

    /// Builds the node ID of an inode in `.snaps` from the hash `bits`. The two low bits are set to
    /// `01`, which no node ID outside `.snaps` has.
    pub fn in_snapshots(bits: u64) -> NodeId {
        NodeId(bits.max(4) & !3 | 1)
    }

    /// Returns whether this is a `.snaps` directory, or an inode below one.
    pub fn is_in_snapshots(self) -> bool {
        self == NodeId::in_snapshots(self.0)
    }
}
