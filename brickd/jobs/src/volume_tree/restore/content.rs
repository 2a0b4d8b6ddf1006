//! Copies the data of one file, as far as it differs.

use std::ops::Range;

use mortar_common::FsError;
use mortar_proto::data::Object;
use mortar_proto::snapshots::{BLOCK_BYTES, SEARCH_BYTES};

use super::Walk;
use crate::volume_tree::Node;
use crate::volume_tree::patches::{self, ZEROS};
use crate::volume_tree::snapshot::SnapshotTree;

/// The most file data that one request reads or writes.
const PIECE_BYTES: u64 = 1 << 20;

/// The outcome of reading a range of a file from the snapshot.
#[derive(PartialEq, Eq)]
enum Piece {
    Data,
    EndsWithZeros,
    Unreadable,
}

/// What a copy does with a range that is damaged in the snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Gaps {
    Stop,
    MarkAsLost,
}

impl Walk {
    /// Makes the data of the target's file `present` equal to that of `from` in the snapshot
    /// `source`, where its attributes are `wanted`. Returns the file's new attributes or, as the
    /// inner error, the offset of the unreadable data at which it has stopped.
    pub(super) fn copy_data(
        &self,
        (source, mut from, wanted): (&SnapshotTree, Node, &Object),
        mut present: Object,
        gaps: Gaps,
    ) -> Result<Result<Object, u64>, FsError> {
        if !wanted.is_file() {
            return Ok(Ok(present));
        }
        let to = Node::of(&present);
        let size = wanted.size;
        let old_size = present.size;
        let resize = || self.target.resize(to, size);
        if old_size > size || gaps == Gaps::MarkAsLost && old_size < size {
            present = resize()?;
        }
        let is_survivor = self.is_in_place() && to.gfid == from.gfid && !self.is_newer(&present);
        let mut offset = 0;
        while offset < size {
            let end = size.min((offset + 1).next_multiple_of(SEARCH_BYTES));
            let changes = match is_survivor {
                true => self
                    .on_damage
                    .catch(source.changes(&mut from, offset - offset % SEARCH_BYTES))?,
                false => None,
            };
            let all = || {
                (offset - offset % BLOCK_BYTES..end)
                    .step_by(ZEROS.len())
                    .collect()
            };
            let blocks = changes.map_or_else(all, Option::unwrap_or_default);
            for run in
                blocks.chunk_by(|one, next| one + BLOCK_BYTES == *next && next % PIECE_BYTES != 0)
            {
                let piece = run[0]..size.min(run[0] + run.len() as u64 * BLOCK_BYTES);
                if offset >= piece.end {
                    continue;
                }
                match self.copy_piece((source, &mut from), &mut present, piece.clone())? {
                    Piece::Data => {}
                    // What is a hole on both sides is skipped.
                    Piece::EndsWithZeros => {
                        let next = self
                            .on_damage
                            .catch(source.next_data(&mut from, piece.end))?;
                        offset = next
                            .unwrap_or(piece.end)
                            .min(self.target.next_data(to, piece.end)?);
                    }
                    Piece::Unreadable if gaps == Gaps::Stop => return Ok(Err(piece.start)),
                    Piece::Unreadable => {
                        for block in run.iter().map(|it| *it..size.min(it + BLOCK_BYTES)) {
                            let copied =
                                self.copy_piece((source, &mut from), &mut present, block.clone())?;
                            if copied == Piece::Unreadable {
                                self.target.mark_as_lost(to, &block)?;
                                present.mtime = None;
                            }
                        }
                    }
                }
            }
            offset = offset.max(end);
        }
        if present.size == size {
            Ok(Ok(present))
        } else {
            resize().map(Ok)
        }
    }

    /// Copies those blocks in `range` of the snapshot's file `from` that differ in the target's
    /// file `present`, and updates the attributes in `present`.
    fn copy_piece(
        &self,
        (source, from): (&SnapshotTree, &mut Node),
        present: &mut Object,
        range: Range<u64>,
    ) -> Result<Piece, FsError> {
        let read = source.read(from, range.start, range.end - range.start);
        let Some(wanted) = self.on_damage.catch(read)? else {
            return Ok(Piece::Unreadable);
        };
        let patches = patches::between(&self.target.sums(present, &range)?, range.start, &wanted);
        *present = self
            .target
            .patch(Node::of(present), &patches)?
            .unwrap_or(*present);
        self.count(|it| it.bytes += wanted.len() as u64)?;
        Ok(match wanted.ends_with(&ZEROS) {
            true => Piece::EndsWithZeros,
            false => Piece::Data,
        })
    }
}
