//! The primary's handling of the other replicas: opens replication streams, processes acks,
//! transfers the session state, and logs what an evicted replica may have missed.

use std::sync::Arc;
use std::time::Duration;

use brickd_repair::heal::journal::EvictionInfo;
use brickd_store::brick::DeletionCheck;
use brickd_store::steps::is_heal;
use mortar_common::{BrickId, FsError, Incarnation};
use mortar_net::Socket;
use mortar_proto::data::{Ack, AckKind, EpochRef, Hello, Role as HelloRole};
use mortar_proto::frame::{self, FrameError};
use mortar_sys::{is_planted, now_ms};
use tracing::{debug, error, info, warn};

use super::ack_reader::{AckReader, AckSocket, ReadTurn};
use super::pending::{Stage, WaitOutcome, Waiter};
use super::streams::{OrderedChange, OutgoingStream, StreamSerial, UnackedChanges, lock_unacked};
use crate::Replica;
use crate::clients::state_transfer;
use crate::core::{ChangeAck, Role, VotingMode};
use crate::heal_tracker::Ordered;

/// First delay before a stream reconnects. A replica refuses it while it stores a new epoch.
const RECONNECT_DELAY_MIN: Duration = Duration::from_millis(5);
/// The delay doubles up to this limit.
const RECONNECT_DELAY_MAX: Duration = Duration::from_millis(100);
/// Write timeout after which a stream is disconnected. The core decides what happens next.
const WRITE_TIMEOUT: Duration = Duration::from_secs(6);

impl Replica {
    pub(crate) fn open_stream(&self, to: BrickId, incarnation: Incarnation, joined: bool) {
        // Another thread may already have executed a later `CloseStream`. A stream opened now would
        // never be closed, and its `joined` flag would make the replica reject every later heal.
        let is_wanted = || self.lock_core().wants_stream(to, incarnation, joined);
        if let Some(serial) = self.streams.register(to, incarnation, joined, is_wanted) {
            self.in_background(move |replica| {
                replica.maintain_stream(to, incarnation, serial);
            });
        }
    }

    pub(crate) fn close_stream(&self, to: BrickId) {
        self.heal_state.signal_stop(to);
        self.streams.close(to);
    }

    /// Runs the thread of the replication stream to brick `to`: connects, reads acks, and
    /// reconnects until the stream is closed or replaced.
    fn maintain_stream(&self, to: BrickId, incarnation: Incarnation, serial: StreamSerial) {
        let mut logged = false;
        let mut delay = RECONNECT_DELAY_MIN;
        while !self.is_stopped() && self.streams.is_current(to, serial) {
            match self.run_stream(to, incarnation, serial) {
                Ok(()) | Err(FrameError::Closed) => logged = false,
                Err(error) if !logged => {
                    logged = true;
                    debug!(copy = self.ports.name_of(to), %error, "replication stream failed; reconnecting");
                }
                Err(_) => {}
            }
            if self.stop.sleep(delay) {
                return;
            }
            delay = (delay * 2).min(RECONNECT_DELAY_MAX);
        }
    }

    fn run_stream(
        &self,
        to: BrickId,
        incarnation: Incarnation,
        serial: StreamSerial,
    ) -> Result<(), FrameError> {
        let joined = self
            .streams
            .lock()
            .get(&to)
            .is_some_and(|stream| stream.joined);
        let hello = Hello {
            volume: self.volume_bytes(),
            to_brick: to.0,
            from_brick: self.setting().me.0,
            from_incarnation: self.setting().incarnation.0,
            epoch: Some(self.lock_core().epoch_ref()),
            joined,
            page_cache: self.heal_tracker.page_cache_id().id(),
            ..Hello::new(HelloRole::Stream)
        };
        let (connection, answer) = self.ports.connect(to, hello)?;
        if !joined && answer.refusal.is_empty() {
            let mut noted = self.heal_tracker.check_rollback(to, answer.synced);
            if answer.lost_files {
                noted = noted.and_then(|()| self.heal_tracker.require_full_comparison(to));
            }
            noted = noted.and_then(|()| self.heal_tracker.match_clean_stop(to, answer.clean_stop));
            if let Err(failure) = noted {
                self.disk_failed(&failure);
            }
        }
        if !answer.refusal.is_empty() {
            debug!(
                copy = self.ports.name_of(to),
                answer.refusal,
                "another replica refused this primary's replication stream; will retry"
            );
            return Ok(());
        }
        if answer.from_incarnation != incarnation.0 {
            // Another incarnation replied, so the expected one is dead.
            let state = crate::core::PartnerState {
                brick: to.0,
                incarnation: answer.from_incarnation,
                ..Default::default()
            };
            debug!(
                copy = self.ports.name_of(to),
                ?state,
                "closing the replication stream: the receiving replica has restarted"
            );
            self.on_replica_gone(
                to,
                incarnation,
                crate::core::DeathCause::Goodbye { process: false },
            );
            self.streams.close_if_current(to, serial);
            return Ok(());
        }
        self.heal_tracker.learn_page_cache(&answer);
        connection.set_write_timeout(Some(WRITE_TIMEOUT))?;
        let reading_end = AckSocket::new(connection.clone())?;
        let ends = (connection, reading_end);
        let Some((acks, commands)) = self.attach_stream(to, serial, ends, &answer) else {
            return Ok(());
        };
        self.run_commands(commands);
        let ended = self.read_acks(&acks);
        let commands = self.detach_stream(to, serial);
        self.run_commands(commands);
        ended
    }

    /// Cleans up after the connection of the replication stream to brick `to` breaks, and returns
    /// the replication state machine's resulting commands. If the brick is being healed, its
    /// unacknowledged changes go to its heal log. Does nothing if `serial`, the stream's id, shows
    /// that a newer stream has replaced it.
    fn detach_stream(&self, to: BrickId, serial: StreamSerial) -> Vec<crate::core::Command> {
        self.streams.disconnect_if_current(to, serial);
        let mut streams = self.streams.lock();
        let ours = streams
            .get_mut(&to)
            .filter(|stream| stream.serial == serial);
        let Some(stream) = ours else {
            return Vec::new();
        };
        stream.detach();
        self.mark_unacked_dirty(to, stream);
        self.lock_core().stream_down(to, now_ms())
    }

    fn attach_stream(
        &self,
        to: BrickId,
        serial: StreamSerial,
        (connection, reading_end): (Socket, AckSocket),
        answer: &Hello,
    ) -> Option<(Arc<AckReader>, Vec<crate::core::Command>)> {
        let mut streams = self.streams.lock();
        let stream = streams
            .get_mut(&to)
            .filter(|stream| stream.serial == serial)?;
        let incarnation = stream.incarnation;
        let tail = if stream.joined {
            self.tail.above(answer.last_number)
        } else {
            Vec::new()
        };
        self.streams.attach(to, stream, connection, tail);
        let unacked = Arc::clone(&stream.unacked);
        let acks = Arc::new(AckReader::new(to, reading_end, unacked));
        stream.acks = Some(Arc::clone(&acks));
        stream.page_cache = answer.page_caches.first().cloned();
        let commands = self
            .lock_core()
            .stream_up(to, incarnation, answer.last_number, now_ms());
        Some((acks, commands))
    }

    /// Runs the background loop that reads a backup's acks, until the connection breaks. The loop
    /// pauses while request threads read acks from the same socket themselves.
    fn read_acks(&self, acks: &AckReader) -> Result<(), FrameError> {
        let mut read_attempts = 0;
        loop {
            let (mut reader, attempts_now) = acks.acquire_when_idle(read_attempts)?;
            read_attempts = attempts_now;
            match self.process_ack(acks, &mut reader) {
                Ok(()) => acks.release(reader),
                Err(error) => acks.mark_broken(error),
            }
        }
    }

    /// Blocks until the replication of the change that `waiter` tracks has reached at least
    /// `stage`, and returns the stage reached. If there is only one backup, the calling thread
    /// reads the backup's acks itself, unless another thread is already reading them.
    pub(crate) fn wait_for_stage(&self, waiter: &Arc<Waiter>, stage: Stage) -> Stage {
        let Some(acks) = waiter.ack_reader() else {
            return waiter.wait(stage);
        };
        loop {
            if let Some(reached) = waiter.reached(stage) {
                return reached;
            }
            match acks.acquire_or_follow(waiter, stage) {
                ReadTurn::Read(reader) => self.read_acks_until(acks, reader, waiter, stage),
                ReadTurn::Sleep => match waiter.wait_or_read(stage) {
                    WaitOutcome::Reached { stage, to_read } => {
                        if to_read {
                            acks.hand_over();
                        }
                        return stage;
                    }
                    WaitOutcome::Read => {}
                },
                ReadTurn::Broken => return waiter.wait(stage),
            }
        }
    }

    fn read_acks_until(
        &self,
        acks: &AckReader,
        mut reader: AckSocket,
        waiter: &Waiter,
        stage: Stage,
    ) {
        while waiter.reached(stage).is_none() {
            let read = match reader.wait_readable() {
                Ok(true) => self.process_ack(acks, &mut reader),
                Ok(false) => Ok(()),
                Err(error) => Err(error.into()),
            };
            if let Err(error) = read {
                return acks.mark_broken(error);
            }
        }
        acks.release(reader);
    }

    /// Reads one ack from a replication stream and passes it to the replication state machine. Also
    /// records how far the sender has applied and synced changes. An ack that only confirms a disk
    /// sync does not reach the state machine.
    fn process_ack(&self, acks: &AckReader, reader: &mut AckSocket) -> Result<(), FrameError> {
        let from = acks.from;
        let unacked = &acks.unacked;
        let ack: Ack = frame::receive(reader)?.decode()?;
        if ack.synced > 0 {
            self.heal_tracker.confirm_sync(from, ack.synced);
            self.heal_state.record_sync(from, ack.synced);
        }
        let answer = match ack.kind() {
            AckKind::AckConfirm => {
                self.heal_tracker.confirm_recorded_sync(from, ack.synced);
                return Ok(());
            }
            AckKind::AckTable => {
                self.event(|core, now| core.on_session_state_acked(from, now));
                return Ok(());
            }
            AckKind::AckHeld => ChangeAck::Held,
            AckKind::AckApplied => ChangeAck::Applied,
            AckKind::AckFailed if ack.declined != 0 && self.is_in_sync(from) => {
                let numbered = lock_unacked(unacked).remove(&ack.number);
                // Otherwise this answers a retransmission of a change that it has answered before.
                if let Some(numbered) = numbered {
                    self.refusals()
                        .on_declined(from, &numbered, FsError::from_errno(ack.declined));
                }
                return Ok(());
            }
            AckKind::AckFailed => self.handle_failed_ack(from, &ack, unacked),
        };
        if answer != ChangeAck::Held {
            lock_unacked(unacked).remove(&ack.number);
            self.heal_state.notify_ack();
        }
        let number = ack.number;
        self.event(|core, now| core.on_ack(from, number, answer, now));
        Ok(())
    }

    /// Decides what to do when replica `from` reports that it failed to apply a change. Returns
    /// `Applied` if the replica is being healed and merely rejected the change, since the heal will
    /// cover it. Otherwise returns `Failed`, which evicts the replica or aborts its heal.
    ///
    /// If `from` was in sync, the fault may be local, so this brick is also checked for lost files.
    fn handle_failed_ack(&self, from: BrickId, ack: &Ack, unacked: &UnackedChanges) -> ChangeAck {
        let numbered = lock_unacked(unacked).get(&ack.number).cloned();
        let joined = self.is_in_sync(from);
        if ack.refused
            && !joined
            && let Some(numbered) = numbered
        {
            debug!(
                copy = self.ports.name_of(from),
                ack.reason,
                "heal: the target replica rejected a change; the affected objects will be \
                     healed again"
            );
            if is_heal(&numbered.change) {
                info!(
                    copy = self.ports.name_of(from),
                    ack.reason, "heal: the target replica rejected a repair; restarting the heal"
                );
                // The heal restarts from the dirty records, which still exist.
                self.heal_state.fail(from);
            } else {
                self.heal_tracker.log_unapplied(from, &numbered.change);
            }
            return ChangeAck::Applied;
        }
        warn!(
            copy = self.ports.name_of(from),
            ack.number,
            ack.reason,
            "another replica failed to apply a replicated change: evicting it or aborting \
                 its heal"
        );
        // The backup may be right: this brick may be the one that has lost files.
        if joined && let Err(failure) = self.check_entries_if_healable(DeletionCheck::Immediate) {
            self.disk_failed(&failure);
        }
        ChangeAck::Failed
    }

    /// Ensures that brick `to` is healed for the changes that it may have lost when its replication
    /// stream broke. Moves the unacknowledged changes to its heal log, and arranges for sessions
    /// and locks to be sent again. Does nothing if the replica is in sync or joining the in-sync
    /// set.
    fn mark_unacked_dirty(&self, to: BrickId, stream: &mut OutgoingStream) {
        if stream.joined || self.is_in_sync(to) {
            return;
        }
        let lost = std::mem::take(&mut *lock_unacked(&stream.unacked));
        stream.has_session_state = false;
        for numbered in lost.values() {
            self.heal_tracker.log_unapplied(to, &numbered.change);
        }
    }

    pub(crate) fn is_in_sync(&self, brick: BrickId) -> bool {
        self.lock_core()
            .in_sync()
            .iter()
            .any(|(listed, _)| *listed == brick)
    }

    /// Builds the eviction record of `brick`. When the brick returns, the record shows whether it
    /// may have lost unsynced writes.
    ///
    /// The record holds the brick's last in-sync `epoch`, the id of its run (`incarnation`) and the
    /// id of its host's page cache (0 if unknown). A host gets a new page cache id whenever it
    /// loses its page cache.
    pub(crate) fn eviction_record(
        &self,
        brick: BrickId,
        incarnation: Incarnation,
        epoch: EpochRef,
    ) -> EvictionInfo {
        let of_stream = self.heal_tracker.page_cache_of(brick, incarnation);
        // Until the brick has had a replication stream with this replica, only its state message
        // names its page cache.
        let of_state = self
            .lock_core()
            .state_of(brick)
            .filter(|state| state.incarnation == incarnation.0)
            .map_or(0, |state| state.page_cache);
        EvictionInfo {
            epoch,
            incarnation: Some(incarnation),
            page_cache: of_stream.unwrap_or(of_state),
        }
    }

    /// Writes to the heal log of the evicted `brick` every change that the brick may have missed.
    /// These are the changes that the brick has not acknowledged, plus all recent changes still in
    /// memory. `numbers` selects recent changes, by sequence number, to be logged first.
    ///
    /// In a pool with two voters, also starts logging local changes for a possible split-brain
    /// merge. Takes the local brick offline if a log cannot be written.
    pub(crate) fn log_missed_changes(
        &self,
        brick: BrickId,
        eviction: EvictionInfo,
        numbers: &[u64],
    ) {
        let sent: Vec<Arc<OrderedChange>> = match self.streams.lock().get(&brick) {
            Some(stream) => lock_unacked(&stream.unacked).values().cloned().collect(),
            None => Vec::new(),
        };
        let (votes, role, complete) = {
            let core = self.lock_core();
            (core.votes(), core.role().clone(), core.complete())
        };
        if votes == VotingMode::Two {
            // A primary's unacknowledged changes may exist only here. Everything a backup has
            // received is also on its primary, unless the primary restarts, in which case all that
            // it may have missed counts.
            // The tail of an idle primary still holds its last change, which both replicas have.
            let (ordered, after) = match role == Role::Primary {
                true => (Ordered::Here, complete),
                false => (Ordered::There, 0),
            };
            let in_flight = self.tail.possibly_divergent(numbers, after, sent.clone());
            let note = || {
                let changes = in_flight.iter().map(|it| &it.change);
                self.heal_tracker
                    .start_standalone_log(brick, eviction, ordered, changes)
            };
            if let Err(failure) = self.space().retry_while_disk_full(note) {
                error!(%failure, "cannot start logging the changes made without the evicted \
                    replica. With two voters, both replicas may accept writes, and a split-brain \
                    merge needs this log; taking this brick offline");
                return self.disk_failed(&failure);
            }
        }
        let unacked = self.tail.possibly_divergent(numbers, 0, sent);
        let note = || {
            let changes = unacked.iter().map(|it| &it.change);
            self.heal_tracker
                .on_partner_evicted(brick, eviction.epoch, changes)
        };
        if let Err(failure) = self.space().retry_while_disk_full(note) {
            error!(%failure, "cannot write the heal log for an evicted replica; taking this brick offline");
            self.disk_failed(&failure);
        }
    }

    /// Ensures that a heal log exists for every brick of the replica set that is not in sync. In a
    /// two-voter pool, also resumes the log of local changes that a split-brain merge would need.
    /// Called before this replica serves as primary.
    pub(crate) fn ensure_heal_logs(&self) -> Result<(), brickd_store::brick::BrickError> {
        let (_, epoch) = self.role();
        let votes = self.lock_core().votes();
        for brick in self.ports.bricks() {
            let listed = epoch.in_sync.iter().any(|copy| copy.brick == brick.0);
            if !listed {
                self.heal_tracker
                    .ensure_heal_log(brick, self.ports.last_in_sync(brick, u64::MAX))?;
                if votes == VotingMode::Two && !is_planted("resume-no-standalone-log") {
                    self.heal_tracker.resume_standalone_log(brick)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the number of the newest change that this replica has issued as primary, or received
    /// as a backup or heal target.
    ///
    /// A backup or heal target takes the number from the replication stream, because its own change
    /// counter jumps far ahead after a crash.
    pub(crate) fn newest_change_number(&self) -> u64 {
        let (role, last) = {
            let core = self.lock_core();
            (core.role().clone(), core.last_number())
        };
        match role {
            crate::core::Role::Backup | crate::core::Role::Syncing => {
                self.follower_state.received_max()
            }
            _ => last,
        }
    }

    /// Drops the heal logs and other state kept for bricks that are no longer in the replica set.
    pub(crate) fn forget_replaced(&self) {
        self.heal_tracker.retain_partners(|| self.ports.bricks());
    }

    /// Discards the on-disk records of recently modified objects once those changes are durable on
    /// every replica. A heal needs these records only after a crash. Does nothing unless all
    /// replicas are in sync. Takes the brick offline on a disk error.
    pub(crate) fn trim_dirty_spans(&self) {
        let (role, epoch) = self.role();
        let me = self.setting().me;
        let mut others = self.ports.bricks();
        others.retain(|brick| *brick != me);
        let in_sync = |brick: &BrickId| epoch.in_sync.iter().any(|copy| copy.brick == brick.0);
        let serves = matches!(role, crate::core::Role::Primary | crate::core::Role::Backup);
        if serves
            && others.iter().all(in_sync)
            && let Err(failure) = self.heal_tracker.trim_dirty_spans(&others)
        {
            self.disk_failed(&failure);
        }
    }

    /// Sends the session state (sessions, locks and reply cache) to the fully healed brick `to`, so
    /// that it can join the epoch. Restarts the heal instead if the brick's heal log has new
    /// records. Does nothing if the replication stream has broken meanwhile.
    pub(crate) fn transfer_session_state(&self, to: BrickId) {
        if !self.heal_tracker.is_heal_log_empty(to) && !is_planted("join-unhealed") {
            return self.event(|core, now| core.heal_failed(to, now));
        }
        let mut streams = self.streams.lock();
        if !self.lock_core().awaits_session_state(to) {
            return; // The stream broke meanwhile. Sending now would wrongly mark its successor as joined.
        }
        let (mut results, mut sessions) = self.lock_session_state().export();
        if is_planted("join-without-replies") {
            results.clear();
        }
        if is_planted("join-without-slots") {
            sessions.iter_mut().for_each(|it| it.slots.clear());
        }
        let pointers = self.lock_session_state().export_pointers(now_ms());
        if let Some(stream) = streams.get_mut(&to) {
            let mut parts = state_transfer::split_into_parts(results, sessions, pointers);
            if let Some(first) = parts.first_mut() {
                first.lock_grace_ms = self.lock_grace.left_ms().unwrap_or(0);
            }
            stream.send_session_state(to, &parts);
            stream.joined = true;
        }
    }

    /// Flushes the local brick to disk and records the change number up to which it is now durable.
    /// A non-primary also reports that number to the primary. Confirms nothing if the disk is full,
    /// and takes the brick offline on other errors.
    pub(crate) fn sync_and_confirm(&self) {
        let is_primary = matches!(self.role().0, crate::core::Role::Primary);
        let up_to = if is_primary {
            self.lock_core().complete()
        } else {
            self.follower_state.applied_up_to()
        };
        let up_to = self.undecided_refusals.decided_up_to(up_to);
        let synced = self.store.sync_all();
        match synced.and_then(|()| self.store_synced(up_to)) {
            Ok(()) => {}
            // The disk is full. Confirm nothing; the sync is retried later.
            Err(failure) if failure.is_out_of_resources() => return,
            Err(failure) => return self.disk_failed(&failure),
        }
        self.heal_tracker.confirm_sync(self.setting().me, up_to);
        if !is_primary {
            let kind = AckKind::AckConfirm.into();
            self.follower_state.send_ack(Ack {
                kind,
                synced: up_to,
                ..Default::default()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::primary::scrub::test_fixture::{OTHER, TestReplica};

    #[test_macros::needs_root]
    #[test]
    fn superseded_open_command_opens_no_stream() {
        let copy = TestReplica::with_others(&[]);
        copy.replica.open_stream(OTHER, Incarnation(1), true);
        assert!(copy.replica.streams.lock().is_empty());
    }
}
