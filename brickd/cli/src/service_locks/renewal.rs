//! Acquires and renews service locks (leased names in the registry), failing over between peers.

use std::time::Duration;

use mortar_proto::control::claims_client::ClaimsClient;
use mortar_proto::control::{
    Empty, FormerHoldersReply, ServiceLockId, ServiceLockList, ServiceLockReply,
};
use mortar_proto::registry::ServiceLock;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::super::Failure;
use super::super::grammar::Global;
use mortar_admin_client::{BrickdAddress, unreachable};

/// Timeout for connecting to a peer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a peer's reply. The peer may first have to find the registry leader.
const REPLY_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for the reply to a renewal. A peer needs one second to detect that no other peer
/// responds.
const RENEWAL_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout for fencing the former holders of a lock. The peer waits almost 5 s for one that is silent.
const FENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before retrying a failed renewal.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Number of renewals per TTL.
const RENEWALS_PER_TTL: u32 = 5;

/// Returns the time since boot, including suspend (`CLOCK_BOOTTIME`), because a lease keeps
/// expiring on other hosts while this one is suspended.
pub fn now() -> Duration {
    mortar_sys::since_boot()
}

/// A service lock that the registry has granted.
pub struct GrantedLock {
    pub id: u64,
    /// Time just before the request was sent; the TTL counts from here.
    requested_at: Duration,
}

/// A client for the service lock API that fails over between the known peers.
#[derive(Clone)]
pub struct PoolClient {
    /// Peer addresses, starting with those given on the command line.
    addresses: Vec<BrickdAddress>,
    key_dir: std::path::PathBuf,
    /// Index of the peer that replied last.
    current: usize,
    client: Option<ClaimsClient<Channel>>,
    /// ID of a requested service lock whose outcome is still unknown.
    pending_claim: Option<u64>,
    timeout: Duration,
}

impl PoolClient {
    /// Creates a client for the pool's lock and group membership service, without connecting. It
    /// uses the peers in `--host` (comma-separated) if given, otherwise the local admin socket.
    pub fn new(global: &Global) -> Self {
        let places = match crate::session::address_of(global) {
            BrickdAddress::Host(hosts) => hosts
                .split(',')
                .map(|it| BrickdAddress::Host(it.to_owned()))
                .collect(),
            socket @ BrickdAddress::Socket(_) => vec![socket],
        };
        PoolClient {
            addresses: places,
            key_dir: global.key_dir.clone(),
            current: 0,
            client: None,
            pending_claim: None,
            timeout: REPLY_TIMEOUT,
        }
    }

    /// Tries to acquire `service_lock`, a lease on a lock or group membership, in the registry. The inner
    /// `Err` is a message that names the current holder; the outer `Err` is any other failure.
    pub async fn acquire(
        &mut self,
        service_lock: ServiceLock,
    ) -> Result<Result<GrantedLock, String>, Failure> {
        let (id, requested_at) = (service_lock.id, now());
        self.pending_claim = Some(id);
        let take =
            async |client: &mut ClaimsClient<Channel>| client.take(service_lock.clone()).await;
        let reply = self.call_with_failover(take).await?;
        self.pending_claim = None;
        match reply {
            ServiceLockReply { held: true, .. } => Ok(Ok(GrantedLock { id, requested_at })),
            ServiceLockReply { is_taken: true, .. } => Ok(Err(reply.why)),
            ServiceLockReply { .. } => Err(Failure(reply.why)),
        }
    }

    /// Makes the primary bricks reject file system changes from earlier holders of the lock `name`.
    /// `id` is the lease with which this process now holds the lock.
    pub async fn fence_former_holders(
        &self,
        name: &str,
        id: u64,
    ) -> Result<FormerHoldersReply, Failure> {
        let service_lock = ServiceLock {
            id,
            name: name.to_owned(),
            ..ServiceLock::default()
        };
        let fence = async |client: &mut ClaimsClient<Channel>| {
            client.fence_former_holders(service_lock.clone()).await
        };
        let mut patient = PoolClient {
            timeout: FENCE_TIMEOUT,
            ..self.clone()
        };
        patient.call_with_failover(fence).await
    }

    /// Releases the lease requested by the last `acquire` call, if that call was cancelled or
    /// failed without a reply. The registry may have granted the lease anyway. Errors are ignored.
    pub async fn release_pending(&mut self) {
        if let Some(id) = self.pending_claim.take() {
            self.release(id).await;
        }
    }

    /// Releases the lease with the given `id`, whoever holds it.
    pub async fn try_release(&mut self, id: u64) -> Result<(), Failure> {
        let release =
            async |client: &mut ClaimsClient<Channel>| client.release(ServiceLockId { id }).await;
        self.call_with_failover(release).await.map(drop)
    }

    /// Releases this process's own lease `id`. Errors are ignored, because a lease that is no
    /// longer renewed expires after its TTL.
    pub async fn release(&mut self, id: u64) {
        drop(self.try_release(id).await);
    }

    /// Lists all leases in the registry. Also adds the peers named in
    /// the reply to this client's failover list.
    pub async fn list(&mut self) -> Result<ServiceLockList, Failure> {
        let list = async |client: &mut ClaimsClient<Channel>| client.list(Empty {}).await;
        let list = self.call_with_failover(list).await?;
        for peer in &list.peers {
            let address = BrickdAddress::Host(peer.clone());
            if !self.addresses.contains(&address) {
                self.addresses.push(address);
            }
        }
        Ok(list)
    }

    async fn renew(&mut self, id: u64) -> Result<ServiceLockReply, Failure> {
        let renew =
            async |client: &mut ClaimsClient<Channel>| client.renew(ServiceLockId { id }).await;
        self.call_with_failover(renew).await
    }

    /// Sends a request to each known peer in turn, until one succeeds or returns a non-retryable
    /// error. The peer that replied last is tried first. If all peers fail with retryable errors,
    /// returns the first error.
    async fn call_with_failover<T>(
        &mut self,
        request: impl AsyncFn(&mut ClaimsClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        let mut first = None;
        for _ in 0..self.addresses.len() {
            match self.call_current_peer(&request).await {
                Ok(response) => return Ok(response),
                Err((failure, IsFinal::Yes)) => return Err(failure),
                Err((failure, IsFinal::No)) => first = first.or(Some(failure)),
            }
            self.client = None;
            self.current = (self.current + 1) % self.addresses.len();
        }
        Err(first.unwrap_or_else(|| {
            Failure("cannot contact the pool: no peer address is known".to_owned())
        }))
    }

    async fn call_current_peer<T>(
        &mut self,
        request: &impl AsyncFn(&mut ClaimsClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T, (Failure, IsFinal)> {
        let address = &self.addresses[self.current];
        let lost = |why: &str| (unreachable(address, why), IsFinal::No);
        let is_reused = self.client.is_some();
        let client = match &mut self.client {
            Some(client) => client,
            none => {
                let channel = address
                    .connect(&self.key_dir, CONNECT_TIMEOUT.min(self.timeout))
                    .await
                    .map_err(|why| lost(&why))?;
                none.insert(ClaimsClient::new(channel))
            }
        };
        match tokio::time::timeout(self.timeout, request(client)).await {
            Err(_) => Err(lost("the request timed out")),
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(match status.code() {
                Code::Unimplemented => (
                    Failure(
                        "brickd does not support this command: it runs a different Mortar \
                         version than this CLI"
                            .to_owned(),
                    ),
                    IsFinal::Yes,
                ),
                // The next connection reads the key directory again.
                Code::PermissionDenied if is_reused => lost(status.message()),
                Code::PermissionDenied => (Failure(status.message().to_owned()), IsFinal::Yes),
                _ if std::error::Error::source(&status).is_some() => {
                    lost("the connection was lost")
                }
                _ => (Failure(status.message().to_owned()), IsFinal::No),
            }),
        }
    }
}

/// Whether an error is final, meaning that other peers would return it too.
enum IsFinal {
    Yes,
    No,
}

/// Renews a service lock in the background until dropped.
pub struct LockRenewer {
    id: u64,
    ttl: Duration,
    pool: PoolClient,
    state: watch::Receiver<State>,
    task: tokio::task::JoinHandle<()>,
}

#[derive(Clone)]
enum State {
    /// The service lock is held; contains the send time of the last successful request.
    Held(Duration),
    /// The registry has ended the service lock; contains the reason.
    Lost(String),
}

impl LockRenewer {
    /// Spawns a task on the current thread that renews the granted lease `taken` five times per
    /// `ttl`. Renewal stops when the registry ends the lease or the returned handle is dropped.
    pub fn start(pool: PoolClient, taken: GrantedLock, ttl: Duration) -> Self {
        let (state_sender, state) = watch::channel(State::Held(taken.requested_at));
        let task = tokio::task::spawn_local(renew(pool.clone(), taken.id, ttl, state_sender));
        LockRenewer {
            id: taken.id,
            ttl,
            pool,
            state,
            task,
        }
    }

    /// Returns the percentage of the lease's TTL that has elapsed since the last successful
    /// renewal, or 100 if the lease is lost.
    pub fn ttl_elapsed_percent(&self) -> u128 {
        match &*self.state.borrow() {
            State::Held(last) => {
                let elapsed = now().saturating_sub(*last);
                elapsed.as_millis() * 100 / self.ttl.as_millis().max(1)
            }
            State::Lost(_) => 100,
        }
    }

    /// Waits until the registry replies that the lease has ended, or the renewal task stops, and
    /// returns the reason. Keeps waiting while the pool is unreachable, even past the TTL.
    pub async fn lost(&mut self) -> String {
        let lost = self.state.wait_for(|state| matches!(state, State::Lost(_)));
        match lost.await.as_deref() {
            Ok(State::Lost(why)) => why.clone(),
            Ok(State::Held(_)) | Err(_) => "the task that renews the lease has stopped".to_owned(),
        }
    }

    /// Stops renewing the lease and releases it in the registry. Errors are ignored, because the
    /// lease then expires after its TTL.
    pub async fn release(&mut self) {
        self.task.abort();
        self.pool.release(self.id).await;
    }
}

impl Drop for LockRenewer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn renew(mut pool: PoolClient, id: u64, ttl: Duration, state_sender: watch::Sender<State>) {
    // Learn all peer addresses now, in case the peer given on the command line fails.
    drop(pool.list().await);
    pool.timeout = RENEWAL_TIMEOUT;
    loop {
        tokio::time::sleep(ttl / RENEWALS_PER_TTL).await;
        loop {
            let requested_at = now();
            match pool.renew(id).await {
                Ok(reply) if reply.held => {
                    state_sender.send_replace(State::Held(requested_at));
                    break;
                }
                Ok(reply) => {
                    state_sender.send_replace(State::Lost(reply.why));
                    return;
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }
}
