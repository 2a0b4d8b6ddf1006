//! Plans the changes that a client has buffered for one file. They are idempotent while that client is
//! the file's last writer, so a retransmission may repeat those of an interrupted attempt.

use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Extent, SetAttr, Update, WriteStep};
use mortar_proto::{UPDATE_BYTES_MAX, UPDATE_EXTENTS_MAX};

use super::setattr::setattr;
use super::{Context, PlanError, Planned, Stamp};

/// Maximum size of one step. The primary applies each while the next is still on the wire, so that the
/// link does not idle between two batches.
const STEP_BYTES_MAX: u64 = 256 << 10;

pub(super) fn update(op: &Update, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    let object = context.file(gfid)?;
    // The client was passed over or evicted. Its old data must not replace what another has synced.
    if !context.session_is(|sessions, it| sessions.last_writer(gfid) == Some(it)) {
        return Err(FsError::Io.into());
    }
    let (mut steps, mut bytes) = (Vec::new(), 0);
    for &Extent { offset, len } in &op.extents {
        if op.extents.len() > UPDATE_EXTENTS_MAX || !(1..=UPDATE_BYTES_MAX as u64).contains(&len) {
            return Err(FsError::Invalid.into());
        }
        if offset.saturating_add(len) > context.file_bytes_max() {
            return Err(FsError::FileTooLarge.into());
        }
        bytes += context.bytes_for_write(&object, offset, len)?;
        steps.extend(write_steps(gfid, offset, len));
    }
    context.check_space(bytes, 0)?;
    if let Some(attributes) = op.attributes {
        let planned = setattr(
            &SetAttr {
                gfid: Some(gfid),
                ..attributes
            },
            context,
        )?;
        if attributes.size.is_some() || planned.stamp != Stamp::default() {
            return Err(FsError::Invalid.into());
        }
        steps.extend(planned.step().cloned());
    }
    Ok(Planned::of_steps(steps, vec![gfid]).using_bytes(bytes))
}

pub(super) fn write_steps(gfid: Gfid, offset: u64, len: u64) -> impl Iterator<Item = Step> {
    (0..len).step_by(STEP_BYTES_MAX as usize).map(move |at| {
        Step::Write(WriteStep {
            gfid: Some(gfid),
            offset: offset + at,
            len: (len - at).min(STEP_BYTES_MAX) as u32,
            ..WriteStep::default()
        })
    })
}
