//! Replaces the blocks that do not match their checksums (*sums*).
//!
//! A repair changes only this replica, and only to what it should already have. So it needs no
//! conflict key and no change number, and works in every role. Bytes that match a nonzero sum are
//! right, whichever replica has them. Any other bytes need a replica that is current and verifies
//! them. If there is neither, the primary may still order a write of what an in-sync replica has.

use std::ops::Range;
use std::os::fd::AsFd;

use bytes::Bytes;
use mortar_common::Gfid;
use mortar_common::destruction::Site;
use mortar_proto::data::{BlockState, Presence};
use mortar_sys::is_planted;
use rustix::io::Errno;

use super::File;
use super::donors::{Donation, FETCH_BYTES_MAX, Standing};
use super::sums::{Sum, blocks_of, bytes_of, pieces, sum_of};
use super::table::{Expected, Lookup, Wanted};
use crate::brick::apply::punch;
use crate::brick::durable;
use crate::brick::inode_cache::Dirty;
use crate::brick::open_brick::OpenBrick;
use crate::brick::xattr::{self, XattrTarget};
use crate::steps::BLOCK_BYTES;

/// Maximum number of files whose repair is retried. A read or a scrub repairs the others.
const QUEUED_REPAIRS_MAX: usize = 1_024;
const QUEUED_ATTEMPTS_MAX: u8 = 30;

/// Tries to restore a lost range of a file by a replicated write of what an in-sync replica has.
/// Only a primary can do that. It is called without any lock.
pub type Rewrite<'a> = &'a dyn Fn(Gfid, Range<u64>);

/// A block that fails its checksum, is unreadable, or is recorded as lost.
struct Suspect {
    index: u64,
    bytes: Range<u64>,
    sum: Sum,
    /// Whether bytes that match `sum` are certainly right. A checksum of 0 may only mean that none
    /// was stored.
    is_sum_proof: bool,
    /// The block's bytes on this brick; `None` if the disk cannot read them.
    own: Option<Bytes>,
    is_lost: bool,
}

/// What can show that another replica's bytes are right.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Evidence {
    /// The bytes match the local checksum, or an up-to-date replica has verified them.
    SumOrDonor,
    /// Only an up-to-date replica's verification counts. The local checksum may be the damaged
    /// part, and as old as the bytes of a stale replica.
    DonorOnly,
}

/// What a repair does with a [`Suspect`] block.
enum Verdict {
    /// The local bytes match the checksum after all.
    Intact,
    Replace(Bytes),
    /// The local bytes are taken to be newer than the checksum, which is replaced with this one.
    Adopt(Sum),
    Lose,
    /// The block stays unreadable.
    Leave,
}

impl Suspect {
    fn len(&self) -> usize {
        (self.bytes.end - self.bytes.start) as usize
    }

    /// Returns the data with which to repair this block: the block at index `at` in `donation`,
    /// another replica's reply. Returns `None` unless that replica is up to date and has verified
    /// the data, or `evidence` accepts a match with the local checksum as proof. `is_in_doubt`
    /// means that an unclean stop may have outdated the checksums, which makes the test stricter.
    fn take_from(
        &self,
        (donation, at): (&Donation, usize),
        evidence: Evidence,
        is_in_doubt: bool,
    ) -> Option<Bytes> {
        let block = donation.block(at)?;
        if is_in_doubt && block.data.len() < self.len() {
            return None;
        }
        let mut bytes = block.data.to_vec();
        bytes.resize(self.len(), 0);
        let sum = sum_of(&bytes);
        // After a crash, the donor may lack both the block and its sum.
        let is_current = donation.standing == Standing::Current
            && block.state() == BlockState::BlockVerified
            && block.data.len() == self.len()
            && !(is_in_doubt && sum == 0);
        let is_proven = evidence == Evidence::SumOrDonor && self.is_sum_proof && sum == self.sum;
        (is_current || is_proven && !is_planted("repair-only-from-current")).then(|| bytes.into())
    }

    /// Returns whether an in-sync replica holds verified data for this block that does not match
    /// the local checksum. `donations` are the other replicas' replies, and `at` is the block's
    /// index in each reply.
    fn is_contradicted(&self, donations: &[Donation], at: usize) -> bool {
        let fresh = donations.iter().filter(|it| it.standing > Standing::Stale);
        let mut blocks = fresh.filter_map(|it| it.block(at));
        blocks.any(|it| it.state() == BlockState::BlockVerified && sum_of(&it.data) != self.sum)
    }

    fn verdict(&self, donated: Option<Bytes>, is_in_doubt: bool) -> Verdict {
        let own = self.own.as_deref().map(sum_of);
        match (own, donated) {
            _ if self.is_sum_proof && own == Some(self.sum) => Verdict::Intact,
            (Some(own), Some(_)) if is_in_doubt && is_planted("adopt-despite-donor") => {
                Verdict::Adopt(own)
            }
            (_, Some(bytes)) => Verdict::Replace(bytes),
            (Some(own), None) if !self.is_lost && is_in_doubt => Verdict::Adopt(own),
            (Some(_), None) if !self.is_lost => Verdict::Lose,
            (Some(_) | None, None) => Verdict::Leave,
        }
    }
}

impl OpenBrick {
    /// Repairs each block in `range` of `file` that fails its checksum, from another replica.
    /// Failing that, it recomputes a checksum that an unclean stop may have outdated, or else
    /// records the block as lost. The caller holds the file's `changing` lock.
    pub(super) fn repair(&self, file: File<'_>, range: Range<u64>) -> Result<(), Errno> {
        self.restore_size(file)?;
        self.load_small_file(file)?;
        let len = file.inode.sums.lock().covered().map_or(0, |it| it.0);
        let blocks = blocks_of(&(range.start..range.end.min(len)));
        for piece in pieces(blocks, FETCH_BYTES_MAX / BLOCK_BYTES) {
            if let Lookup::Found(expected) = self.look_up(file.inode, piece)? {
                self.repair_piece(file, &expected)?;
            }
        }
        Ok(())
    }

    /// Queues the file `gfid`, which has lost (unreadable) blocks, for another repair attempt.
    /// Another replica may have up-to-date copies of those blocks by then.
    pub(in crate::brick) fn queue_repair(&self, gfid: Gfid) {
        let mut queued = self.digests.repairs.lock();
        if queued.len() < QUEUED_REPAIRS_MAX {
            queued.entry(gfid).or_insert(QUEUED_ATTEMPTS_MAX);
        }
    }

    /// Tries once more to repair the lost blocks of each queued file from the other replicas, and
    /// then by `rewrite`. Stops when `may_continue` returns `false`.
    pub(super) fn retry_repairs(&self, rewrite: Rewrite<'_>, may_continue: &dyn Fn() -> bool) {
        let files = Vec::from_iter(self.digests.repairs.lock().keys().copied());
        for gfid in files.into_iter().take_while(|_| may_continue()) {
            let is_over = self.repair_losses(gfid, rewrite).unwrap_or(true);
            let mut queued = self.digests.repairs.lock();
            match queued.get_mut(&gfid) {
                Some(attempts @ 2..) if !is_over => *attempts -= 1,
                Some(_) | None => _ = queued.remove(&gfid),
            }
        }
    }

    /// Tries to repair the byte ranges of the file `gfid` that are recorded as lost, and returns
    /// whether all were repaired. Stops at the first part that cannot be repaired.
    fn repair_losses(&self, gfid: Gfid, rewrite: Rewrite<'_>) -> Result<bool, Errno> {
        let (inode, fd) = self.file(gfid)?;
        let file = File::new(&inode, &fd);
        let mut offset = 0;
        while let Some(lost) = file.losses().ranges()?.first_in(&(0..u64::MAX)) {
            if lost.start < offset {
                return Ok(false);
            }
            offset = lost.end.min(lost.start.saturating_add(FETCH_BYTES_MAX));
            let piece = lost.start..offset;
            let changing = inode.changing.lock();
            self.repair(file, piece.clone())?;
            drop(changing);
            if file.losses().ranges()?.overlaps(&piece) {
                rewrite(gfid, piece);
            }
        }
        Ok(true)
    }

    /// Extends `file` to its recorded size, if it was truncated outside of Mortar. The missing data
    /// is recorded as lost, so that the zeros do not get valid checksums after an unclean stop.
    pub(super) fn restore_size(&self, file: File<'_>) -> Result<(), Errno> {
        let Some((len, _)) = file.inode.sums.lock().covered() else {
            return Ok(());
        };
        let size_on_disk = file.size_on_disk()?;
        if size_on_disk >= len {
            return Ok(());
        }
        self.check_exists(file)?;
        tracing::warn!(brick = %self.path.display(), gfid = %file.gfid(), size = len, size_on_disk,
            "a file was truncated on this brick, outside of Mortar");
        let mut missing = blocks_of(&(size_on_disk..len));
        let mut lost = Vec::new();
        if file.inode.sums.lock().unloaded().is_some() {
            missing = 0..0;
            self.change_sums(file.inode, |it| it.mark_damaged());
        }
        while let Some(start) = self.find_sum(file.inode, missing.clone(), Wanted::Nonzero)? {
            let end = self.find_sum(file.inode, start..missing.end, Wanted::Zero)?;
            missing.start = end.unwrap_or(missing.end);
            lost.push(bytes_of(&(start..missing.start), len));
        }
        self.sync_sums(file)?;
        file.losses().record_all(lost)?;
        self.queue_repair(file.gfid());
        self.unseen(file, || rustix::fs::ftruncate(file.fd, len))
    }

    fn repair_piece(&self, file: File<'_>, expected: &Expected) -> Result<(), Errno> {
        let suspects = self.suspects(file, expected)?;
        let (Some(first), Some(last)) = (suspects.first(), suspects.last()) else {
            return Ok(());
        };
        self.check_exists(file)?;
        let gfid = file.gfid();
        let is_in_doubt = self.is_in_doubt(file.gfid());
        let donations = self.fetch(file, first.bytes.start..last.bytes.end, is_in_doubt);
        let has_sound_sums = !self.digests.arrays.has_gaps(self.private.as_fd(), gfid)?;
        let mut replaced = Vec::new();
        let mut regained = Vec::new();
        let mut lost = Vec::new();
        let mut adopted = 0;
        for suspect in &suspects {
            let at = (suspect.index - first.index) as usize;
            let evidence = match has_sound_sums && !suspect.is_contradicted(&donations, at) {
                true => Evidence::SumOrDonor,
                false => Evidence::DonorOnly,
            };
            let mut donated = donations.iter();
            let donated = donated.find_map(|it| suspect.take_from((it, at), evidence, is_in_doubt));
            match suspect.verdict(donated, is_in_doubt) {
                Verdict::Intact => regained.push(suspect.bytes.clone()),
                Verdict::Replace(bytes) => replaced.push((suspect, bytes)),
                Verdict::Adopt(sum) => {
                    self.change_sums(file.inode, |it| it.set(suspect.index, sum));
                    adopted += 1;
                }
                Verdict::Lose => lost.push(suspect.bytes.clone()),
                Verdict::Leave => {}
            }
        }
        if adopted > 0 {
            self.count_adoption(gfid, adopted);
        }
        if !lost.is_empty() {
            self.sync_sums(file)?;
            file.losses().record_all(lost)?;
            self.queue_repair(gfid);
        }
        if !replaced.is_empty() {
            self.replace_blocks(file, &replaced, is_in_doubt)?;
        }
        regained.extend(replaced.iter().map(|it| it.0.bytes.clone()));
        file.losses().clear_all(&regained)
    }

    fn suspects(&self, file: File<'_>, expected: &Expected) -> Result<Vec<Suspect>, Errno> {
        let own = self.own_blocks(file, expected.blocks(), expected.len)?;
        let lost = file.losses().ranges()?;
        let all = expected.blocks().zip(&expected.sums).zip(own);
        let all = all.map(|((index, sum), own)| {
            let bytes = bytes_of(&(index..index + 1), expected.len);
            let is_lost = lost.overlaps(&bytes);
            Suspect {
                index,
                bytes,
                sum: *sum,
                is_sum_proof: *sum != 0 || expected.vouches_for_zeros() && !is_lost,
                own,
                is_lost,
            }
        });
        let is_suspect = |it: &Suspect| it.is_lost || it.own.as_deref().map(sum_of) != Some(it.sum);
        Ok(all.filter(is_suspect).collect())
    }

    /// Durably overwrites damaged blocks of `file` with the correct data in `replaced`. After a
    /// crash during the write, the blocks still fail their checksums. `is_in_doubt` means that an
    /// unclean stop may have outdated the file's checksums.
    fn replace_blocks(
        &self,
        file: File<'_>,
        replaced: &[(&Suspect, Bytes)],
        is_in_doubt: bool,
    ) -> Result<(), Errno> {
        let gfid = file.gfid();
        let unreadable = Vec::from_iter(replaced.iter().filter(|it| it.0.own.is_none()));
        match unreadable.is_empty() {
            true => Site::DifferingRange.record(gfid),
            false => Site::BadBlock.record(gfid),
        }
        self.unseen(file, || {
            for (suspect, bytes) in replaced {
                // The kernel reads a block before it overwrites a part of it.
                if suspect.own.is_none() && suspect.len() < BLOCK_BYTES as usize {
                    punch(file.fd, suspect.bytes.start, BLOCK_BYTES)?;
                }
                durable::write_all(file.fd, suspect.bytes.start, bytes)?;
                self.change_sums(file.inode, |it| it.set(suspect.index, sum_of(bytes)));
            }
            Ok(())
        })?;
        self.sync_sums(file)
            .inspect_err(|error| self.fail_unless_transient("syncing a repaired file", *error))?;
        for (suspect, _) in &unreadable {
            if self.read_direct(gfid, suspect.bytes.start) == Err(Errno::IO) {
                let what = format!(
                    "a bad block of file {gfid} is still unreadable after it was rewritten"
                );
                self.fail(&what, Errno::IO);
                return Err(Errno::IO);
            }
        }
        let brick = self.path.display();
        let blocks = replaced.len() as u64;
        if is_in_doubt && unreadable.is_empty() && replaced.iter().all(|it| !it.0.is_lost) {
            tracing::info!(%brick, %gfid, blocks,
                "after an unclean stop, blocks of a file could not be verified against their \
                 checksums and were replaced with another replica's data");
        } else {
            tracing::warn!(%brick, %gfid, blocks,
                "damaged blocks of a file were repaired from another replica: check this brick's \
                 disk");
            self.count_repair(gfid, blocks, unreadable.len() as u64);
        }
        Ok(())
    }

    /// Runs `change`, a write to the data of `file`, and then restores the file's mtime and
    /// capabilities, so that clients do not notice the write.
    fn unseen(
        &self,
        file: File<'_>,
        change: impl FnOnce() -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let target = XattrTarget::Fd(file.fd.as_fd());
        let has_capability = || file.inode.state().presence & Presence::Capability as u32 != 0;
        let capability = has_capability().then(|| xattr::get_all(target, xattr::CAPABILITY));
        let changed = change();
        self.update(file.inode, |state| state.mark_dirty(Dirty::Times));
        self.restore_mtime(file.inode);
        if let Some(Ok(value)) = capability.filter(|_| has_capability()) {
            xattr::set(target, xattr::CAPABILITY, &value)?;
        }
        changed
    }
}
