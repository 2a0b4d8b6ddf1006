//! Starts the handover of the primary role, which `core/handover.rs` carries out.

use std::time::Duration;

use mortar_common::BrickId;
use mortar_sys::now_ms;
use tracing::info;

use super::Replica;

/// When a primary hands its role over.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Urgency {
    /// Once all bricks have been in sync for this long, and not during a scrub, which would have to start over.
    OnceStable(Duration),
    /// As soon as all bricks are in sync.
    Now,
}

impl Replica {
    /// Hands the primary role to the backup `to` in the background, if `urgency` allows it. Does nothing
    /// while it is undecided whether to keep a change that a disk could not store.
    pub fn hand_over(&self, to: BrickId, urgency: Urgency) {
        let stable_ms = match urgency {
            Urgency::OnceStable(time) => time.as_millis() as u64,
            Urgency::Now => 0,
        };
        let may_hand_over = self.lock_core().may_hand_over(to, stable_ms, now_ms());
        if !may_hand_over
            || urgency != Urgency::Now && self.scrubs().latest().is_some_and(|it| !it.has_ended())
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
