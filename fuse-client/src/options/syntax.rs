//! The syntax of the mount source, the option list and the options' values.

use std::ops::RangeInclusive;
use std::time::Duration;

use mortar_common::name::volume_name_error;
use mortar_common::{logging, values};

use super::{FuseLoop, OptionError};

/// Upper bound for all timeout options: one day.
const TIMEOUT_MAX: Duration = Duration::from_secs(86_400);
/// The values of `/proc/PID/oom_score_adj`.
const OOM_SCORES: RangeInclusive<i16> = -1000..=1000;

pub(super) enum ParseError {
    Unknown,
    Value(String),
}

/// Splits an option list at the commas outside double quotes. An SELinux context may contain some.
pub(super) fn split_options(list: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let has_quoted_context = list.contains("context=\"");
    let is_separator = move |it: char| {
        is_quoted ^= has_quoted_context && it == '"';
        it == ',' && !is_quoted
    };
    list.split(is_separator).map(|it| it.trim_end_matches('\r'))
}

type Spec = (Vec<String>, String, Vec<Vec<u8>>);

pub(super) fn parse_spec(spec: &str) -> Result<Spec, OptionError> {
    let wrong = || {
        OptionError(format!(
            "invalid volume specification '{spec}': expected HOST[,HOST]:/VOLUME[/SUBDIR]"
        ))
    };
    let (hosts, path) = match spec.split_once(":/") {
        Some(parts) => parts,
        None => spec.rsplit_once(':').ok_or_else(wrong)?,
    };
    let hosts: Vec<String> = hosts
        .split(',')
        .map(|host| host.trim().trim_matches(['[', ']']).to_owned())
        .collect();
    if hosts
        .iter()
        .any(|host| host.is_empty() || host.contains(['/', ' ']))
    {
        return Err(wrong());
    }
    let (volume, subdir) = path.split_once('/').unwrap_or((path, ""));
    if let Some(refusal) = volume_name_error(volume) {
        return Err(OptionError(format!("{refusal} (in '{spec}')")));
    }
    let subdir = parse_subdir(subdir).map_err(|refused| match refused {
        ParseError::Value(message) => OptionError(message),
        ParseError::Unknown => wrong(),
    })?;
    Ok((hosts, volume.to_owned(), subdir))
}

pub(super) fn parse_subdir(text: &str) -> Result<Vec<Vec<u8>>, ParseError> {
    let mut components = Vec::new();
    for component in text
        .split('/')
        .filter(|part| !part.is_empty() && *part != ".")
    {
        mortar_common::name::check_entry_name(component.as_bytes()).map_err(|_| {
            ParseError::Value(format!(
                "invalid subdirectory '{text}': every path component must be a valid file name \
                 other than '..'"
            ))
        })?;
        components.push(component.as_bytes().to_vec());
    }
    Ok(components)
}

pub(super) fn parse_number<T: std::str::FromStr>(key: &str, value: &str) -> Result<T, ParseError> {
    value.parse().map_err(|_| {
        ParseError::Value(format!(
            "'{value}' is not a number in the valid range of the mount option {key}"
        ))
    })
}

pub(super) fn parse_seconds(key: &str, value: &str) -> Result<Duration, ParseError> {
    let time = values::duration(value).filter(|it| *it <= TIMEOUT_MAX);
    time.ok_or_else(|| {
        ParseError::Value(format!(
            "the mount option {key} is '{value}'; it must be between 0 and {} s",
            TIMEOUT_MAX.as_secs()
        ))
    })
}

pub(super) fn check_transport(value: &str) -> Result<(), ParseError> {
    match values::keyword(value).as_str() {
        "tcp" | "socket" => Ok(()),
        _ => Err(ParseError::Value(format!(
            "the transport '{value}' is not supported; use tcp"
        ))),
    }
}

pub(super) fn parse_fuse_loop(value: &str) -> Result<FuseLoop, ParseError> {
    match values::keyword(value).as_str() {
        "own" => Ok(FuseLoop::Own),
        "fuser" => Ok(FuseLoop::Fuser),
        _ => Err(ParseError::Value(format!(
            "invalid value '{value}' for the mount option fuse-loop; use own or fuser"
        ))),
    }
}

pub(super) fn parse_log_level(value: &str) -> Result<String, ParseError> {
    logging::level_named(value)
        .map(str::to_owned)
        .ok_or_else(|| {
            ParseError::Value(format!(
                "'{value}' is not a log level; use error, warn, info, debug or trace"
            ))
        })
}

pub(super) fn parse_oom_score(key: &str, value: &str) -> Result<i16, ParseError> {
    let score = value.parse().ok().filter(|it| OOM_SCORES.contains(it));
    score.ok_or_else(|| {
        ParseError::Value(format!(
            "the mount option {key} is '{value}'; it must be between -1000 and 1000"
        ))
    })
}

pub(super) fn parse_switch(key: &str, value: Option<&str>) -> Result<bool, ParseError> {
    let is_on = value.map_or(Some(true), values::switch);
    is_on.ok_or_else(|| ParseError::Value(format!("the mount option '{key}' must be on or off")))
}
