//! Power cuts: hosts lose their page cache and reboot from their disks. Fsynced data survives, the
//! replica set recovers automatically, and both replicas converge.
//!
//! `MORTAR_TEST_SCALE=full` runs 100 power cuts of one host and 50 of all hosts;
//! `MORTAR_POWER_CUTS=N` runs N. The seed is printed, and `MORTAR_TEST_SEED` replays its random
//! choices.

use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tests::cluster::{
    AllowedLogLine, Cluster, FileSystem, Host, Mount, PowerCutSymptom, VOLUME, assert_bricks_equal,
    cut_power, wait_until,
};
use tests::power::{Expect, Workloads, surviving_unsynced_files};
use tests::random::Random;
use tests::runner::Variant;
use tests::scale;

/// Number of power cuts after which the cluster is recreated.
const CUTS_PER_CLUSTER: usize = 10;
const SOURCE: &str = "gfs01,gfs02:/v01";

#[test(also(Sqlite, Xfs), busy, long)]
fn one_host_loses_power() {
    let mut random = Random::of_this_run();
    let cuts = power_cut_count(3, 100);
    let mut lost = 0;
    for first in (0..cuts).step_by(CUTS_PER_CLUSTER) {
        let pool = Pool::new(&mut random);
        let mount = pool.cluster.mount("client", SOURCE, "");
        for number in first..cuts.min(first + CUTS_PER_CLUSTER) {
            lost += pool.cut_one(&mount, number, &mut random);
        }
        mount.unmount();
        pool.cluster.assert_logs_clean(&[]);
    }
    assert!(lost > 0, "no power cut lost any unsynced data");
}

#[test(also(Sqlite, Xfs), busy, long)]
fn all_hosts_lose_power() {
    let mut random = Random::of_this_run();
    let cuts = power_cut_count(4, 50);
    let mut lost = 0;
    for first in (0..cuts).step_by(CUTS_PER_CLUSTER) {
        let pool = Pool::new(&mut random);
        for number in first..cuts.min(first + CUTS_PER_CLUSTER) {
            lost += pool.cut_all(number, &mut random);
        }
        pool.cluster.assert_logs_clean(&[]);
    }
    assert!(lost > 0, "no power cut lost any unsynced data");
}

#[test(guarantee, also(Xfs), busy, long)]
fn snapshots_do_not_change_when_all_hosts_lose_power() {
    let mut random = Random::of_this_run();
    let pool = Pool::new(&mut random);
    for number in 0..power_cut_count(1, 50) {
        pool.cluster.reset_watchdog();
        let (mount, mut snapshots) = (
            pool.cluster.mount("client", SOURCE, ""),
            tests::snapshots::SnapshotWatch::default(),
        );
        let works = pool.start_work(&mount, number, &mut random);
        works.slow_down();
        (0..random.between(1, 7)).for_each(|_| snapshots.step(pool.hosts()[0], mount.path()));
        assert!(snapshots.taken > 0);
        std::thread::sleep(Duration::from_millis(random.between(0, 600)));
        cut_power(
            &pool.hosts(),
            PowerCutSymptom::ClosedConnections,
            &mut random,
        );
        mount.kill();
        let mut done = works.stop();
        pool.power_on_in_any_order(&mut random);
        pool.cluster.wait_healed(VOLUME);
        let mount = pool.cluster.mount("client", SOURCE, "");
        assert_eq!(
            done.check(&mount.join(work_dir_name(number)), Expect::Fsynced),
            [""; 0]
        );
        remove_work_dir(&mount, number);
        snapshots.finish(pool.hosts()[0], mount.path());
        mount.unmount();
    }
    pool.assert_replicas_equal();
    pool.cluster.assert_logs_clean(&[]);
}

/// The client host keeps its power while all servers lose theirs, so the application's writes since
/// its last fsync are no longer in any page cache.
#[test(guarantee)]
fn fsync_returns_eio_after_all_servers_lose_unsynced_writes() {
    let mut random = Random::of_this_run();
    let pool = Pool::new(&mut random);
    let mount = pool.cluster.mount("client", SOURCE, "");
    let mut lost = 0;
    for number in 0..power_cut_count(2, 10) {
        lost += pool.cut_all_under_an_open_file(&mount, number, &mut random);
    }
    mount.unmount();
    pool.cluster.assert_logs_clean(&[AllowedLogLine {
        text: "unsynced writes may be lost",
        why: "all servers lost power",
    }]);
    assert!(lost > 0, "no power cut lost any unsynced data");
}

fn power_cut_count(ci: usize, full: usize) -> usize {
    let requested = std::env::var("MORTAR_POWER_CUTS").ok();
    let requested = requested.and_then(|requested| requested.parse().ok());
    requested.unwrap_or_else(|| scale::pick(ci, full))
}

/// A two-replica volume on disks that simulate power loss.
struct Pool {
    cluster: Cluster,
    peers: usize,
}

impl Pool {
    fn new(random: &mut Random) -> Self {
        let peers = 2 + random.below(2);
        let file_system = if Variant::Xfs.is_active() {
            FileSystem::Xfs
        } else {
            FileSystem::Ext4
        };
        println!("{peers} peers on {file_system}");
        let cluster = Cluster::with_power_disks(peers, file_system);
        Pool { cluster, peers }
    }

    fn hosts(&self) -> Vec<&Host> {
        self.cluster.hosts()[..self.peers].iter().collect()
    }

    fn bricks(&self) -> [PathBuf; 2] {
        ["gfs01", "gfs02"].map(|host| self.cluster.host(host).brick("disk/brick"))
    }

    /// Starts the workloads for power cut `number` and lets them run for a random time.
    fn start_work(&self, mount: &Mount, number: usize, random: &mut Random) -> Workloads {
        let works = Workloads::start(&mount.join(work_dir_name(number)), random);
        works.wait_for_steps(3);
        std::thread::sleep(Duration::from_millis(random.between(0, 2_500)));
        works
    }

    /// Returns how many of the `created` unsynced files of power cut `number` are missing, summed over
    /// `bricks`.
    fn count_lost_files(&self, bricks: &[PathBuf], number: usize, created: u64) -> u64 {
        let left = bricks
            .iter()
            .map(|brick| surviving_unsynced_files(&brick.join(work_dir_name(number))));
        left.map(|left| created.saturating_sub(left)).sum()
    }

    /// Cuts power to one replica's host under load. Returns the number of unsynced files that its
    /// disk lost.
    fn cut_one(&self, mount: &Mount, number: usize, random: &mut Random) -> u64 {
        let start = Instant::now();
        let works = self.start_work(mount, number, random);
        let host = self
            .cluster
            .hosts()
            .get(random.below(2))
            .expect("the volume has two replicas");
        let signs = if random.chance(30) {
            PowerCutSymptom::Silence
        } else {
            PowerCutSymptom::ClosedConnections
        };
        let flushes = host.disk_flushes();
        assert!(flushes > 0, "nothing was fsynced before the power cut");
        let created = surviving_unsynced_files(&mount.join(work_dir_name(number)));
        cut_power(&[host], signs, random);
        let brick = host.brick("disk/brick");
        let lost = self.count_lost_files(&[brick], number, created);
        works.wait_for_steps(3);
        works.slow_down();
        host.power_on();
        self.cluster.wait_healed(VOLUME);
        works.wait_for_steps(1);
        let mut done = works.stop();
        let mut wrong = std::mem::take(&mut done.errors);
        wrong.extend(done.check(&mount.join(work_dir_name(number)), Expect::Everything));
        println!(
            "cut {number} of {} ({signs:?}), {flushes} flushes: {lost} unsynced files lost on \
             that host, {:?}, {:.1?}",
            host.name,
            done.steps,
            start.elapsed()
        );
        assert!(wrong.is_empty(), "cut {number}: {}", wrong.join("\n"));
        self.assert_replicas_equal();
        remove_work_dir(mount, number);
        lost
    }

    /// Cuts power to all servers and kills the client. Returns the number of unsynced files that
    /// the disks lost.
    fn cut_all(&self, number: usize, random: &mut Random) -> u64 {
        let start = Instant::now();
        let pattern = OutagePattern::pick(number, random);
        let mount = self.cluster.mount("client", SOURCE, "");
        let works = self.start_work(&mount, number, random);
        let mut left = self.hosts();
        if pattern == OutagePattern::Staggered {
            // From here on, fsynced data is on one replica only.
            let first = left.remove(random.below(2));
            cut_power(&[first], PowerCutSymptom::ClosedConnections, random);
            works.wait_for_steps(5);
        }
        let created = surviving_unsynced_files(&mount.join(work_dir_name(number)));
        cut_power(&left, PowerCutSymptom::ClosedConnections, random);
        mount.kill();
        let mut done = works.stop();
        let lost = self.count_lost_files(&self.bricks(), number, created);
        self.power_on_in_any_order(random);
        if pattern == OutagePattern::RepeatedDuringRecovery {
            std::thread::sleep(Duration::from_millis(random.between(0, 2_000)));
            cut_power(&self.hosts(), PowerCutSymptom::ClosedConnections, random);
            self.power_on_in_any_order(random);
        }
        self.cluster.wait_healed(VOLUME);
        self.assert_no_full_comparison();
        let mount = self.cluster.mount("client", SOURCE, "");
        let wrong = done.check(&mount.join(work_dir_name(number)), Expect::Fsynced);
        println!(
            "cut {number} ({pattern:?}): {lost} unsynced files lost, {:?}, {:.1?}",
            done.steps,
            start.elapsed()
        );
        assert!(wrong.is_empty(), "cut {number}: {}", wrong.join("\n"));
        self.assert_replicas_equal();
        remove_work_dir(&mount, number);
        mount.unmount();
        lost
    }

    /// Cuts power to all servers while a file with both synced and unsynced data is open, and
    /// asserts that its next fsync returns EIO. Returns 1 if unsynced data was lost, otherwise 0.
    fn cut_all_under_an_open_file(
        &self,
        mount: &Mount,
        number: usize,
        random: &mut Random,
    ) -> usize {
        let name = format!("open-{number}");
        let (synced, unsynced) = (vec![b's'; 10_000], vec![b'l'; 100_000]);
        let path = mount.join(&name);
        let mut file = File::create(&path).expect("create the file");
        file.write_all(&synced)
            .expect("write the data to be synced");
        file.sync_all().expect("fsync before the power cut");
        file.write_all(&unsynced).expect("write the unsynced data");
        cut_power(&self.hosts(), PowerCutSymptom::ClosedConnections, random);
        self.power_on_in_any_order(random);

        let fsync_result = file.sync_all();
        self.cluster.wait_healed(VOLUME);
        let [one, _] = self.bricks();
        let held = fs::read(one.join(&name)).expect("read the fsynced file from the brick");
        assert_eq!(held[..synced.len()], synced, "cut {number}");
        assert_eq!(
            fs::read(&path).expect("read the file"),
            held,
            "cut {number}"
        );
        let is_lost = held.len() < synced.len() + unsynced.len();
        println!(
            "cut {number}: {} bytes left, then fsync: {fsync_result:?}",
            held.len()
        );
        let errno = fsync_result
            .as_ref()
            .err()
            .and_then(io::Error::raw_os_error);
        assert_eq!(errno, Some(libc::EIO), "cut {number}: {fsync_result:?}");

        // The error is reported only once: rewritten data is durable when the next fsync succeeds.
        file.seek(SeekFrom::Start(synced.len() as u64))
            .and_then(|_| file.write_all(&unsynced))
            .and_then(|()| file.sync_all())
            .expect("rewrite and fsync the lost data");
        drop(file);
        self.assert_replicas_equal();
        assert_eq!(
            fs::read(&path).expect("read the file"),
            [synced, unsynced].concat()
        );
        fs::remove_file(&path).expect("remove the file");
        usize::from(is_lost)
    }

    fn power_on_in_any_order(&self, random: &mut Random) {
        let mut hosts = self.hosts();
        while !hosts.is_empty() {
            hosts.remove(random.below(hosts.len())).power_on();
        }
    }

    /// Asserts that heals compared only the dirty time spans and never the whole brick, although no
    /// replica survived with a detailed heal log.
    fn assert_no_full_comparison(&self) {
        let logs = self.cluster.hosts().iter().flat_map(Host::logs);
        let logs: String = logs
            .map(|log| std::fs::read_to_string(log).unwrap())
            .collect();
        assert!(logs.contains("comparing recently modified objects with the target replica"));
        assert!(!logs.contains("comparing everything"));
    }

    fn assert_replicas_equal(&self) {
        let [one, other] = self.bricks();
        assert_bricks_equal(&one, &other);
        self.cluster.assert_volume_check_clean(VOLUME);
    }
}

/// The order in which all hosts lose power.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OutagePattern {
    Simultaneous,
    /// One replica loses power first; the workload continues until the other hosts follow.
    Staggered,
    /// All hosts lose power at once, and again during recovery.
    RepeatedDuringRecovery,
}

impl OutagePattern {
    /// Picks the pattern for power cut `number`: each pattern once for the first three, then at
    /// random.
    fn pick(number: usize, random: &mut Random) -> Self {
        let kind = if number < 3 { number } else { random.below(3) };
        [
            OutagePattern::Staggered,
            OutagePattern::Simultaneous,
            OutagePattern::RepeatedDuringRecovery,
        ][kind]
    }
}

fn work_dir_name(number: usize) -> String {
    format!("cut-{number}")
}

fn remove_work_dir(mount: &Mount, number: usize) {
    let dir = mount.join(work_dir_name(number));
    std::fs::remove_dir_all(&dir).expect("remove the verified directory");
    wait_until(Duration::from_secs(30), "the directory is removed", || {
        !dir.exists()
    });
}
