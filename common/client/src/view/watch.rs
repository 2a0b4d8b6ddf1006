//! Streams the registry view from one peer at a time, for the lifetime of the mount.

use std::time::Duration;

use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::control::{Empty, WatchViewRequest};
use mortar_proto::registry::View;
use mortar_proto::wire::{self, VersionSupport};
use tonic::transport::Channel;

use super::{
    Host, Shared, advertised, channels, credentials, effective_address, lagging_peer, rollback,
};

/// A peer that does not respond for this long is skipped.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// Initial backoff after a round in which no peer responded.
const BACKOFF_INITIAL: Duration = Duration::from_millis(100);
/// The backoff doubles up to this limit.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Maximum size of a registry view. A pool with hundreds of volumes stays far below it.
const VIEW_BYTES_MAX: usize = 64 << 20;

/// What to do if the first view lacks the volume.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnAbsent {
    /// The host may have left the volume's pool. Used until each bootstrap host has been asked.
    TryNextHost,
    Accept,
}

/// Streams registry views (snapshots of the cluster configuration) into `shared` forever, moving to
/// the next peer whenever a stream ends or fails.
pub(super) async fn watch_forever(shared: &Shared, bootstrap: &[Host]) {
    let mut backoff = BACKOFF_INITIAL;
    let mut absent = OnAbsent::TryNextHost;
    loop {
        let mut received = false;
        for host in candidates(shared, bootstrap) {
            match watch_host(shared, &host, absent).await {
                Ok(()) => {
                    received = true;
                    shared.channels.stagger().await;
                }
                Err(problem) => {
                    tracing::debug!("cannot watch the cluster configuration on {host}: {problem}");
                    shared.set_last_error(problem);
                }
            }
        }
        absent = OnAbsent::Accept;
        shared.lock().has_asked_all = true;
        shared.changed.notify_all();
        if received {
            backoff = BACKOFF_INITIAL;
        }
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// Returns the hosts to ask for the cluster configuration: the bootstrap hosts first, then all
/// other known peers.
fn candidates(shared: &Shared, bootstrap: &[Host]) -> Vec<Host> {
    let mut hosts = bootstrap.to_vec();
    for host in &shared.lock().hosts {
        if !hosts.contains(host) {
            hosts.push(host.clone());
        }
    }
    hosts
}

/// Applies the cluster configuration updates streamed by `host` until the stream ends. Fails if the
/// host is unreachable, runs an incompatible release, sends no update or belongs to another pool.
async fn watch_host(shared: &Shared, host: &Host, absent: OnAbsent) -> Result<(), String> {
    let dialer = &shared.channels.dialer;
    credentials::refresh(dialer, host).await?;
    let is_plaintext = dialer.is_plaintext();
    let channel = shared.channels.get(host).await?;
    let mut pool = pool_client(Channel::clone(&channel));
    let identity = match tokio::time::timeout(RESPONSE_TIMEOUT, pool.identify(Empty {})).await {
        Ok(Ok(identity)) => identity.into_inner(),
        Ok(Err(status)) => {
            return Err(format!(
                "{host} failed the identity query and may not be a brickd server: {}",
                status.message()
            ));
        }
        Err(_) => return Err(format!("{host} accepts connections but does not respond")),
    };
    let us = ("this client", &VersionSupport::ours());
    if let Err(refusal) = wire::negotiate(us, (&host.to_string(), &identity.version_support())) {
        shared.incompatible.report(&refusal);
        shared.lock().denial = Some(refusal.clone());
        return Err(refusal);
    }
    let request = WatchViewRequest {
        after_index: 0,
        volume: shared.name.clone(),
    };
    let mut views = match tokio::time::timeout(RESPONSE_TIMEOUT, pool.watch_view(request)).await {
        Ok(Ok(views)) => views.into_inner(),
        Ok(Err(status)) => {
            let why = dialer.explain_denial(status.message());
            if status.code() == tonic::Code::PermissionDenied {
                shared.lock().denial = Some(format!("{host} denied access: {why}"));
            }
            return Err(format!(
                "cannot get the cluster configuration from {host}: {why}"
            ));
        }
        Err(_) => {
            return Err(format!(
                "{host} accepts connections but does not send the cluster configuration"
            ));
        }
    };
    let mut received = false;
    let mut latest = View::default();
    loop {
        let next = async {
            tokio::select! {
                message = views.message() => message,
                () = rollback::follow(shared, &mut pool, &latest), if received => views.message().await,
            }
        };
        let message = tokio::select! {
            message = next => message,
            () = credentials::wait_for_key(dialer, host), if is_plaintext && latest.security.is_some() => {
                tracing::info!("switching to TLS");
                return Ok(());
            }
            () = lagging_peer::detect(shared), if received => {
                tracing::info!("{host} has an outdated layout of the volume: trying another peer");
                return Ok(());
            }
        };
        match message {
            Ok(Some(view))
                if absent == OnAbsent::TryNextHost
                    && !view.volumes.contains_key(&shared.name)
                    && shared.lock().volume.is_none() =>
            {
                return Err(format!("{host} has no volume {}", shared.name));
            }
            Ok(Some(view)) => {
                shared
                    .apply_view(&view)
                    .map_err(|problem| format!("{host}: {problem}"))?;
                if !std::mem::replace(&mut received, true) {
                    shared.record_followed(host);
                }
                let is_newest = shared.lock().newest == (view.generation, view.index);
                if let Some(security) = view
                    .security
                    .as_ref()
                    .filter(|_| is_newest && !is_plaintext)
                    && let Err(error) = dialer.follow(security)
                {
                    tracing::warn!(
                        "cannot store the pool's new CA certificate in this host's key directory: \
                         {error}"
                    );
                }
                // Heartbeats use the peer's own address, which may differ from a bootstrap address.
                if let Some(peer) = view.peers.get(&identity.peer) {
                    let address =
                        effective_address(&shared.lock().overrides, peer.id, advertised(peer));
                    shared.channels.share(address, &channel);
                }
                latest = view;
            }
            Ok(None) if received => return Ok(()),
            Ok(None) => {
                return Err(format!(
                    "{host} closed the stream before sending the cluster configuration"
                ));
            }
            Err(status) if received => {
                tracing::debug!(
                    "the stream of cluster configuration updates from {host} ended: {}",
                    status.message()
                );
                return Ok(());
            }
            Err(status) => {
                return Err(format!(
                    "cannot get the cluster configuration from {host}: {}",
                    status.message()
                ));
            }
        }
    }
}

/// Connects to `host` for a single call.
pub(super) async fn connect(shared: &Shared, host: &Host) -> Result<PoolClient<Channel>, String> {
    Ok(pool_client(
        channels::connect(&shared.channels.dialer, host).await?,
    ))
}

fn pool_client(channel: Channel) -> PoolClient<Channel> {
    PoolClient::new(channel).max_decoding_message_size(VIEW_BYTES_MAX)
}
