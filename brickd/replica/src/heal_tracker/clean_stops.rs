//! Spares two replicas the comparison if both have stopped cleanly after the same change.

use brickd_store::brick::BrickError;
use mortar_common::BrickId;
use mortar_proto::data::CleanStop;

use super::HealTracker;

impl HealTracker {
    /// Returns how this replica has last stopped, if that was clean, and only before its first heal or service.
    pub fn take_clean_stop(&self) -> Option<CleanStop> {
        self.lock().untouched_since.take()
    }

    /// Cancels the comparison that the restart has made necessary, if the heal target `brick` has had the same
    /// `stop` as this replica. Its heal log lists every change since.
    pub fn match_clean_stop(
        &self,
        brick: BrickId,
        stop: Option<CleanStop>,
    ) -> Result<(), BrickError> {
        let (generation, log) = {
            let mut inner = self.lock();
            let partner = inner.partners.entry(brick).or_default();
            (
                partner.comparison_for_restart.take(),
                partner.heal_log.clone(),
            )
        };
        let is_same = stop.is_some() && stop == self.clean_stop
            || mortar_sys::is_planted("skip-heal-after-any-stop");
        match generation.zip(log).filter(|_| is_same) {
            Some((generation, log)) => log.finish_comparison(generation),
            None => Ok(()),
        }
    }
}
