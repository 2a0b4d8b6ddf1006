//! File operation errors and their mapping to errno values.

/// The error of a file operation, as an application sees it.
///
/// The wire carries only the errno; [`FsError::from_errno`] converts it back.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
#[allow(missing_docs)] // Each variant is documented by its message.
pub enum FsError {
    #[error("operation not permitted")]
    NotPermitted,
    #[error("no such file or directory")]
    NotFound,
    #[error("interrupted")]
    Interrupted,
    #[error("input/output error")]
    Io,
    #[error("no such device or address")]
    NoDevice,
    #[error("bad file descriptor")]
    BadHandle,
    #[error("try again")]
    Again,
    #[error("permission denied")]
    Access,
    #[error("busy")]
    Busy,
    #[error("file exists")]
    Exists,
    #[error("invalid cross-device link")]
    CrossDevice,
    #[error("not a directory")]
    NotDirectory,
    #[error("is a directory")]
    IsDirectory,
    #[error("invalid argument")]
    Invalid,
    #[error("text file busy")]
    TextBusy,
    #[error("file too large")]
    FileTooLarge,
    #[error("no space left")]
    NoSpace,
    #[error("read-only file system")]
    ReadOnly,
    #[error("too many links")]
    TooManyLinks,
    #[error("numerical result out of range")]
    Range,
    #[error("resource deadlock avoided")]
    Deadlock,
    #[error("file name too long")]
    NameTooLong,
    #[error("no locks available")]
    NoLocks,
    #[error("directory not empty")]
    NotEmpty,
    #[error("too many levels of symbolic links")]
    Loop,
    #[error("no such attribute")]
    NoAttribute,
    #[error("value too large")]
    Overflow,
    #[error("argument list too long")]
    TooBig,
    #[error("operation not supported")]
    NotSupported,
    #[error("function not implemented")]
    NotImplemented,
    #[error("stale file handle")]
    Stale,
    #[error("transport endpoint is not connected")]
    NotConnected,
    #[error("timed out")]
    TimedOut,
    #[error("quota exceeded")]
    Quota,
    #[error("out of memory")]
    NoMemory,
    /// Internal: tells a split-brain merge that both replicas modified the object. Applications
    /// never see it.
    #[error("the object was modified on both replicas during a split-brain")]
    ChangedByBoth,
    /// Internal: the mount reacts by creating the object in another replica set. Applications never
    /// see it.
    #[error("the replica set is down")]
    SetDown,
}

impl FsError {
    /// Returns the errno for this error.
    pub fn errno(self) -> i32 {
        match self {
            FsError::NotPermitted => libc::EPERM,
            FsError::NotFound => libc::ENOENT,
            FsError::Interrupted => libc::EINTR,
            FsError::Io => libc::EIO,
            FsError::NoDevice => libc::ENXIO,
            FsError::BadHandle => libc::EBADF,
            FsError::Again => libc::EAGAIN,
            FsError::Access => libc::EACCES,
            FsError::Busy => libc::EBUSY,
            FsError::Exists => libc::EEXIST,
            FsError::CrossDevice => libc::EXDEV,
            FsError::NotDirectory => libc::ENOTDIR,
            FsError::IsDirectory => libc::EISDIR,
            FsError::Invalid => libc::EINVAL,
            FsError::TextBusy => libc::ETXTBSY,
            FsError::FileTooLarge => libc::EFBIG,
            FsError::NoSpace => libc::ENOSPC,
            FsError::ReadOnly => libc::EROFS,
            FsError::TooManyLinks => libc::EMLINK,
            FsError::Range => libc::ERANGE,
            FsError::Deadlock => libc::EDEADLK,
            FsError::NameTooLong => libc::ENAMETOOLONG,
            FsError::NoLocks => libc::ENOLCK,
            FsError::NotEmpty => libc::ENOTEMPTY,
            FsError::Loop => libc::ELOOP,
            FsError::NoAttribute => libc::ENODATA,
            FsError::Overflow => libc::EOVERFLOW,
            FsError::TooBig => libc::E2BIG,
            FsError::NotSupported => libc::EOPNOTSUPP,
            FsError::NotImplemented => libc::ENOSYS,
            FsError::Stale => libc::ESTALE,
            FsError::NotConnected => libc::ENOTCONN,
            FsError::TimedOut => libc::ETIMEDOUT,
            FsError::Quota => libc::EDQUOT,
            FsError::NoMemory => libc::ENOMEM,
            FsError::ChangedByBoth => libc::EREMCHG,
            FsError::SetDown => libc::EHOSTDOWN,
        }
    }

    /// Converts an errno to an error. An unknown errno becomes [`FsError::Io`].
    pub fn from_errno(errno: i32) -> Self {
        match errno {
            libc::EPERM => FsError::NotPermitted,
            libc::ENOENT => FsError::NotFound,
            libc::EINTR => FsError::Interrupted,
            libc::ENXIO => FsError::NoDevice,
            libc::EBADF => FsError::BadHandle,
            libc::EAGAIN => FsError::Again,
            libc::EACCES => FsError::Access,
            libc::EBUSY => FsError::Busy,
            libc::EEXIST => FsError::Exists,
            libc::EXDEV => FsError::CrossDevice,
            libc::ENOTDIR => FsError::NotDirectory,
            libc::EISDIR => FsError::IsDirectory,
            libc::EINVAL => FsError::Invalid,
            libc::ETXTBSY => FsError::TextBusy,
            libc::EFBIG => FsError::FileTooLarge,
            libc::ENOSPC => FsError::NoSpace,
            libc::EROFS => FsError::ReadOnly,
            libc::EMLINK => FsError::TooManyLinks,
            libc::ERANGE => FsError::Range,
            libc::EDEADLK => FsError::Deadlock,
            libc::ENAMETOOLONG => FsError::NameTooLong,
            libc::ENOLCK => FsError::NoLocks,
            libc::ENOTEMPTY => FsError::NotEmpty,
            libc::ELOOP => FsError::Loop,
            libc::ENODATA => FsError::NoAttribute,
            libc::EOVERFLOW => FsError::Overflow,
            libc::E2BIG => FsError::TooBig,
            libc::EOPNOTSUPP => FsError::NotSupported,
            libc::ENOSYS => FsError::NotImplemented,
            libc::ESTALE => FsError::Stale,
            libc::ENOTCONN => FsError::NotConnected,
            libc::ETIMEDOUT => FsError::TimedOut,
            libc::EDQUOT => FsError::Quota,
            libc::ENOMEM => FsError::NoMemory,
            libc::EREMCHG => FsError::ChangedByBoth,
            libc::EHOSTDOWN => FsError::SetDown,
            _ => FsError::Io,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errno_round_trips() {
        for errno in 1..134 {
            let error = FsError::from_errno(errno);
            assert!(error.errno() == errno || error == FsError::Io, "{errno}");
        }
    }
}
