//! A replica's part in the verification of its brick: it turns the checksums on, ends the doubt
//! after an unclean stop, and finds the replicas that can make up for damage.

mod directories;
mod donors;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use brickd_options::Bitrot;
use brickd_store::brick::{BrickDigests, BrickError, Checksumming, Redundancy};
use mortar_common::{BrickId, Gfid};
use mortar_proto::control::{ChecksumState, Coverage};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, CoverStage, Op};
use mortar_proto::registry::Epoch;
use mortar_sys::{Mutex, is_planted};

use crate::Replica;
use crate::core::Role;

/// A replica that is in doubt waits this long for the others to be in sync. Until then it would
/// adopt damage that they could repair.
const DONOR_WAIT: Duration = Duration::from_secs(600);
/// A disk on which more files, or more unreadable blocks, have needed a repair since the brick
/// started counts as failed.
pub(crate) const REPAIRED_FILES_MAX: u64 = 512;

/// How an incarnation first came in sync.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Arrival {
    #[default]
    NotYet,
    BeingHealed,
    Healed,
    /// With its disk as the last stop had left it.
    Unhealed,
}

/// A replica's state for the verification and repair of its brick.
#[derive(Default)]
pub(crate) struct IntegrityState {
    arrival: Mutex<Arrival>,
    donors: Mutex<HashMap<BrickId, donors::Donor>>,
    /// Whether `features.bitrot` is off.
    is_disabled: AtomicBool,
    is_settling: AtomicBool,
    is_repairing: AtomicBool,
    is_forgetting_adoptions: AtomicBool,
    /// Set while the replica decides whether to leave its set because of a damaged directory.
    may_leave: AtomicBool,
}

/// The part of a replica that maintains the brick's checksums, and gets repairs from the other
/// replicas.
#[derive(Clone, Copy)]
pub struct Integrity<'a> {
    replica: &'a Replica,
    state: &'a IntegrityState,
}

impl Replica {
    /// Returns the part of this replica that maintains the brick's checksums, and gets repairs from
    /// the other replicas.
    pub fn integrity(&self) -> Integrity<'_> {
        Integrity {
            replica: self,
            state: &self.integrity_state,
        }
    }
}

impl Integrity<'_> {
    /// Turns the maintenance of data checksums on this brick on or off (`features.bitrot`).
    pub fn set_bitrot(self, wanted: Bitrot) {
        let Some(digests) = self.replica.store.digests() else {
            return;
        };
        self.state
            .is_disabled
            .store(wanted == Bitrot::Off, Ordering::Relaxed);
        digests.set_checksumming(match wanted {
            Bitrot::On => Checksumming::On,
            Bitrot::Off => Checksumming::Off,
        });
        if wanted == Bitrot::On && !self.replica.is_stopped() {
            self.tolerate_full_disk(digests.allow());
        }
    }

    /// Returns this brick's checksum status: how much data has checksums, the damage that they have
    /// detected, and the scrub progress.
    pub fn checksum_state(self) -> ChecksumState {
        let scrub = self
            .replica
            .scrubs()
            .latest()
            .filter(|_| self.replica.role().0 == Role::Primary);
        ChecksumState {
            scrubbed_objects: scrub.as_ref().map_or(0, |it| it.counts().0),
            differences: scrub.as_ref().map_or(0, |it| it.finding_count()),
            scrubbed_epoch: self.replica.scrubs().scrubbed_epoch(),
            is_scrubbing: scrub.is_some_and(|it| !it.has_ended()),
            has_lost_and_found: self
                .replica
                .store
                .digests()
                .is_some_and(BrickDigests::has_lost_and_found),
            may_lack_objects: self
                .replica
                .store
                .digests()
                .is_some_and(|it| it.has_adopted_names(Gfid::ROOT).unwrap_or(true)),
            damaged_objects: self.replica.damaged_files().count(),
            ..self
                .replica
                .store
                .digests()
                .map(BrickDigests::state)
                .unwrap_or_default()
        }
    }

    /// Returns whether the brick has checksums for `range` of the file `gfid`, so that the range
    /// can be verified without another replica.
    pub fn covers(self, gfid: Gfid, range: &Range<u64>) -> bool {
        let digests = self.replica.store.digests();
        digests.is_some_and(|it| it.covers(gfid, range))
    }

    /// Returns whether the administrator has turned the checksums off.
    pub(crate) fn is_disabled(self) -> bool {
        self.state.is_disabled.load(Ordering::Relaxed)
    }

    /// Returns whether all files on the brick are protected by checksums.
    pub fn is_fully_covered(self) -> bool {
        let digests = self.replica.store.digests();
        digests.is_some_and(|it| it.state().coverage() == Coverage::Complete)
    }

    /// Answers `op` if it is a request from a replica that has found damage on its own brick: a
    /// fetch of blocks, or a verification of a directory. Returns `None` for any other operation.
    pub(crate) fn serve_repair(self, op: &Op) -> Option<data::Result> {
        let served = match op.op.as_ref()? {
            OpKind::FetchBlocks(request) => self.serve_blocks(request),
            OpKind::Cover(step) if step.stage() == CoverStage::CoverVerify => {
                self.vouch_for_directory(step.gfid.unwrap_or_default())
            }
            _ => return None,
        };
        Some(served.unwrap_or_else(brickd_namespace::plan::error_reply))
    }

    /// Enables the verification of directory checksums if this replica is in sync, and disables it
    /// otherwise. Call it with the new `role` at each role change. Also records whether the replica
    /// needed a heal to get in sync.
    pub(crate) fn adapt_verification(self, role: &Role) {
        let mut arrival = self.state.arrival.lock();
        *arrival = match (*arrival, role) {
            (Arrival::NotYet, Role::Syncing) => Arrival::BeingHealed,
            (Arrival::BeingHealed, Role::Backup) => Arrival::Healed,
            (Arrival::NotYet, Role::Backup)
            | (Arrival::NotYet | Arrival::BeingHealed, Role::Recovering | Role::Primary) => {
                Arrival::Unhealed
            }
            (unchanged, _) => unchanged,
        };
        // A call for an earlier role may come late.
        let is_in_sync = matches!(
            self.replica.role().0,
            Role::Recovering | Role::Primary | Role::Backup
        );
        if let Some(digests) = self.replica.store.digests() {
            digests.verify_directories(is_in_sync);
        }
    }

    /// Tells the brick whether `epoch` lists all replicas of the set as in sync.
    pub(crate) fn report_redundancy(self, epoch: &Epoch) {
        let redundancy = match epoch.in_sync.len() >= self.replica.ports.bricks().len() {
            true => Redundancy::Full,
            false => Redundancy::Degraded,
        };
        if let Some(digests) = self.replica.store.digests() {
            digests.set_redundancy(redundancy);
        }
    }

    /// Starts pending background work: the verification of checksums after an unclean stop, and the
    /// repair of damaged files and directories. Takes the brick offline if it has needed too many
    /// repairs and another replica is in sync. Runs every second.
    pub(crate) fn maintain(self) {
        self.forget_idle_donors();
        // Before it has a role, a replica knows only the epoch of its last stop.
        let (role, epoch) = self.replica.role();
        if !matches!(role, Role::Starting | Role::Waiting(_)) {
            self.report_redundancy(&epoch);
        }
        let Some(digests) = self.replica.store.digests().filter(|_| self.serves()) else {
            return;
        };
        if digests.is_in_doubt() {
            self.run_alone(|it| &it.is_settling, |it, digests| it.settle_doubt(digests));
        }
        if digests.has_obsolete_adoptions() {
            self.run_alone(
                |it| &it.is_forgetting_adoptions,
                |it, digests| it.tolerate_full_disk(digests.forget_adoptions()),
            );
        }
        if digests.has_queued_repairs() {
            self.run_alone(
                |it| &it.is_repairing,
                |it, digests| it.retry_repairs(digests),
            );
        }
        if !digests.damaged_directories().is_empty() && self.has_turn() {
            self.run_alone(
                |it| &it.may_leave,
                |it, digests| it.yield_to_intact_directory(digests),
            );
        }
        let state = digests.state();
        if state.repaired_files.max(state.unreadable_blocks) > REPAIRED_FILES_MAX
            && self.replica.role().1.in_sync.len() > 1
        {
            self.replica.disk_failed(&too_many_repairs());
        }
    }

    fn serves(self) -> bool {
        !self.replica.is_stopped() && matches!(self.replica.role().0, Role::Primary | Role::Backup)
    }

    /// Runs `work` in the background, unless an earlier run is still active. `flag` selects the
    /// flag that is set while `work` runs.
    fn run_alone(
        self,
        flag: fn(&IntegrityState) -> &AtomicBool,
        work: fn(Integrity<'_>, BrickDigests<'_>),
    ) {
        if flag(self.state).swap(true, Ordering::SeqCst) {
            return;
        }
        self.replica.in_background(move |replica| {
            if let Some(digests) = replica.store.digests() {
                work(replica.integrity(), digests);
            }
            flag(&replica.integrity_state).store(false, Ordering::SeqCst);
        });
    }

    /// Retries the repair of lost blocks. If a block's checksum is damaged, a donor must prove that
    /// it has applied the same changes, which it cannot after an unclean stop. A primary then holds
    /// off the file's changes, and copies the block from an in-sync replica.
    fn retry_repairs(self, digests: BrickDigests<'_>) {
        let rewrite = |gfid, range| {
            let (role, epoch) = self.replica.role();
            if role == Role::Primary
                && epoch.in_sync.len() > 1
                && !is_planted("retry-repairs-only-from-donors")
                && let Err(failure) = self.replica.scrubs().read_and_repair(gfid, range)
            {
                tracing::debug!(%failure, %gfid, "cannot rewrite lost blocks; will retry");
            }
        };
        digests.retry_repairs(&rewrite, &|| self.serves());
    }

    fn settle_doubt(self, digests: BrickDigests<'_>) {
        if *self.state.arrival.lock() == Arrival::Healed || is_planted("end-doubt-unread") {
            self.tolerate_full_disk(digests.end_doubt_after_heal());
        }
        if digests.is_in_doubt()
            && (self.replica.is_fully_replicated() || self.replica.uptime() >= DONOR_WAIT)
        {
            self.tolerate_full_disk(digests.settle_doubt(&|| self.serves()));
        }
    }

    /// Handles the `outcome` of background work on checksums: a disk failure takes the brick
    /// offline. Other errors, such as a lack of space or descriptors, are only logged, because the
    /// work is repeated later.
    fn tolerate_full_disk(self, outcome: Result<(), BrickError>) {
        match outcome {
            Err(failure @ BrickError::Disk { .. })
                if !matches!(self.replica.role().0, Role::Stopped(_)) =>
            {
                self.replica.disk_failed(&failure)
            }
            Err(failure) => {
                tracing::debug!(
                    %failure,
                    "background checksum work on the brick failed; it will be retried later"
                )
            }
            Ok(()) => {}
        }
    }
}

pub(crate) fn too_many_repairs() -> BrickError {
    BrickError::Disk {
        what: format!(
            "more than {REPAIRED_FILES_MAX} files or unreadable blocks of this brick have needed a repair since it started"
        ),
        source: std::io::Error::from_raw_os_error(libc::EIO),
    }
}
