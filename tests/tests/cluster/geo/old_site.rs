//! Geo-replication with a site that is too old. A stand-in takes the place of its brickd.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use mortar_proto::control::geo_client::GeoClient;
use mortar_proto::control::geo_server::{Geo, GeoServer};
use mortar_proto::control::{
    GeoCall, GeoDescription, GeoOffer, GeoOfferRequest, GeoPairRequest, GeoReadReply,
    GeoReadRequest,
};
use mortar_proto::registry::GeoRole;
use tests::cluster::{Host, PORT, wait_until};
use tokio::runtime::{Builder, Runtime};
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Status};

use super::{Sites, WITHIN};

const IS_TOO_OLD: &str = "runs a release older than 0.5.0: upgrade Mortar on all peers";

type Reply<T> = Result<Response<T>, Status>;

/// Describes its site as release 0.4.0 does, and counts the requests for a round.
struct OldSite {
    description: GeoDescription,
    offers: AtomicUsize,
}

#[tonic::async_trait]
impl Geo for OldSite {
    async fn pair(&self, _: Request<GeoPairRequest>) -> Reply<GeoDescription> {
        Ok(Response::new(self.description.clone()))
    }

    async fn describe(&self, _: Request<GeoCall>) -> Reply<GeoDescription> {
        Ok(Response::new(self.description.clone()))
    }

    async fn offer(&self, _: Request<GeoOfferRequest>) -> Reply<GeoOffer> {
        self.offers.fetch_add(1, Relaxed);
        Err(Status::aborted("the stand-in has no rounds"))
    }

    async fn read(&self, _: Request<GeoReadRequest>) -> Reply<GeoReadReply> {
        Err(Status::aborted("the stand-in has no rounds"))
    }
}

/// Stops the brickd of `host`, and serves its port until the returned runtime is dropped.
fn replace_brickd(host: &Host) -> (Arc<OldSite>, Runtime) {
    let description = call(host, async |mut it, call| it.describe(call).await).unwrap();
    let site = Arc::new(OldSite {
        description: GeoDescription {
            limits: None,
            ..description
        },
        offers: AtomicUsize::new(0),
    });
    host.stop_brickd();
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let incoming = host.in_network(|| {
        let _entered = runtime.enter();
        TcpIncoming::bind((host.address, PORT).into()).unwrap()
    });
    let server = Server::builder().add_service(GeoServer::from_arc(site.clone()));
    runtime.spawn(server.serve_with_incoming(incoming));
    (site, runtime)
}

/// Calls the brickd of `host` as the other site of its session.
fn call<T: Send>(
    host: &Host,
    send: impl AsyncFnOnce(GeoClient<Channel>, GeoCall) -> Reply<T> + Send,
) -> Result<T, Status> {
    let call = GeoCall {
        volume: "v01".to_owned(),
        session: host.view().unwrap().volumes["v01"].geo_sessions()[0].id,
        volume_id: Vec::new(),
    };
    host.in_network(|| {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let address = format!("http://{}:{PORT}", host.address);
            let client = GeoClient::connect(address).await.unwrap();
            send(client, call).await.map(Response::into_inner)
        })
    })
}

/// Starts both sites with a running session. Returns the command that has created it too.
fn paired_sites() -> (Sites, String) {
    let sites = Sites::start();
    let token = sites.geo("oslo", "accept paris::v01 force").ok();
    let create = format!("oslo::v01 create --token {} force", token.trim());
    sites.geo("paris", &create).ok();
    sites.geo("paris", "start").ok();
    sites.geo("paris", "config checkpoint now --wait").ok();
    (sites, create)
}

#[track_caller]
fn wait_for_stall(sites: &Sites, site: &str, old: &str) {
    wait_until(WITHIN, "the status names the old site", || {
        let status = sites.geo(site, "status").ok();
        status.contains("Faulty") && status.contains(&format!("{old} {IS_TOO_OLD}"))
    });
}

#[track_caller]
fn assert_rounds_resume(sites: &Sites) {
    wait_until(WITHIN, "both sites are active", || {
        let is_active = |site| sites.geo(site, "status").ok().contains("Active");
        is_active("paris") && is_active("oslo")
    });
    sites.shell("paris", "echo new >/mnt/file");
    sites.geo("paris", "config checkpoint now --wait").ok();
    sites.assert_equal();
}

#[test]
fn a_secondary_asks_an_old_primary_for_no_round() {
    let (sites, _) = paired_sites();
    let [paris, oslo] = super::SITES.map(|it| sites.cluster.host(it));
    // As after its upgrade, the secondary starts with a session that has no fault.
    oslo.stop_brickd();
    let (old, server) = replace_brickd(paris);
    oslo.start_brickd();
    wait_for_stall(&sites, "oslo", "paris");
    let told = call(oslo, async |mut it, call| it.describe(call).await).unwrap();
    assert!(told.report.unwrap().failure.contains(IS_TOO_OLD));
    assert_eq!(old.offers.load(Relaxed), 0);

    drop(server);
    paris.start_brickd();
    assert_rounds_resume(&sites);
}

#[test]
fn a_primary_gives_an_old_secondary_no_round() {
    let (sites, create) = paired_sites();
    let [paris, oslo] = super::SITES.map(|it| sites.cluster.host(it));
    let (_, server) = replace_brickd(oslo);
    wait_for_stall(&sites, "paris", "oslo");
    let offer = call(paris, async |mut it, call| {
        let request = GeoOfferRequest {
            call: Some(call),
            role: GeoRole::GeoSecondary.into(),
            ..GeoOfferRequest::default()
        };
        it.offer(request).await
    });
    assert!(offer.unwrap_err().message().contains(IS_TOO_OLD));
    assert!(sites.geo("paris", &create).refused().contains(IS_TOO_OLD));

    drop(server);
    oslo.start_brickd();
    assert_rounds_resume(&sites);
}
