//! Starts scrubs on this host's primaries, on a schedule and for `volume heal V full`. A mismatch
//! that only an administrator can resolve becomes a conflict that keeps both versions.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::ids::GfidGenerator;
use mortar_common::placement::{Layout, SetIndex, name_slot};
use mortar_common::{BrickId, FsError, Gfid};
use mortar_proto::data::{Object, RenameMode, SplitWork};
use mortar_proto::registry::Volume;
use tracing::{info, warn};

use super::BrickHost;
use crate::heal::scrub::ScrubScope;
use crate::replica::Replica;
use crate::replica::core::Role;
use crate::replica::primary::scrub::{DataMismatch, KeepVersions, ScrubError, Scrubber};
use crate::split::stage::apply_metadata;
use crate::split::survivor::{Dentry, RemoteSurvivor, SurvivorOps};
use crate::split::version::Version;

/// Index of the replica whose version is saved. The scrub compares only that replica and the
/// primary.
const OTHER_REPLICA: usize = 1;
/// Bytes copied per request when saving a version.
const CHUNK_BYTES: u64 = 512 << 10;
/// Maximum number of attempts to copy a file that changes during the copy.
const ATTEMPTS_MAX: u32 = 5;

/// Interval between scheduled scrub passes. A pass compares the objects that are new or due.
const PASS_INTERVAL: Duration = Duration::from_secs(86_400);
/// Delay of the first pass after a brickd start or a failover, when heals need the disks.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(3_600);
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
    /// Only resets the schedule if `interval` is `None` (scrubbing is off), or if `replica` is not
    /// a primary with an in-sync backup.
    pub(super) fn scrub_if_due(&self, replica: &Arc<Replica>, interval: Option<Duration>) {
        let (me, (role, epoch)) = (replica.setting().me, replica.role());
        let serves = role == Role::Primary && epoch.in_sync.len() > 1;
        let mut schedule = super::lock(&self.scrubs);
        let Some(interval) = interval.filter(|_| serves) else {
            schedule.0.remove(&me);
            return;
        };
        let (since, wait) = *schedule
            .0
            .entry(me)
            .or_insert((Instant::now(), FIRST_PASS_DELAY));
        if since.elapsed() >= wait.min(interval / PASSES_PER_INTERVAL) {
            schedule.0.insert(me, (Instant::now(), PASS_INTERVAL));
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
        let spawned = std::thread::Builder::new()
            .name("scrub".to_owned())
            .spawn(move || {
                if let Some(scrubber) = replica.begin_scrub(scope) {
                    scrubber.run(&*host);
                }
            });
        if let Err(error) = spawned {
            warn!(%error, "cannot spawn the scrub thread");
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
            SurvivorOps::new(&ops, SplitWork::SplitResolve),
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

/// Saves the backup replica's version of a file under `/.split-brain`, after a scrub found that it
/// differs from the primary's. This marks the file as in conflict. Does nothing if that version is
/// already saved. Fails if space is short, and tries to remove a partial copy after an error.
fn save_backup_version(
    scrubber: &Scrubber<'_>,
    ops: SurvivorOps<'_>,
    differing: &DataMismatch,
    layout: &Layout,
) -> Result<(), ScrubError> {
    let gfid = differing.gfid;
    let brick = scrubber.others().first().copied().unwrap_or(BrickId(0));
    let version = Version {
        survivor: gfid,
        brick,
        other: gfid,
    };
    let (dentry, temp_dentry) = (
        Dentry::in_versions_dir(version.name()),
        Dentry::in_versions_dir(version.temp_name()),
    );
    if ops.lookup(&dentry)?.is_some() {
        return Ok(()); // Already saved by an interrupted scrub.
    }
    // Check before writing: a version that does not fit would use up the space that clients need.
    scrubber.check_free_space(OTHER_REPLICA, gfid)?;
    ops.ensure_versions_dir()?;
    let copied = copy_version(scrubber, ops, gfid, (&dentry, &temp_dentry), layout);
    if copied.is_err()
        && let Err(error) = discard_partial_version(ops, &temp_dentry)
    {
        info!(%gfid, %error, "scrub: cannot clean up /.split-brain after a failed copy of a conflicting file \
             version; a partial copy may remain until the next scrub");
    }
    copied
}

fn copy_version(
    scrubber: &Scrubber<'_>,
    ops: SurvivorOps<'_>,
    gfid: Gfid,
    (dentry, temp_dentry): (&Dentry, &Dentry),
    layout: &Layout,
) -> Result<(), ScrubError> {
    let store = scrubber.replica().store();
    for _ in 0..ATTEMPTS_MAX {
        unlink_if_exists(ops, temp_dentry)?;
        let whole = store.heal_object(gfid)?;
        let object = whole.object.unwrap_or_default();
        let target = new_gfid_for(temp_dentry, layout);
        ops.create(temp_dentry, target, &object, &Bytes::new())?;
        copy_version_data(scrubber, ops, &object, target)?;
        apply_metadata(ops, target, &whole)?;
        let path = store.path_of(gfid).unwrap_or_default();
        ops.record_path(target, path)?;
        ops.sync(target)?;
        ops.rename(temp_dentry, target, dentry, RenameMode::RenameNoreplace)?;
        ops.sync(Gfid::SPLIT)?;
        let now = store.object(gfid)?;
        if (now.data_counter, now.size) == (object.data_counter, object.size) {
            return Ok(());
        }
        // The file changed during the copy, so the saved version is stale.
        ops.unlink(dentry, target)?;
    }
    Err(FsError::Again.into())
}

/// Copies the backup replica's data of the file `object` into the new file `target`, skipping
/// holes.
fn copy_version_data(
    scrubber: &Scrubber<'_>,
    ops: SurvivorOps<'_>,
    object: &Object,
    target: Gfid,
) -> Result<(), ScrubError> {
    let gfid = object.gfid.unwrap_or_default();
    let mut at = 0;
    while at < object.size {
        let start = scrubber.seek_data(OTHER_REPLICA, gfid, at)?;
        if start >= object.size {
            break;
        }
        let chunk = start..(start + CHUNK_BYTES).min(object.size);
        let bytes = scrubber.read(OTHER_REPLICA, gfid, &chunk)?;
        if !bytes.is_empty() {
            ops.write(target, start, &bytes)?;
        }
        at = chunk.end;
    }
    Ok(())
}

fn discard_partial_version(ops: SurvivorOps<'_>, temp_dentry: &Dentry) -> Result<(), FsError> {
    unlink_if_exists(ops, temp_dentry)?;
    ops.remove_versions_dir_if_empty()
}

fn unlink_if_exists(ops: SurvivorOps<'_>, temp_dentry: &Dentry) -> Result<(), FsError> {
    match ops.lookup(temp_dentry)?.and_then(|left| left.gfid) {
        Some(left) => ops.unlink(temp_dentry, left),
        None => Ok(()),
    }
}

/// Generates a gfid for the new version `dentry`, which places it in the set of the versions directory.
fn new_gfid_for(dentry: &Dentry, layout: &Layout) -> Gfid {
    let gfids = GfidGenerator::default();
    match layout.home_of(Gfid::SPLIT) {
        // This also holds in a volume of one set, and whatever the clocks and the layouts are.
        SetIndex(0) => gfids.generate(name_slot(dentry.parent, &dentry.name)),
        home => gfids.generate_in(layout, layout.slot_of(Gfid::SPLIT, home)),
    }
}
