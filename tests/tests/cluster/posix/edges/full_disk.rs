use super::*;

const DISK_MIB: u32 = 448;
const MIB: usize = 1 << 20;
/// Number of 1 MiB pieces to write: more than the free space.
const PIECES: usize = 300;
const FREED_WITHIN: Duration = Duration::from_secs(30);

/// Writes pieces until the disk is full. Returns the number of pieces accepted, the call that
/// failed, and its result.
type Fill = fn(&Path) -> (usize, &'static str, Result<()>);

fn piece(number: usize) -> Vec<u8> {
    vec![b'a' + (number % 26) as u8; MIB]
}

/// Writes pieces to `path` sequentially, calling `then` after each, until a call fails. Returns the
/// same tuple as a [`Fill`].
fn fill(
    path: &Path,
    flags: OFlags,
    mut then: impl FnMut(&File) -> Result<()>,
) -> (usize, &'static str, Result<()>) {
    let flags = flags | OFlags::CREATE | OFlags::RDWR;
    let file = File::from(rustix::fs::open(path, flags, 0o644.into()).unwrap());
    for number in 0..PIECES {
        // As on any file system, the state of a partly written piece is unspecified.
        if let Err(error) = errno(file.write_all_at(&piece(number), (number * MIB) as u64)) {
            return (number, "write", Err(error));
        }
        if let Err(error) = then(&file) {
            return (number, "the call after the write", Err(error));
        }
    }
    // SAFETY: ownership of the descriptor is released here, and it is closed nowhere else.
    let closed = unsafe { libc::close(std::os::fd::IntoRawFd::into_raw_fd(file)) };
    match closed {
        0 => (PIECES, "nobody", Ok(())),
        _ => (0, "close", errno(Err(std::io::Error::last_os_error()))),
    }
}

const FILLS: [(&str, Fill); 6] = [
    ("written", |path| fill(path, OFlags::empty(), |_| Ok(()))),
    ("written and synced", |path| {
        fill(path, OFlags::empty(), |file| errno(file.sync_all()))
    }),
    ("written with O_SYNC", |path| {
        fill(path, OFlags::SYNC, |_| Ok(()))
    }),
    ("appended", |path| fill(path, OFlags::APPEND, |_| Ok(()))),
    ("reserved", |path| {
        let file = File::create(path).unwrap();
        let flags = FallocateFlags::empty();
        let refused = fallocate(&file, flags, 0, (PIECES * MIB) as u64);
        (0, "fallocate", refused)
    }),
    ("mapped", |path| {
        let file = File::options();
        let file = file
            .clone()
            .read(true)
            .write(true)
            .create(true)
            .open(path)
            .unwrap();
        file.set_len((PIECES * MIB) as u64).unwrap();
        let mapping = Mapping::new(&file, PIECES * MIB, Access::Write).unwrap();
        for number in 0..PIECES {
            mapping.store(number * MIB, &piece(number));
            if let Err(error) = mapping.sync() {
                return (number, "msync", Err(error));
            }
        }
        (PIECES, "nobody", Ok(()))
    }),
];

/// Every way of writing reports ENOSPC, and the data accepted before the error is intact.
#[test(busy, long)]
fn every_way_of_writing_reports_enospc_on_a_full_disk() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    let bricks = ["gfs01", "gfs02"].map(|name| cluster.host(name).small_disk(DISK_MIB, "rw"));
    cluster.bootstrap_single_set(&["gfs01", "gfs02"], &bricks);
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let other = cluster.mount("client", "gfs02,gfs01:/v01", "");
    let dirs = ["gfs01", "gfs02"].map(|name| cluster.host(name).brick("disk/brick"));
    for (what, write) in FILLS {
        let path = mount.join("file");
        let (taken, call, result) = write(&path);
        report::measurement(&format!(
            "{what}: {taken} MiB accepted, {call} returned {result:?}"
        ));
        assert_eq!(result, Err(Errno::NOSPC), "{what}");
        let content = fs::read(other.join("file")).unwrap();
        for number in 0..taken {
            let there = content.get(number * MIB..(number + 1) * MIB);
            assert!(
                there == Some(&piece(number)[..]),
                "{what}: piece {number} of {taken}"
            );
        }
        fs::remove_file(&path).unwrap();
        wait_for_free_space(&mount, &dirs);
    }
    tests::cluster::assert_bricks_equal(&dirs[0], &dirs[1]);
    cluster.assert_volume_check_clean(VOLUME);
    other.unmount();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// Waits until a 16 MiB write succeeds again. Large files are freed in the background.
fn wait_for_free_space(mount: &Mount, bricks: &[std::path::PathBuf]) {
    let start = Instant::now();
    let probe = mount.join("probe");
    loop {
        let written = fs::write(&probe, vec![1; 16 * MIB]);
        fs::remove_file(&probe).unwrap();
        let Err(error) = written else { return };
        assert!(
            start.elapsed() < FREED_WITHIN,
            "the space was not freed: {error}; {}; {}",
            describe_free_space(mount.path()),
            bricks
                .iter()
                .map(|brick| describe_usage(brick))
                .collect::<String>()
        );
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn describe_free_space(path: &Path) -> String {
    let disk = rustix::fs::statvfs(path).unwrap();
    let free_mib = disk.f_bavail * disk.f_frsize / MIB as u64;
    format!("{}: {free_mib} MiB free", path.display())
}

/// Describes the free space of `brick` and the unlinked files that it still holds, for a failure
/// message.
fn describe_usage(brick: &Path) -> String {
    let files = |dir: &str| {
        let entries = fs::read_dir(brick.join(".mortar").join(dir));
        let entries = entries.into_iter().flatten().flatten();
        entries.map(|entry| entry.file_name()).collect::<Vec<_>>()
    };
    let (waiting, open) = (files("txn"), files("orphan"));
    format!(
        "{}, waiting to be freed {waiting:?}, orphans {open:?}; ",
        describe_free_space(brick)
    )
}
