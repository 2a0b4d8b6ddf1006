//! Fetches blocks from the other replicas for a repair, and judges how current their copies are.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use brickd_store::brick::{Donation, Donors, LastStop, Standing};
use brickd_store::steps::{Effect, has_effect};
use mortar_common::{BrickId, FsError, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{self, BlockState, FetchBlocks, Op, RawBlock, RawBlocks};
use mortar_sys::{is_planted, now_ms};
use prost::Message;

use super::Integrity;
use crate::Replica;
use crate::core::Role;
use crate::heal_tracker::Omission;
use crate::primary::replica_client::ReplicaClient;

/// A connection is closed after it has been unused for this long.
const IDLE_MS: u64 = 2_000;
/// A replica that is out of sync and has not replied is spared for this multiple of the time that
/// was wasted.
const BACKOFF_FACTOR: u64 = 8;
/// A quicker failure costs too little for that.
const SLOW_FAILURE: Duration = Duration::from_millis(200);

/// The connection to one other replica.
pub(super) struct Donor {
    client: Arc<ReplicaClient>,
    used_ms: u64,
    spared_until_ms: u64,
}

struct Partners(Weak<Replica>);

impl Donors for Partners {
    fn fetch(&self, gfid: Gfid, bytes: Range<u64>, least: Standing) -> Vec<Donation> {
        let Some(replica) = self.0.upgrade() else {
            return Vec::new();
        };
        let partners = replica.partner_bricks().into_iter();
        let donations =
            partners.filter_map(|it| replica.integrity().fetch_from(it, (gfid, &bytes), least));
        donations.collect()
    }
}

impl Integrity<'_> {
    /// Registers the other replicas as the sources from which this brick fetches intact data to
    /// repair its damaged blocks.
    pub(crate) fn connect_donors(self) {
        if let Some(digests) = self.replica.store.digests() {
            digests.set_donors(Arc::new(Partners(self.replica.this.clone())));
        }
    }

    /// Closes the idle connections to the replicas from which this brick has fetched blocks for
    /// repairs.
    pub(super) fn forget_idle_donors(self) {
        let is_needed = |it: &Donor| now_ms() < it.spared_until_ms.max(it.used_ms + IDLE_MS);
        let mut donors = self.state.donors.lock();
        let idle = Vec::from_iter(donors.extract_if(|_, it| !is_needed(it)));
        drop(donors);
        drop(idle);
    }

    /// Returns the local file blocks that another replica asks for in `request` to repair its own
    /// copy. The reply also tells how current this brick is. Fails if the brick does not support
    /// checksums or the read fails.
    pub(super) fn serve_blocks(self, request: &FetchBlocks) -> Result<data::Result, FsError> {
        let digests = self.replica.store.digests().ok_or(FsError::NotSupported)?;
        let range = request.offset..request.offset.saturating_add(request.len.into());
        let blocks = digests.raw_blocks(request.gfid.unwrap_or_default(), range);
        let blocks = blocks.map_err(|it| it.fs_error())?;
        let stored = self.replica.store.stored_state();
        let is_suspect =
            stored.copied || stored.emptied || self.replica.lock_core().is_rolled_back();
        let blocks = RawBlocks {
            incarnation: self.replica.setting.incarnation.0,
            entered: (!is_suspect).then(|| stored.last_entered()),
            synced: stored.synced,
            ..blocks
        };
        Ok(data::Result {
            ok: Some(Answer::Bytes(blocks.encode_to_vec().into())),
            ..data::Result::default()
        })
    }

    /// Returns whether all other replicas are in sync and reply that they have no checksum-verified
    /// copy of the block at `offset` in file `gfid`. Returns `false` if a replica does not reply or
    /// does not support the request, because it may still have the block.
    pub fn is_lost_everywhere(self, gfid: Gfid, offset: u64) -> bool {
        let is_verified = |it: &RawBlock| it.state() == BlockState::BlockVerified;
        self.replica.partner_bricks().into_iter().all(|brick| {
            let donation = self.fetch_from(brick, (gfid, &(offset..offset + 1)), Standing::Stale);
            let is_in_sync = self.in_sync_incarnation(brick).is_some();
            is_in_sync && donation.is_some_and(|it| !it.blocks.blocks.iter().any(is_verified))
        })
    }

    fn fetch_from(
        self,
        brick: BrickId,
        (gfid, bytes): (Gfid, &Range<u64>),
        least: Standing,
    ) -> Option<Donation> {
        let is_in_sync = self.in_sync_incarnation(brick).is_some();
        let omission = || self.replica.heal_tracker.omission(brick, gfid, bytes);
        let before = omission();
        let at_best = match (is_in_sync, &before) {
            (true, _) => Standing::InSync,
            (false, Some(_)) => Standing::Current,
            (false, None) => Standing::Stale,
        };
        if at_best < least {
            return None;
        }
        let blocks = self.query_blocks(brick, is_in_sync, (gfid, bytes))?;
        let standing = if self.in_sync_incarnation(brick) == Some(blocks.incarnation) {
            Standing::InSync
        } else if is_planted("trust-any-donor") {
            Standing::Current
        } else if before
            .and(omission())
            .is_none_or(|it| !self.proves_current(it, &blocks))
        {
            Standing::Stale
        } else if self.is_being_written(gfid) {
            Standing::InSync
        } else {
            Standing::Current
        };
        (standing >= least).then_some(Donation { standing, blocks })
    }

    /// Returns the incarnation (id of one run) of `brick`, or `None` unless `brick` is known to
    /// have every change that the local replica has.
    fn in_sync_incarnation(self, brick: BrickId) -> Option<u64> {
        let (role, epoch) = self.replica.role();
        let is_known = match role {
            Role::Recovering | Role::Primary | Role::Backup => true,
            Role::Syncing => epoch.primary == brick.0,
            Role::Starting | Role::Waiting(_) | Role::Out | Role::SplitBrain | Role::Stopped(_) => {
                false
            }
        };
        let member = epoch.in_sync.iter().find(|it| it.brick == brick.0);
        member.filter(|_| is_known).map(|it| it.incarnation)
    }

    /// Returns whether `blocks`, fetched from an out-of-sync replica, are proven to include every
    /// acknowledged change. `omission` is the evidence that the heal log for that replica lists no
    /// change to those blocks.
    fn proves_current(self, omission: Omission, blocks: &RawBlocks) -> bool {
        let has_lost_power = self
            .replica
            .store
            .digests()
            .is_some_and(|it| it.last_stop() == LastStop::PowerLoss);
        let has_lost_no_more =
            blocks.has_page_cache || has_lost_power || is_planted("trust-donor-after-power-loss");
        matches!(self.replica.role().0, Role::Primary | Role::Backup)
            && blocks.entered == Some(omission.evicted_from)
            && blocks.synced >= omission.synced
            && (omission.is_log_complete || has_lost_no_more)
    }

    /// Returns whether a change of the data of `gfid` is in flight. A heal target may apply it
    /// first.
    fn is_being_written(self, gfid: Gfid) -> bool {
        let complete = self.replica.lock_core().complete();
        let changes = self.replica.tail.above(complete);
        let mut steps = changes.iter().filter_map(|it| it.change.step.as_ref());
        steps.any(|step| {
            has_effect(
                step,
                |it| matches!(it, Effect::Writes(file, _) if *file == gfid),
            )
        })
    }

    fn query_blocks(
        self,
        brick: BrickId,
        is_in_sync: bool,
        (gfid, bytes): (Gfid, &Range<u64>),
    ) -> Option<RawBlocks> {
        let began = mortar_sys::now();
        let mut donors = self.state.donors.lock();
        let donor = donors.entry(brick).or_insert_with(|| Donor {
            client: Arc::new(ReplicaClient::new(self.replica, brick)),
            used_ms: 0,
            spared_until_ms: 0,
        });
        if !is_in_sync && now_ms() < donor.spared_until_ms {
            return None;
        }
        donor.used_ms = now_ms();
        let client = Arc::clone(&donor.client);
        drop(donors);
        let request = FetchBlocks {
            gfid: Some(gfid),
            offset: bytes.start,
            len: u32::try_from(bytes.end - bytes.start).ok()?,
        };
        let query = || {
            client.query(vec![Op {
                op: Some(OpKind::FetchBlocks(request)),
            }])
        };
        // The cached connection may be to an earlier incarnation.
        let replied = query().or_else(|lost| {
            if began.elapsed() < SLOW_FAILURE {
                query()
            } else {
                Err(lost)
            }
        });
        let Ok((mut results, _)) = replied else {
            let wasted = Some(began.elapsed()).filter(|it| *it >= SLOW_FAILURE)?;
            let spared_until_ms = now_ms() + BACKOFF_FACTOR * wasted.as_millis() as u64;
            let donor = Donor {
                client,
                used_ms: 0,
                spared_until_ms,
            };
            self.state.donors.lock().insert(brick, donor);
            return None;
        };
        match results.pop()?.ok? {
            Answer::Bytes(encoded) => RawBlocks::decode(encoded).ok(),
            _ => None,
        }
    }
}
