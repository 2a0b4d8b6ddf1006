//! A pool that a release was running when all its hosts were killed, in the middle of three kinds of
//! work: a set move, the restore of a directory, and renames between two replica sets.
//!
//! The volume has one replica per set, so a set goes down with its host. Work that needs that set then
//! stays unfinished for as long as it takes to kill the other hosts.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mortar_common::Gfid;
use mortar_proto::data::op::Op;
use mortar_proto::data::{Rename, SessionOpen};
use mortar_proto::registry::{RestoreJob, RestoreState};
use rustix::fs::{XattrFlags, getxattr, setxattr};

use super::disk::Disk;
use super::sample::{self, SECONDARY, SNAPSHOT, SOURCE, brick, mount_point};
use super::stored::{self, PEERS, RestoredCluster, StoredVolume, manifest_of};
use crate::cluster::{Cluster, Mount, VOLUME, wait_until};
use crate::raw_client::{RawClient, client_hello, primary_of};

/// The peers. The third has no brick, and keeps the registry's quorum while the second is down.
pub const VOTERS: [&str; 3] = [PEERS[0], PEERS[1], SECONDARY];
/// The directory that is being restored from [`SNAPSHOT`]. The manifest lists its content there.
pub const RESTORED: &str = "near/restored";
/// The directories of the interrupted renames, in the first and in the second set.
pub const RENAMED_FROM: &str = "near/leaving";
/// See [`RENAMED_FROM`].
pub const RENAMED_TO: &str = "far";
/// The files that are being renamed, by themselves or with their directory. Each contains its path.
pub const RENAMED_FILES: [&str; 2] = ["file", "directory/file"];
/// Follows the release in the name of the archive.
pub(super) const SUFFIX: &str = "-interrupted";
/// The pool level of release 0.2.0. While such a client is mounted, `remove-brick` moves a set.
const OLD_CLIENT_LEVEL: u32 = 8;
/// The second host also gets a replica of the first set.
const DISK_MIB: [u32; 2] = [400, 900];
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the archived pool of the release `version`.
#[track_caller]
pub fn stored(version: &str) -> StoredVolume {
    StoredVolume::named(&archive_name(version))
}

fn archive_name(version: &str) -> String {
    format!("{version}{SUFFIX}")
}

/// Returns the command that takes `step` of the first set's move.
pub fn move_command(step: &str) -> String {
    format!("volume remove-brick {VOLUME} {} {step}", brick_spec(0))
}

/// Returns the texts of the rename intents on the first set's original brick.
pub fn rename_intents() -> Vec<String> {
    let listing = fs::read_dir(on_brick(0, ".mortar-pointers/leaving"));
    let links = listing.into_iter().flatten().flatten();
    let texts = links.filter_map(|it| fs::read_link(it.path()).ok());
    Vec::from_iter(texts.map(|it| it.to_string_lossy().into_owned()))
}

/// Returns the registry's record of the restore.
///
/// # Panics
/// If there is none.
#[track_caller]
pub fn restore_job(cluster: &Cluster) -> RestoreJob {
    let snapshots = cluster.volume(VOLUME).snapshots.expect("a snapshot");
    snapshots.mirrors.first().expect("a restore job").clone()
}

/// Archives such a pool of the release `version`, whose programs are in the directory `programs`.
///
/// # Panics
/// If any step fails, or some work has ended too early.
pub fn store(version: &str, programs: &Path) {
    let opened = RestoredCluster::empty();
    let cluster = &opened.cluster;
    let disks = [0, 1].map(|set| Disk::new(mount_point(PEERS[set], set), DISK_MIB[set]));
    for host in cluster.hosts() {
        host.use_programs(Some(programs));
    }
    cluster.bootstrap_with_bricks(&VOTERS, &[0, 1].map(brick_spec), 1);
    let mount = cluster.mount("client", SOURCE, "");
    fill(&mount);
    let [first, _, witness] = VOTERS.map(|it| cluster.host(it));
    let create = format!("snapshot create {SNAPSHOT} {VOLUME} no-timestamp");
    first.mortar(&create).ok();
    let manifest = manifest_of(&mount.join(RESTORED));
    sample::change(&mount.join(RESTORED));
    start_set_move(cluster);
    kill_second_host_during_restore(cluster);
    kill_first_host_during_renames(cluster, &mount, &["file", "directory"]);
    let job = restore_job(cluster);
    assert!(
        job.state() == RestoreState::RestoreCopying && !job.is_aborted,
        "the restore has ended: try again"
    );
    witness.kill_brickd();
    cluster.host("client").shut_down();
    drop(mount);
    stored::archive_disks(&archive_name(version), disks.into());
    stored::write_manifest(&archive_name(version), "manifest", &manifest);
}

fn brick_spec(set: usize) -> String {
    format!("{}:{}", PEERS[set], brick(PEERS[set], set).display())
}

fn on_brick(set: usize, path: &str) -> PathBuf {
    brick(PEERS[set], set).join(path)
}

fn fill(mount: &Mount) {
    create_dir_in_set(mount, "near", 0);
    create_dir_in_set(mount, RENAMED_TO, 1);
    let policy = "user.mortar.placement";
    setxattr(mount.join("near"), policy, b"together", XattrFlags::empty()).unwrap();
    fs::create_dir(mount.join(RESTORED)).unwrap();
    sample::fill(&mount.join(RESTORED));
    fs::create_dir_all(mount.join(RENAMED_FROM).join("directory")).unwrap();
    for path in RENAMED_FILES {
        fs::write(mount.join(RENAMED_FROM).join(path), path).unwrap();
    }
}

/// Creates the directory `name` in the root, so that `set` stores it.
fn create_dir_in_set(mount: &Mount, name: &str, set: usize) {
    let mut names = (0..).map(|it| format!("{name}-{it}"));
    wait_until(TIMEOUT, "the set receives a directory", || {
        let tried = names.next().unwrap();
        fs::create_dir(mount.join(&tried)).unwrap();
        let is_placed = on_brick(0, &tried).exists() == (set == 0);
        match is_placed {
            true => fs::rename(mount.join(&tried), mount.join(name)).unwrap(),
            false => fs::remove_dir(mount.join(&tried)).unwrap(),
        }
        is_placed
    });
}

/// Gives the first set a second replica, on the second host. The move then waits for its `commit`.
fn start_set_move(cluster: &Cluster) {
    let (host, volume) = (cluster.host(PEERS[0]), cluster.volume(VOLUME));
    let mut greeting = client_hello(&volume, primary_of(&volume), 4711);
    greeting.program.as_mut().expect("a program").level = OLD_CLIENT_LEVEL;
    let mut old_client = RawClient::connect(host, &host.dialer(), &greeting);
    let open = Op::SessionOpen(SessionOpen::default());
    old_client.request(open).expect("open a session");
    let started = host.mortar(&move_command("start")).ok();
    assert!(started.contains("is being moved to"), "{started}");
    let close = Op::SessionClose(Default::default());
    old_client.request(close).expect("close the session");
    cluster.wait_in_sync(VOLUME);
}

/// Starts the restore, and kills the second host when a part of the directory has been copied.
fn kill_second_host_during_restore(cluster: &Cluster) {
    let has_copied = || {
        let entries = fs::read_dir(on_brick(0, "near")).unwrap().flatten();
        let mut copies = entries.filter(|it| it.file_name().to_string_lossy().starts_with('.'));
        copies.any(|it| it.path().join("folder").exists())
    };
    let restore = format!("snapshot restore {SNAPSHOT} --directory /{RESTORED} --no-wait");
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.host(PEERS[0]).mortar(&restore).ok());
        let began = Instant::now();
        // The copy takes a fraction of a second, so this does not sleep.
        while !has_copied() {
            assert!(began.elapsed() < TIMEOUT, "the restore copies nothing");
            std::thread::yield_now();
        }
        cluster.host(PEERS[1]).kill_brickd();
    });
}

/// Starts to rename `names` into the second set, which is down. Kills the first host when it has
/// stored their intents.
fn kill_first_host_during_renames(cluster: &Cluster, mount: &Mount, names: &[&'static str]) {
    let host = cluster.host(PEERS[0]);
    // This waits until the first set serves.
    fs::write(mount.join("near/probe"), names.concat()).unwrap();
    let volume = cluster.volume(VOLUME);
    let pointers = on_brick(0, &format!(".mortar-pointers/{}", Gfid::ROOT));
    let pointer = fs::read_link(pointers.join(RENAMED_TO)).expect("read the pointer");
    let pointer = mortar_common::Pointer::from_text(pointer.as_os_str().as_encoded_bytes());
    let to_parent = pointer.expect("a pointer").object;
    std::thread::scope(|scope| {
        for name in names {
            // A mount would wait for the lookup of the new name instead.
            let mut client = RawClient::open(host, &volume);
            let rename = Op::Rename(Rename {
                from_parent: Some(gfid_at(&on_brick(0, RENAMED_FROM))),
                from_name: (*name).into(),
                to_parent: Some(to_parent),
                to_name: (*name).into(),
                ..Rename::default()
            });
            scope.spawn(move || client.request(rename));
        }
        wait_until(TIMEOUT, "the intents are stored", || {
            rename_intents().len() == names.len()
        });
        host.kill_brickd();
    });
}

/// Reads the gfid of an object on a brick. It follows the format version in Mortar's xattr.
fn gfid_at(path: &Path) -> Gfid {
    let mut value = [0; 256];
    getxattr(path, "trusted.mortar", &mut value[..]).expect("read Mortar's xattr");
    Gfid::from_bytes(value[1..17].try_into().unwrap())
}
