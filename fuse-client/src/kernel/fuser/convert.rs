//! Conversions from fuser's types to the client's.

use std::time::UNIX_EPOCH;

use fuser::{FileHandle, INodeNo, LockOwner, TimeOrNow};
use mortar_proto::data::{Caller, LockKind};

use crate::cache::{NodeId, Timestamp};
use crate::fs::{FsResult, KillSetId, LockRange, LockRequest, OpenArgs, TimeChange};
use crate::kernel::convert::lock_type_from_kernel;

/// Returns the uid, gid and pid of the process that issued `req`, with a umask of 0.
pub fn caller_of(req: &fuser::Request) -> Caller {
    Caller {
        uid: req.uid(),
        gid: req.gid(),
        pid: req.pid(),
        umask: 0,
    }
}

/// Returns the uid, gid and pid of the process that issued `req`, together with its `umask`, for
/// requests that create an inode.
pub fn creator(req: &fuser::Request, umask: u32) -> Caller {
    Caller {
        umask,
        ..caller_of(req)
    }
}

/// Builds the open options from open(2) `flags`. Whether to clear setuid and setgid is left
/// unspecified, because fuser does not report it.
pub fn open_args(flags: i32) -> OpenArgs {
    let kill = KillSetId::Unspecified;
    OpenArgs { flags, kill }
}

/// Builds a lock request from the arguments of fuser's getlk or setlk callback.
///
/// fuser does not say whether a lock is a flock or an fcntl lock, so every lock is requested as an
/// fcntl (POSIX) lock. As a result, flock and fcntl locks conflict with each other. Guessing the
/// kind is unsafe: two mounts that guess differently would both get the lock.
///
/// A whole-file lock is also marked `may_be_flock`. This makes it conflict with real flock requests
/// from mounts that do not use fuser.
pub fn lock_args(
    ino: INodeNo,
    fh: FileHandle,
    owner: LockOwner,
    range: (u64, u64),
    typ: i32,
    pid: u32,
) -> FsResult<LockRequest> {
    Ok(LockRequest {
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
        lock_type: lock_type_from_kernel(typ)?,
    })
}

/// Converts a setattr timestamp from the fuser crate, correcting its bug with times before 1970.
///
/// For such a time, fuser 0.18 subtracts the nanoseconds instead of adding them: -1.2 s (-2 s plus
/// 800 ms) arrives as -2.8 s. This function recovers the kernel's original fields, -2 s and 800 ms.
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
                Timestamp {
                    secs: 0i64
                        .checked_sub_unsigned(before.as_secs())
                        .unwrap_or(i64::MIN),
                    nanos: before.subsec_nanos(),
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
    fn times_before_1970_keep_the_kernels_value() {
        // The value that fuser 0.18 produces for -2 s plus 800,000,000 ns.
        let from_fuser = UNIX_EPOCH - Duration::new(2, 800_000_000);
        let change = time_change(TimeOrNow::SpecificTime(from_fuser));
        assert_eq!(
            change,
            TimeChange::To(Timestamp {
                secs: -2,
                nanos: 800_000_000
            })
        );
        let shown = system_time(Timestamp {
            secs: -2,
            nanos: 800_000_000,
        });
        assert_eq!(shown, UNIX_EPOCH - Duration::new(1, 200_000_000));
        // Out-of-range times must not panic.
        system_time(Timestamp {
            secs: i64::MAX,
            nanos: 999_999_999,
        });
        system_time(Timestamp {
            secs: i64::MIN,
            nanos: 999_999_999,
        });
    }
}
