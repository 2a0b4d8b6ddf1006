//! A small tree that three mounts change, one call at a time. Each call must behave as on a local disk.

mod calls;
mod losses;

use std::collections::BTreeMap;
use std::time::Duration;

use mortar_common::FsError;

use super::excuses::Excuses;
use super::model::{Id, Seen, State};
use crate::kernel::{App, Failed, File};
use crate::os::scheduler::{now, sleep};
use crate::os::{Host, steps};
use crate::pool::eventually;
use crate::random::Random;
use crate::snapshots::assert_same;
use crate::world::World;

pub const ROOT: &str = "/top/tree";

pub struct Tree<'a> {
    world: &'a World,
    random: Random,
    /// The state before the first change, and after each one.
    states: Vec<State>,
    /// The index of the state after the last call that has returned as expected.
    acknowledged: usize,
    /// The index of the state at each object's last fsync.
    synced: BTreeMap<Id, usize>,
    /// For a file with writes that a client may have buffered, the index of the state before them.
    buffered: BTreeMap<(Id, Host), usize>,
    descriptors: Vec<Descriptor>,
    /// For each state that has ended, when it did, and the size of its largest file.
    largest_files: Vec<(Duration, u64)>,
    /// What the last change has touched by path. After a power loss, that path may have led elsewhere.
    last_target: Target,
    /// Whether a restore has brought back files whose loss a mount has yet to report.
    pub may_report_old_loss: bool,
    pub focus: Focus,
}

/// The kind of half of the calls.
#[derive(Clone, Copy, PartialEq)]
pub enum Focus {
    Any,
    NewNames,
    /// Directories are created and removed.
    Directories,
    Attributes,
    Data,
}

struct Descriptor {
    file: File,
    id: Id,
    /// Whether it was opened with `O_TMPFILE`, and has not been linked.
    is_unnamed: bool,
}

/// What a change has touched by path.
#[derive(Clone, Debug)]
enum Target {
    Nothing,
    Names(Vec<String>),
    AttributesOf(Id),
}

/// Why a call has not had its effect, or may not have.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Setback {
    /// A fault may have lost changes, so that the model no longer predicts the calls.
    Interrupted,
    /// The volume is full or a disk has refused, and nothing has changed.
    NoSpace,
}

impl<'a> Tree<'a> {
    pub fn new(world: &'a World, random: Random) -> Self {
        Tree {
            world,
            random,
            states: vec![State::empty()],
            acknowledged: 0,
            synced: BTreeMap::new(),
            buffered: BTreeMap::new(),
            descriptors: Vec::new(),
            largest_files: Vec::new(),
            last_target: Target::Nothing,
            may_report_old_loss: false,
            focus: Focus::Any,
        }
    }

    pub fn state(&self) -> &State {
        self.states.last().expect("the first state stays")
    }

    pub fn root_mode(&self) -> u32 {
        self.state().inode(Id::ROOT).mode
    }

    /// Returns the number of changes so far.
    pub fn changes(&self) -> usize {
        self.states.len() - 1
    }

    /// Returns the state after this many `changes`, and all later ones.
    pub fn states_since(&self, changes: usize) -> &[State] {
        &self.states[changes..]
    }

    /// Makes `count` random calls, or fewer if a fault may have lost changes. Reports the number of
    /// acknowledged changes to `progress` after each.
    pub fn burst(&mut self, count: u64, excuses: &Excuses, progress: impl Fn(usize)) {
        let gap_max_us = self.random.pick(&[1, 1_000, 20_000]);
        for _ in 0..count {
            sleep(Duration::from_micros(self.random.within(0..gap_max_us)));
            if !excuses.losses().is_empty() {
                return;
            }
            match self.make_call(excuses) {
                Ok(()) => {}
                // Some disks may have had the change for an instant, and a power loss may bring it back.
                Err(Setback::NoSpace) => {
                    self.states.push(self.states[self.acknowledged].clone());
                    self.acknowledge();
                }
                Err(Setback::Interrupted) => return,
            }
            if excuses.losses().is_empty() {
                self.last_target = Target::Nothing;
            }
            progress(self.acknowledged);
        }
    }

    /// Runs one system call of `host`, and checks its duration and its errno.
    fn call<T>(
        &self,
        excuses: &Excuses,
        host: Host,
        call: impl FnOnce() -> Result<T, Failed>,
    ) -> Result<T, Setback> {
        if !excuses.losses().is_empty() {
            return Err(Setback::Interrupted);
        }
        let began = now();
        let outcome = call();
        excuses.check_pause(self.world, host, began);
        let losses = excuses.losses();
        outcome.map_err(|failed| {
            // With `dirsync`, a link or a rename syncs its file.
            let syncs = ["fsync", "link", "rename"]
                .iter()
                .any(|it| failed.call.starts_with(it));
            let is_excused = match failed.error {
                FsError::Io if syncs && self.may_report_old_loss => {
                    excuses.allow_interruption(&[host]);
                    true
                }
                FsError::Io | FsError::Stale | FsError::Interrupted => {
                    losses.interrupted.contains(&host)
                }
                FsError::NoSpace | FsError::Quota if excuses.lacks_space() => {
                    return Setback::NoSpace;
                }
                // The call has met an older tree, in which a name may be of another type.
                FsError::NotFound
                | FsError::NotSupported
                | FsError::NotPermitted
                | FsError::Invalid
                | FsError::Loop
                | FsError::Exists
                | FsError::NotEmpty
                | FsError::NotDirectory
                | FsError::IsDirectory
                | FsError::NoAttribute => losses.includes_unsynced,
                _ => false,
            };
            let Failed { call, error, .. } = failed;
            assert!(is_excused, "{call} on {host:?} failed: {error:?}");
            Setback::Interrupted
        })
    }

    /// Like [`Tree::call`], for a call that reads. Its result counts only if nothing may have been lost.
    fn read<T>(
        &self,
        excuses: &Excuses,
        host: Host,
        call: impl FnOnce() -> Result<T, Failed>,
    ) -> Result<T, Setback> {
        let seen = self.call(excuses, host, call)?;
        excuses
            .losses()
            .is_empty()
            .then_some(seen)
            .ok_or(Setback::Interrupted)
    }

    /// Records the `effect` of the next call. It stays in doubt until [`Tree::acknowledge`].
    fn expect(&mut self, target: Target, effect: impl FnOnce(&mut State)) {
        self.record_largest_file();
        let mut next = self.state().clone();
        next.open = Vec::from_iter(self.descriptors.iter().map(|it| it.id));
        effect(&mut next);
        self.states.push(next);
        self.last_target = target;
    }

    fn record_largest_file(&mut self) {
        self.largest_files
            .push((now(), self.state().largest_file()));
    }

    /// Returns the size of the largest file that has had a name or has been open since `since`.
    pub fn largest_file_since(&self, since: Duration) -> u64 {
        let ended = self.largest_files.iter().filter(|it| it.0 >= since);
        ended
            .map(|it| it.1)
            .fold(self.state().largest_file(), u64::max)
    }

    /// Records that the object `id` is durable as it is.
    fn record_sync(&mut self, id: Id) {
        self.synced.insert(id, self.changes());
        steps::record_sync_reply();
    }

    fn acknowledge(&mut self) {
        self.acknowledged = self.changes();
    }

    fn any_app(&mut self) -> App {
        self.world.any_app(&mut self.random)
    }

    /// Compares the tree on a random mount with the model. No fault may be active.
    ///
    /// If changes may have been lost, it checks that only those are, and begins with an empty tree.
    pub fn verify(&mut self, excuses: &Excuses) {
        let losses = excuses.losses();
        if losses.is_empty() {
            let seen = Seen::read_tree(&self.any_app(), ROOT).unwrap();
            return assert_same("the tree", &seen.image(), &self.state().image());
        }
        self.descriptors.clear();
        // A mount learns only from a reply that its sessions have ended.
        let seen = eventually("the tree can be read", || {
            Seen::read_tree(&self.any_app(), ROOT)
        });
        if let Err(violation) = self.check_survivors(&seen, &losses) {
            panic!("{ROOT}{violation}, after {losses:?}");
        }
        self.clear();
    }

    /// Closes all files, and makes all changes durable.
    pub fn settle(&mut self) {
        for descriptor in self.descriptors.drain(..) {
            descriptor.file.close().unwrap();
        }
        for app in self.world.apps() {
            // It may report an earlier loss once.
            app.fsync_dir(ROOT)
                .or_else(|_| app.fsync_dir(ROOT))
                .unwrap();
        }
        self.world.sync_disks();
        self.states = vec![self.state().clone()];
        (self.acknowledged, self.last_target) = (0, Target::Nothing);
        self.synced.clear();
        self.buffered.clear();
    }

    /// Durably removes everything below the root.
    pub fn clear(&mut self) {
        self.descriptors.clear();
        eventually("the tree is removed", || {
            let app = self.any_app();
            app.empty(ROOT)?;
            // A listing hides an entry whose object is lost, but a snapshot would show it. A create replaces it.
            for name in calls::NAMES.iter().filter(|_| self.world.plan.sets > 1) {
                let path = format!("{ROOT}/{name}");
                app.make_fifo(&path).and_then(|()| app.remove(&path))?;
            }
            app.fsync_dir(ROOT)
        });
        self.may_report_old_loss = false;
        self.continue_from(State::empty());
    }

    /// Takes `state` for the content of the tree, as after a restore.
    pub fn continue_from(&mut self, state: State) {
        self.record_largest_file();
        self.states.push(state);
        self.settle();
    }
}
