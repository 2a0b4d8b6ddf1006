//! The output of `snapshot list`, `info` and `status`.

use mortar_admin_common::snapshots::space::Space;
use mortar_admin_common::wall_clock::format_time;
use mortar_proto::data::FolderState;
use mortar_proto::registry::{Snapshot, View, Volume};
use serde_json::{Value, json};

use super::{Selection, element_of, measure, select_loosely};
use crate::format::{escape_controls, format_bytes, format_task_id, table};
use crate::gluster::Dialect;
use crate::gluster::xml::Element;
use crate::session::Session;
use crate::{Failure, Report};

pub const NONE: &str = "No snapshots present";

fn report(text: String, snapshots: Vec<Value>, xml: Element) -> Report {
    Report::new(
        if snapshots.is_empty() {
            NONE.to_owned()
        } else {
            text
        },
        json!({ "snapshots": snapshots }),
    )
    .with_xml(xml)
}

pub fn directory(path: &str) -> &str {
    if path.is_empty() { "/" } else { path }
}

fn json_of((volume, it): &(&Volume, &Snapshot)) -> Value {
    json!({
        "name": it.name, "uuid": format_task_id(it.id), "volume": volume.name,
        "directory": directory(&it.path), "created_secs": it.created_secs,
        "description": it.description, "schedule": it.schedule, "active": it.is_active,
        "damaged_sets": it.damaged_sets, "held": it.is_held,
    })
}

fn add_damage(text: &mut String, snapshot: &Snapshot) {
    if !snapshot.damaged_sets.is_empty() {
        Dialect::current().add_note(
            text,
            &format!(
                "{} is damaged: files of the replica sets {:?} may return EIO. Copy what you \
                 need, and delete it.",
                snapshot.name, snapshot.damaged_sets
            ),
        );
    }
}

/// Returns the output of `snapshot list`.
pub fn names(selected: &Selection<'_>) -> Report {
    // Scripts read the names, so notes go to standard error.
    let mut notes = String::new();
    selected.iter().for_each(|it| add_damage(&mut notes, it.1));
    crate::print_status(&notes);
    let xml = Element::new("snapList")
        .field("count", selected.len())
        .children(
            selected
                .iter()
                .map(|it| Element::with_text("snapshot", &it.1.name)),
        );
    report(
        selected.iter().flat_map(|it| [&it.1.name, "\n"]).collect(),
        selected.iter().map(json_of).collect(),
        xml,
    )
}

/// Returns the output of `snapshot info`.
pub fn info(view: &View, words: &[String], selected: &Selection<'_>) -> Report {
    let mut text = String::new();
    let mut xml = Element::new("snapshots");
    let mut outer_origin = None;
    for (volume, it) in selected {
        let uuid = format_task_id(it.id);
        let created = format_time(it.created_secs, "%Y-%m-%d %H:%M:%S +0000");
        let origin = &volume.name;
        let taken = volume
            .ready_snapshots()
            .filter(|other| other.has_scope_of(it))
            .count();
        let left = view
            .snapshot_settings
            .unwrap_or_default()
            .hard_limit_of(volume)
            .saturating_sub(taken);
        let status = if it.is_active { "Started" } else { "Stopped" };
        let fields = [
            ("Snapshot", &it.name),
            ("Snap UUID", &uuid),
            ("Description", &it.description),
            ("Directory", &it.path),
            ("Created", &created),
            ("Held", &if it.is_held { "yes" } else { "" }.to_owned()),
        ];
        text.extend(
            fields
                .iter()
                .filter(|it| !it.1.is_empty())
                .map(|(key, value)| format!("{key:<25} : {}\n", escape_controls(value))),
        );
        text += "Snap Volumes:\n\n";
        let fields = [
            ("Snap Volume Name".to_owned(), uuid.replace('-', "")),
            ("Origin Volume name".to_owned(), origin.clone()),
            (format!("Snaps taken for {origin}"), taken.to_string()),
            (format!("Snaps available for {origin}"), left.to_string()),
            ("Status".to_owned(), status.to_owned()),
        ];
        text.extend(
            fields
                .iter()
                .map(|(key, value)| format!("\t{key:<25} : {value}\n")),
        );
        add_damage(&mut text, it);
        text += "\n";
        let origin = Element::new("originVolume")
            .field("name", origin)
            .field("snapCount", taken)
            .field("snapRemaining", left);
        if words.first().is_some_and(|it| it == "volume") {
            outer_origin.get_or_insert_with(|| origin.clone());
        }
        let inner = Element::new("snapVolume")
            .field("name", &fields[0].1)
            .field("status", status)
            .child(origin);
        xml = xml.child(
            element_of(it)
                .field("description", &it.description)
                .field("createTime", created)
                .field("volCount", 1)
                .child(inner),
        );
    }
    report(
        text,
        selected.iter().map(json_of).collect(),
        Element::new("snapInfo")
            .children(outer_origin)
            .field("count", selected.len())
            .child(xml),
    )
}

/// Returns the output of `snapshot status`, for which it measures the space of the snapshots that
/// `words` select.
pub async fn status(
    view: &View,
    words: &[String],
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let mut rows = Vec::new();
    let mut notes = String::new();
    let mut json = Vec::new();
    let mut xml = Element::new("snapshots");
    for group in select_loosely(view, words)?.chunk_by(|one, other| one.0.name == other.0.name) {
        let volume = group[0].0;
        let all = Vec::from_iter(volume.ready_snapshots());
        let ids = Vec::from_iter(all.iter().map(|it| it.id));
        let lists = measure(session, volume, &ids).await?;
        let space = Space::new(volume, &lists, &ids);
        let shown = |bytes: Option<u64>| bytes.map_or("N/A".to_owned(), format_bytes);
        for selected @ (_, snapshot) in group {
            let bytes_in = |set| space.in_set(snapshot, set);
            let sets = Vec::from_iter(volume.sets.iter().map(|it| (it.index, bytes_in(it.index))));
            let total = space.of_all([*snapshot]);
            let with_older = &all[..all.partition_point(|it| it.number <= snapshot.number)];
            let (alone, with_older) = (space.freed_alone(snapshot), space.freed_by(with_older));
            rows.push([
                snapshot.name.clone(),
                volume.name.clone(),
                directory(&snapshot.path).to_owned(),
                shown(total),
                shown(alone),
                shown(with_older),
                format_time(snapshot.created_secs, "%Y-%m-%d %H:%M"),
                if snapshot.is_held { "yes" } else { "no" }.to_owned(),
                Vec::from_iter(sets.iter().map(|it| shown(it.1))).join(" "),
            ]);
            add_damage(&mut notes, snapshot);
            let mut object = json_of(selected);
            (object["bytes"], object["sets"]) = (
                total.into(),
                sets.iter()
                    .map(|it| json!({ "set": it.0, "bytes": it.1 }))
                    .collect(),
            );
            (object["freed_bytes"], object["freed_with_older_bytes"]) =
                (alone.into(), with_older.into());
            json.push(object);
            let bricks = volume.sets.iter().flat_map(|set| {
                volume
                    .bricks
                    .iter()
                    .filter(|it| set.bricks.contains(&it.id))
                    .map(|it| (it, bytes_in(set.index)))
            });
            let bricks = bricks.map(|(it, bytes)| {
                Element::new("brick")
                    .field(
                        "path",
                        format!(
                            "{}:{}",
                            view.peers.get(&it.peer).map_or("", |it| &it.host),
                            it.path
                        ),
                    )
                    .field("volumeGroup", "N/A")
                    .field("brick_running", if bytes.is_some() { "Yes" } else { "No" })
                    .field("pid", "N/A")
                    .field("data_percentage", "N/A")
                    .field("lvSize", shown(bytes))
            });
            xml = xml.child(
                element_of(snapshot).field("volCount", 1).child(
                    Element::new("volume")
                        .field("brickCount", volume.bricks.len())
                        .children(bricks),
                ),
            );
        }
        let total = shown(space.of_all(volume.stored_snapshots()));
        notes += &format!("All snapshots of {} take {total}.\n", volume.name);
        for deleted in volume.lingering_snapshots() {
            let bytes = shown(space.of_all([deleted]));
            notes += &format!(
                "{} is deleted, and keeps {bytes} while programs read it.\n",
                deleted.name
            );
        }
        if let bytes @ 1.. = lists
            .iter()
            .flat_map(|it| &it.folders)
            .filter(|it| it.state() == FolderState::FolderDead)
            .map(|it| it.bytes)
            .sum()
        {
            notes += &format!(
                "Deleted snapshots of {} still hold {}, which is being freed or passed to older \
                 ones.\n",
                volume.name,
                format_bytes(bytes)
            );
        }
    }
    Ok(report(
        table(
            [
                "Snapshot",
                "Volume",
                "Directory",
                "Space",
                "Deleting frees",
                "With all older",
                "Taken (UTC)",
                "Held",
                "By replica set",
            ],
            &rows,
        ) + &notes,
        json,
        Element::new("snapStatus").child(xml),
    ))
}
