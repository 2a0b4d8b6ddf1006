//! Connects a healer to the primary's conflict keys, replication stream and flow control.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use brickd_namespace::Origin;
use brickd_namespace::keys::{Key, Keys, Mode};
use brickd_repair::heal::record::DirtyBatch;
use brickd_repair::heal::{HealError, HealLog, HealPort, TargetLost};
use brickd_store::brick::{BrickError, HealSource};
use bytes::Bytes;
use mortar_common::placement::name_hash;
use mortar_common::{BrickId, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{self, AloneMarks, Op, SyncStep};
use mortar_sys::{Mutex, now_ms};
use prost::Message;
use tracing::{debug, info};

use super::HealRun;
use crate::Replica;
use crate::core::WaitFor;
use crate::primary::replica_client::{REPLY_TIMEOUT, ReplicaClient};
use crate::primary::scrub::{ScrubError, Verifier};
use crate::primary::streams::{OrderedChange, lock_unacked};

/// Maximum payload bytes in flight to one heal target.
const WINDOW_BYTES: usize = 8 << 20;
/// Maximum number of changes in flight to one heal target.
const WINDOW_CHANGES: usize = 512;
/// Timeout for a heal target to acknowledge changes or make them durable.
const SYNC_TIMEOUT_MS: u64 = 120_000;
/// A throttled heal works for at least this long before it pauses.
const WORK_MIN: Duration = Duration::from_millis(10);
/// Maximum work time that counts towards the length of one throttling pause.
const WORK_MAX: Duration = Duration::from_millis(100);
/// Poll interval while waiting for the send window or a confirmed sync.
const POLL: Duration = Duration::from_millis(20);

/// What was sent since at least half of the send window was last seen free.
#[derive(Clone, Copy, Default)]
struct Window {
    changes: usize,
    bytes: usize,
}

/// The healer's interface to the primary, for the heal of one replica.
pub(super) struct DriverPort {
    replica: Weak<Replica>,
    source: Arc<dyn HealSource>,
    target: BrickId,
    marks: Arc<HealLog>,
    run: Arc<HealRun>,
    client: ReplicaClient,
    verifier: Mutex<Verifier>,
    /// Number of the last heal change sent.
    last_sent: AtomicU64,
    window: Mutex<Window>,
    /// When the last throttling pause ended.
    paused_at: Mutex<Instant>,
}

impl DriverPort {
    pub(super) fn new(
        replica: &Replica,
        target: BrickId,
        marks: Arc<HealLog>,
        run: Arc<HealRun>,
    ) -> Self {
        DriverPort {
            replica: replica.this.clone(),
            source: Arc::clone(&replica.store),
            target,
            marks,
            run,
            client: ReplicaClient::new(replica, target),
            verifier: Mutex::default(),
            last_sent: AtomicU64::new(0),
            window: Mutex::default(),
            paused_at: Mutex::new(mortar_sys::now()),
        }
    }

    fn replica(&self) -> Result<Arc<Replica>, TargetLost> {
        self.replica
            .upgrade()
            .filter(|replica| !replica.is_stopped())
            .ok_or(TargetLost)
    }

    fn check_running(&self) -> Result<Arc<Replica>, TargetLost> {
        if self.stopped() {
            Err(TargetLost)
        } else {
            self.replica()
        }
    }

    /// Blocks until `done` returns true. `done` receives the heal target's progress: the sequence
    /// number of the last change that it has flushed to disk, and its unacknowledged changes. Fails
    /// after `SYNC_TIMEOUT_MS`, if the heal stops, or if the replication stream is gone.
    fn wait_for(
        &self,
        done: impl Fn(u64, &BTreeMap<u64, Arc<OrderedChange>>) -> bool,
    ) -> Result<(), TargetLost> {
        self.check_running()?.streams.flush();
        let deadline_ms = now_ms() + SYNC_TIMEOUT_MS;
        while now_ms() < deadline_ms {
            let replica = self.check_running()?;
            let unacked = {
                let streams = replica.streams.lock();
                Arc::clone(&streams.get(&self.target).ok_or(TargetLost)?.unacked)
            };
            let synced = replica.heal_state.record_sync.lock();
            let confirmed = synced.get(&self.target).copied().unwrap_or(0);
            if done(confirmed, &lock_unacked(&unacked)) {
                return Ok(());
            }
            drop(replica.heal_state.progressed.wait_timeout(synced, POLL));
        }
        Err(TargetLost)
    }

    /// Blocks until the heal target has answered all changes up to `number`. Fails if it has
    /// rejected a repair.
    fn wait_until_applied(&self, number: u64) -> Result<(), TargetLost> {
        self.wait_for(|_, unacked| unacked.keys().next().is_none_or(|first| *first > number))?;
        // A rejection fails the run before its change counts as answered.
        self.check_running().map(drop)
    }

    /// Sleeps to give client I/O priority if this heal is migrating data to a new brick. Sleeps
    /// only after at least `WORK_MIN` of work since the last pause. Heals that restore redundancy
    /// are not throttled. Fails if the heal has stopped.
    fn throttle_if_moving(&self) -> Result<(), TargetLost> {
        let replica = self.check_running()?;
        let own_move = || {
            let brick_move = replica.heal_state.brick_move.lock().clone();
            brick_move.filter(|it| it.to.contains(&self.target))
        };
        while own_move().is_some_and(|it| it.yields_to_rebuild) {
            replica.stop.sleep(WORK_MAX);
            self.check_running()?;
        }
        let Some(brick_move) = own_move() else {
            return Ok(());
        };
        let worked = self.paused_at.lock().elapsed();
        if worked >= WORK_MIN {
            let activity = replica.usage.activity();
            let rest = brick_move.pace.pause_after(worked.min(WORK_MAX), activity);
            replica.stop.sleep(rest);
            *self.paused_at.lock() = mortar_sys::now();
        }
        Ok(())
    }

    /// Fetches the heal target's list of the objects that it changed during a split-brain, and adds
    /// them to the local heal log for that target.
    ///
    /// Only the target knows of those changes. It keeps the list until it is in sync, so this call
    /// can be repeated.
    pub fn import_standalone_records(&self) -> Result<(), HealError> {
        let me = self.replica()?.setting().me;
        let mut after = None;
        loop {
            let ask = AloneMarks {
                of_brick: me.0,
                after,
            };
            let op = Op {
                op: Some(OpKind::AloneMarks(ask)),
            };
            let invalid_reply = |what: &str| HealError::InvalidReply(what.to_owned());
            let answer = self.query_target(vec![op])?.pop().unwrap_or_default();
            let record = match answer.ok {
                Some(Answer::Bytes(bytes)) if answer.errno == 0 => bytes,
                None if answer.errno == 0 => return Ok(()),
                _ => {
                    return Err(invalid_reply(
                        "the heal target did not return the list of objects that it changed \
                         during a split-brain",
                    ));
                }
            };
            let record = DirtyBatch::decode(&record[..])
                .map_err(|error| HealError::InvalidReply(error.to_string()))?;
            self.marks.merge_batch(&record.without_fates())?;
            let last = answer.objects.first().and_then(|object| object.gfid);
            after = Some(last.ok_or_else(|| {
                invalid_reply(
                    "the heal target's list of objects changed during a split-brain has a page \
                     without a continuation cursor",
                )
            })?);
        }
    }
}

impl HealPort for DriverPort {
    fn source(&self) -> &dyn HealSource {
        &*self.source
    }

    fn heal_log(&self) -> &HealLog {
        &self.marks
    }

    fn with_keys(
        &self,
        keys: &[brickd_repair::heal::Key],
        work: &mut dyn FnMut(),
    ) -> Result<(), TargetLost> {
        let replica = self.check_running()?;
        let mut wanted = Keys::none();
        for key in keys {
            match key {
                brickd_repair::heal::Key::Object(gfid) => {
                    wanted.add(Key::Object(*gfid), Mode::Remove)
                }
                brickd_repair::heal::Key::Name(dir, name) => {
                    wanted.add(Key::Name(*dir, name_hash(*dir, name)), Mode::Change);
                }
            }
        }
        let guard = replica.lock_keys(wanted);
        work();
        drop(guard);
        Ok(())
    }

    fn send(&self, step: Step, payload: Vec<u8>) -> Result<u64, TargetLost> {
        let replica = self.check_running()?;
        let mut window = self.window.lock();
        window.changes += 1;
        window.bytes += payload.len();
        drop(window);
        let mut step = Some(step);
        let (numbered, _) = replica
            .order(
                &mut |_| step.take(),
                Bytes::from(payload),
                Origin::default(),
                WaitFor::Heal(self.target),
                REPLY_TIMEOUT,
            )
            .map_err(|_| TargetLost)?;
        self.last_sent
            .store(numbered.change.number, Ordering::Relaxed);
        Ok(numbered.change.number)
    }

    fn wait_for_window(&self, _bytes: u64) -> Result<(), TargetLost> {
        self.throttle_if_moving()?;
        let sent = *self.window.lock();
        if sent.changes < WINDOW_CHANGES / 2 && sent.bytes < WINDOW_BYTES / 2 {
            return Ok(());
        }
        *self.window.lock() = Window::default();
        self.wait_for(|_, unacked| {
            unacked.len() <= WINDOW_CHANGES / 2
                && unacked.values().map(|it| it.payload.len()).sum::<usize>() <= WINDOW_BYTES / 2
        })
    }

    fn try_reserve_space(&self, bytes: u64, objects: u64) -> bool {
        // A stopped heal is detected by the next call.
        let Ok(replica) = self.check_running() else {
            return true;
        };
        let fits = replica
            .space()
            .reserve_for_heal(self.target, bytes, objects);
        if fits && self.run.waits_for_space.swap(false, Ordering::Relaxed) {
            info!(
                copy = replica.ports.name_of(self.target),
                "heal resumed: the target brick has free space again"
            );
        }
        fits
    }

    fn report_waiting_for_space(&self) {
        if let Ok(replica) = self.check_running()
            && !self.run.waits_for_space.swap(true, Ordering::Relaxed)
        {
            info!(
                copy = replica.ports.name_of(self.target),
                "heal paused: the target brick has too little free space or too few inodes; the \
                 heal resumes when space is freed"
            );
        }
    }

    fn query_target(&self, ops: Vec<Op>) -> Result<Vec<data::Result>, TargetLost> {
        self.query_target_during(ops, &mut || ())
    }

    fn query_target_during(
        &self,
        ops: Vec<Op>,
        meanwhile: &mut dyn FnMut(),
    ) -> Result<Vec<data::Result>, TargetLost> {
        // The reply must reflect all changes sent so far.
        self.wait_until_applied(self.last_sent.load(Ordering::Relaxed))?;
        Ok(self.client.query_during(ops, meanwhile)?.0)
    }

    fn sync_target(&self, up_to: u64) -> Result<(), TargetLost> {
        // The sync step is numbered after every change sent so far.
        let number = self.send(Step::Sync(SyncStep {}), Vec::new())?;
        debug!(copy = %self.target, up_to, number, "heal: asked the target replica to flush the healed data to disk");
        self.wait_for(|synced, _| synced >= number)?;
        // The sync also succeeds after a rejected repair, and its ack can overtake the rejection.
        self.wait_until_applied(number)
    }

    fn report_unreadable(&self, gfid: Gfid, range: Range<u64>) {
        if let Ok(replica) = self.check_running() {
            // The healer retries the range later, whatever the outcome.
            let _ = replica.scrubs().read_and_repair(gfid, range);
        }
    }

    fn verify(&self, gfid: Gfid, range: Range<u64>) -> Result<(), HealError> {
        let replica = self.check_running()?;
        let mut verifier = std::mem::take(&mut *self.verifier.lock());
        let verified = verifier.verify(&replica, gfid, range, Some(&self.client));
        *self.verifier.lock() = verifier;
        match verified {
            // The heal detects a bad block itself when it reads it.
            Ok(()) | Err(ScrubError::Unreadable) => Ok(()),
            Err(ScrubError::Brick(failure @ BrickError::Disk { .. })) => Err(failure.into()),
            Err(_) => Err(TargetLost.into()),
        }
    }

    fn stopped(&self) -> bool {
        self.run.stopped.load(Ordering::Relaxed) || self.run.failed.load(Ordering::Relaxed)
    }

    fn report_caught_up(&self) {
        if let Ok(replica) = self.check_running() {
            let target = self.target;
            replica.event(|core, now| core.on_heal_complete(target, now));
        }
    }
}
