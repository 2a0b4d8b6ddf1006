//! Waits for the mapped pages of a command that has exited. The release of its lock would fence them.

use std::path::PathBuf;
use std::time::Duration;

use mortar_proto::data::ClaimRef;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::renewal::ClaimRenewer;

/// A mount answers from memory. One that takes longer is frozen.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// A descriptor can outlive the command, in a loop device or in another process.
const WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits until no mount has a file open that the command under `claim` could map, or until the lock
/// expires. Returns the mount points that still have one.
pub async fn wait(claim: ClaimRef, renewer: &ClaimRenewer) -> Vec<PathBuf> {
    let mut mounts = fuse_client::mounts::all().unwrap_or_default();
    mounts.retain(|it| it.is_mortar());
    let mut busy = Vec::from_iter(mounts.into_iter().map(|it| it.point));
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        busy = select_busy(busy, claim).await;
        if busy.is_empty() || Instant::now() >= deadline || renewer.ttl_elapsed_percent() >= 100 {
            return busy;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn select_busy(points: Vec<PathBuf>, claim: ClaimRef) -> Vec<PathBuf> {
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let answers = Vec::from_iter(points.iter().map(|it| ask(it.clone(), claim)));
    let mut busy = Vec::new();
    for (point, answer) in points.into_iter().zip(answers) {
        let left = deadline.saturating_duration_since(Instant::now());
        if timeout(left, answer).await == Ok(Ok(true)) {
            busy.push(point);
        }
    }
    busy
}

/// Uses a thread, because the system call can block.
fn ask(point: PathBuf, claim: ClaimRef) -> oneshot::Receiver<bool> {
    let (sender, answer) = oneshot::channel();
    // A failure drops the sender.
    let _detached = mortar_sys::spawn("writeback", move || {
        let found = rustix::fs::getxattr(&point, claim.to_xattr(), &mut [0_u8; 0][..]);
        let _ = sender.send(found.is_ok());
    });
    answer
}
