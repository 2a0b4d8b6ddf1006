//! The gRPC interface of the admin service: one thin wrapper per RPC.

use futures::TryFutureExt;
use mortar_common::events::{self, Kind};
use mortar_proto::control::admin_server::Admin;
use mortar_proto::control::{
    BrickName, DiskReply, DiskRequest, DoctorReply, Done, Empty, HealAction, PeerDetachRequest,
    PeerName, PeerStatusReply, PoolAdminAllowRequest, QuotaAction, RegistryRecoverRequest,
    RegistryStatusReply, SessionsReply, SessionsRequest, VolumeAddBrickRequest,
    VolumeCreateRequest, VolumeHealReply, VolumeHealRequest, VolumeName, VolumeQuotaReply,
    VolumeQuotaRequest, VolumeRebalanceRequest, VolumeRemoveBrickRequest,
    VolumeReplaceBrickRequest, VolumeResetBrickRequest, VolumeResetRequest, VolumeSetRequest,
    VolumeSnapshotReply, VolumeSnapshotRequest, VolumeStartRequest, VolumeStatusReply,
};
use mortar_proto::registry::{BrickStatus, View};
use tonic::{Request, Response, Status};

use super::sessions::SLOW_STEP_TIMEOUT;
use super::{AdminService, REGISTRY_TIMEOUT, Refusal};
use brickd_registry::auth::Principal;

type RpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Admin for AdminService {
    type VolumeCheckStream = super::check::CheckReplyStream;
    type SnapshotDiffStream = super::snapshots::diff::DiffReplyStream;

    async fn disks(&self, request: Request<DiskRequest>) -> RpcResult<DiskReply> {
        let (admin, request) = (self.clone(), request.into_inner());
        // An interrupted CLI cancels its RPC, but the command must still complete or roll back.
        let reply =
            mortar_sys::task::run(async move { admin.run_disk_command(request).await }).await;
        reply.map(Response::new).map_err(|error| {
            Status::internal(format!(
                "the admin command terminated unexpectedly: {error}"
            ))
        })
    }

    async fn peer_probe(&self, request: Request<PeerName>) -> RpcResult<Done> {
        let PeerName { host, token } = request.into_inner();
        let what = format!("peer probe {host}");
        self.run_command(
            what,
            |admin| async move { admin.probe(&host, &token).await },
        )
        .await
    }

    async fn peer_detach(&self, request: Request<PeerDetachRequest>) -> RpcResult<Done> {
        let request = request.into_inner();
        let what = format!("peer detach {}", request.host);
        self.run_command(what, |admin| async move { admin.detach(request).await })
            .await
    }

    async fn peer_status(&self, _: Request<Empty>) -> RpcResult<PeerStatusReply> {
        Ok(Response::new(AdminService::peer_status(self).await))
    }

    async fn pool_admin_allow(&self, request: Request<PoolAdminAllowRequest>) -> RpcResult<Done> {
        let hosts = request.into_inner().hosts;
        let what = format!("pool admin-allow {}", hosts.join(" "));
        self.run_command(what, |admin| async move {
            admin.allow_administrators(hosts).await
        })
        .await
    }

    async fn volume_create(&self, request: Request<VolumeCreateRequest>) -> RpcResult<Done> {
        let request = request.into_inner();
        let what = format!("volume create {}", request.volume);
        self.run_command(
            what,
            |admin| async move { admin.create_volume(request).await },
        )
        .await
    }

    async fn volume_start(&self, request: Request<VolumeStartRequest>) -> RpcResult<Done> {
        let request = request.into_inner();
        let what = format!("volume start {} {}", request.volume, request.trusted_brick);
        self.run_command(
            what,
            |admin| async move { admin.start_volume(request).await },
        )
        .await
    }

    async fn volume_stop(&self, request: Request<VolumeName>) -> RpcResult<Done> {
        let name = request.into_inner().volume;
        let what = format!("volume stop {name}");
        self.run_command(what, |admin| async move { admin.stop_volume(&name).await })
            .await
    }

    async fn volume_delete(&self, request: Request<VolumeName>) -> RpcResult<Done> {
        let name = request.into_inner().volume;
        let what = format!("volume delete {name}");
        self.run_command(
            what,
            |admin| async move { admin.delete_volume(&name).await },
        )
        .await
    }

    async fn volume_set(&self, request: Request<VolumeSetRequest>) -> RpcResult<Done> {
        let request = request.into_inner();
        let what = format!("volume set {} {:?}", request.volume, request.options);
        self.run_command(
            what,
            |admin| async move { admin.set_options(request).await },
        )
        .await
    }

    async fn volume_reset(&self, request: Request<VolumeResetRequest>) -> RpcResult<Done> {
        let request = request.into_inner();
        let what = format!("volume reset {} {}", request.volume, request.keys.join(" "));
        self.run_command(
            what,
            |admin| async move { admin.reset_options(request).await },
        )
        .await
    }

    async fn volume_replace_brick(
        &self,
        request: Request<VolumeReplaceBrickRequest>,
    ) -> RpcResult<Done> {
        let request = request.into_inner();
        let what = format!(
            "volume replace-brick {} {} {}",
            request.volume, request.brick, request.with
        );
        self.run_command(
            what,
            |admin| async move { admin.replace_brick(request).await },
        )
        .await
    }

    async fn volume_reset_brick(
        &self,
        request: Request<VolumeResetBrickRequest>,
    ) -> RpcResult<Done> {
        let request = request.into_inner();
        let what = format!(
            "volume reset-brick {} {} {}",
            request.volume,
            request.brick,
            word(request.step().as_str_name())
        );
        self.run_command(
            what,
            |admin| async move { admin.reset_brick(request).await },
        )
        .await
    }

    async fn volume_add_brick(&self, request: Request<VolumeAddBrickRequest>) -> RpcResult<Done> {
        let request = request.into_inner();
        let what = format!(
            "volume add-brick {} {}",
            request.volume,
            request.bricks.join(" ")
        );
        self.run_command(what, |admin| async move { admin.add_brick(request).await })
            .await
    }

    async fn volume_remove_brick(
        &self,
        request: Request<VolumeRemoveBrickRequest>,
    ) -> RpcResult<Done> {
        let request = request.into_inner();
        let what = format!(
            "volume remove-brick {} {} {}",
            request.volume,
            request.bricks.join(" "),
            word(request.step().as_str_name())
        );
        self.run_command(
            what,
            |admin| async move { admin.remove_brick(request).await },
        )
        .await
    }

    async fn volume_rebalance(&self, request: Request<VolumeRebalanceRequest>) -> RpcResult<Done> {
        let request = request.into_inner();
        let what = format!(
            "volume rebalance {} {}",
            request.volume,
            word(request.status().as_str_name())
        );
        self.run_command(what, |admin| async move { admin.rebalance(request).await })
            .await
    }

    async fn volume_snapshot(
        &self,
        request: Request<VolumeSnapshotRequest>,
    ) -> RpcResult<VolumeSnapshotReply> {
        let (send, sets) = tokio::sync::oneshot::channel();
        // The caller may have disconnected.
        let done = self
            .run_to_completion(|admin| async move {
                admin
                    .snapshot(request.into_inner(), |it| drop(send.send(it)))
                    .await
            })
            .await?;
        Ok(Response::new(VolumeSnapshotReply {
            done: Some(done.into_inner()),
            sets: sets.await.unwrap_or_default(),
        }))
    }

    async fn snapshot_diff(
        &self,
        request: Request<mortar_proto::control::SnapshotDiffRequest>,
    ) -> RpcResult<Self::SnapshotDiffStream> {
        Ok(Response::new(self.diff_snapshots(request.into_inner())))
    }

    async fn volume_geo(
        &self,
        request: Request<mortar_proto::control::VolumeGeoRequest>,
    ) -> RpcResult<Done> {
        self.run_to_completion(|admin| async move { admin.geo_command(request.into_inner()).await })
            .await
    }

    async fn snapshot_clone(
        &self,
        request: Request<mortar_proto::control::SnapshotCloneRequest>,
    ) -> RpcResult<Done> {
        self.run_to_completion(|admin| async move {
            admin
                .begin_clone(request.into_inner())
                .await
                .map(|()| String::new())
        })
        .await
    }

    async fn set_snapshot_settings(
        &self,
        request: Request<mortar_proto::registry::SnapshotSettings>,
    ) -> RpcResult<Done> {
        self.run_command("snapshot config".to_owned(), |admin| async move {
            admin.configure_snapshots(request.into_inner()).await
        })
        .await
    }

    async fn volume_quota(
        &self,
        request: Request<VolumeQuotaRequest>,
    ) -> RpcResult<VolumeQuotaReply> {
        let (request, (send, quota)) = (request.into_inner(), tokio::sync::oneshot::channel());
        let is_query = matches!(
            request.action(),
            QuotaAction::QuotaRefreshPaths | QuotaAction::QuotaGet
        );
        let action = match (request.action(), &request.limit) {
            (QuotaAction::QuotaLimitBytes, Some(_)) => "limit-usage".to_owned(),
            (QuotaAction::QuotaLimitBytes, None) => "remove".to_owned(),
            (QuotaAction::QuotaLimitObjects, None) => "remove-objects".to_owned(),
            (action, _) => word(action.as_str_name()),
        };
        let what = format!("volume quota {} {action} {}", request.volume, request.path);
        let done = self.run_to_completion(|admin| async move {
            // The caller may have disconnected.
            let _ = send.send(admin.quota(request).await?);
            if !is_query {
                events::record(Kind::Command, what.trim_end());
            }
            Ok(String::new())
        });
        let done = Some(done.await?.into_inner());
        Ok(Response::new(VolumeQuotaReply {
            done,
            quota: quota.await.unwrap_or_default(),
        }))
    }

    async fn get_view(&self, request: Request<Empty>) -> RpcResult<View> {
        Ok(Response::new(
            Principal::of_request(&request).restrict(View::clone(&self.registry.view())),
        ))
    }

    async fn volume_status(&self, request: Request<VolumeName>) -> RpcResult<VolumeStatusReply> {
        Ok(Response::new(
            AdminService::volume_status(self, &request.into_inner().volume).await,
        ))
    }

    async fn volume_heal(&self, request: Request<VolumeHealRequest>) -> RpcResult<VolumeHealReply> {
        let request = request.into_inner();
        let is_query = matches!(
            request.action(),
            HealAction::HealInfo
                | HealAction::HealInfoSummary
                | HealAction::HealInfoSplitBrain
                | HealAction::HealCount
        );
        let what = format!(
            "volume heal {} {} {}",
            request.volume,
            word(request.action().as_str_name()),
            format!("{} {}", request.brick, request.argument).trim_start()
        );
        let reply = self.heal_volume(request).await;
        if !is_query && reply.done.as_ref().is_some_and(|it| !it.failed) {
            events::record(Kind::Command, what.trim_end());
        }
        Ok(Response::new(reply))
    }

    async fn volume_check(
        &self,
        request: Request<VolumeName>,
    ) -> RpcResult<Self::VolumeCheckStream> {
        Ok(Response::new(
            self.check_volume(request.into_inner().volume),
        ))
    }

    async fn volume_sessions(&self, request: Request<SessionsRequest>) -> RpcResult<SessionsReply> {
        let request = request.into_inner();
        let (reply, done) = match self.volume(&request.volume) {
            Ok(volume) if request.evict.is_empty() => {
                let (reply, missing) = self
                    .on_all_primaries(SLOW_STEP_TIMEOUT, &volume, request)
                    .await;
                (
                    reply,
                    Done {
                        failed: false,
                        message: missing.unwrap_or_default(),
                    },
                )
            }
            Ok(_) | Err(_) => {
                let what = format!("volume evict {}", request.volume);
                let done =
                    self.run_command(what, |admin| async move { admin.evict(request).await });
                (SessionsReply::default(), done.await?.into_inner())
            }
        };
        Ok(Response::new(SessionsReply {
            done: Some(done),
            ..reply
        }))
    }

    async fn brick_stop(&self, request: Request<BrickName>) -> RpcResult<Done> {
        let brick = request.into_inner().brick;
        let down = BrickStatus::BrickDown;
        let what = format!("brick stop {brick}");
        self.run_command(what, |admin| async move {
            admin.start_or_stop_brick(&brick, down).await
        })
        .await
    }

    async fn brick_start(&self, request: Request<BrickName>) -> RpcResult<Done> {
        let brick = request.into_inner().brick;
        let up = BrickStatus::BrickUp;
        let what = format!("brick start {brick}");
        self.run_command(what, |admin| async move {
            admin.start_or_stop_brick(&brick, up).await
        })
        .await
    }

    async fn registry_status(&self, _: Request<Empty>) -> RpcResult<RegistryStatusReply> {
        match tokio::time::timeout(REGISTRY_TIMEOUT, self.registry.status()).await {
            Ok(reply) => Ok(Response::new(reply)),
            Err(_) => Err(Status::deadline_exceeded(
                "the registry on this host does not respond",
            )),
        }
    }

    async fn registry_restore(&self, request: Request<View>) -> RpcResult<Done> {
        let view = request.into_inner();
        let what = "registry restore".to_owned();
        self.run_command(what, |admin| async move { admin.restore(view).await })
            .await
    }

    async fn doctor(&self, _: Request<Empty>) -> RpcResult<DoctorReply> {
        Ok(Response::new(AdminService::doctor(self).await))
    }

    async fn registry_recover(&self, request: Request<RegistryRecoverRequest>) -> RpcResult<Done> {
        let force = request.into_inner().force;
        let what = "registry recover".to_owned();
        self.run_command(what, |admin| async move { admin.recover(force).await })
            .await
    }
}

impl AdminService {
    async fn restore(&self, view: View) -> Result<String, Refusal> {
        for client in view.security.iter().flat_map(|it| it.clients.values()) {
            brickd_registry::check_client_name(&client.name).map_err(|why| {
                Refusal(format!(
                    "the backup has the client {:?}, but {why}",
                    client.name
                ))
            })?;
        }
        let others: Vec<String> = view.peers.values().map(|it| it.host.clone()).collect();
        let token = view.security.as_ref().map_or("", |_| " --token TOKEN");
        self.registry.restore(view).await?;
        let me = self.registry.local().host;
        let others = others.iter().filter(|host| **host != me);
        let probes: Vec<String> = others
            .map(|it| format!("'mortar peer probe {it}{token}'"))
            .collect();
        let done = match probes.is_empty() {
            true => "the pool has been restored from the backup file".to_owned(),
            false => format!(
                "the pool has been restored from the backup file; add the other hosts again with \
                 {}. Also probe the hosts that have joined since the backup, and detach those that have left",
                probes.join(", ")
            ),
        };
        Ok(done + &admitted(&self.registry.view()))
    }

    async fn recover(&self, force: bool) -> Result<String, Refusal> {
        if !force {
            return Err(Refusal::new(
                "recovering the registry from this peer discards any changes that only the other \
                 peers have: use --force to confirm",
            ));
        }
        Ok(self.registry.recover().await? + &admitted(&self.registry.view()))
    }

    /// Runs the mutating admin command `change` on a separate task, so that a cancelled RPC does
    /// not interrupt it, and returns its result as a `Done` reply. On success, records the
    /// description `what` as an event for the status page.
    async fn run_command<F>(
        &self,
        what: String,
        change: impl FnOnce(AdminService) -> F,
    ) -> RpcResult<Done>
    where
        F: Future<Output = Result<String, Refusal>> + Send + 'static,
    {
        self.run_to_completion(|admin| {
            change(admin).inspect_ok(move |_| events::record(Kind::Command, what.trim_end()))
        })
        .await
    }

    /// Runs a mutating admin command on a separate task and converts its result to a `Done` reply.
    /// An interrupted CLI cancels its RPC, but the command must still complete or roll back.
    async fn run_to_completion<F>(&self, change: impl FnOnce(AdminService) -> F) -> RpcResult<Done>
    where
        F: Future<Output = Result<String, Refusal>> + Send + 'static,
    {
        match mortar_sys::task::run(change(self.clone())).await {
            Ok(Ok(message)) => Ok(Response::new(Done {
                failed: false,
                message,
            })),
            Ok(Err(Refusal(message))) => Ok(Response::new(Done {
                failed: true,
                message,
            })),
            Err(error) => Err(Status::internal(format!(
                "the admin command terminated unexpectedly: {error}"
            ))),
        }
    }
}

/// Returns the CLI's words for a protobuf constant, such as `limit-objects` for `QUOTA_LIMIT_OBJECTS`.
fn word(constant: &str) -> String {
    let words = match constant {
        "RESET_BRICK_START" | "REBALANCE_RUNS" => "start",
        "RESET_BRICK_COMMIT" => "commit",
        "REMOVE_COPIES" => "force",
        "REBALANCE_PAUSED" => "pause",
        "REBALANCE_STOPPED" => "stop",
        "HEAL_LAUNCH" => "",
        _ => constant.split_once('_').map_or(constant, |it| it.1),
    };
    words
        .replace("SPLIT_", "split-brain ")
        .replace('_', "-")
        .to_lowercase()
}

/// Returns sentences that list the peers and clients that a secured pool admits, to append to the
/// result of a registry recovery. Returns "" if the pool is not secured.
fn admitted(view: &View) -> String {
    let Some(security) = &view.security else {
        return String::new();
    };
    let list = |mut names: Vec<String>| {
        names.sort();
        match names.is_empty() {
            true => "none".to_owned(),
            false => names.join(", "),
        }
    };
    let clients = security.clients.values().map(|client| {
        let right = |volume: &String| {
            let confined = client.projects.get(volume).map_or("", |_| " confined");
            format!("{volume}={}{confined}", client.right_on(volume).name())
        };
        let rights = list(client.rights.keys().map(right).collect());
        format!("{} ({rights})", client.name)
    });
    let peers = view.peers.values();
    let peers = peers.filter(|it| security.peer_keys.contains_key(&it.id));
    let keyless = match security.required {
        true => "",
        false => " Every host is admitted until 'mortar pool secure' succeeds.",
    };
    format!(
        ". Admitted peers: {}. Admitted clients: {}.{keyless} Check 'mortar client list', and repeat \
         any removal or rotation that is missing. All enrollment tokens are void",
        list(peers.map(|it| it.host.clone()).collect()),
        list(clients.collect())
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_use_the_words_of_the_cli() {
        for (constant, words) in [
            ("RESET_BRICK_START", "start"),
            ("REMOVE_COPIES", "force"),
            ("REBALANCE_PAUSED", "pause"),
            ("HEAL_LAUNCH", ""),
            ("HEAL_SPLIT_BIGGER_FILE", "split-brain bigger-file"),
            ("QUOTA_LIMIT_OBJECTS", "limit-objects"),
        ] {
            assert_eq!(word(constant), words);
        }
    }
}
