//! Handles leftovers of earlier merge attempts, and replays the fenced replica's deletions.

use mortar_common::Gfid;
use mortar_common::name::SPLIT_TEMP_SUFFIX;
use mortar_proto::data::{DirEntry, ReadDir};

use super::super::survivor::Dentry;
use super::super::version::PARKED_SUFFIX;
use super::{MergeError, Merger, PAGE_BYTES, is_directory, was_applied};

impl Merger<'_> {
    /// Unlinks all temporary (`.part`) files in `/.split-brain` on the surviving replica, including
    /// those of interrupted merges. Every copy that remains is complete.
    pub(super) fn remove_temporary_files(&self) -> Result<(), MergeError> {
        let mut page = ReadDir {
            gfid: Some(Gfid::SPLIT),
            max_bytes: PAGE_BYTES,
            ..Default::default()
        };
        loop {
            let listed = self.survivor.read_dir(&page)?;
            for entry in &listed.entries {
                let is_temporary = entry.name.ends_with(SPLIT_TEMP_SUFFIX);
                if let Some(gfid) = entry.gfid.filter(|_| is_temporary) {
                    let dentry = Dentry::in_versions_dir(entry.name.to_vec());
                    self.survivor.for_resolution().unlink(&dentry, gfid)?;
                }
            }
            let Some(last) = listed.entries.last().filter(|_| !listed.end) else {
                return Ok(());
            };
            (page.after_hash, page.after_name) = (last.hash, last.name.clone());
        }
    }

    /// Lets a split-brain merge resume by finding the directories that an earlier attempt left in
    /// `/.split-brain`. Some were moved there temporarily in the middle of a rename, and are
    /// recorded so that the rename can finish. The rest are saved conflicting versions, and are
    /// recorded so that none of the surviving replica's own objects are moved into them.
    pub(super) fn find_leftover_directories(&mut self) -> Result<(), MergeError> {
        let mut remaining = vec![Gfid::SPLIT];
        while let Some(gfid) = remaining.pop() {
            let mut page = ReadDir {
                gfid: Some(gfid),
                max_bytes: PAGE_BYTES,
                ..Default::default()
            };
            loop {
                let listed = self.survivor.read_dir(&page)?;
                for entry in listed
                    .entries
                    .iter()
                    .filter(|entry| is_listed_directory(entry))
                {
                    let Some(found) = entry.gfid else { continue };
                    if gfid == Gfid::SPLIT && entry.name.ends_with(PARKED_SUFFIX) {
                        let dentry = Dentry::in_versions_dir(entry.name.to_vec());
                        self.old_dentries.insert(found, dentry);
                    } else if self.conflict_directories.insert(found) {
                        remaining.push(found);
                    }
                }
                let Some(last) = listed.entries.last().filter(|_| !listed.end) else {
                    break;
                };
                (page.after_hash, page.after_name) = (last.hash, last.name.clone());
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
        for (parent, name) in self.standalone_changes.dirty_entries() {
            let parent = self.directories.get(&parent).copied().unwrap_or(parent);
            let dentry = Dentry::new(parent, name);
            let Some(existing) = self.survivor.lookup(&dentry)? else {
                continue;
            };
            let gfid = existing.gfid.unwrap_or_default();
            // An orphan that exists only because it is open counts as deleted.
            let known = self.source.object(gfid);
            let is_still_linked = known.is_ok_and(|known| known.nlink > 0);
            if is_directory(&existing) {
                if !is_still_linked && !self.merged_directories.contains_key(&gfid) {
                    directories.push((dentry, gfid));
                }
            } else if self.lookup_all_fenced(&dentry)?.iter().all(is_directory)
                && (!is_still_linked || existing.nlink > 1 || self.is_copied(gfid))
            {
                self.report.removed += u64::from(was_applied(self.survivor.unlink(&dentry, gfid))?);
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

fn is_listed_directory(entry: &DirEntry) -> bool {
    entry.r#type << 12 == libc::S_IFDIR
}
