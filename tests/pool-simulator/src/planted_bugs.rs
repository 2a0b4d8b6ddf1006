//! Bugs that stay in the product's source as named switches. See [`mortar_sys::is_planted`].
//!
//! Each has a recorded finder (`finders`). `hunt` checks that the simulator still finds it.

pub mod finders;
pub mod hunt;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::{LazyLock, Mutex};

/// The name of a planted bug, several with commas, or [`ALL`].
const BUG: &str = "MORTAR_SIM_BUG";
const ALL: &str = "all";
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

/// Returns the bugs that this run must find. Beside a `filter` of tests, a single bug is only turned on.
pub fn wanted(filter: Option<&str>) -> Option<BTreeSet<String>> {
    match selected()? {
        "" => None,
        ALL => Some(names()),
        name if filter.is_some() && !name.contains(',') => None,
        list => Some(list.split_terminator(',').map(str::to_owned).collect()),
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
    let Some(list) = selected().filter(|it| !["", ALL].contains(it)) else {
        return;
    };
    let known = names();
    if let Some(name) = list.split_terminator(',').find(|it| !known.contains(*it)) {
        let known = Vec::from_iter(known).join(", ");
        eprintln!("{BUG}={name} names no planted bug: use '{ALL}', or one of {known}");
        std::process::exit(2);
    }
}
