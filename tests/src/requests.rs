//! Counts what a client asks of a brick: a proxy between them that reads the frames it passes on. It can also lose
//! answers, as a network does that breaks in that moment.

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

/// Where brickd listens when the proxy stands before it.
pub const PORT_BEHIND: u16 = PORT + 1;
const ACCEPT_POLL: Duration = Duration::from_millis(5);
const CONNECT_WITHIN: Duration = Duration::from_secs(5);

/// The proxy: it has [`PORT`] of a host, whose brickd listens on [`PORT_BEHIND`].
pub struct Counter {
    seen: Arc<Seen>,
    stopped: Arc<AtomicBool>,
    acceptor: Option<std::thread::JoinHandle<()>>,
}

/// What the threads of a proxy share.
#[derive(Default)]
struct Seen {
    asked: Mutex<Vec<String>>,
    loses_answers: AtomicBool,
    /// Session, slot and number of the changes whose answer was lost.
    lost: Mutex<HashSet<(u64, u32, u64)>>,
}

impl Counter {
    /// Starts it.
    ///
    /// # Panics
    /// When the port is taken.
    pub fn start(host: &Host) -> Self {
        let (front, behind) = (
            SocketAddr::from((host.address, PORT)),
            SocketAddr::from((host.address, PORT_BEHIND)),
        );
        let listener = host.in_network(|| TcpListener::bind(front).expect("the port of a host"));
        listener.set_nonblocking(true).expect("a listener to poll");
        let seen: Arc<Seen> = Arc::default();
        let stopped: Arc<AtomicBool> = Arc::default();
        let (for_client, until) = (seen.clone(), stopped.clone());
        // Threads inherit the network of the one that starts them.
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

    /// What was asked for during `work`, a line a request, its operations joined by `+`; what one replica
    /// set asks another begins with `set:`. Without what goes on by itself: keep-alives, the release of files
    /// closed a while ago, and the hosts' looks at the root.
    pub fn during(&self, work: impl FnOnce()) -> Vec<String> {
        self.take();
        work();
        let mut asked = self.take();
        asked.retain(|ops| ops.split('+').any(|op| op != "Release"));
        asked
    }

    /// What was asked for since this was called last, releases included.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *lock(&self.seen.asked))
    }

    /// The first answer to every change that a client asks for is lost from now on, with its connection.
    pub fn lose_answers(&self) {
        self.seen.loses_answers.store(true, Ordering::Relaxed);
    }

    /// How many answers were lost.
    pub fn lost(&self) -> usize {
        lock(&self.seen.lost).len()
    }
}

impl Seen {
    /// Whether the answer to this request is to be lost.
    fn loses_answer(&self, request: &Request) -> bool {
        let number = (request.session, request.slot, request.seq);
        // Reads have no numbers. Who begins a session anew, and a replica set that asks another one anew, give their
        // request a new one.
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

/// Joins a connection to brickd by two threads, which end with it.
fn pass_on(client: TcpStream, behind: SocketAddr, seen: &Arc<Seen>) {
    let joined = || -> io::Result<[TcpStream; 4]> {
        client.set_nonblocking(false)?;
        client.set_nodelay(true)?;
        let brickd = TcpStream::connect_timeout(&behind, CONNECT_WITHIN)?;
        brickd.set_nodelay(true)?;
        let (other_client, other_brickd) = (client.try_clone()?, brickd.try_clone()?);
        Ok([client, brickd, other_client, other_brickd])
    };
    // brickd is not there: to the client the connection ends.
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

/// Ends when an answer is to be lost.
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
            // gRPC, which is not counted.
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
    frame.decode().expect("a client's request")
}

/// Whether a request comes by itself again and again: a keep-alive, a host's look at the root, or a replica
/// set's at its quarantine and at the pointers to what has its name elsewhere. A set whose disk is nearly full
/// also asks the others for their room, so what the tests count would depend on the machine's disk.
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

/// The names of a request's operations, joined by `+`.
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
