//! A mounted volume instrumented to count the requests and ordered changes that each operation
//! causes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use mortar_proto::control::{CheckAsk, CheckRequest};

use crate::cluster::{Cluster, Host, Mount, Process, VOLUME, program, wait_until};
use crate::counting_proxy::{BACKEND_PORT, CountingProxy};

/// Cache TTLs long enough that no dentry or attribute expires during a test, so that only the
/// operation's own cost is counted.
const OPTIONS: &str = "attribute-timeout=600,entry-timeout=600";
/// Idle period within which closed files are released.
const IDLE_PERIOD: Duration = Duration::from_millis(1_500);
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The requests and ordered changes caused by a workload.
///
/// A recently closed file is still registered as open. Reopening it costs a `Getattr` instead of an
/// `Open`, and saves one change and one `Release`. To keep the counts stable, `Open` counts as
/// `Getattr`, and neither open registrations nor releases count as changes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Tally {
    /// Number of requests, excluding those for the first page of a directory listing.
    pub requests: u64,
    /// Number of requests for the first page of a listing. The page is fetched again if the listing
    /// starts too long after the directory was opened.
    pub first_pages: u64,
    /// Count per operation name. Operations between replica sets have the prefix `set:`.
    pub ops: BTreeMap<String, u64>,
    /// Number of ordered changes.
    pub changes: u64,
}

impl Tally {
    /// Returns how often the operation `op` was requested.
    pub fn of(&self, op: &str) -> u64 {
        self.ops.get(op).copied().unwrap_or(0)
    }

    /// Adds `times` to the count of the operation `op`.
    pub fn add(&mut self, op: &str, times: u64) {
        if times > 0 {
            *self.ops.entry(op.to_owned()).or_default() += times;
        }
    }
}

/// A mounted single-host volume behind a counting proxy. The field order is the drop order.
pub struct CountedVolume {
    /// The volume, mounted on the host `client`.
    pub mount: Mount,
    /// The proxy that records requests to brickd.
    pub counter: CountingProxy,
    /// Number of ordered changes when the volume was last idle.
    last_idle_count: Cell<u64>,
    sets: usize,
    options: &'static str,
    _brickd: Process,
    cluster: Cluster,
}

impl CountedVolume {
    /// Creates and mounts a volume of `sets` single-brick replica sets on one host.
    ///
    /// # Panics
    /// If the volume cannot be started or mounted.
    pub fn new(sets: usize) -> Self {
        Self::with_options(sets, OPTIONS)
    }

    /// Like [`CountedVolume::new`], with these mount options instead of long timeouts.
    ///
    /// # Panics
    /// If the volume cannot be started or mounted.
    pub fn with_options(sets: usize, options: &'static str) -> Self {
        let cluster = Cluster::new(&["gfs01", "client"]);
        let host = cluster.host("gfs01");
        let counter = CountingProxy::start(host);
        let mut command = host.command(program("brickd"));
        command
            .args(["--listen", &format!("{}:{BACKEND_PORT}", host.address)])
            .args(["--advertise", "gfs01:24017"]);
        let brickd = Process::start(command, &host.log());
        wait_until(START_TIMEOUT, "brickd listens on its admin socket", || {
            std::os::unix::net::UnixStream::connect(host.socket()).is_ok()
        });
        let bricks = (0..sets).map(|set| host.brick_spec(&brick(set)));
        let bricks = bricks.collect::<Vec<_>>().join(" ");
        host.mortar(&format!("volume create {VOLUME} {bricks} force"))
            .ok();
        host.mortar(&format!("volume start {VOLUME}")).ok();
        let mount = cluster.mount("client", "gfs01:/v01", options);
        CountedVolume {
            mount,
            counter,
            last_idle_count: Cell::default(),
            sets,
            options,
            _brickd: brickd,
            cluster,
        }
    }

    /// Remounts the volume, so that the kernel's caches are cold.
    #[must_use]
    pub fn remount(self) -> Self {
        let old = self.mount.path().display().to_string();
        self.mount.unmount();
        // The session ends after the unmount, and only a sole client prefetches on opendir.
        let host = self.cluster.host("gfs01");
        wait_until(IDLE_TIMEOUT, "the old mount's session has ended", || {
            let bricks = host.brick_states(VOLUME).expect("read the brick states");
            let mut clients = bricks.iter().flat_map(|brick| &brick.clients);
            clients.all(|client| client.mount_point != old)
        });
        let mount = self.cluster.mount("client", "gfs01:/v01", self.options);
        CountedVolume { mount, ..self }
    }

    /// Asserts that `work` causes exactly the requests `expected`. `what` labels a failure.
    #[track_caller]
    pub fn assert_requests(&self, what: &str, expected: &[&str], work: impl FnOnce()) {
        let requests = self.counter.during(work);
        assert_eq!(requests, expected, "requests for: {what}");
    }

    /// Returns the requests and the number of ordered changes that `work` causes. The changes
    /// include the release of its files.
    pub fn cost(&self, work: impl FnOnce()) -> (Vec<String>, u64) {
        let last = self.last_idle_count.get();
        let before = match last == self.ordered() {
            true => last,
            false => self.ordered_when_idle(),
        };
        self.counter.take();
        work();
        let mut requests = self.counter.take();
        let changes = self.ordered_when_idle() - before;
        let barriers = barriers_of(&requests) + barriers_of(&self.counter.take());
        requests.retain(|ops| !is_release(ops));
        (requests, changes - barriers)
    }

    /// Returns aggregate request and change counts for `work`. Use this for applications, whose
    /// request order is not deterministic.
    pub fn tally(&self, work: impl FnOnce()) -> Tally {
        let before = self.ordered_when_idle();
        self.counter.take();
        work();
        let changes = self.ordered_when_idle() - before;
        let mut requests = self.counter.take();
        let all = requests.iter().flat_map(|ops| ops.split('+'));
        let registrations = all.filter(|op| matches!(*op, "Open" | "Release")).count() as u64;
        let barriers = barriers_of(&requests);
        requests.retain(|ops| !is_release(ops));
        let all = requests.len();
        requests.retain(|ops| ops != "Getattr+Readdir");
        let mut tally = Tally {
            requests: requests.len() as u64,
            first_pages: (all - requests.len()) as u64,
            changes: changes - registrations - barriers,
            ..Tally::default()
        };
        for request in requests {
            let (by, ops) = match request.strip_prefix("set:") {
                Some(ops) => ("set:", ops),
                None => ("", &request[..]),
            };
            for op in ops.split('+').filter(|op| *op != "Release") {
                let op = if op == "Open" { "Getattr" } else { op };
                tally.add(&format!("{by}{op}"), 1);
            }
        }
        tally
    }

    /// Returns the client host.
    pub fn client(&self) -> &Host {
        self.cluster.host("client")
    }

    /// Returns the host of the bricks.
    pub fn server(&self) -> &Host {
        self.cluster.host("gfs01")
    }

    /// Creates a top-level directory and returns its path. If the volume has several replica sets,
    /// the directory is in a different set than the root.
    ///
    /// # Panics
    /// If the directory cannot be created.
    pub fn create_top_level_dir(&self) -> PathBuf {
        let root_brick = self.cluster.host("gfs01").brick(&brick(0));
        let is_in_other_set = |name: &String| {
            std::fs::create_dir(self.mount.join(name)).expect("create the directory");
            self.sets == 1 || !root_brick.join(name).exists()
        };
        let mut names = (0..).map(|number| format!("folder{number}"));
        let name = names
            .find(is_in_other_set)
            .expect("the name sequence is infinite");
        self.mount.join(name)
    }

    /// Waits until the volume is idle, and returns the total number of ordered changes.
    fn ordered_when_idle(&self) -> u64 {
        let (mut ordered, mut since) = (self.ordered(), Instant::now());
        wait_until(IDLE_TIMEOUT, "the volume is idle", || {
            let now = self.ordered();
            if now != ordered {
                (ordered, since) = (now, Instant::now());
            }
            since.elapsed() > IDLE_PERIOD
        });
        self.last_idle_count.set(ordered);
        ordered
    }

    /// Returns the total number of changes ordered by all bricks.
    fn ordered(&self) -> u64 {
        let host = self.cluster.host("gfs01");
        let view = host.view().expect("read the registry view");
        let bricks = &view.volumes[VOLUME].bricks;
        let progress_request = |brick| CheckRequest {
            volume: VOLUME.to_owned(),
            brick,
            ask: CheckAsk::CheckProgress.into(),
            ..CheckRequest::default()
        };
        let pages = bricks
            .iter()
            .map(|brick| host.check(progress_request(brick.id)));
        pages.map(|page| page.ordered).sum()
    }
}

/// Returns the brick path of replica set `set`, relative to the host's directory.
fn brick(set: usize) -> String {
    format!("brick{set}")
}

fn is_release(request: &str) -> bool {
    request.split('+').all(|op| op == "Release")
}

/// Each batch of releases ends with an empty change. Their number depends on timing, so no count includes them.
fn barriers_of(requests: &[String]) -> u64 {
    requests.iter().filter(|it| is_release(it)).count() as u64
}
