//! A new disk with less room for xattrs than the volume's other disks.

use std::fs;

use rustix::fs::{XattrFlags, removexattr, setxattr};
use tests::cluster::{Cluster, VOLUME};

#[test]
fn disk_that_cannot_hold_existing_xattrs_is_refused() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    fs::create_dir(mount.join("dir")).unwrap();
    let file = mount.join("dir/labelled");
    fs::write(&file, "data").unwrap();
    setxattr(&file, "user.large", &[7; 2_500], XattrFlags::empty()).unwrap();
    setxattr(&file, "user.small", &[7; 100], XattrFlags::empty()).unwrap();
    let host = cluster.host("gfs03");
    let new = host.small_disk_with_mkfs("mkfs.ext4 -q -F -b 1024 -I 256", 512, "noatime");
    let old = format!("gfs02:{}", cluster.brick("gfs02").display());
    let replace = format!("volume replace-brick v01 {old} {new} commit force");
    let before = cluster.volume(VOLUME);

    let add_replica = format!("volume add-brick v01 replica 3 {new} force");
    let partner = cluster.host("gfs01").brick_spec("partner");
    let add_set = format!("volume add-brick v01 {partner} {new} force");
    for command in [&replace, &add_replica, &add_set] {
        let refusal = host.mortar(command).refused();
        assert!(
            refusal.contains("512 bytes of extended attributes")
                && refusal.contains("dir/labelled"),
            "{refusal}"
        );
        assert_eq!(cluster.volume(VOLUME), before);
    }

    removexattr(&file, "user.large").unwrap();
    host.mortar(&replace).ok();
    cluster.wait_healed(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
}
