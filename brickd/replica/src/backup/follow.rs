//! The receiving end of the replication stream: a backup or heal target reads the primary's ordered
//! changes, applies them and acknowledges them.
//!
//! The stream's reader applies a small change inline if nothing else waits, which saves a thread
//! switch. All other changes are acknowledged as held and passed to the apply pool.
//!
//! Most disk changes that are applied inline are first acknowledged as held, so that the disks
//! of the primary and the backup work in parallel.

use std::collections::BTreeSet;
use std::io::{BufReader, Write};
use std::net::Shutdown;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use brickd_namespace::keys::{KeyQueue, keys_of_step};
use brickd_store::brick::BrickError;
use brickd_store::steps::{BLOCK_BYTES, StepKind, is_batched, is_memory_only, kind_of};
use mortar_common::{BrickId, FsError, Incarnation, cpu_latency};
use mortar_net::Socket;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Ack, AckKind, Hello, Ordered, Role as HelloRole};
use mortar_proto::frame::{self, FrameError, Kind};
use mortar_sys::{Mutex, MutexGuard, Signal, now_ms};
use tracing::{debug, info};

use super::apply_pool::ApplyPool;
use super::standby::Standby;
use crate::Replica;
use crate::core::Role;
use crate::primary::refusals::Applied;
use crate::primary::streams::{FlushMode, OrderedChange};

/// Writes larger than this are applied by the apply pool.
const INLINE_BYTES_MAX: usize = 128 << 10;
/// Size of the read buffer, which lets one read fetch several small frames.
const READ_BUFFER_BYTES: usize = 64 << 10;
/// Buffered acks are flushed when they reach this size.
const OUTBOX_BYTES_MAX: usize = 8 << 10;
/// The stream counts as broken if sending an ack blocks for this long.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// A replica's state for the replication stream that it receives from the primary.
#[derive(Default)]
pub(crate) struct FollowerState {
    state: Mutex<State>,
    /// Signalled whenever a change has been applied.
    applied: Signal,
    apply_pool: ApplyPool,
}

#[derive(Default)]
struct State {
    queue: KeyQueue<u64>,
    waiting: Vec<Arc<OrderedChange>>,
    /// Numbers of the changes received but not yet applied.
    unapplied: BTreeSet<u64>,
    received_max: u64,
    /// The answer to the first change that this replica has failed to apply since it came in sync.
    failed: Option<Ack>,
    /// The heal has ended, so an epoch that this replica does not know yet may list it as in sync.
    is_joining: bool,
    /// The socket of the newest stream, on which acks are sent.
    ack_socket: Option<Socket>,
    /// Encoded acks that the primary is not waiting for; they are sent with the next flush.
    outbox: Vec<u8>,
    streams_opened: u64,
}

impl FollowerState {
    /// Shuts down the socket of the current replication stream, if any.
    pub(crate) fn disconnect(&self) {
        if let Some(socket) = &self.lock().ack_socket {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    /// Blocks until all received changes are applied or `time` elapses. Returns whether all are
    /// applied.
    pub(crate) fn wait_until_applied(&self, time: Duration) -> bool {
        let state = self.lock();
        let state = self
            .applied
            .wait_timeout_while(state, time, |state| !state.unapplied.is_empty());
        state.unapplied.is_empty()
    }

    /// Returns the highest number of any change received, from the primary or from another backup
    /// during failover. The change may not be applied yet.
    pub(crate) fn received_max(&self) -> u64 {
        self.lock().received_max
    }

    /// Records that change `number` was fetched from another backup during failover. Returns `true`
    /// if it is newer than every change received so far.
    pub(crate) fn note_fetched(&self, number: u64) -> bool {
        let mut state = self.lock();
        let new = number > state.received_max;
        state.received_max = state.received_max.max(number);
        new
    }

    /// Returns the change number up to which every received change has been applied locally.
    pub(crate) fn applied_up_to(&self) -> u64 {
        let state = self.lock();
        state
            .unapplied
            .first()
            .map_or(state.received_max, |first| first - 1)
    }

    /// Clears the flag that this replica is joining the in-sync set. Called once the replica knows
    /// that it is in sync, or when its heal resumes.
    pub(crate) fn end_join(&self) {
        self.lock().is_joining = false;
    }

    /// Returns the number of the first replicated change that this replica has failed to apply
    /// since it joined the in-sync set, or `None` if there was no failure.
    pub(crate) fn first_failed(&self) -> Option<u64> {
        self.lock().failed.as_ref().map(|it| it.number)
    }

    /// Clears the record of the first change that this replica failed to apply, because a heal
    /// makes the replicas equal.
    pub(crate) fn forget_failed(&self) {
        self.lock().failed = None;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Makes `connection` the current replication stream from the primary. Shuts down the previous
    /// stream and discards its unsent acks. Returns the new stream's sequence number, which lets a
    /// reader detect that it was replaced.
    fn adopt_stream(&self, connection: &Socket) -> Result<u64, FrameError> {
        let answers = connection.clone();
        let mut state = self.lock();
        if let Some(old) = state.ack_socket.replace(answers) {
            let _ = old.shutdown(Shutdown::Both);
        }
        state.outbox.clear();
        state.streams_opened += 1;
        Ok(state.streams_opened)
    }

    /// Sends `ack` and any buffered acks on the current replication stream. Without a stream the
    /// ack is dropped, and the primary will retransmit the change.
    pub(crate) fn send_ack(&self, ack: Ack) {
        let mut state = self.lock();
        state.push(&ack);
        state.flush();
    }

    fn buffer_ack(&self, ack: &Ack) {
        let mut state = self.lock();
        state.push(ack);
        if state.outbox.len() >= OUTBOX_BYTES_MAX {
            state.flush();
        }
    }

    fn flush_acks(&self) {
        self.lock().flush();
    }
}

/// Returns whether `failure` stems from a limit or an attribute of the disk, which no heal can
/// cure.
fn is_refused_by_disk(failure: &BrickError) -> bool {
    use mortar_common::FsError;
    let errors = [
        FsError::NotPermitted,
        FsError::Access,
        FsError::NameTooLong,
        FsError::TooManyLinks,
        FsError::FileTooLarge,
        FsError::TooBig,
    ];
    errors.contains(&failure.fs_error()) && !mortar_sys::is_planted("hide-refused-heal")
}

/// The part of a replica that receives and applies the primary's replication stream.
#[derive(Clone, Copy)]
pub struct Follower<'a> {
    replica: &'a Arc<Replica>,
    state: &'a FollowerState,
}

impl Replica {
    /// Returns the part of this replica that receives and applies the primary's replication stream.
    pub fn follower(self: &Arc<Self>) -> Follower<'_> {
        Follower {
            replica: self,
            state: &self.follower_state,
        }
    }
}

impl Follower<'_> {
    /// Handles an incoming replication stream on the calling thread: accepts or refuses the
    /// primary's `hello`, then applies and acknowledges changes until the stream ends.
    pub fn follow(self, mut connection: Socket, hello: &Hello) -> Result<(), FrameError> {
        let from = BrickId(hello.from_brick);
        let incarnation = Incarnation(hello.from_incarnation);
        let epoch = hello.epoch.unwrap_or_default();
        let accepted = self.replica.lock_core().accept_stream(
            from,
            incarnation,
            epoch,
            hello.joined,
            now_ms(),
        );
        let is_rolled_back = {
            let core = self.replica.lock_core();
            core.is_rolled_back() || core.has_missed_restore()
        };
        let stored = self.replica.store.stored_state();
        let mut answer = Hello {
            from_brick: self.replica.setting().me.0,
            from_incarnation: self.replica.setting().incarnation.0,
            last_number: self.state.lock().received_max,
            synced: self.replica.recorded_sync.load(Ordering::Relaxed),
            lost_files: is_rolled_back || stored.emptied || stored.copied,
            page_caches: vec![self.replica.own_page_cache()],
            page_cache: self.replica.heal_tracker.page_cache_id().id(),
            ..Hello::new(HelloRole::Stream)
        };
        let commands = match accepted {
            Ok(commands) => commands,
            Err(refusal) => {
                debug!(%from, refusal, "refused a replication stream");
                answer.refusal = refusal;
                return frame::send(&mut connection, Kind::Hello, &answer, &[]);
            }
        };
        self.replica.heal_tracker.learn_page_cache(hello);
        self.replica.run_commands(commands);
        if !hello.joined {
            self.replica.undecided_refusals.clear();
            self.state.forget_failed();
        }
        if !self
            .replica
            .undecided_refusals
            .follow(from, answer.last_number)
            || self.has_failed_inherited_change()
        {
            self.replica.refusals().leave_epoch();
            return Err(FrameError::Closed);
        }
        if !hello.joined {
            if !self.replica.fetch_lost_epochs(from, epoch) {
                answer.refusal = "the primary has not reported its state".to_owned();
                return frame::send(&mut connection, Kind::Hello, &answer, &[]);
            }
            self.replica.store_heal_start();
            answer.clean_stop = self.replica.heal_tracker.take_clean_stop();
        }
        let stream = self.state.adopt_stream(&connection)?;
        connection.set_write_timeout(Some(ACK_TIMEOUT))?;
        frame::send(&mut connection, Kind::Hello, &answer, &[])?;
        info!(
            primary = self.replica.ports.name_of(from),
            joined = hello.joined,
            "accepted a replication stream from the primary"
        );
        let ended = self.read_stream(&mut connection, from, stream);
        let mut state = self.state.lock();
        if state.streams_opened == stream {
            state.ack_socket = None;
        }
        ended
    }

    /// Returns whether this replica has failed to apply a change sent by an earlier primary. The
    /// current primary would never learn of that failure.
    fn has_failed_inherited_change(self) -> bool {
        let failed = self.state.first_failed();
        failed.is_some_and(|it| self.replica.undecided_refusals.is_inherited(it))
    }

    fn read_stream(
        self,
        connection: &mut Socket,
        from: BrickId,
        stream: u64,
    ) -> Result<(), FrameError> {
        let mut input = BufReader::with_capacity(READ_BUFFER_BYTES, connection.clone());
        let replica = Arc::clone(self.replica);
        let standby = Standby::new(move |input| {
            replica
                .follower()
                .read_frame(input, from, stream)
                .map(|it| {
                    it.into_iter()
                        .for_each(|it| replica.follower().submit_to_apply_pool(it))
                })
        });
        loop {
            let Some(numbered) = self.read_frame(&mut input, from, stream)? else {
                continue;
            };
            let is_urgent = numbered.change.step.as_ref().is_none_or(is_waited_for)
                && !is_batched(&numbered.change);
            let apply = || {
                let flush = if is_urgent {
                    FlushMode::Now
                } else {
                    FlushMode::Deferred
                };
                self.apply_and_ack(&numbered, flush)
                    .into_iter()
                    .for_each(|it| self.submit_to_apply_pool(it));
            };
            match numbered.change.step.as_ref().is_none_or(is_memory_only) {
                true => apply(),
                false => input = standby.cover(input, apply, || self.state.flush_acks())?,
            }
        }
    }

    /// Reads and dispatches one frame. Returns a change that the caller must apply.
    fn read_frame(
        self,
        connection: &mut BufReader<Socket>,
        from: BrickId,
        stream: u64,
    ) -> Result<Option<Arc<OrderedChange>>, FrameError> {
        if connection.buffer().is_empty() {
            self.state.flush_acks();
        }
        let frame = frame::receive(connection)?;
        let ordered: Ordered = frame.decode()?;
        cpu_latency::count_request();
        if self.state.lock().streams_opened != stream {
            return Err(FrameError::Closed);
        }
        self.replica
            .heal_tracker
            .import_sync_points(&ordered.synced);
        if ordered.table_begins {
            self.replica.lock_session_state().clear();
            self.replica.lock_grace.adopt(ordered.lock_grace_ms);
        }
        if !ordered.table.is_empty() || !ordered.sessions.is_empty() {
            let mut session_state = self.replica.lock_session_state();
            session_state.import(&ordered.table, &ordered.sessions);
        }
        if !ordered.pending_unlinks.is_empty() || !ordered.unsynced_pointers.is_empty() {
            self.replica
                .lock_session_state()
                .import_pointers(&ordered, now_ms());
        }
        if ordered.table_ends {
            self.state.lock().is_joining = true;
            // Only a replica that holds the session state may become primary.
            let kind = AckKind::AckTable.into();
            self.state.send_ack(Ack {
                kind,
                ..Default::default()
            });
        }
        let Some(change) = ordered.change else {
            return Ok(None);
        };
        let epoch = change.epoch.unwrap_or_default();
        let accepted = self.replica.lock_core().received(
            from,
            change.number,
            epoch,
            ordered.complete,
            now_ms(),
        );
        match accepted {
            Ok(commands) => self.replica.run_commands(commands),
            Err(refusal) => {
                info!(
                    number = change.number,
                    refusal,
                    "closing the replication stream: this replica rejected a change from \
                             the primary"
                );
                return Err(FrameError::Closed);
            }
        }
        if let Err(failure) = self
            .replica
            .heal_tracker
            .clear_suspected_divergence(from, epoch)
        {
            self.replica.disk_failed(&failure);
        }
        let numbered = Arc::new(OrderedChange {
            change,
            payload: frame.payload,
            restore: None,
        });
        self.replica.tail.push(&numbered, ordered.complete);
        Ok(self.dispatch_received(numbered, connection.buffer().len()))
    }

    /// Schedules the received change `numbered`. Returns it if the caller should apply it inline,
    /// or `None` if it is queued. A duplicate is only acknowledged again, and also yields `None`.
    /// `unread_bytes` is the amount of stream data that waits behind the change.
    fn dispatch_received(
        self,
        numbered: Arc<OrderedChange>,
        unread_bytes: usize,
    ) -> Option<Arc<OrderedChange>> {
        let number = numbered.change.number;
        let is_logged = numbered.change.logged.is_some();
        // The next frame belongs to another request.
        let has_rival =
            unread_bytes > 0 && numbered.change.session != 0 && needs_early_ack(&numbered);
        let slow = is_slow(&numbered) || is_logged || has_rival;
        let runs_now = {
            let mut state = self.state.lock();
            if number <= state.received_max {
                let kind = if state.unapplied.contains(&number) {
                    AckKind::AckHeld
                } else {
                    AckKind::AckApplied
                };
                let failed = state.failed.clone().filter(|it| it.number <= number);
                drop(state);
                let ack = Ack {
                    number,
                    kind: kind.into(),
                    ..Default::default()
                };
                // The first answer may have been lost with the previous connection.
                let declined = self
                    .replica
                    .refusals()
                    .own(number)
                    .map(|it| declining(number, it));
                self.state.send_ack(failed.or(declined).unwrap_or(ack));
                return None;
            }
            state.received_max = number;
            state.unapplied.insert(number);
            let runs_now = state.queue.admit(number, keys_of_step(&numbered.change));
            if !runs_now {
                state.waiting.push(Arc::clone(&numbered));
            }
            runs_now
        };
        let here = runs_now && !slow;
        // The ack of the next frame implies this one.
        if (!here || needs_early_ack(&numbered)) && !(is_logged && unread_bytes > 0) {
            self.state.send_ack(Ack {
                number,
                kind: AckKind::AckHeld.into(),
                ..Default::default()
            });
        }
        if runs_now && !here {
            self.submit_to_apply_pool(numbered);
            return None;
        }
        here.then_some(numbered)
    }

    fn submit_to_apply_pool(self, numbered: Arc<OrderedChange>) {
        let replica = Arc::clone(self.replica);
        self.state.apply_pool.submit(Box::new(move || {
            let mut next = Some(numbered);
            while let Some(numbered) = next {
                // The primary needs the acks of a change log only together.
                let flush = numbered
                    .change
                    .logged
                    .map_or(FlushMode::Now, |_| FlushMode::Deferred);
                let mut ready = replica.follower().apply_and_ack(&numbered, flush);
                next = ready.pop_if(|it| it.change.logged.is_some());
                ready
                    .into_iter()
                    .for_each(|it| replica.follower().submit_to_apply_pool(it));
            }
            replica.follower_state.flush_acks();
        }));
    }

    /// Applies the replicated change `numbered` and acknowledges the outcome to the primary.
    /// `flush` says whether an ack of success may stay buffered. Returns the queued changes that
    /// were waiting for this change and can now be applied.
    fn apply_and_ack(
        self,
        numbered: &Arc<OrderedChange>,
        flush: FlushMode,
    ) -> Vec<Arc<OrderedChange>> {
        let number = numbered.change.number;
        let ack = match self.apply_received(numbered) {
            Ok((Applied::Declined(error), _)) => {
                if self.replica.undecided_refusals.is_inherited(number)
                    && self.replica.role().0 == Role::Backup
                {
                    self.replica.refusals().leave_epoch();
                }
                declining(number, error)
            }
            Ok((Applied::Yes, synced)) => {
                self.replica.event(|core, now| core.on_applied(number, now));
                let kind = AckKind::AckApplied.into();
                Ack {
                    number,
                    kind,
                    synced,
                    ..Default::default()
                }
            }
            Err(failure) => {
                let refused = matches!(failure, BrickError::Refused { .. });
                let kind = AckKind::AckFailed.into();
                if !refused {
                    self.replica.disk_failed(&failure);
                } else if failure.is_out_of_resources() || is_refused_by_disk(&failure) {
                    self.replica.space_tracker.refused(&failure);
                }
                Ack {
                    number,
                    kind,
                    reason: failure.to_string(),
                    refused,
                    ..Default::default()
                }
            }
        };
        if ack.kind() == AckKind::AckFailed && ack.declined == 0 {
            self.record_failure(&ack);
        }
        let next: Vec<Arc<OrderedChange>> = {
            let mut state = self.state.lock();
            state.unapplied.remove(&number);
            let ready = state.queue.done(&number);
            state
                .waiting
                .extract_if(.., |it| ready.contains(&it.change.number))
                .take(ready.len())
                .collect()
        };
        self.state.applied.notify_all();
        if flush == FlushMode::Now || ack.kind() != AckKind::AckApplied {
            self.state.send_ack(ack);
        } else {
            // Sent when the stream goes idle, or with the next ack.
            self.state.buffer_ack(&ack);
        }
        next
    }

    /// Ensures that this replica leaves the in-sync set after it failed to apply a change, even if
    /// the primary never gets the failure report `ack`.
    ///
    /// A backup remembers its first failure. The replica leaves at once if it is still joining, or
    /// if it is a backup and the change came from an earlier primary.
    fn record_failure(self, ack: &Ack) {
        // The join ends after the role has changed.
        let is_joining = self.state.lock().is_joining;
        let must_leave = match self.replica.role().0 {
            _ if mortar_sys::is_planted("forget-failed-change") => false,
            role @ (Role::Backup | Role::Recovering) => {
                self.state.lock().failed.get_or_insert(ack.clone());
                role == Role::Backup && self.replica.undecided_refusals.is_inherited(ack.number)
            }
            Role::Starting | Role::Waiting(_) | Role::Out | Role::Syncing => is_joining,
            Role::Primary | Role::SplitBrain | Role::Stopped(_) => false,
        };
        if must_leave {
            self.replica.refusals().leave_epoch();
        }
    }

    /// Applies a change received from the primary to this brick.
    ///
    /// A sync request waits for all earlier changes, flushes the brick, and returns its own change
    /// number: everything up to that number is now durable. Any other change returns 0, and is
    /// preceded by a free space check if this replica is being healed.
    fn apply_received(self, numbered: &OrderedChange) -> Result<(Applied, u64), BrickError> {
        let number = numbered.change.number;
        if !matches!(numbered.change.step, Some(Step::Sync(_))) {
            self.replica.space().check_while_syncing(&numbered.change)?;
            return Ok((self.replica.apply_locally(numbered)?, 0));
        }
        self.state.end_join();
        let state = self.state.lock();
        drop(self.state.applied.wait_while(state, |state| {
            state.unapplied.first().is_some_and(|first| *first < number)
        }));
        self.replica.store.sync_all()?;
        Ok((Applied::Yes, number))
    }
}

impl State {
    fn push(&mut self, ack: &Ack) {
        if self.ack_socket.is_some()
            && let Err(error) = frame::send(&mut self.outbox, Kind::Ack, ack, &[])
        {
            debug!(%error, "cannot encode an ack for the primary: closing the replication stream");
            self.break_stream();
        }
    }

    fn flush(&mut self) {
        if self.outbox.is_empty() {
            return;
        }
        if let Some(socket) = &mut self.ack_socket
            && let Err(error) = socket.write_all(&self.outbox)
        {
            debug!(%error, "cannot send an ack to the primary: closing the replication stream");
            self.break_stream();
        }
        self.outbox.clear();
    }

    fn break_stream(&mut self) {
        if let Some(socket) = self.ack_socket.take() {
            let _ = socket.shutdown(Shutdown::Both);
        }
        self.outbox.clear();
    }
}

/// Builds the ack by which a replica tells the primary that it applied nothing of change `number`,
/// because its file system cannot store the change (`error`).
fn declining(number: u64, error: FsError) -> Ack {
    Ack {
        number,
        kind: AckKind::AckFailed.into(),
        reason: format!("the brick's file system cannot store the change: {error}"),
        refused: true,
        declined: error.errno(),
        ..Ack::default()
    }
}

/// Returns whether the primary always waits for the ack of `step` before replying to its client. It
/// rarely does for opens and releases, and never for heals.
fn is_waited_for(step: &Step) -> bool {
    !matches!(kind_of(step), StepKind::Open | StepKind::Heal)
}

/// Returns whether the backup should acknowledge a change on receipt, so that primary and backup
/// can apply it in parallel. A small write in a batch is not worth the extra ack.
fn needs_early_ack(numbered: &OrderedChange) -> bool {
    let kind = numbered.change.step.as_ref().map(kind_of);
    matches!(
        kind,
        Some(StepKind::Namespace | StepKind::Attributes | StepKind::Write { .. })
    ) && (!is_batched(&numbered.change) || numbered.payload.len() as u64 > BLOCK_BYTES)
}

fn is_slow(numbered: &OrderedChange) -> bool {
    let slow = match numbered.change.step.as_ref().map(kind_of) {
        Some(StepKind::Write { sync }) => sync,
        Some(StepKind::Ranges | StepKind::Fsync | StepKind::Free | StepKind::Sync) => true,
        Some(
            StepKind::Namespace
            | StepKind::Attributes
            | StepKind::Open
            | StepKind::Memory
            | StepKind::Heal,
        )
        | None => false,
    };
    slow || numbered.payload.len() > INLINE_BYTES_MAX
}
