//! The system calls that change modes, owners, times and xattrs.

use std::sync::Arc;

use rustix::io::{Errno, Result};

use super::super::acl;
use super::super::image::{Attributes, Change, Time};
use super::{Node, Vfs};
use crate::os::disk::Refusal;

const CAPABILITY: &[u8] = b"security.capability";
const XATTR_NAME_BYTES_MAX: usize = 255;

#[derive(Clone, Copy, PartialEq)]
pub enum NewTime {
    Unchanged,
    Now,
    At(Time),
}

#[derive(Clone, Copy, PartialEq)]
pub enum XattrMode {
    Any,
    Create,
    Replace,
}

impl Attributes {
    /// Even root loses the file's capabilities by a write or a chown.
    pub(super) fn drop_capabilities(&mut self) {
        if self.xattrs.contains_key(CAPABILITY) {
            Arc::make_mut(&mut self.xattrs).remove(CAPABILITY);
        }
    }

    fn user_xattr_bytes(&self) -> usize {
        let of_user = self.xattrs.iter().filter(|it| it.0.starts_with(b"user."));
        of_user.map(|(name, value)| name.len() + value.len()).sum()
    }

    /// Fails unless this kind of file can have an xattr `name`.
    fn check_xattr_name(&self, name: &[u8]) -> Result<()> {
        let namespaces = [&b"user."[..], b"trusted.", b"security."];
        let is_plain = matches!(self.kind(), libc::S_IFREG | libc::S_IFDIR);
        match name {
            _ if name.is_empty() || name.len() > XATTR_NAME_BYTES_MAX => Err(Errno::RANGE),
            _ if name.starts_with(b"user.") && !is_plain => Err(Errno::PERM),
            _ if namespaces.contains(&name) => Err(Errno::INVAL),
            _ if namespaces.iter().any(|it| name.starts_with(it)) => Ok(()),
            _ if acl::is_acl(name) && self.kind() != libc::S_IFLNK => Ok(()),
            _ => Err(Errno::OPNOTSUPP),
        }
    }
}

impl Vfs {
    fn change(
        &mut self,
        node: Node,
        edit: impl FnOnce(&mut Attributes) -> Result<()>,
    ) -> Result<()> {
        let file_system = &mut self.mounts[node.mount];
        let mut attributes = file_system.changed(node.id);
        let blocks = attributes.blocks();
        edit(&mut attributes)?;
        let old = &file_system.inode(node.id).attributes;
        match file_system.refusal {
            Some(Refusal::Xattrs) if attributes.user_xattr_bytes() > old.user_xattr_bytes() => {
                return Err(Errno::NOSPC);
            }
            Some(Refusal::Owners) if ![0, old.uid].contains(&attributes.uid) => {
                return Err(Errno::DQUOT);
            }
            Some(
                Refusal::Names
                | Refusal::Immutable
                | Refusal::OneName
                | Refusal::Xattrs
                | Refusal::Owners,
            )
            | None => {}
        }
        if !file_system.format.holds(&attributes.xattrs) {
            return Err(Errno::NOSPC);
        }
        file_system.check_space(attributes.blocks().saturating_sub(blocks))?;
        file_system.commit(vec![(node.id, Change::Attributes(attributes))]);
        Ok(())
    }

    pub fn set_mode(&mut self, node: Node, mode: u32) -> Result<()> {
        self.change(node, |it| {
            if it.kind() == libc::S_IFLNK {
                return Err(Errno::OPNOTSUPP);
            }
            it.set_mode(mode);
            Ok(())
        })
    }

    pub fn set_owner(&mut self, node: Node, uid: Option<u32>, gid: Option<u32>) -> Result<()> {
        self.change(node, |it| {
            (it.uid, it.gid) = (uid.unwrap_or(it.uid), gid.unwrap_or(it.gid));
            if !it.is_dir() {
                let is_executable = it.mode & libc::S_IXGRP != 0;
                it.mode &= !(libc::S_ISUID | if is_executable { libc::S_ISGID } else { 0 });
                it.drop_capabilities();
            }
            Ok(())
        })
    }

    pub fn set_times(&mut self, node: Node, [atime, mtime]: [NewTime; 2]) -> Result<()> {
        if [atime, mtime] == [NewTime::Unchanged; 2] {
            return Ok(());
        }
        let format = self.mounts[node.mount].format;
        self.change(node, |it| {
            for (field, new) in [(&mut it.atime, atime), (&mut it.mtime, mtime)] {
                match new {
                    NewTime::Unchanged => {}
                    NewTime::Now => *field = it.ctime,
                    NewTime::At(time) => *field = format.clamp(time),
                }
            }
            Ok(())
        })
    }

    pub fn xattr(&self, node: Node, name: &[u8]) -> Result<&[u8]> {
        let attributes = &self.inode(node).attributes;
        match attributes.check_xattr_name(name) {
            Err(Errno::PERM) => Err(Errno::NODATA),
            checked => checked.and(
                attributes
                    .xattrs
                    .get(name)
                    .map(|it| &it[..])
                    .ok_or(Errno::NODATA),
            ),
        }
    }

    /// Returns the names, each followed by a NUL.
    pub fn xattr_names(&self, node: Node) -> Vec<u8> {
        let names = self.inode(node).attributes.xattrs.keys();
        Vec::from_iter(names.flat_map(|it| it.iter().copied().chain([0])))
    }

    pub fn set_xattr(
        &mut self,
        node: Node,
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
    ) -> Result<()> {
        if acl::is_acl(name) && acl::is_empty(value) {
            return self.remove_xattr(node, name);
        }
        self.change(node, |it| {
            it.check_xattr_name(name)?;
            match (name, mode, it.xattrs.contains_key(name)) {
                (acl::ACCESS | acl::DEFAULT, ..) if !acl::is_valid(value) => Err(Errno::INVAL),
                (acl::DEFAULT, ..) if !it.is_dir() => Err(Errno::ACCESS),
                (acl::ACCESS, ..) => {
                    it.set_acl(value);
                    Ok(())
                }
                (_, XattrMode::Create, true) if !acl::is_acl(name) => Err(Errno::EXIST),
                (_, XattrMode::Replace, false) if !acl::is_acl(name) => Err(Errno::NODATA),
                _ => {
                    Arc::make_mut(&mut it.xattrs).insert(name.to_vec(), value.to_vec());
                    Ok(())
                }
            }
        })
    }

    pub fn remove_xattr(&mut self, node: Node, name: &[u8]) -> Result<()> {
        let attributes = &self.inode(node).attributes;
        attributes.check_xattr_name(name)?;
        match attributes.xattrs.contains_key(name) {
            false if acl::is_acl(name) => Ok(()),
            false => Err(Errno::NODATA),
            true => self.change(node, |it| {
                Arc::make_mut(&mut it.xattrs).remove(name);
                Ok(())
            }),
        }
    }
}
