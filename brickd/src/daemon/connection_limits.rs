//! Limits incoming connections, so that file descriptors remain available for the bricks, and
//! connections for peers and administration.

use std::collections::HashMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mortar_proto::data::Hello;
use mortar_sys::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of clients' data connections. New mounts get only the first half, because a
/// failover multiplies the connections of the others.
const CLIENT_CONNECTIONS_MAX: usize = 65_536;
/// Maximum number of connections that have a thread. Each thread takes four of the 65,530
/// memory mappings that Linux allows by default.
const THREADS_MAX: usize = 10_240;
/// Parked connections leave this many of them to new connections, which may be those of peers.
const THREADS_RESERVED: usize = 2_048;
/// Maximum number of HTTP/1 connections (browsers and Prometheus).
const HTTP_CONNECTIONS_MAX: usize = 128;

const TOO_FEW_DESCRIPTORS: &str =
    "it has too few descriptors for more clients; raise brickd's LimitNOFILE";

/// Counts open connections by the resource they use.
pub struct ConnectionLimits {
    clients_max: usize,
    crowd_sessions: usize,
    sessions: Arc<AtomicUsize>,
    clients: Arc<Clients>,
    client_connections: Arc<AtomicUsize>,
    all: Arc<AtomicUsize>,
    threads: Arc<Semaphore>,
    resumed_threads: Arc<Semaphore>,
    http: Arc<AtomicUsize>,
}

impl ConnectionLimits {
    pub fn new(clients_max: NonZeroU32, crowd_sessions: usize) -> Self {
        ConnectionLimits {
            crowd_sessions,
            sessions: Arc::default(),
            clients_max: clients_max.get() as usize,
            clients: Arc::default(),
            client_connections: Arc::default(),
            all: Arc::default(),
            threads: Semaphore::new(THREADS_MAX).into(),
            resumed_threads: Semaphore::new(THREADS_MAX - THREADS_RESERVED).into(),
            http: Arc::default(),
        }
    }

    /// Reserves a slot for a data connection. `hello` is the mount's handshake, or `None` for a
    /// host of the pool. New mounts are refused once half of the slots are in use; pool hosts and
    /// existing mounts may use the rest. The error is a message for the client's user.
    pub fn try_acquire_client(&self, hello: Option<&Hello>) -> Result<ClientPermit, String> {
        let max = CLIENT_CONNECTIONS_MAX.min(descriptor_limit() / 2);
        let out_of_connections = || match max < CLIENT_CONNECTIONS_MAX {
            true => TOO_FEW_DESCRIPTORS,
            false => "it has too many client connections; spread the bricks over more hosts",
        };
        let connection =
            Permit::try_acquire(&self.client_connections, max).ok_or_else(out_of_connections)?;
        let is_new = hello
            .is_some_and(|it| !it.mounted && !self.clients.lock().contains_key(&ClientKey::of(it)));
        if is_new && self.client_connections.load(Ordering::Relaxed) > max / 2 {
            return Err(out_of_connections().to_owned());
        }
        Ok(ClientPermit {
            _connection: connection,
            _mount: hello.map(|it| self.try_acquire_mount(it)).transpose()?,
        })
    }

    /// Counts the mount that sent `hello` against `--max-clients`. That limit refuses only new
    /// mounts, so that they cannot displace existing mounts that reconnect after a restart. The
    /// error is a message for the client's user.
    pub fn try_acquire_mount(&self, hello: &Hello) -> Result<MountPermit, String> {
        let client = ClientKey::of(hello);
        let mut clients = self.clients.lock();
        if !clients.contains_key(&client) {
            if clients.len() >= self.clients_max && !hello.mounted {
                return Err(format!(
                    "its limit of {} clients is reached; raise brickd's --max-clients",
                    self.clients_max
                ));
            }
            // Together with the data connections, this leaves an eighth for peers and administration.
            if clients.len() >= descriptor_limit() / 8 {
                return Err(TOO_FEW_DESCRIPTORS.to_owned());
            }
        }
        *clients.entry(client).or_default() += 1;
        Ok(MountPermit {
            clients: Arc::clone(&self.clients),
            client,
        })
    }

    /// Returns a counter for the sessions of one mount with this host's bricks.
    pub fn count_sessions(&self) -> SessionCount {
        SessionCount {
            total: Arc::clone(&self.sessions),
            own: 0,
        }
    }

    /// Returns whether the host has too many sessions to give each its own connections.
    pub fn is_crowded(&self) -> bool {
        self.sessions.load(Ordering::Relaxed) > self.crowd_sessions
    }

    /// Reserves a file descriptor for a new connection. Returns `None` if connections already use
    /// three quarters of the process's descriptor limit.
    pub fn try_acquire_descriptor(&self) -> Option<Permit> {
        Permit::try_acquire(&self.all, descriptor_limit() / 4 * 3)
    }

    pub fn try_acquire_thread(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.threads).try_acquire_owned().ok()
    }

    /// Waits for a thread for a connection that was parked.
    pub async fn acquire_thread_again(&self) -> [OwnedSemaphorePermit; 2] {
        let share = Arc::clone(&self.resumed_threads).acquire_owned().await;
        let thread = Arc::clone(&self.threads).acquire_owned().await;
        [share, thread].map(|it| it.expect("the semaphores are never closed"))
    }

    /// Returns the number of connections that have a thread.
    pub fn threads(&self) -> usize {
        THREADS_MAX - self.threads.available_permits()
    }

    pub fn try_acquire_http(&self) -> Option<Permit> {
        Permit::try_acquire(&self.http, HTTP_CONNECTIONS_MAX)
    }
}

/// Identifies a mount by its process.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ClientKey(u64);

impl ClientKey {
    fn of(hello: &Hello) -> Self {
        ClientKey(hello.from_incarnation)
    }
}

/// The number of connections of each mount.
type Clients = Mutex<HashMap<ClientKey, usize>>;

/// One data connection of a client, released on drop.
pub struct ClientPermit {
    _connection: Permit,
    _mount: Option<MountPermit>,
}

/// One connection or heartbeat stream of a mount, released on drop.
pub struct MountPermit {
    clients: Arc<Clients>,
    client: ClientKey,
}

impl Drop for MountPermit {
    fn drop(&mut self) {
        let client = self.client;
        let mut clients = self.clients.lock();
        match clients.get_mut(&client) {
            Some(count @ 2..) => *count -= 1,
            Some(_) | None => drop(clients.remove(&client)),
        }
    }
}

/// The share of one mount in the host's sessions, released on drop.
pub struct SessionCount {
    total: Arc<AtomicUsize>,
    own: usize,
}

impl SessionCount {
    pub fn set(&mut self, sessions: usize) {
        let former = std::mem::replace(&mut self.own, sessions);
        // The sum wraps around if there are fewer.
        self.total
            .fetch_add(sessions.wrapping_sub(former), Ordering::Relaxed);
    }
}

impl Drop for SessionCount {
    fn drop(&mut self) {
        self.set(0);
    }
}

fn descriptor_limit() -> usize {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) as usize
}

/// One unit of a connection limit, released on drop.
pub struct Permit(Arc<AtomicUsize>);

impl Permit {
    fn try_acquire(count: &Arc<AtomicUsize>, max: usize) -> Option<Self> {
        let is_free = count.fetch_add(1, Ordering::Relaxed) < max;
        is_free.then_some(Permit(Arc::clone(count)))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn parked_connections_wait_for_a_thread_and_leave_a_reserve() {
        let limits = ConnectionLimits::new(NonZeroU32::MIN, 0);
        let resume = || limits.acquire_thread_again().now_or_never();
        let mut busy = Vec::from_iter(std::iter::from_fn(resume));
        assert_eq!(limits.threads(), THREADS_MAX - THREADS_RESERVED);
        let mut waiting = Box::pin(limits.acquire_thread_again());
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(limits.try_acquire_thread().is_some());
        busy.pop();
        assert!(waiting.now_or_never().is_some());
    }
}
