//! Post-test checks: the replicas are identical, and the logs contain no unexpected warning or
//! error.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mortar_common::labels::is_host_label;
use rustix::fs::{lgetxattr, llistxattr};

use super::Host;

/// How long to wait for the bricks to converge: a replica writes back timestamps after one idle
/// second.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of differences or log lines in a failure message.
const LISTED_MAX: usize = 20;
/// Mortar's internal xattr: format version, then the gfid. Only the gfid is equal on all replicas.
const INTERNAL_XATTR: &str = "trusted.mortar";
const INTERNAL_DIR: &str = ".mortar";

/// Lists the links in a brick's `.mortar-set-N` directory `dir`, and in its groups.
pub fn links_in(dir: impl AsRef<Path>) -> std::vec::IntoIter<std::fs::DirEntry> {
    let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let (mut links, groups): (Vec<_>, Vec<_>) =
        entries(dir.as_ref()).partition(|it| it.file_name().as_encoded_bytes().contains(&b'~'));
    links.extend(groups.iter().flat_map(|group| entries(&group.path())));
    links.into_iter()
}

/// Asserts that two bricks become identical outside `.mortar`: names, types, content, symlink
/// targets, mode, owner, size, mtime, hard links, xattrs (including ACLs) and gfids.
///
/// # Panics
/// If the bricks still differ after a timeout; the message lists the differences.
#[track_caller]
pub fn assert_bricks_equal(a: &Path, b: &Path) {
    let start = Instant::now();
    let mut differences = brick_differences(a, b);
    while !differences.is_empty() && start.elapsed() < CONVERGE_TIMEOUT {
        std::thread::sleep(Duration::from_millis(250));
        differences = brick_differences(a, b);
    }
    let count = differences.len();
    differences.truncate(LISTED_MAX);
    assert!(
        count == 0,
        "{} and {} differ in {count} places:\n{}",
        a.display(),
        b.display(),
        differences.join("\n")
    );
}

/// Returns one line per difference between two bricks, or nothing if they are identical.
pub fn brick_differences(a: &Path, b: &Path) -> Vec<String> {
    let (of_a, of_b) = (entries_of(a), entries_of(b));
    let mut differences = Vec::new();
    for (path, entry) in &of_a {
        match of_b.get(path) {
            None => differences.push(format!("{}: only in {}", path.display(), a.display())),
            Some(other) => {
                if let Some(what) = difference(entry, other) {
                    differences.push(format!("{}: {what}", path.display()));
                } else if entry.kind == Kind::File && !same_content(&a.join(path), &b.join(path)) {
                    differences.push(format!("{}: the content differs", path.display()));
                }
            }
        }
    }
    for path in of_b.keys().filter(|path| !of_a.contains_key(*path)) {
        differences.push(format!("{}: only in {}", path.display(), b.display()));
    }
    differences
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    File,
    Directory,
    Symlink,
    Fifo,
    Socket,
    CharDevice,
    BlockDevice,
}

/// The compared metadata of one directory entry.
#[derive(Debug)]
struct Entry {
    kind: Kind,
    mode: u32,
    owner: (u32, u32),
    size: u64,
    mtime: (i64, i64),
    device: u64,
    /// The inode's first path and its link count, which together identify its hard link group.
    links: (PathBuf, u64),
    target: PathBuf,
    gfid: Option<Vec<u8>>,
    xattrs: BTreeMap<String, Vec<u8>>,
}

fn difference(a: &Entry, b: &Entry) -> Option<String> {
    fn differ<T: PartialEq + std::fmt::Debug>(what: &str, a: &T, b: &T) -> Option<String> {
        (a != b).then(|| format!("{what} {a:?} and {b:?}"))
    }
    if a.gfid.is_none() {
        return Some("missing gfid".to_owned());
    }
    differ("types", &a.kind, &b.kind)
        .or_else(|| differ("gfids", &a.gfid, &b.gfid))
        .or_else(|| differ("modes", &a.mode, &b.mode))
        .or_else(|| differ("owners", &a.owner, &b.owner))
        .or_else(|| differ("sizes", &a.size, &b.size))
        .or_else(|| differ("mtimes", &a.mtime, &b.mtime))
        .or_else(|| differ("devices", &a.device, &b.device))
        .or_else(|| differ("links", &a.links, &b.links))
        .or_else(|| differ("targets", &a.target, &b.target))
        .or_else(|| differ("xattrs", &a.xattrs, &b.xattrs))
}

/// Returns all entries of a brick outside `.mortar`, keyed by relative path. The root has the empty
/// path.
fn entries_of(brick: &Path) -> BTreeMap<PathBuf, Entry> {
    let mut entries = BTreeMap::new();
    let mut first_names: HashMap<u64, PathBuf> = HashMap::new();
    let mut pending_dirs = vec![PathBuf::new()];
    if let Some(entry) = entry_at(brick, Path::new(""), &mut first_names) {
        entries.insert(PathBuf::new(), entry);
    }
    while let Some(dir) = pending_dirs.pop() {
        for name in sorted_names(&brick.join(&dir)) {
            if dir.as_os_str().is_empty() && name == INTERNAL_DIR {
                continue;
            }
            let path = dir.join(&name);
            // An entry may vanish during a heal; the caller then repeats the comparison.
            if let Some(entry) = entry_at(brick, &path, &mut first_names) {
                if entry.kind == Kind::Directory {
                    pending_dirs.push(path.clone());
                }
                entries.insert(path, entry);
            }
        }
    }
    // A root directory that was never modified has its own brick's creation time as mtime.
    if let (1, Some(root)) = (entries.len(), entries.get_mut(Path::new(""))) {
        root.mtime = (0, 0);
    }
    entries
}

fn sorted_names(dir: &Path) -> Vec<std::ffi::OsString> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    let mut names: Vec<_> = entries
        .filter_map(|entry| Some(entry.ok()?.file_name()))
        .collect();
    names.sort();
    names
}

fn entry_at(brick: &Path, path: &Path, first_names: &mut HashMap<u64, PathBuf>) -> Option<Entry> {
    let full = brick.join(path);
    let meta = fs::symlink_metadata(&full).ok()?;
    let kind = kind_of(&meta);
    let (size, links) = if kind == Kind::Directory {
        // A directory's size and link count depend on the local file system.
        (0, (PathBuf::new(), 0))
    } else {
        let first = first_names
            .entry(meta.ino())
            .or_insert_with(|| path.to_owned())
            .clone();
        (meta.size(), (first, meta.nlink()))
    };
    let mut xattrs = xattrs_of(&full);
    let own = xattrs.remove(INTERNAL_XATTR);
    Some(Entry {
        kind,
        mode: meta.mode(),
        owner: (meta.uid(), meta.gid()),
        size,
        mtime: (meta.mtime(), meta.mtime_nsec()),
        device: meta.rdev(),
        links,
        target: fs::read_link(&full).unwrap_or_default(),
        gfid: own.and_then(|own| own.get(1..17).map(<[u8]>::to_vec)),
        xattrs,
    })
}

fn kind_of(meta: &fs::Metadata) -> Kind {
    let kind = meta.file_type();
    match () {
        () if kind.is_file() => Kind::File,
        () if kind.is_dir() => Kind::Directory,
        () if kind.is_symlink() => Kind::Symlink,
        () if kind.is_fifo() => Kind::Fifo,
        () if kind.is_socket() => Kind::Socket,
        () if kind.is_char_device() => Kind::CharDevice,
        () => Kind::BlockDevice,
    }
}

fn xattrs_of(path: &Path) -> BTreeMap<String, Vec<u8>> {
    const LIST_MAX: usize = 64 << 10;
    let mut list = vec![0u8; LIST_MAX];
    let len = llistxattr(path, &mut list[..]).unwrap_or(0);
    let names = list[..len]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty() && !is_host_label(name));
    names
        .map(|name| {
            let mut value = vec![0u8; LIST_MAX];
            let len = lgetxattr(path, std::ffi::OsStr::from_bytes(name), &mut value[..]);
            value.truncate(len.unwrap_or(0));
            (String::from_utf8_lossy(name).into_owned(), value)
        })
        .collect()
}

fn same_content(a: &Path, b: &Path) -> bool {
    const CHUNK_BYTES: usize = 1 << 20;
    let (Ok(mut a), Ok(mut b)) = (File::open(a), File::open(b)) else {
        return false;
    };
    let (mut of_a, mut of_b) = (
        Vec::with_capacity(CHUNK_BYTES),
        Vec::with_capacity(CHUNK_BYTES),
    );
    loop {
        of_a.clear();
        of_b.clear();
        let read_a = (&mut a).take(CHUNK_BYTES as u64).read_to_end(&mut of_a);
        let read_b = (&mut b).take(CHUNK_BYTES as u64).read_to_end(&mut of_b);
        if read_a.is_err() || read_b.is_err() || of_a != of_b {
            return false;
        }
        if of_a.is_empty() {
            return true;
        }
    }
}

/// A WARN or ERROR log line that a test expects.
#[derive(Clone, Copy, Debug)]
pub struct AllowedLogLine<'a> {
    /// Substring of the expected line.
    pub text: &'a str,
    /// Why the line is legitimate. Must not be empty.
    pub why: &'a str,
}

/// Asserts that the logs of `hosts` contain no WARN or ERROR line and no panic, except for lines
/// matching `allowed`.
#[track_caller]
pub(super) fn assert_logs_clean(hosts: &[Host], allowed: &[AllowedLogLine<'_>]) {
    assert!(
        allowed.iter().all(|one| !one.why.is_empty()),
        "every allowed log line needs a reason"
    );
    let mut unexpected = Vec::new();
    for log in hosts.iter().flat_map(Host::logs) {
        let text = String::from_utf8_lossy(&fs::read(&log).expect("read the log")).into_owned();
        for line in text.lines().filter(|line| is_warning_or_worse(line)) {
            if !allowed.iter().any(|one| line.contains(one.text)) {
                unexpected.push(format!("{}: {line}", log.display()));
            }
        }
    }
    let count = unexpected.len();
    unexpected.truncate(LISTED_MAX);
    assert!(
        count == 0,
        "{count} unexpected lines in the logs:\n{}",
        unexpected.join("\n")
    );
}

/// Returns whether a log line has level WARN or ERROR (the field after the timestamp) or reports a
/// panic.
fn is_warning_or_worse(line: &str) -> bool {
    let level = line.split_whitespace().nth(1);
    matches!(level, Some("WARN" | "ERROR")) || line.contains("panicked at")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{XattrFlags, setxattr};

    fn brick(gfid: u8) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(INTERNAL_DIR)).unwrap();
        set_gfid(dir.path(), 1);
        fs::write(dir.path().join("a"), "content").unwrap();
        set_gfid(&dir.path().join("a"), gfid);
        let time = std::time::SystemTime::UNIX_EPOCH;
        for path in [dir.path().join("a"), dir.path().to_owned()] {
            File::open(path).unwrap().set_modified(time).unwrap();
        }
        dir
    }

    fn set_gfid(path: &Path, gfid: u8) {
        setxattr(
            path,
            INTERNAL_XATTR,
            &[[1; 1].as_slice(), &[gfid; 16]].concat(),
            XattrFlags::empty(),
        )
        .unwrap();
    }

    #[test_macros::needs_root]
    #[test]
    fn brick_comparison_detects_each_kind_of_difference() {
        let (a, b) = (brick(7), brick(7));
        fs::write(a.path().join(".mortar/volume"), "its own").unwrap();
        assert_eq!(brick_differences(a.path(), b.path()), Vec::<String>::new());
        assert!(brick_differences(a.path(), brick(8).path())[0].contains("gfids"));

        let assert_detected = |change: &dyn Fn(&Path), what: &str| {
            let other = brick(7);
            change(other.path());
            let differences = brick_differences(a.path(), other.path()).join("\n");
            assert!(differences.contains(what), "{what} not in {differences}");
        };
        assert_detected(&|to| fs::write(to.join("a"), "CONTENT").unwrap(), "mtimes");
        assert_detected(&|to| fs::remove_file(to.join("a")).unwrap(), "a: only in");
        assert_detected(&|to| fs::write(to.join("b"), "").unwrap(), "b: only in");
        assert_detected(
            &|to| fs::hard_link(to.join("a"), to.join(".mortar/h")).unwrap(),
            "links",
        );
        assert_detected(
            &|to| setxattr(to.join("a"), "user.x", b"1", XattrFlags::empty()).unwrap(),
            "xattrs",
        );
        assert_detected(
            &|to| {
                fs::write(to.join("a"), "CONTENT").unwrap();
                let file = File::open(to.join("a")).unwrap();
                file.set_modified(std::time::SystemTime::UNIX_EPOCH)
                    .unwrap();
            },
            "the content differs",
        );
    }

    #[test]
    fn only_warn_error_and_panic_lines_are_flagged() {
        assert!(is_warning_or_worse(
            "2026-01-01T00:00:00Z  WARN brickd: the disk is slow"
        ));
        assert!(is_warning_or_worse(
            "2026-01-01T00:00:00Z ERROR brickd: lost"
        ));
        assert!(is_warning_or_worse(
            "thread 'main' panicked at src/main.rs:1:1"
        ));
        assert!(!is_warning_or_worse(
            "2026-01-01T00:00:00Z  INFO brickd: ERROR is a word"
        ));
    }
}
