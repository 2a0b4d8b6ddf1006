//! Bricks below a directory that has the setgid bit and a default ACL.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

use rustix::fs::{XattrFlags, setxattr};
use tests::acl::{ACL_UNDEFINED_ID, acl};
use tests::cluster::{Cluster, Mount, VOLUME};

fn share_with_a_group(dir: &Path) {
    chown(dir, None, Some(50)).unwrap();
    fs::set_permissions(dir, Permissions::from_mode(0o2770)).unwrap();
    let none = ACL_UNDEFINED_ID;
    let value = acl(&[
        (1, 7, none),
        (2, 7, 1234),
        (4, 5, none),
        (16, 7, none),
        (32, 0, none),
    ]);
    setxattr(dir, "system.posix_acl_default", &value, XattrFlags::empty()).unwrap();
}

fn assert_nothing_is_inherited(cluster: &Cluster, mount: &Mount, name: &str) {
    let file = mount.join(name).join("file");
    fs::create_dir(mount.join(name)).unwrap();
    fs::write(&file, "data").unwrap();
    assert_eq!(file.metadata().unwrap().gid(), 0);
    cluster.assert_volume_check_clean(VOLUME);
}

#[test]
fn objects_inherit_no_group_or_acl_from_the_host() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    let hosts = ["gfs01", "gfs02"].map(|it| cluster.host(it));
    hosts
        .iter()
        .for_each(|it| fs::create_dir_all(it.brick("shared")).unwrap());
    share_with_a_group(&hosts[0].brick("shared"));
    let bricks = hosts.map(|it| it.brick_spec("shared/brick"));
    cluster.bootstrap_single_set(&["gfs01", "gfs02"], &bricks);
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    assert_nothing_is_inherited(&cluster, &mount, "new");

    // Older releases leave a brick in this state.
    hosts[0].stop_brickd();
    let private = hosts[0].brick("shared/brick/.mortar");
    let buckets = fs::read_dir(private.join("handle")).unwrap();
    buckets.for_each(|it| share_with_a_group(&it.unwrap().path()));
    ["handle", "txn"]
        .iter()
        .for_each(|it| share_with_a_group(&private.join(it)));
    let foreign = private.join("handle/notes");
    fs::write(&foreign, "").unwrap();
    hosts[0].start_brickd();
    cluster.wait_in_sync(VOLUME);
    fs::remove_file(foreign).unwrap();
    assert_nothing_is_inherited(&cluster, &mount, "upgraded");
}
