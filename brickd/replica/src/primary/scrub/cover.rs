//! Gives checksums to the files and directories that have none, where all replicas agree on them.

use brickd_repair::heal::query::{cover_query, if_exists, parse_seek_reply};
use brickd_repair::heal::scrub::{Mismatch, VoteOutcome, majority_vote};
use brickd_store::brick::COVERED;
use mortar_common::Gfid;
use mortar_proto::data::{Cover, CoverStage};
use xxhash_rust::xxh3::xxh3_64;

use super::{SUM_BYTES, ScrubError, Scrubber};

/// Number of bytes that are covered at a time. Changes of the file wait meanwhile.
const STEP_BYTES: u64 = 8 << 20;

fn step_of(stage: CoverStage, gfid: Option<Gfid>) -> Cover {
    Cover {
        stage: stage.into(),
        gfid,
        ..Cover::default()
    }
}

impl Scrubber<'_> {
    /// Announces to all replicas that this scrub starts adding missing checksums. Returns whether
    /// some replica may have objects without checksums; `false` if checksums are not enabled.
    pub(super) fn begin_coverage(&self) -> Result<bool, ScrubError> {
        let is_allowed = self
            .replica
            .store()
            .digests()
            .is_some_and(|it| it.is_allowed());
        Ok(is_allowed && self.run_on_all(step_of(CoverStage::CoverBegin, None))? != COVERED)
    }

    /// Tells all replicas that this scrub pass has given checksums to every object.
    pub(super) fn end_coverage(&self) -> Result<(), ScrubError> {
        self.run_on_all(step_of(CoverStage::CoverEnd, None))
            .map(drop)
    }

    pub(super) fn is_covered(&self, gfid: Gfid) -> Result<bool, ScrubError> {
        Ok(self.covered_bytes(gfid)? == COVERED)
    }

    fn covered_bytes(&self, gfid: Gfid) -> Result<u64, ScrubError> {
        self.run_on_all(step_of(CoverStage::CoverQuery, Some(gfid)))
    }

    /// Makes all replicas store checksums for the file or directory `gfid`, as far as they agree on
    /// its content. Returns whether the whole object now has checksums.
    pub(super) fn cover(&self, gfid: Gfid) -> Result<bool, ScrubError> {
        let mut covered = self.covered_bytes(gfid)?;
        while covered != COVERED {
            self.throttle()?;
            let Some(_guard) = self.lock_and_drain(gfid, &Mismatch::Attributes)? else {
                return Ok(false);
            };
            self.check_running()?;
            let step = match self.next_step(gfid, covered) {
                Ok(Some(step)) => step,
                Ok(None) => return self.is_covered(gfid),
                Err(ScrubError::Unreadable) => return Ok(false),
                Err(error) => return Err(error),
            };
            let before = std::mem::replace(&mut covered, self.run_on_all(step)?);
            if covered <= before {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Builds the request that gives checksums to the next part of `gfid`, whose first `covered`
    /// bytes already have them. The request carries the checksum on which all replicas agree.
    /// Returns `None` if they differ, the object is gone, or the brick keeps no checksums.
    fn next_step(&self, gfid: Gfid, covered: u64) -> Result<Option<Cover>, ScrubError> {
        let store = self.replica.store();
        let (Some(object), Some(digests)) = (if_exists(store.object(gfid))?, store.digests())
        else {
            return Ok(None);
        };
        let step = step_of(CoverStage::CoverRange, Some(gfid));
        if object.is_dir() {
            let is_equal = self.differing_names(gfid)?.next().is_none();
            let sum = digests.total_on_disk(gfid)?;
            return Ok(is_equal.then_some(Cover { sum, ..step }));
        }
        let size = object.size;
        if majority_vote(&self.sizes(gfid)?) != VoteOutcome::Equal || covered > size {
            return Ok(None);
        }
        // A file that ends in a hole gets one more step there, unless it is small.
        let last = covered.max(size.saturating_sub(1) / SUM_BYTES * SUM_BYTES);
        let offset = self
            .data_of_any(gfid, covered..size, SUM_BYTES)?
            .unwrap_or(last);
        let range = offset..size.min(offset + STEP_BYTES);
        let sums = match range.is_empty() {
            true => vec![Some(xxh3_64(&[]))],
            false => self.data_sums(gfid, &range)?,
        };
        let sum = sums[0].filter(|_| majority_vote(&sums) == VoteOutcome::Equal);
        Ok(sum.map(|sum| Cover {
            size,
            hole_offset: covered,
            offset,
            len: range.end - range.start,
            sum,
            ..step
        }))
    }

    /// Runs `step`, one stage of adding checksums to objects, on all replicas. Returns the lowest
    /// offset up to which a replica reports that it has checksums. A replica whose disk is full
    /// counts as 0.
    fn run_on_all(&self, step: Cover) -> Result<u64, ScrubError> {
        let own = match self.replica.store().digests().map(|it| it.cover(&step)) {
            None => COVERED,
            Some(Err(failure)) if failure.is_out_of_resources() => 0,
            Some(own) => own?,
        };
        let all = self.collect_from_replicas(Some(own), cover_query(step), parse_seek_reply)?;
        Ok(all
            .into_iter()
            .map(Option::unwrap_or_default)
            .min()
            .unwrap_or(own))
    }
}
