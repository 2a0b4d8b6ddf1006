//! Generators for every kind and variant of change, over a few objects and names.

use std::sync::Arc;

use brickd_repair::heal::query::file_type;
use brickd_store::brick::{Brick, HealSource, Store};
use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::{
    CopyRangeStep, CreateStep, FallocateStep, FreeStep, FsyncStep, KeepStep, LinkStep, Object,
    RemoveXattrStep, RenameMode, RenameStep, RmDirStep, SetAttrStep, SetXattrStep, Time,
    UnlinkStep, WriteStep,
};

use super::changes::Random;

/// A step and its payload.
pub type StepWithPayload = (Step, Vec<u8>);

/// Generates a change that is currently valid, or returns `None` if none of this variant is.
pub type Generator = fn(&mut Scene) -> Option<StepWithPayload>;

/// Defines `GENERATORS` and `kind_of` from one list, so that a missing step kind is a compile error.
macro_rules! every_kind {
    ($($kind:ident => [$($way:expr,)*],)*) => {
        /// All generators of changes to stored state, each with the kind of its step.
        pub const GENERATORS: &[(&str, Generator)] = &[$($((stringify!($kind), $way),)*)*];

        /// Returns the name of the step's kind, as used in `GENERATORS`.
        pub fn kind_of(step: &Step) -> &'static str {
            match step {
                $(Step::$kind(_) => stringify!($kind),)*
            }
        }
    };
}

every_kind! {
    Create => [
        |scene| scene.create(libc::S_IFREG),
        |scene| scene.create(libc::S_IFDIR),
        |scene| scene.create(libc::S_IFLNK),
        |scene| scene.create(libc::S_IFIFO),
        |scene| scene.create(libc::S_IFSOCK),
        |scene| scene.create(libc::S_IFCHR),
        |scene| scene.create(libc::S_IFBLK),
        Scene::create_unnamed,
    ],
    Link => [Scene::link,],
    Unlink => [|scene| scene.unlink(false), |scene| scene.unlink(true),],
    Rmdir => [Scene::rmdir,],
    Rename => [
        |scene| scene.rename(RenameMode::RenameReplace),
        |scene| scene.rename(RenameMode::RenameNoreplace),
        |scene| scene.rename(RenameMode::RenameExchange),
        |scene| scene.rename(RenameMode::RenameWhiteout),
    ],
    Setattr => [
        |scene| scene.set_attr(|step, value| step.mode = Some(value as u32 & 0o7777)),
        |scene| scene.set_attr(|step, value| step.uid = Some(value as u32 & 0xffff)),
        |scene| scene.set_attr(|step, value| step.gid = Some(value as u32 & 0xffff)),
        |scene| scene.set_attr(|step, value| step.atime = Some(time(value))),
        |scene| scene.set_attr(|step, value| step.mtime = Some(time(value))),
        |scene| scene.set_attr(|step, _| step.drop_capability = true),
        Scene::set_size,
    ],
    Write => [Scene::write,],
    Fallocate => [
        |scene| scene.fallocate(0),
        |scene| scene.fallocate(libc::FALLOC_FL_KEEP_SIZE),
        |scene| scene.fallocate(libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE),
        |scene| scene.fallocate(libc::FALLOC_FL_ZERO_RANGE),
        |scene| scene.fallocate(libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_KEEP_SIZE),
    ],
    CopyRange => [Scene::copy_range,],
    Setxattr => [Scene::set_xattr, Scene::set_acl, Scene::set_capability,],
    Removexattr => [Scene::remove_xattr,],
    TakeOver => [Scene::take_over,],
    Fsync => [Scene::fsync,],
    Free => [|it| Some((Step::Free(FreeStep { gfid: Some(it.orphan()?), lost_path: None }), Vec::new())),],
    Keep => [Scene::keep,],
    // These steps affect only in-memory state.
    SessionOpen => [],
    SessionEnd => [],
    Silence => [],
    Open => [],
    Release => [],
    Lock => [],
    Settled => [],
    Delegate => [],
    // Only the healer sends these steps.
    HealObject => [],
    HealData => [],
    HealName => [],
    HealFile => [],
    Sync => [],
}

const NAMES: [&[u8]; 4] = [b"a", b"b", b"c", b"d"];
/// Maximum file size, unless a write extends the file.
const SIZE_MAX: u64 = 20_000;
const XATTR: Bytes = Bytes::from_static(b"user.x");
const ACL: Bytes = Bytes::from_static(b"system.posix_acl_access");
const CAPABILITY: Bytes = Bytes::from_static(b"security.capability");

/// A directory entry: parent and name.
type EntryRef = (Gfid, Bytes);

/// A rename from one entry to another, each given as (directory index, name index).
type Move = ((usize, usize), (usize, usize));

/// A small tree, and the entries and files that the next changes affect. They stay the same until
/// [`Scene::pick_targets`], so that the changes conflict.
pub struct Scene {
    brick: Arc<Brick>,
    pub random: Random,
    /// All objects created, in creation order.
    pub gfids: Vec<Gfid>,
    seed: u64,
    dirs: Vec<Gfid>,
    files: Vec<Gfid>,
    places: [EntryRef; 2],
    file: Gfid,
    from: Gfid,
}

impl Scene {
    /// Creates an empty test scene whose gfids are unique to `seed`.
    pub fn new(brick: Arc<Brick>, seed: u64) -> Self {
        let nowhere = (Gfid::ROOT, Bytes::new());
        Scene {
            brick,
            random: Random(seed),
            gfids: Vec::new(),
            seed,
            dirs: Vec::new(),
            files: Vec::new(),
            places: [nowhere.clone(), nowhere],
            file: Gfid::ROOT,
            from: Gfid::ROOT,
        }
    }

    /// Returns the steps that create the initial tree: nested directories and files with content
    /// and xattrs, including one file with two links and one with none.
    pub fn tree(&mut self) -> Vec<StepWithPayload> {
        let top = Bytes::from(format!("round {}", self.seed));
        let mut made = vec![self.create_step((Gfid::ROOT, top), libc::S_IFDIR)];
        for (dir, name) in [(0, 0), (1, 0), (0, 1)] {
            made.push(self.create_step(self.place(dir, name), libc::S_IFDIR));
        }
        let places = [
            self.place(0, 2),
            self.place(1, 1),
            (self.dirs[0], Bytes::new()),
        ];
        for place in places {
            made.push(self.create_step(place, libc::S_IFREG));
        }
        made.push(self.create_step(self.place(1, 2), libc::S_IFLNK));
        for file in self.files.clone() {
            let (gfid, name, value) = (Some(file), XATTR, Bytes::from_static(b"old"));
            made.push((
                Step::Setxattr(SetXattrStep {
                    gfid,
                    name,
                    value,
                    new_mode: None,
                }),
                Vec::new(),
            ));
            made.push(self.write_at(file, 0, SIZE_MAX / 2));
        }
        let (parent, name) = self.place(2, 1);
        let second = LinkStep {
            gfid: Some(self.files[1]),
            parent: Some(parent),
            name,
            orphan: false,
            ..Default::default()
        };
        made.push((Step::Link(second), Vec::new()));
        made
    }

    /// Picks at random the directory entries and files that the next changes affect.
    pub fn pick_targets(&mut self) {
        let mut place = || {
            let dir = self.random.below(self.dirs.len() as u64) as usize;
            (dir, self.random.below(NAMES.len() as u64) as usize)
        };
        let (one, other) = (place(), place());
        self.places = [self.place(one.0, one.1), self.place(other.0, other.1)];
        let mut file = || self.files[self.random.below(self.files.len() as u64) as usize];
        (self.file, self.from) = (file(), file());
    }

    /// Returns a rename that moves a directory under a deeper one, and a sequence of further
    /// renames that ends at the same entry. In that sequence the directory moves away, its future
    /// ancestor moves into it and out again, and the directory moves back.
    pub fn round_trip(&mut self) -> (Move, Vec<Move>) {
        let (top, inner, moved) = (0, 2, 3);
        let end = (inner, [0, 2, 3][self.random.below(3) as usize]);
        let within = (moved, self.random.below(NAMES.len() as u64) as usize);
        let (start, outer) = ((top, 1), (top, 0));
        let mut free = [start, (top, 3)];
        free.rotate_left(self.random.below(2) as usize);
        let [one, other] = free;
        let journey = vec![
            (end, one),
            (one, other),
            (outer, within),
            (within, one),
            (other, end),
        ];
        ((start, end), journey)
    }

    /// Generates a `RENAME_NOREPLACE` step between two entries, or returns `None` if that rename is
    /// not currently valid.
    pub fn rename_between(&mut self, (from, to): Move) -> Option<StepWithPayload> {
        self.places = [self.place(from.0, from.1), self.place(to.0, to.1)];
        self.rename(RenameMode::RenameNoreplace)
    }

    fn place(&self, dir: usize, name: usize) -> EntryRef {
        (self.dirs[dir], Bytes::from_static(NAMES[name]))
    }

    fn new_gfid(&mut self) -> Gfid {
        let gfid = Gfid {
            hi: self.seed,
            lo: 0x1_0000 + self.gfids.len() as u64,
        };
        self.gfids.push(gfid);
        gfid
    }

    fn object(&self, gfid: Gfid) -> Option<Object> {
        self.brick.object(gfid).ok()
    }

    fn held(&self, place: &EntryRef) -> Option<Object> {
        self.brick.lookup(place.0, &place.1).ok()
    }

    /// Returns one of the selected entry names that is unused and whose directory exists.
    fn unused_entry(&self) -> Option<EntryRef> {
        let is_free =
            |place: &&EntryRef| self.object(place.0).is_some() && self.held(place).is_none();
        self.places.iter().find(is_free).cloned()
    }

    /// Returns one of the selected entries, with its gfid, that refers to a directory if
    /// `directory` is set and to a non-directory otherwise.
    fn existing_entry(&self, directory: bool) -> Option<(EntryRef, Gfid)> {
        self.places.iter().find_map(|place| {
            let held = self.held(place)?;
            (held.is_dir() == directory).then_some((place.clone(), held.gfid?))
        })
    }

    /// Returns the attributes of the selected file, or `None` if it no longer exists.
    fn live_file(&self) -> Option<Object> {
        self.object(self.file)
    }

    /// Picks the object for an attribute change: the selected file or the object of the first
    /// selected entry.
    fn any_object(&mut self) -> Option<Object> {
        let held = self.held(&self.places[0]);
        if self.random.below(2) == 0 {
            held.or(self.live_file())
        } else {
            self.live_file().or(held)
        }
    }

    fn create_step(&mut self, (parent, name): EntryRef, file_type: u32) -> StepWithPayload {
        let gfid = self.new_gfid();
        match file_type {
            libc::S_IFDIR => self.dirs.push(gfid),
            libc::S_IFREG => self.files.push(gfid),
            _ => {}
        }
        let is_device = matches!(file_type, libc::S_IFCHR | libc::S_IFBLK);
        let is_link = file_type == libc::S_IFLNK;
        let step = CreateStep {
            parent: Some(parent),
            name,
            gfid: Some(gfid),
            mode: file_type | if is_link { 0o777 } else { 0o751 },
            uid: self.random.below(3) as u32,
            gid: self.random.below(3) as u32,
            rdev: if is_device { libc::makedev(7, 9) } else { 0 },
            target: Bytes::from_static(if is_link { b"to/there" } else { b"" }),
            acl_access: Bytes::new(),
            acl_default: Bytes::new(),
            opened_by: 0,
            open: false,
            placement: Bytes::from_static(match file_type {
                libc::S_IFDIR => b"spread",
                _ => b"",
            }),
            ..Default::default()
        };
        (Step::Create(step), Vec::new())
    }

    fn create(&mut self, file_type: u32) -> Option<StepWithPayload> {
        let place = self.unused_entry()?;
        Some(self.create_step(place, file_type))
    }

    fn create_unnamed(&mut self) -> Option<StepWithPayload> {
        Some(self.create_step((self.dirs[0], Bytes::new()), libc::S_IFREG))
    }

    fn link(&mut self) -> Option<StepWithPayload> {
        let (file, (parent, name)) = (self.live_file()?, self.unused_entry()?);
        let step = LinkStep {
            gfid: file.gfid,
            parent: Some(parent),
            name,
            orphan: file.nlink == 0,
            ..Default::default()
        };
        Some((Step::Link(step), Vec::new()))
    }

    fn unlink(&mut self, orphan: bool) -> Option<StepWithPayload> {
        let ((parent, name), gfid) = self.existing_entry(false)?;
        let step = UnlinkStep {
            parent: Some(parent),
            name,
            gfid: Some(gfid),
            orphan,
            ..Default::default()
        };
        Some((Step::Unlink(step), Vec::new()))
    }

    fn rmdir(&mut self) -> Option<StepWithPayload> {
        let ((parent, name), gfid) = self.existing_entry(true)?;
        let step = RmDirStep {
            parent: Some(parent),
            name,
            gfid: Some(gfid),
        };
        let is_empty = self.brick.is_empty_dir(gfid).ok()?;
        is_empty.then_some((Step::Rmdir(step), Vec::new()))
    }

    /// Generates a rename from the first selected entry to the second, or the reverse if the first
    /// does not exist. Returns `None` if the rename would be invalid.
    fn rename(&mut self, how: RenameMode) -> Option<StepWithPayload> {
        let [one, other] = self.places.clone();
        let (from, to) = match self.held(&one) {
            Some(_) => (one, other),
            None => (other, one),
        };
        let (moved, replaced) = (self.held(&from)?, self.held(&to));
        self.object(to.0)?;
        let (gfid, other) = (moved.gfid?, replaced.and_then(|there| there.gfid));
        if other == Some(gfid) || self.is_below(to.0, gfid) {
            return None;
        }
        let can_replace = replaced.is_none_or(|there| {
            let is_empty = || other.is_some_and(|it| self.brick.is_empty_dir(it).unwrap_or(false));
            there.is_dir() == moved.is_dir() && (!there.is_dir() || is_empty())
        });
        let is_valid = match how {
            RenameMode::RenameReplace => can_replace,
            RenameMode::RenameWhiteout => can_replace && !moved.is_dir(),
            RenameMode::RenameNoreplace => other.is_none(),
            RenameMode::RenameExchange => other.is_some_and(|it| !self.is_below(from.0, it)),
            // Occurs only in requests, never in a step.
            RenameMode::RenameWhiteoutNoreplace => false,
        };
        if !is_valid {
            return None;
        }
        let step = RenameStep {
            moves_directory: moved.is_dir() && from.0 != to.0,
            from_parent: Some(from.0),
            from_name: from.1,
            gfid: Some(gfid),
            to_parent: Some(to.0),
            to_name: to.1,
            replaced: other,
            replaced_orphan: self.random.below(2) == 0,
            how: how.into(),
            whiteout: (how == RenameMode::RenameWhiteout).then(|| self.new_gfid()),
            whiteout_uid: 1,
            whiteout_gid: 2,
            ..Default::default()
        };
        Some((Step::Rename(step), Vec::new()))
    }

    fn is_below(&self, gfid: Gfid, above: Gfid) -> bool {
        let mut at = gfid;
        while at != above && at != Gfid::ROOT {
            let Ok(parent) = self.brick.parent_of_dir(at) else {
                return false;
            };
            at = parent;
        }
        at == above
    }

    /// Generates a `TakeOver` step, which gives the selected file the metadata that it had in
    /// another replica set.
    fn take_over(&mut self) -> Option<StepWithPayload> {
        let mut step = self.brick.heal_object(self.live_file()?.gfid?).ok()?;
        let value = self.random.next();
        let object = step.object.as_mut()?;
        object.mode = object.mode & libc::S_IFMT | value as u32 & 0o777;
        object.uid = value as u32 & 0xffff;
        object.mtime = Some(time(value));
        step.xattrs.retain(|xattr| xattr.name == XATTR);
        Some((Step::TakeOver(step), Vec::new()))
    }

    /// Generates a setattr step whose field `set` fills in from a random value. All fields are
    /// spelled out, so that a new field is a compile error until it is considered here.
    fn set_attr(&mut self, set: fn(&mut SetAttrStep, u64)) -> Option<StepWithPayload> {
        let object = self.any_object()?;
        let mut step = SetAttrStep {
            project: 0,
            gfid: object.gfid,
            mode: None,
            uid: None,
            gid: None,
            size: None,
            atime: None,
            mtime: None,
            drop_capability: false,
            open: false,
        };
        set(&mut step, self.random.next());
        let is_link = file_type(&object) == libc::S_IFLNK;
        (!is_link || step.mode.is_none()).then_some((Step::Setattr(step), Vec::new()))
    }

    fn set_size(&mut self) -> Option<StepWithPayload> {
        let step = SetAttrStep {
            gfid: self.live_file()?.gfid,
            size: Some(self.random.below(SIZE_MAX)),
            ..Default::default()
        };
        Some((Step::Setattr(step), Vec::new()))
    }

    fn write(&mut self) -> Option<StepWithPayload> {
        let gfid = self.live_file()?.gfid?;
        let (offset, len) = (self.random.below(SIZE_MAX), self.random.below(6_000));
        Some(self.write_at(gfid, offset, len))
    }

    fn write_at(&mut self, gfid: Gfid, offset: u64, len: u64) -> StepWithPayload {
        let payload: Vec<u8> = (0..len).map(|_| self.random.next() as u8 | 1).collect();
        let step = WriteStep {
            gfid: Some(gfid),
            offset,
            len: payload.len() as u32,
            new_mode: (self.random.below(2) == 0).then_some(0o640),
            drop_capability: false,
            sync: false,
        };
        (Step::Write(step), payload)
    }

    fn fallocate(&mut self, mode: i32) -> Option<StepWithPayload> {
        let step = FallocateStep {
            gfid: self.live_file()?.gfid,
            mode: mode as u32,
            offset: self.random.below(SIZE_MAX),
            len: 1 + self.random.below(SIZE_MAX / 2),
            new_mode: None,
            drop_capability: false,
            lose: false,
            reserve: false,
        };
        Some((Step::Fallocate(step), Vec::new()))
    }

    fn copy_range(&mut self) -> Option<StepWithPayload> {
        let (from, to) = (self.object(self.from)?, self.live_file()?);
        let from_offset = self.random.below(from.size.max(1));
        let len = self.random.below(from.size - from_offset.min(from.size));
        // Write after the source range, in case both are in the same file.
        let to_offset = from_offset + len + self.random.below(SIZE_MAX / 2);
        let step = CopyRangeStep {
            from: from.gfid,
            from_offset,
            to: to.gfid,
            to_offset,
            len,
            new_mode: None,
            drop_capability: false,
        };
        (len > 0).then_some((Step::CopyRange(step), Vec::new()))
    }

    fn put_xattr(
        &mut self,
        name: Bytes,
        value: Bytes,
        new_mode: Option<u32>,
    ) -> Option<StepWithPayload> {
        let step = SetXattrStep {
            gfid: self.live_file()?.gfid,
            name,
            value,
            new_mode,
        };
        Some((Step::Setxattr(step), Vec::new()))
    }

    fn set_xattr(&mut self) -> Option<StepWithPayload> {
        let value = self.random.next().to_le_bytes();
        self.put_xattr(XATTR, Bytes::copy_from_slice(&value), None)
    }

    fn set_acl(&mut self) -> Option<StepWithPayload> {
        // Tag, permissions and id for the owner, a named user, the group, the mask and others.
        let user = 1_000 + self.random.below(9) as u32;
        let entries = [
            (1, 6, !0),
            (2, 4, user),
            (4, 4, !0),
            (0x10, 4, !0),
            (0x20, 0, !0u32),
        ];
        let mut value = 2u32.to_le_bytes().to_vec();
        for (tag, permissions, id) in entries {
            value.extend(u16::to_le_bytes(tag));
            value.extend(u16::to_le_bytes(permissions));
            value.extend(id.to_le_bytes());
        }
        self.put_xattr(ACL, value.into(), Some(0o640))
    }

    fn set_capability(&mut self) -> Option<StepWithPayload> {
        // Revision 2, effective, and one permitted capability.
        let mut value = vec![0; 20];
        value[..4].copy_from_slice(&0x0200_0001u32.to_le_bytes());
        value[4] = 1 << self.random.below(8);
        self.put_xattr(CAPABILITY, value.into(), None)
    }

    fn remove_xattr(&mut self) -> Option<StepWithPayload> {
        let gfid = self.live_file()?.gfid?;
        let there = self.brick.heal_object(gfid).ok()?.xattrs;
        let at = self.random.below(there.len() as u64) as usize;
        let step = RemoveXattrStep {
            gfid: Some(gfid),
            name: there.get(at)?.name.clone(),
        };
        Some((Step::Removexattr(step), Vec::new()))
    }

    fn fsync(&mut self) -> Option<StepWithPayload> {
        let step = FsyncStep {
            gfid: self.live_file()?.gfid,
            data_only: false,
            whole_brick: false,
        };
        Some((Step::Fsync(step), Vec::new()))
    }

    fn orphan(&self) -> Option<Gfid> {
        let unnamed = |gfid: &Gfid| self.object(*gfid).is_some_and(|file| file.nlink == 0);
        self.files.iter().copied().find(unnamed)
    }

    fn keep(&mut self) -> Option<StepWithPayload> {
        let (gfid, (folder, name)) = (self.orphan()?, self.unused_entry()?);
        let step = KeepStep {
            gfid: Some(gfid),
            kept: Some(self.new_gfid()),
            folder: Some(folder),
            name,
        };
        Some((Step::Keep(step), Vec::new()))
    }
}

fn time(value: u64) -> Time {
    Time {
        secs: (value & 0x3fff_ffff) as i64,
        nanos: 7,
    }
}
