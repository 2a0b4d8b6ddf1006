//! Plans the tagging of objects with a quota's project, and keeps renames and links within a project.
//!
//! The tag of a removed quota stays on its objects, and counts as no tag. That of an inner quota counts
//! as its heir's, until a scan has replaced it.

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, ProjectId};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op;
use mortar_proto::data::{
    Arrive, FsyncStep, Link, Object, Rename, RenameMode, SetAttrStep, SetProject, SplitBrainWork,
    Usage,
};
use mortar_proto::registry::{Quota, QuotaState};

use super::context::{METADATA_BYTES, check_name, gfid_of};
use super::cross_set::remote::{Dentry, is_internal};
use super::{Context, PlanError, Planned, Prerequisite, RemoteObject, RemoteRequest};

pub(super) fn set_project(
    op: &SetProject,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    let object = context.object(gfid)?;
    // Until this primary knows the quota, it would let tagged objects leave.
    let quotas = context
        .quotas
        .as_ref()
        .filter(|it| it.projects.contains_key(&op.project));
    let must_tag = op.is_foreign || quotas.ok_or(FsError::Again)?.must_tag(op.project, &object);
    let is_outdated = op.expected.is_some_and(|it| it != object.project);
    Ok(match is_outdated || !must_tag {
        true => Planned::nothing(vec![gfid]),
        false => {
            // The longer xattr may no longer fit into the inode.
            context.check_space(METADATA_BYTES, 0)?;
            Planned::disk(tag_step(gfid, op.project), vec![gfid]).using_bytes(METADATA_BYTES)
        }
    })
}

pub(super) fn tag_step(gfid: Gfid, project: u32) -> Step {
    Step::Setattr(SetAttrStep {
        gfid: Some(gfid),
        project,
        ..SetAttrStep::default()
    })
}

pub(super) fn sync_bricks() -> Box<Planned> {
    // This gfid holds up no change of a user's object.
    let step = FsyncStep {
        gfid: Some(Gfid::POINTERS),
        data_only: false,
        whole_brick: true,
    };
    Planned::disk(Step::Fsync(step), Vec::new())
}

/// Returns the quota project that `planned`, the plan of `op`, charges and the usage that it adds,
/// or `None` if no quota limit applies.
///
/// Removals, merges and migrations are exempt. So is an `Update`, whose writes were acknowledged.
pub fn growth_of(
    op: &Op,
    planned: &Planned,
    context: &Context<'_>,
) -> Result<Option<(ProjectId, Usage)>, PlanError> {
    if !context.enforces_quotas() || matches!(op, Op::Update(_)) {
        return Ok(None);
    }
    // A rename between sets is committed before its whiteout is planned.
    if let Op::Rename(rename) = op
        && rename.whiteout.is_some()
        && context.destination_set(rename).is_none()
        && planned.step().is_some()
    {
        let parent = context.directory(context.gfid_or_previous(rename.from_parent)?)?;
        return Ok(Some((ProjectId(parent.project), Usage::of_file(0)))
            .filter(|_| planned.space_objects > 0 && planned.recorded_as.is_none()));
    }
    Ok(match (op, planned.step()) {
        (Op::Create(_) | Op::MakeAway(_), Some(Step::Create(step))) => {
            Some((ProjectId(step.project), Usage::of_file(0)))
        }
        _ => planned.extension,
    })
}

impl Planned {
    /// Records that the planned change makes `file` at least `size` bytes long, for quota
    /// accounting.
    pub(super) fn extending(mut self: Box<Self>, file: &Object, size: u64) -> Box<Self> {
        let growth = Usage::of_file(size).minus(Usage::of_file(file.size));
        self.extension = (growth.bytes > 0).then_some((ProjectId(file.project), growth));
        self
    }
}

impl Context<'_> {
    pub(super) fn quota(&self, project: u32) -> Option<&Quota> {
        self.quotas.as_ref()?.of_tag(project)
    }

    /// Returns whether an object that stores the quota id `tag` counts towards the quota `id`.
    pub(super) fn covers(&self, id: ProjectId, tag: u32) -> bool {
        self.quotas.as_ref().is_some_and(|it| it.covers(id.0, tag))
    }

    /// Returns the id of the enclosing quota if `object` is the directory of a nested quota, and
    /// otherwise `None`.
    fn outer_project(&self, object: Option<Gfid>) -> Option<u32> {
        let mut quotas = self.quotas.as_ref()?.projects.values();
        quotas
            .find(|it| it.parent != 0 && Some(it.root()) == object)
            .map(|it| it.parent)
    }

    /// Returns the id of the quota (project) that `object` counts towards, or 0 if it has no quota.
    pub(super) fn live_project(&self, object: &Object) -> u32 {
        self.quota(object.project).map_or(0, |it| it.id)
    }

    pub(super) fn has_byte_limit(&self, object: &Object) -> bool {
        let mut chain = self.quotas.iter().flat_map(|it| it.chain(object.project));
        self.enforces_quotas() && chain.any(|it| it.bytes.is_some())
    }

    fn enforces_quotas(&self) -> bool {
        self.quotas.is_some() && self.split == SplitBrainWork::None
    }

    /// Fails with EXDEV if the rename leaves or enters a project (a directory tree with a quota). A
    /// quota's own directory may move within its parent quota.
    pub(super) fn check_rename_project(&self, op: &Rename) -> Result<(), PlanError> {
        if !self.enforces_quotas() {
            return Ok(());
        }
        let (from, to) = (
            self.gfid_or_previous(op.from_parent)?,
            self.gfid_or_previous(op.to_parent)?,
        );
        if is_internal(from) || is_internal(to) || (from, &op.from_name) == (to, &op.to_name) {
            return Ok(());
        }
        check_name(from, &op.from_name)?;
        let project = self.live_project(&self.directory(from)?);
        let is_scanning = self
            .quota(project)
            .is_some_and(|it| it.state() == QuotaState::QuotaScanning);
        // Another set checks its own directory.
        if from != to && self.destination_set(op).is_none() {
            let destination = self.live_project(&self.directory(to)?);
            // An object may return to its project from `.split-brain` or a quarantine.
            let returns = || {
                let dentry = self.dentry(from, &op.from_name)?;
                // The scan of an inner quota may have listed the object, and would tag it outside.
                let awaits_scan = is_scanning && self.covers(ProjectId(destination), project);
                let has_tag = matches!(dentry, Dentry::Local(_, it) if destination != 0 && it.project == destination);
                Ok::<_, PlanError>(
                    has_tag && !awaits_scan
                        || self.outer_project(dentry.object()) == Some(destination),
                )
            };
            if project != destination && (op.how() == RenameMode::RenameExchange || !returns()?) {
                return Err(FsError::CrossDevice.into());
            }
        }
        if is_scanning {
            self.tag_before_rename(from, &op.from_name, project)?;
            if op.how() == RenameMode::RenameExchange && self.destination_set(op).is_none() {
                self.tag_before_rename(to, &op.to_name, project)?;
            }
        }
        Ok(())
    }

    /// Ensures that the entry `name` in `parent` has the quota tag `project` before it is renamed,
    /// or it could evade the scan that tags the tree. For an untagged local file, returns a
    /// `Prerequisite` error that tags it. Fails with EXDEV for an untagged directory or remote
    /// object.
    fn tag_before_rename(&self, parent: Gfid, name: &Bytes, project: u32) -> Result<(), PlanError> {
        let dentry = self.dentry(parent, name)?;
        // A rename with an intent may be committed already.
        if let Some(object) = dentry.object()
            && self.others.is_some()
            && self.rename_intent(object)?.is_some()
        {
            return Ok(());
        }
        let object = match &dentry {
            Dentry::Absent => return Ok(()),
            Dentry::Local(_, object) => *object,
            Dentry::Remote(at) => self.remote_attributes(RemoteRequest::stat(&at.pointer))?,
        };
        let must_tag = self
            .quotas
            .as_ref()
            .is_some_and(|it| it.must_tag(project, &object));
        // An object that returns to an inner quota keeps its tag.
        let is_inner = self.live_project(&object) != project
            && self.covers(ProjectId(project), object.project);
        match dentry {
            _ if !must_tag || is_inner => Ok(()),
            Dentry::Local(..) if !object.is_dir() => {
                self.check_space(METADATA_BYTES, 0)?;
                Err(Prerequisite::Local(vec![tag_step(gfid_of(&object)?, project)]).into())
            }
            Dentry::Absent | Dentry::Local(..) | Dentry::Remote(_) => {
                Err(FsError::CrossDevice.into())
            }
        }
    }

    /// Returns the quota project in which the destination directory of the cross-set rename `op`
    /// must be. That is normally the source directory's project. For an object that leaves
    /// `.split-brain` it is the object's own, and for the directory of a nested quota it is the
    /// enclosing one.
    pub(super) fn departing_project(&self, op: &Rename) -> Result<u32, PlanError> {
        let parent = op.from_parent.unwrap_or_default();
        let moved = op.gfid.filter(|_| op.how() != RenameMode::RenameExchange);
        let member = moved.filter(|_| parent == Gfid::SPLIT).unwrap_or(parent);
        let own = self.live_project(&self.store.object(member)?);
        Ok(self.outer_project(moved).unwrap_or(own))
    }

    /// If `op` resolves a split-brain by renaming the saved `version` over its file, returns a
    /// `Prerequisite` error that first gives the version the file's quota project. The quota may be
    /// newer than the conflict.
    pub(super) fn tag_winning_version(
        &self,
        op: &Rename,
        version: &Dentry,
    ) -> Result<(), PlanError> {
        let file = op.replaces.filter(|_| op.from_parent == Some(Gfid::SPLIT));
        let file = file.and_then(|it| self.store.object(it).ok());
        match (version, file.map(|it| self.live_project(&it))) {
            (Dentry::Local(gfid, object), Some(project))
                if project != 0 && project != object.project && !object.is_dir() =>
            {
                self.check_space(METADATA_BYTES, 0)?;
                Err(Prerequisite::Local(vec![tag_step(*gfid, project)]).into())
            }
            _ => Ok(()),
        }
    }

    /// Fails with EXDEV unless the destination directory of `op`, a rename from another replica
    /// set, is in the quota project that the source set requires.
    pub(super) fn check_arrival_project(&self, op: &Arrive) -> Result<(), PlanError> {
        if self.quotas.is_none() && op.project == 0 {
            return Ok(());
        }
        let directory = self.directory(self.gfid_or_previous(op.parent)?)?;
        match [directory.project, self.live_project(&directory)].contains(&op.project) {
            true => Ok(()),
            false => Err(FsError::CrossDevice.into()),
        }
    }

    /// Fails with EXDEV unless the file that `op` hard-links is in the same quota (project) as the
    /// destination `directory`. `local` holds the file's attributes if this replica set stores it.
    pub(super) fn check_link_project(
        &self,
        op: &Link,
        local: Option<Object>,
        directory: &Object,
    ) -> Result<(), PlanError> {
        if !self.enforces_quotas() || is_internal(gfid_of(directory)?) {
            return Ok(());
        }
        let remote = RemoteObject {
            object: self.gfid_or_previous(op.gfid)?,
            home: SetIndex::from_home(op.home),
        };
        let file = local.map_or_else(
            || self.remote_attributes(RemoteRequest::Stat(remote, Bytes::new())),
            Ok,
        )?;
        let project = self.live_project(&file);
        // The file of a removed inner quota must not get behind the cursor of its heir's scan.
        let evades_scan = self
            .quota(project)
            .is_some_and(|it| it.state() == QuotaState::QuotaScanning)
            && ![project, directory.project].contains(&file.project);
        match project == self.live_project(directory) && !evades_scan {
            true => Ok(()),
            false => Err(FsError::CrossDevice.into()),
        }
    }

    fn remote_attributes(&self, stat: RemoteRequest) -> Result<Object, PlanError> {
        Ok(*self
            .remote_reply(stat)?
            .objects
            .first()
            .ok_or(FsError::Io)?)
    }
}
