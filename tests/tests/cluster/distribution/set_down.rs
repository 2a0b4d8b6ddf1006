//! A replica set that is completely down does not block I/O to the other sets.

use std::fs;
use std::path::Path;
use std::process::Child;
use std::time::{Duration, Instant};

use tests::cluster::{Cluster, Mount, VOLUME, wait_until};

/// gfs01 and gfs02 host the first set, which stores the root directory.
const PEERS: [&str; 5] = ["gfs01", "gfs02", "gfs03", "gfs04", "gfs05"];
const DIRS: usize = 12;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum latency of an operation on an available set, even if it is the first to find another set
/// down.
const LATENCY_MAX: Duration = Duration::from_secs(20);

fn cluster() -> Cluster {
    let hosts: Vec<&str> = PEERS.iter().copied().chain(["client", "other"]).collect();
    let cluster = Cluster::new(&hosts);
    let bricks: Vec<String> = (PEERS[..4].iter())
        .map(|peer| cluster.host(peer).brick_spec("brick"))
        .collect();
    cluster.bootstrap_with_bricks(&PEERS, &bricks, 2);
    cluster
}

/// Creates top-level directories with one file each, and finally the top-level file `last`.
fn populate(mount: &Mount) {
    for number in 0..DIRS {
        let dir = mount.join(format!("folder{number}"));
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("file"), "old").unwrap();
    }
    fs::write(mount.join("last"), "last").unwrap();
}

/// Returns the names of the top-level directories, grouped by the replica set that stores them.
fn dirs_by_set(cluster: &Cluster) -> [Vec<String>; 2] {
    let is_second = |dir: &String| {
        let there = fs::read_dir(cluster.host("gfs03").brick("brick/.mortar-set-1"));
        there.unwrap().flatten().any(|entry| {
            let name = entry.file_name().into_string().unwrap();
            name.split('~').next() == Some(dir)
        })
    };
    let all = (0..DIRS).map(|number| format!("folder{number}"));
    let (second, first) = all.partition(is_second);
    [first, second]
}

/// Waits until the hosts of the second set have cached the root directory entry `name`.
fn wait_until_root_entry_cached(cluster: &Cluster, name: &str) {
    wait_until(
        TIMEOUT,
        "the other hosts have cached the root directory's entries",
        || {
            ["gfs03", "gfs04"].iter().all(|host| {
                let known = fs::read_dir(cluster.host(host).data_dir().join("root-names"));
                known.into_iter().flatten().flatten().any(|file| {
                    let bytes = fs::read(file.path()).unwrap_or_default();
                    bytes
                        .windows(name.len())
                        .any(|part| part == name.as_bytes())
                })
            })
        },
    );
}

fn assert_prompt<T>(what: &str, work: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let done = work();
    let took = began.elapsed();
    println!("{what}: {} ms", took.as_millis());
    assert!(took < LATENCY_MAX, "{what} took {took:?}");
    done
}

fn use_available_set(mount: &Mount, up: &[String], number: usize) {
    let root = mount.path();
    let listed = assert_prompt("ls", || fs::read_dir(root).unwrap().count());
    assert_eq!(listed, DIRS + 1);
    assert_prompt("df", || rustix::fs::statvfs(root).unwrap());
    for dir in up {
        let dir = root.join(dir);
        assert_prompt("I/O in a directory", || {
            assert_eq!(fs::read_to_string(dir.join("file")).unwrap(), "old");
            let new = dir.join(format!("new{number}"));
            fs::write(&new, "new").unwrap();
            fs::rename(&new, dir.join(format!("moved{number}"))).unwrap();
            for name in ["one", "other"] {
                fs::create_dir(dir.join(name)).unwrap();
            }
            fs::rename(dir.join("one"), dir.join("other/one")).unwrap();
            fs::remove_dir_all(dir.join("other")).unwrap();
            assert_eq!(fs::read_dir(&dir).unwrap().count(), 2 + number);
        });
    }
}

fn spawn_reader(cluster: &Cluster, host: &str, path: &Path) -> Child {
    let mut cat = cluster.host(host).command("cat");
    cat.arg(path).stdout(std::process::Stdio::piped());
    cat.spawn().unwrap()
}

#[test(busy, long)]
fn other_sets_keep_serving_while_the_root_set_is_down() {
    let cluster = cluster();
    let mount = cluster.mount("client", "gfs03,gfs04:/v01", "");
    populate(&mount);
    let [down, up] = dirs_by_set(&cluster);
    assert!(!down.is_empty() && !up.is_empty(), "{down:?} {up:?}");
    wait_until_root_entry_cached(&cluster, "last");

    for host in ["gfs01", "gfs02"] {
        cluster.host(host).kill_brickd();
    }
    use_available_set(&mount, &up, 0);
    let other = cluster.mount("other", "gfs03,gfs04:/v01", "");
    use_available_set(&other, &up, 1);
    let below = cluster.mount("other", &format!("gfs03:/v01/{}", up[0]), "");
    assert_eq!(fs::read_to_string(below.join("file")).unwrap(), "old");

    // Reads of files in the offline set block until it is back.
    let mut blocked = [
        spawn_reader(&cluster, "client", &mount.join(&down[0]).join("file")),
        spawn_reader(&cluster, "client", &mount.join("last")),
    ];
    std::thread::sleep(Duration::from_secs(3));
    for reader in &mut blocked {
        assert!(
            reader.try_wait().unwrap().is_none(),
            "{reader:?} exited instead of blocking"
        );
    }
    for host in ["gfs01", "gfs02"] {
        cluster.host(host).start_brickd();
    }
    let read = blocked.map(|reader| {
        let output = reader.wait_with_output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    });
    assert_eq!(read, ["old", "last"]);
    fs::write(mount.join("newer"), "newer").unwrap();
    assert_eq!(fs::read_to_string(other.join("newer")).unwrap(), "newer");
    assert_eq!(fs::read_dir(other.path()).unwrap().count(), DIRS + 2);
    cluster.wait_healed(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
}

#[test(guarantee)]
fn root_directory_is_usable_while_another_set_is_down() {
    let cluster = cluster();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "io-timeout=8");
    populate(&mount);
    let [up, down] = dirs_by_set(&cluster);
    for host in ["gfs03", "gfs04"] {
        cluster.host(host).kill_brickd();
    }
    for number in 0..20 {
        assert_prompt("creating a file in the root directory", || {
            fs::write(mount.join(format!("new{number}")), "new").unwrap();
            fs::remove_file(mount.join(format!("new{number}"))).unwrap();
        });
    }
    use_available_set(&mount, &up, 0);
    let refused = fs::read(mount.join(&down[0]).join("file")).unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(libc::ETIMEDOUT), "{refused}");
    for host in ["gfs03", "gfs04"] {
        cluster.host(host).start_brickd();
    }
    wait_until(TIMEOUT, "the set serves again", || {
        fs::read_to_string(mount.join(&down[0]).join("file")).is_ok_and(|it| it == "old")
    });
}
