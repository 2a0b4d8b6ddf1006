//! Runs histories in child processes, and shrinks one that fails.

use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Condvar, LazyLock, Mutex, OnceLock};
use std::time::{Duration, Instant};

use libtest_mimic::Failed;

use crate::plan::{ANY_SIMULATED, DISKS, Part};
use crate::scenarios::Scenario;
use crate::scope::Scope;

/// Makes this program run one history: `SEED`, `episodes@SEED` or `SCENARIO@SEED`. The suffix
/// `-PART-PART...` leaves out parts of its plan.
const HISTORY: &str = "MORTAR_SIM_HISTORY";
const EPISODES: &str = "episodes";
const DISK_COMPARISON: &str = "disks";
/// Begins the line in which a history counts its faults.
pub const FAULTS_LABEL: &str = "faults: ";
/// A history that needs this much real time is blocked outside the simulation.
const REAL_TIME_MAX: &str = "600s";

/// What a history does.
#[derive(Clone, Copy)]
pub enum Script {
    /// One long run of random workloads, maintenance and faults.
    Plan,
    Episodes,
    /// Compares the simulated disk with real ext4.
    DiskComparison,
    Scenario(&'static Scenario),
}

#[derive(Clone)]
pub struct History {
    pub script: Script,
    pub seed: u64,
    pub skipped: Vec<usize>,
}

pub struct Outcome {
    pub has_passed: bool,
    pub output: String,
    pub cpu_time: Duration,
}

impl Outcome {
    fn faults(&self) -> u64 {
        let mut lines = self.output.lines();
        let count = lines.find_map(|it| it.strip_prefix(FAULTS_LABEL)?.parse().ok());
        count.expect("a history that has passed counts its faults")
    }
}

impl std::fmt::Display for History {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.script {
            Script::Plan => {}
            Script::Episodes => write!(f, "{EPISODES}@")?,
            Script::DiskComparison => write!(f, "{DISK_COMPARISON}@")?,
            Script::Scenario(scenario) => write!(f, "{}@", scenario.name)?,
        }
        write!(f, "{}", self.seed)?;
        self.skipped.iter().try_for_each(|it| write!(f, "-{it}"))
    }
}

impl History {
    pub fn whole(script: Script, seed: u64) -> History {
        History {
            script,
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
            script: match name {
                None => Script::Plan,
                Some(EPISODES) => Script::Episodes,
                Some(DISK_COMPARISON) => Script::DiskComparison,
                Some(name) => Script::Scenario(Scenario::named(name)),
            },
            seed,
            skipped: Vec::from_iter(numbers.map(|it| it as usize)),
        })
    }

    /// Runs the history once a CPU is free.
    fn run(&self) -> Outcome {
        self.run_with(&[])
    }

    /// Like [`History::run`], with more environment variables, and without the warnings of the CLI.
    pub fn run_with(&self, variables: &[(&str, &str)]) -> Outcome {
        let lane = Lane::take();
        #[expect(clippy::zombie_processes, reason = "wait_with_usage reaps it")]
        let mut child = Command::new("timeout")
            .args(["--verbose", "--signal=KILL", REAL_TIME_MAX])
            .arg(std::env::current_exe().unwrap())
            .envs([
                (HISTORY, self.to_string()),
                ("MORTAR_SIM_LANE", lane.0.to_string()),
            ])
            .envs(variables.iter().copied())
            .stdout(Stdio::piped())
            .stderr(match variables.is_empty() {
                true => Stdio::inherit(),
                false => Stdio::null(),
            })
            .spawn()
            .unwrap();
        let output = std::io::read_to_string(child.stdout.take().unwrap()).unwrap();
        let (status, cpu_time) = wait_with_usage(&child);
        Outcome {
            has_passed: status.success(),
            output,
            cpu_time,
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

/// Waits for `child`. Returns its status, and the CPU time of it and its descendants.
fn wait_with_usage(child: &Child) -> (ExitStatus, Duration) {
    // SAFETY: all zeros is a valid `rusage`.
    let (mut status, mut usage) = (0, unsafe { std::mem::zeroed::<libc::rusage>() });
    // SAFETY: both pointers outlive the call.
    let reaped = unsafe { libc::wait4(child.id() as i32, &mut status, 0, &mut usage) };
    assert!(reaped > 0, "{}", std::io::Error::last_os_error());
    let times = [usage.ru_utime, usage.ru_stime];
    let times = times.map(|it| Duration::new(it.tv_sec as u64, 1_000 * it.tv_usec as u32));
    (ExitStatus::from_raw(status), times.iter().sum())
}

/// The number of a CPU on which one history runs.
struct Lane(usize);

static FREE_LANES: LazyLock<Mutex<Vec<usize>>> =
    LazyLock::new(|| Mutex::new((0..lanes()).collect()));
static LANE_FREED: Condvar = Condvar::new();

pub fn lanes() -> usize {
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

pub fn number(variable: &str) -> Option<u64> {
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

/// Runs `count` random histories of `script` on all CPUs.
pub fn search(script: Script, count: u64) -> Result<(), Failed> {
    let (seeds, began) = (Mutex::new(wanted_seeds(count)), Instant::now());
    let next_seed = || seeds.lock().unwrap().next();
    let (passed, failure) = (Mutex::new(Vec::new()), OnceLock::new());
    let work = || {
        while let Some(seed) = next_seed()
            && failure.get().is_none()
        {
            let history = History::whole(script, seed);
            match history.run() {
                outcome if outcome.has_passed => {
                    let cost = (outcome.faults(), outcome.cpu_time);
                    passed.lock().unwrap().push(cost);
                }
                outcome => _ = failure.set((history, outcome)),
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..lanes() {
            scope.spawn(work);
        }
    });
    let passed = passed.into_inner().unwrap();
    let faults: u64 = passed.iter().map(|it| it.0).sum();
    let cpu_time: Duration = passed.iter().map(|it| it.1).sum();
    println!(
        "measured: {} histories with {faults} faults passed in {:.0?}, which is {:.0} faults per CPU hour",
        passed.len(),
        began.elapsed(),
        faults as f64 * 3_600.0 / cpu_time.as_secs_f64()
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

/// Runs `script` under this number of seeds, or for `MORTAR_SIM_SECONDS`.
pub fn run_seeds(script: Script, seeds: u64) -> Result<(), Failed> {
    for seed in wanted_seeds(seeds) {
        let history = History::whole(script, seed);
        let outcome = history.run();
        if let Script::Scenario(scenario) = script {
            crate::slowest::add(scenario.name, outcome.cpu_time);
        }
        if !outcome.has_passed {
            return Err(history.failure(&outcome));
        }
    }
    Ok(())
}

/// Checks that two runs of a long seed on simulated disks pass, and have the same schedule.
pub fn replay() -> Result<(), Failed> {
    let (mut seeds, mut with_secondary) = (0, 0);
    for seed in wanted_seeds(1).map(|it| it + Scope::All.plans()) {
        let history = History::whole(Script::Plan, seed);
        let [first, second] = std::thread::scope(|scope| {
            let runs =
                [(); 2].map(|()| scope.spawn(|| history.run_with(&[(DISKS, ANY_SIMULATED)])));
            runs.map(|it| it.join().unwrap().output)
        });
        if first != second || !first.contains("with schedule") {
            return Err(format!("two runs of seed {history}:\n{first}\n{second}").into());
        }
        seeds += 1;
        with_secondary += usize::from(first.contains(&format!(": {:?}\n", Part::Geo)));
    }
    println!(
        "measured: {seeds} seeds gave the same history twice, {with_secondary} of them with two pools"
    );
    Ok(())
}
