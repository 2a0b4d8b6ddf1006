//! Checks that the simulator finds planted bugs: each by its recorded finder, or else by any scenario or
//! random seed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use super::BUG;
use super::finders::{self, Finder, TABLE};
use crate::os::disk::Disks;
use crate::scenarios;
use crate::search::{History, Outcome, Script, lanes, number};

/// The CPU time after which a finder, or the random seeds, give up on one bug, unless
/// `MORTAR_SIM_SECONDS` is set.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(300);
/// One random seed in this many is a long plan, and the others run episodes.
const PLAN_EVERY: u64 = 24;
const VERDICT_CHARS_MAX: usize = 90;

struct Hunt {
    first_seed: u64,
    time_max: Duration,
    /// The outcomes of histories without any bug.
    baselines: Mutex<BTreeMap<String, Arc<OnceLock<Outcome>>>>,
}

/// The first history that fails with a bug, and passes without it.
struct Finding {
    history: History,
    /// The CPU time of it, and of those before it.
    spent: Duration,
    verdict: String,
}

impl Hunt {
    /// Calls `look` with the outcome that `history` has without any bug.
    fn with_baseline<T>(&self, history: &History, look: impl FnOnce(&Outcome) -> T) -> T {
        let mut baselines = self.baselines.lock().unwrap();
        let baseline = Arc::clone(baselines.entry(history.to_string()).or_default());
        drop(baselines);
        look(baseline.get_or_init(|| history.run_with(&[(BUG, "")])))
    }

    /// Runs `histories` with `bug` until one finds it, or until they have taken the CPU time `time_max`.
    fn search(
        &self,
        bug: &str,
        histories: impl Iterator<Item = History>,
        time_max: Duration,
    ) -> Option<Finding> {
        let mut spent = Duration::ZERO;
        for history in histories {
            let outcome = history.run_with(&[(BUG, bug)]);
            spent += outcome.cpu_time;
            if !outcome.has_passed {
                if self.with_baseline(&history, |it| it.has_passed) {
                    let verdict = outcome.output.lines().last().unwrap_or_default().to_owned();
                    return Some(Finding {
                        history,
                        spent,
                        verdict,
                    });
                }
                println!("{history} fails without a planted bug");
            }
            if spent > time_max {
                break;
            }
        }
        None
    }

    fn search_scenarios(&self, bug: &str) -> Option<Finding> {
        let histories = scenarios::all()
            .filter(|it| it.disks != Disks::Real)
            .flat_map(|it| {
                (1..=it.seeds).map(move |seed| History::whole(Script::Scenario(it), seed))
            });
        // A history that never asks for the switch is the same with it.
        let quoted = format!("{bug:?}");
        let asks = |it: &History| self.with_baseline(it, |it| it.output.contains(&quoted));
        self.search(bug, histories.filter(asks), Duration::MAX)
    }

    fn search_random_seeds(&self, bug: &str) -> Option<Finding> {
        let histories = (self.first_seed..).map(|seed| match seed.is_multiple_of(PLAN_EVERY) {
            true => History::whole(Script::Plan, seed),
            false => History::whole(Script::Episodes, seed),
        });
        self.search(bug, histories, self.time_max)
    }

    /// Returns whether a history has failed without any bug.
    fn has_failed_baseline(&self) -> bool {
        let baselines = self.baselines.lock().unwrap();
        let mut outcomes = baselines.values().filter_map(|it| it.get());
        outcomes.any(|it| !it.has_passed)
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Finding {
            history,
            spent,
            verdict,
        } = self;
        write!(f, "{history} in {spent:.1?}: {verdict:.VERDICT_CHARS_MAX$}")
    }
}

/// Calls `find` for each of `bugs`, on all CPUs. Returns those for which it returns `false`.
fn missed_by(bugs: BTreeSet<String>, find: impl Fn(&str) -> bool + Sync) -> BTreeSet<String> {
    let (left, missed) = (Mutex::new(bugs), Mutex::new(BTreeSet::new()));
    let next = || left.lock().unwrap().pop_first();
    std::thread::scope(|scope| {
        for _ in 0..lanes() {
            scope.spawn(|| {
                while let Some(bug) = next() {
                    if !find(&bug) {
                        missed.lock().unwrap().insert(bug);
                    }
                }
            });
        }
    });
    missed.into_inner().unwrap()
}

/// Prints one line for each of the `wanted` bugs. Exits with 1 if one is not found, or if a history fails
/// without a bug.
pub fn find_all(wanted: BTreeSet<String>) -> ! {
    let finders = finders::read().unwrap_or_else(|error| {
        eprintln!("{error}");
        std::process::exit(2)
    });
    let hunt = Hunt {
        first_seed: number("MORTAR_SIM_SEED").unwrap_or(1),
        time_max: number("MORTAR_SIM_SECONDS").map_or(SEARCH_TIME_MAX, Duration::from_secs),
        baselines: Mutex::default(),
    };
    let count = wanted.len();
    let outdated = missed_by(wanted, |bug| {
        let histories = finders.get(bug).map(|it| it.histories(hunt.first_seed));
        let finding = histories.and_then(|it| hunt.search(bug, it, hunt.time_max));
        finding
            .inspect(|it| println!("{bug}: found by {it}"))
            .is_some()
    });
    if !outdated.is_empty() {
        println!(
            "\nThe finders in {TABLE} miss {outdated:?}. Trying all scenarios, then random seeds."
        );
    }
    let missed = missed_by(outdated, |bug| {
        let finding = hunt
            .search_scenarios(bug)
            .or_else(|| hunt.search_random_seeds(bug));
        match finding.as_ref().map(|it| (it, Finder::of(&it.history))) {
            Some((it, Some(finder))) => println!("{bug}: record {finder}; found by {it}"),
            Some((it, None)) => println!("{bug}: write a scenario; found by the plan {it}"),
            None => println!("{bug}: NOT FOUND"),
        }
        finding.is_some()
    });
    println!("\nFound {} of {count} planted bugs.", count - missed.len());
    std::process::exit(i32::from(!missed.is_empty() || hunt.has_failed_baseline()))
}
