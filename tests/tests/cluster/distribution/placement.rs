//! Placement of new files and directories on volumes with several replica sets.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FallocateFlags, XattrFlags, fallocate, getxattr, removexattr, setxattr, statvfs};
use rustix::io::Errno;
use tests::cluster::{Cluster, Mount, VOLUME, wait_until};

const SETS: usize = 3;
const WISH: &str = "user.mortar.placement";
/// Number of objects per batch. If they are spread, two thirds are expected in a different set than
/// their directory.
const MANY: usize = 24;
const APART_MIN: usize = 4;
/// Time until another mount's cached policy expires (the TTL is one second).
const TOLD_WITHIN: Duration = Duration::from_millis(1_300);
/// Timeout until both peers know that the other one supports inheriting the placement policy.
const TAKEN_OVER_WITHIN: Duration = Duration::from_secs(30);
/// Timeout for a slot's usage to be counted, which happens once its files have been idle for about
/// a second.
const COUNTED_WITHIN: Duration = Duration::from_secs(30);

/// Disk size for the test that fills a brick, and the size of the files that fill it.
const SMALL_DISK_MIB: u32 = 700;
const FILE_BYTES: usize = 1 << 20;

fn cluster() -> (Cluster, Mount) {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client", "other"]);
    cluster.found_sets(&["gfs01", "gfs02"], 2, SETS);
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    (cluster, mount)
}

fn say(path: &Path, word: &str) -> Result<(), Errno> {
    setxattr(path, WISH, word.as_bytes(), XattrFlags::empty())
}

fn said(path: &Path) -> Option<String> {
    let mut word = [0; 64];
    let len = getxattr(path, WISH, &mut word).ok()?;
    Some(String::from_utf8(word[..len].to_vec()).unwrap())
}

fn make_files(folder: &Path, name: &str) {
    for number in 0..MANY {
        File::create(folder.join(format!("{name}{number}"))).unwrap();
    }
}

fn make_folders(folder: &Path, name: &str) {
    for number in 0..MANY {
        fs::create_dir(folder.join(format!("{name}{number}"))).unwrap();
    }
}

/// Counts the objects named `name` plus a number that are stored in a different set than their
/// directory.
fn apart(cluster: &Cluster, name: &str) -> usize {
    let entries = (0..SETS).flat_map(|set| {
        let brick = cluster.brick("gfs01").display().to_string();
        let brick = if set == 0 {
            brick
        } else {
            format!("{brick}-{set}")
        };
        let kept = fs::read_dir(format!("{brick}/.mortar-set-{set}"));
        kept.into_iter().flatten().flatten()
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
    let apart = apart(cluster, name);
    assert!((APART_MIN..MANY).contains(&apart), "{apart} of the objects '{name}' are remote");
}

#[track_caller]
fn assert_together(cluster: &Cluster, name: &str) {
    assert_eq!(apart(cluster, name), 0, "'{name}'");
}

#[test]
fn people_say_where_things_begin() {
    let (cluster, mount) = cluster();
    let root = mount.path();
    make_files(root, "anywhere");
    assert_spread(&cluster, "anywhere");

    // Trees that share files through hard links, as backup snapshots do.
    say(root, "together").unwrap();
    wait_until(
        TAKEN_OVER_WITHIN,
        "a new directory inherits the policy",
        || {
            let probe = root.join("probe");
            fs::create_dir(&probe).unwrap();
            let taken_over = said(&probe).is_some();
            fs::remove_dir(&probe).unwrap();
            taken_over
        },
    );
    make_files(root, "beside");
    make_folders(root, "day");
    for number in 1..MANY {
        let [last, next] = [number - 1, number].map(|day| root.join(format!("day{day}/mail")));
        match number {
            1 => fs::write(&last, "mail").unwrap(),
            _ => assert_eq!(last.metadata().unwrap().nlink(), number as u64),
        }
        fs::hard_link(last, next).unwrap();
    }
    assert_together(&cluster, "beside");
    assert_together(&cluster, "day");
    assert_eq!(said(&root.join("day5")).as_deref(), Some("together"));
    removexattr(root, WISH).unwrap();
    make_files(root, "again");
    assert_spread(&cluster, "again");

    let images = root.join("images");
    fs::create_dir_all(images.join("old")).unwrap();
    assert_eq!(said(&images), None);
    make_files(&images, "plain");
    assert_together(&cluster, "plain");
    say(&images, "spread").unwrap();
    make_files(&images, "image");
    assert_spread(&cluster, "image");
    fs::create_dir_all(images.join("new/below")).unwrap();
    make_files(&images.join("new/below"), "deep");
    assert_spread(&cluster, "deep");
    assert_eq!(said(&images.join("old")), None);

    // The policy survives the restart of each host, and other mounts see it.
    let other = cluster.mount("other", "gfs01,gfs02:/v01", "");
    make_files(&other.join("images"), "elsewhere");
    assert_spread(&cluster, "elsewhere");
    for host in ["gfs01", "gfs02"] {
        cluster.host(host).kill_brickd();
        assert_eq!(said(&images.join("new/below")).as_deref(), Some("spread"));
        cluster.host(host).start_brickd();
        cluster.wait_healed(VOLUME);
    }
    say(&images, "together").unwrap();
    std::thread::sleep(TOLD_WITHIN);
    make_files(&other.join("images"), "late");
    assert_together(&cluster, "late");
    cluster.assert_check_finds_nothing(VOLUME);
}

#[test]
fn a_wrong_word_is_refused() {
    let (cluster, mount) = cluster();
    let folder = mount.join("folder");
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("file"), "").unwrap();
    for word in ["", "Spread", "spread everything"] {
        assert_eq!(say(&folder, word), Err(Errno::INVAL), "'{word}'");
    }
    assert_eq!(say(&folder.join("file"), "spread"), Err(Errno::INVAL));
    assert_eq!((said(&folder), said(&folder.join("file"))), (None, None));
    let logs = cluster.host("client").logs();
    let logs: String = logs
        .iter()
        .map(|log| fs::read_to_string(log).unwrap())
        .collect();
    let told = logs.lines().filter(|line| line.contains(WISH));
    assert_eq!(told.count(), 4, "{logs}");
}

#[test]
fn one_set_takes_the_words_and_does_as_before() {
    let cluster = Cluster::new(&["gfs01", "client"]);
    cluster.found_sets(&["gfs01"], 1, 1);
    let mount = cluster.mount("client", "gfs01:/v01", "");
    for word in ["spread", "together"] {
        let folder = mount.join(word);
        fs::create_dir(&folder).unwrap();
        say(&folder, word).unwrap();
        make_files(&folder, "file");
        fs::create_dir(folder.join("below")).unwrap();
        fs::write(folder.join("below/file"), word).unwrap();
        assert_eq!(said(&folder).as_deref(), Some(word));
        removexattr(&folder, WISH).unwrap();
        fs::remove_dir_all(&folder).unwrap();
    }
    cluster.assert_check_finds_nothing(VOLUME);
}

/// Holes count towards the size, because a sparse image eventually fills its apparent size.
#[test]
fn where_files_are_big_new_ones_are_spread() {
    let (cluster, mount) = cluster();
    let folder = |name: &str| {
        let folder = mount.join("tree").join(name);
        fs::create_dir_all(&folder).unwrap();
        folder
    };
    let (big, small, kept) = (folder("big"), folder("small"), folder("kept"));
    say(&kept, "together").unwrap();
    let mut numbers = 0..;
    let mut make = || {
        let number: usize = numbers.next().unwrap();
        for (folder, name, bytes) in [
            (&big, "image", 64 << 20),
            (&small, "letter", 1 << 20),
            (&kept, "table", 64 << 20),
        ] {
            let file = File::create(folder.join(format!("{name}{number}"))).unwrap();
            file.set_len(bytes).unwrap();
        }
    };
    // The mount starts spreading shortly after enough large files exist.
    wait_until(COUNTED_WITHIN, "new images are spread", || {
        make();
        apart(&cluster, "image") >= APART_MIN
    });
    (0..MANY).for_each(|_| make());
    assert_together(&cluster, "letter");
    assert_together(&cluster, "table");
}

#[test]
fn a_large_folder_of_the_root_spreads_its_folders() {
    let (cluster, mount) = cluster();
    let home = mount.join("home");
    fs::create_dir(&home).unwrap();
    make_folders(&home, "early");
    assert_together(&cluster, "early");
    let file = File::create(home.join("early0/large")).unwrap();
    fallocate(&file, FallocateFlags::empty(), 0, 1100 << 20).unwrap();
    drop(file);
    let mut rounds = 0..;
    let mut apart_now = || {
        let name = format!("user{}-", rounds.next().unwrap());
        make_folders(&home, &name);
        apart(&cluster, &name)
    };
    wait_until(COUNTED_WITHIN, "new directories are spread", || {
        apart_now() >= APART_MIN
    });
    make_files(&home, "file");
    assert_together(&cluster, "file");
    make_folders(&home.join("early0"), "below");
    assert_together(&cluster, "below");

    // The same applies when that directory is the root of a subdirectory mount.
    let other = cluster.mount("other", "gfs01,gfs02:/v01/home", "");
    make_folders(other.path(), "guest");
    assert_spread(&cluster, "guest");
    make_folders(&other.join("early1"), "deeper");
    assert_together(&cluster, "deeper");

    // The directory's home set still knows its size after a restart.
    for host in ["gfs01", "gfs02"] {
        cluster.host(host).stop_brickd();
        cluster.host(host).start_brickd();
        cluster.wait_healed(VOLUME);
    }
    std::thread::sleep(TOLD_WITHIN);
    make_folders(&home, "late");
    assert_spread(&cluster, "late");
    fs::remove_file(home.join("early0/large")).unwrap();
    wait_until(COUNTED_WITHIN, "new directories stay with their parent", || apart_now() == 0);
}

/// Creating files in a directory does not fail while another replica set has free space.
#[test(busy, long)]
fn a_folder_whose_set_is_full_goes_on_in_another_one() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    let hosts = ["gfs01", "gfs02"];
    let bricks = hosts.map(|host| cluster.host(host).small_disk(SMALL_DISK_MIB, "noatime"));
    cluster.found_with(&hosts, &bricks, 1);
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let room = statvfs(mount.path()).unwrap();
    // More data than fits in one set, but less than fits in both.
    let files = room.f_bavail * room.f_frsize / FILE_BYTES as u64 * 4 / 5;
    let folder = mount.join("letters");
    fs::create_dir(&folder).unwrap();
    let path = |number: u64| folder.join(format!("letter{number}"));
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
    cluster.assert_check_finds_nothing(VOLUME);
}
