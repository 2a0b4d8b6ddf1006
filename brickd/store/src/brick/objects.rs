//! The reads that both a running and a stopped brick can serve.

use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::data::{Object, ReadDir, ReadDirPage};

use super::{BrickError, Store};

/// The methods are those of [`Store`].
#[allow(missing_docs)]
pub trait Objects {
    fn object(&self, gfid: Gfid) -> Result<Object, BrickError>;
    fn lookup(&self, parent: Gfid, name: &[u8]) -> Result<Object, BrickError>;
    fn read_link(&self, gfid: Gfid) -> Result<Bytes, BrickError>;
    fn read(&self, gfid: Gfid, offset: u64, len: u32, into: &mut Vec<u8>)
    -> Result<(), BrickError>;
    fn read_dir(&self, page: &ReadDir) -> Result<ReadDirPage, BrickError>;
    fn get_xattr(&self, gfid: Gfid, name: &[u8]) -> Result<Bytes, BrickError>;
    fn list_xattr(&self, gfid: Gfid) -> Result<Bytes, BrickError>;
    fn seek(&self, gfid: Gfid, offset: u64, hole: bool) -> Result<u64, BrickError>;
}

impl Objects for &dyn Store {
    fn object(&self, gfid: Gfid) -> Result<Object, BrickError> {
        Store::object(*self, gfid)
    }

    fn lookup(&self, parent: Gfid, name: &[u8]) -> Result<Object, BrickError> {
        Store::lookup(*self, parent, name)
    }

    fn read_link(&self, gfid: Gfid) -> Result<Bytes, BrickError> {
        Store::read_link(*self, gfid)
    }

    fn read(
        &self,
        gfid: Gfid,
        offset: u64,
        len: u32,
        into: &mut Vec<u8>,
    ) -> Result<(), BrickError> {
        Store::read(*self, gfid, offset, len, into)
    }

    fn read_dir(&self, page: &ReadDir) -> Result<ReadDirPage, BrickError> {
        Store::read_dir(*self, page)
    }

    fn get_xattr(&self, gfid: Gfid, name: &[u8]) -> Result<Bytes, BrickError> {
        Store::get_xattr(*self, gfid, name)
    }

    fn list_xattr(&self, gfid: Gfid) -> Result<Bytes, BrickError> {
        Store::list_xattr(*self, gfid)
    }

    fn seek(&self, gfid: Gfid, offset: u64, hole: bool) -> Result<u64, BrickError> {
        Store::seek(*self, gfid, offset, hole)
    }
}
