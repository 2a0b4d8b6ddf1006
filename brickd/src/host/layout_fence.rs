//! Host side of layout fencing: reports a brick's newest gfid timestamp, and lifts fences left by
//! interrupted commands.

use std::collections::HashMap;
use std::path::Path;
use std::time::{Duration, Instant};

use brickd_distribute::NewestCreate;
use brickd_replica::core::Role;
use brickd_store::brick::Brick;
use mortar_common::BrickId;
use mortar_common::ids::later;
use mortar_proto::control::PrepareBrickRequest;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{Command, FenceLayout, View};
use mortar_sys::Mutex;

use super::BrickHost;

/// Age at which a fence is considered abandoned and lifted. The registry then rejects the original
/// command's change, so safety does not depend on this value.
const ABANDONED_AFTER: Duration = Duration::from_secs(10);
/// Maximum time that a query waits for the fence to appear in the local registry view.
const VIEW_TIMEOUT: Duration = Duration::from_secs(2);

/// Time at which each fence was first seen, by volume name and layout version.
#[derive(Default)]
pub(super) struct LayoutFences(Mutex<HashMap<(String, u64), Instant>>);

impl BrickHost {
    /// Returns the newest object on a brick, including objects still
    /// being created. A new layout must take effect after
    /// its creation time, because an object's creation time selects the layout that is used to find the
    /// object.
    ///
    /// First waits for this host to receive layout version `request.layout_version`. Fails if that
    /// wait times out, or if the brick is taking over as primary or cannot be queried.
    pub(super) fn newest_create(
        &self,
        request: &PrepareBrickRequest,
    ) -> Result<NewestCreate, String> {
        let mut views = self.registry.subscribe();
        let shows_fence = views.wait_for(|view| {
            let volume = view.volumes.get(&request.volume);
            volume.is_some_and(|volume| volume.layout_version >= request.layout_version)
        });
        let waited = self.control.block_on(async {
            matches!(
                tokio::time::timeout(VIEW_TIMEOUT, shows_fence).await,
                Ok(Ok(_))
            )
        });
        if !waited {
            return Err(
                "the brick's host has not received the volume's latest layout version from the \
                 registry in time"
                    .to_owned(),
            );
        }
        let running = self.lock_running().get(&BrickId(request.brick)).cloned();
        let mut newest = NewestCreate::default();
        if let Some(distributor) = running {
            newest = distributor.newest_create(request.layout_version)?;
            // A replica that is taking over holds changes that are not yet on any disk.
            if matches!(distributor.replica().role().0, Role::Recovering) {
                return Err("the brick is still taking over as primary".to_owned());
            }
        }
        let stored_us = Brick::newest_clock_us(Path::new(&request.path));
        let stored_us = stored_us.map_err(|error| error.to_string())?;
        newest.clock_us = newest.clock_us.into_iter().chain(stored_us).reduce(later);
        Ok(newest)
    }

    pub(super) fn lift_abandoned_fences(&self, view: &View) {
        let mut seen = self.fences.0.lock();
        let before = std::mem::take(&mut *seen);
        for volume in view.volumes.values().filter(|volume| volume.layout_fenced) {
            let key = (volume.name.clone(), volume.layout_version);
            let since = before.get(&key).copied().unwrap_or_else(mortar_sys::now);
            seen.insert(key, since);
            if since.elapsed() >= ABANDONED_AFTER {
                let what = Some(What::FenceLayout(FenceLayout {
                    volume: volume.name.clone(),
                    expect_layout_version: volume.layout_version,
                    fenced: false,
                }));
                let registry = self.registry.clone();
                // Retried on every reconciliation until some host succeeds.
                mortar_sys::task::spawn_on(&self.control, async move {
                    drop(registry.propose(Command { what }).await)
                });
            }
        }
    }
}
