//! Starts the handover of the primary role, which `core/handover.rs` carries out.

use std::time::Duration;

use mortar_common::BrickId;
use mortar_proto::wire::LEVEL_HANDOVER;
use mortar_sys::now_ms;
use tracing::info;

use super::Replica;

impl Replica {
    /// Hands the primary role to the backup `to` in the background, if all bricks have been in sync
    /// for `stable`. Does nothing during a scrub, which would have to start over, or while it is
    /// undecided whether to keep a change that a disk could not store.
    pub fn hand_over(&self, to: BrickId, stable: Duration) {
        let stable_ms = stable.as_millis() as u64;
        let may_hand_over = self.lock_core().may_hand_over(to, stable_ms, now_ms());
        if !may_hand_over
            || self.min_peer_level() < LEVEL_HANDOVER
            || self.scrubs().latest().is_some_and(|it| !it.has_ended())
        {
            return;
        }
        self.in_background(move |replica| {
            // A linearizable read shows that the registry has a quorum.
            if let Some(view) = replica.ports.read_registry() {
                replica.on_registry_view(view);
                let volume = &replica.setting.volume_name;
                let brick = replica.ports.name_of(to);
                info!(
                    volume,
                    brick, "handing the primary role to the preferred brick"
                );
                mortar_sys::simulation::Incident::Handover.report();
                // Under the core's lock, each refusal is either known or still in flight.
                replica.event(|core, now| match replica.undecided_refusals.is_empty() {
                    true => core.hand_over(to, stable_ms, now),
                    false => Vec::new(),
                });
            }
        });
    }
}
