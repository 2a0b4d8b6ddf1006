//! `mortar snapshot`.

mod config;
mod deletion;
mod diff;
mod jobs;
mod listing;
mod schedules;

use mortar_admin_common::snapshots::schedule::with_timestamp;
use mortar_admin_common::wall_clock::now_secs;
use mortar_proto::control::volume_snapshot_request::What;
use mortar_proto::control::{SnapshotCloneRequest, VolumeSnapshotRequest};
use mortar_proto::data::FolderList;
use mortar_proto::registry::{AbortRestoreJob, Snapshot, SnapshotIds, View, Volume};
use serde_json::json;

use crate::format::format_task_id;
use crate::gluster::xml::Element;
use crate::grammar::SnapshotCommand;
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
        SnapshotCommand::List { words } => {
            let selected = match &words[..] {
                [volume] => of_volumes(view, Some(volume)),
                words => select(view, words),
            };
            ("list", selected.map(|it| listing::names(&it)))
        }
        SnapshotCommand::Info { words } => (
            "info",
            select_loosely(view, &words).map(|it| listing::info(view, &words, &it)),
        ),
        SnapshotCommand::Status { words } => {
            ("status", listing::status(view, &words, session).await)
        }
        SnapshotCommand::Delete { words, now } => {
            let readers = if now {
                deletion::Readers::Fail
            } else {
                deletion::Readers::Continue
            };
            (
                "delete",
                deletion::run(view, &words, readers, session).await,
            )
        }
        SnapshotCommand::Diff { older, newer } => (
            "diff",
            diff::run(view, &older, newer.as_deref(), session).await,
        ),
        SnapshotCommand::Hold { name } => (
            "hold",
            hold(view, &name, ("hold", What::Hold), session).await,
        ),
        SnapshotCommand::Release { name } => (
            "release",
            hold(view, &name, ("release", What::Release), session).await,
        ),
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
        SnapshotCommand::Schedule(command) => {
            ("schedule", schedules::run(view, command, session).await)
        }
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
            ..VolumeSnapshotRequest::default()
        },
    )
    .await
}

/// Measures the snapshots of `volume`, and what deleting those with the ids `doomed` would free.
async fn measure(
    session: &Session<'_>,
    volume: &Volume,
    doomed: &[u64],
) -> Result<Vec<FolderList>, Failure> {
    let request = VolumeSnapshotRequest {
        volume: volume.name.clone(),
        what: Some(What::Measure(true)),
        doomed: doomed.to_vec(),
        force: false,
    };
    Ok(call(session, request).await?.1)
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
    let cure = match &with_any_time(view, name)?[..] {
        [(_, only)] => format!("give its full name, {}", only.name),
        _ => "see 'mortar snapshot list'".to_owned(),
    };
    found.ok_or_else(|| {
        Failure(format!(
            "Snapshot ({}) does not exist: {cure}",
            name.escape_debug()
        ))
    })
}

/// Returns the snapshots whose names are `name` with a time appended.
fn with_any_time<'a>(view: &'a View, name: &str) -> Result<Selection<'a>, Failure> {
    let (mut all, start) = (of_volumes(view, None)?, format!("{name}_GMT-"));
    all.retain(|it| it.1.name.starts_with(&start));
    Ok(all)
}

/// Returns the snapshots that `words` select for a command that changes nothing. A single word may
/// also be a volume, or a name without its time.
fn select_loosely<'a>(view: &'a View, words: &[String]) -> Result<Selection<'a>, Failure> {
    select(view, words).or_else(|failure| match words {
        [name] if view.volumes.contains_key(name) => of_volumes(view, Some(name)),
        [name] => Some(with_any_time(view, name)?)
            .filter(|it| !it.is_empty())
            .ok_or(failure),
        _ => Err(failure),
    })
}

fn select<'a>(view: &'a View, words: &[String]) -> Result<Selection<'a>, Failure> {
    match Vec::from_iter(words.iter().map(String::as_str))[..] {
        [] | ["all"] => of_volumes(view, None),
        ["volume", volume] => of_volumes(view, Some(volume)),
        ref names if !names.contains(&"volume") => {
            names.iter().try_for_each(|it| named(view, it).map(drop))?;
            let mut all = of_volumes(view, None)?;
            all.retain(|it| names.contains(&it.1.name.as_str()));
            Ok(all)
        }
        _ => Err(Failure(
            "give the names of snapshots, 'volume VOLUME' or 'all'".to_owned(),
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
            doomed: Vec::new(),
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

/// Runs `snapshot hold` or `snapshot release`, whose word and request are `verb` and `what`.
async fn hold(
    view: &View,
    name: &str,
    (verb, what): (&str, fn(SnapshotIds) -> What),
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let (volume, snapshot) = named(view, name)?;
    let ids = vec![snapshot.id];
    send(session, &volume.name, what(SnapshotIds { ids })).await?;
    Ok(Report::message(format!("snapshot {verb}: {name}: success")))
}
