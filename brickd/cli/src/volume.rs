//! The `mortar volume` commands. Status, options, heal, check, profile, rebalance and remove-brick have
//! their own modules.

use std::fmt::Write;

use mortar_admin_common::health::listed;
use mortar_common::{BrickId, Incarnation, VolumeId};
use mortar_proto::control::disk_request::What;
use mortar_proto::control::{
    DiskRequest, Empty, VolumeAddBrickRequest, VolumeCreateRequest, VolumeName,
    VolumeReplaceBrickRequest, VolumeResetBrickRequest, VolumeStartRequest,
};
use mortar_proto::registry::{BrickStatus, Epoch, ReplicaSet, View, Volume, VolumeStatus};
use serde_json::{Value, json};

use super::format::{brick_name, status_word, type_word};
use super::gluster::arbiter::Rewritten;
use super::gluster::{Dialect, schema};
use super::grammar::VolumeCommand;
use super::keywords::{self, Force};
use super::prompt::Prompter;
use super::query::check_name;
use super::query::find_volume;
use super::session::Session;
use super::set_headings::SetHeadings;
use super::{
    Failure, Report, check, disk, heal, profile, protection, rebalance, remove_brick,
    report_outcome, volume_options, volume_status,
};

const STOP_QUESTION: &str =
    "Stopping volume will make its data inaccessible. Do you want to continue?";
const DELETE_QUESTION: &str =
    "Deleting volume will erase all information about the volume. Do you want to continue?";
const TWO_VOTERS_WARNING: &str = "Replica 2 volumes in a pool of two voters are prone to split-brain: during a network \
     partition between the two hosts, each may keep accepting writes without quorum. A third peer \
     as witness prevents this; it needs no brick ('mortar peer probe HOST').";
/// Minimum number of voters with which one can break a tie.
const VOTERS_SAFE: usize = 3;

/// Dispatches a `mortar volume` subcommand and returns its report.
pub async fn run(command: VolumeCommand, session: &Session<'_>) -> Result<Report, Failure> {
    match command {
        VolumeCommand::Create {
            name,
            words,
            dry_run,
        } => create(&name, &words, dry_run, session).await,
        VolumeCommand::Grow {
            name,
            stop,
            dry_run,
        } => {
            let what = format!("volume grow: {name}");
            check_name(&what, &name)?;
            let request = DiskRequest {
                is_dry_run: dry_run,
                ..disk::request_of(if stop.is_some() {
                    What::StopGrowing(name)
                } else {
                    What::Grow(name)
                })
            };
            disk::execute(&what, request, session).await
        }
        VolumeCommand::Start { name, words } => start(name, &words, session).await,
        VolumeCommand::Stop { name, words } => stop(name, &words, session).await,
        VolumeCommand::Delete { name, words } => delete(name, &words, session).await,
        VolumeCommand::Info { name } => info(name, session).await,
        VolumeCommand::List => list(session).await,
        VolumeCommand::Status { words, check } => match check {
            true => volume_status::check(&words, session).await,
            false => volume_status::run(&words, session).await,
        },
        VolumeCommand::Set { name, pairs } => volume_options::set(name, &pairs, session).await,
        VolumeCommand::Get { name, key } => volume_options::get(&name, &key, session).await,
        VolumeCommand::Reset { name, words } => volume_options::reset(name, &words, session).await,
        VolumeCommand::ReplaceBrick { name, words } => replace_brick(name, &words, session).await,
        VolumeCommand::ResetBrick { name, words } => reset_brick(name, &words, session).await,
        VolumeCommand::AddBrick { name, words } => add_brick(name, &words, session).await,
        VolumeCommand::RemoveBrick { name, words, watch } => {
            remove_brick::run(name, &words, watch, session).await
        }
        VolumeCommand::Rebalance { name, words, watch } => {
            rebalance::run(name, &words, watch, session).await
        }
        VolumeCommand::Heal { name, words } => heal::run(name, &words, session).await,
        VolumeCommand::Bitrot { name, words } => super::bitrot::run(name, &words, session).await,
        VolumeCommand::Profile { name, words } => profile::run(&name, &words, session).await,
        VolumeCommand::Quota { name, words } => super::quota::run(&name, &words, session).await,
        VolumeCommand::GeoReplication { words, token, wait } => {
            super::geo::run(&words, super::geo::Flags { token, wait }, session).await
        }
        VolumeCommand::Evict { name, mount } => super::locks::evict(&name, &mount, session).await,
        VolumeCommand::Check { name } => check::run(name, session).await,
    }
}

async fn create(
    name: &str,
    words: &[String],
    is_dry_run: bool,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let what = format!("volume create: {name}");
    let failed = |failure| Failure(format!("{what}: failed: {failure}"));
    let rewritten = Rewritten::new(words, 0).map_err(failed)?;
    let request = keywords::create(name, &rewritten.words).map_err(failed)?;
    if is_dry_run && !request.bricks.is_empty() {
        return Err(failed(Failure(
            "--dry-run shows where the pool would place bricks: leave out the listed ones"
                .to_owned(),
        )));
    }
    rewritten.check_witnesses(session).await.map_err(failed)?;
    let mut client = session.client().await?;
    if is_dry_run {
        let request = VolumeCreateRequest {
            is_dry_run,
            ..request
        };
        return report_outcome(&what, session.call(client.volume_create(request)).await?);
    }
    let may_split = request.replica == 2
        && session.call(client.get_view(Empty {})).await?.peers.len() < VOTERS_SAFE;
    let is_forced = request.force;
    if may_split && !is_forced {
        session.prompter().confirm(
            &what,
            &format!("{TWO_VOTERS_WARNING} Do you still want to continue?"),
        )?;
    }
    let report = report_outcome(&what, session.call(client.volume_create(request)).await?)?;
    rewritten.conclude(name, session).await;
    if may_split && is_forced {
        super::print_status(&format!("Warning: {TWO_VOTERS_WARNING}"));
    }
    Ok(report.and_xml(
        session
            .xml(|view| schema::volume_create(view, name))
            .await?,
    ))
}

async fn start(name: String, words: &[String], session: &Session<'_>) -> Result<Report, Failure> {
    let what = format!("volume start: {name}");
    check_name(&what, &name)?;
    let (force, trusted) = keywords::start(words)?;
    let request = VolumeStartRequest {
        volume: name,
        force: force == Force::Yes,
        trusted_brick: trusted.map(|brick| brick.to_string()).unwrap_or_default(),
    };
    let mut client = session.client().await?;
    report_outcome(&what, session.call(client.volume_start(request)).await?)
}

async fn stop(name: String, words: &[String], session: &Session<'_>) -> Result<Report, Failure> {
    let what = format!("volume stop: {name}");
    check_name(&what, &name)?;
    if keywords::force(words)? == Force::No {
        session.prompter().confirm(&what, STOP_QUESTION)?;
    }
    let mut client = session.client().await?;
    report_outcome(
        &what,
        session
            .call(client.volume_stop(VolumeName { volume: name }))
            .await?,
    )
}

async fn delete(name: String, words: &[String], session: &Session<'_>) -> Result<Report, Failure> {
    let what = format!("volume delete: {name}");
    check_name(&what, &name)?;
    let force = keywords::force(words)?;
    let view = session.view().await?;
    let volume = view.volumes.get(&name);
    // Without the question, brickd says why it refuses.
    let may_succeed = volume.is_some_and(|it| {
        it.status() != VolumeStatus::VolumeStarted
            && brickd_registry::check_no_snapshots(it).is_ok()
    });
    if force == Force::No && (may_succeed || session.prompter() != Prompter::Stdin) {
        session.prompter().confirm(&what, DELETE_QUESTION)?;
    }
    let mut client = session.client().await?;
    let done = session
        .call(client.volume_delete(VolumeName { volume: name }))
        .await?;
    let report = report_outcome(&what, done)?;
    volume.inspect(|it| super::print_status(&remains_of(&view, it)));
    Ok(report)
}

/// Returns a note on what stays on the disks of the deleted `volume`.
fn remains_of(view: &View, volume: &Volume) -> String {
    let bricks = volume.bricks.iter();
    let bricks = listed(bricks.map(|it| brick_name(view.host_of(it.peer), &it.path)));
    let history = match volume.snapshots.as_ref().is_some_and(|it| it.highest > 0) {
        true => ", and old data of deleted snapshots may stay in their .mortar-history",
        false => "",
    };
    format!("The files stay in the brick directories{history}. To free the space, remove {bricks}.")
}

fn sorted(view: &View) -> Vec<&Volume> {
    let mut volumes: Vec<&Volume> = view.volumes.values().collect();
    volumes.sort_by(|one, other| one.name.cmp(&other.name));
    volumes
}

async fn list(session: &Session<'_>) -> Result<Report, Failure> {
    let view = session.view().await?;
    let names: Vec<&str> = sorted(&view)
        .iter()
        .map(|volume| volume.name.as_str())
        .collect();
    let text = if names.is_empty() {
        "No volumes present in cluster\n".to_owned()
    } else {
        names.join("\n") + "\n"
    };
    Ok(Report::new(text, json!({ "volumes": names })).with_xml(schema::volume_list(&names)))
}

async fn info(name: Option<String>, session: &Session<'_>) -> Result<Report, Failure> {
    let view = session.view().await?;
    let volumes = match name.as_deref() {
        None | Some("all") => sorted(&view),
        Some(name) => vec![find_volume(&view, name)?],
    };
    let text = if volumes.is_empty() {
        "No volumes present\n".to_owned()
    } else {
        volumes
            .iter()
            .map(|volume| info_text(&view, volume))
            .collect()
    };
    let json: Vec<Value> = volumes
        .iter()
        .map(|volume| info_json(&view, volume))
        .collect();
    let xml = schema::volume_info(&view, &volumes);
    Ok(Report::new(text, json!({ "volumes": json })).with_xml(xml))
}

fn info_text(view: &View, volume: &Volume) -> String {
    let sets = volume.sets.len();
    // The count excludes new bricks to which a replica set is migrating.
    let shape = match volume.replica {
        0 | 1 => sets.to_string(),
        replica => format!("{sets} x {replica} = {}", sets * replica as usize),
    };
    let id = VolumeId::from_slice(&volume.id).map_or(String::new(), |id| id.to_string());
    // Tools for GlusterFS take unknown lines for options.
    let protection = match Dialect::current() {
        Dialect::Mortar => protection::lines(volume, None)
            .into_iter()
            .map(|it| it + "\n")
            .collect(),
        Dialect::Gluster => String::new(),
    };
    let mut text = format!(
        " \nVolume Name: {}\nType: {}\nVolume ID: {id}\nStatus: {}\nSnapshot Count: {}\n\
         {protection}Number of Bricks: {shape}\nTransport-type: tcp\nBricks:\n",
        volume.name,
        type_word(volume),
        status_word(volume),
        volume.ready_snapshots().count()
    );
    let mut sets = SetHeadings::new(volume.bricks.iter().map(|brick| volume.set_of(brick.id)));
    for (at, brick) in volume.bricks.iter().enumerate() {
        sets.write_if_new_set(&mut text, volume.set_of(brick.id));
        let host = view.host_of(brick.peer);
        let stopped = match (brick.status(), Dialect::current()) {
            (_, Dialect::Mortar) if is_outgoing(volume, brick.id) => " (outgoing)",
            (BrickStatus::BrickDown, Dialect::Mortar) => " (stopped)",
            (BrickStatus::BrickUp, _) | (_, Dialect::Gluster) => "",
        };
        let _ = writeln!(
            text,
            "Brick{}: {}{stopped}",
            at + 1,
            brick_name(host, &brick.path)
        );
    }
    let options = volume.listed_options();
    if !options.is_empty() {
        text.push_str("Options Reconfigured:\n");
    }
    for (key, value) in options {
        let _ = writeln!(text, "{key}: {value}");
    }
    text
}

/// Formats one volume for `volume info` as `{name, id, type, status, replica, transport, bricks:
/// [{id, name, host, path, set, outgoing, status}], options: {}, sets: [{index, bricks, epoch: {number, id,
/// primary, in_sync: [{brick, incarnation}]}}]}`. IDs are hexadecimal strings, and `primary` is
/// null if the set has none.
fn info_json(view: &View, volume: &Volume) -> Value {
    let bricks = volume.bricks.iter().map(|brick| {
        let host = view.host_of(brick.peer);
        json!({
            "id": BrickId(brick.id).to_string(),
            "name": brick_name(host, &brick.path),
            "host": host,
            "path": brick.path,
            "set": volume.set_of(brick.id),
            "outgoing": is_outgoing(volume, brick.id),
            "status": match brick.status() {
                BrickStatus::BrickUp => "up",
                BrickStatus::BrickDown => "stopped",
            },
        })
    });
    json!({
        "name": volume.name,
        "id": VolumeId::from_slice(&volume.id).map(|id| id.to_string()),
        "type": type_word(volume),
        "status": status_word(volume),
        "replica": volume.replica,
        "transport": "tcp",
        "bricks": bricks.collect::<Vec<Value>>(),
        "options": volume.options,
        "schedules": protection::schedules_json(volume),
        "geo_sessions": protection::sessions_json(volume),
        "sets": volume.sets.iter().map(set_json).collect::<Vec<Value>>(),
    })
}

fn is_outgoing(volume: &Volume, brick: u64) -> bool {
    volume.sets.iter().any(|it| it.outgoing.contains(&brick))
}

fn set_json(set: &ReplicaSet) -> Value {
    let ids = set.bricks.iter().map(|brick| BrickId(*brick).to_string());
    json!({
        "index": set.index,
        "bricks": ids.collect::<Vec<String>>(),
        "epoch": set.epoch.as_ref().map(epoch_json),
    })
}

fn epoch_json(epoch: &Epoch) -> Value {
    let in_sync = epoch.in_sync.iter().map(|member| {
        json!({
            "brick": BrickId(member.brick).to_string(),
            "incarnation": Incarnation(member.incarnation).to_string(),
        })
    });
    json!({
        "number": epoch.number,
        "id": format!("{:016x}", epoch.id),
        "primary": (epoch.primary != 0).then(|| BrickId(epoch.primary).to_string()),
        "in_sync": in_sync.collect::<Vec<Value>>(),
    })
}

async fn replace_brick(
    name: String,
    words: &[String],
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let what = "volume replace-brick";
    check_name(what, &name)?;
    let (brick, with) = keywords::replace_brick(words)
        .map_err(|failure| Failure(format!("{what}: failed: {failure}")))?;
    let request = VolumeReplaceBrickRequest {
        volume: name,
        brick: brick.to_string(),
        with: with.to_string(),
    };
    let mut client = session.client().await?;
    report_outcome(
        what,
        session.call(client.volume_replace_brick(request)).await?,
    )
}

async fn reset_brick(
    name: String,
    words: &[String],
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let what = "volume reset-brick";
    check_name(what, &name)?;
    let request = keywords::reset_brick(words)
        .map_err(|failure| Failure(format!("{what}: failed: {failure}")))?;
    let request = VolumeResetBrickRequest {
        volume: name,
        ..request
    };
    let mut client = session.client().await?;
    report_outcome(
        what,
        session.call(client.volume_reset_brick(request)).await?,
    )
}

async fn add_brick(
    name: String,
    words: &[String],
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let what = "volume add-brick";
    check_name(what, &name)?;
    let failed = |failure| Failure(format!("{what}: failed: {failure}"));
    let rewritten = match session.view().await?.volumes.get(&name) {
        Some(volume) => Rewritten::for_volume(words, volume),
        None => Rewritten::new(words, 0),
    }
    .map_err(failed)?;
    rewritten.check_witnesses(session).await.map_err(failed)?;
    if rewritten.adds_no_replica() {
        rewritten.conclude(&name, session).await;
        return Ok(Report::message(format!("{what}: success")));
    }
    let request = keywords::add_brick(&rewritten.words).map_err(failed)?;
    let request = VolumeAddBrickRequest {
        volume: name.clone(),
        ..request
    };
    let mut client = session.client().await?;
    let report = report_outcome(what, session.call(client.volume_add_brick(request)).await?)?;
    rewritten.conclude(&name, session).await;
    Ok(report)
}
