//! Pointers on the disks of the bricks: power loss, and the limits of each file system.

use std::os::unix::fs::FileTypeExt;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use tests::cluster::{FileSystem, Mount, PowerCutSymptom, cut_power};
use tests::random::Random;
use tests::runner::Variant;

use super::*;
use crate::distribution::fixture::{HOSTS, SOURCE};

/// The length of an outage after which a mount considers a set down.
const OUTAGE: std::time::Duration = std::time::Duration::from_secs(8);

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

#[test(guarantee, also(Xfs))]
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

#[track_caller]
fn assert_reports_one_loss(file: &File) {
    assert_eq!(file.sync_all().unwrap_err().raw_os_error(), Some(libc::EIO));
    file.sync_all().unwrap();
}

/// Creates the directory `name` in the root's set, which has the brick `brick`.
fn create_local_dir(mount: &Mount, brick: &Path, name: &str) -> PathBuf {
    let mut names = (0..200).map(|number| format!("{name}{number}"));
    let local = names.find(|name| {
        fs::create_dir(mount.join(name)).unwrap();
        brick.join(name).exists()
    });
    mount.join(local.expect("no directory is placed in the root's set"))
}

#[test]
fn fsync_through_a_new_descriptor_reports_dropped_buffered_writes() {
    use rustix::process::Signal;
    use tests::cluster::{signal_process, wait_until};

    let cluster = crate::distribution::fixture::cluster();
    let words = format!("volume set {VOLUME} performance.write-behind on");
    cluster.mortar("gfs03", &words).ok();
    let [mount, other] = ["client", "gfs03"].map(|host| cluster.mount(host, SOURCE, ""));
    let mut names = (0..).map(|number| format!("file{number}"));
    let mut path = PathBuf::new();
    wait_until(15 * OUTAGE, "a late write is refused", || {
        let name = names.next().unwrap();
        path = mount.join(&name);
        let mut file = File::create(&path).unwrap();
        std::io::Write::write_all(&mut file, b"old").unwrap();
        signal_process(mount.pid(), Signal::STOP);
        fs::write(other.join(&name), "new").unwrap();
        signal_process(mount.pid(), Signal::CONT);
        // The stat waits for the buffer, and the next write fails if it was dropped.
        file.metadata().unwrap();
        std::io::Write::write_all(&mut file, b"more").is_err()
    });
    assert_reports_one_loss(&File::open(path).unwrap());
}

#[test]
fn fsync_reports_that_its_set_was_restored_from_a_backup() {
    let cluster = crate::distribution::fixture::cluster();
    let mount = cluster.mount("client", SOURCE, "");
    let host = cluster.host(HOSTS[0]);
    let path = create_local_dir(&mount, &host.brick("brick"), "dir").join("file");
    let mut file = File::create(&path).unwrap();
    let restart_after = |script| {
        host.stop_brickd();
        tests::cluster::run(host.script(&host.brick(""), script), 4 * OUTAGE).ok();
        host.start_brickd();
        cluster.wait_in_sync(VOLUME);
    };
    restart_after("cp -a brick old");
    file.sync_all().unwrap();
    file.write_all(b"lost").unwrap();
    restart_after("rm -r brick; mv old brick");
    assert_reports_one_loss(&file);
    assert_eq!(fs::read(path).unwrap(), b"");
}

#[test]
fn fsync_reports_that_the_disk_of_its_set_was_mounted_again() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let bricks = HOSTS.map(|host| cluster.host(host).brick_disk(FileSystem::Ext4));
    cluster.bootstrap_with_bricks(&["gfs01", "gfs02", "gfs03"], &bricks, 1);
    let (mount, host) = (cluster.mount("client", SOURCE, ""), cluster.host(HOSTS[0]));
    let directory = create_local_dir(&mount, &host.brick("disk/brick"), "dir");
    let mut file = File::create(directory.join("file")).unwrap();
    file.write_all(b"unsynced").unwrap();
    host.kill_brickd();
    host.repair_disk();
    host.start_brickd();
    assert_reports_one_loss(&file);
}
