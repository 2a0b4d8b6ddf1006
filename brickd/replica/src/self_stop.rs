//! Remembers why a replica has taken itself offline, and decides when it may restart.

use brickd_store::brick::BrickError;
use mortar_sys::Mutex;

use crate::Replica;

/// A reason for which a replica fences itself and later restarts automatically.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SelfStopReason {
    /// The brick's disk was full.
    DiskFull,
    /// Files were deleted from the brick directory behind Mortar's back.
    MissingFiles,
    /// The file systems of only some replicas could store a change.
    Refusal,
}

impl SelfStopReason {
    /// Returns the reason for an automatic restart after `failure` has stopped a replica: a lack of
    /// resources (such as a full disk), or files missing from the brick. Returns `None` for any
    /// other failure, after which the replica does not restart by itself.
    pub(super) fn of(failure: &BrickError) -> Option<Self> {
        match failure {
            BrickError::Emptied(_) => Some(SelfStopReason::MissingFiles),
            failure => failure
                .is_out_of_resources()
                .then_some(SelfStopReason::DiskFull),
        }
    }
}

/// Why this replica has fenced itself, if it will restart automatically.
#[derive(Default)]
pub(super) struct SelfStop(Mutex<Option<SelfStopReason>>);

impl SelfStop {
    /// Records why this replica is taking itself offline. `None` rules out an automatic restart.
    pub(super) fn record(&self, reason: Option<SelfStopReason>) {
        *self.0.lock() = reason;
    }
}

impl Replica {
    /// Returns why this replica took itself offline, if that cause leads to an automatic restart.
    pub fn self_stop_reason(&self) -> Option<SelfStopReason> {
        *self.self_stop.0.lock()
    }

    /// Returns whether this replica, having taken itself offline, is ready to restart
    /// automatically. If the cause was a full disk, it is ready once space is free again. If the
    /// cause was a refusal or missing files, it is ready immediately. Returns `false` for any
    /// other cause, or if the replica has been shut down.
    pub fn can_restart(&self) -> bool {
        !self.is_stopped()
            && match self.self_stop_reason() {
                None => false,
                Some(SelfStopReason::DiskFull) => self.space().suffices_for_restart(),
                Some(SelfStopReason::MissingFiles | SelfStopReason::Refusal) => true,
            }
    }
}
