//! Translates user and group ids for a mount in a user namespace. The kernel uses the ids inside, and the
//! volume stores those outside.
//!
//! The kernel refuses every change to an inode whose owner has no id inside, even in a directory of mode
//! 0777. Such an owner is therefore shown as a substitute, and [`super::permissions`] checks the real one.

use std::sync::atomic::{AtomicBool, Ordering};

use mortar_common::FsError;

use super::request::{Operation, Request};
use crate::cache::Attrs;
use crate::fs::FsResult;
use crate::fs::credentials::{NOBODY, Ranges};
use crate::options::Owners;

#[derive(Debug)]
pub struct IdMap {
    pub users: Ranges,
    pub groups: Ranges,
    /// Whether an ACL was shown with a substitute, which a program may copy or edit.
    has_substituted: AtomicBool,
}

impl IdMap {
    /// Returns the uid and gid maps of this process's user namespace, or `None` if ids are stored
    /// as the kernel reports them. Unless `owners` decides, ids are translated only in the
    /// namespace of an ordinary user, which maps the user's own id as a range of one. A system
    /// container is like a host.
    pub fn of_this_process(owners: Option<Owners>) -> Option<&'static Self> {
        let (users, groups) = (
            Ranges::read("/proc/self/uid_map")?,
            Ranges::read("/proc/self/gid_map")?,
        );
        let me = rustix::process::geteuid().as_raw();
        let translates = match owners {
            Some(Owners::Host) => users.0 != [[0, 0, u32::MAX]],
            Some(Owners::Namespace) => false,
            None => users
                .0
                .iter()
                .any(|[inside, _, count]| (*inside, *count) == (me, 1)),
        };
        translates.then(|| {
            &*Box::leak(Box::new(IdMap {
                users,
                groups,
                has_substituted: AtomicBool::default(),
            }))
        })
    }

    /// Returns whether the user namespace maps both the owner and the group in `attrs`. Only then
    /// is the namespace's root privileged over the inode.
    pub fn maps(&self, attrs: &Attrs) -> bool {
        self.users
            .inside(attrs.uid)
            .and(self.groups.inside(attrs.gid))
            .is_some()
    }

    pub fn show(&self, attrs: &mut Attrs) {
        (attrs.uid, attrs.gid) = (self.users.shown(attrs.uid), self.groups.shown(attrs.gid));
    }

    pub fn show_acl(&self, acl: &[u8]) -> Vec<u8> {
        self.convert_acl(acl, |ranges, id| {
            self.has_substituted
                .fetch_or(ranges.inside(id).is_none(), Ordering::Relaxed);
            Some(ranges.shown(id))
        })
        .unwrap_or_default()
    }

    /// Converts the uids and gids in `request` from the user namespace's ids to those outside it.
    /// If the request sets an ACL, `buffer` holds the converted value.
    pub fn translate<'a>(
        &self,
        request: &mut Request<'a>,
        buffer: &'a mut Vec<u8>,
    ) -> FsResult<()> {
        let caller = &mut request.caller;
        caller.uid = self.users.outside(caller.uid).unwrap_or(NOBODY);
        caller.gid = self.groups.outside(caller.gid).unwrap_or(NOBODY);
        if let Operation::SetAttr(change) = &mut request.op {
            for (id, ranges) in [
                (&mut change.uid, &self.users),
                (&mut change.gid, &self.groups),
            ] {
                *id = id
                    .map(|it| ranges.outside(it).ok_or(FsError::Invalid))
                    .transpose()?;
            }
        }
        if let Operation::SetXattr { name, value, .. } = &mut request.op
            && is_acl(name)
        {
            let may_be_copy = self.has_substituted.load(Ordering::Relaxed);
            let outside = |ranges: &Ranges, id| {
                ranges
                    .outside(id)
                    .filter(|_| !may_be_copy || id != ranges.substitute())
            };
            *buffer = self.convert_acl(value, outside).ok_or(FsError::Invalid)?;
            *value = buffer;
        }
        Ok(())
    }

    /// Returns the POSIX ACL `acl` with its user and group ids mapped by `convert`, or `None` if an
    /// id has no mapping. After a version of 4 bytes, each entry has a tag and permissions of 2
    /// bytes each, and an id.
    fn convert_acl(
        &self,
        acl: &[u8],
        convert: impl Fn(&Ranges, u32) -> Option<u32>,
    ) -> Option<Vec<u8>> {
        const USER: u8 = 0x02;
        const GROUP: u8 = 0x08;
        let mut acl = acl.to_vec();
        for [tag, _, _, _, id @ ..] in acl.get_mut(4..).unwrap_or_default().as_chunks_mut::<8>().0 {
            let ranges = match *tag {
                USER => &self.users,
                GROUP => &self.groups,
                _ => continue,
            };
            *id = convert(ranges, u32::from_le_bytes(*id))?.to_le_bytes();
        }
        Some(acl)
    }
}

pub fn is_acl(xattr: &[u8]) -> bool {
    xattr.starts_with(b"system.posix_acl_")
}
