//! Finds the paths of files for messages. A file does not know its directories, so this lists the tree.

use std::collections::BTreeSet;

use brickd_repair::split::version::Version;
use mortar_common::name::SPLIT_DIR;
use mortar_common::{FsError, Gfid};
use mortar_proto::Client;
use mortar_proto::data::ReadDir;

use super::{Node, Tree, is_internal};

/// Maximum number of entries that are listed only to word a message.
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
    /// Returns a path of one of `wanted` below `top`, which is at `path`. Gives up after `entries_max` entries.
    fn search(
        &self,
        (top, path): (Node, &str),
        wanted: &BTreeSet<Gfid>,
        entries_max: usize,
    ) -> Result<Option<String>, FsError> {
        let (mut pending, mut budget) = (vec![(top, path.to_owned())], 0..entries_max);
        while let Some((directory, path)) = pending.pop() {
            for entry in self.at(directory).entries(ReadDir::first(directory.gfid)) {
                let entry = match entry {
                    // The directory has been removed.
                    Err(FsError::Stale | FsError::NotFound) => break,
                    entry => entry?,
                };
                let node = Node::of_entry(&entry);
                if wanted.contains(&node.gfid) {
                    return Ok(Some(join(&path, &entry.name)));
                }
                if budget.next().is_none() {
                    return Ok(None);
                }
                if entry.is_dir() && !is_internal(node.gfid) {
                    pending.push((node, join(&path, &entry.name)));
                }
            }
        }
        Ok(None)
    }

    /// Returns a path of `gfid` or, if none is found soon, the gfid in GlusterFS's notation.
    pub fn describe(&self, gfid: Gfid) -> String {
        if gfid == Gfid::ROOT {
            return "/".to_owned();
        }
        self.search((Node::new(Gfid::ROOT), "/"), &[gfid].into(), ENTRIES_MAX)
            .ok()
            .flatten()
            .unwrap_or_else(|| format!("<gfid:{gfid}>"))
    }

    /// Returns the path of a file below `top`, which is at `path`, that is in a split-brain conflict.
    /// No job can change, rename or remove such a file.
    pub fn find_conflict(&self, top: Node, path: &str) -> Result<Option<String>, FsError> {
        let mut in_conflict = BTreeSet::new();
        let listed = self
            .subdirectory(Node::new(Gfid::ROOT), SPLIT_DIR)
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
        self.search((top, path), &in_conflict, usize::MAX)
    }

    /// Returns the cause and the cure of a refusal, if `path` is in a conflict.
    pub fn conflict_message(&self, path: &str) -> String {
        format!(
            "{path} is in a split-brain conflict: choose a version of each file that 'mortar volume heal {0} info split-brain' lists, with 'mortar volume heal {0} split-brain'",
            self.name
        )
    }
}
