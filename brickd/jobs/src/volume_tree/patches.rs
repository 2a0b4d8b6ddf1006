//! Finds the blocks in which two files differ, by their checksums, and writes those.

use std::ops::Range;

use mortar_common::FsError;
use mortar_proto::control::Patch;
use mortar_proto::data::op::Op;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{Fallocate, Object, Read, Seek, SetAttr, Write};
use mortar_proto::snapshots::BLOCK_BYTES;
use xxhash_rust::xxh3::xxh3_128;

use super::{Node, Tree};

pub(super) static ZEROS: [u8; BLOCK_BYTES as usize] = [0; _];

/// Returns the writes and holes that turn a file's blocks, whose checksums are `sums`, into the
/// data `wanted`. Both begin at `offset`.
pub(super) fn between(sums: &[u8], offset: u64, wanted: &[u8]) -> Vec<Patch> {
    let mut sums = sums.as_chunks().0.iter();
    let mut patches = Vec::<Patch>::new();
    for (at, block) in (0..).zip(wanted.chunks(ZEROS.len())) {
        let data = match sums.next() {
            Some(sum) if *sum == xxh3_128(block).to_le_bytes() => continue,
            Some(_) if ZEROS.starts_with(block) => &[],
            Some(_) | None => block,
        };
        let offset = offset + at * BLOCK_BYTES;
        let len = block.len() as u64;
        match patches
            .last_mut()
            .filter(|it| it.offset + it.len == offset && it.data.is_empty() == data.is_empty())
        {
            Some(last) => {
                last.len += len;
                last.data.extend_from_slice(data);
            }
            None => patches.push(Patch {
                offset,
                len,
                data: data.to_vec(),
            }),
        }
    }
    patches
}

impl Tree {
    /// Returns the concatenated checksums of the blocks in `range` of `file`, which counts as zeros
    /// beyond its size. The result is empty if a block is unreadable, so that the whole range is
    /// overwritten.
    pub(super) fn sums(&self, file: &Object, range: &Range<u64>) -> Result<Vec<u8>, FsError> {
        let len = (range.end - range.start) as usize;
        let read = Op::Read(Read {
            gfid: file.gfid,
            offset: range.start,
            len: len as u32,
        });
        let mut data = match (range.start < file.size)
            .then(|| self.exchange(Node::of(file), &read, &[]))
            .transpose()
        {
            Err(FsError::Io) => return Ok(Vec::new()),
            reply => reply?.map(|it| Vec::from(it.1)).unwrap_or_default(),
        };
        data.resize(len, 0);
        Ok(data
            .chunks(ZEROS.len())
            .flat_map(|it| xxh3_128(it).to_le_bytes())
            .collect())
    }

    /// Applies `patches` to `file`: writes their data, or punches holes. Returns the file's new
    /// attributes, or `None` if there is no patch.
    pub(super) fn patch(&self, file: Node, patches: &[Patch]) -> Result<Option<Object>, FsError> {
        let gfid = Some(file.gfid);
        let mode = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u32;
        patches.iter().try_fold(
            None,
            |_,
             &Patch {
                 offset,
                 len,
                 ref data,
             }| {
                let op = match data.is_empty() {
                    true => Op::Fallocate(Fallocate {
                        gfid,
                        mode,
                        offset,
                        len,
                        ..Fallocate::default()
                    }),
                    false => Op::Write(Write {
                        gfid,
                        offset,
                        len: data.len() as u32,
                        ..Write::default()
                    }),
                };
                let result = self.exchange(file, &op, data)?.0;
                match result.ok {
                    Some(Answer::Count(count)) if count < data.len() as u64 => {
                        Err(FsError::NoSpace)
                    }
                    _ => result.object().map(Some),
                }
            },
        )
    }

    pub(super) fn resize(&self, file: Node, size: u64) -> Result<Object, FsError> {
        self.call(
            file,
            &Op::Setattr(SetAttr {
                gfid: Some(file.gfid),
                size: Some(size),
                ..SetAttr::default()
            }),
        )?
        .object()
    }

    /// Returns the offset of the first data at or after `offset` in `file`, or `u64::MAX` if there
    /// is none.
    pub(super) fn next_data(&self, file: Node, offset: u64) -> Result<u64, FsError> {
        match self
            .call(
                file,
                &Op::Seek(Seek {
                    gfid: Some(file.gfid),
                    offset,
                    ..Seek::default()
                }),
            )
            .map(|it| it.ok)
        {
            Ok(Some(Answer::Offset(found))) => Ok(found),
            Err(FsError::NoDevice) => Ok(u64::MAX),
            other => other.and(Err(FsError::Io)),
        }
    }
}
