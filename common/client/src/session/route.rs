//! Selects the brick that a request is sent to. Tracks the primary from the registry view,
//! redirects and replies, and tries the other bricks in order when the primary fails.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mortar_common::BrickId;
use mortar_proto::data::EpochRef;
use mortar_sys::{Mutex, Signal};

use super::outage_timer::OutageTimer;
use crate::connection::BrickClock;
use crate::records::Kept;
use crate::view::{BrickAddress, Host, SetView};
use mortar_proto::mount::ServedEpoch;

/// Initial backoff after a round in which no brick served the request.
const BACKOFF_INITIAL: Duration = Duration::from_millis(20);
/// The backoff grows by half up to this limit, which is low so that a completed failover is noticed
/// quickly.
const BACKOFF_MAX: Duration = Duration::from_millis(100);

/// Interval between attempts to connect directly to a brick that is reached through a relay.
const DIRECT_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A primary that has not replied for this many ms is suspected to have failed.
pub const PRIMARY_SUSPECT_MS: u64 = 1_500;
/// How far the stored time of the last reply may lag.
const SERVED_PRECISION_MS: u64 = 1_000;
/// Reply timeout for a brick that is not known to be the primary.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A session's routing state: the presumed primary, when it last replied, and which bricks need a
/// relay.
#[derive(Debug)]
pub struct Route {
    state: Mutex<State>,
    changed: Signal,
    started: Instant,
    /// When a primary last replied, in ms since `started`, plus one; 0 = never.
    last_reply_ms: AtomicU64,
    /// When a brick last denied this client access, in the same unit as `last_reply_ms`.
    last_denied_ms: AtomicU64,
    /// When a blocked request may next be logged.
    next_report_ms: AtomicU64,
    version: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    primary: Option<BrickId>,
    /// The primary that was last logged.
    logged_primary: Option<BrickId>,
    epoch: u64,
    /// The epoch of the last successful reply to an operation.
    served: Kept<ServedEpoch>,
    relayed: Vec<RelayedBrick>,
    /// How often a peer outside the replica set has been chosen as a relay.
    outside_turns: usize,
    /// The primary to which the last attempt to connect was cancelled.
    cut_short: Option<BrickId>,
    outage: OutageTimer,
}

/// A brick that this client can reach only through a relay.
#[derive(Debug)]
struct RelayedBrick {
    brick: BrickId,
    through: Host,
    since: Instant,
    last_direct_attempt: Instant,
}

/// The state of one request's search for a serving brick.
#[derive(Debug)]
pub struct BrickSearch {
    failed: Vec<BrickId>,
    /// When the first round had failed.
    waiting_since: Option<Instant>,
    backoff: Duration,
    problem: Option<String>,
    /// Why a brick rejected the connection in this round. It explains more than a dead host does.
    rejection: Option<String>,
}

/// The brick to which an attempt goes, and what the session knew when it chose that brick.
pub struct Choice<'a> {
    pub brick: &'a BrickAddress,
    /// See [`Route::version`].
    pub version: u64,
    /// See [`Route::epoch`].
    pub epoch: u64,
    /// The epoch in which a primary last executed an operation of this client. That epoch has all of
    /// the client's changes.
    pub served_epoch: Option<EpochRef>,
}

impl Default for BrickSearch {
    fn default() -> Self {
        BrickSearch {
            failed: Vec::new(),
            waiting_since: None,
            backoff: BACKOFF_INITIAL,
            problem: None,
            rejection: None,
        }
    }
}

impl BrickSearch {
    /// Records that `brick` did not serve the request, with the error `problem`. The brick is
    /// skipped until all other bricks have been tried.
    pub fn failed(&mut self, brick: BrickId, problem: String) {
        self.problem = Some(problem);
        if !self.failed.contains(&brick) {
            self.failed.push(brick);
        }
    }

    /// Records that a running brick rejected the connection, with the error `problem`.
    pub fn rejected(&mut self, problem: String) {
        self.rejection = Some(problem);
    }

    /// Returns when this request began to wait for a serving brick. The first call sets that time;
    /// it is made after every brick has failed once.
    pub fn waiting_since(&mut self) -> Instant {
        *self.waiting_since.get_or_insert_with(mortar_sys::now)
    }

    /// Returns the error message of a rejection, or else of the last brick that failed to serve the
    /// request.
    pub fn problem(&self) -> Option<&str> {
        self.rejection.as_deref().or(self.problem.as_deref())
    }
}

impl Default for Route {
    fn default() -> Self {
        Route {
            state: Mutex::default(),
            changed: Signal::default(),
            started: mortar_sys::now(),
            last_reply_ms: AtomicU64::new(0),
            last_denied_ms: AtomicU64::new(0),
            next_report_ms: AtomicU64::new(0),
            version: AtomicU64::new(0),
        }
    }
}

impl Route {
    /// Attaches `served`, the record that preserves the last served epoch and the start of an
    /// outage across a client restart. Continues to time the outage that is stored there, if any.
    pub fn with_served_epoch(self, served: Kept<ServedEpoch>) -> Self {
        let mut state = self.lock();
        let inherited_ms = served
            .time_ms
            .filter(|_| !mortar_sys::is_planted("forget-outage-in-a-crash"));
        state
            .outage
            .reset(inherited_ms.unwrap_or_else(mortar_sys::now_ms));
        state.served = served;
        drop(state);
        self
    }

    /// Returns the next brick to send a request to, preferring the presumed primary and skipping
    /// those that `search` lists as failed. Returns `None` if all have failed; the caller should
    /// then back off. Also logs a change of primary.
    pub fn choose<'a>(&self, set: &'a SetView, search: &mut BrickSearch) -> Option<Choice<'a>> {
        let mut state = self.lock();
        self.follow_newer_primary(&mut state, set.primary, &set.epoch);
        let version = self.version();
        let State { primary, epoch, .. } = *state;
        let served_epoch = state.served.epoch;
        let logged_primary = std::mem::replace(&mut state.logged_primary, primary);
        drop(state);
        let address = set.bricks.iter().find(|it| Some(it.brick) == primary);
        if let Some(address) = address.filter(|it| Some(it.brick) != logged_primary) {
            let set = set.index.0;
            tracing::info!(set, "the brick on {address} is primary in epoch {epoch}");
        }
        let open = |address: &&BrickAddress| !search.failed.contains(&address.brick);
        let brick = address
            .filter(open)
            .or_else(|| set.bricks.iter().find(open))?;
        Some(Choice {
            brick,
            version,
            epoch,
            served_epoch,
        })
    }

    /// Logs why a request blocks, if it has waited longer than a failover takes. Rate-limited.
    pub fn report_wait(
        &self,
        set: mortar_common::placement::SetIndex,
        since: Instant,
        why: impl FnOnce() -> String,
    ) {
        const REPORT_AFTER: Duration = Duration::from_secs(3);
        const REPORT_INTERVAL_MS: u64 = 60_000;
        let (waited, now_ms) = (since.elapsed(), mortar_sys::now_ms());
        let claim = |next_ms| (next_ms <= now_ms).then_some(now_ms + REPORT_INTERVAL_MS);
        if waited >= REPORT_AFTER
            && self
                .next_report_ms
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, claim)
                .is_ok()
        {
            let why = why();
            tracing::info!(
                set = set.0,
                "requests to a replica set block: {why}; see 'mortar doctor' on a peer"
            );
        }
    }

    /// Sleeps for the backoff delay of `search` or until the routing state changes. Then clears its
    /// list of failed bricks, so that all are tried again, and increases the delay for the next
    /// round.
    pub fn back_off(&self, search: &mut BrickSearch) {
        let state = self.lock();
        let _unlocked = self.changed.wait_timeout(state, search.backoff);
        search.failed.clear();
        search.rejection = None;
        search.backoff = (search.backoff * 3 / 2).min(BACKOFF_MAX);
    }

    /// Makes `primary` the presumed primary, as reported by the registry or by a redirect. The
    /// report is accepted only if `epoch` is newer than the known epoch, or if no primary is known
    /// yet. Does nothing if `primary` is `None`.
    pub fn update_primary(&self, primary: Option<BrickId>, epoch: &EpochRef) {
        self.follow_newer_primary(&mut self.lock(), primary, epoch);
    }

    fn follow_newer_primary(&self, state: &mut State, primary: Option<BrickId>, epoch: &EpochRef) {
        let Some(primary) = primary else { return };
        if epoch.number > state.epoch || state.primary.is_none() {
            self.set_primary(state, primary, epoch.number);
        }
    }

    /// Handles a redirect from a brick that is not serving: makes the brick with id `primary` the
    /// presumed primary, if `epoch` is newer than the known epoch or no primary is known. Does
    /// nothing if `primary` is 0 (unknown).
    pub fn record_redirect(&self, primary: u64, epoch: Option<&EpochRef>) {
        let epoch = epoch.copied().unwrap_or_default();
        self.update_primary((primary != 0).then_some(BrickId(primary)), &epoch);
    }

    /// Handles a keepalive reply in which `brick` acts as primary: records the reply and, unless
    /// `epoch` is outdated, makes `brick` the presumed primary.
    ///
    /// Ignores the reply while a different presumed primary is still responsive. In a split-brain
    /// both replicas act as primary, and the client must stay with the one that has served it.
    pub fn record_primary_claim(&self, brick: BrickId, epoch: Option<&EpochRef>) {
        if !self.is_served_by_other_than(brick) {
            self.confirm_primary(brick, epoch);
        }
    }

    /// Returns whether a presumed primary other than `brick` is responsive. If `brick` then acts as
    /// primary, it is on the other side of a split-brain.
    pub fn is_served_by_other_than(&self, brick: BrickId) -> bool {
        let (presumed, silent_ms) = self.primary_and_silence();
        presumed.is_some_and(|primary| primary != brick) && silent_ms < PRIMARY_SUSPECT_MS
    }

    /// Records a successful reply from `brick`, and makes it the presumed primary unless `epoch` is
    /// older than the known epoch.
    pub fn confirm_primary(&self, brick: BrickId, epoch: Option<&EpochRef>) {
        self.confirm(&mut self.lock(), brick, epoch);
    }

    /// Records that `brick` has executed a request of this session as the primary of `epoch`.
    pub fn record_served(&self, brick: BrickId, epoch: Option<EpochRef>) {
        let mut state = self.lock();
        self.confirm(&mut state, brick, epoch.as_ref());
        if state.served.epoch != epoch {
            state.served.update(|it| it.epoch = epoch);
        }
    }

    fn confirm(&self, state: &mut State, brick: BrickId, epoch: Option<&EpochRef>) {
        self.last_reply_ms.store(self.now_ms(), Ordering::Relaxed);
        let number = epoch.map_or(0, |epoch| epoch.number);
        let now_ms = mortar_sys::now_ms();
        state.outage.reset(now_ms);
        if state
            .served
            .time_ms
            .is_none_or(|it| it + SERVED_PRECISION_MS <= now_ms)
        {
            state.served.update(|it| it.time_ms = Some(now_ms));
        }
        if number >= state.epoch && (state.primary != Some(brick) || number > state.epoch) {
            self.set_primary(state, brick, number);
        }
    }

    /// Notes the `clock` of `brick`, and returns for how long no primary has been confirmed.
    pub(super) fn time_outage(&self, brick: BrickId, clock: BrickClock) -> Duration {
        let mut state = self.lock();
        state.outage.record(brick, clock);
        state.outage.elapsed(Some(brick), mortar_sys::now_ms())
    }

    /// Returns for how long no primary has been confirmed, and erases the stored start of that
    /// outage, so that a restarted client process does not continue to count it.
    pub(super) fn end_outage(&self) -> Duration {
        let mut state = self.lock();
        state.served.update(|it| it.time_ms = None);
        state.outage.elapsed(None, mortar_sys::now_ms())
    }

    /// Returns whether [`Route::time_outage`] may understate the outage, because it may have missed
    /// a time in which this host was paused.
    pub fn has_lost_clock(&self) -> bool {
        self.lock().outage.has_lost_clock()
    }

    /// Returns the number of the newest known epoch.
    pub fn epoch(&self) -> u64 {
        self.lock().epoch
    }

    /// Returns a counter that increases whenever the presumed primary changes or a brick starts
    /// being relayed.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Returns whether to stop waiting for the reply to a request sent to `brick` at `sent_at`.
    /// Returns `true` if `brick` is not the presumed primary, or if the client has since switched
    /// to reaching `brick` through a relay host.
    ///
    /// `version` is the value of [`Route::version`] at `sent_at`. While that value is unchanged,
    /// the request is given at least [`PROBE_TIMEOUT`].
    pub fn should_abandon(&self, brick: BrickId, version: u64, sent_at: Instant) -> bool {
        if self.version() == version && sent_at.elapsed() < PROBE_TIMEOUT {
            return false;
        }
        let state = self.lock();
        let is_relayed = |relayed: &RelayedBrick| relayed.brick == brick && relayed.since > sent_at;
        state.primary != Some(brick) || state.relayed.iter().any(is_relayed)
    }

    /// Returns whether requests to `brick` are currently relayed through another host.
    pub fn is_relayed(&self, brick: BrickId) -> bool {
        let state = self.lock();
        state.relayed.iter().any(|relayed| relayed.brick == brick)
    }

    /// Returns the peers that may relay to `brick`: the current relay, then the set's other hosts.
    pub fn relays_to(&self, brick: BrickId, set: &SetView) -> Vec<Host> {
        let state = self.lock();
        let current = state
            .relayed
            .iter()
            .find(|it| it.brick == brick)
            .map(|it| &it.through);
        let others = set.bricks.iter().filter(|it| it.brick != brick);
        let others = others
            .map(BrickAddress::peer)
            .filter(|it| Some(it) != current);
        current.cloned().into_iter().chain(others).collect()
    }

    /// Returns the next of the peers `outside` the set to try as a relay to `brick`. They take
    /// turns, so that a dead host costs one more timeout in a pool of any size. Returns `None`
    /// unless `brick` is the presumed primary.
    pub fn next_outside_relay(&self, brick: BrickId, outside: &[Host]) -> Option<Host> {
        let mut state = self.lock();
        state.primary.filter(|it| *it == brick)?;
        let turn = state.outside_turns.checked_rem(outside.len())?;
        state.outside_turns += 1;
        Some(outside[turn].clone())
    }

    /// Records that an attempt to connect to `brick` was cancelled, if it is the presumed primary.
    pub fn record_cut_short(&self, brick: BrickId) {
        let mut state = self.lock();
        if state.primary == Some(brick) {
            state.cut_short = Some(brick);
        }
    }

    /// Returns whether an attempt to connect to `brick`, as the presumed primary, was recorded as
    /// cancelled, and clears that record.
    pub fn take_cut_short(&self, brick: BrickId) -> bool {
        self.lock().cut_short.take_if(|it| *it == brick).is_some()
    }

    /// Records that `brick` is reached `through` a relay, and returns `false` if it already had one.
    /// Requests waiting on a direct connection to it stop waiting.
    pub fn start_relaying(&self, brick: BrickId, through: Host) -> bool {
        let mut state = self.lock();
        if let Some(relayed) = state.relayed.iter_mut().find(|it| it.brick == brick) {
            relayed.through = through;
            return false;
        }
        let now = mortar_sys::now();
        state.relayed.push(RelayedBrick {
            brick,
            through,
            since: now,
            last_direct_attempt: now,
        });
        drop(state);
        self.version.fetch_add(1, Ordering::Release);
        self.changed.notify_all();
        true
    }

    /// Stops using a relay for `brick`, so that the next connection is attempted directly.
    pub fn stop_relaying(&self, brick: BrickId) {
        self.lock().relayed.retain(|relayed| relayed.brick != brick);
    }

    /// Returns whether `brick` is reached through a relay host and it is time to retry a direct
    /// connection. Restarts the retry interval if so.
    pub fn is_direct_retry_due(&self, brick: BrickId) -> bool {
        let mut state = self.lock();
        let relayed = state
            .relayed
            .iter_mut()
            .find(|relayed| relayed.brick == brick);
        relayed.is_some_and(|relayed| {
            let is_time = relayed.last_direct_attempt.elapsed() >= DIRECT_RETRY_INTERVAL;
            if is_time {
                relayed.last_direct_attempt = mortar_sys::now();
            }
            is_time
        })
    }

    /// Returns the presumed primary and the time in ms since any primary last replied. If none has
    /// replied yet, the time counts from the creation of this route.
    pub fn primary_and_silence(&self) -> (Option<BrickId>, u64) {
        let last_reply_ms = self.last_reply_ms.load(Ordering::Relaxed);
        (
            self.lock().primary,
            self.now_ms().saturating_sub(last_reply_ms),
        )
    }

    /// Records the current time as the last time a brick denied this client access to the volume.
    pub fn record_denial(&self) {
        self.last_denied_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    /// Returns the time in ms since a primary last replied or a brick last denied access, whichever
    /// is more recent.
    pub fn silent_ms(&self) -> u64 {
        let last_denied_ms = self.last_denied_ms.load(Ordering::Relaxed);
        let since_refused_ms = self.now_ms().saturating_sub(last_denied_ms);
        self.primary_and_silence().1.min(since_refused_ms)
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
        let _unlocked = self.changed.wait_timeout(state, timeout);
    }

    fn set_primary(&self, state: &mut State, primary: BrickId, epoch: u64) {
        state.epoch = epoch.max(state.epoch);
        if state.primary != Some(primary) {
            state.primary = Some(primary);
            self.version.fetch_add(1, Ordering::AcqRel);
            self.changed.notify_all();
        }
    }

    fn lock(&self) -> mortar_sys::MutexGuard<'_, State> {
        self.state.lock()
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
            in_sync: Vec::new(),
            epoch: EpochRef::default(),
            layout_version: 0,
        }
    }

    fn epoch(number: u64) -> EpochRef {
        EpochRef { number, id: number }
    }

    #[test]
    fn primary_is_tried_first_then_the_others_then_backoff() {
        let (route, mut search, set) = (Route::default(), BrickSearch::default(), set());
        route.update_primary(Some(BrickId(2)), &epoch(1));
        let mut tried = Vec::new();
        while let Some(Choice { brick: address, .. }) = route.choose(&set, &mut search) {
            tried.push(address.brick.0);
            search.failed(address.brick, "gone".into());
        }
        assert_eq!(tried, [2, 1, 3]);
        route.back_off(&mut search);
        assert_eq!(
            route.choose(&set, &mut search).unwrap().brick.brick,
            BrickId(2)
        );
    }

    #[test]
    fn outside_peers_take_turns_and_a_working_relay_comes_first() {
        let (route, primary) = (Route::default(), BrickId(1));
        route.update_primary(Some(primary), &epoch(1));
        let outside = [1, 2].map(|port| Host {
            name: "witness".to_owned(),
            port,
        });
        let turns = [(); 3].map(|()| route.next_outside_relay(primary, &outside).unwrap().port);
        assert_eq!(turns, [1, 2, 1]);
        assert_eq!(route.next_outside_relay(BrickId(2), &outside), None);
        assert_eq!(route.next_outside_relay(primary, &[]), None);
        route.start_relaying(primary, outside[1].clone());
        assert_eq!(
            route.relays_to(primary, &set())[..2],
            [outside[1].clone(), set().bricks[1].peer()]
        );
    }

    #[test]
    fn switching_to_a_relay_abandons_direct_requests() {
        let route = Route::default();
        route.update_primary(Some(BrickId(1)), &epoch(1));
        let (version, sent_at) = (route.version(), Instant::now());
        assert!(!route.should_abandon(BrickId(1), version, sent_at));
        std::thread::sleep(Duration::from_millis(2));
        let start = || route.start_relaying(BrickId(1), set().bricks[1].peer());
        assert!(start() && !start());
        assert!(route.should_abandon(BrickId(1), version, sent_at));
        assert!(!route.should_abandon(BrickId(1), route.version(), Instant::now()));
        assert!(route.is_relayed(BrickId(1)) && !route.is_direct_retry_due(BrickId(1)));
        route.stop_relaying(BrickId(1));
        assert!(!route.is_relayed(BrickId(1)));
    }

    #[test]
    fn client_stays_with_its_primary_in_a_split_brain() {
        let route = Route {
            started: Instant::now() - Duration::from_secs(60),
            ..Default::default()
        };
        let diverged_epoch = |number| EpochRef { number, id: 77 };
        route.record_primary_claim(BrickId(2), Some(&epoch(1)));
        assert_eq!(
            route.primary_and_silence().0,
            Some(BrickId(2)),
            "no primary was known"
        );
        route.confirm_primary(BrickId(1), Some(&epoch(2)));
        for number in [2, 3] {
            route.record_primary_claim(BrickId(2), Some(&diverged_epoch(number)));
            assert_eq!(route.primary_and_silence().0, Some(BrickId(1)));
        }
        route.last_reply_ms.store(1, Ordering::Relaxed);
        route.record_primary_claim(BrickId(2), Some(&diverged_epoch(3)));
        assert_eq!(
            route.primary_and_silence().0,
            Some(BrickId(2)),
            "the old primary timed out"
        );
    }

    #[test]
    fn newer_epoch_wins_and_older_is_ignored() {
        let route = Route::default();
        route.update_primary(Some(BrickId(1)), &epoch(5));
        let version = route.version();
        route.record_redirect(2, Some(&epoch(4)));
        assert!(!route.should_abandon(BrickId(1), version, Instant::now()));
        route.confirm_primary(BrickId(2), Some(&epoch(6)));
        assert!(route.should_abandon(BrickId(1), version, Instant::now()));
        route.update_primary(Some(BrickId(1)), &epoch(5));
        assert_eq!(route.primary_and_silence().0, Some(BrickId(2)));
    }
}
