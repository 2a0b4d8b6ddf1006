//! Compares what the file systems of the two sites can store.

use brickd_store::xattr_size::xattr_room;
use mortar_proto::registry::Limits;

/// Compares the file system limits of two geo-replication sites. Returns a warning if the `primary`
/// accepts files that the `secondary` cannot store, and otherwise an empty string.
pub(super) fn warning(primary: Limits, secondary: Limits) -> String {
    let named = |it: Limits| {
        [
            (
                u64::from(xattr_room(it.xattr_bytes)),
                "bytes of xattrs and ACLs",
            ),
            (it.file_bytes, "bytes of data"),
            (u64::from(it.links), "hard links or subdirectories"),
            (
                u64::from(it.completed().symlink_bytes),
                "bytes in a symlink target",
            ),
            (u64::from(it.acl_entries), "entries in an ACL"),
        ]
    };
    // A limit of 0 is unknown.
    let lower = Vec::from_iter(
        named(secondary)
            .into_iter()
            .zip(named(primary))
            .filter(|((theirs, _), (ours, _))| (1..*ours).contains(theirs))
            .map(|((limit, unit), _)| format!("{limit} {unit}")),
    );
    if lower.is_empty() {
        return String::new();
    }
    format!(
        "Warning: the secondary's file systems store less than the primary's. A file with more \
         than {} stops all rounds until you change it; 'status' then names it.",
        lower.join(", or ")
    )
}
