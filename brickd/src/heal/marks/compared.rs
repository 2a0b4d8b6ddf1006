//! The scope and progress of the comparison that is required when the dirty records are incomplete.

use mortar_common::Gfid;

use super::super::record::MarkRecord;
use super::Marks;

/// The objects to compare when the dirty records are incomplete.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Scope {
    /// The objects in the dirty time spans of either replica.
    #[default]
    Touched,
    /// All objects.
    All,
}

impl Marks {
    /// Declares the dirty records incomplete and schedules a comparison of `scope`, restarting any
    /// that is in progress. The request is also added to `record`, for the journal.
    pub fn mark_everything(&mut self, scope: Scope, record: &mut MarkRecord) {
        // Never narrow the scope: existing records may stem from a wider comparison.
        self.scope = self.scope.max(scope);
        self.everything = Some(self.everything.map_or(0, |generation| generation + 1));
        self.compared = None;
        self.within = None;
        record.everything = true;
        record.touched_only = self.scope == Scope::Touched;
    }

    /// Returns the scope of the required comparison. Meaningful only while [`Marks::everything`]
    /// returns `Some`.
    pub fn scope(&self) -> Scope {
        self.scope
    }

    /// Returns the generation of the required comparison with the target, or `None` if the dirty
    /// records are complete. A new generation means that the comparison must restart.
    pub fn everything(&self) -> Option<u64> {
        self.everything
    }

    /// Returns the gfid at the comparison's last checkpoint, or `None` if there is no checkpoint.
    pub fn compared(&self) -> Option<Gfid> {
        self.compared
    }

    /// Checkpoints the comparison at `gfid` and adds the position to `record`, for the journal.
    /// Does nothing if `generation` is not the current comparison.
    pub fn set_compared(&mut self, generation: u64, gfid: Gfid, record: &mut MarkRecord) {
        if self.everything == Some(generation) {
            self.compared = Some(gfid);
            record.compared = Some(gfid);
        }
    }

    /// Completes the comparison `generation`, after which the dirty records cover everything that
    /// the target is missing. Does nothing if a newer comparison has been requested since.
    pub fn compared_everything(&mut self, generation: u64) {
        if self.everything == Some(generation) {
            self.everything = None;
            self.compared = None;
        }
    }
}
