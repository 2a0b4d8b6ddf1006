//! The read side of a replication stream: decides which thread reads the backup's acks.
//!
//! A request thread that waits for an ack reads the socket itself, including earlier acks for other
//! requests (leader/follower). A dedicated reader would have to wake the request thread, and that
//! context switch costs more than the rest of the read. The stream thread (`replication.rs`) reads
//! only when no request waits. It backs off after request threads have read, so that their acks do
//! not wake it. With two backups, the stream threads read all acks.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Read};
use std::sync::Arc;
use std::time::Duration;

use mortar_common::BrickId;
use mortar_common::busy_poll::BusyPoll;
use mortar_net::Socket;
use mortar_proto::frame::FrameError;
use mortar_sys::{Mutex, MutexGuard, Signal};

use super::pending::{Stage, Waiter};
use super::streams::UnackedChanges;

/// Size of the read buffer, so that one syscall reads several acks.
const READ_BUFFER_BYTES: usize = 8 << 10;
/// The stream thread takes over reading after no request thread has read for this long.
const IDLE_BEFORE_TAKEOVER: Duration = Duration::from_millis(5);
/// Receive timeout, after which a reading request thread rechecks whether its wait is over.
const READ_TICK: Duration = Duration::from_millis(50);

/// The buffered socket from which acks are read. Its reads block without a timeout.
pub struct AckSocket {
    input: BufReader<Socket>,
    busy_poll: BusyPoll,
}

impl AckSocket {
    /// Wraps a connection whose handshake has completed.
    ///
    /// # Errors
    /// Fails if the receive timeout cannot be set.
    pub fn new(connection: Socket) -> io::Result<Self> {
        connection.set_read_timeout(Some(READ_TICK))?;
        let reader = BufReader::with_capacity(READ_BUFFER_BYTES, connection);
        Ok(AckSocket {
            input: reader,
            busy_poll: BusyPoll::default(),
        })
    }

    /// Returns whether an ack or EOF can be read, after waiting for up to [`READ_TICK`]. This takes
    /// one system call fewer than a poll and a read.
    ///
    /// # Errors
    /// The error of the read.
    pub fn wait_readable(&mut self) -> io::Result<bool> {
        use io::ErrorKind::{Interrupted, WouldBlock};
        if self.input.buffer().is_empty() {
            self.busy_poll
                .spin_until(|| !self.input.get_ref().is_idle());
        }
        match self.input.fill_buf() {
            Ok(_) => Ok(true),
            Err(error) if matches!(error.kind(), WouldBlock | Interrupted) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl Read for AckSocket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while !self.wait_readable()? {
            // An idle stream must not wake its thread at every tick.
            self.input.get_ref().tcp().poll(None)?;
        }
        self.input.read(into)
    }
}

/// The read side of one connection to a backup, shared by the threads that wait for its acks. Its
/// lock is taken before a waiter's lock.
pub struct AckReader {
    /// The backup that sends the acks.
    pub from: BrickId,
    /// Changes that the backup has not acknowledged as applied.
    pub unacked: UnackedChanges,
    state: Mutex<State>,
    /// Wakes the stream thread when the connection breaks.
    ended: Signal,
}

struct State {
    socket: SocketState,
    /// Requests that sleep while another thread reads, each with the stage it waits for. Some may
    /// have reached that stage already.
    followers: VecDeque<(Arc<Waiter>, Stage)>,
    /// Number of times a request thread has tried to become the reader.
    read_attempts: u64,
}

enum SocketState {
    Free(AckSocket),
    Taken,
    Broken(Option<FrameError>),
}

/// Tells a request thread how to wait for its ack.
pub enum ReadTurn {
    /// The thread is the reader. It must return the socket when done.
    Read(AckSocket),
    /// Another thread is the reader. Sleep until the ack arrives or the reader role is handed over.
    Sleep,
    /// The connection is broken. The outcome of the change is decided elsewhere.
    Broken,
}

impl AckReader {
    /// Creates the shared reader for the acks that backup `from` sends on `socket`. `unacked` is
    /// the list of changes that the backup has yet to acknowledge.
    pub fn new(from: BrickId, socket: AckSocket, unacked: UnackedChanges) -> Self {
        AckReader {
            from,
            unacked,
            state: Mutex::new(State {
                socket: SocketState::Free(socket),
                followers: VecDeque::new(),
                read_attempts: 0,
            }),
            ended: Signal::default(),
        }
    }

    /// Tries to take the backup's ack socket, so that the calling request thread can read acks
    /// itself. Does not block.
    ///
    /// If another thread is reading, queues `waiter` and returns `Sleep`: the caller then waits
    /// until its change reaches `stage` or the socket is offered to it. Returns `Broken` after a
    /// read error.
    pub fn acquire_or_follow(&self, waiter: &Arc<Waiter>, stage: Stage) -> ReadTurn {
        let mut state = self.lock();
        state.read_attempts += 1;
        match std::mem::replace(&mut state.socket, SocketState::Taken) {
            SocketState::Free(reader) => ReadTurn::Read(reader),
            SocketState::Taken => {
                state.followers.push_back((Arc::clone(waiter), stage));
                ReadTurn::Sleep
            }
            SocketState::Broken(error) => {
                state.socket = SocketState::Broken(error);
                ReadTurn::Broken
            }
        }
    }

    /// Gives the ack socket back after reading, and wakes the next waiting request thread to take
    /// over reading.
    pub fn release(&self, reader: AckSocket) {
        let mut state = self.lock();
        state.socket = SocketState::Free(reader);
        state.wake_next_follower();
    }

    /// Wakes the next waiting request thread to read the backup's acks, if no thread is reading
    /// them. Called by a thread that was woken to read acks but has already received its own.
    pub fn hand_over(&self) {
        self.lock().wake_next_follower();
    }

    /// Marks the ack connection as broken after a read error, and wakes the replication stream's
    /// thread, which reconnects. Request threads queued for the socket are dequeued but not woken.
    pub fn mark_broken(&self, error: FrameError) {
        let mut state = self.lock();
        state.socket = SocketState::Broken(Some(error));
        state.followers.clear();
        drop(state);
        self.ended.notify_all();
    }

    /// Takes the socket that carries a backup's acks, for the background thread that reads them
    /// while no request thread does. Blocks until the socket is free and request threads have
    /// stopped trying to take it.
    ///
    /// Returns the socket and a counter of the request threads' attempts to take it. Pass the
    /// counter as `read_attempts` in the next call, which uses it to detect new attempts.
    ///
    /// # Errors
    /// The error that broke the connection.
    pub fn acquire_when_idle(
        &self,
        mut read_attempts: u64,
    ) -> Result<(AckSocket, u64), FrameError> {
        let mut state = self.lock();
        loop {
            let quiet = state.read_attempts == read_attempts;
            match std::mem::replace(&mut state.socket, SocketState::Taken) {
                SocketState::Free(reader) if quiet => return Ok((reader, read_attempts)),
                SocketState::Broken(error) => {
                    state.socket = SocketState::Broken(None);
                    return Err(error.unwrap_or(FrameError::Closed));
                }
                other => state.socket = other,
            }
            read_attempts = state.read_attempts;
            state = self.ended.wait_timeout(state, IDLE_BEFORE_TAKEOVER);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn wake_next_follower(&mut self) {
        if !matches!(self.socket, SocketState::Free(_)) {
            return;
        }
        while let Some((waiter, stage)) = self.followers.pop_front() {
            if waiter.offer_reading(stage) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::primary::pending::{Pending, WaitOutcome};

    fn answers() -> (AckReader, Socket) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let far = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let near = AckSocket::new(listener.accept().unwrap().0.into()).unwrap();
        (
            AckReader::new(BrickId(2), near, UnackedChanges::default()),
            far.into(),
        )
    }

    #[test]
    fn reader_role_passes_to_the_next_waiter() {
        let (answers, _far) = answers();
        let pending = Pending::default();
        let (first, second) = (pending.insert(1), pending.insert(2));
        let ReadTurn::Read(reader) = answers.acquire_or_follow(&first, Stage::MayReply) else {
            panic!("the first waiter must become the reader");
        };
        assert!(matches!(
            answers.acquire_or_follow(&second, Stage::MayReply),
            ReadTurn::Sleep
        ));
        answers.release(reader);
        assert!(matches!(
            second.wait_or_read(Stage::MayReply),
            WaitOutcome::Read
        ));
        let turn = answers.acquire_or_follow(&second, Stage::MayReply);
        assert!(matches!(turn, ReadTurn::Read(_)));
    }

    #[test]
    fn acked_waiter_is_not_offered_the_reader_role() {
        let (answers, _far) = answers();
        let pending = Pending::default();
        let waiters: Vec<_> = (1..4).map(|number| pending.insert(number)).collect();
        let ReadTurn::Read(reader) = answers.acquire_or_follow(&waiters[0], Stage::MayReply) else {
            panic!("the first waiter must become the reader");
        };
        for waiter in &waiters[1..] {
            answers.acquire_or_follow(waiter, Stage::MayReply);
        }
        pending.advance(2, Stage::MayReply);
        answers.release(reader);
        let waits = waiters[1].wait_or_read(Stage::MayReply);
        assert!(matches!(waits, WaitOutcome::Reached { to_read: false, .. }));
        assert!(matches!(
            waiters[2].wait_or_read(Stage::MayReply),
            WaitOutcome::Read
        ));
    }

    #[test]
    fn read_outlasts_the_receive_timeout() {
        let (answers, mut far) = answers();
        let (mut reader, _) = answers.acquire_when_idle(0).unwrap();
        std::thread::spawn(move || {
            std::thread::sleep(READ_TICK * 3);
            io::Write::write_all(&mut far, b"late").unwrap();
        });
        assert_eq!(io::read_to_string(&mut reader).unwrap(), "late");
    }

    #[test]
    fn stream_thread_backs_off_while_requests_read() {
        let (answers, far) = answers();
        let (reader, read_attempts) = answers.acquire_when_idle(0).unwrap();
        let pending = Pending::default();
        let waiter = pending.insert(1);
        assert!(matches!(
            answers.acquire_or_follow(&waiter, Stage::MayApply),
            ReadTurn::Sleep
        ));
        answers.release(reader);
        let began = std::time::Instant::now();
        let (mut reader, read_attempts) = answers.acquire_when_idle(read_attempts).unwrap();
        assert!(began.elapsed() >= IDLE_BEFORE_TAKEOVER);
        assert!(!reader.wait_readable().unwrap());
        drop(far);
        assert!(reader.wait_readable().unwrap());
        answers.mark_broken(FrameError::Closed);
        assert!(matches!(
            answers.acquire_or_follow(&waiter, Stage::MayApply),
            ReadTurn::Broken
        ));
        assert!(answers.acquire_when_idle(read_attempts).is_err());
    }
}
