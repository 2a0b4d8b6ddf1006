//! How far each copy has made durable what it applied.

use mortar_common::BrickId;
use mortar_proto::data::{Change, CopySynced, change::Step};
use tracing::warn;

use super::Absent;
use crate::brick::BrickError;
use crate::heal::Scope;

impl Absent {
    /// A copy that is to be healed says up to which number it has recorded a sync. Less than it
    /// has confirmed here means that it was rolled back: everything is compared.
    pub fn returned(&self, copy: BrickId, synced: u64) -> Result<(), BrickError> {
        let (known, marks) = {
            let inner = self.lock();
            let partner = inner.partners.get(&copy);
            (
                partner.map_or(0, |partner| partner.recorded),
                partner.and_then(|partner| partner.marks.clone()),
            )
        };
        match marks {
            Some(marks) if synced < known => {
                warn!(
                    copy = (self.name_of)(copy),
                    synced, known, "a copy was rolled back: everything is compared"
                );
                marks.mark_everything(Scope::All)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// A copy that is to be healed says that it was emptied, copied or rolled back.
    pub fn lost_files(&self, copy: BrickId) -> Result<(), BrickError> {
        let marks = self.marks(copy);
        marks.map_or(Ok(()), |marks| marks.mark_everything(Scope::All))
    }

    /// A copy (this one included) has confirmed a sync.
    pub fn confirmed(&self, copy: BrickId, number: u64) {
        let mut inner = self.lock();
        if copy == self.me {
            inner.synced_here = inner.synced_here.max(number);
            return;
        }
        let partner = inner.partners.entry(copy).or_default();
        partner.synced = partner.synced.max(number);
        inner.recent.confirmed(copy, number);
    }

    /// The primary tells what copies have confirmed. Nothing is taken over about this one: the
    /// primary counts the syncs of a heal too, which are not recorded in `.mortar/volume`, and what
    /// this copy says of itself must be found there by its next life.
    pub fn heard(&self, synced: &[CopySynced]) {
        for synced in synced.iter().filter(|synced| synced.brick != self.me.0) {
            self.confirmed(BrickId(synced.brick), synced.number);
        }
    }

    /// This primary sends an fsync, or this backup has received one.
    pub fn fsync_ordered(&self, change: &Change) {
        if let Some(Step::Fsync(step)) = &change.step {
            self.lock().recent.fsync_ordered(change.number, step);
        }
    }

    /// A copy has applied the change of this number, which may be an fsync.
    pub fn applied_by(&self, copy: BrickId, number: u64) {
        self.lock().recent.fsync_done(copy, number);
    }

    /// A copy has applied every change up to this number.
    pub fn applied_by_up_to(&self, copy: BrickId, number: u64) {
        self.lock().recent.fsyncs_done(copy, number);
    }

    /// A copy has confirmed a sync that it has recorded in its `.mortar/volume`.
    pub fn recorded(&self, copy: BrickId, number: u64) {
        let mut inner = self.lock();
        let partner = inner.partners.entry(copy).or_default();
        partner.recorded = partner.recorded.max(number);
    }

    /// What each copy in sync has confirmed, to travel with changes. Not of one that is healed: it
    /// lacks what is marked, and who does not know yet that it was out would believe it.
    pub fn news_of_syncs(&self) -> Vec<CopySynced> {
        let inner = self.lock();
        let others = inner
            .partners
            .iter()
            .filter(|(_, partner)| partner.marks.is_none())
            .map(|(brick, partner)| (*brick, partner.synced));
        others
            .chain([(self.me, inner.synced_here)])
            .filter(|(_, number)| *number > 0)
            .map(|(brick, number)| CopySynced {
                brick: brick.0,
                number,
            })
            .collect()
    }

    /// What other copies told this one that they had recorded as durable.
    pub fn recorded_syncs(&self) -> Vec<CopySynced> {
        let inner = self.lock();
        let recorded = inner.partners.iter().map(|(brick, partner)| CopySynced {
            brick: brick.0,
            number: partner.recorded,
        });
        let mut recorded: Vec<_> = recorded.filter(|synced| synced.number > 0).collect();
        recorded.sort_unstable_by_key(|synced| synced.brick);
        recorded
    }

    /// Whether the list of recent changes is so long that all copies should sync.
    pub fn wants_sync(&self) -> bool {
        self.lock().recent.len() >= crate::heal::recent::RECENT_SYNC_WANTED
    }
}
