//! The benchmark workloads and the scratch directory they run in.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{Advice, fadvise};

/// Payload of one small file or one append.
const SMALL_PAYLOAD: [u8; 4096] = [7; 4096];
/// Size of each sequential read or write.
const CHUNK_BYTES: usize = 1 << 20;
/// Limits on the files and bytes that one workload creates, so that a fast disk does not fill up.
const FILES_MAX: usize = 200_000;
const STREAM_BYTES_MAX: u64 = 4 << 30;

/// A benchmark workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Workload {
    Create,
    Stat,
    Read,
    Overwrite,
    Rename,
    Remove,
    CreateDirectories,
    RemoveDirectories,
    AppendAndSync,
    WriteStream,
    ReadStream,
}

/// All workloads in execution order. Later ones use the files that earlier ones leave.
pub const WORKLOADS: [Workload; 11] = [
    Workload::Create,
    Workload::Stat,
    Workload::Read,
    Workload::Overwrite,
    Workload::Rename,
    Workload::Remove,
    Workload::CreateDirectories,
    Workload::RemoveDirectories,
    Workload::AppendAndSync,
    Workload::WriteStream,
    Workload::ReadStream,
];

impl Workload {
    pub fn name(self) -> &'static str {
        match self {
            Workload::Create => "make files of 4 KiB",
            Workload::Stat => "look at them",
            Workload::Read => "read them",
            Workload::Overwrite => "overwrite them",
            Workload::Rename => "rename them",
            Workload::Remove => "remove them",
            Workload::CreateDirectories => "make directories",
            Workload::RemoveDirectories => "remove directories",
            Workload::AppendAndSync => "append 4 KiB and fsync",
            Workload::WriteStream => "write one file, and fsync",
            Workload::ReadStream => "read it",
        }
    }

    /// Returns whether the workload is sequential I/O, measured in bytes instead of operations per
    /// second.
    pub fn is_stream(self) -> bool {
        matches!(self, Workload::WriteStream | Workload::ReadStream)
    }
}

/// A scratch directory for the benchmark, removed on drop.
pub struct Bench {
    parent: PathBuf,
    scratch_dir: PathBuf,
}

impl Drop for Bench {
    fn drop(&mut self) {
        // If removal fails, the directory's name identifies it as a benchmark leftover.
        let _ = fs::remove_dir_all(&self.scratch_dir);
    }
}

impl Bench {
    pub fn create(parent: &Path, number: usize) -> Result<Self, String> {
        let scratch_dir = parent.join(format!(".mortar-bench-{}-{number}", std::process::id()));
        let why = |error| {
            format!(
                "cannot create a scratch directory in {}: {error}",
                parent.display()
            )
        };
        fs::create_dir(&scratch_dir).map_err(why)?;
        Ok(Bench {
            parent: parent.to_owned(),
            scratch_dir,
        })
    }

    /// Returns the directory being benchmarked, which is the parent of the scratch directory.
    pub fn parent_dir(&self) -> &Path {
        &self.parent
    }

    /// Runs one workload for about `time`, and returns its rate per second: bytes for sequential
    /// I/O, otherwise operations. The run ends early at a file count or size limit, or when no
    /// files are left. Rename and remove workloads ignore `time` and process all files.
    pub fn measure(&self, kind: Workload, time: Duration) -> Result<f64, String> {
        let began = mortar_sys::now();
        let count = self.run_workload(kind, began + time);
        let count = count.map_err(|error| {
            format!(
                "workload '{}' failed in {}: {error}",
                kind.name(),
                self.parent.display()
            )
        })?;
        Ok(count as f64 / began.elapsed().as_secs_f64())
    }

    fn run_workload(&self, kind: Workload, until: Instant) -> io::Result<u64> {
        let (file, renamed) = (|at| self.file("file", at), |at| self.file("renamed", at));
        match kind {
            Workload::Create => repeat_until(until, |at| {
                if at >= FILES_MAX {
                    return Ok(false);
                }
                fs::write(file(at), SMALL_PAYLOAD).map(|()| true)
            }),
            Workload::Stat => repeat_until(until, |at| exists(fs::metadata(file(at)))),
            Workload::Read => repeat_until(until, |at| exists(fs::read(file(at)))),
            Workload::Overwrite => repeat_until(until, |at| {
                let opened = OpenOptions::new().write(true).open(file(at));
                exists(opened.and_then(|mut file| file.write_all(&SMALL_PAYLOAD)))
            }),
            // No time limit: the next workload expects every file to be renamed.
            Workload::Rename => repeat_until(distant_deadline(), |at| {
                exists(fs::rename(file(at), renamed(at)))
            }),
            Workload::Remove => repeat_until(distant_deadline(), |at| {
                exists(fs::remove_file(renamed(at)))
            }),
            Workload::CreateDirectories => repeat_until(until, |at| {
                if at >= FILES_MAX {
                    return Ok(false);
                }
                fs::create_dir(file(at)).map(|()| true)
            }),
            Workload::RemoveDirectories => {
                repeat_until(distant_deadline(), |at| exists(fs::remove_dir(file(at))))
            }
            Workload::AppendAndSync => {
                let log = self.scratch_dir.join("log");
                let mut log = OpenOptions::new().create(true).append(true).open(log)?;
                repeat_until(until, |_| {
                    log.write_all(&SMALL_PAYLOAD)?;
                    log.sync_data().map(|()| true)
                })
            }
            Workload::WriteStream => {
                let mut stream = File::create(self.stream())?;
                let chunk = vec![7; CHUNK_BYTES];
                let max_chunks = (STREAM_BYTES_MAX / CHUNK_BYTES as u64) as usize;
                let chunks = repeat_until(until, |at| {
                    stream.write_all(&chunk).map(|()| at + 1 < max_chunks)
                })?;
                stream.sync_all()?;
                Ok(chunks * CHUNK_BYTES as u64)
            }
            Workload::ReadStream => {
                let mut stream = File::open(self.stream())?;
                // Drop the local page cache so that the reads reach the storage.
                fadvise(&stream, 0, None, Advice::DontNeed)?;
                let (mut chunk, mut bytes) = (vec![0; CHUNK_BYTES], 0);
                repeat_until(until, |_| {
                    let read = stream.read(&mut chunk)?;
                    bytes += read as u64;
                    Ok(read > 0)
                })?;
                Ok(bytes)
            }
        }
    }

    fn file(&self, name: &str, at: usize) -> PathBuf {
        self.scratch_dir.join(format!("{name}{at}"))
    }

    fn stream(&self) -> PathBuf {
        self.scratch_dir.join("stream")
    }
}

/// Calls `work` with increasing indexes, at least once, until it returns `false` or the deadline
/// `until` passes. Returns the number of calls that returned `true`.
fn repeat_until(
    until: Instant,
    mut work: impl FnMut(usize) -> io::Result<bool>,
) -> io::Result<u64> {
    let mut done = 0;
    while (done == 0 || mortar_sys::now() < until) && work(done)? {
        done += 1;
    }
    Ok(done as u64)
}

/// Returns a deadline one hour ahead, for workloads that must run to completion.
fn distant_deadline() -> Instant {
    mortar_sys::now() + Duration::from_secs(3600)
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
