//! Creates files, directories, symlinks and special files.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use mortar_common::Gfid;
use mortar_common::ProjectId;
use mortar_common::placement::policy::PlacementPolicy;
use mortar_proto::data::{CreateStep, Time};
use mortar_sys::{DiskAccess, Mutex};
use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, RenameFlags, Uid};
use rustix::io::Errno;

use super::{ChangeStamp, EntryCreated, required_gfid};
use crate::brick::digests::{BlockSums, Digest, total_of};
use crate::brick::disk_format::{self, EntryName, HandleName, INERT_DEVICE, clamp_time};
use crate::brick::durable::{self, OPEN, OPEN_DIR};
use crate::brick::handle::Target;
use crate::brick::inode_cache::{CachedInode, InodeState, Touch};
use crate::brick::lost_ranges::LossCounter;
use crate::brick::open_brick::{OpenBrick, disk_clock_ms};
use crate::brick::xattr::{self, ACL_ACCESS, ACL_DEFAULT};

/// The attributes that a new object receives before it is linked into a directory.
pub(in crate::brick) struct NewObject<'a> {
    pub gfid: Gfid,
    /// Includes the file type bits.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub rdev: u64,
    /// Symlink target.
    pub target: &'a [u8],
    /// The data of a regular file.
    pub content: &'a [u8],
    pub acl_access: &'a [u8],
    pub acl_default: &'a [u8],
    /// Value of the placement policy xattr, [`PlacementPolicy::XATTR`].
    pub placement: &'a [u8],
    /// Initial timestamps and change counters.
    pub state: InodeState,
    pub atime: Time,
}

impl NewObject<'_> {
    fn file_type(&self) -> u32 {
        self.mode & libc::S_IFMT
    }

    fn is_device(&self) -> bool {
        matches!(self.file_type(), libc::S_IFCHR | libc::S_IFBLK)
    }

    /// Returns the new object's initial state for the inode cache, including the device number of a
    /// device and the atime of a symlink. `presence` is the bitmask of the xattr kinds that the
    /// object has.
    fn initial_state(&self, presence: u32) -> InodeState {
        let mut state = self.state;
        state.rdev = self.is_device().then_some(self.rdev);
        state.atime = (self.file_type() == libc::S_IFLNK).then_some(clamp_time(self.atime));
        state.presence = presence;
        state
    }

    fn permissions(&self) -> Mode {
        Mode::from_raw_mode(self.mode & 0o7777)
    }
}

impl OpenBrick {
    pub(super) fn create(&self, stamp: ChangeStamp, step: &CreateStep) -> Result<(), Errno> {
        let (parent, gfid) = (required_gfid(step.parent)?, required_gfid(step.gfid)?);
        let mut state = InodeState::new(stamp.time, stamp.time, stamp.number, stamp.number);
        state.project = ProjectId(step.project);
        state.born = step.born;
        if step.mode & libc::S_IFMT == libc::S_IFDIR {
            state.names = self.total_to_keep(Some(total_of([])));
        }
        let new = NewObject {
            gfid,
            mode: step.mode,
            uid: step.uid,
            gid: step.gid,
            rdev: step.rdev,
            target: &step.target,
            content: &[],
            acl_access: &step.acl_access,
            acl_default: &step.acl_default,
            placement: &step.placement,
            state,
            atime: stamp.time,
        };
        if step.name.is_empty() {
            return self.create_unnamed(&new);
        }
        let name = EntryName::new(parent, &step.name)?;
        let (parent_inode, dir) = self.dir(parent)?;
        if new.file_type() == libc::S_IFDIR {
            self.create_dir(&new, parent, &dir, &name)?;
        } else {
            self.create_node(&new, parent, &dir, &name)?;
        }
        self.listings
            .add_entry(parent, name.bytes(), new.file_type());
        self.touch(&parent_inode, Touch::Content, stamp.time, stamp.number);
        self.touch_visible_parent(stamp, step.shown_in)
    }

    fn create_node(
        &self,
        new: &NewObject<'_>,
        parent: Gfid,
        dir: &Arc<OwnedFd>,
        name: &EntryName,
    ) -> Result<(), Errno> {
        let _creating = self.link_locks.begin_transition(new.gfid);
        let handle = HandleName::of(new.gfid);
        let inode = match self.create_node_at_handle(new) {
            Ok(inode) => inode,
            Err(Errno::EXIST) => {
                if self.gfid_at(dir.as_fd(), name.c_str()) == Ok(Some(new.gfid)) {
                    return Ok(());
                }
                if self.stat_handle(&handle)?.st_nlink != 1 {
                    return Err(Errno::EXIST);
                }
                // The handle is left over from an interrupted attempt.
                self.drop_handle(new.gfid)?;
                self.create_node_at_handle(new)?
            }
            Err(error) => return Err(error),
        };
        let created = self.create_entry(parent, dir.as_fd(), name, new.gfid, || {
            let flags = AtFlags::empty();
            rustix::fs::linkat(&self.handle, handle.c_str(), dir, name.c_str(), flags)
        });
        match created {
            Ok(_) => {
                self.insert_new(inode);
                Ok(())
            }
            Err(error) => {
                drop(inode);
                self.drop_handle(new.gfid)?;
                Err(error)
            }
        }
    }

    /// Creates a file without a directory entry (as for O_TMPFILE) and marks it as an orphan.
    ///
    /// The orphan marker is written last and shows that the create is complete. Crash recovery
    /// frees a file that lacks the marker. If the file already exists with the marker, this
    /// function does nothing.
    fn create_unnamed(&self, new: &NewObject<'_>) -> Result<(), Errno> {
        let _creating = self.link_locks.begin_transition(new.gfid);
        let inode = match self.create_node_at_handle(new) {
            Ok(inode) => inode,
            Err(Errno::EXIST) if self.is_orphan(new.gfid) => return Ok(()),
            Err(Errno::EXIST) => {
                if self.stat_handle(&HandleName::of(new.gfid))?.st_nlink != 1 {
                    return Err(Errno::EXIST);
                }
                self.drop_handle(new.gfid)?;
                self.create_node_at_handle(new)?
            }
            Err(error) => return Err(error),
        };
        if let Err(error) = self.mark_orphan(&HandleName::of(new.gfid)) {
            drop(inode);
            self.drop_handle(new.gfid)?;
            return Err(error);
        }
        self.insert_new(inode);
        Ok(())
    }

    /// Creates a non-directory under `.mortar/handle` with all its attributes, without linking it
    /// into a directory. Fails with EEXIST if the handle exists.
    pub(in crate::brick) fn create_node_at_handle(
        &self,
        new: &NewObject<'_>,
    ) -> Result<CachedInode, Errno> {
        let handle = HandleName::of(new.gfid);
        let is_symlink = new.file_type() == libc::S_IFLNK;
        let _symlink_guard = is_symlink.then(|| self.new_symlinks.of(new.gfid));
        let mut descriptor = None;
        let private = Mode::from_raw_mode(0o600);
        self.in_bucket(&handle, || match new.file_type() {
            libc::S_IFREG => {
                let flags = OPEN | OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
                rustix::fs::openat(&self.handle, handle.c_str(), flags, private).map(Some)
            }
            libc::S_IFLNK => {
                rustix::fs::symlinkat(new.target, &self.handle, handle.c_str()).map(|()| None)
            }
            libc::S_IFIFO | libc::S_IFSOCK | libc::S_IFCHR | libc::S_IFBLK => {
                let kind = FileType::from_raw_mode(new.mode);
                rustix::fs::mknodat(&self.handle, handle.c_str(), kind, private, INERT_DEVICE)
                    .map(|()| None)
            }
            _ => Err(Errno::INVAL),
        })
        .map(|opened| descriptor = opened)?;
        let target = match descriptor {
            Some(fd) => Target::Fd(Arc::new(fd)),
            None => Target::Handle(handle),
        };
        let sums = match new.file_type() {
            libc::S_IFREG => self.sums_of_new_file(new.content),
            _ => BlockSums::default(),
        };
        let presence = match self.init_object(new, &target, sums.digest()) {
            Ok(presence) => presence,
            Err(error) => {
                self.drop_handle(new.gfid)?;
                return Err(error);
            }
        };
        let descriptor = match target {
            Target::Fd(fd) => Arc::into_inner(fd),
            Target::Handle(_) => None,
        };
        let state = new.initial_state(presence);
        let mut inode = CachedInode::new(new.gfid, new.file_type(), state, descriptor);
        (inode.losses, inode.sums) = (LossCounter::of_new_file(), Mutex::new(sums));
        Ok(inode)
    }

    /// Sets the owner, mode, ACLs, placement policy, gfid xattr, content and timestamps of a new
    /// object. Returns a bitmask of the kinds of xattr that the object now has, for the inode
    /// cache.
    fn init_object(
        &self,
        new: &NewObject<'_>,
        target: &Target,
        digest: Option<Digest>,
    ) -> Result<u32, Errno> {
        if (new.uid, new.gid) != (0, 0) {
            self.set_owner(target, Some(new.uid), Some(new.gid))?;
        }
        if new.file_type() != libc::S_IFLNK {
            self.set_permissions(target, new.permissions())?;
        }
        // A file must not be shorter than its digest.
        if let (Target::Fd(fd), [_, ..]) = (target, new.content) {
            durable::write_all(fd, 0, new.content)?;
        }
        let state = new.initial_state(0);
        let encoded = state.stored(new.gfid, digest, disk_clock_ms()).encode();
        let presence = self.with_xattr_target(target, |of| {
            xattr::set(of, disk_format::XATTR, encoded.bytes())?;
            for (name, value) in [(ACL_ACCESS, new.acl_access), (ACL_DEFAULT, new.acl_default)] {
                if !value.is_empty() {
                    xattr::set(of, name, value)?;
                }
            }
            if !new.placement.is_empty() {
                let name = xattr::client_name(PlacementPolicy::XATTR.as_bytes())?;
                xattr::set(of, &name, new.placement)?;
            }
            let given = [new.acl_access, new.acl_default, new.placement];
            if given.iter().all(|value| value.is_empty()) {
                // The only other possible xattrs are security module labels, which are not counted.
                return Ok(0);
            }
            xattr::presence(of)
        })?;
        self.set_times(target, Some(new.atime), Some(state.mtime))?;
        Ok(presence)
    }

    fn create_dir(
        &self,
        new: &NewObject<'_>,
        parent: Gfid,
        dir: &Arc<OwnedFd>,
        name: &EntryName,
    ) -> Result<(), Errno> {
        let handle = HandleName::of(new.gfid);
        let inode = match self.stage_dir_exclusive(new) {
            // An earlier attempt at this change has completed or started.
            Err(Errno::EXIST) => {
                if self.gfid_at(dir.as_fd(), name.c_str()) == Ok(Some(new.gfid)) {
                    return Ok(());
                }
                if self.stat_handle(&handle).is_ok() && self.cached_inode(new.gfid).is_ok() {
                    return Err(Errno::EXIST);
                }
                self.stage_dir(new)?
            }
            created => created?,
        };
        let created = self.create_entry(parent, dir.as_fd(), name, new.gfid, || {
            self.rename_noreplace(&self.txn, handle.gfid_c_str(), dir, name.c_str())
        });
        match created {
            Ok(EntryCreated::Now | EntryCreated::Before) => {
                self.insert_new(inode);
                Ok(())
            }
            Err(error) => {
                rustix::fs::unlinkat(&self.txn, handle.gfid_c_str(), AtFlags::REMOVEDIR)?;
                self.drop_handle(new.gfid)?;
                Err(error)
            }
        }
    }

    /// Creates a directory, with its attributes and gfid handle, in the staging area `.mortar/txn`.
    /// Reuses a directory that an interrupted attempt left there.
    pub(in crate::brick) fn stage_dir(&self, new: &NewObject<'_>) -> Result<CachedInode, Errno> {
        match self.mkdir_in_txn(new) {
            // Left over from an interrupted attempt: finish it.
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error),
        }
        self.init_staged_dir(new, |fd| self.write_dir_handle(new.gfid, fd))
    }

    /// Creates a directory in the staging area `.mortar/txn`, with its attributes and gfid handle.
    /// Fails with EEXIST if the staged directory or the handle already exists, and leaves those as
    /// they were.
    fn stage_dir_exclusive(&self, new: &NewObject<'_>) -> Result<CachedInode, Errno> {
        self.mkdir_in_txn(new)?;
        let created = self.init_staged_dir(new, |fd| self.create_dir_handle(new.gfid, fd));
        if created.is_err() {
            let handle = HandleName::of(new.gfid);
            rustix::fs::unlinkat(&self.txn, handle.gfid_c_str(), AtFlags::REMOVEDIR)?;
        }
        created
    }

    fn mkdir_in_txn(&self, new: &NewObject<'_>) -> Result<(), Errno> {
        let handle = HandleName::of(new.gfid);
        rustix::fs::mkdirat(&self.txn, handle.gfid_c_str(), Mode::from_raw_mode(0o700))
    }

    fn init_staged_dir(
        &self,
        new: &NewObject<'_>,
        make_handle: impl FnOnce(BorrowedFd<'_>) -> Result<(), Errno>,
    ) -> Result<CachedInode, Errno> {
        let name = HandleName::of(new.gfid);
        let opened = rustix::fs::openat(&self.txn, name.gfid_c_str(), OPEN_DIR, Mode::empty())?;
        let fd = Arc::new(opened);
        let target = Target::Fd(Arc::clone(&fd));
        let presence = self.init_object(new, &target, None)?;
        drop(target);
        make_handle(fd.as_fd())?;
        let state = new.initial_state(presence);
        Ok(CachedInode::new(
            new.gfid,
            libc::S_IFDIR,
            state,
            Arc::into_inner(fd),
        ))
    }

    /// Renames an entry with RENAME_NOREPLACE: fails with EEXIST if `to_name` exists.
    pub(in crate::brick) fn rename_noreplace(
        &self,
        from: &OwnedFd,
        from_name: &CStr,
        to: &OwnedFd,
        to_name: &CStr,
    ) -> Result<(), Errno> {
        rustix::fs::renameat_with(from, from_name, to, to_name, RenameFlags::NOREPLACE)
    }

    pub(in crate::brick) fn set_owner(
        &self,
        target: &Target,
        uid: Option<u32>,
        gid: Option<u32>,
    ) -> Result<(), Errno> {
        let (uid, gid) = (uid.map(Uid::from_raw), gid.map(Gid::from_raw));
        match target {
            Target::Fd(fd) => {
                // It charges the file's blocks to a quota, but writes none.
                DiskAccess::Write.begin(fd, 0, 0)?;
                rustix::fs::fchown(fd, uid, gid)
            }
            Target::Handle(name) => {
                let flags = AtFlags::SYMLINK_NOFOLLOW;
                rustix::fs::chownat(&self.handle, name.c_str(), uid, gid, flags)
            }
        }
    }

    /// Sets the permission bits of `target`. Must not be called for a symlink, because chmod would
    /// follow it.
    pub(in crate::brick) fn set_permissions(
        &self,
        target: &Target,
        mode: Mode,
    ) -> Result<(), Errno> {
        match target {
            Target::Fd(fd) => rustix::fs::fchmod(fd, mode),
            Target::Handle(name) => {
                rustix::fs::chmodat(&self.handle, name.c_str(), mode, AtFlags::empty())
            }
        }
    }
}
