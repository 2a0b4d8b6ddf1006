//! Checks that the command which a stall names ends that stall, while its cause lasts.

use crate::pool::{Pool, eventually};

/// A cure may stall in turn, and then name a more drastic one.
const CURES_MAX: usize = 2;

/// What an administrator sees of a job.
pub enum Progress {
    Running,
    /// The text names the cure first, in single quotes.
    Stalled(String),
    Ended,
}

/// Returns the words after `mortar` of the first command in `stall`. A mere verb is one of geo-replication.
fn named_command(stall: &str) -> Option<String> {
    let (quoted, _) = stall.split_once("run '")?.1.split_once('\'')?;
    Some(match quoted.strip_prefix("mortar ") {
        Some(words) => words.to_owned(),
        None => format!("volume geo-replication v {quoted}"),
    })
}

/// Waits until a job of `pool` has ended, and follows the advice of its stalls. Returns the commands that it has run.
pub fn follow(pool: &Pool, progress: impl Fn() -> Progress) -> Vec<String> {
    let mut cures = Vec::new();
    eventually("the job ends, by the cure that it names", || {
        let stall = match progress() {
            Progress::Ended => return Ok(()),
            Progress::Running => return Err(format!("it is running, after {cures:?}")),
            Progress::Stalled(stall) => stall,
        };
        if let Some(cure) = named_command(&stall).filter(|it| !cures.contains(it)) {
            assert!(cures.len() < CURES_MAX, "{stall}, after {cures:?}");
            println!("  cure: {cure}");
            // The command may give up waiting for its effect.
            drop(pool.mortar(&cure));
            cures.push(cure);
        }
        Err(stall)
    });
    cures
}

impl Pool {
    /// Returns the progress of the restores.
    pub fn progress_of_jobs(&self) -> Progress {
        let Ok(listed) = self.mortar("snapshot jobs --json") else {
            return Progress::Running;
        };
        let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
        let mut jobs = listed["jobs"].as_array().unwrap().iter();
        if !jobs.any(|it| it["state"].as_str().unwrap().ends_with("ing")) {
            return Progress::Ended;
        }
        let report = self.volume("status v --check").unwrap_or_else(|it| it);
        let stall = report.lines().find(|it| it.contains("snapshot abort"));
        stall.map_or(Progress::Running, |it| Progress::Stalled(it.to_owned()))
    }

    /// Returns the progress of a geo-replication session towards a state that `is_reached`.
    pub fn progress_of_session(&self, is_reached: impl Fn(&serde_json::Value) -> bool) -> Progress {
        let session = self.session();
        match session["stall"].as_str() {
            _ if is_reached(&session) => Progress::Ended,
            Some(stall) => Progress::Stalled(stall.to_owned()),
            None => Progress::Running,
        }
    }
}
