//! The files that a silent session may have opened under its last lease, without registering them.
//!
//! Such a file is not freed until the session has resumed and settled, or its space is needed. Only this
//! primary knows them: a successor would have to assume every file, and could free none.

use mortar_common::{Gfid, SessionId};
use mortar_proto::lease::{KeyKind, LeaseKey};

use super::{KEYS_MAX, LeaseTable, RecallStage};

impl LeaseTable {
    /// Ends the lease of `session`, which has timed out but may still resume. Remembers the files
    /// that it had cached, because it may have opened them without telling this primary.
    pub fn silence(&mut self, session: SessionId) {
        if let Some(&index) = self.indexes.get(&session)
            && !self.holders[index].is_idle()
        {
            let held = self
                .keys
                .iter()
                .filter(|it| it.1.contains(index))
                .map(|it| *it.0);
            let recalled = self.holders[index]
                .awaited(RecallStage::Settled)
                .map(|it| LeaseKey::of(&it.recall));
            let room = KEYS_MAX - self.silent.values().map(|it| it.len()).sum::<usize>();
            let files = recalled
                .chain(held)
                .filter(|it| it.kind() == KeyKind::Object)
                .take(room)
                .collect();
            self.silent.insert(session, files);
        }
        self.remove_holder(session);
    }

    /// Handles the return of the timed-out `session`. If it may have unreported opens, recalls all
    /// its leases, so that unlinked files are not freed until it has reported them.
    pub fn resume(&mut self, session: SessionId) {
        if self.silent.remove(&session).is_some() {
            let index = self.index_of(session);
            self.recall_all(index);
        }
    }

    /// Returns whether a timed-out session may have opened `file` from its cache, without telling
    /// this primary.
    pub fn is_presumed_open(&self, file: Gfid) -> bool {
        self.silent
            .values()
            .any(|it| it.contains(&LeaseKey::object(file)))
    }

    /// Forgets which files the timed-out sessions may have opened without telling this primary, so
    /// that unlinked ones can be freed when space is short. The sessions keep everything else.
    pub fn forget_presumed_opens(&mut self) {
        self.silent.clear();
    }
}
