//! `mortar volume status VOLUME locks` and `mortar volume evict`.

use mortar_common::SessionId;
use mortar_proto::control::{ClientState, CopyRole, SessionsReply, SessionsRequest};
use mortar_proto::data::{LockKind, LockType};
use serde_json::json;

use crate::format::table;
use crate::query::query_status;
use crate::session::Session;
use crate::{Failure, Report, report_outcome};

async fn send(
    volume: &str,
    evict: Vec<u64>,
    session: &Session<'_>,
) -> Result<SessionsReply, Failure> {
    let request = SessionsRequest {
        volume: volume.to_owned(),
        evict,
        ..SessionsRequest::default()
    };
    session
        .call(session.client().await?.volume_sessions(request))
        .await
}

/// Lists the locks of `volumes`. The JSON form is `{notes, locks: [{volume, path, kind, type, start, end, host,
/// pid, mount_point, process}]}`. `end` is null for the end of the file, and `pid` is that of the mount's client.
pub async fn list(
    volumes: impl Iterator<Item = &String>,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let (mut rows, mut json, mut notes) = (Vec::new(), Vec::new(), Vec::new());
    for volume in volumes {
        let mut reply = send(volume, Vec::new(), session).await?;
        notes.extend(
            reply
                .done
                .filter(|it| !it.message.is_empty())
                .map(|it| format!("Locks of {volume} may be missing: {}.", it.message)),
        );
        notes.extend(
            (reply.omitted > 0).then(|| format!("{volume} has {} more locks.", reply.omitted)),
        );
        reply.locks.sort_by(|one, other| one.path.cmp(&other.path));
        for it in reply.locks {
            let (
                lock,
                ClientState {
                    host,
                    pid,
                    mount_point,
                    ..
                },
            ) = (it.lock.unwrap_or_default(), it.holder.unwrap_or_default());
            let kind = if lock.kind() == LockKind::LockFlock {
                "flock"
            } else {
                "fcntl"
            };
            let mode = if lock.r#type() == LockType::LockRead {
                "read"
            } else {
                "write"
            };
            let end = Some(lock.end).filter(|it| *it < i64::MAX as u64);
            json.push(json!({
                "volume": volume, "path": it.path, "kind": kind, "type": mode, "start": lock.start, "end": end,
                "host": host, "pid": pid, "mount_point": mount_point, "process": lock.pid,
            }));
            let range = format!(
                "{}-{}",
                lock.start,
                end.map_or("end".to_owned(), |it| it.to_string())
            );
            rows.push([
                format!("{volume}:{}", it.path),
                format!("{kind} {mode}"),
                range,
                format!("{host}:{pid}"),
                mount_point,
                lock.pid.to_string(),
            ]);
        }
    }
    let text = table(
        ["File", "Lock", "Bytes", "Mount", "Mount point", "Process"],
        &rows,
    ) + &notes.join("\n");
    Ok(Report::new(text, json!({ "notes": notes, "locks": json })))
}

/// Returns the sessions of one mount of `volume` on all primary bricks. `wanted` names the mount as
/// `HOST:PID`, `HOST:MOUNTPOINT` or session ids. Fails unless exactly one mount matches and every
/// replica set has a primary.
pub async fn find_mount(
    volume: &str,
    wanted: &str,
    session: &Session<'_>,
) -> Result<Vec<ClientState>, Failure> {
    let failed = |why: String| Failure(format!("volume evict: failed: {why}"));
    let status = query_status(Some(volume), session)
        .await?
        .0
        .pop()
        .unwrap_or_default();
    if let Some(why) = mortar_admin_common::health::sets_without_primary(&status).first() {
        return Err(failed(format!("{why}: bring it back first")));
    }
    let primaries = status
        .bricks
        .into_iter()
        .filter(|it| it.role() == CopyRole::CopyPrimary);
    select_sessions(
        volume,
        wanted,
        &Vec::from_iter(primaries.map(|it| [it.clients, it.silent_clients].concat())),
    )
    .map_err(failed)
}

/// Returns all sessions of the mount that `wanted` names, from `primaries`, the session list of
/// each primary brick. Fails if `wanted` matches no mount, several mounts, or only some of a
/// mount's sessions. An omitted session could still change files after the mount has lost its locks
/// in another replica set.
fn select_sessions(
    volume: &str,
    wanted: &str,
    primaries: &[Vec<ClientState>],
) -> Result<Vec<ClientState>, String> {
    let is_named = |it: &ClientState| {
        let rest = wanted
            .strip_prefix(&it.host)
            .and_then(|it| it.strip_prefix(':'));
        rest.is_some_and(|rest| {
            rest == it.pid.to_string() || std::path::Path::new(rest) == &it.mount_point
        }) || wanted
            .split(',')
            .any(|id| id == SessionId(it.session).to_string())
    };
    let found = Vec::from_iter(
        primaries
            .iter()
            .flatten()
            .filter(|it| is_named(it))
            .cloned(),
    );
    let Some(first) = found.first() else {
        return Err(format!(
            "{volume} has no mount {wanted}: give HOST:PID from 'mortar volume status {volume} clients'"
        ));
    };
    let is_same = |it: &ClientState| {
        it.host == first.host && it.pid == first.pid && it.mount_point == first.mount_point
    };
    for clients in primaries {
        let problem = match Vec::from_iter(clients.iter().filter(|it| is_named(it)))[..] {
            [] if clients.iter().any(is_same) => {
                format!("the mount has more sessions than {wanted}")
            }
            [] => continue,
            [one] if is_same(one) => continue,
            _ => format!("several mounts are named {wanted}"),
        };
        return Err(format!(
            "{problem}: give HOST:PID, or all session ids of one mount, separated by commas, from 'mortar --json volume status {volume}'"
        ));
    }
    Ok(found)
}

/// Runs `volume evict`, which ends all sessions of one mount of `volume`. `mount` names it as
/// `HOST:PID`, `HOST:MOUNTPOINT` or session ids.
pub async fn evict(volume: &str, mount: &str, session: &Session<'_>) -> Result<Report, Failure> {
    let sessions = find_mount(volume, mount, session)
        .await?
        .iter()
        .map(|it| it.session)
        .collect();
    report_outcome(
        "volume evict",
        send(volume, sessions, session)
            .await?
            .done
            .unwrap_or_default(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_ids_must_cover_one_mount() {
        let client = |session, pid| ClientState {
            session,
            pid,
            ..ClientState::default()
        };
        let primaries = [
            vec![client(1, 7), client(2, 7)],
            vec![client(3, 7)],
            vec![client(4, 8)],
        ];
        let select = |ids: &[u64]| {
            let ids = Vec::from_iter(ids.iter().map(|it| SessionId(*it).to_string()));
            select_sessions("v", &ids.join(","), &primaries)
        };
        assert_eq!(select(&[1, 3]).unwrap().len(), 2);
        assert!(select(&[1]).unwrap_err().contains("more sessions"));
        assert!(select(&[1, 2, 3]).unwrap_err().contains("several"));
        assert!(select(&[1, 3, 4]).unwrap_err().contains("several"));
    }
}
