//! Handles the callbacks that primaries send to this mount.

use std::sync::{Arc, Weak};
use std::time::Duration;

use mortar_client::lease::KernelTask;
use mortar_client::session::{CallbackHandler, WaitPolicy};
use mortar_common::Gfid;
use mortar_common::placement::SetIndex;

use super::{Fs, PendingReleases};

/// How long a callback waits for the session with another replica set to open. The primary asks
/// again later.
const SESSION_OPEN_TIMEOUT: Duration = Duration::from_millis(500);

/// Handles callbacks from the primary of one replica set.
pub struct MountCallbacks {
    pending_releases: Arc<PendingReleases>,
    fs: Weak<Fs>,
}

impl MountCallbacks {
    /// Creates the handler for the callbacks that a primary sends to the mount `fs`. `releases`
    /// tracks the mount's in-flight FUSE RELEASE requests, which a primary can ask it to wait for.
    pub fn new(releases: Arc<PendingReleases>, fs: Weak<Fs>) -> Self {
        MountCallbacks {
            pending_releases: releases,
            fs,
        }
    }
}

impl CallbackHandler for MountCallbacks {
    fn flush_closes(&self) {
        self.pending_releases.wait();
    }

    fn invalidate(&self, task: &KernelTask) {
        if let Some(fs) = self.fs.upgrade() {
            fs.recalls.run_task(task, &fs.inodes);
        }
    }

    fn flush(&self, file: Gfid) {
        if let Some(fs) = self.fs.upgrade() {
            // After a timeout, the primary repeats the recall.
            let _ = fs
                .write_buffers
                .flush(Some(file), |_| WaitPolicy::until(mortar_sys::now()));
        }
    }

    fn return_delegations(&self) {
        self.fs.upgrade().inspect(|it| it.change_logs.wake());
    }

    fn session_with(&self, set: SetIndex) -> Option<u64> {
        let session = self.fs.upgrade()?.router.session_with(set).ok()?;
        let waiting = WaitPolicy::until(mortar_sys::now() + SESSION_OPEN_TIMEOUT);
        session.wire_id(&waiting).ok()
    }
}
