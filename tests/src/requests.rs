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
use mortar_proto::data::{self, Request};
use mortar_proto::frame::{Frame, Kind, MAGIC, PREAMBLE_BYTES};

use crate::cluster::{Host, PORT};

/// The port that brickd listens on behind the proxy.
pub const PORT_BEHIND: u16 = PORT + 1;
const ACCEPT_POLL: Duration = Duration::from_millis(5);
const CONNECT_WITHIN: Duration = Duration::from_secs(5);

/// A proxy that listens on a host's [`PORT`] and forwards to its brickd on [`PORT_BEHIND`].
pub struct Counter {
    seen: Arc<Seen>,
    stopped: Arc<AtomicBool>,
    acceptor: Option<std::thread::JoinHandle<()>>,
}

/// State shared by the proxy's threads.
#[derive(Default)]
struct Seen {
    asked: Mutex<Vec<String>>,
    loses_answers: AtomicBool,
    /// (session, slot, sequence number) of each change whose reply was dropped.
    lost: Mutex<HashSet<(u64, u32, u64)>>,
}

impl Counter {
    /// Starts the proxy on `host`.
    ///
    /// # Panics
    /// If the port is in use.
    pub fn start(host: &Host) -> Self {
        let (front, behind) = (
            SocketAddr::from((host.address, PORT)),
            SocketAddr::from((host.address, PORT_BEHIND)),
        );
        let listener = host.in_network(|| TcpListener::bind(front).expect("bind the proxy port"));
        listener.set_nonblocking(true).expect("make the listener non-blocking");
        let seen: Arc<Seen> = Arc::default();
        let stopped: Arc<AtomicBool> = Arc::default();
        let (for_client, until) = (seen.clone(), stopped.clone());
        // A thread inherits the network namespace of its parent thread.
        let acceptor = host.in_network(|| {
            std::thread::spawn(move || {
                while !until.load(Ordering::Relaxed) {
                    match listener.accept() {
                        Ok((client, _)) => pass_on(client, behind, &for_client),
                        Err(_) => std::thread::sleep(ACCEPT_POLL),
                    }
                }
            })
        });
        Counter {
            seen,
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
        let mut asked = self.take();
        asked.retain(|ops| ops.split('+').any(|op| op != "Release"));
        asked
    }

    /// Returns and clears the recorded requests, including releases.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *lock(&self.seen.asked))
    }

    /// From now on, drops the first reply to every mutating client request and closes its
    /// connection.
    pub fn lose_answers(&self) {
        self.seen.loses_answers.store(true, Ordering::Relaxed);
    }

    /// Returns the number of dropped replies.
    pub fn lost(&self) -> usize {
        lock(&self.seen.lost).len()
    }
}

impl Seen {
    /// Returns whether to drop the reply to `request`, and records the drop so that a retry
    /// succeeds.
    fn loses_answer(&self, request: &Request) -> bool {
        let number = (request.session, request.slot, request.seq);
        // Reads have no sequence number. Retried session opens and retried requests between replica
        // sets get a new one.
        let begins = |op: &data::Op| matches!(op.op, Some(Op::SessionOpen(_)));
        let is_new = request.for_set || request.ops.iter().any(begins);
        let is_change = request.seq != 0 && !is_new && !goes_on(request);
        is_change && self.loses_answers.load(Ordering::Relaxed) && lock(&self.lost).insert(number)
    }
}

impl Drop for Counter {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        if let Some(acceptor) = self.acceptor.take() {
            let _ = acceptor.join();
        }
    }
}

/// Connects `client` to brickd and forwards both directions on two threads, which exit with the
/// connection.
fn pass_on(client: TcpStream, behind: SocketAddr, seen: &Arc<Seen>) {
    let joined = || -> io::Result<[TcpStream; 4]> {
        client.set_nonblocking(false)?;
        client.set_nodelay(true)?;
        let brickd = TcpStream::connect_timeout(&behind, CONNECT_WITHIN)?;
        brickd.set_nodelay(true)?;
        let (other_client, other_brickd) = (client.try_clone()?, brickd.try_clone()?);
        Ok([client, brickd, other_client, other_brickd])
    };
    // If brickd is unreachable, the client sees its connection close.
    let Ok([mut client, mut brickd, mut other_client, mut other_brickd]) = joined() else {
        return;
    };
    let seen = seen.clone();
    let loses_next: Arc<AtomicBool> = Arc::default();
    let is_lost = loses_next.clone();
    std::thread::spawn(move || {
        let _ = pass_requests(&mut client, &mut brickd, &seen, &loses_next);
        let _ = brickd.shutdown(Shutdown::Write);
    });
    std::thread::spawn(move || {
        let _ = pass_answers(&mut other_brickd, &mut other_client, &is_lost);
        let _ = other_client.shutdown(Shutdown::Both);
        let _ = other_brickd.shutdown(Shutdown::Both);
    });
}

/// Forwards replies until EOF, or until a reply arrives while `is_lost` is set.
fn pass_answers(from: &mut TcpStream, to: &mut TcpStream, is_lost: &AtomicBool) -> io::Result<()> {
    let mut bytes = vec![0; 1 << 16];
    loop {
        let len = from.read(&mut bytes)?;
        if len == 0 || is_lost.load(Ordering::Acquire) {
            return Ok(());
        }
        to.write_all(&bytes[..len])?;
    }
}

fn pass_requests(
    from: &mut TcpStream,
    to: &mut TcpStream,
    seen: &Seen,
    loses_next: &AtomicBool,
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
            if !goes_on(&request) {
                lock(&seen.asked).push(operations(&request));
            }
            if seen.loses_answer(&request) {
                loses_next.store(true, Ordering::Release);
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
fn goes_on(request: &Request) -> bool {
    let is_looked_at = |gfid: Gfid| gfid == Gfid::ROOT || gfid.is_pointer();
    let does = |op: &data::Op| match &op.op {
        Some(Op::Keepalive(_)) => true,
        Some(Op::Getattr(op)) => request.for_set && op.gfid.is_some_and(is_looked_at),
        Some(Op::Readdir(op)) => request.for_set && op.gfid == Some(Gfid::ROOT),
        Some(Op::Lookup(op)) => request.for_set && op.name.starts_with(QUARANTINE_DIR.as_bytes()),
        Some(Op::Statfs(_)) => request.for_set,
        _ => false,
    };
    request.ops.iter().all(does)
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
