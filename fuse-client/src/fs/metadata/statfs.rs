//! STATFS.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mortar_client::session::{Call, Idempotency, WaitPolicy, is_unmounting};
use mortar_common::FsError;
use mortar_common::placement::SetIndex;
use mortar_proto::data::{
    Caller, GetQuota, Op, QuotaSpace, SiblingSpace, StatFs, StatFsOp, op, result,
};
use mortar_proto::quota::Resource;
use mortar_sys::Mutex;
use prost::Message;

use crate::cache::NodeId;
use crate::fs::{Fs, FsResult};

/// STATFS timeout per replica set in a distributed volume. After it, the set's last known figures
/// are used.
const STATFS_TIMEOUT: Duration = Duration::from_secs(1);

/// The last STATFS result of each replica set.
#[derive(Debug, Default)]
pub(in crate::fs) struct StatfsCache(Mutex<BTreeMap<SetIndex, StatFs>>);

impl Fs {
    /// Returns the volume's capacity and usage: the sum over all replica sets, each counted by its
    /// smallest replica. With several sets, one that does not reply contributes its last known
    /// figures, or nothing. Returns zeros to umount(8), which must not block.
    /// Under a quota, its limits replace the size.
    pub fn statfs(&self, caller: Caller, node: NodeId) -> FsResult<StatFs> {
        if is_unmounting(caller.pid) {
            // umount(8) only needs the file system type, which the kernel fills in.
            return Ok(StatFs::default());
        }
        let volume = self.statfs_of_volume(caller)?;
        Ok(self
            .quota_space(caller, node)
            .map_or(volume, |it| limit_statfs(volume, it)))
    }

    fn quota_space(&self, caller: Caller, node: NodeId) -> Option<QuotaSpace> {
        let gfid = self
            .inodes
            .gfid(node)
            .ok()
            .filter(|_| self.router.has_quotas())?;
        if self.router.layout().is_some() && self.session_of(gfid).ok()?.is_down() {
            return None;
        }
        match self
            .read_op(caller, op::Op::GetQuota(GetQuota { gfid: Some(gfid) }))
            .ok()?
            .0
            .ok?
        {
            result::Ok::Quota(space) => Some(space),
            _ => None,
        }
    }

    fn statfs_of_volume(&self, caller: Caller) -> FsResult<StatFs> {
        let sets = self.router.sets();
        if sets.len() < 2 {
            let (result, _, _) = self.read_op(caller, op::Op::Statfs(StatFsOp::default()))?;
            return statfs_from_result(result.ok);
        }
        let (mut answered, mut with_siblings) = (BTreeSet::new(), true);
        for set in sets.iter().copied() {
            if answered.contains(&set) {
                continue;
            }
            match self.query_space(caller, set, StatFsOp { with_siblings }) {
                Ok((_, siblings)) => answered.extend(siblings),
                // The disk of a sibling may hang.
                Err(FsError::TimedOut) if with_siblings => {
                    with_siblings = false;
                    if !self.statfs_cache.lock().contains_key(&set) {
                        let _ = self.statfs_of_set(caller, set);
                    }
                }
                Err(_) => {}
            }
        }
        let cache = self.statfs_cache.lock();
        let stats = sets.iter().filter_map(|it| cache.get(it).copied());
        stats.reduce(add_statfs).ok_or(FsError::TimedOut)
    }

    /// Queries the capacity and usage of one replica set, with a one-second timeout, and caches the
    /// result. Fails immediately if the set is known to be down.
    pub(in crate::fs) fn statfs_of_set(&self, caller: Caller, set: SetIndex) -> FsResult<StatFs> {
        Ok(self.query_space(caller, set, StatFsOp::default())?.0)
    }

    /// Like [`Fs::statfs_of_set`]. Also returns the sets on the same host whose figures it has cached.
    fn query_space(
        &self,
        caller: Caller,
        set: SetIndex,
        query: StatFsOp,
    ) -> FsResult<(StatFs, Vec<SetIndex>)> {
        let session = self.router.session_with(set)?;
        if session.is_down() {
            return Err(FsError::SetDown);
        }
        let call = Call::new(
            caller,
            vec![Op {
                op: Some(op::Op::Statfs(query)),
            }],
            Idempotency::Read,
        );
        let waiting = WaitPolicy::until(mortar_sys::now() + STATFS_TIMEOUT);
        let mut reply = session.call_with_policy(call, &waiting)?;
        let sizes = statfs_from_result(reply.take(0)?.ok)?;
        let siblings = SiblingSpace::decode(&reply.payload[..])
            .unwrap_or_default()
            .sets;
        let siblings = BTreeMap::from_iter(
            siblings
                .iter()
                .filter_map(|it| Some((SetIndex(it.set), it.space?))),
        );
        let mut cache = self.statfs_cache.lock();
        cache.extend(&siblings);
        cache.insert(set, sizes);
        Ok((sizes, siblings.into_keys().collect()))
    }
}

impl StatfsCache {
    fn lock(&self) -> mortar_sys::MutexGuard<'_, BTreeMap<SetIndex, StatFs>> {
        self.0.lock()
    }
}

fn statfs_from_result(ok: Option<result::Ok>) -> FsResult<StatFs> {
    match ok {
        Some(result::Ok::Statfs(sizes)) => Ok(sizes),
        _ => Err(FsError::Io),
    }
}

/// Adds two STATFS results, using the block size of the first.
fn add_statfs(one: StatFs, other: StatFs) -> StatFs {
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

/// Returns the statfs figures `sizes` with the limits and usage of `quota` in place of the
/// volume's. The available space is capped at that of the volume.
fn limit_statfs(mut sizes: StatFs, quota: QuotaSpace) -> StatFs {
    let (used, unit) = (quota.used.unwrap_or_default(), sizes.block_size.max(1));
    if let Some(bytes) = quota.bytes {
        (sizes.blocks, sizes.blocks_free) = (bytes / unit, bytes.saturating_sub(used.bytes) / unit);
        sizes.blocks_available = sizes.blocks_available.min(sizes.blocks_free);
    }
    let objects = used.of(Resource::Objects);
    sizes.files = quota
        .objects
        .unwrap_or(objects.saturating_add(sizes.files_free));
    sizes.files_free = sizes.files.saturating_sub(objects);
    sizes
}
