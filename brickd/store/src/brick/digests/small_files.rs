//! Recovers the block checksums (*sums*) of a small file whose content does not match its *digest*,
//! the one checksum that is stored for it.
//!
//! The digest does not say which block is wrong. So the blocks of all replicas are combined until
//! their sums match it. The blocks themselves are then repaired like those of a large file.

use mortar_proto::data::BlockState;
use rustix::io::Errno;

use super::File;
use super::donors::{Donation, Standing};
use super::sums::{Condition, Sum, blocks_of, bytes_of, crc_of, sum_of};
use super::table::SmallDigest;
use crate::brick::open_brick::OpenBrick;

/// Maximum number of combinations of the replicas' blocks that are tried against a small file's
/// checksum. Each matches by chance once in 2^32 times.
const MIXTURES_MAX: usize = 1_024;

/// The block checksums of one replica's copy of a file. `None` stands for an unreadable block.
type Copy = Vec<Option<Sum>>;

/// Recovers the block checksums of a small file whose `copies` may each be partly damaged. Takes
/// each block's checksum from one of the copies, and returns a combination that matches the
/// whole-file checksum `digest`, or `None` if it finds none.
fn find_mixture(digest: SmallDigest, copies: &[Copy]) -> Option<Vec<Sum>> {
    let matches = |sums: &Vec<Sum>| crc_of(digest.size, sums) == digest.crc;
    let mut whole = copies.iter().filter_map(|it| it.iter().copied().collect());
    if let Some(sums) = whole.find(matches) {
        return Some(sums);
    }
    let choices = Vec::from_iter((0..copies.first()?.len()).map(|at| {
        let mut sums = Vec::from_iter(copies.iter().filter_map(|it| *it.get(at)?));
        sums.sort_unstable();
        sums.dedup();
        sums
    }));
    let count = choices
        .iter()
        .fold(1, |count, it| it.len().saturating_mul(count));
    let mixture = |mut number: usize| {
        Vec::from_iter(choices.iter().map(|sums| {
            let sum = sums[number % sums.len()];
            number /= sums.len();
            sum
        }))
    };
    (0..count.min(MIXTURES_MAX)).map(mixture).find(matches)
}

fn copy_of(donation: &Donation, size: u64) -> Copy {
    let blocks = blocks_of(&(0..size)).map(|index| {
        let data = &donation.block(index as usize)?.data;
        let bytes = bytes_of(&(index..index + 1), size);
        Some(sum_of(
            &data[..data.len().min((bytes.end - bytes.start) as usize)],
        ))
    });
    blocks.collect()
}

/// Returns the block checksums of another replica's copy of a file, or `None` unless that replica
/// is up to date and has verified all `size` bytes.
fn current_sums(donation: &Donation, size: u64) -> Option<Vec<Sum>> {
    let mut blocks = donation.blocks.blocks.iter();
    let is_current = donation.standing == Standing::Current
        && donation.blocks.size == size
        && blocks.all(|it| it.state() == BlockState::BlockVerified);
    copy_of(donation, size)
        .into_iter()
        .map(|it| it.filter(|_| is_current))
        .collect()
}

impl OpenBrick {
    /// Recovers the block checksums of a small file, which stores only a whole-file checksum, and
    /// repairs the file. Uses the other replicas' blocks if needed. If recovery fails, the file is
    /// marked as damaged; after an unclean stop, its content is accepted instead. The caller holds
    /// the file's `changing` lock.
    pub(super) fn load_small_file(&self, file: File<'_>) -> Result<(), Errno> {
        let Some(digest) = file.inode.sums.lock().unloaded() else {
            return Ok(());
        };
        let size = digest.size;
        let blocks = blocks_of(&(0..digest.size));
        let own = self.own_blocks(file, blocks.clone(), size)?;
        let own = Copy::from_iter(own.iter().map(|it| it.as_deref().map(sum_of)));
        let lost = file.losses().ranges()?;
        let without_lost = Copy::from_iter(blocks.clone().zip(&own).map(|(index, sum)| {
            match lost.overlaps(&bytes_of(&(index..index + 1), size)) {
                true => Some(0),
                false => *sum,
            }
        }));
        let mut copies = vec![without_lost, own];
        let mut sums = find_mixture(digest, &copies);
        if let Some(sums) = sums.take_if(|_| digest.condition == Condition::Unknown) {
            file.inode.sums.lock().load(digest, sums);
            return Ok(());
        }
        self.check_exists(file)?;
        let is_in_doubt = self.is_in_doubt(file.gfid()) && digest.condition == Condition::Unknown;
        if sums.is_none() {
            let donations = self.fetch(file, 0..size, is_in_doubt);
            copies.extend(donations.iter().map(|it| copy_of(it, size)));
            sums = find_mixture(digest, &copies)
                .or_else(|| donations.iter().find_map(|it| current_sums(it, size)));
        }
        let own = &copies[0];
        let unreadable = blocks.zip(own).filter(|it| it.1.is_none());
        let unreadable = Vec::from_iter(unreadable.map(|(at, _)| bytes_of(&(at..at + 1), size)));
        match sums {
            Some(sums) => return self.repair_small_file(file, digest, sums),
            None if is_in_doubt => {
                file.losses().record_all(unreadable)?;
                let sums = Vec::from_iter(own.iter().map(|it| it.unwrap_or(0)));
                self.count_adoption(file.gfid(), sums.len() as u64);
                self.change_sums(file.inode, |it| it.load(digest, sums));
            }
            None if unreadable.is_empty() && digest.condition == Condition::Unknown => {
                tracing::warn!(brick = %self.path.display(), gfid = %file.gfid(),
                    "a file does not match its checksum on this brick: reads fail with EIO until \
                     it is repaired or overwritten");
                self.change_sums(file.inode, |it| it.mark_damaged());
                self.sync_sums(file)?;
            }
            None => {}
        }
        Ok(())
    }

    /// Repairs all blocks of a small file that do not match `sums`, its recovered block checksums.
    /// The repair cannot be deferred, because only the whole-file checksum `digest` is stored on
    /// disk and `sums` is lost when the inode leaves the cache.
    fn repair_small_file(
        &self,
        file: File<'_>,
        digest: SmallDigest,
        sums: Vec<Sum>,
    ) -> Result<(), Errno> {
        if digest.condition == Condition::Damaged {
            // Otherwise the wrong blocks would be adopted after an unclean stop, if the donor fails
            // now.
            let own = self.own_blocks(file, blocks_of(&(0..digest.size)), digest.size)?;
            let wrong = (0..).zip(own.iter().zip(&sums));
            let wrong = wrong
                .filter(|(_, (own, sum))| **sum != 0 && own.as_deref().map(sum_of) != Some(**sum));
            let wrong = wrong.map(|(at, _)| bytes_of(&(at..at + 1), digest.size));
            file.losses().record_all(wrong.collect())?;
        }
        self.change_sums(file.inode, |it| it.load(digest, sums));
        self.repair(file, 0..digest.size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_with_different_faults_are_combined() {
        let digest = SmallDigest {
            size: 9_000,
            crc: crc_of(9_000, &[1, 2, 3]),
            condition: Condition::Unknown,
        };
        let own = vec![Some(1), Some(7), None];
        assert_eq!(find_mixture(digest, std::slice::from_ref(&own)), None);
        let copies = [own, vec![Some(8), Some(2), Some(3)]];
        assert_eq!(find_mixture(digest, &copies), Some(vec![1, 2, 3]));
    }
}
