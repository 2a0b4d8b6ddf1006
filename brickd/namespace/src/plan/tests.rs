//! Planner tests, which run operations one by one against an in-memory store as a primary would.

mod data;
mod kernel;
mod namespace;
mod order;
mod placement;
mod sessions;

use brickd_store::brick::store::Store;
use brickd_store::memory::mem_brick::MemBrick;
use brickd_store::memory::tree::Tree;
use mortar_common::placement::{Layout, SetIndex, name_slot};
use mortar_common::{FsError, Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{
    Caller, Change, Create, Op, Result as Answered, SessionOpen, Time, Unlink, Write,
};
use mortar_proto::registry::Limits;

use super::*;
use crate::keys::keys_of_op;
use crate::session_state::SessionTable;

const FILE: u32 = libc::S_IFREG;
const DIR: u32 = libc::S_IFDIR;
const LINK: u32 = libc::S_IFLNK;

/// A replica set with a single replica, which plans, applies and replies to operations in sequence.
struct TestSet {
    store: MemBrick,
    memory: SessionTable,
    limits: Limits,
    space: Space,
    caller: Caller,
    session: SessionId,
    number: u64,
    /// The step of the last operation, if it had one.
    last: Option<Step>,
    /// Every applied change, with its payload.
    log: Vec<(Change, Vec<u8>)>,
    /// The numbers of the changes that concern only the session state.
    memory_changes: Vec<u64>,
    /// This set's index and the layout, in a volume with several sets.
    placement: Option<(u32, Layout)>,
    migrations: Migrations,
}

impl TestSet {
    fn new() -> Self {
        let mut set = TestSet {
            store: MemBrick::new(Tree::new()),
            memory: SessionTable::new(),
            limits: Limits {
                links: 5,
                xattr_bytes: 200,
                file_bytes: 1 << 20,
                ..Limits::default()
            },
            space: Space {
                others_for_heal: Default::default(),
                copies_on_write: false,
                bytes_left: 1 << 30,
                objects_left: 1000,
                others: None,
            },
            caller: Caller {
                uid: 1000,
                gid: 100,
                pid: 1,
                umask: 0o022,
            },
            session: SessionId(7),
            number: 0,
            last: None,
            log: Vec::new(),
            memory_changes: Vec::new(),
            placement: None,
            migrations: Migrations::default(),
        };
        set.run_ok(OpKind::SessionOpen(SessionOpen::default()));
        set
    }

    /// Changes an object's attributes without the planner.
    fn edit(&self, gfid: Gfid, edit: impl FnOnce(&mut mortar_proto::data::Object)) {
        edit(&mut self.store.tree.lock().nodes.get_mut(&gfid).unwrap().object);
    }

    /// Makes a file one hole of `size` bytes.
    fn make_sparse(&self, gfid: Gfid, size: u64) {
        self.edit(gfid, |object| (object.size, object.blocks) = (size, 0));
    }

    fn context<'a>(&'a self, held: &'a Keys, previous: Option<Gfid>) -> Context<'a> {
        Context {
            confined_to: Default::default(),
            quotas: Default::default(),
            split: Default::default(),
            caller: &self.caller,
            requester: Some(self.session),
            previous,
            store: &self.store,
            session_state: &self.memory,
            limits: self.limits,
            space: self.space,
            held_keys: held,
            others: self.placement.as_ref().map(|(this, layout)| OtherSets {
                attempt: 0,
                declined: None,
                this: *this,
                layout,
                origin: Origin {
                    session: self.session.0,
                    ..Origin::default()
                },
                replies: &[],
                migrations: &self.migrations,
                migration: None,
                link_intent: None,
            }),
        }
    }

    /// Plans `op` as a primary does: first with the operation's own conflict keys, then with any
    /// that the planner requests.
    fn plan(&self, op: &Op) -> Result<Box<Planned>, FsError> {
        let mut held = keys_of_op(op, Some(self.session), None);
        for _ in 0..3 {
            match plan(op, &self.context(&held, None)).map_err(errno)? {
                Plan::Ready(planned) => return Ok(planned),
                Plan::Prerequisite(first) => {
                    panic!("unexpected prerequisite {first:?} in a single-set volume")
                }
                Plan::MoreKeys(more) => {
                    assert!(more.covers(&held) && !held.covers(&more));
                    held = more;
                }
            }
        }
        panic!("the planner keeps requesting more keys for {op:?}");
    }

    fn try_with(&mut self, op: OpKind, payload: &[u8]) -> Result<Answered, FsError> {
        let op = Op { op: Some(op) };
        let mut planned = self.plan(&op)?;
        self.number += 1;
        let time = Time {
            secs: self.number as i64,
            nanos: 0,
        };
        planned.stamp(time);
        self.last = planned.step().cloned();
        if let Some(step) = self.last.clone() {
            let change = Change {
                number: self.number,
                seq: self.number,
                time: Some(time),
                session: if matches!(planned.reply, PlannedReply::Refused(_)) {
                    0
                } else {
                    7
                },
                step: Some(step),
                ..Default::default()
            };
            let bytes = &payload[..planned.payload_bytes as usize];
            if matches!(planned.work, Work::Disk(_)) {
                self.store
                    .apply(&change, bytes)
                    .expect("an ordered step cannot fail");
            } else {
                self.memory_changes.push(self.number);
            }
            self.memory.apply(&change);
            self.log.push((change, bytes.to_vec()));
        }
        let reply = build_reply(&planned, &self.store).map_err(errno)?;
        match reply.errno {
            0 => Ok(reply),
            errno => Err(FsError::from_errno(errno)),
        }
    }

    fn run(&mut self, op: OpKind) -> Result<Answered, FsError> {
        self.try_with(op, &[])
    }

    fn run_ok(&mut self, op: OpKind) -> Answered {
        let what = format!("{op:?}");
        self.run(op)
            .unwrap_or_else(|error| panic!("{what}: {error}"))
    }

    fn run_err(&mut self, op: OpKind, error: FsError) {
        let what = format!("{op:?}");
        assert_eq!(self.run(op).err(), Some(error), "{what}");
    }

    fn read(&self, op: OpKind) -> Result<(Answered, Vec<u8>), FsError> {
        let mut payload = Vec::new();
        let keys = Keys::none();
        let op = Op { op: Some(op) };
        assert!(is_read(&op));
        let reply = read(&op, &self.context(&keys, None), &mut payload).map_err(errno)?;
        Ok((reply, payload))
    }

    fn create(&mut self, parent: Gfid, name: &'static str, mode: u32) -> Gfid {
        let op = create_op(parent, name, mode);
        let gfid = op.gfid.unwrap();
        self.run_ok(OpKind::Create(op));
        gfid
    }

    fn file(&mut self, name: &'static str, bytes: &[u8]) -> Gfid {
        let gfid = self.create(Gfid::ROOT, name, FILE | 0o644);
        if !bytes.is_empty() {
            let op = Write {
                gfid: Some(gfid),
                len: bytes.len() as u32,
                ..Default::default()
            };
            self.try_with(OpKind::Write(op), bytes).unwrap();
        }
        gfid
    }

    fn object(&self, gfid: Gfid) -> Object {
        self.store.object(gfid).unwrap()
    }

    fn open(&mut self, gfid: Gfid) {
        self.run_ok(OpKind::Open(mortar_proto::data::Open {
            gfid: Some(gfid),
            ..Default::default()
        }));
    }
}

fn errno(error: PlanError) -> FsError {
    match error {
        PlanError::Refused(error) => error,
        PlanError::Brick(error) => panic!("the brick failed: {error}"),
        PlanError::Prerequisite(first) => panic!("unexpected prerequisite {first:?}"),
        PlanError::Frozen(_) => FsError::Again,
    }
}

/// Returns a new gfid in the slot that `name` hashes to, as a client would choose it.
fn pick_gfid(parent: Gfid, name: &[u8]) -> Gfid {
    static NEXT: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(1);
    let next = NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    Gfid::new(name_slot(parent, name), next, next << 2 | 2)
}

fn create_op(parent: Gfid, name: &'static str, mode: u32) -> Create {
    Create {
        parent: Some(parent),
        name: name.into(),
        gfid: Some(pick_gfid(parent, name.as_bytes())),
        mode,
        target: if mode & libc::S_IFMT == LINK {
            "target".into()
        } else {
            "".into()
        },
        exclusive: true,
        ..Default::default()
    }
}

fn unlink_op(name: &'static str, gfid: Option<Gfid>) -> OpKind {
    OpKind::Unlink(Unlink {
        parent: Some(Gfid::ROOT),
        name: name.into(),
        gfid,
    })
}
