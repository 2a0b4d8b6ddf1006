//! STATFS.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use mortar_common::FsError;
use mortar_common::placement::SetIndex;
use mortar_proto::data::{Caller, Op, StatFs, StatFsOp, op, result};

use super::{Fs, FsResult};
use mortar_client::session::{Call, Effect, Waiting, is_unmounting};

/// STATFS timeout per replica set in a distributed volume. After it, the set's last known figures
/// are used.
const PATIENCE: Duration = Duration::from_secs(1);

/// The last STATFS result of each replica set.
#[derive(Debug, Default)]
pub(super) struct KnownSizes(Mutex<BTreeMap<SetIndex, StatFs>>);

impl Fs {
    /// Returns the volume's capacity and usage: the sum over all replica sets, each counted by its
    /// smallest replica.
    pub fn statfs(&self, caller: Caller) -> FsResult<StatFs> {
        if is_unmounting(caller.pid) {
            // umount(8) only needs the file system type, which the kernel fills in.
            return Ok(StatFs::default());
        }
        let sets = self.router.sets();
        if sets < 2 {
            let (result, _, _) = self.read_op(caller, op::Op::Statfs(StatFsOp {}))?;
            return sizes_in(result.ok);
        }
        let told = (0..sets).filter_map(|set| {
            let told = self.sizes_of(caller, SetIndex(set)).ok();
            told.or_else(|| self.sizes.lock().get(&SetIndex(set)).copied())
        });
        told.reduce(together).ok_or(FsError::TimedOut)
    }

    /// Queries the capacity and usage of one replica set, with a one-second timeout, and caches the
    /// result.
    pub(super) fn sizes_of(&self, caller: Caller, set: SetIndex) -> FsResult<StatFs> {
        let session = self.router.session_with(set)?;
        if session.is_down() {
            return Err(FsError::SetDown);
        }
        let call = Call::new(
            caller,
            vec![Op {
                op: Some(op::Op::Statfs(StatFsOp {})),
            }],
            Effect::Read,
        );
        let waiting = Waiting::until(Instant::now() + PATIENCE);
        let sizes = sizes_in(session.call_while(call, &waiting)?.take(0)?.ok)?;
        self.sizes.lock().insert(set, sizes);
        Ok(sizes)
    }
}

impl KnownSizes {
    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<SetIndex, StatFs>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn sizes_in(ok: Option<result::Ok>) -> FsResult<StatFs> {
    match ok {
        Some(result::Ok::Statfs(sizes)) => Ok(sizes),
        _ => Err(FsError::Io),
    }
}

/// Adds two STATFS results, using the block size of the first.
fn together(one: StatFs, other: StatFs) -> StatFs {
    let size = one.block_size.max(1);
    let blocks = |count: u64| count.saturating_mul(other.block_size) / size;
    StatFs {
        block_size: size,
        blocks: one.blocks.saturating_add(blocks(other.blocks)),
        blocks_free: one.blocks_free.saturating_add(blocks(other.blocks_free)),
        blocks_available: (one.blocks_available).saturating_add(blocks(other.blocks_available)),
        files: one.files.saturating_add(other.files),
        files_free: one.files_free.saturating_add(other.files_free),
        sharers: 0,
    }
}
