//! Keeps all sessions of a mount alive with one heartbeat stream per host.
//!
//! The streams run on the thread of the registry view and share its connection. A session that they
//! do not cover falls back to `keepalive.rs`: its primary is unreachable, or has lost it.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::channel::mpsc;
use mortar_common::BrickId;
use mortar_proto::control::clients_client::ClientsClient;
use mortar_proto::control::{Heartbeat, HeartbeatReply, SessionHeartbeat, SessionReport, Standing};
use mortar_sys::{Mutex, now_ms};
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::Session;
use super::connections::IdleConnections;
use super::keepalive::LatencyReports;
use super::liveness::{Activity, Beat};
use crate::connection::{BrickClock, client_hello};
use crate::view::{BrickAddress, Channels, Host};

/// Interval between the heartbeats of a mount that is busy or misses a renewal.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which busy sessions are checked for a missing renewal.
const BUSY_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The open sessions of one mount.
#[derive(Debug, Default)]
pub struct Heartbeats {
    sessions: Mutex<Vec<Weak<Session>>>,
    /// The connections of its sporadic sessions, at most one to each host.
    pub(super) shared: IdleConnections,
    /// Notified when the mount's activity rises.
    woken: Notify,
}

impl Heartbeats {
    /// Keeps the `sessions` of one mount alive until they are closed or dropped.
    pub(super) fn cover(sessions: &[Arc<Session>]) {
        let Some(session) = sessions.first() else {
            return;
        };
        sessions
            .iter()
            .for_each(|it| it.liveness().renew(Activity::Busy.interval_ms(), now_ms()));
        let mut is_first = false;
        let this = session.view.heartbeats.get_or_init(|| {
            is_first = true;
            Arc::default()
        });
        this.sessions
            .lock()
            .extend(sessions.iter().map(Arc::downgrade));
        if is_first {
            session
                .view
                .spawn(|channels| Arc::clone(this).supervise(channels));
        }
    }

    /// Returns the mount's sessions that are not closing. The result must not be held over an
    /// await, because it keeps the mount's threads alive.
    fn sessions(&self) -> Vec<Arc<Session>> {
        let mut sessions = self.sessions.lock();
        sessions.retain(|it| it.strong_count() > 0);
        let sessions = sessions.iter().filter_map(Weak::upgrade);
        sessions.filter(|it| !it.is_closing()).collect()
    }

    /// Returns the highest activity level among the mount's sessions. A session whose renewal is
    /// overdue counts as busy.
    fn activity(&self) -> Activity {
        let of_session = |it: &Arc<Session>| {
            let is_overdue = it.liveness().is_overdue(now_ms());
            match is_overdue && it.set_view().is_some() {
                true => Activity::Busy,
                false => it.activity(),
            }
        };
        let highest = self.sessions().iter().map(of_session).max();
        highest.unwrap_or(Activity::Busy)
    }

    /// Runs one stream for each host that has a brick of a session, and the sessions' periodic
    /// work.
    async fn supervise(self: Arc<Self>, channels: Arc<Channels>) {
        let mut streams: HashMap<Host, AbortHandle> = HashMap::new();
        let mut retired = HashSet::new();
        let mut previous = Activity::Busy;
        loop {
            let mut hosts = HashSet::new();
            let mut delay = INTERVAL;
            self.shared.close_unused();
            for session in self.sessions() {
                session.idle.close_unused();
                session.start_keepalives_if_needed();
                if session.activity() == Activity::Busy {
                    delay = BUSY_CHECK_INTERVAL;
                }
                match session.set_view() {
                    Some(set) => hosts.extend(set.bricks.iter().map(BrickAddress::peer)),
                    None if session.view.is_retired(session.set) && retired.insert(session.set) => {
                        session.record_removal();
                    }
                    None => {}
                }
            }
            streams
                .extract_if(|host, task| !hosts.contains(host) || task.is_finished())
                .for_each(|it| it.1.abort());
            for host in hosts {
                streams.entry(host).or_insert_with_key(|host| {
                    let stream =
                        Arc::clone(&self).keep_streaming(Arc::clone(&channels), host.clone());
                    tokio::spawn(stream).abort_handle()
                });
            }
            let activity = self.activity();
            channels.set_dormant(activity == Activity::Dormant);
            if activity > std::mem::replace(&mut previous, activity) {
                self.woken.notify_waiters();
            }
            sleep(delay).await;
        }
    }

    async fn keep_streaming(self: Arc<Self>, channels: Arc<Channels>, host: Host) {
        loop {
            let began = Instant::now();
            let Err(ended) = match channels.get(&host).await {
                Ok(channel) => self.stream(&channel, &host).await,
                Err(problem) => Err(Status::unavailable(problem)),
            };
            tracing::debug!("the heartbeat stream to {host} ended: {}", ended.message());
            sleep_until(began + INTERVAL).await;
            channels.stagger().await;
        }
    }

    /// Sends heartbeats to `host` until the stream fails. The connection's pings detect a silent
    /// host.
    async fn stream(&self, channel: &Channel, host: &Host) -> Result<Infallible, Status> {
        let (mut sender, outgoing) = mpsc::channel(1);
        let mut send = |heartbeat| sender.try_send(heartbeat).map_err(|_| closed());
        let mut latencies = LatencyReports::default();
        let (first, mut sessions) =
            self.heartbeat(host, Activity::Busy.interval_ms(), &mut latencies);
        let mut sent_at = Instant::now();
        let mut interval_ms = first.interval_ms;
        send(first)?;
        let mut replies = ClientsClient::new(channel.clone())
            .keep_alive(outgoing)
            .await?
            .into_inner();
        loop {
            let reply = self.next_reply(&mut replies).await?;
            for (sent, report) in sessions.iter().zip(&reply.sessions) {
                sent.record(report, &reply, &mut latencies);
            }
            let due = async {
                let interval = Duration::from_millis(interval_ms.into());
                let _ = timeout_at(sent_at + interval, self.woken.notified()).await;
                sleep_until(sent_at + INTERVAL).await;
            };
            tokio::select! {
                () = due => {}
                early = self.next_reply(&mut replies) => {
                    return Err(early.err().unwrap_or_else(|| Status::internal("unsolicited reply")));
                }
            }
            let mut heartbeat;
            (heartbeat, sessions) = self.heartbeat(host, reply.interval_ms, &mut latencies);
            (heartbeat.hello, sent_at, interval_ms) = (None, Instant::now(), heartbeat.interval_ms);
            send(heartbeat)?;
        }
    }

    /// Waits for the reply to a heartbeat and returns it. If a primary meanwhile asks an idle
    /// session to poll for callbacks (a summons), wakes that session.
    async fn next_reply(
        &self,
        replies: &mut Streaming<HeartbeatReply>,
    ) -> Result<HeartbeatReply, Status> {
        loop {
            let reply = replies.message().await?.ok_or_else(closed)?;
            if reply.summoned == 0 {
                return Ok(reply);
            }
            let summoned = self.sessions().into_iter();
            let summoned = summoned.filter(|it| it.incarnation().id() == reply.summoned);
            summoned.for_each(|it| it.record_use());
        }
    }

    fn heartbeat(
        &self,
        host: &Host,
        interval_max_ms: u32,
        latencies: &mut LatencyReports,
    ) -> (Heartbeat, Vec<SentSession>) {
        let beat = Beat {
            sent_ms: now_ms(),
            interval_ms: self.activity().interval_ms().min(interval_max_ms),
        };
        let mut heartbeat = Heartbeat {
            interval_ms: beat.interval_ms,
            ..Heartbeat::default()
        };
        let mut sent = Vec::new();
        for session in self.sessions() {
            let Some(set) = session.set_view() else {
                continue;
            };
            let is_there = |it: &&BrickAddress| it.host == host.name && it.port == host.port;
            for brick in set.bricks.iter().filter(is_there).map(|it| it.brick) {
                let id = session.incarnation().id();
                heartbeat
                    .hello
                    .get_or_insert_with(|| client_hello(&set.volume));
                heartbeat.sessions.push(SessionHeartbeat {
                    brick: brick.0,
                    session: id,
                    alive: Some(session.keepalive(brick, latencies)),
                    is_settled: session.is_open()
                        && session.has_reclaimed_opens()
                        && session.lease_cache().is_settled(),
                });
                let session = Arc::downgrade(&session);
                sent.push(SentSession {
                    session,
                    id,
                    brick,
                    beat,
                });
            }
        }
        (heartbeat, sent)
    }
}

/// One element of a heartbeat in flight.
struct SentSession {
    session: Weak<Session>,
    id: u64,
    brick: BrickId,
    beat: Beat,
}

impl SentSession {
    fn record(
        &self,
        report: &SessionReport,
        reply: &HeartbeatReply,
        latencies: &mut LatencyReports,
    ) {
        let clock = BrickClock::received(reply.clock_ms);
        let Some(session) = self
            .session
            .upgrade()
            .filter(|it| it.incarnation().id() == self.id)
        else {
            return;
        };
        let mut standing = report.standing();
        if standing != Standing::Renewed {
            session.route.time_outage(self.brick, clock);
        } else {
            session.report_outage(self.brick, clock);
            session
                .route
                .record_primary_claim(self.brick, report.epoch.as_ref());
            session.caches.record_joined(&report.page_caches);
            // In a split-brain, only the primary that serves this client counts.
            if session.route.primary_and_silence().0 != Some(self.brick) {
                standing = Standing::Elsewhere;
            } else {
                session.sporadic.set_crowded(reply.is_crowded);
            }
        }
        if standing == Standing::Lost && session.route.is_served_by_other_than(self.brick) {
            return;
        }
        if !report.page_caches.is_empty() {
            // The epoch has changed, so the primary may be new.
            *latencies = LatencyReports::default();
        }
        session.liveness().record(standing, self.beat, now_ms());
        if standing != Standing::Renewed {
            session.start_keepalives_if_needed();
        }
    }
}

fn closed() -> Status {
    Status::unavailable("the host has closed the stream")
}
