//! A replica set is restored from a backup. The other sets keep the files whose directory entries
//! were lost in the restore.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use tests::cluster::{CLI_WITHIN, Cluster, VOLUME, run, wait_until};

use super::two_sets::{HOSTS, SOURCE, cluster, contents, directory_in, write_synced};

const WITHIN: Duration = Duration::from_secs(120);

#[test(long)]
fn files_without_a_name_are_quarantined_and_reported() {
    let cluster = cluster();
    let root_host = cluster.host("gfs01");
    let with_brick_stopped = |script: &str| {
        root_host.stop_brickd();
        run(root_host.script(&root_host.brick(""), script), CLI_WITHIN).ok();
        root_host.start_brickd();
    };
    let mount = cluster.mount("client", SOURCE, "");
    let (done, inbox) = (
        directory_in(&cluster, &mount, 0, "done"),
        directory_in(&cluster, &mount, 1, "inbox"),
    );
    write_synced(&inbox.join("file"), "moved");
    with_brick_stopped("cp -a brick old");
    fs::rename(inbox.join("file"), done.join("file")).unwrap();
    write_synced(
        &directory_in(&cluster, &mount, 1, "tree").join("file"),
        "in a tree",
    );
    mount.unmount();

    with_brick_stopped("mv brick new; mv old brick");
    let mount = cluster.mount("client", SOURCE, "");
    let quarantine = mount.join(".mortar-quarantine-1");
    // Until the objects are quarantined, only `volume check` reports them.
    wait_until(WITHIN, "volume check reports the unreferenced objects", || {
        let said = cluster.mortar("gfs03", "volume check v01").said();
        said.contains("no directory entry refers to this object")
    });
    wait_until(WITHIN, "both objects are quarantined", || {
        contents(&quarantine) == ["in a tree", "moved"]
    });
    assert_eq!(
        fs::metadata(&quarantine).unwrap().permissions().mode() & 0o777,
        0o700
    );
    let is_reported = |command, words| cluster.mortar("gfs03", command).said().contains(words);
    for command in ["volume status --check", "doctor"] {
        let words = "replica set 1 has quarantined 2 files";
        wait_until(WITHIN, words, || is_reported(command, words));
    }

    // Apply the fix that `doctor` suggests.
    for entry in fs::read_dir(&quarantine).unwrap() {
        let entry = entry.unwrap();
        fs::rename(entry.path(), mount.join("done").join(entry.file_name())).unwrap();
    }
    assert_eq!(contents(&mount.join("done")), ["in a tree", "moved"]);
    wait_until(WITHIN, "doctor no longer reports quarantined files", || {
        !is_reported("doctor", "quarantined")
    });
}

#[test]
fn a_directory_whose_files_a_restored_set_lacks_can_be_removed() {
    let cluster = cluster();
    let host = cluster.host("gfs02");
    let with_brick_stopped = |script: &str| {
        host.stop_brickd();
        run(host.script(&host.brick(""), script), CLI_WITHIN).ok();
        host.start_brickd();
    };
    let mount = cluster.mount("client", SOURCE, "");
    let (names, data) = (
        directory_in(&cluster, &mount, 0, "names"),
        directory_in(&cluster, &mount, 1, "data"),
    );
    let put = |name: &str| {
        write_synced(&data.join(name), name);
        fs::rename(data.join(name), names.join(name)).unwrap();
    };
    put("old");
    with_brick_stopped("cp -a brick old");
    (0..5).for_each(|number| put(&format!("new{number}")));
    mount.unmount();

    with_brick_stopped("rm -r brick; mv old brick");
    let mount = cluster.mount("client", SOURCE, "");
    let refused = fs::remove_dir(mount.join("names")).unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(libc::ENOTEMPTY));
    assert_eq!(contents(&mount.join("names")), ["old"]);
    run(host.script(mount.path(), "rm -rf names"), CLI_WITHIN).ok();
    cluster.assert_check_finds_nothing(VOLUME);
}

#[test(long)]
fn a_backup_from_the_middle_of_a_migration_does_not_free_the_migrated_file() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let [source, target] = HOSTS.map(|host| cluster.host(host));
    cluster.found_with(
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
    let copies = target.brick("disk-1/brick/.mortar-set-1");
    let first_copy = || Some(fs::read_dir(&copies).ok()?.next()?.ok()?.path());
    let began = Instant::now();
    // Poll without sleeping: the copy completes within a second.
    while first_copy().is_none() {
        assert!(began.elapsed() < WITHIN, "no file migrates");
        std::thread::yield_now();
    }
    source.freeze_brickd();
    let copy = first_copy().unwrap();
    let name = &copy.file_name().unwrap().to_str().unwrap()[..1];
    let original = source.brick("disk-0/brick").join(name);
    assert!(original.exists(), "the migration finished before the backup was taken");
    let in_disk =
        |script: &str| run(source.script(&source.brick("disk-0"), script), CLI_WITHIN).ok();
    in_disk("cp -a brick old");
    source.thaw_brickd();
    wait_until(WITHIN, "the file has migrated", || !original.exists());
    mortar(format!("volume rebalance {VOLUME} stop"));
    write_synced(&mount.join(name), "newer");
    mount.unmount();

    source.stop_brickd();
    in_disk("rm -r brick; mv old brick");
    source.start_brickd();
    // The report requires the pointer to be gone, so the restored set has aborted the migration by
    // then.
    wait_until(WITHIN, "the newer version is reported", || {
        assert_eq!(fs::read_to_string(&copy).unwrap(), "newer");
        let said = cluster.mortar("gfs03", "volume check v01").said();
        said.contains("no directory entry refers to this object")
    });
    source.stop_brickd();
    source.start_brickd();
    wait_until(WITHIN, "doctor reports the quarantined file", || {
        cluster
            .mortar("gfs03", "doctor")
            .said()
            .contains("replica set 1 has quarantined")
    });
    assert_eq!(fs::read_to_string(&copy).unwrap(), "newer");
}
