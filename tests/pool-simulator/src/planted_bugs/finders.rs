//! The table `planted-bugs.txt`, which says what finds each planted bug.

use std::collections::BTreeMap;
use std::path::Path;

use libtest_mimic::Failed;

use crate::episodes::Theme;
use crate::scenarios::{self, Scenario};
use crate::search::{History, Script};

/// It is read at run time, so that a correction needs no build.
pub const TABLE: &str = "planted-bugs.txt";
/// Precedes the name of a theme in the table.
const EPISODES: &str = "episodes:";
/// A change of the product changes every history, so a scenario may need a later seed to find a race.
const SCENARIO_SEEDS_MAX: u64 = 16;

#[derive(Clone, Copy)]
pub enum Finder {
    Scenario(&'static Scenario),
    Episodes(Theme),
}

impl Finder {
    fn parse(text: &str) -> Option<Finder> {
        let themes = Theme::ALL.into_iter().map(Finder::Episodes);
        let mut all = themes.chain(scenarios::all().map(Finder::Scenario));
        all.find(|it| it.to_string() == text)
    }

    /// Returns the finder to which `history` belongs. A long plan has none.
    pub fn of(history: &History) -> Option<Finder> {
        match history.script {
            Script::Scenario(scenario) => Some(Finder::Scenario(scenario)),
            Script::Episodes => Some(Finder::Episodes(Theme::of(history.seed))),
            Script::Plan | Script::DiskComparison => None,
        }
    }

    /// Returns its histories, from `first_seed` on. Those of a theme do not end.
    pub fn histories(self, first_seed: u64) -> Box<dyn Iterator<Item = History>> {
        match self {
            Finder::Scenario(scenario) => Box::new(
                (first_seed..first_seed + SCENARIO_SEEDS_MAX)
                    .map(move |seed| History::whole(Script::Scenario(scenario), seed)),
            ),
            Finder::Episodes(theme) => Box::new(
                (first_seed..)
                    .filter(move |seed| Theme::of(*seed) == theme)
                    .map(|seed| History::whole(Script::Episodes, seed)),
            ),
        }
    }
}

impl std::fmt::Display for Finder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Finder::Scenario(scenario) => f.write_str(scenario.name),
            Finder::Episodes(theme) => write!(f, "{EPISODES}{theme:?}"),
        }
    }
}

/// Returns the finders by the name of their bug, or what is wrong with the table.
pub fn read() -> Result<BTreeMap<String, Finder>, String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(TABLE);
    let text = std::fs::read_to_string(path).map_err(|error| format!("{TABLE}: {error}"))?;
    let is_row = |line: &&str| !line.is_empty() && !line.starts_with('#');
    let mut finders = BTreeMap::new();
    for line in text.lines().filter(is_row) {
        let (bug, finder) = line.split_once(' ').unwrap_or((line, ""));
        let finder = Finder::parse(finder.trim())
            .ok_or_else(|| format!("{TABLE} names neither a scenario nor a theme for {bug}"))?;
        if finders.insert(bug.to_owned(), finder).is_some() {
            return Err(format!("{TABLE} lists {bug} twice"));
        }
    }
    Ok(finders)
}

/// Checks that the table lists exactly the bugs in the product's source.
pub fn check() -> Result<(), Failed> {
    let (listed, planted) = (read()?.into_keys().collect(), super::names());
    let missing = Vec::from_iter(planted.difference(&listed));
    let obsolete = Vec::from_iter(listed.difference(&planted));
    match missing.is_empty() && obsolete.is_empty() {
        true => Ok(()),
        false => Err(format!("add {missing:?} to {TABLE}, and remove {obsolete:?}").into()),
    }
}
