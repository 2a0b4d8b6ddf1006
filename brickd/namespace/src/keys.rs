//! Conflict keys, which define the changes that must stay in order, and the per-key FIFO that
//! orders them.
//!
//! A primary admits a request with [`keys_of_op`] and then plans it. A backup admits changes in
//! sequence order with [`keys_of_step`]. The primary holds at least the step's keys from planning
//! until the local apply. Conflicting changes are therefore applied in sequence order on every
//! replica, and a plan sees the effects of every ordered change that could affect what it reads.
//!
//! Some keys are known only after planning: the object that a rename replaces, the target of an
//! unlink without a gfid, and whether a directory moves. The plan then requests more keys
//! ([`crate::plan::Plan::MoreKeys`]), and the ticket is released and admitted
//! again with the larger set. No ticket waits for a second key while holding a first, so there is
//! no deadlock.
//!
//! # Modes
//! | step | directory entries | objects |
//! |---|---|---|
//! | create, link | the entry, if any: Change | parent: Use; the object: Change |
//! | unlink, rmdir | the entry: Change | parent: Use; the object: Remove |
//! | rename | both entries: Change | parents: Use; moved, whiteout and its parent: Change; replaced: Remove |
//! | write, setattr, xattrs, fallocate | | the object: Change |
//! | copy of a range | | source: Use; target: Change |
//! | fsync | | the object: Sync |
//! | open, release | | the object: Use; its opens: Change; release, its locks: Change |
//! | lock, unlock | | its locks: Change |
//!
//! Creates in one directory thus run in parallel (its timestamps are merged by taking the maximum).
//! Removing the directory, or changing the attributes or ACLs that creates read, waits for all
//! earlier creates and blocks later ones. Every move of a directory to another parent takes the
//! single Tree key, because its validity depends on all ancestors.
//!
//! Reply cache entries need no key. A client sends nothing before the reply to its SessionOpen,
//! which every replica has applied by then. Within a slot the highest sequence number wins,
//! whichever is applied last.

mod queue;
#[cfg(test)]
mod tests;

use brickd_store::steps::{Effect, for_each_effect};
use mortar_common::placement::name_hash;
use mortar_common::{Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Change, Logged, Op};

pub use queue::KeyQueue;

/// A resource on which two changes can conflict.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Key {
    /// An object's content, attributes and existence.
    Object(Gfid),
    /// A directory entry, identified by its parent and placement hash. Names with equal hashes
    /// share the key.
    Name(Gfid, u64),
    /// The set of sessions that have an object open.
    Opens(Gfid),
    /// The file locks on an object.
    Locks(Gfid),
    /// The start and end of a session.
    Session(SessionId),
    /// The change log of a session. Only a backup uses it, to apply the entries in order.
    Log(SessionId),
    /// The directory hierarchy of the whole replica set.
    Tree,
}

/// The access mode in which a conflict key is held.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Mode {
    /// Flushes earlier changes. Waits for earlier `Use`, `Change` and `Remove` holders, but blocks
    /// only `Remove`, so a slow fsync does not block writers.
    Sync,
    /// Shared access: the resource must exist and stay unchanged.
    Use,
    /// Modifies the resource. Exclusive, except that an earlier `Sync` may still be running.
    Change,
    /// Removes the resource or one of its directory entries. Exclusive.
    Remove,
}

impl Mode {
    /// All modes, in the order of [`Mode::index`].
    pub(crate) const ALL: [Mode; 4] = [Mode::Sync, Mode::Use, Mode::Change, Mode::Remove];

    pub(crate) fn index(self) -> usize {
        match self {
            Mode::Sync => 0,
            Mode::Use => 1,
            Mode::Change => 2,
            Mode::Remove => 3,
        }
    }

    /// Returns whether holding a lock (conflict key) in this mode blocks a later request for the
    /// same lock in mode `later`.
    pub fn blocks(self, later: Mode) -> bool {
        match self {
            Mode::Sync => later == Mode::Remove,
            Mode::Use => later != Mode::Use,
            Mode::Change | Mode::Remove => true,
        }
    }

    /// Returns a lock mode strong enough for a request that needs the same lock in both modes,
    /// `self` and `other`. Two different modes combine to `Remove` if either is `Remove`, and
    /// otherwise to `Change`.
    fn join(self, other: Mode) -> Mode {
        match (self, other) {
            (one, two) if one == two => one,
            (Mode::Remove, _) | (_, Mode::Remove) => Mode::Remove,
            _ => Mode::Change,
        }
    }

    /// Returns whether a lock held in this mode also satisfies a need for mode `needed`.
    fn covers(self, needed: Mode) -> bool {
        self.join(needed) == self
    }
}

/// The conflict keys of one change, with their modes. Each key appears once.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Keys(Vec<(Key, Mode)>);

impl Keys {
    /// Returns the empty key set, which conflicts with nothing.
    pub fn none() -> Self {
        Keys::default()
    }

    /// Returns the conflict keys (locks that order conflicting changes) needed to change the entry
    /// `name` in directory `parent`: exclusive on the entry and shared on the directory.
    pub fn for_entry(parent: Gfid, name: &[u8]) -> Self {
        let mut keys = Keys::none();
        keys.add_entry(Some(parent), name);
        keys
    }

    /// Adds the lock `key` in `mode` to this set. If the key is already present, upgrades it to a
    /// mode that satisfies both uses.
    pub fn add(&mut self, key: Key, mode: Mode) {
        match self.0.iter_mut().find(|(have, _)| *have == key) {
            Some((_, have)) => *have = have.join(mode),
            None => self.0.push((key, mode)),
        }
    }

    /// Returns whether this set of locks contains every lock in `needed`, in the same or a stronger
    /// mode.
    pub fn covers(&self, needed: &Keys) -> bool {
        needed.0.iter().all(|(key, mode)| {
            self.0
                .iter()
                .any(|(have, held)| have == key && held.covers(*mode))
        })
    }

    /// Returns the union of two sets of locks. A lock in both gets a mode that satisfies both uses.
    pub fn union(mut self, other: &Keys) -> Keys {
        for (key, mode) in &other.0 {
            self.add(*key, *mode);
        }
        self
    }

    /// Iterates over the keys and their modes.
    pub fn iter(&self) -> impl Iterator<Item = (Key, Mode)> + '_ {
        self.0.iter().copied()
    }

    /// Returns whether the set contains no keys.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn add_object(&mut self, gfid: Option<Gfid>, mode: Mode) {
        if let Some(gfid) = gfid {
            self.add(Key::Object(gfid), mode);
        }
    }

    /// Adds the locks needed to change the entry `name` in `parent`: exclusive on the entry and
    /// shared on the directory. Does nothing if `parent` is `None`.
    fn add_entry(&mut self, parent: Option<Gfid>, name: &[u8]) {
        if let Some(parent) = parent {
            self.add(Key::Name(parent, name_hash(parent, name)), Mode::Change);
            self.add(Key::Object(parent), Mode::Use);
        }
    }

    /// Adds the locks needed to create the entry `name` in `parent`. An empty name means an unnamed
    /// object (`O_TMPFILE`), which needs only the shared lock on the directory.
    fn add_new_entry(&mut self, parent: Option<Gfid>, name: &[u8]) {
        if name.is_empty() {
            self.add_object(parent, Mode::Use);
        } else {
            self.add_entry(parent, name);
        }
    }

    fn add_opens(&mut self, session: Option<SessionId>, gfid: Option<Gfid>) {
        self.add_object(gfid, Mode::Use);
        if let Some(gfid) = gfid {
            self.add(Key::Opens(gfid), Mode::Change);
        }
        self.add_session(session, Mode::Use);
    }

    fn add_locks(&mut self, gfid: Option<Gfid>) {
        if let Some(gfid) = gfid {
            self.add(Key::Locks(gfid), Mode::Change);
        }
    }

    fn add_session_locks(&mut self, session: Option<SessionId>, gfid: Option<Gfid>) {
        self.add_locks(gfid);
        self.add_session(session, Mode::Use);
    }

    fn add_session(&mut self, session: Option<SessionId>, mode: Mode) {
        if let Some(session) = session {
            self.add(Key::Session(session), mode);
        }
    }
}

/// Returns the conflict keys (locks that order conflicting changes) for a client operation, as far
/// as they are known without reading the disk. An omitted gfid stands for `previous`, the object
/// returned by the preceding operation of the request.
///
/// Reads need no keys: they see only applied changes, and a change is applied only after every
/// in-sync replica has received it.
pub fn keys_of_op(op: &Op, session: Option<SessionId>, previous: Option<Gfid>) -> Keys {
    let mut keys = Keys::none();
    let Some(op) = &op.op else { return keys };
    match op {
        OpKind::Create(op) => {
            keys.add_new_entry(op.parent.or(previous), &op.name);
            keys.add_object(op.gfid, Mode::Change);
            if op.open {
                keys.add_session(session, Mode::Use);
            }
        }
        OpKind::Link(op) => {
            keys.add_entry(op.parent.or(previous), &op.name);
            keys.add_object(op.gfid.or(previous), Mode::Change);
        }
        OpKind::Unlink(op) => {
            keys.add_entry(op.parent.or(previous), &op.name);
            keys.add_object(op.gfid, Mode::Remove);
        }
        OpKind::Rmdir(op) => {
            keys.add_entry(op.parent.or(previous), &op.name);
            keys.add_object(op.gfid, Mode::Remove);
        }
        OpKind::Rename(op) => {
            keys.add_entry(op.from_parent.or(previous), &op.from_name);
            keys.add_entry(op.to_parent.or(previous), &op.to_name);
            keys.add_object(op.gfid, Mode::Change);
            keys.add_object(op.whiteout, Mode::Change);
            keys.add_object(op.whiteout.and(op.from_parent.or(previous)), Mode::Change);
        }
        OpKind::CopyRange(op) => {
            keys.add_object(op.from.or(previous), Mode::Use);
            keys.add_object(op.to.or(previous), Mode::Change);
        }
        OpKind::Setattr(op) => keys.add_object(op.gfid.or(previous), Mode::Change),
        OpKind::SetProject(op) => keys.add_object(op.gfid.or(previous), Mode::Change),
        OpKind::Update(op) => keys.add_object(op.gfid.or(previous), Mode::Change),
        OpKind::Write(op) => keys.add_object(op.gfid.or(previous), Mode::Change),
        OpKind::Fallocate(op) => keys.add_object(op.gfid.or(previous), Mode::Change),
        OpKind::Setxattr(op) => keys.add_object(op.gfid.or(previous), Mode::Change),
        OpKind::Removexattr(op) => keys.add_object(op.gfid.or(previous), Mode::Change),
        OpKind::Fsync(op) => keys.add_object(op.gfid.or(previous), Mode::Sync),
        OpKind::SessionOpen(_) | OpKind::SessionClose(_) => keys.add_session(session, Mode::Change),
        OpKind::Delegate(op) if op.directory.is_none() => keys.add_session(session, Mode::Change),
        OpKind::Delegate(op) => {
            keys.add_opens(session, op.directory);
            keys.add_object(op.directory, Mode::Change);
        }
        OpKind::Open(op) => {
            if op.truncate {
                keys.add_object(op.gfid.or(previous), Mode::Change);
                keys.add_session(session, Mode::Use);
            } else {
                keys.add_opens(session, op.gfid.or(previous));
            }
        }
        OpKind::Release(op) => {
            keys.add_opens(session, op.gfid.or(previous));
            keys.add_locks(op.gfid.or(previous));
        }
        OpKind::Setlock(op) => keys.add_session_locks(session, op.gfid.or(previous)),
        OpKind::ReleaseOwner(op) => keys.add_session_locks(session, op.gfid.or(previous)),
        OpKind::Keepalive(_)
        | OpKind::Lookup(_)
        | OpKind::Getattr(_)
        | OpKind::Readlink(_)
        | OpKind::Read(_)
        | OpKind::Readdir(_)
        | OpKind::Statfs(_)
        | OpKind::GetQuota(_)
        | OpKind::ListUsage(_)
        | OpKind::SyncBricks(_)
        | OpKind::SnapshotRead(_)
        | OpKind::SnapshotOrder(_)
        | OpKind::Getxattr(_)
        | OpKind::Listxattr(_)
        | OpKind::Seek(_)
        | OpKind::Getlock(_)
        | OpKind::SumRange(_)
        | OpKind::HealStat(_)
        | OpKind::Orphans(_)
        | OpKind::Touched(_)
        | OpKind::StoreSums(_)
        | OpKind::FetchBlocks(_)
        | OpKind::Cover(_)
        | OpKind::AloneMarks(_)
        | OpKind::LeaveAway(_)
        | OpKind::MergeEnd(_) => {}
        OpKind::Arrive(op) => {
            keys.add_entry(op.parent, &op.name);
            keys.add_object(op.pointer, Mode::Change);
            keys.add_object(op.gfid, Mode::Change);
        }
        OpKind::Repoint(op) => keys.add_object(op.pointer, Mode::Change),
        // Their keys are known only after planning.
        OpKind::EndMove(_) | OpKind::Migrate(_) => {}
        OpKind::TakeOver(op) => {
            let object = op.object.as_ref().and_then(|step| step.object);
            keys.add_object(object.and_then(|object| object.gfid), Mode::Change);
        }
        OpKind::MakeAway(op) => {
            keys.add_object(op.step.as_ref().and_then(|step| step.gfid), Mode::Change);
        }
    }
    keys
}

/// Returns the conflict keys of a replicated change: the locks that it holds while it is applied.
/// Any two changes whose order matters share a key in conflicting modes.
///
/// The set is empty for a no-op change, and for a `SyncStep`, which waits for all earlier changes
/// anyway.
pub fn keys_of_step(change: &Change) -> Keys {
    let mut keys = keys_of_all(&change.step, SessionId::from_wire(change.session));
    if let Some(stamp) = change.logged {
        keys.add(Key::Log(SessionId(stamp.session)), Mode::Change);
    }
    keys
}

/// Returns the conflict keys (locks that order conflicting changes) for `op`, a change that a
/// client has already acknowledged under a directory delegation. These are the keys of the
/// operation itself, and those of any rename or open that is merged into a create. The session is
/// locked too, so that its delegations cannot end meanwhile.
pub fn keys_of_logged(op: &Op, logged: &Logged, session: Option<SessionId>) -> Keys {
    let mut keys = keys_of_op(op, session, None);
    keys.add_session(session, Mode::Use);
    if let Some(OpKind::Create(create)) = &op.op {
        keys.add_new_entry(create.parent, &logged.renamed_to);
        keys.add_opens(session, create.gfid.filter(|_| create.open));
    }
    keys
}

/// Returns the conflict keys needed to apply `step`, which no client has requested.
pub fn keys_of(step: &Step) -> Keys {
    keys_of_all([step], None)
}

/// Returns the conflict keys needed to apply all of `steps`, which `requester` has requested.
pub fn keys_of_all<'a>(
    steps: impl IntoIterator<Item = &'a Step>,
    requester: Option<SessionId>,
) -> Keys {
    let mut keys = Keys::none();
    for step in steps {
        add_keys_of(&mut keys, step, requester);
    }
    keys
}

fn add_keys_of(keys: &mut Keys, step: &Step, requester: Option<SessionId>) {
    if let Step::Rename(step) = step {
        // In a full directory, a create would take the place that the rename frees for its whiteout.
        keys.add_object(step.whiteout.and(step.from_parent), Mode::Change);
    }
    for_each_effect(step, |effect| {
        match effect {
            Effect::Name { parent, name, .. } => keys.add_entry(Some(*parent), name),
            Effect::Creates(gfid) | Effect::Changes(gfid) | Effect::Renames(gfid) => {
                keys.add(Key::Object(*gfid), Mode::Change);
            }
            Effect::Unlinks(gfid) | Effect::Removes(gfid) => {
                keys.add(Key::Object(*gfid), Mode::Remove);
            }
            Effect::Frees(gfid) => {
                keys.add(Key::Object(*gfid), Mode::Remove);
                keys.add_locks(Some(*gfid));
            }
            // Always accompanied by a change of the object, which takes the key.
            Effect::Writes(..) => {}
            Effect::Reads(gfid, _) | Effect::Needs(gfid) | Effect::TouchesVisibleParent(gfid) => {
                keys.add(Key::Object(*gfid), Mode::Use);
            }
            Effect::Syncs(gfid) => keys.add(Key::Object(*gfid), Mode::Sync),
            Effect::MovesDirectory => keys.add(Key::Tree, Mode::Change),
            Effect::Opens(session, gfid) => keys.add_opens(Some(*session), Some(*gfid)),
            Effect::OpensForRequester => {
                keys.add_session(requester, Mode::Use);
            }
            Effect::Closes(session, gfid) => {
                keys.add_opens(Some(*session), Some(*gfid));
                keys.add_locks(Some(*gfid));
            }
            Effect::Locks(session, gfid) => keys.add_session_locks(Some(*session), Some(*gfid)),
            Effect::Session(session) => keys.add_session(Some(*session), Mode::Change),
        }
    });
}
