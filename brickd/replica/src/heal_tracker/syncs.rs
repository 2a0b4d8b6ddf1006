//! Tracks each replica's sync point: the change number up to which its applied changes are durable.

use brickd_repair::heal::CompareScope;
use brickd_store::brick::BrickError;
use mortar_common::BrickId;
use mortar_proto::data::CopySynced;
use tracing::warn;

use super::HealTracker;

impl HealTracker {
    /// Schedules a comparison of the whole brick if the heal target `brick` was rolled back, as by
    /// a snapshot restore. That is the case if `synced`, the last change number that it reports as
    /// durable, is lower than one it confirmed earlier. Does nothing if no heal log is loaded for
    /// it.
    pub fn check_rollback(&self, brick: BrickId, synced: u64) -> Result<(), BrickError> {
        let (known, heal_log) = {
            let inner = self.lock();
            let partner = inner.partners.get(&brick);
            (
                partner.map_or(0, |partner| partner.recorded),
                partner.and_then(|partner| partner.heal_log.clone()),
            )
        };
        match heal_log {
            Some(heal_log) if synced < known => {
                warn!(
                    copy = (self.name_of)(brick),
                    synced,
                    known,
                    "replica was rolled back to an older state: the heal will compare the \
                         whole brick"
                );
                heal_log.require_comparison(CompareScope::All)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Makes the heal of `brick` compare all of its objects with this replica's, because `brick`
    /// reported that it was emptied, copied or rolled back. Does nothing if no heal log is loaded
    /// for it.
    pub fn require_full_comparison(&self, brick: BrickId) -> Result<(), BrickError> {
        let heal_log = self.heal_log(brick);
        heal_log.map_or(Ok(()), |heal_log| {
            heal_log.require_comparison(CompareScope::All)
        })
    }

    /// Records that replica `brick`, which may be this one, has made all changes up to `number`
    /// durable.
    pub fn confirm_sync(&self, brick: BrickId, number: u64) {
        let mut inner = self.lock();
        if brick == self.me {
            inner.synced_here = inner.synced_here.max(number);
            return;
        }
        let partner = inner.partners.entry(brick).or_default();
        partner.synced = partner.synced.max(number);
        inner.unsynced.confirm_sync(brick, number);
    }

    /// Records the change number up to which each other replica has synced its disk. `synced` is
    /// the list that the primary sent.
    ///
    /// Ignores the list's entry for the local replica. That entry can include syncs made during a
    /// heal, which the local brick could not confirm after a restart.
    pub fn import_sync_points(&self, synced: &[CopySynced]) {
        for synced in synced.iter().filter(|synced| synced.brick != self.me.0) {
            self.confirm_sync(BrickId(synced.brick), synced.number);
        }
    }

    /// Records that replica `brick` has stored `number`, the last change that it synced, in its
    /// `.mortar/volume` file. A lower number reported later reveals a rollback.
    pub fn confirm_recorded_sync(&self, brick: BrickId, number: u64) {
        let mut inner = self.lock();
        let partner = inner.partners.entry(brick).or_default();
        partner.recorded = partner.recorded.max(number);
    }

    /// Returns the change number up to which each in-sync replica has synced its disk. The list is
    /// piggybacked on changes and heartbeats.
    ///
    /// Omits replicas that need a heal: they lack some earlier changes, so their numbers would
    /// mislead the receiver.
    pub fn sync_points(&self) -> Vec<CopySynced> {
        let inner = self.lock();
        let others = inner
            .partners
            .iter()
            .filter(|(_, partner)| partner.heal_log.is_none())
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

    /// Returns, for each other replica, the last synced change number that it has stored in its
    /// `.mortar/volume` file. The list is sorted by brick id.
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

    /// Returns whether the list of unsynced changes is long enough that all replicas should sync.
    pub fn wants_sync(&self) -> bool {
        self.lock().unsynced.len() >= brickd_repair::heal::unsynced::SYNC_THRESHOLD
    }
}
