//! Creates a volume that uses the stored formats of one release, with that release's programs.

use std::fs::{self, File, FileTimes};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::{CWD, FileType, Mode, XattrFlags, makedev, mknodat, setxattr};

use super::disk::Disk;
use super::stored::{PEERS, RestoredCluster};
use crate::acl::{ACL_UNDEFINED_ID, acl};
use crate::cluster::{Cluster, Mount, VOLUME, wait_until};

/// The mount source of the volume.
pub const SOURCE: &str = "gfs01,gfs02:/v01";
/// The only peer of the second pool, which has the volume's secondary.
pub const SECONDARY: &str = "oslo";
/// The name of the volume's snapshot.
pub const SNAPSHOT: &str = "stored";
/// The second volume, whose bricks the pool has placed on its own disks.
pub const MANAGED_VOLUME: &str = "v02";
/// The mount source of that volume.
pub const MANAGED_SOURCE: &str = "gfs01,gfs02:/v02";
const MANAGED_DISK_MIB: u32 = 2_000;
/// The size of each replica set's disks. The last set attracts a rebalance.
const DISK_MIB: [u32; 3] = [400, 400, 900];
const DIRECTORIES: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(40);

/// What a release can do to a volume. Each variant includes the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Features {
    /// One replica set.
    OneSet,
    /// Three sets, with names that cross them.
    Rebalance,
    /// Also a quota, a removed first set and a secured pool.
    Drain,
    /// Also a nested quota, a schedule, a snapshot and a secondary.
    Snapshots,
    /// Also checksums, a hold on the snapshot, and a second volume on managed disks.
    Disks,
}

impl Features {
    pub fn of(version: &str) -> Self {
        match version {
            "0.1.0" => Features::OneSet,
            "0.2.0" => Features::Rebalance,
            "0.3.0" => Features::Drain,
            "0.4.0" => Features::Snapshots,
            _ => Features::Disks,
        }
    }
}

pub(super) fn mount_point(peer: &str, set: usize) -> PathBuf {
    RestoredCluster::directory(peer).join(format!("disk-{set}"))
}

fn new_disk(peer: &str, set: usize) -> Disk {
    Disk::new(mount_point(peer, set), DISK_MIB[set])
}

pub(super) fn brick(peer: &str, set: usize) -> PathBuf {
    mount_point(peer, set).join("brick")
}

fn bricks_of(set: usize) -> [String; 2] {
    PEERS.map(|peer| format!("{peer}:{}", brick(peer, set).display()))
}

/// Starts the pool, and returns a mount of its filled volume.
pub(super) fn create(cluster: &Cluster, features: Features, programs: &Path) -> (Mount, Vec<Disk>) {
    let disks = (0..DISK_MIB.len()).flat_map(|set| PEERS.map(|peer| new_disk(peer, set)));
    let mut disks = Vec::from_iter(disks);
    // A running brickd does not see later mounts.
    if features >= Features::Disks {
        disks.extend(PEERS.map(|peer| Disk::new(managed_point(peer), MANAGED_DISK_MIB)));
    }
    for host in cluster.hosts() {
        host.use_programs(Some(programs));
    }
    let volume = |words: &str| cluster.any_peer().mortar(&format!("volume {words}"));
    let add_set = |set| volume(&format!("add-brick v01 {} force", bricks_of(set).join(" "))).ok();
    cluster.bootstrap_single_set(&PEERS, &bricks_of(0));
    let mut mount = cluster.mount("client", SOURCE, "");
    fill(mount.path());
    if features != Features::OneSet {
        add_set(1);
        cluster.wait_in_sync(VOLUME);
        let mut names = (0..).map(|it| mount.join(format!("probe-{it}")));
        wait_until(TIMEOUT, "the new set receives directories", || {
            let probe = names.next().unwrap();
            fs::create_dir(&probe).unwrap();
            fs::remove_dir(&probe).unwrap();
            brick(PEERS[0], 1).join(".mortar-set-1").exists()
        });
        cross_sets(mount.path());
        add_set(2);
        cluster.wait_in_sync(VOLUME);
    }
    if features >= Features::Drain {
        fs::create_dir(mount.join("limited")).unwrap();
        volume("quota v01 enable").ok();
        volume("quota v01 limit-usage /limited 8MB").ok();
        let remove = |step| {
            volume(&format!(
                "remove-brick v01 {} {step}",
                bricks_of(0).join(" ")
            ))
        };
        remove("start").ok();
        wait_until(TIMEOUT, "the first set is removed", || {
            remove("commit").status.success()
        });
        mount.unmount();
        wait_until(TIMEOUT, "the pool is secured", || {
            cluster.any_peer().mortar("pool secure").status.success()
        });
        cluster.add_client("client", "all=read-write");
        mount = cluster.mount("client", SOURCE, "");
    }
    if features >= Features::Snapshots {
        fs::create_dir(mount.join("limited/inner")).unwrap();
        volume("quota v01 limit-usage /limited/inner 2MB").ok();
        take_snapshot(cluster);
        disks.push(new_disk(SECONDARY, 0));
        add_secondary(cluster);
    }
    if features >= Features::Disks {
        let hold = format!("snapshot hold {SNAPSHOT}");
        cluster.any_peer().mortar(&hold).ok();
        add_managed_volume(cluster);
    }
    (mount, disks)
}

fn managed_point(peer: &str) -> PathBuf {
    RestoredCluster::directory(peer).join("managed")
}

/// Gives the pool one disk per peer, and fills [`MANAGED_VOLUME`] on them.
fn add_managed_volume(cluster: &Cluster) {
    let specs = PEERS.map(|peer| format!("{peer}:{}", managed_point(peer).display()));
    for command in [
        format!("disk add {}", specs.join(" ")),
        format!("volume create {MANAGED_VOLUME} replica 2"),
        format!("volume start {MANAGED_VOLUME}"),
    ] {
        cluster.any_peer().mortar(&command).ok();
    }
    cluster.wait_in_sync(MANAGED_VOLUME);
    let mount = cluster.mount("client", MANAGED_SOURCE, "");
    fill(mount.path());
    mount.unmount();
}

/// Takes [`SNAPSHOT`], and adds a schedule that is rarely due.
fn take_snapshot(cluster: &Cluster) {
    let peer = cluster.any_peer();
    peer.mortar(&format!("snapshot create {SNAPSHOT} v01 no-timestamp"))
        .ok();
    let schedule = [
        "snapshot",
        "schedule",
        "add",
        "leap",
        "0 0 29 2 *",
        VOLUME,
        "--keep",
        "2",
    ];
    peer.mortar_args(&schedule).ok();
}

/// Starts the second pool, and waits until its volume has a first copy.
fn add_secondary(cluster: &Cluster) {
    let (primary, secondary) = (cluster.any_peer(), cluster.host(SECONDARY));
    secondary.start_brickd();
    let path = brick(SECONDARY, 0);
    let create = format!("volume create v01 {SECONDARY}:{}", path.display());
    for command in [&create, "volume start v01", "pool secure"] {
        secondary.mortar(command).ok();
    }
    let token = secondary.mortar("volume geo-replication v01 accept gfs01::v01");
    let create = format!("create --token {}", token.ok().trim());
    for step in [&create, "start"] {
        primary
            .mortar(&format!(
                "volume geo-replication v01 {SECONDARY}::v01 {step}"
            ))
            .ok();
    }
    wait_for_round(cluster);
}

/// Waits until the secondary has every change that the volume has now.
#[track_caller]
pub fn wait_for_round(cluster: &Cluster) {
    let checkpoint = "volume geo-replication v01 config checkpoint now --wait";
    cluster.any_peer().mortar(checkpoint).ok();
}

/// How far the migration of a file has come when the hosts are killed.
#[derive(Clone, Copy)]
pub enum Migration {
    /// Its forwarding record exists.
    Recorded,
    /// The file has also left its former set.
    Left,
}

/// Returns whether both bricks of `set` show a `migration` of one of the large files.
fn shows_migration(set: usize, migration: Migration) -> bool {
    let names_in = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
    PEERS.iter().all(|peer| {
        let top = brick(peer, set);
        let records = names_in(top.join(".mortar-pointers/given"));
        let mut texts = records.flat_map(|it| fs::read_link(it.path()));
        texts.any(|text| {
            // The text ends with the link of the copy, which starts like that of the original.
            let text = text.to_string_lossy();
            let name = text.split([' ', '~']).find(|it| it.starts_with("large-"));
            let is_here = |name| {
                let mut links = names_in(top.join(format!(".mortar-set-{set}")));
                links.any(|it| it.file_name().to_string_lossy().starts_with(name))
            };
            match migration {
                Migration::Recorded => name.is_some(),
                Migration::Left => name.is_some_and(|it| !is_here(it)),
            }
        })
    })
}

/// Starts a rebalance, and kills both hosts while a forwarding record of release 0.2.0 exists.
pub(super) fn kill_during_migration(cluster: &Cluster, migration: Migration) {
    let has_record = || (0..2).any(|set| shows_migration(set, migration));
    let rebalance = |step| {
        cluster
            .any_peer()
            .mortar(&format!("volume rebalance v01 {step}"))
            .ok()
    };
    std::thread::scope(|scope| {
        scope.spawn(|| rebalance("start"));
        let began = Instant::now();
        // A record lives for a few milliseconds, so this does not sleep.
        while !has_record() {
            assert!(
                began.elapsed() < TIMEOUT,
                "no file migrates: {}",
                rebalance("status")
            );
        }
        for peer in PEERS {
            cluster.host(peer).freeze_brickd();
        }
    });
    assert!(has_record(), "the migration has ended: try again");
    for peer in PEERS {
        cluster.host(peer).kill_brickd();
    }
}

/// Renames and links between directories, which are spread over the replica sets.
fn cross_sets(root: &Path) {
    let at = |number: usize, name: &str| root.join(format!("set-{}/{name}", number % DIRECTORIES));
    for number in 0..DIRECTORIES {
        fs::create_dir_all(at(number, "directory")).unwrap();
        fs::write(at(number, "directory/file"), format!("{number}\n")).unwrap();
        fs::write(at(number, "large"), vec![number as u8 + 1; 2 << 20]).unwrap();
    }
    for number in 0..DIRECTORIES {
        fs::hard_link(at(number, "directory/file"), at(number + 2, "link")).unwrap();
        fs::rename(at(number, "directory"), at(number + 1, "moved")).unwrap();
        fs::rename(at(number, "large"), root.join(format!("large-{number}"))).unwrap();
    }
}

/// Creates at least one object of every file type, and uses every kind of stored metadata.
pub(super) fn fill(root: &Path) {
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
pub(super) fn change(root: &Path) {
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
