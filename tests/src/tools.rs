//! Third-party test suites that `tests/external.sh` installs from crates.io.

use std::process::Command;
use std::time::Duration;

use crate::cluster::run;

const VERSION_TIMEOUT: Duration = Duration::from_secs(30);

/// Asserts that the program `name` has exactly the `version` that the tests expect.
#[track_caller]
pub fn assert_version(name: &str, version: &str) {
    let mut command = Command::new(name);
    command.arg("--version");
    let output = run(command, VERSION_TIMEOUT).ok();
    assert!(
        output.split_whitespace().any(|word| word == version),
        "found {output}, not version {version}: run `cargo install {name}@{version} --locked`"
    );
}
