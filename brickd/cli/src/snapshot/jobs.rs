//! `snapshot restore`, `clone`, `jobs` and `abort`. A peer runs each job, so it outlives its
//! command.

use std::time::Duration;

use mortar_common::ids::random_id;
use mortar_proto::control::volume_snapshot_request::What;
use mortar_proto::control::{RestoreRequest, SnapshotCloneRequest};
use mortar_proto::registry::{
    AbortRestoreJob, RestoreJob, RestoreKind, RestoreState, View, Volume, VolumeStatus,
};
use serde_json::{Value, json};

use super::{element_of, named, send, volumes};
use crate::format::{escape_controls, format_bytes, table};
use crate::gluster::xml::Element;
use crate::prompt::Prompter;
use crate::session::Session;
use crate::{Failure, Report, print_status};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The command stops waiting for a job that has been stalled for this long.
const STALL_MAX: Duration = Duration::from_secs(45);
const STALL_SHOWN_AFTER: Duration = Duration::from_secs(3);
const CONTINUES: &str = "The job continues: see 'mortar snapshot jobs'";

/// Whether a command returns once its job has started, or once it has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    ForStart,
    ForEnd,
}

impl Wait {
    pub fn unless(no_wait: bool) -> Self {
        if no_wait {
            Wait::ForStart
        } else {
            Wait::ForEnd
        }
    }
}

fn state_of(job: &RestoreJob) -> &'static str {
    match job.state() {
        RestoreState::RestoreChecking => "checking",
        RestoreState::RestoreCopying => "copying",
        RestoreState::RestoreUndoing => "undoing",
        RestoreState::RestoreEnding => "ending",
        RestoreState::RestoreDone if !job.refusal.is_empty() => "failed",
        RestoreState::RestoreDone if job.is_aborted => "aborted",
        RestoreState::RestoreDone if job.damage.is_some() => "incomplete",
        RestoreState::RestoreDone => "completed",
    }
}

fn progress_of(job: &RestoreJob) -> String {
    let done = job.progress.unwrap_or_default();
    match job.total.filter(|_| !job.is_aborted) {
        Some(total) => format!(
            "{} of {} objects, {} of about {}",
            done.objects,
            total.objects,
            format_bytes(done.bytes),
            format_bytes(total.bytes.max(done.bytes))
        ),
        None => format!("{} objects", done.objects),
    }
}

/// Returns why a restore or clone job does not advance, or an empty string if it is not stalled.
fn stall_of(volume: &Volume, job: &RestoreJob) -> String {
    match job.is_running() && volume.status() != VolumeStatus::VolumeStarted {
        true => format!(
            "the volume is stopped: run 'mortar volume start {}'",
            volume.name
        ),
        false => job.failure.clone(),
    }
}

fn note_of(volume: &Volume, job: &RestoreJob) -> String {
    let mut notes = vec![job.refusal.clone(), stall_of(volume, job)];
    let kept = job.safety_name();
    if let Some(damage) = &job.damage {
        notes.push(format!(
            "the snapshot cannot read {damage}, so those stay as they were, or else are missing \
             or return EIO in part: take them from another snapshot or a backup"
        ));
    }
    if volume.ready_snapshots().any(|it| it.name == kept) {
        notes.push(format!("the snapshot {kept} has the previous state"));
    }
    match (job.kind(), state_of(job)) {
        (RestoreKind::RestoreBeside, "completed" | "incomplete") => notes.push(format!(
            "what was there, if anything, is now in {}.{kept}",
            job.path
        )),
        (RestoreKind::RestoreBeside, "aborted") => notes.push(format!(
            "{0} is unchanged, unless 'abort force' has stopped the replacement of its files. \
             Then it mixes old and restored files: the replaced ones are in {0}.{kept}, and the \
             rest of the copy is in .restoring-{1:016x} beside it",
            job.path, job.id
        )),
        (RestoreKind::RestoreClone, "failed" | "aborted") if job.is_aborted => notes.push(format!(
            "remove the clone with 'mortar volume delete {}'",
            volume.name
        )),
        _ => {}
    }
    if let count @ 1.. = job.progress.unwrap_or_default().skipped {
        notes.push(format!(
            "{count} entries were dangling, or have had a hard link in another quota: they were \
             left as they are, or became separate files"
        ));
    }
    notes.retain(|it| !it.is_empty());
    escape_controls(&notes.join("; ")).to_string()
}

fn json_of(volume: &Volume, job: &RestoreJob) -> Value {
    json!({
        "volume": volume.name, "job": job.number, "snapshot": job.source_name,
        "directory": job.path, "state": state_of(job), "progress": job.progress,
        "total": job.total, "message": note_of(volume, job),
        "damage": job.damage.as_ref().map(mortar_admin_common::geo_status::json_of_damage),
    })
}

/// Returns the output of `snapshot jobs` for `volumes`.
pub fn list(volumes: &[&Volume]) -> Report {
    let all = volumes
        .iter()
        .flat_map(|volume| volume.restore_jobs().iter().map(move |it| (volume, it)));
    let rows = Vec::from_iter(all.clone().map(|(volume, it)| {
        [
            volume.name.clone(),
            it.number.to_string(),
            it.source_name.clone(),
            escape_controls(&it.path).to_string(),
            state_of(it).to_owned()
                + if stall_of(volume, it).is_empty() {
                    ""
                } else {
                    ", stalled"
                },
            progress_of(it),
            note_of(volume, it),
        ]
    }));
    Report::new(
        table(
            [
                "Volume",
                "Job",
                "Snapshot",
                "Directory",
                "State",
                "Progress",
                "Note",
            ],
            &rows,
        ),
        json!({ "jobs": Vec::from_iter(all.map(|it| json_of(it.0, it.1))) }),
    )
}

/// Waits for the job `id` of the volume `name` as `wait` says, and prints its progress to standard
/// error. Returns the job's last state with the volume that lists it. Fails if the job stays
/// stalled.
async fn follow(
    name: &str,
    id: u64,
    wait: Wait,
    session: &Session<'_>,
) -> Result<(Volume, RestoreJob), Failure> {
    let mut shown = String::new();
    let mut advanced_at = mortar_sys::now();
    loop {
        let view = session
            .view()
            .await
            .map_err(|it| Failure(format!("{it}. {CONTINUES}")))?;
        // A failed clone is listed with its source.
        let mut jobs = view
            .volumes
            .values()
            .flat_map(|it| Some((it, it.restore_job(id)?)));
        let (volume, job) = jobs.next().ok_or_else(|| {
            Failure("the job is no longer listed: see 'mortar snapshot jobs'".to_owned())
        })?;
        if wait == Wait::ForStart || !job.is_running() {
            return Ok((volume.clone(), job.clone()));
        }
        let stall = stall_of(volume, job);
        let line = format!("{}: {}", state_of(job), progress_of(job));
        if stall.is_empty() {
            advanced_at = mortar_sys::now();
        } else if advanced_at.elapsed() > STALL_MAX {
            if stall.contains("mortar snapshot abort") {
                return Err(Failure(format!("{stall}. {CONTINUES}")));
            }
            return Err(Failure(format!(
                "{stall}. {CONTINUES}, or run 'mortar snapshot abort {name}{}'",
                if job.is_aborted || job.state() == RestoreState::RestoreEnding {
                    " force"
                } else {
                    ""
                }
            )));
        }
        let is_lasting = advanced_at.elapsed() > STALL_SHOWN_AFTER;
        let line = if is_lasting {
            format!("stalled: {stall}")
        } else {
            line
        };
        if (job.progress.is_some() || is_lasting) && line != shown {
            print_status(&line);
            shown = line;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn conclude((volume, job): &(Volume, RestoreJob), success: &str) -> Result<Report, Failure> {
    let note = note_of(volume, job);
    let mut text = match state_of(job) {
        "failed" => return Err(Failure(note)),
        "incomplete" => {
            return Err(Failure(format!(
                "the job has ended, but is incomplete: {note}"
            )));
        }
        "aborted" => return Err(Failure("the job was aborted".to_owned())),
        "completed" => format!("{success}\n"),
        _ => format!("{CONTINUES}\n"),
    };
    if !note.is_empty() {
        crate::gluster::Dialect::current().add_note(&mut text, &format!("Note: {note}"));
    }
    Ok(Report::new(text, json_of(volume, job)))
}

fn volume_element(volume: &Volume) -> Element {
    let id = mortar_common::VolumeId::from_slice(&volume.id).map(|it| it.to_string());
    Element::new("volume")
        .field("name", &volume.name)
        .field("uuid", id.unwrap_or_default())
}

/// Runs `snapshot restore` for the snapshot `name`, after the user has confirmed the consequences.
pub async fn restore(
    view: &View,
    name: &str,
    directory: Option<String>,
    wait: Wait,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let (volume, snapshot) = named(view, name)?;
    let job = random_id();
    let request = RestoreRequest {
        job,
        snapshot: snapshot.id,
        path: directory.unwrap_or_default(),
        origin: 0,
    };
    let consequences = escape_controls(
        &send(
            session,
            &volume.name,
            What::DescribeRestore(request.clone()),
        )
        .await?
        .0,
    )
    .to_string();
    session.prompter().confirm(
        "snapshot restore",
        &format!("{consequences} Do you want to continue?"),
    )?;
    send(session, &volume.name, What::Restore(request)).await?;
    if session.prompter() == Prompter::AssumeYes {
        print_status(&consequences);
    }
    let report = conclude(
        &follow(&volume.name, job, wait, session).await?,
        &format!("Snapshot restore: {name}: Snap restored successfully"),
    )?;
    Ok(report.with_xml(
        Element::new("snapRestore")
            .child(volume_element(volume))
            .child(element_of(snapshot)),
    ))
}

/// Runs `snapshot clone` for the snapshot `name`.
pub async fn clone(
    view: &View,
    name: &str,
    request: SnapshotCloneRequest,
    wait: Wait,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let (volume, snapshot) = named(view, name)?;
    let job = random_id();
    let clone = request.clone.clone();
    let source = Some(RestoreRequest {
        job,
        snapshot: snapshot.id,
        ..RestoreRequest::default()
    });
    let done = session
        .call(
            session
                .client()
                .await?
                .snapshot_clone(SnapshotCloneRequest {
                    volume: volume.name.clone(),
                    source,
                    ..request
                }),
        )
        .await?;
    if done.failed {
        return Err(Failure(done.message));
    }
    let last = follow(&clone, job, wait, session).await?;
    let report = conclude(
        &last,
        &format!("snapshot clone: success: Clone {clone} created successfully"),
    )?;
    Ok(report.with_xml(Element::new("CloneCreate").child(volume_element(&last.0))))
}

/// Runs `snapshot abort` for the job `number`, or else the only running job, of the volume `name`,
/// and waits for its end.
pub async fn abort(
    view: &View,
    (name, number): (&str, Option<u32>),
    order: AbortRestoreJob,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let running = volumes(view, Some(name))?[0].running_restores();
    let job = match Vec::from_iter(
        running.filter(|it| number.is_none_or(|number| it.number == number)),
    )[..]
    {
        [job] => job,
        [] => {
            return Err(Failure(format!(
                "no such job writes to volume {name}: see 'mortar snapshot jobs'"
            )));
        }
        _ => {
            return Err(Failure(format!(
                "volume {name} has several jobs: add --job with a number from 'mortar snapshot \
                 jobs'"
            )));
        }
    };
    if order.leaves_changes {
        session.prompter().confirm(
            "snapshot abort",
            &format!(
                "{} is left as a mix of two states, and mounts can use it. Do you want to \
                 continue?",
                job.path
            ),
        )?;
    }
    send(
        session,
        name,
        What::Abort(AbortRestoreJob {
            id: job.id,
            ..order
        }),
    )
    .await?;
    let (volume, job) = follow(name, job.id, Wait::ForEnd, session).await?;
    Ok(Report::new(
        format!("snapshot abort: success\n{}", note_of(&volume, &job)),
        json_of(&volume, &job),
    ))
}
