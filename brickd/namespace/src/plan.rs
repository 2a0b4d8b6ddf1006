//! The primary's planner: validates a client operation against the current state of the store and
//! turns it into a fully specified step, which replicas apply without deciding anything.
//!
//! [`plan`] runs while the operation holds its conflict keys ([`crate::keys`]), so the
//! current state includes every ordered change that could affect it. Planning has no side effects.
//! [`read()`] executes read-only operations. [`build_reply`] builds the reply once a step is applied,
//! and [`rebuild_reply`] builds it for a retransmitted request.
//!
//! The kernel checks the caller's permissions (`default_permissions`); the planner does not. Errors
//! have the same precedence as on ext4, with one addition: ESTALE if an object addressed by gfid no
//! longer exists or is not at the expected name. The kernel then looks up the path again and
//! retries the operation.

mod acl;
mod confinement;
mod context;
mod copy_range;
mod create;
mod cross_set;
mod delegation;
mod fallocate;
mod link;
mod lock;
mod orphans;
mod project;
mod read;
mod rename;
mod rename_exchange;
mod reply;
mod search;
mod session;
mod setattr;
mod space;
#[cfg(test)]
mod tests;
mod unlink;
mod update;
mod whiteout;
mod write;
mod xattr;

use std::sync::Arc;

use brickd_store::brick::Prospect;
use brickd_store::brick::store::{BrickError, Store};
use mortar_common::{FsError, Gfid, Pointer, ProjectId, SessionId};
use mortar_proto::OpClass;
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Caller, Object, Op, RenameMode, SplitBrainWork, Time, Usage, result};
use mortar_proto::registry::{Limits, Quotas};

use crate::Origin;
use crate::keys::{Keys, keys_of_all};
use crate::session_state::SessionAccess;

pub use copy_range::COPY_RANGE_BYTES_MAX;
pub use cross_set::detach::unseen_rename;
pub use cross_set::forwarding::{ForwardingAction, Redirect};
pub use cross_set::migrating::{Member, Migrations};
pub use cross_set::remote::{
    INTERNAL_DIR_MODE, OtherSets, Prerequisite, addresses_internal_object, hidden_pointer_removal,
    is_inter_set_op, is_internal, pointer_dir_of, read_pointer,
};
pub use cross_set::remote_request::{RemoteObject, RemoteRequest, RemoteResult};
pub use cross_set::rename_decision::Decision;
pub use cross_set::unnamed::LinkIntent;
pub use delegation::{default_acl_of, describe_batch, plan_logged};
pub use project::growth_of;
pub use read::{READ_BYTES_MAX, keys_to_repeat_under, read};
pub use reply::{build_reply, error_reply, rebuild_reply, returned_gfid};
pub use space::{ReserveUse, Space, min_statfs, per_set_share};

/// The reason why an operation could not be planned or executed.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// The operation fails, and the application receives this error.
    #[error(transparent)]
    Refused(#[from] FsError),
    /// The brick itself failed. This replica must be evicted so that the next primary can reply.
    #[error(transparent)]
    Brick(BrickError),
    /// Not a failure: planning can only finish after this prerequisite has been carried out.
    #[error(
        "the operation must wait for an internal step: a local metadata update, a request to \
        another replica set, or an unfinished rename"
    )]
    Prerequisite(Box<Prerequisite>),
    /// The operation must wait for the cutover of the migration with this id.
    #[error(
        "an object is migrating to another replica set, and migration {0} is not confirmed yet"
    )]
    Frozen(Gfid),
}

impl PlanError {
    /// Converts this error to an errno, for a caller that cannot retry or run a preparatory action.
    /// A `Prerequisite` becomes EIO, and `Frozen` becomes EAGAIN.
    pub fn fs_error(&self) -> FsError {
        match self {
            PlanError::Refused(error) => *error,
            PlanError::Brick(failure) => failure.fs_error(),
            PlanError::Prerequisite(_) => FsError::Io,
            PlanError::Frozen(_) => FsError::Again,
        }
    }
}

impl From<Prerequisite> for PlanError {
    fn from(prerequisite: Prerequisite) -> Self {
        PlanError::Prerequisite(Box::new(prerequisite))
    }
}

impl From<BrickError> for PlanError {
    fn from(error: BrickError) -> Self {
        match error {
            BrickError::Refused { error, .. } => PlanError::Refused(error),
            BrickError::DamagedDirectory(_, Prospect::Unrepairable) => {
                PlanError::Refused(FsError::Io)
            }
            BrickError::Disk { .. }
            | BrickError::Unreadable(_)
            | BrickError::DamagedDirectory(_, Prospect::Unknown)
            | BrickError::Exhausted { .. }
            | BrickError::NotThisBrick(_)
            | BrickError::Emptied(_) => PlanError::Brick(error),
        }
    }
}

/// The inputs for planning one operation.
#[derive(Clone)]
pub struct Context<'a> {
    /// The credentials and umask of the calling process.
    pub caller: &'a Caller,
    /// The session that sent the request, unless the operation is internal.
    pub requester: Option<SessionId>,
    /// The object returned by the request's previous operation. An omitted gfid refers to it.
    pub previous: Option<Gfid>,
    /// The local brick.
    pub store: &'a dyn Store,
    /// The local session state, which is locked only briefly for each query.
    pub session_state: &'a dyn SessionAccess,
    /// The volume's limits; 0 = unlimited.
    pub limits: Limits,
    /// The free space on the replicas' disks.
    pub space: Space,
    /// The conflict keys that the operation holds.
    pub held_keys: &'a Keys,
    /// The operation's role in a split-brain merge, if any.
    pub split: SplitBrainWork,
    /// The volume's other replica sets; `None` if it has only one.
    pub others: Option<OtherSets<'a>>,
    /// The volume's quotas, if it has any.
    pub quotas: Option<Arc<Quotas>>,
    /// The only project that the caller may use, or [`ProjectId::NONE`].
    pub confined_to: ProjectId,
}

/// The outcome of planning an operation.
#[derive(Clone, Debug, PartialEq)]
pub enum Plan {
    /// The operation is valid and can be executed.
    Ready(Box<Planned>),
    /// The held conflict keys are insufficient. Release them, acquire these (a superset) and plan
    /// again.
    MoreKeys(Keys),
    /// Carry out this prerequisite and plan again. The held keys cover a local step, and must be
    /// released before any other prerequisite.
    Prerequisite(Prerequisite),
}

impl From<Box<Planned>> for Plan {
    fn from(planned: Box<Planned>) -> Self {
        Plan::Ready(planned)
    }
}

/// A validated operation: the steps to order and the contents of the reply.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Planned {
    /// The first step to order, if any.
    pub work: Work,
    /// The length of the prefix of the operation's payload that is replicated with the step.
    pub payload_bytes: u32,
    /// The objects whose attributes the reply carries: the operation's own object, then the
    /// parents, then any others that changed.
    pub touched: Vec<Gfid>,
    /// The status and return value for the reply.
    pub reply: PlannedReply,
    /// The most disk space the step can use on each replica. It is subtracted from the free space
    /// while the step is in flight.
    pub space_bytes: u64,
    /// The number of inodes that the step uses on each replica.
    pub space_objects: u64,
    /// Steps to order after the first, in sequence, before the conflict keys are released.
    pub next_steps: Vec<Step>,
    /// The index of the step that is recorded in the reply cache. Until it is applied, a
    /// retransmitted operation is planned again. Later steps only clean up.
    pub commit_step: usize,
    /// The origin to use in the reply cache, if the step completes an operation other than the
    /// planned one.
    pub recorded_as: Option<Origin>,
    /// A directory to fsync before replying.
    pub dir_to_sync: Option<Gfid>,
    /// Pointers whose last link is removed. The home set of each target is notified immediately.
    pub removed_pointers: Vec<Pointer>,
    /// Remote files whose pointers are renamed. Their home sets are notified immediately.
    pub renamed: Vec<RemoteObject>,
    /// Objects reported by other replica sets or located in them. The reply lists them before the
    /// touched objects.
    pub remote_objects: Vec<Object>,
    /// What the step adds to a quota project by extending a file.
    extension: Option<(ProjectId, Usage)>,
    /// The last attributes of the object that the step frees, if any.
    freed: Option<Object>,
    stamp: Stamp,
}

/// The step that an operation needs to have ordered, if any.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Work {
    /// A step that modifies the brick.
    Disk(Step),
    /// A step that modifies only the in-memory session state.
    MemoryOnly(Step),
    /// No step: the reply is built from the current state.
    #[default]
    Nothing,
}

/// The result that the client receives once the step, if any, is applied on all replicas.
#[derive(Clone, Debug, PartialEq)]
pub enum PlannedReply {
    /// The operation succeeds.
    Done {
        /// The return value, such as an append's offset or a byte count.
        ok: Option<result::Ok>,
        /// Whether this operation created the object or entry, as opposed to finding an existing
        /// one.
        created: bool,
    },
    /// The operation fails although a step is ordered first, as when a failed flock conversion
    /// drops the old lock. The change is ordered with session 0, so the reply cache does not record
    /// a success.
    Refused(FsError),
}

impl Default for PlannedReply {
    fn default() -> Self {
        PlannedReply::Done {
            ok: None,
            created: false,
        }
    }
}

/// Selects the timestamps of a `SetAttrStep` that are set to the time of the change.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Stamp {
    atime: bool,
    mtime: bool,
}

impl Planned {
    /// Fills in the operation's "current time" timestamps with `time`, which the primary has
    /// assigned to the change. They are the atime or mtime of a setattr with `UTIME_NOW`, and the
    /// ctime reported for a deleted object.
    pub fn stamp(&mut self, time: Time) {
        if let Work::Disk(Step::Setattr(step)) = &mut self.work {
            if self.stamp.atime {
                step.atime = Some(time);
            }
            if self.stamp.mtime {
                step.mtime = Some(time);
            }
        }
        if let Some(freed) = &mut self.freed {
            freed.ctime = Some(time);
        }
    }

    /// Returns whether the step removes an object's last link, so that the object is freed or
    /// orphaned.
    pub fn removes_last_link(&self) -> bool {
        let orphan = matches!(self.step(), Some(Step::Unlink(step)) if step.orphan)
            || matches!(self.step(), Some(Step::Rename(step)) if step.replaced_orphan);
        self.freed.is_some() || orphan
    }

    /// Returns the first step that the replicas must apply for this operation, or `None` if the
    /// operation changes nothing.
    pub fn step(&self) -> Option<&Step> {
        match &self.work {
            Work::Disk(step) | Work::MemoryOnly(step) => Some(step),
            Work::Nothing => None,
        }
    }

    /// Returns whether the planned operation succeeds once its steps are applied, and involves no
    /// other replica set.
    pub fn is_self_contained(&self) -> bool {
        matches!(
            (&self.work, &self.reply),
            (Work::Disk(_), PlannedReply::Done { .. })
        ) && self.dir_to_sync.is_none()
            && self.removed_pointers.is_empty()
            && self.renamed.is_empty()
            && self.remote_objects.is_empty()
    }

    /// Returns all steps that the replicas must apply for this operation, in order.
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.step().into_iter().chain(&self.next_steps)
    }

    /// Returns mutable references to all steps that the replicas must apply, in sequence.
    pub fn steps_mut(&mut self) -> impl Iterator<Item = &mut Step> {
        let first = match &mut self.work {
            Work::Disk(step) | Work::MemoryOnly(step) => Some(step),
            Work::Nothing => None,
        };
        first.into_iter().chain(&mut self.next_steps)
    }

    /// Returns the origin (the client request's identity) to replicate with step number `at` of the
    /// operation `origin`. Only the step that commits the operation gets one, so that
    /// retransmissions are served from its cached result. Other steps, and a refusal, get an empty
    /// origin.
    pub fn origin_of_step(&self, at: usize, origin: Origin) -> Origin {
        let own = matches!(self.reply, PlannedReply::Done { .. }).then_some(origin);
        let origin = self.recorded_as.or(own).filter(|_| at == self.commit_step);
        origin.unwrap_or_default()
    }

    #[inline]
    fn new(work: Work, touched: Vec<Gfid>) -> Box<Self> {
        // It is large, so it is built in place.
        let mut planned = Box::<Planned>::default();
        planned.work = work;
        planned.touched = touched;
        planned
    }

    #[inline]
    fn disk(step: Step, touched: Vec<Gfid>) -> Box<Self> {
        Planned::new(Work::Disk(step), touched)
    }

    /// Returns a plan that applies `steps` in order. The operation takes effect with the last step.
    /// `touched` lists the objects whose attributes go into the reply.
    fn of_steps(steps: Vec<Step>, touched: Vec<Gfid>) -> Box<Self> {
        let mut steps = steps.into_iter();
        let mut planned = Planned::new(steps.next().map_or(Work::Nothing, Work::Disk), touched);
        planned.next_steps = steps.collect();
        planned.commit_step = planned.next_steps.len();
        planned
    }

    #[inline]
    fn memory(step: Step, touched: Vec<Gfid>) -> Box<Self> {
        Planned::new(Work::MemoryOnly(step), touched)
    }

    fn nothing(touched: Vec<Gfid>) -> Box<Self> {
        Planned::new(Work::Nothing, touched)
    }

    fn with_result(mut self: Box<Self>, ok: result::Ok) -> Box<Self> {
        self.reply = PlannedReply::Done {
            ok: Some(ok),
            created: false,
        };
        self
    }

    fn created(mut self: Box<Self>) -> Box<Self> {
        self.reply = PlannedReply::Done {
            ok: None,
            created: true,
        };
        self
    }

    fn using_bytes(mut self: Box<Self>, bytes: u64) -> Box<Self> {
        self.space_bytes = bytes;
        self
    }

    fn using_inodes(mut self: Box<Self>, objects: u64) -> Box<Self> {
        self.space_objects = objects;
        self
    }
}

/// Validates one mutating operation against the current state, without side effects. Returns the
/// changes to replicate, or else the locks to acquire or the preparatory action to run before
/// planning again.
///
/// # Errors
/// [`PlanError::Refused`] carries the errno for the client; nothing is replicated. Read-only
/// operations fail with EINVAL, since they belong in [`read()`]. A blocking `SetLock` that
/// conflicts fails with EAGAIN; the caller waits and plans it again.
pub fn plan(op: &Op, context: &Context<'_>) -> Result<Plan, PlanError> {
    let plan = plan_acknowledged(op, context)?;
    if let Plan::Ready(planned) = &plan {
        orphans::check_limit(op, planned, context)?;
    }
    Ok(plan)
}

/// Validates and plans `op` without enforcing the limit on orphans (unlinked but open files). A
/// change that a mount has already acknowledged under a delegation may exceed that limit, by at
/// most the size of the mount's log.
fn plan_acknowledged(op: &Op, context: &Context<'_>) -> Result<Plan, PlanError> {
    match plan_op(op, context) {
        Err(PlanError::Prerequisite(prerequisite)) => {
            let more_keys = match &*prerequisite {
                Prerequisite::Local(steps) => more_keys(&keys_of_all(steps, None), context),
                Prerequisite::Remote(_) | Prerequisite::CompleteRename(_) => None,
            };
            Ok(more_keys.unwrap_or(Plan::Prerequisite(*prerequisite)))
        }
        other => other,
    }
}

fn plan_op(op: &Op, context: &Context<'_>) -> Result<Plan, PlanError> {
    let Some(op) = &op.op else {
        return Err(FsError::Invalid.into());
    };
    context.check_confinement(op)?;
    cross_set::migrating::check_not_releasing(op, context)?;
    let planned = match op {
        OpKind::Create(op) => create::create(op, context),
        OpKind::Link(op) => link::link(op, context),
        OpKind::Unlink(op) => unlink::unlink(op, context),
        OpKind::Rmdir(op) => unlink::rmdir(op, context),
        OpKind::Arrive(op) if op.how() == RenameMode::RenameExchange => {
            cross_set::exchange_between_sets::decide(op, context)
        }
        OpKind::Rename(op) => match rename::rename(op, context)? {
            Plan::Ready(planned) => Ok(planned),
            more => return Ok(more),
        },
        OpKind::Arrive(op) => match cross_set::rename_destination::plan_destination(op, context)? {
            Plan::Ready(planned) => Ok(planned),
            more => return Ok(more),
        },
        OpKind::EndMove(op) => match cross_set::rename_source::complete_rename(op, context)? {
            Plan::Ready(planned) => Ok(planned),
            more => return Ok(more),
        },
        OpKind::Setattr(op) => setattr::setattr(op, context),
        OpKind::SetProject(op) => project::set_project(op, context),
        OpKind::SyncBricks(_) => Ok(project::sync_bricks()),
        OpKind::Update(op) => update::update(op, context),
        OpKind::Write(op) => write::write(op, context),
        OpKind::Fallocate(op) => fallocate::fallocate(op, context),
        OpKind::CopyRange(op) => copy_range::copy_range(op, context),
        OpKind::Setxattr(op) => xattr::set(op, context),
        OpKind::Removexattr(op) => xattr::remove(op, context),
        OpKind::Fsync(op) => write::fsync(op, context),
        OpKind::SessionOpen(op) => session::begin(op, context),
        OpKind::SessionClose(_) => session::close(context),
        OpKind::Keepalive(_) => Ok(Planned::nothing(Vec::new())),
        OpKind::Delegate(op) => delegation::delegate(op, context),
        OpKind::Open(op) => session::open(op, context),
        OpKind::Release(op) => session::release(op, context),
        OpKind::Setlock(op) => lock::set(op, context),
        OpKind::ReleaseOwner(op) => lock::release(op, context),
        OpKind::MakeAway(op) => cross_set::pointer_target::create_pointer_target(op, context),
        OpKind::TakeOver(op) => cross_set::take_over::take_over(op, context),
        OpKind::Repoint(op) => cross_set::repoint::repoint(op, context),
        OpKind::Lookup(_)
        | OpKind::Getattr(_)
        | OpKind::Readlink(_)
        | OpKind::Read(_)
        | OpKind::Readdir(_)
        | OpKind::Statfs(_)
        | OpKind::Getxattr(_)
        | OpKind::Listxattr(_)
        | OpKind::Seek(_)
        | OpKind::Getlock(_)
        | OpKind::GetQuota(_)
        | OpKind::ListUsage(_)
        | OpKind::SumRange(_)
        | OpKind::HealStat(_)
        | OpKind::Orphans(_)
        | OpKind::Touched(_)
        | OpKind::StoreSums(_)
        | OpKind::FetchBlocks(_)
        | OpKind::Cover(_)
        | OpKind::AloneMarks(_)
        | OpKind::LeaveAway(_)
        | OpKind::Migrate(_)
        | OpKind::SnapshotRead(_)
        | OpKind::SnapshotOrder(_)
        | OpKind::MergeEnd(_) => Err(FsError::Invalid.into()),
    }?;
    Ok(check_keys(planned, context))
}

/// Returns whether more free disk space would cure the ENOSPC with which `op` failed, by planning
/// it again with unlimited space. Returns `false` only if it still fails with ENOSPC, because of a
/// fixed limit such as the total xattr size.
pub fn more_space_would_help(op: &Op, context: &Context<'_>) -> bool {
    let unlimited = Space {
        bytes_left: u64::MAX,
        objects_left: u64::MAX,
        ..context.space
    };
    let with_space = Context {
        space: unlimited,
        ..context.clone()
    };
    !matches!(
        plan(op, &with_space),
        Err(PlanError::Refused(FsError::NoSpace))
    )
}

/// Returns whether `op` is one of the read-only operations that [`read()`] executes, without
/// serializing them against changes. The queries used by heal and split-brain merge are not among
/// them.
pub fn is_read(op: &Op) -> bool {
    let class = op.op.as_ref().map(OpClass::of);
    matches!(class, Some(OpClass::Read | OpClass::PeerRead))
}

/// Checks that an operation holds all the locks on objects and names that its plan `planned` needs.
/// Returns the plan if so, and otherwise the locks to acquire before planning again.
fn check_keys(planned: Box<Planned>, context: &Context<'_>) -> Plan {
    let needed = keys_of_all(planned.steps(), context.requester);
    more_keys(&needed, context).unwrap_or_else(|| planned.into())
}

/// Returns a plan that tells the caller to acquire the locks `needed` and plan again, or `None` if
/// the operation already holds them.
fn more_keys(needed: &Keys, context: &Context<'_>) -> Option<Plan> {
    let held = context.held_keys;
    (!held.covers(needed)).then(|| Plan::MoreKeys(held.clone().union(needed)))
}
