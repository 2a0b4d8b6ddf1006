//! Bugs that stay in the product's source as named switches. See [`mortar_sys::is_planted`].
//!
//! The time that random seeds need to find each of them measures the simulator.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use crate::search::{History, Script, lanes, number};

/// Turns on the planted bug of this name.
const BUG: &str = "MORTAR_SIM_BUG";
/// As the value of that variable, prints the table of all bugs.
pub const ALL: &str = "all";
/// The CPU time after which the search for one bug gives up, unless `MORTAR_SIM_SECONDS` is set.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(300);
/// One seed in this many is a long plan, and the others run episodes.
const PLAN_EVERY: u64 = 4;
const PRODUCT_DIRECTORIES: [&str; 4] = ["brickd", "common", "fuse-client", "proto"];

/// Returns the name of the bug that is turned on in this process.
pub fn selected() -> Option<&'static str> {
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
    if let Some(name) = selected().filter(|it| !["", ALL].contains(it) && !names().contains(*it)) {
        let known = Vec::from_iter(names()).join(", ");
        eprintln!("{BUG}={name} names no planted bug: use '{ALL}', or one of {known}");
        std::process::exit(2);
    }
}

/// Runs random seeds with the bug `name` until one fails. Returns its row of the table.
fn search_for(name: &str) -> Result<String, String> {
    let limit = number("MORTAR_SIM_SECONDS").map_or(SEARCH_TIME_MAX, Duration::from_secs);
    let (mut seed, mut spent) = (number("MORTAR_SIM_SEED").unwrap_or(1), Duration::ZERO);
    while spent < limit {
        let history = match seed.is_multiple_of(PLAN_EVERY) {
            true => History::whole(Script::Plan, seed),
            false => History::whole(Script::Episodes, seed),
        };
        let outcome = history.run_with(&[(BUG, name)]);
        spent += outcome.cpu_time;
        // A history that also fails without the bug has found something else.
        if !outcome.has_passed && history.run_with(&[(BUG, "")]).has_passed {
            return Ok(format!("| {name} | {spent:.0?} | {history} |"));
        }
        seed += 1;
    }
    Err(format!("| {name} | not found in {spent:.0?} | |"))
}

/// Prints how long random seeds need to find each planted bug. Exits with 1 if they miss one.
pub fn print_table() -> ! {
    println!("| planted bug | CPU time to find it | history |\n|---|---|---|");
    let (names, missed) = (Mutex::new(names()), Mutex::new(0));
    let next_name = || names.lock().unwrap().pop_first();
    std::thread::scope(|scope| {
        for _ in 0..lanes() {
            scope.spawn(|| {
                while let Some(name) = next_name() {
                    let row = search_for(&name);
                    *missed.lock().unwrap() += usize::from(row.is_err());
                    println!("{}", row.unwrap_or_else(|it| it));
                }
            });
        }
    });
    std::process::exit(i32::from(missed.into_inner().unwrap() > 0))
}
