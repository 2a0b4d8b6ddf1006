//! The single table that describes the effects of each kind of change.
//!
//! Ordering constraints, dirty records for offline replicas, replies to retransmitted requests and
//! split-brain conflict checks are all derived from it. A new kind of change needs one entry in
//! `describe` and one in [`kind_of`], which the compiler enforces.

mod blocks;
mod projects;

use std::ops::Range;

use mortar_common::{Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::{
    Change, CreateStep, DiskSpace, FallocateStep, HealFileStep, HealNameStep, RenameMode,
    RenameStep, SetAttrStep,
};

pub use blocks::{BLOCK_BYTES, partial_blocks};
pub use projects::{PerObject, assigned_project, charged_objects};

/// Range end that stands for the end of the file, whatever its size.
pub const END_OF_FILE: u64 = u64::MAX;
/// Inodes that a new object may consume: its own and occasionally a handle bucket directory.
pub const INODES_PER_OBJECT: u64 = 2;

/// The category of a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StepKind {
    /// Creates, removes or renames directory entries.
    Namespace,
    /// Changes mode, owner, timestamps, size or xattrs.
    Attributes,
    /// Writes data carried in the change's payload.
    Write {
        /// The write is acknowledged only once it is durable.
        sync: bool,
    },
    /// Changes byte ranges without a payload: fallocate or a range copy.
    Ranges,
    /// Makes one object durable.
    Fsync,
    /// Frees an object that has no directory entry.
    Free,
    /// Opens or releases a file. Affects only memory, and the primary does not wait for the
    /// backups.
    Open,
    /// Updates sessions, locks or the reply cache. Affects only memory.
    Memory,
    /// Repairs one replica and is sent only to it.
    Heal,
    /// Makes everything durable on the one replica that it is sent to.
    Sync,
}

/// One effect of a step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect<'a> {
    /// Creates, removes or retargets a directory entry.
    Name {
        /// The directory that contains the entry.
        parent: Gfid,
        /// The name of the entry.
        name: &'a [u8],
        /// The entry's object before the step; `None` if the entry did not exist.
        before: Option<Gfid>,
        /// The entry's object after the step; `None` if the entry is removed.
        after: Option<Gfid>,
    },
    /// Creates the object.
    Creates(Gfid),
    /// Changes the object's size, owner, mode or xattrs.
    Changes(Gfid),
    /// Links or renames the object; only its ctime and link count change.
    Renames(Gfid),
    /// Removes one of the object's entries, possibly the last.
    Unlinks(Gfid),
    /// Removes the object's entry by rmdir, or by a rename that replaces it.
    Removes(Gfid),
    /// Frees an object that has no entry left.
    Frees(Gfid),
    /// Modifies a byte range of the file.
    Writes(Gfid, Range<u64>),
    /// Reads a byte range of the file as the source of a copy.
    Reads(Gfid, Range<u64>),
    /// Makes the object durable.
    Syncs(Gfid),
    /// Updates the timestamps of the directory in which clients see an entry that is stored in a
    /// pointer directory.
    TouchesVisibleParent(Gfid),
    /// Requires the object to exist.
    Needs(Gfid),
    /// Moves a directory to another parent.
    MovesDirectory,
    /// Opens the object for the given session.
    Opens(SessionId, Gfid),
    /// Opens the object for the session that requested the change.
    OpensForRequester,
    /// Closes the object for the given session.
    Closes(SessionId, Gfid),
    /// Acquires or releases the given session's locks on the object.
    Locks(SessionId, Gfid),
    /// Opens or ends a session.
    Session(SessionId),
}

/// The result of a step, as reported to the client that requested it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StepOutcome {
    /// The object that the step applied to.
    pub gfid: Option<Gfid>,
    /// Offset of the written data.
    pub offset: u64,
    /// Number of bytes written.
    pub count: u64,
    /// Whether the step created the object.
    pub created: bool,
    /// The errno with which the request was rejected, or 0.
    pub errno: i32,
}

/// The properties of a step, apart from its effects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StepInfo {
    /// Name of the operation, used in messages.
    pub verb: &'static str,
    /// The category of the step.
    pub kind: StepKind,
    /// The result for the client; `None` for steps that no client requests.
    pub outcome: Option<StepOutcome>,
    /// Disk space and inodes that the step may consume.
    pub space_needed: DiskSpace,
}

/// Collects the properties of a step, and passes each of its effects on. Storing them would cost more
/// than deriving them.
struct Description<'a, 'v> {
    info: StepInfo,
    visit: &'v mut dyn FnMut(&Effect<'a>),
}

/// Describes `step`, one replicated modification such as a create or a write. Returns its category,
/// the result reported to the client, and the disk space that it may need.
pub fn step_info(step: &Step) -> StepInfo {
    describe_to(step, &mut |_| ())
}

/// Calls `visit` with each effect of `step`, such as the entries that it changes and the byte ranges
/// that it writes.
#[inline]
pub fn for_each_effect<'a>(step: &'a Step, mut visit: impl FnMut(&Effect<'a>)) {
    describe_to(step, &mut visit);
}

/// Returns whether any effect of `step` passes `test`.
pub fn has_effect<'a>(step: &'a Step, test: impl Fn(&Effect<'a>) -> bool) -> bool {
    let mut has_passed = false;
    for_each_effect(step, |effect| has_passed = has_passed || test(effect));
    has_passed
}

/// Returns the effects of `step`, such as the entries that it changes and the byte ranges that it
/// writes. This allocates, so use [`for_each_effect`] on hot paths.
pub fn effects_of(step: &Step) -> Vec<Effect<'_>> {
    let mut effects = Vec::new();
    for_each_effect(step, |effect| effects.push(effect.clone()));
    effects
}

/// Returns whether `step` creates, removes or replaces an entry in `directory`.
pub fn changes_entry_in(step: &Step, directory: Gfid) -> bool {
    has_effect(
        step,
        |effect| matches!(effect, Effect::Name { parent, .. } if *parent == directory),
    )
}

/// Returns whether `step` moves an object from `directory` to another directory.
pub fn moves_out_of(step: &Step, directory: Gfid) -> bool {
    let arrives_elsewhere = |moved: Gfid| {
        has_effect(step, |effect| {
            matches!(effect, Effect::Name { parent, after, .. }
                if *parent != directory && *after == Some(moved))
        })
    };
    has_effect(step, |effect| {
        matches!(effect, Effect::Name { parent, before: Some(moved), .. }
            if *parent == directory && arrives_elsewhere(*moved))
    })
}

fn describe_to<'a>(step: &'a Step, visit: &mut dyn FnMut(&Effect<'a>)) -> StepInfo {
    let info = StepInfo {
        verb: "",
        kind: kind_of(step),
        outcome: None,
        space_needed: DiskSpace::default(),
    };
    let mut description = Description { info, visit };
    describe(step, &mut description);
    description.info
}

fn describe<'a, 'b, 'v>(
    step: &'a Step,
    info: &'b mut Description<'a, 'v>,
) -> &'b mut Description<'a, 'v> {
    match step {
        Step::Create(step) => create(step, info),
        Step::Link(step) => info
            .called("link")
            .with_outcome(step.gfid)
            .with_entry(step.parent, &step.name, None, step.gfid)
            .with(step.gfid, Effect::Renames)
            .with(step.shown_in, Effect::TouchesVisibleParent),
        Step::Unlink(step) => info
            .called("unlink")
            .with_outcome(step.gfid)
            .with_entry(step.parent, &step.name, step.gfid, None)
            .with(step.gfid, Effect::Unlinks)
            .with(step.shown_in, Effect::TouchesVisibleParent),
        Step::Rmdir(step) => info
            .called("rmdir")
            .with_outcome(step.gfid)
            .with_entry(step.parent, &step.name, step.gfid, None)
            .with(step.gfid, Effect::Removes),
        Step::Rename(step) => rename(step, info),
        Step::Setattr(step) => set_attr(step, info),
        Step::Write(step) => {
            let len = u64::from(step.len);
            info.called("write")
                .with_write(step.gfid, step.offset, len)
                .with_space(len, 0)
        }
        Step::Fallocate(step) => fallocate(step, info),
        Step::CopyRange(step) => info
            .called("copy_file_range")
            .with(step.from, |from| {
                Effect::Reads(from, span(step.from_offset, step.len))
            })
            .with_write(step.to, step.to_offset, step.len)
            .with_space(step.len, 0),
        Step::Setxattr(step) => info
            .called("setxattr")
            .with_outcome(step.gfid)
            .with(step.gfid, Effect::Changes),
        Step::Removexattr(step) => info
            .called("removexattr")
            .with_outcome(step.gfid)
            .with(step.gfid, Effect::Changes),
        Step::Fsync(step) => info
            .called("fsync")
            .with_outcome(step.gfid)
            .with(step.gfid, Effect::Syncs),
        Step::TakeOver(step) => info
            .called("adopt migrated file")
            .with_outcome(step.object.and_then(|object| object.gfid))
            .with(step.object.and_then(|object| object.gfid), Effect::Changes),
        Step::Keep(step) => info
            .called("keep")
            .with(step.gfid, |it| Effect::Reads(it, 0..END_OF_FILE))
            .with(step.gfid, Effect::Frees)
            .with_entry(step.folder, &step.name, None, step.kept)
            .with(step.kept, Effect::Creates)
            .with_written_range(step.kept, 0..END_OF_FILE),
        Step::Free(step) => info.called("free").with(step.gfid, Effect::Frees),
        Step::SessionOpen(step) => info
            .called("open session")
            .with_outcome(None)
            .and(Effect::Session(SessionId(step.session))),
        Step::Silence(step) => info
            .called("silence or resume session")
            .and(Effect::Session(SessionId(step.session))),
        Step::Delegate(step) => {
            let (session, granted) = (
                SessionId(step.session),
                step.op.as_ref().and_then(|it| it.directory),
            );
            let effect = granted.map_or(Effect::Session(session), |it| Effect::Opens(session, it));
            info.called("delegate").with_outcome(granted).and(effect)
        }
        Step::SessionEnd(step) => info
            .called("end session")
            .and(Effect::Session(SessionId(step.session))),
        Step::Open(step) => info
            .called("open")
            .with_outcome(step.gfid)
            .with(step.gfid, |gfid| {
                Effect::Opens(SessionId(step.session), gfid)
            }),
        Step::Release(step) => info
            .called("release")
            .with_outcome(step.gfid)
            .with(step.gfid, |gfid| {
                Effect::Closes(SessionId(step.session), gfid)
            }),
        Step::Lock(step) => {
            let session = SessionId(step.lock.map_or(0, |lock| lock.session));
            info.called("lock")
                .with_outcome(step.gfid)
                .with(step.gfid, |gfid| Effect::Locks(session, gfid))
        }
        Step::Settled(step) => {
            let lost_name = step.lost_name.as_ref().and_then(|lost| lost.gfid);
            let info = info.called("settle").with(lost_name, Effect::Needs);
            info.with_result(StepOutcome {
                gfid: step.gfid,
                errno: step.errno,
                ..StepOutcome::default()
            })
        }
        Step::HealObject(step) => info
            .called("heal")
            .with(step.object.and_then(|object| object.gfid), Effect::Changes)
            .with_space(0, INODES_PER_OBJECT),
        Step::HealData(step) => {
            let bytes = if step.hole { 0 } else { step.len };
            info.called("heal data of")
                .with(step.gfid, Effect::Changes)
                .with_written_range(step.gfid, span(step.offset, step.len))
                .with_space(bytes, 0)
        }
        Step::HealName(step) => heal_name(step, info),
        Step::HealFile(step) => heal_file(step, info),
        Step::Sync(_) => info.called("sync"),
    }
}

fn create<'a, 'b, 'v>(
    step: &'a CreateStep,
    info: &'b mut Description<'a, 'v>,
) -> &'b mut Description<'a, 'v> {
    let info = info.called("create");
    let info = match step.name.is_empty() {
        true => info.with(step.parent, Effect::Needs),
        false => info.with_entry(step.parent, &step.name, None, step.gfid),
    };
    let info = info
        .with(step.gfid, Effect::Creates)
        .with(step.shown_in, Effect::TouchesVisibleParent)
        .with(step.gfid.filter(|_| step.opened_by != 0), |gfid| {
            Effect::Opens(SessionId(step.opened_by), gfid)
        })
        .opening(step.open)
        .with_space(0, INODES_PER_OBJECT);
    info.with_result(StepOutcome {
        gfid: step.gfid,
        created: true,
        ..StepOutcome::default()
    })
}

fn rename<'a, 'b, 'v>(
    step: &'a RenameStep,
    info: &'b mut Description<'a, 'v>,
) -> &'b mut Description<'a, 'v> {
    let (moved, replaced) = (step.gfid, step.replaced);
    let is_exchange = step.how() == RenameMode::RenameExchange;
    // The whiteout of a pointer is in the directory that clients see.
    let visible_parent = step.whiteout.and(step.from_shown_in);
    let (left, of_replaced): (_, fn(Gfid) -> Effect<'static>) = match is_exchange {
        true => (replaced, Effect::Renames),
        false if visible_parent.is_some() => (None, Effect::Removes),
        false => (step.whiteout, Effect::Removes),
    };
    let info = info
        .called("rename")
        .with_outcome(moved)
        .with_entry(step.from_parent, &step.from_name, moved, left)
        .with_entry(step.to_parent, &step.to_name, replaced, moved)
        .with_entry(visible_parent, &step.from_name, None, step.whiteout)
        .with(moved, Effect::Renames)
        .with(replaced, of_replaced)
        .with(step.whiteout, Effect::Creates)
        .with(step.from_shown_in, Effect::TouchesVisibleParent)
        .with(step.to_shown_in, Effect::TouchesVisibleParent);
    match step.moves_directory {
        true => info.and(Effect::MovesDirectory),
        false => info,
    }
}

fn set_attr<'a, 'b, 'v>(
    step: &'a SetAttrStep,
    info: &'b mut Description<'a, 'v>,
) -> &'b mut Description<'a, 'v> {
    let info = info
        .called("setattr")
        .with_outcome(step.gfid)
        .with(step.gfid, Effect::Changes)
        .opening(step.open);
    match step.size {
        Some(size) => info.with_written_range(step.gfid, size..END_OF_FILE),
        None => info,
    }
}

fn fallocate<'a, 'b, 'v>(
    step: &'a FallocateStep,
    info: &'b mut Description<'a, 'v>,
) -> &'b mut Description<'a, 'v> {
    let info = info
        .called("fallocate")
        .with_outcome(step.gfid)
        .with(step.gfid, Effect::Changes);
    if step.lose {
        return info.with_written_range(step.gfid, span(step.offset, step.len));
    }
    let info = match range_changed_by_fallocate(step.mode, step.offset, step.len) {
        Some(range) => info.with_written_range(step.gfid, range),
        None => info,
    };
    match step.mode & libc::FALLOC_FL_PUNCH_HOLE as u32 {
        0 => info.with_space(step.len, 0),
        _ => info,
    }
}

fn heal_name<'a, 'b, 'v>(
    step: &'a HealNameStep,
    info: &'b mut Description<'a, 'v>,
) -> &'b mut Description<'a, 'v> {
    let info = info
        .called("heal entry")
        .with_entry(step.parent, &step.name, None, step.gfid)
        .with(step.gfid, Effect::Renames);
    match step.directory {
        true => info.and(Effect::MovesDirectory),
        false => info,
    }
}

fn heal_file<'a, 'b, 'v>(
    step: &'a HealFileStep,
    info: &'b mut Description<'a, 'v>,
) -> &'b mut Description<'a, 'v> {
    let object = step
        .file
        .as_ref()
        .and_then(|it| it.object)
        .unwrap_or_default();
    let info = match &step.entry {
        Some(entry) => heal_name(entry, info),
        None => info,
    };
    info.called("heal file")
        .with(object.gfid, Effect::Changes)
        .with_written_range(object.gfid, 0..END_OF_FILE)
        .with_space(object.size, INODES_PER_OBJECT)
}

impl<'a> Description<'a, '_> {
    fn called(&mut self, verb: &'static str) -> &mut Self {
        self.info.verb = verb;
        self
    }

    fn with_outcome(&mut self, gfid: Option<Gfid>) -> &mut Self {
        self.with_result(StepOutcome {
            gfid,
            ..StepOutcome::default()
        })
    }

    fn with_result(&mut self, outcome: StepOutcome) -> &mut Self {
        self.info.outcome = Some(outcome);
        self
    }

    fn and(&mut self, effect: Effect<'a>) -> &mut Self {
        (self.visit)(&effect);
        self
    }

    fn with(&mut self, gfid: Option<Gfid>, effect: impl FnOnce(Gfid) -> Effect<'a>) -> &mut Self {
        match gfid {
            Some(gfid) => self.and(effect(gfid)),
            None => self,
        }
    }

    fn with_entry(
        &mut self,
        parent: Option<Gfid>,
        name: &'a [u8],
        before: Option<Gfid>,
        after: Option<Gfid>,
    ) -> &mut Self {
        self.with(parent, |parent| Effect::Name {
            parent,
            name,
            before,
            after,
        })
    }

    fn opening(&mut self, opens: bool) -> &mut Self {
        match opens {
            true => self.and(Effect::OpensForRequester),
            false => self,
        }
    }

    fn with_written_range(&mut self, gfid: Option<Gfid>, range: Range<u64>) -> &mut Self {
        match range.is_empty() {
            true => self,
            false => self.with(gfid, |gfid| Effect::Writes(gfid, range)),
        }
    }

    fn with_write(&mut self, gfid: Option<Gfid>, offset: u64, len: u64) -> &mut Self {
        let info = self
            .with(gfid, Effect::Changes)
            .with_written_range(gfid, span(offset, len));
        info.with_result(StepOutcome {
            gfid,
            offset,
            count: len,
            ..StepOutcome::default()
        })
    }

    fn with_space(&mut self, bytes: u64, objects: u64) -> &mut Self {
        self.info.space_needed = DiskSpace { bytes, objects };
        self
    }
}

/// Returns the byte range whose content a fallocate with `mode` changes: `None` for plain
/// preallocation, the given range for punching or zeroing, and everything from `offset` on for
/// modes that shift data or are unknown.
fn range_changed_by_fallocate(mode: u32, offset: u64, len: u64) -> Option<Range<u64>> {
    let in_place = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE) as u32;
    let keep_size = libc::FALLOC_FL_KEEP_SIZE as u32;
    match mode & !keep_size {
        0 => None,
        changed if changed & !in_place == 0 => Some(span(offset, len)),
        _ => Some(offset..END_OF_FILE),
    }
}

fn span(offset: u64, len: u64) -> Range<u64> {
    offset..offset.saturating_add(len)
}

/// Returns the category of the replicated modification `step`, such as namespace change, write or
/// heal.
pub fn kind_of(step: &Step) -> StepKind {
    match step {
        Step::Create(_)
        | Step::Link(_)
        | Step::Unlink(_)
        | Step::Rmdir(_)
        | Step::Keep(_)
        | Step::Rename(_) => StepKind::Namespace,
        Step::Setattr(_) | Step::Setxattr(_) | Step::Removexattr(_) | Step::TakeOver(_) => {
            StepKind::Attributes
        }
        Step::Write(step) => StepKind::Write { sync: step.sync },
        Step::Fallocate(_) | Step::CopyRange(_) => StepKind::Ranges,
        Step::Fsync(_) => StepKind::Fsync,
        Step::Free(_) => StepKind::Free,
        Step::Open(_) | Step::Release(_) => StepKind::Open,
        Step::SessionOpen(_)
        | Step::SessionEnd(_)
        | Step::Silence(_)
        | Step::Delegate(_)
        | Step::Lock(_)
        | Step::Settled(_) => StepKind::Memory,
        Step::HealObject(_) | Step::HealData(_) | Step::HealName(_) | Step::HealFile(_) => {
            StepKind::Heal
        }
        Step::Sync(_) => StepKind::Sync,
    }
}

/// Returns whether `step` affects only in-memory state (sessions, opens, locks, reply cache) and
/// not the disk.
pub fn is_memory_only(step: &Step) -> bool {
    match kind_of(step) {
        StepKind::Open | StepKind::Memory => true,
        StepKind::Namespace
        | StepKind::Attributes
        | StepKind::Write { .. }
        | StepKind::Ranges
        | StepKind::Fsync
        | StepKind::Free
        | StepKind::Heal
        | StepKind::Sync => false,
    }
}

/// Returns whether `change` is a heal step or a request to flush a replica's whole disk. Such a
/// change goes to a single replica and is not recorded in any heal log.
pub fn is_heal(change: &Change) -> bool {
    match change.step.as_ref().map(kind_of) {
        Some(StepKind::Heal | StepKind::Sync) => true,
        Some(
            StepKind::Namespace
            | StepKind::Attributes
            | StepKind::Write { .. }
            | StepKind::Ranges
            | StepKind::Fsync
            | StepKind::Free
            | StepKind::Open
            | StepKind::Memory,
        )
        | None => false,
    }
}

/// Returns whether `change` is a write that carries no client session, and so does not complete a
/// client request. More writes usually follow such a write at once.
pub fn is_batched(change: &Change) -> bool {
    change.session == 0 && matches!(change.step, Some(Step::Write(_)))
}

/// Returns whether `change` is an fsync or a synchronous write, whose acknowledgement guarantees
/// durability on every in-sync replica.
pub fn is_durable(change: &Change) -> bool {
    match change.step.as_ref().map(kind_of) {
        Some(StepKind::Fsync) => true,
        Some(StepKind::Write { sync }) => sync,
        Some(
            StepKind::Namespace
            | StepKind::Attributes
            | StepKind::Ranges
            | StepKind::Free
            | StepKind::Open
            | StepKind::Memory
            | StepKind::Heal
            | StepKind::Sync,
        )
        | None => false,
    }
}

#[cfg(test)]
mod tests;
