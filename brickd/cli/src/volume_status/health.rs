//! `mortar volume status --check`: a health check that prints only problems, for scripts and
//! monitoring.

use brickd_pool::admin::health;
use mortar_proto::control::{Empty, HealAction, VolumeHealRequest};
use serde_json::json;

use super::{query_status, started};
use crate::keywords::{self, StatusView};
use crate::session::Session;
use crate::{Failure, Report};

/// Runs `mortar volume status [VOLUME|all] --check`: reports problems of the peers and started
/// volumes, one per line. The exit status is nonzero if there are any.
pub async fn check(words: &[String], session: &Session<'_>) -> Result<Report, Failure> {
    let (name, view) = keywords::status(words)?;
    if view != StatusView::Table {
        let why = "'--check' accepts only a volume name or 'all', not 'detail' or 'clients'";
        return Err(Failure(format!("volume status: failed: {why}")));
    }
    let (replies, note) = query_status(name, session).await?;
    let mut client = session.client().await?;
    let mut problems: Vec<String> = Vec::new();
    problems.extend((!note.is_empty()).then_some(note));
    let peers = session.call(client.peer_status(Empty {})).await?.peers;
    if peers.is_empty() {
        let why = "this host is in no pool and has no volumes: run 'mortar doctor' for advice";
        problems.push(why.to_owned());
    }
    problems.extend(peers.iter().filter_map(health::peer_problem));
    // A volume that was stopped deliberately is not a problem.
    for reply in replies.iter() {
        let Some(volume) = started(reply) else {
            continue;
        };
        let request = VolumeHealRequest {
            volume: volume.name.clone(),
            action: HealAction::HealInfoSplitBrain.into(),
            ..VolumeHealRequest::default()
        };
        let heals = session.call(client.volume_heal(request)).await?.bricks;
        problems.extend(health::volume_problems(reply, &heals));
    }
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
