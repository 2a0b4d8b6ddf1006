//! The flags and queries that exist only because GlusterFS's tools use them.

use std::ffi::OsString;

use mortar_proto::control::Empty;
use serde_json::json;

use super::xml::Element;
use crate::grammar::{
    ClientCommand, Command, DiskCommand, MemberCommand, PoolCommand, RegistryCommand,
    ScheduleCommand, SnapshotCommand, TokenCommand, VolumeCommand,
};
use crate::session::Session;
use crate::{Failure, Report};

/// Flags without effect. The CLI keeps no log, and finds its own socket and address family.
const IGNORED_FLAGS: [&str; 7] = [
    "--nolog",
    "--log-file",
    "--log-level",
    "--glusterd-sock",
    "--inet6",
    "--wignore",
    "--wignore-partition",
];

/// Returns the command line `arguments` without the GlusterFS flags that Mortar ignores, and with
/// `volume inode-quota` changed to `volume quota`. Flags after `--` or `daemon` are kept, because
/// they belong to another program.
pub fn translate(mut arguments: Vec<OsString>) -> Vec<OsString> {
    let is_word = |it: &&mut OsString| !it.as_encoded_bytes().starts_with(b"-");
    let mut words = arguments.iter_mut().skip(1).filter(is_word);
    if let (Some(first), Some(second)) = (words.next(), words.next())
        && "volume".starts_with(&*first.to_string_lossy())
        && second == "inode-quota"
    {
        *second = "quota".into();
    }
    let mut is_own = true;
    arguments.retain(|it| {
        let word = it.to_string_lossy();
        is_own &= word != "--" && !(word.len() > 1 && "daemon".starts_with(&*word));
        !(is_own && IGNORED_FLAGS.contains(&word.split('=').next().unwrap_or_default()))
    });
    arguments
}

/// Fails if `command` is a query that has no XML output. A tool that expects XML would mistake the
/// text output for an empty result.
pub fn check_has_xml(command: &Command) -> Result<(), Failure> {
    let lacks_xml = match command {
        Command::Pool(PoolCommand::AdminAllow { hosts }) => hosts.is_empty(),
        Command::Lock(lock) => !lock.free,
        Command::Volume(VolumeCommand::Status { check, words }) => {
            *check || words.iter().skip(1).any(|it| it == "locks")
        }
        other => matches!(
            other,
            Command::Status
                | Command::Doctor
                | Command::Disk(DiskCommand::List | DiskCommand::Plan)
                | Command::Snapshot(
                    SnapshotCommand::Schedule(ScheduleCommand::List { .. })
                        | SnapshotCommand::Jobs { .. }
                )
                | Command::Top { .. }
                | Command::Registry(RegistryCommand::Status)
                | Command::Member(MemberCommand::List { .. })
                | Command::Volume(VolumeCommand::Check { .. })
                | Command::Client(ClientCommand::List | ClientCommand::Token(TokenCommand::List))
        ),
    };
    match lacks_xml {
        true => Err(Failure(
            "this query has no XML, because GlusterFS lacks it: use --json".to_owned(),
        )),
        false => Ok(()),
    }
}

/// Runs GlusterFS's `system:: uuid get`, which reports this peer's UUID. Fails if this host is in
/// no pool.
pub async fn own_uuid(session: &Session<'_>) -> Result<Report, Failure> {
    let peers = session
        .call(session.client().await?.peer_status(Empty {}))
        .await?
        .peers;
    let local = peers.into_iter().find(|it| it.local).and_then(|it| it.peer);
    let uuid = local
        .ok_or_else(|| {
            Failure("this host is in no pool: probe a peer, or create a volume".to_owned())
        })?
        .uuid;
    Ok(
        Report::new(format!("UUID: {uuid}"), json!({ "uuid": uuid }))
            .with_xml(Element::new("uuidGenerate").field("uuid", &uuid)),
    )
}
