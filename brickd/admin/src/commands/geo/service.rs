//! Serves the other site of geo-replication, which may read its session's snapshots, and have new
//! ones taken.
//!
//! The token authenticates the first call in both directions. Each site then keeps the other's CA,
//! with which it verifies servers, and the keys of its peers, by which it recognizes callers. It
//! refreshes both with its own calls.

use std::sync::{Arc, Weak};
use std::time::Duration;

use mortar_common::events::{self, Kind};
use mortar_net::Secret;
use mortar_proto::control::geo_server::{Geo, GeoServer};
use mortar_proto::control::{
    GeoCall, GeoDescription, GeoOffer, GeoOfferRequest, GeoPairRequest, GeoReadReply,
    GeoReadRequest,
};
use mortar_proto::data::snapshot_read::What;
use mortar_proto::registry::{
    GeoRole, GeoSession, GeoSite, GeoState, Snapshot, Volume, VolumeStatus,
};
use mortar_sys::{HashMap, Mutex};
use prost::Message;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::link::NEW_TOKEN;
use super::old_site;
use crate::commands::snapshots::explain;
use crate::commands::{AdminService, Refusal};
use brickd_jobs::volume_tree::round::PIECE_BYTES;
use brickd_jobs::volume_tree::snapshot::{READS_MAX, SnapshotTree};
use brickd_registry::auth::{Registration, Transport};

/// Maximum number of calls that work on volumes at once. Each takes a thread.
const CALLS_MAX: usize = 64;

type Reply<T> = Result<Response<T>, Status>;

/// The gRPC service `Geo`, which answers the other site of a geo-replication session.
pub struct GeoService {
    admin: AdminService,
    calls: Arc<Semaphore>,
    /// A semaphore for each session, with which its replies take turns to wait for the bandwidth
    /// limit.
    turns: Mutex<HashMap<u64, Weak<Semaphore>>>,
}

/// Returns the status UNAVAILABLE, which tells the caller that another peer may be able to serve
/// the call.
fn unavailable(why: impl ToString) -> Status {
    Status::unavailable(why.to_string())
}

fn transport_of<T>(request: &Request<T>) -> Option<Transport> {
    request
        .extensions()
        .get::<Arc<Registration>>()
        .map(|it| it.transport)
}

impl GeoService {
    /// Returns the gRPC server that brickd offers on its TCP port.
    pub fn server(admin: AdminService) -> GeoServer<GeoService> {
        GeoServer::new(GeoService {
            admin,
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            turns: Mutex::default(),
        })
    }

    fn is_from(&self, site: &GeoSite, caller: Option<Transport>) -> bool {
        match (&site.security, caller) {
            (Some(security), Some(Transport::Tls(Some(key)))) => security.is_peer(&key.to_string()),
            (None, Some(Transport::Plaintext)) => self.admin.registry.view().security.is_none(),
            _ => false,
        }
    }

    /// Authorizes a geo-replication `call`: returns the volume and the session that it names, if
    /// `caller` is that session's other site. Any host can trigger this check, so it uses only the
    /// local copy of the registry and queries no other peer.
    fn admit(
        &self,
        call: &GeoCall,
        caller: Option<Transport>,
    ) -> Result<(Volume, GeoSession), Status> {
        let view = self.admin.registry.view();
        let found = view
            .volumes
            .get(&call.volume)
            .and_then(|it| Some((it, it.geo_session(call.session)?)));
        match found.filter(|it| {
            it.1.site
                .as_ref()
                .is_some_and(|it| self.is_from(it, caller))
        }) {
            // Both sites have the same session id, and may have the same private addresses.
            Some((volume, _)) if !call.volume_id.is_empty() && call.volume_id != volume.id => {
                Err(Status::not_found(
                    "the address leads to another volume than the session's: check the network",
                ))
            }
            Some((volume, session)) => Ok((volume.clone(), session.clone())),
            None => Err(Status::permission_denied(format!(
                "the session was deleted, or its token was revoked: if a site has been promoted, \
                 run 'delete force' at the other one, and set up a session from the promoted one; \
                 otherwise {NEW_TOKEN}. To end the session for good, run 'promote force' on its secondary, \
                 and then 'delete force'"
            ))),
        }
    }

    /// Returns the volume and the geo-replication session that `call` names, if `caller` is that
    /// session's other site. Unlike [`GeoService::admit`], it repeats the check on registry state
    /// that a quorum has confirmed.
    async fn admit_current(
        &self,
        call: &GeoCall,
        caller: Option<Transport>,
    ) -> Result<(Volume, GeoSession), Status> {
        self.admit(call, caller)?;
        self.admin
            .current_volume(&call.volume)
            .await
            .map_err(unavailable)?;
        self.admit(call, caller)
    }

    fn description(&self, volume: &Volume, session: GeoSession) -> GeoDescription {
        let last = volume
            .shown_round()
            .filter(|_| session.role() == GeoRole::GeoDemoted);
        GeoDescription {
            session: session.id,
            site: Some(self.admin.own_site(volume)),
            role: session.role,
            settings: session.settings,
            final_content: last.map_or(0, Snapshot::content),
            report: old_site::report_for(&session),
            limits: Some(volume.limits.unwrap_or_default()),
        }
    }

    /// Delays a reply for as long as its `bytes` take at the session's bandwidth limit, if there is
    /// one.
    async fn pace(&self, call: &GeoCall, bytes: usize) {
        let limit = || {
            Some(
                self.admin
                    .registry
                    .view()
                    .volumes
                    .get(&call.volume)?
                    .geo_session(call.session)?
                    .settings()
                    .bytes_per_sec,
            )
            .filter(|it| *it > 0)
        };
        let turns = {
            let mut all = self.turns.lock();
            all.retain(|_, it| it.strong_count() > 0);
            let turns = all
                .get(&call.session)
                .and_then(Weak::upgrade)
                .unwrap_or_else(|| Arc::new(Semaphore::new(1)));
            all.insert(call.session, Arc::downgrade(&turns));
            turns
        };
        let _turn = turns.acquire().await;
        if let Some(limit) = limit() {
            tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / limit as f64)).await;
        }
    }
}

#[tonic::async_trait]
impl Geo for GeoService {
    async fn pair(&self, request: Request<GeoPairRequest>) -> Reply<GeoDescription> {
        let caller = transport_of(&request);
        let request = request.into_inner();
        let view = self.admin.registry.view();
        let digest = request
            .secret
            .parse::<Secret>()
            .ok()
            .map(|it| it.digest().to_string());
        let site = request.site.unwrap_or_default();
        // The call may be repeated, but only for the same volume.
        let fits = |it: &GeoSession| {
            Some(&it.token) == digest.as_ref()
                && it.volume == request.from_volume
                && it
                    .site
                    .as_ref()
                    .is_none_or(|it| it.volume_id == site.volume_id)
                && self.is_from(&site, caller)
        };
        let wrong = || {
            Refusal::new(
                "the token was revoked or used, or is for other volumes: check their names, or \
                 run 'accept' on the secondary for a new token",
            )
        };
        let found = view.volumes.get(&request.volume).and_then(|volume| {
            Some((volume, volume.geo_sessions().iter().find(|it| fits(it))?.id))
        });
        let (volume, id) = found.ok_or_else(|| Status::permission_denied(wrong().0))?;
        let session = self
            .admin
            .update_session(&volume.name, id, &|it| {
                fits(it)
                    .then(|| it.site = Some(site.clone()))
                    .ok_or_else(wrong)
            })
            .await
            .map_err(unavailable)?;
        events::record(
            Kind::Command,
            &format!("{}: {} has used its token", volume.name, session.other()),
        );
        Ok(Response::new(self.description(volume, session)))
    }

    async fn describe(&self, request: Request<GeoCall>) -> Reply<GeoDescription> {
        let (volume, session) = self
            .admit_current(request.get_ref(), transport_of(&request))
            .await?;
        if volume.status() != VolumeStatus::VolumeStarted {
            return Err(Status::aborted(format!(
                "the volume is stopped: run 'mortar volume start {}' there",
                volume.name
            )));
        }
        Ok(Response::new(self.description(&volume, session)))
    }

    async fn offer(&self, request: Request<GeoOfferRequest>) -> Reply<GeoOffer> {
        let caller = transport_of(&request);
        let request = request.into_inner();
        let admin = self.admin.clone();
        let (volume, session) = self
            .admit_current(&request.call.clone().unwrap_or_default(), caller)
            .await?;
        old_site::check_request(&session.host, &request)
            .map_err(|it| Status::failed_precondition(it.0))?;
        let permit = self.calls.clone().acquire_owned().await;
        // A snapshot must complete or abort, even if the link fails.
        let offer = mortar_sys::task::run(async move {
            let _permit = permit;
            admin.offer(&volume.name, session.id, &request).await
        });
        offer
            .await
            .map_err(unavailable)?
            .map(Response::new)
            .map_err(|it| Status::failed_precondition(it.0))
    }

    async fn read(&self, request: Request<GeoReadRequest>) -> Reply<GeoReadReply> {
        let caller = transport_of(&request);
        let GeoReadRequest {
            call,
            snapshot,
            reads,
            accepts_damage,
        } = request.into_inner();
        let call = call.unwrap_or_default();
        let find = |volume: &Volume| {
            volume
                .rounds(call.session)
                .find(|it| it.id == snapshot && it.damaged_sets.is_empty())
                .cloned()
        };
        let gone = || {
            Status::failed_precondition(
                "the round's snapshot is damaged or deleted: wait for the next round",
            )
        };
        let (volume, session) = match self.admit(&call, caller)? {
            known if find(&known.0).is_some() => known,
            _ => self.admit_current(&call, caller).await?,
        };
        let round = find(&volume).ok_or_else(gone)?;
        if session.role() == GeoRole::GeoPrimary
            && session.settings().state() != GeoState::GeoStarted
        {
            return Err(Status::aborted(""));
        }
        let asked = reads.iter().flat_map(|it| &it.read).map(|it| {
            if let Some(What::Data(extent)) = it.what {
                extent.len
            } else {
                0
            }
        });
        if reads.len() > READS_MAX || asked.fold(0, u64::saturating_add) > PIECE_BYTES {
            return Err(Status::failed_precondition(
                "the request is too large: run the same release at both sites",
            ));
        }
        let permit = self.calls.clone().acquire_owned().await;
        let gfids = Vec::from_iter(
            reads
                .iter()
                .map(|it| it.read.as_ref().and_then(|it| it.gfid).unwrap_or_default()),
        );
        let reply = self.admin.with_tree(&volume, "/", move |tree| {
            let _permit = permit;
            let answers = SnapshotTree::new(tree.clone(), &round).ask_all(&reads);
            Ok(answers.map(|answers| GeoReadReply {
                answers,
                operations: tree.operations(),
            }))
        });
        let reply = reply
            .await
            .map_err(|it| Status::aborted(it.0))?
            .map_err(|it| unavailable(explain(&volume.name, it)))?;
        let with = |errno| {
            reply
                .answers
                .iter()
                .position(|it| it.result.as_ref().is_some_and(|it| it.errno == errno))
        };
        // Even a supported site refuses damage while it does not know the level of one of its peers.
        if let Some(at) = with(libc::EIO).filter(|_| !accepts_damage) {
            let gfid = gfids[at];
            let path = self
                .admin
                .with_tree(&volume, "/", move |tree| Ok(tree.describe(gfid)))
                .await
                .map_err(unavailable)?;
            return Err(Status::failed_precondition(format!(
                "{path} is unreadable: see 'mortar doctor' there, and replace or remove the file"
            )));
        }
        // An object that no set has may have been lost, or be in a set that this host did not know.
        if with(libc::ESTALE).is_some() {
            let current = self.admit_current(&call, caller).await?.0;
            find(&current).ok_or_else(gone)?;
            if current.layout_version != volume.layout_version {
                return Err(Status::aborted(""));
            }
        }
        self.pace(&call, reply.encoded_len()).await;
        Ok(Response::new(reply))
    }
}
