//! Finds files on the bricks: `mortar salvage` and `trusted.glusterfs.pathinfo`.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, XattrFlags};
use tests::cluster::{Cluster, Mount};

use super::fixture::{HOSTS, SOURCE, cluster, contents, create_dir_in_set};

fn xattr(path: &Path, name: &str) -> Option<String> {
    let mut value = [0; 1024];
    let len = rustix::fs::lgetxattr(path, name, &mut value).ok()?;
    Some(String::from_utf8_lossy(&value[..len]).into_owned())
}

/// Describes every object below `top`, by relative path.
fn describe(top: &Path) -> BTreeMap<PathBuf, String> {
    let (mut all, mut pending) = (BTreeMap::new(), vec![top.to_owned()]);
    while let Some(path) = pending.pop() {
        let it = fs::symlink_metadata(&path).unwrap();
        let content = if it.is_dir() {
            pending.extend(fs::read_dir(&path).unwrap().map(|it| it.unwrap().path()));
            String::new()
        } else {
            let data = it.is_file().then(|| fs::read(&path).unwrap());
            let sum = data.map(|data| xxhash_rust::xxh3::xxh3_64(&data));
            let target = fs::read_link(&path).ok();
            format!("{} {} {sum:?} {target:?}", it.nlink(), it.rdev())
        };
        let (owner, note) = ((it.uid(), it.gid()), xattr(&path, "user.note"));
        // Creating an internal directory changes the mtime of the root.
        let mtime = it.modified().ok().filter(|_| path != top);
        let text = format!("{:o} {owner:?} {mtime:?} {note:?} {content}", it.mode());
        all.insert(path.strip_prefix(top).unwrap().to_owned(), text);
    }
    all
}

/// Fills the volume with a tree that crosses the sets in both directions.
fn populate(cluster: &Cluster, mount: &Mount) {
    let [first, second] =
        [0, 1].map(|set| create_dir_in_set(cluster, mount, set, &format!("d{set}")));
    for (name, from, to) in [("out", &first, &second), ("back", &second, &first)] {
        fs::create_dir(from.join(name)).unwrap();
        fs::write(from.join(name).join("inner"), name).unwrap();
        fs::rename(from.join(name), to.join(name)).unwrap();
    }
    let file = first.join("file");
    fs::write(&file, "first").unwrap();
    chown(&file, Some(12), Some(34)).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o6750)).unwrap();
    rustix::fs::setxattr(&file, "user.note", b"kept", XattrFlags::empty()).unwrap();
    fs::hard_link(&file, second.join("link")).unwrap();
    fs::write(second.join(OsStr::from_bytes(b"odd \xff\n")), "second").unwrap();
    symlink("../d0/file", second.join("symlink")).unwrap();
    let (device, mode) = (rustix::fs::makedev(1, 3), Mode::from_raw_mode(0o640));
    rustix::fs::mknodat(
        CWD,
        second.join("null"),
        FileType::CharacterDevice,
        mode,
        device,
    )
    .unwrap();
    let sparse = File::create(second.join("sparse")).unwrap();
    sparse.write_all_at(b"middle", 4 << 20).unwrap();
    sparse.set_len(8 << 20).unwrap();
    fs::create_dir(first.join("empty")).unwrap();
}

fn bricks(cluster: &Cluster) -> [PathBuf; 2] {
    HOSTS.map(|host| cluster.host(host).brick("brick"))
}

/// Runs a salvage. Returns whether it succeeded, and its output.
pub fn salvage(cluster: &Cluster, bricks: &[PathBuf], to: &Path) -> (bool, String) {
    let paths = bricks.iter().map(PathBuf::as_path).chain([to]);
    let words: Vec<_> = paths.map(|path| path.display().to_string()).collect();
    let output = cluster.mortar("client", &format!("salvage {}", words.join(" ")));
    (output.status.success(), output.combined_output())
}

#[test]
fn the_tree_is_rebuilt_from_the_bricks() {
    let cluster = cluster();
    let mount = cluster.mount("client", SOURCE, "");
    populate(&cluster, &mount);
    let expected = describe(mount.path());
    mount.unmount();
    let (bricks, scratch) = (bricks(&cluster), cluster.scratch_dir("salvage"));
    let refused = |bricks: &[PathBuf], to: &Path, why: &str| {
        let (is_ok, output) = salvage(&cluster, bricks, to);
        assert!(!is_ok && output.contains(why), "{output}");
    };
    let whole = scratch.join("whole");
    refused(&bricks, &whole, "brickd is using it");
    for host in HOSTS {
        cluster.host(host).stop_brickd();
    }
    let before = bricks.each_ref().map(|brick| describe(brick));
    let [first, second] = bricks.clone();
    refused(
        &[first.clone(), first.clone()],
        &whole,
        "replicas of one set",
    );
    refused(&[first.join("d0")], &whole, "top directory of a brick");
    refused(&bricks, &first.join("copy"), "outside the bricks");
    assert!(!whole.exists());

    let (is_ok, output) = salvage(&cluster, &[second.clone(), first.clone()], &whole);
    assert!(is_ok, "{output}");
    assert_eq!(describe(&whole), expected);
    assert!(fs::metadata(whole.join("d1/sparse")).unwrap().blocks() < 2048);
    assert_eq!(xattr(&whole.join("d0/file"), "trusted.mortar"), None);
    refused(&bricks, &whole, "new or empty directory");

    // Each set alone still yields all of its files.
    refused(&[first], &scratch.join("0"), "/d1: missing or incomplete");
    assert_eq!(contents(&scratch.join("0/d0")), ["first"]);
    assert_eq!(
        contents(&scratch.join("0/lost+found/set-0")),
        ["first", "out"]
    );
    refused(
        std::slice::from_ref(&second),
        &scratch.join("1"),
        "no brick of replica set 0",
    );
    let found = describe(&scratch.join("1/lost+found/set-1"));
    let count = |name| found.keys().filter(|path| path.ends_with(name)).count();
    assert_eq!([count("inner"), count("sparse"), count("link")], [1, 1, 0]);
    assert!(bricks.each_ref().map(|brick| describe(brick)) == before);

    let lost = [1u64, 3].map(u64::to_le_bytes).concat();
    let damaged = bricks[0].join("d0/file");
    rustix::fs::setxattr(damaged, "trusted.mortar.lost", &lost, XattrFlags::empty()).unwrap();
    refused(&bricks, &scratch.join("2"), "/d1/link: 2 unreadable bytes");
    assert_eq!(fs::read(scratch.join("2/d0/file")).unwrap(), b"f\0\0st");

    // An incomplete copy of a brick may have only the handle of a file.
    let is_odd = |path: &&PathBuf| path.ends_with(OsStr::from_bytes(b"odd \xff\n"));
    fs::remove_file(bricks[1].join(before[1].keys().find(is_odd).unwrap())).unwrap();
    refused(
        &bricks,
        &scratch.join("3"),
        "Objects without a directory entry: 1",
    );
    assert_eq!(contents(&scratch.join("3/lost+found")), ["second"]);
}

#[test]
fn pathinfo_names_the_host_and_the_file_on_its_brick() {
    let cluster = cluster();
    let mount = cluster.mount("client", SOURCE, "");
    populate(&cluster, &mount);
    let bricks = bricks(&cluster);
    let locate = |name: &[u8], set: usize| {
        let path = mount.join(OsStr::from_bytes(name));
        let value = xattr(&path, "trusted.glusterfs.pathinfo").unwrap();
        let (top, host) = (bricks[set].display(), HOSTS[set]);
        let prefix = format!("(<DISTRIBUTE:v01-dht> <POSIX({top}):{host}:");
        let stored = value
            .strip_prefix(&prefix)
            .and_then(|it| it.strip_suffix(">)"));
        PathBuf::from(stored.unwrap_or_else(|| panic!("{value}")))
    };
    assert_eq!(locate(b"d0/empty", 0), bricks[0].join("d0/empty"));
    for (name, set, text) in [
        (&b"d1/link"[..], 0, "first"),
        (b"d0/back/inner", 1, "back"),
        (b"d1/odd \xff\n", 1, "second"),
    ] {
        assert_eq!(fs::read_to_string(locate(name, set)).unwrap(), text);
    }
}
