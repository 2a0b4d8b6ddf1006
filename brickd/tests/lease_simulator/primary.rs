//! The primary: the model of the directory, and the driver of the lease table.

use std::collections::{BTreeMap, BTreeSet};

use brickd::replica::clients::lease_table::{
    Author, BrokenKey, LEASE_WAIT_MS, LeaseTable, RecallStage, Served, Stamp, Takeover,
    WRITER_GRACE_MS, broken_by,
};
use bytes::Bytes;
use mortar_client::lease::Ticket;
use mortar_client::lease::facts::facts_of;
use mortar_common::placement::name_hash;
use mortar_common::{Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{
    self, CreateStep, DirEntry, LeaseStatus, Object, Op, ReadDirPage, SetAttrStep, UnlinkStep,
    result,
};
use rand::RngExt;

use crate::{Bug, MOUNTS, World};

/// The longest time that a mount needs to find the successor of a hung primary.
const SEARCH_MS_MAX: u64 = 2_000;

#[derive(Default)]
pub struct Primary {
    pub table: LeaseTable,
    tenure: u64,
    pub names: BTreeMap<Bytes, Gfid>,
    pub versions: BTreeMap<Gfid, u64>,
    /// Stands for the conflict keys.
    locked: BTreeSet<Bytes>,
    orphans: Vec<Gfid>,
    last_writers: BTreeMap<Gfid, SessionId>,
}

#[derive(Clone)]
pub struct Request {
    pub mount: usize,
    pub seq: u64,
    pub op: OpKind,
    /// The name that the operation changes, or whose file it changes.
    pub changes: Option<Bytes>,
    pub ticket: Ticket,
}

struct Serving {
    request: Request,
    author: Author,
    began: Stamp,
    tenure: u64,
}

pub fn session_of(mount: usize) -> SessionId {
    SessionId(mount as u64 + 1)
}

impl Primary {
    pub fn object(&self, gfid: Gfid) -> Object {
        let is_linked = gfid == Gfid::ROOT || self.names.values().any(|it| *it == gfid);
        Object {
            gfid: Some(gfid),
            mode: if gfid == Gfid::ROOT {
                libc::S_IFDIR
            } else {
                libc::S_IFREG
            },
            nlink: is_linked.into(),
            attr_counter: self.versions.get(&gfid).copied().unwrap_or(0),
            ..Object::default()
        }
    }

    fn result(&self, objects: &[Gfid]) -> data::Result {
        let objects: Vec<_> = objects.iter().map(|it| self.object(*it)).collect();
        let errno = if objects.is_empty() { libc::ENOENT } else { 0 };
        data::Result {
            errno,
            objects,
            ..Default::default()
        }
    }

    fn read(&self, op: &OpKind) -> data::Result {
        match op {
            OpKind::Lookup(op) => self.result(self.names.get(&op.name).copied().as_slice()),
            OpKind::Getattr(op) => self.result(op.gfid.as_slice()),
            OpKind::Readdir(op) => {
                let entries = self.names.iter().map(|(name, gfid)| DirEntry {
                    name: name.clone(),
                    hash: name_hash(Gfid::ROOT, name),
                    gfid: Some(*gfid),
                    r#type: libc::S_IFREG >> 12,
                    object: Some(self.object(*gfid)),
                    home: 0,
                });
                let mut entries: Vec<_> = entries.filter(|it| it.hash > op.after_hash).collect();
                entries.sort_by_key(|it| it.hash);
                let end = entries.len() <= 2;
                entries.truncate(2);
                let ok = Some(result::Ok::Readdir(ReadDirPage { entries, end }));
                data::Result {
                    ok,
                    ..self.result(&[Gfid::ROOT])
                }
            }
            _ => self.result(&[]),
        }
    }

    fn plan(&self, op: &OpKind, name: Bytes) -> Option<Step> {
        let (parent, gfid) = (Some(Gfid::ROOT), self.names.get(&name).copied());
        Some(match (op, gfid) {
            (OpKind::Create(op), None) => Step::Create(CreateStep {
                parent,
                name,
                gfid: op.gfid,
                ..Default::default()
            }),
            (OpKind::Unlink(_), Some(_)) => Step::Unlink(UnlinkStep {
                parent,
                name,
                gfid,
                ..Default::default()
            }),
            (OpKind::Setattr(_), Some(_)) => Step::Setattr(SetAttrStep {
                gfid,
                ..Default::default()
            }),
            _ => return None,
        })
    }

    fn apply(&mut self, step: Step) -> data::Result {
        let changed = match step {
            Step::Create(step) => {
                self.names.insert(step.name, step.gfid.unwrap());
                vec![step.gfid.unwrap(), Gfid::ROOT]
            }
            Step::Unlink(step) => {
                self.orphans.extend(self.names.remove(&step.name));
                vec![step.gfid.unwrap(), Gfid::ROOT]
            }
            Step::Setattr(step) => vec![step.gfid.unwrap()],
            other => unreachable!("{other:?} is never planned"),
        };
        changed
            .iter()
            .for_each(|it| *self.versions.entry(*it).or_default() += 1);
        self.result(&changed)
    }
}

impl World {
    /// Does the primary's periodic work, and sometimes fails over or evicts all keys.
    pub fn disturb_primary(&mut self) {
        self.primary.table.forget_old_changes(self.now_ms);
        for file in std::mem::take(&mut self.primary.orphans) {
            if self.primary.table.is_unsettled(file) && !self.has(Bug::FreeBeforeOpensAreReported) {
                self.primary.orphans.push(file);
            } else if self.mounts.iter().any(|it| it.has_unregistered_open(file)) {
                self.report("an open file was freed");
            }
        }
        match self.random.random_range(0..150) {
            0 => {
                let wait_ms = if self.has(Bug::NoWaitAfterFailover) {
                    0
                } else {
                    LEASE_WAIT_MS
                };
                let grace_ms = match self.has(Bug::NoGraceForWritersAfterFailover) {
                    true => 0,
                    false => WRITER_GRACE_MS,
                };
                for mount in &mut self.mounts {
                    let search_ms = self.random.random_range(0..SEARCH_MS_MAX);
                    mount.finds_primary_ms =
                        self.now_ms + search_ms * self.random.random_range(0..2);
                }
                self.primary.tenure += 1;
                self.primary.locked.clear();
                self.primary.table = LeaseTable::default();
                self.primary.table.take_over(&Takeover {
                    seed: self.random.random(),
                    sessions: (0..MOUNTS).map(session_of).collect(),
                    known_until_ms: self.now_ms + wait_ms,
                    unknown_until_ms: 0,
                    writers_until_ms: self.now_ms + grace_ms,
                    writers: self.primary.last_writers.clone().into_iter().collect(),
                });
            }
            1 => self.primary.table.revoke_all(),
            _ => {}
        }
        self.after(100, World::disturb_primary);
    }

    pub fn receive(&mut self, request: Request) {
        let session = session_of(request.mount);
        self.primary.table.record_contact(session, self.now_ms);
        let serving = Serving {
            author: Author {
                session,
                request: Some((0, request.seq)),
            },
            began: self
                .primary
                .table
                .receive(session, Some(&request.ticket.request)),
            tenure: self.primary.tenure,
            request,
        };
        let asked_ms = self.now_ms;
        self.wait_for_writers(serving, asked_ms);
    }

    /// Executes the request once other mounts have flushed the files that it uses.
    fn wait_for_writers(&mut self, serving: Serving, asked_ms: u64) {
        if serving.tenure != self.primary.tenure {
            return self.send(serving.request);
        }
        let mut files: Vec<Gfid> = self
            .primary
            .read(&serving.request.op)
            .objects_mut()
            .filter_map(|it| it.gfid)
            .collect();
        files.extend(
            serving
                .request
                .changes
                .as_ref()
                .and_then(|it| self.primary.names.get(it)),
        );
        let waits = files.iter().filter_map(|it| {
            self.primary
                .table
                .recall_write(*it, serving.author.session, self.now_ms)
        });
        if waits.count() > 0 && !self.has(Bug::ReadPassesBuffer) {
            return self.after(5, move |world| world.wait_for_writers(serving, asked_ms));
        }
        for file in files {
            self.check_flushed(serving.request.mount, file, asked_ms);
        }
        let name = serving.request.changes.clone();
        let step = name
            .clone()
            .and_then(|it| self.primary.plan(&serving.request.op, it));
        let Some(step) = step.filter(|_| self.primary.locked.insert(name.unwrap())) else {
            let result = self.primary.read(&serving.request.op);
            return self.soon(|world| world.reply(serving, result));
        };
        let keys = broken_by([&step]);
        self.primary.table.take_notifications();
        self.primary
            .table
            .begin_change(&keys, serving.author, self.now_ms);
        let found_no_holder = self.primary.table.take_notifications().is_empty();
        match self.has(Bug::ChangeBeforeRecall)
            || self.has(Bug::SecondWriterDoesNotWait) && found_no_holder
        {
            true => self.apply(serving, step, &keys),
            false => self.wait_for_holders(serving, step, keys),
        }
    }

    fn wait_for_holders(&mut self, serving: Serving, step: Step, keys: Vec<BrokenKey>) {
        let session = serving.author.session;
        match self
            .primary
            .table
            .wait_until(&keys, session, RecallStage::Dropped, self.now_ms)
        {
            Some(until_ms) if self.now_ms < until_ms => {
                self.after(5, |world| world.wait_for_holders(serving, step, keys))
            }
            _ => self.soon(move |world| world.apply(serving, step, &keys)),
        }
    }

    fn apply(&mut self, serving: Serving, step: Step, keys: &[BrokenKey]) {
        if serving.tenure != self.primary.tenure {
            return self.send(serving.request);
        }
        let result = self.primary.apply(step);
        self.primary
            .last_writers
            .insert(result.objects[0].gfid.unwrap(), serving.author.session);
        self.primary
            .locked
            .remove(serving.request.changes.as_ref().unwrap());
        self.primary
            .table
            .end_change(keys, serving.author, self.now_ms);
        self.soon(|world| world.reply(serving, result));
    }

    fn reply(&mut self, serving: Serving, result: data::Result) {
        let Serving {
            request,
            author,
            mut began,
            tenure,
        } = serving;
        if tenure != self.primary.tenure {
            return self.send(request);
        }
        if self.has(Bug::GrantIgnoresChangesDuringRead) {
            began = self
                .primary
                .table
                .receive(author.session, Some(&request.ticket.request));
        }
        let (ops, results) = (
            [Op {
                op: Some(request.op.clone()),
            }],
            [result],
        );
        let status = match request.op {
            OpKind::Keepalive(_) => LeaseStatus::LeaseUnchanged,
            _ => LeaseStatus::LeaseRenewed,
        };
        let changed = results[0]
            .objects
            .first()
            .and_then(|it| it.gfid)
            .filter(|_| request.changes.is_some());
        let writable =
            changed.filter(|it| self.primary.last_writers.get(it) == Some(&author.session));
        let served = Served {
            author,
            began,
            facts: &facts_of(&ops, &results),
            writable,
            status,
        };
        let reply = self.primary.table.reply(&served, self.now_ms);
        self.soon(move |world| {
            world.in_client(request.mount, move |world| {
                world.on_reply(request, reply, &facts_of(&ops, &results))
            });
        });
    }
}
