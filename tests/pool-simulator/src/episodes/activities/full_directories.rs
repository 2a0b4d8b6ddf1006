//! Names are created, linked and renamed between replica sets, while some disks cannot grow one class of directories.
//! A refused call must end, change nothing and cost no replica.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use mortar_common::FsError;

use crate::episodes::excuses::Excuses;
use crate::kernel::{App, Failed};
use crate::os::Host;
use crate::os::disk::{self, Disk};
use crate::os::scheduler::sleep;
use crate::pool::eventually;
use crate::random::Random;
use crate::world::World;

const NAMES: [&str; 6] = ["file", "dir", "link", "x", "y", "z"];
const CALLS: usize = 24;
/// The directory of a brick that lists its directories with entries in other sets.
const POINTER_LIST: &str = ".mortar-pointers";

/// The directories on the bricks that are full.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Class {
    /// Those that users see.
    Users,
    /// Those with the entries of a user's directory whose objects are in other sets.
    Pointers,
    PointerList,
    /// Those with the objects whose entries are in other sets.
    Links,
}

pub struct FullDirectories {
    app: App,
    observer: App,
    class: Class,
    /// Each directory with its replica set.
    dirs: Vec<(String, u32)>,
    /// Those of them that have had an entry in another set.
    listed: BTreeSet<String>,
    /// The inode number at each path.
    names: BTreeMap<String, u64>,
    random: Random,
}

fn parent_of(path: &str) -> &str {
    path.rsplit_once('/').expect("the path is absolute").0
}

fn subdirectories(path: &PathBuf) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries
        .filter(|it| it.metadata().is_ok_and(|it| it.is_dir()))
        .map(|it| it.path())
}

impl FullDirectories {
    /// Creates a directory in each of the first `sets`, and fills the `class`. A `logging` mount makes the calls, if given.
    pub fn prepare(
        world: &World,
        (class, sets): (Class, usize),
        logging: Option<App>,
        mut random: Random,
    ) -> Self {
        // The third mount may be that of a subdirectory.
        let [app, observer, _] = world.apps();
        let dirs = Vec::from_iter((0..3).map(|it| {
            let (set, prefix) = (it % sets as u32, format!("/full-{:x}-", random.next()));
            (
                world.create_in(set, &prefix, |path| app.mkdir(path).unwrap()),
                set,
            )
        }));
        let mut new = FullDirectories {
            observer: logging.clone().unwrap_or(observer),
            app: logging.unwrap_or(app.clone()),
            class,
            dirs,
            listed: BTreeSet::new(),
            names: BTreeMap::new(),
            random,
        };
        new.populate(world, &app).unwrap();
        world.sync_disks();
        let mut hosts = world.pool.brick_hosts.to_vec();
        hosts.retain(|_| new.random.percent(65));
        for path in new.on_bricks(world) {
            disk::enlarge_directory(&path);
            if hosts
                .iter()
                .any(|it: &Host| path.starts_with(Disk(*it).path()))
            {
                disk::fill_directory(&path);
            }
        }
        new
    }

    fn populate(&mut self, world: &World, app: &App) -> Result<(), Failed> {
        for (dir, _) in &self.dirs {
            app.store(&format!("{dir}/file"), b"data")?;
            app.mkdir(&format!("{dir}/dir"))?;
        }
        let next_file = |at: usize| format!("{}/file", self.dirs[(at + 1) % self.dirs.len()].0);
        // Mortar's own directories have become large by entries in other sets, long before they are full.
        for _ in 0..2 {
            for (dir, set) in &self.dirs {
                let scratch =
                    world.create_in(*set, &format!("{dir}-scratch"), |it| app.mkdir(it).unwrap());
                if let Some((_, far)) = self.dirs.iter().find(|it| it.1 != *set) {
                    let file = world.create_in(*far, &format!("{dir}-file"), |it| {
                        app.store(it, b"").unwrap()
                    });
                    app.link(&file, &format!("{scratch}/link"))
                        .and_then(|()| app.remove(&file))?;
                }
                app.empty(&scratch).and_then(|()| app.remove(&scratch))?;
            }
            self.on_bricks(world)
                .iter()
                .for_each(|it| disk::enlarge_directory(it));
        }
        for (at, (dir, set)) in self.dirs.iter().enumerate() {
            if self.random.percent(80) {
                app.link(&next_file(at), &format!("{dir}/link"))?;
            }
            for path in app.list(dir)?.iter().map(|it| format!("{dir}/{it}")) {
                self.listed
                    .extend((world.set_of(&path) != *set).then(|| dir.clone()));
                self.names.insert(path.clone(), app.stat(&path)?.ino);
            }
        }
        Ok(())
    }

    /// Returns the directories of the class on all bricks.
    fn on_bricks(&self, world: &World) -> Vec<PathBuf> {
        let bricks = world.pool.brick_paths().into_iter();
        let mut found = match self.class {
            Class::Users => Vec::from_iter(self.dirs.iter().flat_map(|it| world.places_of(&it.0))),
            Class::PointerList => Vec::from_iter(bricks.map(|it| it.join(POINTER_LIST))),
            Class::Pointers => {
                let all = bricks.flat_map(|it| subdirectories(&it.join(POINTER_LIST)));
                Vec::from_iter(all.filter(|it| it.join("link").is_symlink()))
            }
            Class::Links => {
                let name_of = |it: &PathBuf| it.file_name().unwrap().to_string_lossy().into_owned();
                let tops = bricks.flat_map(|it| subdirectories(&it));
                let tops =
                    Vec::from_iter(tops.filter(|it| name_of(it).starts_with(".mortar-set-")));
                let groups = tops.iter().flat_map(subdirectories);
                Vec::from_iter(
                    groups
                        .filter(|it| name_of(it).len() == 2)
                        .chain(tops.clone()),
                )
            }
        };
        found.retain(|it| it.is_dir());
        found
    }

    pub fn run(&self, world: &World, excuses: &Excuses) {
        let (mut names, mut random) = (self.names.clone(), self.random.clone());
        for _ in (0..CALLS).take_while(|_| excuses.losses().is_empty()) {
            if let Err(failed) = self.make_call(world, excuses, &mut names, &mut random) {
                assert!(!excuses.losses().is_empty(), "{failed:?}");
            }
        }
    }

    fn make_call(
        &self,
        world: &World,
        excuses: &Excuses,
        names: &mut BTreeMap<String, u64>,
        random: &mut Random,
    ) -> Result<(), Failed> {
        let all = self
            .dirs
            .iter()
            .flat_map(|dir| NAMES.map(|it| format!("{}/{it}", dir.0)));
        let to = random.any(all.filter(|it| !names.contains_key(it)));
        let (Some(to), Some(from)) = (to, random.any(names.keys().cloned())) else {
            return Ok(());
        };
        let (app, ino) = (&self.app, names[&from]);
        world.wait_until_current(app);
        // After a recall, only a listing tells a logging mount which names are free.
        app.list(parent_of(&to))?;
        let before = app.stat(&from)?;
        let is_dir = before.file_type() == libc::S_IFDIR;
        let (choice, whiteout) = (random.below(12), libc::RENAME_WHITEOUT);
        let outcome = excuses.timed(world, app.host(), || match choice {
            0 => app.remove(&from),
            1 | 2 => app.store(&to, b""),
            3 => app.mkdir(&to),
            4..7 if !is_dir => app.link(&from, &to),
            4..9 => app.rename(&from, &to),
            _ => app.rename_with(&from, &to, whiteout),
        });
        let is_refused = match outcome {
            Err(failed) if failed.error == FsError::NoSpace && choice > 0 => true,
            other => other.map(|()| false)?,
        };
        // The kernel keeps the dentries of a rename that has failed, until they expire.
        if is_refused && choice >= 9 {
            sleep(Duration::from_secs(1));
        }
        world.wait_until_current(&self.observer);
        let find = |path: &str| match self.observer.stat(path) {
            Err(failed) if failed.error == FsError::NotFound => Ok(None),
            other => other.map(|it| Some(it.ino)),
        };
        let (old, new) = (find(&from)?, find(&to)?);
        if is_refused && !is_dir && old.is_some() && !excuses.has_pauses() {
            let links = self.observer.stat(&from)?.nlink;
            assert!(
                links <= before.nlink,
                "a refused call has added a link to {from}"
            );
        }
        let is_between_sets = self.set_of(&from) != self.set_of(&to);
        let is_expected = match choice {
            // docs/reference/corner-cases.md: a rename into another set creates its whiteout last.
            9.. if is_refused && is_between_sets && old.is_none() => new == Some(ino),
            _ if is_refused => (old, new) == (Some(ino), None),
            0 => (old, new) == (None, None),
            1..4 => old == Some(ino) && new.is_some(),
            4..7 if !is_dir => (old, new) == (Some(ino), Some(ino)),
            4..9 => (old, new) == (None, Some(ino)),
            _ => old.is_some_and(|it| it != ino) && new == Some(ino),
        };
        let has_cause = self.class != Class::PointerList
            || !self.listed.contains(parent_of(&to))
            || !self.listed.contains(parent_of(&from));
        assert!(
            is_expected && (has_cause || !is_refused) || !excuses.losses().is_empty(),
            "with full {:?}, call {choice} from {from} to {to} has left {old:?} and {new:?} of {ino}; refused: {is_refused}",
            self.class
        );
        for (path, ino) in [(from, old), (to, new)] {
            names.remove(&path);
            names.extend(ino.map(|it| (path, it)));
        }
        Ok(())
    }

    fn set_of(&self, path: &str) -> Option<u32> {
        let dir = self.dirs.iter().find(|it| it.0 == parent_of(path));
        dir.map(|it| it.1)
    }

    /// Removes the directories.
    pub fn conclude(self, world: &World) {
        let [app, ..] = world.apps();
        for (dir, _) in &self.dirs {
            eventually("a full directory is removed", || {
                app.empty(dir).and_then(|()| app.remove(dir))
            });
        }
        eventually("the removals are synced", || app.fsync_dir(""));
    }
}
