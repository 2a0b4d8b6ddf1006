//! Symlinks, special files, owners, modes and xattrs.

use fuse_client::fs::{AttrChange, KillSetId};
use fuse_client::kernel::{Operation, Reply};
use mortar_common::FsError;

use crate::kernel::inode::Inode;
use crate::kernel::{App, Failed};

const XATTR_BYTES_MAX: u32 = 1 << 16;

impl App {
    pub fn make_symlink(&self, path: &str, target: &[u8]) -> Result<(), Failed> {
        self.with_paths(format!("symlink {path}"), |walk| {
            self.add_name(path, walk, |name| Operation::Symlink { name, target })
        })
    }

    pub fn make_fifo(&self, path: &str) -> Result<(), Failed> {
        let (mode, rdev) = (libc::S_IFIFO | 0o644, 0);
        self.with_paths(format!("mkfifo {path}"), |walk| {
            self.add_name(path, walk, |name| Operation::MkNod { name, mode, rdev })
        })
    }

    pub fn read_link(&self, path: &str) -> Result<Vec<u8>, Failed> {
        self.with_paths(format!("readlink {path}"), |walk| {
            self.request_bytes(&*self.resolve(path, walk)?, Operation::ReadLink)
        })
    }

    /// Sets the mode of `path`. It includes the file type.
    pub fn chmod(&self, path: &str, mode: u32) -> Result<(), Failed> {
        let change = AttrChange {
            mode: Some(mode),
            ..AttrChange::default()
        };
        self.change_attributes(format!("chmod {mode:o}"), path, change)
    }

    /// Sets both the user and the group of `path` to `owner`.
    pub fn chown(&self, path: &str, owner: u32) -> Result<(), Failed> {
        let change = AttrChange {
            uid: Some(owner),
            gid: Some(owner),
            ..AttrChange::default()
        };
        self.change_attributes(format!("chown {owner}"), path, change)
    }

    pub fn xattr(&self, path: &str, name: &str) -> Result<Vec<u8>, Failed> {
        self.with_paths(format!("getxattr {path} {name}"), |walk| {
            let (name, size) = (name.as_bytes(), XATTR_BYTES_MAX);
            let inode = self.resolve(path, walk)?;
            self.request_bytes(&inode, Operation::GetXattr { name, size })
        })
    }

    pub fn xattr_names(&self, path: &str) -> Result<Vec<String>, Failed> {
        self.with_paths(format!("listxattr {path}"), |walk| {
            let (inode, size) = (self.resolve(path, walk)?, XATTR_BYTES_MAX);
            let list = self.request_bytes(&inode, Operation::ListXattr { size })?;
            let list = String::from_utf8_lossy(&list);
            Ok(list.split_terminator('\0').map(str::to_owned).collect())
        })
    }

    pub fn set_xattr(&self, path: &str, name: &str, value: &[u8]) -> Result<(), Failed> {
        self.change_xattr(format!("setxattr {path} {name}"), path, || {
            Operation::SetXattr {
                name: name.as_bytes(),
                value,
                flags: 0,
                kill_sgid: KillSetId::No,
            }
        })
    }

    pub fn remove_xattr(&self, path: &str, name: &str) -> Result<(), Failed> {
        self.change_xattr(format!("removexattr {path} {name}"), path, || {
            Operation::RemoveXattr {
                name: name.as_bytes(),
            }
        })
    }

    fn change_xattr<'a>(
        &self,
        call: String,
        path: &str,
        op: impl Fn() -> Operation<'a>,
    ) -> Result<(), Failed> {
        self.with_paths(call, |walk| {
            let inode = self.resolve(path, walk)?;
            self.request(inode.node, op())?;
            // An ACL changes the mode.
            inode.invalidate_attributes();
            Ok(())
        })
    }

    fn change_attributes(
        &self,
        call: String,
        path: &str,
        change: AttrChange,
    ) -> Result<(), Failed> {
        let change = AttrChange {
            kill: KillSetId::No,
            ..change
        };
        self.with_paths(format!("{call} {path}"), |walk| {
            self.set_attributes(&*self.resolve(path, walk)?, change)
        })
    }

    /// Sends SETATTR, and caches the attributes of its reply.
    pub(in crate::kernel) fn set_attributes(
        &self,
        inode: &Inode,
        change: AttrChange,
    ) -> Result<(), FsError> {
        let _locked = inode.rwsem.lock();
        inode.state().is_size_unstable = change.size.is_some();
        let reply = self.request(inode.node, Operation::SetAttr(change));
        inode.state().is_size_unstable = false;
        let Reply::Attrs(attrs, timeout) = reply? else {
            panic!("SETATTR returned no attributes");
        };
        inode.set_attributes(attrs, timeout);
        Ok(())
    }

    fn request_bytes(&self, inode: &Inode, op: Operation<'_>) -> Result<Vec<u8>, FsError> {
        match self.request(inode.node, op)? {
            Reply::Data(bytes) => Ok(bytes.to_vec()),
            other => panic!("expected data, but got {other:?}"),
        }
    }
}
