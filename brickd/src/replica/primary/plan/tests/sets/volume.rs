//! A simulated volume: replica sets with in-memory stores, and a driver that executes plans as
//! primaries do.

mod migrate;

use std::collections::BTreeMap;

use mortar_common::placement::SetIndex;
use mortar_common::{ids::GfidGenerator, pointer};
use mortar_proto::data::{
    CreateStep, EndMove, FreeStep, Lookup, MakeAway, ReadDir, Relocate, RmDir, result,
};

use super::*;

/// The reason why an operation did not complete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stop {
    Refused(FsError),
    /// The volume's primaries crashed or lost power.
    Crash,
}

/// A bug injected into the driver, to prove that the checks detect it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Bug {
    None,
    /// A pointer's target is unlinked before the pointer's removal is durable.
    UnlinkTargetEarly,
    /// Deferred unlinks never run.
    SkipDeferredUnlinks,
    /// Pending deferred unlinks are forgotten after a power loss.
    LoseDeferredUnlinks,
    /// An fsync of a file does not sync the pointers to it.
    FsyncSkipsPointers,
    /// The pointer for a new directory or hard link is not durable before the reply.
    UnsyncedPointer,
    /// A set replies to another set's request without making the change durable.
    ReplyBeforeSync,
    /// Pointers that a crash left hidden are never removed.
    KeepHiddenPointers,
    /// Objects whose pointer was never created are never removed.
    KeepUnreferenced,
    /// The rename intent is not durable before the request to the destination set.
    UnsyncedIntent,
    /// The removal of a cross-set rename's old entry is not durable before the reply.
    UnsyncedSourceUnlink,
    /// Interrupted cross-set renames are never completed.
    SkipPendingRenames,
    /// A migrating file is unlinked before its copy in the target set is durable.
    UnsyncedCopy,
    /// Forwarding records are ignored.
    IgnoreForwarding,
}

pub(super) const BUGS: [Bug; 13] = [
    Bug::UnlinkTargetEarly,
    Bug::SkipDeferredUnlinks,
    Bug::LoseDeferredUnlinks,
    Bug::FsyncSkipsPointers,
    Bug::UnsyncedPointer,
    Bug::ReplyBeforeSync,
    Bug::KeepHiddenPointers,
    Bug::KeepUnreferenced,
    Bug::UnsyncedIntent,
    Bug::UnsyncedSourceUnlink,
    Bug::SkipPendingRenames,
    Bug::UnsyncedCopy,
    Bug::IgnoreForwarding,
];

/// The replica sets of a volume. One store stands for all replicas of a set, since they are
/// identical.
pub(super) struct Volume {
    pub(super) sets: Vec<TestSet>,
    /// The state of each set that survives a power loss.
    pub(super) durable: Vec<FakeStore>,
    pub(super) layout: Layout,
    pub(super) generator: GfidGenerator,
    /// The number of steps until an injected crash; `None` = no crash.
    pub(super) steps_left: Option<u32>,
    pub(super) bug: Bug,
    /// The nesting depth of requests between sets; 0 for a client's request.
    depth: u32,
    /// The home set of each object, as last seen by the client.
    homes: BTreeMap<Gfid, usize>,
}

/// Maps every path below the root to its file type and gfid.
pub(super) type Tree = BTreeMap<String, (u32, Gfid)>;

impl Volume {
    pub(super) fn new(count: u32, bug: Bug) -> Volume {
        let layout = Layout::even(count);
        let sets = (0..count).map(|this| {
            let mut set = TestSet::new();
            set.placement = (count > 1).then(|| (this, layout.clone()));
            set.limits = Limits::default();
            set
        });
        let sets: Vec<TestSet> = sets.collect();
        Volume {
            durable: sets.iter().map(|set| set.store.snapshot()).collect(),
            sets,
            layout,
            generator: GfidGenerator::default(),
            steps_left: None,
            bug,
            depth: 0,
            homes: BTreeMap::new(),
        }
    }

    pub(super) fn home(&self, gfid: Gfid) -> usize {
        match self.sets.len() {
            1 => 0,
            _ => self
                .homes
                .get(&gfid)
                .copied()
                .unwrap_or_else(|| self.layout.home_of(gfid).0 as usize),
        }
    }

    pub(super) fn new_gfid(&self, set: usize, number: u64) -> Gfid {
        let slot = self.layout.slot_in(SetIndex(set as u32), number);
        self.generator.generate_placed(slot.unwrap_or_default())
    }

    /// Executes `ops` on the replica set `set` as its primary would, and returns the first
    /// operation's reply.
    pub(super) fn run(
        &mut self,
        set: usize,
        mut ops: Vec<Op>,
        request: u64,
    ) -> Result<Answered, Stop> {
        if let (
            0,
            Some(Op {
                op: Some(OpKind::Link(link)),
            }),
        ) = (self.depth, ops.first_mut())
            && self.sets.len() > 1
        {
            // The client supplies the file's home set.
            let home = self.home(link.gfid.unwrap_or_default()) as u32;
            link.home = SetIndex::to_home(Some(SetIndex(home)));
        }
        match self.try_run(set, ops.clone(), request) {
            // Another client's interrupted rename is in the way.
            Err(Stop::Refused(FsError::Again)) if self.depth == 0 => {
                self.complete_renames();
                self.try_run(set, ops, request)
            }
            other => other,
        }
    }

    fn try_run(&mut self, set: usize, ops: Vec<Op>, request: u64) -> Result<Answered, Stop> {
        let mut first = None;
        for op in ops {
            let reply = match &op.op {
                Some(OpKind::Fsync(_)) => {
                    if self.bug != Bug::ReplyBeforeSync {
                        self.sync(set);
                    }
                    Answered::default()
                }
                _ if is_read(&op) => {
                    let context = &self.sets[set];
                    let keys = Keys::none();
                    let read = read(&op, &context.context(&keys, None), &mut Vec::new());
                    read.map_err(|error| Stop::Refused(errno(error)))?
                }
                _ => self.change(set, &op, request)?,
            };
            first.get_or_insert(reply);
        }
        Ok(first.unwrap_or_default())
    }

    pub(super) fn change(&mut self, set: usize, op: &Op, request: u64) -> Result<Answered, Stop> {
        let mut replies = Vec::new();
        let mut held = keys_of_op(op, SessionId(7), None);
        for _ in 0..20 {
            let at = &mut self.sets[set];
            (at.replies, at.request) = (replies.clone(), request);
            let planned = match plan(op, &at.context(&held, None)) {
                Ok(Plan::Ready(planned)) => *planned,
                Ok(Plan::MoreKeys(keys)) => {
                    held = keys;
                    continue;
                }
                Ok(Plan::Prerequisite(Prerequisite::Local(step))) => {
                    self.order(set, *step)?;
                    continue;
                }
                Ok(Plan::Prerequisite(Prerequisite::CompleteRename(object))) => {
                    self.complete_rename(set, object)?;
                    continue;
                }
                Ok(Plan::Prerequisite(Prerequisite::Remote(ask))) => {
                    let there = ask.target_set(&self.layout).0 as usize;
                    if matches!(ask, RemoteRequest::Rename(_)) && self.bug != Bug::UnsyncedIntent {
                        self.sync(set);
                    }
                    self.depth += 1;
                    let answer = self.run(there, ask.ops(), request);
                    self.depth -= 1;
                    let answer = match answer {
                        Ok(reply) => Ok(reply),
                        Err(Stop::Refused(FsError::Stale | FsError::NotFound))
                            if self.has_migrated(there, &ask) =>
                        {
                            // The client retries once this set has learned the new home.
                            self.resolve_forwarding(there)?;
                            continue;
                        }
                        Err(Stop::Refused(error)) => Err(error),
                        Err(Stop::Crash) => return Err(Stop::Crash),
                    };
                    replies.push((ask, answer));
                    continue;
                }
                Err(error) => return Err(Stop::Refused(errno(error))),
            };
            let then = planned.next_steps.clone();
            for step in planned.step().cloned().into_iter().chain(then) {
                self.order(set, step)?;
            }
            let is_late = match planned.recorded_as {
                Some(_) => self.bug == Bug::UnsyncedSourceUnlink,
                None => self.bug == Bug::UnsyncedPointer,
            };
            if planned.dir_to_sync.is_some() && !is_late {
                self.sync(set);
            }
            let reply = build_reply(&planned, &self.sets[set].store);
            let reply = reply.map_err(|error| Stop::Refused(errno(error)))?;
            return match reply.errno {
                0 => Ok(reply),
                errno => Err(Stop::Refused(FsError::from_errno(errno))),
            };
        }
        panic!("planning of {op:?} does not terminate");
    }

    fn complete_rename(&mut self, set: usize, object: Gfid) -> Result<(), Stop> {
        let end = EndMove { gfid: Some(object) };
        let op = Op {
            op: Some(OpKind::EndMove(end)),
        };
        match self.change(set, &op, 0) {
            // If the rename is refused, the old entry stays.
            Ok(_) | Err(Stop::Refused(_)) => Ok(()),
            Err(Stop::Crash) => Err(Stop::Crash),
        }
    }

    /// Completes the interrupted cross-set renames in all replica sets.
    fn complete_renames(&mut self) {
        if self.bug == Bug::SkipPendingRenames {
            return;
        }
        for set in 0..self.sets.len() {
            for (name, _) in self.list_dir(set, Gfid::RENAME_INTENTS) {
                let object = String::from_utf8(name).unwrap().parse().unwrap();
                let _ = self.complete_rename(set, object);
            }
        }
    }

    pub(super) fn order(&mut self, set: usize, step: Step) -> Result<(), Stop> {
        if let Some(left) = &mut self.steps_left {
            *left = left.checked_sub(1).ok_or(Stop::Crash)?;
        }
        let at = &mut self.sets[set];
        at.number += 1;
        let change = Change {
            number: at.number,
            step: Some(step),
            ..Change::default()
        };
        at.store
            .apply(&change, &[])
            .expect("an ordered step cannot fail");
        at.memory.apply(&change);
        Ok(())
    }

    pub(super) fn sync(&mut self, set: usize) {
        self.durable[set] = self.sets[set].store.snapshot();
    }

    /// Simulates an fsync of the file `gfid`: syncs its home set and every set that holds a pointer
    /// to it.
    pub(super) fn fsync(&mut self, gfid: Gfid) {
        let home = self.home(gfid);
        self.sync(home);
        for (name, object) in self.pointer_targets(home) {
            if object == gfid && self.bug != Bug::FsyncSkipsPointers {
                let (number, by) = pointer::pointer_to(gfid, &name).unwrap();
                let fsync = Op {
                    op: Some(OpKind::Fsync(mortar_proto::data::Fsync {
                        gfid: Some(number),
                        data_only: false,
                    })),
                };
                // A removed pointer needs no sync.
                let synced = self.change(by as usize, &fsync, 0);
                assert!(
                    matches!(synced, Ok(_) | Err(Stop::Refused(FsError::Stale))),
                    "{synced:?}"
                );
                self.sync(by as usize);
            }
        }
    }

    /// Simulates a power loss on all replicas of `set`, reverting it to its last synced state.
    pub(super) fn cut_power(&mut self, set: usize) {
        let at = &mut self.sets[set];
        at.store = self.durable[set].snapshot();
        at.memory = SessionTable::new();
        if self.bug != Bug::LoseDeferredUnlinks {
            at.memory.add_orphans(at.store.orphans());
        }
        at.run_ok(OpKind::SessionOpen(SessionOpen::default()));
        // Opening the session does not modify the store, so it still equals the synced state.
        self.durable[set] = at.store.snapshot();
    }

    /// Runs all background work of all replica sets to completion.
    pub(super) fn settle(&mut self) {
        self.steps_left = None;
        self.complete_renames();
        (0..self.sets.len()).for_each(|set| self.run_background_work(set));
        // This must wait until every set has run its deferred unlinks.
        (0..self.sets.len()).for_each(|set| self.remove_unreferenced(set));
    }

    /// Runs the background work of one replica set: removes hidden pointers and executes deferred
    /// unlinks.
    pub(super) fn run_background_work(&mut self, set: usize) {
        if self.bug != Bug::KeepHiddenPointers {
            self.remove_hidden_pointers(set);
        }
        if self.bug != Bug::UnlinkTargetEarly {
            self.sync(set);
        }
        let deferred_unlinks = match self.bug {
            Bug::SkipDeferredUnlinks => Vec::new(),
            _ => self.sets[set].memory.deferred_unlinks(),
        };
        for number in deferred_unlinks {
            let pointer = read_pointer(&self.sets[set].store, number);
            let pointer = pointer.unwrap().unwrap();
            let there = RemoteObject::of(&pointer).home_set(&self.layout).0 as usize;
            let gone = self.run(there, RemoteRequest::Unlink(pointer).ops(), 0);
            let is_gone = matches!(
                gone,
                Ok(_) | Err(Stop::Refused(FsError::NotFound | FsError::Stale))
            );
            assert!(is_gone, "{gone:?}");
            let step = FreeStep { gfid: Some(number) };
            self.order(set, Step::Free(step)).unwrap();
        }
    }

    pub(super) fn remove_hidden_pointers(&mut self, set: usize) {
        self.resolve_forwarding(set).unwrap();
        for (dir, _) in self.list_dir(set, Gfid::POINTERS) {
            let Ok(parent) = String::from_utf8(dir).unwrap().parse::<Gfid>() else {
                continue;
            };
            for (name, _) in self.list_dir(set, parent.pointer(0)) {
                let keys = Keys::none();
                let context = self.sets[set].context(&keys, None);
                let hidden = hidden_pointer_removal(parent, &name.into(), &context).unwrap();
                if let Some(step) = hidden {
                    self.order(set, step).unwrap();
                }
            }
        }
    }

    /// Removes the objects in `set` whose pointer in another set was never created.
    pub(super) fn remove_unreferenced(&mut self, set: usize) {
        if self.bug == Bug::KeepUnreferenced {
            return;
        }
        for (name, object) in self.pointer_targets(set) {
            let (number, by) = pointer::pointer_to(object, &name).unwrap();
            let is_dir = self.sets[set].object(object).mode & libc::S_IFMT == DIR;
            let has_pointer = |set: &TestSet| set.store.object(number).is_ok();
            if has_pointer(&self.sets[by as usize]) || is_dir && self.sets.iter().any(has_pointer) {
                continue;
            }
            let (parent, gfid) = (Some(Gfid::REMOTE), Some(object));
            let name = name.into();
            let op = match is_dir {
                true => OpKind::Rmdir(RmDir { parent, name, gfid }),
                false => OpKind::Unlink(Unlink { parent, name, gfid }),
            };
            let gone = self.run(
                set,
                vec![Op {
                    op: Some(op.clone()),
                }],
                0,
            );
            assert!(gone.is_ok(), "{op:?}: {gone:?}");
        }
    }

    /// Returns the name and gfid of each object in `set` whose directory entry is in another set.
    pub(super) fn pointer_targets(&self, set: usize) -> Vec<(Vec<u8>, Gfid)> {
        self.list_dir(set, Gfid::REMOTE)
    }

    pub(super) fn list_dir(&self, set: usize, directory: Gfid) -> Vec<(Vec<u8>, Gfid)> {
        let page = ReadDir {
            gfid: Some(directory),
            ..ReadDir::default()
        };
        let listed = self.sets[set].store.read_dir(&page);
        let entries = listed.map_or(Vec::new(), |page| page.entries);
        let of = |entry: mortar_proto::data::DirEntry| (entry.name.to_vec(), entry.gfid.unwrap());
        entries.into_iter().map(of).collect()
    }

    /// Walks the volume and returns the tree as a client sees it, omitting dangling pointers.
    pub(super) fn tree(&mut self) -> Tree {
        let mut tree = Tree::new();
        let mut pending = vec![(String::new(), Gfid::ROOT)];
        while let Some((path, directory)) = pending.pop() {
            let page = OpKind::Readdir(ReadDir {
                gfid: Some(directory),
                ..ReadDir::default()
            });
            let home = self.home(directory);
            let listed = self.run(home, vec![Op { op: Some(page) }], 0).unwrap();
            let Some(result::Ok::Readdir(page)) = listed.ok else {
                panic!("readdir of {path} returned no page")
            };
            for entry in page.entries {
                let name = String::from_utf8(entry.name.to_vec()).unwrap();
                let lookup = OpKind::Lookup(Lookup {
                    parent: Some(directory),
                    name: entry.name.clone(),
                });
                let found = self.run(home, vec![Op { op: Some(lookup) }], 0).unwrap();
                let gfid = found.objects[0].gfid.unwrap();
                assert_eq!(Some(gfid), entry.gfid, "{path}/{name}");
                let there = match found.objects[0].elsewhere {
                    true => {
                        let home = SetIndex::from_home(found.objects[0].home);
                        let home = home.unwrap_or_else(|| self.layout.home_of(gfid));
                        home.0 as usize
                    }
                    false => home,
                };
                let there = self.follow_forwarding(gfid, there);
                let Ok(object) = self.sets[there].store.object(gfid) else {
                    continue;
                };
                self.homes.insert(gfid, there);
                let path = format!("{path}/{name}");
                let kind = object.mode & libc::S_IFMT;
                if kind == DIR {
                    pending.push((path.clone(), gfid));
                }
                assert!(tree.insert(path, (kind, gfid)).is_none(), "listed twice");
            }
        }
        tree
    }

    /// Asserts that no unreferenced objects, rename intents, staged pointers, forwarding records or
    /// deferred unlinks remain after background work. `what` prefixes failure messages.
    pub(super) fn assert_no_leftovers(&mut self, what: &str) {
        let tree = self.tree();
        for set in 0..self.sets.len() {
            for (name, object) in self.pointer_targets(set) {
                let is_named = tree.values().any(|(_, gfid)| *gfid == object);
                assert!(
                    is_named,
                    "{what}: set {set} leaks {}",
                    String::from_utf8_lossy(&name)
                );
            }
            let moves = self.list_dir(set, Gfid::RENAME_INTENTS);
            assert!(
                moves.is_empty(),
                "{what}: leftover rename intents {moves:?}"
            );
            let moves = self.list_dir(set, Gfid::STAGED_POINTERS);
            assert!(
                moves.is_empty(),
                "{what}: leftover staged pointers {moves:?}"
            );
            let given = self.list_dir(set, Gfid::FORWARDING);
            assert!(
                given.is_empty(),
                "{what}: leftover forwarding records {given:?}"
            );
            let deferred_unlinks = self.sets[set].memory.deferred_unlinks();
            assert!(
                deferred_unlinks.is_empty(),
                "{what}: leftover deferred unlinks {deferred_unlinks:?}"
            );
        }
    }
}
