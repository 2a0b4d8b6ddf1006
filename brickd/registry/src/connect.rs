//! A bounded cache of gRPC channels to other peers. Channels connect lazily and disconnect when
//! keepalive pings time out.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mortar_net::Dialer;
use mortar_proto::registry::Peer;
use mortar_sys::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tonic::transport::{Channel, Endpoint};

use super::network::{address, host_port};

/// Connect timeout, in milliseconds.
pub const CONNECT_TIMEOUT_MS: u64 = 1000;
/// Cache capacity; the least recently used channel is evicted first. Exceeds the number of voters.
const CHANNELS_MAX: usize = 64;
/// Age at which a channel is replaced, in milliseconds: its host name may now resolve differently.
const AGE_MAX_MS: u64 = 60_000;
/// Age at which a channel that reaches the wrong peer is replaced, in milliseconds.
const WRONG_AGE_MAX_MS: u64 = 2_000;
/// Time without a lookup after which a channel is closed. Each open one costs keepalive pings.
const UNUSED_MAX: Duration = Duration::from_secs(8);
/// Keepalive ping interval, in milliseconds. TCP alone takes minutes to detect a network partition.
const PING_EVERY_MS: u64 = 2000;
/// Keepalive ping timeout, in milliseconds.
const PING_TIMEOUT_MS: u64 = 2000;

/// An LRU cache of channels, most recently used last. Clones share the cache.
///
/// A channel connects on first use and reconnects when needed. A call fails immediately if the peer
/// refuses the connection, and after [`CONNECT_TIMEOUT_MS`] if it does not respond.
#[derive(Clone)]
pub struct Connections {
    runtime: Handle,
    dialer: Dialer,
    channels: Arc<Mutex<VecDeque<CachedChannel>>>,
    age_max: Option<Duration>,
}

struct CachedChannel {
    address: String,
    channel: Channel,
    since: Instant,
    used_at: Instant,
}

impl Connections {
    /// Creates an empty cache of gRPC channels to other peers. Connections run on `runtime`. A
    /// channel older than a minute is replaced on its next lookup, to pick up DNS changes.
    pub fn new(runtime: Handle, dialer: Dialer) -> Self {
        Connections {
            runtime,
            dialer,
            channels: Arc::default(),
            age_max: Some(Duration::from_millis(AGE_MAX_MS)),
        }
    }

    /// Creates an empty cache whose channels never expire by age, so that Raft heartbeats do not
    /// wait for needless reconnects.
    pub fn without_expiry(runtime: Handle, dialer: Dialer) -> Self {
        Connections {
            age_max: None,
            ..Self::new(runtime, dialer)
        }
    }

    /// Creates a gRPC channel to `peer` that bypasses the cache, for testing whether the peer is
    /// reachable right now. The channel connects on first use.
    ///
    /// # Errors
    /// A message if the peer's host and port are not a valid address.
    pub fn open_uncached(&self, peer: &Peer) -> Result<Channel, String> {
        self.open_once(&address(peer))
    }

    /// Like [`Connections::open_uncached`], for `address` (HOST:PORT).
    pub(super) fn open_once(&self, address: &str) -> Result<Channel, String> {
        self.open(&self.dialer, address)
    }

    /// Drops the channels that nobody has asked for lately. Their calls in progress continue.
    pub(super) fn close_unused(&self) {
        self.lock()
            .retain(|cached| cached.used_at.elapsed() < UNUSED_MAX);
    }

    fn open(&self, dialer: &Dialer, address: &str) -> Result<Channel, String> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| format!("invalid address '{address}': {error}"))?
            .connect_timeout(Duration::from_millis(CONNECT_TIMEOUT_MS))
            .http2_keep_alive_interval(Duration::from_millis(PING_EVERY_MS))
            .keep_alive_timeout(Duration::from_millis(PING_TIMEOUT_MS))
            .keep_alive_while_idle(true);
        let _runtime_guard = self.runtime.enter();
        Ok(dialer.lazy_channel(&endpoint))
    }

    /// Drops the cached channel to `address` after an unexpected peer replied there, so that the
    /// host name is resolved again. A channel less than 2 s old is kept.
    pub fn report_wrong_peer(&self, address: &str) {
        let limit = Duration::from_millis(WRONG_AGE_MAX_MS);
        self.lock()
            .retain(|cached| cached.address != address || cached.since.elapsed() < limit);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<CachedChannel>> {
        self.channels.lock()
    }

    /// Returns the cached channel to `peer`, creating it if needed.
    ///
    /// # Errors
    /// A message if the peer's host and port are not a valid address.
    pub fn channel(&self, peer: &Peer) -> Result<Channel, String> {
        self.to_address(&address(peer))
    }

    /// Creates a channel to `host` and `port` that bypasses the cache and uses `dialer`.
    ///
    /// # Errors
    /// A message if the host and port are not a valid address.
    pub fn to_host(&self, dialer: &Dialer, host: &str, port: u16) -> Result<Channel, String> {
        self.open(dialer, &host_port(host, u32::from(port)))
    }

    /// Returns the cached gRPC channel to `address` (HOST:PORT), creating it if it is missing or
    /// expired. A new channel connects on first use, and evicts the least recently used one if the
    /// cache is full.
    ///
    /// # Errors
    /// A message if the address is invalid.
    pub fn to_address(&self, address: &str) -> Result<Channel, String> {
        let mut channels = self.lock();
        if let Some(at) = channels.iter().position(|cached| cached.address == address)
            && let Some(found) = channels.remove(at)
            && self.age_max.is_none_or(|most| found.since.elapsed() < most)
        {
            let channel = found.channel.clone();
            let used_at = mortar_sys::now();
            channels.push_back(CachedChannel { used_at, ..found });
            return Ok(channel);
        }
        let channel = self.open(&self.dialer, address)?;
        if channels.len() >= CHANNELS_MAX {
            channels.pop_front();
        }
        channels.push_back(CachedChannel {
            address: address.to_owned(),
            channel: channel.clone(),
            since: mortar_sys::now(),
            used_at: mortar_sys::now(),
        });
        Ok(channel)
    }
}
