//! The primary's handling of the other replicas: opens replication streams, processes acks,
//! transfers the session state, and logs what an evicted replica may have missed.

use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::{Ack, AckKind, EpochRef, Hello, Role as HelloRole};
use mortar_proto::frame::{self, FrameError};
use tracing::{debug, error, warn};

use super::answers::{Answers, Reader, Turn, has_come};
use super::pending::{Stage, Wait, Waiter};
use super::streams::{Numbered, Outgoing, StreamSerial, Unanswered, lock_unanswered};
use crate::brick::Look;
use crate::heal::journal::WentOut;
use crate::replica::absent::Ordered;
use crate::replica::clients::table;
use crate::replica::core::{Answer, Role, Votes};
use crate::replica::{Replica, now_ms};
use crate::steps::is_heal;

/// Delay before a stream reconnects.
const RETRY: Duration = Duration::from_millis(100);
/// Write timeout after which a stream is disconnected. The core decides what happens next.
const WRITE_TIMEOUT: Duration = Duration::from_secs(6);

impl Replica {
    pub(in crate::replica) fn open_stream(
        self: &Arc<Self>,
        to: BrickId,
        incarnation: Incarnation,
        joined: bool,
    ) {
        // Another thread may already have executed a later `CloseStream`. A stream opened now would
        // never be closed, and its `joined` flag would make the replica reject every later heal.
        let is_wanted = || self.lock_core().wants_stream(to, incarnation, joined);
        if let Some(serial) = self.streams.begin(to, incarnation, joined, is_wanted) {
            self.in_background(&format!("stream-{to}"), move |replica| {
                replica.keep_stream(to, incarnation, serial);
            });
        }
    }

    pub(in crate::replica) fn close_stream(&self, to: BrickId) {
        self.healing.stop(to);
        self.streams.close(to);
    }

    /// Runs the thread of the replication stream to brick `to`: connects, reads acks, and
    /// reconnects until the stream is closed or replaced.
    fn keep_stream(self: &Arc<Self>, to: BrickId, incarnation: Incarnation, serial: StreamSerial) {
        let mut said = false;
        while !self.is_stopped() && self.streams.wants(to, serial) {
            match self.run_stream(to, incarnation, serial) {
                Ok(()) | Err(FrameError::Closed) => said = false,
                Err(error) if !said => {
                    said = true;
                    debug!(copy = self.ports.name_of(to), %error, "replication stream failed; reconnecting");
                }
                Err(_) => {}
            }
            if self.stop.sleep(RETRY) {
                return;
            }
        }
    }

    fn run_stream(
        self: &Arc<Self>,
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
            page_cache: self.absent.writer().id(),
            ..Hello::new(HelloRole::Stream)
        };
        let (connection, answer) = self.ports.connect(to, hello)?;
        if !joined && answer.refusal.is_empty() {
            let mut noted = self.absent.returned(to, answer.synced);
            if answer.lost_files {
                noted = noted.and_then(|()| self.absent.lost_files(to));
            }
            if let Err(failure) = noted {
                self.disk_failed(&failure);
            }
        }
        if !answer.refusal.is_empty() {
            debug!(
                copy = self.ports.name_of(to),
                answer.refusal, "the replica refused the replication stream"
            );
            return Ok(());
        }
        if answer.from_incarnation != incarnation.0 {
            // Another incarnation replied, so the expected one is dead.
            let state = crate::replica::core::PartnerState {
                brick: to.0,
                incarnation: answer.from_incarnation,
                ..Default::default()
            };
            debug!(
                copy = self.ports.name_of(to),
                ?state,
                "closing the replication stream: the replica has restarted"
            );
            self.gone(
                to,
                incarnation,
                crate::replica::core::Gone::Goodbye { process: false },
            );
            self.streams.close_one(to, serial);
            return Ok(());
        }
        self.absent.learn_page_cache(&answer);
        connection.set_write_timeout(Some(WRITE_TIMEOUT))?;
        let reading_end = connection.try_clone()?;
        let ends = (connection, reading_end);
        let Some((answers, commands)) = self.attach(to, serial, ends, &answer) else {
            return Ok(());
        };
        self.run(commands);
        let ended = self.read_answers(&answers);
        let commands = self.detach(to, serial);
        self.run(commands);
        ended
    }

    /// Handles the loss of the connection of stream `serial` to brick `to`, and returns the
    /// commands that the core emits. Holds the order lock throughout, so that a newer stream to
    /// that brick is not mistaken for the broken one.
    fn detach(&self, to: BrickId, serial: StreamSerial) -> Vec<crate::replica::core::Command> {
        self.streams.shut_one(to, serial);
        let mut streams = self.streams.lock();
        let ours = streams
            .get_mut(&to)
            .filter(|stream| stream.serial == serial);
        let Some(stream) = ours else {
            return Vec::new();
        };
        stream.detach();
        self.mark_unanswered_of_syncing(to, stream);
        self.lock_core().stream_down(to, now_ms())
    }

    fn attach(
        &self,
        to: BrickId,
        serial: StreamSerial,
        (connection, reading_end): (TcpStream, TcpStream),
        answer: &Hello,
    ) -> Option<(Arc<Answers>, Vec<crate::replica::core::Command>)> {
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
        let unanswered = Arc::clone(&stream.unanswered);
        let answers = Arc::new(Answers::new(to, reading_end, unanswered));
        stream.answers = Some(Arc::clone(&answers));
        stream.page_cache = answer.page_caches.first().cloned();
        let commands = self
            .lock_core()
            .stream_up(to, incarnation, answer.last_number, now_ms());
        Some((answers, commands))
    }

    /// Reads a backup's acks on the stream thread until the connection breaks, yielding to request
    /// threads that read acks themselves.
    fn read_answers(self: &Arc<Self>, answers: &Answers) -> Result<(), FrameError> {
        let mut comers = 0;
        loop {
            let (mut reader, came) = answers.take(comers)?;
            comers = came;
            match self.take_answer(answers, &mut reader) {
                Ok(()) => answers.give_back(reader),
                Err(error) => answers.broke(error),
            }
        }
    }

    /// Blocks until the change of `waiter` reaches `stage` or a later one, and returns the stage
    /// reached. With a single backup, reads its acks on this thread unless another thread is doing
    /// so.
    pub(in crate::replica) fn wait_for(
        self: &Arc<Self>,
        waiter: &Arc<Waiter>,
        stage: Stage,
    ) -> Stage {
        let Some(answers) = waiter.answers() else {
            return waiter.wait(stage);
        };
        loop {
            if let Some(reached) = waiter.reached(stage) {
                return reached;
            }
            match answers.come(waiter, stage) {
                Turn::Read(reader) => self.read_until(answers, reader, waiter, stage),
                Turn::Sleep => match waiter.wait_or_read(stage) {
                    Wait::Reached { stage, to_read } => {
                        if to_read {
                            answers.pass_on();
                        }
                        return stage;
                    }
                    Wait::Read => {}
                },
                Turn::Broken => return waiter.wait(stage),
            }
        }
    }

    fn read_until(
        self: &Arc<Self>,
        answers: &Answers,
        mut reader: Reader,
        waiter: &Waiter,
        stage: Stage,
    ) {
        while waiter.reached(stage).is_none() {
            let read = has_come(&reader).and_then(|come| {
                if come {
                    self.take_answer(answers, &mut reader)
                } else {
                    Ok(())
                }
            });
            if let Err(error) = read {
                return answers.broke(error);
            }
        }
        answers.give_back(reader);
    }

    /// Reads one ack from a replication stream and reports it to the core.
    fn take_answer(
        self: &Arc<Self>,
        answers: &Answers,
        reader: &mut Reader,
    ) -> Result<(), FrameError> {
        let (from, unanswered) = (answers.from, &answers.unanswered);
        let ack: Ack = frame::receive(reader)?.decode()?;
        if ack.synced > 0 {
            self.absent.confirmed(from, ack.synced);
            self.healing.synced(from, ack.synced);
        }
        let answer = match ack.kind() {
            AckKind::AckConfirm => {
                self.absent.recorded(from, ack.synced);
                return Ok(());
            }
            AckKind::AckTable => {
                self.event(|core, now| core.table_held(from, now));
                return Ok(());
            }
            AckKind::AckHeld => Answer::Held,
            AckKind::AckApplied => {
                self.absent.applied_by(from, ack.number);
                Answer::Applied
            }
            AckKind::AckFailed => self.failed(from, &ack, unanswered),
        };
        if answer != Answer::Held {
            lock_unanswered(unanswered).remove(&ack.number);
            self.healing.answered();
        }
        let number = ack.number;
        self.event(|core, now| core.answered(from, number, answer, now));
        Ok(())
    }

    /// Handles an ack that reports a failure to apply a change, and returns the outcome to pass to
    /// the core.
    ///
    /// A syncing replica may just lack the change's prerequisites, so the affected objects are
    /// marked dirty again. For an in-sync replica the outcome is `Failed`, which evicts it.
    fn failed(self: &Arc<Self>, from: BrickId, ack: &Ack, unanswered: &Unanswered) -> Answer {
        let numbered = lock_unanswered(unanswered).get(&ack.number).cloned();
        let joined = self.is_in_sync(from);
        if ack.refused
            && !joined
            && let Some(numbered) = numbered
        {
            debug!(copy = self.ports.name_of(from), ack.reason, "a syncing replica rejected a change; it will be healed later");
            if is_heal(&numbered.change) {
                self.healing.fail(from); // The heal restarts from the dirty records, which still exist.
            } else {
                self.absent.mark_again(from, &numbered.change);
            }
            return Answer::Applied;
        }
        warn!(
            copy = self.ports.name_of(from),
            ack.number, ack.reason, "a replica failed to apply a change"
        );
        // The backup may be right: this brick may be the one that has lost files.
        if joined && let Err(failure) = self.check_names(Look::Now) {
            self.disk_failed(&failure);
        }
        Answer::Failed
    }

    /// Moves the unacknowledged changes of a broken stream to the heal log of brick `to`, if that
    /// replica is still syncing.
    fn mark_unanswered_of_syncing(&self, to: BrickId, stream: &mut Outgoing) {
        if stream.joined || self.is_in_sync(to) {
            return;
        }
        let lost = std::mem::take(&mut *lock_unanswered(&stream.unanswered));
        stream.has_table = false;
        for numbered in lost.values() {
            self.absent.mark_again(to, &numbered.change);
        }
    }

    pub(in crate::replica) fn is_in_sync(&self, brick: BrickId) -> bool {
        self.lock_core()
            .in_sync()
            .iter()
            .any(|(listed, _)| *listed == brick)
    }

    /// Builds the eviction record for incarnation `life` of `brick`, last in sync in `epoch`. The
    /// record includes the ID of the brick's page cache, or 0 if unknown.
    pub(in crate::replica) fn went_out(
        &self,
        brick: BrickId,
        life: Incarnation,
        epoch: EpochRef,
    ) -> WentOut {
        let of_stream = self.absent.page_cache_of(brick, life);
        // An older release reports its page cache ID only in its state message.
        let core = self.lock_core();
        let known = core.state_of(brick);
        let known = known.filter(|state| state.incarnation == life.0);
        WentOut {
            epoch,
            life: Some(life),
            page_cache: of_stream.unwrap_or(known.map_or(0, |state| state.page_cache)),
        }
    }

    /// Writes the changes that the evicted `brick` may have missed to its heal log: those in
    /// `numbers`, the retained tail, and its unacknowledged changes. With two voters, also records
    /// that this replica continues standalone.
    pub(in crate::replica) fn mark(
        self: &Arc<Self>,
        brick: BrickId,
        went_out: WentOut,
        numbers: &[u64],
    ) {
        let sent: Vec<Arc<Numbered>> = match self.streams.lock().get(&brick) {
            Some(stream) => lock_unanswered(&stream.unanswered)
                .values()
                .cloned()
                .collect(),
            None => Vec::new(),
        };
        let unanswered = self.tail.concerning_lost(numbers, sent);
        let changes = || unanswered.iter().map(|numbered| &numbered.change);
        let (votes, role) = {
            let core = self.lock_core();
            (core.votes(), core.role().clone())
        };
        if votes == Votes::Two {
            // A primary's unacknowledged changes may exist only here. Everything a backup has
            // received is also on its primary, unless the primary restarts, in which case all that
            // it may have missed counts.
            let ordered = match role == Role::Primary {
                true => Ordered::Here,
                false => Ordered::There,
            };
            let note = || {
                self.absent
                    .goes_on_alone(brick, went_out, ordered, changes())
            };
            if let Err(failure) = self.note_when_there_is_room(note) {
                error!(%failure, "cannot record on disk that this replica continues standalone");
                return self.disk_failed(&failure);
            }
        }
        let note = || self.absent.went_out(brick, went_out.epoch, changes());
        if let Err(failure) = self.note_when_there_is_room(note) {
            error!(%failure, "cannot write the heal log for an evicted replica");
            self.disk_failed(&failure);
        }
    }

    /// Ensures that a heal log exists for every brick of the set that is not in the current epoch.
    /// Called before this replica serves as primary.
    pub(in crate::replica) fn ensure_marks(
        self: &Arc<Self>,
    ) -> Result<(), crate::brick::BrickError> {
        let (_, epoch) = self.role();
        let votes = self.lock_core().votes();
        for brick in self.ports.bricks() {
            let listed = epoch.in_sync.iter().any(|copy| copy.brick == brick.0);
            if !listed {
                self.absent.ensure(brick, self.ports.last_in_sync(brick))?;
                if votes == Votes::Two {
                    self.absent.stays_alone(brick)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the number of the newest change that this replica has ordered as primary or received
    /// as a follower.
    ///
    /// A follower cannot use the core's counter: after a crash, it restarts above every number that
    /// may have been used, far ahead of the replication stream.
    pub(in crate::replica) fn newest_number(&self) -> u64 {
        let (role, last) = {
            let core = self.lock_core();
            (core.role().clone(), core.last_number())
        };
        match role {
            crate::replica::core::Role::Backup | crate::replica::core::Role::Syncing => {
                self.follower.received_max()
            }
            _ => last,
        }
    }

    /// Drops the heal logs and other state kept for bricks that are no longer in the replica set.
    pub(in crate::replica) fn forget_replaced(&self) {
        self.absent.forget_all_but(|| self.ports.bricks());
    }

    /// Trims the dirty time spans that are durable everywhere, if all replicas are in sync.
    pub(in crate::replica) fn settle_touched(self: &Arc<Self>) {
        let (role, epoch) = self.role();
        let me = self.setting().me;
        let mut others = self.ports.bricks();
        others.retain(|brick| *brick != me);
        let in_sync = |brick: &BrickId| epoch.in_sync.iter().any(|copy| copy.brick == brick.0);
        let serves = matches!(
            role,
            crate::replica::core::Role::Primary | crate::replica::core::Role::Backup
        );
        if serves
            && others.iter().all(in_sync)
            && let Err(failure) = self.absent.settle_touched(&others)
        {
            self.disk_failed(&failure);
        }
    }

    /// Sends the session state (sessions, locks and reply cache) to the fully healed brick `to`, so
    /// that it can join the epoch. If its heal log has new records because it rejected a change,
    /// restarts the heal instead.
    pub(in crate::replica) fn send_table(self: &Arc<Self>, to: BrickId) {
        if !self.absent.lacks_nothing(to) {
            return self.event(|core, now| core.heal_failed(to, now));
        }
        let mut streams = self.streams.lock();
        if !self.lock_core().awaits_table(to) {
            return; // The stream broke meanwhile. Sending now would wrongly mark its successor as joined.
        }
        let (results, sessions) = self.lock_memory().export();
        if let Some(stream) = streams.get_mut(&to) {
            stream.send_table(to, &table::parts(results, sessions));
            stream.joined = true;
        }
    }

    /// Makes all applied changes durable on the local brick and records the synced change number. A
    /// replica other than the primary also confirms that number to the primary.
    pub(in crate::replica) fn sync_and_confirm(self: &Arc<Self>) {
        let is_primary = matches!(self.role().0, crate::replica::core::Role::Primary);
        let up_to = if is_primary {
            self.lock_core().complete()
        } else {
            self.follower.applied_up_to()
        };
        let synced = self.store.sync_all();
        match synced.and_then(|()| self.store_synced(up_to)) {
            Ok(()) => {}
            // The disk is full. Confirm nothing; the sync is retried later.
            Err(failure) if failure.is_for_room() => return,
            Err(failure) => return self.disk_failed(&failure),
        }
        self.absent.confirmed(self.setting().me, up_to);
        if !is_primary {
            let kind = AckKind::AckConfirm.into();
            self.answer(Ack {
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
    use crate::replica::primary::scrub::rig::{Copy, OTHER};

    #[test_macros::needs_root]
    #[test]
    fn a_command_that_was_overtaken_opens_no_stream() {
        let copy = Copy::with_others(&[]);
        copy.replica.open_stream(OTHER, Incarnation(1), true);
        assert!(copy.replica.streams.lock().is_empty());
    }
}
