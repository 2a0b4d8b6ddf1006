//! A workload of processes that take turns with a lock, and write to several files under it. When
//! their client is evicted, they keep their descriptors and go on writing.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::holder_process::{HolderProcess, LOCKED, RECORD_BYTES, SECOND};
use super::{Workload, list_long, parse_records, token};
use crate::faults::clients::{MountRoot, WorkerContext};
use crate::faults::history::{Access, ClientId, Guard, Hold, Lock, Op, OpResult, Token};
use crate::faults::holds::{GUARDS, Stage};

/// The id of the first guard's workload. The others follow.
const WORKLOAD_ID: u8 = 0x10;
const ACCESSES: [Access; 4] = [
    Access::Locked,
    Access::SecondOpen,
    Access::SecondByPath,
    Access::Private,
];
/// Range of the delay between two holds, in ms.
const BETWEEN_HOLDS_MS: (u64, u64) = (200, 900);
/// Range of the delay between two writes while the lock is kept for an eviction, in ms.
const KEPT_PACE_MS: (u64, u64) = (40, 200);

/// What a holder does while its client is evicted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Habit {
    /// Nothing. Afterwards a lookup is the first use of its files.
    Idle,
    /// It keeps writing, so a write blocks.
    Busy,
    /// It keeps writing, but not to the locked file, which would reveal that the lock is lost.
    AvoidsLockedFile,
}

struct Holder {
    guard: Guard,
    /// Started by the worker's thread, so that it inherits no descriptor of another workload.
    process: Option<HolderProcess>,
    tokens_issued: u64,
}

pub(super) fn workloads() -> impl Iterator<Item = Box<dyn Workload>> {
    guards().map(|guard| -> Box<dyn Workload> {
        Box::new(Holder {
            guard,
            process: None,
            tokens_issued: 0,
        })
    })
}

fn guards() -> impl Iterator<Item = Guard> {
    (0..GUARDS).map(Guard)
}

fn directory_of(round: &Path, guard: Guard) -> PathBuf {
    round.join(format!("guard{}", guard.0))
}

fn private_file(client: ClientId) -> String {
    format!("private{}", client.0)
}

pub(super) fn prepare(round: &Path) {
    for directory in guards().map(|guard| directory_of(round, guard)) {
        fs::create_dir(&directory).expect("create a guard's directory");
        for name in [
            LOCKED,
            SECOND,
            &private_file(ClientId(0)),
            &private_file(ClientId(1)),
        ] {
            File::create_new(directory.join(name)).expect("create a guarded file");
        }
    }
}

pub(super) fn read_all(context: &WorkerContext, root: &MountRoot) {
    for guard in guards() {
        let directory = directory_of(&root.path.join(&context.directory), guard);
        for (op, name) in [
            (Op::ReadLocked(guard), LOCKED),
            (Op::ReadSecond(guard), SECOND),
        ] {
            context.run(op, || {
                let records = parse_records(&fs::read(directory.join(name))?, RECORD_BYTES);
                Ok(records.map_or_else(OpResult::Torn, OpResult::Records))
            });
        }
    }
}

impl Holder {
    fn next(&mut self, context: &WorkerContext) -> Token {
        self.tokens_issued += 1;
        token(
            context.client.id,
            WORKLOAD_ID + self.guard.0,
            self.tokens_issued,
        )
    }

    fn process(&mut self) -> &mut HolderProcess {
        self.process.get_or_insert_with(HolderProcess::start)
    }

    /// Writes one record, and returns whether that succeeded.
    fn write(&mut self, context: &WorkerContext, hold: Hold, access: Access) -> bool {
        let record = self.next(context);
        let written = context.record(Op::Guarded(hold, access, record), || {
            self.process()
                .write(access, record)
                .map(|()| OpResult::Done)
        });
        written.is_some()
    }

    /// Keeps the lock until the client has been evicted and has recovered.
    fn hold_through_eviction(&mut self, context: &mut WorkerContext, hold: Hold, directory: &Path) {
        // Each kind of lock has an idle holder.
        let habit = match self.guard.0 {
            0 | 1 => Habit::Idle,
            _ => [Habit::Busy, Habit::AvoidsLockedFile][context.random.below(2)],
        };
        let client = Arc::clone(&context.client);
        let kept = client.holds.keep();
        let mut has_listed = false;
        while !context.is_stopped() {
            context.rest(KEPT_PACE_MS, |_| false);
            match client.holds.stage() {
                Stage::Away if habit == Habit::Idle => continue,
                Stage::Away => {}
                Stage::Returned if has_listed => {}
                Stage::Returned => {
                    list_long(context, directory);
                    has_listed = true;
                }
                Stage::Recovered | Stage::Normal => break,
            }
            let first = usize::from(habit == Habit::AvoidsLockedFile);
            let access = ACCESSES[first + context.random.below(ACCESSES.len() - first)];
            self.write(context, hold, access);
        }
        list_long(context, directory);
        for access in ACCESSES.into_iter().rev() {
            self.write(context, hold, access);
        }
        self.process().release();
        drop(kept);
    }
}

impl Workload for Holder {
    fn step(&mut self, context: &mut WorkerContext, root: &MountRoot) {
        let directory = directory_of(&root.path.join(&context.directory), self.guard);
        let private = directory.join(private_file(context.client.id));
        let lock = [Lock::Flock, Lock::Fcntl][usize::from(self.guard.0 % 2)];
        let hold = Hold(self.guard, self.next(context));
        let acquired = context.record(Op::Acquire(hold), || {
            self.process().acquire(lock, &private).map(OpResult::Number)
        });
        if acquired.is_some() {
            let is_held = self.write(context, hold, Access::Locked);
            if is_held {
                context.client.holds.count_write(self.guard);
            }
            // After a failure too: the process must then be fenced.
            for _ in 0..context.random.between(1, 3) {
                let access = ACCESSES[context.random.below(ACCESSES.len())];
                self.write(context, hold, access);
            }
            if is_held && context.client.holds.stage() == Stage::Away {
                return self.hold_through_eviction(context, hold, &directory);
            }
        }
        self.process().release();
        context.rest(BETWEEN_HOLDS_MS, |client| {
            client.holds.stage() == Stage::Away
        });
    }
}
