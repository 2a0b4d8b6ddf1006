//! Tests the loop against a fake kernel on a socket pair, and fuzzes the decoder.

#![expect(clippy::host_endian_bytes, reason = "FUSE uses the host's byte order")]

mod requests;

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mortar_common::FsError;
use mortar_proto::data::LockKind;
use mortar_sys::Mutex;
use proptest::prelude::*;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

use super::*;
use crate::cache::{Attrs, Timestamp};
use crate::fs::{
    AddOutcome, AttrChange, Interrupt, KillSetId, ListedEntry, PendingReleases, TimeChange,
};
use crate::kernel::request::{Operation, Request};
use requests::{RawRequest, sample_requests};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A test handler: replies ENOENT to lookups, panics on the name `panic`, and keeps lock requests
/// pending for the test to interrupt.
#[derive(Default)]
struct TestHandler {
    forgotten: Mutex<Vec<(u64, u64)>>,
    waiters: Mutex<Vec<Waiter>>,
    closes: Arc<PendingReleases>,
}

type Waiter = (Arc<Interrupt>, Box<dyn FnOnce(Reply) + Send>);

impl RequestHandler for Arc<TestHandler> {
    fn serve(&self, request: Request<'_>, mut response: impl Responder) {
        match request.op {
            Operation::Lookup { name: b"panic" } => panic!("deliberate panic for the test"),
            Operation::Lookup { name: b"dropped" } => drop(response),
            Operation::Lookup { .. } => response.complete(Reply::Error(FsError::NotFound)),
            Operation::SetLock { .. } => {
                let interrupt = response.interrupt_flag().unwrap();
                let response = Box::new(|reply| response.complete(reply));
                self.waiters.lock().push((interrupt, response));
            }
            Operation::ReadDir { .. } => {
                let entry = ListedEntry {
                    name: b"name",
                    cookie: 7,
                    ino: 9,
                    plus: Some((NodeId(9), Attrs::default())),
                    timeout: Duration::ZERO,
                    kind: libc::S_IFREG,
                };
                while response.dir_buffer().add(entry) == AddOutcome::Added {}
                response.complete(Reply::Listing);
            }
            Operation::Unsupported => response.complete(Reply::Error(FsError::NotImplemented)),
            _ => response.complete(Reply::Done),
        }
    }

    fn may_block(&self, request: &Request<'_>) -> bool {
        !matches!(request.op, Operation::Release { .. })
    }

    fn pending_releases(&self) -> &Arc<PendingReleases> {
        &self.closes
    }

    fn forget(&self, node: NodeId, lookups: u64) {
        assert_ne!(lookups, 13, "deliberate panic for the test");
        self.forgotten.lock().push((node.0, lookups));
    }
}

/// Plays the kernel's role on the other end of the loop's socket.
struct FakeKernel {
    socket: OwnedFd,
    handler: Arc<TestHandler>,
    running: Option<JoinHandle<io::Result<()>>>,
}

impl FakeKernel {
    fn start() -> FakeKernel {
        let (ours, theirs) = socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )
        .unwrap();
        let handler = Arc::new(TestHandler::default());
        rustix::io::write(&ours, &requests::init(45, u64::MAX).bytes).unwrap();
        let served = handler.clone();
        let running = std::thread::spawn(move || {
            super::handshake(
                &theirs,
                ListingAttributes::Auto,
                crate::options::Idmap::Refused,
            )?;
            OwnLoop::new(theirs, served, Default::default(), Default::default())?.run()
        });
        let kernel = FakeKernel {
            socket: ours,
            handler,
            running: Some(running),
        };
        let (errno, unique, body) = kernel.receive();
        assert_eq!((errno, unique, body.len()), (0, 1, 64));
        kernel
    }

    fn send(&self, bytes: &[u8]) {
        rustix::io::write(&self.socket, bytes).unwrap();
    }

    /// Receives one reply from the loop and returns `(errno, request ID, body)`.
    fn receive(&self) -> (i32, u64, Vec<u8>) {
        let mut fds = [rustix::event::PollFd::new(
            &self.socket,
            rustix::event::PollFlags::IN,
        )];
        let timeout = rustix::event::Timespec::try_from(TIMEOUT).unwrap();
        assert_eq!(
            rustix::event::poll(&mut fds, Some(&timeout)),
            Ok(1),
            "timed out waiting for a reply"
        );
        let mut bytes = vec![0; 1 << 16];
        let len = rustix::io::read(&self.socket, &mut bytes).unwrap();
        bytes.truncate(len);
        let field = |at: usize| i32::from_ne_bytes(bytes[at..at + 4].try_into().unwrap());
        assert_eq!(field(0) as usize, len, "wrong length in the reply header");
        let unique = u64::from_ne_bytes(bytes[8..16].try_into().unwrap());
        (-field(4), unique, bytes.split_off(16))
    }

    /// Sends `raw` and returns the errno of its reply. Skips replies to other requests, which may
    /// arrive late from another thread.
    fn call_skipping_others(&self, raw: &RawRequest) -> i32 {
        self.send(&raw.bytes);
        loop {
            let (errno, unique, _) = self.receive();
            if unique == raw.unique() {
                return errno;
            }
        }
    }

    fn call(&self, raw: &RawRequest) -> (i32, Vec<u8>) {
        self.send(&raw.bytes);
        let (errno, unique, body) = self.receive();
        assert_eq!(unique, raw.unique());
        (errno, body)
    }
}

impl Drop for FakeKernel {
    fn drop(&mut self) {
        rustix::net::shutdown(&self.socket, rustix::net::Shutdown::Both).unwrap();
        let outcome = self.running.take().unwrap().join();
        if !std::thread::panicking() {
            outcome.unwrap().unwrap();
        }
    }
}

#[test]
fn handler_panic_returns_eio_and_the_loop_continues() {
    let kernel = FakeKernel::start();
    // Panic more often than there are threads.
    for unique in 0..3 * THREADS as u64 {
        let panics = RawRequest::new(decode::LOOKUP, 100 + unique).name(b"panic");
        assert_eq!(kernel.call(&panics).0, libc::EIO);
        let dropped = RawRequest::new(decode::LOOKUP, 1000 + unique).name(b"dropped");
        assert_eq!(kernel.call(&dropped).0, libc::EIO);
        kernel.send(&RawRequest::new(decode::FORGET, 2000 + unique).u64(13).bytes);
        let fine = RawRequest::new(decode::LOOKUP, 3000 + unique).name(b"x");
        assert_eq!(kernel.call(&fine).0, libc::ENOENT);
    }
}

#[test]
fn malformed_requests_are_rejected_and_the_loop_continues() {
    let kernel = FakeKernel::start();
    for raw in sample_requests() {
        // Truncate at every length, both with the original and with a corrected header length.
        for cut in 1..raw.bytes.len() {
            kernel.send(&raw.bytes[..cut]);
            kernel.send(&raw.truncated(cut).bytes);
            let fine = RawRequest::new(decode::LOOKUP, 5_000_000).name(b"x");
            assert_eq!(kernel.call_skipping_others(&fine), libc::ENOENT);
        }
    }
    let unknown = RawRequest::new(4711, 8).u64(1);
    assert_eq!(kernel.call_skipping_others(&unknown), libc::ENOSYS);
    let again = requests::init(45, u64::MAX);
    assert_eq!(kernel.call_skipping_others(&again), libc::EIO);
}

#[test]
fn interrupted_lock_request_is_flagged_and_gets_one_reply() {
    let kernel = FakeKernel::start();
    let early = RawRequest::new(decode::INTERRUPT, 21).u64(20);
    kernel.send(&early.bytes);
    kernel.send(&requests::lock(decode::SETLKW, 20).bytes);
    kernel.send(&requests::lock(decode::SETLKW, 22).bytes);
    let waiters = || kernel.handler.waiters.lock();
    let began = Instant::now();
    while waiters().len() < 2 {
        assert!(
            began.elapsed() < TIMEOUT,
            "the lock requests did not reach the handler"
        );
        std::thread::yield_now();
    }
    let set = || waiters().iter().filter(|(it, _)| it.is_set()).count();
    while set() < 1 {
        assert!(began.elapsed() < TIMEOUT, "an early interrupt was lost");
    }
    kernel.send(&RawRequest::new(decode::INTERRUPT, 23).u64(22).bytes);
    while set() < 2 {
        assert!(began.elapsed() < TIMEOUT, "an interrupt was lost");
    }
    for (_, response) in std::mem::take(&mut *waiters()) {
        response(Reply::Error(FsError::Interrupted));
        assert_eq!(kernel.receive().0, libc::EINTR);
    }
}

#[test]
fn single_and_batched_forgets_are_delivered() {
    let kernel = FakeKernel::start();
    kernel.send(&RawRequest::new(decode::FORGET, 2).on_inode(7).u64(3).bytes);
    let batch = RawRequest::new(decode::BATCH_FORGET, 4).u32(2).u32(0);
    kernel.send(&batch.u64(8).u64(1).u64(9).u64(2).bytes);
    let forgotten = || {
        let mut forgotten = kernel.handler.forgotten.lock().clone();
        forgotten.sort_unstable();
        forgotten
    };
    let began = Instant::now();
    while forgotten().len() < 3 {
        assert!(began.elapsed() < TIMEOUT);
        std::thread::yield_now();
    }
    assert_eq!(forgotten(), [(7, 3), (8, 1), (9, 2)]);
}

#[test]
fn readdir_fills_but_does_not_overflow_the_kernels_buffer() {
    let kernel = FakeKernel::start();
    let ask = |opcode, unique, size: u32| {
        let raw = RawRequest::new(opcode, unique).u64(1).u64(0).u32(size);
        kernel.call(&raw.u32(0).u64(0).u64(0))
    };
    // A 24-byte dirent plus a 4-byte name, aligned: 32 bytes. With attributes: 160.
    assert_eq!(ask(decode::READDIR, 2, 100).1.len(), 96);
    let (errno, body) = ask(decode::READDIRPLUS, 4, 500);
    assert_eq!((errno, body.len()), (0, 480));
    assert_eq!(&body[128 + 24..128 + 28], b"name");
    assert_eq!(ask(decode::READDIR, 6, 31), (0, vec![]));
}

#[test]
fn setattr_and_lock_requests_decode_correctly() {
    let set = requests::setattr(2, (1 << 4) | (1 << 5), i64::MIN, i64::MAX);
    let Body::Request(Request { op, .. }) = decode::decode(&set.bytes).unwrap().body else {
        panic!("SETATTR must decode to a request");
    };
    let Operation::SetAttr(change) = op else {
        panic!("{op:?}");
    };
    let at = |secs| Some(TimeChange::To(Timestamp { secs, nanos: 5 }));
    let expected = AttrChange {
        atime: at(i64::MIN),
        mtime: at(i64::MAX),
        ..AttrChange::default()
    };
    assert_eq!(change, expected);
    let through = requests::setattr(2, (1 << 3) | (1 << 6), 0, 0);
    assert!(matches!(
        decode::decode(&through.bytes).unwrap().body,
        Body::Request(Request {
            op: Operation::SetAttr(AttrChange {
                handle: Some(1),
                size: Some(2),
                ..
            }),
            ..
        })
    ));
    let kill_of = |valid| {
        let raw = requests::setattr(2, valid, 0, 0);
        match decode::decode(&raw.bytes).unwrap().body {
            Body::Request(Request {
                op: Operation::SetAttr(change),
                ..
            }) => change.kill,
            body => panic!("{body:?}"),
        }
    };
    assert_eq!(kill_of(1 << 3), KillSetId::No);
    assert_eq!(kill_of(1 << 3 | 1 << 11), KillSetId::Yes);
    assert_eq!(kill_of(1 << 11), KillSetId::Yes);
    assert_eq!(kill_of(0), KillSetId::Unspecified);
    let kind_of = |flags| {
        let raw = requests::lock_with(decode::SETLK, 2, flags);
        match decode::decode(&raw.bytes).unwrap().body {
            Body::Request(Request {
                op:
                    Operation::SetLock {
                        lock_request: ask,
                        may_wait,
                    },
                ..
            }) => (ask.kind, may_wait),
            body => panic!("{body:?}"),
        }
    };
    assert_eq!(kind_of(0), (LockKind::LockPosix, false));
    assert_eq!(kind_of(1), (LockKind::LockFlock, false));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4000, failure_persistence: None, ..Default::default() })]

    #[test]
    fn decoder_survives_arbitrary_bytes(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        exercise_decoder(&bytes);
        // Prepend a valid header, so that the decoder reaches the fields.
        for opcode in 0..60 {
            let mut raw = RawRequest::new(opcode, 2);
            raw.bytes.extend_from_slice(&bytes);
            exercise_decoder(&raw.with_correct_len().bytes);
        }
    }

    #[test]
    fn decoder_survives_mutated_requests(
        kind in 0..sample_requests().len(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
        cut in any::<prop::sample::Index>(),
        extensions in 0u16..20,
    ) {
        let mut raw = sample_requests().swap_remove(kind);
        for (at, byte) in changes {
            let at = at.index(raw.bytes.len());
            raw.bytes[at] = byte;
        }
        exercise_decoder(&raw.bytes);
        let cut = raw.truncated(cut.index(raw.bytes.len()) + 1);
        exercise_decoder(&cut.bytes);
        exercise_decoder(&cut.with_extensions(extensions).bytes);
    }
}

/// Runs every decoder entry point on `bytes` and, if they decode, traverses the whole message.
fn exercise_decoder(bytes: &[u8]) {
    let _ = (decode::unique_of(bytes), decode::opcode_of(bytes));
    if let Ok(message) = decode::decode(bytes) {
        let shown = format!("{:?}", message.body);
        assert!(!shown.is_empty());
        if let Body::BatchForget(pairs) = message.body {
            assert!(pairs.iter().count() <= bytes.len() / 16);
        }
    }
}
