//! Access to the table of running bricks.

use std::collections::HashMap;
use std::sync::Arc;

use brickd_distribute::Distributor;
use brickd_replica::Replica;
use mortar_common::BrickId;
use mortar_proto::data::Hello;
use mortar_sys::MutexGuard;

use super::BrickHost;

impl BrickHost {
    /// Returns the running local brick that the connection handshake `hello` addresses, or an
    /// error message if that brick is not running here or belongs to another volume.
    pub fn addressed_brick(&self, hello: &Hello) -> Result<Arc<Distributor>, String> {
        let brick = BrickId(hello.to_brick);
        let running = self
            .lock_running()
            .get(&brick)
            .cloned()
            .ok_or_else(|| format!("brick {brick} is not running on this host"))?;
        if running.replica().setting().volume.0 != hello.volume[..] {
            return Err(format!(
                "brick {brick} does not belong to the requested volume"
            ));
        }
        Ok(running)
    }

    /// Returns the replica on the local `brick`, if that is running.
    pub fn running_replica(&self, brick: BrickId) -> Option<Arc<Replica>> {
        Some(Arc::clone(self.lock_running().get(&brick)?.replica()))
    }

    pub(super) fn running_replicas(&self) -> Vec<Arc<Replica>> {
        let running = self.lock_running();
        running.values().map(|it| it.replica().clone()).collect()
    }

    pub(super) fn lock_running(&self) -> MutexGuard<'_, HashMap<BrickId, Arc<Distributor>>> {
        self.running.lock()
    }
}
