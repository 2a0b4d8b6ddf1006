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
use tests::counted::Counted;
use tests::report;

#[test]
fn a_change_is_one_request_beside_the_lookup_of_its_new_name() {
    let counted = Counted::new(1);
    let at = |name: &str| counted.mount.join(name);
    let write = |name: &str| fs::write(at(name), [b'x'; 4096]).unwrap();
    // Let the kernel fetch the root's attributes before counting.
    fs::metadata(counted.mount.path()).unwrap();

    counted.costs(
        "create, 4 KiB, close",
        &["Lookup", "Create", "Write"],
        || {
            write("a");
        },
    );
    counted.costs("a second create", &["Lookup", "Create", "Write"], || {
        write("b")
    });
    counted.costs("stat of the directory after a create", &[], || {
        fs::metadata(counted.mount.path()).unwrap();
    });
    counted.costs("mkdir", &["Lookup", "Create"], || {
        fs::create_dir(at("d")).unwrap();
    });
    counted.costs("symlink", &["Lookup", "Create"], || {
        symlink("a", at("s")).unwrap();
    });
    counted.costs("hard link", &["Lookup", "Link"], || {
        fs::hard_link(at("a"), at("l")).unwrap();
    });
    counted.costs("rename", &["Lookup", "Rename"], || {
        fs::rename(at("a"), at("d/a")).unwrap();
    });
    counted.costs("chmod", &["Setattr"], || {
        fs::set_permissions(at("b"), Permissions::from_mode(0o600)).unwrap();
    });
    counted.costs("rmdir of a non-empty directory", &["Rmdir"], || {
        fs::remove_dir(at("d")).unwrap_err();
    });
    let asked = counted
        .counter
        .during(|| fs::remove_file(at("d/a")).unwrap());
    assert!(
        asked == ["Unlink"] || asked == ["Release+Unlink"],
        "unlink: {asked:?}"
    );
    counted.costs("rmdir", &["Rmdir"], || fs::remove_dir(at("d")).unwrap());
}

#[test]
fn what_the_kernel_asks_around_an_operation_stays_in_the_client() {
    let counted = Counted::new(1);
    let path = counted.mount.join("file");
    fs::write(&path, [b'x'; 4096]).unwrap();
    fs::metadata(&path).unwrap();
    counted.costs("stat", &[], || {
        fs::metadata(&path).unwrap();
    });
    counted.costs("getxattr of missing xattrs", &[], || {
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
    counted.costs("getxattr and listxattr of an existing xattr", &["Getxattr", "Listxattr"], ask);
    counted.costs("repeated getxattr and listxattr", &[], ask);
    let file = File::options().write(true).open(&path).unwrap();
    counted.costs("close of a duplicated descriptor", &[], || {
        drop(file.try_clone().unwrap());
    });
    counted.costs("fsync", &["Fsync"], || file.sync_all().unwrap());
}

#[test]
fn a_small_file_is_read_with_its_open() {
    let counted = Counted::new(1);
    fs::write(counted.mount.join("file"), [b'x'; 4096]).unwrap();
    let counted = counted.again();
    let path = counted.mount.join("file");
    counted.costs("lookup of a missing name", &["Lookup"], || {
        fs::metadata(counted.mount.join("none")).unwrap_err();
    });
    counted.costs("open and read", &["Lookup", "Open+Read"], || {
        assert_eq!(fs::read(&path).unwrap().len(), 4096);
    });
    let asked = counted.counter.during(|| drop(fs::read(&path).unwrap()));
    assert!(
        asked == ["Open"] || asked == ["Getattr"],
        "open and read of a cached file: {asked:?}"
    );
    let mut file = File::open(&path).unwrap();
    counted.costs("read of cached pages", &[], || {
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).unwrap();
    });
}

/// Minimum number of entries with attributes in one readdir page.
const PAGE_ENTRIES_MIN: usize = 50;

/// Creates a directory with `files` files, and returns it on a fresh mount that has none of them
/// cached.
fn folder_of(files: usize) -> (Counted, PathBuf) {
    let counted = Counted::new(1);
    let folder = counted.mount.join("many");
    fs::create_dir(&folder).unwrap();
    for number in 0..files {
        File::create(folder.join(format!("{number:05}"))).unwrap();
    }
    let counted = counted.again();
    let folder = counted.mount.join("many");
    fs::metadata(&folder).unwrap();
    (counted, folder)
}

#[track_caller]
fn assert_pages_only(asked: &[String], files: usize) {
    // The first page is fetched on open, and again if the listing starts too long after the open.
    let pages = asked.iter().skip_while(|ops| *ops == "Getattr+Readdir");
    let pages: Vec<_> = pages.collect();
    assert!((1..=2).contains(&(asked.len() - pages.len())), "{asked:?}");
    assert!(pages.iter().all(|ops| *ops == "Readdir"), "{asked:?}");
    assert!(pages.len() <= files / PAGE_ENTRIES_MIN, "{asked:?}");
}

#[test]
fn a_listing_asks_for_pages_only() {
    const FILES: usize = 1000;
    let (counted, folder) = folder_of(FILES);
    let mut listed = 0;
    let asked = counted
        .counter
        .during(|| listed = fs::read_dir(&folder).unwrap().count());
    assert_eq!(listed, FILES);
    report::say(&format!("{} requests list {FILES} files", asked.len()));
    assert_pages_only(&asked, FILES);

    let asked = counted
        .counter
        .during(|| listed = fs::read_dir(&folder).unwrap().count());
    assert_eq!(listed, FILES);
    assert!(
        asked == ["Getattr"] || asked == ["Getattr", "Getattr"],
        "listing of an unchanged directory: {asked:?}"
    );
}

#[test]
fn a_listing_with_attributes_asks_for_pages_only() {
    const FILES: usize = 1000;
    let (counted, folder) = folder_of(FILES);
    let mut listed = 0;
    let asked = counted.counter.during(|| {
        for entry in fs::read_dir(&folder).unwrap() {
            listed += u64::from(entry.unwrap().metadata().unwrap().is_file());
        }
    });
    assert_eq!(listed, FILES as u64);
    report::say(&format!(
        "{} requests list {FILES} files with their attributes",
        asked.len()
    ));
    assert_pages_only(&asked, FILES);
}
