//! Explains to the administrator why and where a restore or clone has failed. Each remedy that it
//! names works while the job keeps mounts out.

use mortar_common::FsError;
use mortar_proto::registry::RestoreKind::{
    RestoreBeside, RestoreClaim, RestoreClone, RestoreInPlace, RestoreUnknown,
};
use mortar_proto::registry::RestoreState;

use super::{Walk, node_of};

impl Walk {
    /// Returns the path of a file that the job would have to replace, but that is in a split-brain
    /// conflict.
    fn find_conflict(&self) -> Result<Option<String>, FsError> {
        let top = match self.job.kind() {
            RestoreInPlace => Some(node_of(&self.job.to)?),
            RestoreBeside => self.live_top()?,
            RestoreClone | RestoreClaim | RestoreUnknown => None,
        };
        top.map_or(Ok(None), |it| self.target.find_conflict(it, &self.job.path))
    }

    /// Returns the message with which the job is refused if a file in its target is in a
    /// split-brain conflict, and otherwise `None`. It is for a job that has changed nothing yet.
    pub fn refuse_conflict(&mut self) -> Result<Option<String>, FsError> {
        let start = if self.job.stops_volume {
            "; the volume must run for that"
        } else {
            ""
        };
        Ok(self
            .find_conflict()?
            .map(|path| self.target.conflict_message(&path) + start))
    }

    /// Returns a message with the cause of the job's `error` and its remedy, or `None` if the error
    /// has nothing to do with the job's files.
    pub fn explain(&self, error: FsError) -> Option<String> {
        let subject = &self.subject;
        let is_ending = self.job.state() == RestoreState::RestoreEnding;
        let force = if self.job.is_aborted || is_ending {
            " force"
        } else {
            ""
        };
        let abort = format!("run 'mortar snapshot abort {}{force}'", self.target.name);
        Some(match error {
            FsError::NoSpace if self.job.stops_volume => {
                format!("a disk is full, at {subject}: delete other snapshots, or {abort}")
            }
            FsError::NoSpace => format!(
                "a disk is full, at {subject}: delete other snapshots, or files outside {} that \
                 are in none, or {abort}",
                self.job.path
            ),
            FsError::Io => match self.find_conflict() {
                Ok(Some(path)) if self.job.excludes_clients() => format!(
                    "{path} is in a split-brain conflict, which cannot be resolved while the job \
                     runs: {abort}, resolve it, and restore again"
                ),
                Ok(Some(path)) => self.target.conflict_message(&path),
                Ok(None) | Err(_) => format!(
                    "{subject} is unreadable, in the volume or in the snapshot: bring all \
                     replicas in sync (see 'mortar doctor'), or {abort}"
                ),
            },
            FsError::CrossDevice => format!(
                "{subject} has been given a quota, or its quota is being scanned: remove that \
                 quota or wait for the scan, or {abort}"
            ),
            FsError::NotEmpty | FsError::Exists => {
                format!("a program keeps changing {subject}: stop it, or {abort}")
            }
            FsError::Stale | FsError::NotFound => format!(
                "{subject} or a directory above it has been removed: if this lasts, {abort}, and \
                 begin again"
            ),
            FsError::TooBig => format!(
                "the xattrs of {subject} are too large for the volume's bricks: {abort}, and \
                 copy the files from .snaps"
            ),
            FsError::FileTooLarge
            | FsError::NameTooLong
            | FsError::TooManyLinks
            | FsError::NotPermitted
            | FsError::NotSupported => format!(
                "the volume cannot store {subject} ({error}): {abort}, and copy the files from \
                 .snaps"
            ),
            _ => return None,
        })
    }
}
