//! Runs the product's lease table and lease caches against a model of one directory.
//!
//! Three mounts look up, list, stat, open, create, chmod and unlink. Messages are delayed and
//! reordered, clients stall while their kernels keep answering, and the primary fails over. A mount
//! may find the new primary late. Every cache hit must equal the primary's state, unless the mount's
//! own change is in flight. No file may be freed while it is open. No read may pass a buffered write.

mod mount;
mod primary;

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use mount::Mount;
use primary::Primary;

const MOUNTS: usize = 3;
const HISTORY_MS: u64 = 60_000;

/// A fault that the simulator's driver commits on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    LeaseRunsFromReply,
    ChangeBeforeRecall,
    SecondWriterDoesNotWait,
    GrantIgnoresChangesDuringRead,
    GrantIgnoresLaterRecall,
    RenewalWithoutRecalls,
    NoWaitAfterFailover,
    KernelTimeoutOutlivesLease,
    KernelIsNotInvalidated,
    FreeBeforeOpensAreReported,
    ReadPassesBuffer,
    AcknowledgeBeforeFlush,
    NoGraceForWritersAfterFailover,
}

type Event = Box<dyn FnOnce(&mut World)>;

struct World {
    now_ms: u64,
    random: StdRng,
    bug: Option<Bug>,
    events: BTreeMap<(u64, u64), Event>,
    scheduled: u64,
    primary: Primary,
    mounts: [Mount; MOUNTS],
    hits: u64,
    violation: Option<String>,
}

impl World {
    fn after(&mut self, delay_ms: u64, event: impl FnOnce(&mut World) + 'static) {
        self.scheduled += 1;
        self.events
            .insert((self.now_ms + delay_ms, self.scheduled), Box::new(event));
    }

    /// Schedules `event` after the delay of a message or a thread, which is sometimes long.
    fn soon(&mut self, event: impl FnOnce(&mut World) + 'static) {
        let longest = if self.random.random_ratio(1, 25) {
            1_300
        } else {
            5
        };
        let delay_ms = self.random.random_range(0..longest);
        self.after(delay_ms, event);
    }

    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn report(&mut self, what: &str) {
        self.violation
            .get_or_insert(format!("at {} ms, {what}", self.now_ms));
    }
}

/// Returns the number of cache hits in the history, or its first violation.
fn simulate(seed: u64, bug: Option<Bug>) -> Result<u64, String> {
    let mut world = World {
        now_ms: 0,
        random: StdRng::seed_from_u64(seed),
        bug,
        events: BTreeMap::new(),
        scheduled: 0,
        primary: Primary::default(),
        mounts: Default::default(),
        hits: 0,
        violation: None,
    };
    world.disturb_primary();
    for mount in 0..MOUNTS {
        world.run_application(mount);
        world.poll(mount);
    }
    while world.violation.is_none()
        && let Some(((at_ms @ ..HISTORY_MS, _), event)) = world.events.pop_first()
    {
        world.now_ms = at_ms;
        event(&mut world);
    }
    world.violation.map_or(Ok(world.hits), Err)
}

#[test]
fn no_cache_hit_is_stale() {
    let seeds = std::env::var("MORTAR_TEST_SEEDS").map_or(200, |it| it.parse().unwrap());
    for seed in 1..=seeds {
        let repeat =
            format!("MORTAR_TEST_SEEDS={seed} cargo test --workspace --test lease_simulator");
        let hits = simulate(seed, None).unwrap_or_else(|what| panic!("{what}; repeat: {repeat}"));
        assert!(hits > 500, "only {hits} cache hits; repeat: {repeat}");
    }
}

#[test]
fn planted_bugs_are_found() {
    let mut bugs = vec![
        Bug::LeaseRunsFromReply,
        Bug::ChangeBeforeRecall,
        Bug::SecondWriterDoesNotWait,
        Bug::GrantIgnoresChangesDuringRead,
        Bug::GrantIgnoresLaterRecall,
        Bug::RenewalWithoutRecalls,
        Bug::NoWaitAfterFailover,
        Bug::KernelTimeoutOutlivesLease,
        Bug::KernelIsNotInvalidated,
        Bug::FreeBeforeOpensAreReported,
        Bug::ReadPassesBuffer,
        Bug::AcknowledgeBeforeFlush,
        Bug::NoGraceForWritersAfterFailover,
    ];
    bugs.retain(|bug| (1..=200).all(|seed| simulate(seed, Some(*bug)).is_ok()));
    assert_eq!(bugs, [], "these bugs were not found");
}
