//! A test replica: a real brick on which operations are planned and applied as on a primary,
//! without peers.

use std::collections::BTreeMap;

use brickd_namespace::keys::{Keys, keys_of_op};
use brickd_namespace::plan::{Context, Plan, PlanError, Space, build_reply, is_read, plan, read};
use brickd_namespace::session_state::SessionTable;
use brickd_repair::heal::DirtyRecords;
use brickd_repair::heal::dirty::Link as Taken;
use brickd_repair::split_brain::survivor::{OpReply, Survivor};
use brickd_store::brick::{Brick, BrickIdentity, HealSource, Reserve, Store};
use bytes::Bytes;
use mortar_common::ids::GfidGenerator;
use mortar_common::placement::name_slot;
use mortar_common::{BrickId, FsError, Gfid, SessionId, VolumeId};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{
    Caller, Change, Create, Link, Op, ReadDir, Rename, RmDir, SetAttr, SplitBrainWork, Time,
    Unlink, Write,
};
use mortar_proto::registry::Limits;
use mortar_sys::Mutex;

/// Session used for all operations.
const SESSION: SessionId = SessionId(7);

/// Small deterministic PRNG (splitmix64), so that a seed reproduces a test.
pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31) % bound.max(1)
    }
}

/// Mode and content of the object at a path.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    pub mode: u32,
    /// File data or symlink target; `None` for a directory.
    pub content: Option<Vec<u8>>,
}

pub struct TestSide {
    brick: Brick,
    /// Declared after the brick, so that the directory is removed after the brick is dropped.
    _directory: tempfile::TempDir,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    memory: SessionTable,
    number: u64,
    maker: GfidGenerator,
    /// Log of changes since the replica became standalone; `None` before that.
    standalone_changes: Option<DirtyRecords>,
    files_are_open: bool,
}

impl TestSide {
    pub fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("brick");
        let identity = BrickIdentity {
            volume: VolumeId([9; 16]),
            volume_name: "vol".to_owned(),
            brick: BrickId(77),
            set: 0,
        };
        Brick::initialize(&path, &identity, true).unwrap();
        TestSide {
            brick: Brick::open(&path, &identity, Reserve::default()).unwrap(),
            _directory: directory,
            inner: Mutex::default(),
        }
    }

    pub fn brick(&self) -> &Brick {
        &self.brick
    }

    /// Makes the replica standalone: subsequent changes are recorded in a new log for the merge.
    pub fn enter_standalone(&self) {
        self.inner.lock().standalone_changes = Some(DirtyRecords::new());
    }

    pub fn standalone_changes(&self) -> DirtyRecords {
        self.inner
            .lock()
            .standalone_changes
            .clone()
            .unwrap_or_default()
    }

    /// Applies a change that the other replica ordered, simulating replication before the
    /// split-brain.
    pub fn apply(&self, change: &Change, payload: &[u8]) {
        let mut inner = self.inner.lock();
        inner.number = inner.number.max(change.number);
        self.brick.apply(change, payload).unwrap();
    }

    fn context<'a>(
        &'a self,
        inner: &'a Inner,
        held: &'a Keys,
        split: SplitBrainWork,
    ) -> Context<'a> {
        const ROOT: Caller = Caller {
            uid: 0,
            gid: 0,
            pid: 0,
            umask: 0,
        };
        const LIMITS: Limits = Limits {
            links: 0,
            xattr_bytes: 1_024,
            file_bytes: 0,
            symlink_bytes: 0,
            acl_entries: 0,
            time_secs: 0,
        };
        Context {
            confined_to: Default::default(),
            quotas: Default::default(),
            caller: &ROOT,
            requester: Some(SESSION),
            previous: None,
            store: &self.brick,
            session_state: &inner.memory,
            limits: LIMITS,
            space: Space {
                others_for_heal: Default::default(),
                copies_on_write: false,
                bytes_left: 1 << 40,
                objects_left: 1 << 20,
                others: None,
            },
            held_keys: held,
            split,
            others: None,
        }
    }

    fn execute(
        &self,
        work: SplitBrainWork,
        op: OpKind,
        payload: &[u8],
    ) -> Result<(OpReply, Option<Change>), FsError> {
        let mut inner = self.inner.lock();
        let op = Op { op: Some(op) };
        let mut held = keys_of_op(&op, Some(SESSION), None);
        if is_read(&op) {
            let mut output = Vec::new();
            let result =
                read(&op, &self.context(&inner, &held, work), &mut output).map_err(errno)?;
            let payload = Bytes::from(output);
            return Ok((OpReply { result, payload }, None));
        }
        let mut planned = loop {
            match plan(&op, &self.context(&inner, &held, work)).map_err(errno)? {
                Plan::Ready(planned) => break *planned,
                Plan::MoreKeys(more) => held = more,
                Plan::Prerequisite(first) => {
                    panic!("unexpected {first:?} in a volume with one replica set")
                }
            }
        };
        let number = inner.number + 1;
        let time = Time {
            secs: 1_600_000_000 + number as i64,
            nanos: 0,
        };
        planned.stamp(time);
        let step = planned.step().cloned();
        if work == SplitBrainWork::Merge
            && let Some((step, standalone_changes)) =
                step.as_ref().zip(inner.standalone_changes.as_ref())
        {
            let taken = if planned.removes_last_link() {
                Taken::Last
            } else {
                Taken::OneOfMany
            };
            if standalone_changes.would_lose(step, taken) {
                return Err(FsError::ChangedByBoth);
            }
        }
        let change = step.map(|step| Change {
            number,
            time: Some(time),
            step: Some(step),
            ..Default::default()
        });
        if let Some(change) = &change {
            inner.number = number;
            self.brick.apply(change, payload).unwrap();
            inner.memory.apply(change);
            if work == SplitBrainWork::None
                && let Some(standalone_changes) = &mut inner.standalone_changes
            {
                standalone_changes.add(change);
            }
        }
        let result = build_reply(&planned, &self.brick).map_err(errno)?;
        let payload = Bytes::new();
        Ok((OpReply { result, payload }, change))
    }

    fn step(&self, op: OpKind, payload: &[u8]) -> Option<(Change, Vec<u8>)> {
        let done = self.execute(SplitBrainWork::None, op, payload).ok()?;
        Some((done.1?, payload.to_vec()))
    }

    pub fn create_directory(&self, name: &str) -> (Change, Vec<u8>) {
        self.step(self.create(Gfid::ROOT, name, libc::S_IFDIR | 0o755), &[])
            .unwrap()
    }

    /// Creates an empty file in the root directory. Returns the change and its payload for
    /// replication.
    pub fn create_file(&self, name: &str) -> (Change, Vec<u8>) {
        self.step(self.create(Gfid::ROOT, name, libc::S_IFREG | 0o644), &[])
            .unwrap()
    }

    /// Creates the empty file `name` in the directory at `path`. Returns the change and its payload
    /// for replication.
    pub fn create_file_in(&self, path: &str, name: &str) -> (Change, Vec<u8>) {
        let (gfid, _) = self.lookup_path(path);
        self.step(self.create(gfid, name, libc::S_IFREG | 0o644), &[])
            .unwrap()
    }

    /// Removes the file or empty directory at `path`.
    pub fn remove(&self, path: &str) {
        let (gfid, entry) = self.lookup_path(path);
        let (above, name) = self.parent_and_name(path);
        let (parent, gfid) = (Some(above), Some(gfid));
        let op = match entry.content {
            None => OpKind::Rmdir(RmDir { parent, name, gfid }),
            Some(_) => OpKind::Unlink(Unlink { parent, name, gfid }),
        };
        self.step(op, &[]).unwrap();
    }

    /// Renames the object at `path` to `name` in the directory at the path `directory`.
    pub fn move_to(&self, path: &str, directory: &str, name: &str) {
        let (above, from) = self.parent_and_name(path);
        let rename = Rename {
            from_parent: Some(above),
            from_name: from,
            gfid: Some(self.lookup_path(path).0),
            to_parent: Some(self.lookup_path(directory).0),
            to_name: Bytes::copy_from_slice(name.as_bytes()),
            ..Default::default()
        };
        self.step(OpKind::Rename(rename), &[]).unwrap();
    }

    fn lookup_path(&self, path: &str) -> (Gfid, Entry) {
        let found = self.walk().into_iter().find(|(at, ..)| at == path);
        let (_, gfid, entry) = found.unwrap();
        (gfid, entry)
    }

    fn parent_and_name(&self, path: &str) -> (Gfid, Bytes) {
        let (above, name) = path.rsplit_once('/').unwrap();
        (
            self.lookup_path(above).0,
            Bytes::copy_from_slice(name.as_bytes()),
        )
    }

    pub fn append(&self, path: &str, content: &[u8]) {
        let (gfid, entry) = self.lookup_path(path);
        let end = entry.content.unwrap().len() as u64;
        self.step(write(gfid, end, content), content).unwrap();
    }

    pub fn gfid_of(&self, path: &str) -> Gfid {
        self.lookup_path(path).0
    }

    pub fn overwrite(&self, path: &str, content: &[u8]) -> (Change, Vec<u8>) {
        let (gfid, _) = self.lookup_path(path);
        self.step(write(gfid, 0, content), content).unwrap()
    }

    pub fn truncate(&self, path: &str, size: u64) {
        let set = SetAttr {
            gfid: Some(self.gfid_of(path)),
            size: Some(size),
            ..Default::default()
        };
        self.step(OpKind::Setattr(set), &[]).unwrap();
    }

    pub fn set_xattr(&self, path: &str, name: &'static str, bytes: usize) -> (Change, Vec<u8>) {
        let set = mortar_proto::data::SetXattr {
            gfid: Some(self.gfid_of(path)),
            name: name.into(),
            value: vec![7; bytes].into(),
            ..Default::default()
        };
        self.step(OpKind::Setxattr(set), &[]).unwrap()
    }

    /// Sets whether the merge treats all files of this replica as open by applications.
    pub fn set_files_open(&self, are_open: bool) {
        self.inner.lock().files_are_open = are_open;
    }

    pub fn files_are_open(&self) -> bool {
        self.inner.lock().files_are_open
    }

    fn create(&self, parent: Gfid, name: &str, mode: u32) -> OpKind {
        let gfid = self
            .inner
            .lock()
            .maker
            .generate(name_slot(parent, name.as_bytes()));
        OpKind::Create(Create {
            parent: Some(parent),
            name: Bytes::copy_from_slice(name.as_bytes()),
            gfid: Some(gfid),
            mode,
            exclusive: true,
            ..Default::default()
        })
    }

    /// Builds a create operation for a regular file or, one time in four depending on `content`, a
    /// symlink, FIFO or device. A symlink's target is `content`.
    fn create_any(&self, parent: Gfid, name: &str, content: &[u8]) -> OpKind {
        let kind = match content.last() {
            Some(b'0' | b'1') => libc::S_IFLNK,
            Some(b'2') => libc::S_IFIFO,
            Some(b'3') => libc::S_IFCHR,
            _ => libc::S_IFREG,
        };
        let OpKind::Create(mut create) = self.create(parent, name, kind | 0o644) else {
            unreachable!("create() returns a Create operation")
        };
        if kind == libc::S_IFLNK {
            create.target = Bytes::copy_from_slice(content);
        }
        OpKind::Create(create)
    }

    /// Applies one random operation below the path `place`. Returns the change and its payload, or
    /// `None` if the operation was invalid.
    pub fn random_step(&self, random: &mut Random, place: &str) -> Option<(Change, Vec<u8>)> {
        let all = self.walk();
        let inside: Vec<_> = all
            .iter()
            .filter(|(path, ..)| path.starts_with(place))
            .collect();
        let directories: Vec<_> = inside
            .iter()
            .filter(|(_, _, entry)| entry.content.is_none())
            .collect();
        let parent = directories[random.below(directories.len() as u64) as usize];
        let name = format!("n{}", random.below(6));
        let picked = inside[random.below(inside.len() as u64) as usize];
        let content = format!("content {:016x}", random.below(u64::MAX)).into_bytes();
        let (path, gfid, entry) = picked;
        let at = |path: &str| -> (Gfid, Bytes) {
            let (above, name) = path.rsplit_once('/').unwrap_or(("", path));
            let above = all
                .iter()
                .find(|(at, ..)| at == above)
                .map_or(Gfid::ROOT, |it| it.1);
            (above, Bytes::copy_from_slice(name.as_bytes()))
        };
        let is_directory = entry.content.is_none();
        // Never remove the root of the subtree.
        let removable = path.as_str() != place && !path.is_empty();
        match random.below(12) {
            0..=2 => self.step(self.create_any(parent.1, &name, &content), &[]),
            3 => self.step(self.create(parent.1, &name, libc::S_IFDIR | 0o755), &[]),
            4..=7 if !is_directory => {
                let is_appended = matches!(content.last(), Some(b'0'..=b'7'));
                let end = entry.content.as_ref().map_or(0, Vec::len);
                let offset = if is_appended { end as u64 } else { 0 };
                self.step(write(*gfid, offset, &content), &content)
            }
            8 if removable => {
                let (above, name) = at(path);
                let op = match is_directory {
                    true => OpKind::Rmdir(RmDir {
                        parent: Some(above),
                        name,
                        gfid: Some(*gfid),
                    }),
                    false => OpKind::Unlink(Unlink {
                        parent: Some(above),
                        name,
                        gfid: Some(*gfid),
                    }),
                };
                self.step(op, &[])
            }
            9 if removable => {
                let (above, from) = at(path);
                let rename = Rename {
                    from_parent: Some(above),
                    from_name: from,
                    gfid: Some(*gfid),
                    to_parent: Some(parent.1),
                    to_name: Bytes::from(name.into_bytes()),
                    ..Default::default()
                };
                self.step(OpKind::Rename(rename), &[])
            }
            10 if !is_directory => {
                let link = Link {
                    gfid: Some(*gfid),
                    parent: Some(parent.1),
                    name: Bytes::from(name.into_bytes()),
                    unnamed: false,
                    home: 0,
                    by_name: false,
                };
                self.step(OpKind::Link(link), &[])
            }
            11 if removable => {
                let set = SetAttr {
                    gfid: Some(*gfid),
                    mode: Some(0o700 + random.below(64) as u32),
                    ..Default::default()
                };
                self.step(OpKind::Setattr(set), &[])
            }
            _ => None,
        }
    }

    pub fn tree(&self) -> BTreeMap<String, Entry> {
        self.walk()
            .into_iter()
            .map(|(path, _, entry)| (path, entry))
            .collect()
    }

    /// Returns the path, gfid, mode and content of every object, sorted by path. The root's path is
    /// empty.
    pub fn walk(&self) -> Vec<(String, Gfid, Entry)> {
        let mut found = Vec::new();
        let mut left = vec![(String::new(), Gfid::ROOT)];
        while let Some((path, gfid)) = left.pop() {
            let object = self.brick.object(gfid).unwrap();
            let mut content = None;
            if object.is_dir() {
                let page = ReadDir {
                    gfid: Some(gfid),
                    max_bytes: 1 << 20,
                    ..Default::default()
                };
                for entry in self.brick.read_dir(&page).unwrap().entries {
                    let name = String::from_utf8(entry.name.to_vec()).unwrap();
                    left.push((format!("{path}/{name}"), entry.gfid.unwrap()));
                }
            } else if !object.is_file() {
                let target = self.brick.heal_object(gfid).unwrap().target;
                content = Some(target.to_vec());
            } else {
                let mut bytes = Vec::new();
                self.brick.read(gfid, 0, 1 << 20, &mut bytes).unwrap();
                content = Some(bytes);
            }
            let mode = object.mode;
            found.push((path, gfid, Entry { mode, content }));
        }
        found.sort_by(|one, other| one.0.cmp(&other.0));
        found
    }
}

impl Survivor for TestSide {
    fn call(&self, work: SplitBrainWork, op: OpKind, payload: &[u8]) -> Result<OpReply, FsError> {
        self.execute(work, op, payload).map(|(reply, _)| reply)
    }
}

fn write(gfid: Gfid, offset: u64, content: &[u8]) -> OpKind {
    OpKind::Write(Write {
        gfid: Some(gfid),
        offset,
        len: content.len() as u32,
        ..Default::default()
    })
}

fn errno(error: PlanError) -> FsError {
    match error {
        PlanError::Refused(error) => error,
        PlanError::Brick(failure) => panic!("{failure}"),
        PlanError::Prerequisite(_) | PlanError::Frozen(_) => panic!("{error:?}"),
    }
}
