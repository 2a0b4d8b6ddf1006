//! Snapshots and copies on disks that the simulator lacks: those that share blocks, and those with small directories.

use std::fs::{self, File};
use std::io::ErrorKind::StorageFull;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{FallocateFlags, copy_file_range, fallocate};
use tests::cluster::{AllowedLogLine, Cluster, Mount, VOLUME};

const MIB: usize = 1 << 20;
const FILE_MIB: usize = 24;

fn volume_on(mkfs: &str) -> (Cluster, Mount) {
    let cluster = Cluster::new(&["gfs01", "client"]);
    let brick = cluster
        .host("gfs01")
        .small_disk_with_mkfs(mkfs, 500, "noatime");
    cluster.bootstrap_single_set(&["gfs01"], &[brick]);
    let mount = cluster.mount("client", "gfs01:/v01", "");
    (cluster, mount)
}

fn snapshot(cluster: &Cluster, name: &str) {
    let words = format!("snapshot create {name} {VOLUME} no-timestamp force");
    cluster.mortar("gfs01", &words).ok();
}

fn free_mib(disk: &Path) -> u64 {
    rustix::fs::syncfs(File::open(disk).unwrap()).unwrap();
    let disk = rustix::fs::statvfs(disk).unwrap();
    (disk.f_bavail * disk.f_frsize) >> 20
}

fn overwrite(file: &File) -> std::io::Result<()> {
    (0..FILE_MIB).try_for_each(|it| file.write_all_at(&vec![2; MIB], (it * MIB) as u64))
}

#[test(requires("mkfs.xfs"))]
fn overwrites_of_shared_blocks_leave_the_reserve_alone() {
    let (cluster, mount) = volume_on("mkfs.xfs -q -f");
    let create = |name: &str| File::create_new(mount.join(name)).unwrap();
    let saved = create("saved");
    overwrite(&saved).unwrap();
    snapshot(&cluster, "s");
    // Each write saves two blocks, and changes two pages.
    for at in (65_535..FILE_MIB as u64 * MIB as u64).step_by(128 << 10) {
        saved.write_all_at(b"xx", at).unwrap();
    }
    let [plain, original, copy, filler] = ["plain", "original", "copy", "filler"].map(create);
    overwrite(&plain).and(overwrite(&original)).unwrap();
    let copied = copy_file_range(&original, Some(&mut 0), &copy, Some(&mut 0), FILE_MIB * MIB);
    assert_eq!(copied, Ok(FILE_MIB * MIB));
    let mut size = 0;
    for len in [16 * MIB as u64, MIB as u64] {
        while fallocate(&filler, FallocateFlags::empty(), size, len).is_ok() {
            size += len;
        }
    }
    let disk = cluster.host("gfs01").brick("disk");
    let free_before = free_mib(&disk);
    overwrite(&saved).and(overwrite(&plain)).unwrap();
    assert_eq!(overwrite(&copy).map_err(|it| it.kind()), Err(StorageFull));
    assert!(free_mib(&disk) + 4 > free_before);
}

/// Enlarges a directory to the limit for blocks of 1 KiB. ext4 never shrinks it again.
fn inflate(directory: &Path) {
    let name = |number: usize| directory.join(format!("{number:0>255}"));
    let source = directory.join("source");
    File::create(&source).unwrap();
    let mut count = 0;
    while directory.metadata().unwrap().size() < 4 * MIB as u64 {
        fs::hard_link(&source, name(count)).unwrap();
        count += 1;
    }
    (0..count).for_each(|it| fs::remove_file(name(it)).unwrap());
    fs::remove_file(source).unwrap();
}

#[test]
fn a_full_folder_refuses_a_removal_until_the_next_snapshot() {
    let (cluster, mount) = volume_on("mkfs.ext4 -q -F -b 1024");
    let file = mount.join("file");
    fs::write(&file, "old").unwrap();
    snapshot(&cluster, "first");
    fs::write(mount.join("other"), "new").unwrap();
    let folder = cluster.host("gfs01").brick("disk/brick/.mortar-history/1");
    inflate(&folder);
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    let mut entries = fs::read_dir(&folder).unwrap().map(|it| it.unwrap().path());
    inflate(&entries.find(|it| it.is_dir()).expect("a group"));
    assert_eq!(
        fs::remove_file(&file).map_err(|it| it.kind()),
        Err(StorageFull)
    );
    assert_eq!(fs::read(&file).unwrap(), b"old");
    snapshot(&cluster, "second");
    fs::remove_file(&file).unwrap();
    assert_eq!(fs::read(mount.join(".snaps/first/file")).unwrap(), b"old");
    cluster.assert_logs_clean(&[AllowedLogLine {
        text: "cannot take more files",
        why: "the test has filled the folder",
    }]);
}
