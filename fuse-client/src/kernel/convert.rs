//! Conversions between the kernel's flags and numbers and the client's types.

use mortar_common::FsError;
use mortar_proto::data::LockType;

use crate::fs::{FsResult, RenameHow, WriteFlags};

/// FUSE_WRITE_CACHE: the write is a writeback from the page cache.
const WRITE_CACHE: u32 = 1 << 0;
/// FUSE_WRITE_LOCKOWNER: set only on direct writes, which bypass the page cache.
const WRITE_LOCKOWNER: u32 = 1 << 1;
const WRITE_KILL_SUIDGID: u32 = 1 << 2;

/// Converts the kernel's 32-bit device number to a userspace `dev_t`, as built by `makedev`.
pub fn device_from_kernel(device: u32) -> u64 {
    let major = device >> 8 & 0xfff;
    let minor = device & 0xff | device >> 12 & 0xf_ff00;
    libc::makedev(major, minor)
}

/// Converts a userspace `dev_t` to the kernel's 32-bit device number.
pub fn device_to_kernel(device: u64) -> u32 {
    let (major, minor) = (libc::major(device), libc::minor(device));
    minor & 0xff | (major & 0xfff) << 8 | (minor & 0xf_ff00) << 12
}

/// Converts renameat2(2) flags to a rename mode. Fails with EINVAL on an unsupported combination.
pub fn rename_mode(flags: u32) -> FsResult<RenameHow> {
    const WHITEOUT_NOREPLACE: u32 = libc::RENAME_WHITEOUT | libc::RENAME_NOREPLACE;
    match flags {
        0 => Ok(RenameHow::RenameReplace),
        libc::RENAME_NOREPLACE => Ok(RenameHow::RenameNoreplace),
        libc::RENAME_EXCHANGE => Ok(RenameHow::RenameExchange),
        libc::RENAME_WHITEOUT => Ok(RenameHow::RenameWhiteout),
        WHITEOUT_NOREPLACE => Ok(RenameHow::RenameWhiteoutNoreplace),
        _ => Err(FsError::Invalid),
    }
}

/// Derives the options of a write from the FUSE WRITE request's flags and the file's open(2) flags.
/// `O_APPEND` is ignored for page cache writeback. A request with the FUSE_WRITE_LOCKOWNER flag is
/// treated as direct I/O.
pub fn decode_write(write_flags: u32, open_flags: i32) -> WriteFlags {
    let from_page_cache = write_flags & WRITE_CACHE != 0;
    WriteFlags {
        // Page writeback goes to the page's own offset, even with O_APPEND.
        append: open_flags & libc::O_APPEND != 0 && !from_page_cache,
        sync: open_flags & libc::O_DSYNC != 0,
        from_page_cache,
        kill_suidgid: write_flags & WRITE_KILL_SUIDGID != 0,
        direct: write_flags & WRITE_LOCKOWNER != 0,
    }
}

/// Converts an fcntl(2) lock type (F_RDLCK, F_WRLCK or F_UNLCK) to a [`LockType`]. Fails with
/// EINVAL on any other value.
pub fn lock_type_from_kernel(typ: i32) -> FsResult<LockType> {
    match typ {
        libc::F_RDLCK => Ok(LockType::LockRead),
        libc::F_WRLCK => Ok(LockType::LockWrite),
        libc::F_UNLCK => Ok(LockType::LockUnlock),
        _ => Err(FsError::Invalid),
    }
}

/// Converts a [`LockType`] to the fcntl(2) lock type: F_RDLCK, F_WRLCK or F_UNLCK.
pub fn lock_type_to_kernel(typ: LockType) -> i32 {
    match typ {
        LockType::LockRead => libc::F_RDLCK,
        LockType::LockWrite => libc::F_WRLCK,
        LockType::LockUnlock => libc::F_UNLCK,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_numbers_round_trip() {
        for (major, minor) in [(1, 3), (8, 17), (259, 0xf_fff1), (4095, 255)] {
            let device = libc::makedev(major, minor);
            assert_eq!(
                device_from_kernel(device_to_kernel(device)),
                device,
                "{major}:{minor}"
            );
        }
    }

    #[test]
    fn rename_flags() {
        assert_eq!(rename_mode(0), Ok(RenameHow::RenameReplace));
        let both = libc::RENAME_NOREPLACE | libc::RENAME_EXCHANGE;
        assert_eq!(rename_mode(both), Err(FsError::Invalid));
    }
}
