//! Session keepalives. One thread per brick reports every second that this client is alive and
//! which brick it considers primary. The replies let the client find the successor of a hung
//! primary.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use mortar_common::BrickId;
use mortar_common::placement::SetIndex;
use mortar_proto::data::{Caller, KeepAlive, Op, OperationTimes, ReplyStatus, Request, op};

use super::call::End;
use super::route::TROUBLE_MS;
use super::{Session, Waiting};
use crate::connection::Connection;
use crate::view::{BrickAddress, SetView};

/// Keepalive interval. A session expires after about 8 s of silence, so seven keepalives may be
/// lost.
const EVERY: Duration = Duration::from_secs(1);
/// Keepalive interval while no primary replies, to discover the new one quickly.
const EVERY_IN_TROUBLE: Duration = Duration::from_millis(200);
/// Interval at which the mount's latency histograms are reported to a brick.
const TELL_EVERY: Duration = Duration::from_secs(5);
/// Timeout for the reply to a keepalive.
const PATIENCE: Duration = Duration::from_secs(1);

/// Spawns the keepalive threads of `session`. They exit when the session closes.
pub fn start(session: &Arc<Session>) -> std::io::Result<()> {
    let weak = Arc::downgrade(session);
    std::thread::Builder::new()
        .name("keeper".to_owned())
        .spawn(move || follow_view(&weak))?;
    Ok(())
}

/// Spawns a keepalive thread for each brick that appears in the replica set, until the session
/// closes.
fn follow_view(weak: &Weak<Session>) {
    let mut kept: Vec<BrickId> = Vec::new();
    while let Some(session) = alive(weak) {
        if let Some(set) = session.set_seen() {
            kept.retain(|kept| set.bricks.iter().any(|address| address.brick == *kept));
            for address in &set.bricks {
                if kept.contains(&address.brick) {
                    continue;
                }
                let (weak, brick) = (weak.clone(), address.brick);
                let thread = std::thread::Builder::new().name("keeper-brick".to_owned());
                match thread.spawn(move || keep(&weak, brick)) {
                    Ok(_) => kept.push(brick),
                    Err(error) => tracing::error!("cannot spawn a keepalive thread: {error}"),
                }
            }
        } else {
            kept.clear();
        }
        session.route.sleep(EVERY);
    }
}

/// Sends periodic keepalives to `brick` until it leaves the replica set or the session closes.
fn keep(weak: &Weak<Session>, brick: BrickId) {
    let mut connection: Option<(u64, Connection)> = None;
    let mut told: Option<Instant> = None;
    loop {
        let Some(session) = alive(weak) else { return };
        let Some(set) = session.set_seen() else {
            return;
        };
        let Some(address) = set.bricks.iter().find(|address| address.brick == brick) else {
            return;
        };
        let began = Instant::now();
        // The latencies cover the whole mount, so only the first replica set gets them.
        let tells = session.set == SetIndex::default()
            && told.is_none_or(|told| told.elapsed() >= TELL_EVERY);
        let times = match tells {
            true => OperationTimes::of(&session.mounted.latencies),
            false => Vec::new(),
        };
        if tells {
            told = Some(began);
        }
        connection = talk(&session, &set, address, connection, times);
        let (_, silent_ms) = session.route.heard();
        let every = if silent_ms > TROUBLE_MS {
            EVERY_IN_TROUBLE
        } else {
            EVERY
        };
        while began.elapsed() < every && !session.is_closing() {
            session
                .route
                .sleep(every.saturating_sub(began.elapsed()).min(EVERY_IN_TROUBLE));
        }
    }
}

/// Sends one keepalive and handles the reply, renewing the session if it was fenced. Returns the
/// session id and the connection for reuse, or `None` if the connection failed.
fn talk(
    session: &Arc<Session>,
    set: &SetView,
    address: &BrickAddress,
    connection: Option<(u64, Connection)>,
    times: Vec<OperationTimes>,
) -> Option<(u64, Connection)> {
    let life = session.life();
    let gives_up = Instant::now() + PATIENCE * 3;
    let give_up = || Instant::now() >= gives_up || session.is_closing();
    let connection = connection.filter(|(of, _)| *of == life.id());
    let mut connection = match session.connect_straight(&set.volume, address, life.id()) {
        Some(straight) => straight,
        None => match connection {
            Some((_, connection)) => connection,
            None => session.connect(set, address, life.id(), &give_up).ok()?,
        },
    };
    let (primary, heard_ms_ago) = session.route.heard();
    let keepalive = KeepAlive {
        primary: primary.map_or(0, |primary| primary.0),
        heard_ms_ago: heard_ms_ago.min(u64::from(u32::MAX)) as u32,
        times,
        ..Default::default()
    };
    let request = Request {
        session: life.id(),
        caller: Some(Caller::default()),
        ops: vec![Op {
            op: Some(op::Op::Keepalive(keepalive)),
        }],
        ..Default::default()
    };
    let deadline = Instant::now() + PATIENCE;
    let give_up = || Instant::now() >= deadline || session.is_closing();
    let (reply, _) = connection.exchange(&request, &[], &give_up).ok()?;
    match reply.status() {
        ReplyStatus::ReplyOk => {
            session.route.claims(address.brick, reply.epoch.as_ref());
            session.caches.joined(&reply.page_caches);
        }
        ReplyStatus::ReplyNotPrimary | ReplyStatus::ReplyNotReady => {
            session.route.hint(reply.primary, reply.epoch.as_ref());
        }
        status @ (ReplyStatus::ReplyFenced | ReplyStatus::ReplyUnknownSession) => {
            let end = match status {
                ReplyStatus::ReplyFenced => End::Expired,
                _ => End::Forgotten,
            };
            let waiting = Waiting::until(Instant::now() + PATIENCE * 5);
            if let Err(error) = session.renew(&life, end, &waiting) {
                tracing::debug!("cannot renew the session yet: {error}");
            }
        }
        ReplyStatus::ReplyMalformed => {
            tracing::error!(
                "{address} rejected a keepalive as malformed: {}",
                reply.reason
            );
        }
    }
    Some((life.id(), connection))
}

fn alive(weak: &Weak<Session>) -> Option<Arc<Session>> {
    weak.upgrade().filter(|session| !session.is_closing())
}
