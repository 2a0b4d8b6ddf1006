//! What a program was promised, and what a mount or a brick shows.
//!
//! A directory keeps its unique name for life. A file is written once, and its content says which
//! file it is. So each can be recognized wherever it is found.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use mortar_common::name::{PRIVATE_DIR, QUARANTINE_DIR};

/// The key of the mount's root among the directories.
pub const ROOT: &str = "/";
/// Deeper than any program nests directories. A restore can make the tree endless.
const DEPTH_MAX: usize = 40;

/// An entry of a directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Place {
    pub directory: String,
    pub name: String,
}

/// Where a file or directory may be; `None` = nowhere. There are several after a call whose outcome
/// is unknown. The program leaves it alone then.
pub type Places = Vec<Option<Place>>;

/// By the ids of files, which begin with `f`, and the names of directories.
#[derive(Default)]
pub struct Ledger(pub BTreeMap<String, Places>);

/// The content of a file. One in eight is large enough for several requests.
pub fn content(id: &str) -> Vec<u8> {
    let is_large = id.bytes().map(usize::from).sum::<usize>() % 8 == 0;
    let line = format!("{id}\n");
    line.repeat(if is_large { 20_000 } else { 50 }).into_bytes()
}

/// All that is below a directory.
#[derive(Default)]
pub struct Tree {
    /// Whole files and directories, outside of the quarantine.
    pub named: BTreeMap<String, Vec<Place>>,
    /// The same inside it.
    pub quarantined: BTreeMap<String, Vec<Place>>,
    /// Relative to the top.
    pub paths: BTreeMap<String, PathBuf>,
    pub errors: Vec<String>,
    /// Files that are no prefix of what any program wrote.
    pub corrupt: Vec<PathBuf>,
}

impl Tree {
    pub fn read(top: &Path) -> Self {
        let mut tree = Tree::default();
        tree.paths.insert(ROOT.to_owned(), PathBuf::new());
        tree.walk(top, Path::new(""), ROOT);
        tree
    }

    /// Whether a file or directory is anywhere.
    pub fn has(&self, id: &str) -> bool {
        self.named.contains_key(id) || self.quarantined.contains_key(id)
    }

    /// All files and directories, wherever they are.
    pub fn into_ids(self) -> impl Iterator<Item = String> {
        self.named.into_keys().chain(self.quarantined.into_keys())
    }

    fn walk(&mut self, top: &Path, below: &Path, directory: &str) {
        let listed = fs::read_dir(top.join(below)).and_then(Iterator::collect::<Result<Vec<_>, _>>);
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
                    self.walk(top, &path, &name);
                }
                Some(name.clone())
            } else if kind.is_some_and(|kind| kind.is_file()) {
                self.identify(top, &path)
            } else {
                None
            };
            let found = match path.to_string_lossy().starts_with(QUARANTINE_DIR) {
                true => &mut self.quarantined,
                false => &mut self.named,
            };
            if let Some(id) = id {
                let directory = directory.to_owned();
                found.entry(id).or_default().push(Place { directory, name });
            }
        }
    }

    /// The id of a file, if it is whole.
    fn identify(&mut self, top: &Path, path: &Path) -> Option<String> {
        let bytes = fs::read(top.join(path));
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
    /// Everything is in one of its places, and in no other.
    pub fn verify(&self, tree: &Tree) -> Result<(), String> {
        if let Some(path) = tree.corrupt.first() {
            return Err(format!("{} has bytes that nobody wrote", path.display()));
        }
        for (id, places) in &self.0 {
            let found = tree.named.get(id).map_or(&[][..], Vec::as_slice);
            if found.len() > 1 || !places.contains(&found.first().cloned()) {
                let quarantined = tree.quarantined.get(id);
                return Err(format!(
                    "{id} must be at one of {places:?}, and is at {found:?} (in quarantine: {quarantined:?})"
                ));
            }
        }
        Ok(())
    }

    /// The ids that have exactly one place, with it.
    pub fn certain(&self) -> impl Iterator<Item = (&String, &Place)> {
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
    fn a_file_that_is_lost_doubled_cut_moved_or_back_is_found() {
        let at = |name: &str| {
            Some(Place {
                directory: ROOT.to_owned(),
                name: name.to_owned(),
            })
        };
        let holds = |places: Places, files: &[(&str, &[u8])]| {
            let top = tempfile::tempdir().unwrap();
            for (name, bytes) in files {
                fs::write(top.path().join(name), bytes).unwrap();
            }
            let ledger = Ledger(BTreeMap::from([("f1".to_owned(), places)]));
            ledger.verify(&Tree::read(top.path())).is_ok()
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
