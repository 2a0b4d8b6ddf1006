//! Unmodified tools for GlusterFS manage Mortar through the command `gluster`.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tests::cluster::{Cluster, Host, VOLUME, program, run, wait_until};

/// The Python environment that `tests/external.sh` installs.
const TOOLS: &str = "/opt/mortar-test-tools";
const ANSIBLE: &str = "/opt/mortar-test-tools/bin/ansible-playbook";
const PYTHON: &str = "/opt/mortar-test-tools/bin/python";
const WITHIN: Duration = Duration::from_secs(180);

/// Returns a command that runs `tool` on `host`, with `gluster` in its PATH.
fn with_gluster(cluster: &Cluster, host: &Host, tool: &str) -> Command {
    let bin = cluster.scratch_dir("bin");
    if !bin.join("gluster").exists() {
        symlink(program("mortar"), bin.join("gluster")).unwrap();
    }
    let mut command = host.command(tool);
    command.env("PATH", format!("{}:/usr/bin:/bin", bin.display()));
    command.env("LC_ALL", "C.UTF-8");
    command
}

/// Starts brickd on every host, each with a directory of its own at the returned path. Ansible
/// gives the bricks of all hosts the same paths.
fn start_with_equal_paths(cluster: &Cluster, hosts: &[&str]) -> PathBuf {
    let parent = cluster.scratch_dir("srv");
    let disk = cluster.scratch_dir("srv/disk");
    for host in hosts.iter().map(|name| cluster.host(name)) {
        host.start_brickd();
        let own = cluster.scratch_dir(&host.name);
        let mut mount = Command::new("nsenter");
        let pid = host.brickd_pid().unwrap().to_string();
        let script = r#"mount --make-rslave /; mount --bind "$0" "$1""#;
        mount.args(["--mount", "--target", &pid, "sh", "-ec", script]);
        mount.arg(own).arg(parent.join("disk"));
        run(mount, WITHIN).ok();
    }
    disk
}

#[test(requires(ANSIBLE, "nsenter"), long)]
fn ansible_builds_and_grows_a_volume_and_a_second_run_changes_nothing() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    let disk = start_with_equal_paths(&cluster, &["gfs01", "gfs02"]);
    let home = cluster.scratch_dir("ansible");
    fs::write(
        home.join("volume.yml"),
        include_str!("gluster_tools/volume.yml"),
    )
    .unwrap();
    let play = |sets: usize, changed: usize| {
        let brick = |set| format!("{}/b{set}", disk.display());
        let bricks: Vec<String> = (0..sets).map(brick).collect();
        let variables = json!({"bricks": bricks, "ansible_python_interpreter": PYTHON});
        let mut ansible = with_gluster(&cluster, cluster.host("gfs01"), ANSIBLE);
        ansible.args(["--inventory=localhost,", "--connection=local", "volume.yml"]);
        ansible.arg("--extra-vars").arg(variables.to_string());
        ansible.env("ANSIBLE_COLLECTIONS_PATH", TOOLS);
        ansible.env("ANSIBLE_REMOTE_TEMP", &home);
        ansible.env("HOME", &home).current_dir(&home);
        let recap = run(ansible, WITHIN).ok();
        assert!(recap.contains(&format!(" changed={changed} ")), "{recap}");
        assert_eq!(cluster.volume(VOLUME).sets.len(), sets);
    };

    play(1, 2);
    let mount = cluster.mount("client", "gfs01:/v01", "");
    fs::write(mount.join("file"), "kept").unwrap();
    assert_eq!(fs::metadata(mount.path()).unwrap().uid(), 36);
    play(2, 1);
    play(2, 0);
    assert_eq!(fs::read_to_string(mount.join("file")).unwrap(), "kept");
}

#[test(requires(PYTHON))]
fn glustercli_reads_a_volume_also_with_a_dead_host() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03"]);
    cluster.bootstrap_sets(&["gfs01", "gfs02", "gfs03"], 2, 2);
    let host = cluster.host("gfs01");
    host.mortar("volume set v01 user.note <a&b>").ok();
    host.mortar("volume rebalance v01 start").ok();
    let read = || -> Value {
        let mut python = with_gluster(&cluster, host, PYTHON);
        python.args(["-c", include_str!("gluster_tools/read_volume.py")]);
        serde_json::from_str(&run(python, WITHIN).ok()).unwrap()
    };
    wait_until(WITHIN, "the rebalance is completed", || {
        read()["rebalance"] == "completed"
    });
    let healthy = json!({
        "volumes": ["v01"],
        "type": "DISTRIBUTED_REPLICATE",
        "note": "<a&b>",
        "rebalance": "completed",
        "has_space": true,
        "has_profile": true,
        "health": "up",
        "pool": {"localhost": "Connected", "gfs02": "Connected", "gfs03": "Connected"},
        "online": [[true, true], [true, true]],
        "entries": ["0", "0", "0", "0"],
    });
    assert_eq!(read(), healthy);

    cluster.host("gfs02").kill_brickd();
    wait_until(WITHIN, "the pool reports the dead host", || {
        read()["pool"]["gfs02"] == "Disconnected"
    });
    let degraded = read();
    assert_eq!(degraded["health"], "partial");
    assert_eq!(degraded["online"], json!([[true, false], [true, false]]));
    assert_eq!(degraded["entries"][1], "-");
}

#[test]
fn arbiters_and_the_calls_of_exporters_work() {
    let cluster = Cluster::three_peers();
    let (host, [a, b, c]) = (
        cluster.host("gfs01"),
        ["gfs01", "gfs02", "gfs03"].map(|it| cluster.host(it).brick_spec("glusterfs/new")),
    );
    assert!(
        host.mortar(&format!(
            "volume create n replica 3 arbiter 1 {a} {b} localhost:/x force"
        ))
        .refused()
        .contains("localhost")
    );
    for (words, element) in [
        (
            format!("volume create n replica 3 arbiter 1 {a} {b} {c} force"),
            "<volCreate>",
        ),
        ("volume start n".into(), "<output>"),
        (
            format!("volume add-brick n {a}2 {b}2 {c}2 force"),
            "<output>",
        ),
        ("volume info n".into(), "<brickCount>4<"),
        ("vol heal n info --nolog".into(), "<healInfo>"),
        (
            "volume profile n info cumulative".into(),
            "<cumulativeStats>",
        ),
        ("volume status n tasks".into(), "<tasks/>"),
        ("snapshot info".into(), "<snapInfo>"),
        ("system:: uuid get".into(), "<uuid>"),
        (
            format!("volume remove-brick n {a}2 {b}2 start"),
            "<task-id>",
        ),
        (
            format!("volume remove-brick n {a}2 {b}2 status"),
            "<aggregate>",
        ),
    ] {
        let xml = host
            .mortar(&format!("{words} --xml --glusterd-sock=/none"))
            .ok();
        assert!(xml.contains(element), "{words}: {xml}");
    }
    assert!(!cluster.host("gfs03").brick("glusterfs/new").exists());
    assert!(host.mortar("doctor --xml").refused().contains("<opRet>-1"));
}
