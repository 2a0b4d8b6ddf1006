//! The primary's ordered replication streams to the other replicas of its set.
//!
//! The lock of the stream table is the *order lock*. A change is numbered and written to every
//! stream under it, so that changes arrive in order. Lock order: the order lock, then the core's,
//! then a stream's list of unacknowledged changes.

use std::collections::BTreeMap;
use std::io::{BufWriter, Write};
use std::net::Shutdown;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use mortar_common::{BrickId, Incarnation};
use mortar_net::Socket;
use mortar_proto::OrderedRef;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, CopySynced, Ordered, PageCache};
use mortar_proto::frame::{self, Kind};
use mortar_sys::{HashMap, Mutex, MutexGuard};
use tracing::debug;

use super::ack_reader::AckReader;

/// Size of the write buffer, so that one syscall sends a small frame or several deferred ones.
const WRITE_BUFFER_BYTES: usize = 64 << 10;

/// An ordered change with its payload: the unit that is sent, applied, retained and retransmitted.
#[derive(Debug, Default)]
pub struct OrderedChange {
    /// The change, including its number and timestamp.
    pub change: Change,
    /// The file data that the change writes, if any.
    pub payload: Bytes,
    /// The step that restores what the change replaces. Only the primary that has planned it knows that.
    pub restore: Option<Box<Step>>,
}

/// The changes sent to one replica that it has not acknowledged as applied, by number.
pub type UnackedChanges = Arc<Mutex<BTreeMap<u64, Arc<OrderedChange>>>>;

/// Distinguishes a stream from earlier ones to the same incarnation of a replica. A stream thread
/// exits when its serial is outdated; two threads for one stream would break each other's
/// connections forever.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamSerial(u64);

/// All replication streams of one primary.
#[derive(Default)]
pub struct Streams {
    table: Mutex<HashMap<BrickId, OutgoingStream>>,
    serials: AtomicU64,
    /// Clones of the sockets, so that a stream with a blocked writer can be shut down without the
    /// order lock.
    shutters: Mutex<HashMap<BrickId, (StreamSerial, Socket)>>,
    /// Set when some stream has buffered data that has not been flushed.
    unflushed: AtomicBool,
}

/// When a change is flushed to the socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlushMode {
    /// Flush immediately.
    Now,
    /// Flush with the next change or at [`Streams::flush`]. For changes whose acks no thread waits
    /// for yet.
    Deferred,
}

/// The primary's end of one replication stream.
pub struct OutgoingStream {
    /// The incarnation of the receiving replica.
    pub incarnation: Incarnation,
    /// Distinguishes this stream from earlier ones to the same replica.
    pub serial: StreamSerial,
    /// Whether changes must wait for this replica's acks.
    pub joined: bool,
    /// Whether the replica has the session state, and so also receives memory-only changes.
    pub has_session_state: bool,
    writer: Option<BufWriter<Socket>>,
    /// Changes that the replica has not acknowledged as applied.
    pub unacked: UnackedChanges,
    /// The read side of the connection, or `None` while disconnected.
    pub acks: Option<Arc<AckReader>>,
    /// The identity of the replica's page cache, as reported in the handshake.
    pub page_cache: Option<PageCache>,
}

impl Streams {
    /// Takes the order lock, which serializes the numbering and sending of changes, and returns the
    /// stream table.
    pub fn lock(&self) -> MutexGuard<'_, HashMap<BrickId, OutgoingStream>> {
        self.table.lock()
    }

    /// Takes the lock that serializes the numbering and sending of changes, and returns the table
    /// of replication streams. Returns `None` instead of waiting if the lock is held.
    pub fn try_lock(&self) -> Option<MutexGuard<'_, HashMap<BrickId, OutgoingStream>>> {
        self.table.try_lock()
    }

    /// Registers a replication stream to brick `to` and returns the stream's id. The caller must
    /// spawn the thread that connects the stream. `joined` means that changes must wait for the
    /// brick's acks.
    ///
    /// `incarnation` identifies the brick's current run. A stream to a different run is replaced. A
    /// stream to the same run is kept, and is marked as joined if `joined` is set; the result is
    /// then `None`.
    ///
    /// Does nothing and returns `None` if `is_wanted`, which runs with the stream table locked,
    /// returns false.
    pub fn register(
        &self,
        to: BrickId,
        incarnation: Incarnation,
        joined: bool,
        is_wanted: impl FnOnce() -> bool,
    ) -> Option<StreamSerial> {
        let mut table = self.lock();
        if !is_wanted() {
            return None;
        }
        if let Some(stream) = table.get_mut(&to)
            && stream.incarnation == incarnation
        {
            stream.joined |= joined;
            return None;
        }
        let serial = StreamSerial(self.serials.fetch_add(1, Ordering::Relaxed));
        let outgoing = OutgoingStream {
            incarnation,
            serial,
            joined,
            has_session_state: joined,
            writer: None,
            unacked: UnackedChanges::default(),
            acks: None,
            page_cache: None,
        };
        table.insert(to, outgoing);
        drop(table);
        self.disconnect(to);
        Some(serial)
    }

    /// Returns whether `serial` still identifies the current replication stream to brick `to`.
    pub fn is_current(&self, to: BrickId, serial: StreamSerial) -> bool {
        self.lock()
            .get(&to)
            .is_some_and(|stream| stream.serial == serial)
    }

    /// Disconnects the stream to brick `to` and removes it from the table.
    pub fn close(&self, to: BrickId) {
        self.disconnect(to); // First, because the holder of the order lock may be blocked writing to it.
        self.lock().remove(&to);
        self.disconnect(to); // Again, in case it reconnected meanwhile.
    }

    /// Disconnects and removes the stream to brick `to`, unless a stream other than `serial` has
    /// replaced it.
    pub fn close_if_current(&self, to: BrickId, serial: StreamSerial) {
        self.disconnect_if_current(to, serial);
        let mut table = self.lock();
        if table.get(&to).is_some_and(|it| it.serial == serial) {
            table.remove(&to);
        }
        drop(table);
        self.disconnect_if_current(to, serial);
    }

    /// Disconnects and removes all streams.
    pub fn close_all(&self) {
        let all: Vec<BrickId> = self.shutters().keys().copied().collect();
        for to in all {
            self.disconnect(to);
        }
        self.lock().clear();
    }

    /// Shuts down the socket of the stream to brick `to`, which unblocks its readers and writers.
    /// The stream stays in the table.
    pub fn disconnect(&self, to: BrickId) {
        if let Some((_, socket)) = self.shutters().remove(&to) {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    /// Shuts down the socket of the stream to brick `to`, if it still belongs to stream `serial`.
    pub fn disconnect_if_current(&self, to: BrickId, serial: StreamSerial) {
        let mut shutters = self.shutters();
        if shutters.get(&to).is_some_and(|(of, _)| *of == serial)
            && let Some((_, socket)) = shutters.remove(&to)
        {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    fn shutters(&self) -> MutexGuard<'_, HashMap<BrickId, (StreamSerial, Socket)>> {
        self.shutters.lock()
    }

    /// Flushes the changes that were buffered with [`FlushMode::Deferred`] on all streams.
    pub fn flush(&self) {
        if self.unflushed.swap(false, Ordering::AcqRel) {
            for (to, stream) in self.lock().iter_mut() {
                stream.flush(*to);
            }
        }
    }

    /// Records that a replication stream has buffered changes for the next [`Streams::flush`]. Call
    /// with the stream table locked.
    pub fn mark_unflushed(&self) {
        self.unflushed.store(true, Ordering::Release);
    }

    /// Attaches a new connection to `stream`, the replication stream to brick `to`, and retransmits
    /// its unacknowledged changes. Call with the stream table locked.
    ///
    /// `tail` holds further changes that the replica has not received, such as those inherited from
    /// the previous primary. All are sent in sequence order.
    pub fn attach(
        &self,
        to: BrickId,
        stream: &mut OutgoingStream,
        connection: Socket,
        tail: Vec<Arc<OrderedChange>>,
    ) {
        self.shutters()
            .insert(to, (stream.serial, connection.clone()));
        stream.writer = Some(BufWriter::with_capacity(WRITE_BUFFER_BYTES, connection));
        for numbered in tail {
            lock_unacked(&stream.unacked).insert(numbered.change.number, numbered);
        }
        let again: Vec<Arc<OrderedChange>> =
            lock_unacked(&stream.unacked).values().cloned().collect();
        for numbered in again {
            stream.write(
                to,
                &Ordered {
                    change: Some(numbered.change.clone()),
                    ..Default::default()
                },
                &numbered.payload,
            );
        }
        stream.flush(to);
    }
}

impl OutgoingStream {
    /// Sends the change `numbered` to brick `to`, and keeps the change for retransmission until it
    /// is acknowledged. `flush` selects whether the message is flushed now or may stay buffered.
    ///
    /// The message also reports replication progress. `complete` is the sequence number up to which
    /// all in-sync replicas have applied changes. `synced` lists how far each replica has synced
    /// changes to disk.
    pub fn send(
        &mut self,
        to: BrickId,
        numbered: &Arc<OrderedChange>,
        complete: u64,
        synced: &[CopySynced],
        flush: FlushMode,
    ) {
        lock_unacked(&self.unacked).insert(numbered.change.number, Arc::clone(numbered));
        let ordered = OrderedRef {
            change: &numbered.change,
            complete,
            synced,
        };
        self.write(to, &ordered, &numbered.payload);
        if flush == FlushMode::Now {
            self.flush(to);
        }
    }

    /// Sends the session state (sessions, opens, locks and reply cache) to brick `to`, already
    /// split into `parts`, and flushes the stream. Marks the stream as having that state, so that
    /// it also gets memory-only changes from now on.
    pub fn send_session_state(&mut self, to: BrickId, parts: &[Ordered]) {
        self.has_session_state = true;
        for part in parts {
            self.write(to, part, &Bytes::new());
        }
        self.flush(to);
    }

    /// Drops the broken connection of this stream. Unacknowledged changes are kept.
    pub fn detach(&mut self) {
        self.writer = None;
        self.acks = None;
    }

    fn flush(&mut self, to: BrickId) {
        let flushed = self.writer.as_mut().map(Write::flush);
        if let Some(Err(error)) = flushed {
            self.handle_write_error(to, &error);
        }
    }

    fn handle_write_error(&mut self, to: BrickId, error: &dyn std::fmt::Display) {
        debug!(brick = %to, %error, "write to a replication stream failed: closing the connection");
        if let Some(writer) = self.writer.take() {
            // The thread that reads acks then sees EOF and reports the failure.
            let _ = writer.get_ref().shutdown(Shutdown::Both);
        }
    }

    fn write(&mut self, to: BrickId, ordered: &impl prost::Message, payload: &Bytes) {
        let Some(writer) = &mut self.writer else {
            return;
        };
        if let Err(error) = frame::send(writer, Kind::Ordered, ordered, &[payload]) {
            self.handle_write_error(to, &error);
        }
    }
}

/// Locks a stream's list of unacknowledged changes, ignoring poisoning.
pub fn lock_unacked(unacked: &UnackedChanges) -> MutexGuard<'_, BTreeMap<u64, Arc<OrderedChange>>> {
    unacked.lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKUP: BrickId = BrickId(2);
    const INCARNATION: Incarnation = Incarnation(7);

    fn connection() -> (Socket, Socket) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let near = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (near.into(), listener.accept().unwrap().0.into())
    }

    /// If a stream is closed and reopened while its thread sleeps, exactly one thread must serve
    /// it. With two or none, the replica would stay out of sync forever.
    #[test]
    fn reopened_stream_has_exactly_one_thread() {
        let streams = Streams::default();
        let first = streams
            .register(BACKUP, INCARNATION, true, || true)
            .expect("a new stream");
        assert_eq!(streams.register(BACKUP, INCARNATION, true, || true), None);
        streams.close(BACKUP);
        let second = streams
            .register(BACKUP, INCARNATION, false, || true)
            .expect("the reopened stream needs a new thread");
        assert!(
            !streams.is_current(BACKUP, first),
            "the first thread must exit"
        );
        assert!(streams.is_current(BACKUP, second));
        let (near, far) = connection();
        let mut table = streams.lock();
        let stream = table.get_mut(&BACKUP).unwrap();
        assert!(
            !stream.joined,
            "no state is inherited from the first stream"
        );
        streams.attach(BACKUP, stream, near, Vec::new());
        drop(table);
        // Late calls by the first thread affect only its own stream.
        streams.disconnect_if_current(BACKUP, first);
        streams.close_if_current(BACKUP, first);
        assert!(streams.lock().get(&BACKUP).unwrap().writer.is_some());
        far.set_read_timeout(Some(std::time::Duration::from_millis(1)))
            .unwrap();
        let open = far.tcp().peek(&mut [0]).unwrap_err();
        assert_eq!(open.kind(), std::io::ErrorKind::WouldBlock);
        streams.close_if_current(BACKUP, second);
        assert!(!streams.is_current(BACKUP, second));
    }
}
