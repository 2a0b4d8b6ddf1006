//! How much of the simulator a run covers.

use libtest_mimic::Arguments;

use crate::episodes::Theme;
use crate::scenarios::{self, Scenario};

/// Selects [`Scope::All`] with the value `all`.
const SCOPE: &str = "MORTAR_SIM_SCOPE";

#[derive(Clone, Copy)]
pub enum Scope {
    /// One scenario of each subject, and a few random seeds.
    Sample,
    /// Every scenario, and a random seed of each theme.
    All,
}

impl Scope {
    /// Returns the scope of a run with `arguments`. A filter selects from all tests.
    pub fn of(arguments: &Arguments) -> Scope {
        match std::env::var(SCOPE).unwrap_or_default().as_str() {
            "" if arguments.filter.is_none() => Scope::Sample,
            "" | "all" => Scope::All,
            other => {
                eprintln!("{SCOPE}={other} is not a scope: use 'all', or leave it unset");
                std::process::exit(2)
            }
        }
    }

    pub fn scenarios(self) -> Vec<&'static Scenario> {
        match self {
            Scope::Sample => scenarios::sample().collect(),
            Scope::All => scenarios::all().collect(),
        }
    }

    /// Returns the number of random plans. The test of replays runs one more.
    pub fn plans(self) -> u64 {
        match self {
            Scope::Sample => 1,
            Scope::All => 3,
        }
    }

    /// Returns the number of random seeds that run episodes.
    pub fn episodes(self) -> u64 {
        match self {
            Scope::Sample => 2,
            Scope::All => Theme::ALL.len() as u64,
        }
    }

    /// Says what the run has left out.
    pub fn print_omissions(self) {
        let (run, all) = (self.scenarios().len(), scenarios::all().count());
        if run < all {
            println!(
                "This was a sample of {run} of the {all} scenarios. {SCOPE}=all runs them all."
            );
        }
    }
}
