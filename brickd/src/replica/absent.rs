//! Tracks which changes each partner replica may be missing. Every in-sync replica does this.
//!
//! While a partner is in sync, [`Recent`] lists the changes since its last confirmed sync. When the
//! partner is evicted, that list becomes its heal log, and from then on every change is logged
//! before it is acknowledged. While this primary heals the partner, [`PartnerMarks::judge`] decides
//! for each change whether to send or log it.
//!
//! A replica that is itself being healed has missed changes, so it discards its records about
//! others.
//!
//! With two voters the partner may have continued standalone too. A merge then needs the changes
//! that this replica made since the eviction, without those that the partner is only possibly
//! missing. A standalone log next to the heal log holds them ([`alone`]). Only a partner that has
//! restarted in the meantime can really have lost the possibly missing changes.

mod alone;
mod doubt;
mod resent;
mod syncs;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::{Change, CopySynced, EpochRef};
use mortar_proto::registry::{Copy, Epoch};
use tracing::{info, warn};

use self::doubt::Doubt;
pub use self::resent::Ordered;
use self::resent::Resent;
use super::core::Role;
use super::now_ms;
use crate::brick::{BrickError, HealSource, Store, StoredState};
use crate::heal::{Marks, PartnerMarks, Recent, Scope, Touched, Trust, Verdict, Writer};
use crate::steps::{is_durable, is_heal};

/// Tracks the sync progress, heal log and standalone log of every partner replica.
pub struct Absent {
    me: BrickId,
    store: Arc<dyn HealSource>,
    writer: Writer,
    touched: Touched,
    /// Returns a brick's display name for log messages.
    name_of: NameOf,
    inner: Mutex<Inner>,
}

type NameOf = Box<dyn Fn(BrickId) -> String + Send + Sync>;

#[derive(Default)]
struct Inner {
    recent: Recent,
    partners: HashMap<BrickId, Partner>,
    synced_here: u64,
    /// Sessions that merge in the changes of the fenced replica of a split-brain.
    merging: HashSet<u64>,
    /// The newest change number when this incarnation first came in sync.
    in_sync_from: Option<u64>,
    /// Whether the on-disk logs of bricks that left the replica set have been removed.
    has_tidied: bool,
}

/// The tracking state for one partner replica.
#[derive(Default)]
struct Partner {
    /// The partner has confirmed that all changes up to this number are durable on its disk.
    synced: u64,
    /// The highest change number that the partner has confirmed as recorded durable in its
    /// `.mortar/volume`.
    recorded: u64,
    /// All changes after this number are tracked for the partner; `None` if none are tracked.
    noted_after: Option<u64>,
    /// The changes that the partner is missing; `None` if it is in sync as far as this replica
    /// knows.
    marks: Option<Arc<PartnerMarks>>,
    /// The changes made here since the partner's eviction, which it cannot have. Used only with two
    /// voters.
    alone: Option<Arc<PartnerMarks>>,
    /// Identifies the standalone changes that the partner may have applied too.
    resent: Resent,
    /// Set while this replica heals the partner: each change after this number is either sent or
    /// logged when it is assigned its number.
    judged_after: Option<u64>,
    /// Set if the partner may hold changes that this replica never received.
    doubt: Option<Doubt>,
    /// The partner's incarnation and page cache id, from the last stream between it and this
    /// replica.
    page_cache: Option<(Incarnation, u64)>,
}

impl Absent {
    /// Creates the tracker for replica `me`, whose brick is in the directory `folder`.
    pub fn new(store: Arc<dyn HealSource>, me: BrickId, folder: &Path) -> Self {
        let writer = Writer::here(folder).unwrap_or_else(|error| {
            warn!(%error, "cannot identify the current boot: heal logs will be treated as incomplete after \
                 a restart");
            Writer {
                boot: mortar_common::ids::random_id().to_string(),
                mount: 0,
            }
        });
        Self::written_by(store, me, writer)
    }

    /// Sets the function that maps a brick id to its display name in log messages.
    pub fn with_names(self, name_of: impl Fn(BrickId) -> String + Send + Sync + 'static) -> Self {
        Absent {
            name_of: Box::new(name_of),
            ..self
        }
    }

    /// Returns the identity (boot and mount) of the page cache that this replica writes through.
    pub fn writer(&self) -> &Writer {
        &self.writer
    }

    /// Creates the tracker for replica `me` with an explicit page cache identity, `writer`.
    pub fn written_by(store: Arc<dyn HealSource>, me: BrickId, writer: Writer) -> Self {
        Absent {
            me,
            touched: Touched::new(Arc::clone(&store) as Arc<dyn Store>),
            inner: Mutex::new(Inner {
                partners: recorded_by(&store.stored_state()),
                ..Inner::default()
            }),
            store,
            writer,
            name_of: Box::new(|brick| brick.to_string()),
        }
    }

    /// Records a change that this replica is about to apply: in the dirty time spans, in the list
    /// of unsynced changes for in-sync partners, and in the logs of offline partners. The logs are
    /// synced if the change itself promises durability.
    pub fn note(&self, change: &Change) -> Result<(), BrickError> {
        self.touched.before(change, now_ms())?;
        if is_heal(change) {
            return Ok(());
        }
        let durable = is_durable(change);
        let mut absent = Vec::new();
        {
            let mut inner = self.lock();
            inner.recent.note(change);
            let merges = inner.merging.contains(&change.session);
            for partner in inner.partners.values_mut() {
                if let Some(alone) = partner.alone.as_ref().filter(|_| !merges) {
                    let goes = match partner.resent.note(change) {
                        true => Goes::IntoSent,
                        false => Goes::IntoMarks,
                    };
                    absent.push((Arc::clone(alone), goes));
                }
                let judged = partner
                    .judged_after
                    .is_some_and(|after| change.number > after);
                if let Some(marks) = &partner.marks
                    && (!judged || durable)
                {
                    let goes = match judged {
                        true => Goes::Nowhere,
                        false => Goes::IntoMarks,
                    };
                    absent.push((Arc::clone(marks), goes));
                }
            }
        }
        for (marks, goes) in absent {
            match goes {
                Goes::IntoMarks => marks.mark(change)?,
                Goes::IntoSent => marks.mark_sent(change)?,
                Goes::Nowhere => {}
            }
            if durable {
                marks.make_durable()?;
            }
        }
        Ok(())
    }

    /// Returns whether `change` must be withheld from the heal target `to` because it affects
    /// something that is still dirty there. A withheld change is added to the heal log; a failure
    /// to log it also returns `true`. Call with the order lock held.
    pub fn skips(&self, to: BrickId, change: &Change) -> bool {
        let marks = self.marks(to);
        match marks.map(|marks| marks.judge(change)) {
            Some(Ok(Verdict::Send)) | None => false,
            Some(Ok(Verdict::Marked)) => true,
            Some(Err(failure)) => {
                warn!(%failure, "cannot write a dirty record to the heal log");
                true
            }
        }
    }

    /// Adds `change` to the heal log of the heal target `copy`, which did not apply it.
    pub fn mark_again(&self, copy: BrickId, change: &Change) {
        if let Some(marks) = self.marks(copy)
            && let Err(failure) = marks.mark(change)
        {
            warn!(%failure, "cannot write a dirty record to the heal log");
        }
    }

    /// Updates the tracking after this replica (in `incarnation`) has taken `role` in `epoch`.
    /// `last` is the highest known change number.
    ///
    /// If the epoch lists this replica as in sync, drops the logs of the other in-sync members and
    /// tracks new changes for them. If this replica is being healed, it has missed changes, so its
    /// records about the set's `bricks` are incomplete and are discarded.
    pub fn in_role(
        &self,
        role: &Role,
        epoch: &Epoch,
        incarnation: Incarnation,
        last: u64,
        bricks: &[BrickId],
    ) -> Result<(), BrickError> {
        if *role == Role::Syncing {
            return self.void(bricks, BrickId(epoch.primary));
        }
        let listed = |copy: &&Copy| copy.brick != self.me.0;
        let me = (self.me.0, incarnation.0);
        if epoch
            .in_sync
            .iter()
            .any(|copy| (copy.brick, copy.incarnation) == me)
        {
            self.lock().in_sync_from.get_or_insert(last);
            for copy in epoch.in_sync.iter().filter(listed) {
                self.is_back(BrickId(copy.brick));
                self.follow(BrickId(copy.brick), last);
            }
        }
        Ok(())
    }

    /// Discards the heal logs and unsynced changes of all partners, in memory and on disk. Keeps
    /// this replica's dirty time spans, and the standalone log of the changes that it made while
    /// `healer`, its heal source, was offline.
    fn void(&self, bricks: &[BrickId], healer: BrickId) -> Result<(), BrickError> {
        let mut inner = self.lock();
        self.find_alone(inner.partners.entry(healer).or_default(), healer)?;
        inner.recent = Recent::new();
        for partner in inner.partners.values_mut() {
            partner.noted_after = None;
            partner.judged_after = None;
            partner.doubt = None;
            partner.marks = None;
        }
        let written = self.store.record_files()?;
        for name in bricks.iter().map(|brick| PartnerMarks::file_name(*brick)) {
            if written.contains(&name) {
                self.store.replace_records(&name, &[])?;
            }
        }
        Ok(())
    }

    /// Starts tracking the changes after `number` for the in-sync partner `copy`, unless they are
    /// already tracked.
    pub(super) fn follow(&self, copy: BrickId, number: u64) {
        let mut inner = self.lock();
        let partner = inner.partners.entry(copy).or_default();
        if partner.noted_after.is_none() {
            partner.noted_after = Some(number);
            let synced = partner.synced;
            inner.recent.follow(copy, synced);
        }
    }

    /// Records that the partner `copy` is in sync again: deletes its heal log and standalone log,
    /// and forgets all merge sessions.
    pub fn is_back(&self, copy: BrickId) {
        let mut inner = self.lock();
        inner.merging.clear();
        let partner = inner.partners.entry(copy).or_default();
        partner.judged_after = None;
        partner.doubt = None;
        partner.resent = Resent::default();
        let marks = [partner.marks.take(), partner.alone.take()];
        self.end_marks(copy, marks);
    }

    /// Deletes the heal log and standalone log of the partner `copy`, including unloaded files from
    /// an earlier incarnation, which would otherwise be trusted at the partner's next eviction.
    ///
    /// Call with the tracker's lock held, or a concurrently created log could be deleted too.
    fn end_marks(&self, copy: BrickId, marks: [Option<Arc<PartnerMarks>>; 2]) {
        let names = [copy, alone::journal_of(copy)].map(PartnerMarks::file_name);
        let mut ended = marks
            .into_iter()
            .flatten()
            .try_for_each(|marks| marks.end());
        ended = ended.and_then(|()| {
            let written = self.store.record_files()?;
            let mut left = names.iter().filter(|name| written.contains(name));
            left.try_for_each(|name| self.store.replace_records(name, &[]))
        });
        if let Err(failure) = ended {
            warn!(%failure, "cannot delete an obsolete heal log");
        }
    }

    /// Stops tracking all partners that are no longer in the replica set, and deletes their logs.
    /// Does nothing if this replica itself has left the set.
    ///
    /// `bricks` returns the set's members. It is called under the tracker's lock, so that a newly
    /// added replica is not mistaken for a removed one.
    pub fn forget_all_but(&self, bricks: impl FnOnce() -> Vec<BrickId>) {
        let mut inner = self.lock();
        let bricks = bricks();
        if !bricks.contains(&self.me) {
            return; // This replica is the one that was removed.
        }
        let gone = inner.partners.keys().filter(|copy| !bricks.contains(copy));
        for copy in gone.copied().collect::<Vec<BrickId>>() {
            inner.recent.forget(copy);
            let partner = inner.partners.remove(&copy).unwrap_or_default();
            info!(
                copy = (self.name_of)(copy),
                "replica was removed from the replica set: discarding its heal log"
            );
            self.end_marks(copy, [partner.marks, partner.alone]);
        }
        // Delete the logs that an earlier incarnation wrote for replicas removed while this one was
        // down. Only an in-sync replica knows the set's membership reliably.
        if inner.in_sync_from.is_some() && !std::mem::replace(&mut inner.has_tidied, true) {
            self.end_marks_of_strangers(&bricks);
        }
    }

    fn end_marks_of_strangers(&self, bricks: &[BrickId]) {
        let names =
            |brick: &BrickId| [*brick, alone::journal_of(*brick)].map(PartnerMarks::file_name);
        let known: Vec<String> = bricks.iter().flat_map(names).collect();
        let ended = self.store.record_files().and_then(|written| {
            let mut left = written.iter().filter(|name| !known.contains(name));
            left.try_for_each(|name| self.store.replace_records(name, &[]))
        });
        if let Err(failure) = ended {
            warn!(%failure, "cannot delete the heal logs of removed replicas");
        }
    }

    /// Creates or extends the heal log of the partner `copy`, which was evicted from `epoch`, with
    /// its unsynced changes and the unacknowledged changes `unanswered`. If its unsynced changes
    /// were not fully tracked, a new log also requires a comparison of the dirty time spans.
    pub fn went_out<'a>(
        &self,
        copy: BrickId,
        epoch: EpochRef,
        unanswered: impl Iterator<Item = &'a Change>,
    ) -> Result<(), BrickError> {
        let mut inner = self.lock();
        let inner = &mut *inner;
        let recent = inner.recent.since(copy);
        let partner = inner.partners.entry(copy).or_default();
        let noted = partner
            .noted_after
            .is_some_and(|after| partner.synced >= after);
        let marks = match &partner.marks {
            Some(marks) => {
                marks.lost(&recent)?;
                Arc::clone(marks)
            }
            None => {
                let marks = Arc::new(PartnerMarks::begin(
                    Arc::clone(&self.store) as Arc<dyn Store>,
                    copy,
                    epoch,
                    &self.writer,
                    recent,
                )?);
                if !noted {
                    marks.mark_everything(Scope::Touched)?;
                }
                partner.marks = Some(Arc::clone(&marks));
                marks
            }
        };
        // Reset the tracking only now, so that a log write that failed on a full disk can be
        // retried.
        partner.noted_after = None;
        partner.judged_after = None;
        inner.recent.forget(copy);
        for change in unanswered.filter(|change| !is_heal(change)) {
            marks.mark(change)?;
        }
        info!(
            copy = (self.name_of)(copy),
            everything = !noted,
            "heal log written for an offline replica"
        );
        Ok(())
    }

    /// Returns the heal log of the out-of-sync partner `copy`, loading it from disk or creating it
    /// if needed.
    ///
    /// `last_in_sync` is the newest epoch that lists the partner. A new or incomplete log requires
    /// a comparison of the dirty time spans, or of the whole brick if the partner was never in sync
    /// (`None`).
    pub fn ensure(
        &self,
        copy: BrickId,
        last_in_sync: Option<EpochRef>,
    ) -> Result<Arc<PartnerMarks>, BrickError> {
        let mut inner = self.lock();
        let partner = inner.partners.entry(copy).or_default();
        if let Some(marks) = &partner.marks {
            return Ok(Arc::clone(marks));
        }
        let store = Arc::clone(&self.store) as Arc<dyn Store>;
        // Dirty time spans are meaningless for a replica that was never in sync.
        let in_doubt = last_in_sync.map_or(Scope::All, |_| Scope::Touched);
        let (known, writer) = (Arc::clone(&store), &self.writer);
        let loaded = PartnerMarks::load(known, copy, writer, last_in_sync, in_doubt)?;
        let marks = match loaded {
            Some((marks, Trust::Fine)) => Arc::new(marks),
            Some((marks, Trust::Doubtful(why))) => {
                info!(
                    copy = (self.name_of)(copy),
                    why, "heal log may be incomplete: the heal will also compare the objects in \
                         the dirty time spans"
                );
                Arc::new(marks)
            }
            None => {
                let epoch = last_in_sync.unwrap_or_default();
                let marks = PartnerMarks::begin(store, copy, epoch, &self.writer, Marks::new())?;
                marks.mark_everything(in_doubt)?;
                Arc::new(marks)
            }
        };
        partner.marks = Some(Arc::clone(&marks));
        Ok(marks)
    }

    /// Records that this primary starts healing the partner `copy`. Each change after `number` is
    /// from now on either sent or logged, and is also tracked as unsynced, because the partner may
    /// lose it again. Call with the order lock held.
    ///
    /// `in_flight` are earlier changes that may not be applied locally yet. They are logged now;
    /// otherwise the heal could drain the log before they reach it.
    pub fn heal_begins<'a>(
        &self,
        copy: BrickId,
        number: u64,
        in_flight: impl Iterator<Item = &'a Change>,
    ) -> Result<(), BrickError> {
        let mut inner = self.lock();
        let partner = inner.partners.entry(copy).or_default();
        if let Some(marks) = &partner.marks {
            for change in in_flight.filter(|change| !is_heal(change)) {
                marks.mark(change)?;
            }
        }
        partner.judged_after = Some(number);
        partner.noted_after = Some(number);
        partner.synced = partner.synced.max(number);
        inner.recent.forget(copy);
        inner.recent.follow(copy, number);
        Ok(())
    }

    /// Returns whether the heal target `copy` has a heal log and that log is empty.
    pub fn lacks_nothing(&self, copy: BrickId) -> bool {
        self.marks(copy).is_some_and(|marks| marks.is_empty())
    }

    /// Records that the heal of the partner `copy` ended before it came in sync, and moves its
    /// unsynced changes back into its heal log.
    pub fn heal_ends(&self, copy: BrickId) {
        let mut inner = self.lock();
        let begun = |partner: &mut Partner| partner.judged_after.take().is_some();
        if !inner.partners.get_mut(&copy).is_some_and(begun) {
            return; // Already evicted: its unsynced changes are in its heal log.
        }
        let recent = inner.recent.since(copy);
        inner.recent.forget(copy);
        let Some(partner) = inner.partners.get_mut(&copy) else {
            return;
        };
        partner.noted_after = None;
        if let Some(marks) = &partner.marks
            && let Err(failure) = marks.lost(&recent)
        {
            warn!(%failure, "cannot write dirty records to the heal log after an aborted heal");
        }
    }

    /// Returns the heal log of the partner `copy`, or `None` if none is loaded.
    pub fn marks(&self, copy: BrickId) -> Option<Arc<PartnerMarks>> {
        self.lock()
            .partners
            .get(&copy)
            .and_then(|partner| partner.marks.clone())
    }

    /// Returns the loaded heal logs of all partners.
    pub fn all_marks(&self) -> Vec<Arc<PartnerMarks>> {
        self.lock()
            .partners
            .values()
            .filter_map(|partner| partner.marks.clone())
            .collect()
    }

    /// Drops the dirty time spans that are idle and whose changes are durable on all replicas.
    /// `others` are all other bricks of the set; does nothing unless all of them are in sync.
    pub fn settle_touched(&self, others: &[BrickId]) -> Result<(), BrickError> {
        let (number, in_sync_from) = {
            let inner = self.lock();
            let Some(in_sync_from) = inner.in_sync_from else {
                return Ok(());
            };
            let synced = |brick: &BrickId| {
                let partner = inner.partners.get(brick)?;
                partner.marks.is_none().then_some(partner.synced)
            };
            let confirmed: Option<Vec<u64>> = others.iter().map(synced).collect();
            let Some(confirmed) = confirmed else {
                return Ok(());
            };
            let number = confirmed.into_iter().min().unwrap_or(u64::MAX);
            (number.min(inner.synced_here), in_sync_from)
        };
        self.touched
            .synced_everywhere(number, in_sync_from, now_ms())
    }

    /// Returns the dirty records from which the partner `copy` would be healed if it rejoined now,
    /// or `None` if too little is tracked and a comparison would be needed. Clones all records, so
    /// it is meant for checks only.
    pub fn may_lack(&self, copy: BrickId) -> Option<Marks> {
        let inner = self.lock();
        let partner = inner.partners.get(&copy)?;
        let noted = partner.noted_after.map(|after| partner.synced >= after);
        let recent = noted.map(|_| inner.recent.since(copy));
        match (&partner.marks, recent) {
            (Some(marks), recent) => {
                let mut marks = marks.look(Marks::clone);
                for record in recent.iter().flat_map(Marks::records) {
                    marks.restore(&record);
                }
                Some(marks)
            }
            (None, recent) => recent.filter(|_| noted == Some(true)),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How a change is recorded in a partner's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Goes {
    IntoMarks,
    /// Record as in flight: the partner may have applied the change too.
    IntoSent,
    /// Record nothing: the change was sent or logged when it was assigned its number.
    Nowhere,
}

/// Builds the initial partner table from the partners' sync points in the brick's stored state.
fn recorded_by(stored: &StoredState) -> HashMap<BrickId, Partner> {
    let partner = |synced: &CopySynced| {
        let partner = Partner {
            recorded: synced.number,
            ..Partner::default()
        };
        (BrickId(synced.brick), partner)
    };
    stored.recorded.iter().map(partner).collect()
}
