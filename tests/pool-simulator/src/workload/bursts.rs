//! A mount with `write-behind=full` changes a tree in bursts. It and the other mounts must see each change at once.
//! If it loses its log or a buffer, it must fail, and the volume must have a state from after the last fsync.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fuse_client::cache::{Attrs, Timestamp};
use mortar_common::FsError;

use super::content;
use crate::checker::{Anomaly, Excuse, ensure};
use crate::kernel::{App, Failed, File};
use crate::os::incidents::has_handed_over_since;
use crate::os::scheduler::{now, sleep};
use crate::plan::{CLIENTS, FULL, Part};
use crate::pool::eventually;
use crate::random::Random;
use crate::world::World;

const PATHS_MAX: usize = 25;
const NAMES: u64 = 8;
const JOURNALS: u64 = 2;
/// How many mounts one run may use up.
const MOUNTS_MAX: usize = 4;
const TIMEOUTS: &str = "attribute-timeout=1,entry-timeout=1";
/// A mount returns its idle delegations within this time.
const IDLE_TIME: Duration = Duration::from_millis(1_500);
/// The longest delay that a mount may cause by not sending its changes.
const STALL_MAX: Duration = Duration::from_secs(40);

/// By path, the content of a file, or `None` for a directory.
type Tree = BTreeMap<String, Option<Arc<Vec<u8>>>>;

pub struct Bursts<'a> {
    world: &'a World,
    pub root: String,
    writer: App,
    tree: Tree,
    /// The states since the last fsync.
    unsynced: Vec<Tree>,
    /// By path, the files that the writer keeps open across its other changes. Their writes are buffered.
    journals: BTreeMap<String, File>,
}

pub fn run(world: &World, root: &str, random: &mut Random) -> Result<(), Anomaly> {
    let host = random.pick(&CLIENTS);
    let mount = |options: &str| {
        App::new(&eventually("the volume can be mounted", || {
            world.pool.mount_with(host, "/v", options)
        }))
    };
    let observer = mount(TIMEOUTS);
    for number in 0..MOUNTS_MAX {
        let (began, writer) = (now(), mount(FULL));
        let root = format!("{root}-{number}");
        if run_mount(world, [&writer, &observer], &root, began, random)? == Ending::Recovered {
            break;
        }
    }
    if !world.pause(random) && random.percent(25) {
        stall(world, &mount(FULL), &format!("{root}-stalled"), random)?;
    }
    Ok(())
}

/// Why the work on one mount has ended.
#[derive(PartialEq)]
enum Ending {
    /// The history is over.
    Recovered,
    /// The mount has lost changes, and must be replaced.
    Failed,
}

/// Works on one tree after another, with a `writer` that was mounted at `began`.
fn run_mount(
    world: &World,
    [writer, observer]: [&App; 2],
    root: &str,
    began: Duration,
    random: &mut Random,
) -> Result<Ending, Anomaly> {
    let may_crash = random.percent(50);
    if may_crash {
        writer.mount.allow_kills();
    }
    let has_failed = || {
        let excuses = [
            Excuse::Eviction(writer.host()),
            Excuse::Outage(writer.host()),
            Excuse::NoSpace,
        ];
        let is_excused = |it: &Excuse| world.checker.applied_since(*it, began);
        excuses.iter().any(is_excused) && writer.fsync_dir("").is_err()
    };
    for root in (0..).map(|it| format!("{root}-{it}")) {
        let mut bursts = match Bursts::new(world, writer, &root) {
            Err(_) if has_failed() => return Ok(Ending::Failed),
            created => created?,
        };
        let outcome =
            bursts
                .run(observer, random)
                .and_then(|()| match may_crash && random.percent(50) {
                    true => bursts.crash(random),
                    false => Ok(()),
                });
        match outcome {
            Err(anomaly) if has_failed() => {
                tracing::info!("the mount has lost changes: {anomaly:?}");
                bursts.journals.clear();
                bursts.verify_loss(&world.any_app(random))?;
                return Ok(Ending::Failed);
            }
            outcome => outcome?,
        }
        if !world.pause(random) {
            break;
        }
    }
    Ok(Ending::Recovered)
}

/// Checks that a `writer` whose large packets are lost delays another mount only for a bounded time.
fn stall(world: &World, writer: &App, root: &str, random: &mut Random) -> Result<(), Anomaly> {
    let (other, path) = (world.any_app(random), format!("{root}/file"));
    writer.mkdir(root)?;
    writer.list(root)?;
    let file = writer.open(&path, libc::O_CREAT | libc::O_WRONLY)?;
    // After a sync, the write is buffered instead of logged.
    if random.percent(50) {
        file.fsync().and_then(|()| file.write(0, b"0"))?;
    }
    let narrow = writer.mount.drop_large_packets();
    std::thread::scope(|scope| {
        // The write blocks if it is neither.
        scope.spawn(|| drop(file.write(0, &[1; 5_000])));
        sleep(Duration::from_millis(100));
        let (seen, began) = (scope.spawn(|| drop(other.stat(&path))), now());
        // A new primary starts that time anew.
        let deadline = || began + STALL_MAX * (1 + u32::from(has_handed_over_since(began)));
        while !seen.is_finished() && now() < deadline() {
            sleep(Duration::from_millis(100));
        }
        let has_ended = seen.is_finished();
        drop(narrow);
        ensure!(has_ended, "a stalled mount blocks {path} without a limit");
        Ok(())
    })
}

/// Returns the attributes that must not change when a batch is applied.
fn essence(attrs: Attrs) -> impl PartialEq + std::fmt::Debug {
    (
        attrs.ino,
        attrs.mode,
        attrs.uid,
        attrs.gid,
        (attrs.file_type() == libc::S_IFREG).then_some((attrs.size, attrs.mtime)),
    )
}

impl<'a> Bursts<'a> {
    pub fn new(world: &'a World, app: &App, root: &str) -> Result<Self, Failed> {
        app.mkdir(root).and_then(|()| app.fsync_dir(root))?;
        let tree = Tree::from([(root.to_owned(), None)]);
        Ok(Bursts {
            world,
            root: root.to_owned(),
            writer: app.clone(),
            unsynced: vec![tree.clone()],
            tree,
            journals: BTreeMap::new(),
        })
    }

    fn run(&mut self, observer: &App, random: &mut Random) -> Result<(), Anomaly> {
        let writer = &self.writer.clone();
        // A recalled directory is not delegated for a while, so the other mounts look only at the end.
        while self.world.pause(random) {
            let longest = random.pick(&[3, 10, 40]);
            (0..random.within(1..longest)).try_for_each(|_| self.change(writer, random))?;
            let path = random.any(self.tree.keys()).unwrap().clone();
            match random.below(24) {
                0 => self.verify(writer)?,
                1 | 2 => self.sync(writer)?,
                3 => {
                    self.close_journals()?;
                    let other = self.world.any_app(random);
                    let seen = [essence(writer.stat(&path)?), essence(other.stat(&path)?)];
                    ensure!(seen[0] == seen[1], "two mounts see {path} as {seen:?}");
                    self.verify(&other)?;
                    self.sync(writer)?;
                    self.change(&other, random)?;
                    self.verify(writer)?;
                    return Ok(());
                }
                4 if self.tree[&path].is_some() => {
                    return self.replace_cached(observer, &path, random);
                }
                _ => self.verify_path(writer, &path)?,
            }
        }
        self.close_journals()?;
        self.verify(&self.world.any_app(random))
    }

    /// Precedes the reads of other mounts, which may pass over the buffers of a stalled client.
    pub fn close_journals(&mut self) -> Result<(), Failed> {
        let journals = std::mem::take(&mut self.journals);
        journals.into_values().try_for_each(File::close)
    }

    /// Replaces the file `path`, whose name `observer` caches without a lease.
    fn replace_cached(
        &mut self,
        observer: &App,
        path: &str,
        random: &mut Random,
    ) -> Result<(), Anomaly> {
        let (writer, temporary) = (&self.writer.clone(), format!("{path}.part"));
        self.close_journals()?;
        sleep(IDLE_TIME);
        observer.stat(path)?;
        writer.list(path.rsplit_once('/').unwrap().0)?;
        self.create(writer, &temporary, random)?;
        self.rename(writer, &temporary, path)?;
        let seen = Some(Arc::new(observer.load(path)?));
        ensure!(seen == self.tree[path], "the replaced {path} was opened");
        Ok(())
    }

    /// Kills the client in the middle of a burst. Nothing may be missing.
    fn crash(&mut self, random: &mut Random) -> Result<(), Anomaly> {
        let writer = &self.writer.clone();
        // A delayed request of the dead client would change the tree while it is read.
        if self.world.checker.applies(Excuse::Eviction(writer.host())) {
            return Ok(());
        }
        (0..random.within(1..30)).try_for_each(|_| self.change(writer, random))?;
        (0..random.below(4)).try_for_each(|_| self.append(random))?;
        sleep(random.millis(0..15));
        writer.mount.kill_client();
        writer.mount.restart_client();
        // Like a shell, this ignores the results of close(2).
        self.journals.clear();
        self.sync(writer)?;
        self.verify(writer)
    }

    /// Extends a file that stays open.
    fn append(&mut self, random: &mut Random) -> Result<(), Failed> {
        let path = format!("{}/journal{}", self.root, random.within(0..JOURNALS));
        if !self.journals.contains_key(&path) {
            if !self.tree.contains_key(&path) {
                self.expect(None, Some((&path, Some(Arc::default()))));
            }
            let file = self.writer.open(&path, libc::O_CREAT | libc::O_WRONLY)?;
            self.journals.insert(path.clone(), file);
        }
        let old = self.tree[&path].clone().unwrap();
        let record = content(random.next(), random.within(1..20) as usize);
        self.expect(
            None,
            Some((&path, Some(Arc::new([&old[..], &record].concat())))),
        );
        self.journals[&path].write(old.len() as u64, &record)
    }

    pub fn sync(&mut self, app: &App) -> Result<(), Failed> {
        app.fsync_dir(&self.root)
            .map(|()| self.unsynced = vec![self.tree.clone()])
    }

    /// Must precede the call, which may take effect although it fails.
    fn expect(&mut self, removed: Option<&str>, added: Option<(&str, Option<Arc<Vec<u8>>>)>) {
        removed.map(|it| self.tree.remove(it));
        self.tree.extend(added.map(|it| (it.0.to_owned(), it.1)));
        self.unsynced.push(self.tree.clone());
    }

    /// Lets the writer create the directory `name` in the root.
    pub fn mkdir(&mut self, name: &str) -> Result<(), Failed> {
        let path = format!("{}/{name}", self.root);
        self.expect(None, Some((&path, None)));
        self.writer.mkdir(&path)
    }

    /// Lets the writer move the empty directory `from` into the root.
    pub fn adopt_directory(&mut self, from: &str) -> Result<(), Failed> {
        let path = format!("{}{from}", self.root);
        self.expect(None, Some((&path, None)));
        self.writer.rename(from, &path)?;
        self.writer.list(&path).map(drop)
    }

    /// Lets the writer create a file in any directory.
    pub fn create_any(&mut self, random: &mut Random) -> Result<(), Failed> {
        let directories = self.tree.iter().filter(|it| it.1.is_none());
        let directory = random.any(directories).map_or(&self.root, |it| it.0);
        let path = format!("{directory}/{:x}", random.next());
        self.create(&self.writer.clone(), &path, random)
    }

    /// Lets the writer give a file a new name in the root. The tree must have a file, and none may be open.
    pub fn rename_any(&mut self, random: &mut Random) -> Result<(), Failed> {
        let files = self.tree.iter().filter(|it| it.1.is_some());
        let old = random.any(files).expect("the tree has a file").0.clone();
        let new = format!("{}/{:x}", self.root, random.next());
        self.rename(&self.writer.clone(), &old, &new)
    }

    pub fn change(&mut self, app: &App, random: &mut Random) -> Result<(), Anomaly> {
        let (old, value) = random
            .any(&self.tree)
            .map(|it| (it.0.clone(), it.1.clone()))
            .unwrap();
        if Arc::ptr_eq(&app.mount, &self.writer.mount) && random.percent(15) {
            return Ok(self.append(random)?);
        }
        if self.journals.contains_key(&old) {
            return Ok(());
        }
        let directory = random
            .any(self.tree.iter().filter(|it| it.1.is_none()))
            .unwrap()
            .0;
        let new = format!("{directory}/{}", random.within(0..NAMES));
        let (is_free, is_directory) = (
            !self.tree.contains_key(&new),
            self.tree.get(&new) == Some(&None),
        );
        match random.below(if self.tree.len() < PATHS_MAX { 10 } else { 4 }) {
            0 if value.is_some() && !is_directory && old != new => self.rename(app, &old, &new)?,
            1..4 if old != self.root
                && !self
                    .tree
                    .keys()
                    .any(|it| it.starts_with(&format!("{old}/"))) =>
            {
                self.expect(Some(&old), None);
                app.remove(&old)?;
            }
            1 if old != self.root => match app.remove(&old) {
                Err(failed) if failed.error == FsError::NotEmpty => {}
                outcome => {
                    return outcome
                        .map_err(Anomaly::from)
                        .and(Err(Anomaly::Wrong(format!("{old} was not empty"))));
                }
            },
            4 if is_free => {
                self.expect(None, Some((&new, None)));
                app.mkdir(&new)?;
            }
            5..8 if is_free => self.create(app, &new, random)?,
            8.. if !is_directory => {
                let temporary = format!("{new}.part");
                self.create(app, &temporary, random)?;
                match is_free && random.percent(50) {
                    true => self.link_and_unlink(app, &temporary, &new, random)?,
                    false => self.rename(app, &temporary, &new)?,
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn rename(&mut self, app: &App, from: &str, to: &str) -> Result<(), Failed> {
        self.expect(Some(from), Some((to, self.tree[from].clone())));
        app.rename(from, to)
    }

    /// Gives a file its final name, as git does.
    fn link_and_unlink(
        &mut self,
        app: &App,
        from: &str,
        to: &str,
        random: &mut Random,
    ) -> Result<(), Failed> {
        self.expect(None, Some((to, self.tree[from].clone())));
        app.link(from, to)?;
        if random.percent(25) {
            sleep(random.millis(0..15));
        }
        self.expect(Some(from), None);
        app.remove(from)
    }

    fn create(&mut self, app: &App, path: &str, random: &mut Random) -> Result<(), Failed> {
        let mut data = Vec::new();
        self.expect(None, Some((path, Some(Arc::default()))));
        let file = app.open(path, libc::O_CREAT | libc::O_EXCL | libc::O_WRONLY)?;
        for _ in 0..random.below(5) {
            match random.below(12) {
                0 | 1 => file.set_mode(random.pick(&[0o600, 0o755]))?,
                2 | 3 => file.set_mtime(Timestamp {
                    secs: random.within(0..1 << 30) as i64,
                    nanos: 7,
                })?,
                4 => sleep(random.millis(0..12)),
                choice => {
                    let (at, bytes) = (
                        if choice == 5 { 0 } else { data.len() },
                        content(random.next(), random.within(1..1_000) as usize),
                    );
                    data.splice(at..data.len().min(at + bytes.len()), bytes.iter().copied());
                    self.expect(None, Some((path, Some(Arc::new(data.clone())))));
                    file.write(at as u64, &bytes)?;
                }
            }
        }
        file.close()
    }

    fn verify_path(&self, app: &App, path: &str) -> Result<(), Anomaly> {
        let Some(data) = &self.tree[path] else {
            return Ok(());
        };
        let (predicted, seen) = (app.stat(path)?, app.load(path)?);
        ensure!(
            seen == **data && predicted.size == data.len() as u64,
            "{path} has other content"
        );
        let seen = [essence(predicted), essence(app.stat(path)?)];
        ensure!(seen[0] == seen[1], "{path} has changed: {seen:?}");
        Ok(())
    }

    fn read(&self, app: &App) -> Result<Tree, Failed> {
        let (mut tree, mut left) = (Tree::new(), vec![self.root.clone()]);
        while let Some(path) = left.pop() {
            let value = match app.stat(&path)?.file_type() {
                libc::S_IFDIR => {
                    left.extend(app.list(&path)?.iter().map(|it| format!("{path}/{it}")));
                    None
                }
                _ => Some(Arc::new(app.load(&path)?)),
            };
            tree.insert(path, value);
        }
        Ok(tree)
    }

    pub fn verify(&self, app: &App) -> Result<(), Anomaly> {
        let seen = self.read(app)?;
        let differing = seen
            .keys()
            .chain(self.tree.keys())
            .find(|it| seen.get(*it) != self.tree.get(*it));
        ensure!(
            differing.is_none(),
            "{:?} sees another {differing:?}",
            app.host()
        );
        Ok(())
    }

    /// One replica set has a prefix of the changes. With several, that shows only in each path.
    pub fn verify_loss(&self, app: &App) -> Result<(), Anomaly> {
        // A rename between sets may be unfinished.
        sleep(Duration::from_secs(1));
        let (seen, plan) = (self.read(app)?, &self.world.plan);
        let is_known = |path: &&String| {
            self.unsynced
                .iter()
                .any(|it| it.get(*path) == seen.get(*path))
        };
        let wrong = seen.keys().chain(self.tree.keys()).find(|it| !is_known(it));
        ensure!(
            wrong.is_none(),
            "{wrong:?} has a state that it has not had since the last fsync"
        );
        let has_one_set = plan.sets == 1
            && !plan
                .parts
                .iter()
                .any(|it| matches!(it.1, Part::Maintenance(_)));
        ensure!(
            !has_one_set || self.unsynced.contains(&seen),
            "{} has no prefix of its changes",
            self.root
        );
        Ok(())
    }
}
