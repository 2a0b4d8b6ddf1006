//! Errors that abort a scrub or a repair.

use mortar_common::FsError;

use crate::brick::BrickError;
use crate::heal::TargetLost;
use crate::replica::primary::order::ChangeError;
use crate::split::merge::MergeError;

/// Why a scrub or a repair was aborted. `volume heal V full` restarts a scrub.
#[derive(Debug, thiserror::Error)]
pub enum ScrubError {
    /// The membership of the replica set changed, or a replica is unreachable.
    #[error("the replica set changed or a replica became unavailable")]
    Changed,
    /// An operation on the local brick failed.
    #[error(transparent)]
    Brick(BrickError),
    /// A replica returned EIO.
    #[error("a replica returned an I/O error")]
    Unreadable,
    /// The two versions of the file cannot be kept as a conflict.
    #[error("both versions can be kept only by a scrub of two replicas in replica set 0")]
    NoVersions,
    /// An operation on the volume returned an unexpected error.
    #[error("an operation on the volume failed: {0}")]
    Volume(#[from] FsError),
}

impl ScrubError {
    /// Converts an errno from another replica: EIO becomes `Unreadable`, and anything else
    /// `Changed`.
    pub(super) fn from_errno(errno: i32) -> Self {
        match errno {
            libc::EIO => ScrubError::Unreadable,
            _ => ScrubError::Changed,
        }
    }
}

impl From<BrickError> for ScrubError {
    fn from(error: BrickError) -> Self {
        match error {
            BrickError::Unreadable(_) => ScrubError::Unreadable,
            error => ScrubError::Brick(error),
        }
    }
}

impl From<TargetLost> for ScrubError {
    fn from(_: TargetLost) -> Self {
        ScrubError::Changed
    }
}

impl From<MergeError> for ScrubError {
    fn from(error: MergeError) -> Self {
        match error {
            MergeError::Survivor(error) => ScrubError::Volume(error),
            MergeError::LocalBrick(failure) => failure.into(),
            MergeError::Contended(_) => ScrubError::Changed,
        }
    }
}

impl From<ChangeError> for ScrubError {
    fn from(_: ChangeError) -> Self {
        ScrubError::Changed
    }
}
