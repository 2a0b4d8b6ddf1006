//! The rights of a client, as commands take and print them.

use std::collections::{BTreeMap, HashMap};

use mortar_proto::registry::{Client, Right, View};

use crate::Failure;
use crate::session::Session;

/// Parses the rights in `words`, and updates the paths of the quota directories that they name.
/// The registry resolves a directory by its recorded path, so that must be current.
pub async fn prepare_rights(
    words: &[String],
    session: &Session<'_>,
) -> Result<HashMap<String, i32>, Failure> {
    let rights = parse_rights(words)?;
    for (volume, _) in rights.keys().filter_map(|it| it.split_once('/')) {
        // A secondary has the quotas of its last round.
        let view = session.view().await?;
        if view
            .volumes
            .get(volume)
            .is_none_or(|it| it.as_secondary().is_none())
        {
            crate::quota::refresh_paths(volume, session).await?;
        }
    }
    Ok(rights)
}

fn parse_rights(words: &[String]) -> Result<HashMap<String, i32>, Failure> {
    let mut rights = HashMap::new();
    for word in words {
        let parsed = word.rsplit_once('=').and_then(|(volume, name)| {
            Some((
                volume,
                Right::ALL
                    .into_iter()
                    .find(|it| it.name().eq_ignore_ascii_case(name))?,
            ))
        });
        let (volume, right) = parsed.ok_or_else(|| {
            Failure(format!(
                "'{word}' is not a right: write VOLUME=read-only, VOLUME=read-write, VOLUME=admin \
                 or VOLUME=none"
            ))
        })?;
        // `VOLUME:/PATH` is how a mount names a directory.
        let (name, path) = volume.split_at(volume.find('/').unwrap_or(volume.len()));
        if rights
            .insert(
                format!("{}{path}", name.trim_end_matches(':')),
                right.into(),
            )
            .is_some()
        {
            return Err(Failure(format!(
                "{volume} is named twice: give each volume one right"
            )));
        }
    }
    Ok(rights)
}

/// Returns the access rights of `client` in two forms: a map from volume or directory to right, and
/// the `SCOPE=RIGHT` words of the command line.
pub fn describe_rights(client: &Client, view: &View) -> (BTreeMap<String, &'static str>, String) {
    let rights = client.rights_by_scope(view);
    let words = Vec::from_iter(
        rights
            .iter()
            .map(|(volume, right)| format!("{volume}={right}")),
    );
    (rights, crate::format::escape_controls(&words.join(" ")))
}
