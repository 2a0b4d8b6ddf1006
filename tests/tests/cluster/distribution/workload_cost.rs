//! Typical application workloads within one directory need as many requests on five replica sets as
//! on one.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::{Duration, SystemTime};

use tempfile::TempDir;
use tests::cluster::run;
use tests::counted::{CountedVolume, Tally};
use tests::{report, scale};

/// Number of replica sets in the second volume.
const SETS: usize = 5;
/// Timeout for one workload script.
const TIMEOUT: Duration = Duration::from_secs(60);
const TIMEOUT_FULL: Duration = Duration::from_secs(1_200);
/// Dimensions of the source tree that git, rsync and cp work on.
const DIRS: usize = 4;
const FILES: usize = 10;

/// Whether a workload renames directories to a different parent.
///
/// With several sets, each such rename locks the directory and some ancestors of the destination, and
/// checks both paths. Otherwise two mounts could move two directories into each other.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DirRenames {
    SameParent,
    CrossParent,
}

/// Overhead of renaming a directory to a different parent: the locks and unlocks, and the ancestor
/// lookups for both ends of an exchange, batched per set.
const LOCKS_MAX: u64 = 12;
const ANCESTOR_REQUESTS_MAX: u64 = 4;
const ANCESTOR_ENTRIES_MAX: u64 = 8;

/// Operations that may remove the last entry of a closed file. If its release is still pending, the
/// file is freed by a separate change, so each may add one change, depending on timing.
const REMOVALS: [&str; 2] = ["Unlink", "Rename"];

/// Operations that look up their dentry again if it is older than a second, so each may add a
/// lookup, depending on the machine's speed. `operation_cost.rs` counts lookups exactly.
const REVALIDATING: [&str; 5] = ["Getattr", "Setattr", "Setxattr", "Removexattr", "Link"];

/// Operations that refill the kernel's caches, from which it may evict at any time. The count of
/// each may differ by the number of requests divided by [`REFILL_TOLERANCE_DIVISOR`].
const REFILLS: [&str; 5] = ["Lookup", "Getattr", "Getxattr", "Read", "Readdir"];
const REFILL_TOLERANCE_DIVISOR: u64 = 10;

/// Runs `work` in a directory on a one-set and on a five-set volume, and asserts that both cost the
/// same. `workload` names the workload in reports.
#[track_caller]
fn assert_same_cost(workload: &str, dir_renames: DirRenames, work: impl Fn(&CountedVolume, &Path)) {
    let [one, five] = [1, SETS].map(|sets| {
        let counted = CountedVolume::new(sets);
        let dir = counted.create_top_level_dir().join("work");
        // Not counted: the first change in a set opens a session with it.
        fs::create_dir(&dir).unwrap();
        let tally = counted.tally(|| work(&counted, &dir));
        report::measurement(&format!(
            "{workload}, {sets} sets: {} requests, {} changes",
            tally.requests, tally.changes
        ));
        tally
    });
    let refills_changed = REFILLS.map(|op| one.of(op).abs_diff(five.of(op)));
    let refills_changed: u64 = refills_changed.iter().sum();
    let one = with_refills_of(&five, one);
    let expected = expected_multi_set_cost(&one, &five, dir_renames);
    assert_eq!(five.ops, expected.ops, "{workload}: operations");
    // A refill may share a request with another operation.
    let requests = [expected.requests, five.requests];
    assert!(
        requests[0].abs_diff(requests[1]) <= refills_changed,
        "{workload}: {requests:?} requests"
    );
    let pages = [one.first_pages, five.first_pages];
    assert!(
        pages[1] <= 2 * pages[0],
        "{workload}: {pages:?} first pages"
    );
    let changes = [expected.changes, five.changes];
    assert!(
        changes[0].abs_diff(changes[1]) <= total(&one, &REMOVALS),
        "{workload}: {changes:?} changes"
    );
}

fn keep_together(dir: &Path) {
    let flags = rustix::fs::XattrFlags::empty();
    rustix::fs::setxattr(dir, "user.mortar.placement", b"together", flags).unwrap();
}

fn total(tally: &Tally, ops: &[&str]) -> u64 {
    ops.iter().map(|op| tally.of(op)).sum()
}

/// Returns `one` with the counts of cache refills of `five`, as far as eviction and dentry
/// revalidation can explain the differences.
fn with_refills_of(five: &Tally, mut one: Tally) -> Tally {
    let evictions = one.requests / REFILL_TOLERANCE_DIVISOR;
    let revalidations = total(&one, &REVALIDATING);
    for op in REFILLS {
        let tolerance = evictions + if op == "Lookup" { revalidations } else { 0 };
        let (counted, wanted) = (one.of(op), five.of(op));
        if counted.abs_diff(wanted) <= tolerance {
            one.ops.remove(op);
            one.add(op, wanted);
            one.requests = one.requests + wanted - counted;
        }
    }
    one
}

/// Returns the cost allowed on several sets for a workload that costs `one` on a single set.
fn expected_multi_set_cost(one: &Tally, five: &Tally, dir_renames: DirRenames) -> Tally {
    let mut expected = one.clone();
    if dir_renames == DirRenames::CrossParent {
        let more = |op: &str| five.of(op).saturating_sub(one.of(op));
        let (locks, names) = (more("Setlock"), more("Rename"));
        let moves = one.of("Rename");
        let ancestor_requests = five.requests.saturating_sub(expected.requests + locks);
        let cost =
            format!("{ancestor_requests} ancestor requests for {names} entries in {moves} renames");
        assert!(
            (1..=moves * LOCKS_MAX).contains(&locks),
            "{locks} locks: {cost}"
        );
        assert!(names <= moves * ANCESTOR_ENTRIES_MAX, "{cost}");
        assert!(ancestor_requests <= moves * ANCESTOR_REQUESTS_MAX, "{cost}");
        expected.add("Setlock", locks);
        expected.add("Rename", names);
        expected.requests += locks + ancestor_requests;
        expected.changes += locks;
    }
    expected
}

/// Runs the shell script `text` on the client in the directory `dir`.
#[track_caller]
fn run_script(counted: &CountedVolume, dir: &Path, text: &str) {
    let command = counted.client().script(dir, text);
    run(command, scale::pick(TIMEOUT, TIMEOUT_FULL)).ok();
}

/// Creates a file and fsyncs it, as crash-safe applications do.
fn write_durably(path: &Path, text: &str) {
    let mut file = File::create_new(path).unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file.sync_all().unwrap();
}

#[test(guarantee)]
fn editor_saves_a_file() {
    const TIMES: usize = 20;
    assert_same_cost("saving", DirRenames::SameParent, |_, dir| {
        let (file, new) = (dir.join("notes"), dir.join(".notes.new"));
        for time in 0..TIMES {
            let text = format!("saved {time} times\n");
            write_durably(&new, &text);
            fs::rename(&new, &file).unwrap();
            File::open(dir).unwrap().sync_all().unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), text);
        }
    });
}

#[test]
fn maildir_messages_are_delivered_and_read() {
    const LETTERS: usize = 40;
    assert_same_cost("Maildir", DirRenames::SameParent, |_, dir| {
        let at = |name: &str| dir.join(name);
        for name in ["tmp", "new", "cur"] {
            fs::create_dir(at(name)).unwrap();
        }
        for letter in 0..LETTERS {
            let name = letter.to_string();
            write_durably(&at("tmp").join(&name), &name);
            fs::rename(at("tmp").join(&name), at("new").join(&name)).unwrap();
            for entry in fs::read_dir(at("new")).unwrap() {
                let seen = at("cur").join(format!("{name}:2,S"));
                fs::rename(entry.unwrap().path(), &seen).unwrap();
                assert_eq!(fs::read_to_string(&seen).unwrap(), name);
            }
        }
        assert_eq!(fs::read_dir(at("cur")).unwrap().count(), LETTERS);
    });
}

#[test(requires("git"))]
fn git_commits_and_repacks_a_repository() {
    let sources = source_tree();
    let sources = sources.path().display();
    assert_same_cost("git", DirRenames::SameParent, |counted, dir| {
        // By default, most subdirectories of `.git/objects` are hashed.
        keep_together(dir);
        let text = format!(
            "git init -q .; git config user.name m; git config user.email m@m; git config pack.threads 1; \
             git config gc.auto 0; \
             export GIT_AUTHOR_DATE='2020-01-01 00:00:00 +0000' GIT_COMMITTER_DATE='2020-01-01 00:00:00 +0000'; cp -a '{sources}/.' .; git add .; git commit -qm all; \
             git checkout -q -b other; git mv 0 moved; git commit -qam moved; git checkout -q -; \
             touch -d 2020-01-01 0/*; git gc -q --prune=now; git status --porcelain; git fsck --full --strict"
        );
        run_script(counted, dir, &text);
    });
}

#[test]
fn cargo_builds_a_crate() {
    assert_same_cost("cargo", DirRenames::SameParent, |counted, dir| {
        // By default, the fifth subdirectory of `target/debug` is hashed.
        keep_together(dir);
        let text = "cargo init -q --vcs none --name hello .; echo 'pub fn f() {}' >src/lib.rs; \
                    cargo build -q --offline -j 1; ./target/debug/hello";
        run_script(counted, dir, text);
    });
}

#[test]
fn overlayfs_copies_up_container_layers() {
    let sources = source_tree();
    let sources = sources.path().display();
    assert_same_cost("overlayfs", DirRenames::CrossParent, |counted, dir| {
        let text = format!(
            "cp -a '{sources}' lower; mkdir upper work merged; \
             mount -t overlay layers -o lowerdir=lower,upperdir=upper,workdir=work merged; cd merged; \
             for file in 0/*; do echo more >>$file; done; rm 1/0; rm -r 2; mkdir 2; echo new >2/new; \
             mkdir -p 3/a/b/c; mv 3/0 3/a/b/c; cd ..; umount merged"
        );
        run_script(counted, dir, &text);
    });
}

#[test(requires("rsync"))]
fn rsync_copies_a_tree_twice() {
    let sources = source_tree();
    let sources = sources.path().display();
    assert_same_cost("rsync", DirRenames::SameParent, |counted, dir| {
        let copy_changed_in =
            |year| format!("touch -d {year}-01-01 '{sources}/0/0'; rsync -a '{sources}/' .");
        let text = format!("{}; {}", copy_changed_in(2020), copy_changed_in(2021));
        run_script(counted, dir, &text);
    });
}

#[test]
fn cp_creates_hard_link_snapshots() {
    let sources = source_tree();
    let sources = sources.path().display();
    assert_same_cost("cp -al", DirRenames::SameParent, |counted, dir| {
        let text = format!(
            "cp -a '{sources}' now; cp -al now monday; rm now/0/0; echo new >now/0/0; cp -al now tuesday; \
             rm -r monday"
        );
        run_script(counted, dir, &text);
    });
}

#[test]
fn uploads_fill_a_flat_directory() {
    let uploads = scale::pick(500, 100_000);
    assert_same_cost("uploads", DirRenames::SameParent, |_, dir| {
        // By default, the later files of a wide directory are hashed.
        keep_together(dir);
        for upload in 0..uploads {
            fs::write(dir.join(format!("{upload:06}.jpg")), "an image").unwrap();
        }
        assert_eq!(fs::read_dir(dir).unwrap().count(), uploads);
    });
}

/// Creates a source tree outside the volume: directories `0`, `1`, … with files `0`, `1`, … each.
///
/// All mtimes are in the past, because git rereads a file that changed in the second in which it
/// was added, and rsync does not set a time that already matches to the second.
fn source_tree() -> TempDir {
    let sources = tempfile::tempdir().unwrap();
    let old = SystemTime::now() - Duration::from_secs(3_600);
    for dir in 0..DIRS {
        let dir = sources.path().join(dir.to_string());
        fs::create_dir(&dir).unwrap();
        for number in 0..FILES {
            let path = dir.join(number.to_string());
            fs::write(&path, format!("{}\n", path.display()).repeat(100)).unwrap();
            File::open(&path).unwrap().set_modified(old).unwrap();
        }
        File::open(&dir).unwrap().set_modified(old).unwrap();
    }
    File::open(&sources).unwrap().set_modified(old).unwrap();
    sources
}
