//! Copies the blocks of files that differ. Each read carries the checksums of what the target has,
//! so equal blocks do not travel.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use mortar_common::FsError;
use mortar_proto::data::Extent;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::snapshot_read::What;
use mortar_proto::snapshots::{BLOCK_BYTES, SEARCH_BYTES};

use super::misfits::Place;
use super::{Known, Pair, Pass, Task, Tasks};
use crate::volume_tree::snapshot::{read_of, result_of};

/// The most file data that one request of geo-replication asks for.
pub const PIECE_BYTES: u64 = 4 * BLOCK_BYTES;
/// The length of the file range that is compared after each search for data.
const RUN_BYTES: u64 = 32 * PIECE_BYTES;
const PIECE_BLOCKS: usize = (PIECE_BYTES / BLOCK_BYTES) as usize;
/// Up to this many changed blocks are compared without a search for holes.
const UNSEARCHED_BLOCKS_MAX: usize = 8 * PIECE_BLOCKS;

/// Packs the file ranges `pieces` into copy tasks of up to [`PIECE_BYTES`], and queues them so that
/// the first range is copied first.
pub(super) fn add_pieces(pieces: Vec<(Arc<Pair>, Range<u64>)>, tasks: &Tasks<Task>) {
    let mut batch = Vec::new();
    let mut bytes = 0;
    for piece in pieces.into_iter().rev() {
        let len = piece.1.end - piece.1.start;
        bytes += len;
        if bytes > PIECE_BYTES {
            tasks.add(Task::Pieces(std::mem::take(&mut batch)));
            bytes = len;
        }
        batch.push(piece);
    }
    if !batch.is_empty() {
        tasks.add(Task::Pieces(batch));
    }
}

impl Pass<'_> {
    /// Starts to copy the data of the file `pair`, and resizes it if needed. Returns the whole
    /// range of a small file, which the caller packs into one request with others. Returns `None`
    /// for an empty file, and for a large one, for which it queues tasks.
    pub(super) fn begin_file(
        &self,
        pair: &Arc<Pair>,
        tasks: &Tasks<Task>,
    ) -> Result<Option<Range<u64>>, FsError> {
        let size = pair.wanted().size;
        let own = self
            .bases
            .as_ref()
            .filter(|_| pair.known == Known::Changes && size.max(pair.present.size) > PIECE_BYTES);
        let base = own
            .map(|[_, own]| self.catch(own.tree.header(&mut pair.to())))
            .transpose()?
            .and_then(|it| it?.object);
        if pair.present.born < self.round.newest() {
            self.owe(
                pair.present.home,
                512 * base
                    .unwrap_or(pair.present)
                    .blocks
                    .saturating_sub(pair.wanted().blocks),
            );
            self.spend(
                pair.present.home,
                if size < pair.present.size {
                    BLOCK_BYTES
                } else {
                    0
                },
            )?;
        }
        if size < pair.present.size || size > pair.present.size.max(PIECE_BYTES) {
            self.target
                .resize(pair.to(), size)
                .map_err(|it| self.blame(it, &pair.header, Place::Object(pair.from.gfid)))?;
            pair.is_modified.store(true, Relaxed);
        }
        if size <= PIECE_BYTES {
            return Ok((size > 0).then_some(0..size));
        }
        // Blocks beyond the file's size in the common base snapshot are not saved, so they must be
        // scanned.
        let based = base.map_or(0, |it| it.size);
        let end = if based < size {
            based - based % BLOCK_BYTES
        } else {
            size
        };
        if end < size {
            tasks.add(Task::Scan(pair.clone(), end));
        }
        if end > 0 {
            tasks.add(Task::Changes(pair.clone(), 0..end));
        }
        Ok(None)
    }

    /// Queues copy tasks for the blocks in `range` of the file `pair` that either site has changed
    /// since their common snapshot.
    pub(super) fn find_changes(
        &self,
        pair: &Arc<Pair>,
        range: Range<u64>,
        tasks: &Tasks<Task>,
    ) -> Result<(), FsError> {
        if range.end - range.start > SEARCH_BYTES {
            tasks.add(Task::Changes(
                pair.clone(),
                range.start + SEARCH_BYTES..range.end,
            ));
        }
        let mut blocks = BTreeSet::new();
        for (base, mut node) in self.bases.iter().flatten().zip([pair.from, pair.to()]) {
            if base.changed.contains_key(&node.gfid) {
                match self.catch(base.tree.changes(&mut node, range.start))? {
                    Some(changed) => blocks.extend(changed.unwrap_or_default()),
                    None => blocks.extend(
                        (range.start..range.start + SEARCH_BYTES).step_by(BLOCK_BYTES as usize),
                    ),
                }
            }
        }
        let blocks = Vec::from_iter(blocks.range(range.clone()).copied());
        let blocks = self.without_common_holes(pair, &blocks)?;
        let runs =
            blocks.chunk_by(|one, next| one + BLOCK_BYTES == *next && next % PIECE_BYTES != 0);
        add_pieces(
            runs.map(|run| {
                (
                    pair.clone(),
                    run[0]..range.end.min(run[0] + run.len() as u64 * BLOCK_BYTES),
                )
            })
            .collect(),
            tasks,
        );
        Ok(())
    }

    /// Returns the ascending offsets `blocks` of the file `pair`, without most of those that are
    /// holes at both sites. A trim of a thin image changes all of its holes.
    fn without_common_holes(&self, pair: &Pair, mut blocks: &[u64]) -> Result<Vec<u64>, FsError> {
        let mut kept = Vec::new();
        let mut run = PIECE_BLOCKS;
        while let [first, .., last] = *blocks
            && blocks.len() > UNSEARCHED_BLOCKS_MAX
        {
            let in_source = self
                .source
                .next_data_in(&mut { pair.from }, first..last + 1);
            let data = match self.catch(in_source)?.unwrap_or(first) {
                data if data < first + BLOCK_BYTES => data,
                data => data.min(self.target.next_data(pair.to(), first)?),
            };
            let holes = blocks.partition_point(|it| it + BLOCK_BYTES <= data);
            // The runs grow in dense data, which so takes few searches.
            run = if holes == 0 { 4 * run } else { PIECE_BLOCKS };
            let end = blocks.len().min(holes + run);
            kept.extend(&blocks[holes..end]);
            blocks = &blocks[end..];
        }
        kept.extend(blocks);
        Ok(kept)
    }

    /// Queues copy tasks for the next part of the file `pair` from `offset` on, and a task for the
    /// rest. It skips ranges that are holes at both sites.
    pub(super) fn find_data(
        &self,
        pair: &Arc<Pair>,
        mut offset: u64,
        tasks: &Tasks<Task>,
    ) -> Result<(), FsError> {
        let size = pair.wanted().size;
        if size - offset > RUN_BYTES {
            let next = self
                .catch(self.source.next_data(&mut { pair.from }, offset))?
                .unwrap_or(offset)
                .min(self.target.next_data(pair.to(), offset)?);
            offset = offset.max(next - next % BLOCK_BYTES);
        }
        let end = size.min(offset.saturating_add(RUN_BYTES));
        if end < size {
            tasks.add(Task::Scan(pair.clone(), end));
        }
        add_pieces(
            (offset..end)
                .step_by(PIECE_BYTES as usize)
                .map(|it| (pair.clone(), it..end.min(it + PIECE_BYTES)))
                .collect(),
            tasks,
        );
        Ok(())
    }

    /// Fetches the blocks that differ in the file ranges `pieces` from the source, and writes them
    /// to the target.
    pub(super) fn copy_pieces(&self, pieces: Vec<(Arc<Pair>, Range<u64>)>) -> Result<(), FsError> {
        let (spared, pieces): (Vec<_>, Vec<_>) = pieces
            .into_iter()
            .partition(|it| it.0.is_spared.load(Relaxed));
        spared.into_iter().try_for_each(|it| self.release(it.0))?;
        let mut reads = Vec::new();
        for (pair, range) in &pieces {
            reads.push(read_of(
                pair.from,
                What::Data(Extent {
                    offset: range.start,
                    len: range.end - range.start,
                }),
                self.target.sums(&pair.present, range)?,
            ));
        }
        for ((pair, range), mut answer) in pieces.into_iter().zip(self.source.ask_all(&reads)?) {
            let Some(result) = self.catch(result_of(&mut answer, &mut { pair.from }))? else {
                self.narrow_down(pair, range)?;
                continue;
            };
            if result.ok != Some(Answer::PayloadLen((range.end - range.start) as u32)) {
                return Err(FsError::Io);
            }
            self.round.progress.cost.lock().data_bytes += range.end - range.start;
            // An overwritten block is saved first.
            self.spend(
                pair.present.home,
                answer
                    .patches
                    .iter()
                    .map(|it| it.len.min(PIECE_BYTES) + it.data.len() as u64)
                    .sum(),
            )?;
            let mut patched = self.target.patch(pair.to(), &answer.patches)?;
            let size = pair.wanted().size;
            if size <= PIECE_BYTES && patched.unwrap_or(pair.present).size < size {
                patched = Some(self.target.resize(pair.to(), size)?);
            }
            pair.is_modified.fetch_or(patched.is_some(), Relaxed);
            self.release(pair)?;
        }
        Ok(())
    }

    /// Copies `range` of the file `pair` block by block, because part of it is unreadable in the
    /// source. The unreadable blocks are recorded as damage.
    fn narrow_down(&self, pair: Arc<Pair>, range: Range<u64>) -> Result<(), FsError> {
        if range.end - range.start <= BLOCK_BYTES {
            self.skip_piece(&pair, &range)?;
        } else {
            for start in range.clone().step_by(BLOCK_BYTES as usize) {
                self.copy_pieces(vec![(
                    pair.clone(),
                    start..range.end.min(start + BLOCK_BYTES),
                )])?;
            }
        }
        self.release(pair)
    }
}
