//! What each kind of change does: the one table of them.
//!
//! Which changes keep their order, what a copy without a change lacks, what a resent request is told,
//! what belongs to a file in conflict: all that is derived from here. So a new kind of change gets one
//! entry in [`facts`], and the compiler asks for it.

use std::ops::Range;

use mortar_common::{Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::{
    Change, CreateStep, DiskSpace, FallocateStep, HealNameStep, RenameMode, RenameStep, SetAttrStep,
};

/// To the end of a file, however long it is.
pub const TO_THE_END: u64 = u64::MAX;
/// Most effects of one step: those of a rename.
const EFFECTS_MAX: usize = 8;
/// What a new object takes of a disk's inodes: its own, and at times a folder of handles.
pub const NEW_OBJECT: u64 = 2;

/// What a step has to do with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StepKind {
    /// Names, and what they hold.
    Names,
    /// Mode, owner, times, size, xattrs.
    Attributes,
    /// Bytes that came along.
    Write {
        /// It is answered when it is durable.
        sync: bool,
    },
    /// Ranges of bytes that the disk has.
    Ranges,
    /// What was done to one object is made durable.
    Fsync,
    /// The end of an object without a name.
    Free,
    /// Who has what open, which only memory holds; the primary waits for nobody.
    Open,
    /// Sessions, locks, results, which only memory holds.
    Memory,
    /// What one copy lacks: it goes there alone.
    Heal,
    /// Everything is made durable on the one copy that it goes to.
    Sync,
}

/// One thing that a step does.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect<'a> {
    /// A name holds something else.
    Name {
        /// Its directory.
        parent: Gfid,
        /// The name.
        name: &'a [u8],
        /// What it held; `None` = nothing.
        before: Option<Gfid>,
        /// What it holds; `None` = nothing.
        after: Option<Gfid>,
    },
    /// Makes the object.
    Makes(Gfid),
    /// Changes its size, owner, mode or xattrs.
    Changes(Gfid),
    /// Gives it a name, or another one: only its change time and its link count change.
    Renames(Gfid),
    /// Takes one of its names, perhaps the last.
    Unlinks(Gfid),
    /// Takes its name: it is an empty directory, or something else takes its place.
    Removes(Gfid),
    /// Frees it: it has no name any more.
    Frees(Gfid),
    /// Changes bytes.
    Writes(Gfid, Range<u64>),
    /// Reads bytes that go elsewhere.
    Reads(Gfid, Range<u64>),
    /// Makes it durable.
    Syncs(Gfid),
    /// Changes the times of a directory: a name in it is kept elsewhere.
    Shows(Gfid),
    /// Needs it to be there.
    Needs(Gfid),
    /// A directory changes its parent.
    MovesDirectory,
    /// A session opens it.
    Opens(SessionId, Gfid),
    /// The session that the change is of opens it.
    OpensForItself,
    /// A session has closed it.
    Closes(SessionId, Gfid),
    /// A session takes locks on it, or gives them up.
    Locks(SessionId, Gfid),
    /// A session begins or ends.
    Session(SessionId),
}

/// What the client is told of a step that it asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Told {
    /// The object that it is about.
    pub gfid: Option<Gfid>,
    /// Where bytes were written.
    pub offset: u64,
    /// How many.
    pub count: u64,
    /// The object was made.
    pub created: bool,
    /// It was refused with this.
    pub errno: i32,
}

/// All that is to be known of a step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Facts<'a> {
    /// For messages.
    pub verb: &'static str,
    /// What it has to do with.
    pub kind: StepKind,
    /// `None`: no client asks for it.
    pub told: Option<Told>,
    /// What it may take of a disk.
    pub takes: DiskSpace,
    effects: [Option<Effect<'a>>; EFFECTS_MAX],
}

/// The table.
pub fn facts(step: &Step) -> Facts<'_> {
    let of = Facts::new;
    match step {
        Step::Create(step) => create(step),
        Step::Link(step) => of("link", StepKind::Names)
            .about(step.gfid)
            .name(step.parent, &step.name, None, step.gfid)
            .with(step.gfid, Effect::Renames)
            .with(step.shown_in, Effect::Shows),
        Step::Unlink(step) => of("unlink", StepKind::Names)
            .about(step.gfid)
            .name(step.parent, &step.name, step.gfid, None)
            .with(step.gfid, Effect::Unlinks)
            .with(step.shown_in, Effect::Shows),
        Step::Rmdir(step) => of("rmdir", StepKind::Names)
            .about(step.gfid)
            .name(step.parent, &step.name, step.gfid, None)
            .with(step.gfid, Effect::Removes),
        Step::Rename(step) => rename(step),
        Step::Setattr(step) => set_attr(step),
        Step::Write(step) => {
            let len = u64::from(step.len);
            of("write", StepKind::Write { sync: step.sync })
                .wrote(step.gfid, step.offset, len)
                .taking(len, 0)
        }
        Step::Fallocate(step) => fallocate(step),
        Step::CopyRange(step) => of("copy a range", StepKind::Ranges)
            .with(step.from, |from| {
                Effect::Reads(from, span(step.from_offset, step.len))
            })
            .wrote(step.to, step.to_offset, step.len)
            .taking(step.len, 0),
        Step::Setxattr(step) => of("setxattr", StepKind::Attributes)
            .about(step.gfid)
            .with(step.gfid, Effect::Changes),
        Step::Removexattr(step) => of("removexattr", StepKind::Attributes)
            .about(step.gfid)
            .with(step.gfid, Effect::Changes),
        Step::Fsync(step) => of("fsync", StepKind::Fsync)
            .about(step.gfid)
            .with(step.gfid, Effect::Syncs),
        Step::TakeOver(step) => of("take over", StepKind::Attributes)
            .about(step.object.and_then(|object| object.gfid))
            .with(step.object.and_then(|object| object.gfid), Effect::Changes),
        Step::Free(step) => of("free", StepKind::Free).with(step.gfid, Effect::Frees),
        Step::SessionOpen(step) => of("begin a session", StepKind::Memory)
            .about(None)
            .and(Effect::Session(SessionId(step.session))),
        Step::SessionEnd(step) => {
            of("end a session", StepKind::Memory).and(Effect::Session(SessionId(step.session)))
        }
        Step::Open(step) => of("open", StepKind::Open)
            .about(step.gfid)
            .with(step.gfid, |gfid| {
                Effect::Opens(SessionId(step.session), gfid)
            }),
        Step::Release(step) => of("release", StepKind::Open)
            .about(step.gfid)
            .with(step.gfid, |gfid| {
                Effect::Closes(SessionId(step.session), gfid)
            }),
        Step::Lock(step) => {
            let session = SessionId(step.lock.map_or(0, |lock| lock.session));
            of("lock", StepKind::Memory)
                .about(step.gfid)
                .with(step.gfid, |gfid| Effect::Locks(session, gfid))
        }
        Step::Settled(step) => {
            let lost_name = step.lost_name.as_ref().and_then(|lost| lost.gfid);
            let mut facts = of("settle", StepKind::Memory).with(lost_name, Effect::Needs);
            facts.told = Some(Told {
                gfid: step.gfid,
                errno: step.errno,
                ..Told::default()
            });
            facts
        }
        Step::HealObject(step) => of("heal", StepKind::Heal)
            .with(step.object.and_then(|object| object.gfid), Effect::Changes)
            .taking(0, NEW_OBJECT),
        Step::HealData(step) => {
            let bytes = if step.hole { 0 } else { step.len };
            of("heal data of", StepKind::Heal)
                .with(step.gfid, Effect::Changes)
                .bytes(step.gfid, span(step.offset, step.len))
                .taking(bytes, 0)
        }
        Step::HealName(step) => heal_name(step),
        Step::Sync(_) => of("sync", StepKind::Sync),
    }
}

fn create(step: &CreateStep) -> Facts<'_> {
    let facts = Facts::new("create", StepKind::Names);
    let facts = match step.name.is_empty() {
        true => facts.with(step.parent, Effect::Needs),
        false => facts.name(step.parent, &step.name, None, step.gfid),
    };
    let mut facts = facts
        .with(step.gfid, Effect::Makes)
        .with(step.shown_in, Effect::Shows)
        .with(step.gfid.filter(|_| step.opened_by != 0), |gfid| {
            Effect::Opens(SessionId(step.opened_by), gfid)
        })
        .opening(step.open)
        .taking(0, NEW_OBJECT);
    facts.told = Some(Told {
        gfid: step.gfid,
        created: true,
        ..Told::default()
    });
    facts
}

fn rename(step: &RenameStep) -> Facts<'_> {
    let (moved, replaced) = (step.gfid, step.replaced);
    let is_exchange = step.how() == RenameMode::RenameExchange;
    let (left, of_replaced): (_, fn(Gfid) -> Effect<'static>) = match is_exchange {
        true => (replaced, Effect::Renames),
        false => (step.whiteout, Effect::Removes),
    };
    let facts = Facts::new("rename", StepKind::Names)
        .about(moved)
        .name(step.from_parent, &step.from_name, moved, left)
        .name(step.to_parent, &step.to_name, replaced, moved)
        .with(moved, Effect::Renames)
        .with(replaced, of_replaced)
        .with(step.whiteout, Effect::Makes)
        .with(step.from_shown_in, Effect::Shows)
        .with(step.to_shown_in, Effect::Shows);
    match step.moves_directory {
        true => facts.and(Effect::MovesDirectory),
        false => facts,
    }
}

fn set_attr(step: &SetAttrStep) -> Facts<'_> {
    let facts = Facts::new("setattr", StepKind::Attributes)
        .about(step.gfid)
        .with(step.gfid, Effect::Changes)
        .opening(step.open);
    match step.size {
        Some(size) => facts.bytes(step.gfid, size..TO_THE_END),
        None => facts,
    }
}

fn fallocate(step: &FallocateStep) -> Facts<'_> {
    let facts = Facts::new("fallocate", StepKind::Ranges)
        .about(step.gfid)
        .with(step.gfid, Effect::Changes);
    if step.lose {
        return facts.bytes(step.gfid, span(step.offset, step.len));
    }
    let facts = match moved_by_fallocate(step.mode, step.offset, step.len) {
        Some(range) => facts.bytes(step.gfid, range),
        None => facts,
    };
    match step.mode & libc::FALLOC_FL_PUNCH_HOLE as u32 {
        0 => facts.taking(step.len, 0),
        _ => facts,
    }
}

fn heal_name(step: &HealNameStep) -> Facts<'_> {
    let facts = Facts::new("heal name", StepKind::Heal)
        .name(step.parent, &step.name, None, step.gfid)
        .with(step.gfid, Effect::Renames);
    match step.directory {
        true => facts.and(Effect::MovesDirectory),
        false => facts,
    }
}

impl<'a> Facts<'a> {
    /// Everything that the step does.
    pub fn effects(&self) -> impl Iterator<Item = &Effect<'a>> {
        self.effects.iter().flatten()
    }

    /// Whether a name in this directory changes.
    pub fn names_in(&self, directory: Gfid) -> bool {
        let is_there =
            |it: &Effect<'_>| matches!(it, Effect::Name { parent, .. } if *parent == directory);
        self.effects().any(is_there)
    }

    /// Whether something is moved out of this directory.
    pub fn moves_out_of(&self, directory: Gfid) -> bool {
        self.effects().any(|effect| match effect {
            Effect::Name {
                parent,
                before: Some(moved),
                ..
            } if *parent == directory => self.effects().any(|other| {
                matches!(other, Effect::Name { parent, after, .. }
                    if *parent != directory && *after == Some(*moved))
            }),
            _other => false,
        })
    }

    fn new(verb: &'static str, kind: StepKind) -> Self {
        Facts {
            verb,
            kind,
            told: None,
            takes: DiskSpace::default(),
            effects: [const { None }; EFFECTS_MAX],
        }
    }

    fn about(mut self, gfid: Option<Gfid>) -> Self {
        self.told = Some(Told {
            gfid,
            ..Told::default()
        });
        self
    }

    fn and(mut self, effect: Effect<'a>) -> Self {
        let free = self.effects.iter_mut().find(|slot| slot.is_none());
        debug_assert!(free.is_some(), "EFFECTS_MAX is too small");
        if let Some(free) = free {
            *free = Some(effect);
        }
        self
    }

    fn with(self, gfid: Option<Gfid>, effect: impl FnOnce(Gfid) -> Effect<'a>) -> Self {
        match gfid {
            Some(gfid) => self.and(effect(gfid)),
            None => self,
        }
    }

    fn name(
        self,
        parent: Option<Gfid>,
        name: &'a [u8],
        before: Option<Gfid>,
        after: Option<Gfid>,
    ) -> Self {
        self.with(parent, |parent| Effect::Name {
            parent,
            name,
            before,
            after,
        })
    }

    fn opening(self, opens: bool) -> Self {
        match opens {
            true => self.and(Effect::OpensForItself),
            false => self,
        }
    }

    fn bytes(self, gfid: Option<Gfid>, range: Range<u64>) -> Self {
        match range.is_empty() {
            true => self,
            false => self.with(gfid, |gfid| Effect::Writes(gfid, range)),
        }
    }

    fn wrote(self, gfid: Option<Gfid>, offset: u64, len: u64) -> Self {
        let mut facts = self
            .with(gfid, Effect::Changes)
            .bytes(gfid, span(offset, len));
        facts.told = Some(Told {
            gfid,
            offset,
            count: len,
            ..Told::default()
        });
        facts
    }

    fn taking(mut self, bytes: u64, objects: u64) -> Self {
        self.takes = DiskSpace { bytes, objects };
        self
    }
}

/// What a fallocate does to bytes: a plain reservation does nothing, punching and zeroing change
/// their range, anything that shifts bytes (or is not known) changes all that follows.
fn moved_by_fallocate(mode: u32, offset: u64, len: u64) -> Option<Range<u64>> {
    let in_place = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE) as u32;
    let keep_size = libc::FALLOC_FL_KEEP_SIZE as u32;
    match mode & !keep_size {
        0 => None,
        changed if changed & !in_place == 0 => Some(span(offset, len)),
        _ => Some(offset..TO_THE_END),
    }
}

fn span(offset: u64, len: u64) -> Range<u64> {
    offset..offset.saturating_add(len)
}

/// The kind of a step.
pub fn kind_of(step: &Step) -> StepKind {
    facts(step).kind
}

/// Whether the disk has nothing to do with a step.
pub fn is_memory_only(step: &Step) -> bool {
    match kind_of(step) {
        StepKind::Open | StepKind::Memory => true,
        StepKind::Names
        | StepKind::Attributes
        | StepKind::Write { .. }
        | StepKind::Ranges
        | StepKind::Fsync
        | StepKind::Free
        | StepKind::Heal
        | StepKind::Sync => false,
    }
}

/// Whether a change is part of a heal: it goes to one copy and is noted for nobody.
pub fn is_heal(change: &Change) -> bool {
    match change.step.as_ref().map(kind_of) {
        Some(StepKind::Heal | StepKind::Sync) => true,
        Some(
            StepKind::Names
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

/// The unit in which unreadable data is found and rewritten.
pub const BLOCK_BYTES: u64 = 4096;

/// The blocks of a file that a disk must read to apply the step, because it changes only part of
/// them. They end at the end of the file at the latest. `size_of` is the size before the step.
pub fn partial_blocks(
    step: &Step,
    size_of: impl FnOnce(Gfid) -> Option<u64>,
) -> Option<(Gfid, Vec<Range<u64>>)> {
    let range = |offset: u64, len: u64| offset..offset.saturating_add(len);
    let (gfid, range) = match step {
        Step::Write(step) => (step.gfid, range(step.offset, step.len.into())),
        Step::Fallocate(step) => (step.gfid, range(step.offset, step.len)),
        Step::CopyRange(step) => (step.to, range(step.to_offset, step.len)),
        Step::HealData(step) => (step.gfid, range(step.offset, step.len)),
        Step::Setattr(step) => (step.gfid, range(step.size?, 0)),
        Step::HealObject(step) | Step::TakeOver(step) => {
            (step.object?.gfid, range(step.object?.size, 0))
        }
        Step::Create(_)
        | Step::Link(_)
        | Step::Unlink(_)
        | Step::Rmdir(_)
        | Step::Rename(_)
        | Step::Setxattr(_)
        | Step::Removexattr(_)
        | Step::Fsync(_)
        | Step::Free(_)
        | Step::HealName(_)
        | Step::Sync(_)
        | Step::SessionOpen(_)
        | Step::SessionEnd(_)
        | Step::Open(_)
        | Step::Release(_)
        | Step::Lock(_)
        | Step::Settled(_) => return None,
    };
    let size = size_of(gfid?)?;
    // A step beyond the end of the file zeroes the rest of its last block.
    let edges = [range.start.min(size), range.end].into_iter();
    let starts = edges.filter(|at| at % BLOCK_BYTES != 0);
    let starts = starts
        .map(|at| at - at % BLOCK_BYTES)
        .filter(|at| *at < size);
    let mut blocks: Vec<_> = starts.map(|at| at..size.min(at + BLOCK_BYTES)).collect();
    blocks.dedup();
    Some((gfid?, blocks))
}

/// Whether acknowledging the change promises that something is durable on every copy in sync.
pub fn is_durable(change: &Change) -> bool {
    match change.step.as_ref().map(kind_of) {
        Some(StepKind::Fsync) => true,
        Some(StepKind::Write { sync }) => sync,
        Some(
            StepKind::Names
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
mod tests {
    use super::*;

    #[test]
    fn a_fallocate_changes_its_range_or_all_behind_it_or_nothing() {
        let here = Some(10..15);
        let behind = Some(10..TO_THE_END);
        for (mode, changed) in [
            (0, None),
            (libc::FALLOC_FL_KEEP_SIZE, None),
            (
                libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
                here.clone(),
            ),
            (libc::FALLOC_FL_ZERO_RANGE, here),
            (libc::FALLOC_FL_COLLAPSE_RANGE, behind.clone()),
            (libc::FALLOC_FL_INSERT_RANGE, behind),
        ] {
            assert_eq!(moved_by_fallocate(mode as u32, 10, 5), changed, "{mode}");
        }
    }

    /// The longest of all: every part that a rename can have.
    #[test]
    fn a_rename_has_room_for_all_that_it_does() {
        let [moved, replaced, whiteout] = [5, 6, 7].map(|lo| Some(Gfid { hi: 0, lo }));
        let step = Step::Rename(RenameStep {
            from_parent: Some(Gfid::SPLIT),
            to_parent: Some(Gfid::ROOT),
            gfid: moved,
            replaced,
            whiteout,
            moves_directory: true,
            ..Default::default()
        });
        let facts = facts(&step);
        assert_eq!(facts.effects().count(), 6);
        assert!(facts.effects().any(|it| *it == Effect::MovesDirectory));
        assert!(facts.names_in(Gfid::ROOT) && facts.names_in(Gfid::SPLIT));
        assert!(facts.moves_out_of(Gfid::SPLIT) && !facts.moves_out_of(Gfid::ROOT));
    }
}
