//! POSIX ACLs in the kernel's xattr format (`linux/posix_acl_xattr.h`).

/// The id of an ACL entry that names no specific user or group.
pub const ACL_UNDEFINED_ID: u32 = u32::MAX;

/// Encodes `(tag, permissions, id)` entries as an ACL xattr value.
pub fn acl(entries: &[(u16, u16, u32)]) -> Vec<u8> {
    let mut value = 2u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        value.extend_from_slice(&tag.to_le_bytes());
        value.extend_from_slice(&permissions.to_le_bytes());
        value.extend_from_slice(&id.to_le_bytes());
    }
    value
}
