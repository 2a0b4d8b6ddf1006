//! Computes the space that the deletion of snapshots would free. It follows the decisions of
//! `reclaim.rs`, without carrying them out.

use std::collections::BTreeSet;

use brickd_namespace::keys::Mode;
use mortar_common::history::{FileKind, HistoryName};
use mortar_proto::data::Object;

use crate::blocks::{BLOCK_BYTES, Entry, WINDOW_BLOCKS, window_of};
use crate::version::Version;
use crate::{History, HistoryError, Result};

impl History<'_> {
    /// Returns how many bytes of the saved file `name` are freed if its snapshot is deleted together
    /// with those whose numbers are in `doomed`. The rest passes to an older snapshot.
    pub fn gain(&self, name: HistoryName, doomed: &BTreeSet<u32>) -> Result<u64> {
        self.lock(name.owner, Mode::Use)?;
        match self.gain_if_intact(name, doomed) {
            Err(HistoryError::Corrupt(_) | HistoryError::GivenUp(_)) => Ok(0),
            gain => gain,
        }
    }

    fn gain_if_intact(&self, name: HistoryName, doomed: &BTreeSet<u32>) -> Result<u64> {
        let Some(file) = self.file(name)? else {
            return Ok(0);
        };
        let bytes = file.blocks * 512;
        let version = match name.kind {
            FileKind::Kept => {
                let heir = self.heir(&file, name.number, doomed);
                return Ok(heir.map_or(bytes, |_| 0));
            }
            FileKind::Version => self.version(name.owner, name.number)?,
        };
        let Some(version) = version else {
            return Ok(bytes);
        };
        let Some(heir) = self.heir(&version.object(), name.number, doomed) else {
            return Ok(bytes);
        };
        let older = self.versions(name.owner, heir..name.number);
        Ok(match &older.collect::<Result<Vec<_>>>()?[..] {
            [] => 0,
            older => bytes.saturating_sub(self.bytes_lacking_in(older, &version)?),
        })
    }

    /// Returns the number of the newest snapshot before `number` that may contain `object`, and is
    /// not in `doomed`.
    fn heir(&self, object: &Object, number: u32, doomed: &BTreeSet<u32>) -> Option<u32> {
        let older = |it: &u32| self.catalog.target(object, ..*it);
        std::iter::successors(older(&number), older).find(|it| !doomed.contains(it))
    }

    /// Returns the size of the data blocks that `version` has saved, and that the first of the
    /// `older` versions needs, because none of those has them.
    fn bytes_lacking_in(&self, older: &[Version], version: &Version) -> Result<u64> {
        let count = match version.object().is_file() {
            true => version.block_count().min(older[0].block_count()),
            false => 0,
        };
        let mut blocks = 0;
        for start in (0..count).step_by(WINDOW_BLOCKS as usize) {
            let window = window_of(&(start..count));
            let mut entries = self.entries(version, &window)?;
            for other in older {
                let saved = self.entries(other, &window)?.into_iter();
                let pairs = entries.iter_mut().zip(saved);
                pairs
                    .filter(|it| it.1 != Entry::Unsaved)
                    .for_each(|it| *it.0 = Entry::Unsaved);
            }
            let data = entries.iter().filter(|it| matches!(it, Entry::Data(_)));
            blocks += data.count() as u64;
        }
        Ok(blocks * BLOCK_BYTES)
    }
}
