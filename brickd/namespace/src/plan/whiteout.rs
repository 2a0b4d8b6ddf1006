//! The whiteout device that `RENAME_WHITEOUT` leaves at the old name, for overlayfs.

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{CreateStep, Rename, RenameMode, RenameStep};

use super::context::{METADATA_BYTES, WHITEOUT_OBJECTS};
use super::{Context, PlanError, Planned};

/// A whiteout that a rename will create. It is always stored in its directory's replica set.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Whiteout {
    pub gfid: Gfid,
    pub parent: Gfid,
    pub uid: u32,
    pub gid: u32,
    /// That of the parent. A rename intent does not store it.
    pub project: u32,
}

impl Whiteout {
    /// Validates and returns the whiteout (`RENAME_WHITEOUT`) that the rename `op` leaves at its
    /// old name in `parent`. Returns `None` if it leaves none.
    pub fn of(op: &Rename, parent: Gfid, context: &Context<'_>) -> Result<Option<Self>, PlanError> {
        match op.how() {
            RenameMode::RenameWhiteout | RenameMode::RenameWhiteoutNoreplace => {}
            RenameMode::RenameReplace
            | RenameMode::RenameNoreplace
            | RenameMode::RenameExchange => return Ok(None),
        }
        let gfid = op.whiteout.ok_or(FsError::Invalid)?;
        context.check_new_gfid((gfid, 0), parent, &op.from_name)?;
        context.check_space(METADATA_BYTES, WHITEOUT_OBJECTS)?;
        let directory = context.directory(parent)?;
        Ok(Some(Whiteout {
            gfid,
            parent,
            uid: context.caller.uid,
            gid: directory.group_of_child(context.caller),
            project: directory.project,
        }))
    }

    /// Makes the rename `step` create this whiteout.
    pub fn add_to(&self, step: &mut RenameStep) {
        step.how = RenameMode::RenameWhiteout.into();
        step.whiteout = Some(self.gfid);
        step.whiteout_project = self.project;
        (step.whiteout_uid, step.whiteout_gid) = (self.uid, self.gid);
    }

    /// Returns a step of its own that creates this whiteout as `name`.
    pub fn create_step(&self, name: &Bytes) -> Step {
        Step::Create(CreateStep {
            parent: Some(self.parent),
            name: name.clone(),
            gfid: Some(self.gfid),
            mode: libc::S_IFCHR,
            uid: self.uid,
            gid: self.gid,
            project: self.project,
            ..CreateStep::default()
        })
    }
}

impl Planned {
    /// Adds the disk space of `whiteout`, if there is one, to the space that this planned rename
    /// uses.
    pub(super) fn using_space_of(self: Box<Self>, whiteout: Option<&Whiteout>) -> Box<Self> {
        match whiteout {
            Some(_) => self
                .using_bytes(METADATA_BYTES)
                .using_inodes(WHITEOUT_OBJECTS),
            None => self,
        }
    }
}
