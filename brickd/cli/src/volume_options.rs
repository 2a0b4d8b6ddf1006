//! `mortar volume set`, `get` and `reset`.

use std::collections::HashMap;
use std::fmt::Write;

use brickd_options::TABLE;
use mortar_proto::control::{VolumeResetRequest, VolumeSetRequest};
use serde_json::{Map, Value, json};

use super::gluster::xml::Element;
use super::gluster::{Dialect, schema};
use super::query::check_name;
use super::query::find_volume;
use super::session::Session;
use super::{Failure, Report, keywords, print_status, report_outcome};

/// Runs `volume set`, which sets options of the volume `name`. `pairs` alternates keys and values.
pub async fn set(name: String, pairs: &[String], session: &Session<'_>) -> Result<Report, Failure> {
    match (name.as_str(), pairs) {
        ("help", []) => return Ok(set_help().with_xml(help_xml())),
        ("help-xml", []) => return Ok(Report::message(help_xml().render()).with_xml(help_xml())),
        _ => {}
    }
    let what = "volume set";
    let failed = |why: String| Failure(format!("{what}: failed: {why}"));
    if name == "all" {
        let why = "'all' is reserved for pool-wide options, which Mortar lacks: specify a volume";
        return Err(failed(why.to_owned()));
    }
    check_name(what, &name)?;
    if pairs.is_empty() || !pairs.len().is_multiple_of(2) {
        return Err(failed(
            "expected KEY VALUE pairs: volume set <NAME> <KEY> <VALUE>...".to_owned(),
        ));
    }
    let mut options = HashMap::new();
    for pair in pairs.chunks_exact(2) {
        let assignment =
            brickd_options::assign(&pair[0], &pair[1]).map_err(|refusal| failed(refusal.0))?;
        // brickd resolves a group itself, for the note.
        let (key, value) = match assignment.entry {
            Some(entry) if !pair[0].eq_ignore_ascii_case("group") => entry,
            Some(_) | None => ("group".to_owned(), pair[1].clone()),
        };
        if options.insert(key.clone(), value).is_some() {
            return Err(failed(format!("option {key} is given twice")));
        }
    }
    let mut client = session.client().await?;
    let request = VolumeSetRequest {
        volume: name,
        options,
    };
    let mut done = session.call(client.volume_set(request)).await?;
    if Dialect::current() == Dialect::Gluster && !done.failed {
        print_status(&std::mem::take(&mut done.message));
    }
    report_outcome(what, done)
}

/// Builds the output of `volume set help`, which describes every volume option. The JSON is
/// `{"options": [{key, unit, range, default, description}]}`.
fn set_help() -> Report {
    let mut text = String::new();
    for spec in TABLE {
        let _ = writeln!(
            text,
            "Option: {}\nDefault Value: {}\nUnit: {}\nRange: {}\nDescription: {}\n",
            spec.key,
            spec.default,
            spec.unit(),
            spec.range(),
            spec.description
        );
    }
    let json = TABLE.iter().map(|spec| {
        json!({
            "key": spec.key,
            "unit": spec.unit(),
            "range": spec.range(),
            "default": spec.default,
            "description": spec.description,
        })
    });
    Report::new(text, json!({ "options": json.collect::<Vec<Value>>() }))
}

fn help_xml() -> Element {
    Element::new("options").children(TABLE.iter().map(|it| {
        Element::new("option")
            .field("defaultValue", it.default)
            .field("description", it.description)
            .field("name", it.key)
    }))
}

/// Runs `volume get all KEY`, which reports pool-wide options. Mortar has only two:
/// `cluster.op-version` and `cluster.max-op-version`.
async fn get_of_pool(key: &str, session: &Session<'_>) -> Result<Report, Failure> {
    let levels = [
        ("cluster.op-version", session.view().await?.level),
        ("cluster.max-op-version", mortar_proto::wire::LEVEL),
    ];
    let rows = Vec::from_iter(
        levels
            .iter()
            .filter(|it| key == "all" || key == it.0)
            .map(|it| [it.0.to_owned(), it.1.to_string()]),
    );
    if rows.is_empty() {
        return Err(Failure(format!(
            "volume get: failed: {} is no pool-wide option: specify a volume",
            key.escape_debug()
        )));
    }
    let json = Map::from_iter(
        rows.iter()
            .map(|[key, value]| (key.clone(), json!({ "value": value, "default": true }))),
    );
    let xml = schema::volume_options(
        rows.iter()
            .map(|[key, value]| (key.as_str(), value.as_str())),
    );
    Ok(Report::new(
        crate::format::table(["Option", "Value"], &rows),
        json!({ "volume": "all", "options": json }),
    )
    .with_xml(xml))
}

/// Runs `volume get`: reports the value of option `key`, or of every option for `all`. The JSON is
/// `{"volume", "options": {KEY: {value, default}}}`, where `default` is true if the option is not
/// set explicitly.
pub async fn get(name: &str, key: &str, session: &Session<'_>) -> Result<Report, Failure> {
    if name == "all" {
        return get_of_pool(key, session).await;
    }
    let what = "volume get";
    check_name(what, name)?;
    let failed = |why: String| Failure(format!("{what}: failed: {why}"));
    let wanted = (key != "all").then(|| brickd_options::stored_key(key));
    let wanted = wanted.transpose().map_err(|why| failed(why.0))?;
    let view = session.view().await?;
    let volume = find_volume(&view, name).map_err(|why| failed(why.0))?;
    let is_foreign = |key: &&String| TABLE.iter().all(|spec| spec.key != **key);
    let mut foreign = Vec::from_iter(volume.options.keys().filter(is_foreign).map(String::as_str));
    foreign.sort_unstable();
    let keys: Vec<&str> = match &wanted {
        Some(key) => vec![key],
        None => TABLE.iter().map(|spec| spec.key).chain(foreign).collect(),
    };
    let value_of = |key: &str| {
        let default = brickd_options::find(key).map_or("(null)", |spec| spec.default);
        volume.options.get(key).map_or(default, String::as_str)
    };
    let mut text = format!(
        "{:<40} {:<39}\n{:<40} {:<39}\n",
        "Option", "Value", "------", "-----"
    );
    let mut json = Map::new();
    for &key in &keys {
        let (value, is_default) = (value_of(key), !volume.options.contains_key(key));
        let mark = if is_default { " (DEFAULT)" } else { "" };
        let _ = writeln!(text, "{key:<40} {:<39}", format!("{value}{mark}"));
        json.insert(
            key.to_owned(),
            json!({ "value": value, "default": is_default }),
        );
    }
    let xml = schema::volume_options(keys.iter().map(|key| (*key, value_of(key))));
    Ok(Report::new(text, json!({ "volume": name, "options": json })).with_xml(xml))
}

/// Runs `volume reset`, which restores the defaults of options of the volume `name`. `words` are
/// the `[KEY] [force]` arguments; without a key, all options are reset.
pub async fn reset(
    name: String,
    words: &[String],
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let what = "volume reset";
    check_name(what, &name)?;
    let keys = keywords::reset(words)?;
    for key in &keys {
        brickd_options::stored_key(key).map_err(|why| Failure(format!("{what}: failed: {why}")))?;
    }
    let mut client = session.client().await?;
    let request = VolumeResetRequest { volume: name, keys };
    report_outcome(what, session.call(client.volume_reset(request)).await?)
}
