//! The validation and lookup of a volume name, and the status query, that several commands share.

use mortar_common::name::volume_name_error;
use mortar_proto::control::{VolumeName, VolumeStatusReply};
use mortar_proto::registry::{View, Volume};

use super::Failure;
use super::session::Session;

/// Validates a volume name locally, before brickd is contacted. `what` is the command name that
/// prefixes the error message.
pub(super) fn check_name(what: &str, name: &str) -> Result<(), Failure> {
    match volume_name_error(name) {
        Some(refusal) => Err(Failure(format!("{what}: failed: {refusal}"))),
        None => Ok(()),
    }
}

/// Queries brickd for the status of volume `name`, or of all volumes if `None`. Also returns a
/// warning that the status may be stale, or an empty string. Fails if the named volume does not
/// exist or is not started.
pub(super) async fn query_status(
    name: Option<&str>,
    session: &Session<'_>,
) -> Result<(Vec<VolumeStatusReply>, String), Failure> {
    if let Some(name) = name {
        check_name("volume status", name)?;
    }
    let mut client = session.client().await?;
    let request = VolumeName {
        volume: name.unwrap_or_default().to_owned(),
    };
    let reply = session.call(client.volume_status(request)).await?;
    let note = reply.note.clone();
    let replies = match name {
        Some(_) => vec![reply],
        None => reply.others,
    };
    match (name, replies.first().and_then(|one| one.problem.as_ref())) {
        (Some(_), Some(problem)) => Err(Failure(problem.message.clone())),
        _ => Ok((replies, note)),
    }
}

/// Returns the volume `name` of `view`, or the error that it does not exist.
pub(super) fn find_volume<'a>(view: &'a View, name: &str) -> Result<&'a Volume, Failure> {
    view.volumes
        .get(name)
        .ok_or_else(|| Failure(format!("Volume {} does not exist", name.escape_debug())))
}
