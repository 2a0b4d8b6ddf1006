//! `mortar volume quota`, with GlusterFS's words, table and XML.
//!
//! JSON of `list`: `{quotas: [{path, state, bytes, files, directories, limit, soft_limit}]}`.

use std::path::Path;

use brickd_registry::quotas_disabled;
use mortar_common::values;
use mortar_proto::control::{QuotaAction, VolumeQuotaRequest};
use mortar_proto::quota::{QuotaReport, Resource};
use mortar_proto::registry::{Limit, QuotaState};
use serde_json::json;

use super::format::{escape_controls, format_bytes};
use super::gluster::Dialect;
use super::gluster::xml::Element;
use super::query::{check_name, query_status};
use super::session::Session;
use super::{Failure, Report, print_status};

const DISABLE_QUESTION: &str =
    "Disabling quota will delete all the quota configuration. Do you want to continue?";
const SUCCESS: &str = "volume quota : success";
const USAGE: &str = "expected enable, disable, limit-usage PATH SIZE [PERCENT], limit-objects \
                     PATH COUNT [PERCENT], list [PATH...], list-objects [PATH...], remove PATH, \
                     remove-objects PATH, default-soft-limit PERCENT or rescan PATH";

fn failed(why: impl std::fmt::Display) -> Failure {
    Failure(format!("quota command failed : {why}"))
}

pub async fn run(name: &str, words: &[String], session: &Session<'_>) -> Result<Report, Failure> {
    check_name("volume quota", name)?;
    let (action, path, limit) = match Vec::from_iter(words.iter().map(String::as_str))[..] {
        ["list", ref paths @ ..] => return list(name, Resource::Bytes, paths, session).await,
        ["list-objects", ref paths @ ..] => {
            return list(name, Resource::Objects, paths, session).await;
        }
        ["enable"] => (QuotaAction::QuotaEnable, "", None),
        ["disable"] => {
            session
                .prompter()
                .confirm("volume quota", DISABLE_QUESTION)?;
            (QuotaAction::QuotaDisable, "", None)
        }
        ["limit-usage", path, size, ref soft @ ..] => {
            let hard = values::bytes(size)
                .filter(|it| *it > 0)
                .ok_or_else(|| failed(format!("'{size}' is not a size above 0, such as 10GB")))?;
            (
                QuotaAction::QuotaLimitBytes,
                path,
                Some(parse_limit(hard, soft)?),
            )
        }
        ["limit-objects", path, count, ref soft @ ..] => {
            let hard = parse_count(count).filter(|it| *it > 0).ok_or_else(|| {
                failed(format!(
                    "'{count}' is not a whole number above 0, such as 5000 or 10k"
                ))
            })?;
            (
                QuotaAction::QuotaLimitObjects,
                path,
                Some(parse_limit(hard, soft)?),
            )
        }
        ["remove" | "remove-path", path] => (QuotaAction::QuotaLimitBytes, path, None),
        ["remove-objects", path] => (QuotaAction::QuotaLimitObjects, path, None),
        ["default-soft-limit", soft] => (
            QuotaAction::QuotaDefaultSoftLimit,
            "",
            Some(parse_limit(0, &[soft])?),
        ),
        ["rescan", path] => (QuotaAction::QuotaRescan, path, None),
        [
            setting @ ("soft-timeout" | "hard-timeout" | "alert-time"),
            time,
        ] if values::duration(time).is_some() => {
            query_status(Some(name), session).await?;
            print_status(&format!(
                "{setting} has no effect: Mortar checks every change, and Prometheus raises the \
                 alerts"
            ));
            return Ok(Report::message(SUCCESS));
        }
        _ => return Err(failed(USAGE)),
    };
    let request = VolumeQuotaRequest {
        volume: name.to_owned(),
        action: action.into(),
        path: path.to_owned(),
        limit,
        project: 0,
    };
    if super::session::with_progress(session.quota(request))
        .await
        .map_err(failed)?
        .is_some_and(|it| it.state() == QuotaState::QuotaScanning)
    {
        print_status(&format!(
            "existing files are still being scanned: 'mortar volume quota {name} list' shows the \
             progress"
        ));
    }
    if limit.is_some_and(|it| it.hard > 0) {
        let is_over = |it: &QuotaReport| {
            Path::new(&it.quota.path) == Path::new(path)
                && Resource::ALL.into_iter().any(|of| {
                    it.quota
                        .limit(of)
                        .is_some_and(|limit| it.usage.of(of) > limit.hard)
                })
        };
        if reports(name, session)
            .await
            .unwrap_or_default()
            .iter()
            .any(is_over)
        {
            print_status(&format!(
                "Warning: {path} is above its limit already, so nothing more fits"
            ));
        }
    }
    Ok(Report::message(SUCCESS).with_xml(Element::new("volQuota")))
}

/// Parses a number with an optional decimal suffix: k, M or G.
fn parse_count(text: &str) -> Option<u64> {
    let text = text.to_ascii_lowercase();
    let units = [
        ("k", 1_000),
        ("m", 1_000_000),
        ("g", 1_000_000_000),
        ("", 1),
    ];
    units.into_iter().find_map(|(suffix, factor)| {
        text.strip_suffix(suffix)?
            .parse::<u64>()
            .ok()?
            .checked_mul(factor)
    })
}

fn parse_limit(hard: u64, soft: &[&str]) -> Result<Limit, Failure> {
    let soft_percent = match soft {
        [] => 0,
        [text] => {
            let percent = text
                .strip_suffix('%')
                .unwrap_or(text)
                .parse()
                .ok()
                .filter(|it| (1..=100).contains(it));
            percent.ok_or_else(|| {
                failed(format!(
                    "the soft limit '{text}' is not a percentage from 1 to 100"
                ))
            })?
        }
        _ => return Err(failed(USAGE)),
    };
    Ok(Limit { hard, soft_percent })
}

async fn reports(name: &str, session: &Session<'_>) -> Result<Vec<QuotaReport>, Failure> {
    let status = query_status(Some(name), session)
        .await?
        .0
        .pop()
        .unwrap_or_default();
    let volume = status.volume.unwrap_or_default();
    volume
        .enabled_quotas()
        .ok_or_else(|| failed(quotas_disabled(name)))?;
    Ok(volume.quota_reports(&status.bricks))
}

/// Asks brickd to update the recorded path of each quota in the volume `name` whose directory was
/// renamed.
pub async fn refresh_paths(name: &str, session: &Session<'_>) -> Result<(), Failure> {
    let refresh = VolumeQuotaRequest {
        volume: name.to_owned(),
        action: QuotaAction::QuotaRefreshPaths.into(),
        ..VolumeQuotaRequest::default()
    };
    session.quota(refresh).await.map(drop)
}

async fn list(
    name: &str,
    resource: Resource,
    paths: &[&str],
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let refreshed = refresh_paths(name, session).await;
    let reports = reports(name, session).await?;
    if let Err(why) = refreshed {
        print_status(&format!(
            "renamed directories may be listed under their old paths: {why}"
        ));
    }
    let mut rows = Vec::from_iter(reports.iter().filter_map(|report| {
        Some(Row {
            report,
            resource,
            limit: report.quota.limit(resource)?,
        })
    }));
    let mut unknown = Vec::new();
    if !paths.is_empty() {
        let find = |path: &&str| {
            let row = rows
                .iter()
                .find(|it| Path::new(&it.report.quota.path) == Path::new(path));
            row.copied().ok_or_else(|| {
                failed(format!(
                    "{path} has no limit on {}: omit the path to list all",
                    resource.name()
                ))
            })
        };
        unknown.extend(paths.iter().filter_map(|it| find(it).err()));
        rows = paths.iter().flat_map(find).collect();
        if rows.is_empty() {
            return Err(unknown.swap_remove(0));
        }
    }
    let used = match resource {
        Resource::Bytes => "Used",
        Resource::Objects => "Files       Dirs",
    };
    let heading = line([
        "Path",
        "Hard-limit",
        "Soft-limit",
        used,
        "Available",
        "Soft-limit exceeded?",
        "Hard-limit exceeded?",
    ]);
    let mut text = match rows.is_empty() {
        true => format!("quota: No quota configured on volume {name}\n"),
        false => format!("{heading}{}\n", "-".repeat(heading.len() - 1)),
    };
    text.extend(rows.iter().map(Row::text));
    for report in rows
        .iter()
        .map(|it| it.report)
        .filter(|it| it.state != "active")
    {
        Dialect::current().add_note(
            &mut text,
            &format!(
                "The directory {} is in the state '{}', so {}.",
                escape_controls(&report.quota.path),
                report.state,
                match report.quota.state() {
                    QuotaState::QuotaMissing =>
                        "nothing is limited: set its limit again, or remove the quota",
                    QuotaState::QuotaDeleting =>
                        "its files will be removed: to keep what is left, remove its quota",
                    QuotaState::QuotaActive | QuotaState::QuotaScanning => "its usage is not exact",
                }
            ),
        );
    }
    let json = json!({ "quotas": Vec::from_iter(rows.iter().map(Row::json)) });
    // Tools would take a listed limit for an enforced one.
    rows.retain(|it| it.report.quota.state() != QuotaState::QuotaMissing);
    let report = Report::new(text, json)
        .with_xml(Element::new("volQuota").children(rows.iter().map(Row::xml)));
    unknown.iter().for_each(|it| print_status(&it.0));
    Ok(if unknown.is_empty() {
        report
    } else {
        report.unhealthy()
    })
}

fn line([path, hard, soft, used, available, over_soft, over_hard]: [&str; 7]) -> String {
    format!(
        "{path:40} {hard:>10} {soft:>14} {used:>18} {available:>10} {over_soft:>21} \
         {over_hard:>21}\n"
    )
}

#[derive(Clone, Copy)]
struct Row<'a> {
    report: &'a QuotaReport,
    resource: Resource,
    limit: Limit,
}

impl Row<'_> {
    fn available(&self) -> u64 {
        self.limit
            .hard
            .saturating_sub(self.report.usage.of(self.resource))
    }

    fn reaches(&self, limit: u64) -> &'static str {
        if self.report.usage.of(self.resource) >= limit {
            "Yes"
        } else {
            "No"
        }
    }

    fn text(&self) -> String {
        let (usage, limit) = (self.report.usage, self.limit);
        let (amount, used): (fn(u64) -> String, _) = match self.resource {
            Resource::Bytes => (format_bytes, format_bytes(usage.bytes)),
            Resource::Objects => (
                |it| it.to_string(),
                format!("{} {:>10}", usage.files, usage.directories),
            ),
        };
        let soft = format!("{}%({})", limit.soft_percent, amount(limit.soft()));
        line([
            &escape_controls(&self.report.quota.path),
            &amount(limit.hard),
            &soft,
            &used,
            &amount(self.available()),
            self.reaches(limit.soft()),
            self.reaches(limit.hard),
        ])
    }

    fn json(&self) -> serde_json::Value {
        let QuotaReport {
            quota,
            usage,
            state,
        } = self.report;
        json!({
            "path": quota.path, "state": state, "limit": self.limit.hard, "soft_limit": self.limit.soft(),
            "bytes": usage.bytes, "files": usage.files, "directories": usage.directories,
        })
    }

    fn xml(&self) -> Element {
        let (usage, limit) = (self.report.usage, self.limit);
        let element = Element::new("limit")
            .field("path", &self.report.quota.path)
            .field("hard_limit", limit.hard)
            .field("soft_limit_percent", format!("{}%", limit.soft_percent))
            .field("soft_limit_value", limit.soft());
        let element = match self.resource {
            Resource::Bytes => element
                .field("used_space", usage.bytes)
                .field("avail_space", self.available()),
            Resource::Objects => element
                .field("file_count", usage.files)
                .field("dir_count", usage.directories)
                .field("available", self.available()),
        };
        element
            .field("sl_exceeded", self.reaches(limit.soft()))
            .field("hl_exceeded", self.reaches(limit.hard))
    }
}
