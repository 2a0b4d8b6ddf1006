//! Starts an update of the root aliases when the root's listing, the layout or this set has changed.

use std::sync::Arc;
use std::time::Instant;

use mortar_proto::control::RootNames;
use mortar_proto::wire::LEVEL_MIGRATIONS;
use mortar_sys::Mutex;

use super::Distributor;
use super::core::{migration, root_aliases};

/// The pause after an update is this multiple of its duration.
const PAUSE_FACTOR: u32 = 10;

#[derive(Default)]
pub struct AliasSchedule(Mutex<State>);

#[derive(Default)]
struct State {
    /// The inputs of the last successful update: the listing, and the versions of everything else.
    done: Option<(Arc<RootNames>, [u64; 3])>,
    is_running: bool,
    paused_until: Option<Instant>,
}

impl Distributor {
    /// Updates this brick's root aliases (symlinks to the objects of the volume's root directory
    /// that it stores) from the listing `root`. Runs in the background, and only if this replica is
    /// primary.
    pub fn offer_root_listing(&self, root: Arc<RootNames>) {
        let versions = [self.epoch(), self.layout_version(), self.migrations.ended()];
        if !self.is_primary() || root.root.is_none() || self.pool_level() < LEVEL_MIGRATIONS {
            return;
        }
        // On the idle side of a partition, a change would cause a split-brain.
        if self.replica.is_standalone() {
            return;
        }
        let mut state = self.aliases.0.lock();
        let is_done = state
            .done
            .as_ref()
            .is_some_and(|it| Arc::ptr_eq(&it.0, &root) && it.1 == versions);
        if is_done || state.is_running || state.paused_until > Some(mortar_sys::now()) {
            return;
        }
        state.is_running = true;
        drop(state);
        self.in_background(move |this| {
            let began = mortar_sys::now();
            let is_done = migration::load_table(this).is_ok()
                && root_aliases::update(this, &root.entries).is_ok();
            *this.aliases.0.lock() = State {
                done: is_done.then_some((root, versions)),
                is_running: false,
                paused_until: Some(mortar_sys::now() + began.elapsed() * PAUSE_FACTOR),
            };
        });
    }
}
