//! The expected location of each file and directory, and the tree actually found on a mount or
//! brick.
//!
//! A directory never changes its unique name. A file is written once, and its content identifies
//! it. Each can therefore be recognized wherever it is found.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use mortar_common::name::{PRIVATE_DIR, QUARANTINE_DIR};

/// The id of the mount's root directory.
pub const ROOT: &str = "/";
/// Depth limit for a walk, deeper than any worker nests. A restore can create a directory cycle.
const DEPTH_MAX: usize = 40;

/// A directory entry: the parent directory's id and the name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Location {
    pub directory: String,
    pub name: String,
}

/// The possible locations of a file or directory; `None` means that it does not exist. There are
/// several after a call with an unknown outcome, and the worker then stops using the object.
pub type Locations = Vec<Option<Location>>;

/// The possible locations by object id. File ids start with `f`; a directory's id is its name.
#[derive(Default)]
pub struct Ledger(pub BTreeMap<String, Locations>);

/// Returns the content of the file `id`. One file in eight is large enough to need several
/// requests.
pub fn content(id: &str) -> Vec<u8> {
    let is_large = id.bytes().map(usize::from).sum::<usize>() % 8 == 0;
    let line = format!("{id}\n");
    line.repeat(if is_large { 20_000 } else { 50 }).into_bytes()
}

/// The result of walking a directory tree.
#[derive(Default)]
pub struct Tree {
    /// Locations of the directories and complete files outside the quarantine.
    pub named: BTreeMap<String, Vec<Location>>,
    /// Locations of the directories and complete files inside the quarantine.
    pub quarantined: BTreeMap<String, Vec<Location>>,
    /// Path of each directory, relative to the root of the walk.
    pub paths: BTreeMap<String, PathBuf>,
    pub errors: Vec<String>,
    /// Files whose content is not a prefix of anything that a worker wrote.
    pub corrupt: Vec<PathBuf>,
}

impl Tree {
    pub fn read(root: &Path) -> Self {
        let mut tree = Tree::default();
        tree.paths.insert(ROOT.to_owned(), PathBuf::new());
        tree.walk(root, Path::new(""), ROOT);
        tree
    }

    /// Returns whether the file or directory `id` was found, in the quarantine or outside it.
    pub fn has(&self, id: &str) -> bool {
        self.named.contains_key(id) || self.quarantined.contains_key(id)
    }

    /// Returns the ids of all files and directories found, including quarantined ones.
    pub fn into_ids(self) -> impl Iterator<Item = String> {
        self.named.into_keys().chain(self.quarantined.into_keys())
    }

    fn walk(&mut self, root: &Path, below: &Path, directory: &str) {
        let listed =
            fs::read_dir(root.join(below)).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let entries = listed.unwrap_or_else(|error| {
            self.errors.push(format!("{}: {error}", below.display()));
            Vec::new()
        });
        for entry in entries {
            let name = entry.file_name().to_string_lossy().into_owned();
            let (path, kind) = (below.join(&name), entry.file_type().ok());
            let id = if kind.is_some_and(|kind| kind.is_dir()) {
                let is_new = !self.paths.contains_key(&name);
                if is_new && name != PRIVATE_DIR && path.iter().count() < DEPTH_MAX {
                    self.paths.insert(name.clone(), path.clone());
                    self.walk(root, &path, &name);
                }
                Some(name.clone())
            } else if kind.is_some_and(|kind| kind.is_file()) {
                self.identify(root, &path)
            } else {
                None
            };
            let found = match path.to_string_lossy().starts_with(QUARANTINE_DIR) {
                true => &mut self.quarantined,
                false => &mut self.named,
            };
            if let Some(id) = id {
                let directory = directory.to_owned();
                found
                    .entry(id)
                    .or_default()
                    .push(Location { directory, name });
            }
        }
    }

    /// Reads the file at `path` and returns its id, or `None` if it is unreadable or incomplete.
    /// Records read errors and corrupt content.
    fn identify(&mut self, root: &Path, path: &Path) -> Option<String> {
        let bytes = fs::read(root.join(path));
        let bytes = bytes.map_err(|error| self.errors.push(format!("{}: {error}", path.display())));
        let bytes = bytes.ok()?;
        let id = String::from_utf8_lossy(bytes.split(|byte| *byte == b'\n').next()?).into_owned();
        let whole = content(&id);
        if !whole.starts_with(&bytes) {
            self.corrupt.push(path.to_owned());
        }
        (whole == bytes).then_some(id)
    }
}

impl Ledger {
    /// Checks that no file in `tree` is corrupt, and that each object is at exactly one of its
    /// possible locations.
    pub fn verify(&self, tree: &Tree) -> Result<(), String> {
        if let Some(path) = tree.corrupt.first() {
            return Err(format!(
                "{} contains data that was never written",
                path.display()
            ));
        }
        for (id, places) in &self.0 {
            let found = tree.named.get(id).map_or(&[][..], Vec::as_slice);
            if found.len() > 1 || !places.contains(&found.first().cloned()) {
                let quarantined = tree.quarantined.get(id);
                return Err(format!(
                    "{id} should be at one of {places:?}, but is at {found:?} (in quarantine: \
                     {quarantined:?})"
                ));
            }
        }
        Ok(())
    }

    /// Returns the id and location of each object whose location is known for certain.
    pub fn certain(&self) -> impl Iterator<Item = (&String, &Location)> {
        self.0.iter().filter_map(|(id, places)| match &places[..] {
            [Some(place)] => Some((id, place)),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_duplicated_truncated_moved_or_resurrected_file_is_detected() {
        let at = |name: &str| {
            Some(Location {
                directory: ROOT.to_owned(),
                name: name.to_owned(),
            })
        };
        let holds = |places: Locations, files: &[(&str, &[u8])]| {
            let root = tempfile::tempdir().unwrap();
            for (name, bytes) in files {
                fs::write(root.path().join(name), bytes).unwrap();
            }
            let ledger = Ledger(BTreeMap::from([("f1".to_owned(), places)]));
            ledger.verify(&Tree::read(root.path())).is_ok()
        };
        let whole = &content("f1")[..];
        assert!(holds(vec![at("a")], &[("a", whole)]));
        assert!(holds(vec![at("a"), None], &[("a", &whole[..4])]));
        assert!(!holds(vec![at("a")], &[]));
        assert!(!holds(vec![at("a")], &[("a", &whole[..4])]));
        assert!(!holds(vec![at("a")], &[("b", whole)]));
        assert!(!holds(
            vec![at("a"), at("b")],
            &[("a", whole), ("b", whole)]
        ));
        assert!(!holds(vec![None], &[("a", whole)]));
        assert!(!holds(vec![at("a"), None], &[("a", b"f1\nf2")]));
    }
}
