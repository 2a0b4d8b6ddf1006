//! Tests the guarantee that three voters never have a split-brain, whichever links are cut.
//!
//! Three peers have six one-way links, so there are 63 partition shapes. In each, a client on every
//! peer keeps taking tickets ([`Tickets`]). Afterwards no ticket may have been issued twice or be
//! missing, and both bricks must be identical.
//!
//! Each run tries a random quarter of the shapes and prints its seed; `MORTAR_TEST_SEED=N` repeats
//! the selection. `MORTAR_TEST_SCALE=full` tries all shapes.

use std::fs;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tests::cluster::{Cluster, Host, Mount, VOLUME, assert_bricks_equal, wait_until};
use tests::simulator::Random;
use tests::tickets::Tickets;
use tests::{report, scale};

const PEERS: [&str; 3] = ["gfs01", "gfs02", "gfs03"];
/// The one-way links as (from, to) indices into [primary, backup, witness]. Bit N of a shape cuts
/// link N.
const LINKS: [(usize, usize); 6] = [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)];
const ALL_CUT: u32 = (1 << LINKS.len()) - 1;
/// Number of shapes that an ordinary run tries, in addition to the one that cuts every link.
const SAMPLED_SHAPES: usize = 5;
/// Number of clusters that run in parallel. Each spends most of its time waiting for timeouts.
const CLUSTERS: usize = 2;
/// `network.ping-timeout` in seconds.
const PING_TIMEOUT: u64 = 2;
/// Duration of a partition: long enough for any failover to complete, with a margin.
const PARTITION_DURATION: Duration = Duration::from_millis(4_500);
const PARTITION_DURATION_FULL: Duration = Duration::from_secs(12);
/// Every earlier lease has expired after this time, so an isolated peer no longer serves.
const LEASE_EXPIRED_AFTER: Duration = Duration::from_millis(2_500);
const TOOK_EFFECT_WITHIN: Duration = Duration::from_secs(10);

struct Rig {
    cluster: Cluster,
    mounts: Vec<Mount>,
}

impl Rig {
    fn new() -> Self {
        let cluster = Cluster::three_peers();
        let set = format!("volume set {VOLUME} network.ping-timeout {PING_TIMEOUT}");
        cluster.mortar("gfs01", &set).ok();
        // Bricks read this option only at startup.
        cluster
            .mortar("gfs01", &format!("volume stop {VOLUME}"))
            .ok();
        cluster
            .mortar("gfs01", &format!("volume start {VOLUME}"))
            .ok();
        cluster.wait_in_sync(VOLUME);
        let mounts = PEERS.iter();
        let mounts = mounts
            .map(|peer| cluster.mount(peer, "gfs01,gfs02,gfs03:/v01", ""))
            .collect();
        Rig { cluster, mounts }
    }

    /// Returns the peers by their current role: primary, backup, witness.
    fn hosts_by_role(&self) -> [&Host; 3] {
        [
            self.cluster.primary(VOLUME),
            self.cluster.backup(VOLUME),
            self.cluster.host("gfs03"),
        ]
    }

    /// Applies the partition `shape`, holds it, removes it, and asserts consistency. Returns the
    /// number of tickets issued during the partition after all earlier leases had expired.
    fn try_shape(&self, shape: u32) -> u64 {
        let name = format!("shape-{shape:02}");
        fs::create_dir(self.mounts[0].join(&name)).unwrap();
        let parts = self.hosts_by_role();
        let tickets = Tickets::new(&name, PEERS.len());
        let late = std::thread::scope(|scope| {
            for (client, mount) in self.mounts.iter().enumerate() {
                let tickets = &tickets;
                scope.spawn(move || tickets.run_client(client, mount.path()));
            }
            let late = self.hold_partition(shape, parts, &tickets);
            tickets.stop();
            late
        });
        let what = || {
            format!(
                "{} ({parts:?})",
                describe(shape),
                parts = parts.map(|p| &p.name)
            )
        };
        let violations = tickets.violations(self.mounts[0].path());
        assert!(violations.is_empty(), "{}: {violations:#?}", what());
        if shape == ALL_CUT {
            assert_eq!(late, 0, "a fully isolated peer acknowledged a change");
        }
        self.cluster.wait_healed(VOLUME);
        assert_bricks_equal(&self.cluster.brick("gfs01"), &self.cluster.brick("gfs02"));
        self.cluster.assert_volume_check_clean(VOLUME);
        late
    }

    fn hold_partition(&self, shape: u32, parts: [&Host; 3], tickets: &Tickets) -> u64 {
        tickets.wait_for_all();
        for (_, (from, to)) in cut_links(shape) {
            parts[to].drop_from(parts[from]);
        }
        // The partition must end on time: a client that is unreachable for 8 s is evicted and may
        // get EIO.
        let end = Instant::now() + scale::pick(PARTITION_DURATION, PARTITION_DURATION_FULL);
        std::thread::sleep(LEASE_EXPIRED_AFTER);
        let before = tickets.issued();
        for (_, (from, to)) in cut_links(shape) {
            let what = format!(
                "{}: peer {to} has dropped packets from peer {from}",
                describe(shape)
            );
            wait_until(TOOK_EFFECT_WITHIN, &what, || {
                parts[to].dropped_packets() > 0
            });
        }
        std::thread::sleep(end.saturating_duration_since(Instant::now()));
        let late = tickets.issued() - before;
        parts.iter().for_each(|host| host.clear_packet_filters());
        tickets.wait_for_all();
        late
    }
}

fn cut_links(shape: u32) -> impl Iterator<Item = (usize, (usize, usize))> {
    LINKS
        .into_iter()
        .enumerate()
        .filter(move |(bit, _)| shape & 1 << bit != 0)
}

fn describe(shape: u32) -> String {
    const PARTS: [&str; 3] = ["primary", "backup", "witness"];
    let links = cut_links(shape).map(|(_, (from, to))| format!("{}->{}", PARTS[from], PARTS[to]));
    links.collect::<Vec<_>>().join(" ")
}

#[test(busy, long)]
fn no_partition_of_three_peers_causes_a_split_brain() {
    let mut random = Random::of_this_run();
    let mut shapes: Vec<u32> = (1..ALL_CUT).collect();
    while shapes.len() > scale::pick(SAMPLED_SHAPES, ALL_CUT as usize) {
        shapes.swap_remove(random.below(shapes.len()));
    }
    shapes.push(ALL_CUT);
    let tried = shapes.len();
    let shapes = Mutex::new(shapes);
    let kept_serving = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..CLUSTERS {
            scope.spawn(|| {
                let rig = Rig::new();
                loop {
                    let Some(shape) = shapes.lock().unwrap().pop() else {
                        return;
                    };
                    if rig.try_shape(shape) > 0 {
                        kept_serving.lock().unwrap().push(shape);
                    }
                }
            });
        }
    });
    let kept_serving = kept_serving.into_inner().unwrap().len();
    report::measurement(&format!(
        "{tried} partitions of three peers: one side kept serving in {kept_serving} of them, two \
         sides in none"
    ));
    assert!(
        kept_serving > 0,
        "no side ever kept serving: nothing was tested"
    );
}
