//! Threads on both mounts run random operations of every kind on a handful of paths.

use std::fs::Permissions;
use std::io::{Error, ErrorKind};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{XattrFlags, setxattr};
use tests::scale;

use super::*;

const THREADS: usize = 10;
const RUN_TIME: Duration = Duration::from_secs(12);
/// At most one in this many operations may fail with ESTALE because a directory was replaced.
const OPERATIONS_PER_STALE_MIN: u32 = 200;

/// A file system operation on random paths below a mount.
type PathOperation = fn(&mut RandomPaths) -> std::io::Result<()>;

/// Generates random paths from three names, up to three levels deep.
struct RandomPaths {
    mount: PathBuf,
    random: StdRng,
}

impl RandomPaths {
    fn any(&mut self) -> PathBuf {
        let depth = self.random.random_range(1..=3);
        let mut path = self.mount.clone();
        path.extend((0..depth).map(|_| ["a", "b", "c"][self.random.random_range(0..3)]));
        path
    }
}

const OPERATIONS: [(&str, PathOperation); 16] = [
    ("mkdir", |paths| fs::create_dir(paths.any())),
    ("rmdir", |paths| fs::remove_dir(paths.any())),
    ("unlink", |paths| fs::remove_file(paths.any())),
    ("rename", |paths| fs::rename(paths.any(), paths.any())),
    ("link", |paths| fs::hard_link(paths.any(), paths.any())),
    ("symlink", |paths| symlink("a", paths.any())),
    ("write", |paths| fs::write(paths.any(), "some text")),
    ("create", |paths| {
        File::create_new(paths.any()).and_then(|mut file| file.write_all(b"new"))
    }),
    ("append and fsync", |paths| {
        let log = File::options().append(true).create(true).open(paths.any());
        log.and_then(|mut log| log.write_all(b"record").and_then(|()| log.sync_data()))
    }),
    ("truncate", |paths| {
        File::options().write(true).open(paths.any())?.set_len(100)
    }),
    ("read", |paths| fs::read(paths.any()).map(drop)),
    ("list", |paths| {
        fs::read_dir(paths.any())?.try_for_each(|entry| entry.map(drop))
    }),
    ("stat", |paths| fs::metadata(paths.any()).map(drop)),
    ("chmod", |paths| {
        fs::set_permissions(paths.any(), Permissions::from_mode(0o750))
    }),
    ("setxattr", |paths| {
        Ok(setxattr(
            paths.any(),
            "user.x",
            b"value",
            XattrFlags::empty(),
        )?)
    }),
    ("remove all", |paths| fs::remove_dir_all(paths.any())),
];

/// Returns whether a local file system could also return `error` for a path that is changed
/// concurrently.
fn is_expected_race_error(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound
            | ErrorKind::AlreadyExists
            | ErrorKind::DirectoryNotEmpty
            | ErrorKind::NotADirectory
            | ErrorKind::IsADirectory
            | ErrorKind::InvalidInput
            | ErrorKind::PermissionDenied
    ) || error.raw_os_error() == Some(libc::ELOOP)
}

#[test(also(ChangeLog))]
fn random_operations_leave_the_replicas_identical() {
    let seed = scale::seed("MORTAR_TEST_SEED");
    println!("MORTAR_TEST_SEED={seed}");
    let pair = Pair::new();
    let counts: &'static [AtomicU32; 2] = Box::leak(Box::default());
    let [operations, stale] = counts;
    let threads = (0..THREADS).map(|number| {
        let mount = [&pair.one, &pair.two][number % 2].path().to_owned();
        let random = StdRng::seed_from_u64(seed.wrapping_add(number as u64));
        let mut paths = RandomPaths { mount, random };
        std::thread::spawn(move || {
            let began = Instant::now();
            while began.elapsed() < RUN_TIME {
                let (what, operation) = OPERATIONS[paths.random.random_range(0..OPERATIONS.len())];
                operations.fetch_add(1, Ordering::Relaxed);
                match operation(&mut paths) {
                    Err(error) if error.kind() == ErrorKind::StaleNetworkFileHandle => {
                        stale.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(error) if !is_expected_race_error(&error) => panic!("{what}: {error}"),
                    _ => {}
                }
            }
        })
    });
    join_all(threads.collect());
    let [operations, stale] = counts.each_ref().map(|it| it.load(Ordering::Relaxed));
    println!("measured: {operations} operations, {stale} times ESTALE");
    assert!(stale <= operations / OPERATIONS_PER_STALE_MIN);
    pair.verify_and_unmount();
}
