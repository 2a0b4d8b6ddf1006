//! Pointers: directory entries whose object is in a different replica set than the directory.
//!
//! A pointer is stored as a symlink in a hidden companion of its directory. The symlink's text
//! identifies the object.

use crate::Gfid;
use crate::link_dir::LinkDir;
use crate::name::{NAME_BYTES_MAX, check_entry_name};
use crate::placement::SetIndex;

/// Age after which a pointer and its object are durable. Replicas sync every 30 s, so by then each has
/// either synced its half or been evicted.
pub const SYNCED_AFTER: std::time::Duration = std::time::Duration::from_secs(300);

/// The xattr of a pointer whose object has since migrated; see [`Pointer::home_xattr_value`].
pub const HOME_XATTR: &[u8] = b"trusted.mortar-home";

/// The target of a directory entry whose object is in another replica set.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Pointer {
    /// The target object.
    pub object: Gfid,
    /// The target's file type, as `S_IFMT` bits.
    pub file_type: u32,
    /// The target's name in a [`LinkDir`] of its home set.
    pub remote_name: Vec<u8>,
    /// The target's home set, if it differs from the one that the layout assigns.
    pub home: Option<SetIndex>,
}

impl Pointer {
    /// Encodes this pointer as the text of the symlink that stores it. A pointer is a directory
    /// entry whose object is in another replica set. The format is `<gfid> <file type in octal>
    /// <name in that set>`, with `@<set>` after the type if `home` is set.
    pub fn to_text(&self) -> Vec<u8> {
        let home = self.home.map_or(String::new(), |set| format!("@{}", set.0));
        let mut text = format!("{} {:o}{home} ", self.object, self.file_type).into_bytes();
        text.extend_from_slice(&self.remote_name);
        text
    }

    /// Encodes the value of [`HOME_XATTR`]: the index of the replica set `home`, a space, and
    /// `remote_name`, the object's name in that set. The xattr is set on a pointer (a directory
    /// entry whose object is in another set) after the object has migrated to `home`.
    pub fn home_xattr_value(home: SetIndex, remote_name: &[u8]) -> Vec<u8> {
        [format!("{} ", home.0).as_bytes(), remote_name].concat()
    }

    /// Returns this pointer with its object's replica set and name replaced by those in `text`, or
    /// `None` if `text` is malformed. A pointer is a directory entry whose object is in another
    /// set. `text` is the value of [`HOME_XATTR`], which is written when that object migrates.
    pub fn with_home_xattr(self, text: &[u8]) -> Option<Self> {
        let at = text.iter().position(|byte| *byte == b' ')?;
        let home = std::str::from_utf8(&text[..at]).ok()?.parse().ok()?;
        let remote_name = text[at + 1..].to_vec();
        check_entry_name(&remote_name).ok()?;
        Some(Pointer {
            home: Some(SetIndex(home)),
            remote_name,
            ..self
        })
    }

    /// Parses a cross-set pointer (a directory entry for an object in another replica set) from the
    /// symlink text produced by [`Pointer::to_text`]. Returns `None` if `text` is malformed.
    pub fn from_text(text: &[u8]) -> Option<Self> {
        let mut parts = text.splitn(3, |byte| *byte == b' ');
        let object = std::str::from_utf8(parts.next()?).ok()?.parse().ok()?;
        let file_type = std::str::from_utf8(parts.next()?).ok()?;
        let (file_type, home) = match file_type.split_once('@') {
            Some((file_type, set)) => (file_type, Some(SetIndex(set.parse().ok()?))),
            None => (file_type, None),
        };
        let remote_name = parts.next()?;
        check_entry_name(remote_name).ok()?;
        Some(Pointer {
            object,
            file_type: u32::from_str_radix(file_type, 8).ok()?,
            remote_name: remote_name.to_vec(),
            home,
        })
    }
}

/// Builds the internal name of an object whose directory entry is in another replica set. The
/// object is stored under that name in the hidden directory `dir`.
///
/// The format is `<name>~<low 64 bits of pointer, in hex>.<set>[-<group>]`. `pointer` is the gfid of the
/// directory entry, and `set` is the set that holds the entry. `name` is truncated to fit.
pub fn build_remote_name(name: &[u8], pointer: Gfid, set: u32, dir: LinkDir) -> Vec<u8> {
    let mut unique = format!("~{:016x}.{set}", pointer.lo);
    unique.extend(dir.group_name().map(|group| format!("-{group}")));
    let max_len = NAME_BYTES_MAX - unique.len();
    let mut remote_name = name[..name.len().min(max_len)].to_vec();
    remote_name.extend_from_slice(unique.as_bytes());
    remote_name
}

/// Builds the name under which an object will be stored after its next migration between replica
/// sets. `remote_name` is its current name in the hidden directory for objects whose entry is in
/// another set.
///
/// The new name has an incremented migration count, and `attempt` distinguishes it from failed
/// attempts. A late unlink of an old name therefore cannot remove an object that has migrated back.
pub fn next_remote_name(remote_name: &[u8], attempt: u16) -> Vec<u8> {
    let (name, last, number) = split_remote_name(remote_name);
    let max_len = NAME_BYTES_MAX - number.len() - MIGRATION_TAG_BYTES;
    let this = format!("~{:04x}{attempt:04x}", last.wrapping_add(1));
    [&name[..name.len().min(max_len)], this.as_bytes(), number].concat()
}

/// Returns whether `remote_name`, the hidden name of an object whose entry is in another replica
/// set, may have been built by [`next_remote_name`] for the migration attempt `attempt`.
pub fn is_from_attempt(remote_name: &[u8], attempt: u16) -> bool {
    let suffix = split_remote_name(remote_name).2;
    remote_name[..remote_name.len() - suffix.len()].ends_with(format!("{attempt:04x}").as_bytes())
}

/// Returns the name that a migration gives the link of an unlinked but open `file`.
pub fn orphan_link_name(file: Gfid) -> Vec<u8> {
    file.to_string().into_bytes()
}

/// Returns whether `remote_name` is newer than `than`. Both are internal names of one object, which
/// gets a new name each time it migrates between replica sets. Compares the migration counts in the
/// names, allowing for wraparound.
pub fn is_later_name(remote_name: &[u8], than: &[u8]) -> bool {
    let ahead = split_remote_name(remote_name)
        .1
        .wrapping_sub(split_remote_name(than).1);
    (1..u16::MAX / 2).contains(&ahead)
}

/// Splits the internal name of an object whose directory entry is in another replica set. Returns
/// the original file name (possibly truncated), the migration count (0 if there is none), and the
/// suffix from the last `~` on, which identifies the entry.
fn split_remote_name(remote_name: &[u8]) -> (&[u8], u16, &[u8]) {
    let at = remote_name.iter().rposition(|byte| *byte == b'~');
    let (name, number) = remote_name.split_at(at.unwrap_or(remote_name.len()));
    let moved = name.len().checked_sub(MIGRATION_TAG_BYTES).and_then(|at| {
        let tail = std::str::from_utf8(name[at..].strip_prefix(b"~")?).ok()?;
        let moves = u32::from_str_radix(tail, 16).ok()? >> 16;
        Some((&name[..at], moves as u16, number))
    });
    moved.unwrap_or((name, 0, number))
}

/// Length of the migration tag in a name: `~`, then the count and the attempt as 4 hex digits each.
const MIGRATION_TAG_BYTES: usize = 9;

/// Returns the gfid of the directory entry that points to `object`, and the index of the replica
/// set that holds the entry. The object is stored in another set under `remote_name`, which encodes
/// both (see [`build_remote_name`]). Returns `None` if the name is malformed.
pub fn pointer_to(object: Gfid, remote_name: &[u8]) -> Option<(Gfid, u32)> {
    let at = remote_name.iter().rposition(|byte| *byte == b'~')?;
    let (number, set) = std::str::from_utf8(&remote_name[at + 1..])
        .ok()?
        .split_once('.')?;
    let lo = u64::from_str_radix(number, 16).ok()?;
    let pointer = Gfid {
        hi: object.hi.max(1),
        lo,
    };
    Some((pointer, set.split('-').next()?.parse().ok()?)).filter(|_| pointer.is_pointer())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pointer_round_trips_through_text() {
        for home in [None, Some(SetIndex(0)), Some(SetIndex(12))] {
            let pointer = Pointer {
                object: Gfid { hi: 7, lo: 9 },
                file_type: 0o100_000,
                remote_name: b"a name\n\xff".to_vec(),
                home,
            };
            assert_eq!(Pointer::from_text(&pointer.to_text()), Some(pointer));
        }
        for bad in ["", "x 1 a", "00000000-0000-0007-0000-000000000009 100000 "] {
            assert_eq!(Pointer::from_text(bad.as_bytes()), None, "{bad}");
        }
    }

    #[test]
    fn remote_name_identifies_its_pointer() {
        let object =
            crate::ids::GfidGenerator::default().generate_placed(crate::placement::Slot::new(5));
        let pointer = object.pointer(77);
        for name in [&b"a~b"[..], &[b'x'; 255], b""] {
            let remote_name = build_remote_name(name, pointer, 12, LinkDir::Top);
            assert!(remote_name.len() <= NAME_BYTES_MAX);
            assert_eq!(pointer_to(object, &remote_name), Some((pointer, 12)));
        }
        assert_eq!(pointer_to(object, b"plain"), None);
        assert_eq!(pointer_to(object, b"a~0000000000000004.1"), None);
    }

    #[test]
    fn each_migration_yields_a_new_remote_name() {
        let object =
            crate::ids::GfidGenerator::default().generate_placed(crate::placement::Slot::new(5));
        let number = object.pointer(77);
        for name in [&b"a~b"[..], &[b'x'; 255], b""] {
            let first = build_remote_name(name, number, 12, LinkDir::Top);
            let second = next_remote_name(&first, 1);
            let third = next_remote_name(&second, u16::MAX);
            assert!(first != second && second != third);
            assert!(is_later_name(&second, &first) && is_later_name(&third, &first));
            assert!(!is_later_name(&second, &third) && !is_later_name(&first, &first));
            assert!(third.len() <= NAME_BYTES_MAX && third.len() == second.len());
            assert_eq!(pointer_to(object, &third), Some((number, 12)));
        }
        let pointer = Pointer {
            object,
            file_type: 0o100_000,
            remote_name: b"old".to_vec(),
            home: None,
        };
        let moved = pointer
            .clone()
            .with_home_xattr(&Pointer::home_xattr_value(SetIndex(3), b"a b"));
        let moved = moved.unwrap();
        assert_eq!(
            (moved.home, &moved.remote_name[..]),
            (Some(SetIndex(3)), &b"a b"[..])
        );
        assert_eq!(pointer.with_home_xattr(b"3"), None);
    }

    #[test]
    fn pointer_gfids_are_distinct_from_other_gfids() {
        let made = crate::ids::GfidGenerator::default().generate(crate::placement::Slot::new(5));
        assert!(!made.is_pointer() && !Gfid::ROOT.is_pointer());
        let (one, other) = (made.pointer(1), made.pointer(2));
        assert!(one.is_pointer() && other.is_pointer() && one != other);
        assert_eq!(one.slot(), made.slot());
    }
}
