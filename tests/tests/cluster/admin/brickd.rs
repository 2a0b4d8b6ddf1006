//! The brickd process: startup, shutdown, memory use, and bricks that it refuses to serve.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use tests::cluster::{AllowedLogLine, Cluster, Process, VOLUME, run, wait_until};
use tests::{report, scale};

const SOON: Duration = Duration::from_secs(20);

/// Returns the anonymous resident memory of a process in bytes. Pages of the executable are
/// excluded because their size depends on the build.
fn resident_bytes(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

#[test]
fn startup_log_line_has_peer_name_and_listen_address() {
    let cluster = Cluster::one_host();
    let host = cluster.host("gfs01");
    host.stop_brickd();
    fs::remove_file(host.log()).unwrap();
    host.start_brickd();
    let log = fs::read_to_string(host.log()).unwrap();
    let is_startup_line =
        |line: &str| line.contains("gfs01:24017") && line.contains("0.0.0.0:24017");
    assert!(
        log.lines().any(is_startup_line),
        "no log line has both the peer name and the listen address:\n{log}"
    );
}

#[test]
fn sigterm_exits_cleanly_and_data_survives_a_restart() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    fs::write(mount.join("kept"), "kept").unwrap();
    let status = cluster.host("gfs01").stop_brickd();
    assert!(status.success(), "{status}");
    assert_eq!(cluster.host("gfs01").processes(), Vec::<u32>::new());
    cluster.host("gfs01").start_brickd();
    assert_eq!(fs::read_to_string(mount.join("kept")).unwrap(), "kept");
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

#[test]
fn second_brickd_on_the_same_data_directory_is_refused() {
    let cluster = Cluster::new(&["gfs01"]);
    let host = cluster.host("gfs01");
    host.start_brickd();
    let output = run(host.brickd_command(), SOON).refused();
    let data = host.data_dir();
    assert!(
        output.contains(data.to_str().unwrap()),
        "the error does not name the data directory: {output}"
    );
    assert!(
        host.mortar("pool list").status.success(),
        "the first brickd stopped responding"
    );
}

#[test]
fn directory_that_is_not_the_expected_brick_is_not_served() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    fs::write(mount.join("a"), "a").unwrap();
    let host = cluster.host("gfs02");
    let brick = cluster.brick("gfs02");
    host.stop_brickd();
    let aside = brick.with_extension("aside");
    fs::rename(&brick, &aside).unwrap();
    // Simulates a brick whose disk was not mounted at boot.
    fs::create_dir(&brick).unwrap();
    host.start_brickd();
    wait_until(
        SOON,
        "`volume status` shows the brick as offline, with a reason",
        || {
            let states = cluster
                .host("gfs01")
                .brick_states(VOLUME)
                .unwrap_or_default();
            states
                .iter()
                .any(|state| state.host == "gfs02" && !state.online && !state.detail.is_empty())
        },
    );
    fs::write(mount.join("b"), "b").unwrap();
    assert_eq!(
        fs::read_dir(&brick).unwrap().count(),
        0,
        "brickd wrote to a directory that is not its brick"
    );
    fs::remove_dir(&brick).unwrap();
    host.stop_brickd();
    fs::rename(&aside, &brick).unwrap();
    host.start_brickd();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[AllowedLogLine {
        text: "glusterfs/distributed",
        why: "an unexpected brick directory needs an administrator's attention",
    }]);
}

#[test]
fn brick_can_be_stopped_and_started_while_brickd_runs() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let spec = cluster.host("gfs02").brick_spec("glusterfs/distributed");
    cluster.mortar("gfs01", &format!("brick stop {spec}")).ok();
    fs::write(mount.join("meanwhile"), "x").unwrap();
    assert!(!cluster.brick("gfs02").join("meanwhile").exists());
    cluster.mortar("gfs01", &format!("brick start {spec}")).ok();
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// Creates `files` files in subdirectories of `at` from several threads, then stats them all.
fn touch_files(at: &Path, files: usize) {
    const THREADS: usize = 4;
    const FILES_PER_DIR: usize = 1_000;
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            scope.spawn(move || {
                for number in 0..files / THREADS {
                    let dir = at.join(format!("{thread}-{}", number / FILES_PER_DIR));
                    if number % FILES_PER_DIR == 0 {
                        fs::create_dir_all(&dir).unwrap();
                    }
                    fs::write(dir.join(number.to_string()), "x").unwrap();
                }
            });
        }
    });
    let mut find = Command::new("find");
    find.arg(at).args(["-newermt", "2100-01-01"]);
    run(find, Duration::from_secs(600)).ok();
}

/// An idle brickd uses less than 45 MiB, and the client less than 100 MiB after touching many
/// files. Neither grows when as many files are touched again: the client makes the kernel forget
/// inodes above `inode-limit` (500,000 by default; here the file count of one round).
#[test(busy, long)]
fn memory_is_bounded_however_many_files_are_touched() {
    const MIB: u64 = 1 << 20;
    /// Tolerated fluctuation from buffers and allocator overhead.
    const NOISE: u64 = 12 * MIB;
    // Every cache reaches its limit before the last round.
    let (files, rounds) = scale::pick((4_000, 3), (100_000, 8));
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01:/v01", &format!("inode-limit={files}"));
    let resident = || {
        let [one, two] = ["gfs01", "gfs02"].map(|host| cluster.host(host).brickd_pid().unwrap());
        [one, two, mount.pid()].map(resident_bytes)
    };
    let idle = resident();
    let after: Vec<[u64; 3]> = (0..rounds)
        .map(|round| {
            touch_files(&mount.join(format!("round-{round}")), files);
            resident()
        })
        .collect();
    let mib = |bytes: [u64; 3]| bytes.map(|bytes| bytes / MIB);
    report::measurement(&format!(
        "resident MiB of both brickds and the client: idle {:?}, after each {files} files {:?}",
        mib(idle),
        after.iter().copied().map(mib).collect::<Vec<_>>()
    ));
    assert!(
        idle[0].max(idle[1]) < 45 * MIB,
        "brickd idle: {:?}",
        mib(idle)
    );
    let [before, after] = [after[rounds - 2], after[rounds - 1]];
    assert!(after[2] < 100 * MIB, "client MiB: {:?}", mib(after));
    let grew: [u64; 3] = std::array::from_fn(|which| after[which].saturating_sub(before[which]));
    let is_bounded = grew.iter().all(|grew| *grew < NOISE);
    assert!(is_bounded, "grew by {:?} MiB", mib(grew));
}

#[test]
fn client_exits_cleanly_on_umount_and_on_sigterm() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let line = mount.line().unwrap();
    assert!(line.starts_with("gfs01:/v01 "), "{line}");
    assert!(line.contains(" fuse.mortar "), "{line}");
    mount.unmount();

    let mount = cluster.mount("client", "gfs01:/v01", "");
    rustix::process::kill_process(
        rustix::process::Pid::from_raw(i32::try_from(mount.pid()).unwrap()).unwrap(),
        Signal::TERM,
    )
    .unwrap();
    wait_until(SOON, "SIGTERM has unmounted the volume", || {
        mount.line().is_none()
    });
    wait_until(SOON, "the client and its keeper exit", || {
        cluster.host("client").processes().is_empty()
    });
    cluster.assert_logs_clean(&[]);
}

#[test]
fn only_the_owner_can_write_the_data_directory_and_the_log() {
    let cluster = Cluster::new(&["gfs01"]);
    cluster.bootstrap_sets(&["gfs01"], 1, 2);
    let host = cluster.host("gfs01");
    let shell = |script: &str| run(host.script(&host.data_dir(), script), SOON).ok();
    let writable = "find . ! -type s -perm /022";
    wait_until(SOON, "the root directory listing is stored", || {
        fs::read_dir(host.data_dir().join("root-names")).is_ok_and(|it| it.count() > 0)
    });
    assert_eq!(shell(writable), "");

    host.stop_brickd();
    shell("chmod -R a+w .");
    let log = host.data_dir().join("brickd.log");
    let mut brickd = host.brickd_command();
    brickd.arg("--log-file").arg(&log);
    let brickd = tests::cluster::RunningCommand::start(brickd);
    wait_until(SOON, "brickd responds", || host.view().is_ok());
    fs::remove_file(&log).unwrap();
    tests::cluster::signal_process(brickd.pid(), Signal::HUP);
    wait_until(SOON, "the log is reopened", || log.exists());
    assert_eq!(shell(writable), "");
}

#[test]
fn mounts_beyond_the_limit_are_refused_while_the_others_and_peers_work() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    cluster.bootstrap_sets(&["gfs01", "gfs02", "gfs03"], 2, 2);
    let (full, other) = (cluster.host("gfs01"), cluster.host("gfs02"));
    full.stop_brickd();
    let mut limited = full.brickd_command();
    limited.env("MORTAR_MAX_CLIENTS", "1");
    let _brickd = Process::start(limited, &full.log());
    cluster.wait_in_sync(VOLUME);
    let mount = cluster.mount("client", "gfs03:/v01", "io-timeout=20");
    wait_until(SOON, "the mount has connected to its backup", || {
        let sockets = cluster
            .host("client")
            .run("ss -Htn state established", SOON);
        sockets.ok().contains(&format!("{}:", full.address))
    });

    // The mount needs more connections now, and so do the sets for renames between them.
    other.kill_brickd();
    fs::write(mount.join("file"), "kept").unwrap();
    let mut path = mount.join("file");
    for number in 0..20 {
        let dir = mount.join(number.to_string());
        fs::create_dir(&dir).unwrap();
        fs::rename(&path, dir.join("file")).unwrap();
        path = dir.join("file");
    }
    let refused = cluster.host("client").try_mount("gfs03:/v01", "").err();
    let refusal = refused.expect("the mount succeeded").refused();
    assert!(refusal.contains("--max-clients"), "{refusal}");

    other.start_brickd();
    cluster.wait_in_sync(VOLUME);
    other.mortar("--host gfs01 volume list").ok();
    assert_eq!(fs::read_to_string(path).unwrap(), "kept");
}

#[test]
fn existing_mounts_are_admitted_by_a_full_host() {
    let cluster = Cluster::one_host();
    let mounts = [(); 2].map(|()| cluster.mount("client", "gfs01:/v01", "io-timeout=15"));
    let host = cluster.host("gfs01");
    host.stop_brickd();
    let mut limited = host.brickd_command();
    limited.env("MORTAR_MAX_CLIENTS", "1");
    let _brickd = Process::start(limited, &host.log());
    fs::write(mounts[0].join("file"), "shared").unwrap();
    assert_eq!(fs::read(mounts[1].join("file")).unwrap(), b"shared");
}

/// Each doubling of the table would stall the heal for an RCU grace period.
#[test]
fn heal_does_not_grow_the_descriptor_table() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs03:/v01", "");
    let table_size = |host| {
        let pid = cluster.host(host).brickd_pid().unwrap();
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let line = status.lines().find(|it| it.starts_with("FDSize:"));
        line.unwrap().to_owned()
    };
    let at_start = table_size("gfs02");
    cluster.host("gfs02").kill_brickd();
    for number in 0..600 {
        fs::write(mount.join(number.to_string()), "x").unwrap();
    }
    cluster.host("gfs02").start_brickd();
    wait_until(SOON, "the brick is healed", || {
        cluster.host("gfs03").in_sync(VOLUME).is_ok()
    });
    assert_eq!(table_size("gfs02"), at_start);
}
