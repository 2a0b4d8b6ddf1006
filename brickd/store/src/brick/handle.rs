//! Resolves a gfid to its on-disk object through `.mortar/handle`, and deals with stale handles.

use std::ffi::CStr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use mortar_common::Gfid;
use mortar_proto::data::Time;
use mortar_sys::{FileTimes, Mutex};
use rustix::fs::{AtFlags, Mode, OFlags, RawDir, Stat};
use rustix::io::Errno;

use super::digests::{Digest, StoredTotal};
use super::disk_format::{self, EntryName, HandleName, ObjectXattr, XATTR_BYTES_MAX};
use super::durable::{OPEN, OPEN_DIR};
use super::inode_cache::{CachedInode, InodeState, InsertOutcome};
use super::open_brick::OpenBrick;
use super::xattr::{self, XattrTarget};

/// Maximum size of a kernel file handle (MAX_HANDLE_SZ).
const KERNEL_HANDLE_BYTES_MAX: usize = 128;
/// Buffer size for reading directories.
pub(super) const DIR_BUFFER_BYTES: usize = 32 * 1024;
/// Maximum attempts to load an inode while concurrent cache insertions and removals invalidate the
/// load.
const LOADS_MAX: usize = 1_000;
/// Attempts made without a pause. Later ones sleep first, which also slows down the competing
/// threads a little.
const LOADS_WITHOUT_PAUSE: usize = 16;
const LOAD_PAUSE: Duration = Duration::from_millis(1);
/// Maximum amount by which the on-disk ctime may be later than the write-back that caused it.
const WRITE_BACK_SLACK_MS: u64 = 20;

/// Attempts to open a directory handle, `STALE_PAUSE` apart, before it is considered stale.
const STALE_TRIES: usize = 3;
const STALE_PAUSE: Duration = Duration::from_millis(5);

/// How a system call addresses an object: by open descriptor or by the path of its handle.
pub(super) enum Target {
    Fd(Arc<OwnedFd>),
    Handle(HandleName),
}

/// A kernel file handle, with the layout of `struct file_handle`.
#[repr(C)]
#[derive(Clone, PartialEq, Eq)]
pub(super) struct KernelHandle {
    len: u32,
    kind: i32,
    bytes: [u8; KERNEL_HANDLE_BYTES_MAX],
}

impl KernelHandle {
    /// Returns the kernel file handle of an open file or directory, using name_to_handle_at(2).
    pub fn of(fd: BorrowedFd<'_>) -> Result<Self, Errno> {
        let mut handle = KernelHandle {
            len: KERNEL_HANDLE_BYTES_MAX as u32,
            kind: 0,
            bytes: [0; KERNEL_HANDLE_BYTES_MAX],
        };
        let mut mount_id = 0;
        // SAFETY: the struct has the layout of file_handle with space for `len` bytes.
        let result = unsafe {
            libc::name_to_handle_at(
                fd.as_raw_fd(),
                c"".as_ptr(),
                (&raw mut handle).cast(),
                &raw mut mount_id,
                libc::AT_EMPTY_PATH,
            )
        };
        if result == 0 {
            Ok(handle)
        } else {
            Err(xattr::last_errno())
        }
    }

    /// Opens the directory that this handle refers to, even if it was renamed. `disk` is any
    /// descriptor on the same file system. Fails with ESTALE if the directory no longer exists.
    pub fn open_dir(&self, disk: BorrowedFd<'_>) -> Result<OwnedFd, Errno> {
        let mut handle = self.clone();
        let flags = OPEN_DIR.bits().cast_signed();
        // SAFETY: the struct has the layout of file_handle; the kernel only reads it.
        let fd =
            unsafe { libc::open_by_handle_at(disk.as_raw_fd(), (&raw mut handle).cast(), flags) };
        if fd < 0 {
            return Err(xattr::last_errno());
        }
        // SAFETY: the descriptor was just opened and has no other owner.
        Ok(unsafe { OwnedFd::from_raw_fd(fd) })
    }

    /// Encodes the handle in hex, the form stored as the target of a directory's handle symlink.
    pub fn to_text(&self) -> String {
        let mut text = format!("{:08x}", self.kind.cast_unsigned());
        let nibbles = self
            .bytes
            .iter()
            .take(self.len as usize)
            .flat_map(|byte| [byte >> 4, byte & 15]);
        text.extend(nibbles.filter_map(|it| char::from_digit(it.into(), 16)));
        text
    }

    /// Parses the hex form produced by [`KernelHandle::to_text`]; returns `None` if it is
    /// malformed.
    pub fn from_text(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        let (kind, hex) = text.split_at_checked(8)?;
        if hex.len() % 2 != 0 || hex.len() / 2 > KERNEL_HANDLE_BYTES_MAX || !hex.is_ascii() {
            return None;
        }
        let mut handle = KernelHandle {
            len: (hex.len() / 2) as u32,
            kind: u32::from_str_radix(kind, 16).ok()?.cast_signed(),
            bytes: [0; KERNEL_HANDLE_BYTES_MAX],
        };
        for (at, byte) in handle.bytes.iter_mut().take(hex.len() / 2).enumerate() {
            *byte = u8::from_str_radix(&hex[2 * at..2 * at + 2], 16).ok()?;
        }
        Some(handle)
    }
}

/// The on-disk metadata of an object, read on a cache miss.
pub(super) struct DiskInode {
    pub stored: ObjectXattr,
    pub stat: Stat,
    pub presence: u32,
    dir: Option<OwnedFd>,
}

impl OpenBrick {
    /// Returns the cached inode of `gfid`, loading it from disk on a cache miss. A load may evict
    /// and write back other inodes. Fails with ENOENT if the object does not exist, and with EAGAIN
    /// if concurrent cache updates keep invalidating the load.
    pub fn cached_inode(&self, gfid: Gfid) -> Result<Arc<CachedInode>, Errno> {
        for load in 0..LOADS_MAX {
            if load >= LOADS_WITHOUT_PAUSE {
                mortar_sys::sleep(LOAD_PAUSE);
            }
            let generation = match self.inode_cache.find(gfid) {
                Ok(inode) => return Ok(inode),
                Err(generation) => generation,
            };
            let mut on_disk = self.load(gfid)?;
            let _restoring = self.restore_lost_tail(&mut on_disk)?;
            let (sums, is_size_adopted) = match on_disk.stat.st_mode & libc::S_IFMT {
                libc::S_IFREG => self
                    .sums_from_disk(&on_disk.stored, on_disk.stat.st_size.max(0).cast_unsigned()),
                _ => Default::default(),
            };
            let mut inode = self.inode_from_disk(gfid, on_disk);
            inode.sums = Mutex::new(sums);
            let mut to_write = Vec::new();
            let writing_back = self.begin_write_back();
            let inserted = self.inode_cache.insert(inode, generation, &mut to_write);
            self.write_back_evicted(&to_write);
            drop(writing_back);
            self.inode_cache.close_idle_descriptors();
            if let InsertOutcome::Cached(inode) = inserted {
                if is_size_adopted {
                    self.keep_adopted_size(&inode);
                }
                return Ok(inode);
            }
        }
        // Not EIO, which would mark the disk as failed.
        Err(Errno::AGAIN)
    }

    /// Returns the cached inode and an open descriptor of the directory `gfid`. Fails with ENOTDIR
    /// for other file types.
    pub fn dir(&self, gfid: Gfid) -> Result<(Arc<CachedInode>, Arc<OwnedFd>), Errno> {
        let inode = self.cached_inode(gfid)?;
        if !inode.is_dir() {
            return Err(Errno::NOTDIR);
        }
        let fd = self.descriptor(&inode)?;
        Ok((inode, fd))
    }

    /// Returns the cached inode and a read-write descriptor of the regular file `gfid`. Fails with
    /// EISDIR for a directory and EINVAL for other file types.
    pub fn file(&self, gfid: Gfid) -> Result<(Arc<CachedInode>, Arc<OwnedFd>), Errno> {
        let inode = self.cached_inode(gfid)?;
        if inode.is_dir() {
            return Err(Errno::ISDIR);
        }
        if !inode.is_file() {
            return Err(Errno::INVAL);
        }
        let fd = self.descriptor(&inode)?;
        Ok((inode, fd))
    }

    /// Returns the cached descriptor of a regular file or directory, opening and caching one if
    /// needed.
    pub fn descriptor(&self, inode: &CachedInode) -> Result<Arc<OwnedFd>, Errno> {
        if let Some(fd) = inode.descriptor() {
            return Ok(fd);
        }
        let opened = if inode.is_dir() {
            self.open_dir(inode.gfid)?
        } else {
            let name = HandleName::of(inode.gfid);
            rustix::fs::openat(
                &self.handle,
                name.c_str(),
                OPEN | OFlags::RDWR,
                Mode::empty(),
            )?
        };
        Ok(self.inode_cache.cache_descriptor(inode, opened))
    }

    /// Returns a descriptor or a path on which to call stat, chmod or the xattr system calls for
    /// `inode`. Directories and already open files get a descriptor. Other objects get their path
    /// in the gfid index `.mortar/handle`, which saves an open.
    pub fn target(&self, inode: &CachedInode) -> Result<Target, Errno> {
        if inode.is_dir() {
            return Ok(Target::Fd(self.descriptor(inode)?));
        }
        Ok(match inode.descriptor() {
            Some(fd) => Target::Fd(fd),
            None => Target::Handle(HandleName::of(inode.gfid)),
        })
    }

    /// Runs the xattr operation `then` on the object `target`, passing it either the object's
    /// descriptor or its name in the gfid index `.mortar/handle`.
    pub fn with_xattr_target<T>(
        &self,
        target: &Target,
        then: impl FnOnce(XattrTarget<'_>) -> T,
    ) -> T {
        match target {
            Target::Fd(fd) => then(XattrTarget::Fd(fd.as_fd())),
            Target::Handle(name) => then(XattrTarget::Entry(self.handle.as_fd(), name.c_str())),
        }
    }

    /// Returns the on-disk attributes of `target`, without following symlinks.
    pub fn stat(&self, target: &Target) -> Result<Stat, Errno> {
        match target {
            Target::Fd(fd) => rustix::fs::fstat(fd),
            Target::Handle(name) => self.stat_handle(name),
        }
    }

    /// Returns the lstat(2) attributes of the entry `name` under `.mortar/handle`.
    pub fn stat_handle(&self, name: &HandleName) -> Result<Stat, Errno> {
        rustix::fs::statat(&self.handle, name.c_str(), AtFlags::SYMLINK_NOFOLLOW)
    }

    /// Reads the gfid of the entry `name` in `dir`. Returns `None` if the entry has no valid gfid
    /// xattr, and fails with ENOENT if it does not exist.
    pub fn gfid_at(&self, dir: BorrowedFd<'_>, name: &CStr) -> Result<Option<Gfid>, Errno> {
        let mut buffer = [0; XATTR_BYTES_MAX];
        match xattr::get(
            XattrTarget::Entry(dir, name),
            disk_format::XATTR,
            &mut buffer,
        ) {
            Ok(len) => Ok(ObjectXattr::gfid_in(&buffer[..len])),
            // ERANGE: the xattr has a longer, future format. This release treats the entry as a
            // stray.
            Err(Errno::NODATA | Errno::RANGE) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads an object from disk, without caching it.
    pub fn load(&self, gfid: Gfid) -> Result<DiskInode, Errno> {
        if gfid == Gfid::ROOT {
            let root = rustix::io::fcntl_dupfd_cloexec(&self.root, 0)?;
            return self.load_dir(gfid, root);
        }
        let name = HandleName::of(gfid);
        // Only the absence of pointers is cached.
        let generation = match gfid.is_pointer() {
            true => Some(self.missing.begin_lookup(&name).ok_or(Errno::NOENT)?),
            false => None,
        };
        let of = XattrTarget::Entry(self.handle.as_fd(), name.c_str());
        let mut buffer = [0; XATTR_BYTES_MAX];
        let walk = self.walks();
        let result = match xattr::get(of, disk_format::XATTR, &mut buffer) {
            // Either a directory's handle or a symlink that is still being created.
            Err(Errno::NODATA) => {
                drop(self.new_symlinks.of(gfid));
                xattr::get(of, disk_format::XATTR, &mut buffer)
            }
            result => result,
        };
        let len = match result {
            Ok(len) => len,
            Err(Errno::NODATA) => {
                let dir = self.open_dir(gfid).inspect_err(|_| {
                    // A new file gets its gfid before its first name.
                    if self.stat_handle(&name).is_ok_and(|it| it.st_nlink > 1)
                        && self.gfid_at(self.handle.as_fd(), name.c_str()) == Ok(None)
                    {
                        self.note_stray_handle();
                    }
                })?;
                return self.load_dir(gfid, dir);
            }
            Err(Errno::NOENT) if let Some(generation) = generation => {
                self.missing.insert(&name, generation);
                return Err(Errno::NOENT);
            }
            Err(error) => return Err(error),
        };
        match ObjectXattr::decode(&buffer[..len], self.number_at_open) {
            Some(stored) if stored.gfid == gfid => {
                let stat = self.stat_handle(&name)?;
                Ok(DiskInode {
                    stored,
                    stat,
                    presence: xattr::presence(of)?,
                    dir: None,
                })
            }
            _ => {
                self.rewrite_handles(walk)?;
                Err(Errno::NOENT)
            }
        }
    }

    fn load_dir(&self, gfid: Gfid, dir: OwnedFd) -> Result<DiskInode, Errno> {
        let mut buffer = [0; XATTR_BYTES_MAX];
        let stored = read_mortar_xattr(dir.as_fd(), &mut buffer)?;
        let stored = stored.and_then(|bytes| ObjectXattr::decode(bytes, self.number_at_open));
        let stored = stored.filter(|stored| stored.gfid == gfid);
        let stored = stored.ok_or(Errno::NOENT)?;
        let stat = rustix::fs::fstat(&dir)?;
        let presence = xattr::presence(XattrTarget::Fd(dir.as_fd()))?;
        Ok(DiskInode {
            stored,
            stat,
            presence,
            dir: Some(dir),
        })
    }

    fn inode_from_disk(&self, gfid: Gfid, on_disk: DiskInode) -> CachedInode {
        let stat = &on_disk.stat;
        let FileTimes { modified, changed } = FileTimes::of(stat);
        let [mtime, disk_ctime] = [modified, changed].map(|(secs, nanos)| Time { secs, nanos });
        let disk_ms = millis(disk_ctime);
        let attr_counter = on_disk.stored.written.map_or(0, |it| it.attr_counter);
        let lost = self.crash_counter_floor(disk_ms, attr_counter);
        let mut state = match on_disk.stored.written {
            // Modified after the last write-back: a crash lost the cached metadata of a change.
            Some(written) if lost.is_some() && disk_ms > written.at_ms + WRITE_BACK_SLACK_MS => {
                InodeState::new(
                    disk_ctime,
                    mtime,
                    written.data_counter,
                    written.attr_counter,
                )
            }
            Some(written) => InodeState::new(
                written.ctime,
                mtime,
                written.data_counter,
                written.attr_counter,
            ),
            None => InodeState::new(disk_ctime, mtime, 0, 0),
        };
        if let Some(floor) = lost {
            state.data_counter = state.data_counter.max(floor);
            state.attr_counter = state.attr_counter.max(floor);
        }
        state.rdev = on_disk.stored.rdev;
        state.project = on_disk.stored.project;
        state.born = on_disk.stored.born;
        state.atime = on_disk.stored.atime;
        state.presence = on_disk.presence;
        if let (
            Some(Digest::Directory {
                total,
                is_changing,
                listing,
            }),
            Some(_),
        ) = (on_disk.stored.digest, &on_disk.dir)
        {
            (state.names, state.listing) = (Some(total), listing);
            state.total_on_disk = match is_changing {
                true => StoredTotal::Outdated,
                false => StoredTotal::Valid,
            };
        }
        CachedInode::new(gfid, stat.st_mode & libc::S_IFMT, state, on_disk.dir)
    }

    /// Opens the directory `gfid` without a path lookup, using the kernel file handle stored in
    /// `.mortar/handle`. If the handle is persistently stale, rebuilds all handles with a tree walk
    /// and retries. If the directory no longer exists, removes its handle and fails with ENOENT.
    fn open_dir(&self, gfid: Gfid) -> Result<OwnedFd, Errno> {
        if gfid == Gfid::ROOT {
            return rustix::io::fcntl_dupfd_cloexec(&self.root, 0);
        }
        let walk = self.walks();
        let mut last = Errno::STALE;
        for _ in 0..STALE_TRIES {
            match self.open_dir_once(gfid) {
                // The directory may be in the middle of a removal, with its handle about to go.
                // ext4 returns ENOMEM while the inode number is being reused.
                Err(error @ (Errno::STALE | Errno::NOMEM)) => {
                    last = error;
                    mortar_sys::sleep(STALE_PAUSE);
                }
                other => return other,
            }
        }
        if last == Errno::NOMEM {
            // Memory may really be exhausted, which says nothing about the directory.
            return Err(last);
        }
        self.rewrite_handles(walk)?;
        match self.open_dir_once(gfid) {
            Err(Errno::STALE) => {
                // The directory is gone: a crash happened between its removal and that of its
                // handle.
                self.drop_handle(gfid)?;
                Err(Errno::NOENT)
            }
            other => other,
        }
    }

    pub fn open_dir_once(&self, gfid: Gfid) -> Result<OwnedFd, Errno> {
        let dir = self.open_dir_unchecked(gfid)?;
        match gfid_of(dir.as_fd())? {
            Some(found) if found == gfid => Ok(dir),
            Some(_) => Err(Errno::STALE),
            None => {
                self.note_stray_handle();
                Err(Errno::STALE)
            }
        }
    }

    /// Opens the directory that the gfid index `.mortar/handle` lists for `gfid`, without checking
    /// that the directory's gfid xattr matches.
    pub fn open_dir_unchecked(&self, gfid: Gfid) -> Result<OwnedFd, Errno> {
        let name = HandleName::of(gfid);
        let mut buffer = [0; 2 * KERNEL_HANDLE_BYTES_MAX + 8];
        let len = rustix::fs::readlinkat_raw(&self.handle, name.c_str(), &mut buffer[..])
            // Not a symlink: a file that has lost its gfid and is no longer an object.
            .map_err(|error| {
                if error == Errno::INVAL {
                    Errno::NOENT
                } else {
                    error
                }
            })?;
        let handle = KernelHandle::from_text(&buffer[..len]).ok_or(Errno::STALE)?;
        // A handle from another file system may be malformed here, or refer to another inode.
        handle
            .open_dir(self.root.as_fd())
            .map_err(|error| match error {
                Errno::INVAL | Errno::NOTDIR | Errno::NOENT | Errno::OVERFLOW => Errno::STALE,
                other => other,
            })
    }

    /// Creates the gfid handle of the directory `gfid`, open as `dir`. The handle is a symlink in
    /// `.mortar/handle` whose target encodes the kernel file handle. Fails with EEXIST if it
    /// exists.
    pub fn create_dir_handle(&self, gfid: Gfid, dir: BorrowedFd<'_>) -> Result<(), Errno> {
        let text = KernelHandle::of(dir)?.to_text();
        let name = HandleName::of(gfid);
        self.in_bucket(&name, || {
            rustix::fs::symlinkat(&*text, &self.handle, name.c_str())
        })
    }

    /// Creates or atomically replaces the gfid handle of the directory `gfid`, open as `dir`. The
    /// handle is a symlink in `.mortar/handle` whose target encodes the kernel file handle.
    pub fn write_dir_handle(&self, gfid: Gfid, dir: BorrowedFd<'_>) -> Result<(), Errno> {
        match self.create_dir_handle(gfid, dir) {
            Err(Errno::EXIST) => {
                let text = KernelHandle::of(dir)?.to_text();
                let name = HandleName::of(gfid);
                let mut temporary = b"handle-".to_vec();
                temporary.extend_from_slice(name.gfid_c_str().to_bytes());
                let _ = rustix::fs::unlinkat(&self.txn, &*temporary, AtFlags::empty());
                rustix::fs::symlinkat(&*text, &self.txn, &*temporary)?;
                rustix::fs::renameat(&self.txn, &*temporary, &self.handle, name.c_str())
            }
            other => other,
        }
    }

    /// Adds the entry `name` to the gfid index `.mortar/handle` by calling `make`. If the index
    /// subdirectory (bucket) for `name` is missing, creates it and calls `make` again. Also removes
    /// `name` from the negative lookup cache.
    pub fn in_bucket<T>(
        &self,
        name: &HandleName,
        make: impl Fn() -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        let result = match make() {
            Err(Errno::NOENT) => {
                match rustix::fs::mkdirat(&self.handle, name.bucket(), Mode::from_raw_mode(0o700)) {
                    Ok(()) | Err(Errno::EXIST) => make(),
                    Err(error) => Err(error),
                }
            }
            other => other,
        };
        self.missing.invalidate(name);
        result
    }

    /// Moves a stray, an entry without a valid gfid or gfid handle, out of the volume's tree and
    /// logs that. The entry `name` in `dir` goes to `.mortar/stray/<parent>-<timestamp>/<name>`;
    /// `parent` is the gfid of `dir`.
    pub fn move_stray(
        &self,
        parent: Gfid,
        dir: BorrowedFd<'_>,
        name: &EntryName,
    ) -> Result<(), Errno> {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        let place = format!("{parent}-{}-{:09}", now.as_secs(), now.subsec_nanos());
        rustix::fs::mkdirat(&self.stray, &*place, Mode::from_raw_mode(0o700))?;
        let place_fd = rustix::fs::openat(&self.stray, &*place, OPEN_DIR, Mode::empty())?;
        rustix::fs::renameat(dir, name.c_str(), place_fd, name.c_str())?;
        tracing::info!(
            brick = %self.path.display(),
            name = %String::from_utf8_lossy(name.bytes()),
            "moved a file or directory that had no valid gfid or gfid handle to \
             .mortar/stray/{place}, because it blocked a change to the volume"
        );
        Ok(())
    }
}

/// Reads the gfid of an open file or directory; returns `None` if it has no valid gfid xattr.
pub(super) fn gfid_of(fd: BorrowedFd<'_>) -> Result<Option<Gfid>, Errno> {
    let mut buffer = [0; XATTR_BYTES_MAX];
    Ok(read_mortar_xattr(fd, &mut buffer)?.and_then(ObjectXattr::gfid_in))
}

/// Reads the `trusted.mortar` xattr of `fd` into `buffer`. Returns `None` if it is missing or has a
/// longer, future format.
fn read_mortar_xattr<'b>(
    fd: BorrowedFd<'_>,
    buffer: &'b mut [u8; XATTR_BYTES_MAX],
) -> Result<Option<&'b [u8]>, Errno> {
    match xattr::get(XattrTarget::Fd(fd), disk_format::XATTR, buffer) {
        Ok(len) => Ok(Some(&buffer[..len])),
        Err(Errno::NODATA | Errno::RANGE) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Calls `each` with the name and raw dirent of every entry of `dir` except `.` and `..`.
pub(super) fn each_entry(
    dir: &OwnedFd,
    each: &mut dyn FnMut(&CStr, &rustix::fs::RawDirEntry<'_>) -> Result<(), Errno>,
) -> Result<(), Errno> {
    // Open a private descriptor: the file position of the shared one cannot be relied on.
    let own = rustix::fs::openat(dir, c".", OPEN_DIR, Mode::empty())?;
    let mut buffer = Vec::with_capacity(DIR_BUFFER_BYTES);
    let mut entries = RawDir::new(own, buffer.spare_capacity_mut());
    while let Some(entry) = entries.next() {
        let entry = entry?;
        let name = entry.file_name();
        if name != c"." && name != c".." {
            each(name, &entry)?;
        }
    }
    Ok(())
}

/// Converts `time` to milliseconds since the Unix epoch. Negative seconds count as 0.
pub(super) fn millis(time: Time) -> u64 {
    u64::try_from(time.secs).unwrap_or(0) * 1000 + u64::from(time.nanos) / 1_000_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test_macros::needs_root]
    #[test]
    fn kernel_handle_round_trips_and_opens_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        let fd = OwnedFd::from(std::fs::File::open(dir.path()).unwrap());
        let handle = KernelHandle::of(fd.as_fd()).unwrap();
        let again = KernelHandle::from_text(handle.to_text().as_bytes()).unwrap();
        assert!(handle == again);
        let opened = again.open_dir(fd.as_fd()).unwrap();
        let ino = |fd: &OwnedFd| rustix::fs::fstat(fd).unwrap().st_ino;
        assert_eq!(ino(&opened), ino(&fd));
        for text in [
            "",
            "1234567",
            "0000000112",
            "000000010",
            "zz000001aa",
            "00000001ag",
        ] {
            let parsed = KernelHandle::from_text(text.as_bytes());
            assert_eq!(parsed.is_some(), text == "0000000112", "{text}");
        }
    }
}
