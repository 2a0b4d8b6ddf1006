//! What was changed here while a partner was out, and may have been going on by itself.
//!
//! The list begins as the partner goes out, and lives beside its marks, in the same form, until it is in sync
//! again: whoever serves in between notes every change in it, also after a restart, before it serves.
//!
//! The marks also have what the partner merely may lack. That counts as changed here only if the partner was
//! started anew since it went out, because then it may have lost it. So two copies ask each other in which life
//! they are before they merge (`Replica::meet`).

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

/// The journal lies beside the partner's marks, under a name that no brick has.
pub(super) fn journal_of(partner: BrickId) -> BrickId {
    BrickId(!partner.0)
}

impl Absent {
    /// Records the page cache that the other end of a stream names in its handshake.
    ///
    /// A backup may never query the state of its primary, but every shared change passes a stream.
    pub fn learn_page_cache(&self, hello: &Hello) {
        if hello.page_cache != 0 {
            let mut inner = self.lock();
            let partner = inner.partners.entry(BrickId(hello.from_brick)).or_default();
            partner.page_cache = Some((Incarnation(hello.from_incarnation), hello.page_cache));
        }
    }

    /// The page cache of this incarnation of a partner, if a stream has named it.
    pub fn page_cache_of(&self, partner: BrickId, life: Incarnation) -> Option<u64> {
        let (named_by, page_cache) = self.lock().partners.get(&partner)?.page_cache?;
        (named_by == life).then_some(page_cache)
    }

    /// A partner goes out, and has no marks yet: from here on, beginning with what is `under_way`, what
    /// changes is also kept by itself, durably from the first.
    ///
    /// # Errors
    /// Those of the disk.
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
            // With marks it was out before, and only they say what was changed since.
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

    /// This copy is about to serve while a partner is out: it goes on with the list of before its
    /// start. Where nobody kept one, all that the partner may lack counts.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn stays_alone(&self, partner: BrickId) -> Result<(), BrickError> {
        if self.changed_alone(partner)?.is_none() {
            let mut inner = self.lock();
            let known = inner.partners.entry(partner).or_default();
            self.begin_alone(known, partner, WentOut::default())?;
        }
        Ok(())
    }

    /// What was changed here since a partner went out, as it was written down before this start if
    /// need be. `None`: nothing was, so nobody went on alone here.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn changed_alone(&self, partner: BrickId) -> Result<Option<Arc<PartnerMarks>>, BrickError> {
        let mut inner = self.lock();
        let known = inner.partners.entry(partner).or_default();
        self.find_alone(known, partner)?;
        let Some(alone) = &known.alone else {
            return Ok(None);
        };
        // Asked under the lock of the marks: what is touched later is marked by itself.
        alone.carried(|marks| -> Result<(), BrickError> {
            if marks.wants_spans() {
                marks.lies_within(self.touched.spans()?);
            }
            Ok(())
        })?;
        Ok(Some(Arc::clone(alone)))
    }

    /// Looks up the list of before this start. Marks without one are of a copy that served when
    /// nobody kept it.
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

    /// The marks of a partner, of before this start if need be; none if it was in sync until now.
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
                tracing::info!(%journal, why, "what was changed alone is not known in detail");
            }
            marks
        }))
    }

    /// The changes that a partner went out without an answer to. It is asked which of them it has.
    pub fn unanswered(&self, partner: BrickId) -> Vec<u64> {
        let inner = self.lock();
        let known = inner.partners.get(&partner);
        known.map_or_else(Vec::new, |known| known.resent.unanswered())
    }

    /// Those changes that this copy has too, out of what a partner has no answer to.
    pub fn made(&self, partner: BrickId, asked: &[u64]) -> Vec<u64> {
        let inner = self.lock();
        let known = inner.partners.get(&partner);
        known.map_or_else(Vec::new, |known| known.resent.made(asked))
    }

    /// A partner that went its own way lives as `life`. If that is not the life in which it went
    /// out, it may have lost what it had not made durable by then: all that it may lack counts as
    /// changed here.
    ///
    /// It can lose that only with its `page_cache` (0 = it does not say). A kill takes nothing from it but what it
    /// had not applied yet as it went out. And what it may lack since a merge began has also what that brought,
    /// which is no change of this side.
    ///
    /// It has `made` these of the changes to which it gave no answer.
    ///
    /// # Errors
    /// Those of the disk.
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
        // Only now: a failure before this has all of it taken in again.
        match page_cache {
            0 => Ok(()),
            met => alone.met(met),
        }
    }

    /// Changes of this session bring what the other side changed.
    pub fn merges(&self, session: u64) {
        self.lock().merging.insert(session);
    }

    /// Whether [`Absent::merges`] was said of this session.
    pub fn is_merging(&self, session: u64) -> bool {
        self.lock().merging.contains(&session)
    }

    /// Whether a step that brings what the others changed would take away what was changed here
    /// alone. What is not known in detail is all thought changed.
    ///
    /// # Errors
    /// Those of the disk.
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
