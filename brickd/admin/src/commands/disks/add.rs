//! `disk add`: checks file systems, marks them, and enters them in the registry.

use mortar_admin_common::brick_hosts::resolve_brick_hosts;
use mortar_admin_common::bricks;
use mortar_admin_common::bricks::BrickSpec;
use mortar_common::ids::random_id;
use mortar_proto::control::local_disk_request::What;
use mortar_proto::control::{DiskNames, DiskState, LocalDiskRequest};
use mortar_proto::registry::{AddDisks, Disk, Peer, View, change_inventory};
use mortar_sys::task::join_all;

use crate::commands::{AdminService, ProposeError, Refusal};

/// A disk that is being added.
struct Candidate {
    peer: Peer,
    spec: BrickSpec,
    /// What its host has found.
    state: DiskState,
    disk: Disk,
}

pub(super) fn request_of(what: What) -> LocalDiskRequest {
    LocalDiskRequest {
        what: Some(what),
        force: false,
    }
}

impl AdminService {
    pub(super) async fn add_disks(
        &self,
        request: &DiskNames,
        force: bool,
    ) -> Result<String, Refusal> {
        let view = self.registry.view();
        let placed =
            resolve_brick_hosts(&self.known_peers(&view), bricks::parse(&request.names)?).await?;
        let inspections = placed
            .into_iter()
            .map(|(peer, spec)| self.inspect(peer, spec, force));
        let candidates = Result::<Vec<_>, _>::from_iter(join_all(inspections).await)?;
        let known = self.disk_states(&view).await;
        for (at, candidate) in candidates.iter().enumerate() {
            let registered = view.disks().filter(|it| it.id != candidate.disk.id);
            let registered = registered
                .filter_map(|it| Some((it, known.get(&it.id).filter(|it| it.problem.is_empty())?)));
            let earlier = candidates[..at].iter().map(|it| (&it.disk, &it.state));
            let mut others = registered.chain(earlier);
            if let Some((other, _)) = others.find(|(disk, state)| {
                disk.id == candidate.disk.id
                    || (disk.peer, state.device) == (candidate.peer.id, candidate.state.device)
            }) {
                return Err(Refusal(format!(
                    "{} is the same file system as {}: add each only once",
                    candidate.spec,
                    view.disk_name(other)
                )));
            }
            check_path_is_free(&view, candidate, request.replaces)?;
        }
        let unmarked = Vec::from_iter(candidates.iter().filter(|it| it.state.id == 0));
        for (at, candidate) in unmarked.iter().enumerate() {
            let mark = request_of(What::Mark(candidate.disk.clone()));
            if let Err(refusal) = self.disks_on(&candidate.peer, mark).await {
                self.unmark(&unmarked[..=at]).await;
                return Err(candidate.spec.qualify_error(&refusal));
            }
        }
        let disks = candidates.iter().map(|it| it.disk.clone()).collect();
        let outcome = self
            .change_inventory(change_inventory::What::Add(AddDisks { disks }))
            .await;
        if let Err(ProposeError::NotApplied(_)) = outcome {
            self.unmark(&unmarked).await;
        }
        outcome?;
        let is_in_use = |it: &Candidate| {
            view.disk(it.disk.id)
                .is_some_and(|it| !it.is_retiring && !it.has_failed)
        };
        if candidates.iter().all(is_in_use) {
            return Ok("the pool uses these disks already".to_owned());
        }
        Ok(match view.volumes.values().any(brickd_options::is_managed) {
            true => "rebuilds and new volumes use the new space at once; 'mortar volume grow NAME' moves bricks there",
            false => "'mortar volume create NAME replica 2' places a volume on the disks",
        }
        .to_owned())
    }

    async fn inspect(
        &self,
        peer: Peer,
        spec: BrickSpec,
        force: bool,
    ) -> Result<Candidate, Refusal> {
        let request = LocalDiskRequest {
            what: Some(What::Inspect(spec.path.clone())),
            force,
        };
        let reply = self.disks_on(&peer, request).await;
        let state = reply
            .map_err(|why| spec.qualify_error(&why))?
            .disks
            .pop()
            .unwrap_or_default();
        let disk = Disk {
            // A marker is never replaced: it may be that of a disk which a restored registry lacks.
            id: if state.id == 0 { random_id() } else { state.id },
            peer: peer.id,
            path: spec.path.clone(),
            limits: state.limits,
            ..Disk::default()
        };
        Ok(Candidate {
            peer,
            spec,
            state,
            disk,
        })
    }

    /// Removes the markers of a failed command. One that stays does no harm.
    async fn unmark(&self, candidates: &[&Candidate]) {
        for candidate in candidates {
            let request = request_of(What::Unmark(candidate.disk.clone()));
            let _ = self.disks_on(&candidate.peer, request).await;
        }
    }
}

/// Fails if another disk is known at the path of `candidate`, unless the candidate `replaces` it.
fn check_path_is_free(view: &View, candidate: &Candidate, replaces: bool) -> Result<(), Refusal> {
    let new = &candidate.disk;
    let mut disks = view.disks().filter(|it| it.id != new.id && !it.is_retiring);
    match disks.any(|it| (it.peer, &it.path) == (new.peer, &new.path)) && !replaces {
        true => Err(Refusal(format!(
            "the pool knows another disk at {}: mount that one; or add --replace if you have exchanged it",
            candidate.spec
        ))),
        false => Ok(()),
    }
}
