//! Small volumes that past releases wrote, archived in `tests/stored`. Every later release must open
//! them intact.
//!
//! `VERSION.tar.gz` holds the bricks and data directories of the peers, and the keys of a client.
//! `VERSION.manifest` lists what a mount showed at the end, and `VERSION.snapshot` what the volume's
//! snapshot showed, and `VERSION.managed` what a second volume on managed disks showed. A volume with a
//! snapshot is archived as disk images, because a copy of its files counts as a restored backup.
//!
//! `VERSION-interrupted` is a pool with unfinished work: see [`super::interrupted`].
//! `0.2.0-forwarded` is like `0.2.0`, but was killed later in the migration of a file.

use std::fmt::Write;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::FlockOperation;

use super::disk::Disk;
use super::sample::{self, Features, MANAGED_SOURCE, Migration, SECONDARY, SNAPSHOT};
use crate::cluster::{CLI_TIMEOUT, Cluster, run};
use crate::model::snapshot::{Object, Snapshot};
use crate::trees::repository;

/// The registry stores absolute brick paths, so an archived volume can be opened only at this path.
const RESTORE_DIR: &str = "/var/tmp/mortar-tests-stored";
/// The peers of an archived volume.
pub const PEERS: [&str; 2] = ["gfs01", "gfs02"];
const HOSTS: [&str; 4] = [PEERS[0], PEERS[1], "client", SECONDARY];
/// Limit on the total size of the files in `tests/stored`.
pub const STORED_BYTES_MAX: u64 = 2 << 20;

/// A volume archived in the repository.
pub struct StoredVolume {
    /// The name of the archive.
    pub name: String,
    /// The release that wrote the volume.
    pub release: String,
    /// The listing of the mounted volume when it was archived.
    pub manifest: String,
    /// The listing of the volume's snapshot. A volume that has one also has a secondary.
    pub snapshot_manifest: Option<String>,
    /// The listing of the volume on managed disks. A pool that has one also has checksums and a hold.
    pub managed_manifest: Option<String>,
    archive: PathBuf,
}

impl StoredVolume {
    /// Returns the archive `name` with its main manifest.
    #[track_caller]
    pub(super) fn named(name: &str) -> Self {
        StoredVolume {
            name: name.to_owned(),
            release: release_of(name).to_owned(),
            manifest: read_manifest(name, "manifest"),
            snapshot_manifest: None,
            managed_manifest: None,
            archive: archive_path(name),
        }
    }
}

/// Returns the archived volumes that have no interrupted set move or restore, sorted by release name.
///
/// # Panics
/// If an archive has no manifest.
#[track_caller]
pub fn all() -> Vec<StoredVolume> {
    let entries = fs::read_dir(archive_dir()).expect("list tests/stored");
    let files = entries.map(|entry| entry.expect("directory entry").path());
    let mut volumes: Vec<StoredVolume> = files.filter_map(stored_at).collect();
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    volumes
}

fn stored_at(archive: PathBuf) -> Option<StoredVolume> {
    let name = archive.file_name()?.to_str()?.strip_suffix(".tar.gz");
    let name = name.filter(|it| !it.ends_with(super::interrupted::SUFFIX))?;
    let release = release_of(name);
    let manifest_from =
        |features, kind| (Features::of(release) >= features).then(|| read_manifest(name, kind));
    Some(StoredVolume {
        snapshot_manifest: manifest_from(Features::Snapshots, "snapshot"),
        managed_manifest: manifest_from(Features::Disks, "managed"),
        ..StoredVolume::named(name)
    })
}

fn release_of(name: &str) -> &str {
    name.split_once('-').map_or(name, |it| it.0)
}

fn read_manifest(name: &str, kind: &str) -> String {
    fs::read_to_string(archive_dir().join(format!("{name}.{kind}"))).expect("read a manifest")
}

pub(super) fn write_manifest(name: &str, kind: &str, manifest: &str) {
    fs::write(archive_dir().join(format!("{name}.{kind}")), manifest).expect("write a manifest");
}

fn archive_path(name: &str) -> PathBuf {
    archive_dir().join(format!("{name}.tar.gz"))
}

fn archive_dir() -> PathBuf {
    repository().join("tests/stored")
}

/// A cluster whose bricks and data directories are at the fixed path that archived volumes require.
pub struct RestoredCluster {
    /// The hosts gfs01, gfs02, `client` and the peer of the second pool.
    pub cluster: Cluster,
    disks: Vec<Disk>,
    _restore_dir: RestoreDirLock,
}

impl RestoredCluster {
    /// Creates the hosts with empty data directories.
    #[track_caller]
    pub(super) fn empty() -> Self {
        let restore_dir = RestoreDirLock::take();
        let cluster = Cluster::new(&HOSTS);
        for peer in HOSTS {
            let data = Path::new(RESTORE_DIR).join(peer).join("data");
            fs::create_dir_all(&data).expect("create the data directory");
            symlink(data, cluster.host(peer).data_dir()).expect("symlink the data directory");
        }
        RestoredCluster {
            cluster,
            disks: Vec::new(),
            _restore_dir: restore_dir,
        }
    }

    /// Creates the hosts and extracts `stored` into their directories. Does not start brickd.
    #[track_caller]
    pub fn from_archive(stored: &StoredVolume) -> Self {
        let mut opened = RestoredCluster::empty();
        tar(&["--extract", "--gzip", "--file"], &stored.archive, &[]);
        for host in HOSTS {
            opened.disks.extend(Disk::mount_all(&Self::directory(host)));
        }
        opened
    }

    /// Returns the directory of `peer`'s bricks.
    pub(super) fn directory(peer: &str) -> PathBuf {
        Path::new(RESTORE_DIR).join(peer)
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

/// Archives a volume as `name`, which starts with the release whose programs are in the directory
/// `programs`. Only release 0.2.0 is killed during a `migration`.
///
/// # Panics
/// If any step fails.
pub fn store(name: &str, programs: &Path, migration: Migration) {
    let (opened, features) = (RestoredCluster::empty(), Features::of(release_of(name)));
    let (mount, disks) = sample::create(&opened.cluster, features, programs);
    let [first, second] = PEERS.map(|it| opened.cluster.host(it));
    if features >= Features::Snapshots {
        let manifest = manifest_of(&mount.join(".snaps").join(SNAPSHOT));
        write_manifest(name, "snapshot", &manifest);
        opened.cluster.host(SECONDARY).stop_brickd();
    }
    if features >= Features::Disks {
        let managed = opened.cluster.mount("client", MANAGED_SOURCE, "");
        write_manifest(name, "managed", &manifest_of(managed.path()));
        managed.unmount();
    }
    // The second host needs a heal, unless a rebalance needs both.
    if features != Features::Rebalance {
        second.stop_brickd();
    }
    sample::change(mount.path());
    let manifest = manifest_of(mount.path());
    mount.unmount();
    match features {
        Features::Rebalance => sample::kill_during_migration(&opened.cluster, migration),
        Features::OneSet | Features::Drain | Features::Snapshots | Features::Disks => {
            first.stop_brickd();
        }
    }
    if features >= Features::Snapshots {
        archive_disks(name, disks);
    } else {
        let flags = ["--exclude=*.img", "--create", "--gzip", "--file"];
        tar(&flags, &archive_path(name), &HOSTS);
    }
    write_manifest(name, "manifest", &manifest);
}

/// Archives the directories of the hosts as `name`, with the images of their `disks`.
pub(super) fn archive_disks(name: &str, disks: Vec<Disk>) {
    disks.into_iter().for_each(Disk::compact);
    tar(
        &["--create", "--gzip", "--file"],
        &archive_path(name),
        &HOSTS,
    );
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
