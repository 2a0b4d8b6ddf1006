//! Keeps the volume's definition in each brick, and brings a restored registry forward from it.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use mortar_common::BrickId;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{self as reg, Command, View, Volume};
use tracing::{debug, info};

use super::{BrickHost, lock};
use crate::brick::Brick;
use crate::registry::definition;
use crate::replica::Replica;

/// A new layout does not wait for this: see [`BrickHost::store_before_layout`].
const STORE_EVERY: Duration = Duration::from_millis(500);

/// Whether the registry's definition is the one to start a brick with.
pub(super) enum Definition {
    Current,
    /// The brick has just replaced it. A new view follows.
    Replaced,
}

impl BrickHost {
    /// Runs on a thread of its own, so that a slow disk does not delay a failover.
    pub(super) fn store_definitions(&self) {
        // The view up to which each brick is known to be current.
        let mut checked: HashMap<BrickId, (u64, u64)> = HashMap::new();
        while !self.stop.sleep(STORE_EVERY) {
            let view = self.registry.view();
            let stamp = (view.generation, view.index);
            checked.retain(|_, at| *at == stamp);
            for volume in view.volumes.values() {
                for brick in &volume.bricks {
                    let id = BrickId(brick.id);
                    if checked.contains_key(&id) || !self.lock_running().contains_key(&id) {
                        continue;
                    }
                    match self.store_definition(&volume.name, brick) {
                        Ok(()) => drop(checked.insert(id, stamp)),
                        Err(error) => debug!(brick.path, %error, "the definition is not stored"),
                    }
                }
            }
        }
    }

    /// Call before a running brick adopts a layout. A new set gets objects at once, and after a restore
    /// only the old bricks can say that it exists.
    pub(super) fn store_before_layout(
        &self,
        volume: &Volume,
        brick: &reg::Brick,
        replica: &Replica,
    ) {
        if replica.layout_version() != volume.layout_version
            && let Err(error) = self.store_definition(&volume.name, brick)
        {
            debug!(brick.path, %error, "the definition is not stored");
        }
    }

    fn store_definition(&self, volume: &str, brick: &reg::Brick) -> io::Result<()> {
        // Otherwise an older view could overwrite a newer one.
        let _one_at_a_time = lock(&self.storing_definition);
        let view = self.registry.view();
        let volume = view.volumes.get(volume).ok_or(io::ErrorKind::NotFound)?;
        let current = definition::of(&view, volume);
        // The registry may be older than the brick.
        let needs_none =
            |it: View| definition::is_same(&it, &current) || definition::is_later(&it, volume);
        if stored(brick).is_ok_and(needs_none) {
            return Ok(());
        }
        let bricks = lock(&self.bricks);
        let open = bricks.get(&BrickId(brick.id));
        let open = open.and_then(|open| open.brick.upgrade());
        drop(bricks);
        let open = open.ok_or(io::ErrorKind::NotFound)?;
        open.store_definition(&serde_json::to_vec(&current)?)
    }

    /// Call before a brick starts: with an older definition its volume would lack files.
    pub(super) fn check_definition(
        &self,
        volume: &Volume,
        brick: &reg::Brick,
    ) -> Result<Definition, String> {
        let stored = match volume.restored.as_ref().map(|_| stored(brick)) {
            Some(Ok(stored)) if definition::is_later(&stored, volume) => stored,
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => {
                return Err(format!(
                    "its .mortar/definition.json cannot be read ({error}): remove that file if \
                     'mortar volume info {}' lists all bricks",
                    volume.name
                ));
            }
            None | Some(Ok(_) | Err(_)) => return Ok(Definition::Current),
        };
        let what = Some(What::AdoptDefinition(stored));
        let outcome = self
            .control
            .block_on(self.registry.propose(Command { what }));
        let refusal = outcome.map_or_else(|error| error.to_string(), |outcome| outcome.refusal);
        if !refusal.is_empty() {
            return Err(format!("the registry is older than this brick: {refusal}"));
        }
        info!(
            volume = volume.name,
            brick.path, "the restored volume is brought forward"
        );
        Ok(Definition::Replaced)
    }
}

fn stored(brick: &reg::Brick) -> io::Result<View> {
    let bytes = Brick::stored_definition(Path::new(&brick.path))?;
    Ok(serde_json::from_slice(&bytes)?)
}
