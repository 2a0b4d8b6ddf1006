//! Estimates the space that a restore or clone needs, and compares it with the free space. It
//! changes nothing.
//!
//! The space that the job frees does not count, because an undo needs it again.

use std::collections::{BTreeMap, BTreeSet};

use mortar_common::FsError;
use mortar_common::placement::SetIndex;
use mortar_proto::data::op::Op;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{DiskSpace, Object, StatFsOp};
use mortar_proto::snapshots::{BLOCK_BYTES, SEARCH_BYTES};

use super::{LINKED_FILES_MAX, Walk, node_of};
use crate::volume_tree::search::join;
use crate::volume_tree::tagging::unless_removed;
use crate::volume_tree::{Node, Tree};

/// The space that each replica set needs to record the job, and for the snapshot that is taken
/// before it.
const BASE: DiskSpace = DiskSpace {
    bytes: 256 << 10,
    objects: 16,
};
/// The size of the header that is saved for each changed file. Each saved block, even a hole, also
/// takes [`TABLE_ENTRY_BYTES`].
const HEADER_BYTES: u64 = 4096;
const TABLE_ENTRY_BYTES: u64 = 8;
/// The space needed to move restored files into one live directory: for the directory that receives
/// its replaced files, and for its saved state in snapshots.
const TAKEOVER_DIRECTORY: DiskSpace = DiskSpace {
    bytes: 3 * HEADER_BYTES,
    objects: 3,
};
/// The further space needed for each entry of such a directory.
const TAKEOVER_ENTRY: DiskSpace = DiskSpace {
    bytes: 256,
    objects: 0,
};

fn add(sum: &mut DiskSpace, more: DiskSpace) {
    (sum.bytes, sum.objects) = (
        sum.bytes.saturating_add(more.bytes),
        sum.objects.saturating_add(more.objects),
    );
}

/// Returns the message that `place` lacks space or inodes, or `None` if `needed` fits into `free`.
fn shortage(place: &str, needed: DiskSpace, free: DiskSpace) -> Option<String> {
    let (needed, free, unit) = match (needed.bytes > free.bytes, needed.objects > free.objects) {
        (true, _) => (needed.bytes.div_ceil(1 << 20), free.bytes >> 20, "MiB"),
        (false, true) => (needed.objects, free.objects, "inodes"),
        (false, false) => return None,
    };
    Some(format!(
        "it needs {needed} {unit} in {place}, and only {free} {unit} are free: delete other \
         snapshots, or files that are in none"
    ))
}

impl Walk {
    /// Checks the job before it changes anything. Returns a message if a split-brain conflict or a
    /// lack of space would stop it, and otherwise `None`. Counts the snapshot's objects and the
    /// bytes to copy in [`Walk::progress`].
    pub fn find_obstacle(&mut self) -> Result<Option<String>, FsError> {
        match self.refuse_conflict()? {
            None => self.find_shortage(),
            conflict => Ok(conflict),
        }
    }

    fn find_shortage(&mut self) -> Result<Option<String>, FsError> {
        // A survivor needs space in its own set. A new object can be in any.
        let mut by_set = BTreeMap::new();
        let mut needed = self.space_to_take_over()?;
        let mut free = DiskSpace::default();
        let mut linked = BTreeSet::new();
        let mut largest = DiskSpace::default();
        let mut roomiest = 0_u64;
        let mut pending = vec![(node_of(&self.job.from)?, self.job.path.clone())];
        while let Some((directory, path)) = pending.pop() {
            let mut subject = path.clone();
            let counted = self.source.each_entry(directory, |entry, mut from| {
                subject = join(&path, &entry.name);
                let header = self.readable_header(&mut from)?.flatten();
                let Some(wanted) = header.and_then(|it| it.object) else {
                    return Ok(());
                };
                pending.extend(entry.is_dir().then(|| (from, subject.clone())));
                // A file counts once, and in full: its other names may be outside the job's tree.
                let is_linked = !wanted.is_dir() && wanted.nlink > 1;
                if is_linked && linked.len() < LINKED_FILES_MAX && !linked.insert(from.gfid) {
                    return self.count(|it| it.objects += 1);
                }
                let (sum, space) = match self.survivor(from)? {
                    Some(present) => (
                        by_set.entry(from.home).or_insert(BASE),
                        self.space_to_revert(from, &wanted, &present)?,
                    ),
                    None => {
                        let space = DiskSpace {
                            bytes: wanted.blocks * 512,
                            objects: 1 + u64::from(wanted.is_dir()),
                        };
                        largest.bytes = largest.bytes.max(space.bytes);
                        (&mut needed, space)
                    }
                };
                add(sum, space);
                self.count(|it| {
                    (it.objects, it.bytes) = (it.objects + 1, it.bytes.saturating_add(space.bytes))
                })
            });
            counted.inspect_err(|_| self.subject = subject)?;
        }
        for set in self.target.layout()?.sets() {
            let own = by_set.remove(&Some(set)).unwrap_or(BASE);
            let (left, sharers) = self.target.free_space(set)?;
            if let Some(why) = shortage(&format!("replica set {}", set.0), own, left)
                .filter(|_| self.is_in_place())
            {
                return Ok(Some(why));
            }
            roomiest = roomiest.max(left.bytes.saturating_sub(own.bytes));
            add(&mut needed, own);
            add(
                &mut free,
                DiskSpace {
                    bytes: left.bytes / sharers,
                    objects: left.objects / sharers,
                },
            );
        }
        let in_one_set = DiskSpace {
            bytes: roomiest,
            objects: 0,
        };
        Ok(shortage("the volume", needed, free)
            .or_else(|| shortage("one replica set for its largest file", largest, in_one_set)))
    }

    /// Returns the space needed to move a staging copy's files into the live directories. It is
    /// zero for other kinds of job.
    fn space_to_take_over(&self) -> Result<DiskSpace, FsError> {
        let mut needed = DiskSpace::default();
        let mut pending = Vec::new();
        if self.is_beside() {
            pending.extend(self.live_top()?);
        }
        while let Some(directory) = pending.pop() {
            add(&mut needed, TAKEOVER_DIRECTORY);
            unless_removed(self.target.each_entry(directory, |entry| {
                add(&mut needed, TAKEOVER_ENTRY);
                pending.extend(entry.is_dir().then(|| Node::of_entry(entry)));
                self.count(|_| ())
            }))?;
        }
        Ok(needed)
    }

    /// Returns the space needed to revert the existing file `present` to the snapshot's `from`,
    /// whose attributes are `wanted`. The snapshot that is taken before the restore has to save all
    /// data that is overwritten or truncated.
    fn space_to_revert(
        &self,
        mut from: Node,
        wanted: &Object,
        present: &Object,
    ) -> Result<DiskSpace, FsError> {
        let mut bytes = present.size.saturating_sub(wanted.size);
        for window in (0..wanted.size.max(1)).step_by(SEARCH_BYTES as usize) {
            let changes = self
                .on_damage
                .catch(self.source.changes(&mut from, window))?;
            let Some(blocks) = changes.flatten() else {
                return Ok(DiskSpace::default());
            };
            bytes += blocks.len() as u64 * BLOCK_BYTES;
        }
        let table = bytes.min(present.size) / BLOCK_BYTES * TABLE_ENTRY_BYTES;
        Ok(DiskSpace {
            bytes: HEADER_BYTES + table + bytes.min(wanted.blocks.max(present.blocks) * 512),
            objects: 1,
        })
    }
}

impl Tree {
    /// Returns the free space and inodes of the replica set `set`, and how many sets share its
    /// disk.
    pub fn free_space(&self, set: SetIndex) -> Result<(DiskSpace, u64), FsError> {
        let Some(Answer::Statfs(disk)) = self.call_set(set, &Op::Statfs(StatFsOp::default()))?.ok
        else {
            return Err(FsError::Io);
        };
        let sharers = u64::from(disk.sharers.max(1));
        let inodes = if disk.files == 0 {
            u64::MAX
        } else {
            disk.files_free
        };
        Ok((
            DiskSpace {
                bytes: disk.blocks_available * disk.block_size,
                objects: inodes,
            },
            sharers,
        ))
    }
}
