//! One round of geo-replication: makes a volume equal to a snapshot of another one.
//!
//! Objects have the same gfids in both, so a rename or a hard link moves no data. The *base* is a snapshot with equal
//! content on each side. An object of the base is visited only if either side has changed it since. A *new* object,
//! which the target has created since, is reached through its name and compared by checksums. So a round keeps no state on
//! disk, and the same code continues an interrupted round, undoes it, or discards the writes of a former primary.
//!
//! | pass | why it comes then |
//! |---|---|
//! | create, link, copy; rename aside what is in the way | A renamed file still has its old name. A full disk stops the round before it has removed anything. |
//! | move directories | Their new parents exist. |
//! | remove; set the times of directories | Undoing this would take a copy, so it no longer needs the source. |

mod content;
mod ending;
mod entries;
mod misfits;
mod space;
mod sparing;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op;
use mortar_proto::data::{HealObjectStep, Object, SetProject, SnapshotAction, SnapshotOrder};
use mortar_proto::locator::{IfDown, Location, Locator, Reply};
use mortar_proto::registry::{Damage, GeoCost, Snapshot};
use mortar_sys::Mutex;

pub use self::content::PIECE_BYTES;
use self::misfits::{Misfit, Place};
pub use self::sparing::{Suspects, suspects_of};
use super::changes::{CHANGED_MAX, Changed};
use super::claims::CLAIM_XATTR;
use super::editing::is_user_xattr;
use super::removal::Fate;
use super::snapshot::{Header, READS_MAX, SnapshotTree};
use super::workers::Tasks;
use super::{Node, Tree, all_sets, is_internal};

/// The number of changed objects in one task.
const CHANGED_BATCH: usize = 16;

/// The state of a running round that its job reads for the status, and through which it cancels the round.
#[derive(Default)]
pub struct Progress {
    /// The requests, bytes and objects of the round so far.
    pub cost: Mutex<GeoCost>,
    /// Why the round has failed, if its error does not tell.
    pub failure: Mutex<Option<String>>,
    /// Why the round waits for the other site.
    pub delay: Mutex<Option<String>>,
    /// Makes the round fail with EINTR at its next task.
    pub is_cancelled: AtomicBool,
    misfit: Mutex<Option<Misfit>>,
}

impl Progress {
    /// Counts a request to the other site, which has transferred `bytes` and caused `operations` there.
    pub fn count_request(&self, bytes: usize, operations: u64) {
        let mut cost = self.cost.lock();
        cost.requests += 1;
        cost.bytes += bytes as u64;
        cost.operations = cost.operations.saturating_add(operations);
    }
}

/// One site's copy of the last snapshot that both sites have in common.
pub struct Base {
    /// The files of that snapshot.
    pub tree: SnapshotTree,
    /// The objects that the site has changed since.
    pub changed: Changed,
}

/// Why a round runs.
#[derive(Clone, Copy, PartialEq)]
pub enum Purpose {
    /// Copies a newer snapshot of the primary.
    Follow,
    /// Returns the secondary to its last complete round, before a promotion.
    Undo,
    /// Takes back what a round has written to the files that are damaged in its source.
    Revert,
}

/// A transfer that makes a volume equal to a snapshot.
#[derive(Clone)]
pub struct Round {
    /// Why the round runs.
    pub purpose: Purpose,
    /// The snapshot to copy.
    pub source: SnapshotTree,
    /// The volume to change.
    pub target: Tree,
    /// The target's newest snapshot.
    pub shown: Option<SnapshotTree>,
    /// The objects to compare although neither site has changed them, because one was damaged.
    pub suspects: Suspects,
    /// The round's status.
    pub progress: Arc<Progress>,
}

/// One run of the passes.
struct Pass<'a> {
    source: &'a SnapshotTree,
    target: &'a Tree,
    round: &'a Round,
    /// Of the source, and of the target.
    bases: Option<[Base; 2]>,
    later: Mutex<Later>,
    spared: Mutex<sparing::Spared>,
    budgets: Mutex<space::Budgets>,
    is_full: AtomicBool,
}

/// What the first pass leaves to the others.
#[derive(Default)]
struct Later {
    /// The files with several names that a task has taken on.
    linked: BTreeSet<Gfid>,
    /// The entries to add, each with its object.
    names: Vec<(Node, Bytes, Gfid)>,
    surplus: Vec<(Node, Bytes)>,
    /// Further directories whose times must be set again.
    touched: Vec<Node>,
    /// The directories that the source lacks. It may still have their entries, in the middle of an rmdir.
    vanished: Vec<Node>,
    /// The objects of the base that the target has removed.
    missing: Vec<Gfid>,
}

/// What is known about the differences of an object.
#[derive(Clone, Copy, PartialEq)]
enum Known {
    Nothing,
    IsEmpty,
    Changes,
}

/// An object on both sides. The last task that holds it sets its attributes.
struct Pair {
    from: Node,
    header: HealObjectStep,
    /// Its attributes before the round.
    present: Object,
    known: Known,
    /// The entry through which a new object was reached.
    entry: Option<(Node, Bytes)>,
    is_modified: AtomicBool,
    /// It is a file that is damaged in the source, and that the target keeps as it was.
    is_spared: AtomicBool,
    /// It is a directory from which the last pass removes entries. That pass then sets its attributes again.
    has_surplus: AtomicBool,
}

enum Task {
    Changed(Vec<Node>),
    Directory(Arc<Pair>),
    Entries(Arc<Pair>, Vec<entries::Entry>),
    /// Finds the changed blocks from an offset on, within the file's size in the base.
    Changes(Arc<Pair>, Range<u64>),
    /// Finds the data from an offset on.
    Scan(Arc<Pair>, u64),
    Pieces(Vec<(Arc<Pair>, Range<u64>)>),
}

impl Pair {
    fn new((from, header): (Node, HealObjectStep), present: Object, known: Known) -> Self {
        Pair {
            from,
            header,
            present,
            known,
            entry: None,
            is_modified: AtomicBool::new(false),
            is_spared: AtomicBool::new(false),
            has_surplus: AtomicBool::new(false),
        }
    }

    fn wanted(&self) -> Object {
        self.header.object.unwrap_or_default()
    }

    fn to(&self) -> Node {
        Node::of(&self.present)
    }
}

impl Round {
    /// Makes the target equal to the source, and returns the damaged objects in which it still differs.
    ///
    /// `base` is the last common snapshot: the source's copy, and the target's. Without one, everything is
    /// compared.
    pub fn run(&self, base: Option<(Base, Snapshot)>) -> Result<Option<Damage>, FsError> {
        self.run_passes(base).inspect_err(|error| {
            let is_explained = self.progress.failure.lock().is_some();
            if !is_explained {
                let why = self.explain(*error);
                *self.progress.failure.lock() = why;
            }
        })
    }

    /// Returns the number of the target's newest snapshot.
    fn newest(&self) -> u32 {
        self.shown.as_ref().map_or(0, |it| it.folder.number)
    }

    fn run_passes(&self, base: Option<(Base, Snapshot)>) -> Result<Option<Damage>, FsError> {
        if let Some((source, own)) = base
            && let Some(changed) = self.target.changed_between(&own, None, CHANGED_MAX)?
        {
            let pass = self.pass(Some([
                source,
                Base {
                    tree: SnapshotTree::new(self.target.clone(), &own),
                    changed,
                },
            ]));
            pass.add()?;
            if !pass.lacks_directory()? {
                return pass.end().map(|()| pass.damage());
            }
        }
        let pass = self.pass(None);
        pass.add().and_then(|()| pass.end()).map(|()| pass.damage())
    }

    fn pass(&self, bases: Option<[Base; 2]>) -> Pass<'_> {
        Pass {
            source: &self.source,
            target: &self.target,
            round: self,
            bases,
            later: Mutex::default(),
            spared: Mutex::default(),
            budgets: Mutex::default(),
            is_full: AtomicBool::new(false),
        }
    }
}

impl Pass<'_> {
    fn add(&self) -> Result<(), FsError> {
        let mut changed = Changed::from([(Gfid::ROOT, 0)]);
        if let Some([source, target]) = &self.bases {
            changed.extend(target.changed.keys().map(|it| (*it, 0)));
            changed.extend(self.round.suspects.keys().map(|it| (*it, 0)));
            changed.extend(source.changed.iter().filter(|it| !is_internal(*it.0)));
        }
        let nodes = Vec::from_iter(changed.into_iter().map(|(gfid, home)| Node::at(gfid, home)));
        self.visit_all(&nodes)?;
        self.finish_sparing()
    }

    /// Runs the first pass of a geo-replication transfer, which compares and copies the objects
    /// `nodes` and those that it finds below them. If the target runs out of space, it removes the
    /// files that an earlier attempt has left and the source lacks, and fails with ENOSPC.
    fn visit_all(&self, nodes: &[Node]) -> Result<(), FsError> {
        Tasks::run(
            nodes
                .chunks(CHANGED_BATCH)
                .map(|it| Task::Changed(it.to_vec()))
                .collect(),
            |task, tasks| match self.execute(task, tasks) {
                // The other tasks may find what an earlier attempt has left, and the source has removed since.
                Err(FsError::NoSpace) => {
                    self.is_full.store(true, Relaxed);
                    Ok(())
                }
                outcome => outcome,
            },
        )?;
        if self.is_full.load(Relaxed) {
            let surplus = std::mem::take(&mut self.later.lock().surplus);
            let fate = |it: &Object| match it.is_file() && it.born >= self.round.newest() {
                true => Ok(Fate::Remove),
                false => Ok(Fate::Descend),
            };
            return self.remove(surplus, fate).and(Err(FsError::NoSpace));
        }
        Ok(())
    }

    fn execute(&self, task: Task, tasks: &Tasks<Task>) -> Result<(), FsError> {
        if self.round.progress.is_cancelled.load(Relaxed) {
            return Err(FsError::Interrupted);
        }
        let pair = match task {
            Task::Changes(..) | Task::Scan(..) | Task::Pieces(_) if self.is_full.load(Relaxed) => {
                return Ok(());
            }
            Task::Changes(pair, _) | Task::Scan(pair, _) if pair.is_spared.load(Relaxed) => {
                Ok(pair)
            }
            Task::Changed(nodes) => return self.visit_changed(&nodes, tasks),
            Task::Pieces(pieces) => return self.copy_pieces(pieces),
            Task::Directory(pair) => self.compare_entries(&pair, tasks).map(|()| pair),
            Task::Entries(pair, entries) => self.add_entries(&pair, &entries, tasks).map(|()| pair),
            Task::Changes(pair, range) => self.find_changes(&pair, range, tasks).map(|()| pair),
            Task::Scan(pair, offset) => self.find_data(&pair, offset, tasks).map(|()| pair),
        };
        self.release(pair?)
    }

    /// Returns whether the target has created `object` since the last common snapshot.
    fn is_new(&self, object: &Object) -> bool {
        self.bases
            .as_ref()
            .is_none_or(|[_, own]| object.born >= own.tree.folder.number)
    }

    /// Returns the attributes of those `gfids` that the target has. Fails if that is unknown for one.
    fn locate(&self, gfids: impl Iterator<Item = Gfid>) -> Result<BTreeMap<Gfid, Object>, FsError> {
        let mut left = BTreeSet::from_iter(gfids);
        let mut found = BTreeMap::new();
        if left.remove(&Gfid::ROOT) {
            found.insert(Gfid::ROOT, self.target.attributes(Node::new(Gfid::ROOT))?);
        }
        let ask = |set, _| {
            for batch in Vec::from_iter(left.iter().copied()).chunks(READS_MAX) {
                let order = SnapshotOrder {
                    gfids: batch.to_vec(),
                    ..SnapshotOrder::default()
                };
                let reply = self
                    .target
                    .order(set, SnapshotAction::SnapshotLocate, order)?;
                for object in reply.objects {
                    if let Some(gfid) = left.take(&Node::of(&object).gfid) {
                        let home = SetIndex::to_home(Some(set));
                        found.insert(gfid, Object { home, ..object });
                    }
                }
            }
            Ok(match left.is_empty() {
                true => Reply::Here(()),
                false => Reply::Lacks,
            })
        };
        let locator = Locator {
            likely: None,
            if_down: IfDown::Skip,
        };
        match locator.search(|| self.target.layout().map(|it| all_sets(&it)), ask)? {
            Location::Found(..) | Location::Absent => Ok(found),
            Location::Unknown => Err(FsError::Again),
        }
    }

    fn visit_changed(&self, nodes: &[Node], tasks: &Tasks<Task>) -> Result<(), FsError> {
        let mut found = self.locate(nodes.iter().map(|it| it.gfid))?;
        let mut pairs = Vec::new();
        let is_missing =
            |gfid: &Gfid| !found.contains_key(gfid) && self.history_home(*gfid).is_some();
        self.later
            .lock()
            .missing
            .extend(nodes.iter().map(|it| it.gfid).filter(is_missing));
        found.retain(|gfid, it| *gfid == Gfid::ROOT || !self.is_new(it) && it.nlink > 0);
        let visited = nodes
            .iter()
            .filter_map(|it| Some((*it, *found.get(&it.gfid)?)));
        for ((_, present), wanted) in visited
            .clone()
            .zip(self.source.headers(visited.map(|it| it.0))?)
        {
            if matches!(wanted, Header::Unreadable) {
                self.skip(Node::of(&present).gfid, "")?;
                continue;
            }
            let Some(wanted) = wanted.found() else {
                self.later
                    .lock()
                    .vanished
                    .extend(present.is_dir().then(|| Node::of(&present)));
                continue;
            };
            // A source that has been a secondary may have created the gfid again.
            let is_based = self
                .bases
                .as_ref()
                .zip(wanted.1.object)
                .is_some_and(|([base, _], it)| it.born < base.tree.folder.number);
            pairs.push(Pair::new(
                wanted,
                present,
                if is_based && !self.round.suspects.contains_key(&Node::of(&present).gfid) {
                    Known::Changes
                } else {
                    Known::Nothing
                },
            ));
        }
        self.visit(pairs, tasks)
    }

    /// Returns the target's replica set that has the state of `gfid` in the last common snapshot, if the
    /// object has changed since.
    fn history_home(&self, gfid: Gfid) -> Option<SetIndex> {
        SetIndex::from_home(*self.bases.as_ref()?[1].changed.get(&gfid)?)
    }

    /// Returns whether the target may lack a directory that the source has. An interrupted rmdir leaves an
    /// entry that looks unchanged but leads nowhere, which only a full comparison repairs.
    fn lacks_directory(&self) -> Result<bool, FsError> {
        let missing = std::mem::take(&mut self.later.lock().missing);
        let Some([_, own]) = &self.bases else {
            return Ok(false);
        };
        for batch in missing.chunks(READS_MAX) {
            let found = self.locate(batch.iter().copied())?;
            let saved = own
                .tree
                .headers(
                    batch
                        .iter()
                        .filter(|it| !found.contains_key(it))
                        .map(|it| Node {
                            gfid: *it,
                            home: self.history_home(*it),
                        }),
                )?;
            if saved.iter().any(|it| matches!(it, Header::Unreadable)) {
                return Ok(true);
            }
            let saved = Vec::from_iter(saved.into_iter().filter_map(Header::found));
            let directories = saved
                .iter()
                .filter(|it| it.1.object.is_some_and(|it| it.is_dir()));
            if self
                .source
                .headers(directories.map(|it| Node::new(it.0.gfid)))?
                .iter()
                .any(|it| !matches!(it, Header::Absent))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn visit(&self, pairs: Vec<Pair>, tasks: &Tasks<Task>) -> Result<(), FsError> {
        self.round.progress.cost.lock().objects += pairs.len() as u64;
        let mut small = Vec::new();
        for pair in pairs.into_iter().map(Arc::new) {
            if pair.present.is_dir() {
                tasks.add(Task::Directory(pair));
                continue;
            }
            if pair.present.is_file() {
                match self.find_damage(&pair)? {
                    Some(offset) => self.spare(&pair, offset),
                    None => {
                        small.extend(self.begin_file(&pair, tasks)?.map(|it| (pair.clone(), it)))
                    }
                }
            }
            self.release(pair)?;
        }
        content::add_pieces(small, tasks);
        Ok(())
    }

    fn release(&self, pair: Arc<Pair>) -> Result<(), FsError> {
        let Some(pair) = Arc::into_inner(pair) else {
            return Ok(());
        };
        if pair.is_spared.load(Relaxed) {
            return self.take_back(&pair);
        }
        let mtime = pair
            .present
            .mtime
            .filter(|_| !pair.is_modified.load(Relaxed));
        let present = Object {
            mtime,
            ..pair.present
        };
        match self.copy_attributes(&pair.header, &present) {
            // A removal may use the reserve to save the directory. So a round that only removes works on a full disk.
            Err(FsError::NoSpace) if pair.has_surplus.load(Relaxed) => Ok(()),
            outcome => outcome,
        }
    }

    fn copy_attributes(&self, header: &HealObjectStep, present: &Object) -> Result<(), FsError> {
        // A tag cannot be removed. Without its quota, it counts as none.
        if let Some(project) = header
            .object
            .map(|it| it.project)
            .filter(|it| ![0, present.project].contains(it))
        {
            self.target.call(
                Node::of(present),
                &Op::SetProject(SetProject {
                    gfid: present.gfid,
                    project,
                    expected: None,
                    is_foreign: true,
                }),
            )?;
        }
        self.target
            .copy_attributes(header, present, |it| is_user_xattr(it) || CLAIM_XATTR == it)
            .map_err(|it| self.blame(it, header, Place::Object(Node::of(present).gfid)))
    }
}
