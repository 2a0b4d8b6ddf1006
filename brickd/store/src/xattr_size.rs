//! The space that a disk has for an object's xattrs, and the space that they take.

/// ext4 stores all xattrs of an inode, including Mortar's, in one block. Users get half a block, up
/// to this limit.
pub const EXT4_XATTR_BYTES_MAX: u64 = 2_048;

/// The size of one entry in the xattr value of an ACL. The value's header is shorter.
pub const ACL_ENTRY_BYTES: u32 = 8;

/// Returns the number of entries in the xattr `name` if it is an ACL, and otherwise 0.
pub fn acl_entries(name: &[u8], value_bytes: usize) -> usize {
    match name.starts_with(b"system.posix_acl_") {
        true => value_bytes / ACL_ENTRY_BYTES as usize,
        false => 0,
    }
}

/// Returns how many bytes the client-visible xattrs of one object may take in total. `xattr_bytes`
/// is the file system's limit from [`Limits`]; except on XFS, that limit is half the size of the
/// block in which ext4 stores an object's xattrs.
pub fn xattr_room(xattr_bytes: u32) -> u32 {
    /// The block's header, `trusted.mortar`, a security label and `trusted.mortar.lost`.
    const RESERVED_BYTES: u32 = 1024;
    match u64::from(xattr_bytes) <= EXT4_XATTR_BYTES_MAX {
        true => xattr_bytes.max((2 * xattr_bytes).saturating_sub(RESERVED_BYTES)),
        false => xattr_bytes,
    }
}

/// Returns how many bytes of an object's xattr space ([`xattr_room`]) the xattr `name` takes with a
/// value of `value_bytes` bytes. Uses the ext4 layout, which stores the namespace as a number and
/// pads the rest of the name and the value.
pub fn xattr_bytes(name: &[u8], value_bytes: usize) -> usize {
    const ENTRY_BYTES: usize = 16;
    let suffix = name.splitn(2, |it| *it == b'.').last().unwrap_or(name);
    ENTRY_BYTES + suffix.len().next_multiple_of(4) + value_bytes.next_multiple_of(4)
}
