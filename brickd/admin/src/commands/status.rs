//! `volume status`: combines each brick's configured state in the registry with the runtime state
//! that its host reports.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use mortar_proto::control::{BrickState, CopyRole, Done, VolumeStatusReply};
use mortar_proto::registry::{Brick, BrickStatus, View, Volume, VolumeStatus};

use super::AdminService;
use super::force_start::{Quorum, add_advice};
use super::generations::mask_other_generations;
use super::peer_rpc::unreachable_message;

/// How long a status report waits for an up-to-date registry view.
const CURRENT_VIEW_TIMEOUT: Duration = Duration::from_millis(1_500);

impl AdminService {
    /// Queries the brick hosts and returns the status of volume `name`. If `name` is empty, returns
    /// the status of all volumes, sorted by name, in the reply's `others` field. `problem` is set
    /// for a volume that does not exist or is not started. Without a registry quorum, `note` warns
    /// that the status may be stale.
    pub(super) async fn volume_status(&self, name: &str) -> VolumeStatusReply {
        let other_generation = self.registry.peers_in_other_generation();
        let (view, stale_warning) = self.newest_view().await;
        let quorum = match stale_warning {
            None => Quorum::Reachable,
            Some(_) if self.do_all_peers_answer(&view).await => Quorum::Slow,
            Some(_) => Quorum::Missing,
        };
        let note = stale_warning.unwrap_or_default();
        if !name.is_empty() {
            let Some(volume) = view.volumes.get(name) else {
                return VolumeStatusReply {
                    problem: refused(format!("Volume {name} does not exist")),
                    ..Default::default()
                };
            };
            let states = self.brick_states(&view, name).await;
            let states = mask_other_generations(&view, states, &other_generation);
            return VolumeStatusReply {
                note,
                ..build_volume_status(&view, volume, &states, quorum)
            };
        }
        let states = self.brick_states(&view, "").await;
        let states = mask_other_generations(&view, states, &other_generation);
        let mut volumes: Vec<&Volume> = view.volumes.values().collect();
        volumes.sort_by(|one, other| one.name.cmp(&other.name));
        let others = volumes
            .into_iter()
            .map(|volume| build_volume_status(&view, volume, &states, quorum))
            .collect();
        VolumeStatusReply {
            others,
            note,
            ..Default::default()
        }
    }

    /// Returns whether every peer in `view` replies as a member of this generation of the pool.
    async fn do_all_peers_answer(&self, view: &View) -> bool {
        let replies =
            mortar_sys::task::join_all(view.peers.values().map(|it| self.is_connected(it)));
        self.registry.peers_in_other_generation().is_empty() && !replies.await.contains(&false)
    }

    /// Returns the registry state as confirmed by a quorum. Without a quorum, returns this peer's
    /// local state and a warning that it may be stale.
    ///
    /// The local state can list evicted replicas as in sync, even for a few seconds after a
    /// partition ends. An administrator who relied on it could shut down the only in-sync replica.
    pub(super) async fn newest_view(&self) -> (Arc<View>, Option<String>) {
        let current = self.registry.current_view();
        let why = match tokio::time::timeout(CURRENT_VIEW_TIMEOUT, current).await {
            Ok(Ok(view)) => return (view, None),
            Ok(Err(why)) => why,
            Err(_) => "timed out waiting for a registry quorum".to_owned(),
        };
        let note = format!("this volume status may be stale: {why}");
        (self.registry.view(), Some(note))
    }
}

fn build_volume_status(
    view: &View,
    volume: &Volume,
    states: &HashMap<u64, BrickState>,
    quorum: Quorum,
) -> VolumeStatusReply {
    let problem = match volume.status() {
        VolumeStatus::VolumeStarted => None,
        VolumeStatus::VolumeCreated | VolumeStatus::VolumeStopped => {
            refused(format!("Volume {} is not started", volume.name))
        }
    };
    let bricks = volume.bricks.iter();
    let mut bricks: Vec<BrickState> = bricks
        .map(|brick| build_brick_state(view, volume, brick, states))
        .collect();
    add_advice(volume, &mut bricks, quorum);
    VolumeStatusReply {
        volume: Some(volume.clone()),
        bricks,
        problem,
        ..Default::default()
    }
}

fn build_brick_state(
    view: &View,
    volume: &Volume,
    brick: &Brick,
    states: &HashMap<u64, BrickState>,
) -> BrickState {
    let host = view
        .peers
        .get(&brick.peer)
        .map_or("?", |peer| peer.host.as_str())
        .to_owned();
    let stopped = brick.status() == BrickStatus::BrickDown;
    let stopped_detail = format!(
        "stopped; start it with 'mortar brick start {host}:{}'",
        brick.path
    );
    match states.get(&brick.id) {
        Some(state) => {
            let mut state = BrickState {
                host,
                path: brick.path.clone(),
                ..state.clone()
            };
            if state.port == 0 {
                state.port = view.peers.get(&brick.peer).map_or(0, |peer| peer.port);
            }
            if reports_in_sync(&state) && is_evicted(volume, &state) {
                state.set_role(CopyRole::CopyOut);
                state.detail =
                    "not in sync; the brick has been evicted from its replica set but has not \
                     noticed yet"
                        .to_owned();
            }
            if stopped && !state.online && state.detail.is_empty() {
                state.detail = stopped_detail;
            }
            state
        }
        None => BrickState {
            id: brick.id,
            detail: if volume.status() != VolumeStatus::VolumeStarted {
                String::new()
            } else if stopped {
                stopped_detail
            } else {
                unreachable_message(&host)
            },
            host,
            path: brick.path.clone(),
            role: CopyRole::CopyDown.into(),
            ..Default::default()
        },
    }
}

fn reports_in_sync(state: &BrickState) -> bool {
    matches!(state.role(), CopyRole::CopyPrimary | CopyRole::CopyBackup)
}

/// Returns whether the brick has been evicted: the registry's epoch is at least as new as the
/// brick's, and does not list this running instance of the brick as in sync.
fn is_evicted(volume: &Volume, state: &BrickState) -> bool {
    let set = volume.set_with(state.id);
    set.and_then(|set| set.epoch.as_ref()).is_some_and(|epoch| {
        let mut in_sync = epoch.in_sync.iter();
        let is_listed = in_sync
            .any(|replica| replica.brick == state.id && replica.incarnation == state.incarnation);
        epoch.number >= state.epoch_number && !is_listed
    })
}

fn refused(message: String) -> Option<Done> {
    Some(Done {
        failed: true,
        message,
    })
}
