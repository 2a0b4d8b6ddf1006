//! Compares the data of one file across replicas, and checks it against its stored checksums.

use std::ops::Range;

use brickd_repair::heal::checksums::{self, Checksums, Version};
use brickd_repair::heal::query::{if_exists, scrub_stat_query};
use brickd_repair::heal::scrub::{Mismatch, VoteOutcome, majority_vote};
use brickd_store::brick::store::handle_bucket;
use bytes::Bytes;
use mortar_common::Gfid;
use mortar_common::destruction::Site;
use mortar_proto::data::StoreSums;
use xxhash_rust::xxh3::xxh3_64;

use super::bad_blocks::Search;
use super::damaged::Damage;
use super::repair::read_op;
use super::{
    Compared, FINE_SUM_BYTES, KeepVersions, ObjectFindings, PIECES_MAX, SUM_BYTES, ScrubError,
    Scrubber, pieces,
};
use crate::primary::replica_client::ReplicaClient;

impl Scrubber<'_> {
    pub(super) fn compare_content(
        &self,
        gfid: Gfid,
        size: u64,
        findings: &mut ObjectFindings,
        versions: &dyn KeepVersions,
    ) -> Result<(), ScrubError> {
        let mut suspected = Vec::new();
        let mut at = 0;
        while let Some(start) = self.data_of_any(gfid, at..size, SUM_BYTES)? {
            self.throttle()?;
            let piece = start..(start + SUM_BYTES).min(size);
            at = piece.end;
            match self.data_sums(gfid, &piece) {
                Ok(sums) if majority_vote(&sums) == VoteOutcome::Equal => {
                    findings
                        .sums
                        .extend(sums[0].map(|sum| (start / SUM_BYTES, sum)));
                }
                Ok(_) | Err(ScrubError::Unreadable) => {
                    suspected.extend(self.repair_piece(gfid, piece, findings, None)?);
                }
                Err(error) => return Err(error),
            }
            if suspected.len() >= PIECES_MAX {
                self.recheck(gfid, std::mem::take(&mut suspected), findings, versions)?;
            }
        }
        self.recheck(gfid, suspected, findings, versions)
    }

    /// Returns the `ranges` in which the replicas of file `gfid` differ, without the parts beyond
    /// the end of the shortest replica. A truncated replica casts no doubt on the others' data, and
    /// is reported as a difference in the attributes.
    pub(super) fn without_truncated(
        &self,
        gfid: Gfid,
        mut ranges: Vec<Range<u64>>,
    ) -> Result<Vec<Range<u64>>, ScrubError> {
        if ranges.is_empty() {
            return Ok(ranges);
        }
        let shortest = self.sizes(gfid)?.into_iter().min().flatten().unwrap_or(0);
        ranges.retain(|it| it.start < shortest);
        if let Some(last) = ranges.last_mut().filter(|it| it.end > shortest) {
            let tail = last.start.max(shortest / FINE_SUM_BYTES * FINE_SUM_BYTES)..shortest;
            let is_equal = tail.is_empty()
                || majority_vote(&self.data_sums(gfid, &tail)?) == VoteOutcome::Equal;
            last.end = if is_equal { tail.start } else { tail.end };
        }
        ranges.retain(|it| !it.is_empty());
        Ok(ranges)
    }

    /// Tries to repair the file range `piece`, which is unreadable or differs between replicas.
    /// First restores unreadable blocks from other replicas. Failing that, copies the range from a
    /// replica that matches the stored checksum, which may be the out-of-sync replica `donor`.
    ///
    /// Returns an empty list if the range was repaired. Otherwise returns its readable subranges,
    /// for the caller to repair by a majority vote of the replicas.
    pub(super) fn repair_piece(
        &self,
        gfid: Gfid,
        piece: Range<u64>,
        findings: &mut ObjectFindings,
        donor: Option<&ReplicaClient>,
    ) -> Result<Vec<Mismatch>, ScrubError> {
        findings.was_suspect = true;
        let is_unreadable = |sums| matches!(sums, Err(ScrubError::Unreadable));
        let has_bad_block = is_unreadable(self.data_sums(gfid, &piece));
        if has_bad_block
            && self
                .repair_blocks(gfid, piece.clone(), Search::All)?
                .is_some()
        {
            return Ok(Vec::new());
        }
        if self.repair_by_checksum(gfid, &piece, findings, donor)? {
            return Ok(Vec::new());
        }
        let ranges = pieces(piece, FINE_SUM_BYTES);
        let readable =
            ranges.filter(|it| !has_bad_block || !is_unreadable(self.data_sums(gfid, it)));
        Ok(readable.map(Mismatch::Bytes).collect())
    }

    /// Repairs the file range `piece` from the first replica whose data matches the stored
    /// checksum. Tries the in-sync replicas, then the out-of-sync replica `donor`. Returns `false`
    /// if none matches, the checksum is missing or outdated, or in-flight changes do not drain in
    /// time.
    fn repair_by_checksum(
        &self,
        gfid: Gfid,
        piece: &Range<u64>,
        findings: &mut ObjectFindings,
        donor: Option<&ReplicaClient>,
    ) -> Result<bool, ScrubError> {
        let Some(&sum) = findings.stored.sums.get(&(piece.start / SUM_BYTES)) else {
            return Ok(false);
        };
        let Some(_guard) = self.lock_and_drain(gfid, &Mismatch::Bytes(piece.clone()))? else {
            return Ok(false);
        };
        self.check_running()?;
        // With an outdated checksum, a replica that has lost a write would win.
        if !self.checksums_are_current(gfid, &findings.stored)? {
            return Ok(false);
        }
        let in_sync = (0..=self.clients.len()).map(|copy| match self.read(copy, gfid, piece) {
            Err(ScrubError::Unreadable) => Ok(Bytes::new()),
            read => read,
        });
        let donated = donor.into_iter().map(|donor| {
            let (_, bytes) = donor.query(vec![read_op(gfid, piece)])?;
            Ok(bytes)
        });
        for bytes in in_sync.chain(donated) {
            let bytes = bytes?;
            if xxh3_64(&bytes) == sum {
                Site::DifferingRange.record(gfid);
                self.repair(gfid, piece, bytes)?;
                findings.repaired = true;
                // The repair has advanced the data counter, and other pieces may be corrupt too.
                // The file is still locked, so the checksums describe the new version as well.
                if let Some(object) = if_exists(self.replica.store().object(gfid))? {
                    findings.stored.version = Version::of(&object);
                }
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Decides which checksums to store for a scrubbed file, so that corrupt data never becomes the
    /// reference for later scrubs. `version` is the file's version when its scrub began.
    ///
    /// - A repaired or damaged file keeps its old checksums.
    /// - A file that changed during the scrub, or had a suspected mismatch, gets no checksums.
    /// - Any other file gets the checksums just computed.
    ///
    /// Also marks an unchanged file as damaged if all replicas agree but contradict the checksums
    /// stored for this version. That holds only if the bricks have no block checksums to verify it
    /// with: a power loss can keep a write, and lose the version that it has set.
    pub(super) fn checksums_to_store(
        &self,
        gfid: Gfid,
        version: Version,
        findings: ObjectFindings,
    ) -> Result<Compared, ScrubError> {
        if findings.repaired || findings.differing_bytes > 0 {
            return Ok(Compared::Faulty(findings.stored));
        }
        let is_unchanged =
            !findings.sums.is_empty() && self.all_versions_match(gfid, |held| held == version)?;
        let mismatches = |(piece, sum)| findings.stored.sums.get(piece).is_some_and(|it| it != sum);
        if is_unchanged
            && findings.stored.are_valid_for(version)
            && findings.sums.iter().any(mismatches)
            && (!self.replica.integrity().covers(gfid, &(0..u64::MAX))
                || mortar_sys::is_planted("outvote-block-checksums"))
        {
            self.replica
                .damaged_files()
                .record(gfid, Damage::Mismatch)?;
        }
        Ok(if self.replica.damaged_files().contains(gfid) {
            Compared::Faulty(findings.stored)
        } else if findings.was_suspect || !is_unchanged {
            Compared::Sound(Checksums::default())
        } else {
            Compared::Sound(Checksums {
                version,
                sums: findings.sums,
                ..Checksums::default()
            })
        })
    }

    /// Stores a file's checksums on the local brick with the last-scrubbed time cleared, so that
    /// the next scrub compares the file.
    pub(super) fn store_as_due(&self, gfid: Gfid, stored: &mut Checksums) {
        stored.scrubbed_secs = 0;
        for files in checksums::batches(stored.records(gfid).into_iter()) {
            self.replica.store().store_checksums(&StoreSums {
                bucket: handle_bucket(gfid),
                files,
                replace: false,
            });
        }
    }

    /// Returns whether the `stored` checksums belong to the version of file `gfid` that every
    /// replica has.
    pub(super) fn checksums_are_current(
        &self,
        gfid: Gfid,
        stored: &Checksums,
    ) -> Result<bool, ScrubError> {
        self.all_versions_match(gfid, |held| stored.are_valid_for(held))
    }

    fn all_versions_match(
        &self,
        gfid: Gfid,
        wanted: impl Fn(Version) -> bool,
    ) -> Result<bool, ScrubError> {
        let local = if_exists(self.replica.store().object(gfid))?;
        let all = self.collect_from_replicas(
            local.as_ref().map(Version::of),
            scrub_stat_query(gfid),
            |answer| answer.objects.first().map(Version::of),
        )?;
        Ok(all.into_iter().all(|held| held.is_some_and(&wanted)))
    }
}
