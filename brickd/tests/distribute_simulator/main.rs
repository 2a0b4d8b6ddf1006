//! Runs the real planner and [`brickd::distribute::core`] on several simulated replica sets.
//!
//! A seeded scheduler interleaves clients, requests between sets, migrations and recovery at every
//! command. It stalls tasks, times out requests that execute later, fails primaries over, kills
//! callers and cuts the power. One in-memory store stands for all replicas of a set; replication
//! has its own simulator in the `tests` crate.

mod bugs;
mod checks;
mod client;
mod directory_moves;
mod history;
mod ledger;
mod model;
mod restore;
mod set;
mod tests;
mod workload;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use brickd::replica::primary::plan::error_reply;
use bytes::Bytes;
use mortar_common::placement::{Layout, Mobility, PastLayout, SetIndex};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{self, Request};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::bugs::Bug;
use self::set::{Primary, SimSet};

/// The state that all tasks of one history share.
struct World {
    /// The last one is not part of the volume until it is added.
    sets: Vec<SimSet>,
    /// All sets and clients adopt a new layout at once.
    layout: RefCell<Arc<Layout>>,
    random: RefCell<StdRng>,
    /// Advances by a millisecond whenever a task runs.
    clock_ms: Cell<u64>,
    bug: Option<Bug>,
    /// Whether requests between sets time out early.
    has_timeouts: Cell<bool>,
    /// Requests that are sent but have no task yet.
    inbox: RefCell<Vec<Message>>,
    /// The sessions of requests that their sender has abandoned and cancelled.
    cancelled: RefCell<BTreeSet<u64>>,
    is_traced: bool,
}

/// A request on its way to a primary.
struct Message {
    to: SetIndex,
    request: Request,
    payload: Bytes,
    /// The sessions of earlier requests that this one cancels.
    cancels: Vec<u64>,
    reply: Rc<RefCell<Option<Vec<data::Result>>>>,
}

impl World {
    fn new(seed: u64, sets: u32, bug: Option<Bug>, is_traced: bool) -> Rc<Self> {
        let mut random = StdRng::seed_from_u64(seed);
        let set = |_| SimSet::new(random.random_range(0..3_600_000));
        Rc::new(World {
            sets: (0..=sets).map(set).collect(),
            layout: RefCell::new(Arc::new(
                Layout::even(sets).with_mobility(Mobility::Everything),
            )),
            random: RefCell::new(random),
            // The gfids of internal directories have the timestamps 0 and 1.
            clock_ms: Cell::new(2),
            bug,
            has_timeouts: Cell::new(false),
            inbox: RefCell::default(),
            cancelled: RefCell::default(),
            is_traced,
        })
    }

    fn set(&self, index: SetIndex) -> &SimSet {
        &self.sets[index.0 as usize]
    }

    fn layout(&self) -> Arc<Layout> {
        self.layout.borrow().clone()
    }

    fn change_layout(&self, change: impl FnOnce(Layout) -> Layout) {
        self.layout
            .replace(Arc::new(change(Layout::clone(&self.layout()))));
        for index in self.indexes() {
            let memory = self.set(index).memory.borrow();
            memory.migrations.adopt_layout(Some(&self.layout()), index);
        }
    }

    /// Adds the spare set, if that has not happened and no set is being removed.
    fn add_set(&self) {
        let (old, new) = (self.layout(), self.sets.len() as u32 - 1);
        if old.sets().any(|it| it.0 == new)
            || !(0..=new).all(|it| old.accepts_objects(SetIndex(it)))
        {
            return;
        }
        self.trace(|| format!("set {new} is added"));
        let past = PastLayout {
            until_us: self.clock_ms.get() + 1,
            ranges: old.ranges().to_vec(),
        };
        let grown = old.with_more_sets(new, 1).with_history(vec![past]).unwrap();
        let mobility = if old.moves_directories() {
            Mobility::Everything
        } else {
            Mobility::Files
        };
        self.change_layout(|_| {
            grown
                .with_mobility(mobility)
                .with_root(old.home_of(Gfid::ROOT))
        });
    }

    fn indexes(&self) -> impl Iterator<Item = SetIndex> + use<> {
        self.layout().sets()
    }

    fn draw(&self, range: Range<u64>) -> u64 {
        self.random.borrow_mut().random_range(range)
    }

    fn one_in(&self, count: u64) -> bool {
        self.draw(0..count) == 0
    }

    fn pick<T>(&self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let mut items: Vec<T> = items.into_iter().collect();
        let count = items.len() as u64;
        (count > 0).then(|| items.swap_remove(self.draw(0..count) as usize))
    }

    fn any_set(&self) -> SetIndex {
        self.pick(self.indexes()).unwrap()
    }

    fn trace(&self, line: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{:6} {}", self.clock_ms.get(), line());
        }
    }

    /// Sends a request and waits up to `patience_ms` for its results. Returns `None` if it is not
    /// served, if its primary fails, or on a timeout.
    async fn call(
        &self,
        to: SetIndex,
        (request, payload): (Request, Bytes),
        cancels: Vec<u64>,
        patience_ms: u64,
    ) -> Option<Vec<data::Result>> {
        if self.layout().is_retired(to) {
            suspend().await;
            return Some(vec![error_reply(FsError::Stale)]);
        }
        let (reply, deadline_ms) = (Rc::default(), self.clock_ms.get() + patience_ms);
        self.inbox.borrow_mut().push(Message {
            to,
            request,
            payload,
            cancels,
            reply: Rc::clone(&reply),
        });
        while Rc::strong_count(&reply) > 1 && self.clock_ms.get() < deadline_ms {
            suspend().await;
        }
        reply.take()
    }
}

/// Returns to the scheduler once.
async fn suspend() {
    let mut has_suspended = false;
    std::future::poll_fn(|_| match std::mem::replace(&mut has_suspended, true) {
        true => Poll::Ready(()),
        false => Poll::Pending,
    })
    .await
}

/// The process to which a task belongs, and with which it dies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Owner {
    Client,
    Primary(SetIndex),
    /// The rebalance thread of a primary.
    Migration(SetIndex),
}

struct Task {
    owner: Owner,
    future: Pin<Box<dyn Future<Output = ()>>>,
    stalled_until_ms: u64,
}

/// Runs the tasks of a history, one command at a time.
struct Scheduler {
    world: Rc<World>,
    tasks: Vec<Task>,
}

/// Maximum time for which a task is stalled, in which several other operations complete.
const STALL_MAX_MS: u64 = 300;

impl Scheduler {
    fn spawn(&mut self, owner: Owner, future: impl Future<Output = ()> + 'static) {
        self.tasks.push(Task {
            owner,
            future: Box::pin(future),
            stalled_until_ms: 0,
        });
    }

    fn primary(&self, index: SetIndex) -> Primary {
        Primary::new(&self.world, index)
    }

    fn is_running(&self, owner: Owner) -> bool {
        self.tasks.iter().any(|task| task.owner == owner)
    }

    fn kill(&mut self, owner: Owner) {
        self.tasks.retain(|task| task.owner != owner);
    }

    /// Kills the primary of `set` with all its tasks and the requests sent to it.
    fn kill_primary(&mut self, set: SetIndex) {
        self.kill(Owner::Primary(set));
        self.kill(Owner::Migration(set));
        self.world.inbox.borrow_mut().retain(|it| it.to != set);
    }

    /// Runs one random task up to its next command.
    fn step(&mut self) {
        let world = Rc::clone(&self.world);
        for message in world.inbox.take() {
            let primary = self.primary(message.to);
            self.spawn(Owner::Primary(message.to), primary.serve(message));
        }
        let now_ms = world.clock_ms.get() + 1;
        world.clock_ms.set(now_ms);
        let is_runnable = |at: &usize| self.tasks[*at].stalled_until_ms <= now_ms;
        let Some(at) = world.pick((0..self.tasks.len()).filter(is_runnable)) else {
            return;
        };
        let task = &mut self.tasks[at];
        let mut context = Context::from_waker(Waker::noop());
        match task.future.as_mut().poll(&mut context) {
            Poll::Ready(()) => drop(self.tasks.remove(at)),
            Poll::Pending if world.one_in(60) => {
                task.stalled_until_ms = now_ms + world.draw(0..STALL_MAX_MS);
            }
            Poll::Pending => {}
        }
    }
}
