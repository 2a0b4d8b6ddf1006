//! Access control for gRPC methods and for the status page.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use mortar_proto::control::{claims_server, clients_server, pool_server};
use tonic::Status;
use tonic::transport::server::TcpConnectInfo;

use crate::host::{Access, BrickHost};

/// Read-only `Pool` methods that any host may call, because clients and hosts outside the pool need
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
        Some((claims_server::SERVICE_NAME, _)) => Some(Access::Claims),
        Some(_) | None => Some(Access::Administration),
    }
}

/// Middleware that forwards an authorized gRPC call and rejects any other with `PERMISSION_DENIED`.
pub async fn authorize_grpc(
    State(host): State<Arc<BrickHost>>,
    request: Request,
    next: Next,
) -> Response {
    let Some(access) = required_access(request.uri().path()) else {
        return next.run(request).await;
    };
    match admit(host, access, endpoints_of(&request)).await {
        Ok(()) => next.run(request).await,
        Err(refusal) => Status::permission_denied(refusal).into_http(),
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
    let connection = request.extensions().get::<TcpConnectInfo>()?;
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
    let admitted = tokio::task::spawn_blocking(move || host.admit_command(access, endpoints));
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
