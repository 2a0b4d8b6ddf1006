use std::process::{Child, Command, Stdio};

use super::*;

/// Seconds that the program sleeps: longer than a case takes.
const PROGRAM_S: &str = "60";

/// Copies sleep(1) into `folder` and starts it from there.
fn running(folder: &Path) -> Child {
    let path = folder.join("program");
    fs::copy("/usr/bin/sleep", &path).unwrap();
    let mut command = Command::new(path);
    command.arg(PROGRAM_S).stdin(Stdio::null());
    command.spawn().unwrap()
}

#[test]
fn a_program_that_runs_is_neither_written_nor_truncated() {
    let opens = [
        ("for writing", OFlags::WRONLY),
        ("for reading and writing", OFlags::RDWR),
        ("for writing with O_TRUNC", OFlags::WRONLY | OFlags::TRUNC),
        ("for reading with O_TRUNC", OFlags::RDONLY | OFlags::TRUNC),
        ("for reading", OFlags::RDONLY),
    ];
    let mut both = Both::new();
    for (how, flags) in opens {
        both.case(&format!("a running executable is opened {how}"), |folder| {
            let mut program = running(folder);
            let path = folder.join("program");
            let refused = open_with(&path, flags).map(drop);
            let whole = fs::read(&path).unwrap() == fs::read("/usr/bin/sleep").unwrap();
            let runs = program.try_wait().unwrap().is_none();
            program.kill().unwrap();
            program.wait().unwrap();
            let after = open_with(&path, flags).map(drop);
            (refused, whole, runs, after, path.metadata().unwrap().len())
        });
    }
    both.end();
}
