//! Copies the data and the attributes of one object, as far as they differ.

use std::ops::Range;

use bytes::Bytes;
use mortar_common::FsError;
use mortar_proto::Client;
use mortar_proto::data::op::Op;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::set_time::When;
use mortar_proto::data::{
    Fallocate, HealObjectStep, ListXattr, Object, Read, RemoveXattr, Seek, SetAttr, SetTime,
    SetXattr, Time, Write,
};
use mortar_proto::snapshots::{BLOCK_BYTES, SEARCH_BYTES};

use super::Walk;
use crate::volume_tree::Node;

/// The most that one request carries.
const PIECE_BYTES: u64 = 1 << 20;
static ZEROS: [u8; BLOCK_BYTES as usize] = [0; _];
/// These xattrs, such as the mark of a claim, describe the present.
const OWN_XATTRS: &[u8] = b"trusted.mortar";

#[derive(Clone, Copy, PartialEq)]
enum Edit {
    Keep,
    Punch,
    Write,
}

impl Walk {
    /// Makes the data of `present` equal to that of `from`. Returns its new attributes.
    pub(super) fn copy_data(
        &self,
        (mut from, wanted): (Node, &Object),
        mut present: Object,
    ) -> Result<Object, FsError> {
        if !wanted.is_file() {
            return Ok(present);
        }
        let (to, size, old_size) = (Node::of(&present), wanted.size, present.size);
        let resize = || {
            self.target
                .call(
                    to,
                    &Op::Setattr(SetAttr {
                        gfid: Some(to.gfid),
                        size: Some(size),
                        ..SetAttr::default()
                    }),
                )?
                .object()
        };
        if old_size > size {
            present = resize()?;
        }
        let is_survivor = self.is_in_place() && to.gfid == from.gfid && !self.is_newer(&present);
        let mut offset = 0;
        while offset < size {
            let end = size.min((offset + 1).next_multiple_of(SEARCH_BYTES));
            let blocks = match is_survivor {
                true => self
                    .source
                    .changes(&mut from, offset - offset % SEARCH_BYTES)?
                    .unwrap_or_default(),
                false => (offset - offset % BLOCK_BYTES..end)
                    .step_by(ZEROS.len())
                    .collect(),
            };
            for run in
                blocks.chunk_by(|one, next| one + BLOCK_BYTES == *next && next % PIECE_BYTES != 0)
            {
                let piece = run[0]..size.min(run[0] + run.len() as u64 * BLOCK_BYTES);
                // What is a hole on both sides is skipped.
                if offset < piece.end
                    && self
                        .copy_piece(&mut from, &mut present, piece.clone())?
                        .ends_with(&ZEROS)
                {
                    offset = self
                        .source
                        .next_data(&mut from, piece.end)?
                        .min(self.next_data(to, piece.end)?);
                }
            }
            offset = offset.max(end);
        }
        if present.size == size {
            Ok(present)
        } else {
            resize()
        }
    }

    fn next_data(&self, file: Node, offset: u64) -> Result<u64, FsError> {
        match self
            .target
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

    /// Writes the blocks of `range` that differ, and updates `present`. Returns the range's content.
    fn copy_piece(
        &self,
        from: &mut Node,
        present: &mut Object,
        range: Range<u64>,
    ) -> Result<Bytes, FsError> {
        let (to, gfid, len) = (Node::of(present), present.gfid, range.end - range.start);
        let wanted = self.source.read(from, range.start, len)?;
        let read = Op::Read(Read {
            gfid,
            offset: range.start,
            len: len as u32,
        });
        let mut old = match (range.start < present.size)
            .then(|| self.target.exchange(to, &read, &[]))
            .transpose()
        {
            // Bad blocks are overwritten.
            Err(FsError::Io) => None,
            reply => Some(reply?.map(|it| Vec::from(it.1)).unwrap_or_default()),
        };
        old.iter_mut()
            .for_each(|it| it.extend_from_slice(&vec![0; wanted.len().saturating_sub(it.len())]));
        let edits =
            Vec::from_iter(
                wanted
                    .chunks(ZEROS.len())
                    .enumerate()
                    .map(|(at, block)| match &old {
                        Some(old) if old[at * ZEROS.len()..].starts_with(block) => Edit::Keep,
                        Some(_) if ZEROS.starts_with(block) => Edit::Punch,
                        Some(_) | None => Edit::Write,
                    }),
            );
        let mut rest = wanted.clone();
        for run in edits.chunk_by(Edit::eq) {
            let (offset, data) = (
                range.end - rest.len() as u64,
                rest.split_to(rest.len().min(run.len() * ZEROS.len())),
            );
            let mode = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u32;
            let result = match run[0] {
                Edit::Keep => continue,
                Edit::Punch => self.target.call(
                    to,
                    &Op::Fallocate(Fallocate {
                        gfid,
                        mode,
                        offset,
                        len: data.len() as u64,
                        ..Fallocate::default()
                    }),
                )?,
                Edit::Write => {
                    self.target
                        .exchange(
                            to,
                            &Op::Write(Write {
                                gfid,
                                offset,
                                len: data.len() as u32,
                                ..Write::default()
                            }),
                            &data,
                        )?
                        .0
                }
            };
            if matches!(result.ok, Some(Answer::Count(count)) if count < data.len() as u64) {
                return Err(FsError::NoSpace);
            }
            *present = result.object()?;
        }
        self.count(|it| it.bytes += len).map(|()| wanted)
    }

    pub(super) fn copy_attributes(
        &self,
        header: &HealObjectStep,
        present: &Object,
    ) -> Result<(), FsError> {
        let (wanted, gfid, client) = (
            header.object.ok_or(FsError::Io)?,
            present.gfid,
            self.target.at(Node::of(present)),
        );
        let at = |time: Option<Time>| {
            Some(SetTime {
                when: Some(When::At(time?)),
            })
        };
        let mut present = *present;
        // A change of the owner clears setuid and capabilities, and an ACL sets the mode.
        if (present.uid, present.gid) != (wanted.uid, wanted.gid) {
            present = client
                .call(Op::Setattr(SetAttr {
                    gfid,
                    uid: Some(wanted.uid),
                    gid: Some(wanted.gid),
                    ..SetAttr::default()
                }))?
                .object()?;
        }
        let listed = if present.presence == 0 {
            Bytes::new()
        } else {
            client
                .call(Op::Listxattr(ListXattr { gfid }))?
                .into_bytes()?
        };
        let mut missing = Vec::from_iter(
            header
                .xattrs
                .iter()
                .filter(|it| !it.name.starts_with(OWN_XATTRS)),
        );
        for name in listed
            .split(|it| *it == 0)
            .filter(|it| !it.is_empty() && !it.starts_with(OWN_XATTRS))
        {
            let value = client.xattr(Node::of(&present).gfid, name)?;
            match missing.iter().position(|it| it.name == name) {
                Some(at) if missing[at].value == value => _ = missing.swap_remove(at),
                // A security module may not let its label be removed.
                Some(_) if name.starts_with(b"security.") => {}
                Some(_) | None => {
                    _ = client.call(Op::Removexattr(RemoveXattr {
                        gfid,
                        name: listed.slice_ref(name),
                        by_name: false,
                    }))?
                }
            }
        }
        for xattr in missing {
            present = client
                .call(Op::Setxattr(SetXattr {
                    gfid,
                    name: xattr.name.clone(),
                    value: xattr.value.clone(),
                    ..SetXattr::default()
                }))?
                .object()?;
        }
        if (present.mode, present.mtime, present.atime) != (wanted.mode, wanted.mtime, wanted.atime)
        {
            let mode = (!wanted.is_symlink()).then_some(wanted.mode);
            client.call(Op::Setattr(SetAttr {
                gfid,
                mode,
                atime: at(wanted.atime),
                mtime: at(wanted.mtime),
                ..SetAttr::default()
            }))?;
        }
        Ok(())
    }
}
