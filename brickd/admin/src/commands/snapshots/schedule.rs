//! Takes snapshots at the times of a cron expression, and keeps the newest of them.
//!
//! A snapshot's name holds its due time, so a failover adds no duplicate. Old ones expire by count, after a
//! success. If they expired by age, a wrong clock or a long outage would delete them all.
//! If a full disk refuses the new one, the oldest expires all the same, unless it is the last. That may be what makes room.

use chrono::DateTime;
use croner::Cron;
use mortar_proto::registry::change_snapshots::What;
use mortar_proto::registry::{Schedule, Snapshot, SwapSchedule};

use super::create::{IS_FULL, check_name};
use crate::commands::wall_clock::{format_time, now_secs};
use crate::commands::{AdminService, Refusal};

/// A due time that was missed for longer is skipped.
const CATCH_UP_MINUTES: i64 = 24 * 60;
const CRON_BYTES_MAX: usize = 255;

/// Appends a time to a snapshot's name, as GlusterFS does.
pub fn with_timestamp(name: &str, secs: i64) -> String {
    format!("{name}_GMT-{}", format_time(secs, "%Y.%m.%d-%H.%M.%S"))
}

fn name_at(schedule: &Schedule, volume: &str, secs: i64) -> String {
    with_timestamp(&format!("Scheduled-{}-{volume}", schedule.name), secs)
}

/// Returns the most recent time that matches the schedule `cron`, in seconds since 1970. Returns
/// `None` if there was none within the last day.
fn last_due(cron: &Cron) -> Option<i64> {
    let minute = now_secs() / 60;
    let is_due = |secs: &i64| {
        DateTime::from_timestamp(*secs, 0)
            .is_some_and(|it| cron.is_time_matching(&it).unwrap_or(false))
    };
    (0..CATCH_UP_MINUTES)
        .map(|ago| (minute - ago) * 60)
        .find(is_due)
}

/// Returns the latest scheduled time of `schedule`, in seconds since 1970, if its snapshot has not
/// been taken yet. Returns `None` if it has, or if no scheduled time lies within the last day.
pub(super) fn owed(schedule: &Schedule) -> Option<i64> {
    last_due(&Cron::new(&schedule.cron).parse().ok()?).filter(|it| *it != schedule.done_secs)
}

impl AdminService {
    /// Validates the snapshot schedule `new` for the volume `name`, and returns the form to store.
    pub(super) async fn check_schedule(
        &self,
        name: &str,
        new: Schedule,
    ) -> Result<Schedule, Refusal> {
        check_name(&new.name).and(check_name(&name_at(&new, name, 0)))?;
        let now = DateTime::from_timestamp(now_secs(), 0).unwrap_or_default();
        let is_valid = |cron: &Cron| {
            new.cron.len() <= CRON_BYTES_MAX && cron.find_next_occurrence(&now, false).is_ok()
        };
        let Some(cron) = Cron::new(&new.cron).parse().ok().filter(is_valid) else {
            return Err(Refusal(format!(
                "'{}' is not a schedule: give the five fields of crontab(5) in quotes, for a time \
                 that occurs, such as '0 * * * *'",
                new.cron.escape_debug()
            )));
        };
        let volume = self.current_volume(name).await?;
        self.snapshot_quota(&volume, &new.path).await?;
        let others = volume
            .schedules()
            .iter()
            .filter(|it| it.path == new.path && it.name != new.name)
            .map(|it| it.keep as usize)
            .sum::<usize>();
        let room = self
            .registry
            .view()
            .snapshot_settings
            .unwrap_or_default()
            .hard_limit_of(&volume)
            .saturating_sub(others + 1);
        if !(1..=room).contains(&(new.keep as usize)) {
            return Err(Refusal(format!(
                "snap-max-hard-limit and the other schedules leave room for {room} snapshots: keep at least 1, and no more than that"
            )));
        }
        self.check_first_snapshot(name, false).await?;
        Ok(Schedule {
            done_secs: last_due(&cron).unwrap_or(0),
            failure: String::new(),
            ..new
        })
    }

    /// Takes the snapshot of `schedule` for the time `due`, deletes the expired ones, and records the outcome.
    pub(super) async fn run_schedule(
        &self,
        name: &str,
        schedule: Schedule,
        due: i64,
    ) -> Result<(), Refusal> {
        let outcome = self.take_and_expire(name, &schedule, due).await;
        let new = match &outcome {
            Ok(()) => Schedule {
                done_secs: due,
                failure: String::new(),
                ..schedule.clone()
            },
            Err(why) => Schedule {
                failure: why.to_string(),
                ..schedule.clone()
            },
        };
        if new != schedule {
            self.change_snapshots(
                name,
                What::Schedule(SwapSchedule {
                    old: Some(schedule),
                    new: Some(new),
                }),
            )
            .await?;
        }
        outcome
    }

    async fn take_and_expire(
        &self,
        name: &str,
        schedule: &Schedule,
        due: i64,
    ) -> Result<(), Refusal> {
        let wanted = Snapshot {
            name: name_at(schedule, name, due),
            path: schedule.path.clone(),
            schedule: schedule.name.clone(),
            ..Snapshot::default()
        };
        let volume = self.current_volume(name).await?;
        let keep = schedule.keep as usize;
        let mut outcome = Ok(());
        if volume.ready_snapshots().all(|it| it.name != wanted.name) {
            outcome = self.create_snapshot(name, &wanted).await.map(drop);
        }
        match &outcome {
            Ok(()) => self.expire(name, schedule, due, keep).await?,
            Err(Refusal(why)) if why.contains(IS_FULL) => {
                self.expire(name, schedule, schedule.done_secs, keep.max(2) - 1)
                    .await?
            }
            Err(_) => {}
        }
        outcome
    }

    /// Deletes the snapshots that `schedule` has taken, except for the `keep` newest. Considers
    /// only snapshots of the same directory as the one taken for the scheduled time `due`.
    async fn expire(
        &self,
        name: &str,
        schedule: &Schedule,
        due: i64,
        keep: usize,
    ) -> Result<(), Refusal> {
        let volume = self.current_volume(name).await?;
        let Some(model) = volume
            .ready_snapshots()
            .find(|it| it.name == name_at(schedule, name, due))
            .filter(|_| volume.schedules().contains(schedule))
        else {
            return Ok(());
        };
        let expired = Vec::from_iter(
            volume
                .ready_snapshots()
                .rev()
                .filter(|it| it.schedule == schedule.name && it.has_scope_of(model))
                .skip(keep)
                .filter(|it| self.registry.view().user_of(it).is_none())
                .map(|it| it.id),
        );
        self.delete_snapshots(name, expired).await.map(drop)
    }
}
