//! Serves the requests of peers and admin commands to this host's bricks.

use std::net::IpAddr;

use brickd_registry::{LocalBricks, RefusedConnections};
use mortar_client::session::Requester;
use mortar_common::{BrickId, VolumeId};
use mortar_proto::SetCall;
use mortar_proto::control::{
    BrickState, CheckAsk, CheckPage, CheckRequest, LocalDiskReply, LocalDiskRequest,
    PrepareBrickReply, PrepareBrickRequest, RootNames, RootNamesRequest, SessionsReply,
    SessionsRequest, VolumeHealReply, VolumeHealRequest,
};
use mortar_proto::data::{self, Role};

use super::{Access, BrickHost, report};

impl LocalBricks for BrickHost {
    fn states(&self, volume: &str) -> Vec<BrickState> {
        report::states(self, volume)
    }

    fn refused_connections(&self) -> RefusedConnections {
        self.overload.report()
    }

    fn prepare(&self, request: &PrepareBrickRequest) -> PrepareBrickReply {
        self.prepare_brick_directory(request)
    }

    fn disks(&self, request: &LocalDiskRequest) -> LocalDiskReply {
        self.serve_disk_request(request)
    }

    fn heal(&self, request: &VolumeHealRequest) -> VolumeHealReply {
        report::heal(self, request)
    }

    fn sessions(&self, request: &SessionsRequest) -> SessionsReply {
        super::sessions::serve(self, request)
    }

    fn root_names(&self, request: &RootNamesRequest, ends: Option<(IpAddr, IpAddr)>) -> RootNames {
        let access = Access::Data(Role::Client, &request.volume);
        if ends.is_none_or(|ends| self.admit_command(access, ends).is_err()) {
            return RootNames::default();
        }
        let volume = VolumeId::from_slice(&request.volume);
        volume.map_or_else(RootNames::default, |id| (*self.roots.listing(id)).clone())
    }

    fn check(&self, request: &CheckRequest) -> CheckPage {
        let id = BrickId(request.brick);
        let brick = self
            .bricks
            .lock()
            .get(&id)
            .and_then(|it| it.brick.upgrade());
        let replica = self.running_replica(id);
        let (Some(brick), Some(replica)) = (brick, replica) else {
            return CheckPage {
                refusal: format!("brick {id} is not running on this host"),
                ..CheckPage::default()
            };
        };
        if request.ask() == CheckAsk::CheckExplain
            && let Some(distributor) = self.lock_running().get(&id)
        {
            // The check has found something, perhaps an object without a directory entry.
            distributor.request_quarantine_scan();
        }
        let page = brickd_repair::check::page(&brick, &|gfid| replica.is_open(gfid), request);
        let page = page.unwrap_or_else(|failure| CheckPage {
            refusal: failure.to_string(),
            ..CheckPage::default()
        });
        let (ordered, complete) = replica.progress();
        CheckPage {
            ordered,
            complete,
            frees: replica.frees_soon(),
            ..page
        }
    }

    fn call_set(&self, call: SetCall<'_>) -> Option<(data::Result, bytes::Bytes)> {
        let volume = (call.volume, call.volume_name);
        let requester = call.job_token.map_or(Requester::ReplicaSet, Requester::Job);
        let request = (vec![call.op], call.payload, requester);
        let mut reply = self.call_replica_set(volume, call.set, request, call.timeout)?;
        Some((reply.results.pop()?, reply.payload))
    }
}
