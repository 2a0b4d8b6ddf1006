//! A deterministic test rig with a heal source, a target and a driver. It injects client changes
//! and target failures wherever the real driver could see them.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

use mortar_sys::Mutex;

use brickd_repair::heal::{
    HealControl, HealError, HealLog, HealPort, Healer, Key, PageCacheId, Progress, TargetLost,
    UnsyncedChanges, Verdict, serve_query,
};
use brickd_store::brick::Store;
use brickd_store::memory::mem_brick::MemBrick;
use brickd_store::memory::tree::Tree;
use bytes::Bytes;
use mortar_common::{BrickId, FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{self, Change, CreateStep, EpochRef, Op, Time, UnlinkStep};

use super::changes::{Random, random_step};

/// Limit on the healer's port calls; no test needs this many.
const CALLS_MAX: usize = 1_000_000;

/// Number of entry names that the simulated busy application cycles through.
const BUSY_NAMES: usize = 20;
/// Number of changes that the busy application makes per port call.
const BUSY_CHANGES: usize = 2;

/// The target's disk is enlarged after the healer has waited for space this many times.
pub const WAITS: usize = 3;

pub const PARTNER: BrickId = BrickId(0xb);
pub const EPOCH: EpochRef = EpochRef { number: 3, id: 33 };

pub fn writer() -> PageCacheId {
    PageCacheId {
        boot: "boot".to_owned(),
        mount: 7,
    }
}

/// The simulated replication stream from source to target, and the injected events.
pub struct Stream {
    pub number: u64,
    /// Changes sent but not yet applied on the target.
    queue: VecDeque<(Change, Vec<u8>)>,
    /// The target's state after a power failure.
    synced: Tree,
    synced_number: u64,
    pub recent: UnsyncedChanges,
    pub random: Random,
    /// Number of random client changes still to inject.
    pub live_left: usize,
    /// Number of port calls until the target is lost.
    pub lost_in: Option<usize>,
    is_evicted: bool,
    stopped: bool,
    /// A change to inject, and the number of port calls until then.
    pub later: Option<(usize, Step)>,
    /// A directory in which an application creates and removes files at every port call.
    pub busy: Option<Gfid>,
    /// Number of port calls by the healer so far.
    calls: usize,
    pub sent_bytes: u64,
    pub sent_changes: u64,
    pub refused_live: u64,
    /// The capacity of the target's disk, in bytes and objects.
    pub capacity: Option<(u64, u64)>,
    /// Number of times that the healer reported waiting for space.
    pub waited: usize,
}

pub struct Rig {
    pub source: Arc<MemBrick>,
    pub target: MemBrick,
    pub heal_log: HealLog,
    pub line: Mutex<Stream>,
}

impl Rig {
    /// Creates a rig in which both replicas hold `tree` and the target has just been evicted.
    pub fn new(tree: Tree, seed: u64) -> Self {
        let source = Arc::new(MemBrick::new(tree.clone()));
        let store: Arc<dyn Store> = source.clone();
        let dirty = HealLog::create(
            store,
            PARTNER,
            EPOCH,
            &writer(),
            brickd_repair::heal::DirtyRecords::new(),
        )
        .unwrap();
        let line = Stream {
            number: 0,
            queue: VecDeque::new(),
            synced: tree.clone(),
            synced_number: 0,
            recent: UnsyncedChanges::new(),
            random: Random(seed),
            live_left: 0,
            lost_in: None,
            is_evicted: false,
            stopped: false,
            later: None,
            busy: None,
            calls: 0,
            sent_bytes: 0,
            sent_changes: 0,
            refused_live: 0,
            capacity: None,
            waited: 0,
        };
        Rig {
            source,
            target: MemBrick::new(tree),
            heal_log: dirty,
            line: Mutex::new(line),
        }
    }

    /// Sets the target's current and durable state to `tree` and clears its dirty records.
    pub fn set_target_tree(&self, tree: Tree) {
        self.line.lock().synced = tree.clone();
        *self.target.tree.lock() = tree;
        self.heal_log
            .edit_in_memory(|dirty| *dirty = brickd_repair::heal::DirtyRecords::new());
    }

    /// Applies a change to the source while the target is offline, and logs it as dirty. Fails if
    /// the change is invalid.
    pub fn change(&self, step: Step, payload: &[u8]) -> Result<(), FsError> {
        let mut line = self.line.lock();
        let change = self.order(&mut line, step, payload)?;
        self.heal_log.mark(&change).unwrap();
        Ok(())
    }

    /// Attempts `count` random changes on the source while the target is offline. Invalid ones are
    /// skipped.
    pub fn random_changes(&self, count: usize) {
        for _ in 0..count {
            let (step, payload) = {
                let mut line = self.line.lock();
                random_step(&mut line.random, &self.source.tree.lock())
            };
            let _invalid = self.change(step, &payload);
        }
    }

    fn order(&self, line: &mut Stream, step: Step, payload: &[u8]) -> Result<Change, FsError> {
        let number = line.number + 1;
        let time = Some(Time {
            secs: number as i64,
            nanos: 5,
        });
        let change = Change {
            number,
            time,
            step: Some(step),
            ..Default::default()
        };
        self.source.tree.lock().apply(&change, payload)?;
        line.number = number;
        Ok(change)
    }

    /// Injects the client changes that are due during a heal, and applies a random number of queued
    /// changes on the target.
    fn inject_live_changes(&self, line: &mut Stream) {
        while line.live_left > 0 && line.random.below(3) > 0 {
            line.live_left -= 1;
            let (step, payload) = random_step(&mut line.random, &self.source.tree.lock());
            self.change_live(line, step, payload);
        }
        match line.later.take() {
            Some((0, step)) => self.change_live(line, step, Vec::new()),
            Some((calls, step)) => line.later = Some((calls - 1, step)),
            None => {}
        }
        for turn in 0..BUSY_CHANGES {
            self.keep_busy(line, line.calls * BUSY_CHANGES + turn);
        }
        let some = line.random.below(line.queue.len() as u64 + 1);
        self.drain(line, some as usize);
    }

    /// Creates or removes one file in the directory [`Stream::busy`], if set.
    fn keep_busy(&self, line: &mut Stream, turn: usize) {
        let Some(directory) = line.busy else { return };
        let name = Bytes::from(format!("new{}", turn % BUSY_NAMES));
        let parent = Some(directory);
        let held = self.source.tree.lock().nodes[&directory]
            .names
            .get(&name)
            .copied();
        let step = match held {
            Some(_) => Step::Unlink(UnlinkStep {
                parent,
                name,
                gfid: held,
                ..Default::default()
            }),
            None => Step::Create(CreateStep {
                parent,
                name,
                gfid: Some(gfid(1_000_000 + line.number)),
                mode: libc::S_IFREG | 0o644,
                ..Default::default()
            }),
        };
        self.change_live(line, step, Vec::new());
    }

    fn change_live(&self, line: &mut Stream, step: Step, payload: Vec<u8>) {
        let Ok(change) = self.order(line, step, &payload) else {
            return;
        };
        line.recent.record_change(&change);
        if self.heal_log.route_change(&change).unwrap() == Verdict::Send {
            line.queue.push_back((change, payload));
        }
    }

    /// Applies the first `count` queued changes on the target. A refused client change is logged as
    /// dirty.
    fn drain(&self, line: &mut Stream, count: usize) {
        for (change, payload) in line.queue.drain(..count) {
            let is_heal = matches!(
                change.step,
                Some(
                    Step::HealObject(_) | Step::HealName(_) | Step::HealData(_) | Step::HealFile(_)
                )
            );
            match self.target.apply(&change, &payload) {
                Ok(()) => {}
                Err(error) if is_heal => panic!("the target refused a heal change: {error}"),
                Err(_) => {
                    line.refused_live += 1;
                    self.heal_log.mark(&change).unwrap();
                }
            }
        }
    }

    fn event(&self) -> Result<mortar_sys::MutexGuard<'_, Stream>, TargetLost> {
        let mut line = self.line.lock();
        if let Some(left) = line.lost_in {
            if left == 0 {
                return Err(TargetLost);
            }
            line.lost_in = Some(left - 1);
        }
        line.calls += 1;
        assert!(line.calls < CALLS_MAX, "the heal does not terminate");
        self.inject_live_changes(&mut line);
        Ok(line)
    }

    /// Runs healers until the target is in sync, and returns their progress. If the target is lost,
    /// simulates its crash and restarts the heal.
    pub fn heal(&self) -> Arc<Progress> {
        let (control, progress) = (HealControl::default(), Arc::new(Progress::new()));
        for _ in 0..1_000 {
            {
                let mut line = self.line.lock();
                let confirmed = line.number;
                line.recent.track_partner(PARTNER, confirmed);
            }
            match Healer::new(self, &control, &progress).run() {
                HealError::Stopped => return progress,
                HealError::TargetLost(_) => self.crash_target(),
                error => panic!("{error}"),
            }
        }
        panic!("the heal does not terminate");
    }

    /// Simulates a crash of the target, at random either a process kill (applied changes survive)
    /// or a power failure (only synced changes survive).
    fn crash_target(&self) {
        let mut line = self.line.lock();
        line.queue.clear();
        if line.random.below(2) == 0 {
            *self.target.tree.lock() = line.synced.clone();
        }
        self.evict_target(&mut line);
        line.is_evicted = false;
        line.recent.untrack_partner(PARTNER);
        let next = line.random.below(400) as usize;
        line.lost_in = (line.random.below(4) > 0).then_some(next);
    }

    fn evict_target(&self, line: &mut Stream) {
        if !std::mem::replace(&mut line.is_evicted, true) {
            let recent = line.recent.dirty_records_for(PARTNER);
            self.heal_log.on_target_lost(&recent).unwrap();
        }
    }

    pub fn assert_equal(&self) {
        let (source, target) = (self.source.tree.lock(), self.target.tree.lock());
        for (gfid, node) in &source.nodes {
            assert_eq!(Some(node), target.nodes.get(gfid), "{gfid} differs");
        }
        assert_eq!(
            source.nodes.len(),
            target.nodes.len(),
            "the target has extra objects"
        );
    }

    pub fn sent(&self) -> (u64, u64) {
        let line = self.line.lock();
        (line.sent_changes, line.sent_bytes)
    }
}

thread_local! {
    /// `Some` while the healer holds conflict keys.
    static HELD: RefCell<Option<u64>> = const { RefCell::new(None) };
}

impl HealPort for Rig {
    fn source(&self) -> &dyn brickd_store::brick::HealSource {
        &*self.source
    }
    fn heal_log(&self) -> &HealLog {
        &self.heal_log
    }
    fn with_keys(&self, _: &[Key], work: &mut dyn FnMut()) -> Result<(), TargetLost> {
        drop(self.event()?);
        HELD.with(|held| {
            assert!(
                held.replace(Some(0)).is_none(),
                "conflict keys are already held"
            )
        });
        work();
        HELD.with(|held| held.replace(None));
        Ok(())
    }
    fn send(&self, step: Step, payload: Vec<u8>) -> Result<u64, TargetLost> {
        HELD.with(|held| {
            assert!(
                held.borrow().is_some(),
                "sent without holding conflict keys"
            )
        });
        let mut line = self.line.lock();
        line.number += 1;
        line.sent_changes += 1;
        line.sent_bytes += payload.len() as u64;
        let change = Change {
            number: line.number,
            step: Some(step),
            ..Default::default()
        };
        line.queue.push_back((change, payload));
        // Another thread evicts the target before the healer has recorded this change as sent.
        if line.lost_in == Some(0) {
            self.evict_target(&mut line);
        }
        Ok(line.number)
    }
    fn wait_for_window(&self, _: u64) -> Result<(), TargetLost> {
        HELD.with(|held| {
            assert!(
                held.borrow().is_none(),
                "blocks while holding conflict keys"
            )
        });
        self.event().map(drop)
    }
    fn try_reserve_space(&self, bytes: u64, objects: u64) -> bool {
        let line = self.line.lock();
        let Some((most_bytes, most_objects)) = line.capacity else {
            return true;
        };
        let (mut has_bytes, mut has_objects) = self.target.tree.lock().space_used();
        for (change, payload) in &line.queue {
            has_bytes += payload.len() as u64;
            has_objects += u64::from(matches!(
                change.step,
                Some(Step::HealObject(_) | Step::HealFile(_))
            ));
        }
        has_bytes + bytes <= most_bytes && has_objects + objects <= most_objects
    }
    fn report_waiting_for_space(&self) {
        let mut line = self.line.lock();
        line.waited += 1;
        if line.waited == WAITS {
            line.capacity = None;
        }
    }
    fn query_target(&self, ops: Vec<Op>) -> Result<Vec<data::Result>, TargetLost> {
        let mut line = self.event()?;
        let all = line.queue.len();
        self.drain(&mut line, all);
        let mut answers = Vec::new();
        for op in &ops {
            let answered = serve_query(&self.target, op).expect("the operation is a heal query");
            let failed = answered.errno != 0;
            answers.push(answered);
            if failed {
                break;
            }
        }
        drop(line);
        drop(self.event()?);
        Ok(answers)
    }
    fn sync_target(&self, up_to: u64) -> Result<(), TargetLost> {
        let mut line = self.event()?;
        let all = line.queue.len();
        self.drain(&mut line, all);
        assert!(up_to <= line.number);
        line.synced = self.target.tree.lock().clone();
        line.synced_number = line.number;
        let number = line.number;
        line.recent.confirm_sync(PARTNER, number);
        Ok(())
    }
    fn stopped(&self) -> bool {
        self.line.lock().stopped
    }
    fn report_caught_up(&self) {
        let mut line = self.line.lock();
        let all = line.queue.len();
        self.drain(&mut line, all);
        if self.heal_log.is_empty() && line.live_left == 0 {
            line.stopped = true;
        }
        if line.live_left > 0 {
            self.inject_live_changes(&mut line);
        }
    }
}

/// Returns a test gfid whose timestamp derives from `number`, which gives the comparison walk an
/// order.
pub fn gfid(number: u64) -> Gfid {
    Gfid {
        hi: number,
        lo: 0xf000 + number,
    }
}
