//! The benchmark workloads and the scratch directory they run in.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{Advice, fadvise};

/// Payload of one small file or one append.
const SMALL: [u8; 4096] = [7; 4096];
/// Size of each sequential read or write.
const CHUNK_BYTES: usize = 1 << 20;
/// Limits on the files and bytes that one workload creates, so that a fast disk does not fill up.
const FILES_MAX: usize = 200_000;
const STREAM_BYTES_MAX: u64 = 4 << 30;

/// A benchmark workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Create,
    Stat,
    Read,
    Overwrite,
    Rename,
    Remove,
    MakeDirectories,
    RemoveDirectories,
    AppendAndSync,
    WriteStream,
    ReadStream,
}

/// All workloads in execution order. Later ones use the files that earlier ones leave.
pub const KINDS: [Kind; 11] = [
    Kind::Create,
    Kind::Stat,
    Kind::Read,
    Kind::Overwrite,
    Kind::Rename,
    Kind::Remove,
    Kind::MakeDirectories,
    Kind::RemoveDirectories,
    Kind::AppendAndSync,
    Kind::WriteStream,
    Kind::ReadStream,
];

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Kind::Create => "make files of 4 KiB",
            Kind::Stat => "look at them",
            Kind::Read => "read them",
            Kind::Overwrite => "overwrite them",
            Kind::Rename => "rename them",
            Kind::Remove => "remove them",
            Kind::MakeDirectories => "make directories",
            Kind::RemoveDirectories => "remove directories",
            Kind::AppendAndSync => "append 4 KiB and fsync",
            Kind::WriteStream => "write one file, and fsync",
            Kind::ReadStream => "read it",
        }
    }

    /// Returns whether the workload is sequential I/O, measured in bytes instead of operations per
    /// second.
    pub fn is_stream(self) -> bool {
        matches!(self, Kind::WriteStream | Kind::ReadStream)
    }
}

/// A scratch directory for the benchmark, removed on drop.
pub struct Bench {
    of: PathBuf,
    folder: PathBuf,
}

impl Drop for Bench {
    fn drop(&mut self) {
        // If removal fails, the directory's name identifies it as a benchmark leftover.
        let _ = fs::remove_dir_all(&self.folder);
    }
}

impl Bench {
    pub fn begin(of: &Path, number: usize) -> Result<Self, String> {
        let folder = of.join(format!(".mortar-bench-{}-{number}", std::process::id()));
        let why = |error| format!("cannot create a scratch directory in {}: {error}", of.display());
        fs::create_dir(&folder).map_err(why)?;
        Ok(Bench {
            of: of.to_owned(),
            folder,
        })
    }

    /// Returns the directory being benchmarked, which is the parent of the scratch directory.
    pub fn place(&self) -> &Path {
        &self.of
    }

    /// Runs one workload with a time budget of `time`, and returns its rate per second: bytes for
    /// sequential I/O, otherwise operations.
    pub fn measure(&self, kind: Kind, time: Duration) -> Result<f64, String> {
        let began = Instant::now();
        let count = self.work(kind, began + time);
        let count = count
            .map_err(|error| format!("workload '{}' failed in {}: {error}", kind.name(), self.of.display()))?;
        Ok(count as f64 / began.elapsed().as_secs_f64())
    }

    fn work(&self, kind: Kind, until: Instant) -> io::Result<u64> {
        let (file, renamed) = (|at| self.file("file", at), |at| self.file("renamed", at));
        match kind {
            Kind::Create => each(until, |at| {
                if at >= FILES_MAX {
                    return Ok(false);
                }
                fs::write(file(at), SMALL).map(|()| true)
            }),
            Kind::Stat => each(until, |at| exists(fs::metadata(file(at)))),
            Kind::Read => each(until, |at| exists(fs::read(file(at)))),
            Kind::Overwrite => each(until, |at| {
                let opened = OpenOptions::new().write(true).open(file(at));
                exists(opened.and_then(|mut file| file.write_all(&SMALL)))
            }),
            // No time limit: the next workload expects every file to be renamed.
            Kind::Rename => each(far(), |at| exists(fs::rename(file(at), renamed(at)))),
            Kind::Remove => each(far(), |at| exists(fs::remove_file(renamed(at)))),
            Kind::MakeDirectories => each(until, |at| {
                if at >= FILES_MAX {
                    return Ok(false);
                }
                fs::create_dir(file(at)).map(|()| true)
            }),
            Kind::RemoveDirectories => each(far(), |at| exists(fs::remove_dir(file(at)))),
            Kind::AppendAndSync => {
                let log = self.folder.join("log");
                let mut log = OpenOptions::new().create(true).append(true).open(log)?;
                each(until, |_| {
                    log.write_all(&SMALL)?;
                    log.sync_data().map(|()| true)
                })
            }
            Kind::WriteStream => {
                let mut stream = File::create(self.stream())?;
                let chunk = vec![7; CHUNK_BYTES];
                let most = (STREAM_BYTES_MAX / CHUNK_BYTES as u64) as usize;
                let chunks = each(until, |at| stream.write_all(&chunk).map(|()| at + 1 < most))?;
                stream.sync_all()?;
                Ok(chunks * CHUNK_BYTES as u64)
            }
            Kind::ReadStream => {
                let mut stream = File::open(self.stream())?;
                // Drop the local page cache so that the reads reach the storage.
                fadvise(&stream, 0, None, Advice::DontNeed)?;
                let (mut chunk, mut bytes) = (vec![0; CHUNK_BYTES], 0);
                each(until, |_| {
                    let read = stream.read(&mut chunk)?;
                    bytes += read as u64;
                    Ok(read > 0)
                })?;
                Ok(bytes)
            }
        }
    }

    fn file(&self, name: &str, at: usize) -> PathBuf {
        self.folder.join(format!("{name}{at}"))
    }

    fn stream(&self) -> PathBuf {
        self.folder.join("stream")
    }
}

/// Calls `work` with increasing indexes, at least once, until it returns `false` or the deadline
/// `until` passes. Returns the number of calls that returned `true`.
fn each(until: Instant, mut work: impl FnMut(usize) -> io::Result<bool>) -> io::Result<u64> {
    let mut done = 0;
    while (done == 0 || Instant::now() < until) && work(done)? {
        done += 1;
    }
    Ok(done as u64)
}

/// Returns a deadline one hour ahead, for workloads that must run to completion.
fn far() -> Instant {
    Instant::now() + Duration::from_secs(3600)
}

/// Converts the result of a file operation to whether the file existed: `NotFound` becomes `false`.
/// Benchmark files are numbered consecutively, so the first missing one ends a workload.
fn exists<T>(done: io::Result<T>) -> io::Result<bool> {
    match done {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}
