//! `mortar volume status`: the summary table, and the detail and client views.

use std::fmt::Write;

use mortar_admin_common::health::role_name;
use mortar_common::{BrickId, Incarnation, SessionId};
use mortar_proto::control::{BrickState, VolumeStatusReply};
use mortar_proto::data::LogStatus;
use mortar_proto::registry::Volume;

use serde_json::{Value, json};

use crate::format::{brick_name, format_bytes, operations_json, status_word};
use crate::gluster::{Dialect, schema};
use crate::keywords::StatusView;
use crate::query::query_status;
use crate::session::Session;
use crate::set_headings::SetHeadings;
use crate::states::volume::self_heal_pids;
use crate::states::volume::{Task, is_online, started, tasks};
use crate::{Failure, Report, keywords};

mod health;

pub use health::{check, examine};

/// Width of the first column. Longer names wrap over several lines.
const NAME_WIDTH: usize = 43;
const DASHES: &str =
    "------------------------------------------------------------------------------";
const CLIENT_DASHES: &str = "----------------------------------------------";

/// Runs `mortar volume status [VOLUME|all] [detail|clients]`, which reports the state of each
/// brick.
pub async fn run(words: &[String], session: &Session<'_>) -> Result<Report, Failure> {
    let (name, brick, view) = keywords::status(words)?;
    let (mut replies, note) = query_status(name, session).await?;
    if let Some(brick) = brick {
        replies.iter_mut().for_each(|it| {
            it.bricks
                .retain(|it| it.path == brick.path && it.host.eq_ignore_ascii_case(&brick.host))
        });
        replies.retain(|it| !it.bricks.is_empty());
        if replies.is_empty() {
            return Err(Failure(format!(
                "volume status: failed: there is no brick {brick}: see 'mortar volume info'"
            )));
        }
    }
    let mut text: String = match view {
        _ if replies.is_empty() => "No volumes present\n".to_owned(),
        StatusView::Table => replies.iter().map(table).collect(),
        StatusView::Locks => {
            return crate::locks::list(
                replies.iter().filter_map(started).map(|it| &it.name),
                session,
            )
            .await;
        }
        StatusView::Tasks => replies
            .iter()
            .map(|it| {
                started(it).map_or_else(|| not_started(it), |volume| tasks_section(volume, it))
            })
            .collect(),
        StatusView::Detail => replies.iter().map(detail).collect(),
        StatusView::Clients => replies.iter().map(clients).collect(),
    };
    if !note.is_empty() {
        Dialect::current().add_note(&mut text, &format!("Note: {note}"));
    }
    let xml = session
        .xml(|pool| schema::volume_status(pool, &replies, view))
        .await?;
    let json: Vec<Value> = replies.iter().map(to_json).collect();
    let note = (!note.is_empty()).then_some(note);
    Ok(Report::new(text, json!({ "note": note, "volumes": json })).with_xml(xml))
}

fn table(reply: &VolumeStatusReply) -> String {
    let Some(volume) = started(reply) else {
        return not_started(reply);
    };
    let (name, dialect) = (&volume.name, Dialect::current());
    let mut text = format!(
        "Status of volume: {name}\n{:<NAME_WIDTH$} TCP Port  RDMA Port  Online  Pid\n{DASHES}\n",
        match dialect {
            Dialect::Mortar => "Mortar process",
            Dialect::Gluster => "Gluster process",
        }
    );
    let mut sets = headings(volume, reply);
    for brick in &reply.bricks {
        sets.write_if_new_set(&mut text, volume.set_of(brick.id));
        let label = format!("Brick {}", brick_name(&brick.host, &brick.path));
        row(&mut text, &label, is_online(brick), brick.port, brick.pid);
    }
    for (host, pid) in self_heal_pids(volume, reply) {
        let label = format!("Self-heal Daemon on {host}");
        row(&mut text, &label, pid != 0, 0, pid);
    }
    let with_notes = reply.bricks.iter().filter(|brick| !brick.detail.is_empty());
    for (at, brick) in with_notes.enumerate() {
        let space = if at == 0 { " \n" } else { "" };
        let name = brick_name(&brick.host, &brick.path);
        dialect.add_note(&mut text, &format!("{space}Note: {name}: {}", brick.detail));
    }
    text + " \n" + &tasks_section(volume, reply)
}

fn tasks_section(volume: &Volume, reply: &VolumeStatusReply) -> String {
    format!(
        "Task Status of Volume {}\n{DASHES}\n{}\n \n",
        volume.name,
        tasks_text(volume, reply)
    )
}

fn tasks_text(volume: &Volume, reply: &VolumeStatusReply) -> String {
    let tasks = tasks(volume, reply)
        .into_iter()
        .map(|Task { name, id, status }| {
            let id = match Dialect::current() {
                Dialect::Mortar => String::new(),
                Dialect::Gluster => format!("{:<20} : {id}\n", "ID"),
            };
            format!("{:<20} : {name}\n{id}{:<20} : {status}", "Task", "Status")
        });
    match tasks.collect::<Vec<String>>().join("\n \n") {
        none if none.is_empty() => "There are no active volume tasks".to_owned(),
        tasks => tasks,
    }
}

fn headings(volume: &Volume, reply: &VolumeStatusReply) -> SetHeadings {
    let bricks = reply.bricks.iter();
    SetHeadings::new(bricks.map(|brick| volume.set_of(brick.id)))
}

/// Appends one row of the `volume status` table to `text`, wrapping a long `label`. The ports print
/// as N/A if `port` is 0. Ports and PID print as N/A if the process is not `online`.
fn row(text: &mut String, label: &str, online: bool, port: u32, pid: u32) {
    let mut rest: Vec<char> = label.chars().collect();
    while rest.len() > NAME_WIDTH {
        let line: String = rest.drain(..NAME_WIDTH).collect();
        let _ = writeln!(text, "{line}");
    }
    let last: String = rest.into_iter().collect();
    let none = || "N/A".to_owned();
    let (tcp, rdma) = match (online, port) {
        (true, port) if port != 0 => (port.to_string(), "0".to_owned()),
        (_, _) => (none(), none()),
    };
    let (mark, pid) = if online {
        ("Y", pid.to_string())
    } else {
        ("N", none())
    };
    let _ = writeln!(
        text,
        "{last:<NAME_WIDTH$} {tcp:<10}{rdma:<11}{mark:<8}{pid:<5}"
    );
}

fn detail(reply: &VolumeStatusReply) -> String {
    let Some(volume) = started(reply) else {
        return not_started(reply);
    };
    let mut text = format!("Status of volume: {}\n", volume.name);
    let mut sets = headings(volume, reply);
    for brick in &reply.bricks {
        sets.write_if_new_set(&mut text, volume.set_of(brick.id));
        let (port, rdma, pid) = if brick.online {
            (
                brick.port.to_string(),
                "0".to_owned(),
                brick.pid.to_string(),
            )
        } else {
            ("N/A".to_owned(), "N/A".to_owned(), "N/A".to_owned())
        };
        let rows = [
            (
                "Brick",
                format!("Brick {}", brick_name(&brick.host, &brick.path)),
            ),
            ("TCP Port", port),
            ("RDMA Port", rdma),
            (
                "Online",
                if is_online(brick) { "Y" } else { "N" }.to_owned(),
            ),
            ("Pid", pid),
            ("File System", or_not_available(&brick.file_system)),
            ("Device", or_not_available(&brick.device)),
            ("Mount Options", or_not_available(&brick.mount_options)),
            ("Inode Size", brick.inode_bytes.to_string()),
            ("Disk Space Free", format_bytes(brick.bytes_free)),
            ("Total Disk Space", format_bytes(brick.bytes_total)),
            ("Inode Count", brick.inodes.to_string()),
            ("Free Inodes", brick.inodes_free.to_string()),
        ];
        let role = ("Role", role_name(brick.role()).to_owned());
        let role = (Dialect::current() == Dialect::Mortar).then_some(role);
        let _ = writeln!(text, "{DASHES}");
        for (key, value) in rows.into_iter().chain(role) {
            let _ = writeln!(text, "{key:<20} : {value:<20}");
        }
        if !brick.detail.is_empty() {
            Dialect::current()
                .add_note(&mut text, &format!("{:<20} : {:<20}", "Note", brick.detail));
        }
    }
    text.push_str(" \n");
    text
}

fn clients(reply: &VolumeStatusReply) -> String {
    let Some(volume) = started(reply) else {
        return not_started(reply);
    };
    let mut text = format!("Client connections for volume {}\n", volume.name);
    let mut sets = headings(volume, reply);
    for brick in &reply.bricks {
        sets.write_if_new_set(&mut text, volume.set_of(brick.id));
        let _ = writeln!(
            text,
            "{CLIENT_DASHES}\nBrick : {}\nClients connected : {}\n{:<48} {:>15} {:>15} {:>15}\n\
             {:<48} {:>15} {:>15} {:>15}",
            brick_name(&brick.host, &brick.path),
            brick.clients.len(),
            "Hostname",
            "BytesRead",
            "BytesWritten",
            "OpVersion",
            "--------",
            "---------",
            "------------",
            "---------"
        );
        for client in &brick.clients {
            let _ = writeln!(
                text,
                "{:<48} {:>15} {:>15} {:>15}",
                format!("{}:{}", client.host, client.pid),
                client.bytes_read,
                client.bytes_written,
                client.level
            );
        }
        for client in &brick.silent_clients {
            let (host, pid, secs) = (&client.host, client.pid, client.silent_secs());
            let _ = writeln!(
                text,
                "Silent for {secs} s, with its locks kept: {host}:{pid}"
            );
        }
    }
    let _ = writeln!(text, "{CLIENT_DASHES}");
    text
}

/// Formats one volume's status as `{name, status, problem, bricks: [{id, name, host, path, set,
/// port, online, pid, role, detail, epoch, incarnation, file_system, device, mount_options,
/// inode_bytes, bytes_free, bytes_total, inodes, inodes_free, bytes_read, bytes_written,
/// operations, clients: [{host, pid, mount_point, bytes_read, bytes_written, session, release,
/// operations, planned_restarts, crashes, silent_secs}], silent_clients}]}`. The command wraps these in `{"note", "volumes": [...]}`.
fn to_json(reply: &VolumeStatusReply) -> Value {
    let volume = reply.volume.as_ref();
    let set = |brick: &BrickState| volume.map_or(0, |volume| volume.set_of(brick.id));
    let bricks = reply.bricks.iter();
    json!({
        "name": volume.map(|volume| volume.name.as_str()),
        "status": volume.map(status_word),
        "problem": reply.problem.as_ref().map(|problem| problem.message.as_str()),
        "bricks": bricks.map(|brick| brick_json(brick, set(brick))).collect::<Vec<Value>>(),
    })
}

fn brick_json(brick: &BrickState, set: u32) -> Value {
    let client_json = |client: &mortar_proto::control::ClientState| {
        json!({
            "host": client.host,
            "pid": client.pid,
            "mount_point": client.mount_point,
            "bytes_read": client.bytes_read,
            "bytes_written": client.bytes_written,
            "session": SessionId(client.session).to_string(),
            "release": client.release,
            "operations": operations_json(&client.operations),
            "planned_restarts": client.restarts.unwrap_or_default().planned,
            "crashes": client.restarts.unwrap_or_default().crashes,
            "silent_secs": client.silent_secs,
            "stalled_secs": client.stalled_secs,
            "change_log": match client.log_status() {
                LogStatus::LogNone => None,
                LogStatus::LogIntact => Some("intact"),
                LogStatus::LogLost => Some("lost"),
            },
        })
    };
    json!({
        "id": BrickId(brick.id).to_string(),
        "name": brick_name(&brick.host, &brick.path),
        "host": brick.host,
        "path": brick.path,
        "set": set,
        "port": brick.port,
        "online": is_online(brick),
        "pid": brick.pid,
        "role": role_name(brick.role()),
        "detail": brick.detail,
        "epoch": brick.epoch_number,
        "incarnation": Incarnation(brick.incarnation).to_string(),
        "file_system": brick.file_system,
        "device": brick.device,
        "mount_options": brick.mount_options,
        "inode_bytes": brick.inode_bytes,
        "bytes_free": brick.bytes_free,
        "bytes_total": brick.bytes_total,
        "inodes": brick.inodes,
        "inodes_free": brick.inodes_free,
        "bytes_read": brick.bytes_read,
        "bytes_written": brick.bytes_written,
        "operations": operations_json(&brick.operations),
        "clients": Vec::from_iter(brick.clients.iter().map(client_json)),
        "silent_clients": Vec::from_iter(brick.silent_clients.iter().map(client_json)),
    })
}

fn not_started(reply: &VolumeStatusReply) -> String {
    let problem = reply
        .problem
        .as_ref()
        .map_or("", |problem| problem.message.as_str());
    format!("{problem}\n \n")
}

fn or_not_available(text: &str) -> String {
    if text.is_empty() {
        "N/A".to_owned()
    } else {
        text.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_label_wraps_over_several_lines() {
        let mut text = String::new();
        row(
            &mut text,
            &format!("Brick gfs01:/{}", "x".repeat(40)),
            true,
            24017,
            1234,
        );
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0].len(), NAME_WIDTH);
        let rest = "x".repeat(53 - NAME_WIDTH);
        assert_eq!(
            lines[1],
            format!("{rest:<43} 24017     0          Y       1234 ")
        );
        text.clear();
        row(&mut text, "Brick gfs02:/b", false, 24017, 1234);
        let label = "Brick gfs02:/b";
        assert_eq!(
            text,
            format!("{label:<43} N/A       N/A        N       N/A  \n")
        );
    }
}
