//! A mount: an application, the kernel's cache, and the driver of the lease cache.

use std::collections::BTreeMap;

use bytes::Bytes;
use mortar_client::lease::facts::Fact;
use mortar_client::lease::{DirTimes, KernelAction, LeaseCache, OpenFilter, TERM_MS};
use mortar_common::Gfid;
use mortar_proto::data::op::Op;
use mortar_proto::data::{
    Create, GetAttr, LeaseReply, LeaseStatus, Lookup, Object, ReadDir, Unlink,
};
use rand::RngExt;

use crate::primary::{Request, session_of};
use crate::{Bug, World};

#[derive(Default)]
pub struct Mount {
    cache: LeaseCache,
    stalled_until_ms: u64,
    /// Until then, its requests and flushes go to a former primary.
    pub finds_primary_ms: u64,
    changes_in_flight: u32,
    /// When each buffered write returned.
    buffered: BTreeMap<Gfid, u64>,
    /// Each with the end of its timeout.
    kernel_dentries: BTreeMap<Bytes, (Gfid, u64)>,
    kernel_attributes: BTreeMap<Gfid, (Object, u64)>,
}

impl Mount {
    pub fn has_unregistered_open(&self, file: Gfid) -> bool {
        !self
            .cache
            .opens
            .select(OpenFilter::File(file), 0)
            .is_empty()
    }

    fn register_opens(&mut self, filter: OpenFilter, now_ms: u64) {
        for (id, _) in self.cache.opens.select(filter, now_ms) {
            self.cache.opens.remove(id);
        }
    }
}

impl World {
    /// Runs `event` once the client process of `mount` is not stalled.
    pub fn in_client(&mut self, mount: usize, event: impl FnOnce(&mut World) + 'static) {
        self.after(
            self.mounts[mount]
                .stalled_until_ms
                .saturating_sub(self.now_ms),
            event,
        );
    }

    pub fn run_application(&mut self, mount: usize) {
        let pause_ms = if self.random.random_ratio(1, 100) {
            900
        } else {
            20
        };
        self.after(pause_ms, move |world| world.run_application(mount));
        self.check_kernel(mount);
        if self.now_ms < self.mounts[mount].stalled_until_ms {
            return;
        }
        let (parent, name) = (
            Some(Gfid::ROOT),
            Bytes::from(vec![self.random.random_range(b'a'..=b'e')]),
        );
        let op = match self.random.random_range(0..300) {
            0 => {
                let gfid = Some(Gfid {
                    hi: 1,
                    lo: self.random.random::<u64>() << 8,
                });
                Op::Create(Create {
                    parent,
                    name: name.clone(),
                    gfid,
                    ..Default::default()
                })
            }
            1 => Op::Unlink(Unlink {
                parent,
                name: name.clone(),
                gfid: None,
            }),
            2 | 3 => Op::Setattr(Default::default()),
            4 | 5 => {
                return self.mounts[mount].stalled_until_ms =
                    self.now_ms + self.random.random_range(0..1_500);
            }
            6..40 => return self.list(mount),
            _ => return self.stat_and_open(mount, name),
        };
        let state = &mut self.mounts[mount];
        state.changes_in_flight += 1;
        state.cache.opens.begin_change(None);
        state.register_opens(OpenFilter::All, self.now_ms);
        self.request(mount, op, Some(name));
    }

    fn check_hit(&mut self, mount: usize, is_current: bool, what: &str) {
        self.hits += 1;
        if !is_current && self.mounts[mount].changes_in_flight == 0 {
            self.report(&format!("mount {mount} served {what}"));
        }
    }

    /// Checks a read of `file` that `reader` began at `asked_ms`.
    pub fn check_flushed(&mut self, reader: usize, file: Gfid, asked_ms: u64) {
        let others = self.mounts.iter().enumerate().filter(|it| it.0 != reader);
        let mut written = others.filter_map(|it| it.1.buffered.get(&file));
        if written.any(|at_ms| *at_ms < asked_ms) {
            self.report(&format!("mount {reader} read past a buffered write"));
        }
    }

    fn buffer_write(&mut self, mount: usize, file: Gfid) {
        let state = &mut self.mounts[mount];
        if state.buffered.contains_key(&file) || !state.cache.mark_dirty(file, self.now_ms) {
            return;
        }
        state.buffered.insert(file, self.now_ms);
        if self.bug == Some(Bug::AcknowledgeBeforeFlush) {
            state.cache.mark_clean(file);
        }
        self.after(TERM_MS / 10, move |world| {
            world.at_primary(mount, move |world| {
                world.mounts[mount].buffered.remove(&file);
                world.mounts[mount].cache.mark_clean(file);
            });
        });
    }

    /// Runs `event` once `mount` knows the current primary.
    fn at_primary(&mut self, mount: usize, event: impl FnOnce(&mut World) + 'static) {
        match self.mounts[mount]
            .finds_primary_ms
            .saturating_sub(self.now_ms)
        {
            0 => event(self),
            left_ms => self.after(left_ms, move |world| world.at_primary(mount, event)),
        }
    }

    fn check_kernel(&mut self, mount: usize) {
        let state = &mut self.mounts[mount];
        state.kernel_dentries.retain(|_, it| self.now_ms < it.1);
        state.kernel_attributes.retain(|_, it| self.now_ms < it.1);
        let names = state
            .kernel_dentries
            .iter()
            .map(|(name, it)| self.primary.names.get(name) == Some(&it.0));
        let objects = state
            .kernel_attributes
            .iter()
            .map(|(gfid, it)| self.primary.object(*gfid) == it.0);
        if let Some(is_current) = names.chain(objects).min() {
            self.check_hit(mount, is_current, "a stale item from its kernel");
        }
    }

    fn list(&mut self, mount: usize) {
        let request = ReadDir {
            gfid: Some(Gfid::ROOT),
            ..ReadDir::default()
        };
        let cache = &self.mounts[mount].cache;
        let directory = cache
            .attributes(Gfid::ROOT, DirTimes::Exact, self.now_ms)
            .copied();
        let Some((page, directory)) = cache.page(&request, self.now_ms).zip(directory) else {
            return self.request(mount, Op::Readdir(request), None);
        };
        let names: BTreeMap<_, _> = page
            .entries
            .into_iter()
            .map(|it| (it.name, it.gfid.unwrap()))
            .collect();
        self.check_hit(mount, names == self.primary.names, "a stale listing");
        self.check_hit(
            mount,
            directory == self.primary.object(Gfid::ROOT),
            "stale times of the directory",
        );
    }

    fn stat_and_open(&mut self, mount: usize, name: Bytes) {
        let (cache, now_ms) = (&mut self.mounts[mount].cache, self.now_ms);
        let Some(target) = cache
            .lookup(Gfid::ROOT, &name, now_ms)
            .filter(|_| !cache.claim_renewal(now_ms))
        else {
            return self.request(
                mount,
                Op::Lookup(Lookup {
                    parent: Some(Gfid::ROOT),
                    name,
                }),
                None,
            );
        };
        let found = target.map(|it| it.gfid);
        self.check_hit(
            mount,
            found.as_ref() == self.primary.names.get(&name),
            "a stale name",
        );
        let Some(gfid) = found else { return };
        let least_ms = if self.has(Bug::KernelTimeoutOutlivesLease) {
            TERM_MS
        } else {
            0
        };
        let state = &mut self.mounts[mount];
        let Some(object) = state
            .cache
            .attributes(gfid, DirTimes::Exact, now_ms)
            .copied()
        else {
            return self.request(
                mount,
                Op::Getattr(GetAttr {
                    gfid: found,
                    ..Default::default()
                }),
                None,
            );
        };
        let timeout_ms = state.cache.lend_dentry(Gfid::ROOT, &name, gfid, now_ms);
        state
            .kernel_dentries
            .insert(name, (gfid, now_ms + timeout_ms));
        let timeout_ms = state
            .cache
            .lend_attributes(gfid, |_| true, now_ms)
            .max(least_ms);
        state
            .kernel_attributes
            .insert(gfid, (object, now_ms + timeout_ms));
        let opened = state.cache.open(gfid, now_ms);
        self.check_flushed(mount, gfid, now_ms);
        self.buffer_write(mount, gfid);
        if let Some((id, _)) = opened {
            self.soon(move |world| world.mounts[mount].cache.opens.remove(id));
        }
        self.check_hit(
            mount,
            object == self.primary.object(gfid),
            "stale attributes",
        );
    }

    fn request(&mut self, mount: usize, op: Op, changes: Option<Bytes>) {
        let ticket = self.mounts[mount].cache.ticket(self.now_ms);
        self.send(Request {
            mount,
            seq: self.scheduled,
            op,
            changes,
            ticket,
        });
    }

    pub fn send(&mut self, request: Request) {
        let ticket = self.mounts[request.mount].cache.ticket(self.now_ms);
        self.soon(move |world| {
            world.at_primary(request.mount, move |world| {
                world.receive(Request { ticket, ..request })
            })
        });
    }

    /// Stands for the callback channel.
    pub fn poll(&mut self, mount: usize) {
        let is_skipped = self.has(Bug::KernelIsNotInvalidated);
        let state = &mut self.mounts[mount];
        while let Some(task) = state.cache.kernel.next_task(self.now_ms).cloned() {
            match &task.action {
                KernelAction::Wait => break,
                _ if is_skipped => {}
                KernelAction::InvalidateAttributes(gfid) => {
                    state.kernel_attributes.remove(gfid);
                }
                KernelAction::InvalidateDentry(_, name) => {
                    state.kernel_dentries.remove(&name[..]);
                }
            }
            state.cache.kernel.finish(&task, self.now_ms);
        }
        if self.random.random_ratio(1, 10) {
            state.register_opens(OpenFilter::Due, self.now_ms);
        }
        match self.primary.table.has_recalls(session_of(mount)) {
            true => self.request(mount, Op::Keepalive(Default::default()), None),
            false => self.after(20, move |world| {
                world.in_client(mount, move |world| world.poll(mount))
            }),
        }
    }

    pub fn on_reply(&mut self, request: Request, mut reply: LeaseReply, facts: &[Fact<'_>]) {
        let Request {
            mount, mut ticket, ..
        } = request;
        let state = &mut self.mounts[mount];
        let known = state.cache.ticket(self.now_ms).request;
        match self.bug.filter(|_| known.id == reply.id) {
            Some(Bug::LeaseRunsFromReply) => ticket.sent_ms = self.now_ms,
            Some(Bug::GrantIgnoresLaterRecall) => {
                reply.last_recall = reply.last_recall.max(known.seen)
            }
            Some(Bug::RenewalWithoutRecalls)
                if reply.status() == LeaseStatus::LeaseRenewed && request.changes.is_none() =>
            {
                (reply.recalls, reply.last_recall) =
                    (Vec::new(), reply.last_recall.min(known.seen));
            }
            _ => {}
        }
        state
            .cache
            .on_reply(&ticket, Some(&reply), facts, self.now_ms);
        if let Some(name) = &request.changes {
            state.changes_in_flight -= 1;
            state.cache.opens.end_change(None);
            // The kernel updates its own cache.
            state.kernel_dentries.remove(name);
            state.kernel_attributes.clear();
        }
        if let Some(Fact::Page(_, asked, page)) = facts.first()
            && let Some(last) = page.entries.last().filter(|_| !page.end)
        {
            let next = ReadDir {
                after_hash: last.hash,
                after_name: last.name.clone(),
                ..**asked
            };
            self.request(mount, Op::Readdir(next), None);
        }
        if matches!(request.op, Op::Keepalive(_)) {
            self.poll(mount);
        }
    }
}
