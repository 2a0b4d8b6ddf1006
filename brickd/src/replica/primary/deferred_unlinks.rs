//! Deferred cleanup in a volume of several replica sets. A pointer is a directory entry for an
//! object in another set (see `plan/remote.rs`). This module unlinks the targets of deleted
//! pointers, and removes pointers that a crash left hidden behind a local object.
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

use super::order::{ChangeError, Origin};
use super::plan::{Context, INTERNAL_DIR_MODE, RemoteObject, hidden_pointer_removal, read_pointer};
use crate::brick::BrickError;
use crate::replica::Replica;
use crate::replica::clients::session_state::Reclaim;
use crate::replica::core::Role;
use crate::replica::keys::{Keys, keys_of};

/// Timeout of a request to another replica set.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(5);
/// Page size for directory listings.
const PAGE_BYTES: u32 = 64 << 10;

/// Number of remote unlinks batched under one fsync.
const UNLINK_BATCH: usize = 64;

/// State of the background task that unlinks files in other replica sets and finishes interrupted
/// renames between sets.
#[derive(Default)]
pub struct DeferredUnlinks {
    is_busy: AtomicBool,
    /// Set when there may be interrupted cross-set renames that no thread is completing.
    pub(super) has_pending_renames: AtomicBool,
}

/// Whether another set replied to all operations of a batch.
enum Replied {
    All,
    /// Some replies are missing. The set may be down.
    Partial,
}

impl Replica {
    /// Starts the background task that finishes operations spanning two replica sets, unless it is
    /// running or has no work. The task completes interrupted renames and file migrations. It also
    /// unlinks files in other sets whose directory entry in this set was deleted.
    ///
    /// `reclaim` says whether clients are still reclaiming their open files after a failover. Until
    /// they finish, the task only completes renames, because those block other renames.
    pub(in crate::replica) fn spawn_deferred_unlinks(self: &Arc<Self>, reclaim: Reclaim) {
        if self.layout().is_none() {
            return;
        }
        let may_free = reclaim == Reclaim::Over;
        let frees = may_free
            && (self.has_forwarding_records()
                || !self.lock_session_state().deferred_unlinks().is_empty());
        let has_pending_renames = self
            .deferred_unlinks
            .has_pending_renames
            .load(Ordering::Acquire);
        if !(frees || has_pending_renames)
            || self.deferred_unlinks.is_busy.swap(true, Ordering::AcqRel)
        {
            return;
        }
        self.in_background("debts", move |replica| {
            replica.complete_pending_renames();
            if may_free {
                replica.process_forwarding_records();
                replica.run_deferred_unlinks();
            }
            replica
                .deferred_unlinks
                .is_busy
                .store(false, Ordering::Release);
        });
    }

    /// Unlinks the files in other replica sets whose directory entry in this set was deleted. Makes
    /// the deletion of the entries durable first. A later run retries whatever fails.
    fn run_deferred_unlinks(self: &Arc<Self>) {
        let deleted = self.lock_session_state().deferred_unlinks();
        let Some(any) = deleted.first().copied() else {
            return;
        };
        // A pointer is a symlink, and an fsync of a symlink makes all earlier changes durable on
        // every replica.
        let fsync = Step::Fsync(FsyncStep {
            gfid: Some(any),
            data_only: false,
        });
        if let Err(reason) = self.run_internal_step(&fsync) {
            return debug!(
                ?reason,
                "cannot fsync the deletion of directory entries that link to files in other \
                 replica sets: those files are not unlinked yet and still use space; will retry"
            );
        }
        let layout = self.layout();
        let mut by_home: BTreeMap<SetIndex, Vec<(Gfid, Pointer)>> = BTreeMap::new();
        for pointer_id in deleted {
            if self.store.object(pointer_id).is_ok_and(|it| it.nlink > 0) {
                // The pointer is still linked, so this only removes its orphan record.
                let gfid = Some(pointer_id);
                if let Err(reason) = self.run_internal_step(&Step::Free(FreeStep { gfid })) {
                    return debug!(
                        ?reason,
                        "cannot drop an obsolete deletion record of a cross-set link. Its \
                         directory entry still exists, and the file is not deleted; will retry"
                    );
                }
                continue;
            }
            if let (Some(pointer), Some(layout)) = (self.load_pointer(pointer_id), &layout)
                // Do not unlink the target while the file is being migrated again.
                && !self.relocations.dirty.is_tracked(pointer.object)
            {
                let home = RemoteObject::of(&pointer).home_set(layout);
                by_home.entry(home).or_default().push((pointer_id, pointer));
            }
        }
        for (home, pointers) in by_home {
            for part in pointers.chunks(UNLINK_BATCH) {
                if self.is_stopped() || self.role().0 != Role::Primary {
                    return;
                }
                match self.unlink_remote_targets(home, part) {
                    Ok(Replied::All) => {}
                    // A later round retries this set.
                    Ok(Replied::Partial) => break,
                    Err(reason) => {
                        return debug!(
                            ?reason,
                            "cannot drop the local record of a deleted cross-set link after \
                             handling its file in the other replica set; will retry"
                        );
                    }
                }
            }
        }
    }

    /// Unlinks files stored in replica set `home` whose directory entries in this set were deleted.
    /// `pointers` lists those entries as (gfid of the entry, location of its file). Each entry is
    /// freed once its unlink is durable. Returns whether `home` replied for every file.
    ///
    /// An aborted migration can leave a file in both sets. The copy in `home` is then kept if it is
    /// complete and newer than the local copy.
    fn unlink_remote_targets(
        self: &Arc<Self>,
        home: SetIndex,
        pointers: &[(Gfid, Pointer)],
    ) -> Result<Replied, ChangeError> {
        let mut to_unlink = Vec::new();
        for (pointer_id, pointer) in pointers {
            let original = self.store.object(pointer.object).ok();
            if let Some(original) = original.filter(|_| home.0 != self.setting().set) {
                // An aborted migration: the original is still here.
                match self.copy_is_newer(&original, home) {
                    None => return Ok(Replied::Partial),
                    Some(false) => self.release_aborted_copy(pointer.object, home),
                    // Keep the newer copy. The quarantine of that set reports it.
                    Some(true) => {
                        let gfid = Some(*pointer_id);
                        self.run_internal_step(&Step::Free(FreeStep { gfid }))?;
                        continue;
                    }
                }
            }
            to_unlink.push((*pointer_id, pointer.clone()));
        }
        let pointers = &to_unlink;
        let unlink = |(_, pointer): &(Gfid, Pointer)| {
            OpKind::Unlink(Unlink {
                parent: Some(Gfid::REMOTE),
                name: Bytes::copy_from_slice(&pointer.remote_name),
                gfid: Some(pointer.object),
            })
        };
        let ops = pointers.iter().map(unlink).collect();
        let results = self.run_remote_ops_durably(home, ops, &|_| Gfid::REMOTE);
        let replied = match results.len() == pointers.len() {
            true => Replied::All,
            false => Replied::Partial,
        };
        for ((pointer_id, pointer), result) in pointers.iter().zip(results) {
            let has_migrated = result.objects.first().is_some_and(|it| it.elsewhere);
            match result.errno {
                // The target has migrated again. This set will soon learn its new home.
                libc::ENOENT | libc::ESTALE if has_migrated => {}
                0 | libc::ENOENT | libc::ESTALE => {
                    let free = Step::Free(FreeStep {
                        gfid: Some(*pointer_id),
                    });
                    self.run_internal_step(&free)?;
                }
                libc::EAGAIN => {}
                errno => {
                    let name = String::from_utf8_lossy(&pointer.remote_name);
                    warn!(errno, %name, "a deleted directory entry linked to a file in another \
                        replica set, and that set failed to unlink the file: its space stays in \
                        use; will retry");
                }
            }
        }
        Ok(replied)
    }

    /// Runs `ops` on replica set `set`, then makes the successful ones durable with a single fsync.
    /// A failed operation does not stop the rest. `fsync_target` maps the index of the last
    /// successful operation to the object to fsync.
    ///
    /// Returns the results in order. The list is shorter than `ops` if the set stopped replying,
    /// and empty if the fsync failed. The caller must retry the operations that have no result.
    pub(super) fn run_remote_ops_durably(
        &self,
        set: SetIndex,
        ops: Vec<OpKind>,
        fsync_target: &dyn Fn(usize) -> Gfid,
    ) -> Vec<data::Result> {
        let ops: Vec<Op> = ops.into_iter().map(|op| Op { op: Some(op) }).collect();
        let mut results = Vec::new();
        while results.len() < ops.len() {
            // A request stops at its first failed operation.
            match self
                .ports
                .request_set(set, ops[results.len()..].to_vec(), REMOTE_TIMEOUT)
            {
                Some(some) if !some.is_empty() => results.extend(some),
                _ => break,
            }
        }
        let Some(last) = results.iter().rposition(|result| result.errno == 0) else {
            return results;
        };
        let fsync = Fsync {
            gfid: Some(fsync_target(last)),
            data_only: false,
        };
        let fsync = vec![Op {
            op: Some(OpKind::Fsync(fsync)),
        }];
        let fsync_reply = self.ports.request_set(set, fsync, REMOTE_TIMEOUT);
        match fsync_reply.as_deref() {
            Some([done]) if done.errno == 0 => results,
            _ => {
                debug!(
                    ?fsync_reply,
                    set = set.0,
                    "fsync on another replica set failed or timed out: the unlinks or directory \
                     entry updates just sent there may not be durable; will send them again"
                );
                Vec::new()
            }
        }
    }

    pub(super) fn load_pointer(&self, pointer_id: Gfid) -> Option<Pointer> {
        read_pointer(&*self.store, pointer_id).ok()?
    }

    /// Removes the duplicate directory entries that a crash left behind during renames or file
    /// migrations between replica sets. If a name exists both as a local object and as a pointer to
    /// an object in another set, the pointer is removed.
    ///
    /// Also schedules the completion of those operations, and sets the internal directories to mode
    /// 0700. Runs when this replica becomes primary. Does nothing in a volume of one set.
    pub(in crate::replica) fn remove_hidden_pointers(self: &Arc<Self>) {
        if self.layout().is_none() {
            return;
        }
        self.deferred_unlinks
            .has_pending_renames
            .store(true, Ordering::Release);
        self.schedule_forwarding();
        self.restrict_internal_dirs();
        match self.hidden_pointers() {
            Ok(hidden) => {
                for (directory, name) in hidden {
                    self.remove_hidden_pointer(directory, &name);
                }
            }
            Err(failure) => {
                debug!(%failure, "cannot scan for stale cross-set links left by an interrupted \
                    rename or migration. Local entries of the same name hide them; will retry \
                    when a replica next takes the primary role")
            }
        }
    }

    /// Sets the internal directories `Gfid::REMOTE` and `Gfid::POINTERS` to mode 0700 on all
    /// replicas. Releases up to 0.2.0 created them world-readable. A failure is only logged.
    fn restrict_internal_dirs(self: &Arc<Self>) {
        for gfid in [Gfid::REMOTE, Gfid::POINTERS] {
            let found = self.store.object(gfid);
            if found.is_ok_and(|dir| dir.mode & 0o777 != INTERNAL_DIR_MODE) {
                let chmod = SetAttrStep {
                    gfid: Some(gfid),
                    mode: Some(INTERNAL_DIR_MODE),
                    ..SetAttrStep::default()
                };
                if let Err(reason) = self.run_internal_step(&Step::Setattr(chmod)) {
                    debug!(
                        ?reason,
                        "cannot restrict an internal directory of the brick to mode 0700; will \
                         retry when a replica next takes the primary role"
                    );
                }
            }
        }
    }

    /// Removes a duplicate directory entry left by an interrupted rename or file migration. If
    /// `name` exists in `directory` both as a local object and as a pointer to an object in another
    /// replica set, the pointer is removed. After a failure, the next primary retries.
    ///
    /// Locks the name first, because a running rename or migration also has both entries briefly.
    pub(super) fn remove_hidden_pointer(self: &Arc<Self>, directory: Gfid, name: &Bytes) {
        let mut held = Keys::for_entry(directory, name);
        loop {
            let guard = self.scheduler.acquire(held.clone());
            let hidden = self
                .with_internal_context(|context| hidden_pointer_removal(directory, name, context));
            let Ok(Some(step)) = hidden else {
                return;
            };
            let needed = keys_of(&step, SessionId(0));
            if !held.covers(&needed) {
                held = held.union(&needed);
                continue;
            }
            if let Err(reason) = self.run_internal_step_locked(&step, guard) {
                // The next primary retries.
                debug!(
                    ?reason,
                    "cannot remove a stale cross-set link left by an interrupted rename or \
                     migration. A local entry of the same name hides it; will retry when a \
                     replica next takes the primary role"
                );
            }
            return;
        }
    }

    pub(super) fn with_internal_context<T>(&self, inspect: impl FnOnce(&Context<'_>) -> T) -> T {
        let layout = self.layout();
        let keys = Keys::none();
        let others = self.other_sets(layout.as_deref(), Origin::default(), &[]);
        let caller = mortar_proto::data::Caller::default();
        inspect(&Context {
            others,
            ..self.base_plan_context(&caller, SessionId(0), &keys)
        })
    }

    /// Returns every (directory, name) that exists twice: as a local object, and as a pointer to an
    /// object in another replica set. Interrupted renames and migrations leave such duplicates.
    fn hidden_pointers(&self) -> Result<Vec<(Gfid, Bytes)>, BrickError> {
        let mut names = Vec::new();
        for dir in self.list_all_entries(Gfid::POINTERS)? {
            let directory = std::str::from_utf8(&dir.name)
                .ok()
                .and_then(|it| it.parse().ok());
            let Some(directory): Option<Gfid> = directory else {
                continue;
            };
            for entry in self.list_all_entries_as(directory.pointer(0), directory)? {
                let hidden = self.with_internal_context(|context| {
                    hidden_pointer_removal(directory, &entry.name, context)
                });
                if let Ok(Some(_)) = hidden {
                    names.push((directory, entry.name));
                }
            }
        }
        Ok(names)
    }

    pub(super) fn list_all_entries(&self, directory: Gfid) -> Result<Vec<DirEntry>, BrickError> {
        self.list_all_entries_as(directory, directory)
    }

    /// Lists all entries of `directory`, in the hash order of the directory `order_of`. Each
    /// directory has its own order; this lets an internal directory use that of the user directory
    /// it belongs to.
    ///
    /// If the brick returns an errno such as ENOENT, returns the entries read so far.
    fn list_all_entries_as(
        &self,
        directory: Gfid,
        order_of: Gfid,
    ) -> Result<Vec<DirEntry>, BrickError> {
        let mut entries = Vec::new();
        let mut page = ReadDir {
            gfid: Some(directory),
            max_bytes: PAGE_BYTES,
            named_as: Some(order_of),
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
