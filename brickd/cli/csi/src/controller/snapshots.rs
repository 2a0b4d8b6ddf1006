//! Snapshots of Kubernetes volumes (*claims*), and claims that are copied from a snapshot or from
//! another claim.
//!
//! The id of a snapshot is `VOLUME/ID`. The driver keeps no state: a claim's quota records when its
//! copy is complete.

use std::time::Duration;

use mortar_admin_common::snapshots::{HAS_OTHER_CONTENT, IS_DAMAGED};
use mortar_common::ids::random_id;
use mortar_proto::control::volume_snapshot_request::What;
use mortar_proto::control::{QuotaAction, RestoreRequest, VolumeQuotaRequest};
use mortar_proto::csi::source::Kind;
use mortar_proto::csi::{self, Capacity, DeleteRequest, SnapshotRequest, Source, Timestamp};
use mortar_proto::registry::{Quota, Snapshot, SnapshotIds, SnapshotState, Volume};
use tonic::Status;
use xxhash_rust::xxh3::xxh3_64;

use super::pool_calls::{Refused, Secret, is_final};
use super::{Provisioner, not_found};
use crate::requests::required;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of times that one call polls a running copy, before it tells the caller to ask again.
const POLLS_MAX: usize = 40;

fn volume_of(id: &str) -> &str {
    id.split('/').next().unwrap_or_default()
}

fn id_of(volume: &Volume, snapshot: &Snapshot) -> String {
    format!("{}/{:016x}", volume.name, snapshot.id)
}

impl Provisioner {
    /// Takes the snapshot `name` of the Kubernetes volume `id`, unless it exists. Returns it with
    /// its Mortar volume.
    async fn ensure_snapshot(
        &self,
        secret: &Secret,
        id: &str,
        name: &str,
    ) -> Result<(Volume, Snapshot), Status> {
        let quota = self.act(id, secret, QuotaAction::QuotaGet, None).await?;
        let description = format!("of the claim {id}");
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
            let command = self.snapshot_command(secret, volume_of(id), What::Create(wanted));
            volume = match command.await? {
                Ok(volume) => volume,
                Err(refused) => {
                    let judged = self.judge(secret, volume_of(id), refused, |volume| {
                        let mut named = volume.all_snapshots().iter().filter(|it| it.name == name);
                        named.all(|it| it.state() == SnapshotState::SnapshotDeleting)
                    });
                    return Err(judged.await);
                }
            };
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
        let name = match mortar_admin_common::snapshots::check_name(required(&name, "a name")?) {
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
        if ids.is_empty() {
            return Ok(());
        }
        let deletion = What::Delete(SnapshotIds { ids: ids.clone() });
        let Err(refused) = self
            .snapshot_command(secret, &volume.name, deletion)
            .await?
        else {
            return Ok(());
        };
        let judged = self.judge(secret, &volume.name, refused, |volume| {
            volume.ready_snapshots().any(|it| ids.contains(&it.id))
        });
        Err(judged.await)
    }
}

/// The copying of a snapshot, or of another Kubernetes volume, into a new Kubernetes volume
/// (claim).
pub struct Filling<'a> {
    provisioner: &'a Provisioner,
    secret: &'a Secret,
    volume: &'a str,
    path: &'a str,
    source: &'a Kind,
    /// A hash of the source's id. The claim's quota records it once the copy is complete.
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
        if !named.id.contains('/') {
            return Err(Status::not_found(format!(
                "the source {} does not exist",
                named.id
            )));
        }
        match volume_of(&named.id) == volume {
            true => Ok(Filling {
                provisioner,
                secret,
                volume,
                path,
                source,
                origin: xxh3_64(named.id.as_bytes()).max(1),
            }),
            false => Err(Status::invalid_argument(format!(
                "the source {} is not in volume {volume}: use a StorageClass of its volume",
                named.id
            ))),
        }
    }

    /// Returns the name of the temporary snapshot through which another Kubernetes volume is
    /// copied.
    fn transient_name(&self) -> String {
        format!("clone-{:016x}", xxh3_64(self.path.as_bytes()) ^ self.origin)
    }

    /// Returns the hash that identifies the source of the new Kubernetes volume (claim), as its
    /// quota in `volume` records it. Returns 0 if no copy into the claim has completed.
    fn origin_in(&self, volume: &Volume) -> u64 {
        volume
            .quotas
            .as_ref()
            .and_then(|it| it.at(self.path))
            .map_or(0, |it| it.origin)
    }

    /// Returns the snapshot to copy, and first takes it if the source is another Kubernetes volume.
    /// Returns `None` if the new volume has been filled already.
    pub async fn find_source(&self, capacity: Capacity) -> Result<Option<Snapshot>, Status> {
        let volume = self.provisioner.volume(self.secret, self.volume).await?;
        if self.origin_in(&volume) != 0 {
            return Ok(None);
        }
        self.check_not_aborted(&volume).await?;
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

    /// Cleans up after a call that has failed with `status`, and returns the status to report. If
    /// Kubernetes will not retry, it removes the temporary snapshot of the source volume; a failure
    /// of that makes the status retryable.
    pub async fn fail(&self, status: Status) -> Status {
        if !is_final(&status) {
            return status;
        }
        let removal = async {
            let volume = self.provisioner.volume(self.secret, self.volume).await?;
            self.remove_transient(&volume).await
        };
        match removal.await {
            Ok(()) => status,
            Err(left) => Status::unavailable(format!("{}; {}", status.message(), left.message())),
        }
    }

    /// Deletes a new Kubernetes volume, identified by its `quota`, that was empty when the copy
    /// into it began. Also deletes the copy's temporary snapshot. Kubernetes cannot delete the
    /// volume itself, because it has not received its id.
    async fn discard(&self, volume: &Volume, quota: &Quota) -> Result<(), Status> {
        // If this call is interrupted, the claim tells the next one what to do. So it goes last.
        self.remove_transient(volume)
            .await
            .map_err(|it| Status::unavailable(it.message()))?;
        let request = VolumeQuotaRequest {
            volume: self.volume.to_owned(),
            action: QuotaAction::QuotaDelete.into(),
            path: self.path.to_owned(),
            limit: None,
            project: quota.id,
        };
        let deletion = self.provisioner.quota_command(self.secret, request);
        deletion.await?.map(drop).map_err(Refused::retry)
    }

    /// If the copy job has failed or was aborted, deletes the new Kubernetes volume, and fails with
    /// a code that Kubernetes treats as final.
    async fn check_not_aborted(&self, volume: &Volume) -> Result<(), Status> {
        let quota = volume.quotas.as_ref().and_then(|it| it.at(self.path));
        let Some(quota) = quota.filter(|it| it.origin == 0) else {
            return Ok(());
        };
        let last = volume
            .restore_jobs()
            .iter()
            .rfind(|it| it.projects == [quota.id]);
        let Some(job) =
            last.filter(|it| it.origin == self.origin && it.is_aborted && !it.is_running())
        else {
            return Ok(());
        };
        self.discard(volume, quota).await?;
        let why = match job.refusal.as_str() {
            "" => "an administrator has aborted it",
            refusal => refusal,
        };
        Err(Status::failed_precondition(format!(
            "the copy to {} has failed: {why}",
            self.path
        )))
    }

    async fn begin(&self, source: &Snapshot, quota: &Quota) -> Result<(), Status> {
        let request = What::FillClaim(RestoreRequest {
            job: random_id(),
            snapshot: source.id,
            path: self.path.to_owned(),
            origin: self.origin,
        });
        let command = self
            .provisioner
            .snapshot_command(self.secret, self.volume, request);
        match command.await? {
            Ok(_) => Ok(()),
            Err(Refused(why)) if why.contains(HAS_OTHER_CONTENT) => {
                Err(Status::already_exists(why))
            }
            // The server has found the claim empty before it has looked at the snapshot.
            Err(refused) if refused.0.contains(&format!("{} {IS_DAMAGED}", source.name)) => {
                let volume = self.provisioner.volume(self.secret, self.volume).await?;
                self.discard(&volume, quota).await?;
                Err(refused.finally())
            }
            // Such as too many jobs at once.
            Err(refused) => Err(refused.retry()),
        }
    }

    /// Starts to copy `source`, if there is one, into the Kubernetes volume `quota`, and waits for
    /// the copy. Fails with ABORTED if it is still running after some seconds, so that Kubernetes
    /// calls again.
    pub async fn complete(&self, source: Option<Snapshot>, quota: &Quota) -> Result<(), Status> {
        if let Some(source) = source {
            self.begin(&source, quota).await?;
        }
        let mut stall = String::new();
        for _ in 0..POLLS_MAX {
            let volume = self.provisioner.volume(self.secret, self.volume).await?;
            match volume.running_restores().find(|it| it.path == self.path) {
                Some(job) => stall.clone_from(&job.failure),
                // The claim exists, so no failure may be final.
                None if self.origin_in(&volume) == self.origin => {
                    let removal = self.remove_transient(&volume).await;
                    return removal.map_err(|it| Status::unavailable(it.message()));
                }
                None => self.check_not_aborted(&volume).await?,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(Status::aborted(match stall.as_str() {
            "" => format!(
                "{} is still being copied: see 'mortar snapshot jobs'",
                self.path
            ),
            why => format!("the copy to {} is stalled: {why}", self.path),
        }))
    }
}
