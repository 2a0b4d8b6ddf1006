//! A mount outlives its client process and its network.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::process::{Flock, FlockType, Signal};
use tests::client_processes::{RESTARTED, has_thread, keepers_of, kill_worker};
use tests::cluster::{
    Cluster, Mount, RunningCommand, program, run, shorten_sessions, signal_process, wait_until,
};
use tests::scale;

const WITHIN: Duration = Duration::from_secs(60);
const SOURCE: &str = "gfs01:/v01";

/// Kills a client `kills` times, with three sets, TLS and a second mount. `scripts` run in loops meanwhile.
fn kill_under_load(kills: u32, scripts: &[&str]) {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    cluster.bootstrap_sets(&["gfs01", "gfs02", "gfs03"], 2, 3);
    cluster
        .mortar("gfs01", "volume set v01 cluster.placement file")
        .ok();
    cluster.secure();
    let ([one, two], host, scratch) = (
        [(); 2].map(|()| cluster.mount("client", SOURCE, "")),
        cluster.host("client"),
        cluster.scratch_dir("scratch"),
    );
    let repeat = |it| {
        format!(
            "S={}; i=0; until [ -e $S/over ]; do {it}; i=$((i+1)); done",
            scratch.display()
        )
    };
    let loops = Vec::from_iter(
        scripts
            .iter()
            .map(|it| RunningCommand::start(host.script(one.path(), &repeat(it)))),
    );
    let mut checks = Command::new(env!("CARGO_BIN_EXE_kernel-checks"));
    checks
        .args([one.path(), two.path()])
        .args([&(20 * kills).to_string(), "kills"]);
    run(checks, WITHIN + Duration::from_secs(3) * kills).ok();
    fs::write(scratch.join("over"), "").unwrap();
    loops
        .into_iter()
        .for_each(|it| drop(it.finish(WITHIN).ok()));
    let report = format!("({kills} in all)");
    wait_until(WITHIN, "the crashes are reported", || {
        cluster.mortar("gfs01", "doctor").stdout.contains(&report)
    });
    run(host.script(two.path(), "rm -r ./*"), WITHIN).ok();
    wait_until(WITHIN, "no open and no lock is left", || {
        let mut orphans = cluster
            .bricks("gfs01")
            .into_iter()
            .flat_map(|it| fs::read_dir(it.join(".mortar/orphan")).unwrap());
        orphans.next().is_none()
            && cluster
                .mortar("gfs01", "volume status v01 locks --json")
                .ok()
                .replace(' ', "")
                .contains("\"locks\":[]")
    });
    cluster.assert_volume_check_clean("v01");
    [one, two].into_iter().for_each(Mount::unmount);
    wait_until(WITHIN, "the keepers exit", || host.processes().is_empty());
    cluster.assert_logs_clean(&[RESTARTED]);
}

#[test(guarantee)]
fn programs_see_only_pauses_when_the_client_is_killed() {
    kill_under_load(8, &[]);
}

#[test]
fn a_lock_outlives_clients_that_die_before_they_serve() {
    let cluster = Cluster::one_host();
    let [one, two] = [(); 2].map(|()| cluster.mount("gfs01", SOURCE, ""));
    let [held, rival] = [&one, &two].map(|it| File::create(it.join("f")).unwrap());
    held.lock().unwrap();
    // Each worker dies within the lease term. Together they outlast the session timeout.
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(18) {
        kill_worker(one.path(), "view", Duration::from_millis(200));
    }
    rival.try_lock().unwrap_err();
}

#[test(requires("fsx", "sqlite3"))]
fn fsx_and_sqlite_see_only_pauses() {
    let sqlite = "sqlite3 -bail db 'CREATE TABLE IF NOT EXISTS t(b); SELECT count(*) FROM t; \
                  INSERT INTO t VALUES(randomblob(300)); PRAGMA integrity_check' >$S/rows; \
                  [ \"$(xargs <$S/rows)\" = \"$i ok\" ]";
    kill_under_load(
        scale::pick(12, 1_000),
        &["fsx -N 300 -S $i -P $S fsx >$S/fsx.out", sqlite],
    );
}

/// The kernel fails a request whose reader is killed in a page fault, which is where an OOM kill occurs.
#[test]
fn the_first_large_write_finds_its_buffer_mapped() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", SOURCE, "");
    fs::write(mount.join("file"), "small").unwrap();
    let maps = fs::read_to_string(format!("/proc/{}/smaps", mount.pid())).unwrap();
    let shared = maps.split("/memfd:mortar-mount").skip(1);
    let resident = shared.filter_map(|it| it.split_once("Rss:")?.1.split_whitespace().next());
    let kib: u64 = resident.map(|it| it.parse::<u64>().unwrap()).sum();
    assert!(kib > 1024, "only {kib} KiB are mapped");
}

#[test]
fn a_bind_mount_survives_either_process_and_sigterm_ends_both() {
    let cluster = Cluster::one_host();
    let (host, whole) = (cluster.host("client"), cluster.mount("gfs01", SOURCE, ""));
    fs::create_dir(whole.join("sub")).unwrap();
    let (mount, bound) = (
        host.mount("gfs01:/v01/sub", ""),
        cluster.scratch_dir("bound"),
    );
    rustix::mount::mount_bind(mount.path(), &bound).unwrap();
    fs::rename(whole.join("sub"), whole.join("renamed")).unwrap();
    for round in 0..2 {
        let (worker, keepers) = (mount.pid(), keepers_of(mount.pid()));
        signal_process(keepers[0], Signal::KILL);
        wait_until(WITHIN, "a new keeper runs", || {
            keepers_of(worker).iter().any(|it| !keepers.contains(it))
        });
        kill_worker(mount.path(), "fuse-", Duration::ZERO);
        fs::write(bound.join("file"), [round]).unwrap();
        assert_eq!(fs::read(whole.join("renamed/file")).unwrap(), [round]);
    }
    rustix::mount::unmount(&bound, rustix::mount::UnmountFlags::DETACH).unwrap();
    signal_process(mount.pid(), Signal::TERM);
    wait_until(WITHIN, "both exit", || {
        host.processes().is_empty() && mount.line().is_none()
    });
    cluster.assert_logs_clean(&[RESTARTED]);
}

#[test]
fn a_planned_restart_loses_no_buffered_write() {
    let cluster = Cluster::one_host();
    cluster
        .mortar("gfs01", "volume set v01 performance.write-behind on")
        .ok();
    let ([mount, exempt], host) = (
        ["", "fuse-loop=fuser"].map(|it| cluster.mount("client", SOURCE, it)),
        cluster.host("client"),
    );
    let restart = |target| {
        let mut command = host.command(program("mount-mortar"));
        command.arg("--restart").arg(target);
        RunningCommand::start(command)
    };
    let (mut file, mut written, pids) = (
        File::create(mount.join("file")).unwrap(),
        0,
        [mount.pid(), exempt.pid()],
    );
    let mut all = restart("--all");
    while all.is_running() {
        written += file.write(b"x").unwrap();
    }
    file.sync_all().unwrap();
    assert!(fs::read(exempt.join("file")).unwrap() == vec![b'x'; written]);
    let output = all.finish(WITHIN);
    let note = format!("{} is left alone", exempt.path().display());
    assert!(
        output.status.success() && output.stderr.contains(&note),
        "{output}"
    );
    assert!(mount.pid() != pids[0] && exempt.pid() == pids[1]);
    assert!(
        restart("/proc")
            .finish(WITHIN)
            .refused()
            .contains("no Mortar volume is mounted")
    );
    cluster.assert_logs_clean(&[]);
}

#[test]
fn a_restart_needs_the_keys_but_not_the_log() {
    let cluster = Cluster::one_host();
    cluster.secure();
    let (host, dir) = (cluster.host("client"), cluster.scratch_dir("other"));
    let (mount, keys) = (
        host.mount(SOURCE, &format!("log-file={}/log", dir.display())),
        host.key_dir(),
    );
    let script = format!(
        "rm log; mkfifo log; mv {0} keys; {1} --restart {2} || mv keys {0}",
        keys.path().display(),
        program("mount-mortar").display(),
        mount.path().display()
    );
    let output = run(host.script(&dir, &script), WITHIN);
    assert!(output.stderr.contains("has lost the keys"), "{output}");
    kill_worker(mount.path(), "fuse-", Duration::ZERO);
    run(host.script(mount.path(), "echo data >file"), WITHIN).ok();
}

#[test(full_scale)]
fn a_request_that_keeps_crashing_the_client_fails_alone() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", SOURCE, "");
    let file = File::create(mount.join("file")).unwrap();
    cluster.host("gfs01").freeze_brickd();
    let writer =
        std::thread::spawn(move || file.write_all_at(b"data", 0).unwrap_err().raw_os_error());
    // It only waits for its replica set, which is no evidence against it.
    (0..4).for_each(|_| kill_worker(mount.path(), "fuse-", Duration::from_millis(300)));
    assert!(!writer.is_finished());
    wait_until(WITHIN, "the request fails", || {
        mount
            .find_pid()
            .filter(|it| has_thread(*it, "fuse-replay"))
            .inspect(|it| signal_process(*it, Signal::USR2));
        writer.is_finished()
    });
    assert_eq!(writer.join().unwrap(), Some(libc::EIO));
    cluster.host("gfs01").thaw_brickd();
    fs::write(mount.join("file"), "data").unwrap();
}

/// Moves the only mount to an executable that runs `script`.
fn upgrade_to(cluster: &Cluster, script: &str) -> String {
    use fuse_client::keeper::control;
    let path = cluster.scratch_dir("release").join("client");
    fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    let sockets = || control::sockets(&cluster.host("client").dir.join("mounts"), None);
    wait_until(WITHIN, "the keeper listens", || !sockets().is_empty());
    control::restart(&sockets()[0], &File::open(path).unwrap())
        .unwrap_err()
        .to_string()
}

#[test]
fn a_release_that_refuses_or_crashes_is_rolled_back() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", SOURCE, "");
    let (mut file, pid) = (File::create(mount.join("file")).unwrap(), mount.pid());
    assert!(upgrade_to(&cluster, "echo unknown format >&2; exit 1").contains("unknown format"));
    assert_eq!(mount.pid(), pid);
    let output = upgrade_to(
        &cluster,
        "case $MORTAR_MOUNT_ROLE in [0-9]*) kill -USR2 $$; esac",
    );
    assert!(output.contains("the previous one is back"), "{output}");
    file.write_all(b"data")
        .and_then(|()| file.sync_all())
        .unwrap();
}

#[test(full_scale)]
fn a_crash_loop_ends_in_enotconn() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", SOURCE, "");
    let file = File::create(mount.join("file")).unwrap();
    cluster.host("gfs01").freeze_brickd();
    let writer =
        std::thread::spawn(move || file.write_all_at(b"data", 0).unwrap_err().raw_os_error());
    wait_until(Duration::from_secs(70), "the program gets an error", || {
        mount
            .find_pid()
            .inspect(|it| signal_process(*it, Signal::USR2));
        writer.is_finished()
    });
    assert!(matches!(
        writer.join().unwrap(),
        Some(libc::ENOTCONN | libc::ECONNABORTED)
    ));
    wait_until(WITHIN, "the keeper exits", || {
        cluster.host("client").processes().is_empty()
    });
    assert_eq!(
        fs::metadata(mount.path()).unwrap_err().raw_os_error(),
        Some(libc::ENOTCONN)
    );
    cluster.host("gfs01").thaw_brickd();
}

#[test(guarantee)]
fn a_lock_survives_an_outage_with_a_crash_unless_a_rival_tests_it() {
    shorten_sessions();
    let cluster = Cluster::one_host();
    let (host, other) = (cluster.host("client"), cluster.mount("gfs01", SOURCE, ""));
    let mounts = ["kept", "taken"].map(|name| (host.mount(SOURCE, ""), name));
    let files = mounts.each_ref().map(|(mount, name)| {
        File::create_new(mount.join(name))
            .inspect(|it| fcntl_lock(it, FlockOperation::LockShared).unwrap())
            .unwrap()
    });
    let is_locked = |name| {
        rustix::process::fcntl_getlk(
            File::open(other.join(name)).unwrap(),
            &Flock::from(FlockType::WriteLock),
        )
        .unwrap()
        .is_some()
    };
    host.cut_link();
    kill_worker(mounts[0].0.path(), "fuse-", Duration::ZERO);
    wait_until(WITHIN, "both sessions are silent", || {
        cluster.host("gfs01").volume_status("v01").unwrap().bricks[0]
            .silent_clients
            .len()
            == 2
    });
    assert!(!is_locked("taken"));
    host.restore_link();
    assert_eq!(
        files
            .each_ref()
            .map(|it| it.write_all_at(b"data", 0).map_err(|it| it.raw_os_error())),
        [Ok(()), Err(Some(libc::EIO))]
    );
    assert!(is_locked("kept"));
}

#[test]
fn an_upgrade_needs_the_pool_and_replaces_the_keeper_too() {
    let cluster = Cluster::one_host();
    let (host, dir) = (cluster.host("client"), cluster.scratch_dir("release"));
    let mount = host.mount(SOURCE, "");
    let script = format!("cp {} mount.mortar", program("mount-mortar").display());
    run(host.script(&dir, &script), WITHIN).ok();
    let upgrade = || run(host.script(&dir, "./mount.mortar --restart --all"), WITHIN);
    let pid = mount.pid();
    cluster.host("gfs01").stop_brickd();
    let output = upgrade();
    assert!(output.stderr.contains("cannot reach the pool"), "{output}");
    assert_eq!(mount.pid(), pid);
    cluster.host("gfs01").start_brickd();
    upgrade().ok();
    let programs = host
        .processes()
        .into_iter()
        .flat_map(|it| fs::read_link(format!("/proc/{it}/exe")));
    assert_eq!(
        programs
            .filter(|it| it.ends_with("release/mount.mortar"))
            .count(),
        2
    );
    fs::write(mount.join("file"), "data").unwrap();
}
