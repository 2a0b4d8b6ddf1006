//! What clients have this copy do, and what they tell of themselves: for `volume status`, `volume profile` and
//! monitoring.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mortar_common::SessionId;
use mortar_common::latency::{Latencies, OperationKind};
use mortar_proto::control::ClientState;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Op, OperationTimes};
use mortar_proto::wire::Speaks;

use crate::options::Programs;
use crate::replica::{Replica, now_ms};

/// Sessions remembered; beyond them all are forgotten, and are known again by their next connection.
const KNOWN_MAX: usize = 1 << 16;
/// Kinds of operations that a client may tell of.
const TOLD_MAX: usize = 64;
/// So long after their last request programs are taken to work.
const WORK_MS: u64 = 1_000;

/// By sessions, and of all clients.
#[derive(Default)]
pub struct Usage {
    clients: Mutex<HashMap<SessionId, Arc<Client>>>,
    bytes_read: AtomicU64,
    bytes_written: AtomicU64,
    /// Of clients, heals and moves of files.
    bytes_applied: AtomicU64,
    latencies: Latencies,
    /// When a client last had an answer.
    answered_ms: AtomicU64,
}

/// One session.
pub struct Client {
    speaks: Speaks,
    bytes_read: AtomicU64,
    bytes_written: AtomicU64,
    /// How long its programs have waited for the mount, as it says.
    times: Mutex<Vec<OperationTimes>>,
}

impl Usage {
    /// A connection of this session began so.
    pub fn connect(&self, session: SessionId, speaks: Speaks) -> Arc<Client> {
        let mut clients = self.clients();
        if clients.len() >= KNOWN_MAX && !clients.contains_key(&session) {
            clients.clear();
        }
        let new = || {
            Arc::new(Client {
                speaks,
                bytes_read: AtomicU64::new(0),
                bytes_written: AtomicU64::new(0),
                times: Mutex::default(),
            })
        };
        Arc::clone(clients.entry(session).or_insert_with(new))
    }

    /// This copy has written bytes of a client.
    pub fn wrote(&self, bytes: u64) {
        self.bytes_written.fetch_add(bytes, Ordering::Relaxed);
    }

    /// This copy has written bytes, whoever's.
    pub fn applied(&self, bytes: u64) {
        self.bytes_applied.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Bytes written for whomever since the copy runs.
    pub fn bytes_applied(&self) -> u64 {
        self.bytes_applied.load(Ordering::Relaxed)
    }

    /// This copy has read bytes for a client.
    pub fn read(&self, bytes: u64) {
        self.bytes_read.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Bytes read and written for all clients since the copy runs.
    pub fn bytes(&self) -> (u64, u64) {
        let of = |count: &AtomicU64| count.load(Ordering::Relaxed);
        (of(&self.bytes_read), of(&self.bytes_written))
    }

    /// A request of a client was answered.
    pub fn answered(&self, client: &Client, ops: &[Op], took: Duration, bytes: (u64, u64)) {
        let Some(kind) = kind_of(ops) else { return };
        self.latencies.note(kind, took);
        self.answered_ms.store(now_ms(), Ordering::Relaxed);
        let (read, written) = bytes;
        if kind == OperationKind::Read {
            client.bytes_read.fetch_add(read, Ordering::Relaxed);
        }
        client.bytes_written.fetch_add(written, Ordering::Relaxed);
    }

    /// A client tells how long its programs have waited.
    pub fn tell(&self, session: SessionId, times: &[OperationTimes]) {
        if times.is_empty() {
            return;
        }
        if let Some(client) = self.clients().get(&session) {
            *client.times() = times[..times.len().min(TOLD_MAX)].to_vec();
        }
    }

    /// Whether programs use this set now.
    pub fn programs(&self) -> Programs {
        let idle_ms = now_ms().saturating_sub(self.answered_ms.load(Ordering::Relaxed));
        match idle_ms < WORK_MS {
            true => Programs::Work,
            false => Programs::Rest,
        }
    }

    fn keep(&self, sessions: &[SessionId]) {
        self.clients()
            .retain(|session, _| sessions.contains(session));
    }

    fn clients(&self) -> MutexGuard<'_, HashMap<SessionId, Arc<Client>>> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    fn times(&self) -> MutexGuard<'_, Vec<OperationTimes>> {
        self.times.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Replica {
    /// How long requests of clients took here.
    pub fn operation_times(&self) -> Vec<OperationTimes> {
        OperationTimes::of(&self.usage.latencies)
    }

    /// Bytes that this copy has read for clients, and written, since it runs.
    pub fn traffic(&self) -> (u64, u64) {
        self.usage.bytes()
    }

    /// Clients with a session, for `volume status V clients`.
    pub fn clients(&self) -> Vec<ClientState> {
        let memory = self.lock_memory();
        let sessions = memory.sessions();
        let states = sessions.iter().filter_map(|session| {
            let state = memory.session_state(*session)?;
            Some(ClientState {
                host: state.host,
                pid: state.pid,
                mount_point: state.mount_point,
                session: session.0,
                ..ClientState::default()
            })
        });
        let mut states: Vec<ClientState> = states.collect();
        drop(memory);
        self.usage.keep(&sessions);
        let clients = self.usage.clients();
        for state in &mut states {
            let Some(client) = clients.get(&SessionId(state.session)) else {
                continue;
            };
            state.bytes_read = client.bytes_read.load(Ordering::Relaxed);
            state.bytes_written = client.bytes_written.load(Ordering::Relaxed);
            state.level = client.speaks.level;
            state.release.clone_from(&client.speaks.release);
            state.operations.clone_from(&client.times());
        }
        states
    }
}

/// What a request is about: its first change, or what it reads. `None` = no program asks for it.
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
        OpKind::Write(_) | OpKind::Fallocate(_) | OpKind::CopyRange(_) => OperationKind::Write,
        OpKind::Fsync(_) => OperationKind::Sync,
        OpKind::Unlink(_) | OpKind::Rmdir(_) => OperationKind::Unlink,
        OpKind::Rename(_) => OperationKind::Rename,
        OpKind::Link(_) => OperationKind::Link,
        OpKind::Readdir(_) => OperationKind::List,
        OpKind::Getxattr(_)
        | OpKind::Listxattr(_)
        | OpKind::Setxattr(_)
        | OpKind::Removexattr(_) => OperationKind::Xattr,
        // Others may be waited for as long as somebody has the lock.
        OpKind::Setlock(lock) if lock.wait_ms > 0 => return None,
        OpKind::Setlock(_) | OpKind::Getlock(_) | OpKind::ReleaseOwner(_) => OperationKind::Lock,
        OpKind::Statfs(_) => OperationKind::StatFs,
        OpKind::Seek(_) | OpKind::SessionOpen(_) | OpKind::SessionClose(_) => OperationKind::Other,
        // Between copies and replica sets.
        OpKind::SumRange(_)
        | OpKind::HealStat(_)
        | OpKind::Orphans(_)
        | OpKind::LeaveAway(_)
        | OpKind::AloneMarks(_)
        | OpKind::Touched(_)
        | OpKind::StoreSums(_)
        | OpKind::Keepalive(_)
        | OpKind::MergeEnd(_)
        | OpKind::MakeAway(_)
        | OpKind::Arrive(_)
        | OpKind::EndMove(_)
        | OpKind::Relocate(_)
        | OpKind::TakeOver(_)
        | OpKind::Repoint(_) => return None,
    })
}

#[cfg(test)]
mod tests {
    use mortar_proto::data::{GetAttr, KeepAlive};

    use super::*;

    #[test]
    fn programs_work_while_they_ask_for_something() {
        let usage = Usage::default();
        let client = usage.connect(SessionId(1), Speaks::ours());
        let answer = |op| {
            let ops = [Op { op: Some(op) }];
            usage.answered(&client, &ops, Duration::ZERO, (0, 0));
            usage.programs()
        };
        assert_eq!(usage.programs(), Programs::Rest);
        let keepalive = OpKind::Keepalive(KeepAlive::default());
        assert_eq!(answer(keepalive), Programs::Rest);
        assert_eq!(answer(OpKind::Getattr(GetAttr::default())), Programs::Work);
    }
}
