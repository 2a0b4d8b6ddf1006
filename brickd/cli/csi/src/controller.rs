//! The CSI controller service. It mounts nothing: a peer creates and deletes the directories.
//!
//! The id of a claim is `VOLUME/PROJECT/NAME`. A delayed call cannot reach a later claim of the same name.

mod pool_calls;
mod snapshots;

use std::path::PathBuf;

use mortar_common::name::check_entry_name;
use mortar_proto::control::{QuotaAction, VolumeQuotaRequest};
use mortar_proto::csi::controller_server::Controller;
use mortar_proto::csi::{
    Capabilities, Capacity, Confirmed, ControllerFeature, CreateRequest, Created, DeleteRequest,
    Empty, ExpandRequest, Expanded, SnapshotCreated, SnapshotRequest, ValidateRequest, Validated,
    Volume,
};
use mortar_proto::registry::{Limit, Quota, QuotaState};
use tonic::{Request, Response, Status};

use self::pool_calls::{Refused, Secret};
use super::requests::{PATH, Protection, VOLUME, WRITABLE, check_access, entry, required};
use super::{RpcResult, capabilities};

/// The parent of all claims in a volume.
const CLAIMS_DIR: &str = "/csi";
const DEFAULT_BYTES: u64 = 1 << 30;
/// The limit of the CSI specification. A longer id omits the name.
const ID_BYTES_MAX: usize = 128;

pub struct Provisioner {
    pub state_dir: PathBuf,
}

impl Provisioner {
    /// Creates the directory and the quota of a Kubernetes volume (claim) at `path`, unless they
    /// exist, and returns the quota and its size in bytes. Fails with ALREADY_EXISTS if an existing
    /// claim's size is outside `capacity`, or it was filled from a source other than `origin`.
    async fn provision(
        &self,
        secret: &Secret,
        (volume, path): (&str, &str),
        (capacity, limit): (Capacity, Limit),
        origin: u64,
    ) -> Result<(Quota, i64), Status> {
        let request = VolumeQuotaRequest {
            volume: volume.to_owned(),
            action: QuotaAction::QuotaProvision.into(),
            path: path.to_owned(),
            limit: Some(limit),
            project: 0,
        };
        let quota = match self.quota_command(secret, request).await? {
            Ok(quota) => quota.filter(|it| it.state() == QuotaState::QuotaActive),
            Err(refused) => {
                let judged = self.judge(secret, volume, refused, |it| {
                    it.quotas.as_ref().and_then(|it| it.at(path)).is_none()
                });
                return Err(judged.await);
            }
        };
        let quota = quota
            .ok_or_else(|| Status::aborted(format!("{path} is still being created or deleted")))?;
        let bytes = size_within(&quota, capacity)
            .filter(|_| quota.is_provisioned && [0, origin].contains(&quota.origin))
            .ok_or_else(|| {
                Status::already_exists(format!("{path} exists with another quota or source"))
            })?;
        Ok((quota, bytes))
    }

    /// Applies the quota `action`, with the optional `limit`, to the Kubernetes volume (claim)
    /// `id`, and returns its quota. Returns `None` if the claim does not exist or is being deleted.
    async fn act(
        &self,
        id: &str,
        secret: &Secret,
        action: QuotaAction,
        limit: Option<Limit>,
    ) -> Result<Option<Quota>, Status> {
        let mut parts = required(id, "the volume id")?.splitn(3, '/');
        let volume = parts.next().unwrap_or_default().to_owned();
        let Some(Ok(project)) = parts.next().map(|it| u32::from_str_radix(it, 16)) else {
            return Ok(None);
        };
        let quota = self
            .quota_command(
                secret,
                VolumeQuotaRequest {
                    volume,
                    project,
                    action: action.into(),
                    limit,
                    path: parts.next().map(claim_path).unwrap_or_default(),
                },
            )
            .await?
            .map_err(Refused::retry)?;
        Ok(quota.filter(|it| it.state() != QuotaState::QuotaDeleting))
    }
}

fn claim_path(name: &str) -> String {
    format!("{CLAIMS_DIR}/{name}")
}

fn claim_id(volume: &str, quota: &Quota, name: &str) -> String {
    let short = format!("{volume}/{:08x}", quota.id);
    Some(format!("{short}/{name}"))
        .filter(|it| it.len() <= ID_BYTES_MAX)
        .unwrap_or(short)
}

fn limit_for(capacity: Capacity) -> Result<Limit, Status> {
    let hard = match (
        u64::try_from(capacity.bytes_min),
        u64::try_from(capacity.bytes_max),
    ) {
        (Ok(0), Ok(0)) => DEFAULT_BYTES,
        (Ok(0), Ok(max)) => max,
        (Ok(min), Ok(max)) if max == 0 || min <= max => min,
        _ => {
            return Err(Status::invalid_argument(
                "the capacity range is negative or empty",
            ));
        }
    };
    Ok(Limit {
        hard,
        soft_percent: 0,
    })
}

/// Returns the hard byte limit of `quota`, or `None` if it has none or the limit is outside the
/// range `capacity`.
fn size_within(quota: &Quota, capacity: Capacity) -> Option<i64> {
    let bytes = i64::try_from(quota.bytes?.hard).ok()?;
    (bytes >= capacity.bytes_min && (capacity.bytes_max == 0 || bytes <= capacity.bytes_max))
        .then_some(bytes)
}

fn not_found(id: &str) -> Status {
    Status::not_found(format!(
        "the claim {id} has no quota: set one on its directory with 'mortar volume quota VOLUME \
         limit-usage'"
    ))
}

#[tonic::async_trait]
impl Controller for Provisioner {
    async fn controller_get_capabilities(&self, _: Request<Empty>) -> RpcResult<Capabilities> {
        Ok(Response::new(capabilities([
            ControllerFeature::CreateDelete,
            ControllerFeature::Expand,
            ControllerFeature::Snapshot,
            ControllerFeature::Clone,
        ])))
    }

    async fn create_volume(&self, request: Request<CreateRequest>) -> RpcResult<Created> {
        let CreateRequest {
            name,
            capacity,
            access,
            parameters,
            secrets,
            content_source,
        } = request.into_inner();
        let name = required(&name, "a name")?
            .replace('%', "%25")
            .replace('/', "%2F");
        check_entry_name(name.as_bytes()).map_err(|it| {
            Status::invalid_argument(format!("'{name}' cannot name a directory: {it}"))
        })?;
        check_access(access.first())?;
        let modes = access
            .iter()
            .map(|it| check_access(Some(it)))
            .collect::<Result<Vec<_>, _>>()?;
        let is_mixed =
            modes.contains(&Protection::ReadOnly) && modes.contains(&Protection::ReadWrite);

        if let Some(unknown) = parameters
            .keys()
            .find(|it| *it != VOLUME && !it.starts_with("csi.storage.k8s.io/"))
        {
            return Err(Status::invalid_argument(format!(
                "the StorageClass has the unknown parameter '{unknown}': only '{VOLUME}' exists"
            )));
        }
        let (volume, path) = (
            entry(&parameters, VOLUME, "StorageClass")?.to_owned(),
            claim_path(&name),
        );
        let capacity = capacity.unwrap_or_default();
        let filling = content_source
            .as_ref()
            .map(|it| snapshots::Filling::new(self, &secrets, (&volume, &path), it))
            .transpose()?;
        let mut limit = limit_for(capacity)?;
        let mut source = None;
        if let Some(filling) = &filling {
            source = filling.find_source(capacity).await?;
        }
        limit.hard = source
            .iter()
            .map(|it| it.bytes_limit)
            .fold(limit.hard, u64::max);
        let origin = filling.as_ref().map_or(0, |it| it.origin);
        let created = async {
            let (quota, bytes) = self
                .provision(&secrets, (&volume, &path), (capacity, limit), origin)
                .await?;
            if let Some(filling) = &filling {
                filling.complete(source, &quota).await?;
            }
            Ok::<_, Status>((quota, bytes))
        };
        let (quota, bytes) = match (created.await, &filling) {
            (Err(status), Some(filling)) => return Err(filling.fail(status).await),
            (created, _) => created?,
        };
        Ok(Response::new(Created {
            volume: Some(Volume {
                bytes,
                content_source,
                id: claim_id(&volume, &quota, &name),
                context: [(VOLUME.to_owned(), volume), (PATH.to_owned(), path)]
                    .into_iter()
                    .chain(is_mixed.then(|| (WRITABLE.to_owned(), "true".to_owned())))
                    .collect(),
            }),
        }))
    }

    async fn create_snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> RpcResult<SnapshotCreated> {
        Ok(Response::new(SnapshotCreated {
            snapshot: Some(self.take_snapshot(request.into_inner()).await?),
        }))
    }

    async fn delete_snapshot(&self, request: Request<DeleteRequest>) -> RpcResult<Empty> {
        self.remove_snapshot(request.into_inner())
            .await
            .map(|()| Response::new(Empty {}))
    }

    async fn delete_volume(&self, request: Request<DeleteRequest>) -> RpcResult<Empty> {
        let DeleteRequest { id, secrets } = request.get_ref();
        self.act(id, secrets, QuotaAction::QuotaDelete, None)
            .await
            .map(|_| Response::new(Empty {}))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<ExpandRequest>,
    ) -> RpcResult<Expanded> {
        let ExpandRequest {
            id,
            capacity,
            secrets,
        } = request.get_ref();
        let capacity = capacity
            .filter(|it| *it != Capacity::default())
            .ok_or_else(|| Status::invalid_argument("the request lacks a capacity range"))?;
        let quota = self
            .act(
                id,
                secrets,
                QuotaAction::QuotaExpand,
                Some(limit_for(capacity)?),
            )
            .await?;
        let bytes = size_within(&quota.ok_or_else(|| not_found(id))?, capacity);
        Ok(Response::new(Expanded {
            bytes: bytes.ok_or_else(|| Status::out_of_range("a claim cannot shrink"))?,
        }))
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<ValidateRequest>,
    ) -> RpcResult<Validated> {
        let ValidateRequest {
            id,
            context,
            access,
            secrets,
        } = request.into_inner();
        if access.is_empty() {
            check_access(None)?;
        }
        self.act(&id, &secrets, QuotaAction::QuotaGet, None)
            .await?
            .ok_or_else(|| not_found(&id))?;
        Ok(Response::new(
            match access.iter().find_map(|it| check_access(Some(it)).err()) {
                Some(refusal) => Validated {
                    confirmed: None,
                    message: refusal.message().to_owned(),
                },
                None => Validated {
                    confirmed: Some(Confirmed { context, access }),
                    message: String::new(),
                },
            },
        ))
    }
}
