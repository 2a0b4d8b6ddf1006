//! `mortar volume status --check`: a health check that prints only problems, for scripts and
//! monitoring.

use mortar_admin_common::health;
use mortar_admin_common::overview::VolumeOverview;
use mortar_proto::control::{Empty, HealAction, PeerState, VolumeHealRequest};
use serde_json::json;

use super::{query_status, started};
use crate::keywords::{self, StatusView};
use crate::session::Session;
use crate::{Failure, Report, quota};

/// The state of the peers and of some volumes.
pub struct Examination {
    pub peers: Vec<PeerState>,
    pub volumes: Vec<VolumeOverview>,
    pub problems: Vec<String>,
}

/// Collects the problems of the peers and of the volume `name`, or of all volumes if it is `None`.
pub async fn examine(name: Option<&str>, session: &Session<'_>) -> Result<Examination, Failure> {
    let view = session.view().await?;
    let refresh =
        async {
            for volume in view.volumes.values().filter(|it| {
                it.enabled_quotas().is_some() && name.is_none_or(|name| name == it.name)
            }) {
                // The causes of a failure are reported below.
                let _ = quota::refresh_paths(&volume.name, session).await;
            }
        };
    let _ = tokio::time::timeout(health::QUOTA_REFRESH_TIMEOUT, refresh).await;
    let (replies, note) = query_status(name, session).await?;
    let mut client = session.client().await?;
    let (mut problems, mut volumes) = (
        Vec::from_iter((!note.is_empty()).then_some(note)),
        Vec::new(),
    );
    let peers = session.call(client.peer_status(Empty {})).await?.peers;
    if peers.is_empty() {
        let why = "this host is in no pool and has no volumes: run 'mortar doctor' for advice";
        problems.push(why.to_owned());
    }
    problems.extend(peers.iter().filter_map(health::peer_problem));
    for status in replies {
        let mut heals = Vec::new();
        if let Some(volume) = started(&status) {
            let request = VolumeHealRequest {
                volume: volume.name.clone(),
                action: HealAction::HealInfoSplitBrain.into(),
                ..VolumeHealRequest::default()
            };
            heals = session.call(client.volume_heal(request)).await?.bricks;
            problems.extend(health::volume_problems(&status, &heals));
        } else {
            problems.extend(health::stopped_volume_problems(&status));
        }
        volumes.push(VolumeOverview { status, heals });
    }
    problems.extend(health::disk_problems(&view));
    Ok(Examination {
        peers,
        volumes,
        problems,
    })
}

/// Runs `mortar volume status [VOLUME|all] --check`: reports problems of the peers and started
/// volumes, one per line. The exit status is nonzero if there are any.
pub async fn check(words: &[String], session: &Session<'_>) -> Result<Report, Failure> {
    let (name, None, StatusView::Table) = keywords::status(words)? else {
        let why = "'--check' accepts only a volume name or 'all', not 'detail' or 'clients'";
        return Err(Failure(format!("volume status: failed: {why}")));
    };
    let problems = examine(name, session).await?.problems;
    let lines: String = problems.iter().map(|line| format!("{line}\n")).collect();
    let text = match problems.is_empty() {
        true => "all is well\n".to_owned(),
        false => lines,
    };
    let report = Report::new(text, json!({ "troubles": problems }));
    Ok(match problems.is_empty() {
        true => report,
        false => report.unhealthy(),
    })
}
