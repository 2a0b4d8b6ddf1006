//! `volume set` and `volume reset`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use brickd_options::{self, ARBITER_KEY, InvalidOption, RootOwner};
use mortar_client::router::Router;
use mortar_client::session::{Caching, Call, Idempotency, MountInfo};
use mortar_client::view::{Host, ViewWatch};
use mortar_common::{FsError, Gfid};
use mortar_net::Dialer;
use mortar_proto::control::{VolumeResetRequest, VolumeSetRequest};
use mortar_proto::data::{Caller, Op, SetAttr, op};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{Peer, ResetOptions, SetOptions, VolumeStatus};

use super::{AdminService, Refusal};

/// Maximum number of options that are set on one volume.
const OPTIONS_MAX: usize = 256;
/// Timeout of each step in changing the owner of a root directory.
const CHOWN_TIMEOUT: Duration = Duration::from_secs(10);

impl AdminService {
    pub(super) async fn set_options(&self, request: VolumeSetRequest) -> Result<String, Refusal> {
        let name = request.volume;
        if name == "all" {
            return Err(Refusal::new(
                "options cannot be set for all volumes at once: specify a volume",
            ));
        }
        let volume = self.volume(&name)?;
        if request.options.is_empty() {
            return Err(Refusal::new("no option given"));
        }
        let (mut set, mut notes) = (HashMap::new(), Vec::new());
        for (key, text) in request.options {
            let assignment = brickd_options::assign(&key, &text)?;
            notes.extend(assignment.note);
            if let Some((key, value)) = assignment.entry
                && set.insert(key.clone(), value).is_some()
            {
                return Err(Refusal(format!("option {key} is specified twice")));
            }
        }
        let added = set.keys().filter(|it| !volume.options.contains_key(*it));
        if volume.options.len() + added.count() > OPTIONS_MAX {
            return Err(Refusal(format!(
                "a volume can have {OPTIONS_MAX} options: remove some with 'mortar volume reset'"
            )));
        }
        if !set.is_empty() {
            let command = SetOptions {
                volume: name.clone(),
                options: set.clone(),
            };
            self.propose(What::SetOptions(command)).await?;
            tracing::info!(volume = name, options = ?set, "volume options set");
        }
        if volume.status() == VolumeStatus::VolumeStarted {
            notes.extend(self.apply_root_owner(&name, &set).await);
        }
        notes.sort();
        Ok(notes.join("\n"))
    }

    pub(super) async fn reset_options(
        &self,
        request: VolumeResetRequest,
    ) -> Result<String, Refusal> {
        let mut options = self.volume(&request.volume)?.options;
        let keys = request.keys.iter().filter(|key| *key != "all");
        let keys = keys.map(|key| brickd_options::stored_key(key));
        let mut keys = keys.collect::<Result<Vec<String>, InvalidOption>>()?;
        // No key means all. What `volume create` may have set is removed only by name.
        let (count, initial) = (options.len(), brickd_options::of_new_volume());
        options.retain(|key, value| {
            ![ARBITER_KEY, brickd_options::MANAGED.key].contains(&key.as_str())
                && initial.get(key) != Some(value)
        });
        let keeps_some = keys.is_empty() && options.len() < count;
        if keeps_some {
            keys.extend(options.into_keys());
            keys.sort();
        }
        if !(keeps_some && keys.is_empty()) {
            let volume = request.volume;
            self.propose(What::ResetOptions(ResetOptions { keys, volume }))
                .await?;
        }
        Ok("reset volume successful".to_owned())
    }

    /// Gives the root directory of a started volume the owner and group that `options` name, if
    /// any. Returns a note for the administrator if that fails.
    pub(super) async fn apply_root_owner(
        &self,
        volume: &str,
        options: &HashMap<String, String>,
    ) -> Option<String> {
        let owner = RootOwner::of(options)?;
        let host = |peer: &Peer| Host {
            name: peer.host.clone(),
            port: peer.port as u16,
        };
        let hosts = self.registry.view().peers.values().map(host).collect();
        let (name, dialer) = (volume.to_owned(), self.peers.dialer());
        let changed =
            mortar_sys::task::run_blocking(move || chown_root(&name, hosts, dialer, owner)).await;
        let why = changed.map_err(|error| error.to_string()).flatten().err()?;
        Some(format!(
            "cannot change the owner of the root directory: {why}; set the option again, or \
             run chown on a mount"
        ))
    }
}

/// Sets the owner and group of the root directory of `volume` to `owner`. Acts as an ordinary
/// client, so that the change is replicated and leases are recalled.
fn chown_root(
    volume: &str,
    hosts: Vec<Host>,
    dialer: Dialer,
    owner: RootOwner,
) -> Result<(), String> {
    let view = ViewWatch::start(volume, hosts, dialer).map_err(|error| error.to_string())?;
    view.wait_first(CHOWN_TIMEOUT)?;
    let client = MountInfo {
        lineage: Default::default(),
        caching: Caching::Timeouts,
        zone: None,
        host: "brickd".to_owned(),
        mount_point: "storage.owner-uid".to_owned(),
        io_timeout: Some(CHOWN_TIMEOUT),
        open_table: Arc::default(),
        latencies: Arc::default(),
    };
    let router = Router::new(Arc::new(view), client);
    let changed = chown_if_different(&router, owner);
    router.close();
    changed.map_err(|error| error.to_string())
}

fn chown_if_different(router: &Router, RootOwner { uid, gid }: RootOwner) -> Result<(), FsError> {
    let (session, gfid) = (router.session_of(Gfid::ROOT)?, Some(Gfid::ROOT));
    let call = |op, idempotency| {
        let ops = vec![Op { op: Some(op) }];
        session
            .call(Call::new(Caller::default(), ops, idempotency))?
            .take(0)
    };
    let root = call(op::Op::getattr(Gfid::ROOT), Idempotency::Read)?.object()?;
    if uid.is_none_or(|it| it == root.uid) && gid.is_none_or(|it| it == root.gid) {
        return Ok(());
    }
    let set = SetAttr {
        gfid,
        uid,
        gid,
        ..SetAttr::default()
    };
    call(op::Op::Setattr(set), Idempotency::Overwrites).map(drop)
}
