//! Bugs that stay in the product's source as named switches. See [`mortar_sys::is_planted`].
//!
//! The time that random seeds need to find each of them measures the simulator.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::time::Duration;

use crate::scenarios;
use crate::search::{History, Outcome, Script, lanes, number};

/// Turns on the planted bug of this name.
const BUG: &str = "MORTAR_SIM_BUG";
/// As the value of that variable, prints the table of all bugs. A list of names with commas prints it for those.
const ALL: &str = "all";
/// The CPU time after which the search for one bug gives up, unless `MORTAR_SIM_SECONDS` is set.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(300);
/// One seed in this many is a long plan, and the others run episodes.
const PLAN_EVERY: u64 = 24;
const VERDICT_CHARS_MAX: usize = 90;
const PRODUCT_DIRECTORIES: [&str; 4] = ["brickd", "common", "fuse-client", "proto"];

/// The switches that the product has asked for in this process.
static CONSULTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Returns whether `bug` is turned on in this process.
pub fn is_on(bug: &str) -> bool {
    let mut consulted = CONSULTED.lock().unwrap();
    if !consulted.contains(bug) {
        consulted.insert(bug.to_owned());
    }
    selected() == Some(bug)
}

pub fn consulted() -> BTreeSet<String> {
    CONSULTED.lock().unwrap().clone()
}

/// Returns the bugs whose table is asked for, if it is.
pub fn wanted_table() -> Option<BTreeSet<String>> {
    match selected()? {
        ALL => Some(names()),
        list => list
            .contains(',')
            .then(|| list.split_terminator(',').map(str::to_owned).collect()),
    }
}

fn selected() -> Option<&'static str> {
    static SELECTED: LazyLock<Option<String>> = LazyLock::new(|| std::env::var(BUG).ok());
    SELECTED.as_deref()
}

/// Returns the names of the planted bugs in the product's source.
fn names() -> BTreeSet<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut pending = Vec::from_iter(PRODUCT_DIRECTORIES.map(|it| root.join(it)));
    let mut found = BTreeSet::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(fs::read_dir(path).unwrap().map(|it| it.unwrap().path()));
        } else if path.extension().is_some_and(|it| it == "rs") {
            let source = fs::read_to_string(path).unwrap();
            let arguments = source.split("is_planted(").skip(1);
            let literals = arguments.filter_map(|it| it.trim_start().strip_prefix('"'));
            found.extend(literals.filter_map(|it| Some(it.split_once('"')?.0.to_owned())));
        }
    }
    found
}

/// Exits with an error if the selected bug does not exist. All tests would pass with it.
pub fn check_selected() {
    let mut listed = selected().unwrap_or_default().split_terminator(',');
    if let Some(name) = listed.find(|it| *it != ALL && !names().contains(*it)) {
        let known = Vec::from_iter(names()).join(", ");
        eprintln!("{BUG}={name} names no planted bug: use '{ALL}', or one of {known}");
        std::process::exit(2);
    }
}

/// The outcomes of histories without any bug.
#[derive(Default)]
struct Baselines(Mutex<BTreeMap<String, Arc<OnceLock<Outcome>>>>);

/// The first history that fails with a bug.
struct Finding {
    history: History,
    /// The CPU time of it, and of those before it.
    spent: Duration,
    verdict: String,
}

impl Baselines {
    /// Runs `histories` with the bug `name` until one fails, or until they have taken the CPU time `limit`.
    fn search(
        &self,
        name: &str,
        histories: impl Iterator<Item = History>,
        limit: Duration,
    ) -> Option<Finding> {
        let mut spent = Duration::ZERO;
        for history in histories {
            let baseline = Arc::clone(
                self.0
                    .lock()
                    .unwrap()
                    .entry(history.to_string())
                    .or_default(),
            );
            let baseline = baseline.get_or_init(|| history.run_with(&[(BUG, "")]));
            assert!(
                baseline.has_passed,
                "{history} fails without a planted bug:\n{}",
                baseline.output
            );
            // A history that never asks for the switch is the same with it, and takes the same time.
            let is_consulted = baseline.output.contains(&format!("{name:?}"));
            let with_bug = is_consulted.then(|| history.run_with(&[(BUG, name)]));
            let outcome = with_bug.as_ref().unwrap_or(baseline);
            spent += outcome.cpu_time;
            if spent > limit {
                break;
            }
            if !outcome.has_passed {
                let verdict = outcome.output.lines().last().unwrap_or_default().to_owned();
                return Some(Finding {
                    history,
                    spent,
                    verdict,
                });
            }
        }
        None
    }
}

fn random_histories() -> impl Iterator<Item = History> {
    let seeds = number("MORTAR_SIM_SEED").unwrap_or(1)..;
    seeds.map(|seed| match seed.is_multiple_of(PLAN_EVERY) {
        true => History::whole(Script::Plan, seed),
        false => History::whole(Script::Episodes, seed),
    })
}

/// Returns the histories of the scenarios that the test command runs.
fn scripted_histories() -> impl Iterator<Item = History> {
    scenarios::all()
        .flat_map(|it| (1..=it.seeds).map(move |seed| History::whole(Script::Scenario(it), seed)))
}

/// Prints how long random seeds need to find each `wanted` bug. For one that they miss, it names a scenario that finds it.
/// Exits with 1 if nothing finds one.
pub fn print_table(wanted: BTreeSet<String>) -> ! {
    println!("| planted bug | CPU time of random seeds | history | verdict |\n|---|---|---|---|");
    let limit = number("MORTAR_SIM_SECONDS").map_or(SEARCH_TIME_MAX, Duration::from_secs);
    let (baselines, count, found) = (Baselines::default(), wanted.len(), AtomicUsize::new(0));
    let missed = AtomicUsize::new(0);
    let print_row = |name: &str| {
        let random = baselines.search(name, random_histories(), limit);
        found.fetch_add(usize::from(random.is_some()), Ordering::Relaxed);
        let time = random
            .as_ref()
            .map_or(format!("not found in {limit:.0?}"), |it| {
                format!("{:.0?}", it.spent)
            });
        match random.or_else(|| baselines.search(name, scripted_histories(), Duration::MAX)) {
            Some(Finding {
                history, verdict, ..
            }) => println!("| {name} | {time} | {history} | {verdict:.VERDICT_CHARS_MAX$} |"),
            None => {
                missed.fetch_add(1, Ordering::Relaxed);
                println!("| {name} | {time} | nor by a scenario | |");
            }
        }
    };
    let names = Mutex::new(wanted);
    let next_name = || names.lock().unwrap().pop_first();
    std::thread::scope(|scope| {
        for _ in 0..lanes() {
            scope.spawn(|| {
                while let Some(name) = next_name() {
                    print_row(&name);
                }
            });
        }
    });
    let found = found.into_inner();
    println!("\nRandom seeds have found {found} of {count} planted bugs.");
    std::process::exit(i32::from(missed.into_inner() > 0))
}
