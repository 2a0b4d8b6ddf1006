//! The operations of a random sequence. Each is valid in every state: its path need not exist, and
//! its descriptor slot need not be open. A sequence therefore stays valid when shrinking removes
//! operations.

use std::fmt;
use std::path::PathBuf;

use rustix::fs::{FallocateFlags, RenameFlags};

use crate::users::User;

/// Maximum number of files that a sequence has open at once.
pub const SLOTS: usize = 3;
/// Number of distinct names in one directory.
pub const NAMES: usize = 4;

/// An operation and the user who performs it.
#[derive(Clone, Debug)]
pub struct Op {
    /// The calling user.
    pub caller: Caller,
    /// The system call or outage.
    pub action: Action,
}

/// The user who performs an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// The superuser.
    Root,
    /// An unprivileged user.
    Alice,
    /// Another unprivileged user, who shares a group with Alice.
    Bob,
}

impl Caller {
    /// Returns the uid, gid, supplementary groups and umask of this user.
    pub fn user(self) -> User {
        match self {
            Caller::Root => User::ROOT,
            Caller::Alice => User {
                uid: 1001,
                gid: 1001,
                groups: &[1003],
                umask: 0o022,
            },
            Caller::Bob => User {
                uid: 1002,
                gid: 1002,
                groups: &[1003],
                umask: 0,
            },
        }
    }
}

/// A path relative to the sequence's directory, as indexes into the table of names.
#[derive(Clone, PartialEq, Eq)]
pub struct RelPath(pub Vec<usize>);

impl RelPath {
    /// Converts the name indexes to a relative path.
    pub fn path(&self) -> PathBuf {
        self.names().collect()
    }

    /// Returns the path components, outermost first.
    pub fn names(&self) -> impl Iterator<Item = &'static str> + '_ {
        self.0.iter().map(|name| NAME[*name])
    }
}

const NAME: [&str; NAMES] = ["a", "b", "c", "d"];

impl fmt::Debug for RelPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.path().display())
    }
}

/// The flags with which a file is opened into a descriptor slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// O_RDONLY.
    Read,
    /// O_RDWR.
    Write,
    /// O_RDWR | O_APPEND | O_CREAT.
    Append,
    /// O_RDWR | O_CREAT.
    Create,
    /// O_RDWR | O_CREAT | O_EXCL.
    CreateNew,
    /// O_RDWR | O_TRUNC.
    Truncate,
}

/// The type of node that mknod(2) creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeType {
    /// A FIFO.
    Fifo,
    /// A socket.
    Socket,
    /// A character device.
    Device,
    /// The character device 0:0, which overlayfs uses as a whiteout.
    Whiteout,
    /// A regular file.
    File,
}

/// A timestamp argument of utimensat(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeArg {
    /// UTIME_NOW.
    Now,
    /// UTIME_OMIT.
    Omit,
    /// Seconds (possibly negative) and nanoseconds since 1970; always before
    /// [`super::look::SET_BEFORE`].
    At(i64, i64),
}

/// An ACL to set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acl {
    /// Equivalent to plain mode bits.
    Minimal,
    /// Grants Bob read and write access.
    Bob,
    /// Grants the shared group full access, but the mask removes write access.
    Group,
    /// An invalid ACL with a valid length.
    Invalid,
}

/// A system call with its arguments, or a brick outage.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "each variant is named after its system call")]
pub enum Action {
    Mkdir {
        at: RelPath,
        mode: u32,
    },
    Mknod {
        at: RelPath,
        special: NodeType,
        mode: u32,
    },
    Symlink {
        at: RelPath,
        target: &'static str,
    },
    Link {
        from: RelPath,
        to: RelPath,
    },
    Rename {
        from: RelPath,
        to: RelPath,
        flags: RenameFlags,
    },
    Unlink {
        at: RelPath,
    },
    Rmdir {
        at: RelPath,
    },
    List {
        at: RelPath,
    },
    Chmod {
        at: RelPath,
        mode: u32,
    },
    Chown {
        at: RelPath,
        uid: Option<u32>,
        gid: Option<u32>,
    },
    Utimens {
        at: RelPath,
        mtime: TimeArg,
    },
    Resize {
        at: RelPath,
        len: u32,
    },
    SetXattr {
        at: RelPath,
        name: &'static str,
        len: u16,
        flags: XattrMode,
    },
    RemoveXattr {
        at: RelPath,
        name: &'static str,
    },
    SetAcl {
        at: RelPath,
        name: &'static str,
        acl: Acl,
    },
    Open {
        slot: usize,
        at: RelPath,
        how: OpenMode,
        mode: u32,
    },
    Close {
        slot: usize,
    },
    Stat {
        slot: usize,
    },
    Read {
        slot: usize,
        offset: u32,
        len: u32,
    },
    Write {
        slot: usize,
        offset: u32,
        len: u32,
        fill: u8,
    },
    Store {
        slot: usize,
        offset: u32,
        len: u32,
        fill: u8,
    },
    Truncate {
        slot: usize,
        len: u32,
    },
    Allocate {
        slot: usize,
        flags: FallocateFlags,
        offset: u32,
        len: u32,
    },
    Copy {
        from: usize,
        to: usize,
        from_offset: u32,
        to_offset: u32,
        len: u32,
    },
    SeekData {
        slot: usize,
        offset: u32,
    },
    SeekHole {
        slot: usize,
        offset: u32,
    },
    Sync {
        slot: usize,
    },
    Fchmod {
        slot: usize,
        mode: u32,
    },
    Fchown {
        slot: usize,
        uid: u32,
        gid: u32,
    },
    Outage(Outage),
}

/// The flags of setxattr(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XattrMode {
    /// No flags: creates or replaces the attribute.
    Set,
    /// XATTR_CREATE.
    Create,
    /// XATTR_REPLACE.
    Replace,
}

/// A brick failure or restart in the middle of a sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// SIGKILL of the primary's brickd, after any previously killed brick is back in sync.
    KillPrimary,
    /// SIGKILL of the backup's brickd, after any previously killed brick is back in sync.
    KillBackup,
    /// Restarts the killed brickd. The sequence continues during the heal.
    Restart,
}
