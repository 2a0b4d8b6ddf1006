//! What brickd tells over HTTP, on the same port as everything else: figures for a monitoring system, and a page that
//! shows the live pool.

mod latencies;
mod metrics;
mod pool;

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

use crate::admin::AdminService;
use crate::registry::{LocalBricks, Registry};
use metrics::{Copy, Host};

/// Prometheus asks for it, and reads it.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// All who look at the page within this time see the same: each look asks every peer.
const SAME_PICTURE: Duration = Duration::from_millis(1500);
/// Names that people choose are shown on the page: nothing but its own script runs there.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    img-src 'self' data:; frame-ancestors 'none'; base-uri 'none'; form-action 'none'";

#[derive(Clone)]
struct Source {
    registry: Registry,
    local: Arc<dyn LocalBricks>,
}

/// The figures of this host, for everybody.
pub fn figures(registry: Registry, local: Arc<dyn LocalBricks>) -> Router {
    Router::new()
        .route("/metrics", get(tell_metrics))
        .with_state(Source { registry, local })
}

/// The page and what it shows.
pub fn page(admin: AdminService) -> Router {
    let file = |kind, text| get(move || async move { ([(header::CONTENT_TYPE, kind)], text) });
    let html = "text/html; charset=utf-8";
    let script = "text/javascript; charset=utf-8";
    let style = "text/css; charset=utf-8";
    Router::new()
        .route("/", file(html, include_str!("web/page.html")))
        .route("/page.js", file(script, include_str!("web/page.js")))
        .route("/page.css", file(style, include_str!("web/page.css")))
        .route("/pool.json", get(tell_pool))
        .layer(axum::middleware::map_response(secure))
        .with_state(Pictures {
            admin,
            last: Arc::default(),
        })
}

/// Lets only HTTP/2 through, which is how gRPC comes. A browser speaks HTTP/1 to this port: no page that somebody
/// visits can have it send a command.
pub async fn only_http2(request: Request, next: Next) -> Response {
    match request.version() == Version::HTTP_2 {
        true => next.run(request).await,
        false => StatusCode::NOT_FOUND.into_response(),
    }
}

async fn secure(mut response: Response) -> Response {
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

#[derive(Clone)]
struct Pictures {
    admin: AdminService,
    last: Arc<Mutex<Option<(Instant, String)>>>,
}

async fn tell_pool(State(pictures): State<Pictures>) -> Response {
    let mut last = pictures.last.lock().await;
    let known = last.as_ref();
    let text = match known.filter(|(made, _)| made.elapsed() < SAME_PICTURE) {
        Some((_, text)) => text.clone(),
        None => {
            let text = pool::to_json(&pictures.admin.picture().await).to_string();
            *last = Some((Instant::now(), text.clone()));
            text
        }
    };
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}

async fn tell_metrics(State(source): State<Source>) -> Response {
    let members = source.registry.status().await.unwrap_or_default().members;
    // Disks are asked for their room, which may take a while.
    let text = tokio::task::spawn_blocking(move || metrics::text(&source.look(&members))).await;
    match text {
        Ok(Ok(text)) => ([(header::CONTENT_TYPE, OPEN_METRICS)], text).into_response(),
        Ok(Err(_)) | Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

impl Source {
    /// This host as it is now.
    fn look(&self, members: &[RegistryMember]) -> Host {
        let view = self.registry.view();
        let mut copies = Vec::new();
        for volume in view.volumes.values() {
            let request = VolumeHealRequest {
                volume: volume.name.clone(),
                action: HealAction::HealCount.into(),
                ..VolumeHealRequest::default()
            };
            let heals = self.local.heal(&request).bricks;
            for state in self.local.states(&volume.name) {
                let heal = heals.iter().find(|heal| heal.path == state.path);
                copies.push(Copy {
                    volume: volume.name.clone(),
                    is_started: volume.status() == VolumeStatus::VolumeStarted,
                    set: volume.set_of(state.id),
                    heal: heal.cloned(),
                    state,
                });
            }
        }
        let voters = || members.iter().filter(|member| member.voter);
        Host {
            peers_up: members.iter().filter(|member| member.reachable).count(),
            has_quorum: 2 * voters().filter(|voter| voter.reachable).count() > voters().count(),
            refused_connections: self.local.refused_connections().total,
            name: self.registry.local().host,
            peers: view.peers.len(),
            copies,
        }
    }
}
