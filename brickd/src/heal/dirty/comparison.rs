//! The scope and progress of the comparison that is required when the dirty records are incomplete.

use mortar_common::Gfid;

use super::super::record::DirtyBatch;
use super::DirtyRecords;

/// The objects to compare when the dirty records are incomplete.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum CompareScope {
    /// The objects in the dirty time spans of either replica.
    #[default]
    DirtySpans,
    /// All objects.
    All,
}

impl DirtyRecords {
    /// Declares the dirty records incomplete and schedules a comparison of `scope`, restarting any
    /// that is in progress. The request is also added to `record`, for the journal.
    pub fn require_comparison(&mut self, scope: CompareScope, record: &mut DirtyBatch) {
        // Never narrow the scope: existing records may stem from a wider comparison.
        self.scope = self.scope.max(scope);
        self.comparison_generation = Some(
            self.comparison_generation
                .map_or(0, |generation| generation + 1),
        );
        self.compared = None;
        self.within = None;
        record.everything = true;
        record.touched_only = self.scope == CompareScope::DirtySpans;
    }

    /// Returns the scope of the required comparison. Meaningful only while [`DirtyRecords::comparison_generation`]
    /// returns `Some`.
    pub fn scope(&self) -> CompareScope {
        self.scope
    }

    /// Returns the generation of the required comparison with the target, or `None` if the dirty
    /// records are complete. A new generation means that the comparison must restart.
    pub fn comparison_generation(&self) -> Option<u64> {
        self.comparison_generation
    }

    /// Returns the gfid at the comparison's last checkpoint, or `None` if there is no checkpoint.
    pub fn comparison_cursor(&self) -> Option<Gfid> {
        self.compared
    }

    /// Checkpoints the comparison at `gfid` and adds the position to `record`, for the journal.
    /// Does nothing if `generation` is not the current comparison.
    pub fn set_comparison_cursor(&mut self, generation: u64, gfid: Gfid, record: &mut DirtyBatch) {
        if self.comparison_generation == Some(generation) {
            self.compared = Some(gfid);
            record.compared = Some(gfid);
        }
    }

    /// Completes the comparison `generation`, after which the dirty records cover everything that
    /// the target is missing. Does nothing if a newer comparison has been requested since.
    pub fn finish_comparison(&mut self, generation: u64) {
        if self.comparison_generation == Some(generation) {
            self.comparison_generation = None;
            self.compared = None;
        }
    }
}
