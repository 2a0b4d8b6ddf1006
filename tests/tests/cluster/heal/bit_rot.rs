//! Bit rot in files without block checksums: a scrub compares the replicas under live I/O. An earlier scrub or a majority selects
//! the correct version. Otherwise both versions are kept for the administrator to choose from.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::time::Duration;

use rustix::fs::{XattrFlags, setxattr};
use tests::cluster::assert_bricks_equal;
use tests::cluster::{AllowedLogLine, Cluster, FileSystem, Host, Mount, VOLUME, wait_until};
use tests::stall::StallMeter;

const WITHIN: Duration = Duration::from_secs(120);
const FILE_BYTES: usize = 3 << 20;

const MISMATCH: AllowedLogLine<'static> = AllowedLogLine {
    text: "data mismatch between the replicas of a file; no replica is known to be correct",
    why: "a bit was flipped",
};

const REPAIRED: &str = "corrupt data in a file was repaired";

fn brick(host: &Host) -> PathBuf {
    host.brick("disk/brick")
}

fn content(marker: &str) -> Vec<u8> {
    let mut content = marker.as_bytes().to_vec();
    content.resize(FILE_BYTES, b'c');
    content
}

fn write_file(mount: &Mount, name: &str) {
    let mut file = File::create(mount.join(name)).unwrap();
    file.write_all(&content(&format!("mark of {name}")))
        .unwrap();
    file.sync_all().unwrap();
}

/// Populates the volume with objects of every kind, none of which the scrub may report as
/// different.
fn populate(mount: &Mount) {
    for number in 0..40 {
        let dir = mount.join(format!("d{}", number % 4));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(format!("f{number}")), format!("{number}")).unwrap();
    }
    let file = mount.join("d1/f1");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o4711)).unwrap();
    setxattr(&file, "user.x", b"1", XattrFlags::empty()).unwrap();
    fs::hard_link(&file, mount.join("d2/linked")).unwrap();
    symlink("d1/f1", mount.join("link")).unwrap();
    File::create(mount.join("sparse"))
        .unwrap()
        .set_len(8 << 20)
        .unwrap();
    fs::rename(mount.join("d3/f3"), mount.join("d0/moved")).unwrap();
    fs::remove_file(mount.join("d3/f7")).unwrap();
}

fn heal_full(cluster: &Cluster) {
    let output = cluster.mortar("gfs01", "volume heal v01 full").ok();
    assert!(output.contains("has been successful"), "{output}");
}

/// Starts a scrub and waits for it to finish.
#[track_caller]
fn scrub(cluster: &Cluster) {
    let ends = || {
        let text = |name: &str| fs::read_to_string(cluster.host(name).log()).unwrap();
        let count = |text: String| text.matches("scrub finished").count();
        ["gfs01", "gfs02", "gfs03"]
            .map(text)
            .map(count)
            .iter()
            .sum::<usize>()
    };
    let before = ends();
    heal_full(cluster);
    wait_until(WITHIN, "the scrub finishes", || ends() > before);
}

fn split_brain(cluster: &Cluster) -> String {
    cluster
        .mortar("gfs01", "volume heal v01 info split-brain")
        .ok()
}

#[test]
fn mismatch_between_two_replicas_keeps_both_until_resolved() {
    let cluster = Cluster::with_brick_disks(FileSystem::Ext4);
    cluster.disable_checksums();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    populate(&mount);
    let meter = StallMeter::start(mount.path());
    scrub(&cluster);
    cluster.wait_healed(VOLUME);

    let (primary, backup) = (cluster.primary(VOLUME), cluster.backup(VOLUME));
    let spec = |host: &Host| format!("{}:{}", host.name, brick(host).display());
    for (name, flipped, right) in [("one", backup, primary), ("two", primary, backup)] {
        write_file(&mount, name);
        cluster.wait_healed(VOLUME);
        flipped.flip_bit(
            &brick(flipped).join(name),
            format!("mark of {name}").as_bytes(),
        );
        scrub(&cluster);
        // Data that is not known to be correct is never returned.
        let reader = cluster.mount("client", "gfs01,gfs02:/v01", "");
        let refused = fs::read(reader.join(name)).expect_err("the file is in conflict");
        assert_eq!(refused.raw_os_error(), Some(libc::EIO), "{refused}");
        let refused = File::options().append(true).open(reader.join(name));
        assert_eq!(
            refused.expect_err("the file is in conflict").raw_os_error(),
            Some(libc::EIO)
        );
        let listed = split_brain(&cluster);
        assert!(listed.contains(&format!("/{name}")), "{listed}");
        assert!(
            listed.contains("/.split-brain/"),
            "the two versions are not listed: {listed}"
        );
        assert_eq!(fs::read_to_string(reader.join("d1/f5")).unwrap(), "5");
        let decide = format!(
            "volume heal v01 split-brain source-brick {} /{name}",
            spec(right)
        );
        let output = cluster.mortar("gfs01", &decide).ok();
        assert!(output.contains(&format!("Healed /{name}.")), "{output}");
        let read = fs::read(reader.join(name)).expect("the conflict is resolved");
        assert!(
            read == content(&format!("mark of {name}")),
            "the wrong version was chosen"
        );
        reader.unmount();
        cluster.wait_healed(VOLUME);
        meter.wait_for_progress();
    }
    scrub(&cluster);
    cluster.wait_healed(VOLUME);
    let stalls = meter.stop();
    assert!(stalls.errors.is_empty(), "{stalls:?}");
    assert_bricks_equal(&brick(primary), &brick(backup));
    mount.unmount();
    cluster.assert_logs_clean(&[MISMATCH]);
}

#[test]
fn a_scheduled_scrub_stores_checksums_that_decide_after_a_failover() {
    let cluster = Cluster::with_brick_disks(FileSystem::Ext4);
    cluster.disable_checksums();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let (old, new) = (cluster.primary(VOLUME), cluster.backup(VOLUME));
    write_file(&mount, "one");
    write_file(&mount, "two");
    cluster
        .mortar("gfs01", "volume set v01 features.scrub-freq minute")
        .ok();
    wait_until(WITHIN, "a scheduled scrub has finished", || {
        fs::read_to_string(old.log())
            .unwrap()
            .contains("scrub finished")
    });
    cluster
        .mortar("gfs01", "volume set v01 features.scrub-freq never")
        .ok();
    old.stop_brickd();
    old.start_brickd();
    cluster.wait_healed(VOLUME);
    assert_eq!(cluster.primary(VOLUME).name, new.name);
    for (name, flipped) in [("one", old), ("two", new)] {
        flipped.flip_bit(
            &brick(flipped).join(name),
            format!("mark of {name}").as_bytes(),
        );
    }
    scrub(&cluster);
    cluster.wait_healed(VOLUME);
    for name in ["one", "two"] {
        assert!(
            fs::read(mount.join(name)).unwrap() == content(&format!("mark of {name}")),
            "{name}"
        );
    }
    assert_bricks_equal(&brick(old), &brick(new));
    mount.unmount();
    cluster.assert_logs_clean(&[AllowedLogLine {
        text: REPAIRED,
        why: "a bit was flipped",
    }]);
}

#[test]
fn majority_of_three_replicas_repairs_bit_rot() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let names = ["gfs01", "gfs02", "gfs03"];
    let specs = names.map(|name| cluster.host(name).brick_disk(FileSystem::Ext4));
    cluster.bootstrap_single_set(&names, &specs);
    cluster.disable_checksums();
    let mount = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    populate(&mount);
    let (primary, backup) = (cluster.primary(VOLUME), cluster.backup(VOLUME));
    for (name, flipped) in [("one", backup), ("two", primary)] {
        write_file(&mount, name);
        cluster.wait_healed(VOLUME);
        let marker = format!("mark of {name}");
        flipped.flip_bit(&brick(flipped).join(name), marker.as_bytes());
        assert!(fs::read(brick(flipped).join(name)).unwrap() != content(&marker));
        scrub(&cluster);
        cluster.wait_healed(VOLUME);
        assert!(
            fs::read(mount.join(name)).unwrap() == content(&marker),
            "{name}"
        );
    }
    for other in ["gfs02", "gfs03"] {
        assert_bricks_equal(&brick(cluster.host("gfs01")), &brick(cluster.host(other)));
    }
    mount.unmount();
    cluster.assert_logs_clean(&[AllowedLogLine {
        text: REPAIRED,
        why: "a bit was flipped",
    }]);
}
