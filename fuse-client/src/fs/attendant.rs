//! Handles the callbacks that primaries send to this mount.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use mortar_client::session::{Attendant, Waiting};
use mortar_common::placement::SetIndex;

use super::{Closes, Fs};

/// How long a callback waits for the session with another replica set to open. The primary asks
/// again later.
const OPENS_WITHIN: Duration = Duration::from_millis(500);

/// Handles callbacks from the primary of one replica set.
pub struct Attends {
    closes: Arc<Closes>,
    fs: Weak<Fs>,
}

impl Attends {
    /// Creates a callback handler for the mount `fs`.
    pub fn new(closes: Arc<Closes>, fs: Weak<Fs>) -> Self {
        Attends { closes, fs }
    }
}

impl Attendant for Attends {
    fn catch_up(&self) {
        self.closes.wait();
    }

    fn session_with(&self, set: SetIndex) -> Option<u64> {
        let session = self.fs.upgrade()?.router.session_with(set).ok()?;
        let waiting = Waiting::until(Instant::now() + OPENS_WITHIN);
        session.wire_id(&waiting).ok()
    }
}
