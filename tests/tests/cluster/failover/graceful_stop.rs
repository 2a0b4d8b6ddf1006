//! brickd is stopped gracefully and restarted under load. It replies to the requests in flight
//! before it exits, so no application sees an error, even if there is no other replica.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tests::cluster::{Cluster, VOLUME, run, wait_until};
use tests::outage::StopWhenDropped;
use tests::scale::pick;

const PROGRAMS: usize = 4;
/// Rounds that the workload must complete between two restarts.
const ROUNDS_BETWEEN: u64 = 50;
const WITHIN: Duration = Duration::from_secs(60);

/// Runs one round of non-idempotent operations in `dir`. It fails if an operation is applied
/// twice or lost.
fn round(dir: &Path, number: u64) -> io::Result<()> {
    let [file, moved, linked] =
        ["file", "moved", "linked"].map(|it| dir.join(format!("{it}-{number}")));
    let mut made = OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(&file)?;
    made.write_all(b"x")?;
    drop(made);
    fs::rename(&file, &moved)?;
    fs::hard_link(&moved, &linked)?;
    fs::remove_file(&moved)?;
    fs::remove_file(&linked)?;
    fs::create_dir(&file)?;
    fs::remove_dir(&file)
}

#[test]
fn restarting_the_only_replica_causes_no_io_errors() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let (stop, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    let work = |program: usize| -> io::Result<()> {
        let dir = mount.join(format!("program-{program}"));
        fs::create_dir(&dir)?;
        for number in 0.. {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            round(&dir, number)?;
            rounds.fetch_add(1, Ordering::Relaxed);
            tests::scale::pace();
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let stopping = StopWhenDropped(&stop);
        let work = &work;
        let programs: Vec<_> = (0..PROGRAMS)
            .map(|one| scope.spawn(move || work(one)))
            .collect();
        let wait_for_progress = || {
            let before = rounds.load(Ordering::Relaxed);
            wait_until(WITHIN, "the workload makes progress", || {
                let ended = programs.iter().any(|program| program.is_finished());
                ended || rounds.load(Ordering::Relaxed) > before + ROUNDS_BETWEEN
            });
        };
        wait_for_progress();
        for _ in 0..pick(4, 40) {
            let host = cluster.host("gfs01");
            host.stop_brickd();
            host.start_brickd();
            cluster.wait_in_sync(VOLUME);
            wait_for_progress();
        }
        drop(stopping);
        for program in programs {
            let seen = program.join().expect("join the workload thread");
            assert!(seen.is_ok(), "an application got {seen:?}");
        }
    });
    File::open(mount.path()).unwrap().sync_all().unwrap();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// A stopped volume can be deleted and recreated on the same brick directories immediately. The
/// files of the old volume must be preserved, even if the new volume uses the same names.
#[test]
fn deleting_a_volume_releases_its_brick_directories_and_keeps_their_files() {
    const VOLUMES: usize = 3;
    const FILES: usize = 30;
    let cluster = Cluster::two_hosts();
    let bricks = ["gfs01", "gfs02"].map(|host| (host, cluster.brick(host)));
    let specs = bricks
        .each_ref()
        .map(|(host, path)| format!("{host}:{}", path.display()));
    let create = format!("volume create v01 replica 2 {} force", specs.join(" "));
    for volume in 0..VOLUMES {
        let mount = cluster.mount("client", "gfs01:/v01", "");
        fs::create_dir(mount.join("folder")).unwrap();
        for file in 0..FILES {
            fs::write(mount.join(format!("folder/{file}")), format!("{volume}")).unwrap();
        }
        for words in [
            "volume stop v01",
            "volume delete v01",
            &create,
            "volume start v01",
        ] {
            let output = cluster.mortar("gfs01", words).ok();
            assert!(!output.contains("could not"), "{words}: {output}");
        }
        drop(mount);
    }
    for (host, brick) in bricks {
        let find = cluster
            .host(host)
            .script(&brick, "find . -regex '.*/folder/[0-9]+' -type f | wc -l");
        let found = run(find, WITHIN).ok();
        assert_eq!(found.trim(), format!("{}", VOLUMES * FILES), "on {host}");
    }
}

/// When `volume stop` returns, brickd has no descriptor open in the brick directory, so the next
/// command can unmount the disk.
#[test]
fn stopped_volume_holds_no_descriptors_on_its_bricks() {
    const FILES: usize = 300;
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let held = |host: &str| {
        let brick = cluster.brick(host);
        let pid = cluster.host(host).brickd_pid().unwrap();
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
        let places = descriptors.filter_map(|it| fs::read_link(it.ok()?.path()).ok());
        places.filter(|place| place.starts_with(&brick)).count()
    };
    for round in 0..3 {
        let dir = mount.join(format!("folder{round}"));
        fs::create_dir(&dir).unwrap();
        for number in 0..FILES {
            fs::write(dir.join(number.to_string()), "text").unwrap();
        }
        fs::remove_dir_all(&dir).unwrap();
        assert!(held("gfs01") > 0 && held("gfs02") > 0);
        cluster.mortar("gfs01", "volume stop v01").ok();
        assert_eq!((held("gfs01"), held("gfs02")), (0, 0), "round {round}");
        cluster.mortar("gfs01", "volume start v01").ok();
        cluster.wait_in_sync(VOLUME);
        let brick = cluster.host("gfs02").brick_spec("glusterfs/distributed");
        cluster.mortar("gfs01", &format!("brick stop {brick}")).ok();
        assert_eq!(held("gfs02"), 0, "round {round}");
        cluster
            .mortar("gfs01", &format!("brick start {brick}"))
            .ok();
        cluster.wait_in_sync(VOLUME);
    }
    mount.unmount();
}

#[test]
fn a_primary_does_not_wait_for_a_stopped_brick_of_its_own_host() {
    let cluster = Cluster::new(&["gfs01"]);
    let host = cluster.host("gfs01");
    let bricks = ["a", "b"].map(|dir| host.brick_spec(dir));
    cluster.bootstrap_with_bricks(&["gfs01"], &bricks, 2);
    for words in ["stop v01", "set v01 network.ping-timeout 60", "start v01"] {
        host.mortar(&format!("volume {words}")).ok();
    }
    cluster.wait_in_sync(VOLUME);
    host.mortar(&format!("brick stop {}", bricks[1])).ok();
    wait_until(
        Duration::from_secs(30),
        "the stopped brick is evicted",
        || {
            let volume = cluster.volume(VOLUME);
            volume.sets[0].epoch.as_ref().unwrap().in_sync.len() == 1
        },
    );
}
