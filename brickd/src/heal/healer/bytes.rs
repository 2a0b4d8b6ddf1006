//! Carrying the bytes of a file.

use std::ops::Range;

use mortar_common::Gfid;
use mortar_proto::data::HealDataStep;
use mortar_proto::data::change::Step;

use super::super::marks::MarkState;
use super::super::port::{HealError, HealPort, Key};
use super::super::query::found;
use super::{Carried, Healer, with_keys};
use crate::brick::BrickError;
use crate::steps;

/// Bytes of one heal change; the file's other changes wait while it is read.
const BLOCK_BYTES: u64 = 256 * 1024;
/// A source with more bad blocks may have failed as a whole. Its target then stays out of sync, so
/// that nobody removes the source before the data is recovered from it.
const LOST_BLOCKS_MAX: u32 = 128;

/// The first block of a range.
enum Read {
    /// Where it is, and its bytes; none for a hole.
    Content(Range<u64>, Option<Vec<u8>>),
    /// The file ends before.
    End,
    /// It has content, and was not read: the copy has no room for it.
    NoRoom,
    /// The source's disk cannot read this block.
    Unreadable(Range<u64>),
}

/// What one step through a file's pending ranges came to.
enum Block {
    /// This range was carried, with so many bytes of content, by the change of this number.
    Carried(Range<u64>, u64, u64),
    /// What is still pending lies behind the end of the file, or the file is gone.
    End,
    /// The copy's disk has no room for it.
    NoRoom,
    /// The source's disk cannot read this range.
    Unreadable(Range<u64>),
}

impl Healer<'_> {
    /// Carries the pending bytes of a file, block by block. What lies behind its end is settled
    /// with the file's size.
    pub(super) fn heal_bytes(&mut self, gfid: Gfid) -> Result<Carried, HealError> {
        let solid = self.known.get(&gfid).map_or(0, |seen| seen.solid);
        let (mut from, mut carried) = (0, Carried::AsFarAsPossible);
        while let Some(pending) = self.marks().look(|marks| marks.pending_range(gfid, from)) {
            self.check_stopped()?;
            if self.verifies {
                let end = pending.end.min(pending.start.saturating_add(BLOCK_BYTES));
                self.port.verify(gfid, pending.start..end)?;
            }
            // A change that could not be applied holds all others of this file up until the file's
            // attributes are carried again.
            if self.marks().look(|marks| marks.is_blocked(gfid))
                && self.send_object(gfid, MarkState::Owed)?.is_none()
            {
                return Ok(Carried::AsFarAsPossible);
            }
            match self.send_block(gfid, from, solid)? {
                Block::Carried(range, bytes, number) => {
                    self.count_sent(number, bytes);
                    from = range.end;
                }
                Block::Unreadable(range) => {
                    from = range.end;
                    self.port.unreadable(gfid, range.clone());
                    if self.send_damaged(gfid, range)? == Carried::Unreadable {
                        carried = Carried::Unreadable;
                    }
                }
                Block::End => break,
                Block::NoRoom => return Ok(Carried::WaitsForRoom),
            }
            self.sync_if_due()?;
        }
        Ok(carried)
    }

    /// Sends a range that has bad blocks one disk block at a time, and has those recorded as lost.
    /// What is not sent stays marked: the target must never serve other bytes in its place.
    fn send_damaged(&mut self, gfid: Gfid, range: Range<u64>) -> Result<Carried, HealError> {
        let (port, marks) = (self.port, self.marks());
        let mut at = range.start;
        while at < range.end {
            let start = at - at % steps::BLOCK_BYTES;
            // A loss that the source has recorded says nothing about its disk.
            let is_bad_disk = !port
                .source()
                .has_lost(gfid, start..start + steps::BLOCK_BYTES);
            let may_lose =
                port.records_losses() && (!is_bad_disk || self.lost_blocks < LOST_BLOCKS_MAX);
            port.make_room(steps::BLOCK_BYTES)?;
            let sent = with_keys(port, &[Key::Object(gfid)], || {
                let size = found(port.source().object(gfid))?.map_or(0, |object| object.size);
                let block = start..size.min(start + steps::BLOCK_BYTES);
                if block.is_empty() || marks.look(|marks| marks.is_blocked(gfid)) {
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
                marks.carried(|marks| marks.carried_bytes(gfid, block, number));
                Ok(Some((number, step)))
            })?;
            let Some((number, step)) = sent else {
                return Ok(Carried::Unreadable);
            };
            self.lost_blocks += u32::from(step.lost && is_bad_disk);
            self.count_sent(number, step.len);
            at = start + steps::BLOCK_BYTES;
        }
        Ok(Carried::AsFarAsPossible)
    }

    fn send_block(&self, gfid: Gfid, from: u64, solid: u64) -> Result<Block, HealError> {
        let (port, marks) = (self.port, self.marks());
        port.make_room(BLOCK_BYTES)?;
        with_keys(port, &[Key::Object(gfid)], || {
            let Some(range) = marks.look(|marks| marks.pending_range(gfid, from)) else {
                return Ok(Block::End);
            };
            let fits = |block: &Range<u64>| {
                block.end <= solid || port.take_room(block.end - block.start, 0)
            };
            let (range, payload) = match read_block(port, gfid, range, fits)? {
                Read::Content(range, payload) => (range, payload),
                Read::End => return Ok(Block::End),
                Read::NoRoom => return Ok(Block::NoRoom),
                Read::Unreadable(range) => return Ok(Block::Unreadable(range)),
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
            marks.carried(|marks| marks.carried_bytes(gfid, range.clone(), number));
            Ok(Block::Carried(range, bytes, number))
        })
    }
}

/// Reads the first block of the range, if it `fits`: a hole always does.
fn read_block(
    port: &dyn HealPort,
    gfid: Gfid,
    range: Range<u64>,
    fits: impl Fn(&Range<u64>) -> bool,
) -> Result<Read, HealError> {
    let source = port.source();
    let Some(object) = found(source.object(gfid))? else {
        return Ok(Read::End);
    };
    if range.start >= object.size {
        return Ok(Read::End);
    }
    let end = range.end.min(object.size);
    // Behind the last extent there is a hole up to the file's size.
    let extent = found(source.next_extent(gfid, range.start))?.flatten();
    let (at, len, hole) = extent.unwrap_or((object.size, 0, true));
    if at > range.start {
        return Ok(Read::Content(range.start..end.min(at), None));
    }
    let end = end.min(at.saturating_add(len).max(range.start + 1));
    if hole {
        return Ok(Read::Content(range.start..end, None));
    }
    let end = end.min(range.start + BLOCK_BYTES);
    if !fits(&(range.start..end)) {
        return Ok(Read::NoRoom);
    }
    let mut bytes = Vec::with_capacity((end - range.start) as usize);
    match source.read(gfid, range.start, (end - range.start) as u32, &mut bytes) {
        Err(BrickError::Unreadable(_)) => return Ok(Read::Unreadable(range.start..end)),
        other => other?,
    }
    if bytes.is_empty() {
        return Ok(Read::End);
    }
    let end = range.start + bytes.len() as u64;
    Ok(Read::Content(range.start..end, Some(bytes)))
}
