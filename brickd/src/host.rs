//! Manages the bricks on this host: starts and stops them to match the registry, and reports their
//! state.

mod admission;
mod authentication;
mod brick_shutdown;
mod cross_set;
mod definitions;
mod disks;
mod greetings;
mod layout_fence;
mod link_events;
mod local_bricks;
mod overload;
mod partners;
mod peer_addresses;
mod ports;
mod prepare;
mod primaries;
mod report;
mod root_names;
mod running;
mod scrub;
mod sessions;
mod set_view;
mod settings;
mod shared_disks;
mod sibling_space;
mod siblings;
mod split_brain;
mod volume_paths;

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use brickd_distribute::Distributor;
use brickd_options::Options;
use brickd_registry::{GenerationStatus, Registry};
use brickd_replica::core::Timing;
use brickd_replica::link::{ConnectTarget, Links};
use brickd_replica::{Replica, ReplicaSettings};
use brickd_store::brick::{Brick, BrickIdentity, HealSource, Reserve};
use mortar_common::{BrickId, Incarnation, PeerId};
use mortar_proto::data::{Goodbye, Hello, Role};
use mortar_proto::registry::{self as reg, BrickStatus, View, Volume, VolumeStatus};
use mortar_sys::{Mutex, MutexGuard};
use tracing::{error, info};

use self::admission::DenialLog;
use self::definitions::DefinitionStatus;
use self::peer_addresses::PeerAddresses;
use self::settings::{
    brick_identity, layout_of, limits_of, rebalance_of, reserve_from_options, set_migration_of,
    spill_of,
};
use self::shared_disks::OpenBrick;

pub use self::admission::{Access, AccessDenied};
pub use self::overload::Overload;
pub use self::root_names::DIRECTORY as ROOT_NAMES;
pub use sibling_space::WithSiblings;

/// Delay before retrying a brick that failed to start.
const START_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Polling interval while waiting for a stopped brick to finish closing.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs all bricks on this host.
pub struct BrickHost {
    /// Weak self-reference for spawned threads.
    this: Weak<BrickHost>,
    registry: Registry,
    control: tokio::runtime::Handle,
    /// The timing of all replicas, before their volume's options.
    timing: Timing,
    links: OnceLock<Arc<Links>>,
    partners: Mutex<partners::Partners>,
    greetings: greetings::Greetings,
    /// The top layer of each running brick.
    running: Mutex<HashMap<BrickId, Arc<Distributor>>>,
    start_failures: Mutex<HashMap<BrickId, StartFailure>>,
    /// Liveness token of each opened brick. It expires when the brick releases its directory, some
    /// time after the brick is stopped.
    liveness_tokens: Mutex<HashMap<BrickId, Weak<()>>>,
    /// Storage handles of the running bricks, for `volume check`.
    bricks: Mutex<HashMap<BrickId, OpenBrick>>,
    /// Sequence number of the next brick start in this process.
    next_start_number: AtomicU32,
    /// Last known process incarnation of each peer, to distinguish its goodbye from that of an
    /// older process.
    processes: Mutex<HashMap<PeerId, Incarnation>>,
    /// Recently logged access denials.
    denial_log: DenialLog,
    overload: Overload,
    fences: layout_fence::LayoutFences,
    preferred_primaries: primaries::PreferredPrimaries,
    scrubs: Mutex<scrub::Schedule>,
    storing_definition: Mutex<()>,
    /// Bricks that run although the registry has yet to adopt their later quotas.
    with_later_quotas: Mutex<HashSet<BrickId>>,
    peer_addresses: PeerAddresses,
    /// Set while a thread is disconnecting clients that are no longer allowed to mount their
    /// volume.
    disconnecting_clients: AtomicBool,
    /// Bricks with a split-brain merge in progress.
    merging: Mutex<HashSet<BrickId>>,
    /// Reason why each brick's last split-brain merge was aborted.
    merge_failures: Mutex<HashMap<BrickId, String>>,
    /// Client sessions for requests from local replicas to other replica sets of their volume.
    routers: cross_set::Routers,
    /// Cached root directory listings of volumes with several replica sets.
    roots: root_names::RootListingCache,
    stop: brickd_replica::link::StopFlag,
    /// Wakes the registry watcher thread at shutdown.
    wake: tokio::sync::Notify,
    registry_watcher: Mutex<Option<std::thread::JoinHandle<()>>>,
}

/// Result of reconciling the running bricks with the registry.
enum ReconcileOutcome {
    /// All bricks match the registry, except those that failed to start.
    Complete,
    /// A brick cannot start until its previous instance has closed, or no brick can start until
    /// other peers confirm that the pool was not recovered without this host.
    Pending,
}

struct StartFailure {
    message: String,
    since: Instant,
    /// Number of consecutive attempts that failed with this message.
    attempts: u32,
    cause: StartObstacle,
}

/// What keeps a brick from starting.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StartObstacle {
    /// The registry cannot adopt the definition in the brick.
    Definition,
    Directory,
}

impl BrickHost {
    /// Creates the manager of this host's bricks and spawns its background threads. One of them
    /// watches the registry and starts the bricks. A failure to spawn is only logged. `control` is
    /// the control plane's runtime, and `process` identifies this run of brickd.
    pub fn start(
        registry: Registry,
        control: tokio::runtime::Handle,
        process: Incarnation,
        timing: Timing,
    ) -> Arc<Self> {
        let roots = root_names::RootListingCache::new(registry.data_dir());
        let host = Arc::new_cyclic(|this| BrickHost {
            this: Weak::clone(this),
            registry,
            control,
            timing,
            links: OnceLock::new(),
            partners: Mutex::default(),
            greetings: Default::default(),
            running: Mutex::default(),
            start_failures: Mutex::default(),
            liveness_tokens: Mutex::default(),
            bricks: Mutex::default(),
            next_start_number: AtomicU32::new(1),
            processes: Mutex::default(),
            denial_log: DenialLog::default(),
            overload: Overload::default(),
            fences: layout_fence::LayoutFences::default(),
            preferred_primaries: Default::default(),
            scrubs: Mutex::default(),
            storing_definition: Mutex::default(),
            with_later_quotas: Mutex::default(),
            peer_addresses: PeerAddresses::default(),
            disconnecting_clients: AtomicBool::new(false),
            merging: Mutex::default(),
            merge_failures: Mutex::default(),
            routers: cross_set::Routers::default(),
            roots,
            stop: brickd_replica::link::StopFlag::default(),
            wake: tokio::sync::Notify::new(),
            registry_watcher: Mutex::default(),
        });
        let links = Links::new(process, host.dialer(), link_events::LinkEvents::new(&host));
        let _ = host.links.set(links);
        mortar_sys::task::spawn_on(&host.control, Arc::clone(&host).end_revoked_sessions());
        let follower = Arc::clone(&host);
        let spawned = mortar_sys::spawn("host", move || follower.watch_registry());
        match spawned {
            Ok(thread) => *host.registry_watcher.lock() = Some(thread),
            Err(error) => error!(%error,
                "cannot spawn the registry watcher thread, which starts and stops this host's \
                 bricks"
            ),
        }
        let tasks = [
            ("roots", Self::run_root_listing_refresh as fn(&Self)),
            ("definitions", Self::run_definition_writer),
        ];
        for (name, task) in tasks {
            let host = Arc::clone(&host);
            if let Err(error) = mortar_sys::spawn(name, move || task(&host)) {
                error!(name, %error, "cannot spawn a background thread of the brick host");
            }
        }
        host
    }

    /// Returns this peer's ID. The ID changes when the peer leaves its pool.
    pub fn me(&self) -> PeerId {
        self.registry.id()
    }

    /// Returns this peer's host name as recorded in the registry.
    pub fn name(&self) -> String {
        self.registry.local().host
    }

    /// Returns the counter of connections refused for lack of file descriptors or threads.
    pub fn overload(&self) -> &Overload {
        &self.overload
    }

    /// Returns the connections used to message and monitor the other peers.
    ///
    /// # Panics
    /// Never: the links are initialized before `start` returns.
    pub fn links(&self) -> &Arc<Links> {
        self.links
            .get_or_init(|| unreachable!("peer links are initialized by BrickHost::start"))
    }

    /// Returns the host to which this host should proxy a client that cannot reach a brick
    /// directly. The client's handshake `hello` names the brick.
    ///
    /// Returns `None` if the connection must not be proxied. This host proxies only clients, only
    /// for one hop, and only to remote bricks. A client outside the pool, as the `endpoints` of its
    /// connection tell, also needs a brick of that replica set running on this host. So a witness
    /// is no way around a firewall.
    pub fn relay_target(
        &self,
        hello: &Hello,
        endpoints: (IpAddr, IpAddr),
    ) -> Option<ConnectTarget> {
        if hello.role() != Role::Client || hello.relayed {
            return None;
        }
        let view = self.registry.view();
        let volume = view
            .volumes
            .values()
            .find(|volume| volume.id[..] == hello.volume[..])?;
        let set = volume
            .sets
            .iter()
            .find(|set| set.bricks.contains(&hello.to_brick))?;
        let running = self.lock_running();
        let has_replica = set
            .bricks
            .iter()
            .any(|id| running.contains_key(&BrickId(*id)));
        drop(running);
        if !has_replica && !self.is_from_pool(endpoints) {
            return None;
        }
        let brick = volume
            .bricks
            .iter()
            .find(|brick| brick.id == hello.to_brick)?;
        let peer = view.peers.get(&brick.peer)?;
        let me = self.me();
        (peer.id != me.0).then(|| ConnectTarget {
            host: peer.host.clone(),
            port: peer.port,
            from_peer: me,
            from_process: self.links().process(),
            dialer: self.dialer(),
        })
    }

    /// Runs `work` on the calling thread, with the sockets and timers of the control plane's runtime.
    pub fn in_control_runtime<T>(&self, work: impl Future<Output = T>) -> T {
        self.control.block_on(work)
    }

    /// Begins shutdown: stops the background threads, and waits for clients with write leases to
    /// flush their buffered writes and change logs.
    pub fn drain(&self) {
        self.stop.stop();
        self.wake.notify_one();
        if let Some(thread) = self.registry_watcher.lock().take()
            && thread.join().is_err()
        {
            error!("the registry watcher thread panicked");
        }
        for replica in self.running_replicas() {
            replica.write_leases().drain();
        }
    }

    /// Closes this host's own client sessions, and halts all local replicas, so that they serve no more
    /// requests. Follows [`Self::drain`]. Returns the halted replicas for [`Self::finish_shutdown`].
    pub fn halt(&self) -> Vec<Arc<Replica>> {
        self.routers.close_stale(&View::default());
        let running = std::mem::take(&mut *self.lock_running()).into_values();
        let running: Vec<Arc<Replica>> = running.map(|it| it.replica().clone()).collect();
        for replica in &running {
            replica.halt();
        }
        running
    }

    /// Completes shutdown: notifies the partner peers so that their replicas take over immediately,
    /// then stops the `halted` replicas and waits for their bricks to close.
    ///
    /// The local Raft node must already be stopped, because the notified peers assume that it no
    /// longer votes.
    pub fn finish_shutdown(&self, halted: Vec<Arc<Replica>>) {
        self.links().broadcast_goodbye(Goodbye {
            brick: 0,
            incarnation: self.links().process().0,
        });
        for replica in halted {
            replica.finish_stop();
        }
        self.links().stop();
        self.wait_for_bricks_to_close();
    }

    fn watch_registry(self: &Arc<Self>) {
        let mut views = self.registry.subscribe();
        while !self.stop.is_stopped() {
            let view = Arc::clone(&views.borrow_and_update());
            let pause = match self.reconcile_bricks(&view) {
                ReconcileOutcome::Complete => START_RETRY_INTERVAL,
                ReconcileOutcome::Pending => POLL_INTERVAL,
            };
            let waited = self.control.block_on(async {
                tokio::select! {
                    () = self.wake.notified() => Ok(Ok(())),
                    waited = tokio::time::timeout(pause, views.changed()) => waited,
                }
            });
            if matches!(waited, Ok(Err(_))) {
                return;
            }
        }
    }

    /// Starts, stops and reconfigures the local bricks to match `view`, a snapshot of the registry.
    ///
    /// If the pool's registry was recovered without this host, all bricks are stopped, because
    /// their data may be stale. Returns `Pending` (call again soon) while that is still unknown, or
    /// while a brick must finish closing before it can restart.
    fn reconcile_bricks(self: &Arc<Self>, view: &View) -> ReconcileOutcome {
        let me = self.me();
        let partners = self.partners.lock().update(view, me, mortar_sys::now());
        self.links().set_peers(me, partners);
        self.greet_peers(view);
        self.routers.close_stale(view);
        self.disconnect_denied_clients(view);
        self.lift_abandoned_fences(view);
        let wanted = match self.registry.generation_status() {
            // If the pool has a newer generation, a brick started now would serve stale data.
            GenerationStatus::Unknown => return ReconcileOutcome::Pending,
            GenerationStatus::Superseded(_) => Vec::new(),
            GenerationStatus::Current => self.desired_bricks(view),
        };
        let may_run = |id: BrickId| wanted.iter().any(|(_, brick)| brick.id == id.0);
        let mut stopped = self.running_replicas();
        stopped.retain(|replica| !may_run(replica.setting().me) || replica.can_restart());
        stopped.iter().for_each(|it| it.write_leases().drain());
        // A concurrent shutdown stops the bricks that it has removed.
        stopped.retain(|replica| self.lock_running().remove(&replica.setting().me).is_some());
        for replica in stopped {
            self.stop_brick(view, &replica);
        }
        let mut outcome = ReconcileOutcome::Complete;
        for (volume, brick) in wanted {
            let running = self.lock_running().get(&BrickId(brick.id)).cloned();
            match running {
                Some(distributor) => {
                    let replica = distributor.replica();
                    replica.set_limits(limits_of(volume));
                    self.set_options(volume, replica);
                    self.store_before_layout(volume, brick, distributor.layout_version());
                    distributor.set_generations(&volume.sets);
                    distributor.set_snapshots(volume);
                    distributor.set_layout(layout_of(volume), volume.layout_version);
                    let epochs = volume.sets.iter().flat_map(|set| &set.epoch);
                    distributor.set_epochs_of_volume(epochs.map(|epoch| epoch.number).sum());
                    distributor.set_rebalance(rebalance_of(volume, replica.setting().set));
                    distributor.set_spill(spill_of(volume, replica.setting().set));
                    distributor.set_default_placement(Options::of(volume).placement);
                    distributor.set_access(Options::of(volume).access);
                    replica.heal_driver().set_brick_move(set_migration_of(
                        view,
                        volume,
                        replica.setting().set,
                    ));
                    let setting = replica.setting();
                    if let Some(set) = self.view_of_set(view, volume, setting.set, setting.me) {
                        replica.on_registry_view(set);
                    }
                    self.record_sole_sync(volume, replica);
                    self.spawn_split_brain_merge(volume, replica);
                    self.fail_back(view, volume, &distributor);
                }
                None if self.is_brick_still_open(BrickId(brick.id)) => {
                    outcome = ReconcileOutcome::Pending
                }
                None => self.start_brick(view, volume, brick),
            }
        }
        self.update_shared_disk_counts();
        outcome
    }

    /// Returns the bricks that should be running on this host according to the registry `view`,
    /// each with its volume.
    fn desired_bricks<'a>(&self, view: &'a View) -> Vec<(&'a Volume, &'a reg::Brick)> {
        let started = view
            .volumes
            .values()
            .filter(|volume| volume.status() == VolumeStatus::VolumeStarted);
        let bricks =
            started.flat_map(|volume| volume.bricks.iter().map(move |brick| (volume, brick)));
        let me = self.me().0;
        let runs = |brick: &reg::Brick| brick.peer == me && brick.status() == BrickStatus::BrickUp;
        bricks.filter(|(_, brick)| runs(brick)).collect()
    }

    fn stop_brick(&self, view: &View, replica: &Arc<Replica>) {
        let setting = replica.setting();
        info!(volume = setting.volume_name, brick = %setting.brick_dir.display(), "stopping brick");
        replica.halt();
        let goodbye = Goodbye {
            brick: setting.me.0,
            incarnation: setting.incarnation.0,
        };
        // The other bricks of a stopped volume stop too. One that had not heard of that yet would
        // take over, and the next start would need a heal.
        let volume = view.volumes.get(&setting.volume_name);
        if volume.is_none_or(|it| it.status() != VolumeStatus::VolumeStopped) {
            self.links().broadcast_goodbye(goodbye);
            self.handle_goodbye(goodbye); // Replicas on this host are not reached by any link.
        }
        replica.finish_stop();
    }

    fn start_brick(self: &Arc<Self>, view: &View, volume: &Volume, brick: &reg::Brick) {
        let id = BrickId(brick.id);
        if self
            .lock_start_failures()
            .get(&id)
            .is_some_and(|problem| problem.since.elapsed() < START_RETRY_INTERVAL)
        {
            return;
        }
        let Some(set) = volume
            .sets
            .iter()
            .find(|set| set.bricks.contains(&brick.id))
        else {
            return;
        };
        match self.reconcile_definition(view, volume, brick) {
            Ok(DefinitionStatus::Current) => {}
            Ok(DefinitionStatus::Replaced) => return,
            Err(words) => {
                return self.record_start_failure(volume, brick, StartObstacle::Definition, &words);
            }
        }
        let options = Options::of(volume);
        let identity = brick_identity(volume, brick, set.index);
        let reserve = reserve_from_options(&options);
        let Some(store) = self.open_brick(volume, brick, &identity, reserve) else {
            return;
        };
        self.lock_start_failures().remove(&id);
        info!(volume = volume.name, path = brick.path, "starting brick");
        let setting = ReplicaSettings {
            me: id,
            incarnation: Incarnation::for_brick_start(
                self.links().process(),
                self.next_start_number.fetch_add(1, Ordering::Relaxed),
            ),
            volume: identity.volume,
            volume_name: volume.name.clone(),
            set: set.index,
            brick_dir: std::path::PathBuf::from(&brick.path),
            timing: self
                .timing
                .with_timeouts(options.ping_timeout_ms, options.stall_timeout_ms),
            bitrot: options.bitrot,
        };
        let ports = ports::SetPorts::new(self, &setting);
        let replica = Replica::start(
            setting,
            limits_of(volume),
            store,
            ports.clone(),
            self.view_of_set(view, volume, set.index, id),
        );
        self.set_options(volume, &replica);
        let distributor = Distributor::new(replica, ports);
        distributor.set_generations(&volume.sets);
        distributor.set_snapshots(volume);
        distributor.set_layout(layout_of(volume), volume.layout_version);
        distributor.set_default_placement(Options::of(volume).placement);
        distributor.set_access(Options::of(volume).access);
        self.lock_running().insert(id, distributor);
    }

    /// Applies the volume options that can change at run time (self-heal, scrub interval, readdir
    /// memory) to `replica`. On a primary with an in-sync backup, also starts a scrub if one is
    /// due.
    fn set_options(&self, volume: &Volume, replica: &Arc<Replica>) {
        replica.quota_enforcer().set_quotas(volume.quotas.as_ref());
        replica
            .write_leases()
            .set_write_behind(Options::of(volume).write_behind);
        let options = Options::of(volume);
        replica
            .silent_sessions()
            .set_timeout(options.silence_timeout_ms);
        replica.heal_driver().enable(options.self_heal);
        replica.integrity().set_bitrot(options.bitrot);
        self.scrub_if_due(replica, brickd_options::scrub_interval(volume));
        let open = self
            .bricks
            .lock()
            .get(&replica.setting().me)
            .and_then(|open| open.brick.upgrade());
        if let Some(brick) = open {
            brick.set_readdir_memory(options.readdir_memory_bytes as usize);
        }
    }

    /// Opens a brick's storage directory and adds it to this host's table of open bricks. On
    /// failure, records the error for `volume status` and returns `None`.
    fn open_brick(
        &self,
        volume: &Volume,
        brick: &reg::Brick,
        identity: &BrickIdentity,
        reserve: Reserve,
    ) -> Option<Arc<dyn HealSource>> {
        let id = BrickId(brick.id);
        let failure = match Brick::open(Path::new(&brick.path), identity, reserve) {
            Ok(opened) => {
                self.liveness_tokens.lock().insert(id, opened.open_token());
                let brick = Arc::new(opened);
                let mut bricks = self.bricks.lock();
                bricks.retain(|_, open| open.brick.strong_count() > 0);
                bricks.insert(id, OpenBrick::new(&brick, identity));
                return Some(brick);
            }
            Err(failure) => failure,
        };
        self.record_start_failure(
            volume,
            brick,
            StartObstacle::Directory,
            &failure.to_string(),
        );
        None
    }

    fn record_start_failure(
        &self,
        volume: &Volume,
        brick: &reg::Brick,
        cause: StartObstacle,
        words: &str,
    ) {
        let mut failures = self.lock_start_failures();
        let same = (failures.get(&BrickId(brick.id))).filter(|old| old.message == words);
        let attempts = same.map_or(1, |old| old.attempts.saturating_add(1));
        let failure = StartFailure {
            message: words.to_owned(),
            since: mortar_sys::now(),
            attempts,
            cause,
        };
        failures.insert(BrickId(brick.id), failure);
        drop(failures);
        let (volume, path) = (&volume.name, &brick.path);
        match attempts {
            // After a restart, the local view may still list a brick that was removed.
            1 => info!(volume, path, words, "cannot start brick; will retry"),
            2 => error!(volume, path, words, "cannot start brick"),
            _ => {}
        }
    }

    fn lock_start_failures(&self) -> MutexGuard<'_, HashMap<BrickId, StartFailure>> {
        self.start_failures.lock()
    }
}
