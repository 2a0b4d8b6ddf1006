//! Gives a client's connection a thread only while it is busy.
//!
//! A quiet connection is *parked*: a task waits for its next request, or for the end of its long poll.
//! A shutdown or a revocation closes the socket, which ends that wait too. The connection then gets
//! any free thread or a new one, so it never queues behind requests that wait.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use brickd_distribute::Distributor;
use brickd_registry::auth::Registration;
use brickd_replica::{Pause, ServedConnection};
use mortar_proto::frame::FrameError;
use tokio::runtime::Handle;

use super::connection_limits::{ClientPermit, ConnectionLimits, Permit};
use super::listen::{log_end, rebind};
use crate::host::{BrickHost, WithSiblings};

/// A connection keeps its thread while it pauses for less than this, which spares it two handovers.
const QUIET: Duration = Duration::from_secs(1);
/// That time while more than [`LINGERING_THREADS_MAX`] connections have a thread.
const QUIET_IN_A_CROWD: Duration = Duration::from_millis(10);
const LINGERING_THREADS_MAX: usize = 128;

/// A connection to a local brick.
pub(super) struct BrickConnection {
    pub served: ServedConnection,
    pub brick: Arc<Distributor>,
}

/// What a connection holds until it is closed.
pub(super) struct Admission {
    pub _descriptor: Permit,
    pub caller: Registration,
    pub _client: Option<ClientPermit>,
}

/// Serves and parks connections. Clones share one thread for all parked ones.
#[derive(Clone)]
pub(super) struct Parking {
    runtime: Handle,
    host: Arc<BrickHost>,
    limits: Arc<ConnectionLimits>,
}

impl Parking {
    /// Starts the thread, which runs until the process exits.
    pub fn start(host: Arc<BrickHost>, limits: Arc<ConnectionLimits>) -> io::Result<Self> {
        let runtime = mortar_sys::runtime("parked", 0)?;
        let parking = Parking {
            runtime: runtime.handle().clone(),
            host,
            limits,
        };
        let run = move || runtime.block_on(std::future::pending::<()>());
        mortar_sys::spawn("parked", run).map(|_| parking)
    }

    /// Serves `connection` on this thread until it ends or is parked.
    pub fn serve(
        &self,
        mut connection: Box<BrickConnection>,
        admission: Admission,
    ) -> Result<(), FrameError> {
        let quiet = match self.limits.threads() > LINGERING_THREADS_MAX {
            true => QUIET_IN_A_CROWD,
            false => QUIET,
        };
        loop {
            let BrickConnection { served, brick } = &mut *connection;
            let handler = WithSiblings {
                brick,
                host: &self.host,
            };
            match brick.replica().serve(served, &handler, quiet)? {
                Pause::Ended => return Ok(()),
                Pause::Quiet => {
                    self.runtime.spawn(self.clone().park(connection, admission));
                    return Ok(());
                }
                Pause::Rebind(hello) => {
                    let (socket, principal) =
                        (served.socket().clone(), admission.caller.principal());
                    drop(connection);
                    match rebind(socket, *hello, &principal, &self.host)? {
                        Some(next) => connection = next,
                        None => return Ok(()),
                    }
                }
            }
        }
    }

    async fn park(self, connection: Box<BrickConnection>, admission: Admission) {
        wait_for_work(&connection).await;
        let thread = self.limits.acquire_thread_again().await;
        mortar_sys::workers::spawn(move || {
            let from = connection.served.socket().tcp().peer_addr();
            log_end(from, self.serve(connection, admission));
            drop(thread);
        });
    }
}

async fn wait_for_work(BrickConnection { served, brick }: &BrickConnection) {
    let callback = std::future::poll_fn(|task| brick.replica().poll_callbacks(served, task));
    let timeout = async {
        match served.due() {
            Some(due) => tokio::time::sleep(due.saturating_duration_since(mortar_sys::now())).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        () = callback => {}
        () = served.socket().tcp().readable() => {}
        () = timeout => {}
    }
}
