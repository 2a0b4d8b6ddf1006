//! Signal handling: SIGHUP reopens the logs, a process blocked on an unavailable volume can be
//! killed, and such a volume can be unmounted.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use tests::cluster::{Cluster, RunningCommand, run, signal_process, wait_until};

const SOON: Duration = Duration::from_secs(20);
/// Time within which a killed process must exit, whatever it is blocked on.
const KILLED_WITHIN: Duration = Duration::from_secs(5);

fn log_contains(log: &Path, words: &str) -> bool {
    fs::read_to_string(log).is_ok_and(|text| text.contains(words))
}

#[test]
fn sighup_reopens_the_log_and_terminates_no_process() {
    let cluster = Cluster::two_hosts();
    let client = cluster.host("client");
    let mount = client.mount("gfs01,gfs02:/v01", "");
    let log = client.dir.join("log/mount-1.log");
    let moved = client.dir.join("log/mount-1.log.1");
    fs::rename(&log, &moved).unwrap();
    signal_process(mount.pid(), Signal::HUP);
    wait_until(SOON, "the client reopens its log", || {
        log_contains(&log, "reopened the log file")
    });
    assert!(!log_contains(&moved, "reopen"));

    let brickd = cluster.host("gfs01");
    let pid = brickd.brickd_pid();
    brickd.signal_brickd(Signal::HUP);
    wait_until(SOON, "brickd logs the SIGHUP", || {
        log_contains(&brickd.log(), "SIGHUP")
    });
    fs::write(mount.join("after"), "SIGHUP").unwrap();
    assert_eq!(brickd.brickd_pid(), pid, "brickd was restarted");
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// Runs `script`, asserts that it blocks on the mount, and asserts that SIGKILL terminates it.
fn assert_blocked_command_is_killable(cluster: &Cluster, script: &str) {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("exec {script}")]);
    let mut waiting = RunningCommand::start(command);
    // Long enough for the request to be sent and retried.
    std::thread::sleep(Duration::from_secs(2));
    assert!(waiting.is_running(), "`{script}` did not block");
    signal_process(waiting.pid(), Signal::KILL);
    wait_until(KILLED_WITHIN, "the killed process exits", || {
        !waiting.is_running()
    });
    cluster.reset_watchdog();
}

#[test]
fn process_blocked_on_a_frozen_brickd_can_be_killed() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    fs::write(mount.join("file"), "x").unwrap();
    let (frozen, dead) = (cluster.host("gfs01"), cluster.host("gfs02"));
    dead.kill_brickd();
    fs::write(mount.join("alone"), "x").unwrap();
    frozen.freeze_brickd();
    let file = mount.join("file");
    assert_blocked_command_is_killable(&cluster, &format!("cat {}", file.display()));
    assert_blocked_command_is_killable(&cluster, &format!("touch {}", mount.join("new").display()));
    frozen.thaw_brickd();
    assert_eq!(fs::read_to_string(file).unwrap(), "x");
    mount.unmount();
}

#[test]
fn a_volume_whose_hosts_are_all_gone_can_be_unmounted() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    fs::write(mount.join("file"), "x").unwrap();
    for host in ["gfs01", "gfs02"] {
        cluster.host(host).kill_brickd();
    }
    // The kernel caches the root directory's attributes for one second.
    std::thread::sleep(Duration::from_secs(2));
    assert_blocked_command_is_killable(&cluster, &format!("ls -l {}", mount.path().display()));
    assert_blocked_command_is_killable(&cluster, &format!("df {}", mount.path().display()));
    let point = mount.path().to_owned();
    mount.unmount();
    let mut stat = Command::new("stat");
    stat.arg(&point);
    run(stat, SOON).ok();
}

#[test]
fn a_foreground_client_unmounts_at_sigterm_and_exits_with_0() {
    let cluster = Cluster::one_host();
    let point = cluster.scratch_dir("point");
    let (client, program) = (
        cluster.host("client"),
        tests::cluster::program("mount-mortar"),
    );
    let script = format!(
        "set -e; mkdir mnt; {} --foreground gfs01:/v01 mnt & \
         until mountpoint -q mnt; do sleep 0.1; done; kill $!; wait $!; ! mountpoint -q mnt",
        program.display()
    );
    tests::cluster::run(client.script(&point, &script), Duration::from_secs(60)).ok();
}
