//! Changes and reads a directory tree, one call at a time, each on a random mount. Every call must see
//! the effect of all earlier ones.

use std::collections::BTreeMap;
use std::time::Duration;

use mortar_common::FsError;

use super::{check_mix, content, difference};
use crate::checker::{Anomaly, Excuse, ensure};
use crate::kernel::{App, Failed, File};
use crate::maintenance::Task;
use crate::os::Host;
use crate::os::network;
use crate::os::scheduler::{now, true_time};
use crate::pauses;
use crate::plan::{FULL, Part, WRITE_BEHIND};
use crate::random::Random;
use crate::world::World;

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
const DEPTH_MAX: usize = 5;
const OPEN_FILES_MAX: usize = 4;
const FILE_BYTES_MAX: u64 = 24_000;
/// How long after a fault the unlinks that it has delayed may still be pending.
const LATE_UNLINK_MAX: Duration = Duration::from_secs(10);
const CALLS_PER_STEP: u32 = 4;
const CLOCK_TOLERANCE_SECS: u64 = 2;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Object {
    Dir,
    /// An index into [`Tree::contents`].
    File(usize),
}

struct Tree<'a> {
    world: &'a World,
    random: &'a mut Random,
    root: &'a str,
    objects: BTreeMap<String, Object>,
    contents: Vec<Vec<u8>>,
    open_files: Vec<OpenFile>,
}

struct OpenFile {
    file: File,
    content: usize,
    /// When a write began that the mount may still have in its buffer, and the file's former contents since then.
    buffered: Option<(Duration, Vec<Vec<u8>>)>,
}

pub fn run(world: &World, root: &str, random: &mut Random) -> Result<(), Anomaly> {
    world.any_app(random).mkdir(root)?;
    let objects = BTreeMap::from([(root.to_owned(), Object::Dir)]);
    let mut tree = Tree {
        world,
        random,
        root,
        objects,
        contents: Vec::new(),
        open_files: Vec::new(),
    };
    tree.run()
}

impl Tree<'_> {
    fn run(&mut self) -> Result<(), Anomaly> {
        let first_began = now();
        while self.world.pause(self.random) && !self.world.checker.has_loss_ended_since(first_began)
        {
            let app = self.world.any_app(self.random);
            let (existing, any) = (self.existing_path(), self.any_path());
            let (began, mut host) = (now(), app.host());
            match self.random.below(16) {
                0 | 1 => self.create(&app, any)?,
                2 => self.rename(&app, &existing, any)?,
                3 => self.link(&app, &existing, any)?,
                4 => self.remove(&app, &existing)?,
                5 => self.verify(&app, &any)?,
                6..9 => self.verify(&app, &existing)?,
                9 | 10 => self.open(&app, &existing)?,
                _ => {
                    if let Some(at) = self.random.any(0..self.open_files.len()) {
                        host = self.open_files[at].file.app.host();
                        self.use_open_file(at)?;
                    }
                }
            }
            self.check_pause(host, began)?;
        }
        for path in self.objects.clone().keys() {
            let app = self.world.any_app(self.random);
            self.verify(&app, path)?;
        }
        Ok(())
    }

    /// Returns the error of a descriptor whose dropped or late buffered writes explain that the file `index` has the
    /// content `seen`. Each byte must then be one that the file had since those writes began.
    fn explain(&self, index: usize, seen: &[u8]) -> Option<Failed> {
        self.open_files
            .iter()
            .filter(|it| it.content == index)
            .find_map(|open| {
                let (host, (since, older)) = (open.file.app.host(), open.buffered.as_ref()?);
                let versions = Vec::from_iter(
                    older
                        .iter()
                        .chain([&self.contents[index]])
                        .map(Vec::as_slice),
                );
                let is_excused = self
                    .world
                    .checker
                    .applied_since(Excuse::Eviction(host), *since);
                (is_excused && check_mix(seen, &versions).is_ok()).then(|| Failed {
                    call: format!("a buffered write to {}", open.file.name),
                    error: FsError::Io,
                    host,
                    since: *since,
                })
            })
    }

    /// Must precede each change of the file `index`.
    fn keep_version(&mut self, index: usize) {
        let of_file = self.open_files.iter_mut().filter(|it| it.content == index);
        for (_, older) in of_file.filter_map(|it| it.buffered.as_mut()) {
            older.push(self.contents[index].clone());
        }
    }

    /// Checks the duration of the step that `host` has begun at `began`.
    fn check_pause(&self, host: Host, began: Duration) -> Result<(), Anomaly> {
        let (checker, took) = (&self.world.checker, now() - began);
        let has_applied = |it: Excuse| checker.applied_since(it, began);
        let unbounded = [
            Excuse::Eviction(host),
            Excuse::Outage(host),
            Excuse::NoSpace,
            Excuse::CrashLoop,
        ];
        let mut limit = checker.pauses.limit(host, began) + self.world.pause_of_handovers(began);
        let plan = &self.world.plan;
        let migrations = [Task::Resize, Task::Rebalance].map(Part::Maintenance);
        if migrations.iter().any(|it| plan.has(it)) {
            let round_trips = match plan.has(&Part::Snapshots) {
                true => pauses::ROUND_TRIPS_OF_CUTOVER_WITH_HISTORY,
                false => pauses::ROUND_TRIPS_OF_CUTOVER,
            };
            limit += round_trips * network::round_trip();
        }
        // A step has several calls, and each may wait for a lease.
        limit += u32::from(has_applied(Excuse::SilentClient))
            * CALLS_PER_STEP
            * self.world.pause_of_silent_client();
        ensure!(
            took <= limit || unbounded.into_iter().any(has_applied),
            "a step on {host:?} took {took:?}, but may take only {limit:?}"
        );
        Ok(())
    }

    fn existing_path(&mut self) -> String {
        self.random.any(self.objects.keys().cloned()).unwrap()
    }

    /// Returns a path in an existing directory.
    fn any_path(&mut self) -> String {
        let dirs = self
            .objects
            .iter()
            .filter(|it| *it.1 == Object::Dir && it.0.matches('/').count() < DEPTH_MAX);
        format!(
            "{}/{}",
            self.random.any(dirs).unwrap().0,
            self.random.pick(&NAMES)
        )
    }

    fn below(&self, dir: &str) -> Vec<String> {
        let prefix = format!("{dir}/");
        Vec::from_iter(
            self.objects
                .keys()
                .filter_map(|it| it.strip_prefix(&prefix))
                .map(str::to_owned),
        )
    }

    fn links_of(&self, content: usize) -> u32 {
        self.objects
            .values()
            .filter(|it| **it == Object::File(content))
            .count() as u32
    }

    fn create(&mut self, app: &App, path: String) -> Result<(), Anomaly> {
        let (began, began_secs) = (now(), true_time().as_secs());
        let data = content(
            self.random.next(),
            self.random.within(0..FILE_BYTES_MAX) as usize,
        );
        let index = match self.objects.get(&path) {
            Some(Object::Dir) => return Ok(()),
            Some(Object::File(index)) => *index,
            None if self.random.percent(30) => {
                app.mkdir(&path)?;
                self.objects.insert(path, Object::Dir);
                return Ok(());
            }
            None => self.contents.len(),
        };
        self.keep_version(index);
        app.store(&path, &data)?;
        self.objects.insert(path.clone(), Object::File(index));
        if index < self.contents.len() {
            self.contents[index] = data;
            return Ok(());
        }
        self.contents.push(data);
        let mtime = app.stat(&path)?.mtime.secs as u64;
        let expected =
            began_secs - CLOCK_TOLERANCE_SECS..=true_time().as_secs() + CLOCK_TOLERANCE_SECS;
        let is_excused = [Excuse::WrongTimes, Excuse::Eviction(app.host())]
            .iter()
            .any(|it| self.world.checker.applied_since(*it, began));
        ensure!(
            expected.contains(&mtime) || is_excused,
            "{path} has mtime {mtime}, not {expected:?}"
        );
        Ok(())
    }

    fn rename(&mut self, app: &App, from: &str, to: String) -> Result<(), Anomaly> {
        let object = self.objects[from];
        let is_possible = match (object, self.objects.get(&to)) {
            (Object::Dir, None | Some(Object::Dir)) => {
                self.below(&to).is_empty() && !to.starts_with(from)
            }
            (Object::File(_), None) => true,
            (Object::File(own), Some(Object::File(other))) => own != *other,
            (Object::Dir, Some(Object::File(_))) | (Object::File(_), Some(Object::Dir)) => false,
        };
        if is_possible {
            app.rename(from, &to)?;
            for rest in self.below(from) {
                let moved = self.objects.remove(&format!("{from}/{rest}")).unwrap();
                self.objects.insert(format!("{to}/{rest}"), moved);
            }
            self.objects.remove(from);
            self.objects.insert(to, object);
        }
        Ok(())
    }

    fn link(&mut self, app: &App, from: &str, to: String) -> Result<(), Anomaly> {
        if self.objects[from] != Object::Dir && !self.objects.contains_key(&to) {
            app.link(from, &to)?;
            self.objects.insert(to, self.objects[from]);
        }
        Ok(())
    }

    fn remove(&mut self, app: &App, path: &str) -> Result<(), Anomaly> {
        if !self.below(path).is_empty() {
            return expect_error(app.remove(path), FsError::NotEmpty, path);
        }
        if path != self.root {
            app.remove(path)?;
            self.objects.remove(path);
        }
        Ok(())
    }

    fn verify(&mut self, app: &App, path: &str) -> Result<(), Anomaly> {
        match self.objects.get(path) {
            None => expect_error(app.stat(path), FsError::NotFound, path),
            Some(Object::Dir) => {
                let (seen, mut expected) = (app.list(path)?, self.below(path));
                expected.retain(|it| !it.contains('/'));
                ensure!(
                    seen == expected,
                    "{:?} listed {seen:?} in {path}, not {expected:?}",
                    app.host()
                );
                Ok(())
            }
            Some(Object::File(index)) => self.verify_file(&app.open(path, libc::O_RDONLY)?, *index),
        }
    }

    fn verify_file(&self, file: &File, index: usize) -> Result<(), Anomaly> {
        let (seen, expected, host) = (file.read()?, &self.contents[index], file.app.host());
        if let Some(failed) = self.explain(index, &seen).filter(|_| seen != *expected) {
            return Err(failed.into());
        }
        ensure!(
            seen == *expected,
            "{host:?} read {} in {}",
            difference(&seen, expected),
            file.name
        );
        let mut attrs = file.stat()?;
        if (attrs.nlink, self.links_of(index)) == (1, 0) && self.flush_logs_except(host)? {
            // docs/reference/caching-and-locks.md: the link count follows a logged unlink late.
            attrs = file.stat()?;
        }
        let (seen, expected) = (
            (attrs.size, attrs.nlink),
            (expected.len() as u64, self.links_of(index)),
        );
        // docs/reference/posix.md: if a host fails during an unlink, the link is counted a little longer.
        let since = now() - LATE_UNLINK_MAX;
        let may_lag = self.world.checker.applied_since(Excuse::Degraded, since);
        ensure!(
            seen == expected || may_lag && seen.0 == expected.0 && seen.1 > expected.1,
            "{host:?} saw size and links {seen:?} of {}, not {expected:?}",
            file.name
        );
        Ok(())
    }

    /// Flushes the change logs of the other mounts. Returns whether any mount has one.
    fn flush_logs_except(&self, host: Host) -> Result<bool, Failed> {
        let mounts = std::iter::zip(self.world.apps(), &self.world.plan.mount_options);
        let logging = Vec::from_iter(mounts.filter(|it| it.0.host() != host && *it.1 == FULL));
        logging.iter().try_for_each(|it| it.0.fsync_dir(""))?;
        Ok(!logging.is_empty())
    }

    fn open(&mut self, app: &App, path: &str) -> Result<(), Anomaly> {
        if let Object::File(content) = self.objects[path] {
            let file = app.open(
                path,
                self.random
                    .pick(&[libc::O_RDONLY, libc::O_RDWR, libc::O_RDWR]),
            )?;
            self.open_files.push(OpenFile {
                file,
                content,
                buffered: None,
            });
        }
        if self.open_files.len() > OPEN_FILES_MAX {
            let at = self.random.below(self.open_files.len());
            self.open_files.swap_remove(at).file.close()?;
        }
        Ok(())
    }

    fn use_open_file(&mut self, at: usize) -> Result<(), Anomaly> {
        self.world.wait_until_current(&self.open_files[at].file.app);
        if !self.open_files[at].file.is_writable() || self.random.percent(30) {
            return self.verify_file(&self.open_files[at].file, self.open_files[at].content);
        }
        self.keep_version(self.open_files[at].content);
        let OpenFile {
            file,
            content: index,
            buffered,
        } = &mut self.open_files[at];
        let data = &mut self.contents[*index];
        let (offset, len) = (
            self.random.within(0..FILE_BYTES_MAX),
            self.random.within(1..6_000),
        );
        let (start, end) = (offset as usize, (offset + len) as usize);
        match self.random.below(8) {
            0 => {
                file.truncate(offset)?;
                data.resize(start, 0);
            }
            1 => {
                file.fallocate(
                    libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
                    offset,
                    len,
                )?;
                data.iter_mut().take(end).skip(start).for_each(|it| *it = 0);
            }
            2 => {
                file.fsync()?;
                *buffered = None;
            }
            choice => {
                // As `rsync --inplace` and `cp -p` do.
                let mtime = (choice == 3)
                    .then(|| file.stat())
                    .transpose()?
                    .map(|it| it.mtime);
                if self.world.plan.has(&Part::VolumeOption(WRITE_BEHIND)) {
                    buffered.get_or_insert_with(|| (now(), vec![data.clone()]));
                }
                let bytes = content(self.random.next(), end - start);
                file.write(offset, &bytes)?;
                data.resize(data.len().max(end), 0);
                data[start..end].copy_from_slice(&bytes);
                if let Some(mtime) = mtime {
                    file.set_mode(self.random.pick(&[0o644, 0o600]))?;
                    file.set_mtime(mtime)?;
                }
            }
        }
        Ok(())
    }
}

fn expect_error<T>(result: Result<T, Failed>, error: FsError, path: &str) -> Result<(), Anomaly> {
    match result {
        Ok(_) => Err(Anomaly::Wrong(format!(
            "a call on {path} succeeded instead of failing with {error:?}"
        ))),
        Err(failed) if failed.error == error => Ok(()),
        Err(failed) => Err(failed.into()),
    }
}
