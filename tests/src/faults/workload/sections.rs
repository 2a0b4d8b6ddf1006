//! A workload of critical sections: each lock holder reads a value, writes a new one and unlocks.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FlockOperation, fcntl_lock, flock};

use super::{Workload, decode_token, encode_token, token};
use crate::faults::clients::{MountRoot, WorkerContext};
use crate::faults::history::{History, Lock, LockHold, Op, OpResult, Token};

const BYTES: usize = 64;
const WORKLOAD_ID: u8 = 4;
/// The initial content of the lock files.
const INITIAL_TOKEN: Token = Token(0);
/// Maximum delay between the read and the write, in ms.
const HOLD_MAX_MS: u64 = 8;

#[derive(Default)]
pub(super) struct Sections {
    done: u64,
}

pub(super) fn prepare(directory: &Path) {
    for lock in [Lock::Flock, Lock::Fcntl] {
        fs::write(
            directory.join(file_of(lock)),
            encode_token(INITIAL_TOKEN, BYTES),
        )
        .expect("create a lock file");
    }
}

fn file_of(lock: Lock) -> &'static str {
    match lock {
        Lock::Flock => "flock",
        Lock::Fcntl => "fcntl",
    }
}

/// Runs one critical section: locks `path`, reads its token, sleeps, writes the token `wrote` and
/// unlocks. The lock counts as held only until the write is acknowledged, since a client evicted
/// later has written nothing more.
fn run_critical_section(
    history: &History,
    path: &Path,
    lock: Lock,
    wrote: Token,
    delay: Duration,
) -> io::Result<OpResult> {
    let file = File::options().read(true).write(true).open(path)?;
    match lock {
        Lock::Flock => flock(&file, FlockOperation::LockExclusive)?,
        Lock::Fcntl => fcntl_lock(&file, FlockOperation::LockExclusive)?,
    }
    let since = history.now();
    let mut bytes = [0; BYTES];
    file.read_exact_at(&mut bytes, 0)?;
    let read = match decode_token(&bytes) {
        OpResult::Token(read) => read,
        other => return Ok(other),
    };
    std::thread::sleep(delay);
    file.write_all_at(&encode_token(wrote, BYTES), 0)?;
    let until = history.now();
    // If the unlock fails, closing the file releases the lock.
    let _ = match lock {
        Lock::Flock => flock(&file, FlockOperation::Unlock),
        Lock::Fcntl => fcntl_lock(&file, FlockOperation::Unlock),
    };
    Ok(OpResult::Section(LockHold { since, until, read }))
}

impl Workload for Sections {
    fn step(&mut self, context: &mut WorkerContext, root: &MountRoot) {
        let lock = if context.random.chance(50) {
            Lock::Flock
        } else {
            Lock::Fcntl
        };
        let path = root.path.join(&context.directory).join(file_of(lock));
        self.done += 1;
        let wrote = token(context.client.id, WORKLOAD_ID, self.done);
        let delay = Duration::from_millis(context.random.between(0, HOLD_MAX_MS));
        context.run(Op::CriticalSection(lock, wrote), || {
            run_critical_section(&context.history, &path, lock, wrote, delay)
        });
    }
}
