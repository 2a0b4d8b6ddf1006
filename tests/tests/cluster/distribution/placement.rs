//! Placement of new files and directories on volumes with several replica sets.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr, statvfs};
use rustix::io::Errno;
use tests::cluster::{Cluster, Mount, VOLUME, links_in, wait_until};

const SETS: usize = 3;
const POLICY_XATTR: &str = "user.mortar.placement";
/// Number of objects per batch. If they are spread, two thirds are expected in a different set than
/// their directory.
const BATCH: usize = 24;
const REMOTE_MIN: usize = 4;
/// Time until another mount's cached policy expires (the TTL is one second).
const POLICY_TTL: Duration = Duration::from_millis(1_300);
/// Timeout until both peers know that the other one supports inheriting the placement policy.
const INHERIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for what the bricks do in the background.
const ACCOUNTING_TIMEOUT: Duration = Duration::from_secs(30);

/// Disk size for the test that fills a brick, and the size of the files that fill it.
const SMALL_DISK_MIB: u32 = 700;
const FILE_BYTES: usize = 1 << 20;

fn cluster() -> (Cluster, Mount) {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client", "other"]);
    cluster.bootstrap_sets(&["gfs01", "gfs02"], 2, SETS);
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    (cluster, mount)
}

fn set_policy(path: &Path, policy: &str) -> Result<(), Errno> {
    setxattr(path, POLICY_XATTR, policy.as_bytes(), XattrFlags::empty())
}

fn get_policy(path: &Path) -> Option<String> {
    let mut policy = [0; 64];
    let len = getxattr(path, POLICY_XATTR, &mut policy).ok()?;
    Some(String::from_utf8(policy[..len].to_vec()).unwrap())
}

fn create_files(dir: &Path, name: &str) {
    for number in 0..BATCH {
        File::create(dir.join(format!("{name}{number}"))).unwrap();
    }
}

fn create_dirs(dir: &Path, name: &str) {
    for number in 0..BATCH {
        fs::create_dir(dir.join(format!("{name}{number}"))).unwrap();
    }
}

/// Counts the objects named `name` plus a number that are stored in a different set than their
/// directory.
fn count_remote(cluster: &Cluster, name: &str) -> usize {
    let entries = (0..SETS).flat_map(|set| {
        let brick = cluster.brick("gfs01").display().to_string();
        let brick = if set == 0 {
            brick
        } else {
            format!("{brick}-{set}")
        };
        links_in(format!("{brick}/.mortar-set-{set}"))
    });
    let is_it = |entry: &fs::DirEntry| {
        let entry = entry.file_name().into_string().unwrap();
        let number = entry
            .strip_prefix(name)
            .and_then(|rest| rest.split_once('~'));
        number.is_some_and(|(number, _)| number.parse::<usize>().is_ok())
    };
    entries.filter(is_it).count()
}

#[track_caller]
fn assert_spread(cluster: &Cluster, name: &str) {
    let remote = count_remote(cluster, name);
    assert!(
        (REMOTE_MIN..BATCH).contains(&remote),
        "{remote} of the objects '{name}' are remote"
    );
}

#[track_caller]
fn assert_together(cluster: &Cluster, name: &str) {
    assert_eq!(count_remote(cluster, name), 0, "'{name}'");
}

#[test]
fn placement_policy_controls_where_new_objects_are_stored() {
    let (cluster, mount) = cluster();
    let root = mount.path();
    create_files(root, "anywhere");
    assert_spread(&cluster, "anywhere");

    // Trees that share files through hard links, as backup snapshots do.
    set_policy(root, "together").unwrap();
    wait_until(
        INHERIT_TIMEOUT,
        "a new directory inherits the policy",
        || {
            let probe = root.join("probe");
            fs::create_dir(&probe).unwrap();
            let inherited = get_policy(&probe).is_some();
            fs::remove_dir(&probe).unwrap();
            inherited
        },
    );
    create_files(root, "beside");
    create_dirs(root, "day");
    for number in 1..BATCH {
        let [last, next] = [number - 1, number].map(|day| root.join(format!("day{day}/mail")));
        match number {
            1 => fs::write(&last, "mail").unwrap(),
            _ => assert_eq!(last.metadata().unwrap().nlink(), number as u64),
        }
        fs::hard_link(last, next).unwrap();
    }
    assert_together(&cluster, "beside");
    assert_together(&cluster, "day");
    assert_eq!(get_policy(&root.join("day5")).as_deref(), Some("together"));
    removexattr(root, POLICY_XATTR).unwrap();
    create_files(root, "again");
    assert_spread(&cluster, "again");

    let images = root.join("images");
    fs::create_dir_all(images.join("old")).unwrap();
    assert_eq!(get_policy(&images), None);
    create_files(&images, "plain");
    assert_together(&cluster, "plain");
    set_policy(&images, "spread").unwrap();
    create_files(&images, "image");
    assert_spread(&cluster, "image");
    fs::create_dir_all(images.join("new/below")).unwrap();
    create_files(&images.join("new/below"), "deep");
    assert_spread(&cluster, "deep");
    assert_eq!(get_policy(&images.join("old")), None);

    // The policy survives the restart of each host, and other mounts see it.
    let other = cluster.mount("other", "gfs01,gfs02:/v01", "");
    create_files(&other.join("images"), "elsewhere");
    assert_spread(&cluster, "elsewhere");
    for host in ["gfs01", "gfs02"] {
        cluster.host(host).kill_brickd();
        assert_eq!(
            get_policy(&images.join("new/below")).as_deref(),
            Some("spread")
        );
        cluster.host(host).start_brickd();
        cluster.wait_healed(VOLUME);
    }
    set_policy(&images, "together").unwrap();
    std::thread::sleep(POLICY_TTL);
    create_files(&other.join("images"), "late");
    assert_together(&cluster, "late");
    cluster.assert_volume_check_clean(VOLUME);
}

#[test]
fn invalid_placement_policy_is_rejected() {
    let (cluster, mount) = cluster();
    let dir = mount.join("folder");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("file"), "").unwrap();
    for policy in ["", "Spread", "spread everything"] {
        assert_eq!(set_policy(&dir, policy), Err(Errno::INVAL), "'{policy}'");
    }
    assert_eq!(set_policy(&dir.join("file"), "spread"), Err(Errno::INVAL));
    assert_eq!(
        (get_policy(&dir), get_policy(&dir.join("file"))),
        (None, None)
    );
    let logs = cluster.host("client").logs();
    let logs: String = logs
        .iter()
        .map(|log| fs::read_to_string(log).unwrap())
        .collect();
    let logged = logs.lines().filter(|line| line.contains(POLICY_XATTR));
    assert_eq!(logged.count(), 4, "{logs}");
}

#[test]
fn single_set_volume_accepts_policies_without_effect() {
    let cluster = Cluster::new(&["gfs01", "client"]);
    cluster.bootstrap_sets(&["gfs01"], 1, 1);
    let mount = cluster.mount("client", "gfs01:/v01", "");
    for policy in ["spread", "together"] {
        let dir = mount.join(policy);
        fs::create_dir(&dir).unwrap();
        set_policy(&dir, policy).unwrap();
        create_files(&dir, "file");
        fs::create_dir(dir.join("below")).unwrap();
        fs::write(dir.join("below/file"), policy).unwrap();
        assert_eq!(get_policy(&dir).as_deref(), Some(policy));
        removexattr(&dir, POLICY_XATTR).unwrap();
        fs::remove_dir_all(&dir).unwrap();
    }
    cluster.assert_volume_check_clean(VOLUME);
}

/// Holes count towards the size, because a sparse image eventually fills its apparent size.
#[test]
fn directory_of_large_files_spreads_new_files() {
    let (cluster, mount) = cluster();
    let dir = |name: &str| {
        let dir = mount.join("tree").join(name);
        fs::create_dir_all(&dir).unwrap();
        dir
    };
    let (big, small, kept) = (dir("big"), dir("small"), dir("kept"));
    set_policy(&kept, "together").unwrap();
    let mut numbers = 0..;
    let mut create = |dir: &Path, name: &str, bytes: u64| {
        let number: usize = numbers.next().unwrap();
        let file = File::create(dir.join(format!("{name}{number}"))).unwrap();
        file.set_len(bytes).unwrap();
    };
    (0..BATCH).for_each(|_| create(&small, "letter", 1 << 20));
    // The mount starts spreading shortly after enough large files exist. No letters are added
    // meanwhile, because a wide directory spreads whatever the size of its files.
    wait_until(ACCOUNTING_TIMEOUT, "new images are spread", || {
        create(&big, "image", 64 << 20);
        create(&kept, "table", 64 << 20);
        count_remote(&cluster, "image") >= REMOTE_MIN
    });
    for _ in 0..BATCH {
        create(&small, "letter", 1 << 20);
        create(&kept, "table", 64 << 20);
    }
    assert_together(&cluster, "letter");
    assert_together(&cluster, "table");
}

#[test]
fn wide_directories_spread_at_every_depth_and_the_volume_option_spreads_every_file() {
    let (cluster, mount) = cluster();
    let dir = mount.join("home/user/project");
    fs::create_dir_all(&dir).unwrap();
    (0..4).for_each(|number| fs::create_dir(dir.join(format!("early{number}"))).unwrap());
    (0..256).for_each(|number| drop(File::create(dir.join(format!("first{number}"))).unwrap()));
    assert_together(&cluster, "early");
    assert_together(&cluster, "first");
    create_dirs(&dir, "late");
    create_files(&dir, "further");
    assert_spread(&cluster, "late");
    assert_spread(&cluster, "further");

    // Removed entries do not count.
    let spool = dir.join("early0");
    for number in 0..300 {
        File::create(spool.join("job")).unwrap();
        assert_eq!(count_remote(&cluster, "job"), 0, "{number}");
        fs::remove_file(spool.join("job")).unwrap();
    }
    create_files(&spool, "queued");
    assert_together(&cluster, "queued");

    cluster
        .mortar("gfs01", "volume set v01 cluster.placement file")
        .ok();
    let mut rounds = 0..;
    wait_until(ACCOUNTING_TIMEOUT, "every file is hashed", || {
        let (dir, name) = (
            dir.join("early1"),
            format!("round{}-", rounds.next().unwrap()),
        );
        create_files(&dir, &name);
        let remote = count_remote(&cluster, &name);
        (0..BATCH).for_each(|number| fs::remove_file(dir.join(format!("{name}{number}"))).unwrap());
        remote >= REMOTE_MIN
    });
    set_policy(&spool, "together").unwrap();
    create_files(&spool, "kept");
    assert_together(&cluster, "kept");
}

/// Creating files in a directory does not fail while another replica set has free space.
#[test(busy, long)]
fn directory_in_a_full_set_spills_over_to_another_set() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    let hosts = ["gfs01", "gfs02"];
    let bricks = hosts.map(|host| cluster.host(host).small_disk(SMALL_DISK_MIB, "noatime"));
    cluster.bootstrap_with_bricks(&hosts, &bricks, 1);
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let stats = statvfs(mount.path()).unwrap();
    // More data than fits in one set, but less than fits in both.
    let files = stats.f_bavail * stats.f_frsize / FILE_BYTES as u64 * 4 / 5;
    let dir = mount.join("letters");
    fs::create_dir(&dir).unwrap();
    let path = |number: u64| dir.join(format!("letter{number}"));
    for number in 0..files {
        let written = fs::write(path(number), vec![number as u8; FILE_BYTES]);
        written.unwrap_or_else(|error| panic!("file {number} of {files}: {error}"));
    }
    for number in 0..files {
        assert_eq!(
            fs::read(path(number)).unwrap(),
            vec![number as u8; FILE_BYTES]
        );
    }
    cluster.assert_volume_check_clean(VOLUME);
}
