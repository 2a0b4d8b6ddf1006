//! Finds the objects that have changed between two snapshots: those with a saved file in the
//! snapshot folders between them.

use std::collections::BTreeMap;

use mortar_common::history::HistoryName;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::SnapshotAction::{SnapshotCount, SnapshotPage};
use mortar_proto::data::{FolderList, FolderState, ReadDir, SnapshotOrder};
use mortar_proto::registry::Snapshot;
use prost::Message;

use super::damage::OnDamage;
use super::snapshot::SnapshotTree;
use super::{Node, Tree};

/// Maximum number of changed objects that geo-replication tracks; with more, it compares the whole
/// volume. Each takes about 100 bytes of memory.
pub const CHANGED_MAX: usize = 1 << 22;
/// Maximum number of passes over the replica sets.
const SWEEPS_MAX: usize = 64;

/// The objects that have changed since a snapshot. Each maps to the replica set that has saved its
/// old state, encoded as on the wire.
pub type Changed = BTreeMap<Gfid, u32>;

impl Tree {
    /// Returns the objects that have changed between the snapshots `base` and `end`, or since
    /// `base` if there is no `end`. Returns `None` if they are more than `limit`.
    ///
    /// A saved file may migrate from a replica set that is not yet listed to one that is. So the
    /// listing is repeated until no snapshot folder has changed.
    pub fn changed_between(
        &self,
        base: &Snapshot,
        end: Option<&Snapshot>,
        limit: usize,
    ) -> Result<Option<Changed>, FsError> {
        let numbers = base.number..end.map_or(u32::MAX, |it| it.number);
        let mut changed = Changed::new();
        let mut listed = BTreeMap::new();
        for _ in 0..SWEEPS_MAX {
            let mut is_settled = true;
            for set in self.layout()?.sets() {
                let list = FolderList::decode(
                    self.order(set, SnapshotCount, SnapshotOrder::default())?
                        .into_bytes()?,
                )
                .map_err(|_| FsError::Io)?;
                list.folders
                    .iter()
                    .find(|it| it.id() == base.id && it.state() == FolderState::FolderReady)
                    .ok_or(FsError::Io)?;
                let home = SetIndex::to_home(Some(set));
                changed.extend(list.migrating.iter().map(|it| (*it, home)));
                // The files of a deleted folder move to an older one.
                for folder in list
                    .folders
                    .iter()
                    .rev()
                    .filter(|it| numbers.contains(&it.number()))
                {
                    let state = (list.epoch, folder.counter);
                    if listed.insert((set, folder.number()), state) == Some(state) {
                        continue;
                    }
                    is_settled = false;
                    let read = |page: &ReadDir| {
                        self.order(
                            set,
                            SnapshotPage,
                            SnapshotOrder {
                                page: Some(page.clone()),
                                ..SnapshotOrder::default()
                            },
                        )?
                        .into_page()
                    };
                    for entry in ReadDir::first(Gfid::folder(folder.number())).entries(read) {
                        let name = match entry {
                            Err(FsError::NotFound | FsError::Stale) => break,
                            entry => entry?.name,
                        };
                        changed.extend(
                            HistoryName::from_entry(folder.number(), &name)
                                .map(|it| (it.owner, home)),
                        );
                        if changed.len() > limit {
                            return Ok(None);
                        }
                    }
                }
            }
            if is_settled {
                return Ok(Some(changed));
            }
        }
        Err(FsError::Again)
    }

    /// Returns whether the volume is known to be unchanged since the snapshot `base`.
    pub fn is_unchanged_since(&self, base: &Snapshot) -> Result<bool, FsError> {
        // Every snapshot saves the root.
        let mut root = Node::new(Gfid::ROOT);
        let saved = SnapshotTree::new(self.clone(), base);
        let mut is_root_unchanged = || {
            Ok(saved.changed_names(root)?.is_some_and(|it| it.is_empty())
                && saved.header(&mut root)?.object.map(|it| it.attr_counter)
                    == Some(self.attributes(root)?.attr_counter))
        };
        Ok(self
            .changed_between(base, None, 1)?
            .is_some_and(|all| all.keys().all(|it| *it == Gfid::ROOT))
            && OnDamage::Continue.catch(is_root_unchanged())? == Some(true))
    }
}
