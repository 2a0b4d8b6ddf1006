//! The scrub's walk over all objects: selects the objects that are due, throttles the work, and
//! stores checksums.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use brickd_repair::heal::checksums::{self, Checksums};
use brickd_repair::heal::healer::next_chunk;
use brickd_repair::heal::scrub::ScrubScope;
use brickd_store::brick::store::handle_bucket;
use mortar_common::Gfid;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{FileSums, Op, StoreSums};

use super::damaged::DAMAGED_BUCKET;
use super::{Compared, KeepVersions, ScrubError, Scrubber};

/// Maximum length of one pause. A scrub pauses for as long as it has worked, so it uses at most
/// half of a disk's time.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Interval at which new checksums are stored. An interrupted scrub resumes after the stored ones.
const STORE_EVERY: Duration = Duration::from_secs(10);

/// The checksums of the handle directory that is being walked.
struct Bucket {
    number: u32,
    /// Stored checksums of objects that the walk has not reached yet, or that no longer exist.
    unvisited: BTreeMap<Gfid, Checksums>,
    visited: Vec<(Gfid, Checksums)>,
    /// Records of the objects compared since `stored_at`.
    unstored: Vec<FileSums>,
    stored_at: Instant,
    has_changed: bool,
}

/// Whether all objects have checksums.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coverage {
    Complete,
    /// All that the walk has passed do.
    Growing,
    Incomplete,
}

impl Scrubber<'_> {
    pub(super) fn compare_all(&self, versions: &dyn KeepVersions) -> Result<(), ScrubError> {
        let store = &**self.replica.store();
        let mut unused: BTreeSet<u32> = store.checksum_buckets().into_iter().collect();
        unused.remove(&DAMAGED_BUCKET);
        // The walk goes from the newest object to the oldest.
        let mut bucket = self.open_bucket(u32::MAX);
        let mut after = None;
        let mut coverage = match self.begin_coverage()? {
            true => Coverage::Growing,
            false => Coverage::Complete,
        };
        loop {
            let first = bucket.number;
            let chunk = next_chunk(store, after, &|at| at <= first, &|| {
                self.check_running().is_err()
            })?;
            self.check_running()?;
            let Some(last) = chunk.back() else {
                self.close_bucket(bucket)?;
                if coverage == Coverage::Growing {
                    self.end_coverage()?;
                }
                let remove = |number| self.store_sums(number, Vec::new(), StoreMode::Replace);
                return unused.into_iter().try_for_each(remove);
            };
            after = Some(*last);
            for gfid in chunk {
                let number = handle_bucket(gfid);
                unused.remove(&number);
                if number != bucket.number {
                    self.close_bucket(bucket)?;
                    bucket = self.open_bucket(number);
                }
                self.visit(gfid, (&mut bucket, &mut coverage), versions)?;
            }
        }
    }

    fn visit(
        &self,
        gfid: Gfid,
        (bucket, coverage): (&mut Bucket, &mut Coverage),
        versions: &dyn KeepVersions,
    ) -> Result<(), ScrubError> {
        let stored = bucket
            .unvisited
            .remove(&gfid)
            .or_else(|| checksums::before_keep(&bucket.unvisited, gfid))
            .unwrap_or_default();
        let now_secs = SystemTime::UNIX_EPOCH
            .elapsed()
            .map_or(0, |since| since.as_secs());
        let is_covered = *coverage == Coverage::Complete || self.is_covered(gfid)?;
        if let ScrubScope::Due(interval) = self.scrub.scope()
            && is_covered
            && !stored.is_due(now_secs, interval)
        {
            bucket.visited.push((gfid, stored));
            return Ok(());
        }
        self.throttle()?;
        let findings = self.scrub.finding_count();
        let found = self.compare(gfid, stored, versions)?;
        self.scrub.add_compared(1);
        // A faulty object stays due, so that the next scrub reports it again. A repaired object
        // gets its checksums in that scrub.
        let (mut found, is_sound) = match found {
            Compared::Sound(sums) => (sums, self.scrub.finding_count() == findings),
            Compared::Faulty(sums) => (sums, false),
        };
        let may_cover =
            self.scrub.finding_count() == findings && !self.replica.damaged_files().contains(gfid);
        if !(is_covered || may_cover && self.cover(gfid)?) {
            *coverage = Coverage::Incomplete;
        }
        found.scrubbed_secs = if is_sound { now_secs } else { 0 };
        bucket.unstored.extend(found.records(gfid));
        bucket.visited.push((gfid, found));
        bucket.has_changed = true;
        if bucket.stored_at.elapsed() >= STORE_EVERY {
            let records = std::mem::take(&mut bucket.unstored);
            self.store_sums(bucket.number, records, StoreMode::Append)?;
            bucket.stored_at = mortar_sys::now();
        }
        Ok(())
    }

    fn open_bucket(&self, number: u32) -> Bucket {
        Bucket {
            number,
            unvisited: checksums::by_object(self.replica.store().load_checksums(number)),
            visited: Vec::new(),
            unstored: Vec::new(),
            stored_at: mortar_sys::now(),
            has_changed: false,
        }
    }

    /// Saves the checksums of a group of objects (`bucket`) once all of them are scrubbed. The
    /// group shares one checksum file, which is rewritten on all replicas to drop outdated records.
    /// Does nothing if no checksum has changed and no object is gone.
    fn close_bucket(&self, bucket: Bucket) -> Result<(), ScrubError> {
        if !bucket.has_changed && bucket.unvisited.is_empty() {
            return Ok(());
        }
        let objects = bucket.visited.iter();
        let records = objects.flat_map(|(gfid, sums)| sums.records(*gfid));
        self.store_sums(bucket.number, records.collect(), StoreMode::Replace)
    }

    /// Stores checksum `records` in checksum file number `bucket`, appending or replacing according
    /// to `mode`. The other replicas store them too, so that they survive a failover.
    fn store_sums(
        &self,
        bucket: u32,
        records: Vec<FileSums>,
        mode: StoreMode,
    ) -> Result<(), ScrubError> {
        for (at, files) in checksums::batches(records.into_iter())
            .into_iter()
            .enumerate()
        {
            let sums = StoreSums {
                bucket,
                files,
                replace: mode == StoreMode::Replace && at == 0,
            };
            self.replica.store().store_checksums(&sums);
            for client in self.clients.iter() {
                let op = Some(OpKind::StoreSums(sums.clone()));
                client.query(vec![Op { op }])?;
            }
        }
        Ok(())
    }

    pub(super) fn throttle(&self) -> Result<(), ScrubError> {
        mortar_sys::sleep(self.paused_at.get().elapsed().min(PAUSE_MAX));
        self.paused_at.set(mortar_sys::now());
        self.check_running()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StoreMode {
    Append,
    Replace,
}
