//! Reads the kernel's mount table and removes dead mounts left by a killed client.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};

/// File system type of a Mortar mount in `/proc/mounts`.
pub const FS_TYPE: &str = "fuse.mortar";
/// The type of a mount made through `mount.glusterfs`. Tools for GlusterFS look for it.
pub const GLUSTER_FS_TYPE: &str = "fuse.glusterfs";
/// Maximum number of stacked dead mounts to remove from one mount point.
const DEAD_MOUNTS_MAX: usize = 16;

/// An entry of the mount table.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Mount {
    /// The device number, as `MAJOR:MINOR`.
    pub device: String,
    /// The mount point.
    pub point: PathBuf,
    /// The file system type.
    pub fs_type: String,
    /// The mount source: a device, or `HOST:/EXPORT`.
    pub source: String,
    /// The options of the mount and of its file system.
    pub options: Vec<String>,
}

impl Mount {
    /// Returns whether this is a Mortar volume. GlusterFS's own client has a smaller `max_read`.
    pub fn is_mortar(&self) -> bool {
        self.fs_type == FS_TYPE
            || self.fs_type == GLUSTER_FS_TYPE
                && self
                    .options
                    .contains(&format!("max_read={}", crate::fs::READ_BYTES_MAX))
    }
}

/// Returns all mounts in the calling thread's mount namespace, oldest first.
///
/// # Errors
/// Fails if the mount table cannot be read.
pub fn all() -> io::Result<Vec<Mount>> {
    let table = std::fs::read("/proc/thread-self/mountinfo")?;
    let table = String::from_utf8_lossy(&table);
    Ok(table.lines().filter_map(parse_mountinfo_line).collect())
}

/// Returns the mount that contains the canonical `path`, or an empty `Mount` if the mount table has
/// none, as can happen in a chroot.
///
/// # Errors
/// Fails if the mount table cannot be read.
pub fn containing(path: &Path) -> io::Result<Mount> {
    let above = all()?.into_iter().filter(|it| path.starts_with(&it.point));
    let deepest = above.max_by_key(|mount| mount.point.as_os_str().len());
    Ok(deepest.unwrap_or_default())
}

/// Returns the topmost mount at the mount point `point`, or `None` if nothing is mounted there.
///
/// # Errors
/// Fails if the mount table cannot be read.
pub fn at(point: &Path) -> io::Result<Option<Mount>> {
    Ok(all()?.into_iter().rfind(|mount| mount.point == point))
}

/// Lazily unmounts dead Mortar mounts (left by a killed client) at `point`, so that the volume can
/// be mounted there again. Live mounts and other file systems are left alone.
///
/// # Errors
/// Fails if a dead mount remains at `point`.
pub fn clear_dead(point: &Path) -> Result<(), String> {
    for _ in 0..DEAD_MOUNTS_MAX {
        if !is_dead(point) {
            return Ok(());
        }
        let shown = point.display();
        let real = canonical_mount_point(point).unwrap_or_else(|| point.to_owned());
        let is_ours = at(&real).is_ok_and(|found| found.is_some_and(|it| it.is_mortar()));
        if !is_ours {
            break;
        }
        detach(&real)
            .map_err(|error| format!("cannot unmount the dead FUSE mount at {shown}: {error}"))?;
    }
    if is_dead(point) {
        let shown = point.display();
        return Err(format!(
            "{shown} is a dead mount (transport endpoint is not connected); remove it with \
             'umount {shown}'"
        ));
    }
    Ok(())
}

/// Unmounts lazily, as an ordinary user through fusermount3.
pub(crate) fn detach(point: &Path) -> io::Result<()> {
    match unmount(point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
        Err(Errno::PERM) => crate::fusermount::detach(point),
        outcome => Ok(outcome?),
    }
}

/// Returns whether `point` is a FUSE mount whose daemon is gone: requests fail with ENOTCONN, or with
/// ECONNABORTED if the connection is aborted during the call.
pub(crate) fn is_dead(point: &Path) -> bool {
    // The kernel never caches this, and a live client answers it without its volume.
    let outcome = rustix::fs::getxattr(point, "system.mortar-probe", &mut [0_u8; 0]);
    matches!(outcome, Err(Errno::NOTCONN | Errno::CONNABORTED))
}

/// Canonicalizes a mount point without accessing it, by resolving only its parent directory.
/// Returns `None` if that fails.
pub fn canonical_mount_point(point: &Path) -> Option<PathBuf> {
    let parent = match point.parent()? {
        parent if parent.as_os_str().is_empty() => Path::new("."),
        parent => parent,
    };
    Some(parent.canonicalize().ok()?.join(point.file_name()?))
}

fn parse_mountinfo_line(line: &str) -> Option<Mount> {
    let (mount, file_system) = line.split_once(" - ")?;
    let mut fields = mount.split(' ');
    let device = fields.nth(2)?.to_owned();
    let point = unescape(fields.nth(1)?);
    let mut file_system = file_system.split(' ');
    Some(Mount {
        device,
        point: PathBuf::from(OsStr::from_bytes(&point)),
        fs_type: file_system.next()?.to_owned(),
        source: String::from_utf8_lossy(&unescape(file_system.next()?)).into_owned(),
        options: fields
            .take(1)
            .chain(file_system)
            .flat_map(|it| it.split(','))
            .map(str::to_owned)
            .collect(),
    })
}

/// Decodes the three-digit octal escapes that mountinfo uses for space, tab, newline and backslash.
fn unescape(text: &str) -> Vec<u8> {
    let bytes = text.as_bytes();
    let mut plain = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while at < bytes.len() {
        let octal = text
            .get(at + 1..at + 4)
            .and_then(|digits| u8::from_str_radix(digits, 8).ok());
        match (bytes[at], octal) {
            (b'\\', Some(byte)) => {
                plain.push(byte);
                at += 4;
            }
            (byte, _) => {
                plain.push(byte);
                at += 1;
            }
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_mountinfo_with_escapes() {
        let line =
            "610 29 0:61 / /mnt/a\\040b\\134 rw,relatime shared:3 - fuse.mortar gfs01:/v01 rw";
        let mount = parse_mountinfo_line(line).unwrap();
        assert_eq!(mount.device, "0:61");
        assert_eq!(mount.point, Path::new("/mnt/a b\\"));
        assert_eq!(mount.fs_type, FS_TYPE);
        assert_eq!(mount.source, "gfs01:/v01");
        assert_eq!(unescape("/mnt"), b"/mnt");
        assert!(at(Path::new("/proc")).unwrap().is_some());
    }

    #[test]
    fn clear_dead_ignores_live_mounts_and_missing_paths() {
        assert_eq!(clear_dead(Path::new("/proc")), Ok(()));
        assert_eq!(clear_dead(Path::new("/no/such/place")), Ok(()));
    }
}
