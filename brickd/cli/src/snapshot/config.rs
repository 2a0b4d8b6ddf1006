//! The command `snapshot config`, which shows and changes the snapshot settings of the pool or of a
//! volume.

use mortar_common::values;
use mortar_proto::control::volume_snapshot_request::What;
use mortar_proto::registry::{SnapshotSettings, View, Volume};
use serde_json::json;

use super::{send, volumes};
use crate::gluster::xml::Element;
use crate::session::Session;
use crate::{Failure, Report, report_outcome};

/// Runs `snapshot config`. `words` are an optional volume and pairs of a setting and its value;
/// without pairs, the settings are shown.
pub async fn run(view: &View, words: &[String], session: &Session<'_>) -> Result<Report, Failure> {
    let (volume, pairs) = words.split_at(words.len() % 2);
    let volume = volume.first().map(String::as_str);
    let mut settings = view.snapshot_settings.unwrap_or_default();
    let selected = volumes(view, volume).map_err(|it| {
        Failure(format!(
            "{}: give [VOLUME] and pairs of a setting and its value",
            it.0
        ))
    })?;
    if pairs.is_empty() {
        return Ok(show(settings, &selected));
    }
    for [key, value] in pairs.as_chunks().0 {
        let invalid = |expected| {
            Failure(format!(
                "'{}' is not a valid value for {key}: expected {expected}",
                value.escape_debug()
            ))
        };
        let number = || {
            value
                .trim_end_matches('%')
                .parse()
                .ok()
                .filter(|it| *it > 0)
                .ok_or_else(|| invalid("a positive number"))
        };
        let switch = || values::switch(value).ok_or_else(|| invalid("enable or disable"));
        match (key.as_str(), volume) {
            ("snap-max-hard-limit", _) => settings.hard_limit = number()?,
            ("snap-max-soft-limit", None) => settings.soft_percent = number()?,
            ("auto-delete", None) => settings.auto_delete = switch()?,
            ("activate-on-create", None) => settings.starts_inactive = !switch()?,
            (key, _) => {
                return Err(Failure(format!(
                    "cannot set '{}': a volume has only snap-max-hard-limit, and 'mortar \
                     snapshot config' lists the settings of the pool",
                    key.escape_debug()
                )));
            }
        }
    }
    let report = match volume {
        Some(volume) => send(session, volume, What::HardLimit(settings.hard_limit))
            .await
            .map(|_| Report::message("snapshot config: success")),
        None => report_outcome(
            "snapshot config",
            session
                .call(session.client().await?.set_snapshot_settings(settings))
                .await?,
        ),
    }?;
    let view = session.view().await?;
    let (settings, selected) = (
        view.snapshot_settings.unwrap_or_default(),
        volumes(&view, volume)?,
    );
    selected
        .iter()
        .for_each(|it| warn_of_schedules(it, settings.hard_limit_of(it)));
    Ok(report.and_xml(show(settings, &selected).xml.pop()))
}

/// Prints a warning if the schedules of `volume` keep too many snapshots for its hard `limit`.
fn warn_of_schedules(volume: &Volume, limit: usize) {
    let kept_in = |path: &str| {
        let all = volume.schedules().iter().filter(|it| it.path == path);
        all.map(|it| it.keep as usize).sum::<usize>()
    };
    let kept = volume.schedules().iter().map(|it| kept_in(&it.path)).max();
    if let Some(kept) = kept.filter(|it| *it >= limit) {
        crate::print_status(&format!(
            "Warning: the schedules of {} keep {kept} snapshots, so they will fail at the limit of \
             {limit}: raise it, or add them again with a lower --keep.",
            volume.name
        ));
    }
}

fn show(settings: SnapshotSettings, volumes: &[&Volume]) -> Report {
    let [deletes, activates] = [settings.auto_delete, !settings.starts_inactive]
        .map(|it| if it { "enable" } else { "disable" });
    let hard = settings.pool_limit();
    let percent = settings.percent();
    let mut text = format!(
        "\nSnapshot System Configuration:\nsnap-max-hard-limit : {hard}\nsnap-max-soft-limit : \
         {percent}%\nauto-delete : {deletes}\nactivate-on-create : {activates}\n\nSnapshot \
         Volume Configuration:\n"
    );
    let system = Element::new("systemConfig")
        .field("hardLimit", hard)
        .field("softLimit", format!("{percent}%"))
        .field("autoDelete", deletes)
        .field("activateOnCreate", activates);
    let mut xml = Element::new("volumeConfig");
    let mut each = Vec::new();
    for volume in volumes {
        let name = &volume.name;
        let own = volume.snapshot_limit();
        let hard = settings.hard_limit_of(volume);
        let soft = settings.soft_limit_of(volume);
        text += &format!(
            "\nVolume : {name}\nsnap-max-hard-limit : {own}\nEffective snap-max-hard-limit : \
             {hard}\nEffective snap-max-soft-limit : {soft} ({percent}%)\n"
        );
        xml = xml.child(
            Element::new("volume")
                .field("name", name)
                .field("hardLimit", own)
                .field("effectiveHardLimit", hard)
                .field("softLimit", soft),
        );
        each.push(json!({ "name": name, "hard_limit": hard, "soft_limit": soft }));
    }
    let json = json!({
        "hard_limit": hard, "soft_percent": percent, "auto_delete": settings.auto_delete,
        "activate_on_create": !settings.starts_inactive, "volumes": each,
    });
    Report::new(text, json).with_xml(Element::new("snapConfig").child(system).child(xml))
}
