//! `mortar status`: the pool on one screen.

use std::fmt::Write;
use std::time::Duration;

use mortar_admin_common::overview::{VolumeOverview, capacity, clients, tls_state};
use mortar_proto::control::{BrickState, CopyRole, Empty};
use serde::Serialize;
use serde_json::{Value, json};

use crate::format::{escape_controls, format_bytes, status_word, table};
use crate::profile::brick_delta;
use crate::query::query_status;
use crate::session::Session;
use crate::states::volume::tasks;
use crate::volume_status::examine;
use crate::{Failure, Report, protection, registry};

/// The period over which the rates are measured.
const SAMPLE_TIME: Duration = Duration::from_secs(1);
/// Maximum number of problems in the text.
const PROBLEMS_MAX: usize = 8;

#[derive(Serialize)]
struct Summary {
    name: String,
    status: &'static str,
    bricks: usize,
    bricks_in_sync: usize,
    bytes_total: u64,
    bytes_free: u64,
    mounts: usize,
    activity: Vec<String>,
    snapshots: usize,
    snapshot_bytes: u64,
    schedules: Vec<Value>,
    geo_sessions: Vec<Value>,
    /// The lines about snapshots and geo-replication.
    #[serde(skip)]
    protection: Vec<String>,
}

impl Summary {
    fn of(VolumeOverview { status, heals }: &VolumeOverview) -> Option<Self> {
        let (volume, bricks) = (status.volume.as_ref()?, &status.bricks);
        let (bytes_total, bytes_free) = capacity(volume, bricks);
        let mut activity = Vec::from_iter(
            tasks(volume, status)
                .iter()
                .map(|it| format!("{} {}", it.name.to_lowercase(), it.status)),
        );
        // Every in-sync replica reports the same entries.
        let pending: u64 = volume
            .sets
            .iter()
            .filter_map(|set| {
                heals
                    .iter()
                    .filter(|it| it.set == set.index)
                    .map(|it| it.total)
                    .max()
            })
            .sum();
        activity.extend((pending > 0).then(|| format!("{pending} entries to heal")));
        let snapshot_bytes = bricks
            .iter()
            .flat_map(|it| it.snapshot_bytes.values())
            .sum();
        let is_in_sync =
            |it: &&BrickState| matches!(it.role(), CopyRole::CopyPrimary | CopyRole::CopyBackup);
        Some(Summary {
            name: volume.name.clone(),
            status: status_word(volume),
            bricks: volume.bricks.len(),
            bricks_in_sync: bricks.iter().filter(is_in_sync).count(),
            bytes_total,
            bytes_free,
            mounts: clients(volume, bricks).count(),
            activity,
            snapshots: volume.ready_snapshots().count(),
            snapshot_bytes,
            schedules: protection::schedules_json(volume),
            geo_sessions: protection::sessions_json(volume),
            protection: protection::lines(volume, Some(snapshot_bytes)),
        })
    }

    fn row(&self) -> [String; 7] {
        let size = |bytes| {
            if self.bytes_total == 0 {
                "-".to_owned()
            } else {
                format_bytes(bytes)
            }
        };
        [
            self.name.clone(),
            self.status.to_owned(),
            format!("{} of {}", self.bricks_in_sync, self.bricks),
            size(self.bytes_total),
            size(self.bytes_free),
            self.mounts.to_string(),
            self.activity.join(", "),
        ]
    }
}

/// Samples the counters of all bricks twice, and returns three rates per second: bytes read, bytes
/// written and operations.
async fn rates(session: &Session<'_>) -> Result<[u64; 3], Failure> {
    let sample = async || {
        Ok::<_, Failure>((
            mortar_sys::now(),
            Vec::from_iter(
                query_status(None, session)
                    .await?
                    .0
                    .into_iter()
                    .flat_map(|it| it.bricks),
            ),
        ))
    };
    let (began, before) = sample().await?;
    tokio::time::sleep(SAMPLE_TIME).await;
    let ((ended, after), mut sums) = (sample().await?, [0; 3]);
    // The backups write the same bytes.
    for now in after
        .into_iter()
        .filter(|it| it.role() == CopyRole::CopyPrimary)
    {
        if let Some(earlier) = before
            .iter()
            .find(|it| (it.id, it.incarnation) == (now.id, now.incarnation))
        {
            let delta = brick_delta(&now, earlier);
            sums[0] += delta.bytes_read;
            sums[1] += delta.bytes_written;
            sums[2] += delta.operations.iter().map(|it| it.count()).sum::<u64>();
        }
    }
    Ok(sums.map(|it| (it as f64 / (ended - began).as_secs_f64()) as u64))
}

/// Runs `mortar status`, which summarizes the pool on one screen. The exit status is 0 even if
/// there are problems. The JSON form is `{pool, troubles, peers, peers_connected, registry, tls,
/// volumes, bytes_read_per_s, bytes_written_per_s, operations_per_s}`.
pub async fn run(session: &Session<'_>) -> Result<Report, Failure> {
    let mut client = session.client().await?;
    let (found, view, raft, [read, written, operations]) = tokio::try_join!(
        examine(None, session),
        session.view(),
        session.call(client.registry_status(Empty {})),
        rates(session)
    )?;
    let (pool, tls) = (
        if view.pool == 0 {
            "none".to_owned()
        } else {
            format!("{:016x}", view.pool)
        },
        tls_state(&view),
    );
    let (peers, connected) = (
        found.peers.len(),
        found.peers.iter().filter(|it| it.connected).count(),
    );
    let health = match found.problems.len() {
        0 => "ok".to_owned(),
        1 => "1 problem; see 'mortar doctor'".to_owned(),
        count => format!("{count} problems; see 'mortar doctor'"),
    };
    let mut text = format!("Pool:      {pool}\nHealth:    {health}\n");
    for problem in found.problems.iter().take(PROBLEMS_MAX) {
        let first_sentence = problem.split(". ").next().unwrap_or_default();
        let _ = writeln!(text, "           - {}", escape_controls(first_sentence));
    }
    let voters = || raft.members.iter().filter(|it| it.voter);
    let _ = writeln!(text, "Peers:     {connected} of {peers} connected");
    let _ = writeln!(
        text,
        "Registry:  {} of {} voters reachable, leader {}",
        voters().filter(|it| it.reachable).count(),
        voters().count(),
        registry::leader(&raft)
    );
    let _ = writeln!(text, "TLS:       {tls}");
    let _ = writeln!(
        text,
        "I/O:       {}/s read, {}/s written, {operations} operations/s\n",
        format_bytes(read),
        format_bytes(written)
    );
    let volumes = Vec::from_iter(found.volumes.iter().filter_map(Summary::of));
    text += &table(
        [
            "Volume", "Status", "In sync", "Size", "Free", "Mounts", "Activity",
        ],
        &Vec::from_iter(volumes.iter().map(Summary::row)),
    );
    for volume in &volumes {
        for line in &volume.protection {
            let _ = write!(text, "\n{}: {}", volume.name, escape_controls(line));
        }
    }
    let json = json!({
        "pool": pool, "troubles": found.problems, "peers": peers, "peers_connected": connected,
        "registry": registry::to_json(&raft), "tls": tls, "volumes": volumes,
        "bytes_read_per_s": read, "bytes_written_per_s": written, "operations_per_s": operations,
    });
    Ok(Report::new(text, json))
}
