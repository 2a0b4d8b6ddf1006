//! The part of `volume check` that verifies the tags and the counted usage of quotas.

use std::time::Duration;

use futures::future::try_join_all;
use mortar_proto::control::{BrickState, CheckAsk, CheckFinding, CheckRequest};
use mortar_proto::registry::{Brick, QuotaState, View, Volume};

use crate::admin::health::brick_name;
use crate::admin::{AdminService, Refusal};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl AdminService {
    pub(in crate::admin) async fn audit_quotas(
        &self,
        view: &View,
        volume: &Volume,
        states: Vec<&BrickState>,
    ) -> Result<Vec<CheckFinding>, Refusal> {
        if volume.enabled_quotas().is_none() {
            return Ok(Vec::new());
        }
        let online = volume
            .bricks
            .iter()
            .filter(|brick| states.iter().any(|it| it.id == brick.id && it.online));
        let mut findings = try_join_all(online.map(|it| self.recount(view, volume, it)))
            .await?
            .concat();
        let quotas = self.refresh_all(&volume.name).await?;
        findings.extend(
            quotas
                .iter()
                .filter(|it| it.state() == QuotaState::QuotaMissing)
                .map(|it| CheckFinding {
                    path: it.path.clone(),
                    what: super::missing_directory(&volume.name),
                    ..CheckFinding::default()
                }),
        );
        for quota in quotas
            .iter()
            .filter(|it| it.state() == QuotaState::QuotaActive)
        {
            let what = format!(
                "not counted towards its quota: run 'mortar volume quota {} rescan {}'",
                volume.name, quota.path
            );
            let walked = quota.clone();
            let untagged = self.with_tree(volume, &quota.path, move |tree| {
                match tree.find_untagged(&walked) {
                    Err(mortar_common::FsError::Interrupted) => Ok(Vec::new()),
                    found => found,
                }
            });
            findings.extend(untagged.await?.into_iter().map(|path| CheckFinding {
                what: match quotas.iter().any(|it| it.path == path && it.id != quota.id) {
                    true => format!(
                        "its quota is nested in that of {}: remove one of them",
                        quota.path
                    ),
                    false => what.clone(),
                },
                path,
                ..CheckFinding::default()
            }));
        }
        Ok(findings)
    }

    async fn recount(
        &self,
        view: &View,
        volume: &Volume,
        brick: &Brick,
    ) -> Result<Vec<CheckFinding>, Refusal> {
        let (Some(peer), Some(quotas)) = (view.peers.get(&brick.peer), &volume.quotas) else {
            return Ok(Vec::new());
        };
        let request = |after| CheckRequest {
            volume: volume.name.clone(),
            brick: brick.id,
            ask: CheckAsk::CheckUsage.into(),
            after,
            ..CheckRequest::default()
        };
        let mut page = self.check_page_on(peer, request(None)).await?;
        while page.next.is_some() {
            tokio::time::sleep(POLL_INTERVAL).await;
            page = self.check_page_on(peer, request(page.next)).await?;
        }
        let miscounted = page
            .miscounted
            .iter()
            .filter_map(|it| quotas.projects.get(it));
        Ok(Vec::from_iter(miscounted.map(|quota| CheckFinding {
            path: quota.path.clone(),
            brick: brick_name(&peer.host, &brick.path),
            what: "the quota's usage differed from a recount, and is now corrected".to_owned(),
            ..CheckFinding::default()
        })))
    }
}
