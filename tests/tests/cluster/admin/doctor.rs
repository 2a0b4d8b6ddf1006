//! Checks that `mortar doctor` reports common misconfigurations, each with a suggested fix.

use std::time::Duration;

use serde_json::Value;
use tests::cluster::{Cluster, FAKETIME, VOLUME, wait_until};

const WITHIN: Duration = Duration::from_secs(60);

/// Runs `doctor` on `host` and returns its findings as (description, suggested fix). Low disk space
/// is ignored because the test machine's disks may be nearly full.
fn findings(cluster: &Cluster, host: &str) -> Vec<(String, String)> {
    let output = cluster.mortar(host, "--json doctor");
    let json: Value = serde_json::from_str(&output.stdout).expect("doctor prints one JSON object");
    assert_eq!(
        output.status.success(),
        json["ok"] == true,
        "{}",
        output.combined_output()
    );
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let findings = json["findings"].as_array().unwrap().iter();
    let all = findings.map(|it| (text(&it["words"]), text(&it["cure"])));
    all.filter(|(description, _)| !description.contains("the disk of"))
        .collect()
}

/// Waits for a `doctor` finding whose description and suggested fix contain the given texts.
fn wait_for_finding(cluster: &Cluster, host: &str, description: &str, fix: &str) {
    let mut last = Vec::new();
    let is_there = |found: &[(String, String)]| {
        found
            .iter()
            .any(|it| it.0.contains(description) && it.1.contains(fix))
    };
    let what = format!("doctor reports '{description}' and suggests '{fix}'");
    wait_until(WITHIN, &what, || {
        last = findings(cluster, host);
        is_there(&last) || {
            eprintln!("{last:?}");
            false
        }
    });
}

#[test(requires(FAKETIME))]
fn doctor_reports_unreachable_hosts_and_clock_skew() {
    let cluster = Cluster::three_peers();
    let hosts = ["gfs01", "gfs02", "gfs03"].map(|name| cluster.host(name));
    wait_until(WITHIN, "doctor has no findings", || {
        findings(&cluster, "gfs01").is_empty()
    });
    let output = cluster.mortar("gfs01", "doctor").stdout;
    assert!(
        output.contains("may mount v01 and administer the pool"),
        "{output}"
    );
    assert!(
        output.contains("'mortar pool admin-allow peers'"),
        "{output}"
    );

    // A firewall that blocks only one direction.
    hosts[0].drop_from(hosts[2]);
    wait_for_finding(
        &cluster,
        "gfs02",
        "gfs03 cannot reach gfs01",
        "port 24017/tcp in the firewall of gfs01",
    );
    hosts[0].clear_packet_filters();
    wait_until(WITHIN, "doctor has no findings again", || {
        findings(&cluster, "gfs02").is_empty()
    });

    hosts[1].kill_brickd();
    wait_for_finding(
        &cluster,
        "gfs01",
        "gfs02 does not respond",
        "'systemctl status brickd' on gfs02",
    );
    hosts[1].set_clock("+90s");
    hosts[1].start_brickd();
    wait_for_finding(
        &cluster,
        "gfs01",
        "the clock of gfs02 is",
        "'timedatectl set-ntp true' on gfs02",
    );
    hosts[0].kill_brickd();
    let silent = cluster.mortar("gfs01", "doctor").refused();
    assert!(silent.contains("'systemctl start brickd'"), "{silent}");
    hosts[0].start_brickd();
}

#[test]
fn doctor_advises_a_stale_host_that_restarts_without_its_partner() {
    let cluster = Cluster::two_hosts();
    wait_for_finding(
        &cluster,
        "gfs01",
        "a two-peer pool cannot distinguish",
        "'mortar peer probe HOST'",
    );
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    cluster.host("gfs01").kill_brickd();
    std::fs::write(mount.join("newer"), "on gfs02").unwrap();
    mount.unmount();
    cluster.host("gfs02").kill_brickd();
    cluster.host("gfs01").start_brickd();
    wait_for_finding(&cluster, "gfs01", "gfs02 does not respond", "on gfs02");
    wait_for_finding(&cluster, "gfs01", "mortar volume start v01 force", "");
    cluster.host("gfs02").start_brickd();
    cluster.wait_in_sync(VOLUME);

    // Simulates a brick whose disk is unmounted or was replaced.
    let brick = cluster.brick("gfs02");
    cluster.host("gfs02").stop_brickd();
    std::fs::rename(brick.join(".mortar"), brick.with_extension("away")).unwrap();
    cluster.host("gfs02").start_brickd();
    let fix = format!("reset-brick v01 gfs02:{} start", brick.display());
    wait_for_finding(&cluster, "gfs01", "it has no .mortar", &fix);
}
