//! Why a scrub or a repair ends early.

use mortar_common::FsError;

use crate::brick::BrickError;
use crate::heal::Gone;
use crate::replica::primary::order::NotDone;
use crate::split::merge::MergeError;

/// Why a comparison was cut off; it is asked for anew with `volume heal V full`.
#[derive(Debug, thiserror::Error)]
pub enum ScrubError {
    /// The set changed, or a copy is gone.
    #[error("the copies are not what they were")]
    Changed,
    /// A brick cannot be read.
    #[error(transparent)]
    Brick(BrickError),
    /// One of the copies has returned EIO.
    #[error("a copy cannot be read")]
    Unreadable,
    /// The file cannot become a conflict.
    #[error("only a scrub of two replicas in replica set 0 keeps versions")]
    NoVersions,
    /// The volume answers otherwise than it should.
    #[error("the volume answers: {0}")]
    Volume(#[from] FsError),
}

impl ScrubError {
    /// What another copy's refusal means.
    pub(super) fn of_errno(errno: i32) -> Self {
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

impl From<Gone> for ScrubError {
    fn from(_: Gone) -> Self {
        ScrubError::Changed
    }
}

impl From<MergeError> for ScrubError {
    fn from(error: MergeError) -> Self {
        match error {
            MergeError::Base(error) => ScrubError::Volume(error),
            MergeError::Side(failure) => failure.into(),
            MergeError::Restless(_) => ScrubError::Changed,
        }
    }
}

impl From<NotDone> for ScrubError {
    fn from(_: NotDone) -> Self {
        ScrubError::Changed
    }
}
