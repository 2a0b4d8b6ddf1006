//! The volume's layout as this brick knows it, and the fence that pauses creates while it changes.
//!
//! An object's home follows from the layout that was in effect at its gfid's timestamp. A new
//! layout must therefore start after the timestamp of every gfid that any set has accepted,
//! regardless of clock skew between clients and hosts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use brickd_replica::{NotServed, Operation};
use mortar_common::ids::later;
use mortar_common::placement::Layout;

use mortar_proto::data::op::Op as OpKind;
use mortar_sys::{Mutex, MutexGuard, Signal};

/// How long a request waits for a newer layout. The client is then told to retry.
const LAYOUT_TIMEOUT: Duration = Duration::from_millis(500);
/// How many times as long `add-brick` waits for its fence. A host first syncs the layout to each of its bricks in turn.
const FENCE_WAITS_MAX: u32 = 10;
const VERSION_MISSING: &str =
    "the brick has not yet received the required version of the volume's layout";

/// The layout that this brick has adopted.
#[derive(Default)]
pub struct CurrentLayout {
    /// One lock covers the layout and the newest create, so that a create either sees a fence or is
    /// seen by a query made after the fence.
    state: Mutex<State>,
    changed: Signal,
    /// Copies from `state`, so that a volume of one replica set needs its lock only for creates.
    /// `has_layout` is set before `version` announces the layout.
    has_layout: AtomicBool,
    version: AtomicU64,
}

#[derive(Default)]
struct State {
    /// `None` in a volume with one replica set.
    layout: Option<Arc<Layout>>,
    version: u64,
    /// The latest gfid timestamp of any create that has started. It may not be on disk yet.
    newest_create_us: Option<u64>,
}

impl CurrentLayout {
    pub fn set(&self, layout: Option<Layout>, version: u64) {
        let mut state = self.state.lock();
        if state.layout.as_deref() != layout.as_ref() {
            state.layout = layout.map(Arc::new);
        }
        state.version = version;
        self.has_layout
            .store(state.layout.is_some(), Ordering::SeqCst);
        self.version.store(version, Ordering::SeqCst);
        self.changed.notify_all();
    }

    /// Returns the layout, or `None` if the volume has only one replica set.
    pub fn get(&self) -> Option<Arc<Layout>> {
        match self.has_layout.load(Ordering::SeqCst) {
            true => self.state.lock().layout.clone(),
            false => None,
        }
    }

    pub fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    /// Returns the layout once it has reached `version`, on which a client's request is based.
    pub fn at_least(&self, version: u64) -> Result<Option<Arc<Layout>>, NotServed> {
        if self.version() >= version {
            return Ok(self.get());
        }
        let state = self.wait_until(LAYOUT_TIMEOUT, |state| state.version >= version);
        let state = state.ok_or_else(|| NotServed::not_ready(VERSION_MISSING))?;
        Ok(state.layout.clone())
    }

    /// Returns the layout with which to execute the mutating `operation`, or `None` in a volume of
    /// one replica set. A client's create first waits while a layout change pauses creates. A
    /// create that another set forwards has already waited in that set.
    pub fn for_change(&self, operation: &Operation<'_>) -> Result<Option<Arc<Layout>>, NotServed> {
        let is_open = |state: &State| !state.layout.as_ref().is_some_and(|it| it.is_fenced());
        let paused = || {
            NotServed::not_ready("creates are paused while the volume's layout is being changed")
        };
        let created = match &operation.op.op {
            Some(OpKind::Delegate(it)) if it.directory.is_some() => {
                drop(
                    self.wait_until(LAYOUT_TIMEOUT, is_open)
                        .ok_or_else(paused)?,
                );
                None
            }
            Some(OpKind::Create(create)) => create.gfid.filter(|gfid| gfid.is_placed()),
            _ => None,
        };
        let Some(gfid) = created else {
            return Ok(self.get());
        };
        // The change logs are flushed behind the fence.
        let mut state = self
            .wait_until(LAYOUT_TIMEOUT, |it| {
                is_open(it) || operation.logged().is_some()
            })
            .ok_or_else(paused)?;
        let timestamps = state.newest_create_us.into_iter().chain([gfid.clock_us()]);
        state.newest_create_us = timestamps.reduce(later);
        Ok(state.layout.clone())
    }

    /// Waits until the layout has reached `version`, and returns the gfid timestamp of the newest
    /// create, or `None` if none is recorded. Fails after a timeout, or once `is_stopped` is true,
    /// because the brick cannot close during the wait.
    pub fn newest_create_us(
        &self,
        version: u64,
        is_stopped: impl Fn() -> bool,
    ) -> Result<Option<u64>, String> {
        let state = (0..FENCE_WAITS_MAX)
            .take_while(|_| !is_stopped())
            .find_map(|_| self.wait_until(LAYOUT_TIMEOUT, |state| state.version >= version));
        Ok(state.ok_or(VERSION_MISSING)?.newest_create_us)
    }

    /// Waits until the volume has a layout for which `is_wanted` returns `true`. Returns `false` on
    /// a timeout.
    pub fn wait_for(&self, is_wanted: impl Fn(&Layout) -> bool) -> bool {
        self.wait_until(LAYOUT_TIMEOUT, |state| {
            state.layout.as_deref().is_some_and(&is_wanted)
        })
        .is_some()
    }

    /// Returns the locked state once `is_ready` holds, or `None` after `timeout`.
    fn wait_until(
        &self,
        timeout: Duration,
        is_ready: impl Fn(&State) -> bool,
    ) -> Option<MutexGuard<'_, State>> {
        let (mut state, mut began) = (self.state.lock(), None);
        while !is_ready(&state) {
            let waited = began.get_or_insert_with(mortar_sys::now).elapsed();
            let left = timeout.checked_sub(waited)?;
            state = self.changed.wait_timeout(state, left);
        }
        Some(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn add_brick_waits_longer_for_a_layout_than_a_request() {
        let layout = CurrentLayout::default();
        std::thread::scope(|scope| {
            let query = scope.spawn(|| layout.newest_create_us(1, || false));
            assert!(layout.at_least(1).is_err() && layout.at_least(1).is_err());
            layout.set(None, 1);
            assert_eq!(query.join().unwrap(), Ok(None));
        });
    }

    #[test]
    fn a_stop_ends_the_wait_of_add_brick() {
        let (layout, checks) = (CurrentLayout::default(), std::cell::Cell::new(0));
        let is_stopped = || checks.replace(checks.get() + 1) > 0;
        assert!(layout.newest_create_us(1, is_stopped).is_err());
        assert_eq!(checks.get(), 2);
    }
}
