//! A replica set is restored from a backup that predates migrations or renames.

use std::fs;
use std::time::Duration;

use rustix::fs::{XattrFlags, setxattr};
use tests::cluster::{CLI_TIMEOUT, Cluster, VOLUME, run, wait_until};

use super::fixture::{HOSTS, SOURCE, cluster, contents, create_dir_in_set, drain, write_synced};

const TIMEOUT: Duration = Duration::from_secs(120);

fn with_brick_stopped(cluster: &Cluster, host: &str, script: &str) {
    let host = cluster.host(host);
    host.stop_brickd();
    run(host.script(&host.brick(""), script), CLI_TIMEOUT).ok();
    host.start_brickd();
}

#[test(long)]
fn migrated_files_keep_their_current_version_and_old_ones_are_quarantined() {
    let cluster = cluster();
    let mount = cluster.mount("client", SOURCE, "");
    let (tree, large) = (
        create_dir_in_set(&cluster, &mount, 0, "tree"),
        "0123456".repeat(1_500_000),
    );
    for (name, text) in [("changed", &*large), ("same", "same")] {
        write_synced(&tree.join(name), text);
    }
    with_brick_stopped(&cluster, "gfs01", "cp -a brick old");
    cluster.wait_in_sync(VOLUME);
    drain(&cluster, &cluster.host("gfs01").brick_spec("brick"), "stop");
    write_synced(&tree.join("changed"), "new");
    mount.unmount();

    cluster.host("gfs02").stop_brickd();
    with_brick_stopped(&cluster, "gfs01", "rm -r brick; mv old brick");
    wait_until(TIMEOUT, "the waiting set is reported", || {
        let output = cluster
            .mortar("gfs03", "volume status --check")
            .combined_output();
        output.contains("replica set 0 was restored from a backup")
    });
    cluster.host("gfs02").start_brickd();
    let mount = cluster.mount("client", SOURCE, "");
    assert_eq!(contents(&mount.join("tree")), ["new", "same"]);
    wait_until(TIMEOUT, "the old version is quarantined", || {
        contents(&mount.join(".mortar-quarantine-0")) == [&*large]
    });
    drain(
        &cluster,
        &cluster.host("gfs02").brick_spec("brick"),
        "commit",
    );
    assert_eq!(contents(&mount.join("tree")), ["new", "same"]);
}

/// Returns the registry's generation of `set`.
fn generation(cluster: &Cluster, set: usize) -> u64 {
    let status = cluster.host("gfs03").volume_status(VOLUME).unwrap();
    status.volume.unwrap().sets[set].generation
}

#[test]
fn removing_a_name_that_a_restore_brought_back_keeps_the_renamed_file() {
    let cluster = cluster();
    let mount = cluster.mount("client", SOURCE, "");
    let [old, new] =
        [(0, "old"), (1, "new")].map(|(set, name)| create_dir_in_set(&cluster, &mount, set, name));
    fs::create_dir(old.join("dir")).unwrap();
    for name in ["file", "dir/inner"] {
        write_synced(&old.join(name), name);
    }
    with_brick_stopped(&cluster, "gfs01", "cp -a brick old; cp -a brick again");
    for name in ["file", "dir"] {
        fs::rename(old.join(name), new.join(name)).unwrap();
    }
    wait_until(TIMEOUT, "the renames are registered", || {
        generation(&cluster, 0) > 0
    });
    mount.unmount();

    with_brick_stopped(&cluster, "gfs01", "rm -r brick; mv old brick");
    let mount = cluster.mount("client", SOURCE, "");
    fs::remove_dir_all(mount.join("old")).unwrap();
    assert_eq!(contents(&mount.join("new")), ["dir/inner", "file"]);
    cluster
        .mortar("gfs03", &format!("volume check {VOLUME}"))
        .ok();
    mount.unmount();

    // This backup claims to be current, so only the check can notice.
    let pointers = cluster.host("gfs01").brick("again/.mortar-pointers");
    setxattr(
        pointers,
        "trusted.mortar-generation",
        b"999",
        XattrFlags::empty(),
    )
    .unwrap();
    with_brick_stopped(&cluster, "gfs01", "rm -r brick; mv again brick");
    cluster.wait_in_sync(VOLUME);
    let report = cluster
        .mortar("gfs03", &format!("volume check {VOLUME}"))
        .combined_output();
    assert_eq!(report.matches("omits this name").count(), 2, "{report}");
    assert!(
        report.contains("/new/file") && report.contains("/new/dir"),
        "{report}"
    );

    cluster
        .mortar("gfs03", &format!("volume stop {VOLUME}"))
        .ok();
    let [first, second] = HOSTS.map(|it| cluster.host(it).brick("brick").display().to_string());
    let copy = cluster.host("gfs03").brick("copy");
    cluster.mortar(
        "gfs03",
        &format!("salvage {first} {second} {}", copy.display()),
    );
    assert_eq!(contents(&copy.join("new")), ["file"]);
}

#[test(long)]
fn a_second_restore_returns_quarantined_files_to_their_names() {
    let cluster = cluster();
    let mount = cluster.mount("client", SOURCE, "");
    let [names, data] = [(0, "names"), (1, "data")]
        .map(|(set, name)| create_dir_in_set(&cluster, &mount, set, name));
    with_brick_stopped(&cluster, "gfs01", "cp -a brick first");
    write_synced(&data.join("file"), "kept");
    fs::rename(data.join("file"), names.join("file")).unwrap();
    wait_until(TIMEOUT, "the rename is registered", || {
        generation(&cluster, 0) > 0
    });
    mount.unmount();

    with_brick_stopped(&cluster, "gfs01", "mv brick second; mv first brick");
    let mount = cluster.mount("client", SOURCE, "");
    wait_until(TIMEOUT, "the file is quarantined", || {
        contents(&mount.join(".mortar-quarantine-1")) == ["kept"]
    });
    mount.unmount();

    with_brick_stopped(&cluster, "gfs01", "rm -r brick; mv second brick");
    let mount = cluster.mount("client", SOURCE, "");
    wait_until(TIMEOUT, "the file has its link again", || {
        cluster
            .mortar("gfs03", &format!("volume check {VOLUME}"))
            .status
            .success()
    });
    assert_eq!(contents(&mount.join("names")), ["kept"]);
}
