//! Stores a copy of the volume definition in each brick, and uses it to update a registry that was
//! restored from an older backup or rolled back.

mod revocations;

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use brickd_registry::{definition, revisions, view_json};
use brickd_store::brick::Brick;
use mortar_common::BrickId;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{self as reg, RollForward, View, Volume, VolumeStatus};
use tracing::{debug, info};

use super::BrickHost;

/// Interval between checks of the stored definitions. A new layout is stored immediately: see
/// [`BrickHost::store_before_layout`].
const STORE_INTERVAL: Duration = Duration::from_millis(500);

/// Minimum interval between searches for bricks that the registry does not list.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);

/// How often a roll-forward is proposed while other commands overtake it.
const ROLL_FORWARD_ATTEMPTS_MAX: usize = 8;

/// Result of comparing the registry's volume definition with the one stored in a brick.
pub(super) enum DefinitionStatus {
    Current,
    /// The registry now has the brick's newer definition. A new view will follow.
    Replaced,
}

impl BrickHost {
    /// Keeps a backup of the volume's configuration in each brick, so that a registry
    /// restored from an old backup can be brought up to date. Loops until shutdown, and never
    /// overwrites a newer copy. Runs on its own thread so that a slow disk cannot delay a failover.
    pub(super) fn run_definition_writer(&self) {
        // Registry generation and index at which each brick was last found up to date.
        let mut checked: HashMap<BrickId, (u64, u64)> = HashMap::new();
        let (mut searched, mut searched_at) = (None, mortar_sys::now());
        while !self.stop.sleep(STORE_INTERVAL) {
            let view = self.registry.view();
            let stamp = (view.generation, view.index);
            if searched != Some(stamp) && searched_at.elapsed() >= SEARCH_INTERVAL {
                searched = self.adopt_from_unlisted_bricks(&view).then_some(stamp);
                searched_at = mortar_sys::now();
            }
            checked.retain(|_, at| *at == stamp);
            for volume in view.volumes.values() {
                for brick in &volume.bricks {
                    let id = BrickId(brick.id);
                    if !checked.contains_key(&id) && self.sync_definition(&view, volume, brick) {
                        checked.insert(id, stamp);
                    }
                }
            }
        }
    }

    /// Updates the registry from the bricks on this host's disks that `view` does not list. The
    /// planner may have replaced every brick that an old registry knows. Returns `false` if the call
    /// must be repeated.
    fn adopt_from_unlisted_bricks(&self, view: &View) -> bool {
        let paths = self.unlisted_bricks(view).into_iter();
        let mut definitions = paths.filter_map(|it| stored_at(&it).ok());
        definitions.all(|stored| {
            let Some(volume) = stored.volumes.keys().find_map(|it| view.volumes.get(it)) else {
                return true;
            };
            if revisions::continues(&stored, volume) {
                self.roll_forward(&stored, &volume.name)
            } else if volume.restored.is_some() && definition::is_later(&stored, view, volume) {
                self.commit(What::AdoptDefinition(stored)).is_ok()
            } else {
                true
            }
        })
    }

    /// Compares the definition of `volume` in the registry `view` with the copy stored in `brick`,
    /// and updates the older one. Returns `true` if the brick's copy is now current, and `false` if
    /// the call must be repeated later.
    fn sync_definition(&self, view: &View, volume: &Volume, brick: &reg::Brick) -> bool {
        let is_stopped = volume.status() != VolumeStatus::VolumeStarted;
        let is_readable = match is_stopped {
            true => brick.peer == self.registry.local().id,
            false => self.lock_running().contains_key(&BrickId(brick.id)),
        };
        if !is_readable {
            return false;
        }
        self.adopt_revocations(brick);
        let is_ahead = |it: View| {
            revisions::continues(&it, volume) || definition::has_lost_quotas(&it, view, volume)
        };
        if stored(brick).is_ok_and(is_ahead) {
            // This succeeds once the registry has a quorum.
            let _ = self.reconcile_definition(view, volume, brick);
            return false;
        }
        self.with_later_quotas.lock().remove(&BrickId(brick.id));
        if is_stopped {
            // A change before the start could hide the later definition. The start reports a failure.
            let _ = self.reconcile_definition(view, volume, brick);
        }
        let outcome = self.store_definition(&volume.name, brick);
        if let Err(error) = &outcome {
            debug!(
                brick.path, %error,
                "cannot store the backup copy of the volume's configuration in the brick; will \
                 retry"
            );
        }
        outcome.is_ok()
    }

    /// Saves the volume's configuration in `brick` before `replica` starts to use a new layout
    /// (mapping of hash slots to replica sets). If the registry is later restored from an older
    /// backup, this copy is the only record of a newly added replica set. Does nothing if the
    /// layout is unchanged. A failure is only logged.
    pub(super) fn store_before_layout(
        &self,
        volume: &Volume,
        brick: &reg::Brick,
        adopted_version: u64,
    ) {
        // A fence alone adds no set, and must not wait for an fsync on a busy disk.
        let fence = u64::from(volume.layout_fenced);
        if adopted_version + fence < volume.layout_version
            && let Err(error) = self.store_definition(&volume.name, brick)
        {
            debug!(brick.path, %error, "cannot back up the volume configuration on the brick. \
                The layout change proceeds, but a registry restored from an older backup may \
                lack the new replica set");
        }
    }

    fn store_definition(&self, volume: &str, brick: &reg::Brick) -> io::Result<()> {
        // Serialize writers, so that an older view cannot overwrite a newer one.
        let _one_at_a_time = self.storing_definition.lock();
        let view = self.registry.view();
        let volume = view.volumes.get(volume).ok_or(io::ErrorKind::NotFound)?;
        let current = definition::of(&view, volume);
        // Do not overwrite a newer definition: the registry may be older than the brick.
        let needs_none = |it: &View| {
            definition::is_same(it, &current)
                || definition::is_later(it, &view, volume)
                || revisions::continues(it, volume)
        };
        let old = stored(brick).ok();
        if old.as_ref().is_some_and(needs_none) {
            return Ok(());
        }
        if old
            .as_ref()
            .is_some_and(|it| self.has_unadopted_revocations(it))
        {
            return Err(io::Error::other("the registry lacks its revocations"));
        }
        if volume.status() != VolumeStatus::VolumeStarted {
            // A stop alone writes nothing, because the administrator may copy or unmount the brick next.
            return match old.is_some_and(|it| definition::has_other_settings(&it, &view, volume)) {
                true => Brick::store_definition_at(
                    Path::new(&brick.path),
                    &view_json::encode(&current)?,
                ),
                false => Ok(()),
            };
        }
        let bricks = self.bricks.lock();
        let open = bricks.get(&BrickId(brick.id));
        let open = open.and_then(|open| open.brick.upgrade());
        drop(bricks);
        let open = open.ok_or(io::ErrorKind::NotFound)?;
        open.store_definition(&view_json::encode(&current)?)
    }

    /// Updates the registry from the volume definition stored in `brick`, if the brick's copy
    /// is newer. Fails if the update fails, or if the registry was restored from a backup and that
    /// copy is unreadable. Call this before the brick starts: an outdated definition may lack
    /// replica sets and so hide their files.
    pub(super) fn reconcile_definition(
        &self,
        view: &View,
        volume: &Volume,
        brick: &reg::Brick,
    ) -> Result<DefinitionStatus, String> {
        self.adopt_revocations(brick);
        self.check_still_secured(brick)?;
        let stored = match stored(brick) {
            Ok(stored)
                if revisions::continues(&stored, volume)
                    && self.roll_forward(&stored, &volume.name) =>
            {
                return Ok(DefinitionStatus::Replaced);
            }
            Ok(stored) if definition::is_later(&stored, view, volume) => stored,
            Err(error) if volume.restored.is_some() && error.kind() != io::ErrorKind::NotFound => {
                return Err(format!(
                    "the registry was restored from a backup, and the brick's \
                     .mortar/definition.json cannot be read for comparison ({error}): remove that \
                     file if 'mortar volume info {}' lists all bricks",
                    volume.name
                ));
            }
            Ok(_) | Err(_) => return Ok(DefinitionStatus::Current),
        };
        // This peer's view may merely lag behind the registry.
        let current = self.control.block_on(self.registry.barrier());
        if current.is_err() && definition::has_lost_quotas(&stored, view, volume) {
            self.with_later_quotas.lock().insert(BrickId(brick.id));
            return Ok(DefinitionStatus::Current);
        }
        if let Ok(current) = current
            && let Some(volume) = current.volumes.get(&volume.name)
            && !definition::is_later(&stored, &current, volume)
        {
            return Ok(DefinitionStatus::Replaced);
        }
        if let Err(refusal) = self.commit(What::AdoptDefinition(stored)) {
            return Err(format!(
                "the registry is older than this brick, and updating it from the brick's volume \
                 definition failed: {refusal}"
            ));
        }
        info!(
            volume = volume.name,
            brick.path,
            "updated the registry from the brick's newer volume definition (the copy of the \
             volume's configuration that each brick stores)"
        );
        Ok(DefinitionStatus::Replaced)
    }

    /// Proposes to update the registry's `volume` from `stored`, a later definition found in a
    /// brick. Returns `true` if that was committed or the registry no longer needs it, so that a
    /// newer local view will follow. Returns `false` without a quorum, or if all attempts fail.
    fn roll_forward(&self, stored: &View, volume: &str) -> bool {
        for _ in 0..ROLL_FORWARD_ATTEMPTS_MAX {
            let Ok(current) = self.control.block_on(self.registry.barrier()) else {
                return false;
            };
            // This peer's view may merely have lagged behind the registry.
            if !current
                .volumes
                .get(volume)
                .is_some_and(|it| revisions::continues(stored, it))
            {
                return true;
            }
            let (stored, expect_index) = (Some(stored.clone()), current.index);
            if self
                .commit(What::RollForward(RollForward {
                    stored,
                    expect_index,
                }))
                .is_ok()
            {
                info!(
                    volume,
                    "the registry's configuration of the volume was outdated; updated it from the \
                     later revision stored in a brick"
                );
                return true;
            }
        }
        false
    }
}

fn stored(brick: &reg::Brick) -> io::Result<View> {
    stored_at(Path::new(&brick.path))
}

fn stored_at(brick: &Path) -> io::Result<View> {
    let bytes = Brick::stored_definition(brick)?;
    Ok(view_json::decode(&bytes)?)
}
