//! The standalone log: changes made here while a partner was offline and possibly running
//! standalone too.
//!
//! The log is created when the partner is evicted, and is kept next to its heal log, in the same
//! format, until the partner is in sync again. Every incarnation that serves in between records
//! every change in it, and reopens it after a restart before serving.
//!
//! The heal log also lists changes that the partner is only possibly missing. Those count as
//! standalone changes only if the partner has restarted since its eviction, because only then can
//! it have lost them. Two replicas therefore query each other's incarnation before they merge
//! (`Replica::meet`).

use std::sync::Arc;

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::{Change, Hello, change::Step};

use super::{Absent, Ordered, Partner};
use crate::brick::{BrickError, Store};
use crate::heal::journal::WentOut;
use crate::heal::marks::Link;
use crate::heal::partner::Has;
use crate::heal::{Marks, PartnerMarks, Scope, Trust};
use crate::steps::is_heal;

/// Returns the pseudo brick id under which the standalone log for `partner` is stored next to its
/// heal log. No real brick has that id.
pub(super) fn journal_of(partner: BrickId) -> BrickId {
    BrickId(!partner.0)
}

impl Absent {
    /// Records the partner's page cache id from the handshake of a replication stream.
    ///
    /// A backup may never query the state of its primary, but every shared change passes through a
    /// stream.
    pub fn learn_page_cache(&self, hello: &Hello) {
        if hello.page_cache != 0 {
            let mut inner = self.lock();
            let partner = inner.partners.entry(BrickId(hello.from_brick)).or_default();
            partner.page_cache = Some((Incarnation(hello.from_incarnation), hello.page_cache));
        }
    }

    /// Returns the page cache id of incarnation `life` of `partner`, or `None` if the last recorded
    /// stream handshake was not from that incarnation.
    pub fn page_cache_of(&self, partner: BrickId, life: Incarnation) -> Option<u64> {
        let (named_by, page_cache) = self.lock().partners.get(&partner)?.page_cache?;
        (named_by == life).then_some(page_cache)
    }

    /// Starts the standalone log for `partner`, which is being evicted and has no heal log yet. The
    /// log is created durably, and begins with the in-flight changes `under_way`; `ordered` says
    /// which replica ordered them.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn goes_on_alone<'a>(
        &self,
        partner: BrickId,
        went_out: WentOut,
        ordered: Ordered,
        under_way: impl Iterator<Item = &'a Change>,
    ) -> Result<(), BrickError> {
        let mut inner = self.lock();
        let known = inner.partners.entry(partner).or_default();
        let alone = match &known.alone {
            Some(alone) => Arc::clone(alone),
            // If a heal log exists, the partner was evicted before, and only that log lists the
            // changes since then.
            None => self.begin_alone(known, partner, went_out)?,
        };
        let mut changes = Vec::new();
        for change in under_way.filter(|change| !is_heal(change)) {
            changes.push((change, known.resent.is_under_way(change, ordered)));
        }
        drop(inner);
        for (change, is_kept) in changes {
            match (ordered, is_kept) {
                (Ordered::There, _) => alone.mark_received(change)?,
                (Ordered::Here, true) => alone.mark_sent(change)?,
                (Ordered::Here, false) => alone.mark(change)?,
            }
        }
        Ok(())
    }

    /// Reopens the standalone log for the offline `partner` before this replica starts serving. If
    /// none was kept, creates one with all changes that the partner may be missing.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn stays_alone(&self, partner: BrickId) -> Result<(), BrickError> {
        if self.changed_alone(partner)?.is_none() {
            let mut inner = self.lock();
            let known = inner.partners.entry(partner).or_default();
            self.begin_alone(known, partner, WentOut::default())?;
        }
        Ok(())
    }

    /// Returns the log of the changes made here since `partner` was evicted, loading it from disk
    /// if needed. Returns `None` if no log exists, which means that this replica did not run
    /// standalone.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn changed_alone(&self, partner: BrickId) -> Result<Option<Arc<PartnerMarks>>, BrickError> {
        let mut inner = self.lock();
        let known = inner.partners.entry(partner).or_default();
        self.find_alone(known, partner)?;
        let Some(alone) = &known.alone else {
            return Ok(None);
        };
        // Read the spans under the log's lock: any later change gets its own dirty record.
        alone.carried(|marks| -> Result<(), BrickError> {
            if marks.wants_spans() {
                marks.lies_within(self.touched.spans()?);
            }
            Ok(())
        })?;
        Ok(Some(Arc::clone(alone)))
    }

    /// Loads the standalone log for `partner` from disk into `known`, unless it is already loaded.
    /// If only a heal log exists, this replica served without keeping a standalone log, and one is
    /// created from the heal log.
    pub(super) fn find_alone(
        &self,
        known: &mut Partner,
        partner: BrickId,
    ) -> Result<(), BrickError> {
        if known.alone.is_some() {
            return Ok(());
        }
        if let Some(written) = self.written_marks(journal_of(partner))? {
            known.alone = Some(Arc::new(written));
        } else if known.marks.is_some() || self.written_marks(partner)?.is_some() {
            self.begin_alone(known, partner, WentOut::default())?;
        }
        Ok(())
    }

    fn begin_alone(
        &self,
        known: &mut Partner,
        partner: BrickId,
        went_out: WentOut,
    ) -> Result<Arc<PartnerMarks>, BrickError> {
        let begun = PartnerMarks::begin(
            Arc::clone(&self.store) as Arc<dyn Store>,
            journal_of(partner),
            went_out,
            &self.writer,
            self.all_it_may_lack(known, partner)?,
        )?;
        Ok(Arc::clone(known.alone.insert(Arc::new(begun))))
    }

    /// Returns a copy of the dirty records in the heal log of `partner`, read from disk if needed.
    /// The result is empty if the partner was in sync until now.
    fn all_it_may_lack(&self, known: &Partner, partner: BrickId) -> Result<Marks, BrickError> {
        match &known.marks {
            Some(marks) => Ok(marks.look(Marks::clone)),
            None => {
                let written = self.written_marks(partner)?;
                Ok(written.map_or_else(Marks::new, |marks| marks.look(Marks::clone)))
            }
        }
    }

    fn written_marks(&self, journal: BrickId) -> Result<Option<PartnerMarks>, BrickError> {
        let store = Arc::clone(&self.store) as Arc<dyn Store>;
        let loaded = PartnerMarks::load(store, journal, &self.writer, None, Scope::Touched)?;
        Ok(loaded.map(|(marks, trust)| {
            if let Trust::Doubtful(why) = trust {
                tracing::info!(%journal, why, "heal log or standalone log may be incomplete: standalone changes are not \
                     known individually");
            }
            marks
        }))
    }

    /// Returns the ids of the changes that `partner` had not acknowledged when it was evicted. A
    /// state query asks the partner which of them it has applied.
    pub fn unanswered(&self, partner: BrickId) -> Vec<u64> {
        let inner = self.lock();
        let known = inner.partners.get(&partner);
        known.map_or_else(Vec::new, |known| known.resent.unanswered())
    }

    /// Returns the change ids in `asked`, the unacknowledged changes reported by `partner`, that
    /// this replica has applied too.
    pub fn made(&self, partner: BrickId, asked: &[u64]) -> Vec<u64> {
        let inner = self.lock();
        let known = inner.partners.get(&partner);
        known.map_or_else(Vec::new, |known| known.resent.made(asked))
    }

    /// Updates the standalone log before a split-brain merge, from the state that `partner`
    /// reported: its incarnation `life`, its `page_cache` id (0 if not reported), and `made`, the
    /// ids of the unacknowledged changes that it did apply.
    ///
    /// If the partner has restarted since its eviction, it may have lost its unsynced changes, so
    /// everything in its heal log counts as a standalone change of this replica.
    ///
    /// That does not apply if its page cache survived: a process kill loses only the changes that
    /// the partner had not yet applied at its eviction. The distinction matters because, once a
    /// merge has started, the heal log also lists the merged changes, which did not originate here.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn partner_lives_as(
        &self,
        partner: BrickId,
        life: Incarnation,
        page_cache: u64,
        made: &[u64],
    ) -> Result<(), BrickError> {
        let Some(alone) = self.changed_alone(partner)? else {
            return Ok(());
        };
        let lacks = {
            let mut inner = self.lock();
            let known = inner.partners.entry(partner).or_default();
            known.resent.settle(made)
        };
        if let Some(lacks) = lacks {
            alone.settle_sent(&lacks)?;
        }
        let has = match alone.life() == Some(life) {
            true => Has::All,
            false => Has::PerhapsNot,
        };
        alone.settle_received(has)?;
        if page_cache != 0 && alone.page_cache() == page_cache {
            return Ok(());
        }
        if has == Has::PerhapsNot {
            let lacks = {
                let mut inner = self.lock();
                let known = inner.partners.entry(partner).or_default();
                self.all_it_may_lack(known, partner)?
            };
            alone.take_in_all(&lacks)?;
        }
        // Record the page cache last, so that the import is repeated after an earlier failure.
        match page_cache {
            0 => Ok(()),
            met => alone.met(met),
        }
    }

    /// Registers `session` as a split-brain merge session, whose changes are left out of the
    /// standalone log.
    pub fn merges(&self, session: u64) {
        self.lock().merging.insert(session);
    }

    /// Returns whether `session` is registered as a split-brain merge session.
    pub fn is_merging(&self, session: u64) -> bool {
        self.lock().merging.contains(&session)
    }

    /// Returns whether the merge step `step` would overwrite or remove something that this replica
    /// changed while any of `others` was offline. Without a standalone log, everything counts as
    /// changed. `link` says whether an unlink in the step removes the object's last link.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn would_lose(
        &self,
        others: &[BrickId],
        step: &Step,
        link: Link,
    ) -> Result<bool, BrickError> {
        for other in others {
            let loses = match self.changed_alone(*other)? {
                Some(alone) => alone.look(|marks| marks.would_lose(step, link)),
                None => {
                    let mut all = Marks::new();
                    all.mark_everything(
                        Scope::All,
                        &mut crate::heal::record::MarkRecord::default(),
                    );
                    all.would_lose(step, link)
                }
            };
            if loses {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
