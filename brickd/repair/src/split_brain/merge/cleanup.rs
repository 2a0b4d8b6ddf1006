//! Handles leftovers of earlier merge attempts, and replays the fenced replica's deletions.

use mortar_common::Gfid;
use mortar_common::destruction::Site;
use mortar_common::name::SPLIT_BRAIN_TEMP_SUFFIX;
use mortar_proto::Client;
use mortar_proto::data::ReadDir;

use super::super::survivor::Dentry;
use super::super::version::PARKED_SUFFIX;
use super::{MergeError, Merger, was_applied};

impl Merger<'_> {
    /// Unlinks all temporary (`.part`) files in `/.split-brain` on the surviving replica, including
    /// those of interrupted split-brain merges. Only completely copied versions remain there.
    pub(super) fn remove_temporary_files(&self) -> Result<(), MergeError> {
        for entry in self.survivor.entries(ReadDir::first(Gfid::SPLIT)) {
            let entry = entry?;
            if let Some(gfid) = entry
                .gfid
                .filter(|_| entry.name.ends_with(SPLIT_BRAIN_TEMP_SUFFIX))
            {
                let dentry = Dentry::in_versions_dir(entry.name.to_vec());
                Site::StagedCopy.record(gfid);
                self.survivor.for_resolution().unlink(&dentry, gfid)?;
            }
        }
        Ok(())
    }

    /// Lets a split-brain merge resume by finding the directories that an earlier attempt left in
    /// `/.split-brain`. Some were moved there temporarily in the middle of a rename, and are
    /// recorded so that the rename can finish. The rest are saved conflicting versions, and are
    /// recorded so that none of the surviving replica's own objects are moved into them.
    pub(super) fn find_leftover_directories(&mut self) -> Result<(), MergeError> {
        let (survivor, mut remaining) = (self.survivor, vec![Gfid::SPLIT]);
        while let Some(gfid) = remaining.pop() {
            for entry in survivor.entries(ReadDir::first(gfid)) {
                let entry = entry?;
                let Some(found) = entry.gfid.filter(|_| entry.is_dir()) else {
                    continue;
                };
                if gfid == Gfid::SPLIT && entry.name.ends_with(PARKED_SUFFIX) {
                    let dentry = Dentry::in_versions_dir(entry.name.to_vec());
                    self.old_dentries.insert(found, dentry);
                } else if self.conflict_directories.insert(found) {
                    remaining.push(found);
                }
            }
        }
        Ok(())
    }

    /// Replays on the surviving replica the unlinks and rmdirs that the fenced replica performed
    /// during the split-brain. Skips those that would lose data: objects that the surviving replica
    /// changed, and non-empty directories. Also keeps a file's last link if the fenced replica
    /// still has the file under another name and the merge has not copied it.
    pub(super) fn apply_deletions(&mut self) -> Result<(), MergeError> {
        let mut directories = Vec::new();
        for (parent, name) in self.changed_entries() {
            let parent = self.directories.get(&parent).copied().unwrap_or(parent);
            let dentry = Dentry::new(parent, name);
            let Some(existing) = self.survivor.lookup(&dentry)? else {
                continue;
            };
            let gfid = existing.gfid.unwrap_or_default();
            // An orphan that exists only because it is open counts as deleted.
            let known = self.source.object(gfid);
            let is_still_linked = known.is_ok_and(|known| known.nlink > 0);
            if existing.is_dir() {
                if !is_still_linked && !self.merged_directories.contains_key(&gfid) {
                    directories.push((dentry, gfid));
                }
            } else if self
                .lookup_all_fenced(&dentry)?
                .iter()
                .all(|it| it.is_dir())
                && (!is_still_linked || existing.nlink > 1 || self.is_copied(gfid))
                && was_applied(self.survivor.unlink(&dentry, gfid))?
            {
                Site::MergedRemoval.record(gfid);
                self.report.removed += 1;
            }
        }
        // Repeat until no progress is made, so that children go before their parents in any order.
        loop {
            let before = directories.len();
            let mut remaining = Vec::new();
            for (dentry, gfid) in directories {
                if was_applied(self.survivor.rmdir(&dentry, gfid))? {
                    self.report.removed += 1;
                } else {
                    remaining.push((dentry, gfid));
                }
            }
            if remaining.is_empty() || remaining.len() == before {
                return Ok(());
            }
            directories = remaining;
        }
    }
}
