//! Compares the data of one file across replicas, and checks it against its stored checksums.

use std::ops::Range;

use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::data::StoreSums;
use xxhash_rust::xxh3::xxh3_64;

use super::bad_blocks::Search;
use super::damaged::Damage;
use super::repair::ask_read;
use super::{
    Compared, FINE_SUM_BYTES, KeepVersions, PIECES_MAX, SUM_BYTES, ScrubError, Scrubber, Seen,
    pieces,
};
use crate::brick::store::handle_bucket;
use crate::heal::checksums::{self, Checksums, Version};
use crate::heal::query::{ask_plain_stat, found};
use crate::heal::scrub::{Judgement, What, judge};
use crate::replica::primary::asker::Asker;

impl Scrubber<'_> {
    pub(super) fn compare_content(
        &self,
        gfid: Gfid,
        size: u64,
        seen: &mut Seen,
        versions: &dyn KeepVersions,
    ) -> Result<(), ScrubError> {
        let mut suspected = Vec::new();
        let mut at = 0;
        while let Some(start) = self.data_of_any(gfid, at..size)? {
            self.rest()?;
            let piece = start..(start + SUM_BYTES).min(size);
            at = piece.end;
            match self.sums(gfid, &piece) {
                Ok(sums) if judge(&sums) == Judgement::Equal => {
                    seen.sums
                        .extend(sums[0].map(|sum| (start / SUM_BYTES, sum)));
                }
                Ok(_) | Err(ScrubError::Unreadable) => {
                    suspected.extend(self.repair_piece(gfid, piece, seen, None)?);
                }
                Err(error) => return Err(error),
            }
            if suspected.len() >= PIECES_MAX {
                self.look_again(gfid, std::mem::take(&mut suspected), seen, versions)?;
            }
        }
        self.look_again(gfid, suspected, seen, versions)
    }

    /// Repairs a suspect `piece` of a file: first its bad blocks, then from any replica that
    /// matches the stored checksum. Returns the ranges that must still be decided by majority.
    /// `donor` is an out-of-sync replica that may also supply the correct data.
    pub(super) fn repair_piece(
        &self,
        gfid: Gfid,
        piece: Range<u64>,
        seen: &mut Seen,
        donor: Option<&Asker>,
    ) -> Result<Vec<What>, ScrubError> {
        seen.was_suspect = true;
        let is_unreadable = |sums| matches!(sums, Err(ScrubError::Unreadable));
        let has_bad_block = is_unreadable(self.sums(gfid, &piece));
        if has_bad_block
            && self
                .repair_blocks(gfid, piece.clone(), Search::All)?
                .is_some()
        {
            return Ok(Vec::new());
        }
        if self.repair_by_checksum(gfid, &piece, seen, donor)? {
            return Ok(Vec::new());
        }
        let ranges = pieces(piece, FINE_SUM_BYTES);
        let readable = ranges.filter(|it| !has_bad_block || !is_unreadable(self.sums(gfid, it)));
        Ok(readable.map(What::Bytes).collect())
    }

    /// Repairs `piece` from an in-sync replica, or from `donor`, whose data matches the stored
    /// checksum. Returns whether the piece was repaired.
    fn repair_by_checksum(
        &self,
        gfid: Gfid,
        piece: &Range<u64>,
        seen: &mut Seen,
        donor: Option<&Asker>,
    ) -> Result<bool, ScrubError> {
        let Some(&sum) = seen.stored.sums.get(&(piece.start / SUM_BYTES)) else {
            return Ok(false);
        };
        let Some(_pass) = self.enter(gfid, &What::Bytes(piece.clone()))? else {
            return Ok(false);
        };
        self.check()?;
        // With an outdated checksum, a replica that has lost a write would win.
        if !self.are_valid(gfid, &seen.stored)? {
            return Ok(false);
        }
        let in_sync = (0..=self.copies.len()).map(|copy| match self.read(copy, gfid, piece) {
            Err(ScrubError::Unreadable) => Ok(Bytes::new()),
            read => read,
        });
        let donated = donor.into_iter().map(|donor| {
            let (_, bytes) = donor.ask(vec![ask_read(gfid, piece)])?;
            Ok(bytes)
        });
        for bytes in in_sync.chain(donated) {
            let bytes = bytes?;
            if xxh3_64(&bytes) == sum {
                if !std::mem::replace(&mut seen.stored.repaired, true) {
                    self.store_as_due(gfid, &mut seen.stored);
                }
                self.repair(gfid, piece, bytes)?;
                seen.repaired = true;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Decides which checksums to store for a compared object, and lists it as damaged if no
    /// replica matches its stored checksums. `version` is the object's version at the start of the
    /// comparison.
    pub(super) fn judge_content(
        &self,
        gfid: Gfid,
        version: Version,
        seen: Seen,
    ) -> Result<Compared, ScrubError> {
        if seen.repaired || seen.differing_bytes > 0 {
            return Ok(Compared::Faulty(seen.stored));
        }
        let is_unchanged = !seen.sums.is_empty() && self.all_have(gfid, |held| held == version)?;
        let mismatches = |(piece, sum)| seen.stored.sums.get(piece).is_some_and(|it| it != sum);
        if is_unchanged && seen.stored.are_valid_for(version) && seen.sums.iter().any(mismatches) {
            self.replica.list_damage(gfid, Damage::Mismatch)?;
        }
        Ok(if self.replica.is_damaged(gfid) {
            Compared::Faulty(seen.stored)
        } else if seen.was_suspect || !is_unchanged {
            Compared::Sound(Checksums::default())
        } else {
            Compared::Sound(Checksums {
                version,
                sums: seen.sums,
                ..Checksums::default()
            })
        })
    }

    /// Stores a file's checksums on the local brick with the last-scrubbed time cleared, so that
    /// the next scrub compares the file.
    pub(super) fn store_as_due(&self, gfid: Gfid, stored: &mut Checksums) {
        stored.scrubbed_secs = 0;
        for files in checksums::batches(stored.records(gfid).into_iter()) {
            self.replica.store().store_sums(&StoreSums {
                bucket: handle_bucket(gfid),
                files,
                replace: false,
            });
        }
    }

    /// Returns whether the `stored` checksums belong to the version of file `gfid` that every
    /// replica has.
    pub(super) fn are_valid(&self, gfid: Gfid, stored: &Checksums) -> Result<bool, ScrubError> {
        self.all_have(gfid, |held| stored.are_valid_for(held))
    }

    fn all_have(&self, gfid: Gfid, wanted: impl Fn(Version) -> bool) -> Result<bool, ScrubError> {
        let mine = found(self.replica.store().object(gfid))?;
        let all = self.with_others(
            mine.as_ref().map(Version::of),
            ask_plain_stat(gfid),
            |answer| answer.objects.first().map(Version::of),
        )?;
        Ok(all.into_iter().all(|held| held.is_some_and(&wanted)))
    }
}
