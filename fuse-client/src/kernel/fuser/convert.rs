//! Conversions from fuser's types to the client's.

use std::time::UNIX_EPOCH;

use fuser::{FileHandle, FileType, INodeNo, LockOwner, Mode, TimeOrNow};
use mortar_proto::data::{Caller, LockKind, LockType};

use crate::cache::{NodeId, Timestamp};
use crate::fs::{KillSetId, LockRange, LockRequest, OpenArgs, TimeChange};

/// The id that the kernel sends for a caller without one. It has no rights.
const NO_ID: u32 = u32::MAX;
const NANOS_PER_SECOND: u32 = 1_000_000_000;

/// Returns the uid, gid and pid of the process that issued `req`, with a umask of 0.
pub fn caller_of(req: &fuser::Request) -> Caller {
    Caller {
        uid: req.uid().unwrap_or(NO_ID),
        gid: req.gid().unwrap_or(NO_ID),
        pid: req.pid(),
        umask: 0,
    }
}

/// Returns the uid, gid and pid of the process that issued `req`, together with its `umask`, for
/// requests that create an inode.
pub fn creator(req: &fuser::Request, umask: Mode) -> Caller {
    Caller {
        umask: umask.bits().into(),
        ..caller_of(req)
    }
}

/// Returns the `st_mode` of an object of the type `kind` with `permissions`.
pub fn mode_of(kind: FileType, permissions: Mode) -> u32 {
    let kind = match kind {
        FileType::RegularFile => libc::S_IFREG,
        FileType::Directory => libc::S_IFDIR,
        FileType::Symlink => libc::S_IFLNK,
        FileType::NamedPipe => libc::S_IFIFO,
        FileType::Socket => libc::S_IFSOCK,
        FileType::CharDevice => libc::S_IFCHR,
        FileType::BlockDevice => libc::S_IFBLK,
    };
    kind | u32::from(permissions.bits())
}

/// Builds the open options from open(2) `flags`. Whether to clear setuid and setgid is left
/// unspecified, and so inferred from the caller.
pub fn open_args(flags: i32) -> OpenArgs {
    let kill = KillSetId::Unspecified;
    OpenArgs { flags, kill }
}

/// Builds a lock request from the arguments of fuser's getlk or setlk callback.
///
/// Every lock is requested as an fcntl (POSIX) lock, so flock and fcntl locks conflict with each
/// other.
///
/// A whole-file lock is also marked `may_be_flock`. This makes it conflict with real flock requests
/// from mounts that do not use fuser.
pub fn lock_args(
    ino: INodeNo,
    fh: FileHandle,
    owner: LockOwner,
    range: (u64, u64),
    lock_type: fuser::LockType,
    pid: u32,
) -> LockRequest {
    LockRequest {
        node: NodeId(ino.0),
        handle: fh.0,
        owner: owner.0,
        pid,
        kind: LockKind::LockPosix,
        may_be_flock: range == (0, i64::MAX as u64),
        range: LockRange {
            start: range.0,
            end: range.1,
        },
        lock_type: match lock_type {
            fuser::LockType::Read => LockType::LockRead,
            fuser::LockType::Write => LockType::LockWrite,
            fuser::LockType::Unlock => LockType::LockUnlock,
        },
    }
}

/// Converts a setattr timestamp to the kernel's fields, in which -1.2 s is -2 s plus 800 ms.
pub fn time_change(time: TimeOrNow) -> TimeChange {
    match time {
        TimeOrNow::Now => TimeChange::Now,
        TimeOrNow::SpecificTime(time) => TimeChange::To(match time.duration_since(UNIX_EPOCH) {
            Ok(after) => Timestamp {
                secs: after.as_secs() as i64,
                nanos: after.subsec_nanos(),
            },
            Err(before) => {
                let before = before.duration();
                let whole = before.as_secs() + u64::from(before.subsec_nanos() > 0);
                Timestamp {
                    secs: 0i64.checked_sub_unsigned(whole).unwrap_or(i64::MIN),
                    nanos: (NANOS_PER_SECOND - before.subsec_nanos()) % NANOS_PER_SECOND,
                }
            }
        }),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::kernel::fuser::responder::system_time;

    #[test]
    fn times_keep_the_kernels_value() {
        let before_1970 = Timestamp {
            secs: -2,
            nanos: 800_000_000,
        };
        assert_eq!(
            system_time(before_1970),
            UNIX_EPOCH - Duration::from_millis(1_200)
        );
        for secs in [i64::MIN, -2, -1, 0, 1, i64::MAX] {
            for nanos in [0, 1, 999_999_999] {
                let time = Timestamp { secs, nanos };
                let change = time_change(TimeOrNow::SpecificTime(system_time(time)));
                assert_eq!(change, TimeChange::To(time));
            }
        }
    }
}
