//! The brick's implementation of [`HealSource`]: the reads that self-heal and scrub need.

use std::collections::HashMap;
use std::os::fd::AsFd;

use mortar_common::Gfid;
use mortar_proto::data::{Extent, FileSums, HealObjectStep, StoreSums};
use rustix::io::Errno;

use super::{Brick, BrickError, HealSource, SpaceClass, Store, lost_ranges, preallocation};

impl HealSource for Brick {
    fn heal_object(&self, gfid: Gfid) -> Result<HealObjectStep, BrickError> {
        self.inner
            .heal_source(gfid)
            .map_err(|error| self.object_error(error, "reading", gfid))
    }

    fn next_extent(&self, gfid: Gfid, offset: u64) -> Result<Option<(u64, u64, bool)>, BrickError> {
        let found = self.inner.next_extent(gfid, offset);
        found.map_err(|error| self.object_error(error, "reading the extents of", gfid))
    }

    fn checksum(&self, gfid: Gfid, offset: u64, len: u64) -> Result<u64, BrickError> {
        self.inner
            .checksum(gfid, offset, len)
            .map_err(|error| self.read_error(error, gfid))
    }

    fn preallocated_ranges(&self, gfid: Gfid) -> Result<Vec<Extent>, BrickError> {
        let ranges = match self.inner.file(gfid) {
            Err(Errno::ISDIR | Errno::INVAL) => Ok(Vec::new()),
            file => file.and_then(|(_, fd)| preallocation::ranges(&fd)),
        };
        ranges.map_err(|error| self.object_error(error, "reading the extents of", gfid))
    }

    fn read_block(&self, gfid: Gfid, offset: u64) -> Result<Vec<u8>, BrickError> {
        let block = self.inner.read_block(gfid, offset);
        block.map_err(|error| self.read_error(error, gfid))
    }

    fn has_lost_range(&self, gfid: Gfid, range: std::ops::Range<u64>) -> bool {
        self.inner.file(gfid).is_ok_and(|(inode, fd)| {
            let ranges = lost_ranges::FileLosses::of(&inode, &fd).ranges();
            ranges.is_ok_and(|it| it.overlaps(&range)) || inode.sums.lock().is_damaged()
        })
    }

    fn checksum_buckets(&self) -> Vec<u32> {
        let buckets = self.inner.sums.buckets(self.inner.private.as_fd());
        buckets.unwrap_or_default()
    }

    fn load_checksums(&self, bucket: u32) -> Vec<FileSums> {
        let sums = self.inner.sums.load(self.inner.private.as_fd(), bucket);
        sums.unwrap_or_default()
    }

    fn store_checksums(&self, sums: &StoreSums) {
        if self
            .free_space(SpaceClass::Users)
            .is_ok_and(|free_space| free_space.bytes > 0)
            && let Err(error) = self.inner.sums.store(self.inner.private.as_fd(), sums)
        {
            tracing::warn!(brick = %self.path().display(), %error, "cannot store scrub checksums");
        }
    }

    fn drop_page_cache(&self, gfid: Gfid, offset: u64, len: u64) {
        self.inner.drop_page_cache(gfid, offset, len);
    }

    fn find_paths(&self, gfids: &[Gfid], entries_max: usize) -> HashMap<Gfid, String> {
        self.inner.find_paths(gfids, entries_max)
    }

    fn find_entries(
        &self,
        search: &mut super::EntrySearch,
        entries_max: usize,
    ) -> Vec<mortar_proto::data::FoundEntry> {
        self.inner.find_entries(search, entries_max)
    }

    fn each_handle(
        &self,
        wanted: &dyn Fn(u32) -> bool,
        each: &mut dyn FnMut(Gfid) -> bool,
    ) -> Result<(), BrickError> {
        self.map_errno(
            "listing .mortar/handle",
            self.inner.each_handle(wanted, each),
        )
    }

    fn set_aside_orphans(&self) -> Result<usize, BrickError> {
        let moved = self.inner.set_aside_orphans();
        self.map_errno("moving orphans to .mortar/stray", moved)
    }

    fn orphans(&self) -> Result<Vec<Gfid>, BrickError> {
        self.map_errno("listing .mortar/orphan", self.inner.orphans())
    }
}
