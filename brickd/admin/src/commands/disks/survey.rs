//! Collects what the planner needs: the reports of all hosts, and what the registry's leader remembers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use brickd_planner::{SetId, Size, Survey, Timers};
use mortar_admin_common::geo_status;
use mortar_proto::control::DiskState;
use mortar_proto::control::local_disk_request::What;
use mortar_proto::data::DiskSpace;
use mortar_proto::registry::{GeoSession, View};
use mortar_sys::task::join_all;

use super::add::request_of;
use crate::commands::AdminService;
use crate::commands::generations::mask_other_generations;

/// A size is measured again after this long, or after this many times as long as its count took.
const SIZE_AGE_MIN: Duration = Duration::from_secs(60);
const SIZE_AGE_FACTOR: u32 = 10;
/// A size that nobody has needed for this long after that is forgotten.
const SIZE_TTL: Duration = Duration::from_secs(10 * 60);
/// How long a disk on which a brick could not be created gets none.
const REFUSAL_TTL: Duration = Duration::from_secs(2 * 60);

struct Measurement {
    space: DiskSpace,
    stale_at: Instant,
}

/// What a leader has learned in its term.
#[derive(Default)]
pub(in crate::commands) struct PlannerMemory {
    pub(super) timers: Timers,
    sizes: BTreeMap<SetId, Measurement>,
    /// By disk: when and why it has refused a brick.
    refusals: BTreeMap<u64, (Instant, String)>,
}

impl PlannerMemory {
    pub(super) fn record_size(&mut self, set: SetId, space: DiskSpace, took: Duration) {
        let stale_at = mortar_sys::now() + SIZE_AGE_MIN.max(took * SIZE_AGE_FACTOR);
        self.sizes.insert(set, Measurement { space, stale_at });
    }

    pub(super) fn forget_size(&mut self, set: &SetId) {
        self.sizes.remove(set);
    }

    pub(super) fn record_refusal(&mut self, disk: u64, why: String) {
        self.refusals.insert(disk, (mortar_sys::now(), why));
    }

    fn add_to(&mut self, survey: &mut Survey) {
        let now = mortar_sys::now();
        self.sizes.retain(|_, it| now < it.stale_at + SIZE_TTL);
        self.refusals.retain(|_, it| now < it.0 + REFUSAL_TTL);
        let size = |it: &Measurement| Size {
            space: it.space,
            is_stale: now >= it.stale_at,
        };
        survey.sizes = self
            .sizes
            .iter()
            .map(|(id, it)| (id.clone(), size(it)))
            .collect();
        for (disk, (_, why)) in &self.refusals {
            let state = survey.disks.get_mut(disk);
            state.into_iter().for_each(|it| it.problem.clone_from(why));
        }
    }
}

impl AdminService {
    /// Asks all hosts for the state of their bricks and disks.
    pub(super) async fn survey(&self, view: &View) -> Survey {
        let (bricks, disks) = tokio::join!(self.brick_states(view, ""), self.disk_states(view));
        let is_late = |it: &GeoSession| {
            geo_status::is_behind(it)
                && it
                    .report
                    .as_ref()
                    .is_some_and(|it| it.running.is_some() && it.failure.is_empty())
        };
        let late = view
            .volumes
            .values()
            .filter(|it| it.geo_sessions().iter().any(is_late));
        let mut survey = Survey {
            bricks: mask_other_generations(
                view,
                bricks,
                &self.registry.peers_in_other_generation(),
            ),
            disks,
            sizes: BTreeMap::new(),
            late_volumes: late.map(|it| it.name.clone()).collect(),
            voters: self.registry.voters(),
        };
        self.planner.lock().add_to(&mut survey);
        survey
    }

    /// Returns the states of the disks whose hosts reply, by id.
    pub(super) async fn disk_states(&self, view: &View) -> HashMap<u64, DiskState> {
        let hosts = BTreeSet::from_iter(view.disks().map(|it| it.peer));
        let hosts = hosts.iter().filter_map(|it| view.peers.get(it));
        let replies =
            join_all(hosts.map(|it| self.disks_on(it, request_of(What::Report(true))))).await;
        let states = replies.into_iter().flatten().flat_map(|it| it.disks);
        states.map(|it| (it.id, it)).collect()
    }
}
