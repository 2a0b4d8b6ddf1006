//! A replica with a damaged directory leaves its set if another one verifies that directory, and is
//! healed. Taking single names from the other replica could apply half of a rename.

use std::sync::atomic::Ordering;

use brickd_store::brick::{BrickDigests, BrickError};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Cover, CoverStage, Op};

use super::Integrity;
use crate::core::Role;
use crate::primary::replica_client::ReplicaClient;

/// Each attempt is made in one of this many rounds, so that two replicas do not keep refusing each
/// other.
const ROUNDS_PER_ATTEMPT: u64 = 2;

/// What another replica says about a directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Opinion {
    Unverified,
    Unknown,
    Intact,
}

impl Integrity<'_> {
    /// Asks the other in-sync replicas about each directory that fails its checksum on this brick.
    /// If one has the directory intact, takes this brick offline for a full heal. If none has,
    /// marks the directory as unrepairable.
    pub(super) fn yield_to_intact_directory(self, digests: BrickDigests<'_>) {
        let clients = ReplicaClient::in_sync(self.replica, &self.replica.others_in_sync().1);
        for gfid in digests.damaged_directories().into_keys() {
            let opinions = clients.iter().map(|it| ask(it, gfid));
            match opinions.max().unwrap_or(Opinion::Unverified) {
                Opinion::Unverified => digests.give_up_directory(gfid),
                Opinion::Unknown => return,
                Opinion::Intact if mortar_sys::is_planted("keep-damaged-directory") => {
                    digests.give_up_directory(gfid)
                }
                Opinion::Intact if self.is_still_damaged(digests, gfid) => {
                    return self.replica.disk_failed(&digests.request_full_heal());
                }
                Opinion::Intact => {}
            }
        }
    }

    /// Returns whether this periodic check should handle the brick's directories that fail their
    /// checksum. Always `true` on the only in-sync replica; otherwise `true` with a probability of
    /// 1 in `ROUNDS_PER_ATTEMPT`.
    pub(super) fn has_turn(self) -> bool {
        self.replica.role().1.in_sync.len() == 1
            || mortar_sys::random_below(ROUNDS_PER_ATTEMPT) == 0
    }

    fn is_still_damaged(self, digests: BrickDigests<'_>, gfid: Gfid) -> bool {
        self.serves()
            && self.replica.role().1.in_sync.len() > 1
            && matches!(
                digests.check_directory(gfid),
                Err(BrickError::DamagedDirectory(..))
            )
    }

    /// Verifies the checksum of the local directory `gfid` for another replica, whose copy is
    /// damaged. On success, that replica can go offline to be healed. Fails with EIO on a mismatch.
    /// Fails with EAGAIN if this replica is out of sync or may go offline too, because one in-sync
    /// replica must remain.
    pub(super) fn vouch_for_directory(self, gfid: Gfid) -> Result<data::Result, FsError> {
        let digests = self.replica.store.digests().ok_or(FsError::NotSupported)?;
        let is_verified = digests.check_directory(gfid).map_err(|it| it.fs_error())?;
        let stays = !self.state.may_leave.load(Ordering::SeqCst)
            && matches!(self.replica.role().0, Role::Primary | Role::Backup);
        match (is_verified, stays) {
            (false, _) => Err(FsError::Io),
            (true, false) => Err(FsError::Again),
            (true, true) => Ok(data::Result::default()),
        }
    }
}

fn ask(client: &ReplicaClient, gfid: Gfid) -> Opinion {
    let request = Cover {
        stage: CoverStage::CoverVerify.into(),
        gfid: Some(gfid),
        ..Cover::default()
    };
    let replied = client.query(vec![Op {
        op: Some(OpKind::Cover(request)),
    }]);
    match replied
        .ok()
        .and_then(|mut it| it.0.pop())
        .map(|it| it.errno)
    {
        Some(0) => Opinion::Intact,
        Some(libc::EAGAIN) | None => Opinion::Unknown,
        Some(_) => Opinion::Unverified,
    }
}
