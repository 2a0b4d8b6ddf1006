//! Counts the requests to a brick that each file system operation costs.
//!
//! The kernel sends more requests than the application makes: getattr of the directory, getxattr,
//! and flush on close. After the mount's own change, none of these may reach a brick.

use std::fs::{self, File, Permissions};
use std::io::Read;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;

use rustix::fs::{XattrFlags, getxattr, listxattr};
use rustix::io::Errno;
use tests::counted::CountedVolume;
use tests::report;

#[test(guarantee)]
fn change_costs_one_request_plus_the_lookup_of_its_new_name() {
    let counted = CountedVolume::new(1);
    let at = |name: &str| counted.mount.join(name);
    let write = |name: &str| fs::write(at(name), [b'x'; 4096]).unwrap();
    // Let the kernel fetch the root's attributes before counting.
    fs::metadata(counted.mount.path()).unwrap();

    counted.assert_requests(
        "create, 4 KiB, close",
        &["Lookup", "Create", "Write"],
        || {
            write("a");
        },
    );
    counted.assert_requests("a second create", &["Lookup", "Create", "Write"], || {
        write("b")
    });
    counted.assert_requests("stat of the directory after a create", &[], || {
        fs::metadata(counted.mount.path()).unwrap();
    });
    counted.assert_requests("mkdir", &["Lookup", "Create"], || {
        fs::create_dir(at("d")).unwrap();
    });
    counted.assert_requests("symlink", &["Lookup", "Create"], || {
        symlink("a", at("s")).unwrap();
    });
    counted.assert_requests("hard link", &["Lookup", "Link"], || {
        fs::hard_link(at("a"), at("l")).unwrap();
    });
    counted.assert_requests("rename", &["Lookup", "Rename"], || {
        fs::rename(at("a"), at("d/a")).unwrap();
    });
    counted.assert_requests("chmod", &["Setattr"], || {
        fs::set_permissions(at("b"), Permissions::from_mode(0o600)).unwrap();
    });
    counted.assert_requests("rmdir of a non-empty directory", &["Rmdir"], || {
        fs::remove_dir(at("d")).unwrap_err();
    });
    let requests = counted
        .counter
        .during(|| fs::remove_file(at("d/a")).unwrap());
    assert!(
        requests == ["Unlink"] || requests == ["Release+Unlink"],
        "unlink: {requests:?}"
    );
    counted.assert_requests("rmdir", &["Rmdir"], || fs::remove_dir(at("d")).unwrap());
}

#[test]
fn auxiliary_kernel_requests_are_served_by_the_client() {
    let counted = CountedVolume::new(1);
    let path = counted.mount.join("file");
    fs::write(&path, [b'x'; 4096]).unwrap();
    fs::metadata(&path).unwrap();
    counted.assert_requests("stat", &[], || {
        fs::metadata(&path).unwrap();
    });
    counted.assert_requests("getxattr of missing xattrs", &[], || {
        for name in [
            "user.none",
            "security.capability",
            "system.posix_acl_access",
        ] {
            let mut value = [0u8; 16];
            let got = getxattr(&path, name, &mut value[..]);
            assert_eq!(got, Err(Errno::NODATA), "{name}");
        }
    });
    rustix::fs::setxattr(&path, "user.there", b"value", XattrFlags::empty()).unwrap();
    fs::metadata(&path).unwrap();
    let ask = || {
        let mut value = [0u8; 16];
        assert_eq!(getxattr(&path, "user.there", &mut value[..]), Ok(5));
        assert_eq!(listxattr(&path, &mut value[..]), Ok(11));
    };
    counted.assert_requests(
        "getxattr and listxattr of an existing xattr",
        &["Getxattr", "Listxattr"],
        ask,
    );
    counted.assert_requests("repeated getxattr and listxattr", &[], ask);
    let file = File::options().write(true).open(&path).unwrap();
    counted.assert_requests("close of a duplicated descriptor", &[], || {
        drop(file.try_clone().unwrap());
    });
    counted.assert_requests("fsync", &["Fsync"], || file.sync_all().unwrap());
}

#[test]
fn a_small_file_is_read_with_its_open() {
    let counted = CountedVolume::new(1);
    fs::write(counted.mount.join("file"), [b'x'; 4096]).unwrap();
    let counted = counted.remount();
    let path = counted.mount.join("file");
    counted.assert_requests("lookup of a missing name", &["Lookup"], || {
        fs::metadata(counted.mount.join("none")).unwrap_err();
    });
    counted.assert_requests("open and read", &["Lookup", "Open+Read"], || {
        assert_eq!(fs::read(&path).unwrap().len(), 4096);
    });
    let requests = counted.counter.during(|| drop(fs::read(&path).unwrap()));
    assert!(
        requests == ["Open"] || requests == ["Getattr"],
        "open and read of a cached file: {requests:?}"
    );
    let mut file = File::open(&path).unwrap();
    counted.assert_requests("read of cached pages", &[], || {
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).unwrap();
    });
}

/// Minimum number of entries with attributes in one readdir page.
const PAGE_ENTRIES_MIN: usize = 50;

/// Creates a directory with `files` files, and returns it on a fresh mount that has none of them
/// cached.
fn uncached_directory(files: usize) -> (CountedVolume, PathBuf) {
    let counted = CountedVolume::new(1);
    let dir = counted.mount.join("many");
    fs::create_dir(&dir).unwrap();
    for number in 0..files {
        File::create(dir.join(format!("{number:05}"))).unwrap();
    }
    let counted = counted.remount();
    let dir = counted.mount.join("many");
    fs::metadata(&dir).unwrap();
    (counted, dir)
}

#[track_caller]
fn assert_pages_only(requests: &[String], files: usize) {
    // The first page is fetched on open, and again if the listing starts too long after the open.
    let pages = requests.iter().skip_while(|ops| *ops == "Getattr+Readdir");
    let pages: Vec<_> = pages.collect();
    assert!(
        (1..=2).contains(&(requests.len() - pages.len())),
        "{requests:?}"
    );
    assert!(pages.iter().all(|ops| *ops == "Readdir"), "{requests:?}");
    assert!(pages.len() <= files / PAGE_ENTRIES_MIN, "{requests:?}");
}

#[test]
fn listing_costs_only_readdir_pages() {
    const FILES: usize = 1000;
    let (counted, dir) = uncached_directory(FILES);
    let mut listed = 0;
    let requests = counted
        .counter
        .during(|| listed = fs::read_dir(&dir).unwrap().count());
    assert_eq!(listed, FILES);
    report::measurement(&format!("{} requests list {FILES} files", requests.len()));
    assert_pages_only(&requests, FILES);

    let requests = counted
        .counter
        .during(|| listed = fs::read_dir(&dir).unwrap().count());
    assert_eq!(listed, FILES);
    assert!(
        requests == ["Getattr"] || requests == ["Getattr", "Getattr"],
        "listing of an unchanged directory: {requests:?}"
    );
}

#[test]
fn listing_with_stat_costs_only_readdir_pages() {
    const FILES: usize = 1000;
    let (counted, dir) = uncached_directory(FILES);
    let mut listed = 0;
    let requests = counted.counter.during(|| {
        for entry in fs::read_dir(&dir).unwrap() {
            listed += u64::from(entry.unwrap().metadata().unwrap().is_file());
        }
    });
    assert_eq!(listed, FILES as u64);
    report::measurement(&format!(
        "{} requests list {FILES} files with their attributes",
        requests.len()
    ));
    assert_pages_only(&requests, FILES);
}
