//! The distribution layer: joins the replica sets of a volume into one file system.
//!
//! Every client request enters here and is passed down to the local [`Replica`], which replicates
//! one set and never contacts another. This layer does everything that involves two sets.
//!
//! `core` holds the protocols. The other modules decide when they run.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod batches;
mod core;
mod job_fence;
mod layout;
mod link_count;
mod local_set;
mod placement_hints;
mod ports;
mod quarantine;
mod quota_usage;
mod read_only;
mod rebalance;
mod serve;
mod snapshots;
mod upgrade;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Once, Weak};
use std::time::Duration;

use brickd_namespace::plan::Migrations;
use brickd_namespace::session_state::Reclaim;
use brickd_replica::Replica;
use brickd_replica::primary::conflict_scheduler::ConflictScheduler;
use mortar_common::placement::{Layout, SetIndex};
use mortar_proto::registry::ReplicaSet;
use mortar_sys::now_ms;

use self::core::generation::{self, Generation};
use self::core::pending_links::PendingLinks;
use self::core::recovery::{self, IntentKind, Schedule};
use self::core::remote_rmdir::CompletedRmdirs;
use self::layout::CurrentLayout;
use self::placement_hints::PlacementHints;
use self::quarantine::Quarantine;
use self::rebalance::Rebalancer;
use self::upgrade::Upgrade;

pub use self::ports::VolumePorts;
pub use self::rebalance::{Purpose, Rebalance};

/// Interval at which a primary starts the background work that is due.
const WORK_INTERVAL_MS: u64 = 500;
/// The same in the first interval after a takeover, when requests may be waiting for recovery.
const TICK: Duration = Duration::from_millis(100);

/// The distribution layer of one brick. Its state is in memory, and is used only on a primary.
pub struct Distributor {
    this: Weak<Distributor>,
    replica: Arc<Replica>,
    ports: Arc<dyn VolumePorts>,
    layout: CurrentLayout,
    /// Locks on objects whose directory entry is being changed with the help of another set.
    object_locks: ConflictScheduler,
    migrations: Migrations,
    pending_links: PendingLinks,
    completed_rmdirs: CompletedRmdirs,
    generation: Generation,
    recovery: Schedule,
    placement_hints: PlacementHints,
    upgrade: Upgrade,
    quarantine: Quarantine,
    rebalancer: Rebalancer,
    reclaimer: snapshots::Reclaimer,
    gate: job_fence::Gate,
    verifiers: snapshots::Verifiers,
    usage_polls: quota_usage::UsagePolls,
    is_read_only: AtomicBool,
    timer: Once,
}

/// The newest create that a brick knows of.
#[derive(Default)]
pub struct NewestCreate {
    /// The timestamp of its gfid, if there is any create.
    pub clock_us: Option<u64>,
    /// Whether the mounts have sent their change logs. Only a primary can demand that.
    pub includes_logs: bool,
}

impl Distributor {
    /// Creates the distribution layer above `replica`. It treats the volume as a single replica set
    /// until [`Distributor::set_layout`] is called.
    pub fn new(replica: Arc<Replica>, ports: Arc<dyn VolumePorts>) -> Arc<Self> {
        Arc::new_cyclic(|this| Distributor {
            this: Weak::clone(this),
            replica,
            ports,
            layout: CurrentLayout::default(),
            object_locks: ConflictScheduler::default(),
            migrations: Migrations::default(),
            pending_links: PendingLinks::default(),
            completed_rmdirs: CompletedRmdirs::default(),
            generation: Generation::default(),
            recovery: Schedule::default(),
            placement_hints: PlacementHints::default(),
            upgrade: Upgrade::default(),
            quarantine: Quarantine::default(),
            rebalancer: Rebalancer::default(),
            reclaimer: Default::default(),
            gate: Default::default(),
            verifiers: Default::default(),
            usage_polls: Default::default(),
            is_read_only: AtomicBool::new(false),
            timer: Once::new(),
        })
    }

    /// Returns the replica below this layer.
    pub fn replica(&self) -> &Arc<Replica> {
        &self.replica
    }

    /// Adopts `version` of the volume's layout, which maps hash slots to replica sets. `layout` is
    /// `None` for a volume with one replica set, which has no background work.
    pub fn set_layout(&self, layout: Option<Layout>, version: u64) {
        let is_distributed = layout.is_some();
        let this = SetIndex(self.replica.setting().set);
        self.migrations.adopt_layout(layout.as_ref(), this);
        if version != self.layout.version() {
            // The end of a drain may have brought a quarantine directory.
            self.request_quarantine_scan();
        }
        self.layout.set(layout, version);
        if is_distributed {
            self.timer.call_once(|| self.start_timer());
        }
    }

    /// Stores the generation numbers that the registry has for the volume's replica `sets`. A lower
    /// number on a brick reveals a restore from a backup.
    pub fn set_generations(&self, sets: &[ReplicaSet]) {
        let own = sets
            .iter()
            .find(|it| it.index == self.replica.setting().set);
        let highest = sets.iter().map(|it| it.generation).max();
        self.generation
            .adopt(own.map_or(0, |it| it.generation), highest.unwrap_or(0));
    }

    /// Returns whether this replica set was restored from a backup, and has yet to catch up with
    /// the other sets.
    pub fn is_behind(&self) -> bool {
        generation::is_behind(self)
    }

    /// Returns the version of the volume's layout that this brick has adopted.
    pub fn layout_version(&self) -> u64 {
        self.layout.version()
    }

    /// Returns the newest create that this brick has started.
    /// First waits for `layout_version`, which pauses creates during a layout change.
    ///
    /// # Errors
    /// Fails if `layout_version` does not arrive in time.
    pub fn newest_create(&self, layout_version: u64) -> Result<NewestCreate, String> {
        let is_stopped = || self.replica.is_stopped();
        self.layout.newest_create_us(layout_version, is_stopped)?;
        let includes_logs = self.is_primary();
        if includes_logs && !mortar_sys::is_planted("change-layout-without-recall") {
            self.replica
                .delegations()
                .flush_change_logs()
                .map_err(|it| it.reason)?;
        }
        let clock_us = self.layout.newest_create_us(layout_version, is_stopped)?;
        Ok(NewestCreate {
            clock_us,
            includes_logs,
        })
    }

    fn start_timer(&self) {
        let (this, mut due_ms) = (Weak::clone(&self.this), 0);
        self.replica.every(TICK, move |replica| {
            let this = this.upgrade().inspect(|this| this.poll_quota_usage());
            let (Some(this), Some(tenure)) = (this, replica.tenure()) else {
                return;
            };
            tenure.once(|| {
                this.recovery.on_takeover();
                generation::on_takeover(&this);
            });
            let now_ms = now_ms();
            if now_ms >= due_ms || tenure.age_ms() < WORK_INTERVAL_MS {
                due_ms = now_ms + WORK_INTERVAL_MS;
                this.spawn_due_work();
            }
        });
    }

    fn spawn_due_work(&self) {
        for kind in IntentKind::ALL {
            if recovery::begin_if_due(self, kind) {
                self.in_background(move |this| recovery::recover(this, kind));
            }
        }
        if self.is_behind() {
            return;
        }
        let reclaim = self.replica.lock_session_state().reclaim();
        if reclaim == Reclaim::Over {
            self.spawn_upgrade_pass();
            self.spawn_quarantine_pass();
        }
        self.spawn_rebalance_round();
    }

    /// Runs `work` on a shared thread, unless the brick has stopped by then.
    fn in_background(&self, work: impl FnOnce(&Distributor) + Send + 'static) {
        let this = Weak::clone(&self.this);
        self.replica.in_background(move |_| {
            if let Some(this) = this.upgrade() {
                work(&this);
            }
        });
    }
}
