//! The times of a snapshot schedule: a crontab(5) expression in a time zone.
//!
//! A change of the clocks is handled as by cron(8). A schedule with fixed hours runs once in an hour
//! that is repeated, and right after one that is skipped. The rules of a zone are those of the host's
//! zone files.

use std::time::Duration;

use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use jiff::civil::DateTime;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{SignedDuration, Timestamp};
use mortar_proto::registry::Schedule;

const DAY_MINUTES: i64 = 24 * 60;
const CRON_BYTES_MAX: usize = 255;
/// Cron abbreviates these names to three letters.
const WEEKDAYS: [&str; 7] = [
    "sunday",
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
];
const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];

/// The times at which a schedule is due.
pub struct Timetable {
    cron: Cron,
    zone: TimeZone,
    has_fixed_hours: bool,
}

/// Splits a schedule as people write it into the expression to store, and the time zone of a
/// leading `CRON_TZ=ZONE`. Accepts `daily` for `@daily`, `@midnight`, and `sunday` for `sun`.
pub fn normalize(text: &str) -> (String, Option<&str>) {
    let mut words = text.split_whitespace().peekable();
    let zone_of = |word: &'_ str| word.starts_with("CRON_TZ=") || word.starts_with("TZ=");
    let zone = words
        .next_if(|it| zone_of(it))
        .and_then(|it| Some(it.split_once('=')?.1));
    let words = Vec::from_iter(words);
    let cron = match words[..] {
        [word] => match word.trim_start_matches('@').to_ascii_lowercase().as_str() {
            "midnight" => "@daily".to_owned(),
            name @ ("hourly" | "daily" | "weekly" | "monthly" | "yearly" | "annually") => {
                format!("@{name}")
            }
            _ => word.to_owned(),
        },
        _ => WEEKDAYS
            .iter()
            .chain(&MONTHS)
            .fold(words.join(" "), |line, name| {
                match line.to_ascii_lowercase() {
                    lower if name.len() > 3 && lower.contains(name) => {
                        lower.replace(name, &name[..3])
                    }
                    _ => line,
                }
            }),
    };
    (cron, zone)
}

/// Returns whether cron(8) needs both the day of the month and the day of the week of `cron` to
/// match, although neither is `*`. It does if one begins with `*`.
pub fn needs_both_days(cron: &str) -> bool {
    match Vec::from_iter(cron.split_whitespace())[..] {
        [_, _, day, _, weekday] => {
            [day, weekday].iter().all(|it| *it != "*")
                && [day, weekday].iter().any(|it| it.starts_with('*'))
        }
        _ => false,
    }
}

impl Timetable {
    /// Parses the times of `schedule`. The error is a message for the administrator.
    pub fn of(schedule: &Schedule) -> Result<Self, String> {
        let zone = match schedule.time_zone.as_str() {
            "" => TimeZone::UTC,
            name => zone_named(name).ok_or_else(|| {
                format!(
                    "'{}' is not a time zone: give a name from 'timedatectl list-timezones', such \
                     as Europe/Paris",
                    name.escape_debug()
                )
            })?,
        };
        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed)
            .sloppy_ranges(true)
            .dom_and_dow(schedule.needs_both_days)
            .build();
        let cron = parser.parse(&in_strict_syntax(&schedule.cron)).ok();
        let cron = cron.filter(|_| schedule.cron.len() <= CRON_BYTES_MAX);
        let hours = schedule.cron.split_whitespace().nth(1);
        Ok(Timetable {
            cron: cron.ok_or_else(|| invalid(&schedule.cron))?,
            zone,
            has_fixed_hours: schedule.cron != "@hourly"
                && hours.is_none_or(|it| !it.starts_with('*')),
        })
    }

    /// Returns the name of the time zone.
    pub fn zone(&self) -> &str {
        self.zone.iana_name().unwrap_or("UTC")
    }

    /// Formats `secs`, in seconds since 1970, as a date and a minute in the time zone.
    pub fn format(&self, secs: i64) -> String {
        self.local(secs).strftime("%Y-%m-%d %H:%M").to_string()
    }

    /// Returns the latest due time within the day up to `now_secs`, in seconds since 1970.
    pub fn last_due(&self, now_secs: i64) -> Option<i64> {
        let mut minutes = (0..DAY_MINUTES).map(|ago| (now_secs / 60 - ago) * 60);
        minutes.find(|it| self.is_due(*it))
    }

    /// Returns the first due time after `secs`, or `None` if there is none.
    pub fn next_due(&self, secs: i64) -> Option<i64> {
        let within_a_day = |from: i64| {
            let mut minutes = (1..=DAY_MINUTES).map(|ahead| (from / 60 + ahead) * 60);
            minutes.find(|it| self.is_due(*it))
        };
        within_a_day(secs).or_else(|| {
            let local = self.local(secs + DAY_MINUTES * 60);
            let next = self.cron.find_next_occurrence(&local, false).ok()?;
            // The offset of the time zone may differ by some hours then.
            let estimate = secs + DAY_MINUTES * 60 + next.duration_since(local).as_secs();
            within_a_day(secs.max(estimate - DAY_MINUTES * 30))
        })
    }

    /// Returns how many due times lie in the `period` that begins with the first one after
    /// `now_secs`. Counts up to `limit`.
    pub fn count_within(&self, now_secs: i64, period: Duration, limit: usize) -> usize {
        let first = self.next_due(now_secs);
        let times = std::iter::successors(first, |it| self.next_due(*it));
        // Local times, so that a change of the clocks does not add a day's snapshot.
        let start = self.local(first.unwrap_or_default());
        let is_within = |it: &i64| {
            Duration::try_from(self.local(*it).duration_since(start)).unwrap_or_default() < period
        };
        times.take(limit).take_while(is_within).count()
    }

    fn local(&self, secs: i64) -> DateTime {
        let utc = Timestamp::from_second(secs).unwrap_or_default();
        self.zone.to_datetime(utc)
    }

    fn is_due(&self, secs: i64) -> bool {
        let matches = |it: DateTime| self.cron.is_time_matching(&it).unwrap_or(false);
        let local = self.local(secs);
        if !self.has_fixed_hours {
            return matches(local);
        }
        let skipped = local.duration_since(self.local(secs - 60)).as_mins().max(1);
        let first = self.zone.to_ambiguous_timestamp(local).earlier();
        first.is_ok_and(|it| it.as_second() == secs)
            && (0..skipped).any(|ago| matches(local.saturating_sub(SignedDuration::from_mins(ago))))
    }
}

/// Returns the zone `name` from the host's zone files, or else from the built-in copy: some
/// distributions leave out names such as `US/Eastern`.
fn zone_named(name: &str) -> Option<TimeZone> {
    let zone = jiff::tz::db().get(name);
    let zone = zone.or_else(|_| TimeZoneDatabase::bundled().get(name));
    zone.ok().filter(|it| !it.is_unknown())
}

/// Rewrites the loose forms that stored schedules may have, and that the parser refuses or reads in
/// another way: `?`, a name in any field, a stray comma or `L`, and a step from a single weekday.
fn in_strict_syntax(cron: &str) -> String {
    const DAY: usize = 2;
    const WEEKDAY: usize = 4;
    if cron.starts_with('@') {
        return cron.to_owned();
    }
    let lower = cron.to_ascii_lowercase();
    let numbered = (0..).zip(WEEKDAYS).chain((1..).zip(MONTHS)).fold(
        lower.replace('?', "*").replace("-sun", "-7"),
        |line, (number, name): (u8, _)| line.replace(&name[..3], &number.to_string()),
    );
    let fields = numbered
        .split_whitespace()
        .enumerate()
        .map(|(field, list)| {
            let items = list.split(',');
            let items = items.filter(|it| !it.is_empty() && (*it != "l" || field == DAY));
            let items = items.map(|item| match item.split_once('/') {
                Some((first, step)) if field == WEEKDAY && first.parse::<u8>().is_ok() => {
                    format!("{first}-7/{step}")
                }
                _ => item.to_owned(),
            });
            Vec::from_iter(items).join(",")
        });
    Vec::from_iter(fields).join(" ")
}

/// Returns the message that `cron` gives no due times.
pub fn invalid(cron: &str) -> String {
    format!(
        "'{}' is not a schedule: give the five fields of crontab(5) in quotes, for a time that \
         occurs, such as '0 * * * *'",
        cron.escape_debug()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2027-01-01 00:00 UTC.
    const NEW_YEAR: i64 = 1_798_761_600;
    const DAY: i64 = 86_400;

    fn timetable(text: &str) -> Timetable {
        let (cron, zone) = normalize(text);
        let schedule = Schedule {
            needs_both_days: needs_both_days(&cron),
            time_zone: zone.unwrap_or_default().to_owned(),
            cron,
            ..Schedule::default()
        };
        Timetable::of(&schedule).unwrap()
    }

    fn next_times(text: &str, after: i64) -> Vec<String> {
        let times = timetable(text);
        let all = std::iter::successors(times.next_due(after), |it| times.next_due(*it));
        all.take(3).map(|it| times.format(it)).collect()
    }

    #[test]
    fn words_and_days_mean_what_they_do_in_cron() {
        for daily in ["@midnight", "daily", "@DAILY"] {
            assert_eq!(next_times(daily, NEW_YEAR)[0], "2027-01-02 00:00");
        }
        assert_eq!(
            next_times("0 2 * * Sunday", NEW_YEAR)[0],
            "2027-01-03 02:00"
        );
        assert_eq!(
            next_times("0 0 */2 * 1", NEW_YEAR),
            ["2027-01-11 00:00", "2027-01-25 00:00", "2027-02-01 00:00"]
        );
        assert_eq!(
            next_times("0 0 2 * 1", NEW_YEAR)[..2],
            ["2027-01-02 00:00", "2027-01-04 00:00"]
        );
        assert_eq!(
            next_times("0 0 29 february *", NEW_YEAR)[0],
            "2028-02-29 00:00"
        );
        assert_eq!(timetable("0 0 30 2 *").next_due(NEW_YEAR), None);
    }

    #[test]
    fn a_change_of_the_clocks_neither_skips_nor_repeats_a_nightly_snapshot() {
        let nightly = "CRON_TZ=europe/paris 30 2 * * *";
        assert_eq!(
            next_times(nightly, NEW_YEAR + 85 * DAY),
            ["2027-03-27 02:30", "2027-03-28 03:00", "2027-03-29 02:30"]
        );
        assert_eq!(
            next_times(nightly, NEW_YEAR + 302 * DAY),
            ["2027-10-30 02:30", "2027-10-31 02:30", "2027-11-01 02:30"]
        );
        assert_eq!(
            next_times("TZ=Europe/Paris 30 * * * *", NEW_YEAR + 303 * DAY),
            ["2027-10-31 02:30", "2027-10-31 02:30", "2027-10-31 03:30"]
        );
    }

    #[test]
    fn loose_forms_keep_their_times() {
        for (loose, strict) in [
            ("0 ? * ? *", "0 * * * *"),
            ("0, 0 * * 1,L", "0 0 * * 1"),
            ("0 0 * mon jan", "0 0 * 1 1"),
            ("5/20 0 * * *", "5,25,45 0 * * *"),
            ("0 0 * * Mon/2", "0 0 * * 0,1,3,5"),
            ("0 0 * * sat-sun", "0 0 * * 0,6"),
        ] {
            let times = next_times(loose, NEW_YEAR);
            assert_eq!(times, next_times(strict, NEW_YEAR), "{loose}");
        }
        assert_eq!(next_times("0 0 L * *", NEW_YEAR)[0], "2027-01-31 00:00");
    }

    #[test]
    fn zones_are_found_in_any_case_and_by_their_old_names() {
        assert_eq!(timetable("TZ=us/eastern daily").zone(), "US/Eastern");
        assert_eq!(timetable("daily").zone(), "UTC");
        assert!(zone_named("Etc/Unknown").is_none() && zone_named("Paris").is_none());
    }

    #[test]
    fn a_period_is_converted_to_a_number_of_snapshots() {
        let fortnight = Duration::from_secs(14 * DAY as u64);
        for (cron, count) in [
            ("TZ=Europe/Paris daily", 14),
            ("weekly", 2),
            ("hourly", 300),
        ] {
            let counted = timetable(cron).count_within(NEW_YEAR + 80 * DAY, fortnight, 300);
            assert_eq!(counted, count, "{cron}");
        }
    }
}
