//! Keeps the snapshots of a schedule below its limit of space, by deleting the oldest.
//!
//! A deletion often frees nothing, because an older snapshot needs the same data. So the replica
//! sets say what each would free, and nothing is deleted unless that is enough.

use std::time::Duration;

use mortar_admin_common::snapshots::space::Space;
use mortar_admin_common::snapshots::timetable::Timetable;
use mortar_admin_common::wall_clock::now_secs;
use mortar_proto::data::FolderList;
use mortar_proto::registry::change_snapshots::What;
use mortar_proto::registry::{Schedule, Snapshot, SwapSchedule, Volume};

use crate::commands::{AdminService, Refusal};

/// A younger snapshot is never deleted for its space.
const AGE_SECS_MIN: i64 = 86_400;

/// Returns the snapshots of `schedule`, oldest first. An earlier schedule of that name may have left
/// some of another directory.
fn snapshots_of<'a>(volume: &'a Volume, schedule: &Schedule) -> Vec<&'a Snapshot> {
    let all = volume.ready_snapshots();
    let mut own = Vec::from_iter(all.filter(|it| it.schedule == schedule.name));
    if let Some(newest) = own.last().copied() {
        own.retain(|it| it.has_scope_of(newest));
    }
    own
}

/// Returns whether `snapshot` is a day old. The clock may have jumped, so the `newer` snapshots of
/// `schedule` must also be as many as it takes in that day.
fn is_old(snapshot: &Snapshot, newer: usize, schedule: &Schedule) -> bool {
    let day = Duration::from_secs(AGE_SECS_MIN.unsigned_abs());
    newer > 0
        && now_secs() - snapshot.created_secs >= AGE_SECS_MIN
        && Timetable::of(schedule)
            .is_ok_and(|it| it.count_within(snapshot.created_secs, day, newer + 1) <= newer)
}

impl AdminService {
    /// Returns whether the snapshots of `schedule` exceeded its limit when the replica sets last
    /// measured them.
    pub(super) async fn seems_above_limit(&self, volume: &Volume, schedule: &Schedule) -> bool {
        let bricks = self.volume_status(&volume.name).await.bricks;
        let mut folders = Vec::from_iter(
            snapshots_of(volume, schedule)
                .iter()
                .map(|it| it.folder().id),
        );
        folders.dedup();
        let measured = bricks.iter().flat_map(|it| &it.snapshot_bytes);
        let own = measured.filter(|it| folders.contains(it.0));
        own.map(|it| it.1).sum::<u64>() > schedule.bytes_max
    }

    /// Deletes the oldest snapshots of `schedule`, if that gets it below its limit. Otherwise records
    /// that it exceeds the limit.
    pub(super) async fn enforce_limit(
        &self,
        name: &str,
        schedule: &Schedule,
    ) -> Result<(), Refusal> {
        let volume = self.current_volume(name).await?;
        let own = snapshots_of(&volume, schedule);
        let with_newer = own.iter().copied().zip((0..own.len()).rev());
        let old = with_newer.filter(|(it, newer)| is_old(it, *newer, schedule));
        let expendable = Vec::from_iter(
            old.map(|it| it.0)
                .filter(|it| self.registry.view().may_delete(it)),
        );
        let ids = Vec::from_iter(expendable.iter().map(|it| it.id));
        let lists: Vec<FolderList> = self.measure_snapshots(&volume, &ids).await;
        let space = Space::new(&volume, &lists, &ids);
        let unknown = || Refusal::new("a replica set has not measured the snapshots");
        let used = space.of_all(own.iter().copied()).ok_or_else(unknown)?;
        let mut doomed = None;
        for count in 0..=expendable.len() {
            let freed = space.freed_by(&expendable[..count]).ok_or_else(unknown)?;
            if used.saturating_sub(freed) <= schedule.bytes_max {
                doomed = Some(ids[..count].to_vec());
                break;
            }
        }
        let new = Schedule {
            exceeds_limit: doomed.is_none(),
            ..schedule.clone()
        };
        if let Some(ids) =
            doomed.filter(|it| !it.is_empty() && volume.schedules().contains(schedule))
        {
            tracing::info!(
                volume = name,
                schedule = schedule.name,
                count = ids.len(),
                "deleting the oldest snapshots of a schedule that exceeds its limit of space"
            );
            self.delete_after_readers(name, ids).await?;
        }
        if new != *schedule {
            let (old, new) = (Some(schedule.clone()), Some(new));
            self.change_snapshots(name, What::Schedule(SwapSchedule { old, new }))
                .await?;
        }
        Ok(())
    }
}
