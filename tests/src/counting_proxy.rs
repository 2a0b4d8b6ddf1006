//! A proxy between client and brickd that decodes and records requests. It can also drop replies,
//! to simulate a connection failure after a request was executed.

use std::collections::HashSet;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use mortar_common::Gfid;
use mortar_common::name::QUARANTINE_DIR;
use mortar_proto::data::op::Op;
use mortar_proto::data::{self, Reply, Request};
use mortar_proto::frame::{self, Frame, Kind, MAGIC, PREAMBLE_BYTES};

use crate::cluster::{Host, PORT, signal_process};

/// The port that brickd listens on behind the proxy.
pub const BACKEND_PORT: u16 = PORT + 1;
const ACCEPT_POLL: Duration = Duration::from_millis(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A proxy that listens on a host's [`PORT`] and forwards to its brickd on [`BACKEND_PORT`].
pub struct CountingProxy {
    state: Arc<ProxyState>,
    stopped: Arc<AtomicBool>,
    acceptor: Option<std::thread::JoinHandle<()>>,
}

type Rewrite = Box<dyn FnMut(&mut Reply) + Send>;

/// State shared by the proxy's threads.
#[derive(Default)]
struct ProxyState {
    requests: Mutex<Vec<String>>,
    drop_replies: AtomicBool,
    rewrite: Mutex<Option<Rewrite>>,
    /// A request, and the process to stop before it is forwarded.
    freeze: Mutex<Option<(&'static str, u32)>>,
    /// (session, slot, sequence number) of each change whose reply was dropped.
    dropped: Mutex<HashSet<(u64, u32, u64)>>,
}

impl CountingProxy {
    /// Starts the proxy on `host`.
    ///
    /// # Panics
    /// If the port is in use.
    pub fn start(host: &Host) -> Self {
        let (front, backend) = (
            SocketAddr::from((host.address, PORT)),
            SocketAddr::from((host.address, BACKEND_PORT)),
        );
        let listener = host.in_network(|| TcpListener::bind(front).expect("bind the proxy port"));
        listener
            .set_nonblocking(true)
            .expect("make the listener non-blocking");
        let state: Arc<ProxyState> = Arc::default();
        let stopped: Arc<AtomicBool> = Arc::default();
        let (for_client, until) = (state.clone(), stopped.clone());
        // A thread inherits the network namespace of its parent thread.
        let acceptor = host.in_network(|| {
            std::thread::spawn(move || {
                while !until.load(Ordering::Relaxed) {
                    match listener.accept() {
                        Ok((client, _)) => proxy_connection(client, backend, &for_client),
                        Err(_) => std::thread::sleep(ACCEPT_POLL),
                    }
                }
            })
        });
        CountingProxy {
            state,
            stopped,
            acceptor: Some(acceptor),
        }
    }

    /// Returns the requests sent while `work` runs, each as its operation names joined by `+`.
    /// Requests between replica sets have the prefix `set:`. Background traffic is omitted:
    /// keepalives, delayed releases of closed files, and the hosts' polling of the root directory.
    pub fn during(&self, work: impl FnOnce()) -> Vec<String> {
        self.take();
        work();
        let mut requests = self.take();
        requests.retain(|ops| ops.split('+').any(|op| op != "Release"));
        requests
    }

    /// Returns and clears the recorded requests, including releases.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *lock(&self.state.requests))
    }

    /// From now on, drops the first reply to every mutating client request and closes its
    /// connection.
    pub fn drop_first_replies(&self) {
        self.state.drop_replies.store(true, Ordering::Relaxed);
    }

    /// Passes the replies on all later connections through `rewrite`.
    pub fn rewrite_replies(&self, rewrite: impl FnMut(&mut Reply) + Send + 'static) {
        *lock(&self.state.rewrite) = Some(Box::new(rewrite));
    }

    /// Stops the process `pid` with SIGSTOP when the request `operations` is next sent, so that it
    /// does not see the reply.
    pub fn freeze_at(&self, operations: &'static str, pid: u32) {
        *lock(&self.state.freeze) = Some((operations, pid));
    }

    /// Returns the number of dropped replies.
    pub fn dropped_replies(&self) -> usize {
        lock(&self.state.dropped).len()
    }
}

impl ProxyState {
    /// Returns whether to drop the reply to `request`, and records the drop so that a retry
    /// succeeds.
    fn should_drop_reply(&self, request: &Request) -> bool {
        let number = (request.session, request.slot, request.seq);
        // Reads have no sequence number. Retried session opens and retried requests between replica
        // sets get a new one.
        let opens_session = |op: &data::Op| matches!(op.op, Some(Op::SessionOpen(_)));
        let is_new = request.for_set || request.ops.iter().any(opens_session);
        let closes_session = |op: &data::Op| matches!(op.op, Some(Op::SessionClose(_)));
        let is_change = request.ops.iter().any(closes_session)
            || (request.seq != 0 && !is_new && !is_background(request));
        is_change && self.drop_replies.load(Ordering::Relaxed) && lock(&self.dropped).insert(number)
    }
}

impl Drop for CountingProxy {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        if let Some(acceptor) = self.acceptor.take() {
            let _ = acceptor.join();
        }
    }
}

/// Connects `client` to brickd and forwards both directions on two threads, which exit with the
/// connection.
fn proxy_connection(client: TcpStream, backend: SocketAddr, state: &Arc<ProxyState>) {
    let joined = || -> io::Result<[TcpStream; 4]> {
        client.set_nonblocking(false)?;
        client.set_nodelay(true)?;
        let brickd = TcpStream::connect_timeout(&backend, CONNECT_TIMEOUT)?;
        brickd.set_nodelay(true)?;
        let (other_client, other_brickd) = (client.try_clone()?, brickd.try_clone()?);
        Ok([client, brickd, other_client, other_brickd])
    };
    // If brickd is unreachable, the client sees its connection close.
    let Ok([mut client, mut brickd, mut other_client, mut other_brickd]) = joined() else {
        return;
    };
    let (state, rewriter) = (state.clone(), state.clone());
    let drop_next_reply: Arc<AtomicBool> = Arc::default();
    let drop_reply = drop_next_reply.clone();
    std::thread::spawn(move || {
        let _ = forward_requests(&mut client, &mut brickd, &state, &drop_next_reply);
        let _ = brickd.shutdown(Shutdown::Write);
    });
    std::thread::spawn(move || {
        let _ = rewrite_replies(&other_brickd, &other_client, &rewriter);
        let _ = forward_replies(&mut other_brickd, &mut other_client, &drop_reply);
        let _ = other_client.shutdown(Shutdown::Both);
        let _ = other_brickd.shutdown(Shutdown::Both);
    });
}

/// Forwards frames while replies are to be rewritten. Returns at once for gRPC.
fn rewrite_replies(
    mut from: &TcpStream,
    mut to: &TcpStream,
    state: &ProxyState,
) -> Result<(), frame::FrameError> {
    let mut start = [0];
    while from.peek(&mut start)? == 1 && start[0] == MAGIC[0] && lock(&state.rewrite).is_some() {
        let frame = frame::receive(&mut from)?;
        if frame.kind == Kind::Hello {
            frame::send(&mut to, frame.kind, &frame.decode::<data::Hello>()?, &[])?;
            continue;
        }
        let mut reply = frame.decode()?;
        lock(&state.rewrite)
            .iter_mut()
            .for_each(|it| it(&mut reply));
        frame::send(&mut to, frame.kind, &reply, &[&frame.payload])?;
    }
    Ok(())
}

/// Forwards replies until EOF, or until a reply arrives while `drop_reply` is set.
fn forward_replies(
    from: &mut TcpStream,
    to: &mut TcpStream,
    drop_reply: &AtomicBool,
) -> io::Result<()> {
    let mut bytes = vec![0; 1 << 16];
    loop {
        let len = from.read(&mut bytes)?;
        if len == 0 || drop_reply.load(Ordering::Acquire) {
            return Ok(());
        }
        to.write_all(&bytes[..len])?;
    }
}

fn forward_requests(
    from: &mut TcpStream,
    to: &mut TcpStream,
    state: &ProxyState,
    drop_next_reply: &AtomicBool,
) -> io::Result<()> {
    let mut frame = vec![0; PREAMBLE_BYTES];
    loop {
        frame.resize(PREAMBLE_BYTES, 0);
        from.read_exact(&mut frame[..MAGIC.len()])?;
        if frame[..MAGIC.len()] != MAGIC {
            // gRPC is forwarded without being counted.
            to.write_all(&frame[..MAGIC.len()])?;
            io::copy(from, to)?;
            return Ok(());
        }
        from.read_exact(&mut frame[MAGIC.len()..])?;
        let len_at = |at: usize| {
            let bytes = frame[at..at + 4].try_into().expect("four bytes");
            u32::from_le_bytes(bytes) as usize
        };
        let (header, payload) = (len_at(8), len_at(12));
        let kind = frame[5];
        frame.resize(PREAMBLE_BYTES + header + payload, 0);
        from.read_exact(&mut frame[PREAMBLE_BYTES..])?;
        if kind == Kind::Request as u8 {
            let request = request_of(&frame[PREAMBLE_BYTES..PREAMBLE_BYTES + header]);
            if !is_background(&request) {
                lock(&state.requests).push(operations(&request));
            }
            if let Some((_, pid)) = lock(&state.freeze).take_if(|it| it.0 == operations(&request)) {
                signal_process(pid, rustix::process::Signal::STOP);
            }
            if state.should_drop_reply(&request) {
                drop_next_reply.store(true, Ordering::Release);
            }
        }
        to.write_all(&frame)?;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn request_of(header: &[u8]) -> Request {
    let frame = Frame {
        kind: Kind::Request,
        header: Bytes::copy_from_slice(header),
        payload: Bytes::new(),
    };
    frame.decode().expect("decode the request")
}

/// Returns whether `request` is periodic background traffic: a keepalive, a host polling the root
/// directory, or a replica set checking its quarantine or the remote pointers to its objects.
/// Statfs between sets is included: a nearly full set queries the others' free space, which would
/// make the counts depend on the machine's disk.
fn is_background(request: &Request) -> bool {
    let is_polled = |gfid: Gfid| gfid == Gfid::ROOT || gfid.is_pointer();
    let is_background_op = |op: &data::Op| match &op.op {
        Some(Op::Keepalive(_)) => true,
        Some(Op::Getattr(op)) => request.for_set && op.gfid.is_some_and(is_polled),
        Some(Op::Readdir(op)) => request.for_set && op.gfid == Some(Gfid::ROOT),
        Some(Op::Lookup(op)) => request.for_set && op.name.starts_with(QUARANTINE_DIR.as_bytes()),
        Some(Op::Statfs(_)) => request.for_set,
        _ => false,
    };
    request.ops.iter().all(is_background_op)
}

/// Returns the names of the request's operations joined by `+`, prefixed with `set:` for a request
/// between replica sets.
fn operations(request: &Request) -> String {
    let names = request.ops.iter().map(|op| {
        let text = op
            .op
            .as_ref()
            .map(|op| format!("{op:?}"))
            .unwrap_or_default();
        text.split('(').next().unwrap_or_default().to_owned()
    });
    let names = names.collect::<Vec<_>>().join("+");
    match request.for_set {
        true => format!("set:{names}"),
        false => names,
    }
}
