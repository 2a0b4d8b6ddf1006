//! Makes a directory equal to one in a snapshot.
//!
//! The first walk adds what is missing, and renames aside what is in the way. The second removes
//! what the snapshot lacks. So a renamed object is still there when its old name needs it, and a
//! full disk stops the job before it has removed anything. Both walks compare before they write,
//! and keep no state on disk. After an interruption they start over, and find less to do.
//!
//! A *survivor* is an object of the snapshot that still exists in the target. It keeps its gfid,
//! and gets only its changed blocks. Everything else gets a new gfid, because the history and the
//! clients' descriptors of a removed object go by its old one.

mod content;
mod ending;
mod entries;
mod estimate;
mod placement;
mod route;
mod sparing;
mod stall;
mod takeover;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use mortar_common::name::{QUARANTINE_DIR, SPLIT_BRAIN_DIR};
use mortar_common::placement::{SetIndex, name_slot};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Create, DirEntry, HealObjectStep, Object};
use mortar_proto::registry::{
    Damage, RestoreJob, RestoreKind, RestoreProgress, Volume, VolumeStatus,
};
use mortar_sys::Mutex;

use self::content::Gaps;
use super::damage::{Findings, OnDamage, Unreadable};
use super::editing::is_user_xattr;
use super::search::join;
use super::snapshot::SnapshotTree;
use super::{Node, Tree};

/// Maximum number of copied files with several names. Each takes about 100 bytes of memory.
const LINKED_FILES_MAX: usize = 1 << 25;
/// A file below this size is placed in the replica set of its directory.
const SPREAD_BYTES_MIN: u64 = 1 << 20;

/// One attempt of a restore or clone job, which walks a snapshot and makes the target directory
/// equal to it.
pub struct Walk {
    source: SnapshotTree,
    target: Tree,
    job: RestoreJob,
    /// The files that must be replaced by copies, because mounts have them open.
    pub open_files: BTreeSet<Gfid>,
    /// The objects and bytes that have been processed so far, shared with the job's supervisor.
    pub progress: Arc<Mutex<RestoreProgress>>,
    /// The copy of each file with several names, by its gfid in the snapshot.
    copies: BTreeMap<Gfid, Node>,
    /// The gfids of the target's files that are in `copies`, and so must not be reused for another
    /// file.
    claimed: BTreeSet<Gfid>,
    /// The space that new objects may take in each replica set, before its free space is queried
    /// again.
    granted: BTreeMap<SetIndex, u64>,
    /// The path of what the walk is working on, for messages.
    pub subject: String,
    /// The chain of live directories into which restored files are being moved, from the top down.
    route: Vec<route::Link>,
    on_damage: OnDamage,
    findings: Findings,
}

/// A directory of the snapshot, and the directory of the target that is made equal to it.
#[derive(Clone)]
struct Pair {
    from: Node,
    to: Node,
    /// If `to` is a staging copy: the directory in use into which its entries are going to move, if
    /// that exists.
    live: Option<Node>,
    path: String,
}

fn node_of(gfid: &str) -> Result<Node, FsError> {
    gfid.parse().map(Node::new).map_err(|_| FsError::Invalid)
}

impl Walk {
    /// Prepares an attempt of `job`, which copies from the snapshot `source` to the volume
    /// `target`.
    pub fn new(source: SnapshotTree, target: Tree, job: RestoreJob, on_damage: OnDamage) -> Self {
        let target = target.behind(&job.fence());
        Walk {
            source,
            target,
            subject: job.path.clone(),
            job,
            open_files: BTreeSet::new(),
            progress: Arc::default(),
            copies: BTreeMap::new(),
            claimed: BTreeSet::new(),
            granted: BTreeMap::new(),
            route: Vec::new(),
            on_damage,
            findings: Findings::default(),
        }
    }

    /// Makes the target equal to the snapshot. Returns the objects that could not be copied because
    /// they are damaged there, or `None` if there are none.
    pub fn copy(&mut self) -> Result<Option<Damage>, FsError> {
        let top = Pair {
            from: node_of(&self.job.from)?,
            to: node_of(&self.job.to)?,
            live: if self.is_beside() {
                self.live_top()?
            } else {
                None
            },
            path: self.job.path.clone(),
        };
        self.copy_tree(&top).map(|()| self.findings.report())
    }

    fn copy_tree(&mut self, top: &Pair) -> Result<(), FsError> {
        for visit in [Self::add_entries, Self::finish_directory] {
            let mut pending = vec![top.clone()];
            while let Some(pair) = pending.pop() {
                self.subject.clone_from(&pair.path);
                pending.extend(visit(self, pair)?);
            }
        }
        Ok(())
    }

    /// Reverts the changes of an aborted job, and returns the objects that were too damaged for
    /// that, if any. For an in-place restore, the source must be the snapshot that was taken before
    /// the job.
    pub fn undo(&mut self) -> Result<Option<Damage>, FsError> {
        let top = node_of(&self.job.to)?;
        if !self.is_in_place() {
            return self
                .target
                .existing(top)?
                .map_or(Ok(()), |_| self.remove_below(top, |_| true, |_| true))
                .map(|()| None);
        }
        match self.copy() {
            // No snapshot has the files that the job has created, so they free their space.
            Err(FsError::NoSpace) => self
                .remove_below(top, |_| true, |it| it.is_file() && self.is_newer(it))
                .and(Err(FsError::NoSpace)),
            outcome => outcome,
        }
    }

    fn is_in_place(&self) -> bool {
        self.job.kind() == RestoreKind::RestoreInPlace
    }

    fn is_beside(&self) -> bool {
        self.job.kind() == RestoreKind::RestoreBeside
    }

    /// Returns whether the walk must leave the entry `name` of `directory` alone, because it holds
    /// split-brain versions, quarantined files, or the files that this job has replaced.
    fn is_exempt(&self, directory: Node, name: &[u8]) -> bool {
        if self.is_beside() && self.job.takes_over {
            return name == self.transient_name()
                && node_of(&self.job.to).is_ok_and(|it| it.gfid == directory.gfid);
        }
        self.is_in_place()
            && directory.gfid == Gfid::ROOT
            && (name == SPLIT_BRAIN_DIR.as_bytes() || name.starts_with(QUARANTINE_DIR.as_bytes()))
    }

    /// Returns whether this job has created `object`.
    fn has_created(&self, object: &Object) -> bool {
        let follows_safety = |volume: &Volume| {
            volume
                .ready_snapshots()
                .any(|it| it.name == self.job.safety_name() && it.number <= object.born)
        };
        !self.is_in_place() || self.target.with_volume(follows_safety) == Ok(true)
    }

    /// Returns whether the job may change `object`. An in-place restore may change only objects in
    /// the quota directories of which it has first taken a snapshot.
    fn owns(&self, object: &Object) -> bool {
        !self.is_in_place()
            || self.job.projects.is_empty()
            || self.job.projects.contains(&object.project)
    }

    /// Returns whether `object` of the target was created after the source snapshot, so that the
    /// snapshot certainly lacks it.
    fn is_newer(&self, object: &Object) -> bool {
        !self.is_in_place() || object.born >= self.source.folder.number
    }

    /// Updates the job's progress with `add`. Fails with EINTR if the volume has stopped, or the
    /// job has been aborted or taken over by a later attempt.
    fn count(&self, add: impl FnOnce(&mut RestoreProgress)) -> Result<(), FsError> {
        add(&mut self.progress.lock());
        let is_wanted = self.target.with_volume(|volume| {
            volume.status() == VolumeStatus::VolumeStarted
                && volume
                    .restore_job(self.job.id)
                    .is_some_and(|it| it.run <= self.job.run)
        })?;
        is_wanted.then_some(()).ok_or(FsError::Interrupted)
    }

    /// Returns the entries of the snapshot's directory `from` that must be restored into the
    /// directory `to`.
    fn wanted(&self, from: Node, to: Node) -> Result<Vec<(DirEntry, Node)>, FsError> {
        let mut all = Vec::new();
        self.source.each_entry(from, |entry, node| {
            all.extend((!self.is_exempt(to, &entry.name)).then(|| (entry.clone(), node)));
            Ok(())
        })?;
        Ok(all)
    }

    /// Reads the attributes, xattrs and symlink target of `from` in the snapshot. Returns `None` if
    /// its entry was dangling, or the file was in a quota outside the snapshot. Its name is then
    /// left alone.
    fn header(&self, from: &mut Node) -> Result<Option<HealObjectStep>, FsError> {
        match self.source.header(from) {
            Err(FsError::Stale | FsError::Access) => Ok(None),
            header => header.map(Some),
        }
    }

    /// Returns the current attributes of the snapshot's object `from`, if it still exists in the
    /// target and can be restored in place. Returns `None` if it must be copied.
    fn survivor(&self, from: Node) -> Result<Option<Object>, FsError> {
        if !self.is_in_place() || self.open_files.contains(&from.gfid) {
            return Ok(None);
        }
        Ok(self
            .target
            .existing(from)?
            .filter(|it| it.nlink > 0 && self.owns(it) && !self.is_newer(it)))
    }

    /// Creates or updates in the target directory of `pair` each entry of its snapshot directory.
    /// Returns the subdirectories, which are to be visited next.
    fn add_entries(&mut self, pair: Pair) -> Result<Vec<Pair>, FsError> {
        let to = pair.to;
        let mut below = Vec::new();
        for (entry, mut from) in self.wanted(pair.from, to)? {
            self.subject = join(&pair.path, &entry.name);
            self.count(|it| it.objects += 1)?;
            let found = self.target.find(to, &entry.name)?;
            let is_same = found
                .is_some_and(|it| it.gfid == entry.gfid && !it.is_dir() && !self.is_newer(&it))
                && !self.open_files.contains(&from.gfid);
            if is_same && self.source.changes(&mut from, u64::MAX) == Ok(None) {
                continue;
            }
            let Some(header) = self.readable_header(&mut from)? else {
                self.findings
                    .add(from.gfid, &self.subject, Unreadable::Metadata);
                continue;
            };
            match header.filter(|_| found.is_none_or(|it| self.owns(&it))) {
                Some(header) => {
                    let live = match pair.live {
                        Some(parent) if entry.is_dir() => {
                            self.live_directory(parent, &entry.name)?
                        }
                        Some(_) | None => None,
                    };
                    let placed =
                        self.add_entry((from, &header), (&pair, &entry.name), found, live)?;
                    below.extend(entry.is_dir().then(|| Pair {
                        from,
                        to: placed,
                        live,
                        path: self.subject.clone(),
                    }));
                }
                None => self.count(|it| it.skipped += 1)?,
            }
        }
        Ok(below)
    }

    /// Makes `name` in the target directory of `pair` refer to the restored object `from`, and
    /// returns its node there. `found` is the object that has this name now. A new directory is
    /// placed in the replica set of `live`, the directory that it restores, so that its entries can
    /// move there within one set.
    fn add_entry(
        &mut self,
        (from, header): (Node, &HealObjectStep),
        (pair, name): (&Pair, &Bytes),
        found: Option<Object>,
        live: Option<Node>,
    ) -> Result<Node, FsError> {
        let parent = pair.to;
        let wanted = header.object.ok_or(FsError::Io)?;
        let copy = self.copies.get(&from.gfid).copied();
        let known = copy.map_or_else(|| self.survivor(from), |it| self.target.existing(it))?;
        let is_reusable = |it: &Object| {
            let gfid = Node::of(it).gfid;
            // The safety snapshot would copy what is overwritten or cut off in any other file. It
            // keeps a removed one for free.
            let fits = it.is_dir() && wanted.is_dir()
                || it.is_file() && wanted.is_file() && self.has_created(it);
            fits && self.is_newer(it)
                && !self.open_files.contains(&gfid)
                && !self.claimed.contains(&gfid)
        };
        let mut placed =
            found.filter(|it| known.map_or_else(|| is_reusable(it), |known| known.gfid == it.gfid));
        if placed.is_none() {
            found
                .iter()
                .try_for_each(|it| self.target.set_aside(parent, name, it).map(drop))?;
            placed = known.map_or(Ok(None), |it| self.attach(it, parent, name))?;
        }
        let placed = match placed {
            Some(placed) if copy.is_some() => return Ok(Node::of(&placed)),
            Some(placed) => placed,
            None => {
                self.count(|it| it.skipped += u64::from(known.is_some() && wanted.nlink > 1))?;
                let create = Create {
                    name: name.clone(),
                    mode: wanted.mode & !0o7077,
                    rdev: wanted.rdev,
                    target: header.target.clone(),
                    ..Create::default()
                };
                let is_small = !wanted.is_dir() && wanted.size < SPREAD_BYTES_MIN;
                let near = live.or(is_small.then_some(parent));
                let preferred = near.map_or(name_slot(parent.gfid, name), |it| it.gfid.slot());
                let slot = self.slot_with_room(preferred, wanted.blocks.saturating_mul(512))?;
                self.target
                    .completed(self.target.create(parent, create, Some(slot))?)?
                    .ok_or(FsError::Stale)?
            }
        };
        let node = Node::of(&placed);
        if !wanted.is_dir() {
            let Some(copied) = self.copy_or_spare((from, &wanted), placed, (pair, name))? else {
                return Ok(node);
            };
            self.target
                .copy_attributes(header, &copied, is_user_xattr)?;
            if node.gfid != from.gfid && wanted.nlink.max(placed.nlink) > 1 {
                (self.claimed.len() < LINKED_FILES_MAX)
                    .then_some(())
                    .ok_or(FsError::TooManyLinks)?;
                self.copies.insert(from.gfid, node);
                self.claimed.insert(node.gfid);
            }
        }
        Ok(node)
    }

    /// Copies the data of the snapshot's file `from` to the target's file `placed`, whose directory
    /// and name are `entry`. Returns its new attributes, or `None` if `from` is damaged and the
    /// target keeps its earlier file instead.
    fn copy_or_spare(
        &mut self,
        (from, wanted): (Node, &Object),
        placed: Object,
        entry: (&Pair, &Bytes),
    ) -> Result<Option<Object>, FsError> {
        let offset = match self.copy_data((&self.source, from, wanted), placed, Gaps::Stop)? {
            Ok(copied) => return Ok(Some(copied)),
            Err(offset) => offset,
        };
        self.findings
            .add(from.gfid, &self.subject, Unreadable::Data(offset));
        if self.spare((from, &placed), entry)? {
            return Ok(None);
        }
        let present = self.target.attributes(Node::of(&placed))?;
        let copied = self.copy_data((&self.source, from, wanted), present, Gaps::MarkAsLost)?;
        copied.map(Some).map_err(|_| FsError::Io)
    }

    /// Removes the entries of the target directory of `pair` that the snapshot lacks, and then
    /// copies the directory's attributes. Returns the subdirectories, which are to be visited next.
    fn finish_directory(&mut self, pair: Pair) -> Result<Vec<Pair>, FsError> {
        let mut from = pair.from;
        let to = pair.to;
        let read = self.header(&mut from).and_then(|header| {
            let list = |header| Ok((header, self.wanted(from, to)?));
            header.map(list).transpose()
        });
        let Some(read) = self.on_damage.catch(read)? else {
            self.findings
                .add(from.gfid, &pair.path, Unreadable::Metadata);
            return Ok(Vec::new());
        };
        let (Some((header, wanted)), mut below) = (read, Vec::new()) else {
            return Ok(Vec::new());
        };
        let names = BTreeSet::from_iter(wanted.iter().map(|it| &it.0.name));
        self.remove_below(to, |it| !names.contains(it), |_| true)?;
        // Users stay out of a copy that has no fence.
        if self.job.excludes_clients() || to.gfid != node_of(&self.job.to)?.gfid {
            self.target
                .copy_attributes(&header, &self.target.attributes(to)?, is_user_xattr)?;
        }
        for (entry, from) in wanted.iter().filter(|it| it.0.is_dir()) {
            below.extend(
                self.target
                    .find(to, &entry.name)?
                    .filter(|it| it.is_dir() && self.owns(it))
                    .map(|it| Pair {
                        from: *from,
                        to: Node::of(&it),
                        live: None,
                        path: join(&pair.path, &entry.name),
                    }),
            );
        }
        Ok(below)
    }
}
