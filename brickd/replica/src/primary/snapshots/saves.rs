//! Saves old states for one change, and leaves no copies behind if the change is refused.
//!
//! A truncation or a hole frees as much as it must save. If there is no space for the whole copy, it proceeds in
//! *pieces*, from the end: each is saved into the reserve, and then cut off. Readers may see the file between two
//! pieces. A snapshot cannot, unless the attempt is interrupted. See `serve/pieces.rs` for what happens then.

use std::cell::Cell;
use std::ops::Range;

use brickd_namespace::plan::{Context, OtherSets, Planned, ReserveUse};
use brickd_snapshots::{Part, Round};
use mortar_common::{FsError, Gfid, ProjectId};
use mortar_proto::data::change::Step;
use mortar_proto::data::{FallocateStep, SetAttrStep};
use tracing::debug;

use super::{HistoryFailure, Outcome, Pass, Snapshots};

/// What one attempt of a change has saved.
#[derive(Default)]
pub(in crate::primary) struct Saves {
    /// The ranges that it has begun to copy. There is one for each step.
    ranges: Vec<(Gfid, Range<u64>)>,
    pieces: Option<Pieces>,
    /// A piece has been freed, perhaps by an earlier transmission. So the change must complete.
    pub has_begun: bool,
}

/// The state of a change that proceeds in pieces.
struct Pieces {
    file: Gfid,
    /// The offset from which on the file has just been saved, and can be freed.
    saved_from: Option<u64>,
    _holds_off_snapshots: Option<Pass>,
}

impl Saves {
    /// Returns the step that must be ordered instead of `planned` to free the piece that has just been saved.
    pub fn take_piece(&mut self, planned: &Planned, context: &Context<'_>) -> Option<Step> {
        let pieces = self.pieces.as_mut()?;
        let gfid = Some(pieces.file);
        let start = pieces.saved_from.take()?;
        // Another change may have shortened the file. A piece must not extend it again.
        let size = context.store.object(pieces.file).ok()?.size;
        let step = planned.step().filter(|_| start < size)?;
        if let Step::Setattr(whole) = step
            && whole.gfid == gfid
            && whole.size.is_some_and(|it| it < start)
        {
            Some(Step::Setattr(SetAttrStep {
                gfid,
                size: Some(start),
                mode: whole.mode,
                drop_capability: whole.drop_capability,
                ..SetAttrStep::default()
            }))
        } else if let Step::Fallocate(whole) = step
            && whole.gfid == gfid
            && (whole.offset..whole.offset + whole.len).contains(&start)
        {
            Some(Step::Fallocate(FallocateStep {
                offset: start,
                len: whole.offset + whole.len - start,
                ..*whole
            }))
        } else {
            None
        }
    }
}

impl Snapshots<'_> {
    /// Saves `part` of the object `gfid`, or its next piece.
    pub(super) fn save_for_change(
        self,
        others: Option<OtherSets<'_>>,
        (gfid, part): (Gfid, &Part),
        saves: &mut Saves,
    ) -> Outcome<()> {
        if let Part::Bytes(range) | Part::Freed(range) = part
            && !saves.ranges.contains(&(gfid, range.clone()))
        {
            saves.ranges.push((gfid, range.clone()));
        }
        let save_whole = || self.with_fresh_space(|| self.save(others, gfid, part, part.reserve()));
        let Part::Freed(range) = part else {
            return save_whole();
        };
        if saves.pieces.as_ref().is_none_or(|it| it.file != gfid) {
            match save_whole() {
                Err(HistoryFailure::Refused(FsError::NoSpace))
                    if !mortar_sys::is_planted("cut-no-pieces") => {}
                other => return other,
            }
            if !saves.has_begun {
                self.read_history(others, ProjectId::NONE, |it| it.check_movable(gfid, range))?;
            }
            saves.pieces = None;
        }
        let pieces = saves.pieces.get_or_insert_with(|| Pieces {
            file: gfid,
            saved_from: None,
            _holds_off_snapshots: self.pass_for_compound_change(),
        });
        let start = self.read_history(others, ProjectId::NONE, |it| it.last_piece(gfid, range))?;
        let piece = Part::Freed(start.unwrap_or(range.start)..range.end);
        self.with_fresh_space(|| self.save(others, gfid, &piece, Some(ReserveUse::Move)))?;
        pieces.saved_from = start;
        Ok(())
    }

    /// Runs `work`, and once more with up-to-date figures if it finds no space.
    fn with_fresh_space(self, work: impl Fn() -> Outcome<()>) -> Outcome<()> {
        match work() {
            Err(HistoryFailure::Refused(FsError::NoSpace)) => {
                self.replica.space().wait_for_fresh_reports();
                work()
            }
            other => other,
        }
    }

    /// A new snapshot makes a long save start over. It then holds off further snapshots, or it might never end.
    fn save(
        self,
        others: Option<OtherSets<'_>>,
        gfid: Gfid,
        part: &Part,
        reserve: Option<ReserveUse>,
    ) -> Outcome<()> {
        let newest = self.catalog()?.newest(..);
        let was_overtaken = Cell::new(false);
        self.run_rounds(others, |it, cursor| {
            was_overtaken.set(cursor > 0 && it.catalog.newest(..) > newest);
            if was_overtaken.get() {
                Ok(Round::default())
            } else {
                it.save(gfid, part, reserve, cursor)
            }
        })?;
        if was_overtaken.get() {
            let _pass = self.begin_compound_change();
            self.run_rounds(others, |it, cursor| it.save(gfid, part, reserve, cursor))?;
        }
        Ok(())
    }

    /// Frees the copies in `saves`, whose change has been refused. The caller must hold no conflict key.
    pub(in crate::primary) fn undo_saves(self, saves: Saves, others: Option<OtherSets<'_>>) {
        if mortar_sys::is_planted("keep-refused-copies") {
            return;
        }
        for (file, range) in saves.ranges {
            if let Err(failure) = self.run_rounds(others, |it, at| it.unsave(file, &range, at)) {
                debug!(%file, ?failure, "the blocks that were saved for a refused change stay with the snapshot");
            }
        }
    }
}
