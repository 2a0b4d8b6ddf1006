//! `mortar migrate`: brings the files of another file system into a volume, with rsync, while programs use them.

mod source;

use std::fs;
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use mortar_common::labels::HOST_LABELS;
use rustix::io::Errno;
use serde_json::json;

use super::bench::volume_of;
use super::claims::dies_with_this_process;
use super::{Failure, Report, tell};
use source::{INTERNAL, Source, check_in_place, xattr};

/// A pass that was this short is the last before the programs are stopped.
const SHORT: Duration = Duration::from_secs(30);
/// Passes at most: programs that change more than is copied never let one be short.
const PASSES_MAX: u32 = 10;
/// On the new folder: which folder it is a copy of. Nothing else is ever removed in there.
const MARK: &str = "user.mortar.migrated-from";
/// Beside it: the file system that held the source.
const FILE_SYSTEM_MARK: &str = "user.mortar.migrated-from-fs";
/// Everything of each file: links, ACLs, extended attributes, holes, owners by number.
const RSYNC: [&str; 4] = ["-aHAXS", "--numeric-ids", "--delete", "--one-file-system"];
/// Extended attributes that are not copied: the marks, ACLs in their raw form, and the metadata of
/// a GlusterFS brick.
const NOT_COPIED: [&str; 7] = [
    "user.mortar.*",
    "system.*",
    "trusted.gfid",
    "trusted.gfid2path.*",
    "trusted.pgfid.*",
    "trusted.afr.*",
    "trusted.glusterfs.*",
];
/// rsync's words for: some files could not be copied, …
const PARTLY: i32 = 23;
/// … and for: some files went while they were copied.
const VANISHED: i32 = 24;

/// Runs `migrate FROM TO [--last]`.
pub fn run(from: &Path, to: &Path, last: bool, quiet: bool) -> Result<Report, Failure> {
    let from = folder(from)?;
    let to = folder(to)?;
    if from.starts_with(&to) || to.starts_with(&from) {
        return Err(failed("one folder lies in the other"));
    }
    if volume_of(&to).is_none() {
        return Err(failed(format!(
            "{} lies in no mounted Mortar volume",
            to.display()
        )));
    }
    let directory = fs::File::open(&to).map_err(failed)?;
    if directory.try_lock().is_err() {
        return Err(failed("another 'mortar migrate' copies into this folder"));
    }
    let source = Source::open(from)?;
    let submounts = source.submounts()?;
    mark(&source, &to)?;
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
            ". NOT copied are the other file systems at {}: migrate each of them after the last pass",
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
    /// The open target. Its flock keeps a second migration out.
    directory: fs::File,
    quiet: bool,
}

fn failed(why: impl std::fmt::Display) -> Failure {
    Failure(format!("migrate: failed: {why}"))
}

fn folder(path: &Path) -> Result<PathBuf, Failure> {
    let found = path.canonicalize();
    let found = found.map_err(|error| failed(format!("{}: {error}", path.display())))?;
    match found.is_dir() {
        true => Ok(found),
        false => Err(failed(format!("{} is no folder", path.display()))),
    }
}

/// Makes sure that the new folder is empty, or was begun as a copy of this very one.
fn mark(source: &Source, to: &Path) -> Result<(), Failure> {
    let wrong = |error: io::Error| failed(format!("{}: {error}", to.display()));
    let read = |name| match xattr(to, name) {
        Err(Errno::NODATA) => Ok(None),
        other => other.map(Some).map_err(|error| wrong(error.into())),
    };
    let (path, file_system) = (source.path.as_os_str().as_bytes(), source.file_system());
    if fs::read_dir(to).map_err(wrong)?.next().is_some() {
        let refusal = match (read(MARK)?, read(FILE_SYSTEM_MARK)?) {
            (None, _) => Some("has files already, and they would be removed: name".to_owned()),
            (Some(other), _) if other != path => Some(format!(
                "is a copy of {}: name",
                String::from_utf8_lossy(&other)
            )),
            (_, Some(other)) if other != file_system.as_bytes() => Some(format!(
                "is a copy from {}, but the source is on {file_system} now: mount the old volume \
                 again, or name",
                String::from_utf8_lossy(&other)
            )),
            (Some(_), _) => None,
        };
        if let Some(why) = refusal {
            return Err(failed(format!("{} {why} an empty folder", to.display())));
        }
    }
    for (name, value) in [(FILE_SYSTEM_MARK, file_system.as_bytes()), (MARK, path)] {
        if read(name)?.as_deref() != Some(value) {
            rustix::fs::setxattr(to, name, value, rustix::fs::XattrFlags::empty())
                .map_err(|error| wrong(error.into()))?;
        }
    }
    Ok(())
}

fn start_failed(error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::NotFound => failed("it needs rsync: 'apt install rsync'"),
        _ => failed(format!("cannot run rsync: {error}")),
    }
}

/// How changed files are found.
#[derive(Clone, Copy, PartialEq, Eq)]
enum How {
    BySizeAndTime,
    ByContent,
}

impl Migration {
    /// Copies until a pass is short. Returns the number of passes, and the report.
    fn catch_up(&self) -> Result<(u32, String), Failure> {
        let mut passes = 0;
        let (why, took) = loop {
            passes += 1;
            tell(&format!("pass {passes}: copying what is new or changed"));
            let began = Instant::now();
            self.pass(How::BySizeAndTime)?;
            let took = began.elapsed();
            if passes > 1 && took <= SHORT || took <= SHORT / 10 {
                break ("the last pass was short", took);
            } else if passes == PASSES_MAX {
                break ("programs change much", took);
            }
        };
        let text = format!(
            "migrate: success: all is copied, in {passes} passes ({why}: {} s). Now stop the programs that write, and \
             repeat this command with --last",
            took.as_secs()
        );
        Ok((passes, text))
    }

    /// Copies the rest, and compares the content.
    fn finish(&self) -> Result<String, Failure> {
        self.pass(How::BySizeAndTime)?;
        if !self.differences()?.is_empty() {
            // Files of the same size and time, or changed until a moment ago.
            self.pass(How::ByContent)?;
        }
        let differ = self.differences()?;
        if let Some(first) = differ.first() {
            return Err(failed(format!(
                "{} files or folders changed meanwhile, as {first}: a program still writes. Stop it, and repeat this",
                differ.len()
            )));
        }
        self.check_mounted()?;
        // Programs use the copy from now on. A later pass would delete their work.
        for name in [MARK, FILE_SYSTEM_MARK] {
            if let Err(error) = rustix::fs::removexattr(&self.to, name) {
                tell(&format!("the attribute {name} stays on the copy: {error}"));
            }
        }
        Ok(format!(
            "migrate: success: {} has all that is in {}, byte for byte",
            self.to.display(),
            self.source.path.display()
        ))
    }

    fn check_mounted(&self) -> Result<(), Failure> {
        self.source.check_present()?;
        check_in_place(&self.directory, &self.to)
    }

    fn rsync(&self) -> Result<Command, Failure> {
        self.check_mounted()?;
        let mut rsync = Command::new("rsync");
        rsync.args(RSYNC);
        rsync.args(INTERNAL.map(|name| format!("--exclude=/{name}")));
        let xattrs = NOT_COPIED.iter().chain(&HOST_LABELS);
        rsync.args(xattrs.map(|name| format!("--filter=-x {name}")));
        // A trailing slash names the content of a directory.
        rsync.arg(self.source.path.join("")).arg(self.to.join(""));
        // Else it would go on, and remove files, after this process was killed.
        dies_with_this_process(&mut rsync);
        Ok(rsync)
    }

    fn pass(&self, how: How) -> Result<(), Failure> {
        let run = || {
            let mut rsync = self.rsync()?;
            if how == How::ByContent {
                rsync.arg("--checksum");
            }
            if self.quiet || !io::stdout().is_terminal() {
                rsync.stdout(Stdio::null());
            } else {
                rsync.args(["--info=progress2", "--no-inc-recursive", "--human-readable"]);
            }
            rsync.status().map_err(|error| start_failed(&error))
        };
        let mut status = run()?;
        if status.code() == Some(PARTLY) {
            tell("some files could not be copied, perhaps because they changed: trying once more");
            status = run()?;
        }
        match status.code() {
            Some(0 | VANISHED) => Ok(()),
            _ => Err(failed(format!(
                "rsync ended with {status}: see its words above; what is copied stays, and the next try goes on from there"
            ))),
        }
    }

    /// What is still different, content included.
    fn differences(&self) -> Result<Vec<String>, Failure> {
        tell("comparing the content of all files");
        let mut rsync = self.rsync()?;
        rsync.args(["--dry-run", "--checksum", "--itemize-changes"]);
        let output = rsync.output().map_err(|error| start_failed(&error))?;
        if !output.status.success() {
            let words = String::from_utf8_lossy(&output.stderr);
            return Err(failed(format!(
                "the folders could not be compared: {words}"
            )));
        }
        let differ = String::from_utf8_lossy(&output.stdout);
        let differ = differ.lines().filter(|line| !line.is_empty());
        Ok(differ.map(str::to_owned).collect())
    }
}
