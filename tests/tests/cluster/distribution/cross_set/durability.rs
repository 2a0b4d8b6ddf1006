//! Pointers on the disks of the bricks: power loss, and the limits of each file system.

use std::os::unix::fs::FileTypeExt;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use tests::cluster::{FileSystem, Mount, PowerCutSymptom, cut_power};
use tests::runner::Variant;
use tests::simulator::Random;

use super::*;
use crate::distribution::fixture::{HOSTS, SOURCE};

/// Creates two single-brick sets on disks that can lose power. Returns the root set's brick too.
fn cluster_on_power_disks() -> (Cluster, PathBuf) {
    let file_system = match Variant::Xfs.is_active() {
        true => FileSystem::Xfs,
        false => FileSystem::Ext4,
    };
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let bricks = HOSTS.map(|host| cluster.host(host).power_disk(file_system));
    cluster.bootstrap_with_bricks(&["gfs01", "gfs02", "gfs03"], &bricks, 1);
    (cluster, bricks[0].split_once(':').unwrap().1.into())
}

/// Creates files in the root until one is not stored in `brick`. Returns its name, which is also its
/// content.
fn create_remote_file(mount: &Mount, brick: &Path, prefix: &str) -> String {
    let mut names = (0..200).map(|number| format!("{prefix}{number}"));
    let remote = names.find(|name| {
        fs::write(mount.join(name), name).unwrap();
        !brick.join(name).exists()
    });
    remote.expect("no file is placed in the other set")
}

#[test(also(Xfs))]
fn fsync_of_a_new_remote_file_makes_its_name_survive_a_power_cut() {
    let (cluster, brick) = cluster_on_power_disks();
    let mut random = Random::of_this_run();
    let host = cluster.host(HOSTS[0]);
    let mut mount = cluster.mount("client", SOURCE, "");
    for round in 0..3 {
        let name = create_remote_file(&mount, &brick, &format!("round{round}-"));
        File::open(mount.join(&name)).unwrap().sync_all().unwrap();
        cut_power(&[host], PowerCutSymptom::ClosedConnections, &mut random);
        mount.kill();
        host.power_on();
        cluster.wait_in_sync(VOLUME);
        mount = cluster.mount("client", SOURCE, "");
        assert_eq!(fs::read_to_string(mount.join(&name)).unwrap(), name);
    }
    mount.unmount();
}

#[test(also(Xfs))]
fn whiteout_rename_accepts_the_longest_names() {
    let (cluster, brick) = cluster_on_power_disks();
    let mount = cluster.mount("client", SOURCE, "");
    let name = create_remote_file(&mount, &brick, &"a".repeat(252));
    let (from, to) = (mount.join(&name), mount.join("b".repeat(255)));
    renameat_with(CWD, &from, CWD, &to, RenameFlags::WHITEOUT).unwrap();
    assert!(from.metadata().unwrap().file_type().is_char_device());
    assert_eq!(fs::read_to_string(to).unwrap(), name);
    cluster.assert_volume_check_clean(VOLUME);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}
