//! One host of a cluster: its own network namespace, `/etc/hosts` and directories, and at most one
//! brickd.
//!
//! A process started on a host enters the host's network namespace and a new mount namespace. That
//! namespace overrides only `/etc/hosts` and, after a power cut, the kernel's boot id. Mounts under
//! the cluster's directory stay *shared* with the test's mount namespace, so the test sees a volume
//! mounted on a host at the same path. (`ip netns exec` would hide all of the host's mounts from
//! the test.)

use std::ffi::{CString, OsStr};
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};
use rustix::process::Signal;
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::mount::Mount;
use super::net::{
    Cable, Direction, NetNamespace, Switch, add_namespace, c_path, command_in, in_network,
    processes_in,
};
use super::power::SimulatedDisk;
use super::process::{CommandOutput, Process, program, run, signal_process, wait_until};

/// The port that every brickd listens on.
pub const PORT: u16 = 24017;
/// Path of libfaketime, which is preloaded to skew a process's wall clock.
pub const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
/// The file that holds the kernel's boot id.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// Timeout for one CLI command.
pub const CLI_TIMEOUT: Duration = Duration::from_secs(60);
const START_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

static HAS_SHORT_SESSIONS: AtomicBool = AtomicBool::new(false);

/// Makes every brickd that this test starts from now on evict a silent client after 4 s instead of 8 s.
pub fn shorten_sessions() {
    HAS_SHORT_SESSIONS.store(true, Ordering::Relaxed);
}

/// A simulated host with its own processes, directories and network link.
pub struct Host {
    /// Host name, resolvable on every host of the cluster.
    pub name: String,
    /// IP address on the cluster's network.
    pub address: Ipv4Addr,
    /// The directory that holds all of the host's files.
    pub dir: PathBuf,
    cable: Cable,
    namespace: String,
    hosts_file: PathBuf,
    brickd: Mutex<Option<Process>>,
    mounts: Mutex<u32>,
    pub(super) power: Mutex<Option<SimulatedDisk>>,
    /// Wall clock offset in libfaketime's syntax; empty for none.
    clock_offset: Mutex<String>,
    /// The directory with the programs of an earlier release, if this host runs those.
    programs: Mutex<Option<PathBuf>>,
}

impl Host {
    pub(super) fn new(id: &str, name: &str, base: &Path, switch: &Switch) -> Self {
        let namespace = format!("{id}-{name}");
        add_namespace(&namespace);
        let cable = switch.plug(&NetNamespace::Named(namespace.clone()));
        let dir = base.join(name);
        fs::create_dir_all(dir.join("log")).expect("create the host directory");
        Host {
            name: name.to_owned(),
            address: cable.address,
            dir,
            cable,
            namespace,
            hosts_file: base.join("hosts"),
            brickd: Mutex::new(None),
            mounts: Mutex::new(0),
            power: Mutex::new(None),
            clock_offset: Mutex::default(),
            programs: Mutex::default(),
        }
    }

    pub(super) fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Selects the programs that this host starts from now on: those in `directory`, or this build's.
    pub fn use_programs(&self, directory: Option<&Path>) {
        *self.programs.lock().unwrap() = directory.map(Path::to_owned);
    }

    pub(super) fn program(&self, name: &str) -> PathBuf {
        let directory = self.programs.lock().unwrap().clone();
        directory.map_or_else(|| program(name), |it| it.join(name))
    }

    /// Returns a command that runs `program` on this host.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = command_in(&NetNamespace::Named(self.namespace.clone()), program);
        let mut binds = vec![PrivateBind::new(
            &self.hosts_file,
            "/etc/hosts",
            mount_of_etc_hosts(),
        )];
        let boot = self.boot_id();
        if boot.exists() {
            binds.push(PrivateBind::new(&boot, BOOT_ID, "/proc"));
        }
        let enter = move || {
            // SAFETY: the child is single-threaded, and its descriptor table is not unshared.
            unsafe { unshare_unsafe(UnshareFlags::NEWNS) }?;
            Ok(binds.iter().try_for_each(PrivateBind::mount)?)
        };
        // SAFETY: between fork and exec the closure only makes system calls and does not allocate.
        unsafe { command.pre_exec(enter) }
            .env("MORTAR_DATA_DIR", self.data_dir())
            .env("MORTAR_KEY_DIR", self.key_dir().path())
            .env("MORTAR_MOUNTS_DIR", self.dir.join("mounts"))
            .env("MORTAR_SOCKET", self.socket());
        command
    }

    /// Returns a command that runs the script `text` with `sh -e` on this host, in the directory
    /// `dir`.
    pub fn script(&self, dir: &Path, text: &str) -> Command {
        let mut command = self.command("/bin/sh");
        command.args(["-ec", text]).current_dir(dir);
        command.env("LC_ALL", "C.UTF-8");
        command
    }

    /// Runs the command line `args`, split at whitespace, on this host and waits for it to exit.
    #[track_caller]
    pub fn run(&self, args: &str, timeout: Duration) -> CommandOutput {
        let mut args = args.split_whitespace();
        let mut command = self.command(args.next().expect("empty command line"));
        command.args(args);
        run(command, timeout)
    }

    /// Runs `mortar` in script mode on this host, with `args` split at whitespace as its
    /// arguments.
    #[track_caller]
    pub fn mortar(&self, args: &str) -> CommandOutput {
        self.mortar_args(&args.split_whitespace().collect::<Vec<_>>())
    }

    /// Runs `mortar` in script mode on this host, passing `args` unchanged as its arguments.
    #[track_caller]
    pub fn mortar_args<Word: AsRef<OsStr>>(&self, args: &[Word]) -> CommandOutput {
        let mut command = self.command(self.program("mortar"));
        command.arg("--mode=script").args(args);
        run(command, CLI_TIMEOUT)
    }

    /// Returns brickd's data directory, which holds its state outside the bricks.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Returns the path of brickd's admin socket.
    pub fn socket(&self) -> PathBuf {
        self.dir.join("admin.sock")
    }

    /// Returns the path of the file that overrides the kernel's boot id after a simulated reboot.
    pub(super) fn boot_id(&self) -> PathBuf {
        self.dir.join("boot_id")
    }

    /// Returns the path of brickd's log.
    pub fn log(&self) -> PathBuf {
        self.dir.join("log/brickd.log")
    }

    /// Returns the absolute path of the brick at `path`, which is relative to the host's directory.
    pub fn brick(&self, path: &str) -> PathBuf {
        self.dir.join(path)
    }

    /// Returns the brick at `path` as `HOST:/PATH` for the CLI, and creates its parent directory.
    pub fn brick_spec(&self, path: &str) -> String {
        let dir = self.brick(path);
        fs::create_dir_all(dir.parent().expect("brick path has a parent"))
            .expect("create directories");
        format!("{}:{}", self.name, dir.display())
    }

    /// Mounts a loop-backed ext4 of `mib` MiB on this host, and returns the `HOST:/PATH` of a brick
    /// on it. The disk is visible to brickd and is removed with the cluster.
    #[track_caller]
    pub fn small_disk(&self, mib: u32, options: &str) -> String {
        self.small_disk_with_mkfs("mkfs.ext4 -q -F", mib, options)
    }

    /// Like [`Host::small_disk`], but creates the file system with the mkfs command line `mkfs`.
    #[track_caller]
    pub fn small_disk_with_mkfs(&self, mkfs: &str, mib: u32, options: &str) -> String {
        self.disk_at("disk", mkfs, mib, options)
    }

    /// Mounts a dedicated ext4 disk for this host's brick of replica set `set`, and returns the
    /// brick's `HOST:/PATH`.
    #[track_caller]
    pub fn disk_of_set(&self, set: usize, mib: u32) -> String {
        self.disk_at(&format!("disk-{set}"), "mkfs.ext4 -q -F", mib, "noatime")
    }

    #[track_caller]
    fn disk_at(&self, name: &str, mkfs: &str, mib: u32, options: &str) -> String {
        let (image, point) = (self.dir.join(format!("{name}.img")), self.dir.join(name));
        fs::create_dir_all(&point).expect("create the mount point");
        let (image, point) = (image.display(), point.display());
        for args in [
            format!("truncate -s {mib}M {image}"),
            format!("{mkfs} {image}"),
            format!("mount -o loop,{options} {image} {point}"),
        ] {
            self.run(&args, CLI_TIMEOUT).ok();
        }
        self.brick_spec(&format!("{name}/brick"))
    }

    /// Returns the command that starts brickd on this host, for tests that manage the process
    /// themselves.
    pub fn brickd_command(&self) -> Command {
        let mut command = self.command(self.program("brickd"));
        command.arg("--data-dir").arg(self.data_dir());
        command.args(["--listen", &format!("0.0.0.0:{PORT}")]);
        command
            .args(["--advertise", &self.name])
            .arg("--socket")
            .arg(self.socket());
        if HAS_SHORT_SESSIONS.load(Ordering::Relaxed) {
            command.args(["--session-timeout-ms=4000", "--reclaim-ms=2000"]);
        }
        self.with_clock(command)
    }

    pub(super) fn with_clock(&self, mut command: Command) -> Command {
        let clock = self
            .clock_offset
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if !clock.is_empty() {
            command
                .env("LD_PRELOAD", FAKETIME)
                .env("FAKETIME", &*clock)
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        command
    }

    /// Skews the wall clock of this host's brickd and mounts by `offset`, such as `+3h`, from their
    /// next start. An empty string removes the skew. Monotonic clocks are not affected.
    #[track_caller]
    pub fn set_clock(&self, offset: &str) {
        *self
            .clock_offset
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = offset.to_owned();
    }

    /// Starts brickd and waits until its port and its admin socket accept connections.
    ///
    /// # Panics
    /// If brickd is already running, exits, or is not ready in time.
    #[track_caller]
    pub fn start_brickd(&self) {
        let mut brickd = self.lock_brickd();
        assert!(
            brickd.is_none(),
            "brickd is already running on {}",
            self.name
        );
        let mut process = Process::start(self.brickd_command(), &self.log());
        let what = format!("brickd on {} listens on {}:{PORT}", self.name, self.address);
        wait_until(START_TIMEOUT, &what, || {
            let ended = !process.is_running();
            assert!(
                !ended,
                "brickd on {} exited:\n{}",
                self.name,
                process.log_tail()
            );
            self.connect(Duration::from_secs(1)).is_ok()
                && UnixStream::connect(self.socket()).is_ok()
        });
        *brickd = Some(process);
    }

    /// Returns brickd's pid, or `None` if it is stopped.
    pub fn brickd_pid(&self) -> Option<u32> {
        self.lock_brickd().as_ref().map(Process::pid)
    }

    /// Returns the exit status of a brickd that has ended by itself.
    pub fn brickd_exit(&self) -> Option<ExitStatus> {
        let mut brickd = self.lock_brickd();
        let process = brickd.as_mut()?;
        (!process.is_running()).then(|| process.wait(Duration::ZERO))
    }

    /// Sends a signal to brickd.
    ///
    /// # Panics
    /// If brickd is not running.
    #[track_caller]
    pub fn signal_brickd(&self, signal: Signal) {
        match self.lock_brickd().as_ref() {
            Some(process) => process.signal(signal),
            None => panic!("brickd is not running on {}", self.name),
        }
    }

    /// Stops brickd with SIGTERM and returns its exit status.
    ///
    /// # Panics
    /// If brickd is not running or does not exit in time.
    #[track_caller]
    pub fn stop_brickd(&self) -> ExitStatus {
        self.signal_brickd(Signal::TERM);
        let mut brickd = self.lock_brickd();
        let status = brickd.as_mut().expect("checked above").wait(STOP_TIMEOUT);
        *brickd = None;
        status
    }

    /// Kills brickd with SIGKILL and waits for it to exit.
    ///
    /// # Panics
    /// If brickd is not running.
    #[track_caller]
    pub fn kill_brickd(&self) {
        self.signal_brickd(Signal::KILL);
        let mut brickd = self.lock_brickd();
        brickd.as_mut().expect("checked above").wait(KILL_TIMEOUT);
        *brickd = None;
    }

    /// Suspends brickd with SIGSTOP. Its connections stay open.
    #[track_caller]
    pub fn freeze_brickd(&self) {
        self.signal_brickd(Signal::STOP);
    }

    /// Resumes brickd with SIGCONT.
    #[track_caller]
    pub fn thaw_brickd(&self) {
        self.signal_brickd(Signal::CONT);
    }

    /// Kills all processes on this host: brickd and the mount clients. The network stays up, so
    /// other hosts see the connections close, as in a shutdown.
    pub fn shut_down(&self) {
        self.lock_brickd().take().iter_mut().for_each(Process::kill);
        wait_until(
            KILL_TIMEOUT,
            &format!("all processes on {} exit", self.name),
            || {
                let left = processes_in(std::slice::from_ref(&self.namespace));
                left.iter()
                    .for_each(|pid| signal_process(*pid, Signal::KILL));
                left.is_empty()
            },
        );
    }

    /// Simulates a power failure as other hosts see it: takes the link down, then kills all
    /// processes.
    pub fn power_off(&self) {
        self.cut_link();
        self.shut_down();
    }

    /// Restores the network link and starts brickd.
    #[track_caller]
    pub fn power_on(&self) {
        self.restore_link();
        self.start_brickd();
    }

    /// Takes the host's network link down. Packets are lost silently.
    pub fn cut_link(&self) {
        self.cable.cut();
    }

    /// Brings the host's network link back up.
    pub fn restore_link(&self) {
        self.cable.restore();
    }

    /// Drops all incoming packets. Outgoing packets are still delivered.
    #[track_caller]
    pub fn drop_incoming(&self) {
        self.cable.drop(Direction::Incoming, None);
    }

    /// Drops all outgoing packets. Incoming packets are still delivered.
    #[track_caller]
    pub fn drop_outgoing(&self) {
        self.cable.drop(Direction::Outgoing, None);
    }

    /// Drops packets between this host and `other` in both directions. Other traffic is unaffected.
    #[track_caller]
    pub fn drop_between(&self, other: &Host) {
        self.cable.drop(Direction::Incoming, Some(other.address));
        self.cable.drop(Direction::Outgoing, Some(other.address));
    }

    /// Drops incoming packets from `other` only. Packets to `other` are still delivered.
    #[track_caller]
    pub fn drop_from(&self, other: &Host) {
        self.cable.drop(Direction::Incoming, Some(other.address));
    }

    /// Returns the number of packets dropped by this host's filters since the last
    /// [`Host::clear_packet_filters`].
    #[track_caller]
    pub fn dropped_packets(&self) -> u64 {
        self.cable.dropped_packets()
    }

    /// Removes all packet filters of this host.
    #[track_caller]
    pub fn clear_packet_filters(&self) {
        self.cable.clear_packet_filters();
    }

    /// Returns the bytes (received, sent) on this host's link since the host was created.
    pub fn network_bytes(&self) -> (u64, u64) {
        self.in_network(|| {
            let table =
                fs::read_to_string("/proc/thread-self/net/dev").expect("read the network counters");
            let line = table
                .lines()
                .find_map(|line| line.trim().strip_prefix("eth0:"));
            let numbers: Vec<u64> = line
                .expect("no eth0 in the network counters")
                .split_whitespace()
                .filter_map(|word| word.parse().ok())
                .collect();
            (numbers[0], numbers[8])
        })
    }

    /// Runs `work` on a thread in this host's network namespace. The host's `/etc/hosts` does not
    /// apply there, so use IP addresses.
    pub fn in_network<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        in_network(&self.namespace, work)
    }

    /// Opens a TCP connection from this host to its own brickd.
    pub fn connect(&self, timeout: Duration) -> std::io::Result<TcpStream> {
        let to = SocketAddr::from((self.address, PORT));
        self.in_network(move || TcpStream::connect_timeout(&to, timeout))
    }

    /// Mounts the volume `source` on this host at a new mount point.
    ///
    /// `options` is a comma-separated list that is appended to the defaults (`log-file`,
    /// `log-level`).
    ///
    /// # Panics
    /// If the mount fails.
    #[track_caller]
    pub fn mount(&self, source: &str, options: &str) -> Mount {
        self.try_mount(source, options)
            .unwrap_or_else(|output| panic!("cannot mount {source}: {output}"))
    }

    /// Like [`Host::mount`], but returns the output of `mount.mortar` on failure instead of
    /// panicking.
    #[track_caller]
    pub fn try_mount(&self, source: &str, options: &str) -> Result<Mount, CommandOutput> {
        let number = {
            let mut mounts = self.mounts.lock().unwrap_or_else(PoisonError::into_inner);
            *mounts += 1;
            *mounts
        };
        let log = self.dir.join(format!("log/mount-{number}.log"));
        Mount::create(
            self,
            source,
            options,
            &self.dir.join(format!("mnt-{number}")),
            &log,
        )
    }

    /// Returns the pids of all processes on this host.
    pub fn processes(&self) -> Vec<u32> {
        processes_in(std::slice::from_ref(&self.namespace))
    }

    /// Returns the paths of the logs of this host's brickd and mounts.
    pub fn logs(&self) -> Vec<PathBuf> {
        let dir = fs::read_dir(self.dir.join("log")).expect("list the log directory");
        let mut logs: Vec<_> = dir.map(|entry| entry.expect("log entry").path()).collect();
        logs.sort();
        logs
    }

    fn lock_brickd(&self) -> MutexGuard<'_, Option<Process>> {
        self.brickd.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A bind mount that overrides one file in a single mount namespace.
struct PrivateBind {
    source: CString,
    target: CString,
    /// The mount that contains the target. It is made private first, so the bind does not
    /// propagate.
    parent: CString,
}

impl PrivateBind {
    fn new(source: &Path, target: &str, parent: &str) -> Self {
        PrivateBind {
            source: c_path(source),
            target: c_path(target),
            parent: c_path(parent),
        }
    }

    fn mount(&self) -> rustix::io::Result<()> {
        mount_change(&*self.parent, MountPropagationFlags::PRIVATE)?;
        mount_bind(&*self.source, &*self.target)
    }
}

/// Returns the mount point that contains `/etc/hosts`. A child makes that mount private in its own
/// namespace before overriding the file, so the machine's `/etc/hosts` is unaffected.
fn mount_of_etc_hosts() -> &'static str {
    static MOUNT: OnceLock<String> = OnceLock::new();
    MOUNT.get_or_init(|| {
        let mut command = Command::new("findmnt");
        command.args([
            "--noheadings",
            "--output",
            "TARGET",
            "--target",
            "/etc/hosts",
        ]);
        run(command, CLI_TIMEOUT).ok().trim().to_owned()
    })
}
