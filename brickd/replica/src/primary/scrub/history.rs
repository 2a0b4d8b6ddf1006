//! Repairs a *version*, the file in which a snapshot keeps an object's old state. It has checksums of its
//! own, so two replicas that differ need neither a majority nor an earlier scrub.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;

use brickd_history::{Cache, Catalog, Copies, ReadCopy, Reader};
use brickd_repair::heal::query::if_exists;
use brickd_repair::heal::scrub::{Mismatch, VoteOutcome, majority_vote};
use brickd_store::brick::Store;
use mortar_common::Gfid;
use mortar_common::destruction::Site;
use mortar_common::history::{FileKind, HistoryName};

use super::{FINE_SUM_BYTES, ObjectFindings, ScrubError, Scrubber, add_range, pieces};
use crate::Replica;

impl Replica {
    /// Repairs those of `ranges` of a version that another in-sync replica has intact. The caller must
    /// hold no conflict key.
    pub(crate) fn repair_version(
        self: &Arc<Self>,
        version: (HistoryName, Gfid),
        ranges: &[Range<u64>],
    ) -> Result<(), ScrubError> {
        let (epoch, others) = self.others_in_sync();
        if others.is_empty() {
            return Ok(());
        }
        let scrubber = Scrubber::new(self, Arc::default(), epoch, others);
        let mut findings = ObjectFindings::default();
        scrubber.repair_version(version, ranges, &mut findings)?;
        scrubber.finish_object(version.1, &findings)
    }
}

impl Scrubber<'_> {
    /// Repairs the differing `ranges` of `gfid` if it is a version. Returns those that still differ.
    pub(super) fn repair_if_version(
        &self,
        gfid: Gfid,
        ranges: Vec<Range<u64>>,
        findings: &mut ObjectFindings,
    ) -> Result<Vec<Range<u64>>, ScrubError> {
        if ranges.is_empty() || !gfid.is_pointer() {
            return Ok(ranges);
        }
        let store: &dyn Store = &**self.replica.store();
        match Catalog::load(&store)?.find(store, |_, it| it == gfid)? {
            Some(name) if name.kind == FileKind::Version => {
                self.repair_version((name, gfid), &ranges, findings)
            }
            Some(_) | None => Ok(ranges),
        }
    }

    fn repair_version(
        &self,
        version: (HistoryName, Gfid),
        ranges: &[Range<u64>],
        findings: &mut ObjectFindings,
    ) -> Result<Vec<Range<u64>>, ScrubError> {
        let aligned = ranges.iter().map(|it| {
            it.start / FINE_SUM_BYTES * FINE_SUM_BYTES..it.end.next_multiple_of(FINE_SUM_BYTES)
        });
        let mut left = Vec::new();
        for piece in aligned.flat_map(|it| pieces(it, FINE_SUM_BYTES)) {
            // A corrupt header makes reads fail. With a sound one, they would trust a zeroed table.
            let may_repair = piece.start > 0 || self.repair_table(version, findings)?;
            if !(may_repair && self.repair_version_piece(version, &piece, findings)?) {
                add_range(&mut left, piece);
            }
        }
        Ok(left)
    }

    /// Durably repairs the table of saved blocks beyond the first piece. Returns whether the replicas agree on it.
    fn repair_table(
        &self,
        version: (HistoryName, Gfid),
        findings: &mut ObjectFindings,
    ) -> Result<bool, ScrubError> {
        let Some(end) = self.with_copies(version, |it| it.table_end())? else {
            return Ok(false);
        };
        for piece in pieces(FINE_SUM_BYTES..end, FINE_SUM_BYTES) {
            if !self.repair_version_piece(version, &piece, findings)? {
                return Ok(false);
            }
        }
        if findings.repaired {
            self.sync(version.1)?;
        }
        Ok(true)
    }

    /// Returns whether the replicas now agree on `piece`.
    fn repair_version_piece(
        &self,
        version @ (_, gfid): (HistoryName, Gfid),
        piece: &Range<u64>,
        findings: &mut ObjectFindings,
    ) -> Result<bool, ScrubError> {
        let guard = self.lock_and_drain(gfid, &Mismatch::Bytes(piece.clone()))?;
        let _guard = guard.ok_or(ScrubError::Changed)?;
        self.check_running()?;
        match self.data_sums(gfid, piece) {
            Ok(sums) if majority_vote(&sums) == VoteOutcome::Equal => return Ok(true),
            Ok(sums) if !sums.contains(&None) => {}
            Ok(_) | Err(ScrubError::Unreadable) => return Ok(false),
            Err(error) => return Err(error),
        }
        let contents = (0..=self.clients.len()).map(|it| self.read(it, gfid, piece));
        let contents = contents.collect::<Result<Vec<_>, _>>()?;
        let intact = self.with_copies(version, |it| it.intact(piece.start, &contents))?;
        // This also confirms that the replicas were still in sync when they were read.
        let sizes = self.sizes(gfid)?;
        let Some(intact) = intact else {
            return Ok(false);
        };
        if let Some(size) = sizes[intact].filter(|it| Some(*it) != sizes[0]) {
            // The rest of the intact replica is not verified, so no replica is truncated to its size.
            if sizes.iter().any(|it| *it > Some(size)) {
                return Ok(false);
            }
            self.extend(gfid, size)?;
        }
        Site::DifferingRange.record(gfid);
        self.repair(gfid, piece, contents[intact].clone())?;
        findings.repaired = true;
        Ok(true)
    }

    /// Discards the result of `decide` if a read has failed: that says nothing about a replica's content.
    fn with_copies<T>(
        &self,
        (name, gfid): (HistoryName, Gfid),
        decide: impl FnOnce(&Copies<'_>) -> Option<T>,
    ) -> Result<Option<T>, ScrubError> {
        let store: &dyn Store = &**self.replica.store();
        let Some(file) = if_exists(store.object(gfid))? else {
            return Ok(None);
        };
        let (catalog, cache, failure) = (Catalog::default(), Cache::default(), &Cell::new(None));
        let sizes = self.sizes(gfid)?.into_iter().enumerate();
        let replicas = Vec::from_iter(sizes.map(|(index, size)| {
            move |range: Range<u64>| {
                let mut bytes = Vec::new();
                for piece in pieces(range.start..range.end.min(size?), FINE_SUM_BYTES) {
                    let read = self.read(index, gfid, &piece);
                    bytes.extend_from_slice(&read.map_err(|it| failure.set(Some(it))).ok()?);
                }
                Some(bytes)
            }
        }));
        let decided = decide(&Copies::new(
            Reader::new(&store, &catalog, &cache),
            (name, file),
            replicas.iter().map(|it| it as ReadCopy<'_>),
        ));
        match failure.take() {
            None => Ok(decided),
            Some(ScrubError::Unreadable) => Ok(None),
            Some(error) => Err(error),
        }
    }
}
