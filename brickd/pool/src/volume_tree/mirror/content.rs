//! Copies the data of one file, as far as it differs.

use std::ops::Range;

use mortar_common::FsError;
use mortar_proto::data::Object;
use mortar_proto::snapshots::{BLOCK_BYTES, SEARCH_BYTES};

use super::Walk;
use crate::volume_tree::Node;
use crate::volume_tree::patches::{self, ZEROS};

/// The most that one request carries.
const PIECE_BYTES: u64 = 1 << 20;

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
        let resize = || self.target.resize(to, size);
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
                if offset < piece.end && self.copy_piece(&mut from, &mut present, piece.clone())? {
                    offset = self
                        .source
                        .next_data(&mut from, piece.end)?
                        .min(self.target.next_data(to, piece.end)?);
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

    /// Writes the blocks of `range` that differ, and updates `present`. Returns whether the range ends with zeros.
    fn copy_piece(
        &self,
        from: &mut Node,
        present: &mut Object,
        range: Range<u64>,
    ) -> Result<bool, FsError> {
        let wanted = self
            .source
            .read(from, range.start, range.end - range.start)?;
        let patches = patches::between(&self.target.sums(present, &range)?, range.start, &wanted);
        *present = self
            .target
            .patch(Node::of(present), &patches)?
            .unwrap_or(*present);
        self.count(|it| it.bytes += wanted.len() as u64)
            .map(|()| wanted.ends_with(&ZEROS))
    }
}
