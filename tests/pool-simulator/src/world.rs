//! Runs one history: sets up the pool, runs the plan, and checks what is left.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mortar_common::{CpuLatency, FsError, cpu_latency};

use crate::checker::{Checker, Excuse};
use crate::geo::{self, Secondary};
use crate::kernel::{App, Failed, Mount};
use crate::maintenance::Task;
use crate::managed::REBUILD_DELAY;
use crate::os::Host;
use crate::os::disk::Disk;
use crate::os::incidents::{evictions, has_handed_over_since};
use crate::os::network::address_of;
use crate::os::scheduler::{now, sleep};
use crate::pauses;
use crate::plan::{ALL_PEERS, CLIENTS, DURATION, OTHER_CLIENT, PEERS, Part, Plan};
use crate::pool::{PATIENCE, Pool, eventually};
use crate::random::Random;
use crate::workload::Workload;
use crate::workload::archive::Archive;
use crate::{quotas, split_brain};

/// The directory of all workloads, which may have a quota.
pub const TOP: &str = "/top";
pub const FILLER: &str = "/top/filler";
/// Around the start of a fault, the workloads run at full speed for this long.
const BURST: Duration = Duration::from_millis(30);

pub struct World {
    pub plan: Plan,
    pub pool: Pool,
    pub secondary: Option<Secondary>,
    pub checker: Checker,
    /// By client.
    pub mounts: Vec<Arc<Mount>>,
    /// By host. A fault holds its host's lock.
    pub fault_turns: [mortar_sys::Mutex<()>; PEERS.len() + CLIENTS.len()],
    archive: Archive,
    began: Duration,
    is_flat_out: AtomicBool,
    has_recovered: AtomicBool,
    services: AtomicU64,
}

impl World {
    pub fn create(plan: Plan, random: &mut Random) -> World {
        cpu_latency::set_policy(CpuLatency::Any);
        std::thread::spawn(|| {
            sleep(DURATION + 4 * PATIENCE);
            panic!("a system call hangs");
        });
        let mut pool = Pool::new(
            &ALL_PEERS[..plan.peers.max(PEERS.len())],
            plan.brick_hosts(),
        );
        pool.extra_option = plan.has(&Part::Crowded).then_some("--crowd-sessions=0");
        let (first_peers, first_sets) = match plan.has(&Part::SplitBrain) {
            true => (2, 1),
            false => (plan.peers, plan.sets),
        };
        (0..first_peers).for_each(|_| pool.add_peer());
        let spacing = if plan.peers > PEERS.len() {
            plan.replicas
        } else {
            1
        };
        let bricks = match plan.has(&Part::Managed) {
            true => pool.install_disks(first_sets),
            false => {
                Vec::from_iter((0..first_sets).map(|it| pool.new_set(it * spacing, plan.replicas)))
                    .join(" ")
            }
        };
        let run = |words: &str| pool.run(words);
        run(&format!(
            "create v replica {} {bricks} force",
            plan.replicas
        ));
        if plan.has(&Part::Managed) {
            run(&format!(
                "set v cluster.rebuild-delay {}",
                REBUILD_DELAY.as_secs()
            ));
        }
        for (_, part, _) in &plan.parts {
            if let Part::VolumeOption(option) = part {
                run(&format!("set v {option}"));
            }
        }
        run("start v");
        if plan.has(&Part::SplitBrain) {
            pool.wait_healed();
            let mut merged = split_brain::diverge(random);
            merged.resolve(&pool, random);
            pool.add_peer();
            for set in first_sets..plan.sets {
                run(&format!(
                    "add-brick v {} force",
                    pool.new_set(set, plan.replicas)
                ));
            }
            merged.verify_grown(random);
        }
        pool.wait_healed();
        let mount = |at: usize, directory: &'static str| {
            let peers =
                (at..at + plan.peers).map(|it| address_of(ALL_PEERS[it % plan.peers]).to_string());
            let spec = format!("{}:/v", Vec::from_iter(peers).join(","));
            Mount::of_directory(CLIENTS[at], (&spec, directory), plan.mount_options[at]).unwrap()
        };
        let mut mounts = vec![mount(0, ""), mount(1, "")];
        App::new(&mounts[0]).mkdir(TOP).unwrap();
        App::new(&mounts[0]).fsync_dir("").unwrap();
        mounts.push(mount(
            2,
            if plan.has(&Part::SubdirectoryMount) {
                TOP
            } else {
                ""
            },
        ));
        for (_, part, _) in &plan.parts {
            if let Part::Fault {
                fault: crate::faults::Fault::KillClient(client, _),
                ..
            } = part
            {
                mounts[client.0 - CLIENTS[0].0].allow_kills();
            }
        }
        if plan.has(&Part::Quota) {
            run("quota v enable");
            run(&format!("quota v limit-usage {TOP} 10GB"));
        }
        let secondary = plan
            .has(&Part::Geo)
            .then(|| Secondary::create(&pool, &plan, random));
        let mut world = World {
            secondary,
            plan,
            archive: Archive::default(),
            pool,
            checker: Checker::default(),
            mounts,
            fault_turns: Default::default(),
            began: now(),
            is_flat_out: AtomicBool::new(false),
            has_recovered: AtomicBool::new(false),
            services: AtomicU64::new(0),
        };
        if world.plan.has(&Part::Archive) {
            (world.archive, world.began) = (Archive::create(&world, random), now());
        }
        world
    }

    /// Runs the plan's workloads, maintenance and faults, until the pool has recovered.
    pub fn run_plan(&self) {
        std::thread::scope(|scope| {
            let mut disturbers = vec![scope.spawn(|| self.watch_evictions())];
            for (number, part, random) in self.plan.parts.iter().cloned() {
                match part {
                    Part::VolumeOption(_)
                    | Part::SplitBrain
                    | Part::Witness
                    | Part::Crowded
                    | Part::Managed
                    | Part::SubdirectoryMount
                    | Part::UnreplicatedSecondary => {}
                    Part::Quota => disturbers.push(scope.spawn(|| quotas::churn(self, random))),
                    Part::Snapshots => _ = scope.spawn(|| crate::snapshots::run(self, random)),
                    Part::SnapshotRestores => {
                        _ = scope.spawn(|| crate::snapshot_restores::run(self, random))
                    }
                    Part::Geo => disturbers.push(scope.spawn(|| geo::run(self, random))),
                    Part::Archive => _ = scope.spawn(|| self.archive.clone().run(self, random)),
                    Part::Workload(workload) => {
                        scope.spawn(move || workload.run(self, &format!("{TOP}/{number}"), random));
                    }
                    Part::Maintenance(task) => {
                        disturbers.push(scope.spawn(move || task.run(self, random)))
                    }
                    Part::Fault { at, lasts, fault } => disturbers.push(scope.spawn(move || {
                        sleep(at);
                        fault.run(self, lasts);
                    })),
                }
            }
            disturbers.into_iter().for_each(|it| it.join().unwrap());
            self.pool.wait_healed();
            self.has_recovered.store(true, Ordering::Relaxed);
        });
        self.plan
            .parts
            .iter()
            .filter(|it| it.1 == Part::Geo)
            .for_each(|it| geo::fail_over_and_back(self, &mut it.2.clone()));
        self.check_leftovers();
    }

    /// Checks that replicas leave their sets only because of a fault or a command.
    fn watch_evictions(&self) {
        while !self.is_past_faults() {
            let (before, since) = (evictions(), now());
            sleep(Duration::from_millis(500));
            let is_excused = [Excuse::Degraded, Excuse::Replacement]
                .iter()
                .any(|it| self.checker.applied_since(*it, since));
            assert!(
                is_excused || evictions() == before,
                "a healthy replica was evicted"
            );
        }
    }

    /// Sleeps for some seconds. Half of the time, it wakes soon after the next fault has begun or ended.
    pub fn wait_for_trouble(&self, random: &mut Random) {
        let times = self.plan.fault_times().flatten();
        let delay_max = random.pick(&[100, 1_000]);
        let until_fault = times
            .filter_map(|at| at.checked_sub(now() - self.began))
            .min();
        sleep(match until_fault.filter(|_| random.percent(50)) {
            Some(until_fault) => until_fault + random.millis(0..delay_max),
            None => random.millis(0..8_000),
        });
    }

    /// Sleeps until the next fault is about to begin, or for some seconds if that comes first.
    pub fn wait_until_just_before_a_fault(&self, random: &mut Random) {
        let lead = now() - self.began + random.millis(0..200);
        sleep(
            self.plan
                .fault_times()
                .filter_map(|[at, _]| at.checked_sub(lead))
                .fold(Duration::from_secs(6), Duration::min),
        );
    }

    /// Sleeps until just after the next fault has ended, or for some seconds if none is left.
    pub fn wait_for_end_of_fault(&self) {
        let ends = self.plan.fault_times().map(|[_, end]| end + BURST);
        let delays = ends.filter_map(|it| it.checked_sub(now() - self.began));
        sleep(delays.min().unwrap_or(Duration::from_secs(4)));
    }

    /// Runs `workload` without pauses for the time `lasts`.
    pub fn run_flat_out(&self, workload: Workload, lasts: Duration, random: &mut Random) {
        self.is_flat_out.store(true, Ordering::Relaxed);
        std::thread::scope(|scope| {
            scope.spawn(|| workload.run(self, &format!("{TOP}/flat-out"), random.fork()));
            sleep(lasts);
            self.has_recovered.store(true, Ordering::Relaxed);
        });
    }

    /// Runs `script` while applications change a tree, sync files and contend for a lock. They must
    /// not notice what the script does to single replicas.
    pub fn under_load(&self, random: &mut Random, script: impl FnOnce()) {
        let _degraded = self.checker.excuse(Excuse::Degraded);
        std::thread::scope(|scope| {
            for workload in [Workload::Tree, Workload::Ledger, Workload::Counter] {
                let random = random.fork();
                scope.spawn(move || workload.run(self, &format!("{TOP}/{workload:?}"), random));
            }
            sleep(Duration::from_secs(1));
            script();
            self.pool.wait_healed();
            self.has_recovered.store(true, Ordering::Relaxed);
        });
    }

    /// Checks that the replicas are equal, and that removing everything frees it.
    pub fn check_leftovers(&self) {
        self.secondary.iter().for_each(|it| it.end(&self.pool));
        self.pool.wait_healed();
        let check = || {
            eventually("'volume check' finds nothing", || {
                self.pool.volume("check v")
            })
        };
        // A power loss can keep a directory entry, and lose its unsynced file in another replica set.
        let may_dangle = self.checker.applied_since(Excuse::UnsyncedLoss, self.began);
        if self.plan.has(&Part::Quota) {
            quotas::verify(self, may_dangle);
            quotas::remove_others(self);
            quotas::verify(self, may_dangle);
        }
        if !may_dangle {
            check();
        }
        crate::snapshots::delete_all(self);
        let app = App::new(&self.mounts[0]);
        eventually("all files can be removed", || app.empty(TOP));
        eventually("all unlinked files are freed", || {
            let orphans = self.pool.orphans();
            (orphans == 0).then_some(()).ok_or(orphans)
        });
        check();
    }

    /// Preallocates all space that users may take, for the file [`FILLER`].
    pub fn fill_volume(&self) {
        let [app, ..] = self.apps();
        let filler = app.open(FILLER, libc::O_CREAT | libc::O_RDWR).unwrap();
        let mut size = 0;
        for len in (12..30).rev().map(|it| 1 << it) {
            while filler.fallocate(0, size, len).is_ok() {
                size += len;
            }
        }
    }

    /// Makes everything durable, without the product's help.
    pub fn sync_disks(&self) {
        self.pool.joined().iter().for_each(|it| Disk(*it).sync());
    }

    pub fn mount_on(&self, client: Host) -> &Arc<Mount> {
        &self.mounts[client.0 - CLIENTS[0].0]
    }

    /// Makes one more mount, on a host that no fault of a client strikes.
    pub fn mount_other(&self, options: &str) -> Arc<Mount> {
        eventually("the volume can be mounted", || {
            self.pool.mount_with(OTHER_CLIENT, "/v", options)
        })
    }

    /// Returns how long a silent client may delay a call of another.
    pub fn pause_of_silent_client(&self) -> Duration {
        match self.has_write_behind() {
            true => crate::pauses::OF_WRITE_LEASE,
            false => crate::pauses::OF_LEASE,
        }
    }

    /// Returns whether an entry may have lacked its object in another replica set: after a power loss, or
    /// while a host failed in the middle of a removal.
    pub fn may_have_had_dangling_entry(&self) -> bool {
        let has_sets = self.plan.sets > 1 || self.plan.has(&Part::Maintenance(Task::Resize));
        has_sets && self.checker.applied_since(Excuse::Degraded, self.began)
    }

    /// Returns the mount options of `client`.
    pub fn options_of(&self, client: Host) -> &'static str {
        self.plan.mount_options[client.0 - CLIENTS[0].0]
    }

    /// Returns the number of the next holder of the service lock.
    pub fn next_service(&self) -> u64 {
        self.services.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Starts one application on each mount.
    pub fn apps(&self) -> [App; CLIENTS.len()] {
        CLIENTS.map(|it| App::new(self.mount_on(it)))
    }

    /// Starts an application on a random mount.
    pub fn any_app(&self, random: &mut Random) -> App {
        let app = App::new(&random.pick(&self.mounts));
        self.wait_until_current(&app);
        app
    }

    /// Waits while the mount of `app` may show old names and attributes.
    pub fn wait_until_current(&self, app: &App) {
        while self.checker.applies(Excuse::Stall(app.host())) {
            sleep(Duration::from_millis(100));
        }
    }

    /// Returns how long a call that began at `began` may have waited for a planned change of the primary.
    pub fn pause_of_handovers(&self, began: Duration) -> Duration {
        let has_waited =
            self.has_write_behind() && has_handed_over_since(began - pauses::OF_HANDOVER);
        u32::from(has_waited) * pauses::OF_HANDOVER
    }

    pub fn has_write_behind(&self) -> bool {
        self.plan
            .has(&Part::VolumeOption(crate::plan::WRITE_BEHIND))
    }

    pub fn is_past_faults(&self) -> bool {
        now() > self.began + DURATION
    }

    /// Pauses a workload between two steps. Returns `false` once it should end.
    pub fn pause(&self, random: &mut Random) -> bool {
        let elapsed = now() - self.began;
        let upcoming = self
            .plan
            .fault_times()
            .map(|[at, _]| at)
            .filter(|at| elapsed < *at + BURST)
            .min();
        let until_burst = match self.is_flat_out.load(Ordering::Relaxed) {
            true => Duration::ZERO,
            false => upcoming.map_or(Duration::MAX, |at| at.saturating_sub(elapsed + BURST)),
        };
        let longest = random.pick(&[1, 30, 600]) * if self.is_past_faults() { 10 } else { 1 };
        sleep(
            random.millis(0..longest).min(until_burst)
                + Duration::from_micros(random.within(0..1_000)),
        );
        !self.has_recovered.load(Ordering::Relaxed)
    }
}

impl App {
    /// Removes everything below the directory `path`.
    pub fn empty(&self, path: &str) -> Result<(), Failed> {
        for name in self.list(path)? {
            let path = format!("{path}/{name}");
            match self.stat(&path) {
                Ok(attrs) if attrs.mode & libc::S_IFMT == libc::S_IFDIR => self.empty(&path)?,
                // A dangling entry, which `volume check` has reported. Creating its name replaces it.
                Err(failed) if failed.error == FsError::NotFound => {
                    self.open(&path, libc::O_CREAT)?.close()?
                }
                other => _ = other?,
            }
            self.remove(&path)?;
        }
        Ok(())
    }
}
