//! Counts the requests of a mount with default options, which caches under leases.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use tests::counted::CountedVolume;

/// So few that all stay in the replica set of their directory.
const FILES: usize = 60;
/// A busy mount renews each lease at this interval, with a request that the cache could have served.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);
const BATCH_AGE: Duration = Duration::from_millis(10);
/// Longer than a lease, and than all timeouts of the kernel.
const IDLE_PERIOD: Duration = Duration::from_millis(1_100);

struct Workload {
    counted: CountedVolume,
    dir: PathBuf,
}

impl Workload {
    fn new(sets: usize) -> Self {
        let counted = CountedVolume::with_options(sets, "");
        Workload {
            dir: counted.create_top_level_dir(),
            counted,
        }
    }

    /// Runs `work` for each file, and returns the requests that change something. Asserts that all others
    /// can be renewals for the sets of the root and of the directory.
    #[track_caller]
    fn changes(&self, what: &str, work: impl Fn(&Path)) -> Vec<String> {
        let began = Instant::now();
        let requests = self
            .counted
            .counter
            .during(|| (0..FILES).for_each(|it| work(&self.dir.join(it.to_string()))));
        let renewals = 2 * (3 + began.elapsed().div_duration_f32(RENEWAL_INTERVAL) as usize);
        let is_read = |ops: &String| {
            ops.split('+')
                .all(|op| ["Lookup", "Getattr", "Getxattr", "Readdir", "Statfs"].contains(&op))
        };
        let (reads, changes): (Vec<_>, Vec<_>) = requests.into_iter().partition(is_read);
        assert!(reads.len() <= renewals, "{what}: {reads:?}");
        changes
    }

    /// Like `assert_requests`, and allows for the batches that are sent because of their age.
    #[track_caller]
    fn assert_batched(&self, what: &str, per_file: usize, work: impl Fn(&Path)) {
        let began = Instant::now();
        let changes = self.changes(what, work);
        let aged = began.elapsed().div_duration_f32(BATCH_AGE) as usize;
        assert!(
            changes.len() <= per_file * FILES + FILES / 10 + 2 * aged,
            "{what}: {changes:?}"
        );
        assert!(
            changes.iter().any(|it| it == "Update"),
            "{what}: {changes:?}"
        );
    }

    #[track_caller]
    fn assert_requests(&self, what: &str, per_file: usize, work: impl Fn(&Path)) {
        let changes = self.changes(what, work);
        // A lease can lapse on a busy machine.
        assert!(
            changes.len() <= per_file * FILES + FILES / 10,
            "{what}: {changes:?}"
        );
    }
}

/// Makes the calls with which tar(1) extracts a file of three blocks.
fn extract(path: &Path) {
    let mut file = File::create_new(path).unwrap();
    (0..3).for_each(|_| file.write_all(&[7; 4096]).unwrap());
    file.set_modified(UNIX_EPOCH).unwrap();
    fchown(&file, Some(1), Some(1)).unwrap();
    file.set_permissions(Permissions::from_mode(0o640)).unwrap();
}

fn assert_request_table(sets: usize) {
    let work = Workload::new(sets);
    let read = |path: &Path| assert_eq!(fs::read(path).unwrap().len(), 4096);
    work.assert_requests("create, 4 KiB, close", 2, |path| {
        fs::write(path, [7; 4096]).unwrap()
    });
    work.assert_requests("first read", 1, read);
    std::thread::sleep(IDLE_PERIOD);
    work.assert_requests("stat, as by git status", 0, |path| assert!(path.is_file()));
    work.assert_requests("a search path, as of gcc or Python", 0, |path| {
        assert!(!path.with_extension("h").exists())
    });
    work.assert_requests("listing", 0, |_| {
        assert_eq!(fs::read_dir(&work.dir).unwrap().count(), FILES)
    });
    work.assert_requests("warm read", 0, read);
    work.assert_requests("rename", 1, |path| {
        fs::rename(path, path.with_extension("new")).unwrap()
    });
    work.assert_requests("unlink", 1, |path| {
        fs::remove_file(path.with_extension("new")).unwrap()
    });
    rustix::fs::setxattr(
        &work.dir,
        "user.mortar.placement",
        b"together",
        rustix::fs::XattrFlags::empty(),
    )
    .unwrap();
    work.assert_requests("mkdir", 1, |path| fs::create_dir(path).unwrap());
    work.assert_requests("rmdir", 1, |path| fs::remove_dir(path).unwrap());
    work.assert_requests("tar x", 7, extract);

    work.counted
        .server()
        .mortar("volume set v01 performance.write-behind on")
        .ok();
    work.assert_batched("tar x", 2, |path| extract(&path.with_extension("tar")));
    let file = File::create(work.dir.join("random")).unwrap();
    work.assert_batched("64 scattered writes", 1, |_| {
        (0..64).for_each(|at| file.write_all_at(&[7; 4096], at << 13).unwrap())
    });
    drop(file);
    let log = File::create(work.dir.join("log")).unwrap();
    let changes = work.changes("append and fsync", |_| {
        (&log)
            .write_all(&[7; 4096])
            .and_then(|()| log.sync_all())
            .unwrap()
    });
    // On a busy machine, a batch can be due before the fsync arrives.
    let combined = changes.iter().filter(|it| *it == "Update+Fsync").count();
    assert!(
        combined > FILES / 2 && changes.len() <= 2 * FILES - combined,
        "{changes:?}"
    );
}

#[test]
fn unchanged_files_cost_no_request_on_one_set() {
    assert_request_table(1);
}

#[test]
fn unchanged_files_cost_no_request_on_five_sets() {
    assert_request_table(5);
}
