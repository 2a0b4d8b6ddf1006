//! The demo's workloads: copying a tree, reading it back, and a writer that measures its latency.

use std::fs::{self, DirEntry, File, OpenOptions};
use std::io::{Read, Write};
use std::ops::AddAssign;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use super::interruption::Interruption;

/// Maximum number of files copied per tree.
const FILES_MAX: u64 = 5_000;
/// Delay between the writer's records.
const WRITE_INTERVAL: Duration = Duration::from_millis(2);

/// File and byte counts of a copy or read.
#[derive(Clone, Copy, Debug, Default)]
pub struct TreeSize {
    /// Number of regular files.
    pub files: u64,
    /// Total size of those files.
    pub bytes: u64,
}

impl AddAssign for TreeSize {
    fn add_assign(&mut self, more: TreeSize) {
        self.files += more.files;
        self.bytes += more.bytes;
    }
}

/// Returns the immediate subdirectories of a directory, except `target` and `.git`.
pub fn subdirectories(parent: &Path) -> Result<Vec<PathBuf>, String> {
    let entries = fs::read_dir(parent).map_err(|error| format!("{}: {error}", parent.display()))?;
    let entries = entries.flatten().filter(|entry| !is_excluded(entry));
    let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    Ok(dirs.map(|entry| entry.path()).collect())
}

/// Returns whether `entry` is build output (`target`) or version control data (`.git`), which the
/// demo does not copy.
fn is_excluded(entry: &DirEntry) -> bool {
    matches!(entry.file_name().to_str(), Some("target" | ".git"))
}

/// Picks the tree that the demo copies: the current directory if it has a `Cargo.toml`, otherwise a
/// system directory such as `/usr/include`.
pub fn source_tree() -> PathBuf {
    let here = std::env::current_dir().unwrap_or_default();
    if here.join("Cargo.toml").exists() {
        return here;
    }
    let known = ["/usr/include", "/usr/share/doc", "/etc"];
    known
        .iter()
        .map(PathBuf::from)
        .find(|path| path.is_dir())
        .unwrap_or(here)
}

/// Recursively copies regular files, directories and symlinks into the new directory `to`, skipping
/// `target` and `.git`. Regular files beyond `FILES_MAX` are skipped too. Returns the file and byte
/// counts. Fails if the demo is interrupted, as by Ctrl-C.
pub fn copy_tree(from: &Path, to: &Path, interruption: &Interruption) -> Result<TreeSize, String> {
    let mut amount = TreeSize::default();
    copy_directory(from, to, interruption, &mut amount)?;
    Ok(amount)
}

fn copy_directory(
    from: &Path,
    to: &Path,
    interruption: &Interruption,
    amount: &mut TreeSize,
) -> Result<(), String> {
    let failed = |path: &Path, error: std::io::Error| format!("{}: {error}", path.display());
    fs::create_dir(to).map_err(|error| failed(to, error))?;
    for entry in fs::read_dir(from).map_err(|error| failed(from, error))? {
        interruption.check()?;
        let entry = entry.map_err(|error| failed(from, error))?;
        if is_excluded(&entry) {
            continue;
        }
        let (source, copy) = (entry.path(), to.join(entry.file_name()));
        let kind = entry.file_type().map_err(|error| failed(&source, error))?;
        if kind.is_dir() {
            copy_directory(&source, &copy, interruption, amount)?;
        } else if kind.is_symlink() {
            let target = fs::read_link(&source).map_err(|error| failed(&source, error))?;
            std::os::unix::fs::symlink(target, &copy).map_err(|error| failed(&copy, error))?;
        } else if kind.is_file() && amount.files < FILES_MAX {
            amount.bytes += fs::copy(&source, &copy).map_err(|error| failed(&copy, error))?;
            amount.files += 1;
            crate::steps::count_file();
        }
    }
    Ok(())
}

/// Reads every regular file under `root` in full, and returns the file and byte counts. Fails if
/// the demo is interrupted, as by Ctrl-C.
pub fn read_tree(root: &Path, interruption: &Interruption) -> Result<TreeSize, String> {
    let mut amount = TreeSize::default();
    let mut dirs = vec![root.to_owned()];
    let mut bytes = Vec::new();
    while let Some(dir) = dirs.pop() {
        let failed = |error: std::io::Error| format!("{}: {error}", dir.display());
        for entry in fs::read_dir(&dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let kind = entry.file_type().map_err(failed)?;
            interruption.check()?;
            if kind.is_dir() {
                dirs.push(entry.path());
            } else if kind.is_file() {
                bytes.clear();
                File::open(entry.path())
                    .and_then(|mut file| file.read_to_end(&mut bytes))
                    .map_err(failed)?;
                amount.files += 1;
                crate::steps::count_file();
                amount.bytes += bytes.len() as u64;
            }
        }
    }
    Ok(amount)
}

/// Statistics of the latency-measuring writer.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriterStats {
    /// Maximum latency of writing and syncing one record.
    pub max_latency: Duration,
    /// Number of records that failed.
    pub errors: u64,
    /// Number of records written and synced.
    pub records: u64,
}

/// A thread that repeatedly appends to a file and syncs it, measuring the latency.
pub struct LatencyProbe {
    /// Dropping this sender stops the thread.
    stop_sender: Sender<()>,
    thread: JoinHandle<WriterStats>,
}

impl LatencyProbe {
    /// Spawns a thread that appends and syncs records to the file at `path`, created if missing,
    /// and measures their latency.
    pub fn start(path: &Path) -> Result<LatencyProbe, String> {
        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(path)
            .map_err(|error| format!("{}: {error}", path.display()))?;
        let (stop_sender, stopped) = channel();
        let thread = mortar_sys::spawn("writer", move || {
            let mut stats = WriterStats::default();
            while stopped.recv_timeout(WRITE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let began = mortar_sys::now();
                match writeln!(file, "record {}", stats.records).and_then(|()| file.sync_data()) {
                    Ok(()) => stats.records += 1,
                    Err(_) => stats.errors += 1,
                }
                stats.max_latency = stats.max_latency.max(began.elapsed());
            }
            stats
        })
        .map_err(|error| format!("cannot start the writer: {error}"))?;
        Ok(LatencyProbe {
            stop_sender,
            thread,
        })
    }

    /// Stops the writer thread and returns its latency and error statistics.
    pub fn stop(self) -> Result<WriterStats, String> {
        drop(self.stop_sender);
        self.thread
            .join()
            .map_err(|_| "the demo's writer thread panicked".to_owned())
    }
}
