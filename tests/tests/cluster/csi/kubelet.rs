//! Acts as kubelet and the CSI sidecars. It makes every call twice, and compares the outcomes.

use std::collections::HashMap;
use std::fmt::Debug;
use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use mortar_proto::csi::controller_client::ControllerClient;
use mortar_proto::csi::node_client::NodeClient;
use mortar_proto::csi::{
    self, Access, AccessMode, Capacity, MountAccess, Statistics, Volume, VolumePath,
};
use rustix::process::Signal;
use tests::cluster::signal_process;
use tests::cluster::{Cluster, Host, Process, program, wait_until};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

use super::SOON;

pub struct Kubelet<'a> {
    host: &'a Host,
    pub dir: PathBuf,
    pub secret: HashMap<String, String>,
    pub mount_options: Vec<String>,
    processes: HashMap<&'static str, Process>,
}

fn at(volume: &Volume, path: &Path) -> VolumePath {
    VolumePath {
        id: volume.id.clone(),
        path: path.display().to_string(),
    }
}

impl<'a> Kubelet<'a> {
    pub fn start(cluster: &'a Cluster, host: &str) -> Self {
        let secret = [("servers".to_owned(), "gfs01,gfs02,gfs03".to_owned())].into();
        let mut kubelet = Kubelet {
            host: cluster.host(host),
            dir: cluster.scratch_dir(&format!("k-{host}")),
            secret,
            mount_options: Vec::new(),
            processes: HashMap::new(),
        };
        for role in ["controller", "mounter", "node"] {
            kubelet.restart(role);
        }
        kubelet
    }

    /// Sends `signal` to a plugin. Then kills all its descendants at once, as the end of its container does.
    pub fn stop(&mut self, role: &str, signal: Signal) {
        let Some(mut plugin) = self.processes.remove(role) else {
            return;
        };
        plugin.signal(signal);
        plugin.wait(SOON);
        let (mut members, mark) = (Vec::new(), format!("POD={role}\0"));
        let is_member = |pid: &u32| {
            fs::read_to_string(format!("/proc/{pid}/environ")).is_ok_and(|it| it.contains(&mark))
        };
        while let Some(pid) = self
            .host
            .processes()
            .into_iter()
            .filter(is_member)
            .find(|it| !members.contains(it))
        {
            signal_process(pid, Signal::STOP);
            members.push(pid);
        }
        members
            .iter()
            .for_each(|it| signal_process(*it, Signal::KILL));
        wait_until(SOON, "the pod is gone", || !members.iter().any(is_member));
    }

    /// Starts a plugin, after killing its predecessor.
    pub fn restart(&mut self, role: &'static str) {
        self.stop(role, Signal::KILL);
        let is_listening = || UnixStream::connect(self.dir.join(format!("{role}.sock"))).is_ok();
        let mut command = self.host.command(program("mortar"));
        command
            .env("POD", role)
            .args(["csi", role, "--state-dir"])
            .arg(&self.dir);
        self.processes.insert(
            role,
            Process::start(command, &self.dir.join(format!("{role}.out"))),
        );
        wait_until(SOON, "the plugin listens", is_listening);
    }

    pub fn clients(&self) -> Vec<u32> {
        let is_client = |pid: &u32| {
            fs::read_to_string(format!("/proc/{pid}/cmdline"))
                .is_ok_and(|it| it.contains("\0mount\0"))
        };
        self.host
            .processes()
            .into_iter()
            .filter(is_client)
            .collect()
    }

    fn call<T: PartialEq + Debug>(
        &self,
        role: &str,
        call: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Code> {
        let endpoint = Endpoint::from_shared(format!("unix://{}/{role}.sock", self.dir.display()))
            .unwrap()
            .timeout(SOON);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let [first, second] = [(); 2].map(|()| {
            let outcome = runtime.block_on(async { call(endpoint.connect().await.unwrap()).await });
            outcome
                .map(Response::into_inner)
                .inspect_err(|it| println!("{it}"))
                .map_err(|it| it.code())
        });
        // The cause of such a failure may end at any time, so kubelet retries it.
        if matches!(first, Err(Code::Internal | Code::Unavailable)) {
            return first;
        }
        assert_eq!(first, second);
        first
    }

    pub fn snapshot(&self, name: &str, volume: &Volume) -> Result<csi::Snapshot, Code> {
        let request = csi::SnapshotRequest {
            source_id: volume.id.clone(),
            name: name.to_owned(),
            secrets: self.secret.clone(),
            ..Default::default()
        };
        self.call("controller", async |it| {
            ControllerClient::new(it)
                .create_snapshot(request.clone())
                .await
        })
        .map(|it| it.snapshot.unwrap())
    }

    pub fn delete_snapshot(&self, id: &str) {
        let request = csi::DeleteRequest {
            id: id.to_owned(),
            secrets: self.secret.clone(),
        };
        self.call("controller", async |it| {
            ControllerClient::new(it)
                .delete_snapshot(request.clone())
                .await
        })
        .unwrap();
    }

    pub fn create(&self, name: &str, bytes_min: i64) -> Result<Volume, Code> {
        self.create_from(name, bytes_min, None)
    }

    pub fn create_from(
        &self,
        name: &str,
        bytes_min: i64,
        source: Option<csi::source::Kind>,
    ) -> Result<Volume, Code> {
        let request = csi::CreateRequest {
            name: name.to_owned(),
            capacity: Some(Capacity {
                bytes_min,
                bytes_max: 0,
            }),
            access: vec![self.access()],
            parameters: [("volume".to_owned(), "v01".to_owned())].into(),
            secrets: self.secret.clone(),
            content_source: source.map(|it| csi::Source { kind: Some(it) }),
        };
        self.call("controller", async |it| {
            let (mut client, mut retries) = (
                ControllerClient::new(it),
                0..if request.content_source.is_some() {
                    10
                } else {
                    0
                },
            );
            loop {
                match client.create_volume(request.clone()).await {
                    Err(busy) if busy.code() == Code::Aborted && retries.next().is_some() => {}
                    outcome => return outcome,
                }
            }
        })
        .map(|it| it.volume.unwrap())
    }

    pub fn expand(&self, volume: &Volume, bytes_min: i64) -> Result<i64, Code> {
        let request = csi::ExpandRequest {
            id: volume.id.clone(),
            capacity: Some(Capacity {
                bytes_min,
                bytes_max: 0,
            }),
            secrets: self.secret.clone(),
        };
        self.call("controller", async |it| {
            ControllerClient::new(it)
                .controller_expand_volume(request.clone())
                .await
        })
        .map(|it| it.bytes)
    }

    pub fn is_valid(&self, volume: &Volume) -> Result<bool, Code> {
        let request = csi::ValidateRequest {
            id: volume.id.clone(),
            context: volume.context.clone(),
            access: vec![self.access()],
            secrets: self.secret.clone(),
        };
        self.call("controller", async |it| {
            ControllerClient::new(it)
                .validate_volume_capabilities(request.clone())
                .await
        })
        .map(|it| it.confirmed.is_some())
    }

    pub fn delete(&self, volume: &Volume) {
        let request = csi::DeleteRequest {
            id: volume.id.clone(),
            secrets: self.secret.clone(),
        };
        self.call("controller", async |it| {
            ControllerClient::new(it)
                .delete_volume(request.clone())
                .await
        })
        .unwrap();
    }

    fn access(&self) -> Access {
        Access {
            mount: Some(MountAccess {
                flags: self.mount_options.clone(),
                ..MountAccess::default()
            }),
            mode: Some(csi::Code {
                value: AccessMode::ManyWrite.into(),
            }),
        }
    }

    fn staging(&self, volume: &Volume) -> PathBuf {
        self.dir.join(volume.id.replace('/', "-"))
    }

    pub fn stage(&self, volume: &Volume) {
        fs::create_dir_all(self.staging(volume)).unwrap();
        let VolumePath { id, path } = at(volume, &self.staging(volume));
        let request = csi::StageRequest {
            id,
            staging_path: path,
            access: Some(self.access()),
            secrets: self.secret.clone(),
            context: volume.context.clone(),
        };
        self.call("node", async |it| {
            NodeClient::new(it).node_stage_volume(request.clone()).await
        })
        .unwrap();
    }

    pub fn publish(&self, volume: &Volume, pod: &str, read_only: bool) -> Result<PathBuf, Code> {
        let (VolumePath { id, path }, target) =
            (at(volume, &self.staging(volume)), self.dir.join(pod));
        let request = csi::PublishRequest {
            id,
            staging_path: path,
            target_path: target.display().to_string(),
            access: Some(self.access()),
            read_only,
            secrets: self.secret.clone(),
            context: volume.context.clone(),
        };
        self.call("node", async |it| {
            NodeClient::new(it)
                .node_publish_volume(request.clone())
                .await
        })
        .map(|_| target)
    }

    pub fn statistics(&self, volume: &Volume, pod: &Path) -> Result<Statistics, Code> {
        self.call("node", async |it| {
            let mut reply = NodeClient::new(it)
                .node_get_volume_stats(at(volume, pod))
                .await?;
            // Other tests use up inodes.
            reply.get_mut().amounts.truncate(1);
            Ok(reply)
        })
    }

    /// Unpublishes and unstages.
    pub fn release(&self, volume: &Volume, pods: &[&Path]) {
        for pod in pods {
            self.call("node", async |it| {
                NodeClient::new(it)
                    .node_unpublish_volume(at(volume, pod))
                    .await
            })
            .unwrap();
            assert!(!pod.exists());
        }
        self.call("node", async |it| {
            NodeClient::new(it)
                .node_unstage_volume(at(volume, &self.staging(volume)))
                .await
        })
        .unwrap();
        fs::remove_dir(self.staging(volume)).unwrap();
    }
}
