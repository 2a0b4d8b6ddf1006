//! I/O statistics of this replica and those reported by its clients, for `volume status`, `volume
//! profile` and monitoring.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use brickd_options::ClientActivity;
use mortar_common::SessionId;
use mortar_common::latency::{Latencies, OperationKind};
use mortar_proto::control::ClientState;
use mortar_proto::data::LogStatus;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{KeepAlive, Op, OperationTimes, Restarts};
use mortar_proto::wire::VersionSupport;
use mortar_sys::{HashMap, Mutex, MutexGuard, now_ms};

use crate::Replica;

/// Maximum number of sessions tracked. At the limit all are dropped, and each is added again by its
/// next connection.
const CLIENTS_MAX: usize = 1 << 16;
/// Maximum number of operation kinds for which a client may report latencies.
const REPORTED_KINDS_MAX: usize = 64;
/// Applications count as active for this long after their last request.
const ACTIVE_WINDOW_MS: u64 = 1_000;

/// A replica's I/O statistics, per session and in total.
#[derive(Default)]
pub struct Usage {
    clients: Mutex<HashMap<SessionId, Arc<ClientStats>>>,
    bytes_read: AtomicU64,
    bytes_written: AtomicU64,
    /// Bytes written for clients, heals and file migrations.
    bytes_applied: AtomicU64,
    latencies: Latencies,
    /// Time of the last reply to an application's request.
    last_reply_ms: AtomicU64,
}

/// The I/O statistics of one client session.
pub struct ClientStats {
    speaks: VersionSupport,
    bytes_read: AtomicU64,
    bytes_written: AtomicU64,
    /// The operation latencies that applications saw on the mount, as reported by the client.
    times: Mutex<Vec<OperationTimes>>,
    restarts: Mutex<Option<Restarts>>,
    log_status: Mutex<LogStatus>,
}

impl Usage {
    /// Returns the I/O statistics entry of `session` for a new connection, creating it if needed. A
    /// new entry stores `speaks`, the client's release and supported protocol versions. If the
    /// table is full, all other entries are dropped first.
    pub fn connect(&self, session: SessionId, speaks: VersionSupport) -> Arc<ClientStats> {
        let mut clients = self.clients();
        if clients.len() >= CLIENTS_MAX && !clients.contains_key(&session) {
            clients.clear();
        }
        // The mount has been upgraded.
        if clients.get(&session).is_some_and(|it| it.speaks != speaks) {
            clients.remove(&session);
        }
        let new = || {
            Arc::new(ClientStats {
                speaks,
                bytes_read: AtomicU64::new(0),
                bytes_written: AtomicU64::new(0),
                times: Mutex::default(),
                restarts: Mutex::default(),
                log_status: Mutex::default(),
            })
        };
        Arc::clone(clients.entry(session).or_insert_with(new))
    }

    /// Adds `bytes` to the total written for clients.
    pub fn add_written(&self, bytes: u64) {
        self.bytes_written.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Adds `bytes` to the total written from any source, including heals and migrations.
    pub fn add_applied(&self, bytes: u64) {
        self.bytes_applied.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes written from any source, including heals and migrations, since the replica
    /// started.
    pub fn bytes_applied(&self) -> u64 {
        self.bytes_applied.load(Ordering::Relaxed)
    }

    /// Adds `bytes` to the total read for clients.
    pub fn add_read(&self, bytes: u64) {
        self.bytes_read.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes (read, written) for all clients since the replica started.
    pub fn bytes(&self) -> (u64, u64) {
        let of = |count: &AtomicU64| count.load(Ordering::Relaxed);
        (of(&self.bytes_read), of(&self.bytes_written))
    }

    /// Records a completed request: adds its latency `took` to the replica's statistics and its
    /// (read, written) `bytes` to those of `client`, and marks applications as active. Bytes read
    /// count only for read requests. Ignores internal requests and blocking lock requests.
    pub fn record_request(
        &self,
        client: &ClientStats,
        ops: &[Op],
        took: Duration,
        bytes: (u64, u64),
    ) {
        let Some(kind) = kind_of(ops) else { return };
        self.latencies.record(kind, took);
        self.last_reply_ms.store(now_ms(), Ordering::Relaxed);
        let (read, written) = bytes;
        if kind == OperationKind::Read {
            client.bytes_read.fetch_add(read, Ordering::Relaxed);
        }
        client.bytes_written.fetch_add(written, Ordering::Relaxed);
    }

    /// Stores the latencies, restarts and change log status that the client of `session` reports in
    /// its keepalive `alive`. Keeps the stored latencies if `alive` has none, because the client
    /// sends them only when they change.
    pub fn store_report(&self, session: SessionId, alive: &KeepAlive) {
        if alive.times.is_empty()
            && alive.restarts.is_none()
            && alive.log_status() == LogStatus::LogNone
        {
            return;
        }
        if let Some(client) = self.clients().get(&session) {
            *client.restarts.lock() = alive.restarts;
            *client.log_status.lock() = alive.log_status();
            if !alive.times.is_empty() {
                *client.times() = alive
                    .times
                    .iter()
                    .take(REPORTED_KINDS_MAX)
                    .cloned()
                    .collect();
            }
        }
    }

    /// Returns whether applications are active on this replica set, meaning that one of their
    /// requests completed within the last second.
    pub fn activity(&self) -> ClientActivity {
        let idle_ms = now_ms().saturating_sub(self.last_reply_ms.load(Ordering::Relaxed));
        match idle_ms < ACTIVE_WINDOW_MS {
            true => ClientActivity::Active,
            false => ClientActivity::Idle,
        }
    }

    /// Drops the I/O statistics of all client sessions except `sessions`, which must be sorted.
    fn retain_sessions(&self, sessions: &[SessionId]) {
        self.clients()
            .retain(|session, _| sessions.binary_search(session).is_ok());
    }

    fn clients(&self) -> MutexGuard<'_, HashMap<SessionId, Arc<ClientStats>>> {
        self.clients.lock()
    }
}

impl ClientStats {
    fn times(&self) -> MutexGuard<'_, Vec<OperationTimes>> {
        self.times.lock()
    }
}

impl Replica {
    /// Returns the latency statistics of the client requests that this replica served, by operation
    /// kind.
    pub fn operation_times(&self) -> Vec<OperationTimes> {
        OperationTimes::of(&self.usage.latencies)
    }

    /// Returns the time since this replica started.
    pub fn uptime(&self) -> std::time::Duration {
        self.started.elapsed()
    }

    /// Returns the bytes (read, written) for clients since this replica started.
    pub fn traffic(&self) -> (u64, u64) {
        self.usage.bytes()
    }

    /// Returns the identity and I/O statistics of every mount's session, for `volume status V
    /// clients`, and drops the statistics of ended sessions.
    pub fn clients(&self) -> Vec<ClientState> {
        let session_state = self.lock_session_state();
        let sessions = session_state.sessions();
        let states = sessions.iter().filter_map(|session| {
            let state = session_state.session_state(*session)?;
            let client = ClientState {
                host: state.host,
                pid: state.pid,
                mount_point: state.mount_point,
                session: session.0,
                silent_secs: state.silence.and_then(|it| Some(it.silent_ms? / 1000)),
                ..ClientState::default()
            };
            Some((client, state.mount))
        });
        let mounts = Vec::from_iter(
            states.filter(|it| it.0.mount_point != mortar_proto::INTER_SET_MOUNT_POINT),
        );
        drop(session_state);
        let mut states = Vec::from_iter(mounts.into_iter().map(|(client, mount)| {
            ClientState {
                stalled_secs: self
                    .delegations()
                    .stalled_secs(SessionId(client.session), mount),
                ..client
            }
        }));
        self.usage.retain_sessions(&sessions);
        let clients = self.usage.clients();
        for state in &mut states {
            let Some(client) = clients.get(&SessionId(state.session)) else {
                continue;
            };
            state.bytes_read = client.bytes_read.load(Ordering::Relaxed);
            state.bytes_written = client.bytes_written.load(Ordering::Relaxed);
            state.restarts = *client.restarts.lock();
            state.set_log_status(*client.log_status.lock());
            state.level = client.speaks.level;
            state.release.clone_from(&client.speaks.release);
            state.operations.clone_from(&client.times());
        }
        states
    }
}

/// Classifies a request for the latency statistics by its first operation other than lookup or
/// getattr, or else by its first operation. Returns `None` if it has only internal operations or
/// blocking lock requests.
fn kind_of(ops: &[Op]) -> Option<OperationKind> {
    let kinds = || ops.iter().filter_map(|op| kind_of_one(op.op.as_ref()?));
    let is_change =
        |kind: &OperationKind| !matches!(kind, OperationKind::Lookup | OperationKind::GetAttr);
    kinds().find(is_change).or_else(|| kinds().next())
}

fn kind_of_one(op: &OpKind) -> Option<OperationKind> {
    Some(match op {
        OpKind::Lookup(_) => OperationKind::Lookup,
        OpKind::Getattr(_) => OperationKind::GetAttr,
        OpKind::Setattr(_) => OperationKind::SetAttr,
        OpKind::Create(_) => OperationKind::Create,
        OpKind::Open(_) => OperationKind::Open,
        OpKind::Release(_) => OperationKind::Close,
        OpKind::Read(_) | OpKind::Readlink(_) => OperationKind::Read,
        OpKind::Write(_) | OpKind::Update(_) | OpKind::Fallocate(_) | OpKind::CopyRange(_) => {
            OperationKind::Write
        }
        OpKind::Fsync(_) => OperationKind::Sync,
        OpKind::Unlink(_) | OpKind::Rmdir(_) => OperationKind::Unlink,
        OpKind::Rename(_) => OperationKind::Rename,
        OpKind::Link(_) => OperationKind::Link,
        OpKind::Readdir(_) => OperationKind::List,
        OpKind::Getxattr(_)
        | OpKind::Listxattr(_)
        | OpKind::Setxattr(_)
        | OpKind::Removexattr(_) => OperationKind::Xattr,
        // A blocking lock request can wait for as long as the lock is held, so it is not measured.
        OpKind::Setlock(lock) if lock.wait_ms > 0 => return None,
        OpKind::Setlock(_) | OpKind::Getlock(_) | OpKind::ReleaseOwner(_) => OperationKind::Lock,
        OpKind::Statfs(_) => OperationKind::StatFs,
        OpKind::Seek(_)
        | OpKind::Delegate(_)
        | OpKind::SessionOpen(_)
        | OpKind::SessionClose(_) => OperationKind::Other,
        // Internal operations between replicas and replica sets.
        OpKind::SumRange(_)
        | OpKind::HealStat(_)
        | OpKind::Orphans(_)
        | OpKind::LeaveAway(_)
        | OpKind::AloneMarks(_)
        | OpKind::Touched(_)
        | OpKind::StoreSums(_)
        | OpKind::FetchBlocks(_)
        | OpKind::Cover(_)
        | OpKind::Keepalive(_)
        | OpKind::MergeEnd(_)
        | OpKind::MakeAway(_)
        | OpKind::Arrive(_)
        | OpKind::EndMove(_)
        | OpKind::TakeOver(_)
        | OpKind::Migrate(_)
        | OpKind::SnapshotRead(_)
        | OpKind::SnapshotOrder(_)
        | OpKind::GetQuota(_)
        | OpKind::ListUsage(_)
        | OpKind::SetProject(_)
        | OpKind::SyncBricks(_)
        | OpKind::Repoint(_) => return None,
    })
}

#[cfg(test)]
mod tests {
    use mortar_proto::data::{GetAttr, KeepAlive};

    use super::*;

    #[test]
    fn only_application_requests_count_as_activity() {
        let usage = Usage::default();
        let client = usage.connect(SessionId(1), VersionSupport::ours());
        let answer = |op| {
            let ops = [Op { op: Some(op) }];
            usage.record_request(&client, &ops, Duration::ZERO, (0, 0));
            usage.activity()
        };
        assert_eq!(usage.activity(), ClientActivity::Idle);
        let keepalive = OpKind::Keepalive(KeepAlive::default());
        assert_eq!(answer(keepalive), ClientActivity::Idle);
        assert_eq!(
            answer(OpKind::Getattr(GetAttr::default())),
            ClientActivity::Active
        );
    }
}
