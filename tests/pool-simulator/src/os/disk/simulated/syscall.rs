//! Translates between the binary interface of Linux and the calls of the [`Vfs`].

mod structs;

use std::ffi::{CStr, c_long};

use libc::{AT_FDCWD, AT_SYMLINK_NOFOLLOW};
use rustix::io::{Errno, Result};

use super::journal::SyncScope;
use super::vfs::{FIRST_DESCRIPTOR, Last, Location, Node, Vfs, XattrMode, split_own_descriptor};

pub type Arguments = [usize; 6];

/// The absolute paths that are simulated, with all below them.
const SIMULATED_PATHS: [&str; 6] = [
    "/run",
    "/proc/self/mounts",
    "/proc/sys/kernel/random",
    "/sys/dev/block",
    "/sys/fs/ext4",
    "/sys/fs/xfs",
];
const XATTR_BYTES_MAX: usize = 65_536;
/// Maximum number of bytes that one call copies.
const COPY_BYTES_MAX: usize = 8 << 20;

/// What tells whether a call concerns a simulated disk.
#[derive(Clone, Copy)]
pub enum Subject {
    /// Its first argument.
    Descriptor,
    Path,
}

/// What a call does to a disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Effect {
    /// It concerns only a descriptor.
    None,
    Read,
    Change,
    Sync,
}

/// A system call for a simulated disk. Older forms have been replaced by those that take a directory.
pub struct Call {
    number: c_long,
    arguments: Arguments,
    pub effect: Effect,
}

const DESCRIPTOR_CALLS: &[(c_long, Effect)] = &[
    (libc::SYS_close, Effect::None),
    (libc::SYS_dup, Effect::None),
    (libc::SYS_fcntl, Effect::None),
    (libc::SYS_flock, Effect::None),
    (libc::SYS_lseek, Effect::None),
    (libc::SYS_fadvise64, Effect::None),
    (libc::SYS_sync_file_range, Effect::None),
    (libc::SYS_read, Effect::Read),
    (libc::SYS_pread64, Effect::Read),
    (libc::SYS_getdents64, Effect::Read),
    (libc::SYS_fstat, Effect::Read),
    (libc::SYS_fstatfs, Effect::Read),
    (libc::SYS_fgetxattr, Effect::Read),
    (libc::SYS_flistxattr, Effect::Read),
    (libc::SYS_ioctl, Effect::Read),
    (libc::SYS_name_to_handle_at, Effect::Read),
    (libc::SYS_open_by_handle_at, Effect::Read),
    (libc::SYS_write, Effect::Change),
    (libc::SYS_pwrite64, Effect::Change),
    (libc::SYS_copy_file_range, Effect::Change),
    (libc::SYS_ftruncate, Effect::Change),
    (libc::SYS_fallocate, Effect::Change),
    (libc::SYS_fchmod, Effect::Change),
    (libc::SYS_fchown, Effect::Change),
    (libc::SYS_fsetxattr, Effect::Change),
    (libc::SYS_fremovexattr, Effect::Change),
    (libc::SYS_fsync, Effect::Sync),
    (libc::SYS_fdatasync, Effect::Sync),
    (libc::SYS_syncfs, Effect::Sync),
];

/// The calls that begin with a directory and a path. [`modernize`] moves those of `symlinkat` there.
const AT_CALLS: &[(c_long, Effect)] = &[
    (libc::SYS_openat, Effect::Read),
    (libc::SYS_newfstatat, Effect::Read),
    (libc::SYS_statx, Effect::Read),
    (libc::SYS_faccessat, Effect::Read),
    (libc::SYS_faccessat2, Effect::Read),
    (libc::SYS_readlinkat, Effect::Read),
    (libc::SYS_mkdirat, Effect::Change),
    (libc::SYS_mknodat, Effect::Change),
    (libc::SYS_symlinkat, Effect::Change),
    (libc::SYS_linkat, Effect::Change),
    (libc::SYS_unlinkat, Effect::Change),
    (libc::SYS_renameat2, Effect::Change),
    (libc::SYS_fchmodat, Effect::Change),
    (libc::SYS_fchownat, Effect::Change),
    (libc::SYS_utimensat, Effect::Change),
];

/// The calls that begin with a path.
const PATH_CALLS: &[(c_long, Effect)] = &[
    (libc::SYS_statfs, Effect::Read),
    (libc::SYS_getxattr, Effect::Read),
    (libc::SYS_lgetxattr, Effect::Read),
    (libc::SYS_listxattr, Effect::Read),
    (libc::SYS_llistxattr, Effect::Read),
    (libc::SYS_setxattr, Effect::Change),
    (libc::SYS_lsetxattr, Effect::Change),
    (libc::SYS_removexattr, Effect::Change),
    (libc::SYS_lremovexattr, Effect::Change),
];

/// Returns the calls that the filter must divert.
pub fn diverted() -> impl Iterator<Item = (c_long, Subject)> {
    let numbers = |calls: &'static [(c_long, Effect)]| calls.iter().map(|it| it.0);
    let older = (0..libc::SYS_statx).filter(|it| modernize(*it, [0; 6]).0 != *it);
    let with_path = numbers(AT_CALLS).chain(numbers(PATH_CALLS)).chain(older);
    let with_descriptor = numbers(DESCRIPTOR_CALLS).map(|it| (it, Subject::Descriptor));
    with_descriptor.chain(with_path.map(|it| (it, Subject::Path)))
}

fn modernize(number: c_long, arguments: Arguments) -> (c_long, Arguments) {
    let ([a, b, c, d, ..], cwd) = (arguments, AT_FDCWD as usize);
    #[cfg(target_arch = "x86_64")]
    {
        let (no_follow, directory) = (AT_SYMLINK_NOFOLLOW as usize, libc::AT_REMOVEDIR as usize);
        let at = |number, [c, d, e]: [usize; 3]| (number, [cwd, a, c, d, e, 0]);
        match number {
            libc::SYS_open => return at(libc::SYS_openat, [b, c, 0]),
            libc::SYS_stat => return at(libc::SYS_newfstatat, [b, 0, 0]),
            libc::SYS_lstat => return at(libc::SYS_newfstatat, [b, no_follow, 0]),
            libc::SYS_access => return at(libc::SYS_faccessat, [b, 0, 0]),
            libc::SYS_readlink => return at(libc::SYS_readlinkat, [b, c, 0]),
            libc::SYS_mkdir => return at(libc::SYS_mkdirat, [b, 0, 0]),
            libc::SYS_link => return at(libc::SYS_linkat, [cwd, b, 0]),
            libc::SYS_unlink => return at(libc::SYS_unlinkat, [0, 0, 0]),
            libc::SYS_rmdir => return at(libc::SYS_unlinkat, [directory, 0, 0]),
            libc::SYS_rename => return at(libc::SYS_renameat2, [cwd, b, 0]),
            libc::SYS_chmod => return at(libc::SYS_fchmodat, [b, 0, 0]),
            libc::SYS_chown => return at(libc::SYS_fchownat, [b, c, 0]),
            libc::SYS_lchown => return at(libc::SYS_fchownat, [b, c, no_follow]),
            libc::SYS_symlink => return (libc::SYS_symlinkat, [cwd, b, a, 0, 0, 0]),
            _ => {}
        }
    }
    match number {
        libc::SYS_renameat => (libc::SYS_renameat2, [a, b, c, d, 0, 0]),
        libc::SYS_symlinkat => (number, [b, c, a, 0, 0, 0]),
        _ => (number, arguments),
    }
}

fn is_simulated(Location(descriptor, path): Location<'_>) -> bool {
    let is_below = |top: &&str| {
        let rest = path.strip_prefix(top.as_bytes());
        rest.is_some_and(|it| matches!(it, [] | [b'/', ..]))
    };
    match split_own_descriptor(path) {
        Some(own) => own.0 >= FIRST_DESCRIPTOR,
        None if path.starts_with(b"/") => SIMULATED_PATHS.iter().any(is_below),
        None => descriptor >= FIRST_DESCRIPTOR,
    }
}

fn last_of(flags: i32) -> Last {
    match flags & AT_SYMLINK_NOFOLLOW {
        0 => Last::Follow,
        _ => Last::NoFollow,
    }
}

impl Call {
    /// Returns `None` for a call that concerns the real machine.
    ///
    /// # Safety
    /// The arguments must be valid for that call, for as long as the result exists.
    pub unsafe fn decode(number: c_long, arguments: Arguments) -> Option<Call> {
        let (number, arguments) = modernize(number, arguments);
        let mut known = [DESCRIPTOR_CALLS, AT_CALLS, PATH_CALLS]
            .into_iter()
            .flatten();
        let mut call = Call {
            number,
            arguments,
            effect: known.find(|it| it.0 == number)?.1,
        };
        if number == libc::SYS_openat && call.int(2) & (libc::O_CREAT | libc::O_TRUNC) != 0 {
            call.effect = Effect::Change;
        }
        is_simulated(call.subject()).then_some(call)
    }

    /// Returns the file that the call concerns, or the first of two.
    pub fn subject(&self) -> Location<'_> {
        let is_among = |calls: &[(c_long, Effect)]| calls.iter().any(|it| it.0 == self.number);
        if is_among(DESCRIPTOR_CALLS) {
            Location(self.int(0), b"")
        } else if is_among(PATH_CALLS) {
            Location(AT_FDCWD, self.text(0))
        } else {
            self.location(0)
        }
    }

    pub fn is_fsync(&self) -> bool {
        self.number == libc::SYS_fsync
    }

    /// Returns whether it renames an entry within the directory of one descriptor.
    pub fn is_rename_in_place(&self) -> bool {
        self.number == libc::SYS_renameat2 && self.int(0) == self.int(2)
    }

    pub fn removes_directory(&self) -> bool {
        self.number == libc::SYS_unlinkat && self.int(2) & libc::AT_REMOVEDIR != 0
    }

    fn int(&self, at: usize) -> i32 {
        self.arguments[at] as i32
    }

    fn wide(&self, at: usize) -> u64 {
        self.arguments[at] as u64
    }

    fn text(&self, at: usize) -> &[u8] {
        match self.arguments[at] {
            0 => b"",
            // SAFETY: see `decode`.
            address => unsafe { CStr::from_ptr(address as _) }.to_bytes(),
        }
    }

    fn location(&self, at: usize) -> Location<'_> {
        Location(self.int(at), self.text(at + 1))
    }

    /// Returns the buffer whose address is the argument `at`, and whose length is the next one.
    #[expect(clippy::mut_from_ref, reason = "the buffer belongs to the caller")]
    fn buffer(&self, at: usize) -> &mut [u8] {
        match self.arguments[at + 1] {
            0 => &mut [],
            // SAFETY: see `decode`.
            len => unsafe { std::slice::from_raw_parts_mut(self.arguments[at] as _, len) },
        }
    }

    /// Returns the structure whose address is the argument `at`.
    #[expect(clippy::mut_from_ref, reason = "the structure belongs to the caller")]
    fn pointee<T>(&self, at: usize) -> Option<&mut T> {
        // SAFETY: see `decode`.
        unsafe { (self.arguments[at] as *mut T).as_mut() }
    }

    fn store<T>(&self, at: usize, value: T) -> Result<()> {
        *self.pointee(at).ok_or(Errno::FAULT)? = value;
        Ok(())
    }

    /// Returns `bytes` as getxattr(2) does, in the buffer at `at`.
    fn reply(&self, at: usize, bytes: &[u8]) -> Result<usize> {
        if let into @ [_, ..] = self.buffer(at) {
            let into = into.get_mut(..bytes.len()).ok_or(Errno::RANGE)?;
            into.copy_from_slice(bytes);
        }
        Ok(bytes.len())
    }

    /// Resolves the subject.
    fn node(&self, vfs: &Vfs) -> Result<Node> {
        let last = match self.number {
            libc::SYS_statx => last_of(self.int(2)),
            libc::SYS_newfstatat | libc::SYS_utimensat | libc::SYS_faccessat2 => {
                last_of(self.int(3))
            }
            libc::SYS_fchownat => last_of(self.int(4)),
            libc::SYS_readlinkat
            | libc::SYS_lgetxattr
            | libc::SYS_llistxattr
            | libc::SYS_lsetxattr
            | libc::SYS_lremovexattr => Last::NoFollow,
            _ => Last::Follow,
        };
        vfs.resolve(self.subject(), last)
    }

    pub fn run(&self, vfs: &mut Vfs) -> Result<usize> {
        let (descriptor, offset) = (self.int(0), Some(self.wide(3)));
        match self.number {
            libc::SYS_openat => {
                let opened = vfs.open(self.subject(), self.int(2), self.int(3) as u32);
                opened.map(|it| it as usize)
            }
            libc::SYS_open_by_handle_at => {
                let mount = vfs.file(descriptor)?.node.mount;
                let id = structs::id_in_handle(self.pointee(1).ok_or(Errno::FAULT)?)?;
                vfs.mounts[mount].live.inodes.get(&id).ok_or(Errno::STALE)?;
                Ok(vfs.open_node(Node { mount, id }, self.int(2)) as usize)
            }
            libc::SYS_dup => vfs.duplicate(descriptor).map(|it| it as usize),
            libc::SYS_fcntl => match self.int(1) {
                libc::F_DUPFD | libc::F_DUPFD_CLOEXEC => {
                    vfs.duplicate(descriptor).map(|it| it as usize)
                }
                libc::F_GETFL => vfs.file(descriptor).map(|it| it.flags as usize),
                libc::F_GETFD | libc::F_SETFD => vfs.file(descriptor).map(|_| 0),
                // Only the registry takes these locks, and a host runs one server at a time.
                libc::F_OFD_SETLK | libc::F_OFD_SETLKW => Ok(0),
                libc::F_OFD_GETLK => self.store(2, libc::F_UNLCK as libc::c_short).map(|()| 0),
                command => panic!("fcntl {command} is not simulated"),
            },
            libc::SYS_read => vfs.read(descriptor, None, self.buffer(1)),
            libc::SYS_pread64 => vfs.read(descriptor, offset, self.buffer(1)),
            libc::SYS_write => vfs.write(descriptor, None, self.buffer(1)),
            libc::SYS_pwrite64 => vfs.write(descriptor, offset, self.buffer(1)),
            libc::SYS_copy_file_range => self.copy(vfs),
            libc::SYS_lseek => {
                let position = vfs.seek(descriptor, self.wide(1) as i64, self.int(2));
                position.map(|it| it as usize)
            }
            libc::SYS_getdents64 => structs::list(vfs, descriptor, self.buffer(1)),
            libc::SYS_readlinkat => self.read_link(vfs),
            libc::SYS_getxattr | libc::SYS_lgetxattr | libc::SYS_fgetxattr => {
                self.reply(2, vfs.xattr(self.node(vfs)?, self.text(1))?)
            }
            libc::SYS_listxattr | libc::SYS_llistxattr | libc::SYS_flistxattr => {
                self.reply(1, &vfs.xattr_names(self.node(vfs)?))
            }
            libc::SYS_setxattr | libc::SYS_lsetxattr | libc::SYS_fsetxattr
                if self.arguments[3] > XATTR_BYTES_MAX =>
            {
                Err(Errno::TOOBIG)
            }
            _ => self.run_on_names(vfs).map(|()| 0),
        }
    }

    fn run_on_names(&self, vfs: &mut Vfs) -> Result<()> {
        let (at, mode) = (self.subject(), self.int(2) as u32);
        match self.number {
            libc::SYS_mkdirat => vfs
                .create(at, libc::S_IFDIR | mode & 0o1777, 0, b"")
                .map(drop),
            libc::SYS_mknodat => {
                let kind = if mode & libc::S_IFMT == 0 {
                    libc::S_IFREG
                } else {
                    0
                };
                vfs.create(at, kind | mode, self.wide(3), b"").map(drop)
            }
            libc::SYS_symlinkat => match self.text(2) {
                [] => Err(Errno::NOENT),
                target if target.len() >= libc::PATH_MAX as usize => Err(Errno::NAMETOOLONG),
                target => vfs.create(at, libc::S_IFLNK | 0o777, 0, target).map(drop),
            },
            libc::SYS_linkat => match self.int(4) & libc::AT_SYMLINK_FOLLOW {
                0 => vfs.link(at, Last::NoFollow, self.location(2)),
                _ => vfs.link(at, Last::Follow, self.location(2)),
            },
            libc::SYS_unlinkat => vfs.unlink(at, self.int(2)),
            libc::SYS_renameat2 => vfs.rename(at, self.location(2), self.int(4) as u32),
            _ => self.run_on_node(vfs, self.node(vfs)?),
        }
    }

    fn run_on_node(&self, vfs: &mut Vfs, node: Node) -> Result<()> {
        let descriptor = self.int(0);
        let id = |at| Some(self.int(at) as u32).filter(|it| *it != u32::MAX);
        match self.number {
            libc::SYS_close => vfs.close(descriptor),
            libc::SYS_flock => vfs.lock(descriptor, self.int(1)),
            libc::SYS_fadvise64
            | libc::SYS_sync_file_range
            | libc::SYS_faccessat
            | libc::SYS_faccessat2 => Ok(()),
            libc::SYS_fstat | libc::SYS_newfstatat | libc::SYS_statx
                if vfs.mounts[node.mount].denied == Some(node.id) =>
            {
                Err(Errno::ACCESS)
            }
            libc::SYS_fstat => self.store(1, structs::stat(vfs, node)),
            libc::SYS_newfstatat => self.store(2, structs::stat(vfs, node)),
            libc::SYS_statx => self.store(4, structs::statx(vfs, node)),
            libc::SYS_statfs | libc::SYS_fstatfs => self.store(1, structs::statfs(vfs, node)),
            libc::SYS_name_to_handle_at => self.store(2, structs::handle(node)),
            // SAFETY: see `decode`.
            libc::SYS_ioctl => unsafe {
                structs::ioctl(vfs, node, self.int(1) as u32, self.arguments[2])
            },
            libc::SYS_ftruncate => {
                let file = vfs.writable_file(descriptor).map_err(|_| Errno::INVAL)?;
                vfs.truncate(file, self.wide(1))
            }
            libc::SYS_fallocate => {
                let bytes = self.wide(2)..self.wide(2).saturating_add(self.wide(3));
                vfs.allocate(descriptor, self.int(1), bytes)
            }
            libc::SYS_fchmod => vfs.set_mode(node, self.int(1) as u32),
            libc::SYS_fchmodat => vfs.set_mode(node, self.int(2) as u32),
            libc::SYS_fchown => vfs.set_owner(node, id(1), id(2)),
            libc::SYS_fchownat => vfs.set_owner(node, id(2), id(3)),
            libc::SYS_utimensat => {
                vfs.set_times(node, structs::times(self.pointee(2).map(|it| *it)))
            }
            libc::SYS_setxattr | libc::SYS_lsetxattr | libc::SYS_fsetxattr => {
                let mode = match self.int(4) {
                    libc::XATTR_CREATE => XattrMode::Create,
                    libc::XATTR_REPLACE => XattrMode::Replace,
                    _ => XattrMode::Any,
                };
                vfs.set_xattr(node, self.text(1), self.buffer(2), mode)
            }
            libc::SYS_removexattr | libc::SYS_lremovexattr | libc::SYS_fremovexattr => {
                vfs.remove_xattr(node, self.text(1))
            }
            number => {
                let journal = &mut vfs.mounts[node.mount].journal;
                match number {
                    libc::SYS_fsync => journal.sync(node.id, SyncScope::All),
                    libc::SYS_fdatasync => journal.sync(node.id, SyncScope::Data),
                    libc::SYS_syncfs => journal.sync_all(),
                    _ => unreachable!("system call {number} is diverted"),
                }
                Ok(())
            }
        }
    }

    fn read_link(&self, vfs: &Vfs) -> Result<usize> {
        let node = self.node(vfs)?;
        let attributes = &vfs.inode(node).attributes;
        let target = match split_own_descriptor(self.text(1)) {
            Some(Location(_, [])) => vfs.path_of(node)?,
            _ if attributes.kind() == libc::S_IFLNK => attributes.target.to_vec(),
            _ => return Err(Errno::INVAL),
        };
        self.reply(2, &target[..target.len().min(self.arguments[3])])
    }

    fn copy(&self, vfs: &mut Vfs) -> Result<usize> {
        let (from, to) = (self.int(0), self.int(2));
        if vfs.file(from)?.node.mount != vfs.file(to).map_err(|_| Errno::XDEV)?.node.mount {
            return Err(Errno::XDEV);
        }
        let offsets = [1, 3].map(|at| self.pointee::<u64>(at));
        let size = vfs.inode(vfs.file(from)?.node).size as usize;
        let mut bytes = vec![0; self.arguments[4].min(size).min(COPY_BYTES_MAX)];
        let read = vfs.read(from, offsets[0].as_deref().copied(), &mut bytes)?;
        let written = vfs.write(to, offsets[1].as_deref().copied(), &bytes[..read])?;
        offsets
            .into_iter()
            .flatten()
            .for_each(|it| *it += written as u64);
        Ok(written)
    }
}
