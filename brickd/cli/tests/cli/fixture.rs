//! A mock brickd that serves canned replies on a Unix socket, and helpers that run `mortar` against
//! it.

use std::io::Write;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use mortar_proto::control::admin_server::{Admin, AdminServer};
use mortar_proto::control::{
    BrickName, DoctorReply, Done, Empty, PeerDetachRequest, PeerName, PeerStatusReply,
    PoolAdminAllowRequest, RegistryRecoverRequest, RegistryStatusReply, SessionsReply,
    SessionsRequest, VolumeAddBrickRequest, VolumeCheckReply, VolumeCreateRequest, VolumeHealReply,
    VolumeHealRequest, VolumeName, VolumeRebalanceRequest, VolumeRemoveBrickRequest,
    VolumeReplaceBrickRequest, VolumeResetBrickRequest, VolumeResetRequest, VolumeSetRequest,
    VolumeStartRequest, VolumeStatusReply,
};
use mortar_proto::registry::View;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

/// The mock brickd's canned replies.
#[derive(Default)]
pub struct CannedReplies {
    pub view: View,
    pub peers: PeerStatusReply,
    pub status: VolumeStatusReply,
    pub heal: VolumeHealReply,
    pub check: Vec<VolumeCheckReply>,
    pub registry: RegistryStatusReply,
    /// The reply to the next mutating request. Later ones get plain success.
    done: Done,
    requests: Vec<String>,
}

/// A running mock brickd, stopped on drop.
pub struct MockBrickd {
    script: Arc<Mutex<CannedReplies>>,
    dir: tempfile::TempDir,
    _runtime: tokio::runtime::Runtime,
}

/// The exit code and output of one `mortar` run.
#[derive(Debug)]
pub struct RunOutput {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

impl RunOutput {
    /// Asserts that the command succeeded, with only warnings on standard error or a confirmation
    /// prompt, and returns its standard output.
    pub fn ok(self) -> String {
        assert_eq!(self.code, Some(0), "{self:?}");
        assert!(
            self.err.lines().all(|it| it.starts_with("Warning: ")) || self.err.ends_with("(y/n) "),
            "{self:?}"
        );
        self.out
    }

    /// Asserts that the command exited with status 1 and no standard output, and returns its
    /// standard error.
    pub fn failed(self) -> String {
        assert_eq!(self.code, Some(1), "{self:?}");
        assert!(self.out.is_empty(), "{self:?}");
        self.err
    }
}

impl MockBrickd {
    pub fn start(write: impl FnOnce(&mut CannedReplies)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut script = CannedReplies::default();
        write(&mut script);
        let script = Arc::new(Mutex::new(script));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        // Bind before returning, so that the socket is listening when `mortar` runs.
        let _in_runtime = runtime.enter();
        let listener = tokio::net::UnixListener::bind(dir.path().join("admin.sock")).unwrap();
        let service = AdminServer::new(MockAdmin(script.clone()));
        runtime.spawn(
            tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming(UnixListenerStream::new(listener)),
        );
        drop(_in_runtime);
        MockBrickd {
            script,
            dir,
            _runtime: runtime,
        }
    }

    /// Makes the mock brickd reply to the next mutating request with success and the given message.
    pub fn succeed_next(&self, words: &str) {
        self.script.lock().unwrap().done = Done {
            failed: false,
            message: words.to_owned(),
        };
    }

    /// Makes the mock brickd reject the next mutating request with the reason `why`.
    pub fn fail_next(&self, why: &str) {
        self.script.lock().unwrap().done = Done {
            failed: true,
            message: why.to_owned(),
        };
    }

    /// Returns a one-line summary of each mutating request received so far, in order.
    pub fn requests(&self) -> Vec<String> {
        self.script.lock().unwrap().requests.clone()
    }

    pub fn run(&self, words: &str) -> RunOutput {
        self.run_with_input(words, "")
    }

    pub fn run_with_input(&self, words: &str, input: &str) -> RunOutput {
        let words: Vec<&str> = words.split_whitespace().collect();
        run(
            command(&words).env("MORTAR_SOCKET", self.dir.path().join("admin.sock")),
            input,
        )
    }
}

/// Runs `mortar` with whitespace-separated arguments and an admin socket path that does not exist.
pub fn mortar(words: &str) -> RunOutput {
    let words: Vec<&str> = words.split_whitespace().collect();
    mortar_args(&words, "")
}

/// Runs `mortar` without a brickd, passing the arguments verbatim (they may be empty or contain
/// spaces) and `input` on standard input.
pub fn mortar_args(words: &[&str], input: &str) -> RunOutput {
    run(&mut command(words), input)
}

fn command(words: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mortar"));
    command
        .args(words)
        .env("MORTAR_SOCKET", "/nonexistent/admin.sock");
    command
}

fn run(command: &mut Command, input: &str) -> RunOutput {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    // A process that fails before reading has already closed the pipe.
    let _ = stdin.write_all(input.as_bytes());
    drop(stdin);
    let output = child.wait_with_output().unwrap();
    RunOutput {
        code: output.status.code(),
        out: String::from_utf8(output.stdout).unwrap(),
        err: String::from_utf8(output.stderr).unwrap(),
    }
}

struct MockAdmin(Arc<Mutex<CannedReplies>>);

type RpcResult<T> = Result<Response<T>, Status>;

impl MockAdmin {
    fn record_change(&self, summary: String, success: &str) -> RpcResult<Done> {
        let mut script = self.0.lock().unwrap();
        script.requests.push(summary);
        let mut done = std::mem::take(&mut script.done);
        if done == Done::default() {
            success.clone_into(&mut done.message);
        }
        Ok(Response::new(done))
    }

    fn read<T>(&self, read: impl FnOnce(&CannedReplies) -> T) -> RpcResult<T> {
        Ok(Response::new(read(&self.0.lock().unwrap())))
    }
}

#[tonic::async_trait]
impl Admin for MockAdmin {
    type VolumeCheckStream =
        tokio_stream::Iter<std::vec::IntoIter<Result<VolumeCheckReply, Status>>>;

    type SnapshotDiffStream =
        tokio_stream::Empty<Result<mortar_proto::control::SnapshotDiffReply, Status>>;

    async fn disks(
        &self,
        _: Request<mortar_proto::control::DiskRequest>,
    ) -> RpcResult<mortar_proto::control::DiskReply> {
        Err(Status::unimplemented(""))
    }

    async fn snapshot_diff(
        &self,
        _: Request<mortar_proto::control::SnapshotDiffRequest>,
    ) -> RpcResult<Self::SnapshotDiffStream> {
        Err(Status::unimplemented(""))
    }

    async fn volume_check(&self, _: Request<VolumeName>) -> RpcResult<Self::VolumeCheckStream> {
        self.read(|script| {
            let messages: Vec<_> = script.check.iter().cloned().map(Ok).collect();
            tokio_stream::iter(messages)
        })
    }
    async fn peer_probe(&self, request: Request<PeerName>) -> RpcResult<Done> {
        self.record_change(format!("probe {}", request.into_inner().host), "")
    }
    async fn peer_detach(&self, request: Request<PeerDetachRequest>) -> RpcResult<Done> {
        let request = request.into_inner();
        self.record_change(format!("detach {} {}", request.host, request.force), "")
    }
    async fn peer_status(&self, _: Request<Empty>) -> RpcResult<PeerStatusReply> {
        self.read(|script| script.peers.clone())
    }
    async fn pool_admin_allow(&self, request: Request<PoolAdminAllowRequest>) -> RpcResult<Done> {
        let hosts = request.into_inner().hosts.join(" ");
        self.record_change(format!("admin-allow {hosts}"), "")
    }
    async fn volume_create(&self, request: Request<VolumeCreateRequest>) -> RpcResult<Done> {
        let request = request.into_inner();
        let summary = format!(
            "create {} {} {} {} {}",
            request.volume,
            request.replica,
            request.transport,
            request.bricks.join(","),
            request.force
        );
        self.record_change(summary, "please start the volume to access data")
    }
    async fn volume_start(&self, request: Request<VolumeStartRequest>) -> RpcResult<Done> {
        let request = request.into_inner();
        let summary = format!(
            "start {} {} {}",
            request.volume, request.force, request.trusted_brick
        );
        self.record_change(summary, "")
    }
    async fn volume_stop(&self, request: Request<VolumeName>) -> RpcResult<Done> {
        self.record_change(format!("stop {}", request.into_inner().volume), "")
    }
    async fn volume_delete(&self, request: Request<VolumeName>) -> RpcResult<Done> {
        self.record_change(format!("delete {}", request.into_inner().volume), "")
    }
    async fn volume_set(&self, request: Request<VolumeSetRequest>) -> RpcResult<Done> {
        let request = request.into_inner();
        let mut options: Vec<String> = request
            .options
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        options.sort();
        self.record_change(format!("set {} {}", request.volume, options.join(" ")), "")
    }
    async fn volume_reset(&self, request: Request<VolumeResetRequest>) -> RpcResult<Done> {
        let request = request.into_inner();
        self.record_change(
            format!("reset {} {}", request.volume, request.keys.join(" ")),
            "",
        )
    }
    async fn volume_replace_brick(
        &self,
        request: Request<VolumeReplaceBrickRequest>,
    ) -> RpcResult<Done> {
        let request = request.into_inner();
        self.record_change(
            format!(
                "replace {} {} {}",
                request.volume, request.brick, request.with
            ),
            "replace-brick commit force operation successful",
        )
    }
    async fn volume_reset_brick(
        &self,
        request: Request<VolumeResetBrickRequest>,
    ) -> RpcResult<Done> {
        let request = request.into_inner();
        self.record_change(
            format!("reset-brick {} {}", request.volume, request.brick),
            "",
        )
    }
    async fn volume_add_brick(&self, request: Request<VolumeAddBrickRequest>) -> RpcResult<Done> {
        let request = request.into_inner();
        let (volume, replica, bricks) = (request.volume, request.replica, request.bricks.join(" "));
        self.record_change(format!("add {volume} {replica} {bricks}"), "")
    }
    async fn volume_remove_brick(
        &self,
        request: Request<VolumeRemoveBrickRequest>,
    ) -> RpcResult<Done> {
        let request = request.into_inner();
        let (volume, replica, bricks) = (request.volume, request.replica, request.bricks.join(" "));
        self.record_change(format!("remove {volume} {replica} {bricks}"), "")
    }
    async fn volume_quota(
        &self,
        _: Request<mortar_proto::control::VolumeQuotaRequest>,
    ) -> Result<Response<mortar_proto::control::VolumeQuotaReply>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn volume_snapshot(
        &self,
        _: Request<mortar_proto::control::VolumeSnapshotRequest>,
    ) -> RpcResult<mortar_proto::control::VolumeSnapshotReply> {
        Err(Status::unimplemented(""))
    }

    async fn snapshot_clone(
        &self,
        _: Request<mortar_proto::control::SnapshotCloneRequest>,
    ) -> RpcResult<Done> {
        Err(Status::unimplemented(""))
    }

    async fn volume_geo(
        &self,
        _: Request<mortar_proto::control::VolumeGeoRequest>,
    ) -> RpcResult<Done> {
        Err(Status::unimplemented(""))
    }

    async fn set_snapshot_settings(
        &self,
        _: Request<mortar_proto::registry::SnapshotSettings>,
    ) -> RpcResult<Done> {
        Err(Status::unimplemented(""))
    }

    async fn volume_rebalance(&self, request: Request<VolumeRebalanceRequest>) -> RpcResult<Done> {
        let request = request.into_inner();
        let status = request.status();
        self.record_change(format!("rebalance {} {status:?}", request.volume), "")
    }
    async fn get_view(&self, _: Request<Empty>) -> RpcResult<View> {
        self.read(|script| script.view.clone())
    }
    async fn volume_status(&self, request: Request<VolumeName>) -> RpcResult<VolumeStatusReply> {
        let all = request.into_inner().volume.is_empty();
        self.read(|script| match all {
            true => VolumeStatusReply {
                others: Some(script.status.clone())
                    .filter(|status| status.volume.is_some())
                    .into_iter()
                    .collect(),
                ..Default::default()
            },
            false => script.status.clone(),
        })
    }
    async fn volume_heal(&self, _: Request<VolumeHealRequest>) -> RpcResult<VolumeHealReply> {
        self.read(|script| script.heal.clone())
    }
    async fn brick_stop(&self, request: Request<BrickName>) -> RpcResult<Done> {
        self.record_change(format!("brick stop {}", request.into_inner().brick), "")
    }
    async fn brick_start(&self, request: Request<BrickName>) -> RpcResult<Done> {
        self.record_change(format!("brick start {}", request.into_inner().brick), "")
    }
    async fn registry_restore(&self, _: Request<View>) -> RpcResult<Done> {
        self.record_change("restore".to_owned(), "")
    }
    async fn volume_sessions(&self, _: Request<SessionsRequest>) -> RpcResult<SessionsReply> {
        Ok(Response::new(SessionsReply::default()))
    }

    async fn doctor(&self, _: Request<Empty>) -> RpcResult<DoctorReply> {
        Ok(Response::new(DoctorReply::default()))
    }

    async fn registry_status(&self, _: Request<Empty>) -> RpcResult<RegistryStatusReply> {
        self.read(|script| script.registry.clone())
    }
    async fn registry_recover(&self, request: Request<RegistryRecoverRequest>) -> RpcResult<Done> {
        self.record_change(format!("recover {}", request.into_inner().force), "")
    }
}
