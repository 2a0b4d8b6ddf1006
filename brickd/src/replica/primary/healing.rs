//! Drives the heals of a primary, with one thread per syncing replica.
//!
//! A replica that was killed restarts as a new incarnation, so it is out of sync even if the epoch
//! lists its brick. The primary opens a replication stream to it and sends everything in its heal
//! log, interleaved with new changes. Once the heal log is empty, the core adds the replica to the
//! epoch (`core/join.rs`).

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::placement::name_hash;
use mortar_common::{BrickId, Gfid, Signal};
use mortar_proto::control::{BrickHeal, HealEntry};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{self, AloneMarks, Op, SyncStep};
use prost::Message;
use tracing::{debug, info, warn};

use super::asker::{ANSWER_TIMEOUT, Asker};
use super::order::Origin;
use super::scrub::{ScrubError, Verifier};
use super::streams::{Numbered, lock_unanswered};
use crate::brick::{BrickError, HealSource};
use crate::heal::record::MarkRecord;
use crate::heal::{Gone, HealControl, HealError, HealPort, Healer, PartnerMarks, Progress, Scope};
use crate::options::{Pace, SelfHeal};
use crate::replica::core::{Role, WaitFor};
use crate::replica::keys::{Key, Keys, Mode};
use crate::replica::{Replica, lock, now_ms};

/// Maximum payload bytes in flight to one heal target.
const WINDOW_BYTES: usize = 8 << 20;
/// Maximum number of changes in flight to one heal target.
const WINDOW_CHANGES: usize = 512;
/// Timeout for a heal target to acknowledge changes or make them durable.
const SYNC_TIMEOUT_MS: u64 = 120_000;
/// A throttled heal works for at least this long before it pauses.
const WORK_MIN: Duration = Duration::from_millis(10);
/// Cap on the work time from which one throttling pause is computed.
const WORK_MAX: Duration = Duration::from_millis(100);
/// Poll interval while waiting for the send window or a confirmed sync.
const POLL: Duration = Duration::from_millis(20);

/// The running heals of one primary.
#[derive(Default)]
pub struct Healing {
    runs: Mutex<HashMap<BrickId, Arc<Run>>>,
    control: HealControl,
    /// Signalled when an ack or a sync confirmation arrives.
    moved: Signal,
    synced: Mutex<HashMap<BrickId, u64>>,
    moves: Mutex<Option<Moves>>,
}

/// State of the heal of one replica.
pub struct Run {
    stopped: AtomicBool,
    /// Set when the target failed to apply a heal change.
    failed: AtomicBool,
    /// Set while all remaining work is blocked on free space on the target's disk.
    waits: AtomicBool,
    progress: Progress,
}

impl Healing {
    /// Signals the heal of brick `copy` to stop, if one is running.
    pub fn stop(&self, copy: BrickId) {
        if let Some(run) = self.runs().remove(&copy) {
            run.stopped.store(true, Ordering::Relaxed);
        }
        self.moved.notify_all();
    }

    /// Aborts the heal of brick `copy` after it failed to apply a heal change. The heal is then
    /// restarted.
    pub fn fail(&self, copy: BrickId) {
        if let Some(run) = self.runs().get(&copy) {
            run.failed.store(true, Ordering::Relaxed);
        }
        self.moved.notify_all();
    }

    /// Wakes the heal threads after a replica has acknowledged a change.
    pub fn answered(&self) {
        self.moved.notify_all();
    }

    /// Records that brick `copy` has made the changes up to `number` durable, and wakes the heal
    /// threads.
    pub fn synced(&self, copy: BrickId, number: u64) {
        let mut synced = self.synced.lock().unwrap_or_else(PoisonError::into_inner);
        let newest = synced.entry(copy).or_default();
        *newest = number.max(*newest);
        self.moved.notify_all();
    }

    /// Returns the switch that `volume heal V enable|disable` toggles.
    pub fn control(&self) -> &HealControl {
        &self.control
    }

    fn runs(&self) -> MutexGuard<'_, HashMap<BrickId, Arc<Run>>> {
        self.runs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A planned move of the replica set to new bricks, which are filled by throttled heals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Moves {
    /// The new bricks.
    pub to: Vec<BrickId>,
    /// How much the heals are throttled in favour of applications.
    pub pace: Pace,
}

impl Replica {
    /// Sets the planned move of this replica set to new bricks, which throttles the heals that fill
    /// them. `None` means that no move is in progress.
    pub fn set_moves(&self, moves: Option<Moves>) {
        *lock(&self.healing.moves) = moves;
    }

    pub(in crate::replica) fn start_heal(self: &Arc<Self>, copy: BrickId) {
        if self.healing.runs().contains_key(&copy) {
            return; // The running heal picks up new dirty records by itself.
        }
        let marks = match self.absent.ensure(copy, self.ports.last_in_sync(copy)) {
            Ok(marks) => marks,
            Err(failure) => return self.disk_failed(&failure),
        };
        {
            let _order = self.streams.lock();
            let number = self.lock_core().last_number();
            let in_flight = self.tail.above(0);
            let changes = in_flight.iter().map(|numbered| &numbered.change);
            if let Err(failure) = self.absent.heal_begins(copy, number, changes) {
                return self.disk_failed(&failure);
            }
        }
        let run = Arc::new(Run {
            stopped: AtomicBool::new(false),
            failed: AtomicBool::new(false),
            waits: AtomicBool::new(false),
            progress: Progress::new(),
        });
        self.healing.runs().insert(copy, Arc::clone(&run));
        self.in_background(&format!("heal-{copy}"), move |replica| {
            replica.run_heal(copy, &run, marks);
        });
    }

    fn run_heal(self: &Arc<Self>, copy: BrickId, run: &Arc<Run>, marks: Arc<PartnerMarks>) {
        let name = self.ports.name_of(copy);
        info!(
            copy = name,
            marks = marks.look(|marks| marks.len()),
            "heal started"
        );
        let port = Port {
            replica: Arc::downgrade(self),
            source: Arc::clone(&self.store),
            copy,
            marks,
            run: Arc::clone(run),
            asking: Asker::new(self, copy),
            verifier: Mutex::default(),
            last_sent: AtomicU64::new(0),
            rested: Mutex::new(Instant::now()),
        };
        let ended = match port.take_in_what_it_changed_alone() {
            Ok(()) => Healer::new(&port, self.healing.control(), &run.progress).run(),
            Err(error) => error,
        };
        let (bytes, count) = (run.progress.bytes_healed(), run.progress.marks_healed());
        match ended {
            HealError::Stopped | HealError::Gone(_) if run.stopped.load(Ordering::Relaxed) => {
                info!(copy = name, bytes, marks = count, "heal ended");
            }
            HealError::Stopped | HealError::Gone(_) => {
                info!(copy = name, bytes, marks = count, "heal interrupted");
                self.stop_heal(copy);
                self.event(|core, now| core.heal_failed(copy, now));
            }
            HealError::Source(failure) => self.disk_failed(&failure),
            HealError::Nonsense(words) => {
                warn!(copy = name, words, "heal failed: invalid reply from the target replica");
                self.stop_heal(copy);
                self.event(|core, now| core.heal_failed(copy, now));
            }
        }
    }

    /// Stops the heal of brick `copy`, which is now either in sync or offline again. If it is in
    /// sync, drops its heal log and starts a local sync.
    pub(in crate::replica) fn stop_heal(self: &Arc<Self>, copy: BrickId) {
        self.healing.stop(copy);
        if self.is_in_sync(copy) {
            self.absent.is_back(copy);
            // The healed data is durable on the target. Make it durable here too, so that it can be
            // distinguished from later changes.
            self.in_background("sync", |replica| replica.sync_and_confirm());
        } else {
            self.absent.heal_ends(copy);
        }
    }

    /// Handles `volume heal V [full]` for out-of-sync replicas. With `full`, marks everything dirty
    /// in their heal logs, so that all objects are compared. Otherwise does nothing.
    pub fn launch_heal(self: &Arc<Self>, full: bool) {
        for marks in self.absent.all_marks() {
            if full && let Err(failure) = marks.mark_everything(Scope::All) {
                warn!(%failure, "cannot start a full heal");
            }
        }
    }

    /// Enables or disables heals according to the option `cluster.self-heal-daemon`.
    pub fn enable_heal(&self, wanted: SelfHeal) {
        match wanted {
            SelfHeal::On => self.healing.control().enable(),
            SelfHeal::Off => self.healing.control().disable(),
        }
    }

    /// Returns whether heals are enabled (`cluster.self-heal-daemon`).
    pub fn is_heal_enabled(&self) -> bool {
        self.healing.control().wait_enabled(Duration::ZERO)
    }

    /// Builds this brick's report for `volume heal V info`: entries that other replicas still need
    /// healed, heal progress, damaged files and scrub findings.
    pub fn heal_report(&self) -> BrickHeal {
        let mut whole = BrickHeal::default();
        let runs = self.healing.runs().clone();
        let bricks = self.ports.bricks();
        let mut all_marks = self.absent.all_marks();
        // Skip heal logs of just replaced bricks. They are dropped shortly.
        all_marks.retain(|marks| bricks.contains(&marks.partner()));
        let mut told = Vec::new();
        for marks in all_marks {
            let copy = marks.partner();
            let run = runs.get(&copy);
            let name = self.ports.name_of(copy);
            let progress = run.map(|run| &run.progress);
            let one = crate::heal::progress::report(&marks, &*self.store, progress, &name);
            if one.total > 0 {
                told.push(copy);
            }
            whole.entries.extend(one.entries);
            whole.total += one.total;
            whole.healing += one.healing;
            whole.bytes_pending += one.bytes_pending;
            whole.bytes_healed += one.bytes_healed;
            whole.seconds_left = whole.seconds_left.max(one.seconds_left);
            whole.seconds = whole.seconds.max(one.seconds);
        }
        for copy in self.not_in_sync(&told) {
            whole.total += 1;
            whole.entries.push(HealEntry {
                path: "/".to_owned(),
                why: format!("{} is not in sync yet", self.ports.name_of(copy)),
                ..HealEntry::default()
            });
        }
        let unreadable = self.damaged_files();
        whole.unreadable = unreadable.len() as u64;
        whole.total += whole.unreadable;
        whole.entries.splice(0..0, unreadable);
        let others = self.others();
        if let Some(scrub) = self.scrub().filter(|scrub| scrub.concerns(&others)) {
            let others = others.into_iter();
            let names: Vec<String> = others.map(|brick| self.ports.name_of(brick)).collect();
            let (entries, total) =
                scrub.entries(&names.join(", "), |gfids| self.store.paths_of(gfids));
            whole.entries.extend(entries);
            whole.total += total;
            whole.differing = scrub.differing();
        }
        whole
    }

    /// Returns the out-of-sync bricks of this set that are not in `told`, the bricks already
    /// reported. Their heal logs may be empty or not exist yet. Returns nothing unless this replica
    /// is in sync.
    fn not_in_sync(&self, told: &[BrickId]) -> Vec<BrickId> {
        let (role, epoch) = self.role();
        if !matches!(role, Role::Primary | Role::Backup) {
            return Vec::new();
        }
        let is_in_sync = |brick: &BrickId| epoch.lists(brick.0);
        let mut bricks = self.ports.bricks();
        bricks.retain(|brick| !told.contains(brick) && !is_in_sync(brick));
        bricks
    }
}

/// The healer's interface to the primary, for the heal of one replica.
struct Port {
    replica: Weak<Replica>,
    source: Arc<dyn HealSource>,
    copy: BrickId,
    marks: Arc<PartnerMarks>,
    run: Arc<Run>,
    asking: Asker,
    verifier: Mutex<Verifier>,
    /// Number of the last heal change sent.
    last_sent: AtomicU64,
    /// When the last throttling pause ended.
    rested: Mutex<Instant>,
}

impl Port {
    fn replica(&self) -> Result<Arc<Replica>, Gone> {
        self.replica
            .upgrade()
            .filter(|replica| !replica.is_stopped())
            .ok_or(Gone)
    }

    fn check(&self) -> Result<Arc<Replica>, Gone> {
        if self.stopped() || self.run.failed.load(Ordering::Relaxed) {
            Err(Gone)
        } else {
            self.replica()
        }
    }

    /// Blocks until `done` returns true, given the last change number that the heal target has made
    /// durable and its unacknowledged changes. Fails on timeout or if the heal stops.
    fn wait_for(
        &self,
        done: impl Fn(u64, &BTreeMap<u64, Arc<Numbered>>) -> bool,
    ) -> Result<(), Gone> {
        let give_up_ms = now_ms() + SYNC_TIMEOUT_MS;
        while now_ms() < give_up_ms {
            let replica = self.check()?;
            let unanswered = {
                let streams = replica.streams.lock();
                Arc::clone(&streams.get(&self.copy).ok_or(Gone)?.unanswered)
            };
            let synced = lock(&replica.healing.synced);
            let confirmed = synced.get(&self.copy).copied().unwrap_or(0);
            if done(confirmed, &lock_unanswered(&unanswered)) {
                return Ok(());
            }
            drop(replica.healing.moved.wait_timeout(synced, POLL));
        }
        Err(Gone)
    }

    /// Pauses the heal in favour of applications if its target is a new brick of a planned move.
    /// Redundancy is not reduced during such a move, so the heal is not urgent.
    fn rest_if_it_moves(&self) -> Result<(), Gone> {
        let replica = self.check()?;
        let moves = lock(&replica.healing.moves).clone();
        let Some(moves) = moves.filter(|moves| moves.to.contains(&self.copy)) else {
            return Ok(());
        };
        let worked = lock(&self.rested).elapsed();
        if worked >= WORK_MIN {
            let programs = replica.usage.programs();
            let rest = moves.pace.rest_after(worked.min(WORK_MAX), programs);
            replica.stop.sleep(rest);
            *lock(&self.rested) = Instant::now();
        }
        Ok(())
    }

    /// Fetches the dirty records that the heal target wrote while it ran standalone in a
    /// split-brain, and merges them into the local heal log for it.
    ///
    /// Only the target knows of those changes. It keeps the records until it is in sync, so this
    /// call can be repeated.
    fn take_in_what_it_changed_alone(&self) -> Result<(), HealError> {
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
            let nonsense = |what: &str| HealError::Nonsense(what.to_owned());
            let answer = self.ask(vec![op])?.pop().unwrap_or_default();
            let record = match answer.ok {
                Some(Answer::Bytes(bytes)) if answer.errno == 0 => bytes,
                None if answer.errno == 0 => return Ok(()),
                _ => return Err(nonsense("the query for its split-brain dirty records failed")),
            };
            let record = MarkRecord::decode(&record[..])
                .map_err(|error| HealError::Nonsense(error.to_string()))?;
            self.marks.take_in(&record)?;
            let last = answer.objects.first().and_then(|object| object.gfid);
            after = Some(last.ok_or_else(|| nonsense("a page of its split-brain dirty records has no cursor"))?);
        }
    }
}

impl HealPort for Port {
    fn source(&self) -> &dyn HealSource {
        &*self.source
    }

    fn marks(&self) -> &PartnerMarks {
        &self.marks
    }

    fn with_keys(&self, keys: &[crate::heal::Key], work: &mut dyn FnMut()) -> Result<(), Gone> {
        let replica = self.check()?;
        let mut wanted = Keys::none();
        for key in keys {
            match key {
                crate::heal::Key::Object(gfid) => wanted.add(Key::Object(*gfid), Mode::Remove),
                crate::heal::Key::Name(dir, name) => {
                    wanted.add(Key::Name(*dir, name_hash(*dir, name)), Mode::Change);
                }
            }
        }
        let pass = replica.gate.enter(wanted);
        work();
        drop(pass);
        Ok(())
    }

    fn send(&self, step: Step, payload: Vec<u8>) -> Result<u64, Gone> {
        let replica = self.check()?;
        let (numbered, _) = replica
            .order(
                &mut |_| Some(step.clone()),
                Bytes::from(payload),
                Origin::default(),
                WaitFor::Heal(self.copy),
                ANSWER_TIMEOUT,
            )
            .map_err(|_| Gone)?;
        self.last_sent
            .store(numbered.change.number, Ordering::Relaxed);
        Ok(numbered.change.number)
    }

    fn make_room(&self, _bytes: u64) -> Result<(), Gone> {
        self.rest_if_it_moves()?;
        self.wait_for(|_, unanswered| {
            let bytes: usize = unanswered.values().map(|n| n.payload.len()).sum();
            unanswered.len() < WINDOW_CHANGES && bytes < WINDOW_BYTES
        })
    }

    fn take_room(&self, bytes: u64, objects: u64) -> bool {
        // A stopped heal is detected by the next call.
        let Ok(replica) = self.check() else {
            return true;
        };
        let fits = replica.take_for_heal(self.copy, bytes, objects);
        if fits && self.run.waits.swap(false, Ordering::Relaxed) {
            info!(
                copy = replica.ports.name_of(self.copy),
                "heal resumed: the target brick has free space again"
            );
        }
        fits
    }

    fn waits_for_room(&self) {
        if let Ok(replica) = self.check()
            && !self.run.waits.swap(true, Ordering::Relaxed)
        {
            info!(
                copy = replica.ports.name_of(self.copy),
                "heal paused: the target brick has no free space beyond storage.reserve"
            );
        }
    }

    fn ask(&self, ops: Vec<Op>) -> Result<Vec<data::Result>, Gone> {
        // The reply must reflect all changes sent so far.
        let sent = self.last_sent.load(Ordering::Relaxed);
        self.wait_for(|_, unanswered| unanswered.keys().next().is_none_or(|first| *first > sent))?;
        self.check()?;
        self.asking.ask(ops).map(|(results, _)| results)
    }

    fn confirmed_sync(&self, up_to: u64) -> Result<(), Gone> {
        // The sync step is numbered after every change sent so far.
        let number = self.send(Step::Sync(SyncStep {}), Vec::new())?;
        debug!(copy = %self.copy, up_to, number, "requesting a sync from the heal target");
        self.wait_for(|synced, _| synced >= number)
    }

    fn unreadable(&self, gfid: Gfid, range: Range<u64>) {
        if let Ok(replica) = self.check() {
            // The healer retries the range later, whatever the outcome.
            let _ = replica.read_and_repair(gfid, range);
        }
    }

    fn verify(&self, gfid: Gfid, range: Range<u64>) -> Result<(), HealError> {
        let replica = self.check()?;
        let mut verifier = std::mem::take(&mut *lock(&self.verifier));
        let verified = verifier.verify(&replica, gfid, range, Some(&self.asking));
        *lock(&self.verifier) = verifier;
        match verified {
            // The heal detects a bad block itself when it reads it.
            Ok(()) | Err(ScrubError::Unreadable) => Ok(()),
            Err(ScrubError::Brick(failure @ BrickError::Disk { .. })) => Err(failure.into()),
            Err(_) => Err(Gone.into()),
        }
    }

    fn records_losses(&self) -> bool {
        let level = self.check().map(|replica| replica.ports.level_of_others());
        level.is_ok_and(|level| level >= mortar_proto::wire::LEVEL_INTEGRITY)
    }

    fn stopped(&self) -> bool {
        self.run.stopped.load(Ordering::Relaxed)
    }

    fn quiet(&self) {
        if let Ok(replica) = self.check() {
            let copy = self.copy;
            replica.event(|core, now| core.heal_quiet(copy, now));
        }
    }
}
