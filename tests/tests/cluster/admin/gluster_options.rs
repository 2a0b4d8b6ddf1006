//! Volume options that guides for GlusterFS set.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::time::Duration;

use rustix::fs::getxattr;
use rustix::process::Signal;
use tests::cluster::{Cluster, Mount, Process, VOLUME, program, run, wait_until};

const SOON: Duration = Duration::from_secs(30);

fn is_refused<T>(result: std::io::Result<T>) -> bool {
    result.is_err_and(|error| error.kind() == ErrorKind::ReadOnlyFilesystem)
}

#[track_caller]
fn assert_read_only(mount: &Mount) {
    let (file, new) = (mount.join("file"), mount.join("new"));
    assert!(is_refused(File::create(&new)));
    assert!(is_refused(fs::create_dir(&new)));
    assert!(is_refused(symlink("file", &new)));
    assert!(is_refused(fs::hard_link(&file, &new)));
    assert!(is_refused(fs::rename(&file, &new)));
    assert!(is_refused(fs::remove_file(&file)));
    assert!(is_refused(chown(&file, Some(7), None)));
    assert!(is_refused(File::create(&file)));
    assert_eq!(fs::read_to_string(&file).unwrap(), "acknowledged");
}

#[test(also(WriteBehind))]
fn a_read_only_volume_keeps_acknowledged_writes_and_refuses_changes_across_a_failover() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    let mut file = File::create(mount.join("file")).unwrap();
    file.write_all(b"acknowledged").unwrap();

    let admin = cluster.host("gfs03");
    admin.mortar("volume set v01 features.read-only ON").ok();
    wait_until(SOON, "the primary refuses changes", || {
        is_refused(chown(mount.path(), Some(0), None))
    });
    wait_until(SOON, "the client refuses to open for writing", || {
        is_refused(File::options().write(true).open(mount.join("file")))
    });
    file.sync_all().unwrap();
    assert!(is_refused(file.write_all(b"late")));
    assert_read_only(&mount);

    let primary = cluster.primary(VOLUME);
    primary.kill_brickd();
    assert_read_only(&mount);
    primary.start_brickd();

    admin.mortar("volume reset v01 features.read-only").ok();
    wait_until(SOON, "the volume is writable", || {
        fs::write(mount.join("new"), "later").is_ok()
    });
    cluster.assert_healed_and_equal();
}

#[test(requires("strace"))]
fn a_rename_in_flight_between_sets_completes_on_a_read_only_volume() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let (source, target) = (cluster.host("gfs01"), cluster.host("gfs02"));
    let bricks = [source, target].map(|host| host.brick_spec("brick"));
    cluster.bootstrap_with_bricks(&["gfs01", "gfs02", "gfs03"], &bricks, 1);
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let dir_on = |host: &str| {
        let mut dirs = (0..100).map(|number| mount.join(format!("{host}-{number}")));
        let found = dirs.find(|dir| {
            fs::create_dir(dir).unwrap();
            fs::write(dir.join("file"), host).unwrap();
            let mut info = [0; 1024];
            getxattr(dir.join("file"), "trusted.glusterfs.pathinfo", &mut info).unwrap();
            String::from_utf8_lossy(&info).contains(&format!(":{host}:"))
        });
        found.unwrap().join("file")
    };
    let (from, to) = (dir_on("gfs01"), dir_on("gfs02"));

    // The target set commits slower than the source set waits for it.
    let (pid, log) = (
        target.brickd_pid().unwrap(),
        cluster.scratch_dir("strace").join("log"),
    );
    let mut strace = target.command("strace");
    strace.args(["-f", "-p", &pid.to_string(), "--trace=fsync,syncfs"]);
    strace.arg("--inject=fsync,syncfs:delay_enter=3s");
    let mut strace = Process::start(strace, &log);
    let is_logged = |text| fs::read_to_string(&log).unwrap().contains(text);
    wait_until(SOON, "strace is attached", || is_logged("attached"));
    std::thread::scope(|scope| {
        let renaming = scope.spawn(|| fs::rename(&from, &to));
        wait_until(SOON, "the target set syncs", || is_logged("sync"));
        source.mortar("volume set v01 features.read-only on").ok();
        wait_until(SOON, "the sync has ended", || is_logged("DELAYED"));
        strace.signal(Signal::TERM);
        strace.wait(SOON);
        renaming.join().unwrap().unwrap();
    });
    assert_eq!(fs::read_to_string(&to).unwrap(), "gfs01");
    assert!(!from.exists() && is_refused(fs::rename(&to, &from)));
}

#[test]
fn the_owner_options_apply_to_the_root_when_set_and_at_the_start() {
    let cluster = Cluster::two_hosts();
    let admin = cluster.host("gfs01");
    let owner = || {
        let mount = cluster.mount("client", "gfs01:/v01", "");
        let root = fs::metadata(mount.path()).unwrap();
        (root.uid(), root.gid())
    };
    admin.mortar("volume set v01 storage.owner-uid 36").ok();
    assert_eq!(owner(), (36, 0));

    admin.mortar("volume stop v01").ok();
    admin.mortar("volume set v01 storage.owner-gid 107").ok();
    admin.mortar("volume start v01").ok();
    assert_eq!(owner(), (36, 107));
    cluster.assert_healed_and_equal();
}

#[test]
fn tuning_options_are_stored_with_a_note_and_missing_features_are_refused() {
    let cluster = Cluster::one_host();
    let mortar = |words| cluster.mortar("gfs01", words);
    let note = mortar("volume set v01 performance.cache-size 1.5GB").ok();
    assert!(note.contains("has no effect"), "{note}");
    let value = mortar("volume get v01 performance.cache-size").ok();
    assert!(value.contains("1.5GB"), "{value}");
    let note = mortar("volume set v01 group virt").ok();
    assert!(note.contains("does not shard"), "{note}");

    let options = cluster.volume(VOLUME).options;
    let refusal = mortar("volume set v01 nfs.disable off").refused();
    assert!(refusal.contains("NFS server"), "{refusal}");
    let refusal = mortar("volume set v01 client.ssl on").refused();
    assert!(refusal.contains("pool secure"), "{refusal}");
    assert_eq!(cluster.volume(VOLUME).options, options);

    mortar("volume reset v01 performance.cache-size").ok();
    assert!(!mortar("volume info").ok().contains("cache-size"));
}

#[test(requires("python3"))]
fn a_store_whose_writeback_is_refused_is_not_read_back() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    fs::write(mount.join("file"), "old".repeat(2000)).unwrap();
    let mut python = cluster.host("gfs01").command("python3");
    python.args(["-c", STORE_TO_A_READ_ONLY_VOLUME]);
    python.arg(program("mortar")).current_dir(mount.path());
    assert_eq!(run(python, SOON).ok(), "Read-only file system\n");
    assert!(fs::read(mount.join("file")).unwrap().starts_with(b"old"));
}

const STORE_TO_A_READ_ONLY_VOLUME: &str = r#"
import mmap, os, subprocess, sys
file = os.open("file", os.O_RDWR)
pages = mmap.mmap(file, 4096)
subprocess.run([sys.argv[1], *"volume set v01 features.read-only on".split()], capture_output=True)
try:
    while True:
        os.utime(".")
except OSError:
    pages[:3] = b"NEW"
try:
    pages.flush()
except OSError as error:
    print(error.strerror)
"#;
