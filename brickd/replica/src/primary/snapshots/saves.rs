//! Saves the old states that one change would destroy, and frees the copies again if the change is
//! refused.
//!
//! A truncation or a punched hole frees as much space as its save needs, so it must also work on a
//! full disk. If there is no space for the whole copy, it proceeds in *pieces*, from the end: each
//! is saved into the brick's reserve, and then cut off the file. Readers may see the file between
//! two pieces. A snapshot cannot, unless the attempt is interrupted. See `serve/pieces.rs` for what
//! happens then.

use std::cell::Cell;
use std::ops::Range;

use brickd_namespace::plan::{Context, OtherSets, Planned, ReserveUse};
use brickd_snapshots::{Part, Round};
use mortar_common::{FsError, Gfid, ProjectId};
use mortar_proto::data::change::Step;
use mortar_proto::data::{FallocateStep, SetAttrStep};
use tracing::debug;

use super::{HistoryFailure, Outcome, Pass, Snapshots};

/// What has been saved during one attempt to execute a change.
#[derive(Default)]
pub(in crate::primary) struct Saves {
    /// The file ranges whose copying has begun. There is one for each step.
    ranges: Vec<(Gfid, Range<u64>)>,
    /// Set once the change proceeds in pieces.
    pieces: Option<Pieces>,
    /// A piece has been freed, perhaps by an earlier transmission. So the change must complete.
    pub has_begun: bool,
}

/// The state of a change that proceeds in pieces.
struct Pieces {
    file: Gfid,
    /// The start of the piece that has just been saved and can now be freed.
    saved_from: Option<u64>,
    /// Keeps a snapshot from being cut between two pieces.
    _holds_off_snapshots: Option<Pass>,
}

impl Saves {
    /// Returns the step that frees the part of a file that has just been copied for a snapshot,
    /// when the truncation or hole punch `planned` proceeds piece by piece. Returns `None` if there
    /// is no such part. The step must be replicated before the operation is planned again.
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
    /// Copies `part` of the object `gfid` for the snapshots before a change modifies it, and
    /// records the copy in `saves`. If the change frees that range and the whole copy does not fit
    /// on disk, copies only the last piece of the range.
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

    /// Runs `work`. If it fails with ENOSPC, waits for fresh reports of the free space and runs it
    /// once more.
    fn with_fresh_space(self, work: impl Fn() -> Outcome<()>) -> Outcome<()> {
        match work() {
            Err(HistoryFailure::Refused(FsError::NoSpace)) => {
                self.replica.space().wait_for_fresh_reports();
                work()
            }
            other => other,
        }
    }

    /// Saves the current state of `part` of the object `gfid` for the snapshots. `reserve` says
    /// whether the copy may use the disk space that the brick keeps back from ordinary writes.
    ///
    /// If a new snapshot is taken meanwhile, the save restarts. It then holds off further
    /// snapshots, so that it is sure to finish.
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

    /// Frees the blocks listed in `saves`, which were copied for a snapshot before a change that
    /// was then refused. After a failure, the snapshot keeps the copies. The caller must hold no
    /// conflict key (request lock).
    pub(in crate::primary) fn undo_saves(self, saves: Saves, others: Option<OtherSets<'_>>) {
        if mortar_sys::is_planted("keep-refused-copies") {
            return;
        }
        for (file, range) in saves.ranges {
            if let Err(failure) = self.run_rounds(others, |it, at| it.unsave(file, &range, at)) {
                debug!(
                    %file,
                    ?failure,
                    "cannot free the blocks that were saved for a refused change; these unneeded \
                     copies keep using space in the snapshot"
                );
            }
        }
    }
}
