//! The demo's processes: three brickd and a FUSE client, all started from this executable.

use std::fs::{self, File};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use brickd::daemon::DEFAULT_PORT;
use fuse_client::mounts;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};

use super::interruption::Interruption;

/// Timeout for a process to start or exit.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between polls for a starting process.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The mount point, relative to the demo directory.
const MOUNT_POINT: &str = "mnt";
/// Grace period after Ctrl-C before I/O blocked on the mount is aborted.
const HANG_GRACE: Duration = Duration::from_secs(3);

/// Three peers and a mount under one directory.
pub struct Pool {
    dir: PathBuf,
    network: Network,
    peers: [Option<Child>; 3],
    /// Number of replica sets in the volume.
    sets: usize,
    /// The FUSE client process, once started.
    client: Option<Child>,
    kept: bool,
    interruption: Arc<Interruption>,
}

impl Pool {
    /// Prepares a demo pool with `sets` replica sets, without starting any process. Creates `dir`
    /// (a temporary directory if `None`), which must not exist, and reserves three loopback
    /// addresses. Also installs handlers for Ctrl-C and other termination signals.
    pub fn new(dir: Option<&Path>, sets: usize) -> Result<Self, String> {
        let dir = dir.map_or_else(
            || {
                std::env::temp_dir().join(format!(
                    "mortar-demo-{:08x}",
                    mortar_common::ids::random_id() as u32
                ))
            },
            Path::to_owned,
        );
        let network = Network::find()?;
        fs::create_dir(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        let interruption = Interruption::watch().map_err(|error| error.to_string())?;
        let pool = Pool {
            dir,
            network,
            peers: [None, None, None],
            sets,
            client: None,
            kept: false,
            interruption,
        };
        fs::create_dir(pool.mount_point()).map_err(|error| error.to_string())?;
        pool.watch_for_hangs();
        Ok(pool)
    }

    /// Spawns a thread that force-unmounts the volume shortly after Ctrl-C, so that blocked I/O
    /// fails and the demo can exit.
    fn watch_for_hangs(&self) {
        let (interruption, mount_point) = (Arc::clone(&self.interruption), self.mount_point());
        // Without the thread, only a hung demo is harder to interrupt.
        let _ = mortar_sys::spawn("hangs", move || {
            interruption.wait_until_interrupted();
            mortar_sys::sleep(HANG_GRACE);
            let _ = unmount(mount_point, UnmountFlags::FORCE);
        });
    }

    /// Returns the handle that reports termination signals such as Ctrl-C.
    pub fn interruption(&self) -> &Interruption {
        &self.interruption
    }

    /// Returns the loopback addresses of the three peers.
    pub fn hosts(&self) -> Vec<String> {
        (0..3).map(|peer| self.network.address(peer)).collect()
    }

    /// Returns the mount point of the demo volume.
    pub fn mount_point(&self) -> PathBuf {
        self.dir.join(MOUNT_POINT)
    }

    /// Returns the number of replica sets in the demo volume.
    pub fn sets(&self) -> usize {
        self.sets
    }

    /// Returns the directory of the brick that `peer` hosts for replica set `set`.
    pub fn brick_path(&self, peer: usize, set: usize) -> PathBuf {
        let brick = match set {
            0 => "brick".to_owned(),
            set => format!("brick-{set}"),
        };
        self.dir.join(format!("peer{}", peer + 1)).join(brick)
    }

    /// Returns the directory that stands for the disk of `peer`.
    pub fn disk_path(&self, peer: usize) -> PathBuf {
        self.dir.join(format!("disk{}", peer + 1))
    }

    /// Returns the `HOST:/PATH` name of the brick that `peer` hosts for replica set `set`.
    pub fn brick_spec(&self, peer: usize, set: usize) -> String {
        format!(
            "{}:{}",
            self.network.address(peer),
            self.brick_path(peer, set).display()
        )
    }

    /// Starts the brickd of `peer` and waits until it responds to admin requests.
    pub fn start_peer(&mut self, peer: usize) -> Result<(), String> {
        let data_dir = self.dir.join(format!("peer{}", peer + 1));
        fs::create_dir_all(&data_dir).map_err(|error| error.to_string())?;
        let log = File::options()
            .create(true)
            .append(true)
            .open(data_dir.join("brickd.log"))
            .map_err(|error| error.to_string())?;
        let host = self.network.address(peer);
        let child = Command::new(this_executable()?)
            .args([
                "daemon",
                "--listen",
                &format!("{host}:{DEFAULT_PORT}"),
                "--advertise",
                &host,
            ])
            .arg("--data-dir")
            .arg(&data_dir)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .process_group(0) // Ctrl-C must reach only the demo, which stops the others.
            .spawn()
            .map_err(|error| format!("cannot start brickd: {error}"))?;
        self.peers[peer] = Some(child);
        let began = mortar_sys::now();
        while self.mortar_on_peer(peer, &["peer", "status"]).is_err() {
            if began.elapsed() > PROCESS_TIMEOUT {
                return Err(format!("brickd on {host} did not respond after starting"));
            }
            self.interruption.wait(POLL_INTERVAL)?;
        }
        Ok(())
    }

    /// Kills the brickd of `peer` with SIGKILL and reaps it. Does nothing if it is not running.
    pub fn kill_peer(&mut self, peer: usize) -> Result<(), String> {
        if let Some(mut child) = self.peers[peer].take() {
            child
                .kill()
                .and_then(|()| child.wait())
                .map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Runs `mortar` with `args` in script mode against the first running peer, and returns its
    /// standard output.
    pub fn mortar(&self, args: &[&str]) -> Result<String, String> {
        let alive = self.peers.iter().position(Option::is_some).unwrap_or(0);
        self.mortar_on_peer(alive, args)
    }

    fn mortar_on_peer(&self, peer: usize, args: &[&str]) -> Result<String, String> {
        let socket = self
            .dir
            .join(format!("peer{}", peer + 1))
            .join("admin.sock");
        let output = Command::new(this_executable()?)
            .arg("--mode=script")
            .arg("--socket")
            .arg(socket)
            .args(args)
            .output()
            .map_err(|error| error.to_string())?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let words = String::from_utf8_lossy(&output.stderr);
        Err(format!("mortar {}: {}", args.join(" "), words.trim()))
    }

    /// Mounts the demo volume and waits for the mount to appear. The FUSE client stays a child
    /// process, so that the demo can detect its exit.
    pub fn mount(&mut self) -> Result<(), String> {
        let log = self.dir.join("mount.log");
        let words = self.dir.join("mount.words");
        let stderr = File::create(&words).map_err(|error| error.to_string())?;
        let client = Command::new(this_executable()?)
            .arg("mount")
            .arg(format!("{}:/v01", self.hosts().join(",")))
            .arg(self.mount_point())
            // This host may belong to a secured pool.
            .env(mortar_net::KeyDir::VARIABLE, self.dir.join("peer1/tls"))
            .args(["-o", &format!("foreground,log-file={}", log.display())])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(stderr)
            .process_group(0)
            .spawn()
            .map_err(|error| format!("cannot start the FUSE client: {error}"))?;
        let client = self.client.insert(client);
        let deadline = mortar_sys::now() + PROCESS_TIMEOUT;
        let mount_point = self.dir.join(MOUNT_POINT);
        while mounts::at(&mount_point).is_ok_and(|mount| mount.is_none()) {
            if !matches!(client.try_wait(), Ok(None)) || mortar_sys::now() > deadline {
                let error_output = fs::read_to_string(&words).unwrap_or_default();
                return Err(format!("cannot mount the volume: {}", error_output.trim()));
            }
            self.interruption.wait(POLL_INTERVAL)?;
        }
        Ok(())
    }

    /// Returns the index of the peer that hosts the first primary brick listed by `volume status`.
    pub fn primary(&self) -> Result<usize, String> {
        let status = self.json(&["volume", "status", "v01"])?;
        let text = status.to_string();
        let bricks = find_bricks(&status);
        let primary = bricks.iter().find(|(_, role)| role == "primary");
        let host = primary
            .map(|(host, _)| host.clone())
            .ok_or(format!("volume status lists no primary brick: {text}"))?;
        self.hosts()
            .iter()
            .position(|known| *known == host)
            .ok_or(format!(
                "the primary's host {host} is not a peer of the demo"
            ))
    }

    /// Returns the number of bricks that are not in sync yet, meaning neither primary nor backup in
    /// `volume status`.
    pub fn out_of_sync_bricks(&self) -> Result<u64, String> {
        let status = self.json(&["volume", "status", "v01"])?;
        let serving = find_bricks(&status)
            .iter()
            .filter(|(_, role)| role == "primary" || role == "backup")
            .count() as u64;
        Ok((2 * self.sets as u64).saturating_sub(serving))
    }

    /// Like [`Pool::mortar`], with `--json`.
    pub fn json(&self, args: &[&str]) -> Result<serde_json::Value, String> {
        let mut all = vec!["--json"];
        all.extend(args);
        serde_json::from_str(&self.mortar(&all)?).map_err(|error| error.to_string())
    }

    /// Disables cleanup so that the demo pool keeps running, and prints commands to try it and to
    /// stop it.
    ///
    /// # Errors
    /// Fails if the path of this executable is unknown; cleanup then stays enabled.
    pub fn keep(&mut self) -> Result<(), String> {
        let mortar = format!(
            "{} --socket {}",
            this_executable()?.display(),
            self.dir.join("peer1/admin.sock").display()
        );
        let (mount, brick) = (self.mount_point(), self.brick_spec(1, 0));
        let pids = |children: &[Option<Child>]| {
            let running = children.iter().flatten();
            let pids: Vec<String> = running.map(|child| child.id().to_string()).collect();
            pids.join(" ")
        };
        let (peers, client) = (pids(&self.peers), pids(std::slice::from_ref(&self.client)));
        println!(
            "\nThe pool is still running, with the volume mounted on {}",
            mount.display()
        );
        println!("Commands to try:");
        println!("  {mortar} volume status v01");
        println!("  {mortar} --mode=script brick stop {brick}");
        println!("  {mortar} volume heal v01 info");
        println!("  {mortar} brick start {brick}");
        println!("To stop the demo and clean up:");
        println!("  umount {}", mount.display());
        // Not `kill -0`: without an init that reaps orphans, as in a container, they remain as
        // zombies.
        println!(
            "  kill {peers} && for pid in {client} {peers}; do while [ -e /proc/$pid/exe ]; do sleep 0.1; done; \
             done && rm -r {}",
            self.dir.display()
        );
        self.kept = true;
        Ok(())
    }

    /// Prints the last ten lines of each brickd log and of the mount log to standard error, to
    /// diagnose a failure.
    pub fn show_logs(&self) {
        let logs = (1..=3).map(|peer| self.dir.join(format!("peer{peer}/brickd.log")));
        for log in logs.chain([self.dir.join("mount.log")]) {
            let Ok(text) = fs::read_to_string(&log) else {
                continue;
            };
            eprintln!("--- {}", log.display());
            let lines: Vec<&str> = text.lines().collect();
            for line in &lines[lines.len().saturating_sub(10)..] {
                eprintln!("{line}");
            }
        }
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        if self.kept {
            return;
        }
        let mount_point = self.mount_point();
        if let Some(client) = &mut self.client {
            // Force the unmount: a writer blocked on dead bricks would keep this process from
            // exiting.
            let flags = UnmountFlags::DETACH | UnmountFlags::FORCE;
            let _ = unmount(mount_point, flags);
            // Stop the client before the bricks, so that it can close its session with them.
            terminate(client);
            wait_or_kill(client, mortar_sys::now() + PROCESS_TIMEOUT);
        }
        self.peers.iter().flatten().for_each(terminate);
        let deadline = mortar_sys::now() + PROCESS_TIMEOUT;
        for child in self.peers.iter_mut().flatten() {
            wait_or_kill(child, deadline);
        }
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            eprintln!(
                "cannot remove the demo directory {}: {error}",
                self.dir.display()
            );
        }
    }
}

fn pid_of(child: &Child) -> Option<Pid> {
    i32::try_from(child.id()).ok().and_then(Pid::from_raw)
}

fn terminate(child: &Child) {
    if let Some(pid) = pid_of(child) {
        let _ = kill_process(pid, Signal::TERM);
    }
}

/// Waits for `child` to exit, and kills it if it is still running at `deadline`.
fn wait_or_kill(child: &mut Child, deadline: Instant) {
    if let Some(process) = pid_of(child).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok()) {
        let left = deadline.saturating_duration_since(mortar_sys::now());
        let mut ended = [PollFd::new(&process, PollFlags::IN)];
        let _ = poll(&mut ended, Timespec::try_from(left).ok().as_ref());
    }
    if matches!(child.try_wait(), Ok(None)) {
        let _ = child.kill();
        let _ = child.wait();
    }
}

/// Three loopback addresses, 127.77.N.1 to 127.77.N.3, reserved for this demo.
struct Network {
    number: u8,
    /// Keeps other demos from using the addresses, even before a brickd listens on them.
    _reservation: UnixDatagram,
}

impl Network {
    fn find() -> Result<Self, String> {
        (1..=250)
            .filter_map(Self::reserve)
            .find(|network| (0..3).all(|peer| is_free(&network.address(peer))))
            .ok_or_else(|| {
                format!(
                    "no free loopback network for the demo: on each 127.77.N.0 network, port \
                     {DEFAULT_PORT} cannot be bound or another demo is running"
                )
            })
    }

    /// Reserves the loopback network 127.77.`number`.0 by binding an abstract Unix socket, which is
    /// released when the process exits. Returns `None` if another demo holds the network.
    fn reserve(number: u8) -> Option<Self> {
        let name = SocketAddr::from_abstract_name(format!("mortar-demo-{number}")).ok()?;
        let claim = UnixDatagram::bind_addr(&name).ok()?;
        Some(Network {
            number,
            _reservation: claim,
        })
    }

    fn address(&self, peer: usize) -> String {
        format!("127.77.{}.{}", self.number, peer + 1)
    }
}

#[expect(clippy::disallowed_types, reason = "the demo runs real processes")]
fn is_free(host: &str) -> bool {
    std::net::TcpListener::bind((host, DEFAULT_PORT)).is_ok()
}

fn this_executable() -> Result<PathBuf, String> {
    std::env::current_exe()
        .map_err(|error| format!("cannot find the path of the mortar executable: {error}"))
}

/// Recursively collects the (host, role) pair of every brick in the output of `volume status
/// --json`.
fn find_bricks(value: &serde_json::Value) -> Vec<(String, String)> {
    match value {
        serde_json::Value::Array(items) => items.iter().flat_map(find_bricks).collect(),
        serde_json::Value::Object(fields) => {
            let text = |key: &str| fields.get(key).and_then(|v| v.as_str()).map(str::to_owned);
            match (text("host"), text("role")) {
                (Some(host), Some(role)) => vec![(host, role)],
                _ => fields.values().flat_map(find_bricks).collect(),
            }
        }
        _ => Vec::new(),
    }
}
