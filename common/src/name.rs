//! Validation of directory entry names and volume names, and the names that Mortar reserves.

use crate::errors::FsError;

/// Maximum length of a directory entry name, in bytes.
pub const NAME_BYTES_MAX: usize = 255;
/// Maximum length of a volume name, in bytes.
pub const VOLUME_NAME_BYTES_MAX: usize = 255;
/// The metadata directory in a brick's root. Clients cannot access it.
pub const PRIVATE_DIR: &str = ".mortar";
/// A file in the root of a cleanly stopped brick.
pub const STOP_SEAL: &str = ".mortar-stopped";
/// The directory in a volume's root that holds the fenced replica's version of each file that both
/// replicas modified during a split-brain.
pub const SPLIT_BRAIN_DIR: &str = ".split-brain";
/// Suffix of a temporary file in [`SPLIT_BRAIN_DIR`], which is incomplete or not a conflict.
pub const SPLIT_BRAIN_TEMP_SUFFIX: &[u8] = b".part";

/// Name prefix of the hidden directory in a brick's root that holds objects whose directory entry
/// is in another replica set. The set's index follows, so that the contents of all bricks can be
/// copied into one directory.
pub const REMOTE_DIR: &str = ".mortar-set-";
/// The hidden directory in a brick's root that holds pointers to objects in other replica sets.
pub const POINTERS_DIR: &str = ".mortar-pointers";

/// Name prefix of the directory in a volume's root that holds a replica set's objects that have
/// lost their directory entries. The set's index follows.
pub const QUARANTINE_DIR: &str = ".mortar-quarantine-";

/// The virtual xattr that tells where an object is stored, as in GlusterFS.
pub const PATHINFO_XATTR: &[u8] = b"trusted.glusterfs.pathinfo";

/// Returns whether `name` starts with a prefix that is reserved for Mortar's internal directories
/// in the root of a volume with several replica sets. `.mortar` and `.split-brain` are not covered.
pub fn is_reserved(name: &[u8]) -> bool {
    let prefixes = [REMOTE_DIR, POINTERS_DIR, QUARANTINE_DIR];
    prefixes
        .iter()
        .any(|prefix| name.starts_with(prefix.as_bytes()))
}

/// Validates a directory entry name: 1 to 255 bytes, no `/` or NUL, and neither `.` nor `..`.
/// Newlines and invalid UTF-8 are allowed.
pub fn check_entry_name(name: &[u8]) -> Result<(), FsError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(FsError::NameTooLong);
    }
    if name.is_empty()
        || name == b"."
        || name == b".."
        || name.iter().any(|b| matches!(b, 0 | b'/'))
    {
        return Err(FsError::Invalid);
    }
    Ok(())
}

/// Returns an error message if `name` is not a valid volume name, or `None` if it is valid.
pub fn volume_name_error(name: &str) -> Option<String> {
    if name.is_empty() {
        return Some("a volume name cannot be empty".to_owned());
    }
    if name.len() > VOLUME_NAME_BYTES_MAX {
        return Some(format!(
            "the volume name has {} characters; at most {VOLUME_NAME_BYTES_MAX} are allowed",
            name.len()
        ));
    }
    if name == "all" {
        return Some(
            "'all' is reserved to mean every volume and cannot be used as a volume name".to_owned(),
        );
    }
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if !name.chars().all(plain) || name.starts_with('-') {
        return Some(format!(
            "the volume name '{name}' may contain only letters, digits, '-' and '_', and must \
             not start with '-'"
        ));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_names() {
        for bad in [&b""[..], b".", b"..", b"a/b", b"a\0b"] {
            assert_eq!(check_entry_name(bad), Err(FsError::Invalid), "{bad:?}");
        }
        assert_eq!(check_entry_name(&[b'x'; 256]), Err(FsError::NameTooLong));
        for good in [&b"a"[..], b"...", b"new\nline", &[0xff, 0xfe], &[b'x'; 255]] {
            assert_eq!(check_entry_name(good), Ok(()));
        }
    }

    #[test]
    fn volume_names() {
        assert!(volume_name_error("v01").is_none());
        assert!(volume_name_error("").is_some());
        assert!(volume_name_error(&"v".repeat(300)).is_some());
        assert!(volume_name_error("a/b").is_some());
        assert!(volume_name_error("all").is_some());
    }
}
