//! Remembers the objects that this mount has changed and not synced, and in which replica sets.
//!
//! A handle notices only the losses of its replica set while it is open. This table outlives
//! handles and migrations, so that fsync through any descriptor reports a loss that nobody has been
//! told of.

use mortar_proto::data::Caller;
use std::time::Instant;

use mortar_client::session::{CallReply, Session};
use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, pointer};
use mortar_proto::data::op::Op;
use mortar_proto::routing_target;
use mortar_sys::{HashMap, Mutex, MutexGuard};

use super::handle_record::HandleRecord;
use crate::fs::distribution::homes::probe;
use crate::fs::{Fs, FsResult};
use mortar_client::records::{Record, Store};
use mortar_client::session::LossCount;
use mortar_proto::mount;

/// Maximum number of objects in each of two generations. When the younger is full, the older is
/// forgotten.
const GENERATION_MAX: usize = 57_000;
/// With more partners, a span no longer follows them.
const PARTNERS_MAX: usize = 16;

/// The most recently changed objects that may have unsynced changes.
#[derive(Debug, Default)]
pub(in crate::fs) struct UnsyncedChanges(Mutex<Generations>);

/// An inode number, and the replica set that has acknowledged the changes.
type Key = (u64, SetIndex);

#[derive(Debug, Default)]
struct Generations {
    store: Store,
    young: HashMap<Key, Span>,
    old: HashMap<Key, Span>,
}

/// The unsynced changes of one object in one replica set.
#[derive(Debug)]
struct Span {
    /// See `mount::Unsynced`.
    losses_before: Option<u64>,
    last_replied: Instant,
    record: Record,
    /// If the span stands only for new directory entries whose two halves are in different sets:
    /// the halves in this set. Those are the objects in a directory, or the directories of an
    /// object.
    partners: Option<Vec<Gfid>>,
}

impl Span {
    fn is_hit_by(&self, losses: LossCount) -> bool {
        self.losses_before < Some(losses.count)
    }

    fn set_losses_before(&mut self, (inode, set): Key, losses_before: Option<u64>) {
        self.losses_before = losses_before;
        self.record.set(&mount::Unsynced {
            inode,
            set: set.0,
            losses_before,
        });
    }
}

impl Generations {
    fn get(&self, gfid: Gfid, set: SetIndex) -> Option<&Span> {
        let key = (gfid.ino(), set);
        self.young.get(&key).or(self.old.get(&key))
    }

    fn take(&mut self, key: Key) -> Option<Span> {
        self.young.remove(&key).or_else(|| self.old.remove(&key))
    }

    fn put(&mut self, key: Key, span: Span) {
        if self.young.len() >= GENERATION_MAX {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(key, span);
    }
}

impl UnsyncedChanges {
    pub fn new(store: Store) -> Self {
        let mut table = Generations {
            store,
            ..Generations::default()
        };
        let last_replied = mortar_sys::now();
        for mut it in store.inherit::<mount::Unsynced>() {
            table.put(
                (it.inode, SetIndex(it.set)),
                Span {
                    losses_before: it.losses_before,
                    last_replied,
                    record: it.take_record(),
                    partners: None,
                },
            );
        }
        UnsyncedChanges(table.into())
    }

    /// Records an unsynced change in the replica set `set` that concerns `gfid`. `losses_before` is
    /// the set's count of possible data losses before the change, or `None` if the change is
    /// already lost. `partner` is given if the change only created the other end of a directory
    /// entry whose object is in another set than its directory. It is then the object if `gfid` is
    /// the directory, and the directory if `gfid` is the object.
    fn record(&self, gfid: Gfid, set: SetIndex, losses_before: Option<u64>, partner: Option<Gfid>) {
        let mut table = self.lock();
        let key = (gfid.ino(), set);
        let last_replied = mortar_sys::now();
        let mut span = table.take(key).unwrap_or_else(|| Span {
            losses_before: Some(u64::MAX),
            last_replied,
            record: table.store.empty(),
            partners: Some(Vec::new()),
        });
        match (&mut span.partners, partner) {
            (Some(partners), Some(partner)) if partners.len() < PARTNERS_MAX => {
                partners.push(partner)
            }
            (partners, _) => *partners = None,
        }
        if losses_before < span.losses_before {
            span.set_losses_before(key, losses_before);
        }
        table.put(
            key,
            Span {
                last_replied,
                ..span
            },
        );
    }

    /// Returns the objects in `set` that are tied to `gfid` by a new, unsynced directory entry
    /// whose object is in another replica set than its directory. Returns `None` if `gfid` has no
    /// record for that set, other unsynced changes there, or too many such objects to list.
    fn partners(&self, gfid: Gfid, set: SetIndex) -> Option<Vec<Gfid>> {
        self.lock().get(gfid, set)?.partners.clone()
    }

    /// Records that an fsync of `gfid` no longer depends on `partner` in the replica set `set`. The
    /// two are a directory and an object listed in it, stored in different sets.
    fn forget_partner(&self, gfid: Gfid, set: SetIndex, partner: Gfid) {
        let mut table = self.lock();
        let key = (gfid.ino(), set);
        let Some(mut span) = table.take(key) else {
            return;
        };
        span.partners
            .iter_mut()
            .for_each(|it| it.retain(|it| *it != partner));
        if span.partners.as_ref().is_none_or(|it| !it.is_empty()) {
            table.put(key, span);
        }
    }

    /// Returns whether the replica set of `session` has had a possible loss of unsynced data since
    /// it acknowledged the unsynced changes to `gfid`.
    fn is_hit(&self, gfid: Gfid, session: &Session) -> bool {
        let losses = session.loss_count();
        self.lock()
            .get(gfid, losses.set)
            .is_some_and(|it| it.is_hit_by(losses))
    }

    /// Records that buffered writes to `gfid`, which is stored in `set`, have been dropped.
    pub fn record_dropped(&self, gfid: Gfid, set: SetIndex) {
        self.record(gfid, set, None, None);
    }

    /// Returns whether `set` has acknowledged changes to `gfid` that may not be synced.
    fn contains(&self, gfid: Gfid, set: SetIndex) -> bool {
        self.lock().get(gfid, set).is_some()
    }

    /// Returns whether the replica set of `session` may have lost unsynced changes to `gfid` in an
    /// event that this mount has not learned of yet.
    fn may_miss_loss(&self, gfid: Gfid, session: &Session) -> bool {
        let known_until = session.losses_known_until();
        let set = session.loss_count().set;
        self.lock()
            .get(gfid, set)
            .is_some_and(|it| known_until < Some(it.last_replied + pointer::SYNCED_AFTER))
    }

    /// Forgets the changes to `gfid` that the set of `session` acknowledged before `synced_from`,
    /// when a successful fsync began. First calls `report` if the set may have lost some of them.
    fn settle(&self, gfid: Gfid, session: &Session, synced_from: Instant, report: impl FnOnce()) {
        let losses = session.loss_count();
        let has_vanished = session.has_vanished();
        let mut table = self.lock();
        let key = (gfid.ino(), losses.set);
        let Some(mut span) = table.take(key) else {
            return;
        };
        if has_vanished || span.is_hit_by(losses) {
            report();
        }
        if span.last_replied >= synced_from {
            span.set_losses_before(key, Some(losses.count));
            table.put(key, span);
        }
    }

    /// Forgets the changes to `gfid` in the set of `session`, which a migration has just made
    /// durable in another set. Keeps them if they may have been lost before.
    pub fn record_transfer(&self, gfid: Gfid, session: &Session) {
        let losses = session.loss_count();
        let mut table = self.lock();
        let key = (gfid.ino(), losses.set);
        if let Some(span) = table.take(key).filter(|it| it.is_hit_by(losses)) {
            table.put(key, span);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Generations> {
        self.0.lock()
    }
}

/// Records the unsynced changes of a mount, and tells after a sync whether some may be lost.
#[derive(Clone, Copy)]
pub(in crate::fs) struct LossTracker<'a> {
    fs: &'a Fs,
}

impl Fs {
    /// Returns the accessor that tracks unsynced changes, so that fsync can report their loss.
    pub(in crate::fs) fn loss_tracker(&self) -> LossTracker<'_> {
        LossTracker { fs: self }
    }
}

impl LossTracker<'_> {
    /// Records the changes that `reply`, the reply to a modification, acknowledges.
    pub(in crate::fs) fn record_unsynced(self, reply: &CallReply) {
        let done = reply.ops.iter().zip(&reply.results);
        let done = done.filter(|(_, result)| result.errno == 0);
        let mut done = done.filter_map(|(op, _)| op.op.as_ref());
        let Some(op) = done.next_back() else {
            return;
        };
        // A read may follow an open that truncates.
        let change = match op {
            Op::Read(_) => done.next_back(),
            Op::Fsync(_) | Op::Release(_) => None,
            _ => Some(op),
        };
        let Some((change, gfid)) = change.and_then(|it| Some((it, routing_target(it)?))) else {
            return;
        };
        if empties_file(change) {
            for session in self.fs.router.sessions() {
                if self.fs.unsynced.partners(gfid, session.set()).is_none() {
                    self.fs
                        .unsynced
                        .settle(gfid, &session, reply.sent_at, || ());
                }
            }
        }
        let record = |gfid, set, partner| {
            let losses = self
                .fs
                .router
                .existing_session(set)
                .map(|it| it.loss_count())
                .unwrap_or_default();
            let before = losses.count - u64::from(losses.last >= Some(reply.sent_at));
            self.fs.unsynced.record(gfid, set, Some(before), partner);
        };
        // A new entry and its object are lost with each other.
        let join = |directory, object| {
            let near = self.fs.homes().home_of(directory);
            let far = self.fs.homes().home_of(object);
            if near != far {
                record(directory, far, Some(object));
                record(object, near, Some(directory));
            }
        };
        record(gfid, reply.set, None);
        if let Op::Rename(rename) = change
            && let Some(parent) = rename.to_parent
        {
            record(parent, self.fs.homes().home_of(parent), None);
            for (object, from, to) in [(rename.gfid, gfid, parent), (rename.to_gfid, parent, gfid)]
            {
                if let Some(object) = object.filter(|it| self.separate(from, *it)) {
                    join(to, object);
                }
            }
        } else if let Op::Unlink(unlink) = change {
            unlink.gfid.inspect(|it| _ = self.separate(gfid, *it));
        } else if let Op::Create(create) = change
            // A directory is durable at once.
            && create.mode & libc::S_IFMT != libc::S_IFDIR
            && !create.name.is_empty()
        {
            create.gfid.inspect(|it| join(gfid, *it));
        }
    }

    /// Records that the entry of `object` has been removed from `directory`. Returns `true` if the
    /// two are in different replica sets and the entry may not have been synced yet. In that case,
    /// an fsync of either no longer checks for losses in the other's set on account of this entry.
    fn separate(self, directory: Gfid, object: Gfid) -> bool {
        let near = self.fs.homes().home_of(directory);
        let far = self.fs.homes().home_of(object);
        let is_new = near != far
            && self.fs.unsynced.contains(directory, far)
            && self
                .fs
                .unsynced
                .partners(directory, far)
                .is_none_or(|it| it.contains(&object));
        if is_new {
            self.fs.unsynced.forget_partner(directory, far, object);
            self.fs.unsynced.forget_partner(object, near, directory);
        }
        is_new
    }

    /// Fails with EIO if unsynced data of `gfid` may have been lost, and the file handle whose
    /// record is `tracker` has not reported that yet. Call it after a successful sync of `gfid`,
    /// which started at `began`.
    pub(super) fn check_handle(
        self,
        caller: Caller,
        gfid: Gfid,
        tracker: &HandleRecord,
        began: Instant,
    ) -> FsResult<()> {
        let home = self.fs.session_of(gfid)?;
        self.settle(caller, gfid, began, || ())?;
        let former = self.fs.router.session_with(tracker.set())?;
        tracker.record_migration(former.loss_count(), home.loss_count());
        tracker.check(home.loss_count())
    }

    /// Forgets the changes to `gfid` that were unsynced before `began`, the start of a successful
    /// sync. If some may have been lost, makes the next fsync of each open handle of `gfid` fail,
    /// and calls `on_loss`.
    pub(super) fn settle(
        self,
        caller: Caller,
        gfid: Gfid,
        began: Instant,
        mut on_loss: impl FnMut(),
    ) -> FsResult<()> {
        let home = self.fs.session_of(gfid)?;
        for session in self.fs.router.sessions() {
            let set = session.loss_count().set;
            if !self.fs.unsynced.contains(gfid, set) {
                continue;
            }
            let partners = self.fs.unsynced.partners(gfid, set);
            if set != home.loss_count().set && self.fs.unsynced.may_miss_loss(gfid, &session) {
                // The object has left this set unnoticed, or has a new entry or object there. Any
                // request reveals whether the set had lost the changes by then.
                session.call(probe(caller, gfid))?;
            }
            // The loss may have preceded them.
            let is_spared = self.fs.unsynced.is_hit(gfid, &session)
                && partners
                    .as_ref()
                    .is_some_and(|all| all.iter().all(|it| self.is_existing_file(caller, *it)));
            let mut is_lost = false;
            self.fs.unsynced.settle(gfid, &session, began, || {
                if !is_spared {
                    is_lost = true;
                    self.fs.handles.report_loss(gfid);
                    on_loss();
                }
            });
            // A partner that is newer than the sync keeps the span.
            let is_durable = !is_lost && !self.fs.unsynced.contains(gfid, set);
            for partner in partners.into_iter().flatten().filter(|_| is_durable) {
                self.fs.unsynced.forget_partner(partner, home.set(), gfid);
            }
        }
        Ok(())
    }

    /// Returns whether the replica set of `gfid` confirms that it exists and is not a directory.
    fn is_existing_file(self, caller: Caller, gfid: Gfid) -> bool {
        let found = self
            .fs
            .session_of(gfid)
            .and_then(|it| it.call(probe(caller, gfid)));
        let result = found.and_then(|mut it| it.take(0));
        result.is_ok_and(|it| {
            it.objects
                .first()
                .is_some_and(|it| it.mode != 0 && !it.is_dir())
        })
    }
}

/// Returns whether `op` discards a file's data, after which earlier losses no longer matter.
fn empties_file(op: &Op) -> bool {
    matches!(op, Op::Open(open) if open.truncate)
        || matches!(op, Op::Setattr(set) if set.size == Some(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_bounded_and_keeps_the_objects_that_are_still_changing() {
        let table = UnsyncedChanges::default();
        let set = SetIndex(0);
        let gfid = |lo| Gfid { hi: 1, lo };
        let busy = gfid(1 << 40);
        let idle = gfid(2 << 40);
        table.record(idle, set, Some(0), None);
        for lo in 10..10 + 2 * GENERATION_MAX as u64 {
            table.record(gfid(lo), set, Some(0), None);
            if lo % 1000 == 0 {
                table.record(busy, set, Some(0), None);
            }
        }
        assert!(table.contains(busy, set) && !table.contains(idle, set));
        let table = table.lock();
        assert!(table.young.len().max(table.old.len()) <= GENERATION_MAX);
    }
}
