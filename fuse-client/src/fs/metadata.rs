//! Operations on directory entries and inode attributes.

pub(super) mod attr;
pub(super) mod create;
pub(super) mod dir;
mod entry;
mod file_handles;
pub(super) mod lookup;
pub(super) mod mount_root;
pub(super) mod setgid;
pub(super) mod statfs;
pub(super) mod unlink_rename;
pub(super) mod xattr;
