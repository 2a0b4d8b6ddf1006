//! Many short histories on one pool. Each starts an activity and a burst of calls, strikes at one step of
//! them, and perhaps again during the recovery. It then checks the tree against a model.

mod activities;
mod excuses;
mod geo;
mod logger;
mod model;
mod snapshots;
mod strikes;
mod themes;
mod tree;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::Value;

use crate::checker::Excuse;
use crate::kernel::App;
use crate::os::incidents::evictions;
use crate::os::log::offline_reasons;
use crate::os::scheduler::{now, sleep};
use crate::os::steps::{self, Sprung, Step};
use crate::os::{Host, disk};
use crate::pauses;
use crate::plan::{CLIENTS, Part};
use crate::pool::{PATIENCE, Pool};
use crate::random::Random;
use crate::world::{TOP, World};
use activities::outage::{self, Meanwhile};
use activities::{Activity, Faults, Kind, Outcome, name_race};
use excuses::Excuses;
use logger::Logger;
use snapshots::Snapshot;
use strikes::{Redundancy, Strike, Victim};
pub use themes::Theme;
use tree::{ROOT, Tree};

/// The share of the episodes whose activity is one of their theme.
const THEME_PERCENT: u64 = 85;
const FIRST_EXPANSIONS: usize = 3;
/// The number of calls before an activity.
const SHORT_BURST: u64 = 30;
/// The model keeps a state for each change, so everything is synced after this many.
const UNSYNCED_CHANGES_MAX: usize = 300;
/// How long a second strike waits for its step.
const RECOVERY_TIME: Duration = Duration::from_millis(1_500);
/// The kinds of step, each with a first guess of how many an activity takes.
const STEPS: [(Step, u64); 8] = [
    (Step::DirectoryRemoval, 2),
    (Step::Refusal, 4),
    (Step::SyncReply, 4),
    (Step::Packet, 400),
    (Step::Lock, 20_000),
    (Step::DiskAccess, 30),
    (Step::DiskChange, 300),
    (Step::Destruction, 4),
];

struct Episodes<'a> {
    world: &'a World,
    theme: Theme,
    random: Random,
    tree: Tree<'a>,
    /// The mount of the last [`Logger`], unless it has failed.
    logging_mount: Option<App>,
    /// That of the running episode.
    number: usize,
    began: Duration,
    /// When an episode last began while no brick had a removed file left to free.
    all_freed_at: Duration,
    /// The size of the largest file that waited to be freed when the running episode began.
    largest_orphan: u64,
    /// Those of the previous episode.
    last_excuses: Excuses,
    faults: usize,
    /// The number of replica sets.
    sets: usize,
    snapshots: Vec<Snapshot>,
    /// The job numbers of the restores that have ended.
    jobs: Vec<Value>,
    /// About how many steps each activity takes.
    lengths: BTreeMap<(Kind, Step), u64>,
}

/// Runs the episodes of one seed, and returns the number of their faults.
pub fn run(world: &World, theme: Theme, random: &mut Random) -> usize {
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
        theme,
        logging_mount: None,
        tree: Tree::new(world, random.fork()),
        random: random.fork(),
        number: 0,
        began: now(),
        all_freed_at: now(),
        largest_orphan: 0,
        last_excuses: Excuses::default(),
        faults: 0,
        sets: world.plan.sets,
        snapshots: Vec::new(),
        jobs: Vec::new(),
        lengths: BTreeMap::new(),
    };
    episodes.tree.settle();
    for number in 0..theme.episodes() {
        (episodes.number, episodes.began) = (number, now());
        if world.pool.orphans() == 0 {
            episodes.all_freed_at = episodes.began;
        }
        episodes.largest_orphan = world.pool.largest_orphan();
        episodes.run_one();
    }
    episodes.tree.settle();
    match world.secondary.is_some()
        && theme != Theme::Disks
        && disk::is_simulated()
        && random.percent(70)
    {
        true => episodes.roll_primary_back(),
        false if [Theme::Crashes, Theme::Takeovers].contains(&theme) => {
            let meanwhile = Meanwhile::Replacement(episodes.sets);
            outage::run(world, &Excuses::default(), meanwhile, random.fork());
            world.check_leftovers();
        }
        false => world.check_leftovers(),
    }
    episodes.faults
}

impl<'a> Episodes<'a> {
    fn run_one(&mut self) {
        let (world, excuses) = (self.world, self.last_excuses.carry_over());
        let (kind, strike) = self.draw_pair();
        println!("episode {}: {strike:?} during {kind:?}", self.number);
        let may_log = strike != Strike::KillWithCaller;
        let mut logger = may_log.then(|| self.draw_logger(kind)).flatten();
        let activity = self.prepare((kind, strike), logger.as_ref().map(Logger::set), &excuses);
        let (evictions_before, offline_before) = (evictions(), offline_reasons().len());
        let outcome = self.strike_during((&activity, logger.as_mut()), (kind, strike), &excuses);
        activity.end_refusals(world, offline_before);
        // A replica that has only just failed still counts as in sync. After a silence, the peers
        // must also reconnect before they can tell that a server is killed.
        sleep(match excuses.pauses.longest() > pauses::OF_KILL {
            true => Duration::from_millis(2_500),
            false => Duration::from_secs(1),
        });
        match kind {
            Kind::Damage => world.pool.wait_in_sync(),
            // A lost host may be away until the conclusion.
            Kind::DiskTrouble | Kind::DiskTroubleWithDamage => {}
            _ if world.plan.has(&Part::Managed) => {
                self.pools().for_each(Pool::wait_healed);
                world.pool.wait_until_planned(world.plan.replicas);
            }
            _ => self.pools().for_each(Pool::wait_healed),
        }
        // A logged change that only some disks refuse cannot be undone.
        let may_evict = strike != Strike::Nothing
            || kind.may_evict()
            || activity.may_evict()
            || kind == Kind::Refusals && logger.is_some();
        assert!(
            may_evict || evictions() == evictions_before,
            "a healthy replica was evicted"
        );
        if excuses.has_restarted_all() && self.sets > 1 {
            excuses.pauses.allow(&CLIENTS, pauses::OF_LOCK_GRACE);
        }
        if excuses.losses().includes_unsynced {
            drop(world.checker.excuse(Excuse::UnsyncedLoss));
        }
        if let Some(logger) = logger {
            self.logging_mount = logger.conclude(&excuses);
        }
        self.conclude(activity, &outcome, &excuses);
        if excuses.has_restarted_all() && world.plan.has(&Part::Quota) {
            // Open files without a name count too.
            crate::quotas::verify(world, true);
        }
        self.tree.verify(&excuses);
        if self.random.percent(30) {
            self.verify_a_snapshot();
            self.verify_kept_files();
        }
        if self.tree.changes() > UNSYNCED_CHANGES_MAX {
            self.tree.settle();
        }
        self.last_excuses = excuses;
    }

    fn draw_logger(&mut self, kind: Kind) -> Option<Logger<'a>> {
        let is_wanted = kind == Kind::NewQuota
            || kind.may_have_logger()
                && (self.theme == Theme::Logs
                    || self.world.has_write_behind() && self.random.percent(20));
        is_wanted.then(|| {
            Logger::new(
                self.world,
                kind,
                self.logging_mount.take(),
                self.random.fork(),
            )
        })
    }

    /// Draws an activity and a fault. Most activities are those of the theme.
    fn draw_pair(&mut self) -> (Kind, Strike) {
        let possible = self.possible_kinds();
        let preferred = self.theme.kinds().iter().flat_map(|it| vec![it.0; it.1]);
        let preferred = self
            .random
            .any(preferred.filter(|it| possible.contains(it)));
        let kind = match preferred {
            // Until its first migration, a volume finds its objects by the layout alone.
            _ if self.theme == Theme::Logs
                && self.number < FIRST_EXPANSIONS
                && possible.contains(&Kind::Expansion) =>
            {
                Kind::Expansion
            }
            _ if self.theme == Theme::Directories && self.number == 0 => Kind::FullDirectories,
            _ if self.theme == Theme::Failovers && self.snapshots.is_empty() => Kind::Snapshot,
            Some(kind) if self.random.percent(THEME_PERCENT) => kind,
            Some(_) | None => self.random.pick(&possible),
        };
        let strike = match kind.faults() {
            Faults::None => Strike::Nothing,
            // A rename between two sets then stays pending, while others meet its file.
            _ if (self.theme, kind) == (Theme::Directories, Kind::NameRace) => Strike::CutFromPeers,
            Faults::Own(strikes) => self.random.pick(strikes),
            Faults::OwnAndStruck if self.random.percent(30) => Strike::Nothing,
            Faults::OwnAndStruck | Faults::Struck => {
                Strike::draw(self.world, (self.theme, kind), &mut self.random)
            }
        };
        (kind, strike)
    }

    fn pools(&self) -> impl Iterator<Item = &'a Pool> + use<'a> {
        let far = self.world.secondary.iter().map(|it| &it.pool);
        std::iter::once(&self.world.pool).chain(far)
    }

    fn strike_during(
        &mut self,
        (activity, logger): (&Activity, Option<&mut Logger<'_>>),
        (kind, strike): (Kind, Strike),
        excuses: &Excuses,
    ) -> Outcome {
        let world = self.world;
        let pool = match (&world.secondary, kind) {
            (Some(secondary), Kind::Round) if self.random.percent(85) => &secondary.pool,
            _ => &world.pool,
        };
        let (theme, has_ended) = (self.theme, AtomicBool::new(false));
        let (step, guess) = match activity {
            Activity::AlteredBrick(..) => (Step::Refusal, 1),
            _ if kind == Kind::RefusingBackup => (Step::Refusal, 1),
            _ => draw_step(theme, &mut self.random),
        };
        let length = self.lengths.entry((kind, step)).or_insert(guess);
        if matches!(kind.faults(), Faults::Own(_)) {
            *length = guess;
        }
        let calls = match kind.allows_calls() {
            // A later change of the refused name would have it healed.
            true if kind == Kind::RefusingBackup => self.random.within(2..6),
            true => self.random.within(10..40),
            false => 0,
        };
        let (tree, random) = (&mut self.tree, &mut self.random);
        let changes = AtomicUsize::new(tree.changes());
        // The first peer of a secondary runs its rounds, which should mostly outlive the fault.
        let spared = usize::from(!std::ptr::eq(pool, &world.pool) && random.percent(70));
        let mut striker = Striker {
            hosts: match activity {
                Activity::AlteredBrick(host, _) => vec![*host],
                _ => pool.joined()[spared..].to_vec(),
            },
            // What a disk has refused is decided there.
            preferred: (step == Step::Refusal && kind != Kind::AlteredBrick)
                .then(|| pool.primary_of(world.set_of(ROOT))),
            world,
            pool,
            excuses,
            kind,
            degraded: match activity {
                Activity::Heal(host) => Some(*host),
                _ => None,
            },
            // A replica that refuses a logged change leaves its set.
            may_lack_replicas: kind == Kind::Refusals && logger.is_some() || activity.may_evict(),
        };
        std::thread::scope(|scope| {
            let work = scope.spawn(|| {
                let outcome = std::thread::scope(|scope| {
                    let report = |count| changes.store(count, Ordering::Relaxed);
                    scope.spawn(move || tree.burst(calls, excuses, report));
                    if let Some(logger) = logger {
                        scope.spawn(|| {
                            logger.run(excuses, || has_ended.load(Ordering::Relaxed));
                            if kind == Kind::NewQuota {
                                logger.limit_new_directory(excuses);
                            }
                            logger.flush();
                        });
                    }
                    let outcome = activity.run(world, excuses, &changes);
                    has_ended.store(true, Ordering::Relaxed);
                    outcome
                });
                steps::end_wait();
                outcome
            });
            let sprung = striker.wait_for(step, random.within(0..*length), PATIENCE);
            tracing::info!("the trap for a {step:?} has ended with {sprung:?}");
            *length = match sprung {
                Sprung::By(_) | Sprung::ByApplication => *length + length.div_ceil(8),
                Sprung::Never { taken } => taken.max(1),
            };
            if kind == Kind::Expansion && strike != Strike::Nothing {
                excuses.pauses.allow(
                    &CLIENTS,
                    pauses::OF_SILENCE + pauses::OF_ABANDONED_EXPANSION,
                );
            }
            striker.strike(strike, sprung, random);
            self.faults += usize::from(
                strike != Strike::Nothing
                    || ![Faults::Struck, Faults::None].contains(&kind.faults()),
            );
            if strike != Strike::Nothing
                && !matches!(kind.faults(), Faults::Own(_))
                && random.percent(33)
            {
                let (step, guess) = draw_step(theme, random);
                let sprung = striker.wait_for(step, random.within(0..guess), RECOVERY_TIME);
                let second = Strike::draw(world, (theme, Kind::Calls), random);
                println!("  and {second:?} during the recovery");
                striker.strike(second, sprung, random);
                self.faults += usize::from(second != Strike::Nothing);
            }
            work.join().unwrap()
        })
    }
}

/// Most strikes on simulated disks come between two of their calls.
fn draw_step(theme: Theme, random: &mut Random) -> (Step, u64) {
    if let Some(step) = random
        .any(theme.steps().iter().copied())
        .filter(|_| random.percent(60))
    {
        return *STEPS
            .iter()
            .find(|it| it.0 == step)
            .expect("each step has a guess");
    }
    let weight = |step| match step {
        Step::DiskChange => 4 * usize::from(disk::is_simulated()),
        Step::SyncReply | Step::DirectoryRemoval | Step::Refusal | Step::Replacement => 0,
        Step::Packet | Step::Lock | Step::DiskAccess | Step::Destruction => 1,
    };
    let weighted = STEPS.iter().flat_map(|it| vec![*it; weight(it.0)]);
    random.pick(&Vec::from_iter(weighted))
}

/// Selects the victims of one episode.
struct Striker<'a> {
    world: &'a World,
    pool: &'a Pool,
    /// The possible victims.
    hosts: Vec<Host>,
    /// The most likely victim, if that is not the server that takes the step.
    preferred: Option<Host>,
    excuses: &'a Excuses,
    kind: Kind,
    /// The host whose replicas may be out of sync.
    degraded: Option<Host>,
    /// Whether those of other hosts may be too.
    may_lack_replicas: bool,
}

impl Striker<'_> {
    fn wait_for(&self, step: Step, count: u64, timeout: Duration) -> Sprung {
        let servers = self.hosts.iter().map(|it| self.pool.process(*it));
        steps::wait_for(step, count, servers.collect(), timeout)
    }

    fn strike(&mut self, strike: Strike, sprung: Sprung, random: &mut Random) {
        let trapped = match sprung {
            Sprung::By(process) => Some(process),
            Sprung::ByApplication | Sprung::Never { .. } => None,
        };
        let mut host = match trapped.filter(|_| self.preferred.is_some() || random.percent(70)) {
            Some(process) => self.preferred.take().unwrap_or(process.host()),
            None => random.pick(&self.hosts),
        };
        if strikes::has_logs(self.world) || self.world.plan.peers == 2 {
            host = self.degraded.unwrap_or(host);
        }
        let is_last = self.world.plan.replicas == 1
            || self.may_lack_replicas
            || self.degraded.is_some_and(|it| it != host);
        let victim = Victim {
            pool: self.pool,
            host,
            trapped,
            may_have_waiting_threads: self.degraded.is_some() || self.kind == Kind::Expansion,
            redundancy: match is_last {
                true => Redundancy::Doubtful,
                false => Redundancy::Intact,
            },
        };
        strike.run(self.world, &victim, self.excuses, random);
        let earlier = self.degraded.replace(host);
        self.may_lack_replicas |=
            strike.may_cost_other_replicas() || earlier.is_some_and(|it| it != host);
    }
}
