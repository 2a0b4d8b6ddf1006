//! Collects the log of all simulated processes. Printing it does not change the schedule.

use std::collections::BTreeSet;
use std::fmt::{Debug, Write};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use mortar_common::destruction::Site;
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use super::Host;
use super::scheduler::{self, Process};
use super::steps::{self, Step};

/// The most verbose level that is printed.
static PRINTED: LazyLock<Option<Level>> =
    LazyLock::new(|| std::env::var("MORTAR_SIM_LOG").ok()?.parse().ok());

static REACHED: Mutex<BTreeSet<Site>> = Mutex::new(BTreeSet::new());

/// The product logs more only if a thread retries without a pause.
const EVENTS_PER_SECOND_MAX: usize = 10_000;
/// The current second, and the product's events in it.
static RATE: Mutex<(u64, usize)> = Mutex::new((0, 0));

/// The lines in which clients have explained why their requests block.
static REPORTED_WAITS: Mutex<Vec<(Host, String)>> = Mutex::new(Vec::new());
const WAITS_TARGET: &str = "mortar_client::session::route";

/// The lines in which replicas have explained why they go offline.
static OFFLINE_REASONS: Mutex<Vec<String>> = Mutex::new(Vec::new());
const REPLICA_TARGET: &str = "brickd_replica";

/// When a primary has last broken a lock of a silent client.
static LOCK_BROKEN_AT: Mutex<Option<Duration>> = Mutex::new(None);
const TAKEOVERS_TARGET: &str = "brickd_replica::primary::silent_sessions";

/// The number of the disk planner's log lines.
static PLANNER_EVENTS: AtomicUsize = AtomicUsize::new(0);
const PLANNER_TARGET: &str = "brickd_admin::commands::disks::runner";

/// The modules whose warnings report damage.
const DAMAGE_TARGETS: [&str; 5] = [
    "brickd_store::brick::digests::directories",
    "brickd_store::brick::digests::repair",
    "brickd_store::brick::digests::small_files",
    "brickd_store::brick::lost_ranges",
    "brickd_replica::primary::scrub::damaged",
];

static ALLOWS_UNCLEAN_STOPS: AtomicBool = AtomicBool::new(false);

struct Log;

/// Runs `work`, in which a server may stop while its threads wait for another peer.
pub fn allowing_unclean_stops(work: impl FnOnce()) {
    ALLOWS_UNCLEAN_STOPS.store(true, Ordering::Relaxed);
    work();
    ALLOWS_UNCLEAN_STOPS.store(false, Ordering::Relaxed);
}

pub fn planner_events() -> usize {
    PLANNER_EVENTS.load(Ordering::Relaxed)
}

pub fn offline_reasons() -> Vec<String> {
    OFFLINE_REASONS.lock().unwrap().clone()
}

pub fn has_broken_lock_since(since: Duration) -> bool {
    LOCK_BROKEN_AT.lock().unwrap().is_some_and(|it| it >= since)
}

/// Returns how the clients on `host` have explained that their requests block.
pub fn reported_waits(host: Host) -> Vec<String> {
    let all = REPORTED_WAITS.lock().unwrap();
    Vec::from_iter(all.iter().filter(|it| it.0 == host).map(|it| it.1.clone()))
}

/// Returns the places at which data has been freed or overwritten so far.
pub fn reached() -> BTreeSet<Site> {
    REACHED.lock().unwrap().clone()
}

pub fn start() {
    tracing::subscriber::set_global_default(Log).unwrap();
}

impl Subscriber for Log {
    /// The arguments of an enabled event are evaluated, which may take locks.
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let is_own = |name| metadata.target().starts_with(name);
        metadata.is_event()
            && *metadata.level() <= Level::DEBUG
            && ["brickd", "mortar", "fuse_client", "pool_simulator"]
                .into_iter()
                .any(is_own)
    }

    fn event(&self, event: &Event<'_>) {
        let _exempt = super::costs::exempt();
        let (level, target) = (*event.metadata().level(), event.metadata().target());
        let is_printed = PRINTED.is_some_and(|it| level <= it);
        let is_destruction = target == "mortar_common::destruction";
        let is_unclean = target == "brickd::host::brick_shutdown";
        assert!(
            !is_unclean || ALLOWS_UNCLEAN_STOPS.load(Ordering::Relaxed),
            "a stop was unclean"
        );
        if !target.starts_with("pool_simulator") {
            let (second, mut rate) = (scheduler::now().as_secs(), RATE.lock().unwrap());
            *rate = (second, if rate.0 == second { rate.1 + 1 } else { 1 });
            assert!(rate.1 < EVENTS_PER_SECOND_MAX, "{target} spins");
        }
        PLANNER_EVENTS.fetch_add(usize::from(target == PLANNER_TARGET), Ordering::Relaxed);
        let is_collected = [WAITS_TARGET, REPLICA_TARGET, TAKEOVERS_TARGET].contains(&target);
        let is_alarm =
            level == Level::WARN && DAMAGE_TARGETS.iter().any(|it| target.starts_with(it));
        if !is_printed && !is_destruction && !is_collected && !is_alarm {
            return;
        }
        let mut line = String::new();
        scheduler::observe(|| {
            event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
                "message" => write!(line, " {value:?}").unwrap(),
                name => write!(line, " {name}={value:?}").unwrap(),
            })
        });
        if is_printed {
            let (time, host) = (
                scheduler::elapsed().as_secs_f64(),
                Process::current().host(),
            );
            eprintln!("{time:11.6} host{} {level} {target}:{line}", host.0);
        }
        assert!(
            !is_alarm || super::damage::is_expected(),
            "a false alarm:{line}"
        );
        if line.contains("requests to a replica set block") {
            let host = Process::current().host();
            REPORTED_WAITS.lock().unwrap().push((host, line.clone()));
        }
        if line.contains("taking its replica offline") {
            OFFLINE_REASONS.lock().unwrap().push(line.clone());
        }
        if line.contains("breaking a lock of a silent client") {
            *LOCK_BROKEN_AT.lock().unwrap() = Some(scheduler::now());
        }
        if is_destruction {
            assert!(level != Level::ERROR, "{line}");
            steps::record(Step::Destruction);
            let is_named = |it: &&Site| line.contains(&format!("site={:?}", it.data()));
            REACHED
                .lock()
                .unwrap()
                .extend(Site::ALL.iter().find(is_named));
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
