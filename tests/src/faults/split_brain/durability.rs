//! Checks that all synced data is in the volume or in a listed conflict.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::HOSTS;
use super::host_mount::HostMount;
use super::workload::Synced;
use crate::cluster::{Cluster, VOLUME, brick_differences, wait_until};

/// Maximum number of lost items to list in a failure.
const SHOWN_MAX: usize = 8;
/// Timeout for the bricks to become identical. A replica writes timestamps back after one idle
/// second.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Checks that every synced item is visible from each mount and that the two bricks are identical.
/// Returns the number of items found only in a conflict.
///
/// # Errors
/// Returns the lost items, or the differences between the replicas.
pub fn check_durability(
    cluster: &Cluster,
    seats: &[Arc<HostMount>],
    synced: &[Synced],
) -> Result<u64, String> {
    let mut in_conflict = 0;
    for seat in seats {
        let found = VolumeView::new(cluster, seat)?;
        let mut lost = Vec::new();
        in_conflict = 0;
        let mut see = |what: String, place: Location| match place {
            Location::Volume => {}
            Location::Conflict => in_conflict += 1,
            Location::Nowhere(why) => lost.push(format!("{what}: {why}")),
        };
        for host in synced {
            for (path, text) in &host.files {
                see(path.clone(), found.locate(path, &|content| content == text));
            }
            for (path, line) in &host.lines {
                // After a power cut, an unsynced preceding line may read as zeros, as on any ext4:
                // the new size reached the journal, but the end of the block did not reach the
                // disk.
                let has = |content: &str| {
                    content
                        .lines()
                        .any(|it| it.trim_start_matches('\0') == line)
                };
                see(format!("line '{line}' of {path}"), found.locate(path, &has));
            }
            if let Some((path, number)) = &host.document {
                let newer = |content: &str| {
                    let version = content
                        .rsplit(' ')
                        .next()
                        .and_then(|last| last.parse().ok());
                    version.is_some_and(|version: u64| version >= *number)
                };
                see(
                    format!("version {number} of {path}"),
                    found.locate(path, &newer),
                );
            }
        }
        if !lost.is_empty() {
            let shown = lost.iter().take(SHOWN_MAX).cloned().collect::<Vec<_>>();
            return Err(format!(
                "{} synced items are neither in the volume as seen from {} nor in a listed \
                 conflict:\n- {}\n{}",
                lost.len(),
                seat.host(),
                shown.join("\n- "),
                found.listed
            ));
        }
    }
    let bricks = HOSTS.map(|host| cluster.host(host).brick("disk/brick"));
    let mut differences = Vec::new();
    let start = Instant::now();
    while start.elapsed() < CONVERGE_TIMEOUT {
        differences = brick_differences(&bricks[0], &bricks[1]);
        if differences.is_empty() {
            return Ok(in_conflict);
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Err(format!("the replicas differ:\n{}", differences.join("\n")))
}

enum Location {
    Volume,
    Conflict,
    Nowhere(String),
}

/// The volume and its conflicts as seen through one mount.
struct VolumeView {
    root: PathBuf,
    /// Path of the local brick. It holds the surviving version even while reads return EIO.
    brick: PathBuf,
    /// Output of `heal info split-brain`.
    listed: String,
    /// Contents of all conflict versions that are listed or lie in a listed directory.
    versions: Vec<String>,
}

impl VolumeView {
    fn new(cluster: &Cluster, seat: &HostMount) -> Result<Self, String> {
        let mut root = None;
        wait_until(CONVERGE_TIMEOUT, "a mount", || {
            root = seat.root();
            root.is_some()
        });
        let root = root.unwrap_or_default();
        let command = format!("volume heal {VOLUME} info split-brain");
        let listed = cluster.mortar(seat.host(), &command).combined_output();
        let mut versions = Vec::new();
        let directory = root.join(".split-brain");
        let entries = match fs::read_dir(&directory) {
            Ok(entries) => entries.collect::<io::Result<Vec<_>>>(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        };
        for entry in entries.map_err(|error| format!("{}: {error}", directory.display()))? {
            let name = entry.file_name().to_string_lossy().into_owned();
            if listed.contains(&name) {
                read_files_recursively(&entry.path(), &mut versions);
            }
        }
        Ok(VolumeView {
            root,
            brick: cluster.host(seat.host()).brick("disk/brick"),
            listed,
            versions,
        })
    }

    /// Finds where a synced item of the file `path` is now. `is_in` tests whether a file's content
    /// includes the item.
    fn locate(&self, path: &str, is_in: &dyn Fn(&str) -> bool) -> Location {
        let content = fs::read_to_string(self.root.join(path));
        let why = match content {
            Ok(content) if is_in(&content) => return Location::Volume,
            Ok(content) => format!("the file contains {content:?}"),
            Err(error) if error.raw_os_error() == Some(libc::EIO) => {
                // The conflict list names the target of a symlink, not the link.
                let file = fs::canonicalize(self.brick.join(path)).unwrap_or_default();
                let listed = file.strip_prefix(&self.brick).ok().and_then(Path::to_str);
                let is_listed = listed.is_some_and(|path| self.listed.contains(path));
                let kept = fs::read_to_string(&file);
                if is_listed && kept.is_ok_and(|content| is_in(&content)) {
                    return Location::Conflict;
                }
                error.to_string()
            }
            Err(error) => error.to_string(),
        };
        if self.versions.iter().any(|content| is_in(content)) {
            return Location::Conflict;
        }
        Location::Nowhere(why)
    }
}

fn read_files_recursively(path: &Path, texts: &mut Vec<String>) {
    if let Ok(text) = fs::read_to_string(path) {
        texts.push(text);
    }
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        read_files_recursively(&entry.path(), texts);
    }
}
