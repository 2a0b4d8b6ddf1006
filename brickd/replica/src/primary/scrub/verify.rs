//! Verifies data that has no checksums yet, before a heal or a job copies it.
//!
//! The resulting copy replaces or outvotes the other replicas, so it must not spread silent
//! corruption. Each piece is compared with the other in-sync replicas. If there are none, it is
//! checked against its stored checksum, and the heal target may supply the correct data.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use brickd_repair::heal::checksums::{self, Checksums, Version};
use brickd_repair::heal::query::{if_exists, sum_query};
use brickd_repair::heal::scrub::{Mismatch, VoteOutcome, majority_vote};
use brickd_store::brick::store::handle_bucket;
use mortar_common::Gfid;
use tracing::warn;

use super::damaged::Damage;
use super::{DataMismatch, KeepVersions, ObjectFindings, SUM_BYTES, ScrubError, Scrubber, sum_of};
use crate::Replica;
use crate::primary::replica_client::ReplicaClient;

/// Verifies file data for one worker, reusing connections and checksums from file to file.
#[derive(Default)]
pub struct Verifier {
    /// Clients for the other in-sync replicas.
    clients: Arc<[ReplicaClient]>,
    /// The id of the epoch that lists them.
    epoch: Option<u64>,
    /// The most recently loaded checksum bucket, with its number.
    bucket: Option<(u32, BTreeMap<Gfid, Checksums>)>,
    /// The last piece that was verified in full, cached because a heal sends it in several blocks.
    verified: Option<(Gfid, u64)>,
}

/// Refuses to create conflicts during a verification, which would need a client session and free
/// space for the whole file.
struct NoVersions;

impl KeepVersions for NoVersions {
    fn keep(&self, _: &Scrubber<'_>, _: &DataMismatch) -> Result<(), ScrubError> {
        Err(ScrubError::NoVersions)
    }
}

impl Verifier {
    /// Verifies the primary's data in `range` of a file, and repairs it if needed. Compares the
    /// data with the other in-sync replicas or, if there are none, with the stored checksums. A
    /// repair may also take data from the out-of-sync replica `donor`. A file that cannot be
    /// repaired is listed as damaged, see [`super::DamagedFiles::contains`].
    ///
    /// A repair locks the file, so the caller must not hold any conflict key (request lock).
    ///
    /// # Errors
    /// Fails if the replica set has changed or this brick has failed.
    pub fn verify(
        &mut self,
        replica: &Replica,
        gfid: Gfid,
        range: Range<u64>,
        donor: Option<&ReplicaClient>,
    ) -> Result<(), ScrubError> {
        let Some(object) = if_exists(replica.store().object(gfid))? else {
            return Ok(());
        };
        if replica.integrity().covers(gfid, &range) {
            return Ok(());
        }
        let scrubber = self.scrubber(replica);
        let range = range.start..range.end.min(object.size);
        let starts = (range.start / SUM_BYTES * SUM_BYTES..range.end).step_by(SUM_BYTES as usize);
        for start in starts.filter(|_| !range.is_empty()) {
            let piece = start..(start + SUM_BYTES).min(object.size);
            if self.verified == Some((gfid, start)) {
                continue;
            }
            let is_sound = if scrubber.clients.is_empty() {
                self.verified = Some((gfid, start));
                self.matches_checksum(replica, gfid, &piece)
            } else {
                are_equal(
                    &scrubber,
                    gfid,
                    range.start.max(start)..range.end.min(piece.end),
                )
            };
            match is_sound {
                Ok(true) => {}
                Ok(false) | Err(ScrubError::Unreadable) => {
                    self.repair(&scrubber, gfid, piece, donor)?;
                    self.verified = Some((gfid, start));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns whether the file `gfid` has the same size on all in-sync replicas. This detects a
    /// truncated copy on the primary, which [`Verifier::verify`] misses. The caller must hold no
    /// conflict key (request lock).
    ///
    /// # Errors
    /// Fails if the replica set has changed or this brick has failed.
    pub fn has_one_size(&mut self, replica: &Replica, gfid: Gfid) -> Result<bool, ScrubError> {
        if replica.integrity().covers(gfid, &(0..u64::MAX)) {
            return Ok(true);
        }
        let scrubber = self.scrubber(replica);
        let compare = || {
            scrubber
                .sizes(gfid)
                .map(|it| majority_vote(&it) == VoteOutcome::Equal)
        };
        if compare()? {
            return Ok(true);
        }
        // A change may have been in flight.
        let guard = scrubber.lock_and_drain(gfid, &Mismatch::Attributes)?;
        let _guard = guard.ok_or(ScrubError::Changed)?;
        scrubber.check_running()?;
        let are_equal = compare()?;
        if !are_equal {
            warn!(
                %gfid,
                "a file is not copied for a migration or from a snapshot, because its replicas \
                 differ in size: run 'mortar volume heal VOLUME full', and see 'heal VOLUME info'"
            );
        }
        Ok(are_equal)
    }

    /// Returns whether `range` of a file is the same on all in-sync replicas, or `None` if there is
    /// no other. Repairs nothing and takes no conflict key, so the caller must hold off changes.
    ///
    /// # Errors
    /// Fails if the replica set has changed, or a replica cannot read the range.
    pub(crate) fn compare(
        &mut self,
        replica: &Replica,
        gfid: Gfid,
        range: Range<u64>,
    ) -> Result<Option<bool>, ScrubError> {
        let scrubber = self.scrubber(replica);
        match scrubber.clients.is_empty() {
            true => Ok(None),
            false => are_equal(&scrubber, gfid, range).map(Some),
        }
    }

    /// Returns the first offset in `range` at which any in-sync replica of a file has data.
    ///
    /// # Errors
    /// Fails if the replica set has changed or this brick has failed.
    pub fn next_data(
        &mut self,
        replica: &Replica,
        gfid: Gfid,
        range: Range<u64>,
    ) -> Result<Option<u64>, ScrubError> {
        self.scrubber(replica).data_of_any(gfid, range, 1)
    }

    /// Verifies, and repairs if needed, the parts of `range` in which the primary's file has a hole
    /// but another replica has data. The caller must hold no conflict key (request lock).
    ///
    /// # Errors
    /// Fails if the replica set has changed or this brick has failed.
    pub fn verify_holes(
        &mut self,
        replica: &Replica,
        gfid: Gfid,
        mut range: Range<u64>,
    ) -> Result<(), ScrubError> {
        while !replica.integrity().covers(gfid, &range)
            && let Some(start) = self.next_data(replica, gfid, range.clone())?
            && let Some(Some((_, len, is_hole))) =
                if_exists(replica.store().next_extent(gfid, start))?
        {
            range.start = start + len.min(SUM_BYTES);
            if is_hole {
                self.verify(replica, gfid, start..range.start, None)?;
            }
        }
        Ok(())
    }

    /// Forgets which file range was last verified, so that the next verification reads the data
    /// again.
    pub fn forget_verified(&mut self) {
        self.verified = None;
    }

    fn scrubber<'a>(&mut self, replica: &'a Replica) -> Scrubber<'a> {
        let (epoch, others) = replica.others_in_sync();
        if self.epoch.replace(epoch) != Some(epoch) || self.clients.len() != others.len() {
            self.clients = ReplicaClient::in_sync(replica, &others);
        }
        Scrubber {
            replica,
            scrub: Arc::default(),
            epoch,
            clients: Arc::clone(&self.clients),
            paused_at: Cell::new(mortar_sys::now()),
            has_skipped: Cell::new(false),
        }
    }

    /// Returns whether the local data in the file range `piece` matches the checksum stored by a
    /// scrub. Also returns `true` if the file's current version has no checksum for that range.
    fn matches_checksum(
        &mut self,
        replica: &Replica,
        gfid: Gfid,
        piece: &Range<u64>,
    ) -> Result<bool, ScrubError> {
        let store = replica.store();
        let version = if_exists(store.object(gfid))?.as_ref().map(Version::of);
        let stored = self.stored_checksums(replica, gfid);
        let stored = stored.filter(|stored| version.is_some_and(|it| stored.are_valid_for(it)));
        let Some(sum) = stored.and_then(|stored| stored.sums.get(&(piece.start / SUM_BYTES)))
        else {
            return Ok(true);
        };
        Ok(if_exists(store.checksum(gfid, piece.start, piece.end - piece.start))? == Some(*sum))
    }

    fn repair(
        &mut self,
        scrubber: &Scrubber<'_>,
        gfid: Gfid,
        piece: Range<u64>,
        donor: Option<&ReplicaClient>,
    ) -> Result<(), ScrubError> {
        let replica = scrubber.replica;
        let stored = self
            .stored_checksums(replica, gfid)
            .cloned()
            .unwrap_or_default();
        let mut findings = ObjectFindings {
            stored,
            ..ObjectFindings::default()
        };
        let suspected = scrubber.repair_piece(gfid, piece, &mut findings, donor)?;
        let is_corrupt = scrubber.clients.is_empty()
            && !suspected.is_empty()
            && !replica.damaged_files().contains(gfid)
            && scrubber.checksums_are_current(gfid, &findings.stored)?;
        if is_corrupt {
            replica.damaged_files().record(gfid, Damage::Mismatch)?;
        }
        scrubber.recheck(gfid, suspected, &mut findings, &NoVersions)?;
        scrubber.finish_object(gfid, &findings)?;
        if findings.repaired || replica.damaged_files().contains(gfid) {
            scrubber.store_as_due(gfid, &mut findings.stored);
            self.bucket = None;
        }
        Ok(())
    }

    fn stored_checksums(&mut self, replica: &Replica, gfid: Gfid) -> Option<&Checksums> {
        let number = handle_bucket(gfid);
        self.bucket.take_if(|(known, _)| *known != number);
        let load = || checksums::by_object(replica.store().load_checksums(number));
        let (_, objects) = self.bucket.get_or_insert_with(|| (number, load()));
        if !objects.contains_key(&gfid) {
            objects.insert(gfid, checksums::before_keep(objects, gfid)?);
        }
        objects.get(&gfid)
    }
}

/// Returns whether `range` of the file has the same checksum on all in-sync replicas. Takes no
/// lock, so a write in flight can cause a false mismatch.
fn are_equal(scrubber: &Scrubber<'_>, gfid: Gfid, range: Range<u64>) -> Result<bool, ScrubError> {
    let len = range.end - range.start;
    let own = if_exists(scrubber.replica.store().checksum(gfid, range.start, len))?;
    let sums = scrubber.collect_from_replicas(own, sum_query(gfid, range.start, len), sum_of)?;
    Ok(majority_vote(&sums) == VoteOutcome::Equal)
}
