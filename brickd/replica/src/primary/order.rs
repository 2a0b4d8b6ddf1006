//! The primary's write path for one change: number it, replicate it, apply it, and wait until the
//! client may be sent a reply.

use std::sync::Arc;
use std::time::Duration;

use brickd_namespace::Origin;
use brickd_namespace::keys::keys_of;
use brickd_namespace::session_state::SessionTable;
use brickd_store::brick::BrickError;
use brickd_store::steps::{is_batched, is_memory_only};
use bytes::Bytes;
use mortar_common::{BrickId, FsError, Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, CopySynced, LogStamp, LostName, Revocation, SettledStep, Time};
use mortar_sys::{HashMap, now_ms};
use tracing::{debug, error};

use super::conflict_scheduler::KeyGuard;
use super::pending::{Stage, Waiter};
use super::refusals::{Applied, undo_step};
use super::streams::{FlushMode, OrderedChange, OutgoingStream};
use crate::Replica;
use crate::core::{ChangeAck, Command, NotServing, Role, WaitFor};

/// How long a change that no client has requested waits for the replica set to be ready.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_millis(200);

/// Why a change did not complete on this primary.
#[derive(Debug)]
pub enum ChangeError {
    /// The change had no effect.
    NotNow(NotServing),
    /// The change was ordered, but this replica may no longer report its outcome. The client
    /// retries with the next primary, which knows it.
    Abandoned,
    /// The local disk failed to apply the change. This replica is evicted, and the client retries
    /// with the next primary.
    Failed,
    /// A disk lacks the space for the change. It is not in the reply cache.
    NoSpace,
    /// A disk cannot store the change, for this reason. No replica has it, and it is not in the
    /// reply cache.
    Declined(FsError),
}

/// The fields of a change that say on whose behalf it is ordered.
#[derive(Clone, Copy)]
pub(super) struct Provenance<'a> {
    pub origin: Origin,
    pub logged: Option<LogStamp>,
    pub revocation: Option<&'a Revocation>,
    /// See [`OrderedChange::restore`].
    pub restore: Option<&'a Step>,
}

impl Provenance<'_> {
    fn describe_in(self, change: &mut Change) {
        change.session = self.origin.session;
        change.slot = self.origin.slot;
        change.seq = self.origin.seq;
        change.index = self.origin.index;
        change.logged = self.logged;
        change.revocation = self.revocation.cloned();
    }
}

/// An ordered change and the metadata sent with it on the replication streams.
struct OutgoingChange<'a> {
    numbered: &'a Arc<OrderedChange>,
    /// All changes up to this number are applied on every in-sync replica.
    complete: u64,
    /// The replicas' sync confirmations, piggybacked on the change.
    synced: &'a [CopySynced],
    wait: WaitFor,
}

impl Replica {
    /// Starts replicating a change: assigns its sequence number and timestamp, and sends it to the
    /// other replicas. Returns the change and a handle to wait for its acks. Retries for up to
    /// `timeout` while the replica set is not ready.
    ///
    /// `step_at` builds the operation for the assigned timestamp, or returns `None` for a no-op.
    /// `wait` selects the recipients and the acks needed.
    pub(crate) fn order(
        &self,
        step_at: &mut dyn FnMut(Time) -> Option<Step>,
        payload: Bytes,
        origin: Origin,
        wait: WaitFor,
        timeout: Duration,
    ) -> Result<(Arc<OrderedChange>, Arc<Waiter>), ChangeError> {
        let provenance = Provenance {
            origin,
            logged: None,
            revocation: None,
            restore: None,
        };
        self.order_with(step_at, payload, provenance, wait, timeout)
    }

    /// Starts replicating a change: assigns its sequence number and timestamp, and sends it to the
    /// other replicas. Returns the change and a handle to wait for its acks. Retries for up to
    /// `timeout` while the replica set is not ready.
    ///
    /// This is [`Replica::order`] with a `provenance`, which can mark the change as one that a
    /// client made locally and sends later, or as one that cancels earlier changes.
    pub(super) fn order_with(
        &self,
        step_at: &mut dyn FnMut(Time) -> Option<Step>,
        payload: Bytes,
        provenance: Provenance<'_>,
        wait: WaitFor,
        timeout: Duration,
    ) -> Result<(Arc<OrderedChange>, Arc<Waiter>), ChangeError> {
        let deadline_ms = now_ms() + timeout.as_millis() as u64;
        loop {
            match self.try_order(step_at, &payload, provenance, wait) {
                Ok(done) => return Ok(done),
                Err(NotServing::Wait) if now_ms() < deadline_ms && !self.is_stopped() => {
                    self.wait_for_core_change(Duration::from_millis(50));
                }
                Err(not_now) => return Err(ChangeError::NotNow(not_now)),
            }
        }
    }

    fn try_order(
        &self,
        step_at: &mut dyn FnMut(Time) -> Option<Step>,
        payload: &Bytes,
        provenance: Provenance<'_>,
        wait: WaitFor,
    ) -> Result<(Arc<OrderedChange>, Arc<Waiter>), NotServing> {
        let mut streams = self.streams.lock();
        let (ordered, waiter) = {
            let mut core = self.lock_core();
            if super::conflict_scheduler::holds_outdated_keys(core.succession()) {
                return Err(NotServing::NotPrimary(core.primary()));
            }
            let ordered = core.order(wait, now_ms())?;
            let waiter = self.pending.insert(ordered.number);
            (ordered, waiter)
        };
        // It is large, so it is built in place.
        let mut numbered = Arc::<OrderedChange>::default();
        let OrderedChange {
            change,
            payload: data,
            restore,
        } = Arc::get_mut(&mut numbered).expect("no other thread has it yet");
        *data = payload.clone();
        *restore = provenance.restore.map(|step| Box::new(step.clone()));
        change.number = ordered.number;
        change.epoch = Some(ordered.epoch);
        // Opens and releases have no timestamp.
        change.time = (wait != WaitFor::Nothing).then(|| {
            self.next_time(super::times::Position {
                epoch: ordered.epoch.number,
                number: ordered.number,
            })
        });
        change.step = step_at(change.time.unwrap_or_default());
        provenance.describe_in(change);
        let mut commands = ordered.commands;
        // They matter only to the changes on the disk.
        let synced = match wait {
            WaitFor::Nothing => Vec::new(),
            WaitFor::Everyone | WaitFor::Heal(_) => self.heal_tracker.sync_points(),
        };
        if let ([to], WaitFor::Everyone) = (&ordered.to[..], wait)
            && let Some(acks) = streams.get(to).and_then(|stream| stream.acks.clone())
        {
            waiter.set_ack_reader(acks);
        }
        let sending = OutgoingChange {
            numbered: &numbered,
            complete: ordered.complete,
            synced: &synced,
            wait,
        };
        commands.extend(self.send_to_streams(&mut streams, &ordered.to, &sending));
        if wait == WaitFor::Nothing {
            // No thread waits for this change. Apply it under the order lock, so that it is in the
            // session state sent to a replica that joins right afterwards.
            self.lock_session_state().apply(&numbered.change);
            waiter.mark_applied();
        }
        if matches!(wait, WaitFor::Heal(_)) {
            self.pending.advance(ordered.number, Stage::MayReply); // No thread waits for a heal change here.
        } else {
            self.tail.push(&numbered, ordered.complete);
        }
        drop(streams);
        self.run_commands(commands);
        Ok((numbered, waiter))
    }

    /// Sends a change to the replicas `targets`, and returns the replication state machine's
    /// resulting commands.
    ///
    /// A replica that is being healed is skipped, and treated as having acknowledged, in two cases:
    /// - The change affects objects that are not healed yet. It is recorded in the heal log
    ///   instead.
    /// - The change affects only sessions or locks, and the replica has no session state yet.
    fn send_to_streams(
        &self,
        streams: &mut HashMap<BrickId, OutgoingStream>,
        targets: &[BrickId],
        sending: &OutgoingChange<'_>,
    ) -> Vec<Command> {
        let change = &sending.numbered.change;
        let memory_only = change.step.as_ref().is_some_and(is_memory_only);
        let flush = match sending.wait {
            // One request may carry hundreds of such changes. The serving thread flushes at its
            // end.
            WaitFor::Nothing => FlushMode::Deferred,
            WaitFor::Everyone if is_batched(change) || change.logged.is_some() => {
                FlushMode::Deferred
            }
            // The healer flushes before it waits, and a timer does if it idles.
            WaitFor::Heal(_) => FlushMode::Deferred,
            WaitFor::Everyone => FlushMode::Now,
        };
        if flush == FlushMode::Deferred {
            self.streams.mark_unflushed();
        }
        let mut commands = Vec::new();
        for to in targets {
            let Some(stream) = streams.get_mut(to) else {
                continue;
            };
            let is_skipped = match (stream.joined, memory_only) {
                (true, _) => false,
                _ if sending.wait == WaitFor::Heal(*to) => false,
                (false, true) => !stream.has_session_state,
                (false, false) => self.heal_tracker.withhold_if_dirty(*to, change),
            };
            if is_skipped {
                let mut core = self.lock_core();
                commands.extend(core.on_ack(*to, change.number, ChangeAck::Applied, now_ms()));
            } else {
                stream.send(
                    *to,
                    sending.numbered,
                    sending.complete,
                    sending.synced,
                    flush,
                );
            }
        }
        commands
    }

    /// Completes a change that has been sent to the backups. Waits until all in-sync backups have
    /// received it, applies it locally, releases the locks in `guard`, and waits until they have
    /// applied it too. The locks of a change that may yet be revoked are held to the end.
    ///
    /// Fails if the local apply fails or this replica stops being primary. A change already applied
    /// here still succeeds if a split-brain merge will preserve it.
    pub(crate) fn complete_change(
        &self,
        numbered: &Arc<OrderedChange>,
        waiter: &Arc<Waiter>,
        guard: Option<KeyGuard<'_>>,
    ) -> Result<(), ChangeError> {
        if is_batched(&numbered.change) {
            self.streams.flush();
        }
        self.apply_when_held(numbered, waiter)?;
        let change = &numbered.change;
        let _guard = guard.filter(|_| {
            undo_step(numbered).is_some() || self.refusals().own(change.number).is_some()
        });
        self.wait_for_backups(waiter)?;
        self.refusals()
            .decide([(change.number, Origin::default())].into_iter())
    }

    /// Applies a change locally once all in-sync backups have received it.
    pub(super) fn apply_when_held(
        &self,
        numbered: &OrderedChange,
        waiter: &Arc<Waiter>,
    ) -> Result<(), ChangeError> {
        if self.wait_for_stage(waiter, Stage::MayApply) == Stage::Abandoned {
            let core = self.lock_core();
            let is_this_epoch = numbered.change.epoch == Some(core.epoch_ref());
            return Err(match is_this_epoch && core.is_fenced_sole_member() {
                // No other member has the change, and the merge reads only what was applied.
                true => ChangeError::NotNow(NotServing::NotPrimary(None)),
                false => ChangeError::Abandoned,
            });
        }
        let change = &numbered.change;
        let applied = match waiter.is_applied() {
            true => Applied::Yes,
            false => self.space().apply_or_wait(numbered)?,
        };
        match applied {
            Applied::Yes => self.event(|core, now| core.on_applied(change.number, now)),
            Applied::Declined(error) => {
                self.refusals()
                    .on_declined(self.setting.me, numbered, error)
            }
        }
        Ok(())
    }

    /// Waits until all in-sync backups have applied a change that this replica has applied.
    pub(super) fn wait_for_backups(&self, waiter: &Arc<Waiter>) -> Result<(), ChangeError> {
        match self.wait_for_stage(waiter, Stage::MayReply) {
            // This replica has just been fenced, and the split-brain merge will include the change.
            Stage::Abandoned if self.split_brain().merge_will_include_change() => Ok(()),
            Stage::Abandoned => Err(ChangeError::Abandoned),
            Stage::Ordered | Stage::MayApply | Stage::MayReply => Ok(()),
        }
    }

    /// Applies a replicated change to this replica: to the brick and to the in-memory table of
    /// sessions and locks. A disk change is first logged, so that replicas that miss it can be
    /// healed. The session table is unchanged if the change fails or is declined.
    pub(crate) fn apply_locally(&self, numbered: &OrderedChange) -> Result<Applied, BrickError> {
        self.observe_change_time(&numbered.change);
        self.apply_own_change(numbered)
    }

    /// Applies the change `numbered` like [`Replica::apply_locally`], but does not pass its
    /// timestamp to this replica's clock, which must already know it.
    pub(super) fn apply_own_change(&self, numbered: &OrderedChange) -> Result<Applied, BrickError> {
        let change = &numbered.change;
        let memory_only = change.step.as_ref().is_some_and(is_memory_only);
        if !memory_only {
            if !(mortar_sys::is_planted("log-only-on-primary") && self.role().0 == Role::Backup) {
                self.heal_tracker.record_change(change)?;
            }
            if let Some(declined) = self.refusals().decline_if_dependent(numbered) {
                return Ok(declined);
            }
            self.invalidated_dentries.record_change(change, now_ms());
            if let Err(failure) = self.store.apply(change, &numbered.payload)
                && !self
                    .space_tracker
                    .record_if_failed_reservation(change, &failure)
            {
                if let Some(declined) = self.refusals().decline_if_beyond_limit(numbered, &failure)
                {
                    return Ok(declined);
                }
                self.log_apply_failure(change.number, &failure);
                return Err(self.diagnose_refusal(failure));
            }
            self.split_brain().on_change_applied(change);
            self.write_tracker.record_change(change);
        }
        if let Some(revocation) = &change.revocation {
            self.refusals()
                .apply_revocation(change.number, revocation)?;
        }
        let bytes = numbered.payload.len() as u64;
        self.usage.add_applied(bytes);
        let mut session_state = self.lock_session_state();
        let session = SessionId::from_wire(change.session);
        if session.is_some_and(|it| !session_state.is_inter_set_session(it)) {
            self.usage.add_written(bytes);
        }
        session_state.expire_unsynced_pointers(now_ms());
        session_state.apply(change);
        drop(session_state);
        if let Some(Step::Settled(SettledStep {
            lost_name: Some(lost),
            ..
        })) = &change.step
        {
            self.record_dentry_invalidation(lost);
        }
        Ok(Applied::Yes)
    }

    /// Applies another replica set's notice that it has unlinked or renamed the directory entry of
    /// a file stored here. After an unlink, the link count reported to clients drops at once,
    /// although the local link is removed later. If the notice identifies the session that made the
    /// change, other sessions can no longer open the file through a stale dentry.
    fn record_dentry_invalidation(&self, lost: &LostName) {
        let gfid = lost.gfid.unwrap_or_default();
        if !lost.away.is_empty() {
            self.lock_session_state()
                .add_pending_unlink(gfid, &lost.away, now_ms());
        }
        if let Some(by) = lost.by {
            self.invalidated_dentries
                .invalidated(gfid, SessionId::from_wire(by), now_ms());
        }
    }

    /// Logs a failure to apply change `number`. Two expected failures are logged at debug level,
    /// all others as errors.
    ///
    /// A replica that is being healed may reject a change to an object that is not healed yet; the
    /// heal covers it later. A lack of space or other resources is reported elsewhere.
    fn log_apply_failure(&self, number: u64, failure: &BrickError) {
        let is_refused = matches!(failure, BrickError::Refused { .. });
        if is_refused && *self.lock_core().role() == Role::Syncing {
            debug!(number, %failure, "replicated change rejected by this replica, which is still being healed; the \
                 heal will cover the change");
        } else if failure.is_out_of_resources() {
            debug!(number, %failure, "replicated change not applied: the brick is out of disk space, quota, file \
                 descriptors or memory");
        } else {
            error!(number, %failure, "cannot apply a replicated change to the local brick");
        }
    }

    /// Returns the total payload bytes of the changes applied since this replica started.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.usage.bytes_applied()
    }

    /// Replicates `step`, an internal change that no client requested, and waits until all in-sync
    /// replicas have applied it. First locks what the step affects, and calls `is_due` on the
    /// session table. If that returns `false`, does nothing and returns `false`.
    pub(super) fn run_internal_step(
        &self,
        step: &Step,
        is_due: impl FnOnce(&SessionTable) -> bool,
    ) -> Result<bool, ChangeError> {
        let guard = self.lock_keys(keys_of(step));
        if !is_due(&self.lock_session_state()) {
            return Ok(false);
        }
        self.order_maintenance(&mut |_| Some(step.clone()), Some(guard))
            .map(|()| true)
    }

    /// Replicates an internal step, which `step_at` builds for the assigned timestamp, and waits
    /// until all in-sync replicas have applied it. Releases the locks in `guard`. Fails if the
    /// replica set is not ready within `MAINTENANCE_TIMEOUT`.
    pub(super) fn order_maintenance(
        &self,
        step_at: &mut dyn FnMut(Time) -> Option<Step>,
        guard: Option<KeyGuard<'_>>,
    ) -> Result<(), ChangeError> {
        let (numbered, waiter) = self.order(
            step_at,
            Bytes::new(),
            Origin::default(),
            WaitFor::Everyone,
            MAINTENANCE_TIMEOUT,
        )?;
        self.complete_change(&numbered, &waiter, guard)
    }

    /// Returns whether object `gfid` still exists on the local brick. A disk error counts as
    /// existing.
    ///
    /// Call this with the object locked before replicating an fsync. An fsync of a deleted object
    /// would fail on every replica, and each would treat that as its own failure.
    pub(crate) fn object_exists(&self, gfid: Gfid) -> bool {
        !matches!(self.store.object(gfid), Err(BrickError::Refused { .. }))
    }
}
