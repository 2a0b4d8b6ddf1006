//! Many short histories on one pool. Each starts an activity and a burst of calls, strikes at one step of
//! them, and perhaps again during the recovery. It then checks the tree against a model.

mod activities;
mod excuses;
mod model;
mod name_race;
mod snapshots;
mod strikes;
mod takeover;
mod tree;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::Value;

use crate::checker::Excuse;
use crate::os::incidents::evictions;
use crate::os::scheduler::{now, sleep};
use crate::os::steps::{self, Sprung, Step};
use crate::os::{Host, disk};
use crate::plan::Part;
use crate::pool::{PATIENCE, Pool};
use crate::random::Random;
use crate::world::{TOP, World};
use activities::{Activity, Kind, Outcome};
use excuses::Excuses;
use snapshots::Snapshot;
use strikes::{Redundancy, Strike, Victim};
use tree::{ROOT, Tree};

const EPISODES_PER_SEED: usize = 30;
/// The number of calls before an activity.
const SHORT_BURST: u64 = 20;
/// The model keeps a state for each change, so everything is synced after this many.
const UNSYNCED_CHANGES_MAX: usize = 300;
/// How long a second strike waits for its step.
const RECOVERY_TIME: Duration = Duration::from_millis(1_500);
/// The kinds of step, each with a first guess of how many an activity takes.
const STEPS: [(Step, u64); 5] = [
    (Step::Packet, 400),
    (Step::Lock, 20_000),
    (Step::DiskAccess, 30),
    (Step::DiskChange, 300),
    (Step::Destruction, 4),
];

struct Episodes<'a> {
    world: &'a World,
    random: Random,
    tree: Tree<'a>,
    /// That of the running episode.
    number: usize,
    began: Duration,
    faults: usize,
    snapshots: Vec<Snapshot>,
    /// The job numbers of the restores that have ended.
    jobs: Vec<Value>,
    /// How often each activity has met each fault.
    pairs: BTreeMap<(Kind, Strike), usize>,
    /// About how many steps each activity takes.
    lengths: BTreeMap<(Kind, Step), u64>,
}

/// Runs the episodes of one seed, and returns the number of their faults.
pub fn run(world: &World, random: &mut Random) -> usize {
    let [app, ..] = world.apps();
    app.mkdir(ROOT).and_then(|()| app.fsync_dir(TOP)).unwrap();
    for directory in name_race::DIRECTORIES {
        let synced = app.mkdir(directory).and_then(|()| app.fsync_dir(directory));
        synced.and_then(|()| app.fsync_dir(TOP)).unwrap();
    }
    if world.plan.has(&Part::Quota) {
        // A restore then works in place.
        world.pool.run(&format!("quota v limit-usage {ROOT} 10GB"));
    }
    if world.secondary.is_some() {
        world.pool.geo("config interval 600");
    }
    if random.percent(50) && !strikes::has_logs(world) {
        world.mounts.iter().for_each(|it| it.allow_kills());
    }
    let mut episodes = Episodes {
        world,
        tree: Tree::new(world, random.fork()),
        random: random.fork(),
        number: 0,
        began: now(),
        faults: 0,
        snapshots: Vec::new(),
        jobs: Vec::new(),
        pairs: BTreeMap::new(),
        lengths: BTreeMap::new(),
    };
    episodes.tree.settle();
    for number in 0..EPISODES_PER_SEED {
        (episodes.number, episodes.began) = (number, now());
        episodes.run_one();
    }
    episodes.tree.settle();
    world.check_leftovers();
    episodes.faults
}

impl<'a> Episodes<'a> {
    fn run_one(&mut self) {
        let (world, excuses) = (self.world, Excuses::default());
        let (kind, strike) = self.draw_rare_pair();
        println!("episode {}: {strike:?} during {kind:?}", self.number);
        let activity = self.prepare(kind, &excuses);
        let evictions_before = evictions();
        let outcome = self.strike_during(&activity, (kind, strike), &excuses);
        activity.end_refusals();
        // A replica that has only just failed still counts as in sync. After a silence, the peers
        // must also reconnect before they can tell that a server is killed.
        sleep(match excuses.longest_pause() > strikes::PAUSE_OF_KILL {
            true => Duration::from_millis(2_500),
            false => Duration::from_secs(1),
        });
        self.pools().for_each(Pool::wait_healed);
        assert!(
            strike != Strike::Nothing || evictions() == evictions_before,
            "a healthy replica was evicted"
        );
        if excuses.losses().includes_unsynced {
            drop(world.checker.excuse(Excuse::UnsyncedLoss));
        }
        self.conclude(activity, &outcome);
        self.tree.verify(&excuses);
        if self.random.percent(30) {
            self.verify_a_snapshot();
            self.verify_kept_files();
        }
        if self.tree.changes() > UNSYNCED_CHANGES_MAX {
            self.tree.settle();
        }
    }

    /// Draws two pairs of an activity and a fault, and returns the one that has been rarer.
    fn draw_rare_pair(&mut self) -> (Kind, Strike) {
        let kinds = self.possible_kinds();
        let drawn = [(); 2].map(|()| {
            let kind = self.random.pick(&kinds);
            match kind.is_a_fault() && self.random.percent(50) {
                true => (kind, Strike::Nothing),
                false => (kind, Strike::draw(self.world, &mut self.random)),
            }
        });
        let rarer = drawn.into_iter().min_by_key(|it| self.pairs.get(it));
        let pair = rarer.expect("two pairs were drawn");
        *self.pairs.entry(pair).or_default() += 1;
        pair
    }

    fn pools(&self) -> impl Iterator<Item = &'a Pool> + use<'a> {
        let far = self.world.secondary.iter().map(|it| &it.pool);
        std::iter::once(&self.world.pool).chain(far)
    }

    fn strike_during(
        &mut self,
        activity: &Activity,
        (kind, strike): (Kind, Strike),
        excuses: &Excuses,
    ) -> Outcome {
        let world = self.world;
        let pool = match (&world.secondary, kind) {
            (Some(secondary), Kind::Round) if self.random.percent(70) => &secondary.pool,
            _ => &world.pool,
        };
        let (step, guess) = draw_step(&mut self.random);
        let length = self.lengths.entry((kind, step)).or_insert(guess);
        let calls = match activity.allows_calls() {
            true => self.random.within(10..40),
            false => 0,
        };
        let (tree, random) = (&mut self.tree, &mut self.random);
        let changes = AtomicUsize::new(tree.changes());
        let mut striker = Striker {
            world,
            pool,
            excuses,
            degraded: match activity {
                Activity::Heal(host) => Some(*host),
                _ => None,
            },
        };
        std::thread::scope(|scope| {
            let work = scope.spawn(|| {
                let outcome = std::thread::scope(|scope| {
                    let report = |count| changes.store(count, Ordering::Relaxed);
                    scope.spawn(move || tree.burst(calls, excuses, report));
                    activity.run(world, excuses, &changes)
                });
                steps::end_wait();
                outcome
            });
            let sprung = striker.wait_for(step, random.within(0..*length), PATIENCE);
            *length = match sprung {
                Sprung::By(_) => *length + length.div_ceil(8),
                Sprung::Never { taken } => taken.max(1),
            };
            striker.strike(strike, sprung, random);
            self.faults += 1;
            if strike != Strike::Nothing && random.percent(33) {
                let (step, guess) = draw_step(random);
                let sprung = striker.wait_for(step, random.within(0..guess), RECOVERY_TIME);
                let second = Strike::draw(world, random);
                println!("  and {second:?} during the recovery");
                striker.strike(second, sprung, random);
                self.faults += 1;
            }
            work.join().unwrap()
        })
    }
}

/// Most strikes on simulated disks come between two of their calls.
fn draw_step(random: &mut Random) -> (Step, u64) {
    let weight = |step| match step {
        Step::DiskChange => 4 * usize::from(disk::is_simulated()),
        Step::Packet | Step::Lock | Step::DiskAccess | Step::Destruction => 1,
    };
    let weighted = STEPS.iter().flat_map(|it| vec![*it; weight(it.0)]);
    random.pick(&Vec::from_iter(weighted))
}

/// Selects the victims of one episode.
struct Striker<'a> {
    world: &'a World,
    pool: &'a Pool,
    excuses: &'a Excuses,
    /// The host whose replicas may be out of sync.
    degraded: Option<Host>,
}

impl Striker<'_> {
    fn wait_for(&self, step: Step, count: u64, timeout: Duration) -> Sprung {
        let servers = self.pool.hosts.iter().map(|it| self.pool.process(*it));
        steps::wait_for(step, count, servers.collect(), timeout)
    }

    fn strike(&mut self, strike: Strike, sprung: Sprung, random: &mut Random) {
        let trapped = match sprung {
            Sprung::By(process) => Some(process),
            Sprung::Never { .. } => None,
        };
        let mut host = match trapped.filter(|_| random.percent(70)) {
            Some(process) => process.host(),
            None => random.pick(self.pool.hosts),
        };
        if strikes::has_logs(self.world) {
            host = self.degraded.unwrap_or(host);
        }
        let is_last = self.world.plan.replicas == 1 || self.degraded.is_some_and(|it| it != host);
        let victim = Victim {
            pool: self.pool,
            host,
            trapped,
            redundancy: match is_last {
                true => Redundancy::Doubtful,
                false => Redundancy::Intact,
            },
        };
        strike.run(self.world, &victim, self.excuses, random);
        self.degraded = Some(host);
    }
}
