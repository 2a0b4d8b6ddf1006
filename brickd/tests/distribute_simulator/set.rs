//! A simulated replica set, and the primary that executes the core's commands on it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{Gfid, SessionId};
use mortar_proto::INTER_SET_MOUNT_POINT;
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Change, Op, Request, SessionOpenStep, Time};

use super::{Bug, Message, World, suspend};
use brickd::brick::{HealSource, Store};
use brickd::distribute::core::generation::{self, Generation};
use brickd::distribute::core::recovery::Schedule;
use brickd::distribute::core::{
    LocalSet, invalidation, location, migration, operation, other_sets,
};
use brickd::replica::clients::session_state::{CacheLookup, SessionTable};
use brickd::replica::keys::{KeyQueue, Keys, keys_of_op};
use brickd::replica::primary::order::Origin;
use brickd::replica::primary::plan::fake_store::FakeStore;
use brickd::replica::primary::plan::{
    self, Context, Migrations, OtherSets, Plan, PlanError, Prerequisite, Space,
};
use brickd::replica::write_tracker::WriteTracker;
use brickd::replica::{Attempt, Lease, NotServed, Operation, error_result};

/// The sessions of the simulated clients.
pub(super) const CLIENT_SESSIONS: [u64; 3] = [1, 2, 3];
/// How long a primary waits for another set, unless a timeout is injected. It ends any deadlock.
const PATIENCE_MS: u64 = 3_000;

/// The state of a replica set. All of it but `memory` survives a failover.
pub(super) struct SimSet {
    pub store: FakeStore,
    /// The state that survives a power loss.
    durable: RefCell<FakeStore>,
    pub sessions: Mutex<SessionTable>,
    pub memory: RefCell<Rc<PrimaryMemory>>,
    clock_skew_ms: u64,
    /// The registry's generation of this set.
    pub generation: Cell<u64>,
}

/// The state that is lost with a primary.
#[derive(Default)]
pub(super) struct PrimaryMemory {
    keys: Locks,
    objects: Locks,
    pub recovery: Schedule,
    writes: WriteTracker,
    pub migrations: Migrations,
    generation: Generation,
    /// The sessions of this primary's requests that have timed out, with the set that they went to.
    abandoned: RefCell<Vec<(SetIndex, u64)>>,
}

impl SimSet {
    pub fn new(clock_skew_ms: u64) -> Self {
        let mut sessions = SessionTable::new();
        for session in CLIENT_SESSIONS {
            open_session(&mut sessions, session, "");
        }
        SimSet {
            store: FakeStore::new(),
            durable: RefCell::new(FakeStore::new()),
            sessions: Mutex::new(sessions),
            memory: RefCell::default(),
            clock_skew_ms,
            generation: Cell::new(0),
        }
    }

    pub fn sync(&self) {
        self.durable.replace(self.store.snapshot());
    }

    /// Gives the set a new primary, which has every applied change.
    pub fn fail_over(&self) {
        self.memory.take();
        self.memory.borrow().recovery.on_takeover();
    }

    /// Restarts all replicas of the set from their durable state.
    pub fn restart(&self) {
        self.store.restore(&self.durable.borrow());
        let mut sessions = SessionTable::new();
        sessions.add_orphans(self.store.orphans().unwrap());
        *self.sessions.lock().unwrap() = sessions;
        self.fail_over();
    }

    /// Replaces the bricks of the set. They are empty if the administrator abandons it.
    pub fn restore(&self, backup: FakeStore) {
        self.durable.replace(backup);
        self.restart();
    }
}

fn open_session(sessions: &mut SessionTable, session: u64, mount_point: &str) {
    let open = SessionOpenStep {
        session,
        pid: session as u32,
        mount_point: mount_point.to_owned(),
        ..SessionOpenStep::default()
    };
    sessions.apply(&Change {
        step: Some(Step::SessionOpen(open)),
        ..Change::default()
    });
}

#[derive(Default)]
struct Locks {
    queue: RefCell<KeyQueue<u64>>,
    last_ticket: Cell<u64>,
}

pub(super) struct Guard<'a> {
    locks: &'a Locks,
    ticket: u64,
}

impl Locks {
    async fn acquire(&self, keys: Keys) -> Guard<'_> {
        suspend().await;
        let ticket = self.last_ticket.get() + 1;
        self.last_ticket.set(ticket);
        self.queue.borrow_mut().admit(ticket, keys);
        let guard = Guard {
            locks: self,
            ticket,
        };
        while !self.queue.borrow().is_running(&ticket) {
            suspend().await;
        }
        guard
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        // A ticket is dropped while it waits only when its primary dies.
        let mut queue = self.locks.queue.borrow_mut();
        if queue.is_running(&self.ticket) {
            queue.done(&self.ticket);
        }
    }
}

/// The current primary of a set.
pub(super) struct Primary {
    pub world: Rc<World>,
    index: SetIndex,
    memory: Rc<PrimaryMemory>,
}

impl Primary {
    pub fn new(world: &Rc<World>, index: SetIndex) -> Self {
        let memory = world.set(index).memory.borrow().clone();
        memory.migrations.adopt_layout(Some(&world.layout()), index);
        Primary {
            world: Rc::clone(world),
            index,
            memory,
        }
    }

    fn state(&self) -> &SimSet {
        self.world.set(self.index)
    }

    /// As in a real session, a request that has timed out is cancelled by the sender's next change.
    /// One that a failed primary has left unanswered may be retransmitted.
    pub async fn send(
        &self,
        to: SetIndex,
        ops: Vec<Op>,
        payload: &[u8],
    ) -> Option<Vec<data::Result>> {
        let world = &self.world;
        let is_change = !ops.iter().all(plan::is_read);
        let abandoned = self.memory.abandoned.borrow().clone().into_iter();
        let cancels = abandoned.filter_map(|(set, id)| (is_change && set == to).then_some(id));
        let session = world.draw(100..1 << 40);
        if is_change {
            open_session(
                &mut world.set(to).sessions.lock().unwrap(),
                session,
                INTER_SET_MOUNT_POINT,
            );
        }
        let request = Request {
            session,
            ops,
            seq: 1,
            for_set: true,
            ..Request::default()
        };
        let patience_ms = match world.has_timeouts.get() && world.one_in(25) {
            true => world.draw(0..30),
            false => PATIENCE_MS,
        };
        let sent = (request, Bytes::copy_from_slice(payload));
        let (cancels, served_by) = (
            Vec::from_iter(cancels),
            world.set(to).memory.borrow().clone(),
        );
        let mut results = world
            .call(to, sent.clone(), cancels.clone(), patience_ms)
            .await;
        if results.is_none() && !Rc::ptr_eq(&served_by, &world.set(to).memory.borrow()) {
            results = world.call(to, sent, cancels, patience_ms).await;
        }
        if results.is_none() {
            world.trace(|| format!("set {} abandons {session}", self.index.0));
            self.memory.abandoned.borrow_mut().push((to, session));
        }
        results
    }

    /// Serves a request as `distribute/serve.rs` does.
    pub async fn serve(self, message: Message) {
        suspend().await;
        let (request, world) = (&message.request, &self.world);
        world.cancelled.borrow_mut().extend(&message.cancels);
        if !request.ops.iter().all(plan::is_read) {
            let session = SessionId(request.session);
            self.sessions(|it| it.begin_request(session, request.slot, request.seq));
        }
        let mut results = Vec::new();
        for (index, op) in (0..).zip(&request.ops) {
            let operation = Operation {
                payload: message.payload.clone(),
                ..Operation::of_request(op, request, index)
            };
            let executed = self.execute(&operation).await;
            let (set, session) = (self.index.0, request.session);
            let errno = executed
                .as_ref()
                .map(|it| it.errno)
                .map_err(|it| &it.reason);
            world.trace(|| format!("set {set} served {session}: {errno:?} to {:?}", op.op));
            let Ok(result) = executed else { return };
            let has_failed = result.errno != 0;
            results.push(result);
            if has_failed {
                break;
            }
        }
        location::attach_homes(&self, &world.layout(), request, &mut results);
        suspend().await;
        message.reply.replace(Some(results));
    }

    async fn execute(&self, operation: &Operation<'_>) -> Result<data::Result, NotServed> {
        let layout = self.world.layout();
        let layout = Some(&*layout);
        migration::load_table(self)?;
        generation::admit(self, operation.op)?;
        if !plan::is_read(operation.op) {
            return Ok(operation::execute(self, layout, operation).await?.result);
        }
        invalidation::receive(self, operation.op).await?;
        let Some(OpKind::Readdir(page)) = &operation.op.op else {
            return self.read(operation);
        };
        // A listing reads the directory, and its pointers some time later.
        let (directory, collapses) = (page.gfid.unwrap(), self.migrations().collapses());
        let mut seen = self.world.entries(self.index, directory);
        let was_here = self.read(operation)?.errno == 0;
        self.sleep(Duration::MAX).await;
        seen.extend(
            self.world
                .entries(self.index, plan::pointer_dir_of(directory)),
        );
        let mut result = self.read(operation)?;
        if let (true, Some(data::result::Ok::Readdir(listed))) = (was_here, &mut result.ok) {
            listed
                .entries
                .retain(|entry| seen.iter().any(|(name, _)| entry.name == *name));
        }
        match location::keys_to_repeat_under(self, operation, &result, collapses) {
            Some(keys) if self.world.bug != Some(Bug::ListingNotRepeated) => {
                let _guard = self.lock_keys(keys).await;
                self.read(operation)
            }
            Some(_) | None => Ok(result),
        }
    }

    fn read(&self, operation: &Operation<'_>) -> Result<data::Result, NotServed> {
        let layout = self.world.layout();
        let (keys, others) = (
            Keys::none(),
            other_sets(self, Some(&layout), operation, &[]),
        );
        let context = self.context(operation, &keys, others);
        match plan::read(operation.op, &context, &mut Vec::new()) {
            Err(PlanError::Frozen(_)) => Err(NotServed::not_ready("frozen")),
            read => read.or_else(error_result),
        }
    }

    fn context<'a>(
        &'a self,
        operation: &'a Operation<'_>,
        held_keys: &'a Keys,
        others: Option<OtherSets<'a>>,
    ) -> Context<'a> {
        Context {
            confined_to: Default::default(),
            quotas: Default::default(),
            caller: &operation.caller,
            session: operation.session(),
            previous: None,
            store: &self.state().store,
            session_state: &self.state().sessions,
            limits: Default::default(),
            space: Space {
                bytes_left: u64::MAX,
                objects_left: u64::MAX,
                others_fit_pointer: true,
                others: None,
            },
            held_keys,
            split: Default::default(),
            others,
        }
    }

    /// Applies `step` on all replicas. The primary may fail just before or just after.
    async fn apply(&self, mut step: Step, origin: Origin, payload: &[u8]) {
        self.plant_in_step(&mut step);
        suspend().await;
        let (state, set) = (self.state(), self.index.0);
        self.world.trace(|| format!("set {set} applies {step:?}"));
        let is_sync = matches!(&step, Step::Fsync(fsync) if !self.skips_fsync(fsync));
        let time_ms = self.world.clock_ms.get() + state.clock_skew_ms;
        let change = Change {
            session: origin.session,
            slot: origin.slot,
            seq: origin.seq,
            index: origin.index,
            time: Some(Time {
                secs: (time_ms / 1_000) as i64,
                nanos: (time_ms % 1_000 * 1_000_000) as u32,
            }),
            step: Some(step),
            ..Change::default()
        };
        let applied = state.store.apply(&change, payload);
        assert!(applied.is_ok(), "set {set} cannot apply {change:?}");
        if self.world.bug != Some(Bug::UntrackedWrites) {
            self.memory.writes.record_change(&change);
        }
        self.sessions(|sessions| sessions.apply(&change));
        if is_sync {
            state.sync();
        }
        suspend().await;
    }
}

impl LocalSet for Primary {
    type Guard<'a> = Guard<'a>;

    /// These clients cache nothing. Leases have a simulator of their own.
    async fn recall_leases(&self, _: Vec<Gfid>) -> impl Sized {}

    fn index(&self) -> SetIndex {
        self.index
    }

    fn layout(&self) -> Option<Arc<Layout>> {
        Some(self.world.layout())
    }

    fn pool_level(&self) -> u32 {
        match self.world.bug {
            Some(Bug::NoExchange) => mortar_proto::wire::LEVEL_REMOTE_ENTRIES - 1,
            Some(_) | None => mortar_proto::wire::LEVEL,
        }
    }

    fn is_primary(&self) -> bool {
        true
    }

    fn epoch(&self) -> u64 {
        1
    }

    fn is_current(&self) -> bool {
        true
    }

    fn is_standalone(&self) -> bool {
        false
    }

    fn generation(&self) -> &Generation {
        let highest = self.world.sets.iter().map(|it| it.generation.get()).max();
        self.memory
            .generation
            .adopt(self.state().generation.get(), highest.unwrap());
        &self.memory.generation
    }

    fn migrations(&self) -> &Migrations {
        &self.memory.migrations
    }

    fn now(&self) -> Duration {
        Duration::from_millis(self.world.clock_ms.get())
    }

    fn store(&self) -> &dyn HealSource {
        &self.state().store
    }

    fn sessions<T>(&self, access: impl FnOnce(&mut SessionTable) -> T) -> T {
        access(&mut self.state().sessions.lock().unwrap())
    }

    fn writes(&self) -> &WriteTracker {
        &self.memory.writes
    }

    fn recovery(&self) -> &Schedule {
        &self.memory.recovery
    }

    fn with_planner<T>(
        &self,
        held: &Keys,
        others: Option<OtherSets<'_>>,
        plan: impl FnOnce(&Context<'_>) -> T,
    ) -> T {
        let (op, request) = (Op::default(), Request::default());
        plan(&self.context(&Operation::internal(&op, &request), held, others))
    }

    async fn attempt(
        &self,
        operation: &Operation<'_>,
        others: Option<OtherSets<'_>>,
    ) -> Result<Attempt, NotServed> {
        let (origin, session) = (operation.origin, operation.session());
        let mut keys = keys_of_op(operation.op, session, None);
        loop {
            let _guard = self.lock_keys(keys.clone()).await;
            let cached = self
                .sessions(|it| it.cached_result(session, origin.slot, origin.seq, origin.index));
            let is_cancelled = self.world.cancelled.borrow().contains(&session.0);
            match cached {
                CacheLookup::Done(recorded) if self.world.bug != Some(Bug::NoReplyCache) => {
                    return Ok(Attempt::Cached(recorded));
                }
                CacheLookup::Done(_) | CacheLookup::New if !is_cancelled => {}
                CacheLookup::Done(_) | CacheLookup::New | CacheLookup::Stale => {
                    return Err(NotServed::not_ready("the request is obsolete"));
                }
            }
            match plan::plan(operation.op, &self.context(operation, &keys, others)) {
                Err(PlanError::Frozen(_)) => return Err(NotServed::not_ready("frozen")),
                Err(error) => return Ok(Attempt::Refused(error.fs_error())),
                Ok(Plan::MoreKeys(more)) => keys = more,
                Ok(Plan::Prerequisite(Prerequisite::Local(steps))) => {
                    for step in steps {
                        self.apply(step, Origin::default(), &[]).await;
                    }
                }
                Ok(Plan::Prerequisite(Prerequisite::Remote(request))) => {
                    return Ok(Attempt::NeedsReply(request));
                }
                Ok(Plan::Prerequisite(Prerequisite::CompleteRename(object))) => {
                    return Ok(Attempt::NeedsRename(object));
                }
                Ok(Plan::Ready(planned)) => {
                    let payload = &operation.payload[..planned.payload_bytes as usize];
                    let steps = planned.step().into_iter().chain(&planned.next_steps);
                    for (at, step) in steps.enumerate() {
                        let origin = planned.origin_of_step(at, origin);
                        self.apply(step.clone(), origin, payload).await;
                    }
                    return Ok(Attempt::Applied(planned, Lease::Confirmed));
                }
            }
        }
    }

    async fn lock_keys(&self, keys: Keys) -> Guard<'_> {
        self.memory.keys.acquire(keys).await
    }

    async fn lock_objects(&self, objects: Keys) -> Guard<'_> {
        self.memory.objects.acquire(objects).await
    }

    async fn order(&self, step: Step, _guard: Option<Self::Guard<'_>>) -> Result<(), NotServed> {
        self.apply(step, Origin::default(), &[]).await;
        Ok(())
    }

    async fn request(
        &self,
        to: SetIndex,
        ops: Vec<Op>,
        payload: &[u8],
        _: Duration,
    ) -> Option<Vec<data::Result>> {
        match self.world.bug {
            Some(bug) => self.request_with(bug, to, ops, payload).await,
            None => self.send(to, ops, payload).await,
        }
    }

    async fn announce_migration(&self, _: SessionId, _: Gfid, _: SetIndex) -> Option<SessionId> {
        unreachable!("the simulated clients open no files")
    }

    async fn move_root(&self, to: SetIndex) -> bool {
        suspend().await;
        if self.world.layout().home_of(Gfid::ROOT) == self.index {
            self.world.trace(|| format!("the root moves to {to:?}"));
            self.world.change_layout(|it| it.with_root(to));
        }
        suspend().await;
        !self.world.one_in(5)
    }

    async fn raise_generation(&self, generation: u64) -> bool {
        suspend().await;
        self.state().generation.update(|it| it.max(generation));
        true
    }

    async fn sleep(&self, duration: Duration) {
        // Waits are shortened: they only give other tasks time.
        for _ in 0..=duration.as_millis().min(10) {
            suspend().await;
        }
    }
}
