//! Starts FUSE clients for the node plugin. This service has a pod of its own, which an upgrade leaves
//! running. So one of the two always holds the mounts.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use fuse_client::keeper::control::Group;
use mortar_proto::csi::mounter_server::Mounter;
use mortar_proto::csi::{Empty, MountRequest};
use tonic::{Request, Response, Status};

use super::RpcResult;
use super::mounts::{BusyPaths, failure, mounted_at};

/// The node plugin's copy of its program, in the state directory.
const OFFERED_CLIENT: &str = "mortar";
const OWN_PROGRAM: &str = "/proc/self/exe";

/// Copies this executable into `state_dir`, so that new mounts run this release of the FUSE client.
/// A failure is only logged.
pub fn offer_client(state_dir: &Path) {
    let offered = state_dir.join(OFFERED_CLIENT);
    let staged = offered.with_extension("new");
    let copied = fs::copy(OWN_PROGRAM, &staged).and_then(|_| fs::File::open(&staged)?.sync_all());
    if let Err(error) = copied.and_then(|()| fs::rename(&staged, &offered)) {
        // The log may be gone.
        let _ = writeln!(
            std::io::stderr(),
            "cannot write {}, so new mounts may use an older client: {error}",
            offered.display()
        );
    }
}

pub struct ClientLauncher {
    offered: PathBuf,
    group: Group,
    busy: BusyPaths,
}

impl ClientLauncher {
    pub fn new(state_dir: PathBuf, group: Group) -> Self {
        ClientLauncher {
            group,
            offered: state_dir.join(OFFERED_CLIENT),
            busy: BusyPaths::default(),
        }
    }
}

#[tonic::async_trait]
impl Mounter for ClientLauncher {
    async fn mount(&self, request: Request<MountRequest>) -> RpcResult<Empty> {
        let (request, offered) = (request.into_inner(), self.offered.clone());
        let group = self.group.clone();
        let target = self.busy.claim(&request.target)?;
        target
            .run(move |target| launch(&offered, &group, &request, target))
            .await
            .map(|()| Response::new(Empty {}))
    }
}

fn launch(
    offered: &Path,
    group: &Group,
    request: &MountRequest,
    target: &Path,
) -> Result<(), Status> {
    if mounted_at(target)?.is_some() {
        return Ok(());
    }
    // It may need a newer C library, or lie on a file system with noexec.
    let runs = Command::new(offered)
        .arg("--version")
        .output()
        .is_ok_and(|it| it.status.success());
    let mut command = Command::new(if runs {
        offered
    } else {
        Path::new(OWN_PROGRAM)
    });
    group
        .admit(&mut command)
        .args([
            "mount",
            "-o",
            &request.options.join(","),
            "--",
            &request.source,
        ])
        .arg(target);
    let output = command
        .output()
        .map_err(|it| failure("mount", target, it))?;
    let message = String::from_utf8_lossy(&output.stderr);
    output.status.success().then_some(()).ok_or_else(|| {
        Status::unavailable(message.lines().last().unwrap_or("the client was killed"))
    })
}
