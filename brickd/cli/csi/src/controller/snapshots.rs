//! Snapshots of claims, and claims that are copied from a snapshot or from another claim.
//!
//! The id of a snapshot is `VOLUME/ID`. The driver keeps no state: a claim's quota records when its copy is complete.

use std::collections::HashMap;
use std::time::Duration;

use mortar_common::ids::random_id;
use mortar_proto::control::volume_snapshot_request::What;
use mortar_proto::control::{
    MirrorRequest, QuotaAction, VolumeQuotaRequest, VolumeSnapshotRequest,
};
use mortar_proto::csi::source::Kind;
use mortar_proto::csi::{self, Capacity, DeleteRequest, SnapshotRequest, Source, Timestamp};
use mortar_proto::registry::{Snapshot, SnapshotIds, Volume};
use tonic::Status;
use xxhash_rust::xxh3::xxh3_64;

use super::{Provisioner, not_found};
use crate::requests::required;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After this many polls of a copy, the caller is told to ask again.
const POLLS_MAX: usize = 40;

type Secret = HashMap<String, String>;

fn volume_of(id: &str) -> &str {
    id.split('/').next().unwrap_or_default()
}

fn id_of(volume: &Volume, snapshot: &Snapshot) -> String {
    format!("{}/{:016x}", volume.name, snapshot.id)
}

impl Provisioner {
    /// Returns the current definition of the volume `name`. It is empty if there is none.
    async fn volume(&self, secret: &Secret, name: &str) -> Result<Volume, Status> {
        // This makes the server catch up with the registry.
        let get = &VolumeQuotaRequest {
            volume: name.to_owned(),
            action: QuotaAction::QuotaGet.into(),
            project: u32::MAX,
            ..VolumeQuotaRequest::default()
        };
        let mut view = self
            .call_pool(secret, name, |admin| async move {
                admin.quota(get.clone()).await?;
                admin.view().await
            })
            .await?;
        Ok(view.volumes.remove(name).unwrap_or_default())
    }

    /// Returns the definition after the command.
    async fn command(&self, secret: &Secret, name: &str, what: What) -> Result<Volume, Status> {
        let request = &VolumeSnapshotRequest {
            volume: name.to_owned(),
            what: Some(what),
            force: false,
        };
        let mut view = self
            .call_pool(secret, name, |admin| async move {
                admin.snapshot(request.clone()).await
            })
            .await?;
        Ok(view.volumes.remove(name).unwrap_or_default())
    }

    /// Takes the snapshot `name` of the claim `id`, unless it exists.
    async fn ensure_snapshot(
        &self,
        secret: &Secret,
        id: &str,
        name: &str,
    ) -> Result<(Volume, Snapshot), Status> {
        let (quota, description) = (
            self.act(id, secret, QuotaAction::QuotaGet, None).await?,
            format!("of the claim {id}"),
        );
        let mut volume = match id.contains('/') {
            true => self.volume(secret, volume_of(id)).await?,
            false => return Err(not_found(id)),
        };
        if volume.ready_snapshots().all(|it| it.name != name) {
            let wanted = Snapshot {
                name: name.to_owned(),
                path: quota.ok_or_else(|| not_found(id))?.path,
                description: description.clone(),
                is_claimed: true,
                ..Snapshot::default()
            };
            volume = self
                .command(secret, volume_of(id), What::Create(wanted))
                .await?;
        }
        let found = volume
            .ready_snapshots()
            .find(|it| it.name == name && it.description == description)
            .cloned();
        Ok((
            volume,
            found.ok_or_else(|| {
                Status::already_exists(format!(
                    "the snapshot {name} exists, and is not of this claim"
                ))
            })?,
        ))
    }

    pub(super) async fn take_snapshot(
        &self,
        request: SnapshotRequest,
    ) -> Result<csi::Snapshot, Status> {
        let SnapshotRequest {
            source_id,
            name,
            secrets,
            parameters,
        } = request;
        if let Some(unknown) = parameters
            .keys()
            .find(|it| !it.starts_with("csi.storage.k8s.io/"))
        {
            return Err(Status::invalid_argument(format!(
                "the VolumeSnapshotClass has the unknown parameter '{unknown}': remove it"
            )));
        }
        let name = match brickd_pool::admin::snapshots::check_name(required(&name, "a name")?) {
            Ok(()) => name,
            Err(_) => format!("snapshot-{:016x}", xxh3_64(name.as_bytes())),
        };
        let (volume, taken) = self.ensure_snapshot(&secrets, &source_id, &name).await?;
        Ok(csi::Snapshot {
            bytes: taken.bytes_limit.cast_signed(),
            id: id_of(&volume, &taken),
            source_id,
            created: Some(Timestamp {
                secs: taken.created_secs,
            }),
            is_ready: true,
        })
    }

    pub(super) async fn remove_snapshot(
        &self,
        DeleteRequest { id, secrets }: DeleteRequest,
    ) -> Result<(), Status> {
        if !required(&id, "the snapshot id")?.contains('/') {
            return Ok(());
        }
        let volume = self.volume(&secrets, volume_of(&id)).await?;
        self.remove_where(&secrets, &volume, |it| id_of(&volume, it) == id)
            .await
    }

    async fn remove_where(
        &self,
        secret: &Secret,
        volume: &Volume,
        is_meant: impl Fn(&Snapshot) -> bool,
    ) -> Result<(), Status> {
        let ids = Vec::from_iter(
            volume
                .ready_snapshots()
                .filter(|it| is_meant(it))
                .map(|it| it.id),
        );
        if !ids.is_empty() {
            self.command(secret, &volume.name, What::Delete(SnapshotIds { ids }))
                .await?;
        }
        Ok(())
    }
}

/// The copy of a source into a new claim.
pub struct Filling<'a> {
    provisioner: &'a Provisioner,
    secret: &'a Secret,
    volume: &'a str,
    path: &'a str,
    source: &'a Kind,
    /// What the claim's quota records.
    pub origin: u64,
}

impl<'a> Filling<'a> {
    pub fn new(
        provisioner: &'a Provisioner,
        secret: &'a Secret,
        (volume, path): (&'a str, &'a str),
        source: &'a Source,
    ) -> Result<Self, Status> {
        let source = source.kind.as_ref().ok_or_else(|| {
            Status::invalid_argument("the dataSource must be a snapshot or a claim")
        })?;
        let (Kind::Snapshot(named) | Kind::Volume(named)) = source;
        match volume_of(&named.id) == volume {
            true => Ok(Filling {
                provisioner,
                secret,
                volume,
                path,
                source,
                origin: xxh3_64(named.id.as_bytes()).max(1),
            }),
            false => Err(Status::not_found(format!(
                "the source {} is not in volume {volume}: use a StorageClass of its volume",
                named.id
            ))),
        }
    }

    /// Returns the name of the snapshot through which another claim is copied.
    fn transient_name(&self) -> String {
        format!("clone-{:016x}", xxh3_64(self.path.as_bytes()) ^ self.origin)
    }

    fn origin_in(&self, volume: &Volume) -> u64 {
        volume
            .quotas
            .as_ref()
            .and_then(|it| it.at(self.path))
            .map_or(0, |it| it.origin)
    }

    /// Returns the snapshot to copy, unless the claim has been filled.
    pub async fn find_source(&self, capacity: Capacity) -> Result<Option<Snapshot>, Status> {
        let volume = self.provisioner.volume(self.secret, self.volume).await?;
        if self.origin_in(&volume) != 0 {
            return Ok(None);
        }
        let (volume, found) = match self.source {
            Kind::Volume(claim) => {
                self.provisioner
                    .ensure_snapshot(self.secret, &claim.id, &self.transient_name())
                    .await?
            }
            Kind::Snapshot(named) => {
                let found = volume
                    .ready_snapshots()
                    .find(|it| id_of(&volume, it) == named.id)
                    .cloned();
                (
                    volume,
                    found.ok_or_else(|| {
                        Status::not_found(format!("the snapshot {} has been deleted", named.id))
                    })?,
                )
            }
        };
        if (1..found.bytes_limit.cast_signed()).contains(&capacity.bytes_max) {
            self.remove_transient(&volume).await?;
            return Err(Status::out_of_range(format!(
                "the source has {} bytes: request at least that",
                found.bytes_limit
            )));
        }
        Ok(Some(found))
    }

    async fn remove_transient(&self, volume: &Volume) -> Result<(), Status> {
        self.provisioner
            .remove_where(self.secret, volume, |it| it.name == self.transient_name())
            .await
    }

    /// Begins the copy from `source` if that is needed. Fails with ABORTED until it is complete.
    pub async fn complete(&self, source: Option<Snapshot>) -> Result<(), Status> {
        if let Some(source) = source {
            let request = MirrorRequest {
                job: random_id(),
                snapshot: source.id,
                path: self.path.to_owned(),
                origin: self.origin,
            };
            self.provisioner
                .command(self.secret, self.volume, What::FillClaim(request))
                .await?;
        }
        for _ in 0..POLLS_MAX {
            let volume = self.provisioner.volume(self.secret, self.volume).await?;
            if self.origin_in(&volume) == self.origin
                && volume.running_mirrors().all(|it| it.path != self.path)
            {
                return self.remove_transient(&volume).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(Status::aborted(format!(
            "{} is still being copied: see 'mortar snapshot jobs'",
            self.path
        )))
    }
}
