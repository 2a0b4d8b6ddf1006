//! Session keepalives. One thread per brick reports every second that this client is alive and
//! which brick it considers primary. The replies let the client find the successor of a hung
//! primary.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use mortar_common::BrickId;
use mortar_proto::data::{Caller, KeepAlive, Op, OperationTimes, ReplyStatus, Request, op};

use super::call::EndReason;
use super::route::PRIMARY_SUSPECT_MS;
use super::{Session, WaitPolicy};
use crate::connection::Connection;
use crate::view::{BrickAddress, SetView};

/// Keepalive interval. A session expires after about 8 s of silence, so seven keepalives may be
/// lost.
const INTERVAL: Duration = Duration::from_secs(1);
/// Keepalive interval while no primary replies, to discover the new one quickly.
const FAILOVER_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which the mount's latency histograms are reported to a brick.
const LATENCY_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for the reply to a keepalive.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Spawns the keepalive threads of `session`. They exit when the session closes.
pub fn start(session: &Arc<Session>) -> std::io::Result<()> {
    let weak = Arc::downgrade(session);
    std::thread::Builder::new()
        .name("keeper".to_owned())
        .spawn(move || spawn_brick_threads(&weak))?;
    Ok(())
}

/// Runs until the session closes, spawning one keepalive thread for each current or newly added
/// brick of the replica set. Also closes the connections that requests no longer use.
fn spawn_brick_threads(weak: &Weak<Session>) {
    let mut kept: Vec<BrickId> = Vec::new();
    while let Some(session) = alive(weak) {
        if let Some(set) = session.set_view() {
            kept.retain(|kept| set.bricks.iter().any(|address| address.brick == *kept));
            for address in &set.bricks {
                if kept.contains(&address.brick) {
                    continue;
                }
                let (weak, brick) = (weak.clone(), address.brick);
                let thread = std::thread::Builder::new().name("keeper-brick".to_owned());
                match thread.spawn(move || keepalive_loop(&weak, brick)) {
                    Ok(_) => kept.push(brick),
                    Err(error) => tracing::error!("cannot spawn a keepalive thread: {error}"),
                }
            }
        } else {
            kept.clear();
        }
        session.close_unused_connections();
        session.route.sleep(INTERVAL);
    }
}

/// Sends periodic keepalives to `brick` until the brick leaves the replica set or the session
/// closes. Uses a shorter interval while no primary replies. Every few seconds, keepalives to the
/// volume's first replica set also carry the mount's latency histograms.
fn keepalive_loop(weak: &Weak<Session>, brick: BrickId) {
    let mut connection: Option<(u64, Connection)> = None;
    let mut last_report: Option<Instant> = None;
    loop {
        let Some(session) = alive(weak) else { return };
        let Some(set) = session.set_view() else {
            return;
        };
        let Some(address) = set.bricks.iter().find(|address| address.brick == brick) else {
            return;
        };
        let began = Instant::now();
        // The latencies cover the whole mount, so only the first replica set gets them.
        let report_due = last_report.is_none_or(|it| it.elapsed() >= LATENCY_REPORT_INTERVAL)
            && session.view.sets().first() == Some(&session.set);
        let times = match report_due {
            true => OperationTimes::of(&session.mount.latencies),
            false => Vec::new(),
        };
        if report_due {
            last_report = Some(began);
        }
        connection = send_keepalive(&session, &set, address, connection, times);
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

/// Sends one keepalive, with the latency histograms `times`, to the brick at `address`. Updates the
/// presumed primary from the reply, and reopens the session if it is expired or unknown.
///
/// Returns the connection and its session id, to pass as `connection` next time. Returns `None` if
/// connecting failed or no reply came in time.
fn send_keepalive(
    session: &Arc<Session>,
    set: &SetView,
    address: &BrickAddress,
    connection: Option<(u64, Connection)>,
    times: Vec<OperationTimes>,
) -> Option<(u64, Connection)> {
    let incarnation = session.incarnation();
    let connect_deadline = Instant::now() + REPLY_TIMEOUT * 3;
    let should_cancel = || Instant::now() >= connect_deadline || session.is_closing();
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
    let (primary, heard_ms_ago) = session.route.primary_and_silence();
    let keepalive = KeepAlive {
        primary: primary.map_or(0, |primary| primary.0),
        heard_ms_ago: heard_ms_ago.min(u64::from(u32::MAX)) as u32,
        times,
        ..Default::default()
    };
    let mut request = Request {
        session: incarnation.id(),
        caller: Some(Caller::default()),
        ops: vec![Op {
            op: Some(op::Op::Keepalive(keepalive)),
        }],
        ..Default::default()
    };
    // Recalls are left to the callback channel.
    session.stamp_lease(&mut request);
    let deadline = Instant::now() + REPLY_TIMEOUT;
    let should_cancel = || Instant::now() >= deadline || session.is_closing();
    let (reply, _) = connection.exchange(&request, &[], &should_cancel).ok()?;
    match reply.status() {
        ReplyStatus::ReplyOk => {
            session
                .route
                .record_primary_claim(address.brick, reply.epoch.as_ref());
            session.caches.record_joined(&reply.page_caches);
        }
        ReplyStatus::ReplyNotPrimary | ReplyStatus::ReplyNotReady => {
            session
                .route
                .record_redirect(reply.primary, reply.epoch.as_ref());
        }
        status @ (ReplyStatus::ReplyFenced | ReplyStatus::ReplyUnknownSession) => {
            let end = match status {
                ReplyStatus::ReplyFenced => EndReason::Expired,
                _ => EndReason::UnknownSession,
            };
            let waiting = WaitPolicy::until(Instant::now() + REPLY_TIMEOUT * 5);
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

fn alive(weak: &Weak<Session>) -> Option<Arc<Session>> {
    weak.upgrade().filter(|session| !session.is_closing())
}
