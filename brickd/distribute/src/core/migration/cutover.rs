//! The cutover: freezes the objects of a batch, completes their copies, and commits the migration.

use std::collections::HashSet;
use std::time::Duration;

use brickd_namespace::keys::{Key, Keys, Mode};
use brickd_namespace::plan::{Member, is_internal, pointer_dir_of, unseen_rename};
use brickd_replica::primary::conflict_scheduler::KeyGuard;
use mortar_common::migration::Phase;
use mortar_common::{FsError, Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::migrate::Action;
use mortar_proto::data::{LinkStep, Lock, Object, TakeOver};

use super::super::{key_of, list_objects, make_durable};
use super::copy::Copier;
use super::prepare::{can_accompany, has_link_count};
use super::{BATCH_OBJECTS_MAX, Root, Run, SMALL_FILE_BYTES, SkipReason, messages, record};

/// Maximum time for which a cutover waits for other sets. The migration is then aborted.
const CUTOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Further time for each hard link, because all links of a file migrate together.
pub(super) const TIME_PER_LINK: Duration = Duration::from_millis(5);
/// Maximum number of locks transferred with a file. A file with more is not migrated.
const LOCKS_MAX: usize = 256;
/// Maximum number of attempts to freeze files that new clients keep opening.
const FREEZE_ATTEMPTS_MAX: u32 = 5;
/// How often, and at what interval, a cutover asks a set whose pointers are changing.
const BUSY_QUERIES_MAX: u32 = 4;
const BUSY_QUERY_INTERVAL: Duration = Duration::from_millis(10);

impl<'a> Run<'a> {
    /// Recalls the leases on the batch's objects, freezes them, completes their copies and commits
    /// the migration. Returns the object locks, for which clients' requests wait, and the committed
    /// objects.
    pub(super) fn cut_over(
        &mut self,
        copier: &mut Copier<'_>,
    ) -> Result<(KeyGuard<'a>, Vec<Object>), SkipReason> {
        let objects = self
            .roots
            .iter()
            .flat_map(|root| root.children.iter().map(|it| it.1).chain([root.gfid]));
        let _recalled = self.set.recall_leases(objects.collect());
        self.set
            .recall_delegations(&Vec::from_iter(self.roots.iter().map(|it| it.gfid)))?;
        let locks = self.freeze_announced()?;
        let links = self.roots.iter().map(|it| it.links.len() as u32).sum();
        copier.set_deadline(self.set.now() + CUTOVER_TIMEOUT + TIME_PER_LINK * links);
        match self.commit(copier) {
            Ok(objects) => Ok((locks, objects)),
            Err(reason) => {
                // Thaw the objects before the waiting requests resume. Recovery repeats a failure.
                let _ = super::source::decide(self.set, self.record.id);
                Err(reason)
            }
        }
    }

    /// Blocks requests for the migrating objects, at a moment when all clients that have them open
    /// have been notified of the migration.
    fn freeze_announced(&mut self) -> Result<KeyGuard<'a>, SkipReason> {
        let (set, mut attempts) = (self.set, 1..FREEZE_ATTEMPTS_MAX);
        loop {
            // This waits for operations that are changing a directory with the help of another set.
            let directories = self.roots.iter().filter(|it| it.object.is_dir());
            let locks = directories.fold(key_of(self.record.id), |all, it| {
                all.union(&key_of(it.gfid))
            });
            let locks = set.lock_objects(locks);
            self.freeze();
            let roots = self.roots.iter().map(|root| root.gfid);
            let opened: Vec<Gfid> = roots.filter(|it| self.holders(*it).is_err()).collect();
            if opened.is_empty() || attempts.next().is_none() {
                return Ok(locks);
            }
            set.migrations.forget(self.record.id);
            drop(locks);
            for file in opened {
                // A failure shows in the last attempt.
                let _ = self.announce(file);
            }
        }
    }

    /// Blocks new requests for the migrating objects. Takes their locks, so that no change that is
    /// already planned can still be running.
    fn freeze(&self) {
        let (mut keys, mut members) = (Keys::none(), Vec::new());
        for root in &self.roots {
            members.push(record::member(&root.object));
            let children = root.children.iter().map(|(_, gfid)| *gfid);
            let children = children.filter_map(|it| self.set.store().object(it).ok());
            members.extend(children.map(|child| record::member(&child)));
            if root.object.is_dir() {
                keys.add(Key::Object(pointer_dir_of(root.gfid)), Mode::Change);
            }
        }
        members.extend(
            self.removed
                .iter()
                .map(|&gfid| Member { gfid, file_type: 0 }),
        );
        for Member { gfid, .. } in &members {
            keys.add(Key::Object(*gfid), Mode::Remove);
            keys.add(Key::Locks(*gfid), Mode::Change);
        }
        let _guard = self.set.lock_keys(keys);
        self.set.migrations.enter(self.record, &members);
    }

    fn commit(&mut self, copier: &mut Copier<'_>) -> Result<Vec<Object>, SkipReason> {
        self.drop_changed_roots()?;
        let (set, mut objects) = (self.set, Vec::new());
        for root in &self.roots {
            self.move_links_to_record(root)?;
            copier.complete(root)?;
            for gfid in root
                .children
                .iter()
                .map(|(_, gfid)| *gfid)
                .chain([root.gfid])
            {
                let take_over = self.take_over(gfid)?;
                objects.extend(take_over.object.as_ref().and_then(|it| it.object));
                copier.take_over(take_over)?;
            }
        }
        self.hand_over_history(copier)?;
        copier.flush()?;
        let mut involved: HashSet<Gfid> = copier.pointer_targets().collect();
        involved.extend(objects.iter().filter_map(|it| it.gfid));
        self.wait_until_idle(&involved, copier)?;
        // A later redirect reaches the copies too, but an earlier one may have missed them.
        copier.check_pointers_unchanged()?;
        copier.send(Action::Seal(true))?;
        // A power loss must not return an entry to a directory that is about to be removed.
        let directories = self.roots.iter().filter(|it| it.object.is_dir());
        for directory in directories.map(|it| it.gfid).chain([self.record.id]) {
            make_durable(set, directory)?;
        }
        let commit = record::phase_step(self.record, Phase::Committed);
        self.order(Keys::none(), |_| Ok(vec![commit.clone()]))?;
        Ok(objects)
    }

    /// Drops from the batch the top-level objects that have changed since they were prepared, and
    /// unblocks requests for them. Fails if nothing is left to migrate, or if such an object is the
    /// root directory or has been copied already.
    fn drop_changed_roots(&mut self) -> Result<(), SkipReason> {
        for mut root in std::mem::take(&mut self.roots) {
            let prepared: Vec<Gfid> = root.children.iter().map(|(_, gfid)| *gfid).collect();
            let checked = self.recheck(&mut root);
            let stays =
                |gfid: &Gfid| checked.is_err() || root.children.iter().all(|it| it.1 != *gfid);
            for gfid in prepared.into_iter().filter(stays) {
                self.set.migrations.release(gfid);
            }
            match checked {
                Ok(()) => self.roots.push(root),
                Err(reason) if root.is_precopied || root.gfid == Gfid::ROOT => return Err(reason),
                Err(reason) => {
                    self.set.migrations.release(root.gfid);
                    self.skipped.push(reason);
                }
            }
        }
        match self.roots.is_empty() && self.removed.is_empty() {
            true => Err(self.skipped.pop().unwrap_or(FsError::Again.into())),
            false => Ok(()),
        }
    }

    /// Checks during the cutover that `root`, a top-level object of the batch, can still migrate,
    /// and fails with EAGAIN or EBUSY if not. In a directory, turns each child that can no longer
    /// migrate with it into a cross-set entry.
    fn recheck(&self, root: &mut Root) -> Result<(), SkipReason> {
        let (set, store) = (self.set, self.set.store());
        let object = store.object(root.gfid)?;
        let is_linked = |name| {
            store
                .lookup(Gfid::link_dir_of(name), name)
                .is_ok_and(|it| it.gfid == object.gfid)
        };
        let has_grown =
            !root.is_precopied && !object.is_dir() && object.size > 4 * SMALL_FILE_BYTES;
        // The target would count the link until its deferred unlink.
        let now_ms = self.set.uptime_ms();
        let has_lost_name = self
            .set
            .sessions(|it| it.pending_unlink_count(root.gfid, now_ms))
            > 0;
        if !has_link_count(&object, root.links.len())
            || !root.links.iter().all(|name| is_linked(name))
            || has_grown
            || has_lost_name
        {
            return Err(FsError::Again.into());
        }
        self.holders(root.gfid)?;
        if !object.is_dir() {
            return Ok(());
        }
        let (prepared, mut detached) = (std::mem::take(&mut root.children), 0..BATCH_OBJECTS_MAX);
        for (name, child) in list_objects(set, root.gfid)? {
            let gfid = child.gfid.unwrap_or_default();
            let holders = set.sessions(|sessions| sessions.holders(gfid));
            let is_idle = holders.is_some_and(|it| it.sessions.is_empty() && it.locks.is_empty());
            let hides_pointer = store.lookup(pointer_dir_of(root.gfid), &name).is_ok();
            let is_frozen = prepared.iter().any(|it| it.1 == gfid);
            if is_frozen && is_idle && can_accompany(&child) && !hides_pointer {
                root.children.push((name, gfid));
            } else if !is_internal(gfid) {
                if !is_frozen {
                    detached.next().ok_or(FsError::Busy)?;
                }
                self.detach(root.gfid, &name, self.batch.to)?;
                // It follows later, or is collapsed.
                set.recovery.request(super::IntentKind::Pointer);
            }
        }
        Ok(())
    }

    fn move_links_to_record(&self, root: &Root) -> Result<(), SkipReason> {
        let id = self.record.id;
        for name in root.record_links() {
            let step = match root.links.is_empty() {
                true => Step::Link(LinkStep {
                    gfid: Some(root.gfid),
                    parent: Some(id),
                    name,
                    orphan: true,
                    shown_in: None,
                }),
                false => {
                    unseen_rename(&root.object, (Gfid::link_dir_of(&name), &name), (id, &name))
                }
            };
            let keys = brickd_namespace::keys::keys_of(&step);
            // An unlinked file is freed when the last session that has it open ends.
            let exists = || self.set.store().object(root.gfid);
            self.order(keys, |_| Ok(exists().map(|_| vec![step.clone()])?))?;
        }
        Ok(())
    }

    /// Returns the sessions that have `gfid` open and the locks on it, with each session id
    /// replaced by that of the same client in the target set. Fails with EBUSY if a client has not
    /// reported such a session, which is always the case for a lock on a directory.
    fn holders(&self, gfid: Gfid) -> Result<(Vec<u64>, Vec<Lock>), FsError> {
        let holders = self.set.sessions(|sessions| sessions.holders(gfid));
        let holders = holders.ok_or(FsError::Again)?;
        if holders.locks.len() > LOCKS_MAX {
            return Err(FsError::NoLocks);
        }
        let translate = |session| {
            let known = self.announced.get(&(SessionId(session), gfid));
            known.copied().flatten().map(|it| it.0).ok_or(FsError::Busy)
        };
        let sessions = holders.sessions.iter().map(|it| translate(it.0));
        let locks = holders.locks.into_iter().map(|lock| {
            let session = translate(lock.session)?;
            Ok(Lock { session, ..lock })
        });
        Ok((
            sessions.collect::<Result<_, FsError>>()?,
            locks.collect::<Result<_, FsError>>()?,
        ))
    }

    pub(super) fn take_over(&self, gfid: Gfid) -> Result<TakeOver, SkipReason> {
        let (store, (sessions, locks)) = (self.set.store(), self.holders(gfid)?);
        let mut whole = store.heal_object(gfid)?;
        if whole.object.is_some_and(|it| it.is_file()) {
            whole.reserved = store.preallocated_ranges(gfid)?;
        }
        Ok(TakeOver {
            object: Some(whole),
            sessions,
            locks,
        })
    }

    /// Polls every replica set until no rename and no other migration concerns the objects
    /// `involved`, and fails with EBUSY after too many polls. Such an operation would look for an
    /// entry or an object at its old location. `copier` supplies the request timeout.
    fn wait_until_idle(
        &self,
        involved: &HashSet<Gfid>,
        copier: &Copier<'_>,
    ) -> Result<(), SkipReason> {
        let (set, mut queries) = (self.set, 1..BUSY_QUERIES_MAX);
        for other in set.layout().ok_or(FsError::Again)?.sets() {
            loop {
                let query = (Action::ListBusy(true), &[][..]);
                let busy = messages::send(set, (other, self.record.id), query, copier.timeout()?)?;
                let mut busy = busy.chunks(size_of::<Gfid>()).filter_map(Gfid::from_slice);
                if !busy.any(|gfid| involved.contains(&gfid)) {
                    break;
                }
                queries.next().ok_or(FsError::Busy)?;
                set.sleep(BUSY_QUERY_INTERVAL);
            }
        }
        Ok(())
    }
}
