//! The scope and progress of a comparison: a scan of heal source and target for differences, needed
//! when the dirty records are incomplete.

use mortar_common::Gfid;

use super::super::record::DirtyBatch;
use super::DirtyRecords;

/// The objects to compare when the dirty records are incomplete.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum CompareScope {
    /// The recently modified objects: those in the dirty time spans of either replica.
    #[default]
    DirtySpans,
    /// All objects.
    All,
}

impl DirtyRecords {
    /// Declares the dirty records incomplete, so that the heal must compare the objects in `scope`
    /// between source and target. Restarts a comparison that is in progress. The request is also
    /// added to `record`, the batch to write to disk.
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

    /// Returns which objects the heal must scan for differences that the heal log does not list:
    /// all, or only recently modified ones. Meaningful only while such a scan is outstanding.
    pub fn scope(&self) -> CompareScope {
        self.scope
    }

    /// Returns the sequence number of the outstanding request to scan heal source and target for
    /// differences, or `None` if the dirty records are complete and no scan is needed. The number
    /// changes when the scan must restart.
    pub fn comparison_generation(&self) -> Option<u64> {
        self.comparison_generation
    }

    /// Returns the gfid after which an interrupted scan for differences between heal source and
    /// target resumes, or `None` if the scan has no checkpoint.
    pub fn comparison_cursor(&self) -> Option<Gfid> {
        self.compared
    }

    /// Records that the scan for differences between heal source and target has reached `gfid`, so
    /// that it can resume there. Also adds the position to `record`, the batch for the on-disk heal
    /// log. Does nothing unless `generation` is the sequence number of the outstanding scan.
    pub fn set_comparison_cursor(&mut self, generation: u64, gfid: Gfid, record: &mut DirtyBatch) {
        if self.comparison_generation == Some(generation) {
            self.compared = Some(gfid);
            record.compared = Some(gfid);
        }
    }

    /// Records that the scan for differences between heal source and target has finished, so the
    /// dirty records are complete again. Does nothing if `generation`, the scan's sequence number,
    /// has been superseded by a newer request.
    pub fn finish_comparison(&mut self, generation: u64) {
        if self.comparison_generation == Some(generation) {
            self.comparison_generation = None;
            self.compared = None;
        }
    }
}
