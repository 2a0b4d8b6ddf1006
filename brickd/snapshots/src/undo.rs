//! Frees the blocks that were saved for snapshots before a change that has then been refused.
//!
//! Other changes may have relied on a copy meanwhile. So it is dropped only if the file still has
//! the same bytes, and only from the newest version. Every snapshot that read the copy then reads
//! the file instead.

use std::ops::Range;

use brickd_namespace::keys::Mode;
use mortar_common::Gfid;
use mortar_common::destruction::Site;
use mortar_proto::data::FsyncStep;
use mortar_proto::data::change::Step;

use crate::blocks::{Entry, blocks_of, bytes_of, window_of};
use crate::{History, Result, Round};

/// Maximum number of blocks that one batch of steps compares. The conflict keys are released
/// between batches.
const ROUND_BLOCKS: usize = 128;

impl History<'_> {
    /// Plans the next batch of steps that free the saved copies of blocks in `range` of the file
    /// `gfid`, where the file still has the same bytes. `cursor` is 0, or the last [`Round::next`].
    pub fn unsave(&self, gfid: Gfid, range: &Range<u64>, cursor: u64) -> Result<Round> {
        self.lock(gfid, Mode::Change)?;
        let newest = (self.covered(gfid)?)
            .and_then(|(_, target)| self.versions(gfid, target..).next_back())
            .transpose()?;
        let Some(version) = newest else {
            return Ok(Round::default());
        };
        let size = version.object().size;
        let blocks = blocks_of(range, size);
        let window = window_of(&(blocks.start.max(cursor)..blocks.end));
        let table = window.clone().zip(self.entries(&version, &window)?);
        let mut copies = table.filter(|it| matches!(it.1, Entry::Data(_)));
        let mut needless = Vec::new();
        for (block, entry) in copies.by_ref().take(ROUND_BLOCKS) {
            let bytes = self.bytes(gfid, bytes_of(block, size))?;
            needless.extend(bytes.filter(|it| Entry::of(it) == entry).map(|_| block));
        }
        let next = Some(copies.next().map_or(window.end, |it| it.0)).filter(|it| *it < blocks.end);
        let mut round = Round::default();
        if !needless.is_empty() {
            let file = version.gfid;
            let places = Vec::from_iter(
                needless
                    .iter()
                    .map(|it| version.data_offset(*it)..version.data_offset(it + 1)),
            );
            let mut writer = self.extend(version)?;
            // The file may have got these bytes back by writes that are not durable yet.
            writer.round.push(Step::Fsync(FsyncStep {
                gfid: Some(gfid),
                ..FsyncStep::default()
            }));
            writer.mark_unsaved(&needless);
            round = writer.commit();
            places.into_iter().for_each(|it| round.punch(file, it));
            Site::NeedlessCopies.record(gfid);
        }
        Ok(Round { next, ..round })
    }
}
