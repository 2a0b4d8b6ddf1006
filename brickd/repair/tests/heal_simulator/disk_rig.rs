//! A test rig with a source and a target brick on a real disk, and a healer between them.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use mortar_sys::{Mutex, MutexGuard};

use brickd_repair::heal::query::{file_type, if_exists};
use brickd_repair::heal::{
    DirtyRecords, HealControl, HealError, HealLog, HealPort, Healer, Key, Progress, TargetLost,
    Verdict, serve_query,
};
use brickd_store::brick::{Brick, BrickIdentity, HealSource, Reserve, Store};
use bytes::Bytes;
use mortar_common::{BrickId, Gfid, VolumeId};
use mortar_proto::data::change::Step;
use mortar_proto::data::{self, Change, HealObjectStep, Op, ReadDir, Time};
use xxhash_rust::xxh3::xxh3_64;

use super::changes::Random;
use super::generators::StepWithPayload;
use super::rig::{EPOCH, PARTNER, writer};

const BLOCK: usize = 4096;
/// Limit on the healer's port calls; no heal of a few objects needs this many.
const CALLS_MAX: usize = 20_000;

/// Supplies client changes during a heal. At every port call of the healer it is invoked with the
/// call count until it returns `None`.
pub type LiveChanges<'a> = dyn FnMut(usize) -> Option<StepWithPayload> + Send + 'a;

/// A source brick, a target brick and the target's heal log.
pub struct DiskRig {
    pub source: Arc<Brick>,
    target: Brick,
    heal_log: HealLog,
    number: u64,
    _dir: tempfile::TempDir,
}

/// The state of an object that is visible to applications.
#[derive(Debug, PartialEq)]
struct ObjectSnapshot {
    step: HealObjectStep,
    nlink: u32,
    /// A checksum of each block.
    content: Vec<u64>,
    names: Vec<(Bytes, Option<Gfid>)>,
}

fn open(dir: &Path, id: u64) -> Brick {
    let identity = BrickIdentity {
        volume: VolumeId([9; 16]),
        volume_name: "vol".to_owned(),
        brick: BrickId(id),
        set: 0,
    };
    let path = dir.join(id.to_string());
    Brick::initialize(&path, &identity, true).unwrap();
    Brick::open(&path, &identity, Reserve::default()).unwrap()
}

impl DiskRig {
    /// Creates two empty bricks in a temporary directory.
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let source = Arc::new(open(dir.path(), 1));
        let copy = open(dir.path(), PARTNER.0);
        let new_heal_log = HealLog::create(
            source.clone(),
            PARTNER,
            EPOCH,
            &writer(),
            DirtyRecords::new(),
        )
        .unwrap();
        DiskRig {
            source,
            target: copy,
            heal_log: new_heal_log,
            number: 0,
            _dir: dir,
        }
    }

    fn order(&mut self, step: Step, payload: &[u8]) -> Change {
        apply(&self.source, &mut self.number, step, payload)
    }

    /// Applies a change to both bricks, as if they were in sync.
    pub fn apply_to_both(&mut self, (step, payload): StepWithPayload) {
        let change = self.order(step, &payload);
        self.target.apply(&change, &payload).unwrap();
    }

    /// Applies a change to the source only and logs it as dirty, as if the target were offline.
    pub fn apply_while_offline(&mut self, (step, payload): StepWithPayload) {
        let change = self.order(step, &payload);
        self.heal_log.mark(&change).unwrap();
    }

    /// Runs a healer until the target is in sync, injecting the client changes from `live`.
    pub fn heal(&mut self, random: Random, live: &mut LiveChanges<'_>) {
        let line = Stream {
            number: self.number,
            queue: VecDeque::new(),
            random,
            calls: 0,
            live,
            stopped: false,
        };
        let port = Port {
            bricks: self,
            line: Mutex::new(line),
        };
        let (control, progress) = (HealControl::default(), Progress::new());
        let ended = Healer::new(&port, &control, &progress).run();
        assert!(matches!(ended, HealError::Stopped), "{ended}");
        self.number = port.line.into_inner().number;
    }

    /// Asserts that the objects `gfids` and the orphan lists are identical on both bricks.
    pub fn assert_equal(&self, gfids: &[Gfid]) {
        for gfid in gfids {
            let (ours, theirs) = (snapshot(&self.source, *gfid), snapshot(&self.target, *gfid));
            assert_eq!(ours, theirs, "{gfid} differs");
        }
        let orphans = |brick: &Brick| {
            let mut orphans = brick.orphans().unwrap();
            orphans.sort();
            orphans
        };
        assert_eq!(
            orphans(&self.source),
            orphans(&self.target),
            "orphans differ"
        );
    }
}

fn apply(source: &Brick, number: &mut u64, step: Step, payload: &[u8]) -> Change {
    *number += 1;
    let time = Time {
        secs: 1_600_000_000 + *number as i64,
        nanos: 5,
    };
    let change = Change {
        number: *number,
        time: Some(time),
        step: Some(step),
        ..Default::default()
    };
    source.apply(&change, payload).unwrap();
    change
}

fn snapshot(brick: &Brick, gfid: Gfid) -> Option<ObjectSnapshot> {
    let mut step = if_exists(brick.heal_object(gfid)).unwrap()?;
    step.xattrs.sort_by(|a, b| a.name.cmp(&b.name));
    let object = step.object.as_mut()?;
    let (nlink, file_type) = (object.nlink, file_type(object));
    object.blocks = 0;
    let (mut content, mut names) = (Vec::new(), Vec::new());
    if file_type == libc::S_IFREG {
        let mut bytes = Vec::new();
        brick.read(gfid, 0, u32::MAX >> 4, &mut bytes).unwrap();
        content.extend(bytes.chunks(BLOCK).map(xxh3_64));
    }
    if file_type == libc::S_IFDIR {
        object.size = 0;
        let page = ReadDir {
            gfid: Some(gfid),
            max_bytes: u32::MAX,
            ..Default::default()
        };
        let page = brick.read_dir(&page).unwrap();
        names.extend(
            page.entries
                .into_iter()
                .map(|entry| (entry.name, entry.gfid)),
        );
    }
    Some(ObjectSnapshot {
        step,
        nlink,
        content,
        names,
    })
}

/// The simulated replication stream from source to target during one heal.
struct Stream<'a> {
    number: u64,
    /// Changes sent but not yet applied on the target.
    queue: VecDeque<(Change, Vec<u8>)>,
    random: Random,
    calls: usize,
    live: &'a mut LiveChanges<'a>,
    stopped: bool,
}

struct Port<'a> {
    bricks: &'a DiskRig,
    line: Mutex<Stream<'a>>,
}

impl<'a> Port<'a> {
    /// Simulates activity between two healer steps: injects client changes and applies a random
    /// number of queued changes on the target.
    fn event(&self) -> MutexGuard<'_, Stream<'a>> {
        let mut line = self.line.lock();
        line.calls += 1;
        assert!(line.calls < CALLS_MAX, "the heal does not terminate");
        let calls = line.calls;
        while let Some((step, payload)) = (line.live)(calls) {
            let change = apply(&self.bricks.source, &mut line.number, step, &payload);
            if self.bricks.heal_log.route_change(&change).unwrap() == Verdict::Send {
                line.queue.push_back((change, payload));
            }
        }
        let queued = line.queue.len() as u64;
        let some = line.random.below(queued + 1);
        self.drain(&mut line, some as usize);
        line
    }

    /// Applies the first `count` queued changes on the target. A refused client change is logged as
    /// dirty.
    fn drain(&self, line: &mut Stream<'_>, count: usize) {
        for (change, payload) in line.queue.drain(..count) {
            let is_heal = change.time.is_none();
            match self.bricks.target.apply(&change, &payload) {
                Ok(()) => {}
                Err(error) if is_heal => panic!("the target refused a heal change: {error}"),
                Err(_) => self.bricks.heal_log.mark(&change).unwrap(),
            }
        }
    }

    fn drained(&self) -> MutexGuard<'_, Stream<'a>> {
        let mut line = self.event();
        let all = line.queue.len();
        self.drain(&mut line, all);
        line
    }
}

impl HealPort for Port<'_> {
    fn source(&self) -> &dyn HealSource {
        &*self.bricks.source
    }
    fn heal_log(&self) -> &HealLog {
        &self.bricks.heal_log
    }
    fn with_keys(&self, _: &[Key], work: &mut dyn FnMut()) -> Result<(), TargetLost> {
        drop(self.event());
        work();
        Ok(())
    }
    fn send(&self, step: Step, payload: Vec<u8>) -> Result<u64, TargetLost> {
        let mut line = self.line.lock();
        line.number += 1;
        let change = Change {
            number: line.number,
            step: Some(step),
            ..Default::default()
        };
        line.queue.push_back((change, payload));
        Ok(line.number)
    }
    fn wait_for_window(&self, _: u64) -> Result<(), TargetLost> {
        drop(self.event());
        Ok(())
    }
    fn try_reserve_space(&self, _: u64, _: u64) -> bool {
        true
    }
    fn report_waiting_for_space(&self) {
        unreachable!("the target never runs out of space");
    }
    fn query_target(&self, ops: Vec<Op>) -> Result<Vec<data::Result>, TargetLost> {
        let line = self.drained();
        let ask = |op| serve_query(&self.bricks.target, op).expect("the operation is a heal query");
        let mut answers: Vec<data::Result> = ops.iter().map(ask).collect();
        if let Some(failed) = answers.iter().position(|answer| answer.errno != 0) {
            answers.truncate(failed + 1);
        }
        drop(line);
        drop(self.event());
        Ok(answers)
    }
    fn sync_target(&self, _: u64) -> Result<(), TargetLost> {
        drop(self.drained());
        Ok(())
    }
    fn stopped(&self) -> bool {
        self.line.lock().stopped
    }
    fn report_caught_up(&self) {
        let mut line = self.drained();
        line.stopped = self.bricks.heal_log.is_empty();
    }
}
