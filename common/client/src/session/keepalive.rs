//! Keepalives of a session that no heartbeat covers. One thread per brick reports every second that
//! this client is alive and which brick it considers primary. The replies let the client find the
//! successor of a hung primary. Unlike heartbeats, keepalives can be relayed.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use mortar_common::BrickId;
use mortar_proto::data::{Caller, KeepAlive, Op, OperationTimes, ReplyStatus, Request, op};
use mortar_sys::{Mutex, MutexGuard, now_ms};

use super::call::EndReason;
use super::liveness::Activity;
use super::route::PRIMARY_SUSPECT_MS;
use super::{Session, WaitPolicy};
use crate::connection::Connection;
use crate::view::{BrickAddress, SetView};

/// Keepalive interval. A session goes silent after about 8 s without one, so seven keepalives may
/// be lost.
const INTERVAL: Duration = Duration::from_secs(1);
/// Keepalive interval while no primary replies, to discover the new one quickly.
const FAILOVER_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which the mount's latency histograms are reported to a brick.
const LATENCY_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for the reply to a keepalive.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// The bricks that have a keepalive thread.
#[derive(Debug, Default)]
pub struct Threads(Mutex<Vec<BrickId>>);

impl Threads {
    fn lock(&self) -> MutexGuard<'_, Vec<BrickId>> {
        self.0.lock()
    }
}

/// The latency histograms that were last considered for a report, and when.
#[derive(Default)]
pub struct LatencyReports(Option<(Instant, Vec<OperationTimes>)>);

impl Session {
    pub(super) fn activity(&self) -> Activity {
        if !self.callbacks.is_idle() {
            Activity::Busy
        } else if self.open_state.is_empty() && self.lease_cache().is_settled() {
            Activity::Dormant
        } else {
            Activity::Idle
        }
    }

    /// Records that the session is in use, by a request or because a primary has asked it to poll
    /// for callbacks. An idle session becomes active again.
    pub(super) fn record_use(&self) {
        if self.callbacks.is_idle() {
            self.liveness().wake(now_ms());
        }
        self.callbacks.record_use();
    }

    /// Returns whether the session must send its own keepalives, because the mount's heartbeats do
    /// not cover it or an abandoned request must still be cancelled. A relayed primary gets
    /// keepalives too, because they detect when it is directly reachable again.
    fn needs_keepalives(&self) -> bool {
        let primary = self.route.primary_and_silence().0;
        primary.is_some_and(|it| self.route.is_relayed(it))
            || self.owes_cancellation.load(Ordering::Relaxed)
            || self.liveness().needs_keepalives(self.activity(), now_ms())
    }

    /// Spawns the missing keepalive threads if no heartbeat covers this session. They exit when one
    /// does.
    pub(super) fn start_keepalives_if_needed(self: &Arc<Self>) {
        let Some(set) = self
            .set_view()
            .filter(|_| self.is_open() && self.needs_keepalives())
        else {
            return;
        };
        let mut running = self.keepalives.lock();
        for brick in set.bricks.iter().map(|it| it.brick) {
            if running.contains(&brick) {
                continue;
            }
            let weak = Arc::downgrade(self);
            let spawned = mortar_sys::spawn("keepalive", move || {
                keepalive_loop(&weak, brick);
                if let Some(session) = weak.upgrade() {
                    session.keepalives.lock().retain(|it| *it != brick);
                }
            });
            match spawned {
                Ok(_) => running.push(brick),
                Err(error) => tracing::error!("cannot spawn a keepalive thread: {error}"),
            }
        }
    }

    /// Builds a keepalive for `brick`. Every few seconds, that for the primary of the volume's
    /// first replica set also carries the mount's latency histograms, if they have changed.
    pub(super) fn keepalive(&self, brick: BrickId, reports: &mut LatencyReports) -> KeepAlive {
        let (primary, heard_ms_ago) = self.route.primary_and_silence();
        let log_status = self.lease_cache().overlay.status.into();
        let mut keepalive = KeepAlive {
            log_status,
            primary: primary.map_or(0, |primary| primary.0),
            heard_ms_ago: heard_ms_ago.min(u64::from(u32::MAX)) as u32,
            locked_in: self.incarnation().locked_in(),
            restarts: self.mount.lineage.restarts(),
            ..Default::default()
        };
        let is_due = reports
            .0
            .as_ref()
            .is_none_or(|it| it.0.elapsed() >= LATENCY_REPORT_INTERVAL);
        if is_due && primary == Some(brick) && self.view.first_set() == Some(self.set) {
            let times = OperationTimes::of(&self.mount.latencies);
            if reports.0.as_ref().is_none_or(|it| it.1 != times) {
                keepalive.times.clone_from(&times);
            }
            reports.0 = Some((mortar_sys::now(), times));
        }
        keepalive
    }
}

/// Sends periodic keepalives to `brick` while they are needed and the brick is in the replica set.
/// Uses a shorter interval while no primary replies.
fn keepalive_loop(weak: &Weak<Session>, brick: BrickId) {
    let mut connection: Option<(u64, Connection)> = None;
    let mut reports = LatencyReports::default();
    while let Some(session) = weak
        .upgrade()
        .filter(|it| !it.is_closing() && it.needs_keepalives())
    {
        let Some(set) = session.set_view() else {
            return;
        };
        let Some(address) = set.bricks.iter().find(|address| address.brick == brick) else {
            return;
        };
        let began = mortar_sys::now();
        connection = send_keepalive(&session, &set, address, connection, &mut reports);
        let (_, silent_ms) = session.route.primary_and_silence();
        let interval = if silent_ms > PRIMARY_SUSPECT_MS {
            FAILOVER_INTERVAL
        } else {
            INTERVAL
        };
        while began.elapsed() < interval && !session.is_closing() {
            session.route.sleep(
                interval
                    .saturating_sub(began.elapsed())
                    .min(FAILOVER_INTERVAL),
            );
        }
    }
}

/// Sends one keepalive to the brick at `address`. Updates the
/// presumed primary from the reply, and reopens the session if it is expired or unknown.
///
/// Returns the connection and its session id, to pass as `connection` next time. Returns `None` if
/// connecting failed or no reply came in time.
fn send_keepalive(
    session: &Arc<Session>,
    set: &SetView,
    address: &BrickAddress,
    connection: Option<(u64, Connection)>,
    reports: &mut LatencyReports,
) -> Option<(u64, Connection)> {
    let incarnation = session.incarnation();
    let connect_deadline = mortar_sys::now() + REPLY_TIMEOUT * 3;
    let should_cancel = || mortar_sys::now() >= connect_deadline || session.is_closing();
    let connection = connection.filter(|(of, _)| *of == incarnation.id());
    let mut connection = match session.try_connect_direct(&set.volume, address, incarnation.id()) {
        Some(direct) => direct,
        None => match connection {
            Some((_, connection)) => connection,
            None => session
                .connect(set, address, incarnation.id(), &should_cancel)
                .ok()?,
        },
    };
    let keepalive = session.keepalive(address.brick, reports);
    // A keepalive that is not processed must not count as a report.
    let reported = std::mem::take(reports);
    let mut request = Request {
        session: incarnation.id(),
        silences: incarnation.silences(),
        caller: Some(Caller::default()),
        ops: vec![Op {
            op: Some(op::Op::Keepalive(keepalive)),
        }],
        ..Default::default()
    };
    // Recalls are left to the callback channel.
    session.stamp_lease(&mut request);
    let deadline = mortar_sys::now() + REPLY_TIMEOUT;
    let should_cancel = || mortar_sys::now() >= deadline || session.is_closing();
    let (reply, _) = connection.exchange(&request, &[], &should_cancel).ok()?;
    session.route.time_outage(address.brick, connection.clock());
    match reply.status() {
        ReplyStatus::ReplyOk => {
            *reports = reported;
            session.report_outage(address.brick, connection.clock());
            session
                .route
                .record_primary_claim(address.brick, reply.epoch.as_ref());
            session.caches.record_joined(&reply.page_caches);
            if session.owes_cancellation.load(Ordering::Relaxed) {
                session.cancel_soon();
            }
        }
        ReplyStatus::ReplyNotPrimary | ReplyStatus::ReplyNotReady => {
            session
                .route
                .record_redirect(reply.primary, reply.epoch.as_ref());
        }
        ReplyStatus::ReplySessionEnded
        | ReplyStatus::ReplySilent
        | ReplyStatus::ReplyUnknownSession
            if session.route.is_served_by_other_than(address.brick) => {}
        ReplyStatus::ReplySilent => {
            let waiting = WaitPolicy::until(mortar_sys::now() + REPLY_TIMEOUT * 5);
            if let Err(error) = session.resume(&incarnation, &request, reply.silences, &waiting) {
                tracing::debug!("keepalive: cannot resume the session yet: {error}");
            }
        }
        status @ (ReplyStatus::ReplySessionEnded | ReplyStatus::ReplyUnknownSession) => {
            let end = match status {
                ReplyStatus::ReplySessionEnded => EndReason::Expired,
                _ => EndReason::UnknownSession,
            };
            let waiting = WaitPolicy::until(mortar_sys::now() + REPLY_TIMEOUT * 5);
            if let Err(error) = session.renew(&incarnation, end, &waiting) {
                tracing::debug!("keepalive: cannot reopen the lost session yet: {error}");
            }
        }
        ReplyStatus::ReplyMalformed => {
            tracing::error!(
                "{address} rejected a keepalive as malformed: {}",
                reply.reason
            );
        }
    }
    Some((incarnation.id(), connection))
}
