//! Tests of `mortar lock` and `mortar member`: a command that runs on one host at a time and fails
//! over, and group membership.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use tests::cluster::{
    Cluster, Container, Docker, RunOptions, RunningCommand, program, signal_process, wait_until,
};

const WITHIN: Duration = Duration::from_secs(60);
const TTL: Duration = Duration::from_secs(6);
/// The singleton service of these tests: it continuously appends its name to the file `log`.
const SERVICE: &str = "sh -c 'while :; do echo $0 >>log; sleep 0.05; done' $0; true";

/// Builds a `mortar` command with exactly the given arguments, to run on `host` in the given
/// working directory.
fn mortar(cluster: &Cluster, host: &str, dir: &Path, args: &[&str]) -> Command {
    let mut command = cluster.host(host).command(program("mortar"));
    command.args(args).current_dir(dir);
    command
}

/// Returns the names of the service instances in the order in which they ran. A name repeats if its
/// instance ran again after another one.
fn runs(dir: &Path) -> Vec<String> {
    let log = fs::read_to_string(dir.join("log")).unwrap_or_default();
    let mut runs: Vec<String> = log.lines().map(str::to_owned).collect();
    runs.dedup();
    runs
}

fn wait_for_runs(dir: &Path, expected: &[&str]) {
    let what = format!("{expected:?} have run");
    wait_until(WITHIN, &what, || runs(dir).len() >= expected.len());
    assert_eq!(runs(dir), expected);
}

#[test(guarantee)]
fn locked_command_runs_on_one_host_and_fails_over() {
    let cluster = Cluster::three_peers();
    let dir = cluster.scratch_dir("service");
    let start = |host: &str| {
        let ttl = format!("{}s", TTL.as_secs());
        let args = ["lock", "notebook", "--ttl", &ttl, "--name", host, "--"];
        let args = [&args[..], &["sh", "-c", SERVICE, host]].concat();
        RunningCommand::start(mortar(&cluster, host, &dir, &args))
    };
    let run_mortar = |host: &str, args: &[&str]| {
        let within = mortar(&cluster, host, &dir, args);
        tests::cluster::run(within, WITHIN)
    };
    let one = start("gfs01");
    wait_for_runs(&dir, &["gfs01"]);
    assert_eq!(
        run_mortar("gfs02", &["lock", "notebook"]).ok(),
        "gfs01 holds notebook\n"
    );
    let refused = run_mortar("gfs02", &["lock", "notebook", "--wait", "0", "--", "true"]).refused();
    assert!(refused.contains("gfs01 holds notebook"), "{refused}");

    // SIGKILL of the holder also kills the command and its descendants. The lock is free after its
    // TTL.
    let _two = start("gfs02");
    signal_process(one.pid(), Signal::KILL);
    wait_for_runs(&dir, &["gfs01", "gfs02"]);
    // First the holder loses its local brickd, then its host is partitioned from all others.
    cluster.host("gfs02").kill_brickd();
    let three = start("gfs03");
    std::thread::sleep(2 * TTL);
    assert_eq!(
        runs(&dir),
        ["gfs01", "gfs02"],
        "the holder should renew through another peer"
    );
    cluster.host("gfs02").cut_link();
    wait_for_runs(&dir, &["gfs01", "gfs02", "gfs03"]);
    cluster.host("gfs02").restore_link();
    cluster.host("gfs02").start_brickd();

    // On SIGTERM the holder releases the lock immediately.
    signal_process(three.pid(), Signal::TERM);
    let ended = three.finish(WITHIN);
    assert_eq!(
        ended.status.code(),
        Some(128 + 15),
        "{}",
        ended.combined_output()
    );
    wait_for_runs(&dir, &["gfs01", "gfs02", "gfs03", "gfs02"]);

    let status = |script| run_mortar("gfs01", &["lock", "other", "--", "sh", "-c", script]).status;
    assert_eq!(status("exit 7").code(), Some(7));
    assert!(status("exit 0").success(), "the lock was not released");
    let refused = run_mortar("gfs01", &["lock", "other", "--", "/no/such/program"]).refused();
    assert!(refused.contains("cannot run /no/such/program"), "{refused}");
    assert_eq!(
        run_mortar("gfs01", &["lock", "other"]).ok(),
        "nobody holds other\n"
    );
}

/// A service that runs in its own process session and takes a second to shut down.
const SLOW_SERVICE: &str = "say() { for i in $(seq $1); do echo $0 >>log; sleep 0.05; done; }; \
    trap 'say 20; exit' TERM; say 2000";

#[test]
fn lock_is_held_until_the_last_descendant_exits() {
    let cluster = Cluster::one_host();
    let dir = cluster.scratch_dir("service");
    let start = |name: &str, wrapper: &str| {
        let args = [
            "lock",
            "job",
            "--ttl",
            "5s",
            "--",
            "sh",
            "-c",
            wrapper,
            SLOW_SERVICE,
            name,
        ];
        RunningCommand::start(mortar(&cluster, "gfs01", &dir, &args))
    };
    let (waits, daemonizes) = ("setsid sh -c \"$0\" $1; true", "setsid sh -c \"$0\" $1 &");
    let first = start("first", waits);
    wait_for_runs(&dir, &["first"]);
    let second = start("second", daemonizes);
    signal_process(first.pid(), Signal::TERM);
    assert_eq!(first.finish(WITHIN).status.code(), Some(128 + 15));
    wait_for_runs(&dir, &["first", "second"]);

    let third = start("third", waits);
    signal_process(second.pid(), Signal::KILL);
    wait_for_runs(&dir, &["first", "second", "third"]);

    let fourth = start("fourth", waits);
    let children = format!("/proc/{0}/task/{0}/children", third.pid());
    let supervisor = fs::read_to_string(children).unwrap();
    signal_process(supervisor.trim().parse().unwrap(), Signal::KILL);
    wait_for_runs(&dir, &["first", "second", "third", "fourth"]);
    signal_process(fourth.pid(), Signal::TERM);
    fourth.finish(WITHIN);
    assert_eq!(runs(&dir), ["first", "second", "third", "fourth"]);
}

/// Stores its first argument through a mapping that it never syncs. Then waits as long as its second.
const MAPPING_SERVICE: &str = "
import mmap, os, sys, time
state = mmap.mmap(os.open(sys.argv[3], os.O_RDWR), 3)
state[:] = sys.argv[1].encode()
open('log', 'a', 1).write(sys.argv[1] + '\\n')
time.sleep(int(sys.argv[2]))
";

#[test(guarantee)]
fn a_mapped_page_is_stored_after_an_exit_but_not_after_a_takeover() {
    let cluster = Cluster::one_host();
    let dir = cluster.scratch_dir("service");
    let mounts = ["client", "gfs01"].map(|host| cluster.mount(host, "gfs01:/v01", ""));
    let states = [0, 1].map(|it| mounts[it].join("state"));
    fs::write(&states[0], "---").unwrap();
    let serve = |value: &str, secs: &str, state: &Path| {
        // With this TTL, the holder does not learn of the takeover.
        let lock = [
            "lock", "job", "--ttl", "1h", "--", "setsid", "python3", "-c",
        ];
        let service = [MAPPING_SERVICE, value, secs, state.to_str().unwrap()];
        RunningCommand::start(mortar(
            &cluster,
            "gfs01",
            &dir,
            &[&lock[..], &service].concat(),
        ))
    };
    let former = serve("old", "600", &states[0]);
    wait_for_runs(&dir, &["old"]);
    cluster.mortar("gfs01", "lock job --free").ok();
    serve("new", "0", &states[1]).finish(WITHIN).ok();
    assert_eq!(fs::read(&states[1]).unwrap(), b"new");
    signal_process(former.pid(), Signal::TERM);
    former.finish(WITHIN);
    for state in &states {
        assert_eq!(fs::read(state).unwrap(), b"new");
    }
}

#[test]
fn a_lock_warns_of_the_mounts_that_cannot_fence_its_command() {
    let (cluster, other_pool) = (Cluster::one_host(), Cluster::one_host());
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let foreign = other_pool.mount("client", "gfs01:/v01", "");
    let dir = cluster.scratch_dir("service");
    // This client has a PID namespace of its own, as in another container. It ends with that.
    let script = format!(
        "unshare --pid --fork --kill-child sh -ec '{} gfs01:/v01 hidden -o log-file=$PWD/log; \
         touch mounted; until [ -e done ]; do sleep 0.05; done; umount hidden' &
         until [ -e mounted ]; do sleep 0.05; done
         {} lock job -- true || :; touch done; wait",
        program("mount-mortar").display(),
        program("mortar").display()
    );
    let hidden = dir.join("hidden");
    fs::create_dir(&hidden).unwrap();
    let output = tests::cluster::run(cluster.host("gfs01").script(&dir, &script), WITHIN);
    let output = output.combined_output();
    let warning_of = |point: &Path| {
        let subject = format!(" {} ", point.display());
        output.lines().find(|it| it.contains(&subject))
    };
    let names = |point, cause| warning_of(point).is_some_and(|it| it.contains(cause));
    assert!(names(foreign.path(), "in another pool"), "{output}");
    assert!(names(&hidden, "cannot see this process"), "{output}");
    assert_eq!(warning_of(mount.path()), None);
}

#[test]
fn a_lock_under_nohup_ignores_a_hangup() {
    let cluster = Cluster::one_host();
    let mut command = cluster.host("gfs01").command("nohup");
    let hang_up = "kill -HUP $PPID $$; sleep 0.5; exit 3";
    command
        .arg(program("mortar"))
        .args(["lock", "job", "--", "sh", "-c", hang_up]);
    assert_eq!(tests::cluster::run(command, WITHIN).status.code(), Some(3));
}

/// In a two-peer pool, neither peer can declare the other dead on its own. The surviving lock
/// holder keeps running.
#[test]
fn surviving_holder_keeps_running_in_a_two_peer_pool() {
    let cluster = Cluster::two_hosts();
    let dir = cluster.scratch_dir("service");
    let args = [
        "lock", "notebook", "--ttl", "6s", "--", "sh", "-c", SERVICE, "gfs01",
    ];
    let mut holder = RunningCommand::start(mortar(&cluster, "gfs01", &dir, &args));
    wait_for_runs(&dir, &["gfs01"]);
    cluster.host("gfs02").power_off();
    let before = fs::metadata(dir.join("log")).unwrap().len();
    std::thread::sleep(3 * TTL);
    assert!(holder.is_running());
    assert!(fs::metadata(dir.join("log")).unwrap().len() > before);
    cluster.host("gfs02").power_on();
}

/// Three containers of one image share a volume, and each runs the same mount and service commands.
#[test(requires("dockerd"))]
fn service_fails_over_between_containers_and_membership_follows() {
    const NAMES: [&str; 3] = ["c1", "c2", "c3"];
    const POOL: &str = "mortar --host gfs01,gfs02,gfs03";
    let cluster = Cluster::three_peers();
    let docker = Docker::start(&cluster);
    let containers = NAMES.map(|name| {
        let options = RunOptions {
            may_mount: true,
            name: Some(name.to_owned()),
            ..RunOptions::default()
        };
        let container = docker.run(&cluster, &options);
        container
            .sh("[ -e /dev/fuse ] || mknod /dev/fuse c 10 229")
            .ok();
        container
            .sh("mkdir /v01 && mount.mortar gfs01,gfs02,gfs03:/v01 /v01")
            .ok();
        container
    });
    let alive = |container: &Container<'_>| -> Vec<String> {
        let listed = container.sh(&format!("{POOL} member list")).ok();
        listed.split_whitespace().map(str::to_owned).collect()
    };
    let watcher = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    let mut running: Vec<RunningCommand> = Vec::new();
    for (at, container) in containers.iter().enumerate() {
        let service = format!(
            "cd /v01 && exec {POOL} member join --ttl 6s -- {POOL} lock notebook --ttl 6s -- sh -c '{}' {}",
            SERVICE.replace('\'', "'\\''"),
            NAMES[at]
        );
        running.push(RunningCommand::start(container.sh_command(&service)));
        wait_until(WITHIN, "the container has joined the group", || {
            alive(container).len() == at + 1
        });
    }
    assert!(containers.iter().all(|container| alive(container) == NAMES));
    wait_for_runs(watcher.path(), &["c1"]);

    containers[0].kill();
    wait_until(WITHIN, "another container takes over", || {
        runs(watcher.path()).len() == 2
    });
    wait_until(
        WITHIN,
        "the killed container leaves the member list",
        || alive(&containers[1]) == NAMES[1..],
    );
    // A pool host dies, possibly the registry leader. The service must not fail over.
    cluster.host("gfs01").power_off();
    std::thread::sleep(2 * TTL);
    let second = runs(watcher.path());
    assert_eq!(second.len(), 2, "{second:?}");

    // Partition the active container from all others. Its service must stop before another one
    // starts.
    let at = NAMES.iter().position(|name| second[1] == *name).unwrap();
    let last = NAMES[3 - at];
    containers[at].cable.cut();
    wait_for_runs(watcher.path(), &["c1", NAMES[at], last]);
    containers[at].cable.restore();
    wait_until(WITHIN, "the partitioned container rejoins", || {
        alive(&containers[at]).len() == 2
    });
    wait_for_runs(watcher.path(), &["c1", NAMES[at], last]);
}
