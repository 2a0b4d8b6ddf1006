//! Runs histories in child processes, and shrinks one that fails.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, LazyLock, Mutex, OnceLock};
use std::time::{Duration, Instant};

use libtest_mimic::Failed;

use crate::scenarios::Scenario;

/// Makes this program run one history: `SEED`, `SEED-PART-PART...` to leave out parts of its plan, or
/// `SCENARIO@SEED`.
const HISTORY: &str = "MORTAR_SIM_HISTORY";
const DEFAULT_SEEDS: u64 = 6;
/// A history that needs this much real time is blocked outside the simulation.
const REAL_TIME_MAX: &str = "600s";

#[derive(Clone)]
pub struct History {
    pub scenario: Option<&'static Scenario>,
    pub seed: u64,
    pub skipped: Vec<usize>,
}

struct Outcome {
    has_passed: bool,
    output: String,
}

impl std::fmt::Display for History {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(scenario) = self.scenario {
            write!(f, "{}@", scenario.name)?;
        }
        write!(f, "{}", self.seed)?;
        self.skipped.iter().try_for_each(|it| write!(f, "-{it}"))
    }
}

impl History {
    fn whole(seed: u64) -> History {
        History {
            scenario: None,
            seed,
            skipped: Vec::new(),
        }
    }

    pub fn of_this_process() -> Option<History> {
        let whole = std::env::var(HISTORY).ok()?;
        let (name, text) = whole.split_once('@').unzip();
        let mut numbers = text
            .unwrap_or(&whole)
            .split('-')
            .map(|it| it.parse::<u64>().expect("expected SEED or SEED-PART-..."));
        let seed = numbers.next()?;
        Some(History {
            scenario: name.map(Scenario::named),
            seed,
            skipped: Vec::from_iter(numbers.map(|it| it as usize)),
        })
    }

    /// Runs the history once a CPU is free.
    fn run(&self) -> Outcome {
        let lane = Lane::take();
        let output = Command::new("timeout")
            .args(["--verbose", "--signal=KILL", REAL_TIME_MAX])
            .arg(std::env::current_exe().unwrap())
            .envs([
                (HISTORY, self.to_string()),
                ("MORTAR_SIM_LANE", lane.0.to_string()),
            ])
            .stderr(Stdio::inherit())
            .output()
            .unwrap();
        Outcome {
            has_passed: output.status.success(),
            output: String::from_utf8_lossy(&output.stdout).into_owned(),
        }
    }

    /// Leaves out one part of the plan after another, as long as the history still fails.
    fn shrink(mut self, mut outcome: Outcome) -> (History, Outcome) {
        let number_of = |line: &str| line.strip_prefix("part ")?.split_once(':')?.0.parse().ok();
        for part in Vec::from_iter(outcome.output.lines().rev().filter_map(number_of)) {
            let mut smaller = self.clone();
            smaller.skipped.push(part);
            let tried = smaller.run();
            if !tried.has_passed {
                (self, outcome) = (smaller, tried);
            }
        }
        (self, outcome)
    }

    fn failure(&self, outcome: &Outcome) -> Failed {
        let command = "MORTAR_SIM_LOG=debug cargo test --workspace --test pool_simulator";
        format!("{}to replay: {HISTORY}={self} {command}", outcome.output).into()
    }
}

/// The number of a CPU on which one history runs.
struct Lane(usize);

static FREE_LANES: LazyLock<Mutex<Vec<usize>>> =
    LazyLock::new(|| Mutex::new((0..lanes()).collect()));
static LANE_FREED: Condvar = Condvar::new();

fn lanes() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

impl Lane {
    fn take() -> Lane {
        let free = LANE_FREED.wait_while(FREE_LANES.lock().unwrap(), |it| it.is_empty());
        Lane(free.unwrap().pop().unwrap())
    }
}

impl Drop for Lane {
    fn drop(&mut self) {
        FREE_LANES.lock().unwrap().push(self.0);
        LANE_FREED.notify_one();
    }
}

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{variable}={text} is not a number")),
    )
}

/// Returns `count` seeds, unless `MORTAR_SIM_SECONDS` limits the time instead.
fn wanted_seeds(count: u64) -> impl Iterator<Item = u64> {
    let (first, began) = (number("MORTAR_SIM_SEED").unwrap_or(1), Instant::now());
    let limit = number("MORTAR_SIM_SECONDS").map(Duration::from_secs);
    (first..).take_while(move |seed| limit.map_or(*seed < first + count, |it| began.elapsed() < it))
}

/// Runs random plans on all CPUs.
pub fn search() -> Result<(), Failed> {
    let (seeds, began) = (Mutex::new(wanted_seeds(DEFAULT_SEEDS)), Instant::now());
    let next_seed = || seeds.lock().unwrap().next();
    let (passed, failure) = (AtomicU64::new(0), OnceLock::new());
    let work = || {
        while let Some(seed) = next_seed()
            && failure.get().is_none()
        {
            match History::whole(seed).run() {
                outcome if outcome.has_passed => _ = passed.fetch_add(1, Ordering::Relaxed),
                outcome => _ = failure.set((History::whole(seed), outcome)),
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..lanes() {
            scope.spawn(work);
        }
    });
    println!(
        "measured: {} histories passed in {:.0?}",
        passed.into_inner(),
        began.elapsed()
    );
    let Some((history, outcome)) = failure.into_inner() else {
        return Ok(());
    };
    println!(
        "seed {history} fails, and is being shrunk:\n{}",
        outcome.output
    );
    let (history, outcome) = history.shrink(outcome);
    Err(history.failure(&outcome))
}

/// Runs `scenario` under its number of seeds, or for `MORTAR_SIM_SECONDS`.
pub fn run_scenario(scenario: &'static Scenario) -> Result<(), Failed> {
    for seed in wanted_seeds(scenario.seeds) {
        let history = History {
            scenario: Some(scenario),
            ..History::whole(seed)
        };
        let outcome = history.run();
        if !outcome.has_passed {
            return Err(history.failure(&outcome));
        }
    }
    Ok(())
}

/// Checks that two runs of a seed have the same schedule. The history is short, because the disks are real,
/// and the kernel's background work on them follows the real clock.
pub fn replay() -> Result<(), Failed> {
    let history = History {
        scenario: Some(Scenario::named(
            "a_migration_whose_source_is_killed_starts_again",
        )),
        ..History::whole(number("MORTAR_SIM_SEED").unwrap_or(1))
    };
    let [first, second] = [(); 2].map(|()| history.run().output);
    match first == second && first.contains("with schedule") {
        true => Ok(()),
        false => Err(format!("two runs of seed {history}:\n{first}\n{second}").into()),
    }
}
