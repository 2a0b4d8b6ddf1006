//! Leaves a peer whose view has an older layout than the bricks use.
//!
//! A peer that is partitioned from its pool still serves its last view. With that layout, the client
//! would search the wrong replica sets and report existing files as missing.

use std::time::Duration;

use mortar_common::FsError;

use super::{Shared, ViewWatch, Volume};

/// The time that a peer gets to send a layout that a brick has announced.
const CATCH_UP: Duration = Duration::from_secs(1);
/// Interval at which a blocked request checks whether it may keep waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl ViewWatch {
    /// Blocks until this client knows version `layout_version` or later of the volume's layout, or
    /// until the volume is deleted. Meanwhile, the watch tries one peer after another.
    ///
    /// # Errors
    /// The first error of `check_wait`, which is called periodically.
    pub fn wait_for_layout(
        &self,
        layout_version: u64,
        check_wait: impl Fn() -> Result<(), FsError>,
    ) -> Result<(), FsError> {
        let began = mortar_sys::now();
        let is_behind = |volume: &Option<Volume>| match volume {
            Some(Volume::Present(volume)) => volume.layout_version < layout_version,
            Some(Volume::Absent) | None => false,
        };
        loop {
            let mut state = self.shared.lock();
            if is_behind(&state.volume) {
                state = self.shared.changed.wait_timeout(state, POLL_INTERVAL);
            }
            if !is_behind(&state.volume) {
                return Ok(());
            }
            drop(state);
            check_wait()?;
            if began.elapsed() >= CATCH_UP {
                self.shared.layout_overdue.notify_waiters();
            }
        }
    }
}

/// Completes once the peer that streams the cluster configuration has had time to catch up, and a
/// request still waits for a newer volume layout. The caller drops this future whenever the peer
/// sends an update.
pub(super) async fn detect(shared: &Shared) {
    tokio::time::sleep(CATCH_UP).await;
    shared.layout_overdue.notified().await;
}
