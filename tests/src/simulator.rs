//! A deterministic, single-threaded simulation of a whole cluster, driven by one seed.
//!
//! Each replica runs the product's own replication core ([`brickd_replica::core::Core`]), conflict
//! queue ([`brickd_namespace::keys::KeyQueue`]), heal log with its journals
//! ([`brickd_replica::heal_tracker::HealTracker`]), sessions, reply cache and locks
//! ([`brickd_namespace::session_state::SessionTable`]), and timestamp source
//! ([`brickd_replica::primary::times::ChangeClock`]). The registry, network, disks, healer,
//! clients and faults are simulated.
//!
//! - Checked at each step: an acknowledged change is on every in-sync replica; only one incarnation
//!   of one replica replies in an epoch; no read is served in a superseded epoch; no change has an
//!   older timestamp than one acknowledged before it.
//! - Checked periodically: the heal log of an in-sync replica covers everything that each other
//!   replica lacks, even if that replica loses power.
//! - Checked at the end, after the faults have stopped: all replicas are in sync and identical, and
//!   the history of every register and lock is linearizable, with each request applied once and
//!   rejected requests never.
//!
//! With two voters, both replicas may continue standalone. The split-brain must then be detected,
//! the fenced replica must merge the changes that the product recorded for it, and the replicas
//! must converge. Everything that an fsync covered on either side must be in a register or in a
//! conflict.

mod check;
mod client;
mod driver;
mod faults;
mod heal;
mod message;
mod migration;
mod network;
mod primary;
mod random;
mod registers;
mod registry;
mod sessions;
mod split_brain;
mod stream;
mod world;

pub use random::Random;

use world::World;

/// Seeds from this value on simulate two replicas with two voters. About one in six lower seeds
/// does too.
pub const TWO_VOTER_SEEDS: u64 = 1 << 40;

/// Seeds from this value on simulate a replica set that migrates to other disks.
pub const MIGRATION_SEEDS: u64 = 1 << 41;

/// A bug planted in the simulator's driver, to prove that the checks detect it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Bug {
    /// No bug: the driver follows the state machine.
    #[default]
    None,
    /// A change counts as acknowledged by the backups as soon as it is sent.
    AckEarly,
    /// The primary applies a change as soon as it is ordered.
    ApplyEarly,
    /// Epochs with the same number are treated as the same epoch.
    SameNumber,
    /// Reads are served without checking the lease.
    NoLease,
    /// A dirty record is cleared when the heal data is sent, not when the target has synced it.
    ClearEarly,
    /// A replica that is being healed serves reads.
    ServeSyncing,
    /// A restarted brick keeps its previous incarnation.
    ReuseIncarnation,
    /// A joining replica does not import the reply cache.
    ForgetReplyCache,
    /// A joining replica does not import the sequence numbers of slots without a cached reply.
    ForgetSlots,
    /// The outcome of a rejected request is not recorded.
    ForgetRefusals,
    /// A new primary assigns timestamps from its own clock only.
    ForgetTimes,
    /// Only the primary keeps dirty records for offline replicas.
    DirtyOnPrimaryOnly,
    /// A refused connection is treated as proof of death.
    RefusedIsDead,
    /// A replica joins the epoch before it is healed.
    JoinUnhealed,
    /// A replica that restarted standalone does not track its standalone changes until a merge
    /// requests them.
    ForgetStandalone,
    /// Two replicas that reconnect do not check whether the other lost changes in an earlier
    /// incarnation.
    ForgetIncarnations,
}

impl Bug {
    /// Every planted bug.
    pub const ALL: [Bug; 16] = [
        Bug::AckEarly,
        Bug::ApplyEarly,
        Bug::SameNumber,
        Bug::NoLease,
        Bug::ClearEarly,
        Bug::ServeSyncing,
        Bug::ReuseIncarnation,
        Bug::ForgetReplyCache,
        Bug::ForgetSlots,
        Bug::ForgetRefusals,
        Bug::ForgetTimes,
        Bug::DirtyOnPrimaryOnly,
        Bug::RefusedIsDead,
        Bug::JoinUnhealed,
        Bug::ForgetStandalone,
        Bug::ForgetIncarnations,
    ];
}

/// Statistics of one or more runs, which show that they exercised something.
#[derive(Clone, Copy, Debug, Default)]
pub struct Summary {
    /// Number of client operations that completed.
    pub operations: usize,
    /// Number of events handled.
    pub steps: u64,
    /// Number of epochs committed.
    pub epochs: u64,
    /// Number of faults injected.
    pub faults: usize,
    /// Bitmask of the kinds of fault that were injected.
    pub kinds: u32,
    /// Number of heals started.
    pub heals: usize,
    /// Number of those heals that were full heals.
    pub full_heals: usize,
    /// Number of replicas that rejoined after a heal.
    pub joins: usize,
    /// Number of proposed handovers of the primary role.
    pub handovers: usize,
    /// Number of fenced replicas that were merged.
    pub merges: usize,
    /// Number of replica sets that migrated to other disks.
    pub migrations: usize,
    /// Number of sessions that clients found fenced.
    pub fenced: usize,
    /// Number of retried requests that changed nothing and had their outcome recorded.
    pub settled: usize,
    /// Whether a two-voter pool had a split-brain.
    pub split_brain: bool,
    /// Whether a two-voter replica set stayed fenced until the operator chose a replica.
    pub operator: bool,
    /// Whether a replica that had lost unsynced changes took over, because no other survived.
    pub rolled_back: bool,
}

impl Summary {
    /// Adds the counters and flags of `other` to this summary.
    pub fn add(&mut self, other: &Summary) {
        self.operations += other.operations;
        self.steps += other.steps;
        self.epochs += other.epochs;
        self.faults += other.faults;
        self.kinds |= other.kinds;
        self.heals += other.heals;
        self.full_heals += other.full_heals;
        self.joins += other.joins;
        self.handovers += other.handovers;
        self.merges += other.merges;
        self.migrations += other.migrations;
        self.fenced += other.fenced;
        self.settled += other.settled;
        self.split_brain |= other.split_brain;
        self.operator |= other.operator;
        self.rolled_back |= other.rolled_back;
    }

    /// Returns the names of the kinds of fault that were never injected.
    pub fn missed_kinds(&self) -> Vec<&'static str> {
        let kinds = faults::Fault::KINDS.iter().enumerate();
        let missed = kinds.filter(|(kind, _)| self.kinds >> kind & 1 == 0);
        missed.map(|(_, name)| *name).collect()
    }
}

impl std::fmt::Display for Summary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} steps, {} operations, {} faults, {} epochs, {} heals ({} full), {} joins, {} \
             merges, {} sessions fenced, {} no-op retries recorded",
            self.steps,
            self.operations,
            self.faults,
            self.epochs,
            self.heals,
            self.full_heals,
            self.joins,
            self.merges,
            self.fenced,
            self.settled
        )
    }
}

/// An invariant violation found by a run.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The seed that reproduces the violation.
    pub seed: u64,
    /// Description and simulated time of the violation.
    pub message: String,
    /// The last events before the violation.
    pub trace: Vec<String>,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for line in &self.trace {
            writeln!(f, "{line}")?;
        }
        writeln!(f, "seed {}: {}", self.seed, self.message)?;
        write!(
            f,
            "to reproduce: cargo run --release -p tests --bin simulate -- --seed {}",
            self.seed
        )
    }
}

/// Simulates the cluster derived from `seed`, with `bug` planted in the driver.
///
/// # Errors
/// Returns the violated invariant, with a trace from a second run of the same seed.
pub fn run(seed: u64, bug: Bug) -> Result<Summary, Box<Failure>> {
    World::new(seed, bug, Tracing::Off).run().map_err(|first| {
        let traced = World::new(seed, bug, Tracing::On).run();
        traced.err().unwrap_or(first)
    })
}

/// Whether a run records a trace. Tracing dominates the run time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tracing {
    /// No trace is recorded.
    Off,
    /// The most recent trace lines are kept.
    On,
}
