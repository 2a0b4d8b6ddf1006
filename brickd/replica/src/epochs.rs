//! Persists a replica's epochs and sync progress, and sends its epoch proposals to the registry.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use brickd_store::brick::BrickError;
use mortar_common::BrickId;
use mortar_common::events::{self, Kind};
use mortar_proto::data::{CleanStop, EpochRef};
use mortar_proto::registry::Epoch;

use super::Replica;
use super::core::{ProposalOutcome, Role};

impl Replica {
    /// Durably stores `epoch`, its ancestors (`ancestry`) and whether it was created without quorum
    /// (`standalone`), then notifies the state machine. Does nothing if a newer epoch is already
    /// stored. Blocks while the disk is full; any other disk error stops the replica.
    pub(super) fn store_epoch(&self, epoch: Epoch, ancestry: Vec<EpochRef>, standalone: bool) {
        let reference = EpochRef {
            number: epoch.number,
            id: epoch.id,
        };
        self.integrity().report_redundancy(&epoch);
        // The replica cannot act in an epoch until it is stored. On a full disk, wait: stopping the
        // replica would not free any space.
        let stored = self.space().retry_while_disk_full(|| {
            self.keep_orphans_if_forced(&epoch)?;
            let mut newest = self.stored_epoch.lock();
            if epoch.number < *newest {
                return Ok(None);
            }
            *newest = epoch.number;
            let mut state = self.store.stored_state();
            let previous = state.epoch.clone().unwrap_or_default();
            let me = (self.setting.me.0, self.setting.incarnation.0);
            let was_in_sync = previous
                .in_sync
                .iter()
                .any(|it| (it.brick, it.incarnation) == me);
            // Any start after the stop would have led to a later epoch.
            let is_of_last_stop = state.is_copy_of_stop
                && (state.entered.is_none() || mortar_sys::is_planted("trust-copy-of-older-stop"));
            if (state.copied && !is_of_last_stop || state.emptied)
                && epoch.primary == me.0
                && !was_in_sync
            {
                self.snapshots().distrust_history()?;
                if state.emptied && !mortar_sys::is_planted("free-files-of-emptied-brick") {
                    // The files that have lost their names wait as orphans for a heal that never comes.
                    self.set_aside_orphans(
                        "serves although files were removed from its directory",
                    )?;
                }
            }
            self.lock_grace.on_epoch(&previous, &epoch, me);
            state.ancestry = ancestry.clone();
            // An epoch may still be stored during a stop.
            state.stopped_without_locks = self.is_stopped_without_locks();
            state.clean_stop = None;
            state.lost_epochs = self.lock_core().lost_epochs().to_vec();
            state.alone = standalone.then_some(reference);
            state.set_epoch(epoch.clone(), self.setting().me, self.setting().incarnation);
            state.last_number = state.last_number.max(self.lock_core().last_number());
            self.store.store_state(&state).map(|()| Some(previous))
        });
        match stored {
            Ok(None) => {}
            Ok(Some(previous)) => {
                self.event(|core, now| core.on_epoch_stored(reference, now));
                self.record_events(&previous, &epoch);
            }
            Err(error) => self.disk_failed(&error),
        }
    }

    /// Adds to the event log the evictions, completed heals and failover between the epochs `old`
    /// and `new`. Does nothing unless this replica is the primary of `new` and `old` had a primary.
    fn record_events(&self, old: &Epoch, new: &Epoch) {
        if new.primary != self.setting.me.0 || old.primary == 0 {
            return;
        }
        let record = |kind, brick, what| {
            let volume = &self.setting.volume_name;
            let brick = self.ports.name_of(BrickId(brick));
            events::record(kind, &format!("{volume}: {brick} {what}"));
        };
        for left in old.in_sync.iter().filter(|it| !new.lists(it.brick)) {
            record(Kind::Eviction, left.brick, "is no longer in sync");
        }
        for joined in new.in_sync.iter().filter(|it| !old.lists(it.brick)) {
            record(Kind::Heal, joined.brick, "is in sync");
        }
        if new.primary != old.primary {
            record(Kind::Failover, new.primary, "has become primary");
        }
    }

    /// Moves this brick's orphans (objects without a name) to `.mortar/stray` and marks its
    /// snapshot data as untrusted, if epoch `next` forces it to be primary although it is out of
    /// sync. This keeps the orphans from being freed: an interrupted heal may have been renaming
    /// them.
    fn keep_orphans_if_forced(&self, next: &Epoch) -> Result<(), BrickError> {
        let me = self.setting().me;
        let stored = self.store.stored_state().epoch;
        let is_left_out =
            |it: &Epoch| next.primary == me.0 && it.number < next.number && !it.lists(me.0);
        let Some(stored) = stored.filter(is_left_out) else {
            return Ok(());
        };
        let is_yielded = |it: &_| *next == crate::core::yielded_epoch(&stored, *it);
        if next.in_sync.iter().any(is_yielded) && !mortar_sys::is_planted("distrust-after-yield") {
            return Ok(());
        }
        // This replica may have missed the epoch in which it rejoined.
        let in_sync = self.ports.last_in_sync(me, next.number);
        if in_sync.is_some_and(|it| it.number > stored.number) {
            return Ok(());
        }
        self.snapshots().distrust_history()?;
        self.set_aside_orphans("was forced to serve before its heal had finished")
    }

    /// Moves this brick's orphans to `.mortar/stray`. `cause` says in the log why it has them.
    fn set_aside_orphans(&self, cause: &str) -> Result<(), BrickError> {
        let count = self.store.set_aside_orphans()?;
        if count > 0 {
            tracing::warn!(
                brick = %self.setting().brick_dir.display(),
                count,
                "this brick {cause}, so some files and directories had no directory entry. They \
                 were moved to .mortar/stray on the brick; copy what you need from there into the \
                 mounted volume"
            );
        }
        Ok(())
    }

    /// Persists this replica's sync point in `.mortar/volume`: all changes up to number `up_to` are
    /// durable. The other replicas' sync points and the last change number are stored with it. If
    /// this replica is in sync, its brick also stops being flagged as restored from a file-by-file
    /// copy.
    pub(super) fn store_synced(&self, up_to: u64) -> Result<(), BrickError> {
        let is_in_sync = matches!(self.role().0, Role::Primary | Role::Backup);
        let _one_at_a_time = self.stored_epoch.lock();
        let mut state = self.store.stored_state();
        state.synced = state.synced.max(up_to);
        state.copied &= !is_in_sync;
        state.stopped_without_locks = self.is_stopped_without_locks();
        state.clean_stop = *self.clean_stop.lock();
        state.healed_in = self.lock_core().healed_in();
        state.recorded = self.heal_tracker.recorded_syncs();
        state.last_number = state.last_number.max(self.lock_core().last_number());
        self.store.store_state(&state)?;
        self.recorded_sync.store(state.synced, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the clean shutdown record (current epoch and last applied change) to store if this
    /// replica stops now. Returns `None` unless the replica is in sync and has no change
    /// outstanding. Applying a further change invalidates the record.
    pub(super) fn stop_record(&self) -> Option<CleanStop> {
        let applied = self.store.stored_state().applied;
        let has_applied_all = self.follower_state.wait_until_applied(Duration::ZERO)
            && self.follower_state.first_failed().is_none()
            && self.undecided_refusals.is_empty();
        let core = self.lock_core();
        (has_applied_all && core.is_settled()).then(|| CleanStop {
            epoch: Some(core.epoch_ref()),
            applied,
        })
    }

    /// Returns the change number up to which this replica's changes are durable, as recorded in
    /// `.mortar/volume`.
    pub fn recorded_sync(&self) -> u64 {
        self.recorded_sync.load(Ordering::Relaxed)
    }

    /// Stores in `.mortar/volume` the change number up to which each other replica has synced, if
    /// any has changed. The numbers later reveal a replica whose disk was rolled back. A write
    /// error stops this replica, unless it is a lack of resources such as free space.
    pub(super) fn store_recorded_syncs(&self) {
        if self.store.stored_state().recorded != self.heal_tracker.recorded_syncs() {
            self.store_progress();
        }
    }

    /// Records in `.mortar/volume` that a heal is about to modify this brick. A full disk does not
    /// prevent the heal, which may be what frees space.
    pub(super) fn store_heal_start(&self) {
        let stored = self.store.stored_state().healed_in;
        if stored != self.lock_core().healed_in() {
            self.store_progress();
        }
    }

    pub(super) fn store_progress(&self) {
        if let Err(failure) = self.store_synced(0)
            && !failure.is_out_of_resources()
        {
            self.disk_failed(&failure);
        }
    }

    /// Asks the registry to replace epoch `expect` with `next`, and returns the outcome.
    ///
    /// Stops trying once the replication state machine abandons the proposal. This keeps a replica
    /// that a split-brain has fenced from registering its diverged epochs.
    pub(super) fn propose(
        &self,
        expect: EpochRef,
        next: &Epoch,
        unregistered_ancestors: &[Epoch],
    ) -> ProposalOutcome {
        let replica = self.this.clone();
        let id = next.id;
        let wanted = move || {
            let replica = replica.upgrade();
            replica.is_some_and(|replica| replica.lock_core().is_proposing(expect, id))
        };
        self.ports
            .propose(expect, next, unregistered_ancestors, Arc::new(wanted))
    }
}
