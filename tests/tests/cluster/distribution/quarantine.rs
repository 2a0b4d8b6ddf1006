//! A replica set is restored from a backup. The other sets keep the files whose directory entries
//! were lost in the restore.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use tests::cluster::{CLI_TIMEOUT, run, wait_until};

use super::fixture::{SOURCE, cluster, contents, create_dir_in_set, write_synced};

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
