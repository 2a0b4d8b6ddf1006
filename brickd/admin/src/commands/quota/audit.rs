//! The part of `volume check` that verifies the tags and the counted usage of quotas.

use std::time::Duration;

use futures::future::try_join_all;
use mortar_admin_common::health::{brick_name, missing_quota_directory};
use mortar_proto::control::{BrickState, CheckAsk, CheckFinding, CheckRequest};
use mortar_proto::registry::{Brick, Quota, QuotaState, View, Volume};

use crate::commands::{AdminService, Refusal};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

fn finding(path: &str, what: String) -> CheckFinding {
    CheckFinding {
        path: path.to_owned(),
        what,
        ..CheckFinding::default()
    }
}

impl AdminService {
    pub(in crate::commands) async fn audit_quotas(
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
        // A quota that cannot be examined, as after the loss of a set, must not void the report.
        let unverified = |quota: &Quota, why: Refusal| {
            finding(&quota.path, format!("its quota was not verified: {why}"))
        };
        let (volume, mut quotas) = (self.current_volume(&volume.name).await?, Vec::new());
        for quota in volume.quotas.iter().flat_map(|it| it.projects.values()) {
            match self.refresh(&volume, quota).await {
                Ok(refreshed) => quotas.push(refreshed),
                Err(why) => findings.push(unverified(quota, why)),
            }
        }
        for quota in &quotas {
            match quota.state() {
                QuotaState::QuotaMissing => {
                    findings.push(finding(&quota.path, missing_quota_directory(&volume.name)))
                }
                QuotaState::QuotaActive => match self.audit_tags(&volume, quota).await {
                    Ok(found) => findings.extend(found),
                    Err(why) => findings.push(unverified(quota, why)),
                },
                QuotaState::QuotaScanning | QuotaState::QuotaDeleting => {}
            }
        }
        Ok(findings)
    }

    async fn audit_tags(
        &self,
        volume: &Volume,
        quota: &Quota,
    ) -> Result<Vec<CheckFinding>, Refusal> {
        let walked = quota.clone();
        let untagged = self.with_tree(volume, &quota.path, move |tree| {
            match tree.find_untagged(&walked) {
                Err(mortar_common::FsError::Interrupted) => Ok(Vec::new()),
                found => found,
            }
        });
        let advice = format!(
            "not counted towards its quota: run 'mortar volume quota {} rescan {}'",
            volume.name, quota.path
        );
        Ok(Vec::from_iter(
            untagged.await?.iter().map(|it| finding(it, advice.clone())),
        ))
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
