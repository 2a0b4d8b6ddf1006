//! Inspects, binds and removes mounts. A call may block for as long as its volume is unavailable.

use std::collections::HashSet;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fuse_client::mounts::{self, FS_TYPE, Mount};
use mortar_sys::Mutex;
use rustix::fs::{CWD, StatVfs};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, UnmountFlags};
use tonic::Status;

use super::requests::{Protection, required};

/// Allows one call per path at a time, which also bounds the threads that a hung mount can block.
#[derive(Default)]
pub struct BusyPaths(Arc<Mutex<HashSet<PathBuf>>>);

/// Keeps a path busy.
pub struct BusyPath {
    all: Arc<Mutex<HashSet<PathBuf>>>,
    /// As the mount table spells it.
    pub path: PathBuf,
}

impl BusyPaths {
    pub fn claim(&self, path: &str) -> Result<BusyPath, Status> {
        let path = canonical(path)?;
        match self.0.lock().insert(path.clone()) {
            true => Ok(BusyPath {
                all: Arc::clone(&self.0),
                path,
            }),
            false => Err(Status::aborted(format!(
                "an earlier call for {} is in progress",
                path.display()
            ))),
        }
    }
}

impl BusyPath {
    /// Runs `work` with this path on a blocking thread, and returns its result. `work` runs to
    /// completion even if the caller disconnects.
    pub async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce(&Path) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        tokio::task::spawn_blocking(move || work(&self.path))
            .await
            .map_err(|it| Status::internal(it.to_string()))?
    }
}

impl Drop for BusyPath {
    fn drop(&mut self) {
        self.all.lock().remove(&self.path);
    }
}

/// Resolves symlinks above `path`, without touching a mount on it.
pub fn canonical(path: &str) -> Result<PathBuf, Status> {
    let path = Path::new(required(path, "a path")?);
    Ok(mounts::canonical_mount_point(path).unwrap_or_else(|| path.to_owned()))
}

pub fn failure(verb: &str, path: &Path, error: impl Into<io::Error>) -> Status {
    Status::internal(format!(
        "cannot {verb} {}: {}",
        path.display(),
        error.into()
    ))
}

/// Returns the Mortar mount on `path`. Fails if another file system is mounted there.
pub fn mounted_at(path: &Path) -> Result<Option<Mount>, Status> {
    match mounts::at(path).map_err(|it| failure("look up", path, it))? {
        Some(other) if other.fs_type != FS_TYPE => Err(Status::failed_precondition(format!(
            "{} has a mount of type {}: unmount it",
            path.display(),
            other.fs_type
        ))),
        found => Ok(found),
    }
}

/// Returns the statvfs(3) result of the mount on `path`, or `None` if its FUSE client has exited.
/// Unlike a stat, this is never answered from a cache.
pub fn sizes(path: &Path) -> Result<Option<StatVfs>, Status> {
    match rustix::fs::statvfs(path) {
        Err(Errno::NOTCONN | Errno::CONNABORTED) => Ok(None),
        outcome => outcome.map(Some).map_err(|it| failure("query", path, it)),
    }
}

/// Returns the Mortar mount on `path` with its statvfs(3) result, or `None` if there is none. First
/// detaches any mounts there whose FUSE client has exited.
pub fn live_mount(path: &Path) -> Result<Option<(Mount, StatVfs)>, Status> {
    while let Some(mount) = mounted_at(path)? {
        match sizes(path)? {
            Some(sizes) => return Ok(Some((mount, sizes))),
            None => rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
                .map_err(|it| failure("detach", path, it))?,
        }
    }
    Ok(None)
}

pub fn unmount(path: &Path) -> Result<(), Status> {
    while mounted_at(path)?.is_some() {
        rustix::mount::unmount(path, UnmountFlags::NOFOLLOW)
            .map_err(|it| failure("unmount", path, it))?;
    }
    Ok(())
}

/// Bind-mounts the FUSE mount `from` on `to`, read-only if `protection` says so. It does both in
/// one step, because a later remount would not make the copies in other namespaces read-only.
pub fn bind(from: &Path, to: &Path, protection: Protection) -> io::Result<()> {
    let tree = rustix::mount::open_tree(
        CWD,
        from,
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
    )?;
    // After a concurrent unmount, the pod would write to the node's disk.
    if rustix::fs::fstatfs(&tree)?.f_type != libc::FUSE_SUPER_MAGIC {
        return Err(io::Error::other("the claim is no longer staged"));
    }
    if protection == Protection::ReadOnly {
        make_read_only(&tree)?;
    }
    Ok(rustix::mount::move_mount(
        &tree,
        "",
        CWD,
        to,
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
    )?)
}

fn make_read_only(tree: &OwnedFd) -> io::Result<()> {
    let attributes = libc::mount_attr {
        attr_set: libc::MOUNT_ATTR_RDONLY,
        attr_clr: 0,
        propagation: 0,
        userns_fd: 0,
    };
    // SAFETY: the descriptor is open, and the kernel only reads the string and `attributes`.
    let outcome = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attributes,
            size_of_val(&attributes),
        )
    };
    if outcome == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
