//! Verifies the primary's content before a heal or a migration copies it.
//!
//! Such a copy replaces or outvotes the other replicas, so it must not spread silent corruption.
//! Each piece is compared with the other replicas in sync. Without any, it is compared with its stored
//! checksum, and the target of the heal can supply the right bytes.

use std::cell::Cell;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use mortar_common::{BrickId, Gfid};

use super::damaged::Damage;
use super::{Differing, KeepVersions, SUM_BYTES, ScrubError, Scrubber, Seen, sum_of};
use crate::brick::store::handle_bucket;
use crate::heal::checksums::{self, Checksums, Version};
use crate::heal::query::{ask_sum, found};
use crate::heal::scrub::{Judgement, judge};
use crate::replica::Replica;
use crate::replica::primary::asker::Asker;

/// The connections and checksums that one worker reuses from file to file.
#[derive(Default)]
pub struct Verifier {
    /// The other replicas in sync.
    copies: Arc<[Asker]>,
    /// The checksums of the last directory of handles that was needed.
    bucket: Option<(u32, HashMap<Gfid, Checksums>)>,
    /// The last piece that was verified as a whole. A heal sends it in several blocks.
    verified: Option<(Gfid, u64)>,
}

/// A verification makes no conflicts: that takes a client session, and room for the whole file.
struct NoVersions;

impl KeepVersions for NoVersions {
    fn keep(&self, _: &Scrubber<'_>, _: &Differing) -> Result<(), ScrubError> {
        Err(ScrubError::NoVersions)
    }
}

impl Verifier {
    /// Verifies the pieces that overlap `range`, and repairs them. What cannot be repaired is listed,
    /// see [`Replica::is_damaged`]. The caller must hold no key.
    ///
    /// # Errors
    /// The set has changed, or this brick has failed.
    pub fn verify(
        &mut self,
        replica: &Arc<Replica>,
        gfid: Gfid,
        range: Range<u64>,
        donor: Option<&Asker>,
    ) -> Result<(), ScrubError> {
        let Some(object) = found(replica.store().object(gfid))? else {
            return Ok(());
        };
        let scrubber = self.scrubber(replica);
        let range = range.start..range.end.min(object.size);
        let starts = (range.start / SUM_BYTES * SUM_BYTES..range.end).step_by(SUM_BYTES as usize);
        for start in starts.filter(|_| !range.is_empty()) {
            let piece = start..(start + SUM_BYTES).min(object.size);
            if self.verified == Some((gfid, start)) {
                continue;
            }
            let is_sound = if scrubber.copies.is_empty() {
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

    fn scrubber<'a>(&mut self, replica: &'a Arc<Replica>) -> Scrubber<'a> {
        let (epoch, others) = replica.others_in_sync();
        let known: Vec<BrickId> = self.copies.iter().map(Asker::copy).collect();
        if known != others {
            self.copies = others.iter().map(|it| Asker::new(replica, *it)).collect();
        }
        Scrubber {
            replica,
            scrub: Arc::default(),
            epoch,
            copies: Arc::clone(&self.copies),
            rested: Cell::new(Instant::now()),
        }
    }

    /// True as well if the file's present version has no checksum.
    fn matches_checksum(
        &mut self,
        replica: &Replica,
        gfid: Gfid,
        piece: &Range<u64>,
    ) -> Result<bool, ScrubError> {
        let store = replica.store();
        let version = found(store.object(gfid))?.as_ref().map(Version::of);
        let stored = self.stored(replica, gfid);
        let stored = stored.filter(|stored| version.is_some_and(|it| stored.are_valid_for(it)));
        let Some(sum) = stored.and_then(|stored| stored.sums.get(&(piece.start / SUM_BYTES)))
        else {
            return Ok(true);
        };
        Ok(found(store.sum(gfid, piece.start, piece.end - piece.start))? == Some(*sum))
    }

    fn repair(
        &mut self,
        scrubber: &Scrubber<'_>,
        gfid: Gfid,
        piece: Range<u64>,
        donor: Option<&Asker>,
    ) -> Result<(), ScrubError> {
        let replica = scrubber.replica;
        let stored = self.stored(replica, gfid).cloned().unwrap_or_default();
        let mut seen = Seen {
            stored,
            ..Seen::default()
        };
        let suspected = scrubber.repair_piece(gfid, piece, &mut seen, donor)?;
        let is_corrupt = scrubber.copies.is_empty()
            && !suspected.is_empty()
            && !replica.is_damaged(gfid)
            && scrubber.are_valid(gfid, &seen.stored)?;
        if is_corrupt {
            replica.list_damage(gfid, Damage::Mismatch)?;
        }
        scrubber.look_again(gfid, suspected, &mut seen, &NoVersions)?;
        scrubber.conclude(gfid, &seen)?;
        if seen.repaired || replica.is_damaged(gfid) {
            scrubber.store_as_due(gfid, &mut seen.stored);
            self.bucket = None;
        }
        Ok(())
    }

    fn stored(&mut self, replica: &Replica, gfid: Gfid) -> Option<&Checksums> {
        let number = handle_bucket(gfid);
        self.bucket.take_if(|(known, _)| *known != number);
        let load = || checksums::by_object(replica.store().load_sums(number));
        let (_, objects) = self.bucket.get_or_insert_with(|| (number, load()));
        objects.get(&gfid)
    }
}

/// A first look, without the file's key: a write in flight makes equal replicas look different.
fn are_equal(scrubber: &Scrubber<'_>, gfid: Gfid, range: Range<u64>) -> Result<bool, ScrubError> {
    let len = range.end - range.start;
    let own = found(scrubber.replica.store().sum(gfid, range.start, len))?;
    let sums = scrubber.with_others(own, ask_sum(gfid, range.start, len), sum_of)?;
    Ok(judge(&sums) == Judgement::Equal)
}
