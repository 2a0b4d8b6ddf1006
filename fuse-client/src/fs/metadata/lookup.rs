//! LOOKUP, FORGET, and resolution of the mount's root directory.

use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_client::session::Idempotency;
use mortar_client::session::open_state::Registration;
use mortar_common::name::check_entry_name;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Lookup, Object, Open, op};

use crate::cache::Place;
use crate::cache::{ForgetOutcome, NodeId};
use crate::fs::coherence::syscall_retries::{Syscall, USE_WINDOW};
use crate::fs::{Entry, Fs, FsResult, may_have_been_applied, target_object};

/// Maximum number of attempts to look up and hold open a file that keeps being replaced and freed.
const HOLD_ATTEMPTS_MAX: usize = 16;
/// Maximum number of lookups of an entry whose file keeps migrating between replica sets.
pub(super) const LOOKUP_ATTEMPTS_MAX: usize = 16;

impl Fs {
    /// Handles LOOKUP: finds `name` in the directory `parent` and records the dentry. A missing
    /// entry yields [`FsError::NotFound`], which the kernel may cache for [`Fs::negative_timeout`].
    ///
    /// If the kernel is retrying after ESTALE, briefly holds a regular file open, to keep it from
    /// being freed before the retry uses it. If `name` is a directory that another mount has moved,
    /// arranges to invalidate the dentry at its old location.
    pub fn lookup(&self, caller: Caller, parent: NodeId, name: &[u8]) -> FsResult<Entry> {
        if parent.is_in_snapshots() {
            return self.snapshots().lookup(caller, parent, name);
        }
        match self.lookup_live(caller, parent, name) {
            Err(FsError::NotFound) => self
                .snapshots()
                .lookup_snaps_directory(caller, parent, name),
            found => found,
        }
    }

    fn lookup_live(&self, caller: Caller, parent: NodeId, name: &[u8]) -> FsResult<Entry> {
        match name {
            b"." => return self.lookup_self(caller, parent),
            b".." => return self.lookup_parent(caller, parent),
            _ => check_entry_name(name)?,
        }
        if let Some(old) = self.retries.with(caller.pid, Syscall::take_moved_directory) {
            self.invalidate_dir_dentry(old);
        }
        let parent_gfid = self.inodes.gfid(parent)?;
        let lookup = Lookup {
            parent: Some(parent_gfid),
            name: Bytes::copy_from_slice(name),
        };
        let found = if self.retries.with(caller.pid, Syscall::is_retrying) {
            self.lookup_and_hold_open(caller, lookup)
        } else {
            self.leased_lookup(caller, &lookup)
                .unwrap_or_else(|| self.lookup_object(caller, lookup))
        };
        let found = match found {
            Err(FsError::Stale) => Err(self.removed_dir_lookup_error(caller, parent, name)),
            found => found,
        };
        match found {
            Ok((object, sent_at)) => {
                let entry = self.entry(caller, (parent_gfid, name), &object, sent_at)?;
                self.retries.with(caller.pid, |it, now| {
                    it.record_lookup((parent, name), Some(entry.node), now)
                });
                let gfid = object.gfid.ok_or(FsError::Io)?;
                let displaced = self.names.lock().take_displaced(entry.node);
                if let Some(old) = self.record_dentry(parent, parent_gfid, name, &entry, gfid) {
                    self.names.lock().mark_displaced(entry.node, old.clone());
                    self.retries
                        .record(caller.pid, |it, now| it.record_moved_directory(old, now));
                } else if let Some(old) = displaced.filter(|old| old.parent != parent) {
                    self.invalidate_dir_dentry(old);
                }
                Ok(entry)
            }
            Err(error) => {
                self.retries.with(caller.pid, |it, now| {
                    it.record_lookup((parent, name), None, now)
                });
                if error == FsError::NotFound {
                    self.names.lock().remove(Place {
                        node: parent,
                        parent: parent_gfid,
                        name,
                    });
                }
                Err(error)
            }
        }
    }

    pub(in crate::fs) fn lookup_object(
        &self,
        caller: Caller,
        lookup: Lookup,
    ) -> FsResult<(Object, Instant)> {
        let mut last = None;
        for _ in 0..LOOKUP_ATTEMPTS_MAX {
            let query = op::Op::Lookup(lookup.clone());
            let (result, _, sent_at) = self.read_op(caller, query)?;
            let found = target_object(&result)?;
            match self.with_full_attrs(caller, found, sent_at) {
                Err(FsError::Stale) => {}
                outcome => return outcome,
            }
            // The object may have migrated to another replica set between the two requests.
            let target = Some((found.gfid, found.home));
            if std::mem::replace(&mut last, target) == target {
                // The entry still exists, but every set that may store its target has denied that.
                let placeholder = self
                    .dangling_pointers()
                    .create_placeholder(found)
                    .ok_or(FsError::NotFound)?;
                return Ok((placeholder, sent_at));
            }
        }
        // The name has existed at every attempt, so ENOENT would be wrong.
        Err(FsError::Io)
    }

    /// Looks up a directory entry and, if it is a regular file, briefly holds it open on the
    /// primary. Used when the kernel retries an open after ESTALE. The kernel retries only once, so
    /// the file must not be freed before the open, even if another mount replaces it.
    fn lookup_and_hold_open(&self, caller: Caller, lookup: Lookup) -> FsResult<(Object, Instant)> {
        let mut outcome = Err(FsError::Stale);
        for _ in 0..HOLD_ATTEMPTS_MAX {
            outcome = self
                .lookup_object(caller, lookup.clone())
                .and_then(|found| {
                    if found.0.is_file() {
                        self.hold_open(caller, found.0.gfid.ok_or(FsError::Io)?)?;
                    }
                    Ok(found)
                });
            if !matches!(outcome, Err(FsError::Stale)) {
                break;
            }
        }
        outcome
    }

    /// Registers an open of a file on the primary and keeps it for [`USE_WINDOW`]. This keeps the
    /// file from being freed between the kernel's lookup and its OPEN.
    fn hold_open(&self, caller: Caller, gfid: Gfid) -> FsResult<()> {
        let session = self.session_of(gfid)?;
        let waiting = session.wait_policy(&caller);
        let opens = session.open_state();
        let registration = opens.begin_open(gfid, &|| session.check_wait(&waiting))?;
        let session_losses = self.retries.session_losses();
        let outcome = match registration {
            Registration::AlreadyRegistered => Ok(()),
            Registration::Needed => {
                let open = op::Op::Open(Open {
                    gfid: Some(gfid),
                    unnamed: true,
                    ..Default::default()
                });
                self.change_op(caller, open, Idempotency::Repeatable)
                    .map(drop)
            }
        };
        match outcome {
            Ok(()) => opens.mark_registered(gfid),
            Err(error) if may_have_been_applied(error) => opens.mark_unconfirmed(gfid),
            Err(_) => {}
        }
        let outcome = outcome.and_then(|()| self.reopen_if_evicted(caller, gfid, session_losses));
        opens.close_expecting_open(gfid, mortar_sys::now() + USE_WINDOW);
        outcome
    }

    /// Returns how long the kernel may cache a negative dentry.
    pub fn negative_timeout(&self) -> Duration {
        self.settings.negative_timeout
    }

    /// Handles FORGET: subtracts `lookups` from an inode's lookup count, and frees its state at
    /// zero.
    pub fn forget(&self, node: NodeId, lookups: u64) {
        if node.is_in_snapshots() {
            return self.snapshot_inodes.forget(node, lookups);
        }
        if self.inodes.forget(node, lookups) == ForgetOutcome::Removed {
            self.names.lock().forget(node);
            self.placeholders.forget(node);
        }
    }
}
