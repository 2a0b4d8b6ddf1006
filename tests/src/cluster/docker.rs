//! Real Docker containers for tests. A private dockerd keeps its directories inside the cluster's,
//! isolated from the machine's containers. The image is built from local files, so no registry is
//! contacted. Container networks are attached directly to the cluster's switch.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;

use super::net::NetNamespace;
use super::process::{CommandOutput, Process, program, run, wait_until};
use super::{Cable, Cluster};

const DAEMON_TIMEOUT: Duration = Duration::from_secs(60);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const IMAGE: &str = "mortar-test:latest";
/// Programs in the test image besides `mortar` and `mount.mortar`.
const TOOLS: [&str; 12] = [
    "sh", "cat", "ls", "ln", "mkdir", "mknod", "mount", "sleep", "stat", "touch", "umount", "wc",
];

/// A private dockerd. Dropping it stops the daemon and its containers.
pub struct Docker {
    dir: PathBuf,
    daemon: Process,
}

/// Options for starting a container.
#[derive(Clone, Debug, Default)]
pub struct RunOptions {
    /// Allows FUSE mounts: grants `CAP_SYS_ADMIN` and access to the device number of `/dev/fuse`,
    /// but does not create the device node.
    pub may_mount: bool,
    /// The container's host name; Docker generates one if `None`.
    pub name: Option<String>,
    /// Bind mounts as (host directory, container path), in the syntax of `docker run -v`.
    pub binds: Vec<(PathBuf, String)>,
}

/// A running container.
pub struct Container<'a> {
    docker: &'a Docker,
    id: String,
    /// The container's link to the cluster's switch.
    pub cable: Cable,
}

impl Docker {
    /// Starts dockerd and builds the test image.
    ///
    /// # Panics
    /// With dockerd's log if it cannot run on this machine. The test must fail, because it has
    /// verified nothing.
    #[track_caller]
    pub fn start(cluster: &Cluster) -> Self {
        let dir = cluster.scratch_dir("docker");
        let mut command = Command::new("dockerd");
        for (flag, name) in [
            ("--data-root", "data"),
            ("--exec-root", "exec"),
            ("--pidfile", "pid"),
        ] {
            command.arg(flag).arg(dir.join(name));
        }
        command.arg("--host").arg(socket_of(&dir));
        command.args(["--bridge=none", "--iptables=false", "--ip6tables=false"]);
        let namespace = dir
            .to_string_lossy()
            .replace('/', "-")
            .trim_matches('-')
            .to_owned();
        command.args(["--containerd-namespace", &namespace]);
        command.args([
            "--containerd-plugins-namespace",
            &format!("{namespace}-plugins"),
        ]);
        let mut daemon = Process::start(command, &dir.join("log"));
        wait_until(DAEMON_TIMEOUT, "dockerd responds", || {
            assert!(
                daemon.is_running(),
                "dockerd cannot run here:\n{}",
                daemon.log_tail()
            );
            let mut version = Command::new("docker");
            version.args(["--host", &socket_of(&dir), "version"]);
            run(version, COMMAND_TIMEOUT).status.success()
        });
        let docker = Docker { dir, daemon };
        docker.import();
        docker
    }

    /// Starts a container on the cluster's network. Its init process only sleeps.
    #[track_caller]
    pub fn run(&self, cluster: &Cluster, options: &RunOptions) -> Container<'_> {
        let mut command = self.command();
        command.args(["run", "--detach", "--network", "none"]);
        for host in cluster.hosts() {
            command
                .arg("--add-host")
                .arg(format!("{}:{}", host.name, host.address));
        }
        if options.may_mount {
            // Docker's AppArmor profile, if present, denies mount(2) regardless of capabilities.
            command.args([
                "--cap-add",
                "SYS_ADMIN",
                "--device-cgroup-rule",
                "c 10:229 rwm",
            ]);
            command.args(["--security-opt", "apparmor=unconfined"]);
        }
        for (from, to) in &options.binds {
            command
                .arg("--volume")
                .arg(format!("{}:{to}", from.display()));
        }
        if let Some(name) = &options.name {
            command.args(["--hostname", name]);
        }
        command.args([IMAGE, "/bin/sleep", "3600"]);
        let id = run(command, COMMAND_TIMEOUT).ok().trim().to_owned();
        let mut inspect = self.command();
        inspect.args(["inspect", "--format", "{{.State.Pid}}", &id]);
        let pid = run(inspect, COMMAND_TIMEOUT)
            .ok()
            .trim()
            .parse()
            .expect("parse the container's pid");
        let cable = cluster.plug(&NetNamespace::Process(pid));
        Container {
            docker: self,
            id,
            cable,
        }
    }

    fn command(&self) -> Command {
        let mut command = Command::new("docker");
        command.args(["--host", &socket_of(&self.dir)]);
        command
    }

    /// Builds the test image from the tools, `mortar`, `mount.mortar` and their shared libraries.
    #[track_caller]
    fn import(&self) {
        let root = self.dir.join("root");
        for dir in [
            "bin", "sbin", "dev", "etc", "mnt", "proc", "root", "sys", "tmp",
        ] {
            fs::create_dir_all(root.join(dir)).expect("create an image directory");
        }
        let mut libraries = BTreeSet::new();
        for tool in TOOLS {
            let found = path_of(tool);
            libraries.extend(libraries_of(&found));
            copy(&found, &root.join("bin").join(tool));
        }
        for (name, to) in [
            ("mount-mortar", "sbin/mount.mortar"),
            ("mortar", "bin/mortar"),
        ] {
            let ours = program(name);
            libraries.extend(libraries_of(&ours));
            copy(&ours, &root.join(to));
        }
        for library in libraries {
            let to = root.join(
                library
                    .strip_prefix("/")
                    .expect("ldd prints absolute paths"),
            );
            fs::create_dir_all(to.parent().expect("library directory"))
                .expect("create the directory");
            copy(&library, &to);
        }
        let archive = self.dir.join("image.tar");
        let mut tar = Command::new("tar");
        tar.arg("-C").arg(&root).arg("-cf").arg(&archive).arg(".");
        run(tar, COMMAND_TIMEOUT).ok();
        let mut import = self.command();
        import.arg("import").arg(&archive).arg(IMAGE);
        run(import, COMMAND_TIMEOUT).ok();
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        // On SIGTERM dockerd stops its containers and its containerd. Cluster cleanup removes the
        // rest.
        self.daemon.signal(Signal::TERM);
        let start = std::time::Instant::now();
        while self.daemon.is_running() && start.elapsed() < COMMAND_TIMEOUT {
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Container<'_> {
    /// Runs a shell script in the container and waits for it to exit.
    #[track_caller]
    pub fn sh(&self, script: &str) -> CommandOutput {
        run(self.sh_command(script), COMMAND_TIMEOUT)
    }

    /// Kills all processes in the container.
    #[track_caller]
    pub fn kill(&self) {
        let mut kill = self.docker.command();
        kill.args(["kill", &self.id]);
        run(kill, COMMAND_TIMEOUT).ok();
    }

    /// Returns a command that runs a shell script in the container, for running it concurrently.
    pub fn sh_command(&self, script: &str) -> Command {
        let mut command = self.docker.command();
        command.args(["exec", &self.id, "/bin/sh", "-c", script]);
        command
    }
}

impl Drop for Container<'_> {
    fn drop(&mut self) {
        let mut remove = self.docker.command();
        remove.args(["rm", "--force", &self.id]);
        if !std::thread::panicking() {
            run(remove, COMMAND_TIMEOUT).ok();
        } else {
            let _ = remove.output();
        }
    }
}

fn socket_of(dir: &Path) -> String {
    format!("unix://{}", dir.join("sock").display())
}

#[track_caller]
fn path_of(tool: &str) -> PathBuf {
    let dirs = ["/bin", "/usr/bin", "/sbin", "/usr/sbin"];
    let found = dirs
        .iter()
        .map(|dir| Path::new(dir).join(tool))
        .find(|path| path.exists());
    found.unwrap_or_else(|| panic!("{tool} is not installed"))
}

#[track_caller]
fn libraries_of(file: &Path) -> Vec<PathBuf> {
    let mut ldd = Command::new("ldd");
    ldd.arg(file);
    let listed = run(ldd, COMMAND_TIMEOUT).ok();
    listed
        .split_whitespace()
        .filter(|word| word.starts_with('/'))
        .map(PathBuf::from)
        .collect()
}

#[track_caller]
fn copy(from: &Path, to: &Path) {
    fs::copy(from, to)
        .unwrap_or_else(|error| panic!("cannot copy {} into the image: {error}", from.display()));
}
