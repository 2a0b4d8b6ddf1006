//! The state that exists only while a replica is primary.
//!
//! A [`Tenure`] begins and ends under the core's lock, together with the role. So no request finds
//! a primary that has not yet taken over, or one with the state of an earlier tenure.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Once};

use brickd_namespace::session_state::Reclaim;
use mortar_proto::data::EpochRef;
use mortar_sys::{MutexGuard, now_ms};

use super::leases::{DelegationTenure, WriteLeaseTenure};
use super::scrub::DamageList;
use super::sessions::SessionTenure;
use super::snapshots::SnapshotTenure;
use crate::Replica;
use crate::core::{Core, Role, Succession};

/// One uninterrupted period in which a replica is primary. A request in flight may outlive it.
pub struct Tenure {
    number: u64,
    began_ms: u64,
    first_turn: Once,
    // The state of each feature. Its fields are private to that feature.
    pub(super) sessions: SessionTenure,
    pub(super) write_leases: WriteLeaseTenure,
    pub(super) delegations: DelegationTenure,
    pub(super) damaged: Arc<DamageList>,
    pub(super) snapshots: SnapshotTenure,
}

impl Tenure {
    /// Returns the milliseconds since this replica became primary.
    pub fn age_ms(&self) -> u64 {
        now_ms().saturating_sub(self.began_ms)
    }

    /// Runs `take_over` only at the first call in this term as primary. It lets the layer above the
    /// replica do its own work once after each takeover.
    pub fn once(&self, take_over: impl FnOnce()) {
        self.first_turn.call_once(take_over);
    }
}

/// The replication state machine, with the tenure if its role is primary.
pub(crate) struct RoleState {
    core: Core,
    tenure: Option<Arc<Tenure>>,
}

impl RoleState {
    pub fn new(core: Core) -> Self {
        RoleState { core, tenure: None }
    }
}

/// Copies of the core's fields that every request reads, as of the last release of its lock.
#[derive(Default)]
pub(crate) struct CoreSummary {
    succession: AtomicU64,
    epoch_id: AtomicU64,
}

impl CoreSummary {
    fn update(&self, core: &Core) {
        let fields = [
            (&self.succession, core.succession().number),
            (&self.epoch_id, core.epoch_ref().id),
        ];
        for (copy, value) in fields {
            if copy.load(Ordering::Relaxed) != value {
                copy.store(value, Ordering::SeqCst);
            }
        }
    }
}

/// The locked core. If its role has changed, unlocking it begins or ends the tenure.
pub(crate) struct CoreGuard<'a> {
    replica: &'a Replica,
    state: MutexGuard<'a, RoleState>,
}

impl Deref for CoreGuard<'_> {
    type Target = Core;

    fn deref(&self) -> &Core {
        &self.state.core
    }
}

impl DerefMut for CoreGuard<'_> {
    fn deref_mut(&mut self) -> &mut Core {
        &mut self.state.core
    }
}

impl Drop for CoreGuard<'_> {
    fn drop(&mut self) {
        self.update_tenure();
        // Last, so that no request uses the number of a tenure that has not begun.
        self.replica.core_summary.update(&self.state.core);
    }
}

impl CoreGuard<'_> {
    /// Creates the state of a new term as primary (a tenure) if this replica has become primary, or
    /// drops that state if it has lost the role.
    fn update_tenure(&mut self) {
        let current = (*self.role() == Role::Primary).then(|| self.succession());
        if current.map(|it| it.number) == self.state.tenure.as_ref().map(|it| it.number) {
            return;
        }
        if current.is_some() {
            let timeout_ms = self.replica.setting.timing.session_timeout_ms;
            self.replica
                .lock_grace
                .take_over(&self.state.core, timeout_ms);
        }
        self.state.tenure = current.map(|it| Arc::new(self.replica.begin_tenure(it)));
        if current.is_none() {
            self.replica.lock_session_state().leases.clear();
        }
    }
}

impl Replica {
    pub(crate) fn lock_core(&self) -> CoreGuard<'_> {
        CoreGuard {
            replica: self,
            state: self.role_state.lock(),
        }
    }

    /// Returns the number of this replica's current term as primary (see [`Succession`]), without
    /// locking the replication state machine. During a role change, it may return the previous
    /// term's number; no change is issued under that term any more.
    pub(super) fn succession_number(&self) -> u64 {
        self.core_summary.succession.load(Ordering::SeqCst)
    }

    /// Returns whether `epoch` is this replica's current epoch, without locking the replication
    /// state machine.
    pub(crate) fn is_in_epoch(&self, epoch: EpochRef) -> bool {
        epoch.id != 0 && self.core_summary.epoch_id.load(Ordering::SeqCst) == epoch.id
    }

    /// Returns the state of this replica's current term as primary, or `None` if it is not primary.
    pub fn tenure(&self) -> Option<Arc<Tenure>> {
        self.role_state.lock().tenure.clone()
    }

    /// Ends the grace period in which clients reclaim their open files on a new primary, once it
    /// has lasted long enough.
    pub(super) fn end_grace_period_if_due(&self) {
        let state = self.role_state.lock();
        let is_over = |it: &Arc<Tenure>| it.age_ms() >= self.setting.timing.reclaim_ms;
        if state.tenure.as_ref().is_some_and(is_over) {
            self.lock_session_state().set_reclaim(Reclaim::Over);
        }
    }

    /// Creates the state for a new term of this replica as primary, which `succession` identifies.
    /// Takes over the clients' sessions and leases, and starts the grace period in which clients
    /// reclaim their open files.
    fn begin_tenure(&self, succession: Succession) -> Tenure {
        let mut sessions = self.lock_session_state();
        let now_ms = now_ms();
        sessions.start_expiry_timers(now_ms);
        sessions.set_reclaim(Reclaim::Running);
        self.leases()
            .take_over(&mut sessions, succession.predecessor, now_ms);
        Tenure {
            number: succession.number,
            began_ms: now_ms,
            first_turn: Once::new(),
            sessions: SessionTenure::new(now_ms),
            write_leases: WriteLeaseTenure::new(now_ms),
            delegations: DelegationTenure::default(),
            damaged: Arc::default(),
            snapshots: SnapshotTenure::default(),
        }
    }
}
