//! Access to files and directories that the other mount has renamed.

use std::ffi::CString;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;

use super::*;

/// The kernel refuses to move a directory's dentry to its new name during a cross-directory rename,
/// and that includes a rename of the directory itself.
#[test]
fn remotely_moved_directory_can_be_replaced_and_renamed_again() {
    const ROUNDS: usize = 20;
    let pair = Pair::new();
    let (one, two) = (pair.one.path(), pair.two.path());
    fs::create_dir(one.join("here")).unwrap();
    fs::create_dir(one.join("there")).unwrap();
    for round in 0..ROUNDS {
        let name = |dir: &str, what: &str| format!("{dir}/{what}-{round}");
        let (old, new) = (name("here", "moved"), name("there", "moved"));
        fs::create_dir(one.join(&old)).unwrap();
        fs::write(one.join(&old).join("file"), "content").unwrap();
        let moved = fs::metadata(one.join(&old)).unwrap().ino();
        fs::rename(two.join(&old), two.join(&new)).unwrap();

        let other = one.join(name("here", "other"));
        fs::create_dir(&other).unwrap();
        let refused = fs::rename(&other, one.join(&new)).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::DirectoryNotEmpty, "{refused}");

        fs::rename(two.join(&new), two.join(&old)).unwrap();
        fs::remove_file(two.join(&old).join("file")).unwrap();
        fs::rename(two.join(&old), two.join(&new)).unwrap();
        if round % 2 == 0 {
            fs::rename(&other, one.join(&new)).unwrap();
            assert_ne!(fs::metadata(one.join(&new)).unwrap().ino(), moved);
        } else {
            let on = one.join(name("here", "on"));
            fs::rename(one.join(&new), &on).unwrap();
            assert_eq!(fs::metadata(on).unwrap().ino(), moved);
        }
    }
    pair.verify_and_unmount();
}

/// A process inside a directory that the other mount moves still has a valid path.
#[test]
fn a_process_in_a_moved_directory_finds_its_new_path() {
    let pair = Pair::new();
    let (one, two) = (pair.one.path(), pair.two.path());
    fs::create_dir_all(one.join("here/moved")).unwrap();
    fs::create_dir(one.join("there")).unwrap();
    let inside = File::open(one.join("here/moved")).unwrap();
    let path = || fs::read_link(format!("/proc/self/fd/{}", inside.as_raw_fd())).unwrap();
    assert_eq!(path(), one.join("here/moved"));
    fs::rename(two.join("here/moved"), two.join("there/moved")).unwrap();
    assert!(one.join("there/moved").exists());
    // Further lookups by the same thread must not invalidate the new dentry.
    assert!(!one.join("there/nothing").exists());
    assert_eq!(path(), one.join("there/moved"));
    drop(inside);
    pair.verify_and_unmount();
}

/// The kernel caches dentries for one second. A write by path to a file that the other mount has
/// just renamed must create a new file and leave the renamed one unchanged.
#[test]
fn write_by_old_name_does_not_reach_a_renamed_file() {
    let pair = Pair::new();
    write_after_moves(pair.one.path(), pair.two.path(), &["spool/file", "file"]);
    pair.verify_and_unmount();
}

/// Repeats the previous test on several replica sets, where a file in the root directory may be in
/// a different set than its dentry.
#[test]
fn write_by_old_name_does_not_reach_a_renamed_file_with_several_sets() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    cluster.bootstrap_sets(&["gfs01", "gfs02"], 2, 3);
    let [one, two] = ["gfs01:/v01", "gfs02:/v01"].map(|from| cluster.mount("client", from, ""));
    write_after_moves(one.path(), two.path(), &["spool/file", "file", "root"]);
}

fn write_after_moves(one: &Path, two: &Path, names: &[&str]) {
    type Writer = fn(&Path) -> std::io::Result<()>;
    let writers: [(&str, Writer); 4] = [
        ("write", |path| fs::write(path, "new")),
        ("append", |path| {
            let mut file = File::options().create(true).append(true).open(path)?;
            file.write_all(b"new")
        }),
        ("read", |path| match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => fs::write(path, "new"),
            read => panic!("{read:?} was read from {}", path.display()),
        }),
        ("truncate", |path| {
            let name = CString::new(path.as_os_str().as_bytes()).unwrap();
            // SAFETY: the path is NUL-terminated.
            match unsafe { libc::truncate(name.as_ptr(), 0) } {
                0 => panic!("{} was truncated", path.display()),
                _ => fs::write(path, "new"),
            }
        }),
    ];
    fs::create_dir_all(one.join("spool")).unwrap();
    for dir in ["away1", "away2", "away3", "away4"] {
        fs::create_dir(one.join(dir)).unwrap();
    }
    for from in names {
        for to in [
            "spool/old",
            "old",
            "away1/old",
            "away2/old",
            "away3/old",
            "away4/old",
        ] {
            for (what, write) in writers {
                let (name, new_name) = (format!("{from}-{what}"), format!("{to}-{what}"));
                fs::write(one.join(&name), "old").unwrap();
                fs::rename(two.join(&name), two.join(&new_name)).unwrap();
                write(&one.join(&name)).unwrap();
                let text = |path: PathBuf| fs::read_to_string(path).unwrap();
                let [old, new] = [text(two.join(&new_name)), text(two.join(&name))];
                assert_eq!(
                    [&*old, &*new],
                    ["old", "new"],
                    "{what}: {name} to {new_name}"
                );
                fs::remove_file(two.join(&name)).unwrap();
                fs::remove_file(two.join(&new_name)).unwrap();
            }
        }
    }
}

/// An open file can be reopened through `/proc` after the other mount renames or unlinks it.
#[test]
fn open_file_can_be_reopened_after_a_remote_rename_or_unlink() {
    let pair = Pair::new();
    let (one, two) = (pair.one.path(), pair.two.path());
    for what in ["moved", "removed"] {
        fs::write(one.join("file"), "text").unwrap();
        let file = File::open(one.join("file")).unwrap();
        match what {
            "moved" => fs::rename(two.join("file"), two.join("other")).unwrap(),
            _ => fs::remove_file(two.join("file")).unwrap(),
        }
        let again = format!("/proc/self/fd/{}", file.as_raw_fd());
        assert_eq!(fs::read_to_string(again).unwrap(), "text", "{what}");
    }
    pair.verify_and_unmount();
}
