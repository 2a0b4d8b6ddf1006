//! `mortar migrate`: copies another file system into a volume with rsync, while applications keep
//! using the source.

mod source;

use std::fs;
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use mortar_common::labels::HOST_LABELS;
use rustix::io::Errno;
use serde_json::json;

use super::bench::volume_of;
use super::service_locks::kill_on_parent_exit;
use super::{Failure, Report, print_status};
use source::{GLUSTER_INTERNAL_DIRS, Source, check_same_directory, xattr};

/// A pass that finishes within this time is the last one before the applications are stopped.
const SHORT_PASS: Duration = Duration::from_secs(30);
/// Maximum number of passes. If applications write faster than rsync copies, no pass is ever short.
const PASSES_MAX: u32 = 10;
/// Xattr on the destination that records the source path. Files are deleted only in a destination
/// marked as a copy of that source.
const SOURCE_PATH_XATTR: &str = "user.mortar.migrated-from";
/// Xattr on the destination that identifies the source's file system.
const SOURCE_FS_XATTR: &str = "user.mortar.migrated-from-fs";
/// rsync flags that preserve everything: links, ACLs, xattrs, holes, numeric owners and nanoseconds.
const RSYNC_FLAGS: [&str; 5] = [
    "--modify-window=-1",
    "-aHAXS",
    "--numeric-ids",
    "--delete",
    "--one-file-system",
];
/// Xattrs that are not copied: the migration markers, raw ACLs, and GlusterFS brick metadata.
const EXCLUDED_XATTRS: [&str; 7] = [
    "user.mortar.*",
    "system.*",
    "trusted.gfid",
    "trusted.gfid2path.*",
    "trusted.pgfid.*",
    "trusted.afr.*",
    "trusted.glusterfs.*",
];
/// rsync exit status: some files could not be transferred.
const RSYNC_PARTIAL: i32 = 23;
/// rsync exit status: some source files vanished during the transfer.
const RSYNC_VANISHED: i32 = 24;

/// Runs `mortar migrate`: mirrors the directory `from` into `to` on a Mortar volume with rsync,
/// deleting files that `from` lacks. `to` must be empty or an earlier copy of `from`. Nested file
/// systems are reported but not copied. `last` selects the final pass, which also verifies the
/// copy; `quiet` hides rsync's progress.
pub fn run(from: &Path, to: &Path, last: bool, quiet: bool) -> Result<Report, Failure> {
    let from = canonical_dir(from)?;
    let to = canonical_dir(to)?;
    if from.starts_with(&to) || to.starts_with(&from) {
        return Err(failed(
            "the source and the destination overlap: one directory contains the other",
        ));
    }
    if volume_of(&to).is_none() {
        return Err(failed(format!(
            "{} is not in a mounted Mortar volume",
            to.display()
        )));
    }
    let directory = fs::File::open(&to).map_err(failed)?;
    if directory.try_lock().is_err() {
        return Err(failed(
            "the destination directory cannot be locked: probably another 'mortar migrate' is \
             already copying into this directory",
        ));
    }
    let source = Source::open(from)?;
    let submounts = source.submounts()?;
    mark_destination(&source, &to)?;
    let migration = Migration {
        source,
        to,
        directory,
        quiet,
    };
    let (mut text, mut json) = match last {
        true => (migration.finish()?, json!({})),
        false => {
            let (passes, text) = migration.catch_up()?;
            (text, json!({ "passes": passes }))
        }
    };
    let submounts: Vec<_> = submounts.iter().map(|it| it.to_string_lossy()).collect();
    if !submounts.is_empty() {
        text += &format!(
            ". Nested file systems were NOT copied: {}. Migrate each of them separately after \
             the final pass (--last)",
            submounts.join(", ")
        );
    }
    json["message"] = json!(text);
    json["not_copied"] = json!(submounts);
    Ok(Report::new(text, json))
}

struct Migration {
    source: Source,
    to: PathBuf,
    /// The open destination. Its flock excludes a concurrent migration.
    directory: fs::File,
    quiet: bool,
}

fn failed(why: impl std::fmt::Display) -> Failure {
    Failure(format!("migrate: failed: {why}"))
}

fn canonical_dir(path: &Path) -> Result<PathBuf, Failure> {
    let found = path.canonicalize();
    let found = found.map_err(|error| failed(format!("{}: {error}", path.display())))?;
    match found.is_dir() {
        true => Ok(found),
        false => Err(failed(format!("{} is not a directory", path.display()))),
    }
}

/// Verifies that the destination `to` is empty or an earlier copy of the same `source`, then
/// records the source's path and file system in xattrs on it.
fn mark_destination(source: &Source, to: &Path) -> Result<(), Failure> {
    let wrong = |error: io::Error| failed(format!("{}: {error}", to.display()));
    let read = |name| match xattr(to, name) {
        Err(Errno::NODATA) => Ok(None),
        other => other.map(Some).map_err(|error| wrong(error.into())),
    };
    let (path, file_system) = (source.path.as_os_str().as_bytes(), source.file_system());
    if fs::read_dir(to).map_err(wrong)?.next().is_some() {
        let refusal = match (read(SOURCE_PATH_XATTR)?, read(SOURCE_FS_XATTR)?) {
            (None, _) => Some(
                "is not empty, and its files would be deleted: specify an empty directory"
                    .to_owned(),
            ),
            (Some(other), _) if other != path => Some(format!(
                "is a copy of {}, which is a different source: specify an empty directory",
                String::from_utf8_lossy(&other)
            )),
            (_, Some(other)) if other != file_system.as_bytes() => Some(format!(
                "is a copy from {}, but the source is now on {file_system}: mount the old volume \
                 again, or specify an empty directory",
                String::from_utf8_lossy(&other)
            )),
            (Some(_), _) => None,
        };
        if let Some(why) = refusal {
            return Err(failed(format!("{} {why}", to.display())));
        }
    }
    for (name, value) in [
        (SOURCE_FS_XATTR, file_system.as_bytes()),
        (SOURCE_PATH_XATTR, path),
    ] {
        if read(name)?.as_deref() != Some(value) {
            rustix::fs::setxattr(to, name, value, rustix::fs::XattrFlags::empty())
                .map_err(|error| wrong(error.into()))?;
        }
    }
    Ok(())
}

fn rsync_spawn_error(error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::NotFound => failed("rsync is not installed: run 'apt install rsync'"),
        _ => failed(format!("cannot run rsync: {error}")),
    }
}

/// How rsync detects changed files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChangeDetection {
    BySizeAndTime,
    ByContent,
}

impl Migration {
    /// Repeats rsync passes until one finishes quickly or `PASSES_MAX` is reached. Returns the
    /// number of passes and the success message.
    fn catch_up(&self) -> Result<(u32, String), Failure> {
        let mut passes = 0;
        let (why, took) = loop {
            passes += 1;
            print_status(&format!("pass {passes}: copying new and changed files"));
            let began = mortar_sys::now();
            self.pass(ChangeDetection::BySizeAndTime)?;
            let took = began.elapsed();
            if passes > 1 && took <= SHORT_PASS || took <= SHORT_PASS / 10 {
                break ("the last pass was short", took);
            } else if passes == PASSES_MAX {
                break ("the source keeps changing; duration of the last pass", took);
            }
        };
        let text = format!(
            "migrate: success: all files copied by pass {passes} ({why}: {} s). Now stop the \
             applications that write to the source, and repeat this command with --last",
            took.as_secs()
        );
        Ok((passes, text))
    }

    /// Runs the final rsync pass and verifies by checksum that source and destination are
    /// identical. If they differ, copies once more by checksum, and fails if they still differ.
    /// Then removes the xattrs that mark the destination as a migration target, and returns the
    /// success message.
    fn finish(&self) -> Result<String, Failure> {
        self.pass(ChangeDetection::BySizeAndTime)?;
        let mut differ = self.differences()?;
        if !differ.is_empty() {
            // Some files differ despite equal size and mtime, or were changed a moment ago.
            self.pass(ChangeDetection::ByContent)?;
            differ = self.differences()?;
        }
        if let Some(first) = differ.first() {
            return Err(failed(format!(
                "{} files or directories changed during the last pass (for example {first}): an \
                 application is probably still writing. Stop it and repeat the command",
                differ.len()
            )));
        }
        self.check_mounted()?;
        // Applications use the destination from now on. Remove the markers, because a later pass
        // would delete their changes.
        for name in [SOURCE_PATH_XATTR, SOURCE_FS_XATTR] {
            if let Err(error) = rustix::fs::removexattr(&self.to, name) {
                print_status(&format!(
                    "cannot remove the xattr {name}, which marks the destination as a migration \
                     target: {error}. Do not migrate into it again, because that would delete \
                     newer files"
                ));
            }
        }
        Ok(format!(
            "migrate: success: {} matches {}, byte for byte",
            self.to.display(),
            self.source.path.display()
        ))
    }

    fn check_mounted(&self) -> Result<(), Failure> {
        self.source.check_present()?;
        check_same_directory(&self.directory, &self.to)
    }

    fn rsync(&self) -> Result<Command, Failure> {
        self.check_mounted()?;
        let mut rsync = Command::new("rsync");
        rsync.args(RSYNC_FLAGS);
        rsync.args(GLUSTER_INTERNAL_DIRS.map(|name| format!("--exclude=/{name}")));
        let xattrs = EXCLUDED_XATTRS.iter().chain(&HOST_LABELS);
        rsync.args(xattrs.map(|name| format!("--filter=-x {name}")));
        // A trailing slash makes rsync copy the directory's contents.
        rsync.arg(self.source.path.join("")).arg(self.to.join(""));
        // Otherwise rsync would keep running, and deleting files, after this process was killed.
        kill_on_parent_exit(&mut rsync);
        Ok(rsync)
    }

    fn pass(&self, detection: ChangeDetection) -> Result<(), Failure> {
        let run = || {
            let mut rsync = self.rsync()?;
            if detection == ChangeDetection::ByContent {
                rsync.arg("--checksum");
            }
            if self.quiet || !io::stdout().is_terminal() {
                rsync.stdout(Stdio::null());
            } else {
                rsync.args(["--info=progress2", "--no-inc-recursive", "--human-readable"]);
            }
            rsync.status().map_err(|error| rsync_spawn_error(&error))
        };
        let mut status = run()?;
        if status.code() == Some(RSYNC_PARTIAL) {
            print_status(
                "some files could not be copied, possibly because they changed: retrying once",
            );
            status = run()?;
        }
        match status.code() {
            Some(0 | RSYNC_VANISHED) => Ok(()),
            _ => Err(failed(format!(
                "rsync failed with {status}: see its output above; copied files are kept, and \
                 repeating the command resumes the migration"
            ))),
        }
    }

    /// Compares source and destination by checksum in an rsync dry run, and returns one itemized
    /// line per differing entry.
    fn differences(&self) -> Result<Vec<String>, Failure> {
        print_status("comparing the content of all files");
        let mut rsync = self.rsync()?;
        rsync.args(["--dry-run", "--checksum", "--itemize-changes"]);
        let output = rsync.output().map_err(|error| rsync_spawn_error(&error))?;
        if !output.status.success() {
            let words = String::from_utf8_lossy(&output.stderr);
            return Err(failed(format!(
                "cannot compare the source and the destination: {words}"
            )));
        }
        let differ = String::from_utf8_lossy(&output.stdout);
        let differ = differ.lines().filter(|line| !line.is_empty());
        Ok(differ.map(str::to_owned).collect())
    }
}
