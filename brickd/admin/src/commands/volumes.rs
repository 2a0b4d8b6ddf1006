//! Commands that create, start, stop and delete volumes, and that stop and start bricks.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::time::Duration;

use mortar_admin_common::brick_hosts::resolve_brick_hosts;
use mortar_admin_common::bricks::{self, BrickSpec};
use mortar_common::name::volume_name_error;
use mortar_common::{BrickId, VolumeId};
use mortar_proto::control::{
    BrickState, CopyReason, CopyRole, PrepareStep, VolumeCreateRequest, VolumeStartRequest,
};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{
    Brick, BrickStatus, CreateVolume, DeleteVolume, Limits, Peer, SetBrickStatus, SetOldClients,
    SetVolumeStatus, View, Volume, VolumeStatus,
};

use super::force_start::is_excluded_by_recovery;
use super::provisioning::{PlannedBrick, Provisioning};
use super::{AdminService, POLL_INTERVAL, Refusal, START_WAIT_MAX, access_summary};
use brickd_registry::has_host_name;

/// Maximum wait for stopped bricks to shut down.
const STOP_WAIT_MAX: Duration = Duration::from_secs(10);

/// How long `volume stop` waits for the buffered changes of mounts.
const DRAIN_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);

impl AdminService {
    pub(super) async fn create_volume(
        &self,
        request: VolumeCreateRequest,
    ) -> Result<String, Refusal> {
        let name = request.volume;
        if let Some(refusal) = volume_name_error(&name) {
            return Err(Refusal(refusal));
        }
        let replica = request.replica.max(1);
        bricks::check_shape(replica, &request.transport)?;
        let view = self.registry.view();
        if view.volumes.contains_key(&name) {
            return Err(Refusal(format!("Volume {name} already exists")));
        }
        if request.bricks.is_empty() {
            return self
                .create_managed(name, replica, request.sets, request.is_dry_run)
                .await;
        }
        let specs = bricks::check_request(replica, &request.transport, &request.bricks)?;
        let placed = resolve_brick_hosts(&self.known_peers(&view), specs).await?;
        bricks::check_no_overlap(&view, &placed)?;
        if !request.force && shares_a_host_in_its_set(&placed, replica) {
            return Err(Refusal::new(bricks::SAME_HOST));
        }
        let planned: Vec<PlannedBrick> = placed
            .into_iter()
            .enumerate()
            .map(|(at, (peer, spec))| PlannedBrick {
                peer,
                spec,
                id: BrickId::random(),
                set: at as u32 / replica,
                disk: 0,
            })
            .collect();
        let provisioning = Provisioning {
            name,
            id: VolumeId::random(),
            force: request.force,
            planned,
        };
        self.provision_volume(provisioning, replica).await
    }

    /// Returns the pool's peers, or only this host if it is not in a pool yet. Creating a volume
    /// then forms a single-peer pool.
    pub(super) fn known_peers(&self, view: &View) -> Vec<Peer> {
        if view.peers.is_empty() {
            vec![self.registry.local()]
        } else {
            view.peers.values().cloned().collect()
        }
    }

    pub(super) async fn provision_volume(
        &self,
        provisioning: Provisioning,
        replica: u32,
    ) -> Result<String, Refusal> {
        let limits = self
            .run_prepare_step(&provisioning, PrepareStep::PrepareCheck)
            .await?;
        let limits = match provisioning.planned.iter().any(|it| it.disk != 0) {
            // A rebuild may then use any disk.
            true => self
                .registry
                .view()
                .disks()
                .filter(|it| !it.is_retiring)
                .flat_map(|it| it.limits)
                .fold(limits, Limits::intersect),
            false => limits,
        };
        let volume = Some(provisioning.volume_record(replica, limits));
        self.provision_bricks(&provisioning, What::CreateVolume(CreateVolume { volume }))
            .await?;
        tracing::info!(volume = provisioning.name, "volume created");
        if provisioning.set_count() > 1 {
            let command = SetOldClients {
                volume: provisioning.name.clone(),
                are_admitted: false,
            };
            // The volume works even if this fails. Directory renames then take the root's lock.
            let _ = self.propose(What::SetOldClients(command)).await;
        }
        let message = created_message(provisioning.set_count(), replica);
        let peers = self.registry.view().peers.len();
        let warning = bricks::two_peer_warning(provisioning.set_count(), replica, peers);
        let view = self.registry.view();
        let access = access_summary::describe_access(
            &view,
            view.volumes.get(&provisioning.name).into_iter(),
        );
        Ok(format!("{message}{warning}\n{access}"))
    }

    pub(super) async fn start_volume(
        &self,
        request: VolumeStartRequest,
    ) -> Result<String, Refusal> {
        let name = request.volume;
        let volume = self.volume(&name)?;
        let trusted = match request.trusted_brick.as_str() {
            "" => None,
            text => Some(self.find_brick_id(&volume, text)?),
        };
        if trusted.is_some() && !request.force {
            return Err(Refusal::new(
                "starting the volume from a specific brick requires 'force'",
            ));
        }
        let started = volume.status() == VolumeStatus::VolumeStarted;
        if started && !request.force {
            let job = volume
                .running_restores()
                .find(|it| it.stops_volume)
                .map(|it| {
                    format!(
                        " for {}, and stops at its end: see 'mortar snapshot jobs'",
                        it.title()
                    )
                });
            return Err(Refusal(format!(
                "Volume {name} already started{}",
                job.unwrap_or_default()
            )));
        }
        for brick in volume
            .bricks
            .iter()
            .filter(|b| b.status() == BrickStatus::BrickDown)
        {
            if request.force {
                self.set_brick_status(&name, brick.id, BrickStatus::BrickUp)
                    .await?;
            }
        }
        if !started {
            self.set_volume_status(&name, VolumeStatus::VolumeStarted)
                .await?;
        } else if trusted.is_none() {
            self.restart_failed_bricks(&volume, None).await?;
        }
        if let Some(brick) = trusted {
            self.force_primary(&volume, brick).await?;
            return Ok(String::new());
        }
        // Only a convenience for the next command of a script: the volume is started either way.
        let _ = tokio::time::timeout(START_WAIT_MAX, self.wait_online(&name)).await;
        self.wait_for_primaries(&name).await?;
        let failed_bricks = self.describe_failed_bricks(&name).await;
        let mut notes = Vec::from_iter(self.apply_root_owner(&name, &volume.options).await);
        notes.extend(Some(failed_bricks).filter(|it| !it.is_empty()));
        notes.extend(
            volume
                .restore_jobs()
                .last()
                .filter(|it| it.is_aborted && it.source_volume != name)
                .map(|it| format!("{} was aborted, so files may be missing", it.title())),
        );
        Ok(notes.join("; "))
    }

    pub(super) async fn stop_volume(&self, name: &str) -> Result<String, Refusal> {
        let volume = self.volume(name)?;
        if volume.status() != VolumeStatus::VolumeStarted {
            return Err(Refusal(format!(
                "Volume {name} is not in the started state"
            )));
        }
        if brickd_options::Options::of(&volume).write_behind == brickd_options::WriteBehind::On {
            // The replicas stop independently, so none could accept these changes later. A failed set must not block the stop.
            let drain = |set| self.with_tree(&volume, "/", move |it| it.drain_mounts(set));
            let drains = volume
                .sets
                .iter()
                .map(|it| drain(mortar_common::placement::SetIndex(it.index)));
            let _ = tokio::time::timeout(DRAIN_TIMEOUT, mortar_sys::task::join_all(drains)).await;
        }
        self.set_volume_status(name, VolumeStatus::VolumeStopped)
            .await?;
        self.wait_stopped(name, |_| true).await;
        Ok(volume
            .running_restores()
            .next()
            .map(|it| {
                format!(
                    "{} is incomplete, and continues when the volume is started",
                    it.title()
                )
            })
            .unwrap_or_default())
    }

    /// Waits until the bricks whose ids satisfy `is_selected` have shut down, so that their disks
    /// can be unmounted. Ignores unreachable hosts and gives up silently after `STOP_WAIT_MAX`.
    async fn wait_stopped(&self, volume: &str, is_selected: impl Fn(u64) -> bool) {
        let still_runs = |state: &BrickState| {
            is_selected(state.id) && (state.online || state.reason() == CopyReason::ReasonStopping)
        };
        let stopped = async {
            loop {
                let states = self.brick_states(&self.registry.view(), volume).await;
                if !states.values().any(still_runs) {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(STOP_WAIT_MAX, stopped).await;
    }

    pub(super) async fn delete_volume(&self, name: &str) -> Result<String, Refusal> {
        let volume = self.volume(name)?;
        if volume.status() == VolumeStatus::VolumeStarted {
            return Err(Refusal(format!(
                "Volume {name} has been started.Volume needs to be stopped before deletion."
            )));
        }
        let provisioning = Provisioning::of_existing_bricks(&self.registry.view(), &volume)?;
        self.propose(What::DeleteVolume(DeleteVolume {
            volume: name.to_owned(),
        }))
        .await?;
        tracing::info!(volume = name, "volume deleted");
        Ok(self.release_brick_dirs(&provisioning).await)
    }

    /// Runs `brick stop` or `brick start`, as selected by `status`, on the brick that `text` names
    /// as `HOST:/PATH`. Stopping waits briefly for the brick to shut down. Fails if the brick is
    /// already stopped or started, except that `brick start` restarts a started brick that shut
    /// down after a disk failure.
    pub(super) async fn start_or_stop_brick(
        &self,
        text: &str,
        status: BrickStatus,
    ) -> Result<String, Refusal> {
        let spec: BrickSpec = text.parse()?;
        let view = self.registry.view();
        for volume in view.volumes.values() {
            let Some(brick) = find_brick(&view, volume, &spec) else {
                continue;
            };
            let up = BrickStatus::BrickUp;
            let again = status == up && brick.status() == up;
            if again && self.restart_failed_bricks(volume, Some(brick.id)).await? > 0 {
                return Ok(String::new());
            }
            if brick.status() == status {
                let is = if status == BrickStatus::BrickUp {
                    "not stopped"
                } else {
                    "already stopped"
                };
                return Err(Refusal(format!("{spec} of volume {} is {is}", volume.name)));
            }
            self.set_brick_status(&volume.name, brick.id, status)
                .await?;
            if status == BrickStatus::BrickDown {
                self.wait_stopped(&volume.name, |id| id == brick.id).await;
            }
            return Ok(String::new());
        }
        Err(Refusal(format!(
            "\"{spec}\"- No such brick available in any volume."
        )))
    }

    async fn set_volume_status(&self, name: &str, status: VolumeStatus) -> Result<(), Refusal> {
        let command = SetVolumeStatus {
            volume: name.to_owned(),
            status: status.into(),
        };
        self.propose(What::SetVolumeStatus(command)).await?;
        tracing::info!(volume = name, ?status, "volume status changed");
        Ok(())
    }

    pub(super) async fn set_brick_status(
        &self,
        name: &str,
        brick: u64,
        status: BrickStatus,
    ) -> Result<(), Refusal> {
        let command = SetBrickStatus {
            volume: name.to_owned(),
            brick,
            status: status.into(),
        };
        self.propose(What::SetBrickStatus(command)).await?;
        let view = self.registry.view();
        let named = view.volumes.get(name).and_then(|volume| {
            let of_volume = volume.bricks.iter().find(|it| it.id == brick)?;
            let peer = view.peers.get(&of_volume.peer)?;
            Some(format!("{}:{}", peer.host, of_volume.path))
        });
        tracing::info!(
            volume = name,
            brick = named,
            ?status,
            "brick status changed"
        );
        Ok(())
    }

    fn find_brick_id(&self, volume: &Volume, text: &str) -> Result<u64, Refusal> {
        let spec: BrickSpec = text.parse()?;
        find_brick(&self.registry.view(), volume, &spec)
            .map(|brick| brick.id)
            .ok_or_else(|| {
                Refusal(format!(
                    "\"{spec}\"- No such brick available in the volume."
                ))
            })
    }

    /// Returns a message that lists each brick of volume `name` that should be running but is not,
    /// with the reason. Returns "" if there is none.
    async fn describe_failed_bricks(&self, name: &str) -> String {
        let view = self.registry.view();
        let bricks = view.volumes.get(name).map_or(&[][..], |it| &it.bricks);
        let is_wanted = |state: &BrickState| {
            let of_state = bricks.iter().find(|it| it.id == state.id);
            of_state.is_some_and(|it| it.status() == BrickStatus::BrickUp)
        };
        let fails = |state: &BrickState| {
            let is_down = state.role() == CopyRole::CopyDown || is_excluded_by_recovery(state);
            !state.online && is_down && !state.detail.is_empty() && is_wanted(state)
        };
        let states = self.volume_status(name).await.bricks;
        let failed = states.iter().filter(|state| fails(state));
        let message =
            failed.map(|it| format!("{}:{} is not running: {}", it.host, it.path, it.detail));
        message.collect::<Vec<String>>().join("; ")
    }

    pub(super) async fn wait_online(&self, name: &str) {
        loop {
            let view = self.registry.view();
            let Some(volume) = view.volumes.get(name) else {
                return;
            };
            let states = self.brick_states(&view, name).await;
            let up = |brick: &Brick| {
                brick.status() == BrickStatus::BrickDown
                    || states.get(&brick.id).is_some_and(|state| state.online)
            };
            if volume.bricks.iter().all(up) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the success message of `volume create`. With several replica sets it also explains file
/// placement, since administrators look for their files on the bricks.
fn created_message(sets: u32, replica: u32) -> String {
    let mut message = "please start the volume to access data".to_owned();
    if sets > 1 {
        let each = match replica {
            1 => "bricks, with each file on only one of them ('replica 2' keeps two copies)",
            _ => "replica sets",
        };
        let _ = write!(
            message,
            "\nFiles and directories are distributed over {sets} {each}. A small directory stays \
             together with its files. To distribute every new file of a directory, such as large \
             disk images, run 'setfattr -n user.mortar.placement -v spread DIRECTORY'."
        );
    }
    message
}

pub(super) fn find_brick<'a>(
    view: &View,
    volume: &'a Volume,
    spec: &BrickSpec,
) -> Option<&'a Brick> {
    volume.bricks.iter().find(|brick| {
        let host = view
            .peers
            .get(&brick.peer)
            .is_some_and(|peer| has_host_name(peer, &spec.host));
        host && brick.path == spec.path
    })
}

/// Returns whether two bricks of one replica set are on the same host. Each run of `replica`
/// consecutive bricks in `placed` forms a set.
pub(super) fn shares_a_host_in_its_set(placed: &[(Peer, BrickSpec)], replica: u32) -> bool {
    let mut sets = placed.chunks(replica.max(1) as usize);
    sets.any(|set| {
        let hosts: BTreeSet<u64> = set.iter().map(|(peer, _)| peer.id).collect();
        hosts.len() < set.len()
    })
}
