//! The disk blocks that a change must read before it can overwrite a part of them.

use std::ops::Range;

use mortar_common::Gfid;
use mortar_proto::data::change::Step;

/// The block size at which unreadable data is detected and rewritten.
pub const BLOCK_BYTES: u64 = 4096;

/// Returns the file that `step` modifies and the byte ranges of the 4 KiB blocks that it overwrites
/// only partially. The file system must read those blocks first. The ranges are clipped to the end
/// of the file, and the list may be empty.
///
/// `size_of` returns a file's size before the step. Returns `None` if the size is unknown, or if
/// the step is of a kind that changes neither file data nor size.
pub fn partial_blocks(
    step: &Step,
    size_of: impl FnOnce(Gfid) -> Option<u64>,
) -> Option<(Gfid, Vec<Range<u64>>)> {
    let range = |offset: u64, len: u64| offset..offset.saturating_add(len);
    let (gfid, range) = match step {
        Step::Write(step) => (step.gfid, range(step.offset, step.len.into())),
        Step::Fallocate(step) => (step.gfid, range(step.offset, step.len)),
        Step::CopyRange(step) => (step.to, range(step.to_offset, step.len)),
        Step::HealData(step) => (step.gfid, range(step.offset, step.len)),
        Step::Setattr(step) => (step.gfid, range(step.size?, 0)),
        Step::HealObject(step) | Step::TakeOver(step) => {
            (step.object?.gfid, range(step.object?.size, 0))
        }
        Step::HealFile(_) if mortar_sys::is_planted("fail-on-healed-bad-block") => return None,
        Step::HealFile(step) => {
            let object = step.file.as_ref()?.object?;
            (object.gfid, 0..object.size)
        }
        Step::Create(_)
        | Step::Link(_)
        | Step::Unlink(_)
        | Step::Rmdir(_)
        | Step::Rename(_)
        | Step::Setxattr(_)
        | Step::Removexattr(_)
        | Step::Fsync(_)
        | Step::Free(_)
        | Step::Keep(_)
        | Step::HealName(_)
        | Step::Sync(_)
        | Step::SessionOpen(_)
        | Step::SessionEnd(_)
        | Step::Silence(_)
        | Step::Delegate(_)
        | Step::Open(_)
        | Step::Release(_)
        | Step::Lock(_)
        | Step::Settled(_) => return None,
    };
    let size = size_of(gfid?)?;
    // A step beyond the end of the file zeroes the rest of the last block.
    let edges = [range.start.min(size), range.end].into_iter();
    let starts = edges.filter(|at| at % BLOCK_BYTES != 0);
    let starts = starts
        .map(|at| at - at % BLOCK_BYTES)
        .filter(|at| *at < size);
    let mut blocks: Vec<_> = starts.map(|at| at..size.min(at + BLOCK_BYTES)).collect();
    blocks.dedup();
    Some((gfid?, blocks))
}
