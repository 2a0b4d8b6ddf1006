use std::process::{Child, Command, Stdio};

use super::*;

/// Seconds that the program sleeps: longer than a case takes.
const PROGRAM_S: &str = "60";

/// Copies sleep(1) into `dir` and starts it from there.
fn start_program(dir: &Path) -> Child {
    let path = dir.join("program");
    fs::copy("/usr/bin/sleep", &path).unwrap();
    let mut command = Command::new(path);
    command.arg(PROGRAM_S).stdin(Stdio::null());
    command.spawn().unwrap()
}

#[test]
fn running_executable_cannot_be_written_or_truncated() {
    let opens = [
        ("for writing", OFlags::WRONLY),
        ("for reading and writing", OFlags::RDWR),
        ("for writing with O_TRUNC", OFlags::WRONLY | OFlags::TRUNC),
        ("for reading with O_TRUNC", OFlags::RDONLY | OFlags::TRUNC),
        ("for reading", OFlags::RDONLY),
    ];
    let mut both = DiskComparison::new();
    for (how, flags) in opens {
        both.case(&format!("a running executable is opened {how}"), |dir| {
            let mut program = start_program(dir);
            let path = dir.join("program");
            let refused = open_with(&path, flags).map(drop);
            let whole = fs::read(&path).unwrap() == fs::read("/usr/bin/sleep").unwrap();
            let runs = program.try_wait().unwrap().is_none();
            program.kill().unwrap();
            program.wait().unwrap();
            let after = open_with(&path, flags).map(drop);
            (refused, whole, runs, after, path.metadata().unwrap().len())
        });
    }
    both.finish();
}
