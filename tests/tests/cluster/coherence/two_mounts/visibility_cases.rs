//! Table-driven cases that check when a change made through one mount is visible through the other.

use super::*;

/// A probe that returns whether the change is visible through the second mount.
pub type Probe = Box<dyn FnMut() -> bool>;

/// One change to test, with its setup and its probe. Each function receives the case's directory.
#[derive(Clone)]
pub struct VisibilityCase {
    /// Description for failure messages.
    pub what: &'static str,
    /// Creates the initial state through the first mount.
    pub setup: fn(&Path),
    /// Primes the second mount's caches with the initial state, and returns the probe.
    pub prime: fn(&Path) -> Probe,
    /// Applies the change through the first mount.
    pub change: fn(&Path),
}

/// Creates the ten-byte file `file` in the given directory.
pub fn create_file(dir: &Path) {
    fs::write(dir.join("file"), "0123456789").unwrap();
}

/// Cases that are set up in separate directories and cached by the second mount.
pub struct PreparedCases<'a> {
    cases: &'a [VisibilityCase],
    dirs: Vec<PathBuf>,
    probes: Vec<Probe>,
}

impl<'a> PreparedCases<'a> {
    /// Sets up each case, primes the second mount's caches, and asserts that no change is visible
    /// yet.
    pub fn new(pair: &Pair, cases: &'a [VisibilityCase]) -> Self {
        let dirs: Vec<_> = (0..cases.len())
            .map(|number| pair.paths(format!("kind-{number}")))
            .collect();
        for (case, [here, _]) in cases.iter().zip(&dirs) {
            fs::create_dir(here).unwrap();
            (case.setup)(here);
        }
        let probes = cases.iter().zip(&dirs).map(|(case, [_, there])| {
            let mut probe = (case.prime)(there);
            assert!(!probe(), "{}: visible before the change", case.what);
            probe
        });
        PreparedCases {
            cases,
            probes: probes.collect(),
            dirs: dirs.into_iter().map(|[here, _]| here).collect(),
        }
    }

    /// Applies the change of case `number` through the first mount.
    pub fn change(&self, number: usize) {
        (self.cases[number].change)(&self.dirs[number]);
    }

    /// Returns whether the change of case `number` is visible through the second mount.
    pub fn is_visible(&mut self, number: usize) -> bool {
        (self.probes[number])()
    }
}
