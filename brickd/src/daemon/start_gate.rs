//! Holds brickd back while a reachable member of its pool, or a mounted client, is too old for it.
//!
//! A package restarts brickd without looking at the pool. Two peers that refuse each other would both
//! continue standalone, and a refused client would lose its buffered writes at the next failover.
//!
//! A waiting brickd writes neither the registry nor a brick. Its TCP port is closed, so all others
//! count it as down: two waiting hosts never wait for each other.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Duration;

use brickd_admin::commands;
use brickd_registry::StoredMembers;
use mortar_proto::wire::OLDEST_RELEASE;
use sd_notify::NotifyState;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tonic::Status;
use tonic::service::Routes;
use tracing::{info, warn};

use super::stop_signals::StopSignals;
use super::{Config, DaemonError, notify_systemd};

/// Pause between two rounds of queries.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of peers and clients that a message names.
const NAMED_MAX: usize = 8;

/// Returns when brickd may start, or with `Break` after one of the `signals`. The caller must have
/// locked the data directory.
pub fn wait(config: &Config, signals: &mut StopSignals) -> Result<ControlFlow<()>, DaemonError> {
    let runtime = mortar_sys::runtime("start", 1)?;
    let outcome = wait_on(&runtime, config, signals);
    // A DNS lookup may still block a thread.
    runtime.shutdown_background();
    outcome
}

fn wait_on(
    runtime: &Runtime,
    config: &Config,
    signals: &mut StopSignals,
) -> Result<ControlFlow<()>, DaemonError> {
    let mut members = StoredMembers::read(&config.data_dir, runtime.handle().clone())
        .map_err(|error| DaemonError::Registry(error.to_string()))?;
    let mut too_old = runtime.block_on(members.find_too_old());
    if too_old.is_empty() {
        return Ok(ControlFlow::Continue(()));
    }
    signals.catch()?;
    let (reason, reasons) = watch::channel(String::new());
    announce(&reason, &too_old);
    let socket = runtime.spawn(refuse_commands(config.socket_path(), reasons));
    // Otherwise systemd kills brickd after its start timeout, and holds up the boot or the package's
    // installation until then.
    notify_systemd(NotifyState::Ready);
    let outcome = loop {
        mortar_sys::sleep(PAUSE);
        if signals.has_arrived() {
            break ControlFlow::Break(());
        }
        too_old = runtime.block_on(members.find_too_old());
        if too_old.is_empty() {
            info!("no reachable peer or mounted client is too old any more: starting");
            break ControlFlow::Continue(());
        }
        announce(&reason, &too_old);
    };
    notify_systemd(NotifyState::Status(""));
    drop(reason);
    // The server reuses the socket's path. A panic of the task has already been reported.
    drop(runtime.block_on(socket));
    Ok(outcome)
}

/// Gives the reason for the wait to the log, to systemd and to `reason`, if it has changed.
fn announce(reason: &watch::Sender<String>, too_old: &BTreeSet<String>) {
    let mut named = Vec::from_iter(too_old.iter().take(NAMED_MAX).cloned());
    if too_old.len() > NAMED_MAX {
        named.push(format!("and {} more", too_old.len() - NAMED_MAX));
    }
    // A line break in a mount point would end systemd's status, and begin another assignment.
    let text = format!(
        "waiting to start, because this release works only with Mortar {OLDEST_RELEASE} or later, \
         and {}",
        named.join("; ").replace(char::is_control, " ")
    );
    if *reason.borrow() != text {
        warn!("{text}");
        notify_systemd(NotifyState::Status(&text));
        reason.send_replace(text);
    }
}

/// Fails every command on the admin `socket` with the latest of the `reasons`, until they end.
async fn refuse_commands(socket: PathBuf, mut reasons: watch::Receiver<String>) {
    let latest = reasons.clone();
    let refuse = move || {
        let status = Status::failed_precondition(latest.borrow().clone());
        std::future::ready(status.into_http::<axum::body::Body>())
    };
    let routes = Routes::from(axum::Router::new().fallback(refuse));
    let until = async move { while reasons.changed().await.is_ok() {} };
    if let Err(error) = commands::serve_socket(&socket, routes, until).await {
        info!(%error, "the admin socket failed: local 'mortar' commands cannot tell why brickd waits");
    }
}
