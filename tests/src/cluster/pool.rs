//! Bootstraps the pool on a cluster's hosts and queries its state.
//!
//! Facts that a test relies on (the primary, the registry leader, whether all replicas are in sync)
//! come from the gRPC services, so they do not depend on the CLI's wording. What an administrator
//! sees is read from the CLI.

use std::time::Duration;

use mortar_proto::control::admin_client::AdminClient;
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::control::{
    BrickState, CheckPage, CheckRequest, CopyRole, Empty, HealAction, PrepareBrickReply,
    PrepareBrickRequest, RegistryStatusReply, RootNames, RootNamesRequest, VolumeHealReply,
    VolumeHealRequest, VolumeName, VolumeStatusReply, WatchViewRequest,
};
use mortar_proto::registry::{Command, Outcome, ReplicaSet, View, Volume};
use tonic::transport::{Channel, Endpoint};

use super::{CLI_TIMEOUT, Cluster, FileSystem, Host, PORT, churn, program, run, wait_until};
use crate::scale;

/// Name of the volume created by constructors such as [`Cluster::two_hosts`] and
/// [`Cluster::three_peers`].
pub const VOLUME: &str = "v01";
/// Default brick path, relative to the host's directory.
const BRICK: &str = "glusterfs/distributed";
/// Timeout for `volume check` at full scale, with millions of files.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3600);
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
const IN_SYNC_TIMEOUT: Duration = Duration::from_secs(180);
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the number of replica sets in test volumes: `MORTAR_TEST_SETS`, by default 1.
fn default_set_count() -> usize {
    let sets = std::env::var("MORTAR_TEST_SETS").ok();
    sets.map_or(1, |sets| sets.parse().expect("parse MORTAR_TEST_SETS"))
}

/// Returns the brick path of replica set `set`, relative to the host's directory.
fn brick_path_of_set(set: usize) -> String {
    match set {
        _ if churn::is_enabled() && default_set_count() > 1 => format!("disk-{set}/brick"),
        0 => BRICK.to_owned(),
        set => format!("{BRICK}-{set}"),
    }
}

impl Cluster {
    /// Creates peers gfs01 and gfs02 with a started replica-2 volume, plus a host `client`.
    #[track_caller]
    pub fn two_hosts() -> Self {
        let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
        cluster.bootstrap(&["gfs01", "gfs02"], 2);
        cluster
    }

    /// Creates peers gfs01 and gfs02 with a started replica-2 volume, gfs03 as a witness, and a
    /// host `client`.
    #[track_caller]
    pub fn three_peers() -> Self {
        let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
        cluster.bootstrap(&["gfs01", "gfs02", "gfs03"], 2);
        cluster
    }

    /// Creates a started replica-2 volume on gfs01 and gfs02, plus a host `client`. If `peers` is
    /// 3, gfs03 is a witness. Every peer has a simulated disk that supports [`super::cut_power`].
    #[track_caller]
    pub fn with_power_disks(peers: usize, file_system: FileSystem) -> Self {
        let names = ["gfs01", "gfs02", "gfs03"];
        let peers = &names[..peers];
        let hosts: Vec<&str> = peers.iter().copied().chain(["client"]).collect();
        let cluster = Cluster::new(&hosts);
        let specs: Vec<String> = peers
            .iter()
            .map(|peer| cluster.host(peer).power_disk(file_system))
            .collect();
        cluster.bootstrap_single_set(peers, &specs[..2]);
        cluster
    }

    /// Creates a started replica-2 volume with its bricks on simulated disks of gfs01 and gfs02,
    /// gfs03 as a witness, and a host `client`. Data directories are not on simulated disks.
    #[track_caller]
    pub fn with_brick_disks(file_system: FileSystem) -> Self {
        let peers = ["gfs01", "gfs02", "gfs03"];
        let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
        let specs: Vec<String> = peers[..2]
            .iter()
            .map(|peer| cluster.host(peer).brick_disk(file_system))
            .collect();
        cluster.bootstrap_single_set(&peers, &specs);
        cluster
    }

    /// Creates peers gfs01 to gfs03 with a started volume replicated on the first `replicas` of them,
    /// plus the client hosts `clients`.
    #[track_caller]
    pub fn three_peers_and(replicas: usize, clients: &[&str]) -> Self {
        let peers = ["gfs01", "gfs02", "gfs03"];
        let hosts: Vec<&str> = peers.iter().chain(clients).copied().collect();
        let cluster = Cluster::new(&hosts);
        cluster.bootstrap(&peers, replicas);
        cluster
    }

    /// Creates the single peer gfs01 with a started unreplicated volume, plus a host `client`.
    #[track_caller]
    pub fn one_host() -> Self {
        let cluster = Cluster::new(&["gfs01", "client"]);
        cluster.bootstrap(&["gfs01"], 1);
        cluster
    }

    /// Starts brickd on `peers`, joins them into a pool, and starts [`VOLUME`] with bricks on the
    /// first `replica` of them.
    #[track_caller]
    pub fn bootstrap(&self, peers: &[&str], replica: usize) {
        self.bootstrap_sets(peers, replica, default_set_count());
    }

    /// Joins `peers` into a pool and starts [`VOLUME`] with `sets` replica sets, each on the first
    /// `replica` peers.
    #[track_caller]
    pub fn bootstrap_sets(&self, peers: &[&str], replica: usize, sets: usize) {
        let of_set = |set| {
            let hosts = peers[..replica].iter();
            hosts.map(move |peer| self.host(peer).brick_spec(&brick_path_of_set(set)))
        };
        if sets > 1 && churn::is_enabled() {
            let bricks = self.bricks_with_disks(&peers[..replica], sets);
            self.bootstrap_with_bricks(peers, &bricks, replica);
            return self.start_continuous_rebalance(&bricks, replica);
        }
        let bricks: Vec<String> = (0..sets).flat_map(of_set).collect();
        self.bootstrap_with_bricks(peers, &bricks, replica);
    }

    /// Joins `peers` into a pool and starts [`VOLUME`] with `bricks` (`HOST:/PATH`) as its only
    /// replica set.
    #[track_caller]
    pub fn bootstrap_single_set(&self, peers: &[&str], bricks: &[String]) {
        self.bootstrap_with_bricks(peers, bricks, bricks.len());
    }

    /// Starts brickd on `peers`, and joins them into a pool.
    #[track_caller]
    pub fn form_pool(&self, peers: &[&str]) {
        for peer in peers {
            self.host(peer).start_brickd();
        }
        let first = self.host(peers[0]);
        for peer in &peers[1..] {
            assert_eq!(
                first.mortar(&format!("peer probe {peer}")).ok().trim(),
                "peer probe: success"
            );
        }
        if crate::runner::Variant::Secured.is_active() {
            self.secure();
        }
    }

    /// Starts brickd on `peers`, joins them into a pool, and starts [`VOLUME`] on `bricks`, with
    /// `replica` bricks per replica set. Waits until all replicas are in sync.
    #[track_caller]
    pub fn bootstrap_with_bricks(&self, peers: &[&str], bricks: &[String], replica: usize) {
        self.form_pool(peers);
        let first = self.host(peers[0]);
        let replica = if replica > 1 {
            format!("replica {replica}")
        } else {
            String::new()
        };
        let create = format!(
            "volume create {VOLUME} {replica} transport tcp {} force",
            bricks.join(" ")
        );
        first.mortar(&create).ok();
        if crate::runner::Variant::WriteBehind.is_active() {
            first
                .mortar(&format!("volume set {VOLUME} performance.write-behind on"))
                .ok();
        }
        first.mortar(&format!("volume start {VOLUME}")).ok();
        self.wait_in_sync(VOLUME);
    }

    /// Returns the path of `host`'s brick in the first replica set of [`VOLUME`].
    pub fn brick(&self, host: &str) -> std::path::PathBuf {
        self.host(host).brick(&brick_path_of_set(0))
    }

    /// Returns the paths of all of `host`'s bricks of [`VOLUME`], ordered by replica set.
    pub fn bricks(&self, host: &str) -> Vec<std::path::PathBuf> {
        let sets = 1..default_set_count();
        let others = sets.map(|set| self.host(host).brick(&brick_path_of_set(set)));
        std::iter::once(self.brick(host)).chain(others).collect()
    }

    /// Returns the backend path on `host` of the volume's top-level directory `dir`. With
    /// several replica sets, the directory is on the brick of its home set, possibly under an
    /// internal name.
    ///
    /// # Panics
    /// If no brick of the host has the directory.
    #[track_caller]
    pub fn backend_dir(&self, host: &str, dir: &str) -> std::path::PathBuf {
        let first = self.brick(host);
        if first.join(dir).exists() {
            return first.join(dir);
        }
        let is_match = |entry: &std::fs::DirEntry| {
            let name = entry.file_name().to_string_lossy().into_owned();
            name.rsplit_once('~').is_some_and(|(name, _)| name == dir)
        };
        let sets = 1..default_set_count();
        let set_dir = sets.map(|set| format!("{}/.mortar-set-{set}", brick_path_of_set(set)));
        let entries =
            set_dir.filter_map(|set_dir| std::fs::read_dir(self.host(host).brick(&set_dir)).ok());
        let found = entries.flatten().flatten().find(is_match);
        found
            .unwrap_or_else(|| panic!("no brick on {host} has the directory {dir}"))
            .path()
    }

    /// Returns the first host with a running brickd.
    ///
    /// # Panics
    /// If there is none.
    #[track_caller]
    pub fn any_peer(&self) -> &Host {
        let running = self.hosts().iter().find(|host| host.brickd_pid().is_some());
        running.expect("brickd is not running on any host")
    }

    /// Returns the registry's record of `volume`, as seen by the first running peer.
    #[track_caller]
    pub fn volume(&self, volume: &str) -> Volume {
        let view = self.any_peer().view();
        let view = view.unwrap_or_else(|error| panic!("cannot read the registry: {error}"));
        let found = view.volumes.get(volume).cloned();
        found.unwrap_or_else(|| panic!("the registry has no volume {volume}"))
    }

    /// Returns the host of the primary of the volume's first replica set.
    #[track_caller]
    pub fn primary(&self, volume: &str) -> &Host {
        let (primary, _backups) = self.replica_hosts(volume);
        primary
    }

    /// Returns the host of the first in-sync backup in the volume's first replica set.
    #[track_caller]
    pub fn backup(&self, volume: &str) -> &Host {
        let (_primary, backups) = self.replica_hosts(volume);
        backups.first().copied().expect("no backup is in sync")
    }

    /// Waits for a registry leader and returns its host.
    #[track_caller]
    pub fn leader(&self) -> &Host {
        let mut leader = None;
        wait_until(LEADER_TIMEOUT, "the registry has a leader", || {
            let running = self
                .hosts()
                .iter()
                .filter(|host| host.brickd_pid().is_some());
            leader = running
                .filter_map(|host| host.registry_status().ok())
                .find_map(|status| {
                    let member = status
                        .members
                        .iter()
                        .find(|member| member.id == status.leader)?;
                    self.hosts()
                        .iter()
                        .find(|host| host.name == host_part(&member.host))
                });
            leader.is_some_and(|host| host.brickd_pid().is_some())
        });
        leader.expect("checked above")
    }

    /// Waits until the current incarnation of every replica of `volume` is in sync.
    #[track_caller]
    pub fn wait_in_sync(&self, volume: &str) {
        let peer = self.any_peer();
        let start = std::time::Instant::now();
        while let Err(why) = peer.in_sync(volume) {
            let late = start.elapsed() > IN_SYNC_TIMEOUT;
            assert!(
                !late,
                "{volume} is still not in sync after {IN_SYNC_TIMEOUT:?}: {why}"
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Makes the new files of the default volume like those of an older release.
    #[track_caller]
    pub fn disable_checksums(&self) {
        let run = |words| {
            self.any_peer()
                .mortar(&format!("volume bitrot {VOLUME} {words}"))
                .ok()
        };
        run("disable");
        wait_until(IN_SYNC_TIMEOUT, "no brick keeps checksums", || {
            let status = run("scrub status");
            !status.contains("Checksums: complete") && !status.contains("Checksums: partial")
        });
    }

    /// Waits until `volume heal V info` lists no entries for any brick, and asserts that all
    /// replicas are then in sync.
    #[track_caller]
    pub fn wait_healed(&self, volume: &str) {
        let what = format!("`volume heal {volume} info` lists no entries");
        wait_until(IN_SYNC_TIMEOUT, &what, || {
            let info = self
                .any_peer()
                .mortar(&format!("volume heal {volume} info"))
                .ok();
            let bricks = info
                .lines()
                .filter(|line| line.starts_with("Brick "))
                .count();
            let empty = info
                .lines()
                .filter(|line| line.trim() == "Number of entries: 0")
                .count();
            if bricks == 0 || bricks != empty {
                return false;
            }
            let status = self.any_peer().volume_status(volume);
            let status =
                status.unwrap_or_else(|error| panic!("cannot get the status of {volume}: {error}"));
            if !status.note.is_empty() {
                // Without quorum the peer's status may be stale.
                return false;
            }
            if let Err(why) = all_in_sync(volume, &status) {
                panic!("`volume heal {volume} info` lists no entries, but {why}");
            }
            true
        });
    }

    /// Waits until [`VOLUME`] is healed, then asserts that the bricks on gfs01 and gfs02 are
    /// identical and that `volume check` finds no problem. Stops any continuous rebalance first.
    #[track_caller]
    pub fn assert_healed_and_equal(&self) {
        self.stop_continuous_rebalance();
        self.wait_healed(VOLUME);
        for (one, other) in self.bricks("gfs01").iter().zip(self.bricks("gfs02")) {
            super::assert_bricks_equal(one, &other);
        }
        self.assert_volume_check_clean(VOLUME);
    }

    /// Asserts that `volume check` finds no replica mismatch, orphan, wrong link count or leftover.
    /// Stops any continuous rebalance first.
    #[track_caller]
    pub fn assert_volume_check_clean(&self, volume: &str) {
        self.stop_continuous_rebalance();
        let mut check = self.any_peer().command(program("mortar"));
        check.args(["volume", "check", volume]);
        run(check, scale::pick(CLI_TIMEOUT, CHECK_TIMEOUT)).ok();
    }

    #[track_caller]
    fn replica_hosts(&self, volume: &str) -> (&Host, Vec<&Host>) {
        let view = self.any_peer().view();
        let view = view.unwrap_or_else(|error| panic!("cannot read the registry: {error}"));
        let volume = &view.volumes[volume];
        let host_of = |brick: u64| {
            let brick = volume.bricks.iter().find(|one| one.id == brick)?;
            let peer = view.peers.get(&brick.peer)?;
            self.hosts()
                .iter()
                .find(|host| host.name == host_part(&peer.host))
        };
        let epoch = volume.sets[0]
            .epoch
            .clone()
            .expect("a started volume has an epoch");
        let primary = host_of(epoch.primary).expect("the primary is not on a host of this cluster");
        let others = epoch
            .in_sync
            .iter()
            .filter(|member| member.brick != epoch.primary);
        (
            primary,
            others.filter_map(|member| host_of(member.brick)).collect(),
        )
    }
}

impl Host {
    /// Fetches this peer's registry view over its TCP port, as a client does.
    pub fn view(&self) -> Result<View, String> {
        let to = format!("http://{}:{PORT}", self.address);
        self.in_network(|| {
            block_on_rpc(async {
                let mut pool = PoolClient::new(self.dialer().channel(&endpoint(to)?).await?);
                let views = pool.watch_view(WatchViewRequest::default()).await;
                let first = views
                    .map_err(|status| status.to_string())?
                    .into_inner()
                    .message()
                    .await;
                first
                    .map_err(|status| status.to_string())?
                    .ok_or_else(|| "no registry view received".to_owned())
            })
        })
    }

    /// Sends a `volume check` request for one brick to this host and returns the result page.
    ///
    /// # Panics
    /// If the RPC fails.
    pub fn check(&self, request: CheckRequest) -> CheckPage {
        let to = format!("http://{}:{PORT}", self.address);
        let page = self.in_network(|| {
            block_on_rpc(async {
                let mut pool = PoolClient::new(self.dialer().channel(&endpoint(to)?).await?);
                let page = pool.local_check(request).await;
                page.map_err(|status| status.to_string())
            })
        });
        page.expect("LocalCheck RPC").into_inner()
    }

    /// Calls `Pool.Propose` on `other` from this host, as a peer would. The error is the rejection
    /// message.
    pub fn propose_at(&self, other: &Host, command: Command) -> Result<Outcome, String> {
        let to = format!("http://{}:{PORT}", other.address);
        self.in_network(|| {
            block_on_rpc(async {
                let outcome = PoolClient::new(self.dialer().channel(&endpoint(to)?).await?)
                    .propose(command)
                    .await;
                let outcome = outcome.map(tonic::Response::into_inner);
                outcome.map_err(|status| status.message().to_owned())
            })
        })
    }

    /// Calls `Pool.PrepareBrick` on `other` from this host, as a peer would.
    ///
    /// # Panics
    /// If the RPC fails.
    pub fn prepare_at(&self, other: &Host, request: PrepareBrickRequest) -> PrepareBrickReply {
        let to = format!("http://{}:{PORT}", other.address);
        let reply = self.in_network(|| {
            block_on_rpc(async {
                let reply = PoolClient::new(self.dialer().channel(&endpoint(to)?).await?)
                    .prepare_brick(request)
                    .await;
                reply.map_err(|status| status.to_string())
            })
        });
        reply.expect("PrepareBrick RPC").into_inner()
    }

    /// Calls `Pool.GetRootNames` on `other` from this host, and returns the entries it reports for
    /// the volume's root directory.
    ///
    /// # Panics
    /// If the RPC fails.
    pub fn root_names_from(&self, other: &Host, volume: &Volume) -> RootNames {
        let to = format!("http://{}:{PORT}", other.address);
        let request = RootNamesRequest {
            volume: volume.id.clone(),
        };
        let names = self.in_network(|| {
            block_on_rpc(async {
                let mut pool = PoolClient::new(self.dialer().channel(&endpoint(to)?).await?);
                let names = pool.get_root_names(request).await;
                names.map_err(|status| status.to_string())
            })
        });
        names.expect("GetRootNames RPC").into_inner()
    }

    /// Returns the gRPC reply behind `registry status`.
    pub fn registry_status(&self) -> Result<RegistryStatusReply, String> {
        self.call_admin(async |mut admin| admin.registry_status(Empty {}).await)
    }

    /// Returns the gRPC reply behind `volume heal V info`.
    pub fn heal_info(&self, volume: &str) -> Result<VolumeHealReply, String> {
        let request = VolumeHealRequest {
            volume: volume.to_owned(),
            action: HealAction::HealInfo.into(),
            ..Default::default()
        };
        self.call_admin(async |mut admin| admin.volume_heal(request).await)
    }

    /// Returns the brick states from the gRPC reply behind `volume status V`.
    pub fn brick_states(&self, volume: &str) -> Result<Vec<BrickState>, String> {
        Ok(self.volume_status(volume)?.bricks)
    }

    /// Returns this host's view of `volume`.
    ///
    /// # Errors
    /// The reason why brickd did not answer.
    pub fn volume_status(&self, volume: &str) -> Result<VolumeStatusReply, String> {
        let request = VolumeName {
            volume: volume.to_owned(),
        };
        self.call_admin(async |mut admin| admin.volume_status(request).await)
    }

    /// Checks that the epoch lists the running incarnation of every replica of `volume`. The error
    /// says why not.
    pub fn in_sync(&self, volume: &str) -> Result<(), String> {
        let status = self.volume_status(volume)?;
        if !status.note.is_empty() {
            return Err(status.note);
        }
        all_in_sync(volume, &status)
    }

    fn call_admin<Reply>(
        &self,
        call: impl AsyncFnOnce(AdminClient<Channel>) -> Result<tonic::Response<Reply>, tonic::Status>,
    ) -> Result<Reply, String> {
        let to = format!("unix://{}", self.socket().display());
        block_on_rpc(async {
            let reply = call(AdminClient::new(
                endpoint(to)?
                    .connect()
                    .await
                    .map_err(|it| format!("{it:?}"))?,
            ))
            .await;
            reply
                .map(tonic::Response::into_inner)
                .map_err(|status| status.to_string())
        })
    }
}

fn all_in_sync(volume: &str, status: &VolumeStatusReply) -> Result<(), String> {
    let known = status.volume.as_ref();
    known
        .ok_or_else(|| format!("no volume {volume}"))?
        .sets
        .iter()
        .try_for_each(|set| set_in_sync(set, &status.bricks))
}

fn set_in_sync(set: &ReplicaSet, states: &[BrickState]) -> Result<(), String> {
    let epoch = set.epoch.as_ref().ok_or("the set has no epoch yet")?;
    for brick in &set.bricks {
        let Some(state) = states.iter().find(|state| state.id == *brick) else {
            return Err(format!("no status for brick {brick:016x}"));
        };
        let serves = matches!(state.role(), CopyRole::CopyPrimary | CopyRole::CopyBackup);
        let listed = epoch
            .in_sync
            .iter()
            .any(|member| member.brick == *brick && member.incarnation == state.incarnation);
        if !(state.online && serves && listed) {
            let role = state.role().as_str_name();
            return Err(format!(
                "{}:{} is {role}, {}",
                state.host, state.path, state.detail
            ));
        }
    }
    // In a split-brain both sides serve, and the registry still has the epoch from before it.
    let is_primary = |state: &&BrickState| {
        set.bricks.contains(&state.id) && state.role() == CopyRole::CopyPrimary
    };
    match states.iter().filter(is_primary).count() {
        1 => Ok(()),
        count => Err(format!("set {} has {count} primaries", set.index)),
    }
}

fn endpoint(to: String) -> Result<Endpoint, String> {
    let endpoint = Endpoint::from_shared(to).map_err(|error| error.to_string())?;
    Ok(endpoint.connect_timeout(RPC_TIMEOUT).timeout(RPC_TIMEOUT))
}

/// Runs an RPC with a timeout on the calling thread, so that its sockets are in that thread's
/// network namespace.
fn block_on_rpc<T>(rpc: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    runtime.block_on(async {
        let result = tokio::time::timeout(RPC_TIMEOUT, rpc).await;
        result.unwrap_or_else(|_late| Err(format!("no reply within {RPC_TIMEOUT:?}")))
    })
}

/// Returns the host name in `HOST` or `HOST:PORT`.
fn host_part(text: &str) -> &str {
    text.split(':').next().unwrap_or(text)
}
