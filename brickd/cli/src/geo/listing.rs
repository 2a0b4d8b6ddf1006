//! The output of `volume geo-replication status` and `config`.

use mortar_admin_common::geo_status::{age_secs, json_of, pace_of, role_of, stall_of, status_of};
use mortar_admin_common::wall_clock::format_time;
use mortar_proto::control::volume_snapshot_request::What;
use mortar_proto::registry::{GeoCost, GeoSession, View, Volume};
use serde_json::{Value, json};

use crate::format::{escape_controls, format_bytes, format_hms, format_task_id, table};
use crate::gluster::xml::Element;
use crate::session::Session;
use crate::{Failure, Report};

type Selection<'a> = [(&'a Volume, &'a GeoSession)];

const UNKNOWN: &str = "N/A";

fn time(secs: i64) -> String {
    if secs == 0 {
        UNKNOWN.to_owned()
    } else {
        format_time(secs, "%Y-%m-%d %H:%M:%S")
    }
}

/// Formats the objects and bytes that a geo-replication transfer has processed.
fn cost_of(cost: GeoCost) -> String {
    format!("{} objects, {}", cost.objects, format_bytes(cost.bytes))
}

/// Formats how far a running transfer is. A full copy also has a total, a rate and a time left.
pub fn progress_of(cost: GeoCost) -> String {
    if cost.total_bytes == 0 {
        return cost_of(cost);
    }
    let (rate, left) = pace_of(cost);
    format!(
        "{} objects, {} of about {}, {}/s, {} left",
        cost.objects,
        format_bytes(cost.data_bytes),
        format_bytes(cost.total_bytes),
        format_bytes(rate),
        left.map_or(UNKNOWN.to_owned(), format_hms)
    )
}

/// Returns three fields of `status` for the session's checkpoint: when it was set, whether it is
/// complete, and since when.
fn checkpoint_of(session: &GeoSession) -> [String; 3] {
    let settings = session.settings();
    let report = session.report();
    let (word, secs) = match settings.checkpoint {
        0 => (UNKNOWN, 0),
        id if id == report.checkpoint && age_secs(session).is_some() => {
            ("Yes", report.checkpoint_secs)
        }
        _ => ("No", 0),
    };
    [time(settings.checkpoint_secs), word.to_owned(), time(secs)]
}

/// Returns the session's status as GlusterFS's XML, which has one `pair` element for each brick.
fn xml_of(view: &View, volume: &Volume, session: &GeoSession) -> Element {
    let [set_at, completed, completed_at] = checkpoint_of(session);
    let report = session.report();
    let crawl = if report.resync >= session.settings().resync {
        "Changelog Crawl"
    } else {
        "Hybrid Crawl"
    };
    let pairs = volume.bricks.iter().filter_map(|brick| {
        let peer = view.peers.get(&brick.peer)?;
        Some(
            Element::new("pair")
                .field("primary_node", &peer.host)
                .field("primary_brick", &brick.path)
                .field("secondary_user", "root")
                .field("secondary", session.other())
                .field("secondary_node", &session.host)
                .field("status", status_of(volume, session))
                .field("crawl_status", crawl)
                .field("entry", UNKNOWN)
                .field("data", UNKNOWN)
                .field("meta", UNKNOWN)
                .field("failures", u8::from(stall_of(volume, session).is_some()))
                .field("checkpoint_completed", &completed)
                .field("primary_node_uuid", &peer.uuid)
                .field("last_synced", time(report.synced_secs))
                .field("checkpoint_time", &set_at)
                .field("checkpoint_completion_time", &completed_at),
        )
    });
    let id = format_task_id(session.id);
    Element::new("session")
        .field(
            "session_secondary",
            format!("{id}:ssh://{}:{id}", session.other()),
        )
        .children(pairs)
}

/// Returns the output of the geo-replication `status` command for the `selected` sessions.
pub fn status(view: &View, selected: &Selection<'_>) -> Report {
    let rows = Vec::from_iter(selected.iter().map(|(volume, it)| {
        let age = age_secs(it).map_or(UNKNOWN.to_owned(), |it| format_hms(it as u64));
        [
            volume.name.clone(),
            role_of(it).to_owned(),
            it.other(),
            status_of(volume, it).to_owned(),
            time(it.report().synced_secs),
            age,
        ]
    }));
    let mut text = match selected {
        [] => "No active geo-replication sessions".to_owned(),
        _ => table(
            [
                "VOLUME",
                "ROLE",
                "OTHER SITE",
                "STATUS",
                "LAST_SYNCED (UTC)",
                "AGE",
            ],
            &rows,
        ),
    };
    text.extend(selected.iter().filter_map(|(volume, it)| {
        let full_copy = it.report().running.filter(|it| it.total_bytes != 0);
        let note =
            stall_of(volume, it).or(full_copy.map(|it| format!("copying: {}", progress_of(it))))?;
        Some(format!(
            "\n{} and {}: {}\n",
            volume.name,
            it.other(),
            escape_controls(&note)
        ))
    }));
    let volumes = selected
        .chunk_by(|one, other| one.0.name == other.0.name)
        .map(|all| {
            Element::new("volume").field("name", &all[0].0.name).child(
                Element::new("sessions").children(all.iter().map(|it| xml_of(view, it.0, it.1))),
            )
        });
    let sessions = Value::from_iter(selected.iter().map(|it| json_of(it.0, it.1)));
    Report::new(text, json!({ "sessions": sessions }))
        .with_xml(Element::new("geoRep").children(volumes))
}

/// Measures the space that the `selected` geo-replication sessions use for snapshots, and returns
/// the output of their `status detail` command.
pub async fn detail(
    view: &View,
    selected: &Selection<'_>,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let mut output = status(view, selected);
    for (at, (volume, it)) in selected.iter().enumerate() {
        let sets = crate::snapshot::send(session, &volume.name, What::Measure(true))
            .await?
            .1;
        let own = sets
            .iter()
            .flat_map(|it| &it.folders)
            .filter(|folder| volume.rounds(it.id).any(|it| it.id == folder.id()));
        let bytes = (sets.len() == volume.sets.len()).then(|| own.map(|it| it.bytes).sum::<u64>());
        let count = volume.rounds(it.id).count();
        output.json["sessions"][at]["snapshots"] = json!({ "count": count, "bytes": bytes });
        let [set_at, completed, _] = checkpoint_of(it);
        let report = it.report();
        let fields = [
            (
                "Session",
                Some(format!("{} and {}", volume.name, it.other())),
            ),
            ("Running round", report.running.map(progress_of)),
            (
                "Last round",
                report.last.map(|it| {
                    format!(
                        "{}, {} requests, {} ms",
                        cost_of(it),
                        it.requests,
                        it.millis
                    )
                }),
            ),
            ("Checkpoint", Some(set_at)),
            ("Checkpoint completed", Some(completed)),
            (
                "Snapshots here",
                bytes.map(|it| format!("{count}, which keep {}", format_bytes(it))),
            ),
        ];
        output.text += "\n";
        output.text.extend(
            fields.map(|(key, value)| {
                format!("{key:<21}: {}\n", value.as_deref().unwrap_or(UNKNOWN))
            }),
        );
    }
    Ok(output)
}

/// Returns the output of the geo-replication `config` command: the setting `key` of `session`, or
/// all settings if no key is given.
pub fn config(session: &GeoSession, key: Option<&str>) -> Report {
    let settings = session.settings();
    let all = [
        ("bandwidth-limit", settings.bytes_per_sec),
        ("checkpoint", settings.checkpoint_secs as u64),
        ("interval", settings.interval().as_secs()),
    ];
    let shown = all
        .into_iter()
        .filter(|it| key.is_none_or(|key| key == it.0));
    let text = shown
        .clone()
        .map(|(name, value)| {
            if key.is_some() {
                value.to_string()
            } else {
                format!("{name}:{value}\n")
            }
        })
        .collect();
    let xml =
        Element::new("config").children(shown.clone().map(|it| Element::with_text(it.0, it.1)));
    Report::new(text, json!({ "config": Value::from_iter(shown) }))
        .with_xml(Element::new("geoRep").child(xml))
}
