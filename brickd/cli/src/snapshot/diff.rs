//! `snapshot diff`.

use mortar_proto::control::{Difference, DifferenceKind, SnapshotDiffRequest};
use mortar_proto::registry::View;
use serde_json::{Value, json};

use super::named;
use crate::format::escape_controls;
use crate::session::Session;
use crate::{Failure, Report};

/// Lists the differences between the snapshots `older` and `newer`, or the present state. The JSON
/// form is `{changes: [{change, path, old_path, directory}], requests}`. A path that is not UTF-8
/// also has its bytes, in `path_bytes` or `old_path_bytes`.
pub async fn run(
    view: &View,
    older: &str,
    newer: Option<&str>,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let (volume, older) = named(view, older)?;
    let newer = newer.map(|it| named(view, it)).transpose()?;
    if newer.is_some_and(|it| it.0.name != volume.name) {
        return Err(Failure(
            "the snapshots are of different volumes: give two of the same one".to_owned(),
        ));
    }
    let request = SnapshotDiffRequest {
        volume: volume.name.clone(),
        older: older.id,
        newer: newer.map_or(0, |it| it.1.id),
    };
    let mut stream = session
        .call(session.client().await?.snapshot_diff(request))
        .await?;
    let mut differences = Vec::new();
    loop {
        // The timeout applies to each message, not to the whole comparison.
        let message = async { stream.message().await.map(tonic::Response::new) };
        let reply = session.call(message).await?;
        let reply = reply
            .ok_or_else(|| Failure("brickd has ended the reply early: try again".to_owned()))?;
        differences.extend(reply.differences);
        match reply.done {
            None => {}
            Some(done) if done.failed => return Err(Failure(done.message)),
            Some(_) => {
                let changes = Value::from_iter(differences.iter().map(json_of));
                let json = json!({ "changes": changes, "requests": reply.requests });
                return Ok(Report::new(differences.iter().map(line_of).collect(), json));
            }
        }
    }
}

fn word_of(kind: DifferenceKind) -> &'static str {
    match kind {
        DifferenceKind::DifferenceAdded => "added",
        DifferenceKind::DifferenceChanged => "changed",
        DifferenceKind::DifferenceRenamed => "renamed",
        DifferenceKind::DifferenceRemoved => "removed",
    }
}

fn line_of(difference: &Difference) -> String {
    let shown = |path: &[u8]| {
        let chunks = path.utf8_chunks();
        let text = String::from_iter(
            chunks.map(|it| escape_controls(it.valid()) + &it.invalid().escape_ascii().to_string()),
        );
        let slash = if difference.is_directory && path != b"/" {
            "/"
        } else {
            ""
        };
        text + slash
    };
    let (word, path) = (word_of(difference.kind()), shown(&difference.path));
    match &difference.old_path[..] {
        [] => format!("{word:<8}{path}\n"),
        old => format!("{word:<8}{} -> {path}\n", shown(old)),
    }
}

fn json_of(difference: &Difference) -> Value {
    let mut object =
        json!({ "change": word_of(difference.kind()), "directory": difference.is_directory });
    for (key, path) in [
        ("path", &difference.path),
        ("old_path", &difference.old_path),
    ] {
        object[key] = (!path.is_empty())
            .then(|| String::from_utf8_lossy(path))
            .into();
        if str::from_utf8(path).is_err() {
            object[format!("{key}_bytes")] = path.clone().into();
        }
    }
    object
}
