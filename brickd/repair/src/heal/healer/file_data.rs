//! Heals the data of a regular file.

use std::ops::Range;

use brickd_store::brick::BrickError;
use brickd_store::steps;
use mortar_common::Gfid;
use mortar_proto::data::HealDataStep;
use mortar_proto::data::change::Step;

use super::super::dirty::DirtyState;
use super::super::port::{HealError, HealPort, Key};
use super::super::query::if_exists;
use super::{Healer, TransferOutcome, with_keys};

/// Maximum payload of one heal change. Other changes to the file wait while it is read.
const BLOCK_BYTES: u64 = 256 * 1024;
/// Maximum number of bad blocks that one heal records as lost. A source with more may have failed
/// entirely. Its target then stays out of sync, so that nobody removes the source before the data
/// is recovered from it.
const LOST_BLOCKS_MAX: u32 = 128;

/// The result of reading the first block of a range.
enum BlockRead {
    /// The block's range and its data; `None` for a hole.
    Content(Range<u64>, Option<Vec<u8>>),
    /// The range starts at or beyond EOF.
    End,
    /// The block holds data but was not read, because the target has no space for it.
    NoSpace,
    /// The source's disk cannot read the block.
    Unreadable(Range<u64>),
}

/// The result of sending the next dirty block of a file.
enum BlockSend {
    /// The range that was sent, the payload size and the number of the heal change.
    Sent(Range<u64>, u64, u64),
    /// Any remaining pending range lies beyond EOF, or the file no longer exists.
    End,
    /// The target has no space for the block.
    NoSpace,
    /// The source's disk cannot read the range.
    Unreadable(Range<u64>),
}

impl Healer<'_> {
    /// Sends a file's dirty byte ranges to the heal target, block by block. Stops if the target
    /// runs out of space. Ranges beyond EOF are skipped, because the heal sets the target's file
    /// size afterwards.
    ///
    /// A block that the source cannot read is reported, and marked as lost on the target. If the
    /// target cannot mark the block, it stays dirty.
    pub(super) fn heal_data(&mut self, gfid: Gfid) -> Result<TransferOutcome, HealError> {
        let allocated_end = self
            .target_cache
            .get(&gfid)
            .map_or(0, |seen| seen.allocated_end);
        let (mut from, mut outcome) = (0, TransferOutcome::Done);
        while let Some(pending) = self
            .heal_log()
            .with_records(|dirty| dirty.pending_range(gfid, from))
        {
            self.check_stopped()?;
            if self.verifies {
                let end = pending.end.min(pending.start.saturating_add(BLOCK_BYTES));
                self.port.verify(gfid, pending.start..end)?;
            }
            // A change that the target could not apply blocks all further changes to the file until
            // its attributes are sent again.
            if self.heal_log().with_records(|dirty| dirty.is_blocked(gfid))
                && self.send_object(gfid, DirtyState::NeedsResend)?.is_none()
            {
                return Ok(TransferOutcome::Done);
            }
            match self.send_block(gfid, from, allocated_end)? {
                BlockSend::Sent(range, bytes, number) => {
                    self.count_sent(number, bytes);
                    from = range.end;
                }
                BlockSend::Unreadable(range) => {
                    from = range.end;
                    self.port.report_unreadable(gfid, range.clone());
                    if self.send_damaged(gfid, range)? == TransferOutcome::Unreadable {
                        outcome = TransferOutcome::Unreadable;
                    }
                }
                BlockSend::End => break,
                BlockSend::NoSpace => return Ok(TransferOutcome::WaitsForSpace),
            }
            self.sync_if_due()?;
        }
        Ok(outcome)
    }

    /// Sends a file range that contains bad blocks to the heal target, one disk block at a time.
    /// The target marks unreadable blocks as lost, until `LOST_BLOCKS_MAX` is reached.
    ///
    /// Returns `Unreadable` at the first block that cannot be sent. The rest stays dirty, so that
    /// the target never serves other data in its place.
    fn send_damaged(
        &mut self,
        gfid: Gfid,
        range: Range<u64>,
    ) -> Result<TransferOutcome, HealError> {
        let (port, dirty) = (self.port, self.heal_log());
        let mut at = range.start;
        while at < range.end {
            let start = at - at % steps::BLOCK_BYTES;
            // A block that the source has already recorded as lost is no evidence of a failing
            // disk.
            let is_bad_disk = !port
                .source()
                .has_lost_range(gfid, start..start + steps::BLOCK_BYTES);
            let may_lose = !is_bad_disk || self.lost_blocks < LOST_BLOCKS_MAX;
            port.wait_for_window(steps::BLOCK_BYTES)?;
            let sent = with_keys(port, &[Key::Object(gfid)], || {
                let size = if_exists(port.source().object(gfid))?.map_or(0, |object| object.size);
                let block = start..size.min(start + steps::BLOCK_BYTES);
                if block.is_empty() || dirty.with_records(|dirty| dirty.is_blocked(gfid)) {
                    return Ok(None);
                }
                let payload = match port.source().read_block(gfid, start) {
                    Err(BrickError::Unreadable(_)) if may_lose => None,
                    Err(BrickError::Unreadable(_)) => return Ok(None),
                    read => Some(read?),
                };
                let step = HealDataStep {
                    gfid: Some(gfid),
                    offset: start,
                    len: block.end - start,
                    hole: false,
                    lost: payload.is_none(),
                };
                let number = port.send(Step::HealData(step), payload.unwrap_or_default())?;
                dirty.record_progress(self.attempt, |dirty| {
                    dirty.set_range_sent(gfid, block, number)
                });
                Ok(Some((number, step)))
            })?;
            let Some((number, step)) = sent else {
                return Ok(TransferOutcome::Unreadable);
            };
            self.lost_blocks += u32::from(step.lost && is_bad_disk);
            self.count_sent(number, step.len);
            at = start + steps::BLOCK_BYTES;
        }
        Ok(TransferOutcome::Done)
    }

    fn send_block(
        &self,
        gfid: Gfid,
        from: u64,
        allocated_end: u64,
    ) -> Result<BlockSend, HealError> {
        let (port, dirty) = (self.port, self.heal_log());
        port.wait_for_window(BLOCK_BYTES)?;
        with_keys(port, &[Key::Object(gfid)], || {
            let Some(range) = dirty.with_records(|dirty| dirty.pending_range(gfid, from)) else {
                return Ok(BlockSend::End);
            };
            let fits = |block: &Range<u64>| {
                block.end <= allocated_end || port.try_reserve_space(block.end - block.start, 0)
            };
            let (range, payload) = match read_block(port, gfid, range, fits)? {
                BlockRead::Content(range, payload) => (range, payload),
                BlockRead::End => return Ok(BlockSend::End),
                BlockRead::NoSpace => return Ok(BlockSend::NoSpace),
                BlockRead::Unreadable(range) => return Ok(BlockSend::Unreadable(range)),
            };
            let step = HealDataStep {
                gfid: Some(gfid),
                offset: range.start,
                len: range.end - range.start,
                hole: payload.is_none(),
                lost: false,
            };
            let payload = payload.unwrap_or_default();
            let bytes = payload.len() as u64;
            let number = port.send(Step::HealData(step), payload)?;
            dirty.record_progress(self.attempt, |dirty| {
                dirty.set_range_sent(gfid, range.clone(), number)
            });
            Ok(BlockSend::Sent(range, bytes, number))
        })
    }
}

/// Reads the first data block or hole of `range` from the heal source. Data is read only if `fits`
/// reports that the target has space for it; a hole needs no space.
fn read_block(
    port: &dyn HealPort,
    gfid: Gfid,
    range: Range<u64>,
    fits: impl Fn(&Range<u64>) -> bool,
) -> Result<BlockRead, HealError> {
    let source = port.source();
    let Some(object) = if_exists(source.object(gfid))? else {
        return Ok(BlockRead::End);
    };
    if range.start >= object.size {
        return Ok(BlockRead::End);
    }
    let end = range.end.min(object.size);
    // After the last extent, the file is a hole up to its size.
    let extent = if_exists(source.next_extent(gfid, range.start))?.flatten();
    let (at, len, hole) = extent.unwrap_or((object.size, 0, true));
    if at > range.start {
        return Ok(BlockRead::Content(range.start..end.min(at), None));
    }
    let end = end.min(at.saturating_add(len).max(range.start + 1));
    if hole {
        return Ok(BlockRead::Content(range.start..end, None));
    }
    let end = end.min(range.start + BLOCK_BYTES);
    if !fits(&(range.start..end)) {
        return Ok(BlockRead::NoSpace);
    }
    let mut bytes = Vec::with_capacity((end - range.start) as usize);
    match source.read(gfid, range.start, (end - range.start) as u32, &mut bytes) {
        Err(BrickError::Unreadable(_)) => return Ok(BlockRead::Unreadable(range.start..end)),
        other => other?,
    }
    if bytes.is_empty() {
        return Ok(BlockRead::End);
    }
    let end = range.start + bytes.len() as u64;
    Ok(BlockRead::Content(range.start..end, Some(bytes)))
}
