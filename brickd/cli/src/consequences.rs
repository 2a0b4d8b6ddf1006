//! What a command will do that cannot be undone, or that can cut off a client.
//!
//! An interactive user is asked first. A script gets a warning, and is not stopped.

mod volume;

use mortar_admin_common::brick_hosts::resolve_brick_hosts;
use mortar_admin_common::overview::clients;
use mortar_proto::control::{ClientState, CopyRole, Empty, VolumeStatusReply};
use mortar_proto::registry::{Security, VolumeStatus};

use crate::format::escape_controls;
use crate::grammar::{
    BrickCommand, ClientCommand, Command, PeerCommand, PoolCommand, RegistryCommand,
    SnapshotCommand, TokenCommand,
};
use crate::prompt::Prompter;
use crate::query::query_status;
use crate::rights::describe_rights;
use crate::session::Session;
use crate::{Failure, Report, print_status};

/// Maximum number of names in one sentence.
const NAMES_MAX: usize = 20;

enum Consequence {
    /// The command with this name needs the user's consent.
    Question(&'static str, String),
    /// The command asks by itself, or `force` has given the consent.
    Warning(String),
}

/// Runs the future `execute`, which carries out `command`. If the command is irreversible or can
/// cut off a client, an interactive user is warned or asked first, and may decline. A script only
/// gets a warning, after the command has succeeded.
pub async fn guard(
    command: &Command,
    session: &Session<'_>,
    execute: impl Future<Output = Result<Report, Failure>>,
) -> Result<Report, Failure> {
    match (Box::pin(of(command, session)).await, session.prompter()) {
        (None, _) => {}
        (Some(Consequence::Question(what, text)), Prompter::Stdin) => {
            Prompter::Stdin.confirm(what, &format!("{text} Do you want to continue?"))?
        }
        (Some(Consequence::Warning(text)), Prompter::Stdin) => print_status(&text),
        // A refused command prints only its error.
        (
            Some(Consequence::Question(_, text) | Consequence::Warning(text)),
            Prompter::AssumeYes | Prompter::Unavailable,
        ) => {
            return execute
                .await
                .inspect(|_| print_status(&format!("Warning: {text}")));
        }
    }
    execute.await
}

fn ask(what: &'static str, text: impl Into<String>) -> Option<Consequence> {
    Some(Consequence::Question(what, text.into()))
}

/// Returns the question or the warning for a `command` that is irreversible or can cut off a
/// client. Returns `None` for a harmless command, and for one that will be refused.
async fn of(command: &Command, session: &Session<'_>) -> Option<Consequence> {
    match command {
        Command::Volume(command) => volume::of(command, session).await,
        Command::Pool(command) => of_pool(command, session).await,
        Command::Client(command) => of_client(command, session).await,
        Command::Peer(PeerCommand::Detach { peer, .. }) => {
            let keys = security(session).await.map_or(
                "",
                |_| " Its key loses all rights, which shuts out the mounts on it.",
            );
            let witness = if session.view().await.ok()?.peers.len() == 3 {
                " Two peers are left, which allows a split-brain."
            } else {
                ""
            };
            ask(
                "peer detach",
                format!(
                    "A client whose fstab names only {peer} cannot mount again.{keys}{witness}"
                ),
            )
        }
        Command::Brick(BrickCommand::Stop { brick }) => {
            ask("brick stop", of_stopping(brick, session).await?)
        }
        Command::Registry(RegistryCommand::Recover { force: true }) => {
            let peers = session
                .call(session.client().await.ok()?.peer_status(Empty {}))
                .await
                .ok()?
                .peers;
            let others = list(
                peers
                    .into_iter()
                    .filter(|it| !it.local)
                    .filter_map(|it| Some(it.peer?.host)),
            );
            ask(
                "registry recover",
                format!(
                    "Changes of the registry that this peer lacks are discarded for good. These peers leave the pool until they are probed again: {others}."
                ),
            )
        }
        Command::Snapshot(SnapshotCommand::Deactivate { name }) => ask(
            "snapshot deactivate",
            format!("Programs that are reading {name} get errors."),
        ),
        Command::Lock(lock) if lock.free => ask(
            "lock",
            format!(
                "The command that {} runs under this lock is killed.",
                crate::service_locks::holder_of(&lock.name, session.global()).await?
            ),
        ),
        Command::Peer(
            PeerCommand::Probe { .. }
            | PeerCommand::Status
            | PeerCommand::Zone { .. }
            | PeerCommand::Maintenance { .. },
        )
        | Command::Disk(_)
        | Command::Brick(BrickCommand::Start { .. })
        | Command::Registry(
            RegistryCommand::Status
            | RegistryCommand::Backup { .. }
            | RegistryCommand::Restore { .. }
            | RegistryCommand::Recover { .. },
        )
        | Command::Token
        | Command::Enroll(_)
        | Command::Mount(_)
        | Command::Status
        | Command::Doctor
        | Command::Top { .. }
        | Command::Bench { .. }
        | Command::Migrate { .. }
        | Command::Salvage { .. }
        | Command::Lock(_)
        | Command::Member(_)
        | Command::Csi(_)
        | Command::Demo(_)
        | Command::Daemon { .. }
        | Command::Supervise { .. }
        | Command::Snapshot { .. }
        | Command::System { .. }
        | Command::Completions { .. }
        | Command::Man { .. } => None,
    }
}

async fn of_pool(command: &PoolCommand, session: &Session<'_>) -> Option<Consequence> {
    match command {
        PoolCommand::Secure { .. } => {
            let security =
                Some(security(session).await.unwrap_or_default()).filter(|it| !it.required)?;
            let (keys, mounts) = (
                list(security.clients.into_values().map(|it| it.name)),
                list(mounts(None, session).await),
            );
            ask(
                "pool secure",
                format!(
                    "Securing the pool cannot be undone. It shuts out every client without a key, also those that are not mounted now. Clients with a key: {keys}. Mounts: {mounts}."
                ),
            )
        }
        PoolCommand::RotateCa => {
            let tokens = list(security(session).await?.enrollment_tokens.into_keys());
            ask(
                "pool rotate-ca",
                format!(
                    "The CA is replaced for good. Browsers and Prometheus need its new certificate, and a client that has missed more than five rotations a new token. Enrollment tokens that become void: {tokens}."
                ),
            )
        }
        PoolCommand::WebToken => {
            security(session)
                .await
                .filter(|it| !it.web_token.is_empty())?;
            ask(
                "pool web-token",
                "Browsers and Prometheus are refused until they have the new token.",
            )
        }
        PoolCommand::AdminAllow { hosts } if hosts.iter().any(|it| it != "all") => ask(
            "pool admin-allow",
            "All other hosts but the peers lose --host and the status page. That includes a CSI controller.",
        ),
        PoolCommand::AdminAllow { .. } | PoolCommand::List | PoolCommand::WebCa => None,
    }
}

async fn of_client(command: &ClientCommand, session: &Session<'_>) -> Option<Consequence> {
    let (what, name) = match command {
        ClientCommand::Add { name, .. } => ("client add", name),
        ClientCommand::Set { name, .. } => ("client set", name),
        ClientCommand::Remove { name } => ("client remove", name),
        ClientCommand::Token(TokenCommand::Revoke { name }) => {
            let left = security(session)
                .await?
                .enrollment_tokens
                .get(name)?
                .uses_left;
            return ask(
                "client token revoke",
                format!(
                    "The token {name} is void for good, with {left} uses left. The hosts that have used it stay clients."
                ),
            );
        }
        ClientCommand::List
        | ClientCommand::Token(TokenCommand::Create { .. } | TokenCommand::List) => return None,
    };
    let view = session.view().await.ok()?;
    let security = view.security.as_ref()?;
    let (_, rights) = describe_rights(
        security.clients.values().find(|it| it.name == *name)?,
        &view,
    );
    if !matches!(command, ClientCommand::Remove { .. }) {
        return ask(
            what,
            format!(
                "The new rights replace those that {name} has: {rights}. Its mounts lose whatever the new ones omit."
            ),
        );
    }
    let mut text = format!(
        "{name} loses its rights ({rights}), its file locks and its buffered writes. Its mounts return EACCES."
    );
    let tokens = Vec::from_iter(
        security
            .enrollment_tokens
            .iter()
            .filter(|it| it.1.uses_left > 0)
            .map(|it| it.0.clone()),
    );
    if !tokens.is_empty() {
        text += &format!(
            " These enrollment tokens stay valid, also for a new key on that host: {}.",
            list(tokens)
        );
    }
    ask(what, text)
}

/// Returns a description of the outage that stopping `brick` would cause, if it is the last in-sync
/// replica of its set.
async fn of_stopping(brick: &str, session: &Session<'_>) -> Option<String> {
    let peers = Vec::from_iter(session.view().await.ok()?.peers.into_values());
    let (peer, spec) = resolve_brick_hosts(&peers, vec![brick.parse().ok()?])
        .await
        .ok()?
        .pop()?;
    let (statuses, _) = query_status(None, session).await.ok()?;
    let status = statuses.iter().find_map(|status| {
        let volume = status.volume.as_ref()?;
        let id = volume
            .bricks
            .iter()
            .find(|it| it.peer == peer.id && it.path == spec.path)?
            .id;
        let in_sync = status.bricks.iter().filter(|it| {
            matches!(it.role(), CopyRole::CopyPrimary | CopyRole::CopyBackup)
                && volume.set_of(it.id) == volume.set_of(id)
        });
        in_sync.map(|it| it.id).eq([id]).then_some(status)
    })?;
    Some(format!(
        "{brick} is the last in-sync replica of its set, so requests for its files block. \
         Mounts: {}.",
        list(mounts_in(status))
    ))
}

async fn security(session: &Session<'_>) -> Option<Security> {
    session.view().await.ok()?.security
}

/// Returns a description of each mount of `volume`, or of all volumes if it is `None`. If the
/// status query fails, returns a single entry that says that the mounts are unknown.
async fn mounts(volume: Option<&str>, session: &Session<'_>) -> Vec<String> {
    if let Ok((statuses, _)) = query_status(volume, session).await {
        return statuses.iter().flat_map(mounts_in).collect();
    }
    // A volume that is not started has no status.
    if let Some(name) = volume
        && let Ok(view) = session.view().await
        && view
            .volumes
            .get(name)
            .is_none_or(|it| it.status() != VolumeStatus::VolumeStarted)
    {
        return Vec::new();
    }
    vec!["unknown, because 'mortar volume status' fails".to_owned()]
}

fn mounts_in(status: &VolumeStatusReply) -> impl Iterator<Item = String> {
    status
        .volume
        .iter()
        .flat_map(|it| clients(it, &status.bricks))
        .map(|it| name_of(&it))
}

fn name_of(mount: &ClientState) -> String {
    format!("{}:{}", mount.host, mount.mount_point)
}

fn list(names: impl IntoIterator<Item = String>) -> String {
    let mut names = Vec::from_iter(names);
    names.sort();
    escape_controls(&match names.len() {
        0 => "none".to_owned(),
        1..=NAMES_MAX => names.join(", "),
        count => format!(
            "{} and {} more",
            names[..NAMES_MAX].join(", "),
            count - NAMES_MAX
        ),
    })
}
