//! `peer maintenance`: says whether a host may be shut down, and moves its roles away first.

use std::time::Duration;

use brickd_registry::obstacle_to_maintenance;
use mortar_admin_common::wall_clock::now_secs;
use mortar_common::events::{self, Kind};
use mortar_common::ids::random_id;
use mortar_common::values::format_roughly;
use mortar_proto::control::{MaintenanceRequest, MaintenanceStep};
use mortar_proto::registry::change_inventory::What;
use mortar_proto::registry::{
    EndMaintenance, Maintenance, Peer, StartMaintenance, View, VolumeStatus,
};

use crate::commands::{AdminService, POLL_INTERVAL, Refusal};

/// How long `start` waits for the handovers.
const HANDOVER_WAIT_MAX: Duration = Duration::from_secs(20);

/// The primaries on one host.
struct Primaries {
    all: usize,
    /// Those whose sets have all members in sync, which a handover needs.
    movable: usize,
}

fn primaries_on(view: &View, peer: u64) -> Primaries {
    let volumes = view
        .volumes
        .values()
        .filter(|it| it.status() == VolumeStatus::VolumeStarted);
    let own = volumes.flat_map(|volume| {
        volume.sets.iter().filter_map(move |set| {
            let primary = volume.brick(set.epoch.as_ref()?.primary)?;
            let mut members = set.bricks.iter().filter_map(|it| volume.brick(*it));
            let has_successor = members.any(|it| view.maintenance_of(it.peer).is_none());
            (primary.peer == peer)
                .then_some(has_successor && set.in_sync_count() == set.bricks.len())
        })
    });
    let own = Vec::from_iter(own);
    Primaries {
        all: own.len(),
        movable: own.iter().filter(|it| **it).count(),
    }
}

impl AdminService {
    pub(super) async fn maintain(
        &self,
        request: &MaintenanceRequest,
        force: bool,
    ) -> Result<String, Refusal> {
        let peer = self.peer_named(&request.host).await?;
        let (view, host) = (self.confirmed_view().await?, &peer.host);
        let message = match request.step() {
            MaintenanceStep::MaintenanceCheck => {
                let obstacle =
                    obstacle_to_maintenance(&view, &self.observe_for(&view, &peer).await);
                return obstacle.map_or(Ok(format!("the pool can do without {host}")), |it| {
                    Err(Refusal(it))
                });
            }
            MaintenanceStep::MaintenanceStart => {
                let command = StartMaintenance {
                    maintenance: Some(Maintenance {
                        id: random_id(),
                        secs: request.secs,
                        since_secs: now_secs(),
                    }),
                    force,
                    ..self.observe_for(&view, &peer).await
                };
                self.change_inventory(What::StartMaintenance(command))
                    .await?;
                let remark = self.wait_for_handovers(&peer).await;
                format!(
                    "{host} may be shut down now{remark}. Its bricks are not rebuilt for {}. Afterwards, run \
                     'mortar peer maintenance {host} stop'",
                    format_roughly(Duration::from_secs(request.secs))
                )
            }
            MaintenanceStep::MaintenanceStop if view.maintenance_of(peer.id).is_none() => {
                return Ok(format!("{host} is not in maintenance"));
            }
            MaintenanceStep::MaintenanceStop => {
                let command = EndMaintenance {
                    peer: peer.id,
                    id: 0,
                };
                self.change_inventory(What::EndMaintenance(command)).await?;
                String::new()
            }
        };
        let verb = if message.is_empty() { "stop" } else { "start" };
        tracing::info!("peer maintenance {host} {verb}");
        events::record(Kind::Command, &format!("peer maintenance {host} {verb}"));
        Ok(message)
    }

    /// Returns the command that starts the maintenance of `peer`, with what this peer sees of the pool.
    async fn observe_for(&self, view: &View, peer: &Peer) -> StartMaintenance {
        let (survey, registry) = tokio::join!(self.survey(view), self.registry.status());
        let sets = survey.sets(view);
        let served = sets.iter().filter(|it| it.primary().is_some());
        let serving = served
            .flat_map(|it| it.members())
            .filter(|it| it.is_in_sync());
        let members = registry.members.iter();
        StartMaintenance {
            peer: peer.id,
            serving_bricks: serving.map(|it| it.brick.id).collect(),
            voters: members
                .clone()
                .filter(|it| it.voter)
                .map(|it| it.id)
                .collect(),
            reachable_peers: members.filter(|it| it.reachable).map(|it| it.id).collect(),
            ..StartMaintenance::default()
        }
    }

    /// Waits until `peer` has handed over its primaries and the registry's leadership. Returns a remark on
    /// the primaries that stay.
    async fn wait_for_handovers(&self, peer: &Peer) -> String {
        let began = mortar_sys::now();
        loop {
            let view = self.registry.view();
            let primaries = primaries_on(&view, peer.id);
            let has_other_voter = self.registry.voters() != 1
                && view
                    .peers
                    .keys()
                    .any(|it| view.maintenance_of(*it).is_none());
            let leads =
                has_other_voter && self.registry.leader().is_none_or(|it| it.0.0 == peer.id);
            if primaries.movable == 0 && !leads || began.elapsed() >= HANDOVER_WAIT_MAX {
                return match primaries.all {
                    0 => String::new(),
                    count => format!(
                        "; stop brickd cleanly, because it is still the primary of {count} replica sets"
                    ),
                };
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
