//! What the kernel does to POSIX ACLs and modes, so that they stay consistent.

use std::sync::Arc;

use super::image::Attributes;

pub const ACCESS: &[u8] = b"system.posix_acl_access";
pub const DEFAULT: &[u8] = b"system.posix_acl_default";

const HEADER_BYTES: usize = 4;
const ENTRY_BYTES: usize = 8;
const OWNER: u8 = 0x01;
const GROUP: u8 = 0x04;
const MASK: u8 = 0x10;
const OTHERS: u8 = 0x20;

pub fn is_acl(name: &[u8]) -> bool {
    name == ACCESS || name == DEFAULT
}

/// Returns the offset in `acl` of the permissions of the entry with `tag`.
fn find(acl: &[u8], tag: u8) -> Option<usize> {
    let mut entries = (HEADER_BYTES..acl.len()).step_by(ENTRY_BYTES);
    entries.find(|at| acl[*at] == tag).map(|at| at + 2)
}

/// Returns the offsets in `acl` of the permissions that the mode shows, each with its shift in the mode.
fn mode_fields(acl: &[u8]) -> Option<[(usize, u32); 3]> {
    let group = find(acl, MASK).or_else(|| find(acl, GROUP))?;
    Some([(find(acl, OWNER)?, 6), (group, 3), (find(acl, OTHERS)?, 0)])
}

pub fn is_empty(acl: &[u8]) -> bool {
    acl.len() <= HEADER_BYTES
}

pub fn is_valid(acl: &[u8]) -> bool {
    acl.len() % ENTRY_BYTES == HEADER_BYTES && mode_fields(acl).is_some()
}

fn permissions_of(acl: &[u8]) -> u32 {
    let fields = mode_fields(acl).into_iter().flatten();
    fields.map(|(at, shift)| u32::from(acl[at]) << shift).sum()
}

impl Attributes {
    /// Sets the access ACL and the permissions in the mode. An ACL that says no more than those is not stored.
    pub fn set_acl(&mut self, acl: &[u8]) {
        self.mode = self.mode & !0o777 | permissions_of(acl);
        let xattrs = Arc::make_mut(&mut self.xattrs);
        match find(acl, MASK) {
            Some(_) => xattrs.insert(ACCESS.to_vec(), acl.to_vec()),
            None => xattrs.remove(ACCESS),
        };
    }

    /// Sets all of the mode but the file type, and adjusts the access ACL.
    pub fn set_mode(&mut self, mode: u32) {
        self.mode = self.kind() | mode & 0o7777;
        if let Some(mut acl) = self.xattrs.get(ACCESS).cloned() {
            for (at, shift) in mode_fields(&acl).into_iter().flatten() {
                acl[at] = (mode >> shift & 7) as u8;
            }
            self.set_acl(&acl);
        }
    }

    /// Gives a new inode the group and the default ACL of its directory.
    pub fn inherit(&mut self, directory: &Attributes) {
        if directory.mode & libc::S_ISGID != 0 {
            self.gid = directory.gid;
            self.mode |= if self.is_dir() { libc::S_ISGID } else { 0 };
        }
        if let Some(acl) = directory.xattrs.get(DEFAULT)
            && self.kind() != libc::S_IFLNK
        {
            let mode = self.mode & (!0o777 | permissions_of(acl));
            self.set_acl(acl);
            self.set_mode(mode);
            if self.is_dir() {
                Arc::make_mut(&mut self.xattrs).insert(DEFAULT.to_vec(), acl.clone());
            }
        }
    }
}
