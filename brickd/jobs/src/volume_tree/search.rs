//! Finds the paths of files for messages. A file does not know its directories, so this lists the
//! tree.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use brickd_repair::split_brain::version::Version;
use mortar_common::name::SPLIT_BRAIN_DIR;
use mortar_common::{FsError, Gfid};
use mortar_proto::Client;
use mortar_proto::data::ReadDir;

use super::{Node, Tree, is_internal};

/// Maximum number of directory entries that are listed to find a path for a message.
const ENTRIES_MAX: usize = 1 << 20;

/// Returns the path of the entry `name` of the directory at `path`, for messages.
pub(super) fn join(path: &str, name: &[u8]) -> String {
    format!(
        "{}/{}",
        path.trim_end_matches('/'),
        String::from_utf8_lossy(name).replace(char::is_control, "?")
    )
}

impl Tree {
    /// Searches the tree below `top`, which is at `path`, and returns the paths of up to `count` of
    /// the objects `wanted`. Stops after `entries_max` entries.
    fn search(
        &self,
        (top, path): (Node, &str),
        (wanted, count): (&BTreeSet<Gfid>, usize),
        entries_max: usize,
    ) -> Result<BTreeMap<Gfid, String>, FsError> {
        let mut found = BTreeMap::new();
        let mut pending = vec![(top, path.to_owned())];
        let mut budget = 0..entries_max;
        while let Some((directory, path)) = pending.pop() {
            for entry in self.at(directory).entries(ReadDir::first(directory.gfid)) {
                let entry = match entry {
                    // The directory has been removed.
                    Err(FsError::Stale | FsError::NotFound) => break,
                    entry => entry?,
                };
                let node = Node::of_entry(&entry);
                if wanted.contains(&node.gfid) {
                    found.insert(node.gfid, join(&path, &entry.name));
                }
                if found.len() >= count || budget.next().is_none() {
                    return Ok(found);
                }
                if entry.is_dir() && !is_internal(node.gfid) {
                    pending.push((node, join(&path, &entry.name)));
                }
            }
        }
        Ok(found)
    }

    /// Returns the space of all files in the volume, or `None` if listing them takes longer than
    /// `timeout`.
    pub fn data_bytes(&self, timeout: Duration) -> Result<Option<u64>, FsError> {
        let (began, mut bytes) = (mortar_sys::now(), 0);
        let mut pending = vec![Node::new(Gfid::ROOT)];
        while let Some(directory) = pending.pop() {
            let first = ReadDir {
                plus: true,
                ..ReadDir::first(directory.gfid)
            };
            for entry in self.at(directory).entries(first) {
                let entry = match entry {
                    // The directory has been removed.
                    Err(FsError::Stale | FsError::NotFound) => break,
                    entry => entry?,
                };
                let node = Node::of_entry(&entry);
                if began.elapsed() > timeout {
                    return Ok(None);
                } else if entry.is_dir() {
                    pending.extend(Some(node).filter(|it| !is_internal(it.gfid)));
                    continue;
                }
                let file = match entry.object.filter(|it| !it.elsewhere) {
                    None => self.existing(node)?,
                    listed => listed,
                };
                bytes += file.map_or(0, |it| {
                    it.size.min(it.blocks * 512) / u64::from(it.nlink.max(1))
                });
            }
        }
        Ok(Some(bytes))
    }

    /// Returns a path of `gfid` or, if none is found soon, the gfid in GlusterFS's notation.
    pub fn describe(&self, gfid: Gfid) -> String {
        self.describe_all(&[gfid].into()).into_values().collect()
    }

    pub(super) fn describe_entry(&self, parent: Node, name: &[u8]) -> String {
        join(&self.describe(parent.gfid), name)
    }

    /// Returns a path for each of `gfids`, for messages. An object that a bounded search of the
    /// volume does not find gets GlusterFS's notation `<gfid:…>`.
    pub(super) fn describe_all(&self, gfids: &BTreeSet<Gfid>) -> BTreeMap<Gfid, String> {
        let mut found = match gfids.iter().filter(|it| **it != Gfid::ROOT).count() {
            0 => BTreeMap::new(),
            count => self
                .search((Node::new(Gfid::ROOT), "/"), (gfids, count), ENTRIES_MAX)
                .unwrap_or_default(),
        };
        found.insert(Gfid::ROOT, "/".to_owned());
        let describe = |it: &Gfid| (*it, found.remove(it).unwrap_or(format!("<gfid:{it}>")));
        gfids.iter().map(describe).collect()
    }

    /// Returns the path of a file in a split-brain conflict below the directory `top`, which is at
    /// `path`, or `None` if there is none. No job can change, rename or remove such a file.
    pub fn find_conflict(&self, top: Node, path: &str) -> Result<Option<String>, FsError> {
        let mut in_conflict = BTreeSet::new();
        let listed = self
            .subdirectory(Node::new(Gfid::ROOT), SPLIT_BRAIN_DIR)
            .and_then(|versions| {
                self.each_entry(versions, |entry| {
                    in_conflict.extend(Version::parse(&entry.name).map(|it| it.survivor));
                    Ok(())
                })
            });
        super::tagging::unless_removed(listed)?;
        if in_conflict.is_empty() {
            return Ok(None);
        }
        let found = self.search((top, path), (&in_conflict, 1), usize::MAX)?;
        Ok(found.into_values().next())
    }

    /// Returns the message that `path` is in a split-brain conflict, with the commands that resolve
    /// it.
    pub fn conflict_message(&self, path: &str) -> String {
        format!(
            "{path} is in a split-brain conflict: choose a version of each file that 'mortar \
             volume heal {0} info split-brain' lists, with 'mortar volume heal {0} split-brain'",
            self.name
        )
    }
}
