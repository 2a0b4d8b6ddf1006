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

/// A host continues standalone and is then lost, and the other host's brick is forced to start in
/// its place. The lost host then returns.
#[test]
fn returning_host_waits_for_a_probe_and_its_changes_are_merged() {
    let cluster = Cluster::two_hosts();
    let lost = cluster.primary(VOLUME);
    let left = cluster.host(other_host_name(lost));
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    write_synced(&mount, "before");
    left.kill_brickd();
    write_synced(&mount, "alone");
    mount.unmount();
    lost.kill_brickd();

    left.start_brickd();
    left.mortar("registry recover --force").ok();
    left.mortar(&format!(
        "volume start {VOLUME} force {}",
        default_brick_spec(left)
    ))
    .ok();
    let mount = cluster.mount("client", &format!("{}:/v01", left.name), "");
    write_synced(&mount, "after");

    lost.start_brickd();
    let words = format!("peer probe {}", lost.name);
    let output = wait_for_note(lost, &words);
    assert!(output.contains("was recovered without"), "{output}");
    // The note survives a restart, even while the other host is down.
    left.kill_brickd();
    lost.stop_brickd();
    lost.start_brickd();
    wait_for_note(lost, &words);
    left.start_brickd();
    let refused = lost.mortar(&format!("peer probe {}", left.name)).refused();
    assert!(refused.contains(&words), "{refused}");

    probe(left, &lost.name);
    assert_has_files(&mount, &["before", "alone", "after"]);
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[FENCED_LOG, SUPERSEDED_LOG]);
}

/// Each side of a network partition is recovered into its own pool.
#[test]
fn separately_recovered_pools_are_reunited_by_a_probe() {
    let cluster = Cluster::two_hosts();
    let mounts = SIDES.map(|host| cluster.mount(host, &format!("{host}:/v01"), ""));
    write_synced(&mounts[0], "before");
    cluster.host("gfs01").cut_link();
    std::thread::scope(|scope| {
        for (mount, name) in mounts.iter().zip(["one", "two"]) {
            scope.spawn(move || write_synced(mount, name));
        }
    });
    for host in SIDES {
        cluster.mortar(host, "registry recover --force").ok();
    }
    for (mount, name) in mounts.iter().zip(["one-later", "two-later"]) {
        write_synced(mount, name);
    }
    cluster.host("gfs01").restore_link();
    probe(cluster.host("gfs01"), "gfs02");
    let output = probe(cluster.host("gfs02"), "gfs01");
    assert!(output.contains("already in peer list"), "{output}");
    for mount in &mounts {
        assert_has_files(mount, &["before", "one", "two", "one-later", "two-later"]);
    }
    cluster.assert_healed_and_equal();
    mounts.into_iter().for_each(Mount::unmount);
    cluster.assert_logs_clean(&[FENCED_LOG]);
}

/// Each side of a network partition is recovered into its own pool. One side creates a new volume,
/// so the other's probe of it is rejected.
#[test]
fn rejected_peer_probe_changes_nothing() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("gfs02", "gfs02:/v01", "");
    write_synced(&mount, "before");
    cluster.host("gfs01").cut_link();
    write_synced(&mount, "alone");
    for host in SIDES {
        cluster.mortar(host, "registry recover --force").ok();
    }
    let two = cluster.host("gfs02");
    let create = format!("volume create new {} force", two.brick_spec("new"));
    two.mortar(&create).ok();
    write_synced(&mount, "later");
    cluster.host("gfs01").restore_link();

    let mut refused = String::new();
    wait_until(TIMEOUT, "the probe reports why gfs02 cannot join", || {
        refused = cluster.mortar("gfs01", "peer probe gfs02").refused();
        refused.contains("which this pool does not have")
    });
    let names = ["before", "alone", "later"];
    assert_has_files(&mount, &names);
    two.stop_brickd();
    two.start_brickd();
    for name in names {
        assert_eq!(fs::read_to_string(mount.join(name)).unwrap(), name);
    }
    write_synced(&mount, "restarted");

    two.mortar("volume delete new").ok();
    probe(cluster.host("gfs01"), "gfs02");
    assert_has_files(&mount, &["before", "alone", "later", "restarted"]);
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[FENCED_LOG]);
}

/// Follows docs/administration.md: recover the registry, probe a new host, and replace the lost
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

/// One of two hosts loses its data directory, but not its brick.
#[test]
fn host_that_lost_its_data_directory_regains_its_brick() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    write_synced(&mount, "before");
    let wiped = cluster.host("gfs02");
    wiped.kill_brickd();
    write_synced(&mount, "alone");
    fs::remove_dir_all(wiped.data_dir()).unwrap();
    wiped.start_brickd();
    let refused = cluster.mortar("gfs01", "peer probe gfs02").refused();
    assert!(refused.contains("quorum is not met"), "{refused}");
    cluster.mortar("gfs01", "registry recover --force").ok();
    let output = probe(cluster.host("gfs01"), "gfs02");
    assert!(output.contains("had lost its data directory"), "{output}");
    cluster.assert_healed_and_equal();
    assert_has_files(&mount, &["before", "alone"]);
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
#[test]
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

#[test]
fn fsync_reports_writes_that_a_forced_replica_lacks() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    let mut file = File::create(mount.join("file")).unwrap();
    file.sync_all().unwrap();
    let (lost, left) = (cluster.host("gfs01"), cluster.host("gfs02"));
    left.kill_brickd();
    file.write_all(b"on one replica").unwrap();
    lost.kill_brickd();
    left.start_brickd();
    let force_start = format!("volume start {VOLUME} force {}", default_brick_spec(left));
    wait_for_note(left, &force_start);
    left.mortar(&force_start).ok();
    assert_eq!(file.sync_all().unwrap_err().raw_os_error(), Some(libc::EIO));
    file.sync_all().unwrap();
}

#[test]
fn fsync_reports_a_forced_start_after_a_restart_and_a_change_of_primary() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    let mut file = File::create(mount.join("file")).unwrap();
    file.sync_all().unwrap();
    let (lost, left) = (cluster.host("gfs01"), cluster.host("gfs02"));
    left.kill_brickd();
    file.write_all(b"on one replica").unwrap();
    cluster.host("client").cut_link();
    lost.kill_brickd();
    left.start_brickd();
    let force_start = format!("volume start {VOLUME} force {}", default_brick_spec(left));
    wait_for_note(left, &force_start);
    left.mortar(&force_start).ok();
    left.stop_brickd();
    left.start_brickd();
    let [old, new] = [lost, cluster.host("gfs03")].map(default_brick_spec);
    let replace = format!("volume replace-brick {VOLUME} {old} {new} commit force");
    wait_until(
        Duration::from_secs(60),
        "the lost brick is replaced",
        || left.mortar(&replace).status.success(),
    );
    cluster.wait_in_sync(VOLUME);
    // The registry needs this peer's vote.
    lost.start_brickd();
    left.stop_brickd();
    cluster.host("client").restore_link();
    assert_eq!(file.sync_all().unwrap_err().raw_os_error(), Some(libc::EIO));
    assert_eq!(fs::read(mount.join("file")).unwrap(), b"");
}
