//! Deferred cleanup in a volume of several replica sets: unlinks the remote targets of deleted
//! pointers, and removes pointers that a crash left hidden behind a local object. See
//! [`super::plan::Ask`].
//!
//! A deleted pointer is kept as an orphan until the target's set has durably unlinked the target.
//! That unlink is requested only after the pointer's removal is durable on all replicas: a power
//! failure must not resurrect an entry whose target is gone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, Pointer, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{
    self, DirEntry, FreeStep, Fsync, FsyncStep, Op, ReadDir, SetAttrStep, Unlink,
};
use tracing::{debug, warn};

use super::order::{NotDone, Origin};
use super::plan::{Context, HIDDEN_MODE, Target, hidden_pointer, read_pointer};
use crate::brick::BrickError;
use crate::replica::Replica;
use crate::replica::clients::memory::Reclaim;
use crate::replica::core::Role;
use crate::replica::keys::{Keys, keys_of};

/// Timeout of a request to another replica set.
const PATIENCE: Duration = Duration::from_secs(5);
/// Page size for directory listings.
const PAGE_BYTES: u32 = 64 << 10;

/// Number of remote unlinks batched under one fsync.
const LET_GO_AT_ONCE: usize = 64;

/// State of the background task that runs deferred unlinks and completes cross-set renames.
#[derive(Default)]
pub struct Debts {
    is_busy: AtomicBool,
    /// Set when there may be interrupted cross-set renames that no thread is completing.
    pub(super) has_moves: AtomicBool,
}

/// Whether another set replied to all operations of a batch.
enum Answered {
    All,
    /// Some replies are missing. The set may be down.
    Some,
}

impl Replica {
    /// Spawns a background task that completes interrupted renames and migrations, and unlinks the
    /// remote targets of deleted pointers. While sessions still reclaim their opens after a
    /// failover, the task only completes renames, because other renames wait for them.
    pub(in crate::replica) fn look_after_debts(self: &Arc<Self>, reclaim: Reclaim) {
        if self.layout().is_none() {
            return;
        }
        let may_free = reclaim == Reclaim::Over;
        let frees = may_free && (self.has_given() || !self.lock_memory().debts().is_empty());
        let has_moves = self.debts.has_moves.load(Ordering::Acquire);
        if !(frees || has_moves) || self.debts.is_busy.swap(true, Ordering::AcqRel) {
            return;
        }
        self.in_background("debts", move |replica| {
            replica.end_moves();
            if may_free {
                replica.settle_given();
                replica.let_go();
            }
            replica.debts.is_busy.store(false, Ordering::Release);
        });
    }

    fn let_go(self: &Arc<Self>) {
        let debts = self.lock_memory().debts();
        let Some(any) = debts.first().copied() else {
            return;
        };
        // A pointer is a symlink, and an fsync of a symlink makes all earlier changes durable on
        // every replica.
        let fsync = Step::Fsync(FsyncStep {
            gfid: Some(any),
            data_only: false,
        });
        if let Err(reason) = self.housekeeping(&fsync) {
            return debug!(?reason, "deferred unlinks postponed: cannot fsync the removal of their pointers");
        }
        let layout = self.layout();
        let mut by_home: BTreeMap<SetIndex, Vec<(Gfid, Pointer)>> = BTreeMap::new();
        for number in debts {
            if self.store.object(number).is_ok_and(|it| it.nlink > 0) {
                // The pointer is still linked, so this only removes its orphan record.
                let gfid = Some(number);
                if let Err(reason) = self.housekeeping(&Step::Free(FreeStep { gfid })) {
                    return debug!(?reason, "deferred unlinks postponed: cannot remove a stale orphan record");
                }
                continue;
            }
            if let (Some(pointer), Some(layout)) = (self.pointer(number), &layout)
                // Do not unlink the target while the file is being migrated again.
                && !self.relocations.watched.is_of(pointer.object)
            {
                let home = Target::of(&pointer).set(layout);
                by_home.entry(home).or_default().push((number, pointer));
            }
        }
        for (home, pointers) in by_home {
            for part in pointers.chunks(LET_GO_AT_ONCE) {
                if self.is_stopped() || self.role().0 != Role::Primary {
                    return;
                }
                match self.let_go_there(home, part) {
                    Ok(Answered::All) => {}
                    // A later round retries this set.
                    Ok(Answered::Some) => break,
                    Err(reason) => return debug!(?reason, "deferred unlinks postponed: cannot free a deleted pointer"),
                }
            }
        }
    }

    /// Unlinks the targets of the deleted `pointers` in replica set `home`, then frees the pointers
    /// whose targets are gone. Returns whether that set replied for all of them.
    fn let_go_there(
        self: &Arc<Self>,
        home: SetIndex,
        pointers: &[(Gfid, Pointer)],
    ) -> Result<Answered, NotDone> {
        let mut owed = Vec::new();
        for (number, pointer) in pointers {
            let original = self.store.object(pointer.object).ok();
            if let Some(original) = original.filter(|_| home.0 != self.setting().set) {
                // An aborted migration: the original is still here.
                match self.copy_is_newer(&original, home) {
                    None => return Ok(Answered::Some),
                    Some(false) => self.nobody_holds_copy(pointer.object, home),
                    // Keep the newer copy. The quarantine of that set reports it.
                    Some(true) => {
                        let gfid = Some(*number);
                        self.housekeeping(&Step::Free(FreeStep { gfid }))?;
                        continue;
                    }
                }
            }
            owed.push((*number, pointer.clone()));
        }
        let pointers = &owed;
        let unlink = |(_, pointer): &(Gfid, Pointer)| {
            OpKind::Unlink(Unlink {
                parent: Some(Gfid::AWAY),
                name: Bytes::copy_from_slice(&pointer.away),
                gfid: Some(pointer.object),
            })
        };
        let ops = pointers.iter().map(unlink).collect();
        let results = self.have_each_done(home, ops, &|_| Gfid::AWAY);
        let answered = match results.len() == pointers.len() {
            true => Answered::All,
            false => Answered::Some,
        };
        for ((number, pointer), result) in pointers.iter().zip(results) {
            let has_moved_on = result.objects.first().is_some_and(|it| it.elsewhere);
            match result.errno {
                // The target has migrated again. This set will soon learn its new home.
                libc::ENOENT | libc::ESTALE if has_moved_on => {}
                0 | libc::ENOENT | libc::ESTALE => {
                    let free = Step::Free(FreeStep {
                        gfid: Some(*number),
                    });
                    self.housekeeping(&free)?;
                }
                libc::EAGAIN => {}
                errno => {
                    let name = String::from_utf8_lossy(&pointer.away);
                    warn!(errno, %name, "deferred unlink failed: another replica set still stores the deleted \
                         object");
                }
            }
        }
        Ok(answered)
    }

    /// Runs `ops` on replica set `set`, continuing after failures, and then makes them durable with
    /// one fsync. `synced` maps the index of the last successful operation to the object to fsync.
    ///
    /// Returns the results for a prefix of `ops`, which is empty if the fsync fails. The caller
    /// must retry the rest.
    pub(super) fn have_each_done(
        &self,
        set: SetIndex,
        ops: Vec<OpKind>,
        synced: &dyn Fn(usize) -> Gfid,
    ) -> Vec<data::Result> {
        let ops: Vec<Op> = ops.into_iter().map(|op| Op { op: Some(op) }).collect();
        let mut results = Vec::new();
        while results.len() < ops.len() {
            // A request stops at its first failed operation.
            match self.ports.ask(set, ops[results.len()..].to_vec(), PATIENCE) {
                Some(some) if !some.is_empty() => results.extend(some),
                _ => break,
            }
        }
        let Some(last) = results.iter().rposition(|result| result.errno == 0) else {
            return results;
        };
        let fsync = Fsync {
            gfid: Some(synced(last)),
            data_only: false,
        };
        let fsync = vec![Op {
            op: Some(OpKind::Fsync(fsync)),
        }];
        let answer = self.ports.ask(set, fsync, PATIENCE);
        match answer.as_deref() {
            Some([done]) if done.errno == 0 => results,
            _ => {
                debug!(
                    ?answer,
                    set = set.0,
                    "fsync on another replica set failed; its operations may not be durable"
                );
                Vec::new()
            }
        }
    }

    pub(super) fn pointer(&self, number: Gfid) -> Option<Pointer> {
        read_pointer(&*self.store, number).ok()?
    }

    /// Removes all pointers that are hidden by a local object of the same name, a state that only a
    /// crash leaves behind. Also schedules the recovery of interrupted renames and migrations.
    /// Called when this replica becomes primary.
    pub(in crate::replica) fn take_hidden_pointers(self: &Arc<Self>) {
        if self.layout().is_none() {
            return;
        }
        self.debts.has_moves.store(true, Ordering::Release);
        self.settle_given_soon();
        self.close_hidden_folders();
        match self.hidden_pointers() {
            Ok(hidden) => {
                for (directory, name) in hidden {
                    self.take_hidden_pointer(directory, &name);
                }
            }
            Err(failure) => debug!(%failure, "cannot scan for hidden pointers"),
        }
    }

    /// Resets the internal directories to `HIDDEN_MODE`. Releases up to 0.2.0 created them readable
    /// by every user of the host.
    fn close_hidden_folders(self: &Arc<Self>) {
        for gfid in [Gfid::AWAY, Gfid::POINTERS] {
            let found = self.store.object(gfid);
            if found.is_ok_and(|folder| folder.mode & 0o777 != HIDDEN_MODE) {
                let chmod = SetAttrStep {
                    gfid: Some(gfid),
                    mode: Some(HIDDEN_MODE),
                    ..SetAttrStep::default()
                };
                if let Err(reason) = self.housekeeping(&Step::Setattr(chmod)) {
                    debug!(
                        ?reason,
                        "cannot chmod an internal directory; the next primary will retry"
                    );
                }
            }
        }
    }

    /// Removes the pointer `name` in `directory` if a local object of the same name still hides it.
    ///
    /// Holds the entry's conflict key from the check to the removal, because a rename or migration
    /// hides its new pointer briefly before it removes the local object.
    pub(super) fn take_hidden_pointer(self: &Arc<Self>, directory: Gfid, name: &Bytes) {
        let mut held = Keys::of_name(directory, name);
        loop {
            let pass = self.gate.enter(held.clone());
            let hidden = self.with_context(|context| hidden_pointer(directory, name, context));
            let Ok(Some(step)) = hidden else {
                return;
            };
            let needed = keys_of(&step, SessionId(0));
            if !held.covers(&needed) {
                held = held.union(&needed);
                continue;
            }
            if let Err(reason) = self.housekeeping_with(&step, pass) {
                // The next primary retries.
                debug!(?reason, "cannot remove a hidden pointer");
            }
            return;
        }
    }

    pub(super) fn with_context<T>(&self, look: impl FnOnce(&Context<'_>) -> T) -> T {
        let layout = self.layout();
        let keys = Keys::none();
        let others = self.other_sets(layout.as_deref(), Origin::default(), &[]);
        let caller = mortar_proto::data::Caller::default();
        look(&Context {
            others,
            ..self.plain_context(&caller, SessionId(0), &keys)
        })
    }

    /// Returns the directory and name of every pointer that is hidden by a local object of the same
    /// name.
    fn hidden_pointers(&self) -> Result<Vec<(Gfid, Bytes)>, BrickError> {
        let mut names = Vec::new();
        for folder in self.entries_of(Gfid::POINTERS)? {
            let directory = std::str::from_utf8(&folder.name)
                .ok()
                .and_then(|it| it.parse().ok());
            let Some(directory): Option<Gfid> = directory else {
                continue;
            };
            for entry in self.entries_as(directory.pointer(0), directory)? {
                let hidden =
                    self.with_context(|context| hidden_pointer(directory, &entry.name, context));
                if let Ok(Some(_)) = hidden {
                    names.push((directory, entry.name));
                }
            }
        }
        Ok(names)
    }

    pub(super) fn entries_of(&self, directory: Gfid) -> Result<Vec<DirEntry>, BrickError> {
        self.entries_as(directory, directory)
    }

    /// Lists all entries of `directory`, in the hash order of directory `as_in`. A pointer
    /// directory is listed in the order of the directory it belongs to.
    fn entries_as(&self, directory: Gfid, as_in: Gfid) -> Result<Vec<DirEntry>, BrickError> {
        let mut entries = Vec::new();
        let mut page = ReadDir {
            gfid: Some(directory),
            max_bytes: PAGE_BYTES,
            named_as: Some(as_in),
            ..ReadDir::default()
        };
        loop {
            let listed = match self.store.read_dir(&page) {
                Err(BrickError::Refused { .. }) => return Ok(entries),
                other => other?,
            };
            if let Some(last) = listed.entries.last() {
                (page.after_hash, page.after_name) = (last.hash, last.name.clone());
            }
            entries.extend(listed.entries);
            if listed.end {
                return Ok(entries);
            }
        }
    }
}

#[cfg(test)]
mod tests;
