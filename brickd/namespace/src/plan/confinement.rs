//! Confines a client to one quota, and the quotas within it.
//!
//! Requests name gfids, not paths, so every object in a request must have one of their tags. An object
//! in another replica set is covered by the rules for renames and links in [`super::project`].

use mortar_common::{FsError, Gfid, ProjectId};
use mortar_proto::data::Object;
use mortar_proto::data::op::Op;

use super::{Context, PlanError, is_internal};

impl Context<'_> {
    /// Fails with EACCES if `op` names an object outside the quota directory (project) to which the
    /// calling client is confined.
    pub(super) fn check_confinement(&self, op: &Op) -> Result<(), PlanError> {
        if self.confined_to == ProjectId::NONE {
            return Ok(());
        }
        let target = mortar_proto::routing_target(op).or(self.previous);
        match op {
            Op::Statfs(_) | Op::SessionOpen(_) | Op::SessionClose(_) | Op::Keepalive(_) => {
                return Ok(());
            }
            // The search checks its result.
            Op::Getattr(get) if get.search.is_some() => return Ok(()),
            // A file with links in two quotas has the tag of one. The tenant of the other must list and remove
            // its link, which the kernel does only with the attributes.
            Op::Getattr(get)
                if !get.for_open && target.is_some_and(|it| self.is_tagged_file(it)) =>
            {
                return Ok(());
            }
            // A directory move takes this lock while the volume admits old clients.
            Op::Setlock(_)
                if target == Some(Gfid::ROOT)
                    && self.others.is_some_and(|it| it.layout.admits_old_clients()) =>
            {
                return Ok(());
            }
            // The file may have been opened before the client was confined.
            Op::Release(_) | Op::ReleaseOwner(_) if target.is_some_and(|it| self.has_open(it)) => {
                return Ok(());
            }
            Op::Create(create) => self.check_inside_if_here(create.gfid)?,
            Op::Link(link) => self.check_inside_if_here(link.gfid.or(self.previous))?,
            Op::Rename(rename) => [rename.to_parent.or(self.previous), rename.whiteout]
                .into_iter()
                .try_for_each(|it| self.check_inside_if_here(it))?,
            Op::CopyRange(copy) => self.check_inside(self.gfid_or_previous(copy.from)?)?,
            Op::Lookup(_)
            | Op::Getattr(_)
            | Op::Readlink(_)
            | Op::Read(_)
            | Op::Readdir(_)
            | Op::Getxattr(_)
            | Op::Listxattr(_)
            | Op::Seek(_)
            | Op::Getlock(_)
            | Op::GetQuota(_)
            | Op::SnapshotRead(_)
            | Op::Unlink(_)
            | Op::Rmdir(_)
            | Op::Setattr(_)
            | Op::Write(_)
            | Op::Fallocate(_)
            | Op::Setxattr(_)
            | Op::Removexattr(_)
            | Op::Fsync(_)
            | Op::Open(_)
            | Op::Release(_)
            | Op::Setlock(_)
            | Op::ReleaseOwner(_) => {}
            Op::Delegate(it) if it.directory.is_none() => return Ok(()),
            // An update would bypass the limits, so a confined client gets no write lease or delegation.
            Op::Update(_)
            | Op::Delegate(_)
            | Op::SumRange(_)
            | Op::HealStat(_)
            | Op::Orphans(_)
            | Op::LeaveAway(_)
            | Op::AloneMarks(_)
            | Op::Touched(_)
            | Op::StoreSums(_)
            | Op::FetchBlocks(_)
            | Op::Cover(_)
            | Op::MergeEnd(_)
            | Op::MakeAway(_)
            | Op::Arrive(_)
            | Op::EndMove(_)
            | Op::TakeOver(_)
            | Op::Repoint(_)
            | Op::Migrate(_)
            | Op::SnapshotOrder(_)
            | Op::SetProject(_)
            | Op::SyncBricks(_)
            | Op::ListUsage(_) => return Err(FsError::Access.into()),
        }
        self.check_inside(target.ok_or(FsError::Invalid)?)
    }

    fn is_tagged_file(&self, gfid: Gfid) -> bool {
        !is_internal(gfid)
            && self
                .store
                .object(gfid)
                .is_ok_and(|it| it.project != 0 && !it.is_dir())
    }

    fn check_inside(&self, gfid: Gfid) -> Result<(), PlanError> {
        self.quota(self.confined_to.0).ok_or(FsError::Access)?;
        let is_inside = |it: Object| self.covers(self.confined_to, it.project);
        // The second read reports a missing or migrating object as any request would.
        match self.store.object(gfid).is_ok_and(is_inside) || is_inside(self.object(gfid)?) {
            true => Ok(()),
            false => Err(FsError::Access.into()),
        }
    }

    /// Fails with EACCES if `gfid` is an internal object, or is outside the quota to which the
    /// client is confined. An object that is not on this brick passes: it may be new, or in another
    /// replica set.
    fn check_inside_if_here(&self, gfid: Option<Gfid>) -> Result<(), PlanError> {
        let Some(gfid) = gfid else { return Ok(()) };
        match self.check_inside(gfid) {
            _ if gfid == Gfid::SPLIT || is_internal(gfid) => Err(FsError::Access.into()),
            Err(PlanError::Refused(FsError::Stale)) => Ok(()),
            checked => checked,
        }
    }
}
