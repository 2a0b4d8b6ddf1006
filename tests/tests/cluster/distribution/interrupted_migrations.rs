//! A host or a mount fails while files migrate from one replica set to another.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use tests::cluster::{CLI_TIMEOUT, Cluster, Host, Mount, VOLUME, links_in, run, wait_until};

use super::fixture::{HOSTS, SOURCE};
use super::salvage::salvage;

const TIMEOUT: Duration = Duration::from_secs(120);

/// A volume of one brick with files, to which a second brick has been added.
struct Grown {
    mount: Mount,
    cluster: Cluster,
    names: Vec<String>,
    content: Vec<u8>,
}

impl Grown {
    fn with_files(count: usize, bytes: usize) -> Self {
        let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
        let [source, target] = HOSTS.map(|host| cluster.host(host));
        let peers = ["gfs01", "gfs02", "gfs03"];
        cluster.bootstrap_with_bricks(&peers, &[source.disk_of_set(0, 600)], 1);
        let mount = cluster.mount("client", SOURCE, "");
        let names: Vec<String> = (0..count).map(|number| format!("f{number}")).collect();
        let content = vec![b'x'; bytes];
        for name in &names {
            fs::write(mount.join(name), &content).unwrap();
        }
        let brick = target.disk_of_set(1, 1_500);
        let add = format!("volume add-brick {VOLUME} {brick} force");
        cluster.mortar("gfs03", &add).ok();
        Grown {
            mount,
            cluster,
            names,
            content,
        }
    }

    fn hosts(&self) -> [&Host; 2] {
        HOSTS.map(|host| self.cluster.host(host))
    }

    fn rebalance(&self, action: &str) {
        let command = format!("volume rebalance {VOLUME} {action}");
        self.cluster.mortar("gfs03", &command).ok();
    }

    /// Returns the directory with the migration records of `set`.
    fn records(&self, set: usize) -> PathBuf {
        self.hosts()[set].brick(&format!("disk-{set}/brick/.mortar-pointers/migrations"))
    }

    /// Returns the files in the records of `set` that are in `phase`.
    fn files_in_phase(&self, set: usize, phase: &str) -> Vec<PathBuf> {
        let in_phase =
            entries(&self.records(set)).filter(|it| it.to_string_lossy().contains(phase));
        in_phase.flat_map(|record| entries(&record)).collect()
    }

    fn has_left(&self, name: &str) -> bool {
        let copies = self.hosts()[1].brick("disk-1/brick/.mortar-set-1");
        let is_copy = |it: PathBuf| it.to_string_lossy().contains(&format!("/{name}~"));
        links_in(copies).map(|it| it.path()).any(is_copy)
    }

    fn wait_for_a_migration(&self) {
        wait_until(TIMEOUT, "a file has migrated", || {
            self.names.iter().any(|name| self.has_left(name))
        });
    }

    fn open_all(&self) -> Vec<File> {
        let mut options = File::options();
        options.read(true).write(true);
        let open = |name| options.open(self.mount.join(name)).unwrap();
        self.names.iter().map(open).collect()
    }

    /// Overwrites the first byte of every file through `files`, and checks all data in a new mount.
    fn assert_usable(&self, files: Vec<File>) {
        for file in files {
            file.write_all_at(b"!", 0).unwrap();
        }
        self.rebalance("stop");
        let other = self.cluster.mount("client", SOURCE, "");
        for name in &self.names {
            let data = fs::read(other.join(name)).unwrap();
            assert!(data[0] == b'!' && data[1..] == self.content[1..], "{name}");
        }
        wait_until(TIMEOUT, "all migrations are settled", || {
            [0, 1].map(|set| first_entry(&self.records(set))) == [None, None]
        });
    }
}

fn first_entry(directory: &Path) -> Option<PathBuf> {
    entries(directory).next()
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.path())
}

/// Freezes `host` at a moment at which `holds` is true. Such a moment may last only milliseconds.
fn freeze_when(host: &Host, holds: impl Fn() -> bool) {
    let began = Instant::now();
    loop {
        assert!(began.elapsed() < TIMEOUT, "the moment to freeze was missed");
        if holds() {
            host.freeze_brickd();
            if holds() {
                return;
            }
            host.thaw_brickd();
        }
        std::thread::yield_now();
    }
}

/// The source set forgets where files went when it restarts, and a descriptor has no path.
#[test]
fn a_mount_finds_files_that_migrated_while_it_was_evicted() {
    let grown = Grown::with_files(8, 8 << 20);
    let files = grown.open_all();
    let idle = grown.cluster.mount("client", SOURCE, "");
    let path_only = |name| rustix::fs::open(idle.join(name), OFlags::PATH, Mode::empty()).unwrap();
    let inodes: Vec<_> = grown.names.iter().map(path_only).collect();
    let source = grown.hosts()[0];
    let restart = || {
        source.stop_brickd();
        source.start_brickd();
    };
    let client = grown.cluster.host("client");
    client.cut_link();
    restart();
    grown.rebalance("start");
    grown.wait_for_a_migration();
    grown.rebalance("stop");
    restart();
    client.restore_link();
    for inode in inodes {
        let size = rustix::fs::fstat(&inode).unwrap().st_size;
        assert_eq!(size as usize, grown.content.len());
    }
    grown.rebalance("start");
    grown.assert_usable(files);
}

#[test(busy)]
fn a_salvage_yields_each_file_once_if_both_sets_crashed_during_a_cutover() {
    let grown = Grown::with_files(100, 320 << 10);
    let [source, target] = grown.hosts();
    let bricks = [source.brick("disk-0/brick"), target.brick("disk-1/brick")];
    grown.rebalance("start");
    freeze_when(source, || {
        !grown.files_in_phase(0, ".committed.").is_empty()
    });
    source.kill_brickd();
    target.kill_brickd();
    let copy = grown.cluster.scratch_dir("salvage");
    let (is_ok, output) = salvage(&grown.cluster, &bricks, &copy);
    assert!(is_ok, "{output}");
    assert_eq!(fs::read_dir(&copy).unwrap().count(), grown.names.len());
    for name in &grown.names {
        assert!(
            fs::read(copy.join(name)).unwrap() == grown.content,
            "{name}"
        );
    }
    source.start_brickd();
    target.start_brickd();
}

#[test(busy)]
fn a_backup_of_the_target_that_was_taken_during_a_cutover_serves_its_copy() {
    let grown = Grown::with_files(80, 320 << 10);
    let target = grown.hosts()[1];
    let in_disk = |script| run(target.script(&target.brick("disk-1"), script), CLI_TIMEOUT).ok();
    let complete_copy = || grown.files_in_phase(1, ".sealed.").pop();
    grown.rebalance("start");
    freeze_when(target, || complete_copy().is_some());
    let copy = complete_copy().unwrap();
    in_disk("cp -a brick old");
    target.thaw_brickd();
    let copy_name = copy.file_name().unwrap().to_str().unwrap();
    let name = copy_name.split_once('~').unwrap().0;
    wait_until(TIMEOUT, "the file has migrated", || grown.has_left(name));
    grown.rebalance("stop");
    target.stop_brickd();
    in_disk("rm -r brick; mv old brick");
    target.start_brickd();
    let mount = grown.cluster.mount("client", SOURCE, "");
    wait_until(TIMEOUT, "the restored file is served", || {
        fs::read(mount.join(name)).is_ok_and(|data| data == grown.content)
    });
}
