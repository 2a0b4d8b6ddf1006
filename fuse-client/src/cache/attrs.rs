//! Cached inode attributes: a compact form of the protocol's [`Object`].

use mortar_common::Gfid;
use mortar_proto::data::{Begins, Object, Presence, Time};

/// A time since the Unix epoch. The nanoseconds are always added, also to negative seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Timestamp {
    /// Seconds since the Unix epoch; may be negative.
    pub secs: i64,
    /// Nanoseconds, below 1,000,000,000.
    pub nanos: u32,
}

impl From<Timestamp> for Time {
    fn from(time: Timestamp) -> Time {
        Time {
            secs: time.secs,
            nanos: time.nanos,
        }
    }
}

/// The attributes of one inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[allow(missing_docs)] // The fields are those of `Object` in data.proto.
pub struct Attrs {
    pub ino: u64,
    pub mode: u32,
    pub nlink: u32,
    pub uid: u32,
    pub gid: u32,
    pub rdev: u64,
    pub size: u64,
    pub blocks: u64,
    pub atime: Timestamp,
    pub mtime: Timestamp,
    pub ctime: Timestamp,
    pub data_counter: u64,
    pub attr_counter: u64,
    pub presence: u32,
    pub begins: Option<Begins>,
    pub home: u32,
    pub project: mortar_common::ProjectId,
}

impl Attrs {
    /// Extracts the gfid and attributes of a protocol object. Returns `None` if it has no gfid.
    #[inline]
    pub fn from_object(object: &Object) -> Option<(Gfid, Attrs)> {
        let gfid = object.gfid?;
        let time = |time: &Option<Time>| {
            time.as_ref()
                .map_or(Timestamp::default(), |time| Timestamp {
                    secs: time.secs,
                    nanos: time.nanos.min(999_999_999),
                })
        };
        let attrs = Attrs {
            ino: gfid.ino(),
            mode: object.mode,
            nlink: object.nlink,
            uid: object.uid,
            gid: object.gid,
            rdev: object.rdev,
            size: object.size,
            blocks: object.blocks,
            atime: time(&object.atime),
            mtime: time(&object.mtime),
            ctime: time(&object.ctime),
            data_counter: object.data_counter,
            project: mortar_common::ProjectId(object.project),
            attr_counter: object.attr_counter,
            presence: object.presence,
            begins: object.begins,
            home: object.home,
        };
        Some((gfid, attrs))
    }

    /// Returns the file type bits (`S_IFMT`) of the mode.
    pub fn file_type(&self) -> u32 {
        self.mode & libc::S_IFMT
    }

    /// Returns whether the object has any extended attribute of the class `presence`, such as
    /// `user.*` or an access ACL.
    pub fn has_xattrs(&self, presence: Presence) -> bool {
        self.presence & presence as u32 != 0
    }
}
