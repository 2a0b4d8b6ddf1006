//! On-disk compatibility fixtures: small volumes written by past releases, archived in
//! `tests/stored`. Every later release must open them intact. Each release adds one, using its own
//! binaries:
//!
//! ```sh
//! cargo run -p tests --bin store-volume -- 0.2.0
//! ```
//!
//! `NAME.tar.gz` holds the bricks and data directories of two hosts that were stopped cleanly one
//! after the other, with changes in between. `NAME.manifest` lists what a mount showed at the end.

use std::fmt::Write;
use std::fs::{self, File, FileTimes};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use rustix::fs::{CWD, FileType, FlockOperation, Mode, XattrFlags, makedev, mknodat, setxattr};

use crate::acl::{ACL_UNDEFINED_ID, acl};
use crate::cluster::{CLI_TIMEOUT, Cluster, run};
use crate::model::snapshot::{Object, Snapshot};
use crate::trees::repository;

/// The registry stores absolute brick paths, so an archived volume can be opened only at this path.
const RESTORE_DIR: &str = "/var/tmp/mortar-tests-stored";
/// The peers of an archived volume.
pub const PEERS: [&str; 2] = ["gfs01", "gfs02"];
/// Limit on the total size of the files in `tests/stored`.
pub const STORED_BYTES_MAX: u64 = 300 << 10;

/// A volume archived in the repository.
pub struct StoredVolume {
    /// The release that wrote the volume.
    pub release: String,
    /// The listing of the mounted volume when it was archived.
    pub manifest: String,
    archive: PathBuf,
}

/// Returns all archived volumes, sorted by release name.
///
/// # Panics
/// If an archive has no manifest.
#[track_caller]
pub fn all() -> Vec<StoredVolume> {
    let entries = fs::read_dir(archive_dir()).expect("list tests/stored");
    let files = entries.map(|entry| entry.expect("directory entry").path());
    let mut volumes: Vec<StoredVolume> = files.filter_map(stored_at).collect();
    volumes.sort_by(|a, b| a.release.cmp(&b.release));
    volumes
}

fn stored_at(archive: PathBuf) -> Option<StoredVolume> {
    let release = archive.file_name()?.to_str()?.strip_suffix(".tar.gz")?;
    let manifest = fs::read_to_string(archive_dir().join(format!("{release}.manifest")));
    Some(StoredVolume {
        release: release.to_owned(),
        manifest: manifest.expect("read the manifest"),
        archive,
    })
}

fn archive_dir() -> PathBuf {
    repository().join("tests/stored")
}

/// A cluster whose bricks and data directories are at the fixed path that archived volumes require.
pub struct RestoredCluster {
    /// The hosts gfs01, gfs02 and `client`.
    pub cluster: Cluster,
    _restore_dir: RestoreDirLock,
}

impl RestoredCluster {
    /// Creates the hosts with empty data directories.
    #[track_caller]
    fn empty() -> Self {
        let restore_dir = RestoreDirLock::take();
        let cluster = Cluster::new(&[PEERS[0], PEERS[1], "client"]);
        for peer in PEERS {
            let data = Path::new(RESTORE_DIR).join(peer).join("data");
            fs::create_dir_all(&data).expect("create the data directory");
            symlink(data, cluster.host(peer).data_dir()).expect("symlink the data directory");
        }
        RestoredCluster {
            cluster,
            _restore_dir: restore_dir,
        }
    }

    /// Creates the hosts and extracts `stored` into their directories. Does not start brickd.
    #[track_caller]
    pub fn from_archive(stored: &StoredVolume) -> Self {
        let opened = RestoredCluster::empty();
        tar(&["--extract", "--gzip", "--file"], &stored.archive, &[]);
        opened
    }

    /// Returns the path of `peer`'s brick.
    pub fn brick(&self, peer: &str) -> PathBuf {
        Path::new(RESTORE_DIR).join(peer).join("brick")
    }
}

/// A machine-wide lock on the restore directory, which is emptied when the lock is taken.
struct RestoreDirLock(#[allow(dead_code)] File);

impl RestoreDirLock {
    #[track_caller]
    fn take() -> Self {
        let lock = File::create(format!("{RESTORE_DIR}.lock")).expect("create the lock file");
        rustix::fs::flock(&lock, FlockOperation::LockExclusive).expect("take the lock");
        // Clear the leftovers of a killed test.
        let restore_dir = RestoreDirLock(lock);
        restore_dir.clear();
        fs::create_dir(RESTORE_DIR).expect("create the restore directory");
        restore_dir
    }

    fn clear(&self) {
        if let Err(error) = fs::remove_dir_all(RESTORE_DIR) {
            assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{RESTORE_DIR}");
        }
    }
}

impl Drop for RestoreDirLock {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.clear();
        }
    }
}

#[track_caller]
fn tar(flags: &[&str], archive: &Path, members: &[&str]) {
    let mut command = Command::new("tar");
    command.args([
        "--directory",
        RESTORE_DIR,
        "--numeric-owner",
        "--acls",
        "--xattrs",
    ]);
    command.args(["--xattrs-include=*", "--sparse"]);
    command.args(flags).arg(archive).args(members);
    run(command, CLI_TIMEOUT).ok();
}

/// Creates a volume with the current binaries and archives it under the name `release`. Returns the
/// archive's path.
///
/// # Panics
/// If any step fails.
#[track_caller]
pub fn store(release: &str) -> PathBuf {
    let opened = RestoredCluster::empty();
    let cluster = &opened.cluster;
    let specs = PEERS.map(|peer| format!("{peer}:{}", opened.brick(peer).display()));
    cluster.bootstrap_single_set(&PEERS, &specs);
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    fill(mount.path());
    cluster.host(PEERS[1]).stop_brickd();
    change(mount.path());
    let manifest = manifest_of(mount.path());
    mount.unmount();
    cluster.host(PEERS[0]).stop_brickd();
    fs::create_dir_all(archive_dir()).expect("create tests/stored");
    let archive = archive_dir().join(format!("{release}.tar.gz"));
    tar(&["--create", "--gzip", "--file"], &archive, &PEERS);
    fs::write(archive_dir().join(format!("{release}.manifest")), manifest)
        .expect("write the manifest");
    archive
}

/// Creates at least one object of every file type, and uses every kind of stored metadata.
fn fill(root: &Path) {
    let at = |name: &str| root.join(name);
    fs::create_dir_all(at("folder/below/deep")).unwrap();
    fs::write(at("folder/one"), "one\n").unwrap();
    fs::hard_link(at("folder/one"), at("folder/below/two")).unwrap();
    fs::write(root.join(std::ffi::OsStr::from_bytes(b"no \xff UTF-8")), "").unwrap();
    fs::write(at("capital"), "changed later\n").unwrap();
    fs::write(at("removed"), "removed later\n").unwrap();
    symlink("../folder/one", at("folder/link")).unwrap();
    let sparse = File::create(at("sparse")).unwrap();
    sparse.write_all_at(b"behind a hole\n", 5 << 20).unwrap();
    // Spans many pages but compresses well.
    let text: String = (0..20_000)
        .map(|line| format!("{}\n", line % 100))
        .collect();
    fs::write(at("long"), text).unwrap();
    fs::set_permissions(at("long"), PermissionsExt::from_mode(0o4750)).unwrap();
    chown(at("folder/below"), Some(1000), Some(100)).unwrap();
    for (name, kind, device) in [
        ("pipe", FileType::Fifo, 0),
        ("null", FileType::CharacterDevice, makedev(1, 3)),
    ] {
        mknodat(CWD, at(name), kind, Mode::from_raw_mode(0o640), device).unwrap();
    }
    // Owner, user 1000, group, mask, others.
    let entries = [
        (1, 6, ACL_UNDEFINED_ID),
        (2, 4, 1000),
        (4, 4, ACL_UNDEFINED_ID),
        (16, 6, ACL_UNDEFINED_ID),
        (32, 0, ACL_UNDEFINED_ID),
    ];
    for (name, xattr, value) in [
        ("folder/one", "user.note", b"text".to_vec()),
        ("folder/one", "trusted.note", vec![0, 255]),
        ("folder/one", "system.posix_acl_access", acl(&entries)),
        ("folder", "system.posix_acl_default", acl(&entries)),
    ] {
        setxattr(at(name), xattr, &value, XattrFlags::empty()).unwrap();
    }
    let moon = SystemTime::UNIX_EPOCH - Duration::from_millis(14_182_939_500);
    let times = FileTimes::new().set_modified(moon);
    sparse.set_times(times).unwrap();
    fs::create_dir(at("many")).unwrap();
    for number in 0..50 {
        fs::write(
            at("many").join(format!("file-{number}")),
            format!("{number}\n"),
        )
        .unwrap();
    }
}

/// Makes the changes that the stopped second host misses.
fn change(root: &Path) {
    let at = |name: &str| root.join(name);
    fs::write(at("capital"), "CHANGED\n").unwrap();
    fs::remove_file(at("removed")).unwrap();
    fs::rename(at("many/file-7"), at("folder/moved")).unwrap();
    fs::create_dir(at("late")).unwrap();
    fs::write(at("late/file"), "missed by one host\n").unwrap();
    let long = File::options().write(true).open(at("long")).unwrap();
    long.write_all_at(b"HERE", 50_000).unwrap();
    long.sync_all().unwrap();
}

/// Returns a manifest of the tree under `root`, with one line per object.
///
/// # Panics
/// If an object cannot be read.
#[track_caller]
pub fn manifest_of(root: &Path) -> String {
    let look = Snapshot::capture(root).unwrap_or_else(|problem| panic!("{problem}"));
    let lines = look.objects.iter().map(|(path, object)| {
        let meta = fs::symlink_metadata(root.join(path)).expect("stat a listed object");
        line_of(path, object, (meta.mtime(), meta.mtime_nsec()))
    });
    lines.collect()
}

/// Formats one manifest line. Manifests are persistent, so this format must stay stable even if
/// `Object` changes.
fn line_of(path: &Path, object: &Object, mtime: (i64, i64)) -> String {
    // A directory's link count depends on the local file system.
    let is_directory = object.mode & 0o170_000 == 0o040_000;
    let links = if is_directory { 0 } else { object.nlink };
    let mut line = format!(
        "{path:?} mode {:o} owner {}:{} bytes {} links {} device {:x} mtime {}.{:09}",
        object.mode,
        object.owner.0,
        object.owner.1,
        object.size,
        links,
        object.rdev,
        mtime.0,
        mtime.1
    );
    let _ = write!(
        line,
        " first {:?} target {:?}",
        object.first_path, object.target
    );
    let _ = write!(line, " xxh3 {:016x}", object.content_hash);
    for (name, value) in &object.xattrs {
        let _ = write!(line, " {name} {value:02x?}");
    }
    line + "\n"
}
