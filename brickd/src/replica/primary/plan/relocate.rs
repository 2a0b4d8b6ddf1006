//! A file of this set goes to live in another one. Its name stays, and leads there.
//!
//! 1. A pointer is put behind the file, under its name. Nobody sees it yet, because the file counts first.
//! 2. The other set gets a copy of the file, and is told which sessions have it open and locked. All that is
//!    durable.
//! 3. The file here goes. In that moment the pointer is what the name holds.
//!
//! Where the name lies in another set already, the pointer behind the file is a note: see `given.rs`.
//!
//! Between the last part of step 2 and step 3 nobody can change, open or lock the file: `serve/relocate.rs`
//! holds its keys. If anything fails before step 3, the pointer goes, and the copy with it.
//!
//! By the layout the file would still live here. So the pointer says where it is (`Pointer.home`), and so do
//! the objects in replies (`Object.home`). Who asks this set for the file gets ESTALE, and where it has gone.

use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, Pointer, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::{LockStep, OpenStep, ReleaseStep, Relocate, TakeOver, UnlinkStep};

use super::context::{METADATA_BYTES, S_IFMT, S_IFREG, is_file};
use super::elsewhere::Held;
use super::unlink::without_links;
use super::{Context, PlanError, Planned};
use crate::replica::clients::memory::Standing;

/// EAGAIN when the file cannot go now, ESTALE when it is not what the name holds.
pub(super) fn relocate(op: &Relocate, context: &Context<'_>) -> Result<Planned, PlanError> {
    let (parent, gfid) = (context.named(op.parent)?, context.named(op.gfid)?);
    let number = context.named(op.pointer)?;
    let (there, object) = match context.held(parent, &op.name)? {
        Held::Here(there, object) => (there, object),
        Held::There(_) | Held::Nothing => return Err(FsError::Stale.into()),
    };
    if there != gfid || !is_file(&object) {
        return Err(FsError::Stale.into());
    }
    context.check_stays(gfid)?;
    // `None`: sessions still tell this primary what they have open.
    let holders = context.ask(|memory| memory.holders(gfid));
    let holders = holders.ok_or(FsError::Again)?;
    if object.nlink != 1 {
        return Err(FsError::Again.into());
    }
    let is_named_elsewhere = parent == Gfid::AWAY;
    let behind = match is_named_elsewhere {
        true => context.given(gfid)?,
        false => context.pointer_at(parent, &op.name)?,
    };
    match (op.goes, behind) {
        (false, None) => {
            // A full set must be able to give files away: the pointer takes of the reserve until the file is gone.
            let pointer = Pointer {
                object: gfid,
                file_type: object.mode & S_IFMT,
                away: op.away.to_vec(),
                home: SetIndex::of_home(op.home),
            };
            let (mut planned, folder) = match is_named_elsewhere {
                true => (context.note_given(number, &pointer)?, Gfid::GIVEN),
                false => {
                    let planned = context.point_behind((parent, &op.name), number, &pointer)?;
                    (planned, super::folder_of(parent))
                }
            };
            planned.synced = Some(folder);
            Ok(planned.taking(METADATA_BYTES).making(1))
        }
        (false, Some(_)) => Err(FsError::Exists.into()),
        (true, Some(at)) if at.number == number => {
            let step = UnlinkStep {
                parent: Some(parent),
                name: op.name.clone(),
                gfid: Some(gfid),
                // Who has it open has it open in the other set.
                orphan: false,
                unseen: context.shown_in(parent).is_some(),
                ..UnlinkStep::default()
            };
            let mut planned = Planned::disk(Step::Unlink(step), vec![gfid, parent]);
            planned.freed = Some(without_links(object));
            let sessions = holders.sessions.into_iter();
            planned.then = sessions.map(|session| release(session, gfid)).collect();
            planned.synced = Some(parent);
            Ok(planned)
        }
        (true, _) => Err(FsError::Again.into()),
    }
}

/// The file is there already, with its bytes. Whoever is not said to have it open has it open no more.
pub(super) fn take_over(op: &TakeOver, context: &Context<'_>) -> Result<Planned, PlanError> {
    let step = op.object.as_ref().ok_or(FsError::Invalid)?;
    let wanted = step.object.ok_or(FsError::Invalid)?;
    let gfid = context.named(wanted.gfid)?;
    let copy = context.file(gfid)?;
    let to_reserve = match step.reserved.is_empty() {
        true => 0,
        false => wanted
            .blocks
            .saturating_sub(copy.blocks)
            .saturating_mul(512),
    };
    context.check_space(to_reserve, 0)?;
    if wanted.mode & S_IFMT != S_IFREG {
        return Err(FsError::Invalid.into());
    }
    let is_known = |session: &u64| {
        context.ask(|memory| memory.standing(SessionId(*session)) == Standing::Known)
    };
    if !op.sessions.iter().all(is_known) {
        return Err(FsError::Again.into());
    }
    let before = context
        .ask(|memory| memory.holders(gfid))
        .unwrap_or_default();
    let before = before.sessions.into_iter();
    let opens = op.sessions.iter().map(|session| {
        Step::Open(OpenStep {
            session: *session,
            gfid: Some(gfid),
        })
    });
    let locks = op.locks.iter().map(|lock| {
        Step::Lock(LockStep {
            gfid: Some(gfid),
            lock: Some(*lock),
            ..LockStep::default()
        })
    });
    let mut planned = Planned::disk(Step::TakeOver(step.clone()), vec![gfid]);
    planned.then = before
        .map(|session| release(session, gfid))
        .chain(opens)
        .chain(locks)
        .collect();
    Ok(planned.taking(to_reserve))
}

fn release(session: SessionId, gfid: Gfid) -> Step {
    Step::Release(ReleaseStep {
        session: session.0,
        gfid: Some(gfid),
    })
}
