//! The replica set of each open file. [`State::change_home`] is the only code that changes it.
//!
//! A primary announces a migration to every mount that has the file open (`callbacks.rs`). From
//! then on the file may be in either set, so losing either session loses its locks. A file that
//! turns up in a set without an announcement has migrated while this mount was evicted.

use std::sync::atomic::Ordering;

use mortar_common::Gfid;
use mortar_common::placement::SetIndex;

use super::{OpenState, OpenTable, Stage, State, Suspects};
use crate::records::Kept;
use mortar_proto::mount;

/// Maximum number of announced migrations beyond one for each open file. At the limit, the older
/// half of those of closed files is forgotten. A close cannot end one: the file may be opened and
/// locked again before the cutover, and the primary announces it only once.
pub(super) const MIGRATING_MAX: usize = 4096;

/// A primary's notice that a file may migrate.
#[derive(Debug)]
pub(super) struct Announcement {
    kept: Kept<mount::Migration>,
    /// Counts the notices that this mount has accepted.
    serial: usize,
}

/// Whether the set to which a file has migrated lists it as open by this mount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenAtTarget {
    /// It does.
    Yes,
    /// It does not.
    No,
}

/// What became of a file's opens and locks when it migrated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transfer {
    /// The new set has taken them over.
    Complete,
    /// The migration went ahead without this mount. Its locks on the file are lost.
    Missed,
}

impl OpenState {
    /// Records the primary's notice that the open file `gfid` may migrate from this session's
    /// replica set to the set `to`. Returns `true` if the migration is now pending.
    ///
    /// Returns `false` and forgets any pending migration of the file if `to` is this session's own
    /// set (a cancellation).
    pub fn accept_migration(&self, gfid: Gfid, to: SetIndex) -> bool {
        let mut state = self.lock();
        // The primary that sends the notice holds the file.
        state.change_home(gfid, self.set, OpenAtTarget::Yes, &self.table.suspects);
        if to == self.set {
            state.migrating.remove(&gfid);
            return false;
        }
        let notice = mount::Migration {
            file: Some(gfid),
            from: self.set.0,
            to: to.0,
        };
        state.migrating.remove(&gfid);
        state.announce(self.table.store.keep(notice));
        true
    }
}

impl OpenTable {
    /// Returns the replica set to which a file may have migrated, or `None` if no migration is
    /// pending.
    pub fn migration_target(&self, gfid: Gfid) -> Option<SetIndex> {
        let state = self.lock();
        let announcement = state.migrating.get(&gfid)?;
        let home = state
            .held
            .get(&gfid)
            .map_or(SetIndex(announcement.kept.from), |it| it.set);
        announcement.target_from(home)
    }

    /// Returns the replica set that has this mount's opens and locks of a file, or `None` if the
    /// file is not open. Requests for the file must go there, whatever location a reply has
    /// reported.
    pub fn home(&self, gfid: Gfid) -> Option<SetIndex> {
        self.lock().held.get(&gfid).map(|held| held.set)
    }

    /// Returns `true` only if no file is open outside the first replica set. Takes no lock.
    pub(crate) fn uses_only_first_set(&self) -> bool {
        !self.uses_other_sets.load(Ordering::SeqCst)
    }

    /// Records that files may be open in `set`. Call it before one is entered with that set.
    pub(super) fn record_use_of(&self, set: SetIndex) {
        if set != SetIndex::default() {
            self.uses_other_sets.store(true, Ordering::SeqCst);
        }
    }

    /// Records that an open file has left the replica set `from` and was found in `to`. Returns
    /// `None` if the file is not open in `from`, as when another thread has found it first.
    ///
    /// The caller must open the file in `to` if [`OpenState::share_open`] then says so.
    pub fn change_home(
        &self,
        gfid: Gfid,
        (from, to): (SetIndex, SetIndex),
        open: OpenAtTarget,
    ) -> Option<Transfer> {
        self.record_use_of(to);
        let mut state = self.lock();
        state.held.get(&gfid).filter(|held| held.set == from)?;
        let transfer = state.change_home(gfid, to, open, &self.suspects);
        state.notify_idle(to);
        transfer
    }
}

impl Announcement {
    /// Returns the replica set to which the file is announced to migrate. Returns `None` if the
    /// notice is outdated, because it came from a set other than `home`, the file's current set.
    pub(super) fn target_from(&self, home: SetIndex) -> Option<SetIndex> {
        (self.kept.from == home.0).then_some(SetIndex(self.kept.to))
    }
}

impl State {
    pub(super) fn announce(&mut self, kept: Kept<mount::Migration>) {
        let gfid = kept.file.unwrap_or_default();
        self.announcements += 1;
        let serial = self.announcements;
        if self.migrating.len() >= self.held.len() + MIGRATING_MAX {
            self.migrating.retain(|gfid, it| {
                self.held.contains_key(gfid) || serial - it.serial < MIGRATING_MAX / 2
            });
        }
        let announcement = Announcement { kept, serial };
        self.migrating.insert(gfid, announcement);
    }

    fn change_home(
        &mut self,
        gfid: Gfid,
        to: SetIndex,
        open: OpenAtTarget,
        suspects: &Suspects,
    ) -> Option<Transfer> {
        let held = self.held.get_mut(&gfid).filter(|held| held.set != to)?;
        let from = std::mem::replace(&mut held.set, to);
        let announcement = self.migrating.remove(&gfid);
        // An open alone proves nothing about the locks: a later request may have registered it.
        let was_announced = announcement.as_ref().and_then(|it| it.target_from(from)) == Some(to);
        if was_announced && open == OpenAtTarget::Yes {
            held.save(gfid);
            held.left_behind_in = None;
            return Some(Transfer::Complete);
        }
        held.left_behind_in = Some(from);
        held.flag_locks_lost(suspects);
        held.save(gfid);
        if open == OpenAtTarget::No && held.stage == Stage::Registered {
            held.stage = Stage::Unregistered;
            if held.handles == 0 {
                self.held.remove(&gfid);
            }
        }
        Some(Transfer::Missed)
    }
}
