//! Fetches blocks for a repair from the other replicas (*donors*), and supplies this brick's blocks
//! to them.

use std::ops::Range;

use mortar_common::Gfid;
use mortar_proto::data::{BlockState, RawBlock, RawBlocks};
use rustix::io::Errno;

use super::File;
use super::sums::{SMALL_BYTES_MAX, blocks_of, bytes_of, sum_of};
use super::table::Lookup;
use crate::brick::open_brick::OpenBrick;

/// Maximum number of bytes that a repair fetches from another replica at a time.
pub(super) const FETCH_BYTES_MAX: u64 = SMALL_BYTES_MAX;

/// How up to date another replica's copy of some blocks is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Standing {
    /// The replica may lack acknowledged changes.
    Stale,
    /// The replica has every acknowledged change, and may have applied later ones.
    InSync,
    /// The replica has every acknowledged change, and has been sent no other.
    Current,
}

/// Another replica's copy of some blocks.
pub struct Donation {
    /// How current the copy is.
    pub standing: Standing,
    /// The blocks, each with whether it matches its checksum there.
    pub blocks: RawBlocks,
}

impl Donation {
    /// Returns the block at position `at` among those requested from another replica for a repair,
    /// or `None` if that replica could not read the block.
    pub(super) fn block(&self, at: usize) -> Option<&RawBlock> {
        let block = self.blocks.blocks.get(at);
        block.filter(|it| it.state() != BlockState::BlockUnreadable)
    }
}

/// Fetches blocks from the other replicas of the set.
pub trait Donors: Send + Sync {
    /// Fetches the range `bytes` of the file `gfid` from each reachable replica that is at least as
    /// up to date as `least`. The caller may be applying a change or holding the locks that order
    /// conflicting changes, so an implementation must not wait for changes or for those locks.
    fn fetch(&self, gfid: Gfid, bytes: Range<u64>, least: Standing) -> Vec<Donation>;
}

impl OpenBrick {
    /// Fetches the range `bytes` of `file` from the other replicas, for a repair. The caller holds
    /// the file's `changing` lock. `is_in_doubt` means that an unclean stop may have outdated the
    /// local checksums. Only in-sync replicas are then queried, because a stale replica's data
    /// could match such a checksum.
    pub(super) fn fetch(
        &self,
        file: File<'_>,
        bytes: Range<u64>,
        is_in_doubt: bool,
    ) -> Vec<Donation> {
        let least = match is_in_doubt && !mortar_sys::is_planted("trust-stale-donor") {
            true => Standing::InSync,
            false => Standing::Stale,
        };
        let donors = self.digests.donors.lock().clone();
        let mut donations = donors.map_or_else(Vec::new, |it| it.fetch(file.gfid(), bytes, least));
        let data_counter = file.inode.state().data_counter;
        for donation in &mut donations {
            if donation.standing == Standing::InSync && donation.blocks.data_counter == data_counter
            {
                donation.standing = Standing::Current;
            }
        }
        donations
    }

    pub(super) fn raw_blocks(&self, gfid: Gfid, bytes: Range<u64>) -> Result<RawBlocks, Errno> {
        if bytes.end.saturating_sub(bytes.start) > FETCH_BYTES_MAX {
            return Err(Errno::INVAL);
        }
        let (inode, fd) = self.file(gfid)?;
        let file = File::new(&inode, &fd);
        self.try_load(file)?;
        let size_on_disk = file.size_on_disk()?;
        let size = inode.sums.lock().size(size_on_disk);
        let blocks = blocks_of(&(bytes.start..bytes.end.min(size)));
        let sums = match self.look_up(&inode, blocks.clone())? {
            Lookup::Found(expected) => expected.sums,
            Lookup::Absent | Lookup::Unloaded(_) => Vec::new(),
        };
        let own = self.own_blocks(file, blocks.clone(), size)?;
        let lost = file.losses().ranges()?;
        let raw = own.into_iter().zip(blocks).enumerate();
        let raw = raw.map(|(at, (data, index))| {
            let is_lost = lost.overlaps(&bytes_of(&(index..index + 1), size));
            let state = match &data {
                None => BlockState::BlockUnreadable,
                Some(data) if !is_lost && sums.get(at) == Some(&sum_of(data)) => {
                    BlockState::BlockVerified
                }
                Some(_) => BlockState::BlockUnverified,
            };
            RawBlock {
                state: state.into(),
                data: data.unwrap_or_default(),
            }
        });
        Ok(RawBlocks {
            blocks: raw.collect(),
            size,
            data_counter: inode.state().data_counter,
            has_page_cache: self.digests.is_allowed() && self.digests.doubt.has_page_cache(),
            ..RawBlocks::default()
        })
    }
}
