//! Table-driven cases that check when a change made through one mount is visible through the other.

use super::*;

/// A probe that returns whether the change is visible through the second mount.
pub type Watch = Box<dyn FnMut() -> bool>;

/// One change to test, with its setup and its probe. Each function receives the case's directory.
#[derive(Clone)]
pub struct Kind {
    /// Description for failure messages.
    pub what: &'static str,
    /// Creates the initial state through the first mount.
    pub before: fn(&Path),
    /// Primes the second mount's caches with the initial state, and returns the probe.
    pub know: fn(&Path) -> Watch,
    /// Applies the change through the first mount.
    pub change: fn(&Path),
}

/// Creates the ten-byte file `file` in the given directory.
pub fn file(folder: &Path) {
    fs::write(folder.join("file"), "0123456789").unwrap();
}

/// Cases that are set up in separate directories and cached by the second mount.
pub struct Tried<'a> {
    kinds: &'a [Kind],
    folders: Vec<PathBuf>,
    watches: Vec<Watch>,
}

impl<'a> Tried<'a> {
    /// Sets up each case, primes the second mount's caches, and asserts that no change is visible
    /// yet.
    pub fn new(pair: &Pair, kinds: &'a [Kind]) -> Self {
        let folders: Vec<_> = (0..kinds.len())
            .map(|number| pair.paths(format!("kind-{number}")))
            .collect();
        for (kind, [here, _]) in kinds.iter().zip(&folders) {
            fs::create_dir(here).unwrap();
            (kind.before)(here);
        }
        let watches = kinds.iter().zip(&folders).map(|(kind, [_, there])| {
            let mut watch = (kind.know)(there);
            assert!(!watch(), "{}: visible before the change", kind.what);
            watch
        });
        Tried {
            kinds,
            watches: watches.collect(),
            folders: folders.into_iter().map(|[here, _]| here).collect(),
        }
    }

    /// Applies the change of case `number` through the first mount.
    pub fn change(&self, number: usize) {
        (self.kinds[number].change)(&self.folders[number]);
    }

    /// Returns whether the change of case `number` is visible through the second mount.
    pub fn is_seen(&mut self, number: usize) -> bool {
        (self.watches[number])()
    }
}
