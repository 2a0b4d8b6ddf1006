//! Asks git what has changed.

use std::process::Command;
use std::time::Duration;

use crate::trees::repository;

/// Names the last commit that does not count as changed.
const BASE: &str = "MORTAR_TEST_BASE";
/// Without that variable, the commits of this period before the commit time of `HEAD` count as changed.
const RECENT: Duration = Duration::from_secs(4 * 3600);

pub(super) struct Changes {
    /// The id of `HEAD`.
    pub commit: String,
    /// The tracked files that differ from the base commit, relative to the repository.
    pub paths: Vec<String>,
}

impl Changes {
    pub fn of_repository() -> Result<Self, String> {
        let base = match std::env::var(BASE) {
            Ok(base) if !base.is_empty() => base,
            _ => last_old_commit()?,
        };
        let paths = match base.as_str() {
            "" => git(&["ls-files", "-z"])?,
            base => git(&["diff", "--name-only", "--no-renames", "-z", base, "--"])
                .map_err(|error| format!("{error}; set {BASE} to a commit"))?,
        };
        Ok(Changes {
            commit: git(&["rev-parse", "HEAD"])?,
            paths: paths.split_terminator('\0').map(str::to_owned).collect(),
        })
    }
}

/// Returns the newest commit that is not recent, or nothing if the history has none.
fn last_old_commit() -> Result<String, String> {
    let time = git(&[
        "rev-list",
        "-1",
        "--no-commit-header",
        "--format=%ct",
        "HEAD",
    ])?;
    let seconds: u64 = (time.parse()).map_err(|_| format!("{time} is no commit time"))?;
    let limit = format!("--min-age={}", seconds.saturating_sub(RECENT.as_secs()));
    git(&["rev-list", "-1", "--first-parent", &limit, "HEAD"])
}

fn git(arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new("git");
    command.args(arguments).current_dir(repository());
    let output = (command.output()).map_err(|error| format!("--changed needs git: {error}"))?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim_end().to_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(format!("git {}: {}", arguments[0], text(&output.stderr))),
    }
}
