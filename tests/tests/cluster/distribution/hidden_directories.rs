//! The directories in which bricks keep pointers and remote objects.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use mortar_common::Gfid;
use tests::cluster::{Cluster, VOLUME, wait_until};

use super::fixture::{HOSTS, SOURCE, cluster, create_dir_in_set};

#[test]
fn hidden_directories_are_private_and_do_not_collide_with_users_names() {
    let cluster = Cluster::new(&["gfs01", "client"]);
    cluster.bootstrap_sets(&["gfs01"], 1, 1);
    let host = cluster.host("gfs01");
    let mount = cluster.mount("client", "gfs01:/v01", "io-timeout=20");
    fs::create_dir(mount.join(".mortar-pointers")).unwrap();
    fs::write(mount.join(".mortar-pointers/file"), "the user's").unwrap();
    host.mortar(&format!(
        "volume add-brick {VOLUME} {} force",
        host.brick_spec("second")
    ))
    .ok();
    let hidden = host.brick("second/.mortar-set-1");
    let mut number = 0;
    wait_until(
        Duration::from_secs(60),
        "a file is placed in the new set",
        || {
            number += 1;
            fs::write(mount.join(format!("file{number}")), "data").unwrap();
            hidden.exists()
        },
    );
    for name in [".mortar-pointers~", ".mortar-set-0", ".mortar-quarantine-1"] {
        let created = fs::create_dir(mount.join(name)).unwrap_err();
        let renamed = fs::rename(mount.join("file1"), mount.join(name)).unwrap_err();
        let kinds = [created.kind(), renamed.kind()];
        assert_eq!(kinds, [ErrorKind::PermissionDenied; 2], "{name}");
    }
    let kept = fs::read_to_string(mount.join(".mortar-pointers/file"));
    assert_eq!(kept.unwrap(), "the user's");
    cluster.assert_volume_check_clean(VOLUME);

    let mode = fs::metadata(&hidden).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
}

#[test]
fn a_pointer_directory_that_was_named_after_the_versions_directory_is_renamed() {
    let cluster = cluster();
    cluster.disable_checksums();
    let mount = cluster.mount("client", SOURCE, "");
    let far = create_dir_in_set(&cluster, &mount, 1, "far");
    let host = cluster.host(HOSTS[0]);
    let [wrong, right] =
        [Gfid::SPLIT, Gfid::ROOT].map(|it| host.brick(&format!("brick/.mortar-pointers/{it}")));
    host.stop_brickd();
    fs::rename(&right, wrong).unwrap();
    host.start_brickd();
    wait_until(
        Duration::from_secs(60),
        "the directory has its own name",
        || right.exists(),
    );
    fs::remove_dir(far).unwrap();
    cluster.assert_volume_check_clean(VOLUME);
}
