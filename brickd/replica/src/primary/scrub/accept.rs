//! `volume heal VOLUME accept PATH`: makes a damaged file or directory valid as the primary has it.

use std::sync::Arc;

use brickd_repair::heal::query::if_exists;
use brickd_repair::heal::scrub::Mismatch;
use brickd_store::brick::BrickDigests;
use brickd_store::steps::BLOCK_BYTES;
use bytes::Bytes;
use mortar_common::destruction::Site;
use mortar_common::{FsError, Gfid};
use tracing::warn;

use super::bad_blocks::Search;
use super::{FINE_SUM_BYTES, SUM_BYTES, ScrubError, Scrubber, Scrubs, pieces};

impl Scrubs<'_> {
    /// Accepts the damaged file or directory `gfid` at the administrator's request. Repairs the
    /// parts of which an in-sync replica has a checksum-verified copy, and takes the primary's
    /// bytes or names as correct for the rest. Blocks that the disk cannot read become zeros.
    ///
    /// # Errors
    /// Fails if the replica set changes meanwhile, and for a file while a replica is out of sync.
    pub fn accept(self, gfid: Gfid) -> Result<(), ScrubError> {
        let digests = self.replica.store.digests().ok_or(FsError::NotSupported)?;
        let (epoch, others) = self.replica.others_in_sync();
        let scrubber = Scrubber::new(self.replica, Arc::default(), epoch, others);
        scrubber.check_running()?;
        let object = self.replica.store.object(gfid)?;
        // The heal of a damaged directory waits for this command.
        if !object.is_dir() && !self.replica.is_fully_replicated() {
            return Err(ScrubError::Degraded);
        }
        Site::DifferingRange.record(gfid);
        match object.is_dir() {
            true => {
                digests.accept_directory(gfid)?;
                scrubber.touch(gfid)?;
            }
            false => scrubber.accept_file(digests, gfid, object.size)?,
        }
        warn!(
            %gfid,
            "the administrator has accepted the current content of a damaged file or directory as \
             correct; it is no longer listed as damaged"
        );
        self.replica.damaged_files().forget(gfid);
        Ok(())
    }
}

impl Scrubber<'_> {
    fn accept_file(
        &self,
        digests: BrickDigests<'_>,
        gfid: Gfid,
        size: u64,
    ) -> Result<(), ScrubError> {
        let mut at = 0;
        while let Some(start) = self.data_of_any(gfid, at..size, SUM_BYTES)? {
            at = size.min(start + SUM_BYTES);
            match self.data_sums(gfid, &(start..at)) {
                Err(ScrubError::Unreadable) => {}
                other => {
                    other?;
                    continue;
                }
            }
            self.repair_blocks(gfid, start..at, Search::All)?;
            let guard = self.lock_and_drain(gfid, &Mismatch::Bytes(start..at))?;
            let _guard = guard.ok_or(ScrubError::Changed)?;
            self.check_running()?;
            for piece in pieces(start..at, FINE_SUM_BYTES) {
                let Some(raw) = if_exists(digests.raw_blocks(gfid, piece.clone()))? else {
                    return Ok(());
                };
                let mut bytes = Vec::new();
                for block in raw.blocks {
                    let end = bytes.len() + BLOCK_BYTES as usize;
                    bytes.extend_from_slice(&block.data);
                    bytes.resize(end, 0);
                }
                bytes.truncate(piece.end.min(raw.size).saturating_sub(piece.start) as usize);
                if matches!(self.data_sums(gfid, &piece), Err(ScrubError::Unreadable)) {
                    self.repair(gfid, &piece, Bytes::from(bytes))?;
                }
            }
        }
        self.sync(gfid)?;
        self.check_running()
    }
}
