//! Takes snapshots at the times of a cron expression, and keeps the newest of them.
//!
//! A snapshot records its due time, so a failover adds no duplicate. Old ones expire by count, after a
//! success. If they expired by age, a wrong clock or a long outage would delete them all.
//! If a full disk refuses the new one, the oldest expires all the same, unless it is the last. That may be what makes room.

use mortar_admin_common::snapshots::check_name;
use mortar_admin_common::snapshots::schedule::with_timestamp;
use mortar_admin_common::snapshots::timetable::{self, Timetable};
use mortar_admin_common::wall_clock::now_secs;
use mortar_proto::registry::change_snapshots::What;
use mortar_proto::registry::{Schedule, Snapshot, SwapSchedule};

use super::create::IS_FULL;
use crate::commands::{AdminService, Refusal};

/// A snapshot that is later than this is named after its real time, at which Samba then shows it.
const PUNCTUAL_SECS: i64 = 60;

fn name_at(schedule: &Schedule, volume: &str, secs: i64) -> String {
    with_timestamp(&format!("Scheduled-{}-{volume}", schedule.name), secs)
}

/// Returns whether `schedule` has taken `snapshot` in `volume` for its time `due`.
fn is_for(snapshot: &Snapshot, schedule: &Schedule, volume: &str, due: i64) -> bool {
    snapshot.name == name_at(schedule, volume, due)
        || snapshot.schedule == schedule.name && snapshot.due_secs == due && due != 0
}

/// Returns the latest scheduled time of `schedule`, in seconds since 1970, if its snapshot has not
/// been taken yet. Returns `None` if it has, or if no scheduled time lies within the last day.
pub(super) fn owed(schedule: &Schedule) -> Option<i64> {
    let due = Timetable::of(schedule).ok()?.last_due(now_secs());
    due.filter(|it| *it != schedule.done_secs)
}

impl AdminService {
    /// Validates the snapshot schedule `new` for the volume `name`, and returns the form to store.
    pub(super) async fn check_schedule(
        &self,
        name: &str,
        new: Schedule,
    ) -> Result<Schedule, Refusal> {
        check_name(&new.name).and(check_name(&name_at(&new, name, 0)))?;
        let new = Schedule {
            needs_both_days: timetable::needs_both_days(&new.cron),
            ..new
        };
        let times = Timetable::of(&new).map_err(Refusal)?;
        if times.next_due(now_secs()).is_none() {
            return Err(Refusal(timetable::invalid(&new.cron)));
        }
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
            done_secs: times.last_due(now_secs()).unwrap_or(0),
            failure: String::new(),
            exceeds_limit: false,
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
        let is_late = now_secs() - due >= PUNCTUAL_SECS;
        let wanted = Snapshot {
            name: name_at(schedule, name, if is_late { now_secs() } else { due }),
            due_secs: if is_late { due } else { 0 },
            path: schedule.path.clone(),
            schedule: schedule.name.clone(),
            ..Snapshot::default()
        };
        let volume = self.current_volume(name).await?;
        let keep = schedule.keep as usize;
        let mut outcome = Ok(());
        if !volume
            .ready_snapshots()
            .any(|it| is_for(it, schedule, name, due))
        {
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

    /// Deletes the snapshots that `schedule` has taken, except for the held ones and the `keep` newest. Considers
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
            .find(|it| is_for(it, schedule, name, due))
            .filter(|_| volume.schedules().contains(schedule))
        else {
            return Ok(());
        };
        let expired = Vec::from_iter(
            volume
                .ready_snapshots()
                .rev()
                .filter(|it| it.schedule == schedule.name && it.has_scope_of(model))
                .filter(|it| !it.is_held)
                .skip(keep)
                .filter(|it| self.registry.view().may_delete(it))
                .map(|it| it.id),
        );
        self.delete_after_readers(name, expired).await.map(drop)
    }
}
