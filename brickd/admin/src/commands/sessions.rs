//! `volume status V locks` and `volume evict`.
//!
//! A lock in one replica set may protect files in another. So an eviction suspends the mount's sessions in
//! all sets before it ends any. The client then learns of its lost locks before it can change anything.

use std::time::Duration;

use mortar_proto::control::{SessionsReply, SessionsRequest, SessionsStep};
use mortar_proto::registry::Volume;
use mortar_sys::task::join_all;

use super::peer_rpc::brick_hosts;
use super::{AdminService, PEER_TIMEOUT, Refusal};

/// Timeout of a step that recalls buffered writes, for up to 30 s, or finds the paths of locked files.
pub(super) const SLOW_STEP_TIMEOUT: Duration = Duration::from_secs(60);

impl AdminService {
    pub(super) async fn evict(&self, request: SessionsRequest) -> Result<String, Refusal> {
        let volume = self.volume(&request.volume)?;
        // A suspension can lapse while another set recalls writes. So a quick round renews all of them.
        for (step, timeout, outcome) in [
            (
                SessionsStep::SessionsSuspend,
                SLOW_STEP_TIMEOUT,
                "nothing was evicted",
            ),
            (
                SessionsStep::SessionsSuspend,
                PEER_TIMEOUT,
                "nothing was evicted",
            ),
            (
                SessionsStep::SessionsEnd,
                PEER_TIMEOUT,
                "the eviction is incomplete",
            ),
        ] {
            let (_, missing) = self
                .on_all_primaries(
                    timeout,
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

    /// Sends `request`, a lock listing or a step of a client's eviction, to all brick hosts of
    /// `volume`, and returns their merged replies. The second value describes a replica set whose
    /// primary has not executed the request, or is `None` if all have.
    pub(super) async fn on_all_primaries(
        &self,
        timeout: Duration,
        volume: &Volume,
        request: SessionsRequest,
    ) -> (SessionsReply, Option<String>) {
        let (view, mut all) = (self.registry.view(), SessionsReply::default());
        let hosts = brick_hosts(&view, &volume.name);
        let calls = hosts
            .iter()
            .map(|it| self.sessions_on(it, request.clone(), timeout));
        let mut refusals = Vec::new();
        for (host, reply) in hosts.iter().zip(join_all(calls).await) {
            match reply {
                Ok(reply) => {
                    all.sets.extend(reply.sets);
                    all.locks.extend(reply.locks);
                    all.omitted += reply.omitted;
                }
                Err(Refusal(why)) => refusals.push((host.id, why)),
            }
        }
        let Some(set) = volume.sets.iter().find(|it| !all.sets.contains(&it.index)) else {
            return (all, None);
        };
        refusals.retain(|(host, _)| {
            volume
                .bricks
                .iter()
                .any(|it| it.peer == *host && set.bricks.contains(&it.id))
        });
        let reasons = Vec::from_iter(refusals.into_iter().map(|it| it.1)).join("; ");
        let problem = match reasons.is_empty() {
            true => "has no steady primary".to_owned(),
            false => format!("has not answered ({reasons})"),
        };
        (all, Some(format!("replica set {} {problem}", set.index)))
    }
}
