//! Enforces the limits of quotas before a change is ordered. A refusal at apply would evict a replica.
//!
//! The usage of a project is this brick's count, plus the changes in flight, plus what the other
//! replica sets have last reported.

use std::collections::BTreeMap;
use std::sync::Arc;

use brickd_store::brick::Store;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, ProjectId};
use mortar_proto::data::{QuotaSpace, Usage, UsageTable};
use mortar_proto::quota::Resource;
use mortar_proto::registry::{Quota, Quotas};
use mortar_sys::Mutex;

use crate::Replica;

/// The quotas of the volume, as one replica knows them.
#[derive(Default)]
pub struct QuotaEnforcer(Mutex<State>);

#[derive(Default)]
struct State {
    quotas: Arc<Quotas>,
    in_flight: UsageTable,
    other_sets: BTreeMap<SetIndex, UsageTable>,
}

/// Counts the growth of a change until the brick does.
pub struct Reservation<'a>(&'a QuotaEnforcer, ProjectId, Usage);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.0.lock().in_flight.subtract(self.1, self.2);
    }
}

impl State {
    fn usage(&self, project: ProjectId, store: &dyn Store) -> Usage {
        let tables = self.other_sets.values().chain([&self.in_flight]);
        tables.fold(store.usage_of(project), |sum, it| sum.plus(it.of(project)))
    }
}

impl QuotaEnforcer {
    /// Returns the quotas, if there are any.
    pub fn quotas(&self) -> Option<Arc<Quotas>> {
        let quotas = &self.0.lock().quotas;
        (!quotas.projects.is_empty()).then(|| Arc::clone(quotas))
    }

    /// Returns the version of the settings in force.
    pub fn version(&self) -> u64 {
        self.0.lock().quotas.version
    }

    /// Replaces the usage of another replica set.
    pub fn record_usage(&self, set: SetIndex, usage: UsageTable) {
        self.0.lock().other_sets.insert(set, usage);
    }

    /// Forgets the sets that have left the volume.
    pub fn retain_sets(&self, sets: &[SetIndex]) {
        self.0.lock().other_sets.retain(|it, _| sets.contains(it));
    }

    /// Fails with EDQUOT if `growth` does not fit in `project`.
    pub(super) fn reserve(
        &self,
        project: ProjectId,
        growth: Usage,
        store: &dyn Store,
    ) -> Result<Reservation<'_>, FsError> {
        let mut state = self.0.lock();
        if state
            .quotas
            .projects
            .get(&project.0)
            .is_some_and(|it| !fits(it, state.usage(project, store), growth))
        {
            return Err(FsError::Quota);
        }
        state.in_flight.add(project, growth);
        Ok(Reservation(self, project, growth))
    }
}

/// A project that is over one limit may still grow in the other resource.
fn fits(quota: &Quota, usage: Usage, growth: Usage) -> bool {
    Resource::ALL.into_iter().all(|it| {
        growth.of(it) == 0
            || quota
                .limit(it)
                .is_none_or(|limit| usage.plus(growth).of(it) <= limit.hard)
    })
}

impl Replica {
    /// Returns the quota state.
    pub fn quota_enforcer(&self) -> &QuotaEnforcer {
        &self.quota_enforcer
    }

    /// Adopts the registry's settings.
    pub fn set_quotas(&self, quotas: Option<&Quotas>) {
        let old = Arc::clone(&self.quota_enforcer.0.lock().quotas);
        if *quotas.unwrap_or(&Quotas::default()) != *old {
            self.quota_enforcer.0.lock().quotas = Arc::new(quotas.cloned().unwrap_or_default());
        }
    }

    /// Returns this brick's count for each quota.
    pub fn quota_usage(&self) -> UsageTable {
        let (mut usage, quotas) = (
            self.store.usage(),
            self.quota_enforcer.quotas().unwrap_or_default(),
        );
        usage
            .projects
            .retain(|id, _| quotas.projects.contains_key(id));
        usage
    }

    /// Returns the limits of `project`, and its usage in all replica sets.
    pub(super) fn quota_space(&self, project: ProjectId) -> Option<QuotaSpace> {
        let state = self.quota_enforcer.0.lock();
        let quota = state.quotas.projects.get(&project.0)?;
        Some(QuotaSpace {
            bytes: quota.bytes.map(|it| it.hard),
            objects: quota.objects.map(|it| it.hard),
            used: Some(state.usage(project, &*self.store)),
        })
    }

    /// Returns how many more bytes fit in `project`.
    pub(super) fn quota_bytes_left(&self, project: ProjectId) -> u64 {
        self.quota_space(project)
            .and_then(|it| Some(it.bytes?.saturating_sub(it.used?.bytes)))
            .unwrap_or(u64::MAX)
    }
}
