//! `mortar snapshot`.

mod config;
mod jobs;
mod listing;

use brickd_admin::commands::snapshots::schedule::with_timestamp;
use brickd_admin::commands::wall_clock::now_secs;
use mortar_proto::control::volume_snapshot_request::What;
use mortar_proto::control::{SnapshotCloneRequest, VolumeSnapshotRequest};
use mortar_proto::data::FolderList;
use mortar_proto::registry::{AbortRestoreJob, Schedule, Snapshot, SnapshotIds, View, Volume};
use serde_json::json;

use crate::format::format_task_id;
use crate::gluster::xml::Element;
use crate::grammar::{ScheduleCommand, SnapshotCommand};
use crate::session::Session;
use crate::{Failure, Report};

/// Snapshots, each with its volume. Those of one volume are adjacent, oldest first.
type Selection<'a> = Vec<(&'a Volume, &'a Snapshot)>;

pub(crate) async fn run(
    command: SnapshotCommand,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let view = &session.view().await?;
    let (verb, outcome) = match command {
        SnapshotCommand::Create {
            name,
            volume,
            words,
            directory,
        } => (
            "create",
            create(
                Snapshot {
                    name,
                    path: directory.unwrap_or_default(),
                    ..Snapshot::default()
                },
                &volume,
                &words,
                session,
            )
            .await,
        ),
        SnapshotCommand::List { volume } => (
            "list",
            of_volumes(view, volume.as_deref()).map(|it| listing::names(&it)),
        ),
        SnapshotCommand::Info { words } => (
            "info",
            select(view, &words).map(|it| listing::info(view, &it)),
        ),
        SnapshotCommand::Status { words } => {
            ("status", listing::status(view, &words, session).await)
        }
        SnapshotCommand::Delete { words } => ("delete", delete(view, &words, session).await),
        SnapshotCommand::Activate { name, .. } => (
            "activate",
            switch(
                view,
                &name,
                ("activate", "snapActivate", What::Activate),
                session,
            )
            .await,
        ),
        SnapshotCommand::Deactivate { name } => (
            "deactivate",
            switch(
                view,
                &name,
                ("deactivate", "snapDeactivate", What::Deactivate),
                session,
            )
            .await,
        ),
        SnapshotCommand::Restore {
            name,
            directory,
            no_wait,
        } => (
            "restore",
            jobs::restore(view, &name, directory, jobs::Wait::unless(no_wait), session).await,
        ),
        SnapshotCommand::Clone {
            clone,
            name,
            force,
            no_wait,
        } => {
            let request = SnapshotCloneRequest {
                clone,
                force: force.is_some(),
                ..SnapshotCloneRequest::default()
            };
            (
                "clone",
                jobs::clone(view, &name, request, jobs::Wait::unless(no_wait), session).await,
            )
        }
        SnapshotCommand::Jobs { volume } => (
            "jobs",
            volumes(view, volume.as_deref()).map(|it| jobs::list(&it)),
        ),
        SnapshotCommand::Abort { volume, force, job } => (
            "abort",
            jobs::abort(
                view,
                (&volume, job),
                AbortRestoreJob {
                    id: 0,
                    leaves_changes: force.is_some(),
                },
                session,
            )
            .await,
        ),
        SnapshotCommand::Config { words } => ("config", config::run(view, &words, session).await),
        SnapshotCommand::Schedule(command) => ("schedule", schedule(view, command, session).await),
    };
    let prefix = format!("snapshot {verb}: failed: ");
    outcome.map_err(|it| Failure(format!("{prefix}{}", it.0.trim_start_matches(&prefix))))
}

/// Sends the snapshot command `what` for `volume` to brickd. Returns the note for the user, and
/// each replica set's space measurements if the command takes any.
pub async fn send(
    session: &Session<'_>,
    volume: &str,
    what: What,
) -> Result<(String, Vec<FolderList>), Failure> {
    call(
        session,
        VolumeSnapshotRequest {
            volume: volume.to_owned(),
            what: Some(what),
            force: false,
        },
    )
    .await
}

async fn call(
    session: &Session<'_>,
    request: VolumeSnapshotRequest,
) -> Result<(String, Vec<FolderList>), Failure> {
    let reply = session
        .call(session.client().await?.volume_snapshot(request))
        .await?;
    let done = reply.done.unwrap_or_default();
    if done.failed {
        Err(Failure(done.message))
    } else {
        Ok((done.message, reply.sets))
    }
}

pub fn volumes<'a>(view: &'a View, name: Option<&str>) -> Result<Vec<&'a Volume>, Failure> {
    let mut found = Vec::from_iter(
        view.volumes
            .values()
            .filter(|it| name.is_none_or(|name| it.name == name)),
    );
    found.sort_by_key(|it| &it.name);
    match name {
        Some(name) if found.is_empty() => Err(Failure(format!(
            "Volume {} does not exist",
            name.escape_debug()
        ))),
        _ => Ok(found),
    }
}

fn of_volumes<'a>(view: &'a View, name: Option<&str>) -> Result<Selection<'a>, Failure> {
    Ok(volumes(view, name)?
        .into_iter()
        .flat_map(|volume| volume.ready_snapshots().map(move |it| (volume, it)))
        .collect())
}

fn named<'a>(view: &'a View, name: &str) -> Result<(&'a Volume, &'a Snapshot), Failure> {
    let found = of_volumes(view, None)?
        .into_iter()
        .find(|it| it.1.name == name);
    found.ok_or_else(|| {
        Failure(format!(
            "Snapshot ({}) does not exist: see 'mortar snapshot list'",
            name.escape_debug()
        ))
    })
}

fn select<'a>(view: &'a View, words: &[String]) -> Result<Selection<'a>, Failure> {
    match Vec::from_iter(words.iter().map(String::as_str))[..] {
        [] | ["all"] => of_volumes(view, None),
        ["volume", volume] => of_volumes(view, Some(volume)),
        [name] if name != "volume" => Ok(vec![named(view, name)?]),
        _ => Err(Failure(
            "give the name of a snapshot, 'volume VOLUME' or 'all'".to_owned(),
        )),
    }
}

fn element_of(snapshot: &Snapshot) -> Element {
    Element::new("snapshot")
        .field("name", &snapshot.name)
        .field("uuid", format_task_id(snapshot.id))
}

async fn create(
    mut wanted: Snapshot,
    volume: &str,
    words: &[String],
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let (mut words, mut name) = (words.iter(), with_timestamp(&wanted.name, now_secs()));
    let mut force = false;
    while let Some(word) = words.next() {
        match word.as_str() {
            "no-timestamp" => name.clone_from(&wanted.name),
            "description" if let Some(text) = words.next() => wanted.description.clone_from(text),
            "description" => {
                return Err(Failure(
                    "'description' needs a text: add it in quotes".to_owned(),
                ));
            }
            "force" => force = true,
            other => {
                return Err(Failure(format!(
                    "unexpected '{}': expected 'no-timestamp', 'description TEXT' or 'force'",
                    other.escape_debug()
                )));
            }
        }
    }
    let what = Some(What::Create(Snapshot {
        name: name.clone(),
        ..wanted
    }));
    let (note, _) = call(
        session,
        VolumeSnapshotRequest {
            volume: volume.to_owned(),
            what,
            force,
        },
    )
    .await?;
    let xml = session
        .xml(|view| {
            Element::new("snapCreate").children(named(view, &name).map(|it| element_of(it.1)))
        })
        .await?;
    let text = format!("snapshot create: success: Snap {name} created successfully\n{note}");
    Ok(Report::new(text, json!({ "name": name, "message": note })).with_xml(xml))
}

async fn delete(view: &View, words: &[String], session: &Session<'_>) -> Result<Report, Failure> {
    let (selected, mut text) = (select(view, words)?, String::new());
    match &selected[..] {
        [] => text += listing::NONE,
        [.., (_, last)] => {
            let which = if selected.len() == 1 {
                format!("The snapshot {} is", last.name)
            } else {
                format!("{} snapshots are", selected.len())
            };
            session.prompter().confirm(
                "snapshot delete",
                &format!("{which} deleted for good. Do you want to continue?"),
            )?;
        }
    }
    for group in selected.chunk_by(|one, other| one.0.name == other.0.name) {
        let (note, _) = send(
            session,
            &group[0].0.name,
            What::Delete(SnapshotIds {
                ids: group.iter().map(|it| it.1.id).collect(),
            }),
        )
        .await?;
        text.extend(group.iter().map(|it| {
            format!(
                "snapshot delete: {}: snap removed successfully\n",
                it.1.name
            )
        }));
        text.extend(note.lines().flat_map(|it| [it, "\n"]));
    }
    let each = selected
        .iter()
        .map(|it| element_of(it.1).field("status", "Success"));
    Ok(Report::message(text)
        .with_xml(Element::new("snapDelete").child(Element::new("snapshots").children(each))))
}

async fn switch(
    view: &View,
    name: &str,
    (verb, tag, what): (&str, &'static str, fn(SnapshotIds) -> What),
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let (volume, snapshot) = named(view, name)?;
    send(
        session,
        &volume.name,
        what(SnapshotIds {
            ids: vec![snapshot.id],
        }),
    )
    .await?;
    Ok(Report::message(format!(
        "Snapshot {verb}: {name}: Snap {verb}d successfully"
    ))
    .with_xml(Element::new(tag).child(element_of(snapshot))))
}

async fn schedule(
    view: &View,
    command: ScheduleCommand,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let add = |name: String, cron, keep, path| {
        What::AddSchedule(Schedule {
            name,
            cron,
            keep,
            path,
            ..Schedule::default()
        })
    };
    let (volume, changes) = match command {
        ScheduleCommand::List { volume } => {
            return Ok(listing::schedules(&volumes(view, volume.as_deref())?));
        }
        ScheduleCommand::Add {
            job,
            cron,
            volume,
            keep,
            directory,
        } => (
            volume,
            vec![add(job, cron, keep, directory.unwrap_or_default())],
        ),
        ScheduleCommand::Delete { job, volume } => (volume, vec![What::DeleteSchedule(job)]),
        ScheduleCommand::Standard { volume } => {
            let existing = volumes(view, Some(&volume))?[0].schedules();
            let missing = [("hourly", 24), ("daily", 7)]
                .into_iter()
                .filter(|it| existing.iter().all(|known| known.name != it.0));
            (
                volume,
                missing
                    .map(|(job, keep)| add(job.to_owned(), format!("@{job}"), keep, String::new()))
                    .collect(),
            )
        }
    };
    for change in changes {
        send(session, &volume, change).await?;
    }
    Ok(Report::message("snapshot schedule: success"))
}
