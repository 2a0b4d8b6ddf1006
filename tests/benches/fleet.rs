//! The cost of many clients, and the duration of a failover among them.
//!
//! `cargo bench -p tests --bench fleet -- [--busy] [CLIENTS...]` prints one row for each number of clients; the
//! default is 0, 100 and 1,000. Two hosts store 20 replica sets, and a third is the witness. Each client
//! is a process with a session in every set. One in ten is a FUSE mount, and the others run the client
//! library without a kernel. With `--busy`, all run the library, and each stats a file in every set every 5 s.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mortar_client::lease::KernelTask;
use mortar_client::router::Router;
use mortar_client::session::{
    Caching, Call, CallbackHandler, Idempotency, IncarnationNumber, MountInfo,
};
use mortar_client::view::{self, ViewWatch};
use mortar_common::Gfid;
use mortar_common::placement::SetIndex;
use mortar_proto::data::{Caller, Op, ReadDir, StatFsOp, op, result};
use rustix::fs::{XattrFlags, setxattr};
use rustix::process::setpriority_process;
use tests::cluster::{Cluster, Host, Mount, PORT, VOLUME, wait_until};

const PEERS: [&str; 3] = ["gfs01", "gfs02", "gfs03"];
const SETS: usize = 20;
const CLIENTS_PER_MOUNT: usize = 10;
/// Number of files written in the failover. Every replica set stores some.
const FILES: usize = 200;
/// Clients start in groups of this size, and only while the hosts have room for their connections.
const GROUP: usize = 20;
const BUSY_CONNECTIONS_MAX: usize = 2_000;
/// Real clients have CPUs of their own. These would take two thirds of the CPU time in a failover.
const CLIENT_NICE: i32 = 19;
const SAMPLE_TIME: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(180);
/// First argument of a client process.
const CLIENT_ARG: &str = "client";
const BUSY_ARG: &str = "--busy";
const BUSY_INTERVAL: Duration = Duration::from_secs(5);

fn is_busy() -> bool {
    std::env::args().any(|it| it == BUSY_ARG)
}

/// A client without a kernel has no files and no caches.
struct NoKernel;

impl CallbackHandler for NoKernel {
    fn flush_closes(&self) {}
    fn session_with(&self, _: SetIndex) -> Option<u64> {
        None
    }
    fn invalidate(&self, _: &KernelTask) {}
    fn flush(&self, _: Gfid) {}
    fn return_delegations(&self) {}
}

/// Opens a session with every set. Then uses one set for each line of input, and exits at its end.
fn run_client() {
    let hosts = PEERS.map(|name| view::Host {
        name: name.to_owned(),
        port: PORT,
    });
    let view =
        ViewWatch::start(VOLUME, hosts.to_vec(), Default::default()).expect("watch the registry");
    view.wait_first(TIMEOUT).expect("read the registry");
    let info = MountInfo {
        lineage: Default::default(),
        host: "clients".to_owned(),
        mount_point: String::new(),
        io_timeout: Some(TIMEOUT),
        open_table: Arc::default(),
        latencies: Arc::default(),
        caching: Caching::Leases,
        zone: None,
    };
    let router = Router::open(Arc::new(view), info).expect("open the volume");
    let run = |set, op| {
        let session = router.session_with(set).expect("open a session");
        let call = Call::new(
            Caller::default(),
            vec![Op { op: Some(op) }],
            Idempotency::Read,
        );
        let reply = session.call(call).and_then(|mut it| it.take(0));
        (
            reply.expect("send a request").ok,
            session.incarnation_number(),
        )
    };
    let statfs = |set| run(set, op::Op::Statfs(StatFsOp::default())).1;
    let files = is_busy().then(|| {
        let root = op::Op::Readdir(ReadDir::first(Gfid::ROOT));
        let Some(result::Ok::Readdir(page)) = run(router.home_of(Gfid::ROOT), root).0 else {
            panic!("the root has no listing");
        };
        let all = page.entries.iter().flat_map(|it| it.gfid);
        BTreeMap::from_iter(all.map(|it| (router.home_of(it), it)))
    });
    let sets = router.sets();
    for set in &sets {
        let session = router.session_with(*set).expect("open a session");
        session.set_callback_handler(NoKernel);
    }
    let opened: Vec<IncarnationNumber> = sets.iter().copied().map(statfs).collect();
    println!("ok");
    std::thread::scope(|scope| {
        if let Some(files) = &files {
            assert_eq!(files.len(), SETS, "a replica set has no file");
            scope.spawn(|| {
                loop {
                    std::thread::sleep(BUSY_INTERVAL);
                    for (set, file) in files.iter() {
                        run(*set, op::Op::getattr(*file));
                    }
                }
            });
        }
        for _ in std::io::stdin().lines() {
            let at = std::process::id() as usize % sets.len();
            assert_eq!(statfs(sets[at]), opened[at], "the session was lost");
            println!("ok");
        }
        std::process::exit(0)
    })
}

/// A client process. It exits when this is dropped.
struct LibraryClient {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl LibraryClient {
    fn start(host: &Host) -> Self {
        let mut command = host.command(std::env::current_exe().expect("locate this executable"));
        command.arg(CLIENT_ARG).args(is_busy().then_some(BUSY_ARG));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("start a client");
        let output = BufReader::new(child.stdout.take().expect("the output is a pipe"));
        LibraryClient { child, output }
    }

    fn expect_ok(&mut self) {
        let mut line = String::new();
        self.output.read_line(&mut line).expect("read the reply");
        assert_eq!(line, "ok\n", "a client has failed");
    }

    fn assert_session_kept(&mut self) {
        let input = self.child.stdin.as_mut().expect("the input is a pipe");
        writeln!(input).expect("write to the client");
        self.expect_ok();
    }
}

impl Drop for LibraryClient {
    fn drop(&mut self) {
        // Closes the input first.
        let _ = self.child.wait();
    }
}

struct Fleet<'a> {
    cluster: &'a Cluster,
    libraries: Vec<LibraryClient>,
    mounts: Vec<Mount>,
}

impl Fleet<'_> {
    fn len(&self) -> usize {
        self.libraries.len() + self.mounts.len()
    }

    /// Waits until each host has at most `extra` connections beyond one per idle client.
    fn wait_for_connections(&self, extra: usize) {
        if is_busy() {
            return std::thread::sleep(Duration::from_secs(if extra == 0 { 20 } else { 2 }));
        }
        let clients = self.cluster.host("clients");
        let count = |peer: &&str| clients.connections_with(self.cluster.host(peer));
        wait_until(TIMEOUT, "unused connections are closed", || {
            std::thread::sleep(Duration::from_millis(200));
            PEERS[..2].iter().all(|it| count(it) <= self.len() + extra)
        });
    }

    fn grow_to(&mut self, clients: usize) {
        let host = self.cluster.host("clients");
        // The clients inherit this thread's priority.
        setpriority_process(None, CLIENT_NICE).expect("lower the priority");
        while self.len() < clients {
            self.cluster.reset_watchdog();
            self.wait_for_connections(BUSY_CONNECTIONS_MAX);
            let started = self.libraries.len();
            for number in self.len()..clients.min(self.len() + GROUP) {
                if number % CLIENTS_PER_MOUNT == 0 && !is_busy() {
                    let mount = host.mount("gfs01,gfs02:/v01", "");
                    rustix::fs::statvfs(mount.path()).expect("statfs");
                    self.mounts.push(mount);
                } else {
                    self.libraries.push(LibraryClient::start(host));
                }
            }
            let new = self.libraries[started..].iter_mut();
            new.for_each(LibraryClient::expect_ok);
        }
        setpriority_process(None, 0).expect("restore the priority");
        self.wait_for_connections(0);
    }

    /// Returns the columns for the brickd that uses the most of each resource.
    fn usage(&self) -> String {
        let sample = || PEERS.map(|it| self.cluster.host(it).brickd_usage());
        let before = sample();
        std::thread::sleep(SAMPLE_TIME);
        let after = sample();
        let cpu = before
            .iter()
            .zip(&after)
            .map(|(old, new)| new.cpu - old.cpu);
        format!(
            "{:>8.1}{:>9}{:>7}",
            100.0 * cpu.max().unwrap_or_default().div_duration_f64(SAMPLE_TIME),
            after.iter().map(|it| it.threads).max().unwrap_or(0),
            after.iter().map(|it| it.resident_bytes).max().unwrap_or(0) / 1_000_000,
        )
    }

    /// Kills a host, and returns the columns for the time until one more mount has written to every
    /// replica set, and for the most threads of the other host afterwards.
    fn fail_over(&mut self) -> String {
        let mount = self.cluster.mount("client", "gfs02:/v01", "");
        let dir = mount.join(mortar_common::ids::random_id().to_string());
        fs::create_dir(&dir).expect("create a directory");
        let files = create_in_every_set(&dir);
        let killed = Instant::now();
        self.cluster.host("gfs01").kill_brickd();
        for file in files {
            file.write_all_at(b"x", 0).expect("write");
        }
        let duration = killed.elapsed();
        // Sessions that the new primaries do not hear from expire meanwhile.
        let (survivor, mut threads) = (self.cluster.host("gfs02"), 0);
        while killed.elapsed() < duration + SAMPLE_TIME {
            threads = threads.max(survivor.brickd_usage().threads);
            std::thread::sleep(Duration::from_millis(200));
        }
        let log = fs::read_to_string(survivor.log()).expect("read the log");
        assert!(!log.contains("overloaded"), "a connection was refused");
        let libraries = self.libraries.iter_mut();
        libraries.for_each(LibraryClient::assert_session_kept);
        mount.unmount();
        format!("{:>13}{threads:>15}", duration.as_millis())
    }

    /// Restarts the killed host, and waits until it has its primaries again.
    fn fail_back(&self) {
        self.cluster.host("gfs01").start_brickd();
        wait_until(TIMEOUT, "the primaries have returned", || {
            std::thread::sleep(Duration::from_secs(1));
            let sets = self.cluster.volume(VOLUME).sets.into_iter();
            let returned =
                sets.filter(|set| set.epoch.iter().any(|it| it.primary == set.bricks[0]));
            returned.count() == SETS / 2
        });
    }
}

fn create_in_every_set(dir: &Path) -> Vec<File> {
    setxattr(dir, "user.mortar.placement", b"spread", XattrFlags::empty()).expect("setxattr");
    let create = |number: usize| File::create(dir.join(number.to_string())).expect("create");
    (0..FILES).map(create).collect()
}

fn main() {
    if std::env::args().nth(1).as_deref() == Some(CLIENT_ARG) {
        return run_client();
    }
    let mut sizes = Vec::from_iter(std::env::args().filter_map(|it| it.parse::<usize>().ok()));
    if sizes.is_empty() {
        sizes = vec![0, 100, 1_000];
    }
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client", "clients"]);
    cluster.bootstrap_sets(&PEERS, 2, SETS);
    let option = "volume set v01 cluster.failback-delay 5";
    cluster.mortar("gfs01", option).ok();
    let mount = cluster.mount("client", "gfs02:/v01", "");
    drop(create_in_every_set(mount.path()));
    mount.unmount();
    let mut fleet = Fleet {
        cluster: &cluster,
        libraries: Vec::new(),
        mounts: Vec::new(),
    };
    println!(" clients   CPU %  threads     MB  failover ms  threads after");
    for clients in sizes {
        fleet.grow_to(clients);
        let (usage, failover) = (fleet.usage(), fleet.fail_over());
        println!("{clients:>8}{usage}{failover}");
        fleet.fail_back();
    }
}
