//! The consequences of the `mortar volume` commands.

use mortar_common::values;
use mortar_proto::registry::Volume;

use super::{Consequence, ask, list, mounts, name_of, of_stopping, security};
use crate::grammar::VolumeCommand;
use crate::keywords::strs;
use crate::locks::find_mount;
use crate::session::Session;

pub(super) async fn of(command: &VolumeCommand, session: &Session<'_>) -> Option<Consequence> {
    let volume = async |name: &str| session.view().await.ok()?.volumes.remove(name);
    let warn_of = |what: &str, names: Vec<String>| {
        (!names.is_empty()).then(|| Consequence::Warning(format!("{what}: {}.", list(names))))
    };
    match command {
        VolumeCommand::Stop { name, .. } => warn_of(
            "These mounts lose access until the volume is started",
            mounts(Some(name), session).await,
        ),
        VolumeCommand::Delete { name, .. }
            if let Some(primary) = volume(name)
                .await
                .and_then(|it| Some(it.as_secondary()?.other())) =>
        {
            Some(Consequence::Warning(format!(
                "{name} is the secondary of {primary}, which loses its copy: run 'mortar volume \
                 geo-replication' with 'delete force' there. The rights of clients on {name} are deleted too."
            )))
        }
        VolumeCommand::Delete { name, .. } => {
            let clients = security(session)
                .await?
                .clients
                .into_values()
                .filter(|it| it.rights.contains_key(name));
            warn_of(
                "The rights of these clients on the volume are deleted with it",
                clients.map(|it| it.name).collect(),
            )
        }
        VolumeCommand::Start { name, words, .. } => {
            let ["force", brick] = strs(words)[..] else {
                return None;
            };
            let snapshots = match volume(name)
                .await
                .is_some_and(|it| !it.all_snapshots().is_empty())
            {
                true => " In all snapshots, the files of that set can become unreadable.",
                false => "",
            };
            ask(
                "volume start",
                format!(
                    "{brick} serves with the data that it has. Changes that only the other replicas of its set have can be lost for good.{snapshots}"
                ),
            )
        }
        VolumeCommand::Set { name, pairs } => {
            let effects = Vec::from_iter(
                pairs
                    .chunks_exact(2)
                    .filter_map(|it| of_option(&it[0], &it[1])),
            );
            effects.first()?;
            ask(
                "volume set",
                format!(
                    "{} Check the current mounts: {}.",
                    effects.join(" "),
                    list(mounts(Some(name), session).await)
                ),
            )
        }
        VolumeCommand::Quota { name, words } => {
            let quotas = async || volume(name).await?.quotas;
            match strs(words)[..] {
                ["disable"] => warn_of(
                    "These directories lose their limits",
                    quotas()
                        .await?
                        .projects
                        .into_values()
                        .map(|it| it.path)
                        .collect(),
                ),
                // A question would delay the cancellation of a deletion.
                ["remove" | "remove-path", path] if quotas().await?.at(path)?.is_provisioned => {
                    warn_of(
                        "This directory is detached from its Kubernetes claim for good",
                        vec![path.to_owned()],
                    )
                }
                _ => None,
            }
        }
        VolumeCommand::ReplaceBrick { words, .. } => {
            let [old, new, "commit", "force"] = strs(words)[..] else {
                return None;
            };
            ask(
                "volume replace-brick",
                format!(
                    "{old} leaves the volume for good, and {new} is healed from the in-sync replicas."
                ),
            )
        }
        VolumeCommand::ResetBrick { words, .. } => match strs(words)[..] {
            [brick, "start"] => ask("volume reset-brick", of_stopping(brick, session).await?),
            [brick, _, "commit", "force"] => ask(
                "volume reset-brick",
                format!(
                    "What {brick} holds now no longer counts: it is rebuilt from the in-sync replicas. Keep a disk that you have swapped out until the heal has ended."
                ),
            ),
            _ => None,
        },
        VolumeCommand::RemoveBrick { words, .. } => {
            let bricks = Vec::from_iter(words.iter().filter(|it| it.contains(":/")).cloned());
            match words.last()?.as_str() {
                "commit" => ask(
                    "volume remove-brick commit",
                    format!("These bricks leave the volume for good: {}.", list(bricks)),
                ),
                "force" => warn_of("These bricks leave the volume for good", bricks),
                _ => None,
            }
        }
        VolumeCommand::Heal { name, words } => match strs(words)[..] {
            ["split-brain", "source-brick", _] => ask(
                "volume heal",
                format!(
                    "This discards the other bricks' version of every file that 'mortar volume heal {name} info split-brain' lists, including changes made since the hosts reconnected.{}",
                    volume(name).await.as_ref().map_or("", of_damaged_snapshots)
                ),
            ),
            ["split-brain", "source-brick", _, file]
            | ["split-brain", "latest-mtime" | "bigger-file", file] => ask(
                "volume heal",
                format!("One version of {file} is kept, and the other is discarded for good."),
            ),
            _ => None,
        },
        VolumeCommand::Evict { name, mount } => {
            let mount = name_of(find_mount(name, mount, session).await.ok()?.first()?);
            ask(
                "volume evict",
                format!(
                    "The mount {mount} loses its file locks, and can lose buffered writes. The processes that held the locks get EIO."
                ),
            )
        }
        VolumeCommand::Create { .. }
        | VolumeCommand::AddBrick { .. }
        | VolumeCommand::Grow { .. }
        | VolumeCommand::Info { .. }
        | VolumeCommand::List
        | VolumeCommand::GeoReplication { .. }
        | VolumeCommand::Status { .. }
        | VolumeCommand::Get { .. }
        | VolumeCommand::Reset { .. }
        | VolumeCommand::Rebalance { .. }
        | VolumeCommand::Bitrot { .. }
        | VolumeCommand::Profile { .. }
        | VolumeCommand::Check { .. } => None,
    }
}

/// Returns a warning to salvage damaged snapshots first, if `volume` is distributed and has any,
/// and otherwise "". A replica that returns after a forced start is reconciled like a restored
/// backup, which damages that replica's snapshots.
fn of_damaged_snapshots(volume: &Volume) -> &'static str {
    let mut snapshots = volume.all_snapshots().iter();
    match volume.is_distributed() && snapshots.any(|it| !it.damaged_sets.is_empty()) {
        true => {
            " Damaged snapshots stay damaged, even if one side has them intact: copy them out first with 'mortar salvage --snapshot'."
        }
        false => "",
    }
}

fn of_option(key: &str, text: &str) -> Option<String> {
    let (key, value) = brickd_options::assign(key, text).ok()?.entry?;
    let is_on = values::switch(&value) == Some(true);
    Some(match key.as_str() {
        "auth.allow" if !["*", "all"].contains(&value.as_str()) => {
            format!("Only clients that match {value} keep access.")
        }
        "auth.reject" if !value.eq_ignore_ascii_case("none") => {
            format!("Clients that match {value} are shut out.")
        }
        "features.read-only" if is_on => "All changes fail with EROFS.".to_owned(),
        "server.root-squash" if is_on => {
            "Root on the clients acts as nobody. Users behind an idmapped mount lose the \
             rights to their own files."
                .to_owned()
        }
        _ => return None,
    })
}
