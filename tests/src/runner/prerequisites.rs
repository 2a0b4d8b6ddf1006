//! Decides whether a test runs on this machine, is ignored, or fails for a missing prerequisite.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use libtest_mimic::Arguments;

use super::test::Case;
use crate::trees;

/// Command prefix that runs the tests as root with the caller's Rust toolchain.
const AS_ROOT: &str = r#"sudo env "PATH=$PATH" "HOME=$HOME""#;

pub(super) enum Verdict {
    Run,
    Ignore(String),
    Fail(String),
}

/// This machine's capabilities and the options of this test run.
pub(super) struct Machine {
    /// The sandbox prerequisite that is missing on this machine, if any.
    lacking: Option<String>,
    runs_external: bool,
    has_filter: bool,
    is_ci: bool,
}

impl Machine {
    pub fn probe(arguments: &Arguments) -> Self {
        let lacking = match Command::new(sandbox_script()).arg("--check").output() {
            Ok(check) if check.status.success() => None,
            Ok(check) => Some(String::from_utf8_lossy(&check.stdout).trim().to_owned()),
            Err(error) => panic!("{}: {error}", sandbox_script().display()),
        };
        Machine {
            lacking,
            runs_external: arguments.ignored || arguments.include_ignored,
            has_filter: arguments.filter.is_some(),
            is_ci: std::env::var_os("CI").is_some_and(|ci| ci == "true"),
        }
    }

    pub fn verdict(&self, case: &Case) -> Verdict {
        let mut programs = case.programs();
        let external = |programs: &[&str]| {
            let programs = programs.join(", ");
            format!("needs {programs}; run: {AS_ROOT} tests/external.sh")
        };
        if case.is_beyond_scale() {
            let command = format!("{AS_ROOT} MORTAR_TEST_SCALE=full {}", case.command_line());
            return Verdict::Ignore(format!("runs only at full scale; run: {command}"));
        }
        if case.is_external() && !self.runs_external {
            return Verdict::Ignore(external(&programs));
        }
        if !case.is_default() && !self.runs_external && !self.has_filter {
            return Verdict::Ignore(format!(
                "of the second test command; run: {AS_ROOT} tests/external.sh"
            ));
        }
        programs.retain(|program| !is_installed(program));
        if !programs.is_empty() {
            return Verdict::Fail(external(&programs));
        }
        let mut devices = case.devices().iter().copied();
        let device = devices.find(|device| !Path::new(device).exists());
        let Some(lacking) = self.lacking.as_deref().or(device) else {
            return Verdict::Run;
        };
        let reason = format!("needs {lacking}; run: {AS_ROOT} cargo test --workspace");
        if self.is_ci || case.is_external() {
            Verdict::Fail(reason)
        } else {
            Verdict::Ignore(reason)
        }
    }
}

pub(super) fn sandbox_script() -> PathBuf {
    trees::repository().join("tests/sandbox.sh")
}

/// Returns `PATH` extended by the sbin directories and Cargo's bin directory.
pub(super) fn search_path() -> OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    path.push(":/usr/sbin:/sbin:");
    path.push(trees::cargo_home().join("bin"));
    path
}

fn is_installed(program: &str) -> bool {
    // Joining an absolute path replaces the directory.
    std::env::split_paths(&search_path()).any(|directory| directory.join(program).exists())
}
