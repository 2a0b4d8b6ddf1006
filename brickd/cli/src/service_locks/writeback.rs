//! Waits for the mapped pages of a command that has exited. The release of its lock would fence them.

use std::path::PathBuf;
use std::time::Duration;

use mortar_proto::data::ServiceLockRef;
use tokio::time::{Instant, sleep};

use super::mounts;
use super::renewal::LockRenewer;

/// A descriptor can outlive the command, in a loop device or in another process.
const WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits until no mount has a file open that the command of `mortar lock` could have memory-mapped.
/// Once the lease `service_lock` is released, writeback of such a file's dirty pages would be
/// rejected. Gives up after `WAIT_MAX`, or when the lease expires. Returns the mount points that
/// still have such a file.
pub async fn wait(service_lock: ServiceLockRef, renewer: &LockRenewer) -> Vec<PathBuf> {
    let mut busy = mounts::points();
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        let answers = mounts::ask(busy, &service_lock.to_xattr())
            .await
            .into_iter();
        busy = answers.filter(|it| it.1.is_ok()).map(|it| it.0).collect();
        if busy.is_empty() || Instant::now() >= deadline || renewer.ttl_elapsed_percent() >= 100 {
            return busy;
        }
        sleep(POLL_INTERVAL).await;
    }
}
