//! What the kernel caches under a lease, and what a recall must do about it.
//!
//! A recall is acknowledged when the kernel has dropped the item, or when its timeout has passed.
//! Invalidating attributes never blocks. Invalidating a dentry has two drawbacks:
//! - It detaches mounts on the name, and breaks getcwd(3) below it. So a name that may be unchanged,
//!   or that of a renamed directory, is left to time out.
//! - It needs the directory's lock, whose holder may be waiting for another mount's acknowledgement.
//!   Only the timeout ends that deadlock. So the kernel caches no dentries in a *shared* directory:
//!   one that another mount has changed recently.

use mortar_common::Gfid;
use mortar_proto::data::{Recall, RecallCause};
use mortar_proto::lease::facts::Target;
use mortar_proto::lease::{KeyKind, LeaseKey};
use mortar_sys::HashMap;

/// Allows for the delay of a FUSE reply, and for the kernel's rounding of timeouts to its tick.
const TIMEOUT_SLACK_MS: u64 = 25;
/// How long a directory counts as shared after a recall.
const SHARED_FOR_MS: u64 = 10_000;
/// Interval at which expired records are freed. It bounds the size of all tables here.
const SWEEP_INTERVAL_MS: u64 = 1_000;

/// A dentry that the kernel may have cached.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KernelDentry {
    /// The directory.
    pub parent: Gfid,
    /// The name in it.
    pub name: Box<[u8]>,
    /// The object that the kernel finds there.
    pub target: Target,
    /// The end of its timeout.
    pub until_ms: u64,
}

impl KernelDentry {
    /// Returns the time by which the kernel has certainly stopped using the dentry.
    pub fn expired_ms(&self) -> u64 {
        self.until_ms + TIMEOUT_SLACK_MS
    }
}

/// How to remove an item from the kernel's cache.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KernelAction {
    /// Invalidate the attributes of this object.
    InvalidateAttributes(Gfid),
    /// Invalidate this name in this directory.
    InvalidateDentry(Gfid, Box<[u8]>),
    /// Let the timeout pass.
    Wait,
}

/// An action for which the acknowledgement of a recall waits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KernelTask {
    /// What to do.
    pub action: KernelAction,
    /// The time from which the action is unnecessary.
    pub expired_ms: u64,
    recall: u64,
}

/// A class of dentries that the kernel must not cache for the time being.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Shared {
    FilesIn(u64),
    DirectoriesIn(u64),
    /// A rebalance is revoking names, or an invalidation was deadlocked. More of either are likely.
    Everything,
}

impl Shared {
    fn of(scope: u64, target: Target) -> Self {
        match target.file_type {
            libc::S_IFDIR => Shared::DirectoriesIn(scope),
            _ => Shared::FilesIn(scope),
        }
    }
}

/// The items of one session that the kernel may have cached.
#[derive(Debug, Default)]
pub struct KernelView {
    /// The object and the end of the timeout, by scope.
    attributes: HashMap<u64, (Gfid, u64)>,
    dentries: HashMap<LeaseKey, KernelDentry>,
    /// The end of the last timeout of a dentry, by the scope of its directory.
    directories: HashMap<u64, u64>,
    last_timeout_ms: u64,
    shared_until_ms: HashMap<Shared, u64>,
    /// The names that this mount is removing or renaming.
    locked: Vec<LeaseKey>,
    /// Those among them whose recall was acknowledged although the kernel has a dentry.
    ignored: Vec<LeaseKey>,
    tasks: Vec<KernelTask>,
    swept_ms: u64,
}

impl KernelView {
    pub(super) fn add_attributes(&mut self, gfid: Gfid, until_ms: u64) {
        let known = self
            .attributes
            .entry(LeaseKey::object(gfid).scope)
            .or_default();
        *known = (gfid, known.1.max(until_ms));
        self.last_timeout_ms = self.last_timeout_ms.max(until_ms);
    }

    pub(super) fn add_dentry(&mut self, dentry: KernelDentry) {
        let key = LeaseKey::name(dentry.parent, &dentry.name);
        let last_ms = self.directories.entry(key.scope).or_default();
        *last_ms = dentry.until_ms.max(*last_ms);
        self.last_timeout_ms = self.last_timeout_ms.max(dentry.until_ms);
        self.dentries.insert(key, dentry);
    }

    /// Returns whether the kernel was given the dentry `key`, and may use it beyond `time_ms`.
    pub fn has_dentry(&self, key: LeaseKey, time_ms: u64) -> bool {
        self.dentries
            .get(&key)
            .is_some_and(|it| time_ms < it.until_ms)
    }

    /// Forgets a dentry that the kernel itself removes or moves, and returns it unless it has expired.
    pub fn take_dentry(&mut self, key: LeaseKey, now_ms: u64) -> Option<KernelDentry> {
        self.ignored.retain(|it| *it != key);
        self.dentries
            .remove(&key)
            .filter(|it| now_ms < it.expired_ms())
    }

    pub(super) fn is_shared(&self, parent: Gfid, target: Target, now_ms: u64) -> bool {
        let classes = [
            Shared::of(LeaseKey::object(parent).scope, target),
            Shared::Everything,
        ];
        classes.iter().any(|it| {
            self.shared_until_ms
                .get(it)
                .is_some_and(|until| now_ms < *until)
        })
    }

    /// Stops the kernel from caching dentries like `dentry` for a while.
    pub fn mark_shared(&mut self, dentry: &KernelDentry, now_ms: u64) {
        self.share(
            Shared::of(LeaseKey::object(dentry.parent).scope, dentry.target),
            now_ms,
        );
    }

    fn share(&mut self, class: Shared, now_ms: u64) {
        self.shared_until_ms.insert(class, now_ms + SHARED_FOR_MS);
    }

    /// Records that this mount is removing or renaming the name `key`. If that involves a second
    /// replica set, the name is recalled from this mount too. The kernel then holds the directory's
    /// lock, and updates the dentry itself if the change succeeds.
    pub fn lock_name(&mut self, key: LeaseKey) {
        self.locked.push(key);
    }

    /// Ends a [`KernelView::lock_name`]. If the name was recalled meanwhile and the kernel keeps its
    /// dentry, returns when that expires. The recall may have been for another mount's change, so the
    /// caller must not return before.
    pub fn unlock_name(&mut self, key: LeaseKey, now_ms: u64) -> Option<u64> {
        if let Some(at) = self.locked.iter().position(|it| *it == key) {
            self.locked.swap_remove(at);
        }
        if !self.ignored.contains(&key) {
            return None;
        }
        let kept = self.take_dentry(key, now_ms)?;
        self.mark_shared(&kept, now_ms);
        Some(kept.expired_ms())
    }

    /// Queues the kernel cache invalidation for a lease `recall` that another client's change has
    /// caused. If a name is recalled, `target` is the object that the cache has for it.
    pub(super) fn recall(&mut self, recall: &Recall, target: Option<Target>, now_ms: u64) {
        let key = LeaseKey::of(recall);
        if recall.indirect && self.locked.contains(&key) {
            if self.dentries.contains_key(&key) && !self.ignored.contains(&key) {
                self.ignored.push(key);
            }
            return;
        }
        let is_revoked = recall.cause() == RecallCause::RecallRevoked;
        match (key.kind(), target) {
            (KeyKind::Names, _) | (KeyKind::Name, Some(_)) if is_revoked => {
                self.share(Shared::Everything, now_ms)
            }
            (KeyKind::Name, Some(target)) => self.share(Shared::of(key.scope, target), now_ms),
            (KeyKind::Name, None)
            | (
                KeyKind::All | KeyKind::Object | KeyKind::Entries | KeyKind::Names | KeyKind::Write,
                _,
            ) => {}
        }
        let task = match key.kind() {
            KeyKind::Write => None,
            KeyKind::All => Some((KernelAction::Wait, self.last_timeout_ms)),
            KeyKind::Names => self
                .directories
                .get(&key.scope)
                .map(|until| (KernelAction::Wait, *until)),
            KeyKind::Object | KeyKind::Entries => {
                let cached = self.attributes.remove(&key.scope);
                cached.map(|(gfid, until)| (KernelAction::InvalidateAttributes(gfid), until))
            }
            KeyKind::Name => self.dentries.get(&key).map(|dentry| {
                let may_be_moved = dentry.target.file_type == libc::S_IFDIR
                    && recall.cause() != RecallCause::RecallRmdir;
                let action = match is_revoked || may_be_moved {
                    true => KernelAction::Wait,
                    false => KernelAction::InvalidateDentry(dentry.parent, dentry.name.clone()),
                };
                (action, dentry.until_ms)
            }),
        };
        let task = task.map(|(action, until_ms)| KernelTask {
            action,
            expired_ms: until_ms + TIMEOUT_SLACK_MS,
            recall: recall.number,
        });
        self.tasks.extend(task.filter(|it| now_ms < it.expired_ms));
    }

    /// Returns the unexpired kernel cache invalidation of the oldest lease recall, or `None` if
    /// there is none. That task delays the acknowledgement of the recall.
    pub fn next_task(&self, now_ms: u64) -> Option<&KernelTask> {
        self.tasks
            .iter()
            .filter(|it| now_ms < it.expired_ms)
            .min_by_key(|it| it.recall)
    }

    /// Records that the kernel has carried out `task`, or that it has expired.
    pub fn finish(&mut self, task: &KernelTask, now_ms: u64) {
        if matches!(task.action, KernelAction::InvalidateDentry(..)) && now_ms >= task.expired_ms {
            self.share(Shared::Everything, now_ms);
        }
        self.tasks.retain(|it| it != task);
    }

    pub(super) fn all_expired_ms(&self) -> u64 {
        self.last_timeout_ms + TIMEOUT_SLACK_MS
    }

    pub(super) fn first_unacknowledged(&self, now_ms: u64) -> Option<u64> {
        self.next_task(now_ms).map(|it| it.recall)
    }

    pub(super) fn sweep(&mut self, now_ms: u64) {
        if now_ms < self.swept_ms + SWEEP_INTERVAL_MS {
            return;
        }
        self.swept_ms = now_ms;
        let runs = |until_ms: u64| now_ms < until_ms + TIMEOUT_SLACK_MS;
        self.attributes.retain(|_, it| runs(it.1));
        self.dentries.retain(|_, it| runs(it.until_ms));
        self.directories.retain(|_, it| runs(*it));
        self.shared_until_ms.retain(|_, it| runs(*it));
        self.tasks.retain(|it| now_ms < it.expired_ms);
    }
}
