//! Reads the files of a snapshot. No request needs a file handle, so open files survive a restart
//! of the client.

use bytes::Bytes;
use mortar_common::FsError;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::snapshot_read::What;
use mortar_proto::data::{Caller, Extent, Seek, Whence};

use super::SnapshotReader;
use crate::cache::NodeId;
use crate::fs::FsResult;

impl SnapshotReader<'_> {
    /// Reads the part `what` of the snapshot inode `node` from the bricks. Returns the reply and
    /// its payload. The inode must already be in the table.
    pub(super) fn ask_about(
        self,
        caller: Caller,
        node: NodeId,
        what: What,
    ) -> FsResult<(Answer, Bytes)> {
        let (inode, cached) = self.fs.snapshot_inodes.get(node)?;
        self.ask(caller, &inode, cached.home, what)
            .map(|it| (it.0, it.1))
    }

    /// Returns up to `len` bytes at `offset` of a file in a snapshot.
    pub(crate) fn read(
        self,
        caller: Caller,
        node: NodeId,
        offset: u64,
        len: u32,
    ) -> FsResult<Bytes> {
        Ok(self
            .ask_about(
                caller,
                node,
                What::Data(Extent {
                    offset,
                    len: len.into(),
                }),
            )?
            .1)
    }

    /// Returns the offset of the next hole or data of a file in a snapshot, as lseek(2) does.
    pub(crate) fn seek(
        self,
        caller: Caller,
        node: NodeId,
        offset: i64,
        whence: i32,
    ) -> FsResult<i64> {
        let whence = if whence == libc::SEEK_HOLE {
            Whence::Hole
        } else {
            Whence::Data
        };
        let mut offset = u64::try_from(offset).map_err(|_| FsError::NoDevice)?;
        loop {
            match self
                .ask_about(
                    caller,
                    node,
                    What::Seek(Seek {
                        gfid: None,
                        offset,
                        whence: whence.into(),
                    }),
                )?
                .0
            {
                Answer::Offset(found) => return Ok(found.cast_signed()),
                Answer::Count(next) if next > offset => offset = next,
                _ => return Err(FsError::Io),
            }
        }
    }
}
