//! The client process of a mount, with a model of its keeper: the records and the unanswered requests outlive it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use fuse_client::cache::NodeId;
use fuse_client::fs::{Fs, InFlight};
use fuse_client::kernel::{Handler, Operation, Request, RequestHandler};
use fuse_client::options::MountOptions;
use mortar_client::records::Store;
use mortar_client::session::{Exit, Lineage};

use super::{Connection, Mount, ReplySender, Response};
use crate::os::scheduler::{self, Process, sleep};
use crate::os::{costs, network};

const MEMORY_WORDS: usize = 32 << 20;

pub struct Client {
    options: MountOptions,
    memory: &'static [AtomicU64],
    state: Mutex<State>,
}

struct State {
    process: Process,
    /// Absent while no process reads requests.
    worker: Option<(Arc<Handler>, Arc<Fs>)>,
    /// Whether each request gets a thread that can die. That is slower than using the caller's.
    is_killable: bool,
    /// The process stops when the thread of a request that may change something has taken this many locks.
    trap: Option<u64>,
    crashes: u32,
    last_id: u64,
    unanswered: BTreeMap<u64, (Request<'static>, ReplySender)>,
    /// The closed handles whose RELEASE the process has not read.
    queued_releases: BTreeSet<u64>,
}

impl Client {
    pub fn new(options: MountOptions, process: Process) -> Self {
        // SAFETY: zero is a valid value.
        let memory = Box::leak(unsafe { Box::new_zeroed_slice(MEMORY_WORDS).assume_init() });
        let state = State {
            process,
            worker: None,
            is_killable: false,
            trap: None,
            crashes: 0,
            last_id: 0,
            unanswered: BTreeMap::new(),
            queued_releases: BTreeSet::new(),
        };
        Client {
            options,
            memory,
            state: Mutex::new(state),
        }
    }

    /// No thread is preempted under this lock.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn process(&self) -> Process {
        self.state().process
    }

    pub fn record_answer(&self, id: u64) {
        self.state().unanswered.remove(&id);
    }

    pub fn queue_release(&self, handle: u64) {
        self.state().queued_releases.insert(handle);
    }

    /// A dead process loses the message.
    pub fn forget(&self, node: NodeId, lookups: u64) {
        let Some((handler, _)) = self.state().worker.clone() else {
            return;
        };
        self.run(move || {
            let _charged = costs::charge_to(Process::current());
            handler.forget(node, lookups);
        });
    }

    fn run(&self, work: impl FnOnce() + Send + 'static) {
        let is_killable = self.state().is_killable;
        // The copies of `work` are the simulator's.
        let work = Box::new(work);
        self.process().enter(|| {
            let _exempt = costs::exempt();
            match is_killable {
                true => drop(std::thread::spawn(work)),
                false => work(),
            }
        });
    }
}

impl Connection {
    pub(super) fn start_client(self: &Arc<Self>) -> Result<(), String> {
        let client = &self.client;
        client.process().run(|| {
            self.attach(
                fuse_client::mount::connect(&client.options, Store::open(client.memory).unwrap())?,
                BTreeMap::new(),
            );
            Ok(())
        })
    }

    fn attach(self: &Arc<Self>, fs: Arc<Fs>, mut inherited: BTreeMap<u64, Arc<InFlight>>) {
        let this = self.clone();
        fs.pending_releases().set_queue_barrier(move || {
            let queued = this.client.state().queued_releases.clone();
            while !this.client.state().queued_releases.is_disjoint(&queued) {
                sleep(Duration::from_micros(50));
            }
        });
        fs.cached_pages().allow_direct_reads();
        fs.recalls().start(self.clone()).unwrap();
        for queue in [fs.invalidations(), fs.dentry_invalidations()] {
            let (queue, kernel) = (queue.clone(), self.clone());
            std::thread::spawn(move || queue.serve(&*kernel, drop));
        }
        self.client.state().worker =
            Some((Arc::new(Handler::new(fs.clone(), &self.client.options)), fs));
        let ids = Vec::from_iter(self.client.state().unanswered.keys().copied());
        ids.into_iter()
            .for_each(|id| self.deliver(id, inherited.remove(&id)));
    }

    /// Queues `request`. Its caller must wait for the reply.
    pub(super) fn send(self: &Arc<Self>, request: Request<'_>, sender: ReplySender) {
        // SAFETY: the handler reads no argument after its reply.
        let request = unsafe { std::mem::transmute::<Request<'_>, Request<'static>>(request) };
        let mut state = self.client.state();
        state.last_id += 1;
        let id = state.last_id;
        state.unanswered.insert(id, (request, sender));
        drop(state);
        self.deliver(id, None);
    }

    fn deliver(self: &Arc<Self>, id: u64, inherited: Option<Arc<InFlight>>) {
        let mut state = self.client.state();
        let (Some((handler, fs)), (request, sender)) =
            (state.worker.clone(), state.unanswered[&id].clone())
        else {
            return;
        };
        let released = if let Operation::Release { handle } = request.op {
            Some(handle)
        } else {
            None
        };
        state.queued_releases.extend(released);
        let trap = state.trap.filter(|_| {
            !matches!(
                request.op,
                Operation::Lookup { .. } | Operation::GetAttr { .. }
            )
        });
        drop(state);
        let connection = self.clone();
        self.client.run(move || {
            let _charged = costs::charge_to(Process::current());
            let _pending = released.map(|_| handler.pending_releases().begin());
            released.map(|it| connection.client.state().queued_releases.remove(&it));
            let in_flight = inherited.unwrap_or_else(|| InFlight::new(id, fs.store()));
            scheduler::stop_after_locks(trap);
            let caller = request.caller.pid;
            handler.serve(
                request,
                Response {
                    id,
                    caller,
                    in_flight,
                    connection,
                    sender,
                    listing: Vec::new(),
                },
            );
        });
    }

    /// Runs a notification. A killed thread completes it first, and so releases the kernel's locks.
    pub(super) fn in_kernel<T>(&self, work: impl FnOnce() -> T) -> T {
        let result = self.kernel.enter(work);
        if Process::current().is_stopped() {
            scheduler::yield_now();
        }
        result
    }
}

impl Mount {
    fn client(&self) -> &Client {
        &self.connection.client
    }

    /// Returns the current client process.
    pub fn process(&self) -> Process {
        self.client().process()
    }

    /// Stalls the client and its applications.
    pub fn freeze(&self) {
        self.process.stop();
        self.client().process().stop();
    }

    pub fn thaw(&self) {
        self.process.resume();
        self.client().process().resume();
    }

    /// Lets only the small requests of the client through, such as its heartbeats.
    pub fn drop_large_packets(&self) -> network::NarrowPath {
        network::NarrowPath::new(self.client().process())
    }

    /// Must precede the requests during which the client is killed.
    pub fn allow_kills(&self) {
        self.client().state().is_killable = true;
    }

    pub fn is_killable(&self) -> bool {
        self.client().state().is_killable
    }

    /// Makes the client stop when it has taken `locks` locks for one request, until it is killed.
    pub fn set_trap(&self, locks: Option<u64>) {
        self.client().state().trap = locks;
        self.client().process().set_trap(locks.is_some());
    }

    /// Waits until the client is trapped, or `gives_up`. Returns whether it is trapped.
    pub fn wait_for_trap(&self, gives_up: impl Fn() -> bool) -> bool {
        while !self.client().process().is_stopped() && !gives_up() {
            sleep(Duration::from_micros(500));
        }
        self.client().process().is_stopped()
    }

    /// Sends SIGKILL to the client. Returns whether the kernel may have been retrying a system call.
    pub fn kill_client(&self) -> bool {
        let process = self.client().process();
        assert!(self.client().state().is_killable);
        self.set_trap(None);
        process.stop();
        let worker = std::mem::ManuallyDrop::new(self.client().state().worker.take());
        self.client().state().crashes += 1;
        network::close_sockets(process);
        // The kernel may not have read an ESTALE yet.
        let is_expected = worker
            .as_ref()
            .is_some_and(|it| it.1.retries().is_any_retrying());
        is_expected || self.retried_calls.load(Ordering::Relaxed) > 0
    }

    /// Flushes the buffered writes, as a planned restart does first.
    pub fn drain_buffers(&self) -> bool {
        let (_, fs) = self.client().state().worker.clone().unwrap();
        fs.buffer_flusher()
            .drain(Duration::from_secs(60), Duration::from_secs(5))
            .is_ok()
    }

    /// Starts the next client, and waits until it serves.
    pub fn restart_client(&self) {
        self.restart_client_after(Exit::Imposed);
    }

    /// Like [`Mount::restart_client`], and tells the client how its predecessor has ended.
    pub fn restart_client_after(&self, last_exit: Exit) {
        let (client, process) = (self.client(), Process::new(self.process.host()));
        client.state().process = process;
        process.set_trap(true);
        let unanswered = Vec::from_iter(client.state().unanswered.keys().copied());
        process.run(|| {
            let restarts = Lineage {
                crashes: client.state().crashes,
                crashed_ms: mortar_sys::now_ms(),
                last_exit,
                ..Lineage::default()
            };
            let succession = fuse_client::mount::inherit(
                &client.options,
                Store::open(client.memory).unwrap(),
                restarts,
                &unanswered,
            )
            .unwrap();
            self.connection.attach(
                succession.fs.clone(),
                succession.take_over(restarts.crashed_ms).unwrap(),
            );
        });
    }
}
