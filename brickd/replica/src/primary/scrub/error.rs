//! Errors that abort a scrub or a repair.

use brickd_repair::heal::TargetLost;
use brickd_repair::split_brain::merge::MergeError;
use brickd_store::brick::BrickError;
use mortar_common::FsError;

use crate::primary::order::ChangeError;

/// Why a scrub or a repair was aborted. `volume heal V full` restarts a scrub.
#[derive(Debug, thiserror::Error)]
pub enum ScrubError {
    /// The epoch changed, the scrub was superseded, or a request to a replica failed or timed out.
    #[error(
        "scrub or repair interrupted, for example by a membership change, a newer scrub, or a \
         failed or timed-out request to a replica"
    )]
    Changed,
    /// An operation on the local brick failed.
    #[error(transparent)]
    Brick(BrickError),
    /// A replica returned EIO.
    #[error("scrub or repair failed: a replica could not read the data from its disk (EIO)")]
    Unreadable,
    /// A file is not accepted, because the heal would overwrite a replica that may be intact.
    #[error(
        "cannot accept the damaged file as correct: a brick that may have it intact is not in \
         sync; start or replace that brick"
    )]
    Degraded,
    /// The two versions of the file cannot be kept as a conflict.
    #[error(
        "cannot save both versions of a mismatched file for the administrator to choose from (in \
         /.split-brain): this works only in a scrub of the root directory's replica set, with \
         exactly two in-sync replicas"
    )]
    NoVersions,
    /// Saving both versions of a file failed with this error.
    #[error(
        "scrub could not save both versions of a mismatched file for the administrator to \
        choose from (in /.split-brain): {0}"
    )]
    Volume(#[from] FsError),
}

impl ScrubError {
    /// Converts another replica's errno into a scrub error. EIO means that its data is unreadable
    /// (`Unreadable`); any other errno counts as an interruption of the scrub (`Changed`).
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
            BrickError::Unreadable(_) | BrickError::DamagedDirectory(..) => ScrubError::Unreadable,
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
