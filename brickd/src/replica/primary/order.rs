//! The primary's write path for one change: number it, replicate it, apply it, and wait until the
//! client may be sent a reply.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mortar_common::placement::name_hash;
use mortar_common::{BrickId, Gfid, SessionId};
use mortar_proto::data::{Change, CopySynced, SettledStep, Time, change::Step};
use tracing::{debug, error};

use super::gate::Pass;
use super::pending::{Stage, Waiter};
use super::streams::{Leaves, Numbered, Outgoing};
use crate::brick::BrickError;
use crate::replica::core::{Answer, Command, NotNow, Role, WaitFor};
use crate::replica::{Replica, now_ms};
use crate::steps::is_memory_only;

/// Identifies the client operation that caused a change. All zero for an internal change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Origin {
    /// ID of the client's session.
    pub session: u64,
    /// The session slot that the request uses.
    pub slot: u32,
    /// Sequence number of the request within its slot.
    pub seq: u64,
    /// Index of the operation within the request.
    pub index: u32,
}

impl Origin {
    /// Returns a hash that identifies the client operation and is the same for every
    /// retransmission.
    pub fn number(&self) -> u64 {
        let Origin {
            session,
            slot,
            seq,
            index,
        } = *self;
        let parts = [session, u64::from(slot) << 32 | u64::from(index), seq];
        let bytes: Vec<u8> = parts.iter().flat_map(|part| part.to_le_bytes()).collect();
        name_hash(Gfid::POINTERS, &bytes)
    }
}

/// Why a change did not complete on this primary.
#[derive(Debug)]
pub enum NotDone {
    /// The change was not ordered and had no effect.
    NotNow(NotNow),
    /// The change was ordered, but this replica may no longer report its outcome. The client
    /// retries with the next primary, which knows it.
    Abandoned,
    /// The local disk failed to apply the change. This replica is evicted, and the client retries
    /// with the next primary.
    Failed,
}

/// An ordered change and the metadata sent with it on the replication streams.
struct Sending<'a> {
    numbered: &'a Arc<Numbered>,
    /// All changes up to this number are applied on every in-sync replica.
    complete: u64,
    /// The replicas' sync confirmations, piggybacked on the change.
    synced: Vec<CopySynced>,
    wait: WaitFor,
}

impl Replica {
    /// Assigns a change its number and timestamp and sends it to the other replicas. Retries for up
    /// to `patience` while the replica set is not ready. Returns the change and a handle to wait
    /// for its acks.
    ///
    /// `step_at` builds the step once the timestamp is known. If it returns `None`, the change
    /// carries no step.
    pub(in crate::replica) fn order(
        self: &Arc<Self>,
        step_at: &mut dyn FnMut(Time) -> Option<Step>,
        payload: Bytes,
        origin: Origin,
        wait: WaitFor,
        patience: Duration,
    ) -> Result<(Arc<Numbered>, Arc<Waiter>), NotDone> {
        let give_up_ms = now_ms() + patience.as_millis() as u64;
        loop {
            match self.try_order(step_at, &payload, origin, wait) {
                Ok(done) => return Ok(done),
                Err(NotNow::Wait) if now_ms() < give_up_ms && !self.is_stopped() => {
                    self.wait_for_move(Duration::from_millis(50));
                }
                Err(not_now) => return Err(NotDone::NotNow(not_now)),
            }
        }
    }

    fn try_order(
        self: &Arc<Self>,
        step_at: &mut dyn FnMut(Time) -> Option<Step>,
        payload: &Bytes,
        origin: Origin,
        wait: WaitFor,
    ) -> Result<(Arc<Numbered>, Arc<Waiter>), NotNow> {
        let mut streams = self.streams.lock();
        let (ordered, waiter) = {
            let mut core = self.lock_core();
            let ordered = core.order(wait, now_ms())?;
            let waiter = self.pending.insert(ordered.number);
            (ordered, waiter)
        };
        let time = self.next_time();
        let step = step_at(time);
        let numbered = Arc::new(Numbered {
            change: Change {
                number: ordered.number,
                epoch: Some(ordered.epoch),
                time: Some(time),
                session: origin.session,
                slot: origin.slot,
                seq: origin.seq,
                index: origin.index,
                step,
            },
            payload: payload.clone(),
        });
        let mut commands = ordered.commands;
        let synced = self.absent.news_of_syncs();
        self.absent.fsync_ordered(&numbered.change);
        if let ([to], WaitFor::Everyone) = (&ordered.to[..], wait)
            && let Some(answers) = streams.get(to).and_then(|stream| stream.answers.clone())
        {
            waiter.answered_by(answers);
        }
        let sending = Sending {
            numbered: &numbered,
            complete: ordered.complete,
            synced,
            wait,
        };
        commands.extend(self.send(&mut streams, &ordered.to, &sending));
        if wait == WaitFor::Nothing {
            self.streams.held_back();
            // No thread waits for this change. Apply it under the order lock, so that it is in the
            // session state sent to a replica that joins right afterwards.
            self.lock_memory().apply(&numbered.change);
        }
        if matches!(wait, WaitFor::Heal(_)) {
            self.pending.advance(ordered.number, Stage::MayAnswer); // No thread waits for a heal change here.
        } else {
            self.tail.keep(&numbered, ordered.complete);
        }
        drop(streams);
        self.run(commands);
        Ok((numbered, waiter))
    }

    /// Writes a change to the replication streams of `copies`, and returns the commands that the
    /// core emits. A syncing replica that lacks the change's prerequisites is skipped; the change
    /// goes to its heal log instead.
    fn send(
        &self,
        streams: &mut HashMap<BrickId, Outgoing>,
        copies: &[BrickId],
        sending: &Sending<'_>,
    ) -> Vec<Command> {
        let change = &sending.numbered.change;
        let memory_only = change.step.as_ref().is_some_and(is_memory_only);
        let leaves = match sending.wait {
            // One request may carry hundreds of such changes. The serving thread flushes at its
            // end.
            WaitFor::Nothing => Leaves::WithTheNext,
            WaitFor::Everyone | WaitFor::Heal(_) => Leaves::Now,
        };
        let mut commands = Vec::new();
        for to in copies {
            let Some(stream) = streams.get_mut(to) else {
                continue;
            };
            let is_passed_over = match (stream.joined, memory_only) {
                (true, _) => false,
                _ if sending.wait == WaitFor::Heal(*to) => false,
                (false, true) => !stream.has_table,
                (false, false) => self.absent.skips(*to, change),
            };
            if is_passed_over {
                let mut core = self.lock_core();
                commands.extend(core.answered(*to, change.number, Answer::Applied, now_ms()));
            } else {
                let synced = sending.synced.clone();
                stream.send(*to, sending.numbered, sending.complete, synced, leaves);
            }
        }
        commands
    }

    /// Completes an ordered change: waits until all in-sync backups have received it, applies it
    /// locally, releases the conflict keys in `pass`, and waits until all in-sync replicas have
    /// applied it.
    pub(in crate::replica) fn finish(
        self: &Arc<Self>,
        numbered: &Arc<Numbered>,
        waiter: &Arc<Waiter>,
        pass: Option<Pass<'_>>,
    ) -> Result<(), NotDone> {
        if self.wait_for(waiter, Stage::MayApply) == Stage::Abandoned {
            return Err(NotDone::Abandoned);
        }
        self.apply_as_primary(numbered)?;
        let number = numbered.change.number;
        self.event(|core, now| core.applied(number, now));
        drop(pass);
        match self.wait_for(waiter, Stage::MayAnswer) {
            // This replica has just been fenced, and the split-brain merge will include the change.
            Stage::Abandoned if self.is_merged_too() => Ok(()),
            Stage::Abandoned => Err(NotDone::Abandoned),
            Stage::Ordered | Stage::MayApply | Stage::MayAnswer => Ok(()),
        }
    }

    /// Applies a change to the local brick and session state, and logs it for replicas that may
    /// miss it. Used by both the primary and the backups.
    pub(in crate::replica) fn apply_here(&self, numbered: &Numbered) -> Result<(), BrickError> {
        let change = &numbered.change;
        if let Some(time) = change.time {
            self.saw_time(time);
        }
        let memory_only = change.step.as_ref().is_some_and(is_memory_only);
        if !memory_only {
            self.absent.note(change)?;
            self.lost_names.note(change, now_ms());
            if let Err(failure) = self.store.apply(change, &numbered.payload) {
                self.say_not_applied(change.number, &failure);
                return Err(self.why_refused(failure));
            }
            self.conflicts.applied(change);
            self.relocations.watched.applied(change);
        }
        let bytes = numbered.payload.len() as u64;
        self.usage.applied(bytes);
        let mut memory = self.lock_memory();
        let session = SessionId(change.session);
        if session != SessionId(0) && !memory.is_of_a_set(session) {
            self.usage.wrote(bytes);
        }
        memory.apply(change);
        drop(memory);
        if let Some(Step::Settled(SettledStep {
            lost_name: Some(lost),
            ..
        })) = &change.step
        {
            self.note_lost_name(lost);
        }
        Ok(())
    }

    /// Logs a failure to apply change `number`, as an error unless the failure is expected.
    ///
    /// Two failures are expected. A syncing replica may lack the change's prerequisites, and the
    /// primary then marks the change dirty again. A disk may be full, which is reported elsewhere.
    fn say_not_applied(&self, number: u64, failure: &BrickError) {
        let is_refused = matches!(failure, BrickError::Refused { .. });
        if is_refused && *self.lock_core().role() == Role::Syncing {
            debug!(number, %failure, "change rejected: the heal has not yet copied its prerequisites");
        } else if failure.is_for_room() {
            debug!(number, %failure, "change not applied: no free space on the brick");
        } else {
            error!(number, %failure, "cannot apply an ordered change to the brick");
        }
    }

    /// Returns the total payload bytes of the changes applied since this replica started.
    pub(in crate::replica) fn written_bytes(&self) -> u64 {
        self.usage.bytes_applied()
    }
}
