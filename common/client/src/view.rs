//! The client's registry view of one volume: its bricks, primaries and layout.
//!
//! A background thread streams `Pool.WatchView` from any peer, bootstrap hosts first, and moves to
//! the next peer when the stream ends or the peer lags. Other threads read the cached view.

mod channels;
mod credentials;
mod features;
mod incompatible_hosts;
mod lagging_peer;
mod path_info;
mod peer_addresses;
mod proximity;
mod restart;
mod rollback;
mod root_entries;
mod root_squash;
mod watch;

pub use proximity::{ReadPolicy, ReadSpread};
pub use restart::KEYS_MISSING;

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{BrickId, values};
use mortar_net::Dialer;
use mortar_proto::data::EpochRef;
use mortar_proto::registry::{self, Peer, ReplicaSet, View, VolumeStatus};
use mortar_sys::{Mutex, MutexGuard, Signal};

pub(crate) use channels::Channels;
pub(crate) use features::Feature;

/// The volume option that maps root on hosts outside the pool to `nobody`.
const ROOT_SQUASH: &str = "server.root-squash";
/// The volume option that makes primaries refuse changes.
const READ_ONLY: &str = "features.read-only";
/// How long a running pool takes at most to send the first registry view.
pub const FIRST_VIEW_TIMEOUT: Duration = Duration::from_secs(5);

/// A brick and the network address of its peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BrickAddress {
    /// The brick's id.
    pub brick: BrickId,
    /// The peer's host name as probed, or the alternative by which this client reaches it.
    pub host: String,
    /// The peer's port.
    pub port: u16,
}

impl BrickAddress {
    /// Returns the address of the brick's peer.
    pub fn peer(&self) -> Host {
        Host {
            name: self.host.clone(),
            port: self.port,
        }
    }
}

impl fmt::Display for BrickAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// The address of a peer from which the registry view can be fetched.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Host {
    /// Host name or IP address.
    pub name: String,
    /// TCP port.
    pub port: u16,
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.name.contains(':') {
            write!(f, "[{}]:{}", self.name, self.port)
        } else {
            write!(f, "{}:{}", self.name, self.port)
        }
    }
}

/// The mounted volume as described by a registry view.
#[derive(Clone, PartialEq, Debug)]
pub struct VolumeView {
    /// Started, stopped or never started.
    pub status: VolumeStatus,
    /// The replica sets, sorted by index.
    pub sets: Vec<Arc<SetView>>,
    /// Whether the volume has, or has had, several replica sets.
    pub is_distributed: bool,
    /// The mapping of slots to replica sets.
    pub layout: Layout,
    /// Incremented whenever the layout changes.
    pub layout_version: u64,
    /// The volume's `client.io-timeout`; `None` = wait forever.
    pub io_timeout: Option<Duration>,
    /// The volume's `client.inode-limit`, if it was set.
    pub inode_limit: Option<usize>,
    /// The volume's `features.read-only`.
    pub is_read_only: bool,
    /// Which replica serves a read.
    pub read_policy: ReadPolicy,
    /// The quota settings, if quotas are enabled. They list only what a confined client needs.
    pub quotas: Option<mortar_proto::registry::Quotas>,
    /// Whether directories have a `.snaps`.
    pub shows_snapshots: bool,
    /// The active snapshots and the rounds of geo-replication, oldest first.
    pub snapshots: Arc<[mortar_proto::registry::Snapshot]>,
    /// Of a secondary: the id of the one among them that is the root.
    pub shown_round: Option<u64>,
    /// Files that were opened in an earlier era are invalid.
    pub open_era: u32,
    /// The same for the files of each quota that has been restored since.
    pub project_eras: std::collections::BTreeMap<u32, u32>,
    /// The highest of these eras.
    pub current_era: u32,
}

/// One replica set as described by a registry view.
#[derive(Clone, PartialEq, Debug)]
pub struct SetView {
    /// The set's index in the volume.
    pub index: SetIndex,
    /// The volume's id: 16 bytes.
    pub volume: Vec<u8>,
    /// The set's bricks, in the order given to `volume create`.
    pub bricks: Vec<BrickAddress>,
    /// The primary of the latest epoch in this view.
    pub primary: Option<BrickId>,
    /// The bricks that this epoch lists as in sync.
    pub in_sync: Vec<BrickId>,
    /// The latest epoch in this view.
    pub epoch: EpochRef,
    /// The version of the volume's layout.
    pub layout_version: u64,
}

/// The result of looking up the volume in the registry view.
#[derive(Clone, PartialEq, Debug)]
pub enum Volume {
    /// The volume exists.
    Present(Arc<VolumeView>),
    /// The view contains no such volume.
    Absent,
}

/// Watches the registry in the background until it is dropped.
#[derive(Debug)]
pub struct ViewWatch {
    shared: Arc<Shared>,
    /// Whether this host is a peer of the pool. Computed on first use.
    is_pool_member: OnceLock<bool>,
    /// Whether each host that has been resolved is this one.
    own_hosts: Mutex<HashMap<Host, bool>>,
    /// Runs on the background thread.
    runtime: tokio::runtime::Handle,
    pub(crate) heartbeats: OnceLock<Arc<crate::session::Heartbeats>>,
    stop: Option<tokio::sync::oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    name: String,
    state: Mutex<State>,
    changed: Signal,
    /// Notified while a request waits for a layout that the followed peer has not sent.
    layout_overdue: tokio::sync::Notify,
    /// The volume's `server.root-squash`.
    root_squash: AtomicBool,
    features: features::Features,
    incompatible: incompatible_hosts::IncompatibleHosts,
    channels: Arc<Channels>,
}

#[derive(Debug, Default)]
struct State {
    /// The view for a successor of this process.
    record: Option<std::mem::ManuallyDrop<crate::records::Record>>,
    volume: Option<Volume>,
    hosts: Vec<Host>,
    /// The latest registry view.
    view: Option<View>,
    /// Alternative addresses of peers whose advertised address is unreachable, by peer id.
    overrides: HashMap<u64, AddressOverride>,
    pool: u64,
    /// Generation and index of the latest view. Older views are ignored.
    newest: (u64, u64),
    /// Incremented on each change of `volume`.
    version: u64,
    /// The last error in fetching the view.
    last_error: Option<String>,
    /// The last reason for which a host has denied access, or has proved incompatible.
    denial: Option<String>,
    has_asked_all: bool,
    /// The peer whose views the client has last followed.
    followed: Option<Host>,
}

impl State {
    fn is_denied(&self) -> bool {
        self.has_asked_all && self.denial.is_some()
    }
}

/// An alternative address for a peer whose advertised address this client cannot reach.
#[derive(Debug)]
struct AddressOverride {
    /// The override applies only while the peer advertises this address.
    advertised: Host,
    actual: Host,
}

impl ViewWatch {
    /// Spawns a thread that watches the registry (the cluster configuration) for changes to the
    /// volume `name`, contacting the `bootstrap` hosts first. If one of those hosts advertises an
    /// address that this client cannot reach, its bootstrap address is used instead.
    ///
    /// # Errors
    /// Fails if the thread or its runtime cannot be created.
    pub fn start(name: &str, bootstrap: Vec<Host>, dialer: Dialer) -> std::io::Result<ViewWatch> {
        ViewWatch::start_with(name, bootstrap, dialer, |_| ())
    }

    /// Spawns the thread that watches the cluster configuration for the volume `name`. Calls
    /// `prepare` with the shared state before any host is contacted.
    fn start_with(
        name: &str,
        bootstrap: Vec<Host>,
        dialer: Dialer,
        prepare: impl FnOnce(&Shared),
    ) -> std::io::Result<ViewWatch> {
        let state = State {
            hosts: bootstrap.clone(),
            ..Default::default()
        };
        let shared = Arc::new(Shared {
            name: name.to_owned(),
            state: Mutex::new(state),
            changed: Signal::default(),
            layout_overdue: tokio::sync::Notify::new(),
            root_squash: AtomicBool::new(false),
            features: Default::default(),
            incompatible: Default::default(),
            channels: Arc::new(Channels::new(dialer)),
        });
        prepare(&shared);
        let runtime = mortar_sys::runtime("cli", 0)?;
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let for_thread = shared.clone();
        let handle = runtime.handle().clone();
        let thread = mortar_sys::spawn("view", move || {
            runtime.block_on(async {
                tokio::select! {
                    () = watch::watch_forever(&for_thread, &bootstrap) => {}
                    never = async {
                        peer_addresses::discover_overrides(&for_thread, &bootstrap).await;
                        std::future::pending::<std::convert::Infallible>().await
                    } => match never {},
                    _ = stopped => {}
                }
            });
        })?;
        Ok(ViewWatch {
            shared,
            is_pool_member: OnceLock::new(),
            own_hosts: Mutex::default(),
            runtime: handle,
            heartbeats: OnceLock::new(),
            stop: Some(stop),
            thread: Some(thread),
        })
    }

    /// Blocks until the first registry view (a snapshot of the cluster configuration) arrives, and
    /// returns the volume's state in it.
    ///
    /// # Errors
    /// Returns a message if no host sends a view within `timeout`. Does so as soon as every host
    /// has been asked if one has denied access, or runs an incompatible release.
    pub fn wait_first(&self, timeout: Duration) -> Result<Volume, String> {
        let deadline = mortar_sys::now() + timeout;
        let mut state = self.shared.lock();
        loop {
            if let Some(volume) = &state.volume {
                return Ok(volume.clone());
            }
            let left = deadline.saturating_duration_since(mortar_sys::now());
            if left.is_zero() || state.is_denied() {
                return Err(state
                    .denial
                    .clone()
                    .or(state.last_error.clone())
                    .unwrap_or_else(|| "no peer of the pool is responding".to_owned()));
            }
            state = self.shared.changed.wait_timeout(state, left);
        }
    }

    /// Returns the volume's latest known state, and a version number that increases whenever that
    /// state changes. Returns [`Volume::Absent`] until the first cluster configuration has arrived.
    pub fn current(&self) -> (Volume, u64) {
        let state = self.shared.lock();
        (
            state.volume.clone().unwrap_or(Volume::Absent),
            state.version,
        )
    }

    /// Returns the latest known state of replica set `set`, or `None` if the volume or the set does
    /// not exist.
    pub fn set(&self, set: SetIndex) -> Option<Arc<SetView>> {
        match &self.shared.lock().volume {
            Some(Volume::Present(volume)) => {
                let at = volume.sets.binary_search_by_key(&set, |it| it.index);
                at.ok().map(|at| volume.sets[at].clone())
            }
            Some(Volume::Absent) | None => None,
        }
    }

    /// Returns the indexes of the volume's replica sets, in ascending order.
    pub fn sets(&self) -> Vec<SetIndex> {
        match &self.shared.lock().volume {
            Some(Volume::Present(volume)) => volume.sets.iter().map(|it| it.index).collect(),
            Some(Volume::Absent) | None => Vec::new(),
        }
    }

    /// Returns the peers that have no brick of `set`, in ascending order.
    pub fn peers_outside(&self, set: &SetView) -> Vec<Host> {
        let mut peers = self.shared.lock().hosts.clone();
        peers.retain(|peer| set.bricks.iter().all(|it| it.peer() != *peer));
        peers.sort();
        peers
    }

    /// Returns the id of the volume's pool.
    pub fn pool(&self) -> u64 {
        self.shared.lock().pool
    }

    /// Returns the peer that last sent the cluster configuration.
    pub fn followed(&self) -> Option<Host> {
        self.shared.lock().followed.clone()
    }

    /// Returns the lowest index of the volume's replica sets.
    pub fn first_set(&self) -> Option<SetIndex> {
        match &self.shared.lock().volume {
            Some(Volume::Present(volume)) => volume.sets.first().map(|it| it.index),
            Some(Volume::Absent) | None => None,
        }
    }

    /// Returns whether replica set `set` has been emptied and removed.
    pub fn is_retired(&self, set: SetIndex) -> bool {
        matches!(&self.shared.lock().volume, Some(Volume::Present(it)) if it.layout.is_retired(set))
    }
}

impl Drop for ViewWatch {
    fn drop(&mut self) {
        drop(self.stop.take());
        // A heartbeat on that thread may have held the last reference.
        let is_other =
            |it: &std::thread::JoinHandle<()>| it.thread().id() != std::thread::current().id();
        if let Some(thread) = self.thread.take().filter(is_other) {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn lock(&self) -> mortar_sys::MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Applies a registry view (a snapshot of the cluster configuration) received from a peer.
    /// Ignores a view older than the current one, and rejects a view from another pool.
    fn apply_view(&self, view: &View) -> Result<(), String> {
        let mut state = self.lock();
        if state.pool != 0 && state.pool != view.pool {
            return Err("the peer now belongs to a different pool".to_owned());
        }
        if state.volume.is_some() && (view.generation, view.index) < state.newest {
            return Ok(());
        }
        state.pool = view.pool;
        state.newest = (view.generation, view.index);
        self.publish(state, view.clone());
        Ok(())
    }

    /// Makes `view` this client's current snapshot of the cluster configuration, and wakes waiting
    /// threads. Derives the volume's state, its root squash setting and the peer addresses from it,
    /// applying any address overrides. Increments the version if the volume's state has changed.
    fn publish(&self, mut state: MutexGuard<'_, State>, view: View) {
        let hosts: HashMap<u64, Host> = view
            .peers
            .iter()
            .map(|(id, peer)| {
                (
                    *id,
                    effective_address(&state.overrides, *id, advertised(peer)),
                )
            })
            .collect();
        let option = |volume: &registry::Volume| volume.options.get(ROOT_SQUASH).cloned();
        let root_squash = view.volumes.get(&self.name).and_then(option);
        let is_on = root_squash.as_deref().and_then(values::switch);
        self.root_squash
            .store(is_on == Some(true), Ordering::Relaxed);
        let volume = match read_volume(&view, &hosts, &self.name) {
            Some(volume) => Volume::Present(Arc::new(volume)),
            None => Volume::Absent,
        };
        if state.volume.as_ref() != Some(&volume) {
            self.features.update(&volume);
            state.volume = Some(volume);
            state.version += 1;
        }
        state.hosts = hosts.into_values().collect();
        state.view = Some(view);
        state.save(self);
        drop(state);
        self.changed.notify_all();
    }

    fn has_view(&self) -> bool {
        self.lock().view.is_some()
    }

    /// Returns the address that `peer` advertises in the cluster configuration, or `None` if the
    /// peer is unknown.
    fn advertised(&self, peer: u64) -> Option<Host> {
        let state = self.lock();
        state.view.as_ref()?.peers.get(&peer).map(advertised)
    }

    /// Makes this client contact `peer` at the address `actual` for as long as the peer advertises
    /// `advertised`.
    fn override_address(&self, peer: u64, advertised: Host, actual: Host) {
        let mut state = self.lock();
        state
            .overrides
            .insert(peer, AddressOverride { advertised, actual });
        if let Some(view) = state.view.take() {
            self.publish(state, view);
        }
    }

    /// Records that `host` now streams the cluster configuration to this client, and logs a change
    /// of peer.
    fn record_followed(&self, host: &Host) {
        let previous = self.lock().followed.replace(host.clone());
        if let Some(previous) = previous.filter(|it| it != host) {
            tracing::info!("the cluster configuration now comes from {host} instead of {previous}");
        }
    }

    fn set_last_error(&self, problem: String) {
        self.lock().last_error = Some(problem);
    }
}

fn advertised(peer: &Peer) -> Host {
    Host {
        name: peer.host.clone(),
        port: peer.port as u16,
    }
}

fn effective_address(
    overrides: &HashMap<u64, AddressOverride>,
    peer: u64,
    advertised: Host,
) -> Host {
    match overrides.get(&peer) {
        Some(way) if way.advertised == advertised => way.actual.clone(),
        _ => advertised,
    }
}

fn read_volume(view: &View, hosts: &HashMap<u64, Host>, name: &str) -> Option<VolumeView> {
    let volume = view.volumes.get(name)?;
    let layout = match volume.layout() {
        Ok(layout) => layout,
        Err(error) => {
            tracing::error!(
                "the cluster configuration has an invalid layout for volume {name}, so the \
                 volume is treated as missing: {error}"
            );
            return None;
        }
    };
    let read_set = |set: &ReplicaSet| Arc::new(read_set(volume, set, hosts));
    let option = |key: &str| volume.options.get(key).map(String::as_str);
    Some(VolumeView {
        status: volume.status(),
        sets: volume.sets.iter().map(read_set).collect(),
        is_distributed: volume.is_distributed(),
        layout,
        layout_version: volume.layout_version,
        io_timeout: option("client.io-timeout")
            .and_then(values::duration)
            .filter(|it| !it.is_zero()),
        inode_limit: option("client.inode-limit")
            .and_then(|it| it.trim().parse().ok())
            .filter(|it| *it != 0),
        read_policy: ReadPolicy::of(view, volume, hosts),
        quotas: volume.enabled_quotas().cloned(),
        shows_snapshots: option("features.uss").and_then(values::switch) != Some(false),
        snapshots: volume
            .all_snapshots()
            .iter()
            .filter(|it| it.is_readable())
            .cloned()
            .collect(),
        shown_round: volume
            .snapshots
            .as_ref()
            .map(|it| it.shown)
            .filter(|it| *it != 0),
        open_era: volume.snapshots.as_ref().map_or(0, |it| it.open_era),
        project_eras: volume
            .snapshots
            .iter()
            .flat_map(|it| it.project_eras.clone())
            .collect(),
        current_era: volume.snapshots.as_ref().map_or(0, |it| it.current_era()),
        is_read_only: option(READ_ONLY).and_then(values::switch) == Some(true),
    })
}

fn read_set(
    volume: &mortar_proto::registry::Volume,
    set: &ReplicaSet,
    hosts: &HashMap<u64, Host>,
) -> SetView {
    let of_set = volume
        .bricks
        .iter()
        .filter(|it| set.bricks.contains(&it.id));
    let bricks = of_set.filter_map(|brick| {
        let host = hosts.get(&brick.peer)?;
        Some(BrickAddress {
            brick: BrickId(brick.id),
            host: host.name.clone(),
            port: host.port,
        })
    });
    let epoch = set.epoch.as_ref();
    SetView {
        index: SetIndex(set.index),
        volume: volume.id.clone(),
        bricks: bricks.collect(),
        primary: epoch
            .filter(|epoch| epoch.primary != 0)
            .map(|epoch| BrickId(epoch.primary)),
        in_sync: epoch
            .iter()
            .flat_map(|it| &it.in_sync)
            .map(|it| BrickId(it.brick))
            .collect(),
        epoch: epoch.map_or(EpochRef::default(), |epoch| EpochRef {
            number: epoch.number,
            id: epoch.id,
        }),
        layout_version: volume.layout_version,
    }
}

#[cfg(test)]
mod tests;
