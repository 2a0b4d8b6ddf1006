//! The CSI node service. Staging mounts a claim once per node, and publishing binds that mount.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::keepers::Keepers;
use mortar_admin_client::connect_unix;
use mortar_proto::csi::mounter_client::MounterClient;
use mortar_proto::csi::node_server::Node;
use mortar_proto::csi::{
    AccessMode, Amount, Capabilities, Condition, Empty, MountRequest, NodeFeature, NodeInfo,
    PublishRequest, StageRequest, Statistics, Unit, VolumePath,
};
use rustix::fs::{StatVfs, StatVfsMountFlags};
use tonic::{Request, Response, Status};
use xxhash_rust::xxh3::xxh3_64;

use super::mounts::{self, BusyPaths, failure, live_mount, mounted_at};
use super::requests::{
    PATH, Pool, Protection, VOLUME, check_access, entry, protection_of, required,
};
use super::{Role, RpcResult, capabilities};

/// A mount that takes longer to answer is abnormal. A failover is shorter.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(10);
/// Kubernetes gives a node up after 40 s at the earliest, and may then start its pods on another.
const TAKEOVER_OPTION: &str = "x-mortar.takeover-after=30";
const UNAVAILABLE: &str = "the volume does not respond: see 'mortar volume status'";

pub struct NodePlugin {
    id: String,
    state_dir: PathBuf,
    changing: BusyPaths,
    querying: BusyPaths,
    keepers: Arc<Keepers>,
}

impl NodePlugin {
    pub fn new(id: String, state_dir: PathBuf, keepers: Arc<Keepers>) -> Self {
        NodePlugin {
            keepers,
            id,
            state_dir,
            changing: BusyPaths::default(),
            querying: BusyPaths::default(),
        }
    }

    fn log_file(&self, id: &str) -> PathBuf {
        self.state_dir
            .join(format!("mount-{:016x}.log", xxh3_64(id.as_bytes())))
    }

    /// Mounts the Kubernetes volume (claim) that `request` names at its staging path, unless it
    /// already has a working mount there. Fails if another claim is mounted at that path.
    async fn stage(&self, request: StageRequest) -> Result<(), Status> {
        let log_file = self.log_file(required(&request.id, "the volume id")?);
        check_access(request.access.as_ref())?;
        let staging = self.changing.claim(&request.staging_path)?;
        let attribute = |key| entry(&request.context, key, "volumeAttributes");
        let directory = format!(
            ":/{}/{}",
            attribute(VOLUME)?,
            attribute(PATH)?.trim_matches('/')
        );
        let (state_dir, keepers) = (self.state_dir.clone(), self.keepers.clone());
        // The live mount may need the new keys to answer below.
        let (pool, keys) = (
            Pool::from_secret(&request.secrets, &state_dir),
            keys_link(&log_file),
        );
        if let Ok(pool) = &pool {
            pool.link_keys(&keys)
                .map_err(|it| failure("link", &keys, it))?;
        }
        let is_claim = {
            let directory = directory.trim_end_matches('/').to_owned();
            move |source: &str| source.trim_end_matches('/').ends_with(&directory)
        };
        staging
            .run(move |staging| match live_mount(staging)? {
                Some((mount, _)) if is_claim(&mount.source) => Ok(()),
                Some((mount, _)) => Err(Status::already_exists(format!(
                    "{} is staged at this path",
                    mount.source
                ))),
                None => {
                    let mount = mount_request(request, &directory, &pool?, &log_file);
                    if mount
                        .options
                        .iter()
                        .any(|it| it.contains("write-behind=full"))
                    {
                        fs::write(sync_marker(&log_file), "")
                            .map_err(|it| failure("write to", &state_dir, it))?;
                    }
                    tokio::runtime::Handle::current().block_on(call_mounter(&state_dir, mount))?;
                    mounted_at(staging)?
                        .map(|it| keepers.cover(&it.device))
                        .ok_or_else(not_propagated)
                }
            })
            .await
    }
}

/// Returns the path of the symlink to a mount's key directory, derived from the mount's `log_file`.
fn keys_link(log_file: &Path) -> PathBuf {
    log_file.with_extension("keys")
}

/// Returns the path of a marker file, derived from a mount's `log_file`. If the marker exists, the
/// mount must be synced before it is unmounted, because umount(2) would not wait for its changes.
fn sync_marker(log_file: &Path) -> PathBuf {
    log_file.with_extension("sync")
}

/// Builds the FUSE client's arguments for mounting `directory`, given as `:/VOLUME/PATH`, from the
/// servers of `pool` at the staging path in `request`.
fn mount_request(
    request: StageRequest,
    directory: &str,
    pool: &Pool,
    log_file: &Path,
) -> MountRequest {
    let mut options = vec![
        format!("port={}", pool.port),
        format!("key-dir={}", keys_link(log_file).display()),
        format!("log-file={}", log_file.display()),
    ];
    let access = request.access.unwrap_or_default();
    let mode = AccessMode::try_from(access.mode.unwrap_or_default().value);
    if matches!(
        mode,
        Ok(AccessMode::OneNodeWrites | AccessMode::OneOfManyWrites)
    ) {
        options.push(TAKEOVER_OPTION.to_owned());
    }
    options.extend(access.mount.unwrap_or_default().flags);
    MountRequest {
        source: pool.hosts.join(",") + directory,
        target: request.staging_path,
        options,
    }
}

async fn call_mounter(state_dir: &Path, request: MountRequest) -> RpcResult<Empty> {
    let channel = connect_unix(&Role::Mounter.socket(state_dir)).await;
    let channel = channel.map_err(|why| {
        Status::unavailable(format!("the mounter is not running on this node: {why}"))
    })?;
    MounterClient::new(channel).mount(request).await
}

fn publish(staging: &Path, target: &Path, protection: Protection) -> Result<(), Status> {
    let staged = mounted_at(staging)?.ok_or_else(not_staged)?;
    let published = match mounted_at(target)? {
        Some(mount) => Some((mount, mounts::sizes(target)?)),
        None => None,
    };
    match published {
        // kubelet publishes periodically. A new mount would not reach the running container, and would
        // hide its failure from the statistics.
        Some((_, None)) => Ok(()),
        Some((mount, Some(sizes)))
            if mount.source == staged.source
                && sizes.f_flag.contains(StatVfsMountFlags::RDONLY)
                    == (protection == Protection::ReadOnly) =>
        {
            Ok(())
        }
        Some((mount, _)) => Err(Status::already_exists(format!(
            "{} is published at this path with other arguments",
            mount.source
        ))),
        None => fs::create_dir_all(target)
            .and_then(|()| mounts::bind(staging, target, protection))
            .map_err(|it| failure("publish at", target, it)),
    }
}

fn not_propagated() -> Status {
    Status::failed_precondition(
        "the mounter's mount is not visible here: both need mountPropagation Bidirectional",
    )
}

fn not_staged() -> Status {
    Status::failed_precondition("the claim is not staged on this node")
}

fn unless_missing(removed: io::Result<()>, path: &Path) -> Result<(), Status> {
    removed.or_else(|error| {
        if error.kind() == ErrorKind::NotFound {
            Ok(())
        } else {
            Err(failure("remove", path, error))
        }
    })
}

fn abnormal(message: &str) -> Statistics {
    // kubelet discards a reply without amounts.
    let amounts = vec![Amount {
        unit: Unit::Bytes.into(),
        ..Amount::default()
    }];
    Statistics {
        amounts,
        condition: Some(Condition {
            is_abnormal: true,
            message: message.to_owned(),
        }),
    }
}

fn healthy(sizes: &StatVfs) -> Statistics {
    let amount = |unit: Unit, scale: u64, counts: [u64; 3]| {
        let [total, free, available] =
            counts.map(|it| i64::try_from(it.saturating_mul(scale)).unwrap_or(i64::MAX));
        Amount {
            available,
            total,
            used: (total - free).max(0),
            unit: unit.into(),
        }
    };
    Statistics {
        amounts: vec![
            amount(
                Unit::Bytes,
                sizes.f_frsize,
                [sizes.f_blocks, sizes.f_bfree, sizes.f_bavail],
            ),
            amount(
                Unit::Inodes,
                1,
                [sizes.f_files, sizes.f_ffree, sizes.f_ffree],
            ),
        ],
        condition: Some(Condition {
            is_abnormal: false,
            message: "the volume is mounted".to_owned(),
        }),
    }
}

fn examine(path: &Path) -> Result<Statistics, Status> {
    let Some(sizes) = mounts::sizes(path)? else {
        return Ok(abnormal(
            "the client of this mount has exited: delete the pod, and its replacement mounts again",
        ));
    };
    // A statfs succeeds without the claim's directory.
    match fs::metadata(path) {
        Ok(_) => Ok(healthy(&sizes)),
        Err(it)
            if matches!(
                it.kind(),
                ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle
            ) =>
        {
            Ok(abnormal(
                "the claim's directory was removed: see 'mortar volume quota VOLUME list'",
            ))
        }
        Err(error) => Err(failure("read", path, error)),
    }
}

#[tonic::async_trait]
impl Node for NodePlugin {
    async fn node_get_capabilities(&self, _: Request<Empty>) -> RpcResult<Capabilities> {
        Ok(Response::new(capabilities([
            NodeFeature::Stage,
            NodeFeature::Statistics,
            NodeFeature::Condition,
        ])))
    }

    async fn node_get_info(&self, _: Request<Empty>) -> RpcResult<NodeInfo> {
        Ok(Response::new(NodeInfo {
            id: self.id.clone(),
        }))
    }

    async fn node_stage_volume(&self, request: Request<StageRequest>) -> RpcResult<Empty> {
        self.stage(request.into_inner())
            .await
            .map(|()| Response::new(Empty {}))
    }

    async fn node_unstage_volume(&self, request: Request<VolumePath>) -> RpcResult<Empty> {
        let VolumePath { id, path } = request.get_ref();
        let log_file = self.log_file(required(id, "the volume id")?);
        let must_sync = sync_marker(&log_file).exists();
        let unstage = move |path: &Path| {
            if must_sync {
                // The client logs a loss, which must not keep the mount in place.
                let _ = fs::File::open(path).and_then(|it| it.sync_all());
            }
            mounts::unmount(path)
        };
        self.changing.claim(path)?.run(unstage).await?;
        [keys_link(&log_file), sync_marker(&log_file), log_file]
            .iter()
            .try_for_each(|it| unless_missing(fs::remove_file(it), it))
            .map(|()| Response::new(Empty {}))
    }

    async fn node_publish_volume(&self, request: Request<PublishRequest>) -> RpcResult<Empty> {
        let PublishRequest {
            id,
            staging_path,
            target_path,
            access,
            read_only,
            secrets,
            context,
        } = request.into_inner();
        required(&id, "the volume id")?;
        let target = self.changing.claim(&target_path)?;
        let protection = protection_of(access.as_ref(), &context)
            .map(|it| if read_only { Protection::ReadOnly } else { it })?;
        let staging = mounts::canonical(&staging_path).map_err(|_| not_staged())?;
        // kubelet does not stage again after a client has crashed, or the Secret has changed.
        if !secrets.is_empty() {
            self.stage(StageRequest {
                id,
                staging_path,
                access,
                secrets,
                context,
            })
            .await?;
        }
        target
            .run(move |target| publish(&staging, target, protection))
            .await
            .map(|()| Response::new(Empty {}))
    }

    async fn node_unpublish_volume(&self, request: Request<VolumePath>) -> RpcResult<Empty> {
        let VolumePath { id, path } = request.get_ref();
        required(id, "the volume id")?;
        let remove = |target: &Path| {
            mounts::unmount(target).and_then(|()| unless_missing(fs::remove_dir(target), target))
        };
        self.changing
            .claim(path)?
            .run(remove)
            .await
            .map(|()| Response::new(Empty {}))
    }

    async fn node_get_volume_stats(&self, request: Request<VolumePath>) -> RpcResult<Statistics> {
        let VolumePath { id, path } = request.get_ref();
        required(id, "the volume id")?;
        mounted_at(&mounts::canonical(path)?)?
            .ok_or_else(|| Status::not_found(format!("no claim is mounted on {path}")))?;
        let examined = match self.querying.claim(path) {
            Ok(path) => tokio::time::timeout(HEALTH_TIMEOUT, path.run(examine))
                .await
                .ok(),
            Err(_busy) => None,
        };
        let statistics = examined.map_or_else(
            || abnormal(UNAVAILABLE),
            |it| it.unwrap_or_else(|it| abnormal(it.message())),
        );
        if let Some(condition) = statistics.condition.as_ref().filter(|it| it.is_abnormal) {
            // kubelet drops the condition unless its gate CSIVolumeHealth is on. The log may be gone.
            let _ = writeln!(
                io::stderr(),
                "claim {id} is abnormal: {}",
                condition.message
            );
        }
        Ok(Response::new(statistics))
    }
}

#[cfg(test)]
mod tests {
    use mortar_proto::csi::{Access, Code, MountAccess};

    use super::*;

    /// Returns the values of `x-mortar.takeover-after` for a claim with these mount `flags`. The last one counts.
    fn takeover_times(mode: AccessMode, flags: &[&str]) -> Vec<String> {
        let access = Access {
            mode: Some(Code { value: mode.into() }),
            mount: Some(MountAccess {
                flags: flags.iter().map(|it| (*it).to_owned()).collect(),
                ..MountAccess::default()
            }),
        };
        let request = StageRequest {
            access: Some(access),
            ..StageRequest::default()
        };
        let pool = Pool {
            hosts: vec!["gfs01".to_owned()],
            port: 1,
            key_dir: PathBuf::new(),
        };
        let options = mount_request(request, ":/v01", &pool, Path::new("log")).options;
        let times = options
            .iter()
            .filter_map(|it| it.strip_prefix("x-mortar.takeover-after="));
        times.map(str::to_owned).collect()
    }

    #[test]
    fn only_a_claim_with_one_writing_node_is_fenced_after_an_outage() {
        assert_eq!(takeover_times(AccessMode::OneNodeWrites, &[]), ["30"]);
        assert_eq!(takeover_times(AccessMode::OneOfManyWrites, &[]), ["30"]);
        assert_eq!(takeover_times(AccessMode::ManyWrite, &[]), [""; 0]);
        let own = ["x-mortar.takeover-after=0"];
        assert_eq!(takeover_times(AccessMode::OneNodeWrites, &own), ["30", "0"]);
    }
}
