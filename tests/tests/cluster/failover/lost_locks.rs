//! Every read or change through a descriptor whose lock is lost fails, whichever system call it uses.

use std::fs::{self, File};
use std::time::Duration;

use rustix::fs::{
    FallocateFlags, FlockOperation, SeekFrom, copy_file_range, fallocate, fcntl_lock, fsync,
    ftruncate, seek,
};
use rustix::io::{Errno, pread, pwrite};
use tests::cluster::{Cluster, RunningCommand, wait_until};
use tests::mapping::{Access, Mapping};

const CONTENT: [u8; 4096] = [b'a'; 4096];
const WITHIN: Duration = Duration::from_secs(60);

#[test(guarantee)]
fn all_io_fails_on_a_descriptor_whose_lock_is_lost() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let [file, other] = ["locked", "other"].map(|it| File::create_new(mount.join(it)).unwrap());
    for file in [&file, &other] {
        pwrite(file, &CONTENT, 0).unwrap();
    }
    fcntl_lock(&file, FlockOperation::LockExclusive).unwrap();
    let mapping = Mapping::new(&file, CONTENT.len(), Access::Read).unwrap();
    assert!(mapping.is_readable());
    cluster.host("gfs01").kill_brickd();
    cluster.host("gfs01").start_brickd();
    // This request starts the new session.
    fsync(&other).unwrap();

    let copy = |from, to| copy_file_range(from, Some(&mut 0), to, Some(&mut 0), 4).err();
    let errors = [
        pwrite(&file, b"no", 0).err(),
        pwrite(&other, b"no", 0).err(),
        ftruncate(&file, 1).err(),
        fallocate(&file, FallocateFlags::empty(), 0, 8192).err(),
        copy(&other, &file),
        copy(&file, &other),
        seek(&file, SeekFrom::Data(0)).err(),
        fsync(&file).err(),
        fcntl_lock(&file, FlockOperation::LockExclusive).err(),
    ];
    assert_eq!(errors, [Some(Errno::IO); 9]);
    wait_until(WITHIN, "the cached page is dropped", || {
        pread(&file, &mut [0; 4], 0) == Err(Errno::IO)
    });
    assert!(!mapping.is_readable());

    // The kernel copies a write into the page cache before it fails.
    let (reader, mut page) = (File::open(mount.join("locked")).unwrap(), [0; 4096]);
    for _ in 0..3 {
        assert_eq!(fs::read(mount.join("locked")).unwrap(), CONTENT);
        pwrite(&file, b"refused", 100).unwrap_err();
    }
    wait_until(WITHIN, "the refused data is gone", || {
        pread(&reader, &mut page, 0).is_ok() && page == CONTENT
    });
    drop((file, mapping));
    pwrite(&other, b"goes on", 0).unwrap();
}

/// Takes an OFD lock on the file `lock`, and runs its arguments with the descriptor, as flock(1) does.
const WITH_OFD_LOCK: &str = "python3 -c 'import fcntl, os, struct, subprocess, sys
fd = os.open(\"lock\", os.O_RDWR | os.O_CREAT)
fcntl.fcntl(fd, fcntl.F_OFD_SETLK, struct.pack(\"hhqqi4x\", fcntl.F_WRLCK, 0, 0, 0, 0))
subprocess.run(sys.argv[1:], pass_fds=[fd])'";

#[test(requires("python3"))]
fn a_command_that_has_inherited_a_lost_lock_is_fenced() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let go = cluster.scratch_dir("signals").join("go");
    // The starter of a daemon has exited, and another process has its lock file open.
    let script = format!(
        "exec 3>of-daemon; until [ -e {} ]; do sleep 0.05; done",
        go.display()
    );
    let bystander = RunningCommand::start(cluster.host("gfs01").script(mount.path(), &script));
    wait_until(WITHIN, "it has the file", || {
        mount.join("of-daemon").exists()
    });
    let lockers = [
        ("flock", "flock flocked"),
        ("ofd", WITH_OFD_LOCK),
        ("daemon", "flock of-daemon setsid --fork"),
        // Each command opens the file of its name, which for this one is the lock file.
        ("opener", "flock opener"),
    ];
    let commands = lockers.map(|(name, locker)| {
        let script = format!(
            "{locker} sh -c 'exec 7>>{name}; touch locked-{name}; until [ -e {} ]; do sleep 0.05; done; \
             mkdir late-{name} 2>&1' | cat",
            go.display()
        );
        let command = RunningCommand::start(cluster.host("gfs01").script(mount.path(), &script));
        wait_until(WITHIN, "it has the lock", || mount.join(format!("locked-{name}")).exists());
        (name, command)
    });
    cluster.host("gfs01").kill_brickd();
    cluster.host("gfs01").start_brickd();
    // This request starts the new session.
    fs::create_dir(mount.join("unrelated")).unwrap();
    fs::write(go, "").unwrap();
    bystander.finish(WITHIN);
    for (name, command) in commands {
        let output = command.finish(WITHIN).combined_output();
        assert!(output.contains("Input/output error"), "{name}: {output}");
        assert!(!mount.join(format!("late-{name}")).exists());
    }
}

#[test(guarantee)]
fn a_container_that_has_run_through_a_long_outage_stays_fenced() {
    /// No shorter outage counts.
    const OUTAGE: Duration = Duration::from_secs(9);
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", "gfs01:/v01", "x-mortar.takeover-after=5");
    let (host, go) = (
        cluster.host("gfs01"),
        cluster.scratch_dir("signals").join("go"),
    );
    let start_container = |name: &str| {
        let script = format!(
            "unshare --pid --fork sh -c 'read pid _ </proc/self/stat; echo $pid >started-{name}; until [ -e {} ]; do sleep 0.05; done; \
             mkdir {name} 2>&1; true'",
            go.display()
        );
        let container = RunningCommand::start(host.script(mount.path(), &script));
        wait_until(WITHIN, "it runs", || {
            fs::read(mount.join(format!("started-{name}"))).is_ok_and(|it| !it.is_empty())
        });
        container
    };
    let old = start_container("old");
    host.kill_brickd();
    std::thread::sleep(OUTAGE);
    host.start_brickd();
    let is_refused = |it: std::io::Error| Errno::from_io_error(&it) == Some(Errno::IO);
    assert!(fs::create_dir(mount.join("of-test")).is_err_and(is_refused));
    wait_until(WITHIN, "a new process can write", || {
        host.script(mount.path(), "touch probe")
            .status()
            .unwrap()
            .success()
    });
    let new = start_container("new");
    // Its writes come from kernel threads, which are older than the outage.
    let script = "truncate -s 1M image && device=$(losetup --find --show image) && \
                  { echo data | dd of=$device conv=fsync 2>&1; losetup --detach $device; }";
    let looped = RunningCommand::start(host.script(mount.path(), script))
        .finish(WITHIN)
        .combined_output();
    let image = fs::read(mount.join("image")).unwrap();
    assert!(image.starts_with(b"data"), "{looped}");
    // As `kubectl exec` does.
    let script = "nsenter --pid --target $(cat started-old) mkdir entered 2>&1";
    let entered = RunningCommand::start(host.script(mount.path(), script))
        .finish(WITHIN)
        .combined_output();
    assert!(entered.contains("Input/output error"), "{entered}");
    fs::write(&go, "").unwrap();
    let [old, new] = [old, new].map(|it| it.finish(WITHIN).combined_output());
    assert!(old.contains("Input/output error"), "{old}");
    assert!(
        !mount.join("old").exists() && mount.join("new").exists(),
        "{new}"
    );
}
