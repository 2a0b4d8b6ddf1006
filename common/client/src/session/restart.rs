//! Continues the sessions of a dead client process. The primaries keep their opens, locks and reply caches.

use std::collections::BTreeMap;
use std::sync::Arc;

use mortar_common::placement::SetIndex;
use mortar_proto::data::Restarts;
use mortar_proto::mount;

use super::incarnation::SessionIncarnation;
use super::page_caches::PageCaches;
use super::route::Route;
use super::{MountInfo, Session};
use crate::records::Store;
use crate::view::ViewWatch;

/// What a mount keeps across its client processes. The default is for a client that is no mount.
#[derive(Clone, Copy, Debug)]
pub struct Lineage {
    /// See `SessionOpen.mount`.
    pub id: u64,
    /// The first process. It names the mount.
    pub pid: u32,
    /// How many processes have been replaced on request.
    pub planned_restarts: u32,
    /// How many have died.
    pub crashes: u32,
    /// When the last of those died.
    pub crashed_ms: u64,
    /// How the predecessor of this process has ended.
    pub last_exit: Exit,
}

/// Why a client process has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Exit {
    /// By SIGKILL or a planned restart, which rarely have to do with its work.
    Imposed,
    /// By itself.
    Crash,
}

impl Default for Lineage {
    fn default() -> Self {
        Lineage {
            id: 0,
            pid: std::process::id(),
            planned_restarts: 0,
            crashes: 0,
            crashed_ms: 0,
            last_exit: Exit::Imposed,
        }
    }
}

impl Lineage {
    pub(super) fn restarts(&self) -> Option<Restarts> {
        (self.planned_restarts > 0 || self.crashes > 0).then(|| Restarts {
            planned: self.planned_restarts,
            crashes: self.crashes,
            secs_since_crash: mortar_sys::now_ms().saturating_sub(self.crashed_ms) / 1000,
        })
    }
}

impl Session {
    /// Restores the sessions of the previous client process of this mount, by replica set. They
    /// send no request until [`Session::take_over`].
    pub(crate) fn inherit(
        view: &Arc<ViewWatch>,
        mount: &MountInfo,
    ) -> BTreeMap<SetIndex, Arc<Session>> {
        let store = mount.open_table.store();
        let mut epochs =
            BTreeMap::from_iter(store.inherit::<mount::ServedEpoch>().map(|it| (it.set, it)));
        let mut caches =
            BTreeMap::from_iter(store.inherit::<mount::PageCaches>().map(|it| (it.set, it)));
        store
            .inherit::<mount::Session>()
            .map(|kept| {
                let set = SetIndex(kept.set);
                let session = Session {
                    route: Route::default()
                        .with_served_epoch(epochs.remove(&set.0).unwrap_or_default()),
                    caches: PageCaches::new(caches.remove(&set.0).unwrap_or_default()),
                    incarnation: Arc::new(SessionIncarnation::inherit(kept)).into(),
                    // The predecessor may have resumed it, after it had buffered a change.
                    resumed_ms: mortar_sys::now_ms().into(),
                    ..Session::new(view.clone(), set, mount.clone(), Store::default())
                };
                // The opens are unconfirmed in any epoch. The set may have been removed.
                let _ = session.refresh_set_view();
                (set, Arc::new(session))
            })
            .collect()
    }

    /// Starts the heartbeats of `sessions`, which are inherited from the previous client process.
    /// Heartbeats acknowledge no lease recall, so they need not wait for that process's lease to
    /// end. Otherwise a series of short-lived processes would let the sessions time out.
    pub fn keep_alive(sessions: &[Arc<Session>]) {
        crate::connection::record_mount();
        super::Heartbeats::cover(sessions);
    }

    /// Allows requests on a session inherited from the previous client process. The lease of that
    /// process must have ended, because the new, empty cache acknowledges a recall at once,
    /// whatever the kernel has cached.
    pub fn take_over(self: &Arc<Self>) {
        self.allow_requests();
    }
}
