//! Selects the brick that a request is sent to. Tracks the primary from the registry view,
//! redirects and replies, and tries the other bricks in order when the primary fails.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use mortar_common::BrickId;
use mortar_proto::data::EpochRef;

use crate::view::{BrickAddress, SetView};

/// Initial backoff after a round in which no brick served the request.
const PAUSE_FIRST: Duration = Duration::from_millis(20);
/// The backoff grows by half up to this limit, which is low so that a completed failover is noticed
/// quickly.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Interval between attempts to connect directly to a brick that is reached through a relay.
const STRAIGHT_EVERY: Duration = Duration::from_secs(5);
/// A primary that has not replied for this many ms is suspected to have failed.
pub const TROUBLE_MS: u64 = 1_500;
/// Reply timeout for a brick that is not known to be the primary.
const TRY_TIMEOUT: Duration = Duration::from_secs(1);

/// A session's routing state: the presumed primary, when it last replied, and which bricks need a
/// relay.
#[derive(Debug)]
pub struct Route {
    state: Mutex<State>,
    changed: Condvar,
    started: Instant,
    /// When a primary last replied, in ms since `started`, plus one; 0 = never.
    heard_ms: AtomicU64,
    /// When a brick last denied this client access, in the same unit as `heard_ms`.
    refused_ms: AtomicU64,
    version: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    primary: Option<BrickId>,
    /// The primary that was last logged.
    told: Option<BrickId>,
    epoch: u64,
    /// The epoch of the last successful reply to an operation.
    served: Option<EpochRef>,
    detours: Vec<Detour>,
}

/// A brick that this client can reach only through a relay.
#[derive(Debug)]
struct Detour {
    brick: BrickId,
    since: Instant,
    tried_straight: Instant,
}

/// The state of one request's search for a serving brick.
#[derive(Debug)]
pub struct Hunt {
    failed: Vec<BrickId>,
    pause: Duration,
    problem: Option<String>,
}

impl Default for Hunt {
    fn default() -> Self {
        Hunt {
            failed: Vec::new(),
            pause: PAUSE_FIRST,
            problem: None,
        }
    }
}

impl Hunt {
    /// Records that `brick` did not serve the request, so that it is skipped for the rest of this
    /// round.
    pub fn failed(&mut self, brick: BrickId, problem: String) {
        self.problem = Some(problem);
        if !self.failed.contains(&brick) {
            self.failed.push(brick);
        }
    }

    /// Returns the error message of the last brick that failed to serve the request.
    pub fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }
}

impl Default for Route {
    fn default() -> Self {
        Route {
            state: Mutex::default(),
            changed: Condvar::new(),
            started: Instant::now(),
            heard_ms: AtomicU64::new(0),
            refused_ms: AtomicU64::new(0),
            version: AtomicU64::new(0),
        }
    }
}

impl Route {
    /// Returns the next brick to try, preferring the presumed primary. Returns `None` if all bricks
    /// have failed in this round and the caller should back off.
    pub fn choose(&self, set: &SetView, hunt: &mut Hunt) -> Option<BrickAddress> {
        let (primary, epoch, told) = {
            let mut state = self.lock();
            let told = state.told;
            state.told = state.primary;
            (state.primary, state.epoch, told)
        };
        let address = set.bricks.iter().find(|it| Some(it.brick) == primary);
        if let Some(address) = address.filter(|it| Some(it.brick) != told) {
            let set = set.index.0;
            tracing::info!(set, "the brick on {address} is primary in epoch {epoch}");
        }
        let open = |address: &&BrickAddress| !hunt.failed.contains(&address.brick);
        set.bricks
            .iter()
            .find(|address| Some(address.brick) == primary && open(address))
            .or_else(|| set.bricks.iter().find(open))
            .cloned()
    }

    /// Sleeps for the current backoff or until the routing state changes, then starts a new round
    /// in which all bricks are tried again.
    pub fn pause(&self, hunt: &mut Hunt) {
        let state = self.lock();
        let _unlocked = self
            .changed
            .wait_timeout(state, hunt.pause)
            .unwrap_or_else(PoisonError::into_inner);
        hunt.failed.clear();
        hunt.pause = (hunt.pause * 3 / 2).min(PAUSE_MAX);
    }

    /// Updates the presumed primary from the registry view. The update is ignored unless `epoch` is
    /// newer than the known epoch or no primary is known.
    pub fn learn(&self, primary: Option<BrickId>, epoch: &EpochRef) {
        let Some(primary) = primary else { return };
        let mut state = self.lock();
        let newer = epoch.number > state.epoch;
        if newer || state.primary.is_none() {
            self.set(&mut state, primary, epoch.number);
        }
    }

    /// Updates the presumed primary from the redirect of a brick that is not serving. `primary` is
    /// 0 if that brick does not know the primary.
    pub fn hint(&self, primary: u64, epoch: Option<&EpochRef>) {
        let epoch = epoch.copied().unwrap_or_default();
        self.learn((primary != 0).then_some(BrickId(primary)), &epoch);
    }

    /// Records that `brick` replied to a keepalive as primary, unless a different presumed primary
    /// is still responsive. In a split-brain both replicas claim to be primary, and the client must
    /// stay with the one that has served its reads and writes.
    pub fn claims(&self, brick: BrickId, epoch: Option<&EpochRef>) {
        let (believed, silent_ms) = self.heard();
        let other_answers = believed.is_some_and(|primary| primary != brick);
        if !(other_answers && silent_ms < TROUBLE_MS) {
            self.confirm(brick, epoch);
        }
    }

    /// Records a successful reply from `brick`, and makes it the presumed primary unless `epoch` is
    /// older than the known epoch.
    pub fn confirm(&self, brick: BrickId, epoch: Option<&EpochRef>) {
        self.heard_ms.store(self.now_ms(), Ordering::Relaxed);
        let number = epoch.map_or(0, |epoch| epoch.number);
        let mut state = self.lock();
        if number >= state.epoch && (state.primary != Some(brick) || number > state.epoch) {
            self.set(&mut state, brick, number);
        }
    }

    /// Records the epoch in which a primary last executed an operation of this client.
    pub fn was_served(&self, epoch: Option<EpochRef>) {
        let mut state = self.lock();
        if state.served != epoch {
            state.served = epoch;
        }
    }

    /// Returns the epoch in which a primary last executed an operation of this client. That epoch
    /// has all of the client's changes.
    pub fn served(&self) -> Option<EpochRef> {
        self.lock().served
    }

    /// Returns a counter that increases whenever the presumed primary changes or a brick starts
    /// being relayed.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Returns whether to stop waiting for the reply to a request sent to `brick` at `sent_at`,
    /// under routing version `version`. That is the case if another brick has become primary, if
    /// `brick` has since been switched to a relay, or if it is not the presumed primary and has
    /// timed out.
    pub fn left(&self, brick: BrickId, version: u64, sent_at: Instant) -> bool {
        if self.version() == version && sent_at.elapsed() < TRY_TIMEOUT {
            return false;
        }
        let state = self.lock();
        let is_detoured = |detour: &Detour| detour.brick == brick && detour.since > sent_at;
        state.primary != Some(brick) || state.detours.iter().any(is_detoured)
    }

    /// Returns whether `brick` is currently reached through a relay.
    pub fn is_detoured(&self, brick: BrickId) -> bool {
        let state = self.lock();
        state.detours.iter().any(|detour| detour.brick == brick)
    }

    /// Marks `brick` as reachable only through a relay, and returns `false` if it already was.
    /// Requests waiting on a direct connection to it stop waiting.
    pub fn detour(&self, brick: BrickId) -> bool {
        let mut state = self.lock();
        if state.detours.iter().any(|detour| detour.brick == brick) {
            return false;
        }
        let now = Instant::now();
        state.detours.push(Detour {
            brick,
            since: now,
            tried_straight: now,
        });
        drop(state);
        self.version.fetch_add(1, Ordering::Release);
        self.changed.notify_all();
        true
    }

    /// Stops using a relay for `brick`, so that the next connection is attempted directly.
    pub fn straight(&self, brick: BrickId) {
        self.lock().detours.retain(|detour| detour.brick != brick);
    }

    /// Returns whether `brick` is relayed and another direct connection attempt is due. Restarts
    /// the retry interval if so.
    pub fn may_try_straight(&self, brick: BrickId) -> bool {
        let mut state = self.lock();
        let detour = state
            .detours
            .iter_mut()
            .find(|detour| detour.brick == brick);
        detour.is_some_and(|detour| {
            let is_time = detour.tried_straight.elapsed() >= STRAIGHT_EVERY;
            if is_time {
                detour.tried_straight = Instant::now();
            }
            is_time
        })
    }

    /// Returns the presumed primary and the time in ms since any primary last replied.
    pub fn heard(&self) -> (Option<BrickId>, u64) {
        let heard_ms = self.heard_ms.load(Ordering::Relaxed);
        (self.lock().primary, self.now_ms().saturating_sub(heard_ms))
    }

    /// Records the current time as the last time a brick denied this client access to the volume.
    pub fn refuses(&self) {
        self.refused_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    /// Returns the time in ms since a primary last replied or a brick last denied access, whichever
    /// is more recent.
    pub fn silent_ms(&self) -> u64 {
        let refused_ms = self.refused_ms.load(Ordering::Relaxed);
        let since_refused_ms = self.now_ms().saturating_sub(refused_ms);
        self.heard().1.min(since_refused_ms)
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64 + 1
    }

    /// Wakes all threads that are sleeping or backing off on this route.
    pub fn wake(&self) {
        self.changed.notify_all();
    }

    /// Sleeps until the routing state changes or `timeout` elapses.
    pub fn sleep(&self, timeout: Duration) {
        let state = self.lock();
        let _unlocked = self
            .changed
            .wait_timeout(state, timeout)
            .unwrap_or_else(PoisonError::into_inner);
    }

    fn set(&self, state: &mut State, primary: BrickId, epoch: u64) {
        state.epoch = epoch.max(state.epoch);
        if state.primary != Some(primary) {
            state.primary = Some(primary);
            self.version.fetch_add(1, Ordering::AcqRel);
            self.changed.notify_all();
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use mortar_common::placement::SetIndex;

    use super::*;

    fn set() -> SetView {
        let brick = |id| BrickAddress {
            brick: BrickId(id),
            host: "h".into(),
            port: 1,
        };
        SetView {
            index: SetIndex::default(),
            volume: vec![0; 16],
            bricks: vec![brick(1), brick(2), brick(3)],
            primary: None,
            epoch: EpochRef::default(),
            layout_version: 0,
        }
    }

    fn epoch(number: u64) -> EpochRef {
        EpochRef { number, id: number }
    }

    #[test]
    fn the_primary_is_asked_first_then_the_others_then_a_pause() {
        let (route, mut hunt, set) = (Route::default(), Hunt::default(), set());
        route.learn(Some(BrickId(2)), &epoch(1));
        let mut asked = Vec::new();
        while let Some(address) = route.choose(&set, &mut hunt) {
            asked.push(address.brick.0);
            hunt.failed(address.brick, "gone".into());
        }
        assert_eq!(asked, [2, 1, 3]);
        route.pause(&mut hunt);
        assert_eq!(route.choose(&set, &mut hunt).unwrap().brick, BrickId(2));
    }

    #[test]
    fn a_detour_ends_the_wait_for_what_was_sent_straight() {
        let route = Route::default();
        route.learn(Some(BrickId(1)), &epoch(1));
        let (version, sent_at) = (route.version(), Instant::now());
        assert!(!route.left(BrickId(1), version, sent_at));
        std::thread::sleep(Duration::from_millis(2));
        assert!(route.detour(BrickId(1)) && !route.detour(BrickId(1)));
        assert!(route.left(BrickId(1), version, sent_at));
        assert!(!route.left(BrickId(1), route.version(), Instant::now()));
        assert!(route.is_detoured(BrickId(1)) && !route.may_try_straight(BrickId(1)));
        route.straight(BrickId(1));
        assert!(!route.is_detoured(BrickId(1)));
    }

    #[test]
    fn a_client_stays_with_the_side_that_serves_it() {
        let route = Route {
            started: Instant::now() - Duration::from_secs(60),
            ..Default::default()
        };
        let other_way = |number| EpochRef { number, id: 77 };
        route.claims(BrickId(2), Some(&epoch(1)));
        assert_eq!(route.heard().0, Some(BrickId(2)), "no primary was known");
        route.confirm(BrickId(1), Some(&epoch(2)));
        for number in [2, 3] {
            route.claims(BrickId(2), Some(&other_way(number)));
            assert_eq!(route.heard().0, Some(BrickId(1)));
        }
        route.heard_ms.store(1, Ordering::Relaxed);
        route.claims(BrickId(2), Some(&other_way(3)));
        assert_eq!(route.heard().0, Some(BrickId(2)), "the old primary timed out");
    }

    #[test]
    fn a_newer_epoch_wins_and_an_older_one_is_passed_over() {
        let route = Route::default();
        route.learn(Some(BrickId(1)), &epoch(5));
        let version = route.version();
        route.hint(2, Some(&epoch(4)));
        assert!(!route.left(BrickId(1), version, Instant::now()));
        route.confirm(BrickId(2), Some(&epoch(6)));
        assert!(route.left(BrickId(1), version, Instant::now()));
        route.learn(Some(BrickId(1)), &epoch(5));
        assert_eq!(route.heard().0, Some(BrickId(2)));
    }
}
