//! Plays the administrator once both hosts are up and connected: runs the commands that `volume
//! status` suggests until the volume is healthy.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use super::HOSTS;
use crate::cluster::{Cluster, VOLUME};

/// Timeout for the volume to become healthy.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(120);
/// Time allowed for automatic recovery before the administrator checks the status.
const INTERVENE_AFTER: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub struct Operator<'a> {
    cluster: &'a Cluster,
    executed: HashSet<(usize, String)>,
    log: Vec<String>,
}

impl<'a> Operator<'a> {
    pub fn new(cluster: &'a Cluster) -> Self {
        Operator {
            cluster,
            executed: HashSet::new(),
            log: Vec::new(),
        }
    }

    /// Waits for the volume to become healthy, running the commands that `volume status` suggests.
    /// Each host in `recovered` also probes the other host, as `registry recover` instructs.
    /// Returns the log of the commands run.
    ///
    /// # Errors
    /// Returns the same log and the remaining problem on timeout.
    pub fn repair_until_healthy(
        mut self,
        recovered: &[usize],
    ) -> Result<Vec<String>, (Vec<String>, String)> {
        let start = Instant::now();
        let mut intervene_at = start + INTERVENE_AFTER;
        loop {
            let Err(why) = self.check_healthy() else {
                return Ok(self.log);
            };
            if start.elapsed() > HEALTHY_TIMEOUT {
                let why = format!("the volume is not healthy after {HEALTHY_TIMEOUT:?}: {why}");
                return Err((self.log, why));
            }
            if Instant::now() > intervene_at {
                for at in recovered {
                    self.run_once(*at, &format!("peer probe {}", HOSTS[1 - at]));
                }
                (0..HOSTS.len()).for_each(|at| self.run_suggested_commands(at));
                intervene_at = Instant::now() + INTERVENE_AFTER;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns whether either host's log shows a replica fenced by a split-brain.
    pub fn had_split_brain(&self) -> bool {
        let logs = HOSTS.iter().map(|host| self.cluster.host(host).log());
        logs.filter_map(|log| std::fs::read_to_string(log).ok())
            .any(|log| log.contains("role=Split"))
    }

    /// Checks that both hosts report all replicas in sync and no pending heals other than
    /// conflicts.
    fn check_healthy(&self) -> Result<(), String> {
        for name in HOSTS {
            let host = self.cluster.host(name);
            let say = |why: String| format!("{name}: {why}");
            host.in_sync(VOLUME).map_err(say)?;
            let info = host.heal_info(VOLUME).map_err(say)?;
            let entries = info.bricks.iter().flat_map(|brick| &brick.entries);
            let left = entries.filter(|entry| !entry.split_brain).count();
            if left > 0 {
                return Err(say(format!("{left} entries still need healing")));
            }
        }
        Ok(())
    }

    fn run_suggested_commands(&mut self, at: usize) {
        let host = HOSTS[at];
        let status = self
            .cluster
            .mortar(host, &format!("volume status {VOLUME}"))
            .combined_output();
        for words in suggested_commands(&status) {
            self.run_once(at, &words);
        }
    }

    /// Runs a `mortar` command on host `at` and logs its output, unless it already ran there.
    fn run_once(&mut self, at: usize, words: &str) {
        if self.executed.insert((at, words.to_owned())) {
            let output = self.cluster.mortar(HOSTS[at], words).combined_output();
            let output = output.replace('\n', " ");
            self.log.push(format!(
                "on {}, as suggested: mortar {words}: {output}",
                HOSTS[at]
            ));
        }
    }
}

/// Extracts the quoted `mortar` commands from `text`, without the program name. Skips read-only
/// commands and those with placeholders.
fn suggested_commands(text: &str) -> Vec<String> {
    let quoted = text.split("'mortar ").skip(1);
    let quoted = quoted.filter_map(|rest| Some(rest.split_once('\'')?.0));
    let words = quoted.map(|words| words.split_whitespace().collect::<Vec<_>>());
    let typed = words.filter(|words| {
        let looks = ["status", "info", "check"];
        let open =
            |word: &&str| word.len() > 1 && word.bytes().all(|byte| byte.is_ascii_uppercase());
        !words.iter().any(|word| looks.contains(word) || open(word))
    });
    typed.map(|words| words.join(" ")).collect()
}

#[cfg(test)]
mod tests {
    use super::suggested_commands;

    #[test]
    fn suggested_commands_are_extracted() {
        let status = "Note: gfs01:/b: waiting. If it is lost for good, 'mortar volume heal v01\n \
                      split-brain source-brick gfs01:/b' goes on. Look at 'mortar volume status', or \
                      'mortar peer probe HOST'.";
        assert_eq!(
            suggested_commands(status),
            ["volume heal v01 split-brain source-brick gfs01:/b"]
        );
    }
}
