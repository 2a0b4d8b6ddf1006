//! A worker that operates on its own files and directories and tracks their locations in a ledger.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::Signal;

use super::ledger::{Ledger, Location, ROOT, Tree, content};
use super::{Counts, SETTLE_TIMEOUT};
use crate::cluster::{RunningCommand, signal_process};
use crate::simulator::Random;

const DIRECTORIES: usize = 10;
/// The worker unlinks files only while it has more than this many.
const FILES: usize = 40;
/// Range of the delay between two operations. A history mostly sleeps, so several can run at once.
const PAUSE_MS: (u64, u64) = (10, 60);

pub struct Worker {
    id: usize,
    random: Random,
    names: u64,
    pub ledger: Ledger,
    pub counts: Counts,
    /// The worker's directories, held open while it runs because their paths may be unknown.
    open: BTreeMap<String, File>,
}

impl Worker {
    pub fn new(id: usize, seed: u64) -> Self {
        Worker {
            id,
            random: Random::new(seed),
            names: 0,
            ledger: Ledger::default(),
            counts: Counts::default(),
            open: BTreeMap::new(),
        }
    }

    /// Runs random operations on `mount` until `stop` is set. `tree` gives the current paths of the
    /// worker's directories. Fails if no operation succeeded.
    pub fn work(&mut self, mount: &Path, tree: &Tree, stop: &AtomicBool) -> Result<(), String> {
        let own = |name: &str| {
            name == ROOT
                || self
                    .ledger
                    .0
                    .get(name)
                    .is_some_and(|it| !it.contains(&None))
        };
        for (name, path) in tree.paths.iter().filter(|(name, _)| own(name)) {
            // An interrupted rename may have moved the directory since the walk.
            if let Ok(directory) = File::open(mount.join(path)) {
                self.open.insert(name.clone(), directory);
            }
        }
        let before = self.counts.of("operations");
        while !stop.load(Ordering::Relaxed) && !self.open.is_empty() {
            let done = self.step();
            self.counts.add(
                if done {
                    "operations"
                } else {
                    "failed operations"
                },
                1,
            );
            let pause = self.random.between(PAUSE_MS.0, PAUSE_MS.1);
            std::thread::sleep(Duration::from_millis(pause));
        }
        self.open.clear();
        match self.counts.of("operations") > before {
            true => Ok(()),
            false => Err(format!("no operation of worker {} succeeded", self.id)),
        }
    }

    fn step(&mut self) -> bool {
        let is_file = |(id, _): &(&String, &Location)| id.starts_with('f');
        let files = self.ledger.certain().filter(is_file).count();
        match (self.random.below(100), self.pick('f'), self.pick('d')) {
            _ if self.open.len() < DIRECTORIES => self.mkdir(),
            (0..30, Some((id, from)), _) if files > FILES => self.unlink(&id, from),
            (30..65, Some((id, from)), _) => {
                let to = self.new_place('n');
                self.rename(&id, from, to)
            }
            (65..80, _, Some((id, from))) => self.move_directory(&id, from),
            (80..90, Some((id, from)), _) => self.interrupt_rename(&id, from),
            _ => {
                let place = self.new_place('n');
                self.create(place)
            }
        }
    }

    /// Picks a random file (`kind` is `f`) or directory (`d`) whose location is certain and whose
    /// parent is open.
    fn pick(&mut self, kind: char) -> Option<(String, Location)> {
        let fits = |(id, place): &(&String, &Location)| {
            id.starts_with(kind) && self.open.contains_key(&place.directory)
        };
        let all: Vec<_> = self.ledger.certain().filter(fits).collect();
        let (id, place) = all.get(self.random.below(all.len().max(1)))?;
        Some(((*id).clone(), (*place).clone()))
    }

    fn new_name(&mut self, kind: char) -> String {
        self.names += 1;
        format!("{kind}{}-{}", self.id, self.names)
    }

    fn new_place(&mut self, kind: char) -> Location {
        let directory = self.open.keys().nth(self.random.below(self.open.len()));
        Location {
            directory: directory.cloned().unwrap_or_default(),
            name: self.new_name(kind),
        }
    }

    /// Returns a `/proc` path to `place` through its parent's descriptor. The path is also valid in
    /// child processes.
    fn path(&self, place: &Location) -> PathBuf {
        let fd = self.open[&place.directory].as_raw_fd();
        format!("/proc/{}/fd/{fd}/{}", std::process::id(), place.name).into()
    }

    fn record_outcome<T>(
        &mut self,
        id: &str,
        result: &io::Result<T>,
        from: Option<Location>,
        to: Option<Location>,
    ) -> bool {
        let places = match result {
            Ok(_) => vec![to],
            Err(_) => vec![from, to],
        };
        self.ledger.0.insert(id.to_owned(), places);
        result.is_ok()
    }

    /// Creates a directory in the root, whose entries are spread over the replica sets. Returns
    /// whether that succeeded.
    fn mkdir(&mut self) -> bool {
        let mut place = self.new_place('d');
        if self.open.contains_key(ROOT) {
            ROOT.clone_into(&mut place.directory);
        }
        let (id, path) = (place.name.clone(), self.path(&place));
        let created = std::fs::create_dir(&path).and_then(|()| File::open(&path));
        let is_created = self.record_outcome(&id, &created, None, Some(place));
        self.open.extend(created.map(|directory| (id, directory)));
        is_created
    }

    fn create(&mut self, place: Location) -> bool {
        let id = self.new_name('f');
        let written = File::create_new(self.path(&place)).and_then(|mut file| {
            file.write_all(&content(&id))?;
            file.sync_all()
        });
        self.record_outcome(&id, &written, None, Some(place))
    }

    fn unlink(&mut self, id: &str, from: Location) -> bool {
        let removed = std::fs::remove_file(self.path(&from));
        self.record_outcome(id, &removed, Some(from), None)
    }

    fn rename(&mut self, id: &str, from: Location, to: Location) -> bool {
        match std::fs::rename(self.path(&from), self.path(&to)) {
            // The target is inside the directory being moved.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => true,
            renamed => self.record_outcome(id, &renamed, Some(from), Some(to)),
        }
    }

    fn move_directory(&mut self, id: &str, from: Location) -> bool {
        let to = Location {
            name: id.to_owned(),
            ..self.new_place('n')
        };
        to == from || self.rename(id, from, to)
    }

    /// Kills `mv` at a random point during a rename, then creates a file under the target name. If
    /// that create succeeds, the rename must never replace the file. Returns whether the rename or
    /// the create succeeded.
    fn interrupt_rename(&mut self, id: &str, from: Location) -> bool {
        let to = self.new_place('n');
        let mut command = Command::new("mv");
        command.arg("-T").args([self.path(&from), self.path(&to)]);
        let mut mv = RunningCommand::start(command);
        // Kill it early, or after it has been blocked on a replica set for a while.
        let kill_after_ms = match self.random.chance(30) {
            true => self.random.between(0, 6),
            false => self.random.between(100, 1_000),
        };
        for _ in 0..kill_after_ms {
            if mv.is_running() {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        if mv.is_running() {
            signal_process(mv.pid(), Signal::KILL);
        }
        let status = mv.finish(SETTLE_TIMEOUT).status;
        let moved = status
            .success()
            .then_some(())
            .ok_or(io::ErrorKind::Interrupted.into());
        if self.record_outcome(id, &moved, Some(from), Some(to.clone())) {
            return true;
        }
        self.counts
            .add("killed callers", u64::from(status.code().is_none()));
        self.create(to)
    }
}
