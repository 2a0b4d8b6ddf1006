//! `snapshot schedule`.

use mortar_admin_common::snapshots::schedule::json_of;
use mortar_admin_common::snapshots::timetable::{self, Timetable};
use mortar_admin_common::wall_clock::now_secs;
use mortar_common::values;
use mortar_proto::control::volume_snapshot_request::What;
use mortar_proto::registry::{Schedule, View, Volume};
use mortar_proto::snapshots::PER_SCOPE_MAX;
use serde_json::{Value, json};

use super::listing::directory;
use super::{send, volumes};
use crate::format::{format_bytes, table};
use crate::grammar::ScheduleCommand;
use crate::session::Session;
use crate::{Failure, Report};

const SUCCESS: &str = "snapshot schedule: success";

/// Runs a subcommand of `snapshot schedule`.
pub async fn run(
    view: &View,
    command: ScheduleCommand,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    match command {
        ScheduleCommand::List { volume } => return Ok(list(&volumes(view, volume.as_deref())?)),
        ScheduleCommand::Add {
            job,
            cron,
            volume,
            keep,
            time_zone,
            max_space,
            directory,
        } => {
            let schedule = Schedule {
                name: job,
                path: directory.unwrap_or_default(),
                bytes_max: max_space
                    .as_deref()
                    .map(space_limit)
                    .transpose()?
                    .unwrap_or(0),
                ..with_times(&cron, time_zone.as_deref())?
            };
            return add(schedule, &keep, &volume, session).await;
        }
        ScheduleCommand::Delete { job, volume } => {
            _ = send(session, &volume, What::DeleteSchedule(job)).await?
        }
        ScheduleCommand::Standard { volume } => {
            let existing = volumes(view, Some(&volume))?[0].schedules();
            for (job, keep) in [("hourly", 24), ("daily", 7)] {
                let schedule = Schedule {
                    name: job.to_owned(),
                    cron: format!("@{job}"),
                    keep,
                    ..Schedule::default()
                };
                if existing.iter().all(|it| it.name != job) {
                    send(session, &volume, What::AddSchedule(schedule)).await?;
                }
            }
        }
    }
    Ok(Report::message(SUCCESS))
}

fn space_limit(text: &str) -> Result<u64, Failure> {
    let invalid = || {
        Failure(format!(
            "'{}' is not a limit of space: give a size such as 500GB",
            text.escape_debug()
        ))
    };
    values::bytes(text).filter(|it| *it > 0).ok_or_else(invalid)
}

/// Returns a schedule with the times of the cron line `text`, in `time_zone`.
fn with_times(text: &str, time_zone: Option<&str>) -> Result<Schedule, Failure> {
    let (cron, own_zone) = timetable::normalize(text);
    if own_zone
        .zip(time_zone)
        .is_some_and(|(one, other)| !one.eq_ignore_ascii_case(other))
    {
        return Err(Failure(
            "the schedule and --time-zone name different zones: give one".to_owned(),
        ));
    }
    let mut schedule = Schedule {
        time_zone: own_zone.or(time_zone).unwrap_or_default().to_owned(),
        needs_both_days: timetable::needs_both_days(&cron),
        cron,
        ..Schedule::default()
    };
    schedule.time_zone = match Timetable::of(&schedule).map_err(Failure)?.zone() {
        "UTC" => String::new(),
        zone => zone.to_owned(),
    };
    Ok(schedule)
}

/// Converts `keep`, a number or a duration, to a number of snapshots. They expire by count, so that
/// an outage or a wrong clock cannot delete them all.
fn count_of(keep: &str, times: &Timetable) -> Result<u32, Failure> {
    let invalid = |why| Failure(format!("--keep {} {why}", keep.escape_debug()));
    if let Ok(count) = keep.parse() {
        return Ok(count);
    }
    let period = values::duration(keep).filter(|_| keep.ends_with(char::is_alphabetic));
    let period =
        period.ok_or_else(|| invalid("is not valid: give a number, or a duration such as 14d"))?;
    let count = times.count_within(now_secs(), period, PER_SCOPE_MAX as usize + 1);
    // `6M` would be six minutes.
    match count <= 1 && keep.ends_with(['m', 'M']) {
        true => Err(invalid(
            "means minutes, and keeps a single snapshot: write 'months', or give a number",
        )),
        false => Ok(count as u32),
    }
}

async fn add(
    mut schedule: Schedule,
    keep: &str,
    volume: &str,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let times = Timetable::of(&schedule).map_err(Failure)?;
    let next = times.next_due(now_secs());
    let next = next.ok_or_else(|| Failure(timetable::invalid(&schedule.cron)))?;
    schedule.keep = count_of(keep, &times)?;
    let (count, next, zone) = (schedule.keep, times.format(next), times.zone());
    send(session, volume, What::AddExtendedSchedule(schedule)).await?;
    crate::print_status(&format!(
        "It keeps {count} snapshots, and takes the first at {next} ({zone})."
    ));
    Ok(Report::message(SUCCESS))
}

/// Returns the output of `snapshot schedule list`.
fn list(volumes: &[&Volume]) -> Report {
    let all = volumes
        .iter()
        .flat_map(|volume| volume.schedules().iter().map(move |it| (*volume, it)));
    let (mut rows, mut json) = (Vec::new(), Vec::new());
    for (volume, schedule) in all {
        let (state, times) = (json_of(volume, schedule), Timetable::of(schedule).ok());
        let time = |key: &str| match times.as_ref().zip(state[key].as_i64()) {
            Some((times, secs)) => times.format(secs),
            None => "-".to_owned(),
        };
        let failure = match schedule.failure.as_str() {
            "" if schedule.exceeds_limit => "exceeds its limit of space",
            failure => failure,
        };
        rows.push([
            schedule.name.clone(),
            schedule.cron.clone(),
            volume.name.clone(),
            directory(&schedule.path).to_owned(),
            schedule.keep.to_string(),
            Some(schedule.bytes_max)
                .filter(|it| *it != 0)
                .map_or("-".to_owned(), format_bytes),
            times.as_ref().map_or("-", Timetable::zone).to_owned(),
            time("last_secs"),
            time("next_secs"),
            failure.to_owned(),
        ]);
        json.push(state);
    }
    let headings = [
        "Schedule",
        "Times",
        "Volume",
        "Directory",
        "Keep",
        "Limit",
        "Zone",
        "Last",
        "Next",
        "Failure",
    ];
    Report::new(
        table(headings, &rows),
        json!({ "schedules": Value::from(json) }),
    )
}
