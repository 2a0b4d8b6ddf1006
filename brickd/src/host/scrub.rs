//! Starts scrubs on this host's primaries, on a schedule and for `volume heal V full`. A mismatch
//! that only an administrator can resolve becomes a conflict that keeps both versions.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use brickd_repair::heal::scrub::ScrubScope;
use brickd_repair::split_brain::survivor::{RemoteSurvivor, SurvivorOps};
use brickd_replica::Replica;
use brickd_replica::core::Role;
use brickd_replica::primary::scrub::{
    DataMismatch, KeepVersions, ScrubError, Scrubber, save_backup_version,
};
use mortar_common::placement::SetIndex;
use mortar_common::{BrickId, Gfid};
use mortar_proto::control::Coverage;
use mortar_proto::data::SplitBrainWork;
use mortar_proto::registry::Volume;
use tracing::warn;

use super::BrickHost;

/// Interval between scheduled scrub passes. A pass compares the objects that are new or due.
const PASS_INTERVAL: Duration = Duration::from_secs(86_400);
/// Delay of the first pass after a brickd start or a failover, when heals need the disks.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(3_600);
/// The same two times while some objects have no checksums.
const FIRST_COVERAGE_DELAY: Duration = Duration::from_secs(60);
const COVERAGE_INTERVAL: Duration = Duration::from_secs(3_600);
/// Minimum number of passes per scrub interval, which matters for short intervals.
const PASSES_PER_INTERVAL: u32 = 6;

/// For each local primary, the start and the maximum length of the wait for its next scheduled
/// scrub.
#[derive(Default)]
pub(super) struct Schedule(HashMap<BrickId, (Instant, Duration)>);

impl BrickHost {
    /// Starts a periodic scrub pass of `replica`'s set if one is due. Passes run at least daily,
    /// and each checks only the objects that were last checked more than `interval` ago
    /// (`features.scrub-freq`).
    ///
    /// A pass also gives checksums to the objects that have none, even if `interval` is `None` (scrubbing
    /// is off). Only resets the schedule unless `replica` is the primary of a set that is in sync.
    pub(super) fn scrub_if_due(&self, replica: &Arc<Replica>, interval: Option<Duration>) {
        let (me, (role, epoch)) = (replica.setting().me, replica.role());
        let coverage = replica.store().digests().map(|it| it.state().coverage());
        let is_partial = coverage == Some(Coverage::Partial);
        let can_verify =
            epoch.in_sync.len() > 1 || is_partial || coverage == Some(Coverage::Complete);
        let serves = role == Role::Primary && can_verify && replica.is_fully_replicated();
        let interval = interval.or(is_partial.then_some(Duration::MAX));
        let mut schedule = self.scrubs.lock();
        let Some(interval) = interval.filter(|_| serves) else {
            schedule.0.remove(&me);
            return;
        };
        let (since, wait) = *schedule
            .0
            .entry(me)
            .or_insert((mortar_sys::now(), FIRST_PASS_DELAY));
        let wait = match wait {
            _ if !is_partial => wait,
            FIRST_PASS_DELAY => FIRST_COVERAGE_DELAY,
            _ => COVERAGE_INTERVAL,
        };
        if since.elapsed() >= wait.min(interval / PASSES_PER_INTERVAL) {
            schedule.0.insert(me, (mortar_sys::now(), PASS_INTERVAL));
            drop(schedule);
            self.scrub(replica, ScrubScope::Due(interval));
        }
    }

    /// Starts a background scrub, which compares the data of the replicas in `replica`'s set.
    /// `scope` selects all objects (a full scrub) or only those due for a check (a periodic scrub).
    /// Does nothing unless `replica` is the primary and all replicas are in sync.
    ///
    /// If a scrub is already running, a new periodic scrub is skipped. A new full scrub cancels a
    /// running periodic scrub, but queues behind a running full scrub.
    pub(super) fn scrub(&self, replica: &Arc<Replica>, scope: ScrubScope) {
        let Some(host) = self.this.upgrade() else {
            return;
        };
        let replica = Arc::clone(replica);
        let spawned = mortar_sys::spawn("scrub", move || {
            if let Some(scrubber) = replica.scrubs().begin(scope) {
                scrubber.run(&*host);
            }
        });
        if let Err(error) = spawned {
            warn!(
                %error,
                "cannot spawn the scrub thread, so this comparison of the replicas' data does not \
                 run"
            );
        }
    }
}

impl KeepVersions for BrickHost {
    fn keep(&self, scrubber: &Scrubber<'_>, differing: &DataMismatch) -> Result<(), ScrubError> {
        let setting = scrubber.replica().setting();
        let (volume, set) = (&setting.volume_name, SetIndex(setting.set));
        let layout = self.registry.view().volumes.get(volume).map(Volume::layout);
        // Only the set that holds the versions directory tracks conflicts.
        let layout = layout
            .and_then(Result::ok)
            .filter(|it| it.home_of(Gfid::SPLIT) == set);
        let layout = layout.ok_or(ScrubError::NoVersions)?;
        let session = self.open_session_to_set(volume, set).map_err(|error| {
            warn!(
                volume,
                error,
                "scrub: cannot open a client session to the volume, so a file whose replicas \
                 differ is not marked as a conflict (both versions saved for the administrator \
                 to choose from)"
            );
            ScrubError::Changed
        })?;
        let ops = RemoteSurvivor(Arc::clone(&session));
        let kept = save_backup_version(
            scrubber,
            SurvivorOps::new(&ops, SplitBrainWork::Resolve),
            differing,
            &layout,
        );
        session.close();
        kept?;
        // The file now returns EIO, so no client can modify it while the replicas are made
        // identical.
        scrubber.overwrite_from_primary(differing)
    }
}
