//! Counts the usage of each quota project, by measuring the objects of a change before and after it.
//!
//! Every replica counts, so a failover keeps exact figures. They are saved in `.mortar/volume`, and
//! recounted in the background after an unclean stop. A brick without tagged objects does none of this.

mod ledger;

use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mortar_common::{Gfid, ProjectId};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Usage, UsageTable};
use mortar_sys::{Mutex, Signal};
use rustix::fs::Stat;
use rustix::io::Errno;

use super::Brick;
use super::ballast::BallastUse;
use super::open_brick::OpenBrick;
use crate::steps::{PerObject, assigned_project, charged_objects};
use ledger::{Charge, Ledger, RecountStep};

/// The pause before a recount, which lets a restarted brick join its set first.
const RECOUNT_DELAY: Duration = Duration::from_secs(2);

pub(super) struct Accounting {
    has_projects: AtomicBool,
    ledger: Mutex<Ledger>,
    change_ended: Signal,
    /// The projects that the last requested recount has corrected. `None` while it is due.
    audit: Mutex<Option<Vec<ProjectId>>>,
}

impl Accounting {
    pub fn new(mut saved: Option<UsageTable>) -> Self {
        saved
            .iter_mut()
            .for_each(|it| it.is_counting &= !mortar_sys::is_planted("trust-usage-after-crash"));
        Accounting {
            has_projects: AtomicBool::new(saved.is_some()),
            ledger: Mutex::new(Ledger::new(saved.unwrap_or_default())),
            change_ended: Signal::default(),
            audit: Mutex::new(Some(Vec::new())),
        }
    }

    pub fn totals(&self) -> UsageTable {
        self.ledger.lock().totals.clone()
    }

    pub fn usage_of(&self, projects: &[ProjectId]) -> Usage {
        self.ledger.lock().totals.sum(projects)
    }

    /// Records for quota accounting that the change in flight has freed `object`. Does nothing if
    /// the brick has no quota projects.
    pub fn record_freed(&self, object: Gfid) {
        if self.has_projects() {
            self.ledger.lock().record_freed(object);
        }
    }

    /// Predicts the quota project and usage of `object` after `step` has succeeded, from its state
    /// `before`. Returns `None` if the object must be measured on disk instead.
    fn predict(&self, step: &Step, object: Gfid, before: Measured) -> Option<Charge> {
        match (step, before) {
            (Step::Create(create), Measured::Absent) => {
                let (project, usage) =
                    (ProjectId(create.project), Usage::of_object(create.mode, 0));
                Some(Measured::Present(project, usage).charge())
            }
            (Step::Write(write), Measured::Present(project, usage)) if write.len > 0 => {
                let end = write.offset.saturating_add(write.len.into());
                Some(Measured::Present(project, Usage::of_file(end.max(usage.bytes))).charge())
            }
            // Other steps may create the object anew.
            (Step::Unlink(_) | Step::Rmdir(_) | Step::Free(_), _) => {
                self.ledger.lock().was_freed(object).then_some(None)
            }
            _ => None,
        }
    }

    fn has_projects(&self) -> bool {
        self.has_projects.load(Ordering::Acquire)
    }

    /// Reserves `objects` for a change, after waiting for any other change to them to end. Returns
    /// the cached quota project and usage of each object.
    fn begin(&self, objects: &[Gfid]) -> PerObject<Charge> {
        let mut ledger = self.ledger.lock();
        while !ledger.try_begin(objects) {
            ledger = self.change_ended.wait(ledger);
        }
        objects.iter().map(|it| ledger.cached_charge(*it)).collect()
    }
}

/// The state of an object on disk.
#[derive(Clone, Copy)]
enum Measured {
    Absent,
    Present(ProjectId, Usage),
}

impl Measured {
    fn charge(self) -> Charge {
        match self {
            Measured::Absent | Measured::Present(ProjectId::NONE, _) => None,
            Measured::Present(project, usage) => Some((project, usage)),
        }
    }
}

impl Brick {
    /// Starts a background audit that compares the counted quota usage with the objects on disk.
    /// Does nothing if the brick has no quota projects.
    pub fn begin_audit(&self) {
        if self.inner.accounting.has_projects() {
            *self.inner.accounting.audit.lock() = None;
            self.inner.tasks.recount.schedule(Duration::ZERO);
        }
    }

    /// Returns the quota projects whose usage the audit (a recount from the objects on disk) has
    /// corrected, or `None` until the audit has ended.
    pub fn audit_result(&self) -> Option<Vec<ProjectId>> {
        self.inner.accounting.audit.lock().clone()
    }
}

impl OpenBrick {
    /// Runs `apply`, which applies `step` to the disk, and updates the quota usage for the objects
    /// that `step` affects. Accounting starts with the first step that assigns a quota project.
    pub fn account_step(
        &self,
        step: &Step,
        apply: impl FnOnce() -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        if !self.accounting.has_projects() {
            if assigned_project(step) == ProjectId::NONE {
                return apply();
            }
            self.retry_with_ballast(BallastUse::Metadata, || {
                self.state.lock().allow_projects(self.private.as_fd())
            })?;
            self.accounting.has_projects.store(true, Ordering::Release);
        }
        self.account_with(Some(step), &charged_objects(step), apply)
    }

    /// Runs `change`, and updates the quota usage by how much `objects` have grown or shrunk.
    /// `objects` must have no duplicates.
    pub fn account<T>(
        &self,
        objects: &[Gfid],
        change: impl FnOnce() -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        self.account_with(None, objects, change)
    }

    fn account_with<T>(
        &self,
        step: Option<&Step>,
        objects: &[Gfid],
        change: impl FnOnce() -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        if objects.is_empty() || !self.accounting.has_projects() {
            return change();
        }
        let cached = self.accounting.begin(objects);
        let before = PerObject::from_iter(objects.iter().zip(cached).map(|(object, cached)| {
            cached.map_or_else(
                || self.measure(*object),
                |(project, usage)| Ok(Measured::Present(project, usage)),
            )
        }));
        let outcome = change();
        let applied = step.filter(|_| outcome.is_ok());
        for (object, before) in objects.iter().zip(before) {
            let after = |before| {
                applied
                    .and_then(|it| self.accounting.predict(it, *object, before))
                    .map_or_else(|| self.measure(*object).map(Measured::charge), Ok)
            };
            self.end_accounting(
                *object,
                before.and_then(|before| Ok((before.charge(), after(before)?))),
            );
        }
        outcome
    }

    /// Marks the quota usage as inexact and schedules a recount. Call this after changes that
    /// bypassed quota accounting. Does nothing if the brick has no quota projects.
    pub fn invalidate_usage(&self) {
        if self.accounting.has_projects() {
            self.accounting.ledger.lock().invalidate();
            self.tasks.recount.schedule(RECOUNT_DELAY);
        }
    }

    pub fn recount_if_due(&self) {
        let is_audit = self.accounting.audit.lock().is_none();
        if !is_audit && !self.accounting.ledger.lock().totals.is_counting {
            return;
        }
        match self.recount() {
            Ok(corrected) if is_audit => *self.accounting.audit.lock() = Some(corrected),
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(brick = %self.path.display(), %error,
                    "the recount of quota usage was interrupted and will be retried");
                self.tasks.recount.schedule(RECOUNT_DELAY);
            }
        }
    }

    fn recount(&self) -> Result<Vec<ProjectId>, Errno> {
        let ledger = &self.accounting.ledger;
        ledger.lock().begin_recount();
        let buckets = self.buckets()?;
        ledger.lock().add_buckets(&buckets);
        let visit = |object| {
            self.accounting.begin(&[object]);
            self.end_accounting(
                object,
                self.measure(object).map(|it| (it.charge(), it.charge())),
            );
        };
        while !self.is_stopped() {
            let step = ledger.lock().advance_recount().ok_or(Errno::AGAIN)?;
            match step {
                RecountStep::VisitBucket(bucket) => self
                    .handles_in(bucket, usize::MAX)?
                    .into_iter()
                    .take_while(|_| !self.is_stopped())
                    .for_each(visit),
                RecountStep::Visit(object) => visit(object),
                RecountStep::Done(corrected) => return Ok(Vec::from_iter(corrected)),
            }
        }
        Err(Errno::CANCELED)
    }

    fn end_accounting(&self, object: Gfid, measured: Result<(Charge, Charge), Errno>) {
        let (before, after) = measured
            .inspect_err(|_| self.invalidate_usage())
            .unwrap_or_default();
        self.accounting.ledger.lock().end(object, before, after);
        self.accounting.change_ended.notify_all();
    }

    /// Returns the quota project and the usage of `gfid`, or `Absent` if it does not exist. Does
    /// not fill the inode cache, which a recount of all objects would flush.
    fn measure(&self, gfid: Gfid) -> Result<Measured, Errno> {
        if gfid.is_in_every_set() || gfid.is_pointer() {
            return Ok(Measured::Present(ProjectId::NONE, Usage::default()));
        }
        let measured = match self.inode_cache.find(gfid) {
            Ok(inode) => {
                let project = inode.state().project;
                match project == ProjectId::NONE || inode.is_dir() {
                    true => Ok((project, Usage::DIRECTORY)),
                    false => self
                        .stat(&self.target(&inode)?)
                        .map(|stat| (project, charge_for(&stat))),
                }
            }
            Err(_) => self
                .load(gfid)
                .map(|it| (it.stored.project, charge_for(&it.stat))),
        };
        match measured {
            Ok((project, usage)) => Ok(Measured::Present(project, usage)),
            Err(Errno::NOENT) => Ok(Measured::Absent),
            Err(error) => Err(error),
        }
    }
}

fn charge_for(stat: &Stat) -> Usage {
    Usage::of_object(stat.st_mode, stat.st_size.max(0).cast_unsigned())
}
