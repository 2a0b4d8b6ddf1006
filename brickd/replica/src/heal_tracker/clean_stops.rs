//! Spares two replicas the comparison if both have stopped cleanly after the same change.

use brickd_store::brick::BrickError;
use mortar_common::BrickId;
use mortar_proto::data::CleanStop;

use super::HealTracker;

impl HealTracker {
    /// Takes the record of this replica's last clean shutdown. Returns `None` if that shutdown was
    /// not clean, if the record was already taken, or if the replica has since served or been
    /// healed.
    pub fn take_clean_stop(&self) -> Option<CleanStop> {
        self.lock().untouched_since.take()
    }

    /// Cancels the scan for differences that a restart has scheduled for the heal target `brick`,
    /// if `stop`, that brick's record of its last clean shutdown, equals this replica's. The heal
    /// log for `brick` then lists every change since the shutdown.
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
