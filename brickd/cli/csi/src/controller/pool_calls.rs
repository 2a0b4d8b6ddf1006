//! Sends requests to the servers of a pool, and chooses the codes of their failures.
//!
//! Kubernetes takes UNAVAILABLE and ABORTED for a call that may still have an effect. It repeats such a call for ever, and
//! lets nobody delete its objects. Any other code is *final*: Kubernetes then forgets the call, and whatever it has left.
//! So a final code needs both a refusal and the proof that nothing is left.

use std::collections::HashMap;
use std::time::Duration;

use mortar_admin_client::{Admin, BrickdAddress, Failure};
use mortar_proto::control::admin_client::AdminClient;
use mortar_proto::control::volume_snapshot_request::What;
use mortar_proto::control::{Done, QuotaAction, VolumeQuotaRequest, VolumeSnapshotRequest};
use mortar_proto::registry::{Quota, Volume};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::Provisioner;
use crate::requests::Pool;

/// How long one server may take before the next is tried.
const SERVER_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) type Secret = HashMap<String, String>;

/// Each server that has received a command has ended it with a failure. Only the registry shows what it has left.
pub(super) struct Refused(pub String);

impl Refused {
    /// Converts the refusal to UNAVAILABLE, so that Kubernetes repeats the call. Use it if the
    /// command may have had an effect, or if the cause is temporary.
    pub fn retry(self) -> Status {
        Status::unavailable(self.0)
    }

    /// Converts the refusal to FAILED_PRECONDITION, which Kubernetes treats as final. Use it only
    /// if the command has had no effect.
    pub fn finally(self) -> Status {
        Status::failed_precondition(self.0)
    }
}

/// Fails if a server may still be working on the command.
pub(super) type Reply<T> = Result<Result<T, Refused>, Status>;

pub(super) fn is_final(status: &Status) -> bool {
    ![Code::Unavailable, Code::Aborted].contains(&status.code())
}

fn refusal_in(done: Option<Done>) -> Result<(), Refused> {
    done.filter(|it| it.failed)
        .map_or(Ok(()), |it| Err(Refused(it.message)))
}

async fn definition(admin: &Admin, name: &str) -> Result<Volume, Failure> {
    Ok(admin.view().await?.volumes.remove(name).unwrap_or_default())
}

impl Provisioner {
    /// Tries a `call` about `volume` with each server of the pool, until one succeeds.
    async fn call_pool<T, F: Future<Output = Result<Result<T, Refused>, Failure>>>(
        &self,
        secret: &Secret,
        volume: &str,
        call: impl Fn(Admin, AdminClient<Channel>) -> F,
    ) -> Reply<T> {
        let pool = Pool::from_secret(secret, &self.state_dir)?;
        let (mut refusals, mut failures, mut may_run) = (Vec::new(), Vec::new(), false);
        for host in &pool.hosts {
            let admin = Admin {
                address: BrickdAddress::Host(format!("{host}:{}", pool.port)),
                key_dir: pool.key_dir.clone(),
                timeout: SERVER_TIMEOUT,
            };
            let client = match admin.client().await {
                Ok(client) => client,
                Err(unreachable) => {
                    failures.push(unreachable.0);
                    continue;
                }
            };
            match call(admin, client).await {
                Ok(Ok(reply)) => return Ok(Ok(reply)),
                Ok(Err(refused)) => refusals.push(refused.0),
                Err(unanswered) => {
                    failures.push(unanswered.0);
                    may_run = true;
                }
            }
        }
        refusals.dedup();
        if may_run || refusals.is_empty() {
            failures.dedup();
            return Err(Status::unavailable(
                [refusals, failures].concat().join("; "),
            ));
        }
        if refusals == [format!("Volume {volume} does not exist")] {
            return Err(Status::invalid_argument(format!(
                "{}: check the StorageClass",
                refusals[0]
            )));
        }
        Ok(Err(Refused(refusals.join("; "))))
    }

    /// Sends the quota command `request` to the pool, and returns the quota that it concerns, if
    /// any.
    pub(super) async fn quota_command(
        &self,
        secret: &Secret,
        request: VolumeQuotaRequest,
    ) -> Reply<Option<Quota>> {
        let request = &request;
        self.call_pool(secret, &request.volume, |admin, mut client| async move {
            let reply = admin.call(client.volume_quota(request.clone())).await?;
            Ok(refusal_in(reply.done).map(|()| reply.quota))
        })
        .await
    }

    /// Sends the snapshot command `what` for the volume `name` to the pool, and returns the
    /// volume's definition after the command.
    pub(super) async fn snapshot_command(
        &self,
        secret: &Secret,
        name: &str,
        what: What,
    ) -> Reply<Volume> {
        let request = &VolumeSnapshotRequest {
            volume: name.to_owned(),
            what: Some(what),
            force: false,
            doomed: Vec::new(),
        };
        self.call_pool(secret, name, |admin, mut client| async move {
            let reply = admin.call(client.volume_snapshot(request.clone())).await?;
            match refusal_in(reply.done) {
                Ok(()) => definition(&admin, name).await.map(Ok),
                Err(refused) => Ok(Err(refused)),
            }
        })
        .await
    }

    /// Returns the current definition of the volume `name`. It is empty if there is none.
    pub(super) async fn volume(&self, secret: &Secret, name: &str) -> Result<Volume, Status> {
        // This makes the server catch up with the registry.
        let get = &VolumeQuotaRequest {
            volume: name.to_owned(),
            action: QuotaAction::QuotaGet.into(),
            project: u32::MAX,
            ..VolumeQuotaRequest::default()
        };
        self.call_pool(secret, name, |admin, mut client| async move {
            let reply = admin.call(client.volume_quota(get.clone())).await?;
            match refusal_in(reply.done) {
                Ok(()) => definition(&admin, name).await.map(Ok),
                Err(refused) => Ok(Err(refused)),
            }
        })
        .await?
        .map_err(Refused::retry)
    }

    /// Converts the pool's rejection of a command, `refused`, to a gRPC status for Kubernetes. The
    /// status is final if `is_unchanged` confirms, from the current definition of the volume
    /// `name`, that the command had no effect. Otherwise the status makes Kubernetes retry.
    pub(super) async fn judge(
        &self,
        secret: &Secret,
        name: &str,
        refused: Refused,
        is_unchanged: impl Fn(&Volume) -> bool,
    ) -> Status {
        match self.volume(secret, name).await {
            Ok(volume) if is_unchanged(&volume) => refused.finally(),
            Ok(_) | Err(_) => refused.retry(),
        }
    }
}
