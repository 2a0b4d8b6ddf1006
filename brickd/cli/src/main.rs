//! The `mortar` executable.

use std::process::ExitCode;

fn main() -> ExitCode {
    mortar::main()
}
