use std::process::{Child, Command, Stdio};

use super::*;

/// Longer than a case takes.
const PROGRAM_S: &str = "60";

/// A program in the folder, while it runs.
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
        ("to write", OFlags::WRONLY),
        ("to read and write", OFlags::RDWR),
        ("to write, truncated", OFlags::WRONLY | OFlags::TRUNC),
        ("to read, truncated", OFlags::RDONLY | OFlags::TRUNC),
        ("to read", OFlags::RDONLY),
    ];
    let mut both = Both::new();
    for (how, flags) in opens {
        both.case(&format!("opened {how} while it runs"), |folder| {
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
