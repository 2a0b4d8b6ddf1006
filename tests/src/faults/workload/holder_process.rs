//! A child process that holds a lock and writes on request. A lost lock fences a whole process, so a
//! holder cannot be a thread of the test.
//!
//! The child is the test binary itself, started with [`FLAG`]. Requests and replies are single lines.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitCode, Stdio};

use rustix::fs::{FlockOperation, fcntl_lock, flock};

use super::encode_token;
use crate::faults::history::{Access, Lock, Token};

/// The argument that makes the test binary run [`main`].
pub(crate) const FLAG: &str = "--hold-locks";
pub(super) const RECORD_BYTES: usize = 32;
/// The files in a guard's directory, besides the private file of each client.
pub(super) const LOCKED: &str = "locked";
pub(super) const SECOND: &str = "second";

/// The parent's handle of the process, which exits when this is dropped.
pub(super) struct HolderProcess {
    child: Child,
    replies: BufReader<ChildStdout>,
}

impl HolderProcess {
    pub fn start() -> Self {
        let mut command = Command::new("/proc/self/exe");
        command
            .arg(FLAG)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn().expect("start a lock holder");
        let replies = BufReader::new(child.stdout.take().expect("stdout is piped"));
        HolderProcess { child, replies }
    }

    /// Opens the file `private` and the guard's files beside it, and waits for the lock. Returns the
    /// number of records that it then reads from the locked file.
    pub fn acquire(&mut self, lock: Lock, private: &Path) -> Result<u64, String> {
        self.request(&format!("{lock:?} {}", private.display()))
    }

    pub fn write(&mut self, access: Access, record: Token) -> Result<(), String> {
        self.request(&format!("{access:?} {}", record.0)).map(drop)
    }

    /// Closes all files, which releases the lock.
    pub fn release(&mut self) {
        self.request("Release all")
            .expect("the lock holder has died");
    }

    fn request(&mut self, line: &str) -> Result<u64, String> {
        let mut reply = String::new();
        let requests = self.child.stdin.as_mut().expect("stdin is piped");
        requests
            .write_all(format!("{line}\n").as_bytes())
            .and_then(|()| self.replies.read_line(&mut reply))
            .expect("the lock holder has died");
        reply.trim().parse().map_err(|_| reply.trim().to_owned())
    }
}

impl Drop for HolderProcess {
    fn drop(&mut self) {
        // This closes its stdin first.
        let _ = self.child.wait();
    }
}

/// The files that the child has open while it holds a lock.
struct OpenFiles {
    locked: File,
    second: File,
    second_path: PathBuf,
    private: File,
}

/// Serves requests until stdin is closed. A reply is a number, or else an error message.
pub(crate) fn main() -> ExitCode {
    let mut open = None;
    for line in io::stdin().lines().map_while(Result::ok) {
        match serve(&line, &mut open) {
            Ok(number) => println!("{number}"),
            Err(error) => println!("{error}"),
        }
    }
    ExitCode::SUCCESS
}

fn serve(line: &str, open: &mut Option<OpenFiles>) -> io::Result<usize> {
    let invalid = || io::Error::other(format!("invalid request: {line}"));
    let (verb, argument) = line.split_once(' ').ok_or_else(invalid)?;
    if verb == "Release" {
        *open = None;
        return Ok(0);
    }
    let Some(files) = open else {
        let files = open.insert(OpenFiles::open(Path::new(argument))?);
        match verb {
            "Flock" => flock(&files.locked, FlockOperation::LockExclusive)?,
            "Fcntl" => fcntl_lock(&files.locked, FlockOperation::LockExclusive)?,
            _ => return Err(invalid()),
        }
        return Ok(files.locked.read_to_end(&mut Vec::new())? / RECORD_BYTES);
    };
    let record = encode_token(
        Token(argument.parse().map_err(|_| invalid())?),
        RECORD_BYTES,
    );
    match verb {
        "Locked" => files.locked.write_all(&record)?,
        "SecondOpen" => files.second.write_all(&record)?,
        "SecondByPath" => open_to_append(&files.second_path)?.write_all(&record)?,
        "Private" => {
            files.private.write_all_at(&record, 0)?;
            files.private.sync_data()?;
        }
        _ => return Err(invalid()),
    }
    Ok(0)
}

impl OpenFiles {
    fn open(private: &Path) -> io::Result<Self> {
        let second_path = private.with_file_name(SECOND);
        Ok(OpenFiles {
            locked: open_to_append(&private.with_file_name(LOCKED))?,
            second: open_to_append(&second_path)?,
            second_path,
            private: File::options().write(true).open(private)?,
        })
    }
}

fn open_to_append(path: &Path) -> io::Result<File> {
    File::options().read(true).append(true).open(path)
}
