//! One of two hosts without a witness is lost. Recovery with exactly the commands that Mortar's
//! messages suggest loses no synced data.

mod distributed;

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tests::cluster::{AllowedLogLine, Cluster, Host, Mount, VOLUME, wait_until};

const TIMEOUT: Duration = Duration::from_secs(90);
const SIDES: [&str; 2] = ["gfs01", "gfs02"];

const FENCED_LOG: AllowedLogLine<'static> = AllowedLogLine {
    text: "replica does not serve clients",
    why: "split-brain: one replica is fenced until it is merged",
};
const SUPERSEDED_LOG: AllowedLogLine<'static> = AllowedLogLine {
    text: "this peer's bricks will not serve requests: the pool was recovered without",
    why: "the pool was recovered while this host was offline",
};

/// Writes a file whose content is its name, and fsyncs both the file and its directory.
fn write_synced(mount: &Mount, name: &str) {
    let mut file = File::create(mount.join(name)).unwrap();
    file.write_all(name.as_bytes()).unwrap();
    file.sync_all().unwrap();
    File::open(mount.path()).unwrap().sync_all().unwrap();
}

/// Waits until each file in `names` is readable on `mount` with its name as its content.
#[track_caller]
fn assert_has_files(mount: &Mount, names: &[&str]) {
    for name in names {
        wait_until(TIMEOUT, &format!("{name} is in the volume"), || {
            fs::read_to_string(mount.join(name)).is_ok_and(|text| text == *name)
        });
    }
}

/// Runs `peer probe` until it succeeds, because a peer may time out on a busy machine. Returns the
/// command's output.
#[track_caller]
fn probe(from: &Host, host: &str) -> String {
    let mut output = String::new();
    wait_until(
        TIMEOUT,
        &format!("{} adds {host} to the pool", from.name),
        || {
            let ran = from.mortar(&format!("peer probe {host}"));
            output = ran.to_string();
            ran.status.success()
        },
    );
    let status = from.mortar("peer status").ok();
    assert!(
        !status.contains(&format!(
            "{host} and this peer have had separate registries"
        )),
        "{status}"
    );
    output
}

fn other_host_name(host: &Host) -> &'static str {
    let [one, two] = SIDES;
    if host.name == one { two } else { one }
}

fn default_brick_spec(host: &Host) -> String {
    host.brick_spec("glusterfs/distributed")
}

/// Returns the output of `volume status` on `host`.
#[track_caller]
fn volume_status(host: &Host) -> String {
    host.mortar(&format!("volume status {VOLUME}")).ok()
}

#[track_caller]
fn wait_for_note(host: &Host, words: &str) -> String {
    let mut output = String::new();
    let what = format!("'volume status' on {} contains '{words}'", host.name);
    wait_until(TIMEOUT, &what, || {
        output = volume_status(host);
        output.contains(words)
    });
    output
}

/// Both hosts lose power and only one returns. Its `volume status` shows the commands that restore
/// service.
#[test]
fn remaining_host_shows_the_commands_that_restore_service() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    write_synced(&mount, "kept");
    // Freeze both first, so that neither sees the other die and continues standalone.
    let hosts = SIDES.map(|host| cluster.host(host));
    hosts.iter().for_each(|host| host.freeze_brickd());
    hosts.iter().for_each(|host| host.kill_brickd());
    let left = cluster.host("gfs02");
    left.start_brickd();
    let force_start = format!("volume start {VOLUME} force {}", default_brick_spec(left));
    let output = wait_for_note(left, "registry recover --force");
    assert!(output.contains(&force_start), "{output}");
    let row = output.lines().find(|line| line.contains(" N "));
    assert!(
        row.is_some(),
        "the brick should be shown as offline: {output}"
    );
    let refused = left.mortar(&force_start).refused();
    assert!(refused.contains("registry recover --force"), "{refused}");
    let refused = left
        .mortar(&format!("volume start {VOLUME} force"))
        .refused();
    assert!(
        refused.contains("no replica of the volume can become primary"),
        "{refused}"
    );

    left.mortar("registry recover --force").ok();
    let output = wait_for_note(left, &force_start);
    assert!(!output.contains("registry recover"), "{output}");
    left.mortar(&force_start).ok();
    assert_has_files(&mount, &["kept"]);
    write_synced(&mount, "later");
    // The lost host returns after all.
    cluster.host("gfs01").start_brickd();
    probe(left, "gfs01");
    cluster.assert_healed_and_equal();
    assert_has_files(&mount, &["kept", "later"]);
    mount.unmount();
    cluster.assert_logs_clean(&[SUPERSEDED_LOG]);
}

/// Follows docs/operate/bricks.md: recover the registry, probe a new host, and replace the lost
/// host's brick.
#[test]
fn permanently_lost_host_is_replaced() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    cluster.bootstrap(&SIDES, 2);
    cluster.host("gfs03").start_brickd();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    write_synced(&mount, "before");
    cluster.host("gfs02").power_off();
    write_synced(&mount, "alone");
    let (old, new) = (
        default_brick_spec(cluster.host("gfs02")),
        default_brick_spec(cluster.host("gfs03")),
    );
    let left = |words: &str| cluster.mortar("gfs01", words).ok();
    left("registry recover --force");
    probe(cluster.host("gfs01"), "gfs03");
    left(&format!(
        "volume replace-brick {VOLUME} {old} {new} commit force"
    ));
    left("peer detach gfs02 force");
    cluster.wait_healed(VOLUME);
    tests::cluster::assert_bricks_equal(&cluster.brick("gfs01"), &cluster.brick("gfs03"));
    // The new host is a full voter, so it can continue standalone too.
    cluster.host("gfs01").kill_brickd();
    assert_has_files(&mount, &["before", "alone"]);
    write_synced(&mount, "later");
    cluster.host("gfs01").start_brickd();
    cluster.wait_healed(VOLUME);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// A detached host gets a new peer identity when it is probed again, and can still run bricks.
#[test]
fn detached_host_runs_bricks_after_a_new_probe() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    for host in ["gfs01", "gfs02", "gfs03"] {
        cluster.host(host).start_brickd();
    }
    let first = |words: &str| cluster.mortar("gfs01", words).ok();
    probe(cluster.host("gfs01"), "gfs02");
    first("peer detach gfs02");
    probe(cluster.host("gfs01"), "gfs02");
    let bricks = SIDES
        .map(|host| default_brick_spec(cluster.host(host)))
        .join(" ");
    first(&format!("volume create {VOLUME} replica 2 {bricks} force"));
    first(&format!("volume start {VOLUME}"));
    cluster.wait_in_sync(VOLUME);
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    write_synced(&mount, "kept");
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// With a witness: the only in-sync replica is lost, and the stale one is forced to start. When the
/// lost replica returns, the changes that only it had are merged.
#[test(guarantee)]
fn forcing_a_stale_replica_loses_no_data_once_the_other_returns() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    write_synced(&mount, "before");
    let (lost, left) = (cluster.host("gfs01"), cluster.host("gfs02"));
    left.kill_brickd();
    write_synced(&mount, "alone");
    mount.unmount();
    lost.kill_brickd();
    left.start_brickd();
    let force_start = format!("volume start {VOLUME} force {}", default_brick_spec(left));
    wait_for_note(left, &force_start);
    left.mortar(&force_start).ok();
    let mount = cluster.mount("client", "gfs02:/v01", "");
    write_synced(&mount, "after");
    lost.start_brickd();
    assert_has_files(&mount, &["before", "alone", "after"]);
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[FENCED_LOG]);
}
