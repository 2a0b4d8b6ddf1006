//! What a replica remembers about files that are migrating into or out of its set.

use std::collections::{HashMap, HashSet};

use mortar_common::{Gfid, SessionId};
use mortar_proto::data::Change;
use mortar_proto::data::change::Step;

use super::SessionTable;
use crate::replica::primary::plan::STAGED_GID;
use crate::steps::{Effect, step_info};

/// Maximum number of staged copies remembered. At the limit all are forgotten, and their migrations
/// start over.
const STAGED_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Migrations {
    /// The staged copies that this replica has seen from their creation, with their names.
    staged: HashMap<Gfid, Vec<u8>>,
    /// Files that may have a handover record. Bounded by the number of records on the brick.
    handovers: HashSet<Gfid>,
    /// Whether `handovers` covers the records that predate this table.
    is_indexed: bool,
}

impl Migrations {
    pub fn apply(&mut self, change: &Change) {
        let Some(step) = &change.step else { return };
        let is_staged = matches!(step, Step::Create(create) if create.gid == STAGED_GID);
        for effect in step_info(step).effects() {
            let &Effect::Name {
                parent,
                name,
                before,
                after,
            } = effect
            else {
                continue;
            };
            if parent == Gfid::REMOTE {
                self.on_remote_entry(name, before, after.filter(|_| is_staged));
            } else if parent == Gfid::HANDOVERS
                && let Some(file) = str::from_utf8(name).ok().and_then(|it| it.parse().ok())
            {
                match after {
                    Some(_) => drop(self.handovers.insert(file)),
                    None => {
                        self.handovers.remove(&file);
                        self.staged.remove(&file);
                    }
                }
            }
        }
    }

    fn on_remote_entry(&mut self, name: &[u8], removed: Option<Gfid>, staged: Option<Gfid>) {
        if let Some(file) = removed {
            self.staged.remove(&file);
        }
        if let Some(file) = staged {
            if self.staged.len() >= STAGED_MAX {
                self.staged.clear();
            }
            self.staged.insert(file, name.to_vec());
        }
    }
}

impl SessionTable {
    /// Returns whether the staged copy `name` of `file` has every write that this set has
    /// acknowledged. Returns `false` after a restart, which may have lost unsynced writes.
    pub fn is_staged_copy_intact(&self, file: Gfid, name: &[u8]) -> bool {
        let known = self.migrations.staged.get(&file);
        known.is_some_and(|known| known == name)
    }

    /// Returns `false` if `file` is known to have no handover record, which saves a disk lookup.
    pub fn may_have_handover(&self, file: Gfid) -> bool {
        !self.migrations.is_indexed || self.migrations.handovers.contains(&file)
    }

    /// Completes the index of handover records with `files`, which a listing of the brick has found.
    pub fn index_handovers(&mut self, files: &[Gfid]) {
        self.migrations.handovers.extend(files);
        self.migrations.is_indexed = true;
    }

    /// Returns the sessions that are recorded as having `file` open, even during the grace period.
    pub fn openers(&self, file: Gfid) -> Vec<SessionId> {
        self.opens.sessions_of(file)
    }
}
