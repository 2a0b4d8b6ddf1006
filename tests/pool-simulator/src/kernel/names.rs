//! Path resolution, and the system calls that take a path.

mod attributes;
mod unnamed;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fuse_client::cache::Attrs;
use fuse_client::fs::{Entry, KillSetId, ListingDetail, OpenArgs};
use fuse_client::kernel::{Operation, Reply};
use mortar_common::FsError;

use super::inode::Inode;
use super::{App, Failed, File};
use crate::os::scheduler::now;

/// Whether a walk trusts dentries that have not expired.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Walk {
    Cached,
    Revalidate,
}

impl App {
    /// Runs a system call that resolves paths. After ESTALE, it runs once more without the cache.
    fn with_paths<T>(
        &self,
        call: String,
        body: impl Fn(Walk) -> Result<T, FsError>,
    ) -> Result<T, Failed> {
        self.syscall(call, now(), || match body(Walk::Cached) {
            Err(FsError::Stale) => {
                self.mount.retried_calls.fetch_add(1, Ordering::Relaxed);
                let result = body(Walk::Revalidate);
                self.mount.retried_calls.fetch_sub(1, Ordering::Relaxed);
                result
            }
            result => result,
        })
    }

    fn request_entry(&self, dir: &Inode, op: Operation<'_>) -> Result<Entry, FsError> {
        match self.request(dir.node, op)? {
            Reply::Entry(entry) => Ok(entry),
            other => panic!("expected an entry, but got {other:?}"),
        }
    }

    /// Returns the inode of the cached dentry `name`, if that is still valid.
    fn revalidate(&self, dir: &Inode, name: &str, walk: Walk) -> Option<Arc<Inode>> {
        let dentry = dir.child(name)?;
        if walk == Walk::Cached && now() < *dentry.valid_until.lock() {
            return Some(dentry.inode.clone());
        }
        let version = self.attr_version();
        let op = Operation::Lookup {
            name: name.as_bytes(),
        };
        if let Ok(entry) = self.request_entry(dir, op)
            && dir.enter(&entry, Some(version)).node == dentry.inode.node
        {
            *dentry.valid_until.lock() = now() + entry.entry_timeout;
            return Some(dentry.inode.clone());
        }
        if dir.child(name).is_some_and(|it| Arc::ptr_eq(&it, &dentry)) {
            dir.remove_child(name);
        }
        None
    }

    /// Looks up `name` in `dir`, which must be locked.
    fn find(
        &self,
        dir: &Arc<Inode>,
        name: &str,
        walk: Walk,
    ) -> Result<Option<Arc<Inode>>, FsError> {
        if let Some(inode) = self.revalidate(dir, name, walk) {
            return Ok(Some(inode));
        }
        let version = self.attr_version();
        match self.request_entry(
            dir,
            Operation::Lookup {
                name: name.as_bytes(),
            },
        ) {
            Ok(entry) => Ok(Some(dir.link(name, &entry, Some(version)))),
            Err(FsError::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn resolve(&self, path: &str, walk: Walk) -> Result<Arc<Inode>, FsError> {
        if path == self.mount.directory {
            return Ok(self.mount.root.clone());
        }
        let (dir, name) = self.resolve_parent(path, walk)?;
        if let Some(inode) = self.revalidate(&dir, name, walk) {
            return Ok(inode);
        }
        let _locked = dir.rwsem.lock();
        self.find(&dir, name, walk)?.ok_or(FsError::NotFound)
    }

    fn resolve_parent<'a>(
        &self,
        path: &'a str,
        walk: Walk,
    ) -> Result<(Arc<Inode>, &'a str), FsError> {
        let (parent, name) = path.rsplit_once('/').expect("the path is absolute");
        let dir = self.resolve(parent, walk)?;
        if !dir.is_dir() {
            return Err(FsError::NotDirectory);
        }
        self.check_permission(&dir)?;
        Ok((dir, name))
    }

    pub fn stat(&self, path: &str) -> Result<Attrs, Failed> {
        self.with_paths(format!("stat {path}"), |walk| {
            self.attributes(&*self.resolve(path, walk)?, false)
        })
    }

    pub fn open(&self, path: &str, flags: i32) -> Result<File, Failed> {
        let (how, since) = (
            OpenArgs {
                flags,
                kill: KillSetId::No,
            },
            now(),
        );
        self.with_paths(format!("open {path} {flags:#o}"), |walk| {
            let (inode, reply) = match flags & libc::O_CREAT {
                0 => (self.resolve(path, walk)?, None),
                _ => self.find_or_create(path, how, walk)?,
            };
            let reply = match reply {
                Some(reply) => reply,
                None => {
                    self.check_permission(&inode)?;
                    let flags = flags & !(libc::O_CREAT | libc::O_EXCL);
                    let _locked = (flags & libc::O_TRUNC != 0).then(|| inode.rwsem.lock());
                    self.request(inode.node, Operation::Open(OpenArgs { flags, ..how }))?
                }
            };
            Ok(File::new(self, inode, (path, flags, since), &reply))
        })
    }

    /// Creates or replaces the file `path`, without fsync.
    pub fn store(&self, path: &str, data: &[u8]) -> Result<(), Failed> {
        let file = self.open(path, libc::O_CREAT | libc::O_TRUNC | libc::O_WRONLY)?;
        if !data.is_empty() {
            file.write(0, data)?;
        }
        file.close()
    }

    /// Returns the content of the file `path`.
    pub fn load(&self, path: &str) -> Result<Vec<u8>, Failed> {
        self.open(path, libc::O_RDONLY)?.read()
    }

    /// Returns the inode at `path`, and the reply to CREATE if it did not exist.
    fn find_or_create(
        &self,
        path: &str,
        how: OpenArgs,
        walk: Walk,
    ) -> Result<(Arc<Inode>, Option<Reply>), FsError> {
        let (dir, name) = self.resolve_parent(path, walk)?;
        let _locked = dir.rwsem.lock();
        let is_exclusive = how.flags & libc::O_EXCL != 0;
        match self.find(
            &dir,
            name,
            if is_exclusive { Walk::Revalidate } else { walk },
        )? {
            Some(_) if is_exclusive => return Err(FsError::Exists),
            Some(inode) => return Ok((inode, None)),
            None => {}
        }
        let mode = libc::S_IFREG | 0o644;
        let reply = self.request(
            dir.node,
            Operation::Create {
                name: name.as_bytes(),
                mode,
                how,
            },
        )?;
        let Reply::Created { entry, .. } = &reply else {
            panic!("CREATE returned {reply:?}");
        };
        dir.invalidate_attributes();
        Ok((dir.link(name, entry, None), Some(reply)))
    }

    /// Adds the name `path` with the request that `op` builds.
    fn add_name<'a>(
        &self,
        path: &'a str,
        walk: Walk,
        op: impl FnOnce(&'a [u8]) -> Operation<'a>,
    ) -> Result<(), FsError> {
        let (dir, name) = self.resolve_parent(path, walk)?;
        let _locked = dir.rwsem.lock();
        if self.find(&dir, name, Walk::Revalidate)?.is_some() {
            return Err(FsError::Exists);
        }
        let entry = self.request_entry(&dir, op(name.as_bytes()))?;
        dir.link(name, &entry, None);
        dir.invalidate_attributes();
        Ok(())
    }

    pub fn mkdir(&self, path: &str) -> Result<(), Failed> {
        let (mode, rdev) = (libc::S_IFDIR | 0o755, 0);
        self.with_paths(format!("mkdir {path}"), |walk| {
            self.add_name(path, walk, |name| Operation::MkNod { name, mode, rdev })
        })
    }

    pub fn link(&self, from: &str, to: &str) -> Result<(), Failed> {
        self.with_paths(format!("link {from} {to}"), |walk| {
            let inode = self.resolve(from, walk)?;
            self.add_name(to, walk, |name| Operation::Link {
                of: inode.node,
                name,
            })?;
            inode.modify(|_| {});
            Ok(())
        })
    }

    /// Calls unlink(2) or rmdir(2), whichever applies.
    pub fn remove(&self, path: &str) -> Result<(), Failed> {
        self.with_paths(format!("remove {path}"), |walk| {
            let (dir, name) = self.resolve_parent(path, walk)?;
            let _locked = dir.rwsem.lock();
            let inode = self.find(&dir, name, walk)?.ok_or(FsError::NotFound)?;
            let op = match (inode.is_dir(), name.as_bytes()) {
                (true, name) => Operation::RmDir { name },
                (false, name) => Operation::Unlink { name },
            };
            let result = self.request(dir.node, op);
            if matches!(result, Ok(_) | Err(FsError::NotFound)) {
                dir.remove_child(name);
            }
            result?;
            inode.modify(|_| {});
            dir.invalidate_attributes();
            Ok(())
        })
    }

    pub fn rename(&self, from: &str, to: &str) -> Result<(), Failed> {
        self.rename_with(from, to, 0)
    }

    /// Calls renameat2(2).
    pub fn rename_with(&self, from: &str, to: &str, flags: u32) -> Result<(), Failed> {
        self.with_paths(format!("rename {from} {to} {flags}"), |walk| {
            let (old_dir, old_name) = self.resolve_parent(from, walk)?;
            let (new_dir, new_name) = self.resolve_parent(to, walk)?;
            let mut dirs = vec![&old_dir, &new_dir];
            dirs.sort_by_key(|it| it.node);
            dirs.dedup_by_key(|it| it.node);
            let _locked = Vec::from_iter(dirs.iter().map(|it| it.rwsem.lock()));
            let moved = self
                .find(&old_dir, old_name, walk)?
                .ok_or(FsError::NotFound)?;
            let replaced = self.find(&new_dir, new_name, Walk::Revalidate)?;
            if replaced.as_ref().is_some_and(|it| it.node == moved.node) {
                return Ok(());
            }
            if replaced.is_none() && flags == libc::RENAME_EXCHANGE {
                return Err(FsError::NotFound);
            }
            let op = Operation::Rename {
                name: old_name.as_bytes(),
                to: new_dir.node,
                to_name: new_name.as_bytes(),
                flags,
            };
            self.request(old_dir.node, op)?;
            let other = new_dir
                .remove_child(new_name)
                .filter(|_| flags == libc::RENAME_EXCHANGE);
            // The dentry keeps its timeout.
            if let Some(dentry) = old_dir.remove_child(old_name) {
                new_dir.add_child(new_name, dentry);
            }
            other
                .into_iter()
                .for_each(|it| old_dir.add_child(old_name, it));
            replaced
                .iter()
                .chain([&moved])
                .for_each(|it| it.modify(|_| {}));
            dirs.iter().for_each(|it| it.invalidate_attributes());
            Ok(())
        })
    }

    fn with_open_dir<T>(
        &self,
        call: &str,
        path: &str,
        body: impl Fn(&Arc<Inode>, u64) -> Result<T, FsError>,
    ) -> Result<T, Failed> {
        self.with_paths(format!("{call} {path}"), |walk| {
            let dir = self.resolve(path, walk)?;
            self.check_permission(&dir)?;
            let Reply::DirOpened { handle } = self.request(dir.node, Operation::OpenDir)? else {
                panic!("OPENDIR returned no handle");
            };
            let result = body(&dir, handle);
            self.request(dir.node, Operation::ReleaseDir { handle })?;
            result
        })
    }

    /// Returns the sorted names in the directory `path`, without `.` and `..`.
    pub fn list(&self, path: &str) -> Result<Vec<String>, Failed> {
        self.with_open_dir("list", path, |dir, handle| {
            let (mut names, mut offset) = (Vec::new(), 0);
            loop {
                let _locked = dir.rwsem.lock();
                let (version, detail) = (self.attr_version(), ListingDetail::Attributes);
                let (_, page) = self.request_with_listing(
                    dir.node,
                    Operation::ReadDir {
                        handle,
                        offset,
                        detail,
                    },
                )?;
                let Some(last) = page.last() else {
                    names.sort();
                    return Ok(names);
                };
                offset = last.cookie;
                for listed in page
                    .into_iter()
                    .filter(|it| it.name != "." && it.name != "..")
                {
                    if let Some(entry) = &listed.entry {
                        dir.link(&listed.name, entry, Some(version));
                    }
                    names.push(listed.name);
                }
            }
        })
    }

    pub fn fsync_dir(&self, path: &str) -> Result<(), Failed> {
        let synced = self.with_open_dir("fsync", path, |dir, handle| {
            self.request(
                dir.node,
                Operation::FsyncDir {
                    handle,
                    data_only: false,
                },
            )
            .map(drop)
        });
        // It reports a loss that no descriptor has reported yet, however long ago that was.
        synced.map_err(|failed| Failed {
            since: Duration::ZERO,
            ..failed
        })
    }
}
