//! `write-behind=full`: what fails after the mount has lost changes that it had acknowledged.
//!
//! | what fails | the failure that it prevents |
//! |---|---|
//! | every change and fsync of the users whose changes were lost | Git publishes a ref to lost objects. `mv` removes its source. |
//! | every change of the affected files and directories | Another user completes a tree that has a gap. |
//! | the fsync and the rename of their ancestors | A lost create has no descriptor, so `sync DIRECTORY` exits with 0. |
//!
//! That lasts until the loss is acknowledged. A loss whose extent is unknown fails the whole mount.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use mortar_client::records::Kept;
use mortar_client::session::WaitPolicy;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::Caller;
use mortar_proto::data::op::Op;
use mortar_proto::mount::{Backlog, LossScope};
use mortar_sys::{Mutex, is_planted};

use super::change_log::objects_of;
use super::credentials::{NOBODY, real_user, with_ids};
use super::{Fs, FsResult, UNMOUNT_FLUSH_TIMEOUT};
use crate::cache::NodeId;
use crate::options::WriteBehind;

/// Reading this extended attribute sends the unsent changes, and lists the losses that concern the
/// caller, one path in each line. Setting it to such lines acknowledges those losses.
pub const LOSS_XATTR: &str = "system.mortar.loss";

/// One more loss fails the whole mount.
const LOSSES_MAX: usize = 31;
/// So does a loss that affects more objects.
const OBJECTS_MAX: usize = 4_096;
/// A longer path is shown without its beginning.
const PATH_BYTES_MAX: usize = 800;

/// The losses of a mount that nobody has acknowledged.
#[derive(Debug, Default)]
pub(super) struct Losses {
    all: Mutex<Vec<Kept<Backlog>>>,
    /// Changes only under the lock, and lets a check skip that.
    has_any: AtomicBool,
}

/// The changes that have been lost together.
#[derive(Default)]
pub(super) struct LostChanges {
    pub users: BTreeSet<u32>,
    /// The files and directories that they would have changed.
    pub objects: BTreeSet<Gfid>,
    /// The directories that contain those. There is at least one.
    pub parents: BTreeSet<Gfid>,
}

impl Losses {
    pub fn has_any(&self) -> bool {
        self.has_any.load(Ordering::SeqCst)
    }

    /// Fails with EIO if a loss affects the user of `caller`, or one of `objects`.
    #[inline]
    pub fn check(&self, caller: Caller, objects: impl IntoIterator<Item = Gfid>) -> FsResult<()> {
        if !self.has_any() {
            return Ok(());
        }
        self.check_scopes(Some(caller), &Vec::from_iter(objects), |_| false)
    }

    /// Fails with EIO if a loss forbids `op`, which is a change or an fsync.
    #[inline]
    pub fn check_op(&self, caller: Caller, op: &Op) -> FsResult<()> {
        if !self.has_any() {
            return Ok(());
        }
        // The writeback of a mapping has no user.
        let is_writeback = matches!(op, Op::Write(it) if it.from_page_cache);
        let objects = Vec::from_iter(objects_of(op));
        self.check_scopes((!is_writeback).then_some(caller), &objects, |scope| {
            let is_ancestor = |it: Gfid| scope.ancestors.contains(&it);
            if is_planted("sync-ancestors-of-a-loss") {
                false
            } else if let Op::Fsync(sync) = op {
                sync.gfid.is_some_and(is_ancestor)
            } else if let Op::Rename(rename) = op {
                rename.gfid.is_none_or(is_ancestor) || rename.to_gfid.is_some_and(is_ancestor)
            } else {
                false
            }
        })
    }

    #[cold]
    fn check_scopes(
        &self,
        caller: Option<Caller>,
        objects: &[Gfid],
        is_forbidden: impl Fn(&LossScope) -> bool,
    ) -> FsResult<()> {
        let caller = caller.filter(|_| !is_planted("spare-users-of-a-loss"));
        let users = [
            caller.map(|it| with_ids(it).uid),
            caller.and_then(real_user),
        ];
        let is_affected = |scope: &LossScope| {
            users
                .iter()
                .flatten()
                .any(|it| may_have_lost(*it, &scope.users))
                || objects.iter().any(|it| scope.objects.contains(it))
                || is_forbidden(scope)
        };
        let all = self.all.lock();
        match all
            .iter()
            .any(|it| it.scope.as_ref().is_none_or(is_affected))
        {
            true => Err(FsError::Io),
            false => Ok(()),
        }
    }

    /// Adds a loss that a previous client process has recorded.
    pub fn inherit(&self, loss: Kept<Backlog>) {
        let mut all = self.all.lock();
        all.push(loss);
        self.has_any.store(true, Ordering::SeqCst);
    }
}

/// Records, lists and acknowledges the losses of a mount.
#[derive(Clone, Copy)]
pub(super) struct LossReporter<'a> {
    fs: &'a Fs,
}

impl Fs {
    pub(super) fn loss_reporter(&self) -> LossReporter<'_> {
        LossReporter { fs: self }
    }
}

impl LossReporter<'_> {
    /// Records that the changes from `first` on may be lost, and logs that with its `cause`.
    /// `changes` is `None` if they are unknown.
    pub fn record(self, first: &Backlog, changes: Option<LostChanges>, cause: &str) {
        let scope = changes.and_then(|it| self.scope_of(it));
        let path = self.path_of(first);
        let mut all = self.fs.losses.all.lock();
        let loss = Backlog {
            name: path.clone().into_bytes(),
            scope: scope.filter(|_| all.len() < LOSSES_MAX),
            ..Backlog::default()
        };
        let affected = match &loss.scope {
            Some(scope) => format!(
                "of the uids {:?}, and in the affected directories,",
                scope.users
            ),
            None => "on this mount".to_owned(),
        };
        if all.len() <= LOSSES_MAX && !all.iter().any(|it| **it == loss) {
            all.push(self.fs.store().keep(loss));
        }
        self.fs.losses.has_any.store(true, Ordering::SeqCst);
        drop(all);
        tracing::error!(
            "write-behind=full: the changes from '{path}' on (the path of the oldest affected \
             change) may be lost, because {cause}. Further changes {affected} fail with EIO: run \
             'mount.mortar --acknowledge-loss' on the mount point, and repeat the work since the \
             last fsync"
        );
    }

    /// Logs that the changes from `first` on could not be sent before the client exits.
    pub fn log_unsent_at_unmount(self, first: &Backlog) {
        tracing::error!(
            "write-behind=full: the changes from '{}' on (the path of the oldest affected change) \
             may be lost, because the bricks were unreachable at the unmount: mount again, and \
             repeat the work since the last fsync",
            self.path_of(first)
        );
    }

    /// Records that the writes which `users` have buffered for `file` are lost. Does nothing without
    /// `write-behind=full`, where applications rely on no single fsync for all files.
    pub fn record_lost_writes(self, file: Gfid, users: BTreeSet<u32>) {
        if self.fs.settings.write_behind != WriteBehind::Full {
            return;
        }
        let node = self.fs.inodes.node(file);
        let mut parents = BTreeSet::from_iter(self.fs.names.lock().parents_of(node));
        if self.fs.inodes.is_unlinked_locally(node) {
            parents.extend(self.fs.root());
        }
        let first = Backlog {
            directory: parents.first().copied(),
            name: format!("<inode {}>", file.ino()).into_bytes(),
            ..Backlog::default()
        };
        let changes = LostChanges {
            users,
            objects: [file].into(),
            parents,
        };
        self.record(
            &first,
            Some(changes),
            "buffered writes to that file are lost",
        );
    }

    /// Returns what must fail after the loss of `changes`, or `None` if that is unknown or too much.
    fn scope_of(self, changes: LostChanges) -> Option<LossScope> {
        let root = self.fs.root()?;
        let mut ancestors = changes.parents.clone();
        for parent in &changes.parents {
            let path = self
                .fs
                .cached_ancestors(self.fs.inodes.node(*parent))
                .ok()?;
            let top = path.last().map_or(*parent, |it| it.parent);
            (self.fs.inodes.node(top) == NodeId::ROOT).then_some(())?;
            ancestors.extend(path.iter().map(|it| it.parent));
        }
        let is_known = ancestors.contains(&root) && !changes.users.is_empty();
        (is_known && changes.objects.len() + ancestors.len() <= OBJECTS_MAX).then(|| LossScope {
            users: changes.users.into_iter().collect(),
            objects: changes.objects.into_iter().collect(),
            ancestors: ancestors.into_iter().collect(),
        })
    }

    /// Returns the path of `change` below the mount point, in one line.
    fn path_of(self, change: &Backlog) -> String {
        let ancestors = change
            .directory
            .and_then(|it| self.fs.cached_ancestors(self.fs.inodes.node(it)).ok())
            .unwrap_or_default();
        let names = ancestors.iter().rev().map(|it| &it.name[..]);
        let path = Vec::from_iter(names.chain([&change.name[..]])).join(&b'/');
        let end = &path[path.len().saturating_sub(PATH_BYTES_MAX)..];
        String::from_utf8_lossy(end).escape_debug().to_string()
    }

    /// Waits for the unsent changes, and then returns the value of [`LOSS_XATTR`] for `caller`.
    /// Fails with ETIMEDOUT if they cannot be sent.
    pub fn describe(self, caller: Caller) -> FsResult<Bytes> {
        let deadline = mortar_sys::now() + UNMOUNT_FLUSH_TIMEOUT;
        let waiting = |_: &_| WaitPolicy::until(deadline);
        self.fs.change_logs.flush_within(waiting)?;
        self.fs.write_buffers.flush(None, waiting)?;
        let user = ordinary_user(caller);
        let all = self.fs.losses.all.lock();
        let shown = all.iter().filter(|loss| {
            let users = loss.scope.as_ref().map(|it| &it.users);
            user.zip(users)
                .is_none_or(|(user, users)| may_have_lost(user, users))
        });
        Ok(shown.flat_map(|it| line_of(it).into_bytes()).collect())
    }

    /// Acknowledges the losses in `lines`. An ordinary user does so only for themselves, and fails with
    /// EPERM if that would not end its effect on them.
    pub fn acknowledge(self, caller: Caller, lines: &[u8]) -> FsResult<()> {
        let user = ordinary_user(caller);
        let is_named = |loss: &Backlog| {
            let line = line_of(loss);
            let mut lines = lines.split_inclusive(|it| *it == b'\n');
            lines.any(|it| it == line.as_bytes())
        };
        let mut all = self.fs.losses.all.lock();
        let needs_root = |loss: &Backlog| match &loss.scope {
            Some(scope) => user == Some(NOBODY) && scope.users != [NOBODY],
            None => user.is_some(),
        };
        if all.iter().any(|it| is_named(it) && needs_root(it)) {
            return Err(FsError::NotPermitted);
        }
        all.retain_mut(|loss| {
            let Some(user) = user.filter(|_| is_named(loss)) else {
                return !is_named(loss);
            };
            let others = loss.scope.iter().flat_map(|it| &it.users);
            let others = Vec::from_iter(others.copied().filter(|it| *it != user));
            let stays = !others.is_empty();
            if stays {
                loss.update(|it| it.scope.get_or_insert_default().users = others);
            }
            stays
        });
        self.fs
            .losses
            .has_any
            .store(!all.is_empty(), Ordering::SeqCst);
        drop(all);
        tracing::info!(user, "write-behind=full: a loss has been acknowledged");
        Ok(())
    }
}

/// Returns whether `user` may be one of the `users` of a loss. A caller that `/proc` does not show, such
/// as nfsd, is `nobody`, and may act for anybody.
fn may_have_lost(user: u32, users: &[u32]) -> bool {
    user == NOBODY || users.contains(&user)
}

fn line_of(loss: &Backlog) -> String {
    let path = String::from_utf8_lossy(&loss.name);
    format!("{}\n", path.replace('\n', "\\n"))
}

/// Returns the uid of `caller`, unless that is root or has mounted the volume.
fn ordinary_user(caller: Caller) -> Option<u32> {
    let uid = with_ids(caller).uid;
    (uid != 0 && uid != rustix::process::geteuid().as_raw()).then_some(uid)
}
