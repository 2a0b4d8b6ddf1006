//! The commands on disks, zones and maintenance, and the job that carries out the planner's steps.

mod add;
mod explain;
mod growth;
mod maintenance;
mod purge;
mod retire;
mod runner;
mod survey;

use brickd_registry::has_host_name;
use mortar_admin_common::brick_hosts::resolve_brick_hosts;
use mortar_admin_common::bricks::BrickSpec;
use mortar_common::events::{self, Kind};
use mortar_proto::control::disk_request::What;
use mortar_proto::control::{DiskReply, DiskRequest, Done, ZoneRequest};
use mortar_proto::registry::{
    ChangeInventory, Disk, Pause, Peer, SetZone, View, change_inventory, command,
};

use super::{AdminService, ProposeError, Refusal};
pub(super) use survey::PlannerMemory;

/// Maximum length of a zone's name.
const ZONE_BYTES_MAX: usize = 64;

/// Whether a command acts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// It only says what it would do.
    DryRun,
    Real,
}

/// The disks that an argument names.
struct Selection {
    peer: Peer,
    /// `None` if it names the whole host.
    path: Option<String>,
    /// A path has several after its disk was exchanged.
    disks: Vec<Disk>,
}

impl AdminService {
    pub(super) async fn run_disk_command(&self, request: DiskRequest) -> DiskReply {
        let mut reply = DiskReply::default();
        let outcome = Box::pin(self.dispatch_disk_command(request, &mut reply)).await;
        reply.done = Some(Done {
            failed: outcome.is_err(),
            message: outcome.unwrap_or_else(|refusal| refusal.0),
        });
        reply
    }

    async fn dispatch_disk_command(
        &self,
        request: DiskRequest,
        reply: &mut DiskReply,
    ) -> Result<String, Refusal> {
        let mode = if request.is_dry_run {
            Mode::DryRun
        } else {
            Mode::Real
        };
        let what = request.what.as_ref();
        let what = what.ok_or_else(|| Refusal::new("this brickd does not know the command"))?;
        let (event, outcome) = match what {
            What::List(_) => {
                reply.disks = self.list_disks().await;
                return Ok(String::new());
            }
            What::Plan(_) => {
                reply.lines = match request.is_forwarded {
                    true => self.explain_plan().await,
                    false => self.plan_of_leader().await,
                };
                return Ok(String::new());
            }
            What::Maintenance(asked) => return self.maintain(asked, request.force).await,
            What::Add(asked) => (
                format!("disk add {}", asked.names.join(" ")),
                self.add_disks(asked, request.force).await,
            ),
            What::Retire(name) => (format!("disk retire {name}"), self.retire(name, mode).await),
            What::StopRetiring(name) => (
                format!("disk retire {name} stop"),
                self.stop_retiring(name).await,
            ),
            What::Purge(name) => (
                format!("disk purge {name}"),
                self.purge(name, request.force, mode).await,
            ),
            What::Pause(true) => (
                "disk pause".to_owned(),
                self.set_pause(Pause::ByCommand).await,
            ),
            What::Pause(false) => ("disk resume".to_owned(), self.set_pause(Pause::None).await),
            What::Zone(asked) => (
                format!("peer zone {} {}", asked.host, asked.zone),
                self.set_zone(asked).await,
            ),
            What::Grow(name) => (format!("volume grow {name}"), self.grow(name, mode).await),
            What::StopGrowing(name) => (
                format!("volume grow {name} stop"),
                self.stop_growing(name).await,
            ),
        };
        if outcome.is_ok() && mode == Mode::Real {
            tracing::info!("{event}");
            events::record(Kind::Command, &event);
        }
        outcome
    }

    async fn change_inventory(&self, what: change_inventory::What) -> Result<(), ProposeError> {
        let command = ChangeInventory { what: Some(what) };
        self.propose(command::What::ChangeInventory(command)).await
    }

    async fn set_pause(&self, pause: Pause) -> Result<String, Refusal> {
        self.change_inventory(change_inventory::What::Pause(pause.into()))
            .await?;
        Ok(match pause {
            Pause::None => String::new(),
            Pause::ByCommand | Pause::AfterRecovery => {
                "running copies go on, but no brick is added, removed or deleted until 'mortar disk resume'".to_owned()
            }
        })
    }

    async fn set_zone(&self, request: &ZoneRequest) -> Result<String, Refusal> {
        let zone = &request.zone;
        let is_allowed = |it: char| it.is_ascii_alphanumeric() || "-_.".contains(it);
        if zone.is_empty() || zone.len() > ZONE_BYTES_MAX || !zone.chars().all(is_allowed) {
            return Err(Refusal(format!(
                "'{}' is not a valid zone: use up to {ZONE_BYTES_MAX} letters, digits, '-', '_' and '.'",
                zone.escape_debug()
            )));
        }
        let command = SetZone {
            peer: self.peer_named(&request.host).await?.id,
            zone: if zone == "none" {
                String::new()
            } else {
                zone.clone()
            },
        };
        self.change_inventory(change_inventory::What::Zone(command))
            .await?;
        Ok(String::new())
    }

    /// Returns the peer that has the name or the address `host`.
    async fn peer_named(&self, host: &str) -> Result<Peer, Refusal> {
        let peers = self.known_peers(&self.registry.view());
        if host == "localhost" && !peers.iter().any(|it| has_host_name(it, host)) {
            return Ok(self.registry.local());
        }
        let spec = BrickSpec {
            host: host.to_owned(),
            path: String::new(),
        };
        let found = resolve_brick_hosts(&peers, vec![spec]).await.ok();
        found.and_then(|mut it| Some(it.pop()?.0)).ok_or_else(|| {
            Refusal(format!(
                "{} is not a peer of this pool: see 'mortar pool list'",
                host.escape_debug()
            ))
        })
    }

    /// Returns the disks that `name`, a HOST or a HOST:/PATH, stands for.
    async fn select_disks(&self, view: &View, name: &str) -> Result<Selection, Refusal> {
        let (host, path) = match name.contains(":/") {
            true => name.parse().map(|it: BrickSpec| (it.host, Some(it.path)))?,
            false => (name.to_owned(), None),
        };
        let peer = self.peer_named(&host).await?;
        let is_named =
            |it: &&Disk| it.peer == peer.id && path.as_ref().is_none_or(|path| *path == it.path);
        let disks = view.disks().filter(is_named).cloned().collect();
        Ok(Selection { peer, path, disks })
    }

    /// Returns the registry's state as a quorum confirms it.
    async fn confirmed_view(&self) -> Result<std::sync::Arc<View>, Refusal> {
        match self.newest_view().await {
            (view, None) => Ok(view),
            (_, Some(_)) => Err(Refusal::new(
                "the registry has no quorum: see 'mortar doctor'",
            )),
        }
    }
}

fn no_such_disk(name: &str) -> Refusal {
    Refusal(format!(
        "{name} is not a disk of this pool: see 'mortar disk list'"
    ))
}
