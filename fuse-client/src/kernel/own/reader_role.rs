//! Lets one worker thread at a time read /dev/fuse (the leader/followers pattern).
//!
//! The reader registers each request before it gives up its role, so requests are registered in the
//! kernel's order. A follower wakes only if a request arrives while the role is vacant. One thread
//! with a warm CPU cache therefore serves all requests of a sequential application.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

use mortar_common::busy_poll::BusyPoll;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;

use super::device::{Channel, Received};

const DRAIN_POLL_INTERVAL: Duration = Duration::from_micros(50);
/// Time within which the worker threads are assumed to drain the kernel's queue.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The right to read the device.
pub struct ReaderRole {
    device: OwnedFd,
    /// An epoll instance that watches the device. The device itself ignores the event mask of a waiter.
    input: OwnedFd,
    /// The epoll instance on which the followers sleep. It is armed while the role is vacant.
    followers: OwnedFd,
    /// A hint that saves a system call. If it is wrong, a follower wakes in vain.
    may_be_armed: AtomicBool,
    is_taken: AtomicBool,
    is_paused: AtomicBool,
    /// Number of threads that serve a request without the role.
    serving: AtomicUsize,
    /// Odd while the reader may hold a request that it has not registered.
    reads: AtomicU64,
}

/// Holds the role.
pub struct Reader<'a>(&'a ReaderRole);

/// Counts a thread as serving a request.
pub struct Serving<'a>(&'a ReaderRole);

impl ReaderRole {
    pub fn new(device: OwnedFd) -> io::Result<Self> {
        let input = epoll::create(CreateFlags::CLOEXEC)?;
        epoll::add(&input, &device, EventData::new_u64(0), EventFlags::IN)?;
        let followers = epoll::create(CreateFlags::CLOEXEC)?;
        epoll::add(
            &followers,
            &input,
            EventData::new_u64(0),
            EventFlags::ONESHOT,
        )?;
        Ok(ReaderRole {
            device,
            input,
            followers,
            may_be_armed: AtomicBool::new(false),
            is_taken: AtomicBool::new(false),
            is_paused: AtomicBool::new(false),
            serving: AtomicUsize::new(0),
            reads: AtomicU64::new(0),
        })
    }

    /// Blocks until the calling thread becomes the one thread that reads /dev/fuse, and returns the
    /// guard for that role.
    pub fn acquire(&self) -> io::Result<Reader<'_>> {
        while self.is_taken.swap(true, SeqCst) {
            retry_on_intr(|| {
                epoll::wait(&self.followers, &mut [MaybeUninit::uninit()], None).map(drop)
            })?;
        }
        if self.may_be_armed.load(SeqCst) {
            self.wake_follower_on(EventFlags::empty());
        }
        Ok(Reader(self))
    }

    /// Announces that the calling thread is about to call [`Self::acquire`], so that a new request
    /// does not wake another thread to read /dev/fuse.
    pub fn announce_acquire(&self) {
        if !self.is_taken.load(SeqCst) {
            self.wake_follower_on(EventFlags::empty());
        }
    }

    /// Blocks until the requests in the kernel's queue are registered. Under constant load the queue
    /// may never be empty, so after [`DRAIN_TIMEOUT`] it waits only for the read in progress.
    pub fn wait_for_queued(&self) {
        let began = mortar_sys::now();
        while self.has_input(Some(&Timespec::default())).unwrap_or(true)
            && began.elapsed() < DRAIN_TIMEOUT
        {
            mortar_sys::sleep(DRAIN_POLL_INTERVAL);
        }
        let in_progress = self.reads.load(SeqCst);
        while in_progress % 2 == 1 && self.reads.load(SeqCst) == in_progress {
            mortar_sys::sleep(DRAIN_POLL_INTERVAL);
        }
    }

    /// Runs `work` while no request is read, after those that are running have had some time to complete.
    pub fn while_paused(&self, work: impl FnOnce()) {
        self.is_paused.store(true, SeqCst);
        let began = mortar_sys::now();
        while self.reads.load(SeqCst) % 2 == 1
            || self.serving.load(SeqCst) > 0 && began.elapsed() < DRAIN_TIMEOUT
        {
            mortar_sys::sleep(PAUSE_POLL_INTERVAL);
        }
        work();
        self.is_paused.store(false, SeqCst);
    }

    fn has_input(&self, timeout: Option<&Timespec>) -> io::Result<bool> {
        Ok(retry_on_intr(|| poll(&mut [PollFd::new(&self.device, PollFlags::IN)], timeout))? > 0)
    }

    fn wake_follower_on(&self, events: EventFlags) {
        self.may_be_armed.store(!events.is_empty(), SeqCst);
        epoll::modify(
            &self.followers,
            &self.input,
            EventData::new_u64(0),
            events | EventFlags::ONESHOT,
        )
        .expect("the device stays registered, and a modification allocates nothing");
    }
}

impl<'a> Reader<'a> {
    /// Waits for a message on the non-blocking `channel`, and returns its length, or `None` after the
    /// unmount. [`Self::mark_registered`] must follow.
    pub fn receive(
        &self,
        channel: &Channel,
        buffer: &mut [u8],
        busy_poll: &mut BusyPoll,
    ) -> io::Result<Option<usize>> {
        let role = self.0;
        // With other requests in flight, the CPU has better work.
        let mut may_spin = role.serving.load(SeqCst) == 0;
        loop {
            role.reads.fetch_or(1, SeqCst);
            if role.is_paused.load(SeqCst) {
                self.mark_registered();
                mortar_sys::sleep(PAUSE_POLL_INTERVAL);
                continue;
            }
            match channel.receive(buffer)? {
                Received::Message(len) => return Ok(Some(len.min(buffer.len()))),
                Received::Unmounted => return Ok(None),
                Received::Retry => self.mark_registered(),
            }
            let has_input = || role.has_input(Some(&Timespec::default())).unwrap_or(true);
            if !(std::mem::take(&mut may_spin) && busy_poll.spin_until(has_input)) {
                role.has_input(None)?;
            }
        }
    }

    /// Records that the request last read from /dev/fuse has been registered, so that later
    /// requests can wait for it.
    pub fn mark_registered(&self) {
        self.0
            .reads
            .store(self.0.reads.load(SeqCst).next_multiple_of(2), SeqCst);
    }

    /// Gives up the role of reading /dev/fuse, to serve a request that may block. The thread counts
    /// as serving until the returned guard is dropped.
    pub fn resign(self) -> Serving<'a> {
        self.0.serving.fetch_add(1, SeqCst);
        Serving(self.0)
    }
}

impl Drop for Reader<'_> {
    /// Gives up the role of reading /dev/fuse, so that the next request wakes another thread. The
    /// wakeup is armed last: a late wakeup is harmless, but an early one could be lost. After the
    /// unmount, each exiting thread wakes the next.
    fn drop(&mut self) {
        self.mark_registered();
        self.0.is_taken.store(false, SeqCst);
        self.0.wake_follower_on(EventFlags::IN);
    }
}

impl Drop for Serving<'_> {
    fn drop(&mut self) {
        self.0.serving.fetch_sub(1, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    use super::*;

    fn role() -> (ReaderRole, Channel, UnixStream) {
        let (kernel, device) = UnixStream::pair().unwrap();
        let channel = Channel::new(device.try_clone().unwrap().into());
        channel.set_nonblocking().unwrap();
        (ReaderRole::new(device.into()).unwrap(), channel, kernel)
    }

    #[test]
    fn followers_take_over_while_earlier_requests_block() {
        const THREADS: usize = 4;
        let (role, channel, mut kernel) = role();
        let (all_serve, served) = (std::sync::Barrier::new(THREADS), AtomicUsize::new(0));
        std::thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(|| {
                    while let Ok(reader) = role.acquire()
                        && reader
                            .receive(&channel, &mut [0], &mut BusyPoll::default())
                            .unwrap()
                            .is_some()
                    {
                        let _serving = reader.resign();
                        all_serve.wait();
                        served.fetch_add(1, SeqCst);
                    }
                });
            }
            (0..1_000 * THREADS).for_each(|_| kernel.write_all(&[0]).unwrap());
            drop(kernel);
        });
        assert_eq!(served.into_inner(), 1_000 * THREADS);
    }

    #[test]
    fn barrier_covers_a_request_that_is_read_but_not_registered() {
        let (role, channel, mut kernel) = role();
        kernel.write_all(&[0]).unwrap();
        let reader = role.acquire().unwrap();
        reader
            .receive(&channel, &mut [0], &mut BusyPoll::default())
            .unwrap();
        let (send, passed) = std::sync::mpsc::channel();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                role.wait_for_queued();
                send.send(())
            });
            assert!(passed.recv_timeout(2 * DRAIN_TIMEOUT).is_err());
            reader.mark_registered();
        });
    }
}
