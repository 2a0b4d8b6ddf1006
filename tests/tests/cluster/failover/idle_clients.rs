//! An idle mount costs a host one connection and no thread, yet keeps its session and stays coherent.
//! A peer that shares no replica set with it costs neither.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, XattrFlags, flock, setxattr};
use rustix::io::Errno;
use tests::client_processes::{count_threads, has_thread};
use tests::cluster::{Cluster, Host, Process, VOLUME, wait_until};

const PEERS: [&str; 3] = ["gfs01", "gfs02", "gfs03"];
const SETS: usize = 4;
/// Enough for every replica set to store one.
const FILES: usize = 40;
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

fn wait_until_idle(client: &Host, peers: &[&Host]) {
    wait_until(IDLE_TIMEOUT, "one connection per host remains", || {
        peers.iter().all(|it| client.connections_with(it) == 1)
    });
}

#[test]
fn a_host_watches_only_the_peers_that_share_a_replica_set() {
    let cluster = Cluster::three_peers_and(2, &[]);
    let watches = |host: &str, peer: &str| {
        let pid = cluster.host(host).brickd_pid().unwrap();
        has_thread(pid, &format!("watch-{peer}"))
    };
    wait_until(IDLE_TIMEOUT, "the replicas' hosts watch each other", || {
        watches("gfs01", "gfs02") && watches("gfs02", "gfs01")
    });
    assert!(!watches("gfs01", "gfs03") && !watches("gfs03", ""));
}

#[test]
fn an_idle_host_of_a_large_pool_is_connected_to_few_peers() {
    let names = Vec::from_iter((1..=12).map(|it| format!("gfs{it:02}")));
    let names = Vec::from_iter(names.iter().map(String::as_str));
    let cluster = Cluster::new(&names);
    cluster.form_pool(&names);
    // The last ones have no vote.
    let (last, others) = (cluster.host(names[11]), &names[5..11]);
    last.mortar("status").ok();
    wait_until(IDLE_TIMEOUT, "most connections are closed", || {
        let is_connected = |it: &&&str| last.connections_with(cluster.host(it)) > 0;
        others.iter().filter(is_connected).count() <= 1
    });
}

fn write_to_every_set(directory: &Path) -> Vec<PathBuf> {
    setxattr(
        directory,
        "user.mortar.placement",
        b"spread",
        XattrFlags::empty(),
    )
    .unwrap();
    let paths = Vec::from_iter((0..FILES).map(|it| directory.join(it.to_string())));
    paths.iter().for_each(|it| fs::write(it, "x").unwrap());
    paths
}

#[test]
fn a_quiet_connection_holds_no_thread() {
    let cluster = Cluster::new(&["gfs01", "client"]);
    cluster.bootstrap_sets(&["gfs01"], 1, SETS);
    let [server, client] = ["gfs01", "client"].map(|it| cluster.host(it));
    let (mount, pid) = (client.mount("gfs01:/v01", ""), server.brickd_pid().unwrap());
    for _ in 0..2 {
        write_to_every_set(mount.path());
        wait_until(IDLE_TIMEOUT, "the connections are parked", || {
            count_threads(pid, "data") < SETS && client.connections_with(server) > SETS
        });
    }
}

#[test(also(Secured))]
fn the_sporadic_sessions_of_a_crowded_host_share_a_connection() {
    let cluster = Cluster::new(&["gfs01", "client"]);
    cluster.bootstrap_sets(&["gfs01"], 1, SETS);
    let [server, client] = ["gfs01", "client"].map(|it| cluster.host(it));
    server.stop_brickd();
    let mut crowded = server.brickd_command();
    crowded.env("MORTAR_CROWD_SESSIONS", "0");
    let _brickd = Process::start(crowded, &server.log());
    wait_until(IDLE_TIMEOUT, "brickd has started", || {
        server.mortar("volume list").status.success()
    });
    let mount = client.mount("gfs01:/v01", "");
    let paths = write_to_every_set(mount.path());
    let mut next = paths.iter().cycle();
    // The other connection carries the heartbeats.
    wait_until(IDLE_TIMEOUT, "two connections remain", || {
        assert_eq!(fs::metadata(next.next().unwrap()).unwrap().len(), 1);
        std::thread::sleep(Duration::from_millis(400));
        client.connections_with(server) == 2
    });
}

#[test(guarantee, long)]
fn idle_mount_holds_one_connection_per_host_and_keeps_its_locks_in_a_failover() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "idle", "client"]);
    cluster.bootstrap_sets(&PEERS, 2, SETS);
    let [one, two, idle] = ["gfs01", "gfs02", "idle"].map(|it| cluster.host(it));
    let mount = idle.mount("gfs02:/v01", "");
    fs::create_dir(mount.join("dir")).unwrap();
    let placement = "user.mortar.placement";
    setxattr(mount.join("dir"), placement, b"spread", XattrFlags::empty()).unwrap();
    let names = Vec::from_iter((0..FILES).map(|it| format!("dir/{it}")));
    let mut holders = Vec::new();
    for name in &names {
        fs::write(mount.join(name), "old").unwrap();
        assert_eq!(fs::read(mount.join(name)).unwrap(), b"old");
        holders.push(File::open(mount.join(name)).unwrap());
        flock(holders.last().unwrap(), FlockOperation::LockExclusive).unwrap();
    }
    assert!(idle.connections_with(one) > 1);
    wait_until_idle(idle, &[one, two]);

    one.kill_brickd();
    let other = cluster.mount("client", "gfs02:/v01", "");
    for name in &names {
        fs::write(other.join(name), "new").unwrap();
    }
    // That takes longer than a session lasts without heartbeats.
    wait_until_idle(cluster.host("client"), &[two]);
    wait_until_idle(idle, &[two]);
    for (name, holder) in names.iter().zip(holders) {
        let file = File::open(other.join(name)).unwrap();
        let try_lock = || flock(&file, FlockOperation::NonBlockingLockExclusive);
        assert_eq!(try_lock(), Err(Errno::WOULDBLOCK), "{name}");
        assert_eq!(fs::read(mount.join(name)).unwrap(), b"new");
        drop(holder);
        assert_eq!(try_lock(), Ok(()), "{name}");
    }
    one.start_brickd();
    cluster.wait_healed(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
}

#[test(long)]
fn idle_mount_that_is_cut_off_from_the_primary_keeps_its_lock_through_a_relay() {
    let cluster = Cluster::three_peers_and(2, &["idle", "client"]);
    let (primary, idle) = (cluster.primary(VOLUME), cluster.host("idle"));
    let mount = idle.mount("gfs01,gfs02:/v01", "");
    let mut holder = File::create(mount.join("file")).unwrap();
    flock(&holder, FlockOperation::LockExclusive).unwrap();
    wait_until_idle(idle, &[primary]);

    idle.drop_between(primary);
    let other = cluster.mount("client", "gfs02:/v01", "");
    let file = File::open(other.join("file")).unwrap();
    // That takes longer than a session lasts without heartbeats.
    wait_until_idle(cluster.host("client"), &[primary]);
    let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
    assert_eq!(locked, Err(Errno::WOULDBLOCK));
    holder.write_all(b"still mine").unwrap();
}

#[test(long)]
fn idle_mount_on_a_partitioned_backup_keeps_its_lock_and_writes_through_a_slow_witness() {
    /// Longer than a session lasts without heartbeats, plus the eviction of the backup.
    const SILENCE: Duration = Duration::from_secs(18);
    /// The mount is idle after this long without a request.
    const UNUSED: Duration = Duration::from_secs(15);
    let cluster = Cluster::three_peers();
    let [primary, backup, witness] = PEERS.map(|it| cluster.host(it));
    let mount = backup.mount("gfs03:/v01", "io-timeout=60");
    let mut holder = File::create(mount.join("file")).unwrap();
    flock(&holder, FlockOperation::LockExclusive).unwrap();
    let other = cluster.mount("client", "gfs03:/v01", "");
    let file = File::open(other.join("file")).unwrap();
    std::thread::sleep(UNUSED);

    backup.drop_between(primary);
    std::thread::sleep(SILENCE);
    let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
    assert_eq!(locked, Err(Errno::WOULDBLOCK));
    // The write then takes longer than the first relay timeout.
    witness
        .run(
            "tc qdisc add dev eth0 root tbf rate 2mbit burst 32k latency 100ms",
            IDLE_TIMEOUT,
        )
        .ok();
    holder.write_all(&vec![7; 1 << 20]).unwrap();
    holder.sync_all().unwrap();
}

#[test(long)]
fn threads_grow_with_neither_idle_mounts_nor_bricks() {
    /// Less than one for each mount or brick below.
    const MARGIN: u64 = 12;
    let cluster = Cluster::one_host();
    let (host, client) = (cluster.host("gfs01"), cluster.host("client"));
    let before = host.brickd_usage().threads;
    let bricks = Vec::from_iter((0..20).map(|it| host.brick_spec(&format!("many-{it}"))));
    let create = format!("volume create many {} force", bricks.join(" "));
    host.mortar(&create).ok();
    host.mortar("volume start many").ok();
    let mounts = Vec::from_iter((0..20).map(|_| client.mount("gfs01:/many", "")));
    for mount in &mounts {
        rustix::fs::statvfs(mount.path()).unwrap();
    }
    assert!(client.connections_with(host) > mounts.len());
    wait_until(IDLE_TIMEOUT, "the threads have exited", || {
        host.brickd_usage().threads <= before + MARGIN
            && client.connections_with(host) == mounts.len()
    });
}

#[test]
fn a_burst_of_connects_waits_for_a_busy_host() {
    let cluster = Cluster::one_host();
    let host = cluster.host("gfs01");
    host.freeze_brickd();
    let connects = (0..500).map_while(|_| host.connect(Duration::from_secs(5)).ok());
    let queued = Vec::from_iter(connects).len();
    host.thaw_brickd();
    assert_eq!(queued, 500);
}
