//! `volume status V locks` and `volume evict`.
//!
//! A lock in one replica set may protect files in another. So an eviction suspends the mount's sessions in
//! all sets before it ends any. The client then learns of its lost locks before it can change anything.

use futures::future::join_all;
use mortar_proto::control::{SessionsReply, SessionsRequest, SessionsStep};
use mortar_proto::registry::Volume;

use super::peer_rpc::brick_hosts;
use super::{AdminService, Refusal};

impl AdminService {
    pub(super) async fn evict(&self, request: SessionsRequest) -> Result<String, Refusal> {
        let volume = self.volume(&request.volume)?;
        for (step, outcome) in [
            (SessionsStep::SessionsSuspend, "nothing was evicted"),
            (SessionsStep::SessionsEnd, "the eviction is incomplete"),
        ] {
            let (_, missing) = self
                .on_all_primaries(
                    &volume,
                    SessionsRequest {
                        step: step.into(),
                        ..request.clone()
                    },
                )
                .await;
            if let Some(why) = missing {
                return Err(Refusal(format!(
                    "{outcome}, because {why}: check 'mortar status', and repeat the command"
                )));
            }
        }
        Ok(String::new())
    }

    /// Merges the replies of all hosts. Also describes a replica set that has not completed the step.
    pub(super) async fn on_all_primaries(
        &self,
        volume: &Volume,
        request: SessionsRequest,
    ) -> (SessionsReply, Option<String>) {
        let (view, mut all) = (self.registry.view(), SessionsReply::default());
        let calls = brick_hosts(&view, &volume.name)
            .into_iter()
            .map(|it| self.sessions_on(it, request.clone()));
        for reply in join_all(calls).await.into_iter().flatten() {
            all.sets.extend(reply.sets);
            all.locks.extend(reply.locks);
            all.omitted += reply.omitted;
        }
        let missing = volume.sets.iter().find(|it| !all.sets.contains(&it.index));
        (
            all,
            missing.map(|it| {
                format!(
                    "replica set {} has no steady primary of release 0.4 or later",
                    it.index
                )
            }),
        )
    }
}
