//! Drives an interactive `sqlite3` process line by line.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

/// Sentinel line printed after each response.
const END: &str = "(that is all)";
/// The error that `sqlite3` reports both for a corrupt database and for a read that fails with EIO
/// (`SQLITE_IOERR_CORRUPTFS` becomes `SQLITE_CORRUPT`).
const MALFORMED: &str = "database disk image is malformed";

/// A running `sqlite3` process. It is killed when dropped.
pub struct Sqlite {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    errors: File,
    /// Length of the stderr file before the last query.
    stderr_offset: u64,
    database: PathBuf,
}

impl Sqlite {
    /// Starts `sqlite3` on `database`.
    ///
    /// # Errors
    /// A message if the process cannot be started.
    pub fn start(database: &Path) -> Result<Self, String> {
        let errors = tempfile::tempfile().map_err(|error| error.to_string())?;
        let to_errors = errors.try_clone().map_err(|error| error.to_string())?;
        let mut child = Command::new("sqlite3")
            // The OS error for a file that cannot be opened appears only in SQLite's log.
            .args(["-cmd", ".log stderr"])
            .arg(database)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(to_errors)
            .spawn()
            .map_err(|error| format!("sqlite3: {error}"))?;
        match (child.stdin.take(), child.stdout.take()) {
            (Some(input), Some(output)) => Ok(Sqlite {
                child,
                input,
                output: BufReader::new(output),
                errors,
                stderr_offset: 0,
                database: database.to_owned(),
            }),
            _ => Err("sqlite3 has no pipes".to_owned()),
        }
    }

    /// Executes `sql`, which must print exactly one line, and returns that line. Do not send
    /// further queries after an error.
    ///
    /// # Errors
    /// The error output of `sqlite3`.
    pub fn query(&mut self, sql: &str) -> Result<String, String> {
        let [line] = self.query_lines(sql)?;
        Ok(line)
    }

    /// Executes `sql`, which must print exactly `LINES` lines, and returns them. A failed statement
    /// is detected by missing lines, because the statements after it do not run.
    ///
    /// # Errors
    /// The error output of `sqlite3`.
    pub fn query_lines<const LINES: usize>(
        &mut self,
        sql: &str,
    ) -> Result<[String; LINES], String> {
        self.stderr_offset = self.errors.metadata().map_or(0, |errors| errors.len());
        match writeln!(self.input, "{sql}\n.print {END}").and_then(|()| self.lines()) {
            Ok(lines) => lines.try_into().map_err(|_| self.error_message()),
            Err(error) => Err(format!("{} ({error})", self.error_message())),
        }
    }

    /// Reads output lines up to the sentinel or EOF.
    fn lines(&mut self) -> io::Result<Vec<String>> {
        let mut lines = Vec::new();
        loop {
            let mut line = String::new();
            if self.output.read_line(&mut line)? == 0 || line.trim() == END {
                return Ok(lines);
            }
            lines.push(line.trim().to_owned());
        }
    }

    fn error_message(&mut self) -> String {
        let mut stderr = String::new();
        let read = self
            .errors
            .seek(SeekFrom::Start(self.stderr_offset))
            .and_then(|_| self.errors.read_to_string(&mut stderr));
        let stderr = match read {
            Ok(_) if !stderr.trim().is_empty() => stderr.trim(),
            _ => "ended without a word",
        };
        match self.database_fd_error() {
            Some(error) if stderr.contains(MALFORMED) => {
                format!("sqlite3: {stderr}; its descriptor of the database answers {error}")
            }
            _ => format!("sqlite3: {stderr}"),
        }
    }

    /// Calls fsync on a duplicate of the child's database descriptor, and returns the error if
    /// there is one. An error shows that the descriptor is no longer usable.
    fn database_fd_error(&self) -> Option<io::Error> {
        let fd_dir = format!("/proc/{}/fd", self.child.id());
        let entries = fs::read_dir(fd_dir).ok()?.flatten();
        let mut of_database = entries.filter_map(|entry| {
            let target = fs::read_link(entry.path()).ok()?;
            let number = entry.file_name().to_str()?.parse().ok()?;
            (target == self.database).then_some(number)
        });
        let pid = Pid::from_child(&self.child);
        let process = pidfd_open(pid, PidfdFlags::empty()).ok()?;
        of_database.find_map(|number| {
            let child_fd = pidfd_getfd(&process, number, PidfdGetfdFlags::empty()).ok()?;
            File::from(child_fd).sync_all().err()
        })
    }
}

impl Drop for Sqlite {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
