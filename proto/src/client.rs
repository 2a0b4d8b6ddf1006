//! A typed client for the jobs that servers run on a volume: merges, quota walks and path searches.
//!
//! The constructors and reply parsers do no I/O, so code with another transport uses them as well.

use bytes::Bytes;
use mortar_common::{FsError, Gfid};

use crate::data::op::Op;
use crate::data::{
    self, DirEntry, Fsync, GetAttr, GetXattr, Lookup, Object, ReadDir, ReadDirPage, Search, result,
    search,
};

/// Blocking operations, over anything that can execute one.
pub trait Client {
    /// Executes `op`. An errno in its result is returned as an error.
    fn call(&self, op: Op) -> Result<data::Result, FsError>;

    /// Returns the attributes of `gfid`.
    fn attributes(&self, gfid: Gfid) -> Result<Object, FsError> {
        self.call(Op::getattr(gfid))?.object()
    }

    /// Returns the attributes of the object that has `name` in `parent`.
    fn child(&self, parent: Gfid, name: &[u8]) -> Result<Object, FsError> {
        self.call(Op::lookup(parent, name))?.object()
    }

    /// Returns the value of an extended attribute.
    fn xattr(&self, gfid: Gfid, name: &[u8]) -> Result<Bytes, FsError> {
        self.call(Op::getxattr(gfid, name))?.into_bytes()
    }

    /// Makes a file, or the entries of a directory, durable.
    fn fsync(&self, gfid: Gfid) -> Result<(), FsError> {
        self.call(Op::fsync(gfid)).map(drop)
    }

    /// Iterates over the entries of a directory, from the page `first` on.
    fn entries(&self, first: ReadDir) -> impl Iterator<Item = Result<DirEntry, FsError>> {
        first.entries(|page| self.call(Op::Readdir(page.clone()))?.into_page())
    }

    /// Returns a name that `child` has in `parent`.
    fn name_of(&self, parent: Gfid, child: Gfid) -> Result<Option<Bytes>, FsError> {
        ReadDir::first(parent).name_of(child, |it| self.call(Op::Readdir(it.clone()))?.into_page())
    }
}

impl<F: Fn(Op) -> Result<data::Result, FsError>> Client for F {
    fn call(&self, op: Op) -> Result<data::Result, FsError> {
        self(op)
    }
}

impl From<Op> for data::Op {
    fn from(op: Op) -> Self {
        data::Op { op: Some(op) }
    }
}

impl Op {
    /// Reads the attributes of `gfid`.
    pub fn getattr(gfid: Gfid) -> Op {
        Op::Getattr(GetAttr {
            gfid: Some(gfid),
            ..GetAttr::default()
        })
    }

    /// Builds the operation that finds the directory containing `gfid`. If `gfid` is a cross-set
    /// entry, `link_group` is the low half of the gfid of the hidden directory in which its object
    /// is linked.
    pub fn parent_of(gfid: Gfid, link_group: u64) -> Op {
        let what = Some(search::What::ParentOf(gfid));
        Op::Getattr(GetAttr {
            search: Some(Search { what, link_group }),
            ..GetAttr::default()
        })
    }

    /// Looks up `name` in `parent`.
    pub fn lookup(parent: Gfid, name: &[u8]) -> Op {
        let (parent, name) = (Some(parent), Bytes::copy_from_slice(name));
        Op::Lookup(Lookup { parent, name })
    }

    /// Reads the extended attribute `name` of `gfid`.
    pub fn getxattr(gfid: Gfid, name: &[u8]) -> Op {
        let (gfid, name) = (Some(gfid), Bytes::copy_from_slice(name));
        Op::Getxattr(GetXattr { gfid, name })
    }

    /// Makes the data and the metadata of `gfid` durable.
    pub fn fsync(gfid: Gfid) -> Op {
        let (gfid, data_only) = (Some(gfid), false);
        Op::Fsync(Fsync { gfid, data_only })
    }
}

/// The parsers fail with EIO if the result lacks what they return.
impl data::Result {
    /// Turns the result's errno into an error.
    pub fn checked(self) -> Result<Self, FsError> {
        match self.errno {
            0 => Ok(self),
            errno => Err(FsError::from_errno(errno)),
        }
    }

    /// Returns the attributes of the operation's own object.
    pub fn object(&self) -> Result<Object, FsError> {
        self.objects.first().copied().ok_or(FsError::Io)
    }

    /// Returns the value of an extended attribute, a list of their names, or the target of a symlink.
    pub fn into_bytes(self) -> Result<Bytes, FsError> {
        match self.ok {
            Some(result::Ok::Bytes(bytes)) => Ok(bytes),
            _ => Err(FsError::Io),
        }
    }

    /// Returns a page of a directory listing.
    pub fn into_page(self) -> Result<ReadDirPage, FsError> {
        match self.ok {
            Some(result::Ok::Readdir(page)) => Ok(page),
            _ => Err(FsError::Io),
        }
    }
}
