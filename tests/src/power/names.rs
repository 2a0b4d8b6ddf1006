//! Namespace workload: creates, renames, replaces and unlinks files in a small tree, with an fsync
//! of the new file and the affected directories in each step.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::{Expect, Workload};
use crate::random::Random;

const DIRS: usize = 3;
const NAMES: usize = 12;

/// Maps each path to the number that identifies its content.
type Model = BTreeMap<PathBuf, u64>;

pub(super) struct Names {
    dir: PathBuf,
    random: Random,
    created: u64,
    acknowledged: Model,
    /// The expected state if the in-flight step completes.
    attempted: Model,
    /// The file being created, whose content may be incomplete.
    unfinished: Option<PathBuf>,
}

impl Names {
    pub fn new(seed: u64) -> Self {
        Names {
            dir: PathBuf::new(),
            random: Random::new(seed),
            created: 0,
            acknowledged: Model::new(),
            attempted: Model::new(),
            unfinished: None,
        }
    }

    fn random_path(&mut self) -> PathBuf {
        let (dir, name) = (self.random.below(DIRS), self.random.below(NAMES));
        PathBuf::from(format!("d{dir}/n{name}"))
    }

    fn random_existing_path(&mut self) -> Option<PathBuf> {
        let count = self.acknowledged.len().max(1);
        let at = self.random.below(count);
        self.acknowledged.keys().nth(at).cloned()
    }

    fn sync_parent(&self, path: &Path) -> io::Result<()> {
        let parent = path.parent().unwrap_or(path);
        File::open(self.dir.join(parent))?.sync_all()
    }

    fn create(&mut self, path: PathBuf) -> io::Result<()> {
        self.created += 1;
        self.attempted.insert(path.clone(), self.created);
        self.unfinished = Some(path.clone());
        let mut file = File::create_new(self.dir.join(&path))?;
        file.write_all(content(self.created).as_bytes())?;
        file.sync_all()?;
        self.sync_parent(&path)
    }

    fn rename(&mut self, from: &Path, to: PathBuf) -> io::Result<()> {
        if let Some(moved) = self.attempted.remove(from) {
            self.attempted.insert(to.clone(), moved);
        }
        fs::rename(self.dir.join(from), self.dir.join(&to))?;
        self.sync_parent(&to)?;
        self.sync_parent(from)
    }

    fn remove(&mut self, path: &Path) -> io::Result<()> {
        self.attempted.remove(path);
        fs::remove_file(self.dir.join(path))?;
        self.sync_parent(path)
    }
}

impl Workload for Names {
    fn name(&self) -> &'static str {
        "names"
    }

    fn setup(&mut self, dir: &Path) -> io::Result<()> {
        self.dir = dir.to_owned();
        for number in 0..DIRS {
            fs::create_dir(dir.join(format!("d{number}")))?;
            File::open(dir.join(format!("d{number}")))?.sync_all()?;
        }
        File::open(dir)?.sync_all()
    }

    fn step(&mut self) -> io::Result<()> {
        let path = self.random_path();
        let existing = self.random_existing_path();
        match (existing, self.random.below(4)) {
            (Some(from), 0 | 1) if from != path => self.rename(&from, path)?,
            (Some(existing), 2) => self.remove(&existing)?,
            _ if !self.acknowledged.contains_key(&path) => self.create(path)?,
            _ => {}
        }
        self.acknowledged = self.attempted.clone();
        self.unfinished = None;
        Ok(())
    }

    fn check(&mut self, dir: &Path, _expect: Expect) -> Result<(), String> {
        let mut found = Model::new();
        for number in 0..DIRS {
            let name = PathBuf::from(format!("d{number}"));
            let entries = fs::read_dir(dir.join(&name)).map_err(|error| error.to_string())?;
            for entry in entries {
                let path = name.join(entry.map_err(|error| error.to_string())?.file_name());
                let text = fs::read_to_string(dir.join(&path))
                    .map_err(|error| format!("{}: {error}", path.display()))?;
                let number = text
                    .split_once('\n')
                    .and_then(|(first, _)| first.parse().ok());
                let intact = number.filter(|number| text == content(*number));
                // The file being created may be absent, or present with any content.
                let number = match intact {
                    None if self.unfinished.as_ref() == Some(&path) => self.attempted[&path],
                    None => return Err(format!("{} is corrupt: {text:?}", path.display())),
                    Some(number) => number,
                };
                found.insert(path, number);
            }
        }
        if found != self.acknowledged && found != self.attempted {
            return Err(format!(
                "found {found:?}\nexpected the fsynced state {:?}\nor the state after the \
                 in-flight step {:?}",
                self.acknowledged, self.attempted
            ));
        }
        Ok(())
    }
}

fn content(number: u64) -> String {
    format!("{number}\n{}", "x".repeat(number as usize * 331 % 9000))
}
