//! The HTTP endpoints of brickd, served on the same port as everything else: Prometheus metrics and
//! a live status page of the pool.

mod brick_metrics;
mod charts;
mod latencies;
mod metrics;
mod pool;
mod quotas;
mod snapshots;
pub mod token;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, Version, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use mortar_proto::control::{HealAction, RegistryMember, VolumeHealRequest};
use mortar_proto::registry::VolumeStatus;
use tokio::sync::Mutex;

use crate::commands::AdminService;
use brick_metrics::BrickMetrics;
use brickd_registry::{LocalBricks, Registry};
use metrics::HostMetrics;
use mortar_admin_common::disks::{disk_json, plan_json};

/// The OpenMetrics content type, which Prometheus requests and parses.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// How long `/pool.json` is cached for all viewers, because each refresh queries every peer.
const OVERVIEW_TTL: Duration = Duration::from_millis(1500);
/// The Content-Security-Policy. The page shows user-chosen names, so only its own script may run.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    img-src 'self' data:; frame-ancestors 'none'; base-uri 'none'; form-action 'none'";

#[derive(Clone)]
struct MetricsSource {
    registry: Registry,
    local: Arc<dyn LocalBricks>,
    clients_max: usize,
}

/// Returns the router for `/metrics`, which serves this host's metrics to any client. They include
/// the latencies of at most `clients_max` mounts.
pub fn metrics_router(
    registry: Registry,
    local: Arc<dyn LocalBricks>,
    clients_max: usize,
) -> Router {
    Router::new()
        .route("/metrics", get(serve_metrics))
        .with_state(MetricsSource {
            registry,
            local,
            clients_max,
        })
}

/// Returns the router for the status page: its static files and `/pool.json`.
pub fn page_router(admin: AdminService) -> Router {
    let file = |kind, text| get(move || async move { ([(header::CONTENT_TYPE, kind)], text) });
    let html = "text/html; charset=utf-8";
    let script = "text/javascript; charset=utf-8";
    let style = "text/css; charset=utf-8";
    Router::new()
        .route("/", file(html, include_str!("web/page.html")))
        .route("/page.js", file(script, include_str!("web/page.js")))
        .route(
            "/elements.js",
            file(script, include_str!("web/elements.js")),
        )
        .route("/history.js", file(script, include_str!("web/charts.js")))
        .route("/page.css", file(style, include_str!("web/page.css")))
        .route("/pool.json", get(serve_pool_json))
        .layer(axum::middleware::map_response(add_security_headers))
        .with_state(OverviewCache {
            admin,
            last: Arc::default(),
        })
}

/// Middleware for the gRPC routes that answers any request other than HTTP/2 with 404. Browsers use
/// only HTTP/1 on this port, so a malicious web page cannot use a browser to send admin commands.
pub async fn only_http2(request: Request, next: Next) -> Response {
    match request.version() == Version::HTTP_2 {
        true => next.run(request).await,
        false => StatusCode::NOT_FOUND.into_response(),
    }
}

async fn add_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CSP),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

#[derive(Clone)]
struct OverviewCache {
    admin: AdminService,
    last: Arc<Mutex<Option<(Instant, String)>>>,
}

async fn serve_pool_json(State(cache): State<OverviewCache>) -> Response {
    let mut last = cache.last.lock().await;
    let known = last.as_ref();
    let text = match known.filter(|(cached_at, _)| cached_at.elapsed() < OVERVIEW_TTL) {
        Some((_, text)) => text.clone(),
        None => {
            let admin = &cache.admin;
            let (overview, activities, (view, registry), disks, plan) = tokio::join!(
                admin.pool_overview(),
                admin.activities(),
                admin.registry_state(),
                admin.list_disks(),
                Box::pin(admin.plan_of_leader())
            );
            let mut json = pool::to_json(&overview);
            json["history"] = charts::to_json(&activities);
            json["registry"] = pool::registry(&registry);
            json["disks"] = disks.iter().map(disk_json).collect();
            json["plan"] = plan.iter().map(plan_json).collect();
            json["tls"] = pool::tls(&view);
            let text = json.to_string();
            *last = Some((mortar_sys::now(), text.clone()));
            text
        }
    };
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}

async fn serve_metrics(State(source): State<MetricsSource>) -> Response {
    let members = source.registry.status().await.unwrap_or_default().members;
    // Querying the disks for free space may block.
    let text =
        mortar_sys::task::run_blocking(move || metrics::encode_metrics(&source.collect(&members)))
            .await;
    match text {
        Ok(Ok(text)) => ([(header::CONTENT_TYPE, OPEN_METRICS)], text).into_response(),
        Ok(Err(_)) | Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

impl MetricsSource {
    /// Collects the current metric values of this host and its bricks. `members` are the registry's
    /// Raft members, used for the peer and quorum gauges.
    fn collect(&self, members: &[RegistryMember]) -> HostMetrics {
        let view = self.registry.view();
        let (mut bricks, mut quotas) = (Vec::new(), quotas::QuotaMetrics::default());
        let mut snapshots = snapshots::SnapshotMetrics::default();
        for volume in view.volumes.values() {
            let request = VolumeHealRequest {
                volume: volume.name.clone(),
                action: HealAction::HealCount.into(),
                ..VolumeHealRequest::default()
            };
            let heals = self.local.heal(&request).bricks;
            let states = self.local.states(&volume.name);
            quotas.add(volume, &states);
            snapshots.add(volume, &states);
            for state in states {
                let heal = heals.iter().find(|heal| heal.path == state.path);
                bricks.push(BrickMetrics {
                    volume: volume.name.clone(),
                    is_started: volume.status() == VolumeStatus::VolumeStarted,
                    set: volume.set_of(state.id),
                    first_set: volume.sets.first().map_or(0, |it| it.index),
                    heal: heal.cloned(),
                    state,
                });
            }
        }
        let voters = || members.iter().filter(|member| member.voter);
        HostMetrics {
            peers_up: members.iter().filter(|member| member.reachable).count(),
            has_quorum: 2 * voters().filter(|voter| voter.reachable).count() > voters().count(),
            refused_connections: self.local.refused_connections().total,
            name: self.registry.local().host,
            peers: view.peers.len(),
            clients_max: self.clients_max,
            quotas,
            snapshots,
            bricks,
        }
    }
}
