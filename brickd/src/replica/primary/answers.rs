//! The read side of a replication stream: decides which thread reads the backup's acks.
//!
//! A request thread that waits for an ack reads the socket itself, including earlier acks for other
//! requests (leader/follower). A dedicated reader would have to wake the request thread, and that
//! context switch costs more than the rest of the read. The stream thread (`partners.rs`) reads
//! only when no request waits. It backs off after request threads have read, so that their acks do
//! not wake it. With two backups, the stream threads read all acks.

use std::collections::VecDeque;
use std::io::BufReader;
use std::net::TcpStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mortar_common::{BrickId, Signal};
use mortar_proto::frame::FrameError;
use rustix::event::{PollFd, PollFlags, Timespec};

use super::pending::{Stage, Waiter};
use super::streams::Unanswered;

/// Size of the read buffer, so that one syscall reads several acks.
const READ_BUFFER_BYTES: usize = 8 << 10;
/// The stream thread takes over reading after no request thread has read for this long.
const QUIET: Duration = Duration::from_millis(5);
/// Poll timeout, after which a reading request thread rechecks whether its wait is over.
const READ_TICK: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 50_000_000,
};

/// The buffered socket from which acks are read.
pub type Reader = BufReader<TcpStream>;

/// The read side of one connection to a backup, shared by the threads that wait for its acks. Its
/// lock is taken before a waiter's lock.
pub struct Answers {
    /// The backup that sends the acks.
    pub from: BrickId,
    /// Changes that the backup has not acknowledged as applied.
    pub unanswered: Unanswered,
    state: Mutex<State>,
    /// Wakes the stream thread when the connection breaks.
    ended: Signal,
}

struct State {
    end: End,
    /// Requests that sleep while another thread reads, each with the stage it waits for. Some may
    /// have reached that stage already.
    followers: VecDeque<(Arc<Waiter>, Stage)>,
    /// Number of times a request thread has tried to become the reader.
    comers: u64,
}

enum End {
    Free(Reader),
    Taken,
    Broken(Option<FrameError>),
}

/// Tells a request thread how to wait for its ack.
pub enum Turn {
    /// The thread is the reader. It must return the socket when done.
    Read(Reader),
    /// Another thread is the reader. Sleep until the ack arrives or the reader role is handed over.
    Sleep,
    /// The connection is broken. The outcome of the change is decided elsewhere.
    Broken,
}

impl Answers {
    /// Creates the read side of a connection to backup `from` whose handshake has completed.
    pub fn new(from: BrickId, connection: TcpStream, unanswered: Unanswered) -> Self {
        Answers {
            from,
            unanswered,
            state: Mutex::new(State {
                end: End::Free(BufReader::with_capacity(READ_BUFFER_BYTES, connection)),
                followers: VecDeque::new(),
                comers: 0,
            }),
            ended: Signal::default(),
        }
    }

    /// Tries to make the calling request thread the reader. If another thread is reading, queues
    /// `waiter` as a follower that waits for `stage`.
    pub fn come(&self, waiter: &Arc<Waiter>, stage: Stage) -> Turn {
        let mut state = self.lock();
        state.comers += 1;
        match std::mem::replace(&mut state.end, End::Taken) {
            End::Free(reader) => Turn::Read(reader),
            End::Taken => {
                state.followers.push_back((Arc::clone(waiter), stage));
                Turn::Sleep
            }
            End::Broken(error) => {
                state.end = End::Broken(error);
                Turn::Broken
            }
        }
    }

    /// Returns the socket and wakes the next waiting request thread to take over reading.
    pub fn give_back(&self, reader: Reader) {
        let mut state = self.lock();
        state.end = End::Free(reader);
        state.offer();
    }

    /// Offers the reader role to the next waiting request thread. Called by a thread that was
    /// offered the role but no longer needs it.
    pub fn pass_on(&self) {
        self.lock().offer();
    }

    /// Marks the connection as broken after a read error, and wakes the stream thread.
    pub fn broke(&self, error: FrameError) {
        let mut state = self.lock();
        state.end = End::Broken(Some(error));
        state.followers.clear();
        drop(state);
        self.ended.notify_all();
    }

    /// Blocks until the socket is free and request threads are idle, then takes it for the stream
    /// thread.
    ///
    /// `comers` is the count of read attempts by request threads that the previous call returned.
    /// If it is unchanged, the socket is taken at once. Returns the socket and the current count.
    ///
    /// # Errors
    /// The error that broke the connection.
    pub fn take(&self, mut comers: u64) -> Result<(Reader, u64), FrameError> {
        let mut state = self.lock();
        loop {
            let quiet = state.comers == comers;
            match std::mem::replace(&mut state.end, End::Taken) {
                End::Free(reader) if quiet => return Ok((reader, comers)),
                End::Broken(error) => {
                    state.end = End::Broken(None);
                    return Err(error.unwrap_or(FrameError::Closed));
                }
                other => state.end = other,
            }
            comers = state.comers;
            state = self.ended.wait_timeout(state, QUIET);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn offer(&mut self) {
        if !matches!(self.end, End::Free(_)) {
            return;
        }
        while let Some((waiter, stage)) = self.followers.pop_front() {
            if waiter.offer_reading(stage) {
                return;
            }
        }
    }
}

/// Returns whether an ack (or EOF) can be read, polling the socket for up to `READ_TICK` if the
/// buffer is empty.
///
/// # Errors
/// Fails if `poll` fails.
pub fn has_come(reader: &Reader) -> Result<bool, FrameError> {
    if !reader.buffer().is_empty() {
        return Ok(true);
    }
    let mut fds = [PollFd::new(reader.get_ref(), PollFlags::IN)];
    match rustix::event::poll(&mut fds, Some(&READ_TICK)) {
        Ok(count) => Ok(count > 0),
        Err(rustix::io::Errno::INTR) => Ok(false),
        Err(error) => Err(FrameError::Io(error.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::primary::pending::{Pending, Wait};

    fn answers() -> (Answers, TcpStream) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let far = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let near = listener.accept().unwrap().0;
        (Answers::new(BrickId(2), near, Unanswered::default()), far)
    }

    #[test]
    fn one_reads_and_the_next_is_asked_to_read_on() {
        let (answers, _far) = answers();
        let pending = Pending::default();
        let (first, second) = (pending.insert(1), pending.insert(2));
        let Turn::Read(reader) = answers.come(&first, Stage::MayAnswer) else {
            panic!("the first waiter must become the reader");
        };
        assert!(matches!(
            answers.come(&second, Stage::MayAnswer),
            Turn::Sleep
        ));
        answers.give_back(reader);
        assert!(matches!(second.wait_or_read(Stage::MayAnswer), Wait::Read));
        let turn = answers.come(&second, Stage::MayAnswer);
        assert!(matches!(turn, Turn::Read(_)));
    }

    #[test]
    fn who_has_its_answer_is_not_asked_to_read() {
        let (answers, _far) = answers();
        let pending = Pending::default();
        let waiters: Vec<_> = (1..4).map(|number| pending.insert(number)).collect();
        let Turn::Read(reader) = answers.come(&waiters[0], Stage::MayAnswer) else {
            panic!("the first waiter must become the reader");
        };
        for waiter in &waiters[1..] {
            answers.come(waiter, Stage::MayAnswer);
        }
        pending.advance(2, Stage::MayAnswer);
        answers.give_back(reader);
        let waits = waiters[1].wait_or_read(Stage::MayAnswer);
        assert!(matches!(waits, Wait::Reached { to_read: false, .. }));
        assert!(matches!(
            waiters[2].wait_or_read(Stage::MayAnswer),
            Wait::Read
        ));
    }

    #[test]
    fn the_streams_thread_stays_away_while_requests_read() {
        let (answers, far) = answers();
        let (reader, comers) = answers.take(0).unwrap();
        let pending = Pending::default();
        let waiter = pending.insert(1);
        assert!(matches!(
            answers.come(&waiter, Stage::MayApply),
            Turn::Sleep
        ));
        answers.give_back(reader);
        let began = std::time::Instant::now();
        let (reader, comers) = answers.take(comers).unwrap();
        assert!(began.elapsed() >= QUIET);
        assert!(!has_come(&reader).unwrap());
        drop(far);
        assert!(has_come(&reader).unwrap());
        answers.broke(FrameError::Closed);
        assert!(matches!(
            answers.come(&waiter, Stage::MayApply),
            Turn::Broken
        ));
        assert!(answers.take(comers).is_err());
    }
}
