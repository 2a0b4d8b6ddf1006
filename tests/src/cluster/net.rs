//! Network namespaces and the virtual switch that connects them.
//!
//! The switch is a bridge in its own namespace, so no part of a cluster is in the machine's
//! network. Addresses cannot collide, the machine's firewall does not see the traffic, and deleting
//! the namespaces removes everything.

use std::ffi::{CString, OsStr};
use std::fs;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::fs::{Mode, OFlags, open};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::process::run;

/// The directory where `ip netns` keeps its namespaces.
pub(super) const NAMESPACES: &str = "/run/netns";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// A network namespace that can be connected to the switch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NetNamespace {
    /// A namespace created by `ip netns`, by name.
    Named(String),
    /// The namespace of the process with this pid, such as a container's init process.
    Process(u32),
}

/// The bridge that connects a cluster's hosts.
pub(super) struct Switch {
    namespace: String,
    subnet: [u8; 3],
    cables: AtomicU32,
}

/// A veth pair that links a network namespace to the switch.
#[derive(Clone, Debug)]
pub struct Cable {
    /// The IP address of the end opposite the switch.
    pub address: Ipv4Addr,
    switch: NetNamespace,
    port: String,
}

/// A traffic direction, from the host's point of view.
#[derive(Clone, Copy, Debug)]
pub(super) enum Direction {
    Incoming,
    Outgoing,
}

impl Direction {
    const BOTH: [Direction; 2] = [Direction::Incoming, Direction::Outgoing];

    /// Returns the tc hook on the switch port that traffic in this direction passes.
    fn hook(self) -> &'static str {
        match self {
            Direction::Incoming => "egress",
            Direction::Outgoing => "ingress",
        }
    }

    /// Returns the IP header field that holds the remote host's address.
    fn peer_field(self) -> &'static str {
        match self {
            Direction::Incoming => "src",
            Direction::Outgoing => "dst",
        }
    }
}

impl Switch {
    /// Creates a switch with a random /24 subnet of 10.0.0.0/8.
    pub(super) fn new(id: &str) -> Self {
        let namespace = format!("{id}-switch");
        add_namespace(&namespace);
        let commands = "link add bridge type bridge\nlink set bridge up\nlink set lo up";
        batch("ip", &NetNamespace::Named(namespace.clone()), commands);
        let subnet = [10, rand::random(), rand::random()];
        Switch {
            namespace,
            subnet,
            cables: AtomicU32::new(0),
        }
    }

    /// Links `netns` to the switch with a veth pair, which appears there as `eth0` with a new
    /// address.
    pub(super) fn plug(&self, netns: &NetNamespace) -> Cable {
        let number = 1 + self.cables.fetch_add(1, Ordering::Relaxed);
        let host_part = 10 + u8::try_from(number).expect("too many hosts for one subnet");
        let [a, b, c] = self.subnet;
        let address = Ipv4Addr::new(a, b, c, host_part);
        let port = format!("port{number}");
        let switch = NetNamespace::Named(self.namespace.clone());
        let peer = match netns {
            NetNamespace::Named(name) => name.clone(),
            NetNamespace::Process(pid) => pid.to_string(),
        };
        let at_switch = format!(
            "link add {port} type veth peer name eth0 netns {peer}\n\
             link set {port} master bridge up"
        );
        batch("ip", &switch, &at_switch);
        batch("tc", &switch, &format!("qdisc add dev {port} clsact"));
        let at_host = format!("addr add {address}/24 dev eth0\nlink set lo up\nlink set eth0 up");
        batch("ip", netns, &at_host);
        Cable {
            address,
            switch,
            port,
        }
    }
}

impl Cable {
    /// Takes the link down. Packets are lost silently.
    pub fn cut(&self) {
        batch("ip", &self.switch, &format!("link set {} down", self.port));
    }

    /// Brings the link back up.
    pub fn restore(&self) {
        batch("ip", &self.switch, &format!("link set {} up", self.port));
    }

    /// Silently drops IP packets in one direction: those to or from `peer`, or all if it is `None`.
    ///
    /// The filter is on the switch, so the sender's kernel sees no error. Some kernels lack tc's
    /// drop action, so the filter redirects to the switch's loopback device, which discards foreign
    /// packets.
    #[track_caller]
    pub(super) fn drop(&self, direction: Direction, peer: Option<Ipv4Addr>) {
        let field = direction.peer_field();
        let peers = peer.map_or("0.0.0.0/0".to_owned(), |peer| format!("{peer}/32"));
        let rule = format!(
            "protocol ip u32 match ip {field} {peers} action mirred egress redirect dev lo"
        );
        self.filter("add", &[direction], &rule);
    }

    /// Returns the number of packets that the current filters have dropped.
    #[track_caller]
    pub(super) fn dropped_packets(&self) -> u64 {
        // "Sent 30 bytes 1 pkt (dropped 0, ..."
        let packets = |line: &str| {
            let mut args = line.trim().strip_prefix("Sent ")?.split_whitespace();
            args.nth(2)?.parse::<u64>().ok()
        };
        let listing = self.filter("show", &Direction::BOTH, "");
        listing.lines().filter_map(packets).sum()
    }

    /// Removes all packet filters from the link.
    #[track_caller]
    pub(super) fn clear_packet_filters(&self) {
        self.filter("del", &Direction::BOTH, "");
    }

    #[track_caller]
    fn filter(&self, verb: &str, directions: &[Direction], rule: &str) -> String {
        let command =
            |way: &Direction| format!("filter {verb} dev {} {} {rule}\n", self.port, way.hook());
        batch(
            "tc",
            &self.switch,
            &directions.iter().map(command).collect::<String>(),
        )
    }
}

pub(super) fn add_namespace(name: &str) {
    ip(&format!("netns add {name}"));
}

/// Runs `ip` with `args`, split at whitespace, and asserts that it succeeds.
#[track_caller]
pub(super) fn ip(args: &str) {
    let mut command = Command::new("ip");
    command.args(args.split_whitespace());
    run(command, COMMAND_TIMEOUT).ok();
}

/// Runs a batch of `ip` or `tc` commands, one per line, in the namespace `netns`, and returns the
/// output. Avoids their `-netns` option, which remounts /sys and can take a second on a busy
/// machine.
#[track_caller]
fn batch(program: &str, netns: &NetNamespace, commands: &str) -> String {
    let file = tempfile::NamedTempFile::new().expect("create a temporary file");
    fs::write(&file, commands).expect("write the batch file");
    let mut command = command_in(netns, program);
    command.args(["-statistics", "-batch"]).arg(file.path());
    let output = run(command, COMMAND_TIMEOUT);
    assert!(output.status.success(), "{commands}: {output}");
    output.stdout
}

/// Returns a command that runs `program` in the network namespace `netns`.
pub(super) fn command_in(netns: &NetNamespace, program: impl AsRef<OsStr>) -> Command {
    let file = c_path(network_file(netns));
    let enter = move || {
        let network = open(&*file, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
        Ok(move_into_link_name_space(
            network.as_fd(),
            Some(LinkNameSpaceType::Network),
        )?)
    };
    let mut command = Command::new(program);
    // SAFETY: between fork and exec the closure only makes system calls and does not allocate.
    unsafe { command.pre_exec(enter) };
    command
}

/// Converts a path to a C string in advance, because allocation is not allowed between fork and
/// exec.
pub(super) fn c_path(path: impl AsRef<Path>) -> CString {
    CString::new(path.as_ref().as_os_str().as_bytes()).expect("path contains NUL")
}

fn network_file(netns: &NetNamespace) -> PathBuf {
    match netns {
        NetNamespace::Named(name) => PathBuf::from(NAMESPACES).join(name),
        NetNamespace::Process(pid) => PathBuf::from(format!("/proc/{pid}/ns/net")),
    }
}

/// Runs `work` on a thread in the network namespace `namespace`.
pub(super) fn in_network<T: Send>(namespace: &str, work: impl FnOnce() -> T + Send) -> T {
    let file = network_file(&NetNamespace::Named(namespace.to_owned()));
    std::thread::scope(|scope| {
        let thread = scope.spawn(move || {
            let network =
                fs::File::open(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
            move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))
                .unwrap_or_else(|error| panic!("cannot enter {}: {error}", file.display()));
            work()
        });
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Returns the pids of all processes in any of the network namespaces `namespaces`.
pub(super) fn processes_in(namespaces: &[String]) -> Vec<u32> {
    let inodes: Vec<u64> = namespaces
        .iter()
        .filter_map(|name| fs::metadata(PathBuf::from(NAMESPACES).join(name)).ok())
        .map(|file| file.ino())
        .collect();
    all_processes()
        .filter(|pid| {
            fs::metadata(format!("/proc/{pid}/ns/net"))
                .is_ok_and(|network| inodes.contains(&network.ino()))
        })
        .collect()
}

/// Returns the pids of all processes on the machine.
pub(super) fn all_processes() -> impl Iterator<Item = u32> {
    fs::read_dir("/proc")
        .expect("/proc")
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
}
