//! Access control for gRPC methods and for the status page.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Extension;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use brickd_admin::web;
use brickd_registry::auth::methods::Requirement;
use brickd_registry::auth::{Principal, security_of};
use mortar_proto::control::{
    VolumeName, claims_server, clients_server, geo_server, pool_server, security_server,
};
use mortar_proto::data::Hello;
use tonic::Status;

use super::control_connection::Caller;
use crate::host::{Access, BrickHost};

/// Maximum size of a client's command on one volume, which is buffered to find the volume.
const VOLUME_REQUEST_BYTES_MAX: usize = 1 << 20;
/// Read-only `Pool` methods that are open to any address, because clients and hosts outside the pool need
/// them. `GetRootNames` checks `auth.allow` itself.
const PUBLIC_METHODS: [&str; 5] = ["WatchView", "Barrier", "GetRootNames", "Identify", "Recall"];

/// Returns the access right required to call the gRPC method at `path`, or `None` if the method is
/// public. The `Claims` service (leased names in the registry) has its own right. All other methods
/// require administrator access, which peers also have.
fn required_access(path: &str) -> Option<Access<'static>> {
    match path.trim_start_matches('/').split_once('/') {
        Some((pool_server::SERVICE_NAME, method)) if PUBLIC_METHODS.contains(&method) => None,
        // It checks `auth.allow` itself.
        Some((clients_server::SERVICE_NAME, "KeepAlive")) => None,
        Some((
            security_server::SERVICE_NAME,
            "Enroll" | "Introduce" | "GetAuthority" | "RedeemToken",
        )) => None,
        Some((claims_server::SERVICE_NAME, _)) => Some(Access::ServiceLocks),
        Some(_) | None => Some(Access::Administration),
    }
}

/// Middleware that forwards an authorized gRPC call and rejects any other with `PERMISSION_DENIED`.
pub async fn authorize_grpc(
    State(host): State<Arc<BrickHost>>,
    Extension(caller): Extension<Caller>,
    request: Request,
    next: Next,
) -> Response {
    match authorize(host, caller, request).await {
        Ok(request) => next.run(request).await,
        Err(refusal) => Status::permission_denied(refusal).into_http(),
    }
}

/// Authorizes a gRPC `request` by the caller's key and then by its IP address. Attaches the
/// caller's identity to the request.
async fn authorize(
    host: Arc<BrickHost>,
    caller: Caller,
    request: Request,
) -> Result<Request, String> {
    let endpoints = endpoints_of(&request);
    let (mut head, mut body) = request.into_parts();
    let (principal, requirement) = (
        host.identify(&caller.registration),
        Requirement::of(head.uri.path()),
    );
    let mut named = VolumeName::default();
    if let (Requirement::VolumeAdmin, Principal::Client(_)) = (requirement, &principal) {
        let bytes = axum::body::to_bytes(body, VOLUME_REQUEST_BYTES_MAX)
            .await
            .map_err(|it| it.to_string())?;
        named = first_message(&bytes).ok_or("the request is malformed")?;
        body = bytes.into();
    }
    requirement.check(&principal, &named.volume)?;
    // Over TLS, the other site of geo-replication is known by its key.
    let is_other_site = caller.registration.transport.key().is_some()
        && head.uri.path().split('/').nth(1) == Some(geo_server::SERVICE_NAME);
    if let Some(access) =
        required_access(head.uri.path()).filter(|_| principal != Principal::Peer && !is_other_site)
    {
        admit(host, access, endpoints).await?;
        if let (Access::ServiceLocks, Some((address, _))) = (access, endpoints) {
            caller.registration.set_client(address, &Hello::default());
        }
    }
    head.extensions.insert(principal);
    head.extensions.insert(caller.tcp);
    head.extensions.insert(caller.registration);
    Ok(Request::from_parts(head, body))
}

/// Decodes the volume name from the first message of the gRPC request `body`. Returns `None` if
/// that message is compressed, truncated or malformed.
fn first_message(body: &[u8]) -> Option<VolumeName> {
    let ([0, length @ ..], rest) = body.split_first_chunk::<5>()? else {
        return None;
    };
    prost::Message::decode(rest.get(..u32::from_be_bytes(*length) as usize)?).ok()
}

/// Middleware that demands HTTPS and the web token in a secured pool.
pub async fn require_web_token(
    State(host): State<Arc<BrickHost>>,
    Extension(caller): Extension<Caller>,
    request: Request,
    next: Next,
) -> Response {
    let (policy, transport) = (host.authenticator().policy(), caller.registration.transport);
    match security_of(&policy).and_then(|it| web::token::refusal(it, transport, request.headers()))
    {
        Some(refusal) => refusal,
        None => next.run(request).await,
    }
}

/// Middleware that restricts the status page to hosts allowed to administer the pool. Others get
/// HTTP 403.
pub async fn authorize_status_page(
    State(host): State<Arc<BrickHost>>,
    request: Request,
    next: Next,
) -> Response {
    match admit(host, Access::Administration, endpoints_of(&request)).await {
        Ok(()) => next.run(request).await,
        Err(refusal) => (StatusCode::FORBIDDEN, format!("{refusal}\n")).into_response(),
    }
}

/// Returns the remote and local IP addresses of the request's connection, if known.
fn endpoints_of(request: &Request) -> Option<(IpAddr, IpAddr)> {
    let connection = &request.extensions().get::<Caller>()?.tcp;
    Some((
        connection.remote_addr()?.ip(),
        connection.local_addr()?.ip(),
    ))
}

async fn admit(
    host: Arc<BrickHost>,
    access: Access<'static>,
    endpoints: Option<(IpAddr, IpAddr)>,
) -> Result<(), String> {
    if host.is_admin_unrestricted() {
        return Ok(());
    }
    let endpoints =
        endpoints.ok_or("access denied: cannot determine the source address of the request")?;
    let admitted = mortar_sys::task::run_blocking(move || host.admit_command(access, endpoints));
    match admitted.await {
        Ok(admitted) => admitted.map_err(|refusal| refusal.to_string()),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use mortar_proto::control::raft_server;

    use super::*;

    #[test]
    fn unlisted_methods_require_admin_access() {
        let needs_admin = |service: &str, method: &str| {
            let right = required_access(&format!("/{service}/{method}"));
            matches!(right, Some(Access::Administration))
        };
        for method in ["Propose", "Join", "Leave", "PrepareBrick", "Unknown"] {
            assert!(needs_admin(pool_server::SERVICE_NAME, method), "{method}");
        }
        assert!(needs_admin(raft_server::SERVICE_NAME, "Append"));
        assert!(needs_admin(raft_server::SERVICE_NAME, "WatchView"));
        assert!(!needs_admin(pool_server::SERVICE_NAME, "WatchView"));
    }
}
