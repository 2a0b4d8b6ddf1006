//! A replica set is restored from a backup. The other sets keep the files whose directory entries
//! were lost in the restore.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use tests::cluster::{CLI_TIMEOUT, Cluster, VOLUME, run, wait_until};

use super::fixture::{HOSTS, SOURCE, cluster, contents, create_dir_in_set, write_synced};

const TIMEOUT: Duration = Duration::from_secs(120);

#[test(long)]
fn files_without_a_directory_entry_are_quarantined_and_reported() {
    let cluster = cluster();
    let root_host = cluster.host("gfs01");
    let with_brick_stopped = |script: &str| {
        root_host.stop_brickd();
        run(root_host.script(&root_host.brick(""), script), CLI_TIMEOUT).ok();
        root_host.start_brickd();
    };
    let mount = cluster.mount("client", SOURCE, "");
    let (done, inbox) = (
        create_dir_in_set(&cluster, &mount, 0, "done"),
        create_dir_in_set(&cluster, &mount, 1, "inbox"),
    );
    write_synced(&inbox.join("file"), "moved");
    with_brick_stopped("cp -a brick old");
    fs::rename(inbox.join("file"), done.join("file")).unwrap();
    write_synced(
        &create_dir_in_set(&cluster, &mount, 1, "tree").join("file"),
        "in a tree",
    );
    mount.unmount();

    with_brick_stopped("mv brick new; mv old brick");
    let mount = cluster.mount("client", SOURCE, "");
    let quarantine = mount.join(".mortar-quarantine-1");
    // Until the objects are quarantined, only `volume check` reports them.
    wait_until(
        TIMEOUT,
        "volume check reports the unreferenced objects",
        || {
            let output = cluster
                .mortar("gfs03", "volume check v01")
                .combined_output();
            output.contains("no directory entry refers to this object")
        },
    );
    wait_until(TIMEOUT, "both objects are quarantined", || {
        contents(&quarantine) == ["in a tree", "moved"]
    });
    assert_eq!(
        fs::metadata(&quarantine).unwrap().permissions().mode() & 0o777,
        0o700
    );
    let is_reported = |command, words| {
        cluster
            .mortar("gfs03", command)
            .combined_output()
            .contains(words)
    };
    for command in ["volume status --check", "doctor"] {
        let words = "replica set 1 has quarantined 2 files";
        wait_until(TIMEOUT, words, || is_reported(command, words));
    }

    // Apply the fix that `doctor` suggests.
    for entry in fs::read_dir(&quarantine).unwrap() {
        let entry = entry.unwrap();
        fs::rename(entry.path(), mount.join("done").join(entry.file_name())).unwrap();
    }
    assert_eq!(contents(&mount.join("done")), ["in a tree", "moved"]);
    wait_until(
        TIMEOUT,
        "doctor no longer reports quarantined files",
        || !is_reported("doctor", "quarantined"),
    );
}

#[test(long)]
fn restoring_a_mid_migration_backup_does_not_free_the_migrated_file() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let [source, target] = HOSTS.map(|host| cluster.host(host));
    cluster.bootstrap_with_bricks(
        &["gfs01", "gfs02", "gfs03"],
        &[source.disk_of_set(0, 600)],
        1,
    );
    let mount = cluster.mount("client", SOURCE, "");
    for name in ["a", "b", "c"] {
        fs::write(mount.join(name), vec![b'x'; 32 << 20]).unwrap();
    }
    let mortar = |words: String| cluster.mortar("gfs03", &words).ok();
    mortar(format!(
        "volume add-brick {VOLUME} {} force",
        target.disk_of_set(1, 900)
    ));
    mortar(format!("volume set {VOLUME} cluster.rebal-throttle lazy"));
    mortar(format!("volume rebalance {VOLUME} start"));
    let first_in = |dir: &std::path::Path| Some(fs::read_dir(dir).ok()?.next()?.ok()?.path());
    let records = target.brick("disk-1/brick/.mortar-pointers/migrations");
    let first_copy = || first_in(&first_in(&records)?);
    let began = Instant::now();
    // Poll without sleeping: the copy completes within a second.
    while first_copy().is_none() {
        assert!(began.elapsed() < TIMEOUT, "no file migrates");
        std::thread::yield_now();
    }
    source.freeze_brickd();
    let copy = target
        .brick("disk-1/brick/.mortar-set-1")
        .join(first_copy().unwrap().file_name().unwrap());
    let name = &copy.file_name().unwrap().to_str().unwrap()[..1];
    assert!(
        !copy.exists(),
        "the migration finished before the backup was taken"
    );
    let in_disk =
        |script: &str| run(source.script(&source.brick("disk-0"), script), CLI_TIMEOUT).ok();
    in_disk("cp -a brick old");
    source.thaw_brickd();
    wait_until(TIMEOUT, "the file has migrated", || copy.exists());
    mortar(format!("volume rebalance {VOLUME} stop"));
    write_synced(&mount.join(name), "newer");
    mount.unmount();

    source.stop_brickd();
    in_disk("rm -r brick; mv old brick");
    source.start_brickd();
    let mount = cluster.mount("client", SOURCE, "");
    assert_eq!(fs::read_to_string(mount.join(name)).unwrap(), "newer");
}
