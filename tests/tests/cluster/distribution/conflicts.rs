//! Files in conflict, and `/.split-brain`, in a volume of several replica sets.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use tests::cluster::{CLI_TIMEOUT, Cluster, Mount, VOLUME, run, wait_until};

use super::fixture::{HOSTS, SOURCE, contents, write_synced};

const TIMEOUT: Duration = Duration::from_secs(120);
/// The directory of each set's bricks.
const SETS: [&str; 2] = ["a", "b"];
/// The content of a test file on each host, once it has been corrupted.
const VERSIONS: [&str; 2] = ["right", "wrong"];

/// A mounted volume of two replicated sets, with a witness. `/near` is in set 0, and `/far` in set 1.
struct Volume {
    mount: Mount,
    cluster: Cluster,
}

impl Volume {
    fn new() -> Self {
        let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
        let bricks = SETS.map(|set| HOSTS.map(|host| cluster.host(host).brick_spec(set)));
        cluster.bootstrap_with_bricks(&["gfs01", "gfs02", "gfs03"], &bricks.concat(), 2);
        // A difference between the replicas would otherwise be repaired.
        cluster.disable_checksums();
        let mount = cluster.mount("client", SOURCE, "");
        let volume = Volume { mount, cluster };
        for (set, name) in ["near", "far"].into_iter().enumerate() {
            let is_placed = |tried: &PathBuf| {
                fs::create_dir(tried).unwrap();
                let is_placed = volume.stored(0, set, tried).is_some();
                if !is_placed {
                    fs::remove_dir(tried).unwrap();
                }
                is_placed
            };
            let mut names = (0..200).map(|it| volume.mount.join(format!("{name}{it}")));
            fs::rename(names.find(is_placed).unwrap(), volume.mount.join(name)).unwrap();
        }
        volume
    }

    /// Runs `mortar volume COMMAND v01 ARGUMENTS` on the witness, which has no brick.
    fn run(&self, command: &str, arguments: &str) -> tests::cluster::CommandOutput {
        let words = format!("volume {command} {VOLUME} {arguments}");
        self.cluster.mortar("gfs03", &words)
    }

    /// Returns the handle of the mount's `path` in one brick, if that stores the object.
    fn stored(&self, host: usize, set: usize, path: &Path) -> Option<PathBuf> {
        let ino = fs::metadata(path).unwrap().ino();
        let suffix = format!("{:04x}-{:012x}", ino >> 48, ino & 0xffff_ffff_ffff);
        let brick = self.cluster.host(HOSTS[host]).brick(SETS[set]);
        let buckets = fs::read_dir(brick.join(".mortar/handle")).unwrap();
        let handles = buckets.flat_map(|it| fs::read_dir(it.unwrap().path()).unwrap());
        let mut handles = handles.map(|it| it.unwrap().path());
        handles.find(|it| it.to_str().unwrap().ends_with(&suffix))
    }

    /// Creates a file in `/near`, which keeps it in set 0, and renames it to `path`.
    fn create_in_first_set(&self, path: &str) {
        write_synced(&self.mount.join("near/new"), VERSIONS[0]);
        fs::rename(self.mount.join("near/new"), self.mount.join(path)).unwrap();
    }

    /// Corrupts the files `paths` of `set` on the second host, and has a scrub find that.
    fn corrupt(&self, set: usize, paths: &[&str]) {
        let finished = || {
            let logs = HOSTS.map(|it| fs::read_to_string(self.cluster.host(it).log()).unwrap());
            logs.concat().matches("scrub finished").count()
        };
        for path in paths {
            let stored = self.stored(1, set, &self.mount.join(path)).unwrap();
            let file = File::options().write(true).open(stored).unwrap();
            let written = file.metadata().unwrap().modified().unwrap();
            file.write_all_at(VERSIONS[1].as_bytes(), 0).unwrap();
            file.set_modified(written).unwrap();
        }
        let expected = finished() + self.cluster.volume(VOLUME).sets.len();
        self.run("heal", "full").ok();
        wait_until(TIMEOUT, "every set is scrubbed", || finished() == expected);
    }

    fn brick(&self, host: usize, set: usize) -> String {
        self.cluster.host(HOSTS[host]).brick_spec(SETS[set])
    }

    fn remove_first_set(&self, step: &str) -> String {
        let bricks = [0, 1].map(|host| self.brick(host, 0)).join(" ");
        self.run("remove-brick", &format!("{bricks} {step}")).ok()
    }

    fn wait_for_drain_status(&self, text: &str) {
        let mut status = String::new();
        wait_until(TIMEOUT, &format!("the drain reports {text}"), || {
            status = self.remove_first_set("status");
            status.contains(text) || status.contains("cross-device")
        });
        assert!(status.contains(text), "{status}");
    }

    fn finish_drain(&self) {
        self.wait_for_drain_status("run 'commit'");
        self.remove_first_set("commit");
    }

    /// Returns the host whose versions are in `/.split-brain`.
    fn saved_host(&self) -> usize {
        let saved = fs::read_to_string(&self.versions()[0]).unwrap();
        VERSIONS.iter().position(|it| *it == saved).unwrap()
    }

    fn choose(&self, host: usize, set: usize, file: &str) -> tests::cluster::CommandOutput {
        let brick = self.brick(host, set);
        self.run("heal", &format!("split-brain source-brick {brick} {file}"))
    }

    fn read(&self, path: &str) -> Result<String, Errno> {
        fs::read_to_string(self.mount.join(path)).map_err(errno)
    }

    fn versions(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.mount.join(".split-brain")).unwrap();
        entries.map(|it| it.unwrap().path()).collect()
    }
}

fn errno(error: std::io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap()
}

#[test]
fn the_versions_directory_shares_no_entries_with_the_root() {
    let volume = Volume::new();
    let (mount, versions) = (&volume.mount, volume.mount.join(".split-brain"));
    write_synced(&mount.join("far/file"), "kept");
    volume.create_in_first_set("near/file");
    volume.corrupt(0, &["near/file"]);
    assert_eq!(volume.versions().len(), 1, "{:?}", volume.versions());
    assert!(!versions.join("far").exists());

    let (remote, inside) = (mount.join("far/file"), versions.join("file"));
    assert_eq!(
        fs::rename(&remote, &inside).map_err(errno),
        Err(Errno::XDEV)
    );
    assert_eq!(
        fs::hard_link(&remote, &inside).map_err(errno),
        Err(Errno::XDEV)
    );
    volume.run("set", "cluster.placement file").ok();
    for number in 0..16 {
        fs::write(versions.join(number.to_string()), "note").unwrap();
    }
    assert_eq!(fs::read_dir(mount.path()).unwrap().count(), 3);

    fs::remove_dir_all(&versions).unwrap();
    assert_eq!(volume.read("far/file").unwrap(), "kept");
    assert!(volume.read("near/file").is_ok());
    volume.cluster.assert_volume_check_clean(VOLUME);
}

#[test]
fn a_drain_waits_for_conflicts_and_removes_the_empty_versions_directory() {
    let volume = Volume::new();
    volume.create_in_first_set("near/file");
    volume.corrupt(0, &["near/file"]);
    let version = volume.versions().remove(0);
    let saved = fs::read_to_string(&version).unwrap();
    volume.remove_first_set("start");
    volume.wait_for_drain_status("/.split-brain is not empty");
    assert_eq!(volume.read("near/file"), Err(Errno::IO));

    fs::rename(version, volume.mount.join("near/file")).unwrap();
    volume.finish_drain();
    assert_eq!(volume.read("near/file").unwrap(), saved);
    volume.cluster.assert_volume_check_clean(VOLUME);
}

#[test]
fn the_versions_directory_cannot_be_renamed() {
    let volume = Volume::new();
    volume.create_in_first_set("near/file");
    volume.corrupt(0, &["near/file"]);
    let versions = volume.mount.join(".split-brain");
    for other in ["other", "near/other", "far/other"].map(|it| volume.mount.join(it)) {
        assert_eq!(
            fs::rename(&versions, &other).map_err(errno),
            Err(Errno::PERM)
        );
        fs::create_dir(&other).unwrap();
        let exchanged = renameat_with(CWD, &other, CWD, &versions, RenameFlags::EXCHANGE);
        assert_eq!(exchanged, Err(Errno::PERM));
    }
}

#[test]
fn conflicts_are_resolved_wherever_their_directories_are() {
    let volume = Volume::new();
    let files = ["far/kept", "far/replaced", "far/back/file", "near/file"];
    fs::create_dir(volume.mount.join("near/back")).unwrap();
    fs::rename(
        volume.mount.join("near/back"),
        volume.mount.join("far/back"),
    )
    .unwrap();
    files.iter().for_each(|it| volume.create_in_first_set(it));
    volume.corrupt(0, &files);
    let saved = volume.saved_host();
    let resolve = |file: &str, host: usize| {
        assert_eq!(volume.read(file), Err(Errno::IO));
        volume.choose(host, 0, &format!("/{file}")).ok();
        assert_eq!(volume.read(file).unwrap(), VERSIONS[host]);
    };
    // A tie shows that the sizes of both versions were compared.
    let refused = volume
        .run("heal", "split-brain bigger-file /far/kept")
        .refused();
    assert!(refused.contains("No bigger file"), "{refused}");
    resolve(files[0], 1 - saved);
    resolve(files[1], saved);
    resolve(files[2], saved);

    volume.remove_first_set("start");
    wait_until(TIMEOUT, "the directory of a conflict migrates", || {
        volume.stored(0, 0, &volume.mount.join("near")).is_none()
    });
    resolve(files[3], saved);
    volume.finish_drain();
    assert!(volume.choose(0, 1, "").ok().contains("healed entries: 0"));
    volume.cluster.assert_volume_check_clean(VOLUME);
}

#[test]
fn a_version_replaces_its_file_under_a_quota_in_another_set() {
    let volume = Volume::new();
    volume.create_in_first_set("far/file");
    volume.corrupt(0, &["far/file"]);
    volume.run("quota", "enable").ok();
    volume.run("quota", "limit-usage /far 10MB").ok();
    let saved = volume.saved_host();
    volume.choose(saved, 0, "/far/file").ok();
    assert_eq!(volume.read("far/file").unwrap(), VERSIONS[saved]);
}

#[test]
fn conflicts_and_damaged_files_are_listed_and_found_by_their_paths_in_the_mount() {
    let volume = Volume::new();
    let files = ["far/file", "far/back/file", "far/back/other"];
    fs::create_dir(volume.mount.join("near/back")).unwrap();
    fs::rename(
        volume.mount.join("near/back"),
        volume.mount.join("far/back"),
    )
    .unwrap();
    write_synced(&volume.mount.join("far/damaged"), VERSIONS[0]);
    volume.corrupt(1, &["far/damaged"]);
    files.iter().for_each(|it| volume.create_in_first_set(it));
    volume.corrupt(0, &files);
    wait_until(TIMEOUT, "the files are listed by their paths", || {
        let listed = volume.run("heal", "info").ok();
        let mut all = files.iter().chain(&["far/damaged"]);
        all.all(|it| listed.contains(&format!("\n/{it} ")))
    });

    let saved = volume.saved_host();
    let name = volume.versions()[0].file_name().unwrap().to_owned();
    let (gfid, _) = name.to_str().unwrap().split_once('.').unwrap();
    volume.choose(saved, 0, &format!("gfid:{gfid}")).ok();
    assert!(
        volume
            .choose(saved, 0, "")
            .ok()
            .contains("healed entries: 2")
    );
    for file in files {
        assert_eq!(volume.read(file).unwrap(), VERSIONS[saved]);
    }
}

#[test]
fn a_brick_of_another_set_decides_no_conflict() {
    let volume = Volume::new();
    volume.create_in_first_set("near/file");
    volume.corrupt(0, &["near/file"]);
    for file in ["/near/file", ""] {
        let refused = volume.choose(volume.saved_host(), 1, file).refused();
        assert!(refused.contains("a brick of replica set 0"), "{refused}");
    }
    assert_eq!(volume.versions().len(), 1);
}

#[test]
fn a_scrub_keeps_both_versions_after_the_first_set_is_removed() {
    let volume = Volume::new();
    volume.remove_first_set("start");
    volume.finish_drain();
    write_synced(&volume.mount.join("near/file"), VERSIONS[0]);
    volume.corrupt(1, &["near/file"]);
    assert_eq!(volume.read("near/file"), Err(Errno::IO));
    let saved = volume.saved_host();
    volume.choose(saved, 1, "/near/file").ok();
    assert_eq!(volume.read("near/file").unwrap(), VERSIONS[saved]);
    volume.cluster.assert_volume_check_clean(VOLUME);
}

#[test(long)]
fn versions_in_a_backup_from_before_the_root_migrated_are_quarantined() {
    let volume = Volume::new();
    let with_bricks_stopped = |script: &str| {
        let hosts = HOSTS.map(|it| volume.cluster.host(it));
        // A replica that served alone after the backup would need a forced start.
        for host in hosts {
            host.freeze_brickd();
        }
        for host in hosts {
            host.kill_brickd();
        }
        for host in hosts {
            run(host.script(&host.brick(""), script), CLI_TIMEOUT).ok();
            host.start_brickd();
        }
        volume.cluster.wait_in_sync(VOLUME);
    };
    volume.create_in_first_set("near/file");
    volume.corrupt(0, &["near/file"]);
    let saved = volume.saved_host();
    with_bricks_stopped("cp -a a old");
    fs::remove_dir_all(volume.mount.join(".split-brain")).unwrap();
    volume.remove_first_set("start");
    volume.wait_for_drain_status("run 'commit'");
    volume.remove_first_set("stop");

    with_bricks_stopped("rm -r a; mv old a");
    let quarantine = volume.mount.join(".mortar-quarantine-0");
    wait_until(TIMEOUT, "the version is quarantined", || {
        contents(&quarantine).contains(&VERSIONS[saved].to_owned())
    });
    assert_eq!(volume.read("near/file").unwrap(), VERSIONS[1 - saved]);
    assert!(
        !volume
            .cluster
            .host(HOSTS[0])
            .brick("a/.split-brain")
            .exists()
    );
}
