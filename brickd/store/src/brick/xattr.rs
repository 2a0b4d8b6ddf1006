//! Accesses the extended attributes of an open file or of a directory entry, without following
//! symlinks.
//!
//! Uses the `*xattrat` system calls where available (Linux 6.13), otherwise `/proc/self/fd/N/name`.

use std::ffi::{CStr, CString, c_void};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::OnceLock;

use mortar_common::labels::is_host_label;
use mortar_proto::data::Presence;
use rustix::io::Errno;

use super::disk_format;

/// The file whose xattrs are accessed.
#[derive(Clone, Copy)]
pub(super) enum XattrTarget<'a> {
    /// An open file or directory.
    Fd(BorrowedFd<'a>),
    /// An entry of an open directory. Symlinks are not followed.
    Entry(BorrowedFd<'a>, &'a CStr),
}

/// Maximum size of an xattr value or name list on Linux.
pub(super) const XATTR_SIZE_MAX: usize = 65536;
/// The xattr that holds file capabilities.
pub(super) const CAPABILITY: &CStr = c"security.capability";
/// The xattrs that hold the POSIX access ACL and a directory's default ACL.
pub(super) const ACL_ACCESS: &CStr = c"system.posix_acl_access";
pub(super) const ACL_DEFAULT: &CStr = c"system.posix_acl_default";

// These numbers are the same on all architectures, because they postdate the unified syscall table.
const SYS_SETXATTRAT: libc::c_long = 463;
const SYS_GETXATTRAT: libc::c_long = 464;
const SYS_LISTXATTRAT: libc::c_long = 465;
const SYS_REMOVEXATTRAT: libc::c_long = 466;

#[repr(C)]
struct XattrArgs {
    value: u64,
    size: u32,
    flags: u32,
}

/// Reads the xattr `name` into `buffer` and returns its length. Fails with ENODATA if it does not
/// exist, and with ERANGE if it does not fit.
pub(super) fn get(target: XattrTarget<'_>, name: &CStr, buffer: &mut [u8]) -> Result<usize, Errno> {
    match target {
        XattrTarget::Fd(fd) => rustix::fs::fgetxattr(fd, name, buffer),
        XattrTarget::Entry(dir, entry) if has_at_calls() => {
            let args = XattrArgs {
                value: buffer.as_mut_ptr().expose_provenance() as u64,
                size: buffer.len() as u32,
                flags: 0,
            };
            // SAFETY: the strings are NUL-terminated; `args` holds the address and length of
            // `buffer`.
            check(unsafe {
                libc::syscall(
                    SYS_GETXATTRAT,
                    dir.as_raw_fd(),
                    entry.as_ptr(),
                    libc::AT_SYMLINK_NOFOLLOW,
                    name.as_ptr(),
                    &raw const args,
                    size_of::<XattrArgs>(),
                )
            })
        }
        XattrTarget::Entry(dir, entry) => {
            rustix::fs::lgetxattr(proc_path(dir, entry), name, buffer)
        }
    }
}

/// Creates or replaces the xattr `name`.
pub(super) fn set(target: XattrTarget<'_>, name: &CStr, value: &[u8]) -> Result<(), Errno> {
    let flags = rustix::fs::XattrFlags::empty();
    match target {
        XattrTarget::Fd(fd) => rustix::fs::fsetxattr(fd, name, value, flags),
        XattrTarget::Entry(dir, entry) if has_at_calls() => {
            let args = XattrArgs {
                value: value.as_ptr().expose_provenance() as u64,
                size: value.len() as u32,
                flags: 0,
            };
            // SAFETY: the strings are NUL-terminated; `args` holds the address and length of
            // `value`.
            check(unsafe {
                libc::syscall(
                    SYS_SETXATTRAT,
                    dir.as_raw_fd(),
                    entry.as_ptr(),
                    libc::AT_SYMLINK_NOFOLLOW,
                    name.as_ptr(),
                    &raw const args,
                    size_of::<XattrArgs>(),
                )
            })
            .map(|_| ())
        }
        XattrTarget::Entry(dir, entry) => {
            rustix::fs::lsetxattr(proc_path(dir, entry), name, value, flags)
        }
    }
}

/// Removes the xattr `name`. A missing xattr is not an error.
pub(super) fn remove(target: XattrTarget<'_>, name: &CStr) -> Result<(), Errno> {
    let done = match target {
        XattrTarget::Fd(fd) => rustix::fs::fremovexattr(fd, name),
        XattrTarget::Entry(dir, entry) if has_at_calls() => {
            // SAFETY: the strings are NUL-terminated.
            check(unsafe {
                libc::syscall(
                    SYS_REMOVEXATTRAT,
                    dir.as_raw_fd(),
                    entry.as_ptr(),
                    libc::AT_SYMLINK_NOFOLLOW,
                    name.as_ptr(),
                )
            })
            .map(|_| ())
        }
        XattrTarget::Entry(dir, entry) => rustix::fs::lremovexattr(proc_path(dir, entry), name),
    };
    match done {
        Err(Errno::NODATA) => Ok(()),
        other => other,
    }
}

/// Returns the NUL-terminated xattr names, omitting the brick's internal xattrs and host-local
/// security labels.
pub(super) fn list(target: XattrTarget<'_>) -> Result<Vec<u8>, Errno> {
    let mut small = [0; 512];
    match list_into(target, &mut small) {
        Ok(len) => Ok(without(&small[..len], is_hidden)),
        Err(Errno::RANGE) => {
            let mut large = vec![0; XATTR_SIZE_MAX];
            let len = list_into(target, &mut large)?;
            Ok(without(&large[..len], is_hidden))
        }
        Err(error) => Err(error),
    }
}

/// Returns a bitmask of the kinds of client-visible xattrs that the file has (user, trusted,
/// security, capability, ACLs), as `Presence` bits.
pub(super) fn presence(target: XattrTarget<'_>) -> Result<u32, Errno> {
    let mut small = [0; 512];
    match list_into(target, &mut small) {
        Ok(len) => Ok(presence_of(&small[..len])),
        Err(Errno::RANGE) => Ok(presence_of(&list(target)?)),
        Err(error) => Err(error),
    }
}

/// Returns the complete value of the xattr `name`, whatever its length. Fails with ENODATA if it
/// does not exist.
pub(super) fn get_all(target: XattrTarget<'_>, name: &CStr) -> Result<Vec<u8>, Errno> {
    let mut small = [0; 512];
    match get(target, name, &mut small) {
        Ok(len) => Ok(small[..len].to_vec()),
        Err(Errno::RANGE) => {
            let mut large = vec![0; XATTR_SIZE_MAX];
            let len = get(target, name, &mut large)?;
            large.truncate(len);
            Ok(large)
        }
        Err(error) => Err(error),
    }
}

/// Validates a client-supplied xattr name and converts it to a C string. Fails with EPERM for the
/// brick's internal xattrs and host-local security labels. Fails with ERANGE if the name is empty
/// or over 255 bytes, and with EINVAL if it contains a NUL.
pub(super) fn client_name(name: &[u8]) -> Result<CString, Errno> {
    let name = CString::new(name).map_err(|_| Errno::INVAL)?;
    if name.is_empty() || name.as_bytes().len() > 255 {
        return Err(Errno::RANGE);
    }
    if is_hidden(name.as_bytes()) {
        return Err(Errno::PERM);
    }
    Ok(name)
}

/// Splits a listxattr(2) result into names.
pub(super) fn names(list: &[u8]) -> impl Iterator<Item = &[u8]> {
    list.split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
}

/// Returns whether the xattr `name` is internal to the brick: Mortar's own, or an alias under which
/// XFS exposes ACLs to root. Bricks refuse to change such an xattr, so the primary must reject the
/// request before replicating it.
pub fn is_brick_xattr(name: &[u8]) -> bool {
    name == disk_format::XATTR.to_bytes()
        || name == super::lost_ranges::XATTR.to_bytes()
        || name.starts_with(b"trusted.SGI_ACL_")
}

fn is_hidden(name: &[u8]) -> bool {
    is_brick_xattr(name) || is_host_label(name)
}

pub(crate) fn presence_of(list: &[u8]) -> u32 {
    let mut bits = 0;
    for name in names(list).filter(|name| !is_hidden(name)) {
        let bit = if name.starts_with(b"user.") {
            Presence::User
        } else if name == CAPABILITY.to_bytes() {
            Presence::Capability
        } else if name.starts_with(b"security.") {
            Presence::Security
        } else if name == ACL_ACCESS.to_bytes() {
            Presence::AclAccess
        } else if name == ACL_DEFAULT.to_bytes() {
            Presence::AclDefault
        } else if name.starts_with(b"trusted.") {
            Presence::Trusted
        } else {
            Presence::None
        };
        bits |= bit as u32;
    }
    bits
}

fn without(list: &[u8], left_out: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    let mut out = Vec::with_capacity(list.len());
    for name in names(list).filter(|name| !left_out(name)) {
        out.extend_from_slice(name);
        out.push(0);
    }
    out
}

fn list_into(target: XattrTarget<'_>, buffer: &mut [u8]) -> Result<usize, Errno> {
    match target {
        XattrTarget::Fd(fd) => rustix::fs::flistxattr(fd, buffer),
        XattrTarget::Entry(dir, entry) if has_at_calls() => {
            // SAFETY: the string is NUL-terminated; the kernel writes at most buffer.len() bytes.
            check(unsafe {
                libc::syscall(
                    SYS_LISTXATTRAT,
                    dir.as_raw_fd(),
                    entry.as_ptr(),
                    libc::AT_SYMLINK_NOFOLLOW,
                    buffer.as_mut_ptr().cast::<c_void>(),
                    buffer.len(),
                )
            })
        }
        XattrTarget::Entry(dir, entry) => rustix::fs::llistxattr(proc_path(dir, entry), buffer),
    }
}

fn check(result: libc::c_long) -> Result<usize, Errno> {
    usize::try_from(result).map_err(|_| last_errno())
}

/// Returns the errno of this thread's last libc call.
pub(super) fn last_errno() -> Errno {
    Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO)
}

fn proc_path(dir: BorrowedFd<'_>, entry: &CStr) -> Vec<u8> {
    let mut path = format!("/proc/self/fd/{}/", dir.as_raw_fd()).into_bytes();
    path.extend_from_slice(entry.to_bytes());
    path
}

/// Returns whether the `*xattrat` system calls are available, probing once. Older kernels return
/// ENOSYS, and a container's seccomp filter may return EPERM.
fn has_at_calls() -> bool {
    static HAS: OnceLock<bool> = OnceLock::new();
    *HAS.get_or_init(|| {
        let args = XattrArgs {
            value: 0,
            size: 0,
            flags: 0,
        };
        // SAFETY: the strings are constants; a size of 0 queries only the length.
        let result = check(unsafe {
            libc::syscall(
                SYS_GETXATTRAT,
                libc::AT_FDCWD,
                c"/".as_ptr(),
                0,
                c"trusted.mortar".as_ptr(),
                &raw const args,
                size_of::<XattrArgs>(),
            )
        });
        !matches!(result, Err(Errno::NOSYS | Errno::PERM | Errno::INVAL))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

    #[test_macros::needs_root]
    #[test]
    fn xattr_calls_do_not_follow_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("nowhere", dir.path().join("link")).unwrap();
        let fd = std::fs::File::open(dir.path()).unwrap();
        let target = XattrTarget::Entry(fd.as_fd(), c"link");
        let mut buffer = [0; 16];
        assert_eq!(
            get(target, c"trusted.test", &mut buffer),
            Err(Errno::NODATA)
        );
        set(target, c"trusted.test", b"value").unwrap();
        assert_eq!(get_all(target, c"trusted.test").unwrap(), b"value");
        set(target, disk_format::XATTR, b"x").unwrap();
        assert_eq!(list(target).unwrap(), b"trusted.test\0");
        assert_eq!(presence(target).unwrap(), Presence::Trusted as u32);
        let path = proc_path(fd.as_fd(), c"link");
        assert_eq!(
            rustix::fs::lgetxattr(path, c"trusted.test", &mut buffer[..]),
            Ok(5)
        );
        remove(target, c"trusted.test").unwrap();
        remove(target, c"trusted.test").unwrap();
        assert_eq!(presence(target).unwrap(), 0);
    }

    #[test]
    fn client_cannot_address_the_internal_xattr() {
        assert_eq!(client_name(b"trusted.mortar").err(), Some(Errno::PERM));
        assert_eq!(client_name(b"user.a\0b").err(), Some(Errno::INVAL));
        assert!(client_name(b"user.a").is_ok());
    }
}
