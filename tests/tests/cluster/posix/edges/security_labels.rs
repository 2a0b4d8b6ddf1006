use std::path::PathBuf;

use rustix::fs::{lremovexattr, lsetxattr};

use super::*;

/// The host-local xattrs that SELinux and IMA keep on each file.
const LABELS: [&str; 2] = ["security.selinux", "security.ima"];
const LABEL: &[u8] = b"system_u:object_r:default_t:s0\0";

/// Returns the path of `brick` and of everything below it except `.mortar`.
fn brick_paths(brick: &Path) -> Vec<PathBuf> {
    let mut found = vec![brick.to_owned()];
    let mut at = 0;
    while at < found.len() {
        let entries = fs::read_dir(&found[at]).into_iter().flatten();
        let paths = entries.map(|entry| entry.unwrap().path());
        let paths: Vec<_> = paths.filter(|path| !path.ends_with(".mortar")).collect();
        found.extend(paths);
        at += 1;
    }
    found
}

fn label_all(brick: &Path) {
    for path in brick_paths(brick) {
        for name in LABELS {
            lsetxattr(&path, name, LABEL, XattrFlags::empty()).unwrap();
        }
    }
}

fn change(dir: &Path, text: &str) {
    fs::write(dir.join("changed"), text).unwrap();
    setxattr(dir, "user.text", text.as_bytes(), XattrFlags::empty()).unwrap();
    fs::write(dir.join(format!("new-{text}")), text).unwrap();
}

/// SELinux runs on one of two hosts. The labels that it sets on brick files are host-local: they
/// are never compared, replicated, or removed by a heal.
#[test]
fn host_security_labels_are_not_replicated() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let dir = mount.join("folder");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("file"), "x").unwrap();
    symlink("file", dir.join("link")).unwrap();
    change(&dir, "first");
    let bricks = ["gfs01", "gfs02"].map(|host| cluster.brick(host));
    label_all(&bricks[0]);
    cluster.assert_healed_and_equal();

    for (at, offline) in ["gfs01", "gfs02"].into_iter().enumerate() {
        cluster.host(offline).kill_brickd();
        change(&dir, ["second", "third"][at]);
        chmod(&dir.join("file"), 0o600 + at as u32);
        cluster.host(offline).start_brickd();
        cluster.wait_healed(VOLUME);
        cluster.assert_healed_and_equal();
    }
    cluster.mortar("gfs01", "volume heal v01 full").ok();
    cluster.wait_healed(VOLUME);
    for name in LABELS {
        for path in ["", "folder", "folder/changed", "folder/file", "folder/link"] {
            assert_eq!(xattr(&bricks[0].join(path), name), Ok(LABEL.to_vec()));
            assert_eq!(xattr(&bricks[1].join(path), name), Err(Errno::NODATA));
        }
    }

    // On the mount, the labels behave as on any FUSE file system.
    let file = dir.join("file");
    let capability = [1, 0, 0, 2, 0, 32, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    setxattr(
        &file,
        "security.capability",
        &capability,
        XattrFlags::empty(),
    )
    .unwrap();
    let mut names = [0; 256];
    let len = rustix::fs::llistxattr(&file, &mut names[..]).unwrap();
    assert_eq!(&names[..len], b"security.capability\0");
    for name in LABELS {
        assert_eq!(xattr(&file, name), Err(Errno::NOTSUP));
        let set = lsetxattr(&file, name, LABEL, XattrFlags::empty());
        assert_eq!(set, Err(Errno::NOTSUP));
        assert_eq!(lremovexattr(&file, name), Err(Errno::NOTSUP));
    }
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}
