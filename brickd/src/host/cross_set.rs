//! Requests between the replica sets of a volume. Each host keeps client sessions with the volume's
//! sets, opened when a local replica first sends such a request.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use mortar_client::router::Router;
use mortar_client::session::{Call, Idempotency, MountInfo, WaitPolicy};
use mortar_client::view::{FIRST_VIEW_TIMEOUT, Host, ViewWatch};
use mortar_common::FsError;
use mortar_common::VolumeId;
use mortar_common::placement::SetIndex;
use mortar_proto::Client;
use mortar_proto::Requester;
use mortar_proto::data::{self, Caller, Op, SplitBrainWork};
use mortar_proto::registry::{View, Volume};
use mortar_sys::Mutex;
use tracing::warn;

use super::BrickHost;

/// This host's client routers for volumes with several replica sets.
#[derive(Default)]
pub(super) struct Routers(Mutex<HashMap<VolumeId, Arc<Router>>>);

impl Routers {
    /// Closes, in the background, this host's client sessions to volumes that are no longer in the
    /// registry `view`. An empty view closes all sessions.
    pub fn close_stale(&self, view: &View) {
        let is_there = |id: &VolumeId| view.volumes.values().any(|it| it.id[..] == id.0);
        let mut routers = self.0.lock();
        let gone: Vec<VolumeId> = routers.keys().filter(|id| !is_there(id)).copied().collect();
        for id in gone {
            if let Some(router) = routers.remove(&id) {
                // If the thread cannot be spawned, the sessions expire by timeout.
                let _ = mortar_sys::spawn("closer", move || router.close());
            }
        }
    }
}

impl BrickHost {
    /// Returns a client for the replica set `set` of `volume`. `timeout` supplies each operation's
    /// time limit. An operation fails with ETIMEDOUT if that limit elapses, or if `timeout` returns
    /// `None`.
    pub(super) fn client_of_set(
        &self,
        volume: (VolumeId, &str),
        set: SetIndex,
        timeout: impl Fn() -> Option<Duration>,
    ) -> impl Client {
        move |op: data::op::Op| {
            let call = |it| {
                self.call_replica_set(
                    volume,
                    set,
                    (vec![op.into()], &[], Requester::ReplicaSet),
                    it,
                )?
                .results
                .pop()
            };
            timeout().and_then(call).ok_or(FsError::TimedOut)?.checked()
        }
    }

    /// Sends idempotent operations to replica set `set` of a volume and returns their results. Uses
    /// this host's own client session, which is opened on first use; `timeout` does not cover all
    /// of that setup. Returns `None` if no session can be opened, or if the call fails or times
    /// out.
    pub(super) fn call_replica_set(
        &self,
        (volume, name): (VolumeId, &str),
        set: SetIndex,
        (ops, payload, requester): (Vec<Op>, &[u8], Requester),
        timeout: Duration,
    ) -> Option<mortar_client::session::CallReply> {
        // A client may have named the set, and a session with it would never end.
        let has_set = |it: &Volume| it.set(set.0).is_some() || it.retired_sets.contains(&set.0);
        if !self.registry.view().volumes.get(name).is_some_and(has_set) {
            return None;
        }
        let router = match self.router(volume, name) {
            Ok(router) => router,
            Err(_) if self.stop.is_stopped() => return None,
            Err(problem) => {
                warn!(
                    volume = name,
                    problem,
                    "a request from this host to a replica set failed: cannot open a client \
                     connection to the volume"
                );
                return None;
            }
        };
        let waiting = WaitPolicy::until(mortar_sys::now() + timeout).or_closing();
        let session = router.session_with(set).ok()?;
        let call = Call {
            caller: Caller::default(),
            ops,
            payload,
            // Each operation is idempotent.
            idempotency: Idempotency::Repeatable,
            logged: Vec::new(),
            split_brain_work: SplitBrainWork::None,
            requester,
            precondition: None,
            journal: None,
        };
        session.call_with_policy(call, &waiting).ok()
    }

    fn router(&self, volume: VolumeId, name: &str) -> Result<Arc<Router>, String> {
        let mut routers = self.routers.0.lock();
        if let Some(router) = routers.get(&volume) {
            return Ok(router.clone());
        }
        // Nothing would close it, and its requests would keep their bricks open.
        if self.stop.is_stopped() {
            return Err("brickd is shutting down".to_owned());
        }
        let local = self.registry.local();
        let own = Host {
            name: local.host.clone(),
            port: local.port as u16,
        };
        let view =
            ViewWatch::start(name, vec![own], self.dialer()).map_err(|error| error.to_string())?;
        view.wait_first(FIRST_VIEW_TIMEOUT)?;
        let mounted = MountInfo {
            lineage: Default::default(),
            caching: mortar_client::session::Caching::Timeouts,
            zone: None,
            host: local.host,
            mount_point: mortar_proto::INTER_SET_MOUNT_POINT.to_owned(),
            io_timeout: None,
            open_table: Arc::default(),
            latencies: Arc::default(),
        };
        let router = Arc::new(Router::new(Arc::new(view), mounted));
        routers.insert(volume, router.clone());
        Ok(router)
    }
}
